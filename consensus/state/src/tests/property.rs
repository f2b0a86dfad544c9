//! Property tests: the invariants hold for any proposals, from any node, in any order and with any repetition.

use alloc::collections::BTreeMap;
use core::cell::RefCell;

use pollux_wire::{cbor_record, limits::EncodedSizeLimit};
use proptest::{
    prelude::*,
    test_runner::{Config, RngAlgorithm, TestCaseError, TestCaseResult, TestError, TestRng, TestRunner},
};

mod backup_commands;
mod team_commands;

use super::*;
use crate::{
    failover_history::MeasuredHaRestartDelays, ha_settings::HaRestartOverrides, invariant,
    outage_event_dedup::NodeOrQuorumChange, volume::Pool,
};

/// A random proposal, relative to the current state: mostly valid, sometimes stale, early, repeated or from the wrong
/// node.
#[derive(Debug, Clone)]
struct RandomProposal {
    kind: u8,
    /// Overrides the proposer, which is normally the entitled node.
    proposer: Option<u64>,
    vm: u64,
    node: u64,
    /// Added to the current generation.
    generation: i64,
    /// Added to the current incarnation, or the current version of a set.
    skew: i64,
    variant: u8,
    /// The id of an earlier proposal instead of a new one.
    repeat: Option<prop::sample::Index>,
}

/// Half of the proposals of this kind add or change a shared pool. The others report a failed replica.
const SHARED_POOL_KIND: u8 = 32;

impl RandomProposal {
    /// True for one in `n` proposals.
    fn one_in(&self, n: u8) -> bool {
        self.variant.is_multiple_of(n)
    }
}

fn off_by() -> impl Strategy<Value = i64> {
    prop_oneof![12 => Just(0), 1 => Just(-1), 1 => Just(1), 1 => Just(-2)]
}

fn action(kind: impl Strategy<Value = u8>) -> impl Strategy<Value = RandomProposal> {
    (
        kind,
        prop::option::weighted(0.15, 0..6_u64),
        1..4_u64,
        1..5_u64,
        off_by(),
        off_by(),
        any::<u8>(),
        prop::option::weighted(0.08, any::<prop::sample::Index>()),
    )
        .prop_map(|(kind, proposer, vm, node, generation, skew, variant, repeat)| RandomProposal {
            kind,
            proposer,
            vm,
            node,
            generation,
            skew,
            variant,
            repeat,
        })
}

/// Kinds below this concern only VMs and nodes. Pools and volumes follow.
const VMS_END: u8 = 24;
const FAULTS_START: u8 = 65;
/// Kinds from `FAULTS_START` up to this concern fault injection.
const USERS_START: u8 = 72;
/// Kinds from `USERS_START` up to this concern users.
const HEALING_START: u8 = 77;
/// Kinds from `HEALING_START` up to this concern rebuilds, settings and notifications.
const BACKUPS_START: u8 = 91;
/// Kinds from `BACKUPS_START` up to this concern backups, restores and the recycle bin.
const TEAMS_START: u8 = 119;
/// Kinds from `TEAMS_START` up to this concern images, tags and sessions.
const ACTIONS_END: u8 = 135;
/// Kinds from this on concern HA restarts.
const RESTARTS_START: u8 = 60;
/// Kinds from this on concern lockstep.
const PAIRS_START: u8 = 54;
/// Kinds from this on advance a storage migration.
const ADVANCE_START: u8 = 50;

fn vm_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    prop::collection::vec(action(0..VMS_END), 1..160)
}

fn disk_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    prop::collection::vec(action(prop_oneof![1 => 0..VMS_END, 5 => VMS_END..PAIRS_START]), 1..240)
}

fn shared_pool_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    let kinds = prop_oneof![1 => 0..VMS_END, 4 => VMS_END..FAULTS_START, 2 => Just(SHARED_POOL_KIND)];
    prop::collection::vec(action(kinds), 1..240)
}

fn pair_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    prop::collection::vec(action(prop_oneof![1 => 0..VMS_END, 4 => PAIRS_START..FAULTS_START]), 1..160)
}

fn fault_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    prop::collection::vec(action(prop_oneof![1 => 0..VMS_END, 4 => FAULTS_START..USERS_START]), 1..160)
}

fn user_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    prop::collection::vec(action(prop_oneof![1 => 0..VMS_END, 4 => USERS_START..HEALING_START]), 1..60)
}

fn healing_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    let kinds = prop_oneof![1 => 0..VMS_END, 4 => VMS_END..PAIRS_START, 2 => HEALING_START..BACKUPS_START];
    prop::collection::vec(action(kinds), 1..240)
}

fn backup_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    let kinds = prop_oneof![2 => 0..VMS_END, 3 => VMS_END..FAULTS_START, 6 => BACKUPS_START..TEAMS_START];
    prop::collection::vec(action(kinds), 1..240)
}

fn team_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    let kinds = prop_oneof![1 => 0..VMS_END, 4 => VMS_END..PAIRS_START, 1 => USERS_START..HEALING_START, 5 => TEAMS_START..ACTIONS_END];
    prop::collection::vec(action(kinds), 1..240)
}

fn actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    let mixed = prop::collection::vec(action(0..ACTIONS_END), 1..240);
    prop_oneof![
        vm_actions(),
        disk_actions(),
        shared_pool_actions(),
        pair_actions(),
        fault_actions(),
        healing_actions(),
        backup_actions(),
        team_actions(),
        mixed
    ]
}

/// Several runs in a row, without half of the kinds. The rest then meet often enough to reach rare states.
fn long_actions() -> impl Strategy<Value = Vec<RandomProposal>> {
    let is_used = prop::collection::vec(any::<bool>(), usize::from(ACTIONS_END));
    (prop::collection::vec(actions(), 2..6), is_used).prop_map(|(runs, is_used)| {
        runs.into_iter().flatten().filter(|action| is_used[usize::from(action.kind)]).collect()
    })
}

/// The kinds of command seen, each with `true` if one was accepted and `false` if one was refused.
type CommandCoverage = BTreeSet<(String, bool)>;

/// Two replicas of one state machine, with the history of owners and writers.
struct StateMachineProptestDriver {
    rules: ApplySafetyChecks,
    state: ClusterState,
    twin: ClusterState,
    past: Vec<Proposal>,
    /// Rule 1, as it stands: the one owner that each generation of each VM ever had.
    owners: BTreeMap<(VmId, Generation), Owner>,
    /// The same for volumes and their writers.
    writers: BTreeMap<(VolumeId, Generation), Owner>,
}

impl StateMachineProptestDriver {
    fn new(rules: ApplySafetyChecks) -> Self {
        let mut cluster = ClusterStateFixture::with_web_on_data();
        cluster.accept(N1, set_desired(DesiredVmState::Running));
        cluster.restart_all_at(LEVEL);
        // n3 has room for one pair of `web` as it is now.
        let mib = crate::limits::BASE_SHARE_MIB_MIN + crate::placement::pair_share_mib(&cluster.web().spec);
        cluster.accept(N1, Command::SetMemoryBudget { node: N3, mib: Some(mib) });
        let change = VmSpecChange { ports: Some(true), ..VmSpecChange::default() };
        cluster.accept(N1, VmCommand::ChangeVm { vm: WEB, change });
        let owners = BTreeMap::new();
        let writers = BTreeMap::new();
        Self { rules, twin: cluster.state.clone(), state: cluster.state, past: Vec::new(), owners, writers }
    }

    fn step(&mut self, action: &RandomProposal) -> Result<ApplyOutcome, String> {
        let mut proposal = self.proposal(action);
        if let Some(earlier) = action.repeat.filter(|_| !self.past.is_empty()) {
            proposal = earlier.get(&self.past).clone();
        }
        let index = self.past.len() as u64 + 100;
        self.past.push(proposal.clone());
        let before = self.state.clone();
        let applied = self.state.apply_with(&self.rules, index, &proposal);
        // The twin examines every VM after each entry, as older versions do, and as a node does after a restart.
        self.twin.last_follow_ups = Default::default();
        let twins = self.twin.apply_with(&self.rules, index, &proposal);
        if (&twins, &self.twin) != (&applied, &self.state) {
            return Err("two copies of one log differ".to_string());
        }
        invariant::check(&before, &self.state, &proposal, &applied.outcome)
            .map_err(|violation| violation.to_string())?;
        self.state.check().map_err(|violation| violation.to_string())?;
        for vm in self.state.vms.values() {
            let Some(owner) = vm.phase.owner() else { continue };
            let first = *self.owners.entry((vm.id, vm.generation)).or_insert(owner);
            if first != owner {
                return Err(format!("{} has two owners at {}: {first} and {owner}", vm.spec.name, vm.generation));
            }
        }
        let scheduler = crate::placement::VmScheduler::new(&self.state, BTreeSet::new());
        for vm in self.state.vms.values() {
            let guest = vm.into();
            let except = Some(vm.home);
            if scheduler.best_node(guest, except) != scheduler.ranked(guest, except).first().copied() {
                return Err(format!("the best node for {} is not the first of all", vm.spec.name));
            }
        }
        for volume in self.state.volumes.values() {
            let Some(writer) = self.state.writer(volume) else { continue };
            let first = *self.writers.entry((volume.id, volume.generation)).or_insert(writer);
            if first != writer {
                return Err(format!("{} has two writers at {}: {first}, {writer}", volume.name, volume.generation));
            }
        }
        Ok(applied.outcome)
    }

    fn proposal(&self, action: &RandomProposal) -> Proposal {
        let (proposer, command) = match action.kind {
            ..VMS_END => self.vm_command(action),
            VMS_END..PAIRS_START => self.disk_command(action),
            PAIRS_START..FAULTS_START => self.pair_command(action),
            FAULTS_START..USERS_START => self.fault_command(action),
            USERS_START..HEALING_START => user_command(action),
            HEALING_START..BACKUPS_START => self.healing_command(action),
            BACKUPS_START..TEAMS_START => self.backup_command(action),
            TEAMS_START.. => self.team_command(action),
        };
        let id = op_id(1_000_000 + self.past.len() as u64);
        let user = (action.variant % 16 == 15).then(|| format!("user{}", action.vm));
        Proposal {
            user,
            scope: None,
            automatic_reason: None,
            id,
            proposer,
            at: NOON + u64::from(action.variant),
            command,
        }
    }

    fn healing_command(&self, action: &RandomProposal) -> (NodeId, Command) {
        let node = NodeId(action.node);
        let pool = PoolId(action.node);
        let odd = action.one_in(8);
        let known = self.state.volumes.values().next();
        let volume = known.map_or(DATA, |volume| volume.id);
        let version = known.map_or(0, |volume| volume.set_version).saturating_add_signed(action.skew);
        let replicas = || known.into_iter().flat_map(|volume| volume.replicas.keys().copied());
        let running = self.state.operations.values().find(|operation| operation.ended.is_none());
        let op = running.map_or_else(|| self.some_operation(action), |operation| operation.id);
        let name = String::from(["ops", "chat"][usize::from(action.variant % 2)]);
        let mut by = node;
        let command: Command = match action.kind - HEALING_START {
            0..=2 => {
                let from = replicas().nth(usize::from(action.variant % 3));
                VolumeCommand::BeginRebuild { volume, from, pool, version }.into()
            }
            3 if action.one_in(3) => self.guard_command(action),
            3 => VolumeCommand::AbortRebuild { op, reason: "no answer".into() }.into(),
            4 if action.variant.is_multiple_of(5) => {
                VolumeCommand::WantReplicas { volume, count: action.variant % 4 }.into()
            }
            4 if action.variant % 5 == 1 => VolumeCommand::ReserveSpace { volume, bytes: 1 << 20 }.into(),
            4 => {
                VolumeCommand::SetReplicaCount { volume, pools: (!odd).then_some(pool).into_iter().collect(), version }
                    .into()
            }
            5 => {
                by = known.and_then(|volume| self.state.writer(volume)).map_or(node, |writer| writer.node);
                let outvoted = replicas().take(usize::from(odd)).collect();
                let replicas = replicas().take(usize::from(action.variant % 3)).collect();
                let generation = known.map(|volume| volume.generation).unwrap_or_default();
                VolumeCommand::ReportMismatch { volume, generation, version, replicas, outvoted }.into()
            }
            6 if action.one_in(5) => Command::SetMemoryOvercommit { percent: if action.one_in(3) { 100 } else { 150 } },
            6 if action.one_in(7) => Command::SetDefaultProtection { protection: Protection::None },
            6 if action.one_in(2) => Command::SetDefaultPool { name: action.one_in(3).then(|| "fast".into()) },
            6 => {
                let rebuild = Some(RebuildPolicy::After(u64::from(action.variant) * 1_000));
                Command::ChangeSettings { rebuild, auto_balance: Some(odd) }
            }
            7 if action.one_in(2) => {
                let link = crate::node::NodeLink { address: ([198, 51, 100, 2], 7700).into(), purposes: [].into() };
                Command::SetLink { node, number: action.variant % 5, link: Some(link) }
            }
            7 if action.one_in(3) => {
                Command::ReportCrash { lost: [(crate::id::VmId(action.variant.into()), name)].into() }
            }
            7 if action.one_in(7) => {
                Command::ReportEntryDrop { entry: name.clone(), unchecked: vec![name.clone()], operator: Some(name) }
            }
            7 if action.one_in(5) => Command::SetMemoryBudget { node, mib: Some(u64::from(action.variant) * 16) },
            7 => Command::SetRack { node, rack: Some(name) },
            8 if action.one_in(2) => Command::CaKeyStored {},
            8 if action.one_in(3) => Command::StartJob {
                job: op,
                incarnation: self.incarnation(by, action),
                title: name,
                request: "{}".into(),
            },
            8 if action.one_in(5) => Command::EndJob { job: op, failure: Some(name) },
            8 => Command::ReportUplinks { lost: ["lan0".into()].into(), present: ["lan0".into()].into() },
            9 if action.one_in(2) => Command::BeginBalance {},
            9 => Command::EndBalance { op },
            10 if action.one_in(10) => {
                // It is refused only if it comes from a node outside the cluster.
                by = NodeId(99);
                Command::ShutDownCluster {}
            }
            10 if action.one_in(2) => self.shutdown_command(by, action),
            10 => add_webhook(&name),
            11 if action.one_in(3) => move_webhook_secret(name),
            11 => NotifyCommand::RemoveChannel { name }.into(),
            12 => NotifyCommand::RecordProblems {
                raised: [(name, "it is down".into())].into(),
                cleared: ["ops".into()].into(),
            }
            .into(),
            _ => NotifyCommand::RecordDelivery { name, delivered: u64::from(action.variant), failure: None }.into(),
        };
        (action.proposer.map_or(by, NodeId), command)
    }

    /// Most of these end a shutdown, during which no VM starts.
    fn shutdown_command(&self, by: NodeId, action: &RandomProposal) -> Command {
        if let Some(shutdown) = &self.state.shutdowns.cluster {
            let priority = action.one_in(3).then_some(VmPlacementPriority::Normal);
            return Command::ResumeVms { expected_phase_id: shutdown.id, priority };
        }
        let incarnation = self.incarnation(by, action);
        match action.node % 3 {
            0 => Command::AnnounceExit { incarnation },
            1 => Command::AnnounceQuorumEnd { incarnation },
            _ => Command::ShutDownCluster {},
        }
    }

    /// The clock barely advances, so even one-second faults block others until they are ended.
    fn fault_command(&self, action: &RandomProposal) -> (NodeId, Command) {
        let node = NodeId(action.node);
        let kinds = [FaultKind::Kill, FaultKind::Cut, FaultKind::IoSlow];
        let kind = kinds[usize::from(action.variant % 3)];
        let odd = action.one_in(16);
        let chaos = &self.state.chaos;
        let (command, entitled) = match (action.kind - FAULTS_START, &chaos.permission, &chaos.fault) {
            (0, ..) => (ChaosCommand::AbortFaults { operator: "bob".to_string() }, node),
            (1 | 2, _, Some(fault)) => (end_fault(fault.id), fault.node),
            (1, _, None) => (end_fault(op_id(5)), node),
            (2..=5, Some(permission), _) => {
                let ms = if odd { 0 } else { 1_000 };
                (ChaosCommand::BeginFault { permission: permission.id, kind, ms, vm: None }, node)
            }
            _ => {
                let nodes = [NodeId(1 + action.vm % 3), node].into();
                let kinds = kinds[..2].iter().copied().collect();
                let until = NOON + 60_000;
                let count = u32::from(action.variant % 4);
                (ChaosCommand::AllowFaults { until, nodes, kinds, count, operator: "ada".to_string() }, node)
            }
        };
        (action.proposer.map_or(entitled, NodeId), command.into())
    }

    fn vm_command(&self, action: &RandomProposal) -> (NodeId, Command) {
        let vm = VmId(action.vm.min(self.state.last_vm_id.0 + 1));
        let known = self.state.vms.get(&vm);
        let node = NodeId(action.node);
        let expect = Generation(known.map_or(0, |vm| vm.generation.0).saturating_add_signed(action.generation));
        let moving = known.and_then(|vm| vm.phase.migration());
        let op = moving.map_or_else(|| self.some_operation(action), |(op, ..)| op);
        let (source, target) = moving.map_or((node, node), |(_, from, to)| (from.node, to.node));
        let home = known.map_or(node, |vm| vm.home);
        let owner = known.and_then(|vm| vm.phase.owner()).map_or(home, |owner| owner.node);
        let entitled = match action.kind {
            0..=2 => home,
            3 | 4 => owner,
            7..=11 => target,
            12 if action.one_in(2) => source,
            12 => target,
            _ => node,
        };
        let by = action.proposer.map_or(entitled, NodeId);
        let incarnation = self.incarnation(by, action);
        let command: Command = match action.kind {
            0..=2 => VmCommand::Claim { vm, expect, incarnation }.into(),
            3 | 4 if action.variant % 8 == 7 => VmCommand::ReportHang { vm, expect, incarnation }.into(),
            3 | 4 => VmCommand::Release { vm, expect, incarnation, cause: cause(action.variant) }.into(),
            5 | 6 => {
                let blackout_ms_max = if action.variant == 0 { 0 } else { 300 };
                let migrating_volumes =
                    if action.one_in(3) { self.accompanying_volumes(vm, node, action) } else { vec![] };
                VmCommand::BeginMigration {
                    vm,
                    expect,
                    to: node,
                    options: migration_options(blackout_ms_max),
                    migrating_volumes,
                }
                .into()
            }
            7 | 8 => VmCommand::Switchover { vm, op, expect, incarnation }.into(),
            9 | 10 => VmCommand::CompleteMigration { vm, op, expect, report: report() }.into(),
            11 => VmCommand::HandBack { vm, op, expect, reason: "no".to_string() }.into(),
            12 => VmCommand::AbortMigration { vm, op, expect, reason: "no".to_string() }.into(),
            13 => VmCommand::TakeBack { vm, expect, operator: "carol".to_string() }.into(),
            14 if action.one_in(3) => {
                Command::RecordDowntime { op: self.some_operation(action), network_downtime_ms: 100 }
            }
            14 => Command::Cancel { op },
            15 => start_upgraded(by, incarnation),
            16 => {
                let mut spec = spec(["web", "db", "mail"][usize::from(action.variant % 3)]);
                if action.one_in(2) {
                    spec.disks.push(AttachedDisk::data(VolumeId(action.vm)));
                }
                if !action.one_in(3) {
                    spec.ports = Some(Box::default());
                }
                Command::CreateVm { spec: spec.assign_ports(), home: node, desired: desired(action.variant) }
            }
            22 if action.one_in(2) => VmCommand::ChangeVm { vm, change: self.change(action) }.into(),
            17 if action.one_in(4) => VmCommand::Reboot { vm, force: action.one_in(8) }.into(),
            17 | 22 => {
                let home = action.one_in(3).then_some(node);
                VmCommand::SetDesired { vm, desired: desired(action.variant), home }.into()
            }
            18 => VmCommand::DeleteVm { vm }.into(),
            19 | 23 => VmCommand::ReleaseFromLostHost { vm, expect, operator: "carol".to_string() }.into(),
            20 if action.one_in(2) => {
                let arrived = self.state.operations.values().find_map(|operation| {
                    operation
                        .kind
                        .vm_migration()
                        .filter(|_| operation.ended.is_some())
                        .map(|(_, to)| (to, operation.id))
                });
                let (to, op) = arrived.unwrap_or((by, op));
                return (action.proposer.map_or(to, NodeId), Command::RecordDowntime { op, network_downtime_ms: 100 });
            }
            20 => {
                let expected_incarnation = self.incarnation(node, action);
                let new_home = NodeId(1 + (action.node + u64::from(action.variant)) % 4);
                Command::RemoveNode { node, expected_incarnation, new_home, lost: action.one_in(3) }
            }
            _ => match action.variant % 3 {
                0 => bootstrap(),
                1 if action.one_in(2) => witness_token(NodeId(3 + action.node), NOON + 200),
                1 => token(NodeId(3 + action.node), NOON + 200),
                _ => join(NodeId(3 + action.node)),
            },
        };
        (by, command)
    }

    fn guard_command(&self, action: &RandomProposal) -> Command {
        let setting = ["router", "192.0.2.5", "192.0.2.0/28"][usize::from(action.variant / 9 % 3)];
        match action.variant / 3 % 3 {
            0 => Command::DecideGuards { mode: crate::nic_guard::GuardMode::On },
            1 => super::nic_guards::reserve(None, "192.0.2.1"),
            _ => super::nic_guards::change_guard(WEB, spec("web").nics[0].mac, &[setting]),
        }
    }

    fn change(&self, action: &RandomProposal) -> VmSpecChange {
        let one = action.one_in(4);
        let other = action.one_in(3);
        let disks = [None, Some(vec![]), Some(vec![AttachedDisk::data(VolumeId(action.node))])];
        VmSpecChange {
            name: other.then(|| ["web", "db", "ftp"][usize::from(action.variant / 3 % 3)].into()),
            autostart: other.then_some(one),
            disks: disks[usize::from(action.variant / 2 % 3)].clone(),
            memory_mib: one.then(|| u64::from(action.variant) * 8),
            nics: other.then(|| spec(["web", "db"][usize::from(one)]).nics),
            watchdog: one.then_some(GuestWatchdogAction::Restart),
            priority: other.then_some(VmPlacementPriority::High),
            protection: [Protection::None, Protection::Restart, Protection::Lockstep]
                .get(usize::from(action.variant % 7))
                .copied(),
            ..VmSpecChange::default()
        }
    }

    fn disk_command(&self, action: &RandomProposal) -> (NodeId, Command) {
        let next = match action.kind {
            ADVANCE_START.. => self.advance_migration(action),
            32 | 48 | 49 => self.snapshot_command(action),
            41 if action.variant % 2 == 1 => self.hotplug_command(action),
            _ => None,
        };
        if let Some(step) = next {
            return step;
        }
        let volume = VolumeId(action.vm.min(self.state.last_volume_id.0 + 1));
        let known = self.state.volumes.get(&volume);
        let node = NodeId(action.node);
        let pool = PoolId(action.node);
        let pick = |of: Vec<ReplicaId>| of.get(usize::from(action.variant) % of.len().max(1)).copied();
        let any = known.and_then(|volume| pick(volume.replicas.keys().copied().collect())).unwrap_or(ReplicaId(99));
        let outside = known.and_then(|volume| {
            pick(volume.replicas.keys().copied().filter(|id| !volume.in_sync.contains(id)).collect())
        });
        let unmade =
            known.and_then(|volume| volume.replicas.iter().find(|(_, replica)| !replica.is_created)).map(|(id, _)| *id);
        let replica = match action.kind {
            29..=31 => unmade.unwrap_or(any),
            28 | 33 | 34 | 37..=39 if action.kind > 34 || action.variant % 4 == 1 => outside.unwrap_or(any),
            _ => any,
        };
        let expect = Generation(known.map_or(0, |volume| volume.generation.0).saturating_add_signed(action.generation));
        let version = known.map_or(0, |volume| volume.set_version).saturating_add_signed(action.skew);
        let op =
            known.and_then(|volume| volume.migration).map_or_else(|| self.some_operation(action), |moving| moving.op);
        let user = known.and_then(|volume| volume.attached_vm).filter(|_| action.kind == 41);
        let vm = user.unwrap_or(VmId(1 + u64::from(action.variant % 3)));
        let writer = known.and_then(|volume| self.state.writer(volume)).map(|writer| writer.node);
        let holder = known.and_then(|volume| volume.hold).map(|held| held.owner.node);
        let entitled = match action.kind {
            29..=31 | SHARED_POOL_KIND => known.and_then(|volume| self.state.server_of_replica(volume, replica)),
            35..=39 | 46 | 47 => writer,
            44 => holder,
            _ => None,
        };
        let by = action.proposer.map_or(entitled.unwrap_or(node), NodeId);
        let incarnation = self.incarnation(by, action);
        let name = ["data", "logs", "root"][usize::from(action.variant % 3)];
        let command: Command = match action.kind {
            24 if action.one_in(4) => add_ceph_pool("ceph"),
            24 => add_pool(["fast", "slow"][usize::from(action.variant % 2)]),
            25 => Command::RemovePool { pool: PoolId(u64::from(action.variant % 8)) },
            26 if action.one_in(5) => {
                let shared = self.state.shared_pools().next().filter(|_| !action.one_in(3));
                adopt_image(name, shared.map_or(pool, |shared| shared.id))
            }
            26 => create_volume(name, &[pool, PoolId(1 + action.node % 4)][..1 + usize::from(action.variant % 2)]),
            27 => VolumeCommand::DeleteVolume { volume, expect }.into(),
            28 if action.one_in(4) => VolumeCommand::SetSerial { volume, serial: name.into() }.into(),
            39 if action.one_in(3) => Command::RewindVolumes { replicas: [(volume, expect, replica)].into() },
            28 if action.one_in(2) => VolumeCommand::RenameVolume { volume, name: name.into() }.into(),
            28 | 33 | 34 if action.variant % 4 == 1 => {
                VolumeCommand::ForceStaleReplica { volume, replica, expect, version, operator: "ada".into() }.into()
            }
            28 => VolumeCommand::GrowVolume { volume, size: (9 + u64::from(action.variant)) * GIB }.into(),
            29..=31 => VolumeCommand::ReplicaMade { volume, replica }.into(),
            SHARED_POOL_KIND if action.one_in(2) => {
                let shared = self.state.shared_pools().next().map(|shared| shared.id);
                // Any pool, so that some are refused.
                let target = shared.filter(|_| !action.one_in(5)).unwrap_or(pool);
                match (shared, action.variant / 2 % 4) {
                    (None, 0 | 1) => add_nfs_pool("nas"),
                    (None, 2) => add_ceph_pool("ceph"),
                    (Some(_), 0) => Command::ReportPoolPath { pool: target, is_lost: !action.one_in(3) },
                    (Some(_), 1) if action.variant % 16 < 8 => {
                        Command::ReportServerSplit { pool: target, is_split: action.one_in(3) }
                    }
                    (Some(_), 1) => Command::ReportGracePeriod { pool: target, is_active: !action.one_in(3) },
                    (Some(_), 2) => set_nfs_location(target),
                    _ => set_ceph_login(target),
                }
            }
            SHARED_POOL_KIND => VolumeCommand::ReplicaFailed { volume, replica, reason: "torn".to_string() }.into(),
            33 => VolumeCommand::AddReplica { volume, pool, version }.into(),
            34 => VolumeCommand::RemoveReplica { volume, replica, version }.into(),
            35 | 36 => {
                VolumeCommand::LeaveSet { volume, replica, generation: expect, version, why: "no answer".to_string() }
                    .into()
            }
            37..=39 => VolumeCommand::JoinSet { volume, replica, generation: expect, version }.into(),
            40 => VolumeCommand::AttachVolume { vm, volume, expect, boot: action.one_in(2) }.into(),
            41 => VolumeCommand::DetachVolume { vm, volume, expect }.into(),
            42 | 43 => {
                VolumeCommand::HoldVolume { volume, expect, incarnation, purpose: purpose(action.variant) }.into()
            }
            44 => VolumeCommand::ReleaseHold { volume, expect, done: !action.one_in(4) }.into(),
            45 | ADVANCE_START.. => VolumeCommand::BeginStorageMigration {
                volume,
                from: replica,
                pool,
                retention_ms: 1_000,
                version,
                bandwidth: None,
            }
            .into(),
            46 | 47 => {
                let equal = ReplicaDigestComparison::Equal(copy_report());
                let different = ReplicaDigestComparison::Different("4 KiB at 0".to_string());
                let comparison = if action.one_in(4) { different } else { equal };
                VolumeCommand::RecordComparison { volume, op, generation: expect, version, comparison }.into()
            }
            48 => VolumeCommand::EndStorageMigration { volume, op, version }.into(),
            _ if action.one_in(2) => Command::Cancel { op },
            // Stops a VM, so that its volume becomes idle.
            _ => VmCommand::SetDesired { vm, desired: STOP, home: None }.into(),
        };
        (by, command)
    }

    /// Lockstep of a VM without volumes, mostly the next step of it.
    fn pair_command(&self, action: &RandomProposal) -> (NodeId, Command) {
        let node = NodeId(action.node);
        let Some(vm) = self.state.vms.values().find(|vm| vm.spec.disks.is_empty()) else {
            return (node, create("calm", node, DesiredVmState::Running));
        };
        let expect = Generation(vm.generation.0.saturating_add_signed(action.generation));
        let skew = |node| self.incarnation(node, action);
        let protect =
            |protection| VmCommand::SetProtection { vm: vm.id, protection, policy: LockstepPolicy::default() };
        let id = vm.id;
        let by = |entitled: NodeId| action.proposer.map_or(entitled, NodeId);
        let op = vm.pair.as_ref().map_or_else(|| self.some_operation(action), |pair| pair.op);
        let secondary = vm.pair.as_ref().map_or(node, |pair| pair.secondary.node);
        let protects = vm.pair.as_ref().is_some_and(|pair| pair.is_protecting);
        let owner = vm.location();
        let reason = || "no answer".to_string();
        if action.kind == FAULTS_START - 1 {
            // Each is occasionally refused, for an invalid time, label or node.
            let odd = action.one_in(8);
            let command = match action.variant % 3 {
                0 => {
                    let paused_until = if odd { u64::MAX } else { NOON };
                    Command::SetHaOverrides { overrides: HaRestartOverrides { paused_until, despite_storm_until: 0 } }
                }
                1 if action.variant % 4 == 1 => Command::RecordAvailability { what: NodeOrQuorumChange::Down(node) },
                1 if action.variant % 4 == 3 => {
                    Command::RecordAvailability { what: NodeOrQuorumChange::Up(NodeId(node.0 + 1)) }
                }
                1 => Command::LabelNode { node, labels: [if odd { "" } else { "ssd" }.to_string()].into() },
                _ => {
                    let request = DrainSpec { reason: reason(), ..DrainSpec::default() };
                    Command::DrainNode { node: if odd { NodeId(99) } else { node }, drain: Some(request) }
                }
            };
            return (by(node), command);
        }
        if action.one_in(61) {
            return (by(owner), VmCommand::ReportDiskPause { vm: id, reason: Some(reason()) }.into());
        }
        if self.state.failovers.outages.contains_key(&id) && action.variant % 4 == 3 {
            return (by(owner), VmCommand::EndOutage { vm: id, breakdown: outage_parts() }.into());
        }
        // A takeover fails, and the former owner resumes.
        if let Some(taken) = vm.takeover.filter(|_| action.variant % 4 == 1) {
            let former = taken.previous_owner.node;
            let op = taken.op;
            if taken.guest_never_ran {
                let incarnation = skew(by(former));
                return (by(former), VmCommand::ResumeKeptGuest { vm: id, expect, incarnation }.into());
            }
            return (by(owner), VmCommand::HandBack { vm: id, op, expect, reason: reason() }.into());
        }
        // A daemon resumes a kept guest, mostly after an actual restart.
        let was = vm.phase.owner().map(|owner| owner.incarnation);
        let restarted = was.is_some_and(|was| self.state.nodes.get(&owner).is_some_and(|node| node.incarnation > was));
        if action.kind >= PAIRS_START && (restarted || action.one_in(16)) && action.one_in(2) {
            let incarnation = skew(by(owner));
            return (by(owner), VmCommand::ResumeKeptGuest { vm: id, expect, incarnation }.into());
        }
        if action.kind >= RESTARTS_START {
            let command = match action.kind - RESTARTS_START {
                _ if vm.protection == Protection::None => protect(Protection::Restart),
                0 | 1 if !vm.committed_to_lease || vm.takeover.is_some() => {
                    VmCommand::CommitToLease { vm: id, expect, incarnation: skew(by(owner)) }
                }
                0 => VmCommand::SetAffinity {
                    vm: id,
                    placement: AffinityRules { nodes: [node].into(), ..AffinityRules::default() },
                },
                _ => {
                    let term = u64::from(action.one_in(8));
                    VmCommand::RestartElsewhere {
                        vm: id,
                        expect,
                        to: node,
                        term,
                        delays: MeasuredHaRestartDelays::default(),
                    }
                }
            };
            return (by(if matches!(command, VmCommand::CommitToLease { .. }) { owner } else { node }), command.into());
        }
        let (entitled, command) = match (action.kind - PAIRS_START, vm.phase.owner()) {
            (_, None) if action.one_in(2) => {
                (vm.home, VmCommand::Claim { vm: id, expect, incarnation: skew(by(vm.home)) })
            }
            (kind, _) if vm.successor.is_some() && !action.one_in(3) => {
                let (op, to) = vm.successor.map_or((op, node), |successor| (successor.op, successor.to.node));
                match kind {
                    0 => (to, VmCommand::AbortSuccession { vm: id, op, expect, reason: reason() }),
                    1 | 2 => (owner, VmCommand::CompleteMigration { vm: id, op, expect, report: report() }),
                    _ => (owner, VmCommand::PromoteSuccessor { vm: id, op, expect }),
                }
            }
            (3, _) if protects => (node, VmCommand::BeginPair { vm: id, expect, to: node }),
            (4, _) if protects && action.one_in(2) => (node, VmCommand::DismissSecondary { vm: id, expect }),
            (0, _) => {
                let protection = if action.one_in(4) { Protection::None } else { Protection::Lockstep };
                (node, protect(protection))
            }
            (1, _) => {
                (if protects { owner } else { secondary }, VmCommand::EndPair { vm: id, op, expect, reason: reason() })
            }
            _ if vm.protection == Protection::None => (node, protect(Protection::Lockstep)),
            (2, _) => (node, VmCommand::BeginPair { vm: id, expect, to: node }),
            _ if vm.pair.is_none() => (node, VmCommand::BeginPair { vm: id, expect, to: node }),
            (3 | 4, _) if !protects => (owner, VmCommand::ActivatePair { vm: id, op, expect }),
            _ => {
                let incarnation = skew(by(secondary));
                (secondary, VmCommand::TakeOver { vm: id, op, expect, incarnation, reason: reason() })
            }
        };
        (by(entitled), command.into())
    }

    /// The volumes of `vm`, to whichever pool is on `to`.
    fn accompanying_volumes(&self, vm: VmId, to: NodeId, action: &RandomProposal) -> Vec<VolumeMigratingWithVm> {
        let of_vm = self.state.volumes.values().filter(|volume| volume.attached_vm == Some(vm));
        let one = |volume: &Volume| {
            let free = |pool: &&Pool| pool.is_on(to) && volume.replicas.values().all(|replica| replica.pool != pool.id);
            let pool = self.state.pools.values().find(free)?.id;
            let from = *volume.replicas.keys().next()?;
            let version = volume.set_version.saturating_add_signed(action.skew);
            Some(VolumeMigratingWithVm { volume: volume.id, from, pool, version })
        };
        of_vm.filter_map(one).collect()
    }

    /// The next command of a storage migration in progress.
    fn advance_migration(&self, action: &RandomProposal) -> Option<(NodeId, Command)> {
        let volume = self.state.volumes.values().find(|volume| volume.migration.is_some())?;
        let id = volume.id;
        let moving = volume.migration?;
        let generation = volume.generation;
        let version = volume.set_version;
        let op = moving.op;
        let replica = moving.to;
        let by = NodeId(action.node);
        if !volume.replicas[&replica].is_healthy() {
            let node = self.state.node_of_replica(volume, replica)?;
            return Some((node, VolumeCommand::ReplicaMade { volume: id, replica }.into()));
        }
        let vm = self.state.operations.get(&op).filter(|operation| !operation.has_succeeded());
        let vm = vm.and_then(|operation| self.state.vms.get(&operation.kind.vm_migration()?.0));
        if let (Some(vm), Some((op, _, to))) = (vm, vm.and_then(|vm| vm.phase.migration())) {
            let (vm, expect, incarnation) = (vm.id, vm.generation, to.incarnation);
            let switched = self.state.vms[&vm].has_switched_over(op);
            let arrived = VmCommand::CompleteMigration { vm, op, expect, report: report() };
            let command = if switched { arrived } else { VmCommand::Switchover { vm, op, expect, incarnation } };
            return Some((to.node, command.into()));
        }
        if moving.verified.is_some() {
            return Some((by, VolumeCommand::EndStorageMigration { volume: id, op, version }.into()));
        }
        let Some(writer) = self.state.writer(volume) else {
            let incarnation = self.state.nodes.get(&by)?.incarnation;
            let purpose = VolumeHoldPurpose::Copy;
            let hold = VolumeCommand::HoldVolume { volume: id, expect: generation, incarnation, purpose };
            return Some((by, hold.into()));
        };
        let comparison = ReplicaDigestComparison::Equal(copy_report());
        let command = if volume.in_sync.contains(&replica) {
            VolumeCommand::RecordComparison { volume: id, op, generation, version, comparison }.into()
        } else {
            VolumeCommand::JoinSet { volume: id, replica, generation, version }.into()
        };
        Some((writer.node, command))
    }

    /// Plugs or unplugs a device of a running VM.
    fn hotplug_command(&self, action: &RandomProposal) -> Option<(NodeId, Command)> {
        let (vm, owner) = self.state.vms.values().find_map(|vm| Some((vm, vm.phase.owner()?)))?;
        let free = |volume: &&Volume| volume.attached_vm.is_none() && volume.pending_replicas().next().is_none();
        let free = self.state.volumes.values().find(free).map_or(VolumeId(action.vm), |volume| volume.id);
        let disks = vm.spec.disks.last();
        let nics = vm.spec.nics.last();
        let (out, device) = match action.variant / 2 % 4 {
            0 => (true, HotpluggableDevice::Disk(disks.map_or(free, |disk| disk.volume))),
            1 => (true, HotpluggableDevice::Nic(nics.unwrap_or(&spec("ftp").nics[0]).clone())),
            2 => (false, HotpluggableDevice::Nic(spec("ftp").nics.remove(0))),
            _ => (false, HotpluggableDevice::Disk(free)),
        };
        let expect = Generation(vm.generation.0.saturating_add_signed(action.generation));
        let vm = vm.id;
        let incarnation = Incarnation(owner.incarnation.0.saturating_add_signed(action.skew));
        let command = if out {
            VmCommand::Unplug { vm, expect, incarnation, device }
        } else {
            VmCommand::Plug { vm, expect, incarnation, device }
        };
        Some((action.proposer.map_or(owner.node, NodeId), command.into()))
    }

    /// Mostly the next step of a snapshot's life.
    fn snapshot_command(&self, action: &RandomProposal) -> Option<(NodeId, Command)> {
        let by = NodeId(action.node);
        let odd = action.one_in(16);
        if action.one_in(5) {
            let has = |name: &str| self.state.pools.values().any(|pool| pool.is_on(by) && pool.name == name);
            let elsewhere = self.state.pools.values().find(|pool| !has(&pool.name) || odd)?;
            return Some((by, Command::AdoptPool { pool: elsewhere.id, path: format!("/srv/of-{}", elsewhere.id) }));
        }
        // One that has fallen behind, mostly.
        let behind = self.state.volumes.values().find_map(|volume| {
            let left =
                volume.replicas.iter().find(|(id, replica)| !volume.in_sync.contains(id) && !replica.is_filling)?;
            Some((volume, *left.0))
        });
        if let Some((lagging, replica)) = behind.filter(|_| action.one_in(3)) {
            let volume = lagging.id;
            let expect = lagging.generation;
            let version = lagging.set_version;
            let operator = "ada".into();
            return Some((by, VolumeCommand::ForceStaleReplica { volume, replica, expect, version, operator }.into()));
        }
        let Some((snapshot, details)) =
            self.state.volumes.values().find_map(|volume| Some((volume, volume.snapshot.as_ref()?)))
        else {
            let volume = self.state.volumes.values().find(|volume| volume.pending_replicas().next().is_none())?;
            let id = volume.id;
            let expect = volume.generation;
            let Some(writer) = self.state.writer(volume) else {
                let incarnation = self.state.nodes.get(&by)?.incarnation;
                let purpose = VolumeHoldPurpose::Snapshot;
                return Some((by, VolumeCommand::HoldVolume { volume: id, expect, incarnation, purpose }.into()));
            };
            let sources = if odd { [ReplicaId(99)].into() } else { volume.in_sync.clone() };
            let take = VolumeCommand::Snapshot { volume: id, expect, label: "monday".into(), sources, moment: NOON };
            return Some((action.proposer.map_or(writer.node, NodeId), take.into()));
        };
        let volume = snapshot.id;
        let unmade = snapshot.pending_replicas().next().map(|(replica, _)| replica);
        if let Some(replica) = unmade {
            let node = self.state.node_of_replica(snapshot, replica)?;
            return Some((node, VolumeCommand::ReplicaMade { volume, replica }.into()));
        }
        let command = match action.variant % 4 {
            _ if !details.is_finished && !odd => {
                VolumeCommand::FinishSnapshot { volume, created_replicas: snapshot.in_sync.clone() }.into()
            }
            0 => {
                let name = ["copy", "data"][usize::from(odd)].into();
                let sources = snapshot.in_sync.clone();
                VolumeCommand::CloneVolume { volume, name, sources }.into()
            }
            _ => {
                let of = self.state.volumes.get(&details.source_volume)?;
                let expect = of.generation;
                let sources = snapshot.in_sync.clone();
                let back = VolumeRollback { volume: of.id, expect, version: of.set_version, snapshot: volume, sources };
                Command::RollBack { volumes: vec![back] }
            }
        };
        Some((by, command))
    }

    /// The node's current incarnation, plus the proposal's skew.
    fn incarnation(&self, node: NodeId, action: &RandomProposal) -> Incarnation {
        let current = self.state.nodes.get(&node).map_or(0, |node| node.incarnation.0);
        Incarnation(current.saturating_add_signed(action.skew))
    }

    fn some_operation(&self, action: &RandomProposal) -> OpId {
        let mut known = self.state.operations.keys();
        known.nth(usize::from(action.variant) % self.state.operations.len().max(1)).copied().unwrap_or(op_id(5))
    }
}

/// A user management command.
fn user_command(action: &RandomProposal) -> (NodeId, Command) {
    let name = format!("user{}", action.vm);
    let key = [action.variant % 8; 32];
    let role = [AccessRole::Viewer, AccessRole::Operator, AccessRole::Admin][usize::from(action.variant % 3)];
    let command = match action.kind - USERS_START {
        0 => AccessCommand::AddUser { name, role, key, scope: None },
        1 => AccessCommand::SetRole { name, role, scope: Some(super::access::scope(&["shop"], &[]).into()) },
        2 => AccessCommand::SetKey { name, key },
        3 => AccessCommand::RemoveUser { name },
        _ => AccessCommand::OfferCaCertificate { certificate: key.into() },
    };
    (NodeId(action.proposer.unwrap_or(action.node)), command.into())
}

fn cause(variant: u8) -> VmStopCause {
    match variant % 6 {
        0 => VmStopCause::NeverStarted,
        1 => VmStopCause::GuestPowerOff,
        2 => VmStopCause::Operator,
        3 => VmStopCause::DaemonEnded,
        4 => VmStopCause::QemuEnded("signal 9".to_string()),
        _ => VmStopCause::StartFailed("no kernel".to_string()),
    }
}

fn purpose(variant: u8) -> VolumeHoldPurpose {
    match variant % 5 {
        4 if variant.is_multiple_of(2) => VolumeHoldPurpose::Backup,
        4 => VolumeHoldPurpose::Snapshot,
        0 => VolumeHoldPurpose::Import,
        1 => VolumeHoldPurpose::Export,
        2 => VolumeHoldPurpose::Copy,
        _ => VolumeHoldPurpose::Verify,
    }
}

fn desired(variant: u8) -> DesiredVmState {
    match variant % 5 {
        0 => STOP,
        1 => DesiredVmState::Stopped { force: true },
        _ => DesiredVmState::Running,
    }
}

fn drive(rules: &ApplySafetyChecks, actions: &[RandomProposal], tally: &RefCell<CommandCoverage>) -> TestCaseResult {
    let mut drive = StateMachineProptestDriver::new(rules.clone());
    for action in actions {
        let outcome = drive.step(action).map_err(TestCaseError::fail)?;
        let command = &drive.past.last().expect("just proposed").command;
        tally.borrow_mut().insert((kind(command), !matches!(outcome, ApplyOutcome::Refused(_))));
    }
    let bytes = cbor_record::encode(&drive.state, EncodedSizeLimit::State)
        .map_err(|error| TestCaseError::fail(error.to_string()))?;
    let decoded = cbor_record::decode::<ClusterState>(&bytes, EncodedSizeLimit::State);
    prop_assert_eq!(decoded, Ok(drive.state), "it survives a snapshot");
    Ok(())
}

/// The same cases each time, so that what they reach can be asserted.
fn fixed_runner(cases: u32) -> TestRunner {
    let config = Config { cases, failure_persistence: None, max_shrink_iters: 0, ..Config::default() };
    TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha))
}

proptest! {
    #![proptest_config(Config { cases: 256, ..Config::default() })]

    #[test]
    fn every_step_is_allowed_and_every_state_is_sound(proposals in actions()) {
        drive(&ApplySafetyChecks::default(), &proposals, &RefCell::default())?;
    }
}

proptest! {
    #![proptest_config(Config { cases: 1024, ..Config::default() })]

    #[test]
    #[ignore = "slow: deploy/test --all"]
    fn long_runs_of_some_commands_break_no_invariant(proposals in long_actions()) {
        drive(&ApplySafetyChecks::default(), &proposals, &RefCell::default())?;
    }
}

fn move_webhook_secret(name: String) -> Command {
    let Command::Notify(NotifyCommand::AddChannel { target, .. }) = add_webhook(&name) else {
        unreachable!("it adds a channel");
    };
    NotifyCommand::MoveSecret { name, target, secret: crate::backup::SecretsId(9) }.into()
}

/// Checks a fixed set of cases, and returns the commands that they reach.
fn coverage(cases: u32, actions: &impl Strategy<Value = Vec<RandomProposal>>) -> CommandCoverage {
    let tally = RefCell::default();
    let run = |actions: Vec<RandomProposal>| drive(&ApplySafetyChecks::default(), &actions, &tally);
    fixed_runner(cases).run(actions, run).expect("all allowed");
    tally.into_inner()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn every_command_is_both_accepted_and_refused() {
    // Together they need over a minute of CPU time.
    let runs = [
        std::thread::spawn(|| coverage(256, &vm_actions())),
        std::thread::spawn(|| coverage(128, &disk_actions())),
        std::thread::spawn(|| coverage(64, &shared_pool_actions())),
        std::thread::spawn(|| coverage(128, &pair_actions())),
        std::thread::spawn(|| coverage(128, &fault_actions())),
        std::thread::spawn(|| coverage(32, &user_actions())),
        std::thread::spawn(|| coverage(128, &healing_actions())),
        std::thread::spawn(|| coverage(128, &backup_actions())),
        std::thread::spawn(|| coverage(128, &team_actions())),
    ];
    let tally: CommandCoverage = runs.into_iter().flat_map(|run| run.join().expect("all allowed")).collect();
    let missing: Vec<_> = super::format::sample_proposals()
        .iter()
        .map(|proposal| kind(&proposal.command))
        .flat_map(|kind| [(kind.clone(), true), (kind, false)])
        // The cluster is already bootstrapped, and a member's daemon may always start.
        .filter(|case| !["Bootstrap", "StartIncarnation"].contains(&case.0.as_str()) && !tally.contains(case))
        .collect();
    assert!(missing.is_empty(), "never tried: {missing:?}");
}

/// Returns the first violation under `weak`, with the same actions each time.
fn first_violation(weak: &ApplySafetyChecks, actions: &impl Strategy<Value = Vec<RandomProposal>>) -> String {
    match fixed_runner(256).run(actions, |actions| drive(weak, &actions, &RefCell::default())) {
        Err(TestError::Fail(reason, _)) => reason.message().to_string(),
        other => panic!("the checks did not notice: {other:?}"),
    }
}

#[test]
fn without_generation_check_an_invariant_breaks() {
    let weak = ApplySafetyChecks::without_generation_check();
    let broken = first_violation(&weak, &vm_actions());
    assert!(broken.contains("names its generation"), "{broken}");
    let broken = first_violation(&weak, &prop::collection::vec(action(VMS_END..PAIRS_START), 1..160));
    assert!(broken.contains("volume") || broken.contains("the writer"), "{broken}");
}

#[test]
fn without_version_check_an_invariant_breaks() {
    let broken = first_violation(&ApplySafetyChecks::without_version_check(), &disk_actions());
    assert!(broken.contains("replica") || broken.contains("at its current version"), "{broken}");
}

#[test]
fn without_fault_exclusion_an_invariant_breaks() {
    let broken = first_violation(&ApplySafetyChecks::without_one_fault_at_a_time(), &fault_actions());
    assert!(broken.contains("only one node has an injected fault at a time"), "{broken}");
}

#[test]
fn without_due_time_check_an_invariant_breaks() {
    let broken = first_violation(&ApplySafetyChecks::without_due_time_check(), &backup_actions());
    assert!(broken.contains("a backup job runs once for each due time"), "{broken}");
}

#[test]
fn without_incarnation_check_an_invariant_breaks() {
    let broken = first_violation(&ApplySafetyChecks::without_incarnation_check(), &vm_actions());
    assert!(broken.contains("in its current incarnation"), "{broken}");
}

#[test]
fn without_deduplication_an_invariant_breaks() {
    let broken = first_violation(&ApplySafetyChecks::without_deduplication(), &vm_actions());
    assert!(broken.contains("a repeated proposal changes nothing"), "{broken}");
}

#[test]
fn without_lease_commitment_an_invariant_breaks() {
    let broken = first_violation(&ApplySafetyChecks::without_lease_commitment(), &pair_actions());
    assert!(broken.contains("ownership follows the state diagram"), "{broken}");
}
