//! The hosts as they really are, and the entries by which their daemons carry out what the log asks for.

use std::collections::BTreeSet;

use pollux_state::{
    ApplyOutcome, ApplySafetyChecks, ClusterState, Command, Proposal, VmCommand, VolumeCommand,
    command::ReplicaDigestComparison,
    feature_level::LEVEL,
    id::{ClusterId, Incarnation, NodeId, OpId, PoolId, ReplicaId},
    node::HostCapabilities,
    placement::{HostFacts, HostRequirement, PlacementBlockerKind, Rehearsal, VmScheduler, secondary_candidates},
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase, VmSpec, VmStopCause},
    volume::{Volume, VolumeHoldPurpose},
};

use super::{HealthNegativeControl, HealthSimOutcome, HealthSimSettings};
use crate::{SeededSimRng, address, trace::SimRunTrace};

pub(super) const FIRST: Incarnation = Incarnation(1);
pub(super) const NOW: u64 = 1_000_000;
pub(super) const HOST_MIB: u64 = 8 << 10;
pub(super) const BRIDGES: [&str; 2] = ["br0", "br1"];

pub(super) struct HealthWorld {
    pub(super) settings: HealthSimSettings,
    pub(super) rng: SeededSimRng,
    pub(super) trace: SimRunTrace,
    entries: u64,
    pub(super) state: ClusterState,
    pub(super) missing_bridges: BTreeSet<(NodeId, &'static str)>,
    pub(super) broken_pools: BTreeSet<PoolId>,
    pub(super) outcome: HealthSimOutcome,
}

impl HealthWorld {
    pub(super) fn new(seed: u64, settings: HealthSimSettings) -> Self {
        Self {
            settings,
            rng: SeededSimRng::new(seed),
            trace: SimRunTrace::new(settings.print),
            entries: 0,
            state: ClusterState::default(),
            missing_bridges: BTreeSet::new(),
            broken_pools: BTreeSet::new(),
            outcome: HealthSimOutcome::default(),
        }
    }

    /// Founds a cluster of three to five hosts, each with two pools.
    pub(super) fn bootstrap(&mut self) {
        let founder = NodeId(1);
        for (index, number) in (0..self.rng.index(3) + 3).zip(1_u8..) {
            let node = NodeId(number.into());
            let name = format!("n{number}");
            let address = address(index);
            let key = [number; 32];
            if node == founder {
                self.append(founder, Command::Bootstrap { cluster: ClusterId([1; 16]), name, address, key });
            } else {
                let node_name = name.clone();
                self.append(
                    founder,
                    Command::AddToken { secret_hash: key, node_name, expires: u64::MAX, witness: false },
                );
                self.append(founder, Command::Join { secret_hash: key, name, address, key });
            }

            let bridges = BRIDGES.map(String::from).into();
            let host = HostCapabilities { memory_mib: HOST_MIB, qemu: "10".into(), bridges, ..Default::default() };
            let capabilities = host.with_level(LEVEL);
            self.append(
                node,
                Command::StartIncarnation { previous_incarnation: Incarnation(0), address, capabilities },
            );
            for pool in ["fast", "spare"] {
                self.append(node, Command::AddPool { name: pool.into(), path: format!("/srv/{pool}") });
            }
        }
    }

    /// Adds an entry to the log. False if it is refused.
    pub(super) fn append(&mut self, proposer: NodeId, command: impl Into<Command>) -> bool {
        self.entries += 1;
        let id = OpId(self.rng.bytes());
        let proposal = Proposal {
            id,
            proposer,
            at: NOW,
            user: None,
            scope: None,
            automatic_reason: None,
            command: command.into(),
        };
        let rules = if self.has_defect(HealthNegativeControl::NoMemoryAdmission) {
            ApplySafetyChecks::without_memory_admission()
        } else {
            ApplySafetyChecks::default()
        };
        let outcome = self.state.apply_with(&rules, self.entries, &proposal).outcome;
        self.trace.line(self.entries, format_args!("{proposer} {:?} => {outcome:?}", proposal.command));
        !matches!(outcome, ApplyOutcome::Refused(_))
    }

    pub(super) fn has_defect(&self, control: HealthNegativeControl) -> bool {
        self.settings.control == Some(control)
    }

    pub(super) fn has_bridges(&self, node: NodeId, spec: &VmSpec) -> bool {
        let is_used = |bridge: &str| spec.nics.iter().any(|nic| nic.bridge == bridge);
        !self.missing_bridges.iter().any(|(host, bridge)| *host == node && is_used(bridge))
    }

    pub(super) fn works(&self, volume: &Volume, replica: ReplicaId) -> bool {
        !self.broken_pools.contains(&volume.replicas[&replica].pool)
    }

    /// The hosts' answers about the VMs of `state`.
    pub(super) fn facts(&self, state: &ClusterState) -> HostFacts {
        let mut facts = HostFacts { failed_pools: self.broken_pools.clone(), ..HostFacts::default() };
        for requirement in Rehearsal::requirements(state) {
            let HostRequirement::Network { bridge, .. } = &requirement else { continue };
            for (node, _) in self.missing_bridges.iter().filter(|(_, missing)| missing == bridge) {
                facts.unmet.entry(*node).or_default().insert(requirement.clone(), format!("it has no bridge {bridge}"));
            }
        }
        facts
    }

    /// Lets the daemons work until none has anything left to do.
    pub(super) fn settle(&mut self) {
        loop {
            let state = self.state.clone();
            let of_volumes = state.volumes.values().filter_map(|volume| self.volume_step(volume));
            let steps: Vec<_> = of_volumes.chain(state.vms.values().filter_map(|vm| self.vm_step(vm))).collect();
            if !steps.into_iter().any(|(proposer, command)| self.append(proposer, command)) {
                return;
            }
        }
    }

    fn volume_step(&self, volume: &Volume) -> Option<(NodeId, Command)> {
        let &Volume { id, generation, set_version: version, .. } = volume;
        let working = || volume.replicas.iter().filter(|(replica, _)| self.works(volume, **replica));
        if let Some((&replica, _)) = working().find(|(_, replica)| !replica.is_created) {
            let node = self.state.node_of_replica(volume, replica)?;
            return Some((node, VolumeCommand::ReplicaMade { volume: id, replica }.into()));
        }

        let behind = working().map(|(replica, _)| *replica).find(|replica| !volume.in_sync.contains(replica));
        let migration = volume.migration.filter(|migration| volume.in_sync.contains(&migration.to));
        let step = match (behind, migration) {
            (Some(replica), _) => VolumeCommand::JoinSet { volume: id, replica, generation, version },
            (None, Some(migration)) if migration.verified.is_none() => {
                let comparison = ReplicaDigestComparison::Equal(Default::default());
                VolumeCommand::RecordComparison { volume: id, op: migration.op, generation, version, comparison }
            }
            (None, Some(migration)) => VolumeCommand::EndStorageMigration { volume: id, op: migration.op, version },
            (None, None) => {
                let release = VolumeCommand::ReleaseHold { volume: id, expect: generation, done: true };
                return Some((volume.hold?.owner.node, release.into()));
            }
        };
        if let Some(writer) = self.state.writer(volume) {
            return Some((writer.node, step.into()));
        }
        let purpose = VolumeHoldPurpose::Copy;
        let hold = VolumeCommand::HoldVolume { volume: id, expect: generation, incarnation: FIRST, purpose };
        Some((self.state.idle_volume_maintainer(volume)?, hold.into()))
    }

    fn vm_step(&self, vm: &Vm) -> Option<(NodeId, Command)> {
        let &Vm { id, generation: expect, .. } = vm;
        let is_wanted = vm.desired == DesiredVmState::Running;
        let (proposer, step) = match vm.phase {
            VmOwnershipPhase::Stopped { .. } if is_wanted && self.has_bridges(vm.home, &vm.spec) => {
                (vm.home, VmCommand::Claim { vm: id, expect, incarnation: FIRST })
            }
            VmOwnershipPhase::Stopped { .. } => return None,
            VmOwnershipPhase::Migrating { op, to, .. } => {
                (to.node, VmCommand::Switchover { vm: id, op, expect, incarnation: FIRST })
            }
            VmOwnershipPhase::SwitchedOver { op, to, .. } => {
                (to.node, VmCommand::CompleteMigration { vm: id, op, expect, report: Default::default() })
            }
            VmOwnershipPhase::Running { owner } => (owner.node, self.owner_step(vm, is_wanted)?),
        };
        Some((proposer, step.into()))
    }

    fn owner_step(&self, vm: &Vm, is_wanted: bool) -> Option<VmCommand> {
        let &Vm { id, generation: expect, .. } = vm;
        if let Some(pair) = &vm.pair {
            let has_volumes = self.state.unsynced_volume_on(&vm.spec, pair.secondary.node).is_none();
            if !is_wanted || !has_volumes || vm.protection != Protection::Lockstep {
                return Some(VmCommand::EndPair { vm: id, op: pair.op, expect, reason: "not wanted".into() });
            }
            return (!pair.is_protecting).then_some(VmCommand::ActivatePair { vm: id, op: pair.op, expect });
        }
        if !is_wanted {
            return Some(VmCommand::Release { vm: id, expect, incarnation: FIRST, cause: VmStopCause::GuestPowerOff });
        }
        if vm.needs_lease() && !vm.committed_to_lease {
            return Some(VmCommand::CommitToLease { vm: id, expect, incarnation: FIRST });
        }

        let scheduler = VmScheduler::new(&self.state, BTreeSet::new());
        let mut candidates = secondary_candidates(&self.state, vm).into_iter();
        let secondary = candidates.find(|node| {
            let is_allowed =
                scheduler.blockers(vm.into(), node).iter().all(|blocker| blocker.kind == PlacementBlockerKind::Memory);
            is_allowed && self.has_bridges(node.id, &vm.spec)
        })?;
        (vm.protection == Protection::Lockstep).then_some(VmCommand::BeginPair { vm: id, expect, to: secondary.id })
    }
}
