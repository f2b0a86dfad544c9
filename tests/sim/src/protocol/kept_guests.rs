//! An exiting daemon keeps its guests for the next one. Their memory and device state stay on the host until it
//! reboots.

use pollux_state::{
    id::{Generation, NodeId, Owner, VmId},
    vm::{Vm, VmOwnershipPhase},
};
use pollux_vm::{GuestPreservationStatus, VmEvent, VmReplicatedState};

use super::{
    ProtocolNegativeControl, Time,
    events::{ProtocolSimQemuEvent, SimDaemonId, SimDaemonTask},
    guest::{ProtocolSimQemuState, SimGuestMemoryImage},
    world::{ProtocolSimWorld, SimHost},
};

/// How long an exiting daemon waits for its guests to pause, scaled from the real timeout.
pub(super) const KEEP_MS: Time = 200;

/// Reimplements the core's `kept_generation`, so that the oracle does not share its bugs.
fn can_resume(vm: &Vm, kept: Generation, node: NodeId) -> bool {
    let owned = matches!(vm.phase, VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. } if owner.node == node);
    let taken = vm.takeover.filter(|taken| taken.previous_owner.node == node);
    let is_target = matches!(vm.phase, VmOwnershipPhase::SwitchedOver { to, .. } if to.node == node);
    match vm.generation.0.checked_sub(kept.0) {
        Some(0) => owned || is_target,
        // Ownership passed to its next incarnation or to its secondary.
        Some(1) => owned || taken.is_some(),
        // The secondary took over without running it; then ownership passed to the owner's next incarnation.
        Some(2) => owned && taken.is_some_and(|taken| taken.guest_never_ran),
        Some(_) | None => false,
    }
}

/// A guest kept for the next daemon.
#[derive(Debug, Clone)]
pub(super) struct SimKeptGuest {
    /// Under which it ran last.
    pub(super) generation: Generation,
    /// The host's boot at which it did.
    pub(super) boot: u64,
    guest: SimGuestMemoryImage,
}

impl ProtocolSimWorld {
    /// Asks a node's daemon to exit and keep its guests.
    pub(super) fn keep_guests(&mut self, node: usize) {
        let Some(daemon) = self.nodes[node].daemon.as_mut().filter(|daemon| daemon.accepts_shutdown()) else { return };
        daemon.keeping = true;
        let process = SimDaemonId { node, serial: daemon.serial };
        let vms: Vec<VmId> = daemon.actors.keys().copied().collect();
        self.trace_line(format_args!("process {} is asked to exit and keep its guests", process.serial));
        for vm in vms {
            self.notify(process, vm, VmEvent::KeepRequested);
        }
        self.schedule_task(process, KEEP_MS, SimDaemonTask::KeepTimeout);
    }

    /// Shuts down the daemons whose guests have all been kept.
    pub(super) fn end_daemons_with_kept_guests(&mut self) {
        use GuestPreservationStatus::{InProgress, NotRequested};
        for process in self.processes() {
            let Some(daemon) = self.daemon(process) else { continue };
            let waits = daemon.keeping && !daemon.leaving && daemon.stopped.is_none();
            let identity = daemon.identity;
            let own = |owner: Option<Owner>| owner.is_some() && owner == identity;
            let open = daemon.actors.values().any(|actor| {
                let owner = actor.core.view().vm.as_ref().and_then(|seen| seen.phase.owner());
                let is_pending = matches!(actor.core.keep_status(), NotRequested | InProgress);
                own(owner) && actor.machine.is_some() && is_pending && !actor.core.is_protected()
            });
            if waits && !open {
                self.shut_down(process.node);
            }
        }
    }

    /// Saves a guest and retains its memory, at its core's request.
    pub(super) fn keep_guest(&mut self, process: SimDaemonId, vm: VmId, generation: Generation) {
        let fails = self.should_fail(self.profile.fail_hand_over);
        let Some(machine) = self.machine(process, vm) else { return };
        if machine.is_running() || machine.gate.is_some() {
            return self.violate(format!("{vm} is kept for the next daemon while running (rule 22)"));
        }
        if fails || machine.state != ProtocolSimQemuState::Paused {
            return self.notify(process, vm, VmEvent::KeepFailed("it is off, or the disk is full".into()));
        }
        let guest = machine.guest.clone();
        self.store_kept_guest(process.node, vm, generation, guest);
        self.notify(process, vm, VmEvent::GuestKept);
    }

    pub(super) fn store_kept_guest(
        &mut self,
        node: usize,
        vm: VmId,
        generation: Generation,
        guest: SimGuestMemoryImage,
    ) {
        let host = &mut self.nodes[node];
        host.kept.insert(vm, SimKeptGuest { generation, boot: host.boot, guest });
    }

    /// True with a defect that keeps a guest whatever has happened to its VM.
    pub(super) fn keeps_stale_guests(&self) -> bool {
        use ProtocolNegativeControl::{OldGuestsGoOn, StaleRescuedGuestResumes};
        matches!(self.settings.control, Some(OldGuestsGoOn | StaleRescuedGuestResumes))
    }

    /// At the start of an incarnation, drops the kept guests that it may not resume.
    pub(super) fn prune_kept_guests(&mut self, node: usize) {
        let careless = self.keeps_stale_guests();
        let SimHost { id, state, applied, kept, .. } = &mut self.nodes[node];
        kept.retain(|vm, kept| {
            let seen = VmReplicatedState::from_state(state, *applied, *vm).vm;
            let at = seen.and_then(|seen| {
                if careless { Some(seen.generation) } else { seen.kept_generation(kept.generation, *id) }
            });
            kept.generation = at.unwrap_or(kept.generation);
            at.is_some()
        });
    }

    /// The generation of the guest that an earlier daemon left on a node, as the next one sees it.
    pub(super) fn kept_generation(&self, node: usize, vm: VmId) -> Option<Generation> {
        let host = &self.nodes[node];
        let kept = host.kept.get(&vm).filter(|kept| kept.boot == host.boot)?;
        let forgets = [ProtocolNegativeControl::GuestsForgotten, ProtocolNegativeControl::RescuedGuestsForgotten];
        self.settings.control.is_none_or(|control| !forgets.contains(&control)).then_some(kept.generation)
    }

    /// Launches a machine from a kept guest.
    pub(super) fn restore_kept(&mut self, process: SimDaemonId, vm: VmId) {
        let kept = self.nodes[process.node].kept.get(&vm).cloned();
        self.launch(process, vm, None);
        self.actor(process, vm).into_iter().for_each(|actor| actor.restored = true);
        let (Some(machine), Some(kept)) = (self.machine(process, vm), kept) else {
            return self.schedule_machine(process, vm, (0, 1), ProtocolSimQemuEvent::Failed);
        };
        machine.guest = kept.guest;
        machine.loaded = true;
    }

    /// True if the node's next daemon would find a complete copy and could get ownership of it.
    pub(super) fn has_kept_copy(&self, owner: Owner, vm: &Vm) -> bool {
        let host = &self.nodes[self.node_index(owner.node)];
        let Some(kept) = host.kept.get(&vm.id).filter(|kept| kept.boot == host.boot) else { return false };
        let acknowledged = self.oracle.ledger.get(&vm.id);
        let current = acknowledged.is_none_or(|ack| kept.guest.progress() >= (ack.boot, ack.counter));
        current && can_resume(vm, kept.generation, owner.node)
    }
}
