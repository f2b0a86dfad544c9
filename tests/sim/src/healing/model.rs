//! Hosts, pools, the volumes' writers and the leader. Node `n` has the pool `n`; sizes are in GiB, and a tick is a second.

use std::collections::{BTreeMap, BTreeSet};

use pollux_healing::{
    Observations, PoolSpace,
    rebuild::{self, RebuildBlocker, RebuildWait},
};
use pollux_state::{
    ApplyOutcome, ClusterState, Command, Proposal, VolumeCommand,
    failure_detector::{LivenessVerdict, NodeHealth, RaftLogHealth},
    feature_level::LEVEL,
    id::{ClusterId, Incarnation, NodeId, OpId, PoolId, ReplicaId, VolumeId},
    invariant,
    node::HostCapabilities,
    outage_event_dedup::NodeOrQuorumChange,
    settings::RebuildPolicy,
    volume::{Replica, Volume, VolumeHoldPurpose},
};

use super::{
    HealingFaultKind, HealingMilestone, HealingNegativeControl, HealingSimOutcome, HealingSimSettings,
    uplinks::ModelUplink,
};
use crate::{SeededSimRng, address, trace::SimRunTrace};

pub(super) const REBUILD_AFTER_MS: u64 = 30_000;
const GIB: u64 = 1 << 30;
const FIRST: Incarnation = Incarnation(1);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ModelHost {
    /// The times at which it went down, and at which it returns.
    pub(super) down: Option<(u64, u64)>,
    pub(super) pool_size: u64,
    /// Other software's data in its pool, and the time at which that is deleted.
    pub(super) ballast: (u64, u64),
    pub(super) pool_fault: Option<PoolFault>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PoolFault {
    pub(super) kind: HealingFaultKind,
    pub(super) since: u64,
    pub(super) until: u64,
}

pub(super) struct HealingWorld {
    pub(super) settings: HealingSimSettings,
    pub(super) rng: SeededSimRng,
    pub(super) trace: SimRunTrace,
    pub(super) now: u64,
    pub(super) elected: u64,
    /// The end of the storm, or of the user's pause.
    pub(super) suspended_until: u64,
    entries: u64,
    pub(super) state: ClusterState,
    pub(super) hosts: BTreeMap<NodeId, ModelHost>,
    pub(super) uplinks: BTreeMap<NodeId, ModelUplink>,
    /// The data that each replica holds.
    pub(super) stored: BTreeMap<ReplicaId, u64>,
    /// The volumes that could be copied when the leader made its last plan.
    pub(super) with_source: BTreeSet<VolumeId>,
    pub(super) outcome: HealingSimOutcome,
}

pub(super) const fn gib(volume: &Volume) -> u64 {
    volume.size / GIB
}

impl HealingWorld {
    pub(super) fn new(seed: u64, settings: HealingSimSettings) -> Self {
        let rng = SeededSimRng::new(seed);
        let trace = SimRunTrace::new(settings.print);
        let (state, hosts, stored, outcome) = Default::default();
        Self {
            settings,
            rng,
            trace,
            now: 1_000_000,
            elected: 0,
            suspended_until: 0,
            entries: 0,
            state,
            hosts,
            uplinks: BTreeMap::new(),
            stored,
            with_source: BTreeSet::new(),
            outcome,
        }
    }

    pub(super) fn bootstrap(&mut self) -> Result<(), String> {
        let founder = NodeId(1);
        let count = self.rng.index(5) + 5;
        for (index, number) in (0..count).zip(1_u8..) {
            let node = NodeId(number.into());
            let name = format!("n{number}");
            let address = address(index);
            let key = [number; 32];
            if node == founder {
                self.append(founder, Command::Bootstrap { cluster: ClusterId([1; 16]), name, address, key })?;
            } else {
                self.append(
                    founder,
                    Command::AddToken { secret_hash: key, node_name: name.clone(), expires: u64::MAX, witness: false },
                )?;
                self.append(founder, Command::Join { secret_hash: key, name, address, key })?;
            }
            let capabilities = HostCapabilities::default().with_level(LEVEL);
            self.append(
                node,
                Command::StartIncarnation { previous_incarnation: Incarnation(0), address, capabilities },
            )?;
            self.append(node, Command::AddPool { name: "fast".into(), path: "/srv/fast".into() })?;
            self.append(founder, Command::SetRack { node, rack: Some(format!("r{}", number % 3)) })?;
            self.hosts.insert(node, ModelHost { pool_size: self.rng.between(60, 200), ..ModelHost::default() });
            self.uplinks.insert(node, ModelUplink::new(self.now));
        }
        self.append(
            founder,
            Command::ChangeSettings { rebuild: Some(RebuildPolicy::After(REBUILD_AFTER_MS)), auto_balance: None },
        )?;
        (0..2 * count).try_for_each(|number| self.create_volume(format!("v{number}")))
    }

    fn create_volume(&mut self, name: String) -> Result<(), String> {
        let size = self.rng.between(4, 20);
        let hosts = self.hosts.len() as u64;
        let nodes: BTreeSet<NodeId> = (0..3).map(|_| NodeId(self.rng.between(1, hosts))).collect();
        let pools: Vec<PoolId> =
            nodes.into_iter().filter(|node| self.free(*node) > size + 15).map(|node| PoolId(node.0)).collect();
        if let ApplyOutcome::VolumeCreated(volume) =
            self.append(NodeId(1), Command::CreateVolume { name, size: size * GIB, pools })?
        {
            for (replica, record) in self.state.volumes[&volume].replicas.clone() {
                self.stored.insert(replica, size);
                self.append(NodeId(record.pool.0), VolumeCommand::ReplicaMade { volume, replica })?;
            }
        }
        Ok(())
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.hosts[&node].down.is_none()
    }

    pub(super) fn has_pool_fault(&self, node: NodeId, kind: HealingFaultKind) -> bool {
        self.hosts[&node].pool_fault.is_some_and(|fault| fault.kind == kind)
    }

    /// True if the existing replicas on a node can be read and written.
    pub(super) fn is_serving(&self, node: NodeId) -> bool {
        self.is_up(node) && self.hosts[&node].pool_fault.is_none_or(|fault| fault.kind == HealingFaultKind::PoolRefuses)
    }

    /// The replicas on a node, each with its volume.
    pub(super) fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = (&Volume, ReplicaId)> {
        let all =
            self.state.volumes.values().flat_map(|volume| volume.replicas.iter().map(move |entry| (volume, entry)));
        all.filter(move |(_, (_, replica))| replica.pool.0 == node.0).map(|(volume, (id, _))| (volume, *id))
    }

    pub(super) fn stored(&self, replica: ReplicaId) -> u64 {
        self.stored.get(&replica).copied().unwrap_or_default()
    }

    pub(super) fn free(&self, node: NodeId) -> u64 {
        let host = self.hosts[&node];
        host.pool_size
            .saturating_sub(host.ballast.0 + self.replicas_on(node).map(|(_, id)| self.stored(id)).sum::<u64>())
    }

    /// One second. Returns the number of steps that the leader planned, other than the ever rarer attempts in a pool that
    /// refuses them. They commit after the writers have acted.
    pub(super) fn tick(&mut self) -> Result<usize, String> {
        for (node, host) in self.hosts.clone() {
            let down = host.down.filter(|(_, until)| self.now < *until);
            let ballast = if self.now < host.ballast.1 { host.ballast } else { (0, 0) };
            let pool_fault = host.pool_fault.filter(|fault| self.now < fault.until);
            self.hosts.insert(node, ModelHost { down, ballast, pool_fault, ..host });
            if down.is_some() != self.state.recorded_availability.down.contains(&node) {
                let what = if down.is_some() { NodeOrQuorumChange::Down(node) } else { NodeOrQuorumChange::Up(node) };
                self.append(NodeId(1), Command::RecordAvailability { what })?;
            }
        }
        self.with_source = self.volumes_with_source();
        let plan =
            rebuild::plan_with(&self.state, &self.observe(), self.settings.control.map(HealingNegativeControl::defect));
        if plan.waiting.values().any(|wait| matches!(wait, RebuildWait::Blocked(RebuildBlocker::NoPool(_)))) {
            self.outcome.milestones.reach(HealingMilestone::NoPool);
        }
        for volume in Vec::from_iter(self.state.volumes.keys().copied()) {
            self.report_replicas(volume)?;
            self.run_writer(volume)?;
        }
        let is_refused = |pool: &PoolId| self.has_pool_fault(NodeId(pool.0), HealingFaultKind::PoolRefuses);
        let is_futile = |step: &VolumeCommand| {
            let aborted = self
                .state
                .rebuilds()
                .find(|rebuild| matches!(step, VolumeCommand::AbortRebuild { op, .. } if *op == rebuild.op));
            aborted.is_some_and(|rebuild| is_refused(&self.state.volumes[&rebuild.volume].replicas[&rebuild.to].pool))
                || matches!(step, VolumeCommand::BeginRebuild { pool, .. } if is_refused(pool))
        };
        let useful_steps = plan.steps.iter().filter(|(step, _)| !is_futile(step)).count();
        for (step, _) in &plan.steps {
            self.append(NodeId(1), step.clone())?;
        }
        self.now += 1_000;
        Ok(useful_steps)
    }

    fn volumes_with_source(&self) -> BTreeSet<VolumeId> {
        let is_source = |replica: &Replica| replica.failure.is_none() && self.is_serving(NodeId(replica.pool.0));
        let has_source = |volume: &&Volume| volume.in_sync.iter().any(|id| is_source(&volume.replicas[id]));
        self.state.volumes.values().filter(has_source).map(|volume| volume.id).collect()
    }

    fn observe(&self) -> Observations {
        let mut seen = Observations { now: self.now, ..Observations::default() };
        for (&node, host) in &self.hosts {
            let silent_ms = host.down.map_or(0, |(since, _)| self.now - since.max(self.elected));
            let verdict = if host.down.is_some() { LivenessVerdict::Down } else { LivenessVerdict::Alive };
            seen.nodes.insert(
                node,
                NodeHealth { node, verdict, silent_ms, incarnation: Some(FIRST), log: RaftLogHealth::Healthy },
            );
            if host.down.is_some() {
                continue;
            }
            if self.has_pool_fault(node, HealingFaultKind::PoolHung) {
                let behind = self
                    .replicas_on(node)
                    .filter(|(volume, id)| volume.replicas[id].is_created && !volume.in_sync.contains(id));
                seen.stalled.extend(behind.map(|(_, id)| id));
            }
            if let Some(fault) = host.pool_fault.filter(|fault| fault.kind == HealingFaultKind::PoolReadOnly) {
                seen.failed_pools.insert(PoolId(node.0), self.now - fault.since.max(self.elected));
            } else {
                let size = host.pool_size * GIB;
                let free = self.free(node) * GIB;
                let replicas = self.replicas_on(node).map(|(_, id)| (id, self.stored(id) * GIB)).collect();
                seen.pools.insert(
                    PoolId(node.0),
                    PoolSpace { size, free, is_full: free == 0, replicas, ..PoolSpace::default() },
                );
            }
        }
        seen
    }

    /// The nodes create the volume's replicas, and report those that fail or recover.
    fn report_replicas(&mut self, volume: VolumeId) -> Result<(), String> {
        for (replica, known) in self.state.volumes[&volume].replicas.clone() {
            let node = NodeId(known.pool.0);
            if !self.is_up(node) || self.has_pool_fault(node, HealingFaultKind::PoolHung) {
                continue;
            }
            let is_refused = !known.is_created && self.has_pool_fault(node, HealingFaultKind::PoolRefuses);
            let fails = is_refused || !self.is_serving(node);
            if fails && known.failure.is_none() {
                self.append(node, VolumeCommand::ReplicaFailed { volume, replica, reason: "I/O error".into() })?;
            } else if !fails && !known.is_healthy() {
                self.append(node, VolumeCommand::ReplicaMade { volume, replica })?;
            }
        }
        Ok(())
    }

    /// The volume's writer drops the replicas that do not respond, and copies one GiB to each that lacks data.
    fn run_writer(&mut self, id: VolumeId) -> Result<(), String> {
        let volume = self.state.volumes[&id].clone();
        let generation = volume.generation;
        let version = volume.set_version;
        let node_of = |replica: &ReplicaId| NodeId(volume.replicas[replica].pool.0);
        let Some(writer) = self.state.writer(&volume).map(|writer| writer.node).filter(|node| self.is_up(*node)) else {
            let hold = VolumeCommand::HoldVolume {
                volume: id,
                expect: generation,
                incarnation: FIRST,
                purpose: VolumeHoldPurpose::Copy,
            };
            return self.state.idle_volume_maintainer(&volume).map_or(Ok(()), |node| self.append(node, hold).map(drop));
        };
        if !volume.in_sync.iter().any(|replica| self.is_serving(node_of(replica))) {
            return Ok(());
        }
        for (&replica, record) in &volume.replicas {
            let node = node_of(&replica);
            let (by, step) = match (volume.in_sync.contains(&replica), self.is_serving(node)) {
                (true, false) => (
                    writer,
                    VolumeCommand::LeaveSet { volume: id, replica, generation, version, why: "no response".into() },
                ),
                (false, true) if !record.is_created || self.free(node) == 0 => continue,
                (false, true) if self.stored(replica) < gib(&volume) => {
                    *self.stored.entry(replica).or_default() += 1;
                    continue;
                }
                (false, true) if self.rng.chance(400) => {
                    (writer, VolumeCommand::JoinSet { volume: id, replica, generation, version })
                }
                _ => continue,
            };
            self.append(by, step)?;
        }
        Ok(())
    }

    /// Adds an entry to the log, and judges it.
    pub(super) fn append(&mut self, proposer: NodeId, command: impl Into<Command>) -> Result<ApplyOutcome, String> {
        self.entries += 1;
        let id = OpId(self.rng.bytes());
        let automatic_reason = Some("simulated".to_owned());
        let proposal =
            Proposal { id, proposer, at: self.now, user: None, scope: None, automatic_reason, command: command.into() };
        let before = self.state.clone();
        let outcome =
            self.state.apply_with(&self.settings.rules.clone().unwrap_or_default(), self.entries, &proposal).outcome;
        self.trace.line(self.now, format_args!("{proposer} {:?} => {outcome:?}", proposal.command));
        if self.settings.rules.is_none() {
            let step = invariant::check(&before, &self.state, &proposal, &outcome);
            step.and_then(|()| self.state.check()).map_err(|violation| format!("the state machine: {violation}"))?;
        }
        if !matches!(outcome, ApplyOutcome::Refused(_)) {
            self.judge(&before, &proposal.command)?;
        }
        Ok(outcome)
    }
}
