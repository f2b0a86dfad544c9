//! The rescuers' model: after a crash of their daemon, guests run on for a moment without effects, and are then kept
//! for the next daemon (safety rule 37).

use pollux_state::id::{Generation, Owner, VmId};

use super::{
    ProtocolNegativeControl,
    events::SimDaemonId,
    guest::{PAGES, ProtocolSimQemuState},
    world::ProtocolSimWorld,
};

impl ProtocolSimWorld {
    /// A daemon is killed. In some runs that is a crash, which its rescuers outlive.
    pub(super) fn kill_daemon(&mut self, node: usize) {
        if self.profile.rescues
            && let Some(daemon) = &self.nodes[node].daemon
            && let Some(identity) = daemon.identity
        {
            let process = SimDaemonId { node, serial: daemon.serial };
            for vm in daemon.actors.keys().copied().collect::<Vec<_>>() {
                self.rescue(process, identity, vm);
            }
        }
        self.crash(node);
    }

    /// Gives the rescuer of a machine its record, at the generation that the core knows.
    pub(super) fn enable_rescue(&mut self, process: SimDaemonId, vm: VmId) {
        let Some(actor) = self.actor(process, vm) else { return };
        if let Some(machine) = &mut actor.machine {
            machine.rescue_record = actor.core.view().vm.as_ref().map(|record| record.generation);
        }
    }

    /// Raises the generation of that record, if there is one.
    pub(super) fn advance_rescue_record(&mut self, process: SimDaemonId, vm: VmId, generation: Generation) {
        if let Some(machine) = self.machine(process, vm) {
            machine.rescue_record = machine.rescue_record.map(|_| generation);
        }
    }

    fn rescue(&mut self, process: SimDaemonId, identity: Owner, vm: VmId) {
        let host = &self.nodes[process.node];
        let is_kept = host.kept.get(&vm).is_some_and(|kept| kept.boot == host.boot);
        if is_kept || self.should_fail(self.profile.fail_hand_over) {
            return;
        }

        let written_page = self.rng.index(PAGES);
        let mut version = self.version;
        let Some(machine) = self.machine(process, vm).filter(|machine| !machine.discarding) else { return };
        let has_guest = matches!(machine.state, ProtocolSimQemuState::Paused | ProtocolSimQemuState::Running);
        let Some(generation) = machine.rescue_record.filter(|_| has_guest) else { return };

        // Even a guest that was paused may run, so that QEMU can save it again.
        let unheard = machine.count(&[written_page], &mut version);
        machine.guest.device = machine.guest.digest();
        let guest = machine.guest.clone();
        self.version = version;
        self.trace_line(format_args!("the guest of {vm} is rescued at {generation}"));
        if self.settings.control == Some(ProtocolNegativeControl::RescuedGuestActs) {
            self.check_frame(vm, identity, generation, unheard);
        }

        // The oracle expects this content only from a node that has, or may get back, the right to run the guest.
        let known = self.log.state.vms.get(&vm);
        if known.is_some_and(|known| known.phase.owner() == Some(identity)) {
            self.oracle.rescued.insert(vm, guest.clone());
        } else if known.and_then(|known| known.takeover).is_some_and(|taken| taken.previous_owner == identity) {
            self.oracle.kept.insert(vm, guest.clone());
        }
        self.outcome.rescued += 1;
        self.store_kept_guest(process.node, vm, generation, guest);
    }
}
