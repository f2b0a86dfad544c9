//! An operator who issues random commands without a thought for their effects, and changes hosts by hand.

use std::collections::BTreeSet;

use pollux_state::{
    Command, VmCommand, VolumeCommand,
    ha_settings::HaRestartOverrides,
    id::{MacAddr, NodeId, PoolId, VmId},
    node::DrainSpec,
    operation::MigrationOptions,
    placement::HostFacts,
    vm::{AffinityRules, AttachedDisk, DesiredVmState, HotpluggableDevice, Nic, Protection, Vm, VmSpec},
    volume::Volume,
};

use super::{
    HealthFaultKind, HealthMilestone, HealthNegativeControl,
    model::{BRIDGES, FIRST, HealthWorld, NOW},
};
use crate::small_vm;

const VMS_MAX: usize = 8;
const OVERRIDE_PERMILLE: u64 = 150;
const LABEL: &str = "ssd";
const MIGRATION: MigrationOptions =
    MigrationOptions { blackout_ms_max: 300, bandwidth: None, may_throttle: false, pause_throughout: false };

impl HealthWorld {
    /// Does one thing, and lets the cluster settle.
    pub(super) fn take_step(&mut self) -> Result<(), String> {
        if self.rng.chance(120) {
            self.change_a_host();
        } else if self.state.vms.is_empty() || self.state.vms.len() < VMS_MAX && self.rng.chance(200) {
            self.create_vm()?;
        } else {
            let vms = Vec::from_iter(self.state.vms.values().cloned());
            let vm = &vms[self.rng.index(vms.len())];
            let (proposer, command) = self.random_command(vm);
            self.issue(proposer, &[command])?;
        }
        self.settle();
        Ok(())
    }

    /// Repairs all hosts, or breaks something on one.
    fn change_a_host(&mut self) {
        let node = self.any_node();
        let pool = self.any_pool();
        match self.rng.below(4) {
            0 => {
                self.missing_bridges.insert((node, self.rng.pick(&BRIDGES)));
                self.outcome.faults.count(HealthFaultKind::BridgeGone, []);
            }
            1 => {
                self.broken_pools.insert(pool);
                self.outcome.faults.count(HealthFaultKind::PoolBroken, []);
            }
            _ => {
                self.missing_bridges.clear();
                self.broken_pools.clear();
            }
        }
        self.trace.line(NOW, format_args!("missing: {:?}, broken: {:?}", self.missing_bridges, self.broken_pools));
    }

    fn create_vm(&mut self) -> Result<(), String> {
        let name = format!("vm{}", self.state.last_volume_id.0);
        let pools = BTreeSet::from([self.any_pool(), self.any_pool(), self.any_pool()]).into_iter().collect();
        self.append(NodeId(1), Command::CreateVolume { name: name.clone(), size: 1 << 30, pools });
        self.settle();

        let disks = vec![AttachedDisk::data(self.state.last_volume_id)];
        let memory_mib = 512 * self.rng.between(1, 7);
        let spec = VmSpec { memory_mib, disks, nics: vec![self.new_nic()], ..small_vm(name) }.with_ports();
        let home = self.any_node();
        let desired =
            if self.rng.chance(150) { DesiredVmState::Stopped { force: false } } else { DesiredVmState::Running };
        let create = Command::CreateVm { spec, home, desired };
        let protect = Self::protect(VmId(self.state.last_vm_id.0 + 1), Protection::Restart);
        if self.rng.chance(500) {
            return self.issue(home, &[create, protect]);
        }
        self.issue(home, &[create])?;
        self.issue(home, &[protect])
    }

    fn random_command(&mut self, vm: &Vm) -> (NodeId, Command) {
        let &Vm { id, generation: expect, .. } = vm;
        let node = self.any_node();
        let pool = self.any_pool();
        let disk = self.state.volumes[&vm.spec.disks[0].volume].clone();
        let Volume { id: volume, set_version: version, .. } = disk;
        let replica = self.rng.pick(&Vec::from_iter(disk.replicas.keys().copied()));

        let command = match self.rng.below(14) {
            0 => VolumeCommand::BeginStorageMigration {
                volume,
                from: replica,
                pool,
                retention_ms: 0,
                version,
                bandwidth: None,
            }
            .into(),
            1 => VolumeCommand::RemoveReplica { volume, replica, version }.into(),
            2 => VolumeCommand::AddReplica { volume, pool, version }.into(),
            // The model has no successors, and the daemon asks the target about the bridges.
            3 if vm.pair.is_none() && self.has_bridges(node, &vm.spec) => VmCommand::BeginMigration {
                vm: id,
                expect,
                to: node,
                options: MIGRATION,
                migrating_volumes: Vec::new(),
            }
            .into(),
            4 => VmCommand::SetAffinity { vm: id, placement: self.random_rules() }.into(),
            5 => Command::LabelNode { node, labels: self.maybe(LABEL.to_owned()) },
            6 => Command::DrainNode { node, drain: self.rng.chance(400).then(DrainSpec::default) },
            7 if self.rng.chance(300) => Command::SetHaOverrides {
                overrides: HaRestartOverrides { paused_until: NOW + 1, despite_storm_until: 0 },
            },
            8 if vm.pair.is_none() && vm.spec.nics.len() < 2 => {
                let device = HotpluggableDevice::Nic(self.new_nic());
                VmCommand::Plug { vm: id, expect, incarnation: FIRST, device }.into()
            }
            9 => VmCommand::SetDesired { vm: id, desired: DesiredVmState::Stopped { force: true }, home: None }.into(),
            10 | 11 => {
                let protection = self.rng.pick(&[Protection::None, Protection::Restart, Protection::Lockstep]);
                Self::protect(id, protection)
            }
            _ => VmCommand::SetDesired { vm: id, desired: DesiredVmState::Running, home: None }.into(),
        };
        (vm.location(), command)
    }

    /// Proposes the entries of one request as the daemon does: unless they expose a VM, or the user overrides that.
    fn issue(&mut self, proposer: NodeId, commands: &[Command]) -> Result<(), String> {
        let before = self.state.clone();
        let mut is_accepted = false;
        for command in commands {
            is_accepted |= self.append(proposer, command.clone());
        }
        if !is_accepted || commands.iter().all(is_never_refused) || self.rng.chance(OVERRIDE_PERMILLE) {
            return Ok(());
        }

        let facts = HostFacts { failed_pools: BTreeSet::new(), ..self.facts(&self.state) };
        let exposed = self.state.newly_exposed_vms(&before, &facts);
        let is_refused = self.state.may_expose_vms(&before) && !exposed.is_empty();
        if is_refused && !self.has_defect(HealthNegativeControl::NoRefusal) {
            self.trace.line(NOW, format_args!("refused, and undone: {exposed:?}"));
            self.outcome.milestones.reach(HealthMilestone::Refused);
            self.state = before;
            return Ok(());
        }
        self.settle();
        self.check_nothing_exposed_since(&before)
    }

    fn protect(vm: VmId, protection: Protection) -> Command {
        VmCommand::SetProtection { vm, protection, policy: Default::default() }.into()
    }

    fn random_rules(&mut self) -> AffinityRules {
        let other = self.rng.pick(&Vec::from_iter(self.state.vms.keys().copied()));
        match self.rng.below(5) {
            0 => AffinityRules { nodes: [self.any_node(), self.any_node()].into(), ..AffinityRules::default() },
            1 => AffinityRules { labels: [LABEL.to_owned()].into(), ..AffinityRules::default() },
            2 => AffinityRules { apart_from: [other].into(), ..AffinityRules::default() },
            3 => AffinityRules { together_with: [other].into(), ..AffinityRules::default() },
            _ => AffinityRules::default(),
        }
    }

    fn new_nic(&mut self) -> Nic {
        let [a, b, c, d, ..] = self.rng.bytes();
        Nic::new(MacAddr([0x52, 0x54, a, b, c, d]), self.rng.pick(&BRIDGES).to_owned(), 1500)
    }

    fn maybe<T: Ord>(&mut self, value: T) -> BTreeSet<T> {
        if self.rng.chance(600) { [value].into() } else { BTreeSet::new() }
    }

    fn any_node(&mut self) -> NodeId {
        NodeId(self.rng.between(1, self.state.last_node_id.0))
    }

    fn any_pool(&mut self) -> PoolId {
        PoolId(self.rng.between(1, self.state.last_pool_id.0))
    }
}

/// Maintenance ends by itself. A stop only frees memory, although a waiting pair may then take more.
fn is_never_refused(command: &Command) -> bool {
    matches!(
        command,
        Command::DrainNode { .. }
            | Command::SetHaOverrides { .. }
            | Command::Vm(VmCommand::SetDesired { desired: DesiredVmState::Stopped { .. }, .. })
    )
}
