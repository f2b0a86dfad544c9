//! Whatever is proposed by whomever, in any order and any number of times, every step is allowed and every state is sound.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::cell::RefCell;

use proptest::{
    prelude::*,
    test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner},
};

use pollux_wire::{limits::Limit, record};

use super::world::*;
use crate::{
    AccessCommand, ChaosCommand, ClusterState, Command, Outcome, Proposal, Rules, VmCommand, VolumeCommand,
    access::Role,
    availability::Observation,
    chaos::FaultKind,
    command::{Comparison, Return},
    failover::Silence,
    healing::Healing,
    id::{Generation, Incarnation, NodeId, OpId, Owner, PoolId, ReplicaId, VmId, VolumeId},
    invariant,
    level::LEVEL,
    node::{DrainWish, Facts},
    operation::{Along, OperationKind},
    vm::{Change, Desired, Device, Disk, Placement, Priority, Protection, StopCause, Terms, Watchdog},
    volume::{Pool, Purpose, Volume},
};

/// Something that somebody may propose, relative to what holds when it comes: most of it sensible, some of it late, early,
/// repeated or a stranger's.
#[derive(Debug, Clone)]
struct Deed {
    what: u8,
    /// Mostly somebody whose business it is, sometimes anybody.
    meddler: Option<u64>,
    vm: u64,
    node: u64,
    /// Added to the current generation.
    generation: i64,
    /// Added to the current life, or the current version of a set.
    life: i64,
    variant: u8,
    /// The id of an earlier proposal instead of a new one.
    repeat: Option<prop::sample::Index>,
}

fn off_by() -> impl Strategy<Value = i64> {
    prop_oneof![12 => Just(0), 1 => Just(-1), 1 => Just(1), 1 => Just(-2)]
}

fn deed(what: impl Strategy<Value = u8>) -> impl Strategy<Value = Deed> {
    (
        what,
        prop::option::weighted(0.15, 0..6_u64),
        1..4_u64,
        1..5_u64,
        off_by(),
        off_by(),
        any::<u8>(),
        prop::option::weighted(0.08, any::<prop::sample::Index>()),
    )
        .prop_map(|(what, meddler, vm, node, generation, life, variant, repeat)| Deed {
            what,
            meddler,
            vm,
            node,
            generation,
            life,
            variant,
            repeat,
        })
}

/// About VMs and nodes alone: the numbers below this. Then come pools and volumes.
const OF_VMS: u8 = 24;
const DEEDS: u8 = 65;
/// From `DEEDS` on it is about faults on purpose, up to here.
const FAULTS: u8 = 72;
/// From `FAULTS` on it is about users, up to here.
const USERS: u8 = 77;
/// From this on it is about VMs that are started elsewhere.
const RESTARTS: u8 = 60;
/// From this on it is about lockstep.
const PAIRS: u8 = 54;
/// From this on, a volume's move is taken a step further.
const FORWARD: u8 = 50;

fn about_vms() -> impl Strategy<Value = Vec<Deed>> {
    prop::collection::vec(deed(0..OF_VMS), 1..160)
}

fn about_disks() -> impl Strategy<Value = Vec<Deed>> {
    prop::collection::vec(deed(prop_oneof![1 => 0..OF_VMS, 5 => OF_VMS..PAIRS]), 1..240)
}

fn about_pairs() -> impl Strategy<Value = Vec<Deed>> {
    prop::collection::vec(deed(prop_oneof![1 => 0..OF_VMS, 4 => PAIRS..DEEDS]), 1..160)
}

fn about_faults() -> impl Strategy<Value = Vec<Deed>> {
    prop::collection::vec(deed(prop_oneof![1 => 0..OF_VMS, 4 => DEEDS..FAULTS]), 1..160)
}

fn about_users() -> impl Strategy<Value = Vec<Deed>> {
    prop::collection::vec(deed(prop_oneof![1 => 0..OF_VMS, 4 => FAULTS..USERS]), 1..60)
}

fn deeds() -> impl Strategy<Value = Vec<Deed>> {
    let mixed = prop::collection::vec(deed(0..USERS), 1..240);
    prop_oneof![about_vms(), about_disks(), about_pairs(), about_faults(), mixed]
}

/// The kinds of command seen, each with `true` if one was accepted and `false` if one was refused.
type Tally = BTreeSet<(String, bool)>;

/// Two copies of one log, and what the past promised.
struct Drive {
    rules: Rules,
    state: ClusterState,
    twin: ClusterState,
    past: Vec<Proposal>,
    /// Rule 1, as it stands: the one owner that each generation of each VM ever had.
    owners: BTreeMap<(VmId, Generation), Owner>,
    /// The same of volumes: who may have written.
    writers: BTreeMap<(VolumeId, Generation), Owner>,
}

impl Drive {
    fn new(rules: Rules) -> Self {
        let mut world = World::with_web_on_data();
        world.accept(N1, set_desired(Desired::Running));
        for node in [N1, N2, N3] {
            world.accept(node, start(node, FIRST_LIFE));
        }
        let change = Change { ports: Some(true), ..Change::default() };
        world.accept(N1, VmCommand::ChangeVm { vm: WEB, change }.into());
        let (owners, writers) = (BTreeMap::new(), BTreeMap::new());
        Self { rules, twin: world.state.clone(), state: world.state, past: Vec::new(), owners, writers }
    }

    fn step(&mut self, deed: &Deed) -> Result<Outcome, String> {
        let mut proposal = self.proposal(deed);
        if let Some(earlier) = deed.repeat.filter(|_| !self.past.is_empty()) {
            proposal = earlier.get(&self.past).clone();
        }
        let index = self.past.len() as u64 + 100;
        self.past.push(proposal.clone());
        let before = self.state.clone();
        let applied = self.state.apply_with(&self.rules, index, &proposal);
        let twins = self.twin.apply_with(&self.rules, index, &proposal);
        if (&twins, &self.twin) != (&applied, &self.state) {
            return Err("two copies of one log differ".to_string());
        }
        invariant::check(&before, &self.state, &proposal, &applied.outcome).map_err(|it| it.to_string())?;
        self.state.check().map_err(|it| it.to_string())?;
        for vm in self.state.vms.values() {
            let Some(owner) = vm.phase.owner() else { continue };
            let first = *self.owners.entry((vm.id, vm.generation)).or_insert(owner);
            if first != owner {
                return Err(format!("{} has two owners at {}: {first} and {owner}", vm.spec.name, vm.generation));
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

    fn proposal(&self, deed: &Deed) -> Proposal {
        let (by, command) = match deed.what {
            ..OF_VMS => self.of_vms(deed),
            OF_VMS..PAIRS => self.of_disks(deed),
            PAIRS..DEEDS => self.of_pairs(deed),
            DEEDS..FAULTS => self.of_faults(deed),
            FAULTS.. => of_users(deed),
        };
        let id = op_id(1_000_000 + self.past.len() as u64);
        Proposal { user: None, id, by, at: NOON + u64::from(deed.variant), command }
    }

    /// The time of a deed is little more than noon, so faults of a second keep others away until they are ended.
    fn of_faults(&self, deed: &Deed) -> (NodeId, Command) {
        let (node, kinds) = (NodeId(deed.node), [FaultKind::Kill, FaultKind::Cut, FaultKind::IoSlow]);
        let kind = kinds[usize::from(deed.variant % 3)];
        let odd = deed.variant.is_multiple_of(16);
        let chaos = &self.state.chaos;
        let (command, entitled) = match (deed.what - DEEDS, &chaos.permission, &chaos.fault) {
            (0, ..) => (ChaosCommand::AbortFaults { operator: "bob".to_string() }, node),
            (1 | 2, _, Some(fault)) => (end_fault(fault.id), fault.node),
            (1, _, None) => (end_fault(op_id(5)), node),
            (2..=5, Some(permission), _) => {
                let ms = if odd { 0 } else { 1_000 };
                (ChaosCommand::BeginFault { permission: permission.id, kind, ms, vm: None }, node)
            }
            _ => {
                let (nodes, kinds) = ([NodeId(1 + deed.vm % 3), node].into(), kinds[..2].iter().copied().collect());
                let (until, count) = (NOON + 60_000, u32::from(deed.variant % 4));
                (ChaosCommand::AllowFaults { until, nodes, kinds, count, operator: "ada".to_string() }, node)
            }
        };
        (deed.meddler.map_or(entitled, NodeId), command.into())
    }

    fn of_vms(&self, deed: &Deed) -> (NodeId, Command) {
        let vm = VmId(deed.vm.min(self.state.last_vm.0 + 1));
        let known = self.state.vms.get(&vm);
        let node = NodeId(deed.node);
        let expect = Generation(known.map_or(0, |vm| vm.generation.0).saturating_add_signed(deed.generation));
        let moving = known.and_then(|vm| vm.phase.moving());
        let op = moving.map_or_else(|| self.some_operation(deed), |(op, ..)| op);
        let (source, target) = moving.map_or((node, node), |(_, from, to)| (from.node, to.node));
        let home = known.map_or(node, |vm| vm.home);
        let owner = known.and_then(|vm| vm.phase.owner()).map_or(home, |owner| owner.node);
        let entitled = match deed.what {
            0..=2 => home,
            3 | 4 => owner,
            7..=11 => target,
            12 if deed.variant.is_multiple_of(2) => source,
            12 => target,
            _ => node,
        };
        let by = deed.meddler.map_or(entitled, NodeId);
        let current = self.state.nodes.get(&by).map_or(0, |node| node.incarnation.0);
        let incarnation = Incarnation(current.saturating_add_signed(deed.life));
        let command = match deed.what {
            0..=2 => Command::Vm(VmCommand::Claim { vm, expect, incarnation }),
            3 | 4 if deed.variant % 8 == 7 => Command::Vm(VmCommand::Hung { vm, expect, incarnation }),
            3 | 4 => Command::Vm(VmCommand::Release { vm, expect, incarnation, cause: cause(deed.variant) }),
            5 | 6 => {
                let blackout_ms_max = if deed.variant == 0 { 0 } else { 300 };
                let along = if deed.variant.is_multiple_of(3) { self.along(vm, node, deed) } else { vec![] };
                Command::Vm(VmCommand::BeginMove { vm, expect, to: node, wishes: wishes(blackout_ms_max), along })
            }
            7 | 8 => Command::Vm(VmCommand::Switchover { vm, op, expect, incarnation }),
            9 | 10 => Command::Vm(VmCommand::Arrived { vm, op, expect, report: report() }),
            11 => Command::Vm(VmCommand::GiveBack { vm, op, expect, reason: "no".to_string() }),
            12 => Command::Vm(VmCommand::AbortMove { vm, op, expect, reason: "no".to_string() }),
            13 => Command::Vm(VmCommand::TakeBack { vm, expect, operator: "carol".to_string() }),
            14 if deed.variant.is_multiple_of(3) => {
                Command::HeardAgain { op: self.some_operation(deed), silence_ms: 100 }
            }
            14 => Command::Cancel { op },
            15 => start(by, incarnation),
            16 => {
                let mut spec = spec(["web", "db", "mail"][usize::from(deed.variant % 3)]);
                if deed.variant.is_multiple_of(2) {
                    spec.disks.push(Disk::data(VolumeId(deed.vm)));
                }
                if !deed.variant.is_multiple_of(3) {
                    spec.ports = Some(Box::default());
                }
                Command::CreateVm { spec: spec.seated(), home: node, desired: desired(deed.variant) }
            }
            22 if deed.variant.is_multiple_of(2) => Command::Vm(VmCommand::ChangeVm { vm, change: self.change(deed) }),
            17 if deed.variant.is_multiple_of(4) => {
                Command::Vm(VmCommand::Reboot { vm, force: deed.variant.is_multiple_of(8) })
            }
            17 | 22 => {
                let home = deed.variant.is_multiple_of(3).then_some(node);
                Command::Vm(VmCommand::SetDesired { vm, desired: desired(deed.variant), home })
            }
            18 => Command::Vm(VmCommand::DeleteVm { vm }),
            19 | 23 => Command::Vm(VmCommand::ReleaseLost { vm, expect, operator: "carol".to_string() }),
            20 if deed.variant.is_multiple_of(2) => {
                let arrived = self.state.operations.values().find_map(|operation| match operation.kind {
                    OperationKind::Migrate { to, .. } if operation.ended.is_some() => Some((to, operation.id)),
                    OperationKind::Migrate { .. } | OperationKind::MoveVolume { .. } | OperationKind::Drain { .. } => {
                        None
                    }
                });
                let (to, op) = arrived.unwrap_or((by, op));
                return (deed.meddler.map_or(to, NodeId), Command::HeardAgain { op, silence_ms: 100 });
            }
            20 => {
                let after = self.state.nodes.get(&node).map_or(0, |node| node.incarnation.0);
                let after = Incarnation(after.saturating_add_signed(deed.life));
                let heir = NodeId(1 + (deed.node + u64::from(deed.variant)) % 4);
                Command::RemoveNode { node, after, heir, lost: deed.variant.is_multiple_of(3) }
            }
            _ => match deed.variant % 3 {
                0 => found(),
                1 if deed.variant.is_multiple_of(2) => witness_token(NodeId(3 + deed.node), NOON + 200),
                1 => token(NodeId(3 + deed.node), NOON + 200),
                _ => join(NodeId(3 + deed.node)),
            },
        };
        (by, command)
    }

    fn change(&self, deed: &Deed) -> Change {
        let (one, other) = (deed.variant.is_multiple_of(4), deed.variant.is_multiple_of(3));
        let disks = [None, Some(vec![]), Some(vec![Disk::data(VolumeId(deed.node))])];
        Change {
            name: other.then(|| ["web", "db", "ftp"][usize::from(deed.variant / 3 % 3)].into()),
            autostart: other.then_some(one),
            disks: disks[usize::from(deed.variant / 2 % 3)].clone(),
            memory_mib: one.then(|| u64::from(deed.variant) * 8),
            nics: other.then(|| spec(["web", "db"][usize::from(one)]).nics),
            watchdog: one.then_some(Watchdog::Restart),
            priority: other.then_some(Priority::High),
            protection: [Protection::None, Protection::Restart, Protection::Lockstep]
                .get(usize::from(deed.variant % 7))
                .copied(),
            ..Change::default()
        }
    }

    fn of_disks(&self, deed: &Deed) -> (NodeId, Command) {
        let next = match deed.what {
            FORWARD.. => self.forward(deed),
            32 | 48 | 49 => self.of_snapshots(deed),
            41 if deed.variant % 2 == 1 => self.of_devices(deed),
            _ => None,
        };
        if let Some(step) = next {
            return step;
        }
        let volume = VolumeId(deed.vm.min(self.state.last_volume.0 + 1));
        let known = self.state.volumes.get(&volume);
        let (node, pool) = (NodeId(deed.node), PoolId(deed.node));
        let pick = |of: Vec<ReplicaId>| of.get(usize::from(deed.variant) % of.len().max(1)).copied();
        let any = known.and_then(|it| pick(it.replicas.keys().copied().collect())).unwrap_or(ReplicaId(99));
        let outside =
            known.and_then(|it| pick(it.replicas.keys().copied().filter(|id| !it.set.contains(id)).collect()));
        let unmade = known.and_then(|it| it.replicas.iter().find(|(_, replica)| !replica.made)).map(|(id, _)| *id);
        let replica = match deed.what {
            29..=31 => unmade.unwrap_or(any),
            28 | 33 | 34 | 37..=39 if deed.what > 34 || deed.variant % 4 == 1 => outside.unwrap_or(any),
            _ => any,
        };
        let expect = Generation(known.map_or(0, |it| it.generation.0).saturating_add_signed(deed.generation));
        let version = known.map_or(0, |it| it.version).saturating_add_signed(deed.life);
        let op = known.and_then(|it| it.moving).map_or_else(|| self.some_operation(deed), |moving| moving.op);
        let vm =
            known.and_then(|it| it.user).filter(|_| deed.what == 41).unwrap_or(VmId(1 + u64::from(deed.variant % 3)));
        let writer = known.and_then(|it| self.state.writer(it)).map(|writer| writer.node);
        let holder = known.and_then(|it| it.holder).map(|held| held.owner.node);
        let entitled = match deed.what {
            29..=32 => known.and_then(|it| self.state.node_of_replica(it, replica)),
            35..=39 | 46 | 47 => writer,
            44 => holder,
            _ => None,
        };
        let by = deed.meddler.map_or(entitled.unwrap_or(node), NodeId);
        let incarnation = Incarnation(self.state.nodes.get(&by).map_or(0, |node| node.incarnation.0));
        let incarnation = Incarnation(incarnation.0.saturating_add_signed(deed.life));
        let name = ["data", "logs", "root"][usize::from(deed.variant % 3)];
        let command = match deed.what {
            24 => add_pool(["fast", "slow"][usize::from(deed.variant % 2)]),
            25 => Command::RemovePool { pool: PoolId(u64::from(deed.variant % 8)) },
            26 => create_volume(name, &[pool, PoolId(1 + deed.node % 4)][..1 + usize::from(deed.variant % 2)]),
            27 => Command::Volume(VolumeCommand::DeleteVolume { volume, expect }),
            28 if deed.variant.is_multiple_of(4) => VolumeCommand::SetSerial { volume, serial: name.into() }.into(),
            39 if deed.variant.is_multiple_of(3) => {
                Command::RewindVolumes { replicas: [(volume, expect, replica)].into() }
            }
            28 if deed.variant.is_multiple_of(2) => {
                Command::Volume(VolumeCommand::RenameVolume { volume, name: name.into() })
            }
            28 | 33 | 34 if deed.variant % 4 == 1 => Command::Volume(VolumeCommand::AcceptReplica {
                volume,
                replica,
                expect,
                version,
                operator: "ada".into(),
            }),
            28 => Command::Volume(VolumeCommand::GrowVolume { volume, size: (9 + u64::from(deed.variant)) * GIB }),
            29..=31 => Command::Volume(VolumeCommand::ReplicaMade { volume, replica }),
            32 => Command::Volume(VolumeCommand::ReplicaFailed { volume, replica, reason: "torn".to_string() }),
            33 => Command::Volume(VolumeCommand::AddReplica { volume, pool, version }),
            34 => Command::Volume(VolumeCommand::RemoveReplica { volume, replica, version }),
            35 | 36 => Command::Volume(VolumeCommand::LeaveSet {
                volume,
                replica,
                generation: expect,
                version,
                why: "no answer".to_string(),
            }),
            37..=39 => Command::Volume(VolumeCommand::JoinSet { volume, replica, generation: expect, version }),
            40 => Command::Volume(VolumeCommand::AttachVolume {
                vm,
                volume,
                expect,
                boot: deed.variant.is_multiple_of(2),
            }),
            41 => Command::Volume(VolumeCommand::DetachVolume { vm, volume, expect }),
            42 | 43 => Command::Volume(VolumeCommand::HoldVolume {
                volume,
                expect,
                incarnation,
                purpose: purpose(deed.variant),
            }),
            44 => Command::Volume(VolumeCommand::DropVolume { volume, expect, done: !deed.variant.is_multiple_of(4) }),
            45 | FORWARD.. => Command::Volume(VolumeCommand::BeginVolumeMove {
                volume,
                from: replica,
                pool,
                keep_ms: 1_000,
                version,
                bandwidth: None,
            }),
            46 | 47 => {
                let equal = Comparison::Equal(copy_report());
                let different = Comparison::Different("4 KiB at 0".to_string());
                let comparison = if deed.variant.is_multiple_of(4) { different } else { equal };
                Command::Volume(VolumeCommand::Compared { volume, op, generation: expect, version, comparison })
            }
            48 => Command::Volume(VolumeCommand::EndVolumeMove { volume, op, version }),
            _ if deed.variant.is_multiple_of(2) => Command::Cancel { op },
            // Of a volume whose VM rests.
            _ => Command::Vm(VmCommand::SetDesired { vm, desired: Desired::Stopped { force: false }, home: None }),
        };
        (by, command)
    }

    /// Lockstep of a VM without volumes, mostly the next step of it.
    fn of_pairs(&self, deed: &Deed) -> (NodeId, Command) {
        let node = NodeId(deed.node);
        let Some(vm) = self.state.vms.values().find(|vm| vm.spec.disks.is_empty()) else {
            return (node, create("calm", node, Desired::Running));
        };
        let expect = Generation(vm.generation.0.saturating_add_signed(deed.generation));
        let life = |node: NodeId| {
            let current = self.state.nodes.get(&node).map_or(0, |node| node.incarnation.0);
            Incarnation(current.saturating_add_signed(deed.life))
        };
        let (id, by) = (vm.id, |entitled: NodeId| deed.meddler.map_or(entitled, NodeId));
        let op = vm.pair.as_ref().map_or_else(|| self.some_operation(deed), |pair| pair.op);
        let secondary = vm.pair.as_ref().map_or(node, |pair| pair.secondary.node);
        let protects = vm.pair.as_ref().is_some_and(|pair| pair.protects);
        let owner = vm.phase.owner().map_or(vm.home, |owner| owner.node);
        let reason = || "no answer".to_string();
        if deed.what == DEEDS - 1 {
            // Each is refused now and then: a time, a label and a node that cannot be.
            let odd = deed.variant.is_multiple_of(8);
            let command = match deed.variant % 3 {
                0 => {
                    let paused_until = if odd { u64::MAX } else { NOON };
                    Command::SetHealing { healing: Healing { paused_until, despite_storm_until: 0 } }
                }
                1 if deed.variant % 4 == 1 => Command::Observed { what: Observation::Down(node) },
                1 if deed.variant % 4 == 3 => Command::Observed { what: Observation::Up(NodeId(node.0 + 1)) },
                1 => Command::LabelNode { node, labels: [if odd { "" } else { "ssd" }.to_string()].into() },
                _ => {
                    let wish = DrainWish { reason: reason(), ..DrainWish::default() };
                    Command::DrainNode { node: if odd { NodeId(99) } else { node }, drain: Some(wish) }
                }
            };
            return (by(node), command);
        }
        if self.state.failovers.outages.contains_key(&id) && deed.variant % 4 == 3 {
            return (by(owner), VmCommand::Survived { vm: id, parts: outage_parts() }.into());
        }
        // A takeover was in vain, and the former owner goes on.
        if let Some(taken) = vm.taken.filter(|_| deed.variant % 4 == 1) {
            let (former, op) = (taken.from.node, taken.op);
            if taken.in_vain {
                let incarnation = life(by(former));
                return (by(former), VmCommand::Continue { vm: id, expect, incarnation }.into());
            }
            return (by(owner), VmCommand::GiveBack { vm: id, op, expect, reason: reason() }.into());
        }
        // A daemon goes on with what the one before left, mostly after there was one.
        let was = vm.phase.owner().map(|owner| owner.incarnation);
        let restarted = was.is_some_and(|was| self.state.nodes.get(&owner).is_some_and(|node| node.incarnation > was));
        if deed.what >= PAIRS && (restarted || deed.variant.is_multiple_of(16)) && deed.variant.is_multiple_of(2) {
            let incarnation = life(by(owner));
            return (by(owner), VmCommand::Continue { vm: id, expect, incarnation }.into());
        }
        if deed.what >= RESTARTS {
            let command = match deed.what - RESTARTS {
                _ if vm.protection == Protection::None => {
                    VmCommand::Protect { vm: id, protection: Protection::Restart, terms: Terms::default() }
                }
                0 | 1 if !vm.leased || vm.taken.is_some() => {
                    VmCommand::Leased { vm: id, expect, incarnation: life(by(owner)) }
                }
                0 => VmCommand::Place { vm: id, placement: Placement { nodes: [node].into(), ..Placement::default() } },
                _ => {
                    let term = u64::from(deed.variant.is_multiple_of(8));
                    VmCommand::Restart { vm: id, expect, to: node, term, silence: Silence::default() }
                }
            };
            return (by(if matches!(command, VmCommand::Leased { .. }) { owner } else { node }), command.into());
        }
        let (entitled, command) = match (deed.what - PAIRS, vm.phase.owner()) {
            (_, None) if deed.variant.is_multiple_of(2) => {
                (vm.home, VmCommand::Claim { vm: id, expect, incarnation: life(by(vm.home)) })
            }
            (what, _) if vm.successor.is_some() && !deed.variant.is_multiple_of(3) => {
                let (op, to) = vm.successor.map_or((op, node), |successor| (successor.op, successor.to.node));
                match what {
                    0 => (to, VmCommand::CallOff { vm: id, op, expect, reason: reason() }),
                    1 | 2 => (owner, VmCommand::Arrived { vm: id, op, expect, report: report() }),
                    _ => (owner, VmCommand::Regroup { vm: id, op, expect }),
                }
            }
            (3, _) if protects => (node, VmCommand::BeginPair { vm: id, expect, to: node }),
            (4, _) if protects && deed.variant.is_multiple_of(2) => {
                (node, VmCommand::DismissSecondary { vm: id, expect })
            }
            (0, _) => {
                let protection = if deed.variant.is_multiple_of(4) { Protection::None } else { Protection::Lockstep };
                (node, VmCommand::Protect { vm: id, protection, terms: Terms::default() })
            }
            (1, _) => {
                (if protects { owner } else { secondary }, VmCommand::EndPair { vm: id, op, expect, reason: reason() })
            }
            _ if vm.protection == Protection::None => {
                (node, VmCommand::Protect { vm: id, protection: Protection::Lockstep, terms: Terms::default() })
            }
            (2, _) => (node, VmCommand::BeginPair { vm: id, expect, to: node }),
            _ if vm.pair.is_none() => (node, VmCommand::BeginPair { vm: id, expect, to: node }),
            (3 | 4, _) if !protects => (owner, VmCommand::Paired { vm: id, op, expect }),
            _ => {
                let incarnation = life(by(secondary));
                (secondary, VmCommand::TakeOver { vm: id, op, expect, incarnation, reason: reason() })
            }
        };
        (by(entitled), command.into())
    }

    /// The volumes of `vm`, to whichever pool is on `to`.
    fn along(&self, vm: VmId, to: NodeId, deed: &Deed) -> Vec<Along> {
        let of_vm = self.state.volumes.values().filter(|it| it.user == Some(vm));
        let one = |it: &Volume| {
            let free = |pool: &&Pool| pool.node == to && it.replicas.values().all(|replica| replica.pool != pool.id);
            let pool = self.state.pools.values().find(free)?.id;
            let from = *it.replicas.keys().next()?;
            Some(Along { volume: it.id, from, pool, version: it.version.saturating_add_signed(deed.life) })
        };
        of_vm.filter_map(one).collect()
    }

    /// The next command of a volume move that is under way.
    fn forward(&self, deed: &Deed) -> Option<(NodeId, Command)> {
        let volume = self.state.volumes.values().find(|it| it.moving.is_some())?;
        let (id, moving, generation, version) = (volume.id, volume.moving?, volume.generation, volume.version);
        let (op, replica) = (moving.op, moving.to);
        let by = NodeId(deed.node);
        if !volume.replicas[&replica].is_sound() {
            let node = self.state.node_of_replica(volume, replica)?;
            return Some((node, Command::Volume(VolumeCommand::ReplicaMade { volume: id, replica })));
        }
        let vm = self.state.operations.get(&op).and_then(|operation| match operation.kind {
            OperationKind::Migrate { vm, .. } if !operation.is_done() => self.state.vms.get(&vm),
            OperationKind::Migrate { .. } | OperationKind::MoveVolume { .. } | OperationKind::Drain { .. } => None,
        });
        if let (Some(vm), Some((op, _, to))) = (vm, vm.and_then(|vm| vm.phase.moving())) {
            let (vm, expect, incarnation) = (vm.id, vm.generation, to.incarnation);
            let switched = self.state.vms[&vm].has_switched_over(op);
            let arrived = Command::Vm(VmCommand::Arrived { vm, op, expect, report: report() });
            let command =
                if switched { arrived } else { Command::Vm(VmCommand::Switchover { vm, op, expect, incarnation }) };
            return Some((to.node, command));
        }
        if moving.kept.is_some() {
            return Some((by, Command::Volume(VolumeCommand::EndVolumeMove { volume: id, op, version })));
        }
        let Some(writer) = self.state.writer(volume) else {
            let incarnation = self.state.nodes.get(&by)?.incarnation;
            let purpose = Purpose::Copy;
            return Some((
                by,
                Command::Volume(VolumeCommand::HoldVolume { volume: id, expect: generation, incarnation, purpose }),
            ));
        };
        let comparison = Comparison::Equal(copy_report());
        let command = if volume.set.contains(&replica) {
            Command::Volume(VolumeCommand::Compared { volume: id, op, generation, version, comparison })
        } else {
            Command::Volume(VolumeCommand::JoinSet { volume: id, replica, generation, version })
        };
        Some((writer.node, command))
    }

    /// Something comes to a VM that runs, or goes.
    fn of_devices(&self, deed: &Deed) -> Option<(NodeId, Command)> {
        let (vm, owner) = self.state.vms.values().find_map(|vm| Some((vm, vm.phase.owner()?)))?;
        let free = |volume: &&Volume| volume.user.is_none() && volume.unmade().next().is_none();
        let free = self.state.volumes.values().find(free).map_or(VolumeId(deed.vm), |volume| volume.id);
        let (disks, nics) = (vm.spec.disks.last(), vm.spec.nics.last());
        let (out, device) = match deed.variant / 2 % 4 {
            0 => (true, Device::Disk(disks.map_or(free, |disk| disk.volume))),
            1 => (true, Device::Nic(nics.unwrap_or(&spec("ftp").nics[0]).clone())),
            2 => (false, Device::Nic(spec("ftp").nics.remove(0))),
            _ => (false, Device::Disk(free)),
        };
        let expect = Generation(vm.generation.0.saturating_add_signed(deed.generation));
        let (vm, incarnation) = (vm.id, Incarnation(owner.incarnation.0.saturating_add_signed(deed.life)));
        let command = if out {
            VmCommand::Unplug { vm, expect, incarnation, device }
        } else {
            VmCommand::Plug { vm, expect, incarnation, device }
        };
        Some((deed.meddler.map_or(owner.node, NodeId), command.into()))
    }

    /// Mostly the next step of a snapshot's life.
    fn of_snapshots(&self, deed: &Deed) -> Option<(NodeId, Command)> {
        let (by, odd) = (NodeId(deed.node), deed.variant.is_multiple_of(16));
        if deed.variant.is_multiple_of(5) {
            let has = |name: &str| self.state.pools.values().any(|pool| pool.node == by && pool.name == name);
            let elsewhere = self.state.pools.values().find(|pool| !has(&pool.name) || odd)?;
            return Some((by, Command::AdoptPool { pool: elsewhere.id, path: format!("/srv/of-{}", elsewhere.id) }));
        }
        // One that has fallen behind, mostly.
        let behind = self.state.volumes.values().find_map(|it| {
            let left = it.replicas.iter().find(|(id, replica)| !it.set.contains(id) && !replica.filling)?;
            Some((it, *left.0))
        });
        if let Some((it, replica)) = behind.filter(|_| deed.variant.is_multiple_of(3)) {
            let (volume, expect, version) = (it.id, it.generation, it.version);
            let operator = "ada".into();
            return Some((by, VolumeCommand::AcceptReplica { volume, replica, expect, version, operator }.into()));
        }
        let Some((snapshot, it)) = self.state.volumes.values().find_map(|it| Some((it, it.snapshot.as_ref()?))) else {
            let volume = self.state.volumes.values().find(|it| it.unmade().next().is_none())?;
            let (id, expect) = (volume.id, volume.generation);
            let Some(writer) = self.state.writer(volume) else {
                let incarnation = self.state.nodes.get(&by)?.incarnation;
                let purpose = Purpose::Snapshot;
                return Some((by, VolumeCommand::HoldVolume { volume: id, expect, incarnation, purpose }.into()));
            };
            let sources = if odd { [ReplicaId(99)].into() } else { volume.set.clone() };
            let take = VolumeCommand::Snapshot { volume: id, expect, label: "monday".into(), sources, moment: NOON };
            return Some((deed.meddler.map_or(writer.node, NodeId), take.into()));
        };
        let volume = snapshot.id;
        let unmade = snapshot.unmade().next().map(|(replica, _)| replica);
        if let Some(replica) = unmade {
            let node = self.state.node_of_replica(snapshot, replica)?;
            return Some((node, VolumeCommand::ReplicaMade { volume, replica }.into()));
        }
        let command = match deed.variant % 4 {
            _ if !it.whole && !odd => VolumeCommand::KeepSnapshot { volume, made: snapshot.set.clone() }.into(),
            0 => {
                let (name, sources) = (["copy", "data"][usize::from(odd)].into(), snapshot.set.clone());
                VolumeCommand::CloneVolume { volume, name, sources }.into()
            }
            _ => {
                let of = self.state.volumes.get(&it.of)?;
                let back = Return {
                    volume: of.id,
                    expect: of.generation,
                    version: of.version,
                    to: volume,
                    sources: snapshot.set.clone(),
                };
                Command::RollBack { volumes: vec![back] }
            }
        };
        Some((by, command))
    }

    fn some_operation(&self, deed: &Deed) -> OpId {
        let mut known = self.state.operations.keys();
        known.nth(usize::from(deed.variant) % self.state.operations.len().max(1)).copied().unwrap_or(op_id(5))
    }
}

/// A daemon of this version starts.
fn of_users(deed: &Deed) -> (NodeId, Command) {
    let (name, key) = (format!("user{}", deed.vm), [deed.variant % 8; 32]);
    let role = [Role::Viewer, Role::Operator, Role::Admin][usize::from(deed.variant % 3)];
    let command = match deed.what - FAULTS {
        0 => AccessCommand::AddUser { name, role, key },
        1 => AccessCommand::SetRole { name, role },
        2 => AccessCommand::SetKey { name, key },
        3 => AccessCommand::RemoveUser { name },
        _ => AccessCommand::OfferAuthority { certificate: key.into() },
    };
    (NodeId(deed.meddler.unwrap_or(deed.node)), command.into())
}

fn start(node: NodeId, after: Incarnation) -> Command {
    start_with(node, after, Facts::default().with_level(LEVEL))
}

fn cause(variant: u8) -> StopCause {
    match variant % 6 {
        0 => StopCause::New,
        1 => StopCause::GuestPowerOff,
        2 => StopCause::Operator,
        3 => StopCause::DaemonEnded,
        4 => StopCause::QemuEnded("signal 9".to_string()),
        _ => StopCause::StartFailed("no kernel".to_string()),
    }
}

fn purpose(variant: u8) -> Purpose {
    match variant % 5 {
        4 => Purpose::Snapshot,
        0 => Purpose::Import,
        1 => Purpose::Export,
        2 => Purpose::Copy,
        _ => Purpose::Verify,
    }
}

fn desired(variant: u8) -> Desired {
    match variant % 5 {
        0 => Desired::Stopped { force: false },
        1 => Desired::Stopped { force: true },
        _ => Desired::Running,
    }
}

fn kind(command: &Command) -> String {
    let text = format!("{command:?}");
    text.split(' ').next().unwrap_or_default().to_string()
}

fn drive(rules: &Rules, deeds: &[Deed], tally: &RefCell<Tally>) -> Result<(), TestCaseError> {
    let mut drive = Drive::new(rules.clone());
    for deed in deeds {
        let outcome = drive.step(deed).map_err(TestCaseError::fail)?;
        let command = &drive.past.last().expect("just proposed").command;
        tally.borrow_mut().insert((kind(command), !matches!(outcome, Outcome::Refused(_))));
    }
    let bytes = record::encode(&drive.state, Limit::State).map_err(|it| TestCaseError::fail(it.to_string()))?;
    prop_assert_eq!(record::decode::<ClusterState>(&bytes, Limit::State), Ok(drive.state), "it survives a snapshot");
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
    fn every_step_is_allowed_and_every_state_is_sound(deeds in deeds()) {
        drive(&Rules::default(), &deeds, &RefCell::default())?;
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn the_random_deeds_reach_every_command_both_ways() {
    let tally = RefCell::default();
    fixed_runner(256).run(&about_vms(), |deeds| drive(&Rules::default(), &deeds, &tally)).expect("all allowed");
    fixed_runner(128).run(&about_disks(), |deeds| drive(&Rules::default(), &deeds, &tally)).expect("all allowed");

    fixed_runner(128).run(&about_pairs(), |deeds| drive(&Rules::default(), &deeds, &tally)).expect("all allowed");
    fixed_runner(128).run(&about_faults(), |deeds| drive(&Rules::default(), &deeds, &tally)).expect("all allowed");
    fixed_runner(32).run(&about_users(), |deeds| drive(&Rules::default(), &deeds, &tally)).expect("all allowed");

    let tally = tally.into_inner();
    let missing: Vec<_> = super::format::one_of_each()
        .iter()
        .map(|proposal| kind(&proposal.command))
        .flat_map(|kind| [(kind.clone(), true), (kind, false)])
        // The cluster was founded before, and a member's daemon may always start.
        .filter(|it| !["Found", "StartIncarnation"].contains(&it.0.as_str()) && !tally.contains(it))
        .collect();
    assert!(missing.is_empty(), "never tried: {missing:?}");
}

/// Returns the first violation under `weak`, with the same deeds each time.
fn what_breaks(weak: &Rules, deeds: &impl Strategy<Value = Vec<Deed>>) -> String {
    match fixed_runner(256).run(deeds, |deeds| drive(weak, &deeds, &RefCell::default())) {
        Err(TestError::Fail(reason, _)) => reason.message().to_string(),
        other => panic!("the checks did not notice: {other:?}"),
    }
}

#[test]
fn without_the_comparison_of_generations_the_same_deeds_break_a_rule() {
    let weak = Rules::without_generation_check();
    let broken = what_breaks(&weak, &about_vms());
    assert!(broken.contains("names its generation"), "{broken}");
    let broken = what_breaks(&weak, &prop::collection::vec(deed(OF_VMS..PAIRS), 1..160));
    assert!(broken.contains("volume") || broken.contains("the writer"), "{broken}");
}

#[test]
fn without_the_comparison_of_versions_the_same_deeds_break_a_rule() {
    let broken = what_breaks(&Rules::without_version_check(), &about_disks());
    assert!(broken.contains("replica") || broken.contains("of a set it knows"), "{broken}");
}

#[test]
fn without_the_check_the_same_deeds_break_two_nodes_at_once() {
    let broken = what_breaks(&Rules::without_one_fault_at_a_time(), &about_faults());
    assert!(broken.contains("one node has a fault on purpose at a time"), "{broken}");
}

#[test]
fn without_the_comparison_of_incarnations_the_same_deeds_break_a_rule() {
    let broken = what_breaks(&Rules::without_incarnation_check(), &about_vms());
    assert!(broken.contains("in its current life"), "{broken}");
}

#[test]
fn without_the_memory_of_outcomes_the_same_deeds_break_a_rule() {
    let broken = what_breaks(&Rules::without_memory_of_outcomes(), &about_vms());
    assert!(broken.contains("a repeated proposal changes nothing"), "{broken}");
}

#[test]
fn without_the_commitment_to_a_lease_the_same_deeds_break_a_rule() {
    let broken = what_breaks(&Rules::without_commitment_to_leases(), &about_pairs());
    assert!(broken.contains("the right to run goes only the ways it may"), "{broken}");
}
