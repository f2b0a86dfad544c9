//! A cluster for the planners' tests. Node `n` has the pool `n`, of 100 GiB; volumes hold 10 GiB.

use alloc::{format, vec::Vec};

use pollux_state::{
    ApplyOutcome, ClusterState, Command, Proposal, VmCommand, VolumeCommand,
    failure_detector::{LivenessVerdict, NodeHealth, RaftLogHealth},
    feature_level::LEVEL,
    id::{ClusterId, Generation, Incarnation, MacAddr, NodeId, OpId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    node::HostCapabilities,
    operation::{MigrationOptions, Operation, OperationKind, OperationResult},
    outage_event_dedup::NodeOrQuorumChange,
    vm::{AttachedDisk, DesiredVmState, Nic, Protection, VmOwnershipPhase, VmSpec},
};

use crate::{Observations, PoolSpace, rebuild};

pub(crate) const GIB: u64 = 1 << 30;
const FIRST: Incarnation = Incarnation(1);

pub(crate) const fn node(id: u64) -> NodeId {
    NodeId(id)
}

pub(crate) struct TestCluster {
    pub(crate) state: ClusterState,
    pub(crate) seen: Observations,
    entries: u64,
}

impl TestCluster {
    pub(crate) fn new(hosts: u64) -> Self {
        let seen = Observations { now: 1_000_000_000, ..Observations::default() };
        let mut cluster = Self { state: ClusterState::default(), seen, entries: 0 };
        for id in 1..=hosts {
            let number = u8::try_from(id).unwrap();
            let name = format!("n{id}");
            let address = ([192, 0, 2, number], 7700).into();
            let key = [number; 32];
            if id == 1 {
                cluster.apply(Command::Bootstrap { cluster: ClusterId([1; 16]), name, address, key });
            } else {
                cluster.apply(Command::AddToken {
                    secret_hash: key,
                    node_name: name.clone(),
                    expires: u64::MAX,
                    witness: false,
                });
                cluster.apply(Command::Join { secret_hash: key, name, address, key });
            }
            let facts =
                HostCapabilities { qemu: "10.0.2".into(), memory_mib: 16 << 10, processors: 4, ..Default::default() };
            cluster.apply_by(
                node(id),
                Command::StartIncarnation {
                    previous_incarnation: Incarnation(0),
                    address,
                    capabilities: facts.with_level(LEVEL),
                },
            );
            cluster.apply_by(node(id), Command::AddPool { name: "fast".into(), path: "/srv/fast".into() });
            cluster.set_health(id, LivenessVerdict::Alive, 0);
            let space = PoolSpace { size: 100 * GIB, free: 100 * GIB, has_snapshots: true, ..PoolSpace::default() };
            cluster.seen.pools.insert(PoolId(id), space);
        }
        cluster
    }

    #[track_caller]
    pub(crate) fn apply(&mut self, command: impl Into<Command>) -> ApplyOutcome {
        self.apply_by(node(1), command)
    }

    #[track_caller]
    pub(crate) fn apply_by(&mut self, by: NodeId, command: impl Into<Command>) -> ApplyOutcome {
        self.propose(by, Some("a test"), command.into())
    }

    #[track_caller]
    pub(crate) fn apply_as_user(&mut self, command: impl Into<Command>) -> ApplyOutcome {
        self.propose(node(1), None, command.into())
    }

    fn next_id(&mut self) -> OpId {
        self.entries += 1;
        OpId(u128::from(self.entries).to_be_bytes())
    }

    #[track_caller]
    fn propose(&mut self, proposer: NodeId, automatic_reason: Option<&str>, command: Command) -> ApplyOutcome {
        let id = self.next_id();
        let automatic_reason = automatic_reason.map(Into::into);
        let proposal = Proposal { id, proposer, at: self.seen.now, user: None, scope: None, automatic_reason, command };
        self.state.apply(self.entries, &proposal).outcome.into_result().unwrap()
    }

    pub(crate) fn set_health(&mut self, id: u64, verdict: LivenessVerdict, silent_ms: u64) {
        let health =
            NodeHealth { node: node(id), verdict, silent_ms, incarnation: Some(FIRST), log: RaftLogHealth::Healthy };
        self.seen.nodes.insert(node(id), health);
    }

    /// The node has been down for so many milliseconds.
    pub(crate) fn kill(&mut self, id: u64, silent_ms: u64) {
        self.set_health(id, LivenessVerdict::Down, silent_ms);
        self.seen.pools.remove(&PoolId(id));
        self.apply(Command::RecordAvailability { what: NodeOrQuorumChange::Down(node(id)) });
    }

    pub(crate) fn set_racks(&mut self, racks: &[&str]) {
        for (id, rack) in (1..).zip(racks) {
            self.apply(Command::SetRack { node: node(id), rack: Some((*rack).into()) });
        }
    }

    pub(crate) fn add_volume(&mut self, nodes: &[u64]) -> VolumeId {
        let name = format!("data{}", self.entries);
        let pools = nodes.iter().copied().map(PoolId).collect();
        let ApplyOutcome::VolumeCreated(volume) = self.apply(Command::CreateVolume { name, size: 10 * GIB, pools })
        else {
            panic!("no volume")
        };
        for id in nodes {
            self.apply_by(node(*id), VolumeCommand::ReplicaMade { volume, replica: self.replica(volume, *id) });
        }
        volume
    }

    pub(crate) fn replica(&self, volume: VolumeId, on: u64) -> ReplicaId {
        *self.state.volumes[&volume].replicas.iter().find(|(_, replica)| replica.pool == PoolId(on)).unwrap().0
    }

    /// Starts a VM of 2 GiB on the bridge `br0`.
    pub(crate) fn run_vm(&mut self, on: u64, volumes: &[VolumeId], protection: Protection) -> VmId {
        let nic = Nic::new(MacAddr([0x52, 0x54, 0, 0, 0, self.entries.to_le_bytes()[0]]), "br0".into(), 1_500);
        let disks = volumes.iter().copied().map(AttachedDisk::data).collect();
        let name = format!("vm{}", self.entries);
        let spec = VmSpec { name, memory_mib: 2_048, nics: [nic].into(), disks, ..pollux_fixtures::state::spec() };
        let ApplyOutcome::VmCreated(vm) =
            self.apply(Command::CreateVm { spec, home: node(on), desired: DesiredVmState::Running })
        else {
            panic!("no VM")
        };
        self.apply_by(node(on), VmCommand::Claim { vm, expect: Generation(0), incarnation: FIRST });
        self.state.vms.get_mut(&vm).unwrap().protection = protection;
        vm
    }

    pub(crate) fn relocate(&mut self, vm: VmId, to: NodeId) {
        let vm = self.state.vms.get_mut(&vm).unwrap();
        vm.home = to;
        vm.phase = VmOwnershipPhase::Running { owner: Owner { node: to, incarnation: FIRST } };
    }

    /// Records a migration that has just ended, and carries it out if it has succeeded. Without `trigger` it is a
    /// user's.
    pub(crate) fn record_migration(&mut self, vm: VmId, to: u64, trigger: Option<&str>, result: OperationResult) {
        let kind = OperationKind::Migrate {
            vm,
            vm_name: self.state.vms[&vm].spec.name.clone(),
            from: self.state.vms[&vm].location(),
            to: node(to),
            generation: self.state.vms[&vm].generation,
            options: MigrationOptions {
                blackout_ms_max: 100,
                bandwidth: None,
                may_throttle: false,
                pause_throughout: false,
            },
            cold: false,
        };
        if result.is_success() {
            self.relocate(vm, node(to));
        }

        let id = self.next_id();
        let now = self.seen.now;
        let operation = Operation {
            id,
            kind,
            cancel_requested: false,
            accepted_index: self.entries,
            accepted_at: now,
            dequeued_at: Some(now),
            ended: Some((now, result)),
            automatic_reason: trigger.map(Into::into),
        };
        self.state.operations.insert(id, operation);
    }

    /// The writer takes the replica on a node out of the in-sync set.
    pub(crate) fn evict(&mut self, volume: VolumeId, on: u64) {
        let record = &self.state.volumes[&volume];
        let writer = self.state.writer(record).unwrap().node;
        let generation = record.generation;
        let version = record.set_version;
        let replica = self.replica(volume, on);
        self.apply_by(
            writer,
            VolumeCommand::LeaveSet { volume, replica, generation, version, why: "no answer".into() },
        );
    }

    /// Carries out the next plan, and returns the volumes that get a replica, each with its node.
    pub(crate) fn start_rebuilds(&mut self) -> Vec<(VolumeId, u64)> {
        let mut started = Vec::new();
        for (step, _) in rebuild::plan(&self.state, &self.seen).steps {
            if let VolumeCommand::BeginRebuild { volume, pool, .. }
            | VolumeCommand::BeginStorageMigration { volume, pool, .. } = step
            {
                started.push((volume, pool.0));
            }
            self.apply(step);
        }
        started
    }

    /// The writers fill the new replicas.
    pub(crate) fn finish_rebuilds(&mut self) {
        for rebuild in self.state.rebuilds().collect::<Vec<_>>() {
            let volume = rebuild.volume;
            let replica = rebuild.to;
            let record = &self.state.volumes[&rebuild.volume];
            let writer = self.state.writer(record).unwrap().node;
            let generation = record.generation;
            let version = record.set_version;
            self.apply_by(
                self.state.node_of_replica(record, replica).unwrap(),
                VolumeCommand::ReplicaMade { volume, replica },
            );
            self.apply_by(writer, VolumeCommand::JoinSet { volume, replica, generation, version });
        }
    }
}
