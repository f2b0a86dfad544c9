//! Simulated users. Each works through one node and trusts its copy of the state.

use pollux_state::{
    Command, Proposal, VmCommand,
    id::{NodeId, OpId, VmId},
    operation::MigrationOptions,
    vm::{DesiredVmState, LockstepPolicy, Protection, Vm, VmOwnershipPhase, VmSpec},
};

use crate::small_vm;

use super::{
    ProtocolNegativeControl,
    events::ProtocolSimEvent,
    nic_fence_model::{FENCE_MS, LOST_AFTER_MS},
    world::{NODES, ProtocolSimWorld, SimHost, VMS},
};

/// Share of the users who are operators that look for VMs of dead hosts, out of a thousand.
const RELEASE_PERMILLE: u64 = 80;
/// Share of users who deal with a long-unresponsive host, if there is one.
const DECLARE_LOST_PERMILLE: u64 = 300;

impl ProtocolSimWorld {
    /// Performs one action and schedules the next.
    pub(super) fn user_action(&mut self) {
        if self.faults_over {
            return;
        }
        let pause = self.random_delay(10, self.profile.user_ms);
        self.schedule(pause, ProtocolSimEvent::User);
        let node = self.rng.index(NODES);
        if self.nodes[node].daemon.is_none() {
            return;
        }
        let vms: Vec<Vm> = self.nodes[node].state.vms.values().cloned().collect();
        if vms.len() < VMS {
            let home = self.pick_node();
            return self.create_vm(node, home);
        }
        if let Some(vm) = self.vm_on_frozen_host()
            && self.rng.chance(DECLARE_LOST_PERMILLE)
        {
            let is_arriving = matches!(vm.phase, VmOwnershipPhase::SwitchedOver { .. });
            return if is_arriving { self.take_back(&vm) } else { self.release_lost(vm.id) };
        }
        let vm = &vms[self.rng.index(vms.len())];
        let lacks_lockstep = self.profile.regroups && vm.protection != Protection::Lockstep;
        let waits = self.profile.regroups && vm.desired == DesiredVmState::Running && !vm.has_synced_secondary();
        if waits && !lacks_lockstep && self.rng.chance(900) {
            return;
        }
        if lacks_lockstep || (!self.profile.regroups && self.rng.chance(self.profile.protect)) {
            let protection = if lacks_lockstep { Protection::Lockstep } else { self.pick_protection() };
            let protect = VmCommand::SetProtection { vm: vm.id, protection, policy: LockstepPolicy::default() };
            return self.send_as_user(node, protect.into());
        }
        if self.rng.chance(RELEASE_PERMILLE) {
            return self.release_lost(vm.id);
        }
        if let Some(command) = self.pick_command(vm) {
            self.send_as_user(node, command);
        }
    }

    pub(super) fn pick_node(&mut self) -> NodeId {
        let node = self.rng.index(NODES);
        self.nodes[node].id
    }

    fn pick_command(&mut self, vm: &Vm) -> Option<Command> {
        let set_desired = |desired, home| Some(Command::Vm(VmCommand::SetDesired { vm: vm.id, desired, home }));
        match (&vm.display_phase(), self.rng.below(100)) {
            (VmOwnershipPhase::Running { .. }, 0..75) => {
                let blackout_ms_max = u32::try_from(self.random_delay(50, 400)).unwrap_or(u32::MAX);
                let may_throttle = self.rng.chance(300);
                let pause_throughout = self.rng.chance(150);
                let options = MigrationOptions { blackout_ms_max, bandwidth: None, may_throttle, pause_throughout };
                let to = self.pick_node();
                let expect = vm.generation;
                Some(VmCommand::BeginMigration { vm: vm.id, expect, to, options, migrating_volumes: Vec::new() }.into())
            }
            (VmOwnershipPhase::Migrating { op, .. } | VmOwnershipPhase::SwitchedOver { op, .. }, 0..20) => {
                Some(Command::Cancel { op: *op })
            }
            (VmOwnershipPhase::SwitchedOver { .. }, 20..70) => {
                self.take_back(vm);
                None
            }
            (VmOwnershipPhase::Stopped { .. }, 0..60) => {
                let home = self.pick_node();
                set_desired(DesiredVmState::Running, self.rng.chance(500).then_some(home))
            }
            (VmOwnershipPhase::Stopped { .. }, 60..65) => Some(Command::Vm(VmCommand::DeleteVm { vm: vm.id })),
            (_, 75..85) => set_desired(DesiredVmState::Stopped { force: self.rng.chance(500) }, None),
            (_, 85..95) => set_desired(DesiredVmState::Running, None),
            (VmOwnershipPhase::Running { .. }, 95..) => {
                let force = self.rng.chance(500);
                Some(VmCommand::Reboot { vm: vm.id, force }.into())
            }
            _ => None,
        }
    }

    /// A user cancels a migration.
    pub(super) fn cancel_migration(&mut self, node: usize, vm: VmId) {
        if let Some((op, ..)) = self.log.state.vms.get(&vm).and_then(|vm| vm.display_phase().migration()) {
            self.send_as_user(node, Command::Cancel { op });
        }
    }

    /// True if an operator may declare a host lost: its daemon is dead and stays so until the commit, or it has been
    /// unresponsive long enough for all its guests to be fenced.
    fn is_lost(&mut self, node: usize) -> bool {
        let control = self.settings.control;
        let host = &self.nodes[node];
        let out_of_reach = !host.has_quorum && control == Some(ProtocolNegativeControl::CarelessOperator);
        let timeout =
            if control == Some(ProtocolNegativeControl::HastyOperator) { FENCE_MS / 2 } else { LOST_AFTER_MS };
        let Some(daemon) = &host.daemon else { return true };
        let frozen = daemon.stopped.is_some_and(|since| self.now - since >= timeout);
        self.outcome.lost_frozen += u64::from(frozen && !self.log.down);
        frozen || out_of_reach
    }

    /// Picks a VM whose owner has been frozen long enough to be declared lost.
    fn vm_on_frozen_host(&mut self) -> Option<Vm> {
        let frozen = |node: &SimHost| {
            let stopped = node.daemon.as_ref().and_then(|daemon| daemon.stopped);
            stopped.is_some_and(|since| self.now - since >= LOST_AFTER_MS)
        };
        let owned = |vm: &&Vm| vm.phase.owner().is_some_and(|owner| frozen(&self.nodes[self.node_index(owner.node)]));
        let vms: Vec<&Vm> = self.log.state.vms.values().filter(owned).collect();
        if vms.is_empty() { None } else { Some(vms[self.rng.index(vms.len())].clone()) }
    }

    /// An operator takes a migration back if its target is lost.
    fn take_back(&mut self, vm: &Vm) {
        let phase = self.log.state.vms.get(&vm.id).map(|vm| vm.phase.clone());
        let Some(VmOwnershipPhase::SwitchedOver { to, .. }) = phase else { return };
        if !self.is_lost(self.node_index(to.node)) || self.log.down {
            return;
        }
        let expect = self.log.state.vms[&vm.id].generation;
        self.commit(VmCommand::TakeBack { vm: vm.id, expect, operator: "joan".into() }.into());
    }

    /// An operator releases a VM, in any phase, if its owner is lost.
    fn release_lost(&mut self, vm: VmId) {
        let Some(known) = self.log.state.vms.get(&vm) else { return };
        let (expect, Some(owner)) = (known.generation, known.phase.owner()) else { return };
        if !self.is_lost(self.node_index(owner.node)) || self.log.down {
            return;
        }
        self.commit(VmCommand::ReleaseFromLostHost { vm, expect, operator: "joan".into() }.into());
    }

    /// Appends a command of the first node to the log, without delay or loss.
    pub(super) fn commit(&mut self, command: Command) {
        let proposal = self.user_proposal(0, command);
        self.append(proposal);
    }

    pub(super) fn send_as_user(&mut self, node: usize, command: Command) {
        let proposal = self.user_proposal(node, command);
        let delay = self.leader_delay();
        self.schedule(delay, ProtocolSimEvent::Append { proposal, sender: node, from: None });
    }

    fn user_proposal(&mut self, node: usize, command: Command) -> Proposal {
        Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: OpId(self.rng.bytes()),
            proposer: self.nodes[node].id,
            at: self.now,
            command,
        }
    }

    pub(super) fn create_vm(&mut self, node: usize, home: NodeId) {
        self.created += 1;
        let autostart = self.rng.chance(700);
        let spec = VmSpec { autostart, ..small_vm(format!("vm-{}", self.created)) };
        self.send_as_user(node, Command::CreateVm { spec, home, desired: DesiredVmState::Running });
    }
}
