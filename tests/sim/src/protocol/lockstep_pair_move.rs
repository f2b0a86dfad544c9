//! Models a pair that changes its nodes (safety rule 25).
//!
//! A successor receives the paused guest as one snapshot. The model covers who has which copy at the commit, and who
//! resumes it.

use pollux_state::{
    id::{Generation, OpId, Owner, VmId},
    operation::MigrationReport,
};
use pollux_vm::VmEvent;

use super::{
    ProtocolNegativeControl, Time,
    events::{ProtocolSimQemuEvent, SimDaemonId, SimDaemonTask},
    guest::{ProtocolSimQemu, ProtocolSimQemuState, SimGuestMemoryImage},
    lockstep::SimLockstepPairState,
    milestone::ProtocolSimMilestone,
    nic_fence_model::SimNicFence,
    replication_link_model::{STREAMS, SimReplicationMessage, SimReplicationSide},
    world::ProtocolSimWorld,
};

/// Heartbeat interval of an owner that sends no epochs.
const HEARTBEAT_MS: Time = 25;
/// Timeout for a node to acknowledge the final state or report ready for a new pair.
const REPLY_TIMEOUT_MS: Time = 200;

/// An owner's state during a succession.
#[derive(Debug, Default)]
pub(super) struct SimLockstepPairMove {
    /// The session with a successor that is not the secondary.
    pub(super) joiner: Option<u64>,
    /// The succession for which to pause the guest, and whether the owner changes.
    wanted: Option<(OpId, bool)>,
    /// The guest is halted for it.
    pub(super) halted: bool,
    /// The core was notified of the pause.
    pause_reported: bool,
}

/// A step of a session, some time later.
#[derive(Debug, Clone, Copy)]
pub(super) enum SimLockstepMoveStep {
    Alive(u64),
    /// The new session holds the guest's output.
    Holds(u64),
    ReadyLate(u64),
    LastLate(OpId),
}

impl ProtocolSimWorld {
    pub(super) fn prepare(&mut self, process: SimDaemonId, vm: VmId, op: OpId, to: Owner, generation: Generation) {
        let Some(of_pair) = self.actor(process, vm).map(|actor| actor.session.take()) else { return };
        self.connect(process, vm, op, to, generation);
        let Some(actor) = self.actor(process, vm) else { return };
        actor.regroup.joiner = std::mem::replace(&mut actor.session, of_pair);
        if let Some(session) = actor.regroup.joiner.and_then(|id| self.sessions.get_mut(&id)) {
            session.pair = true;
        }
    }

    pub(super) fn request_pause(&mut self, process: SimDaemonId, vm: VmId, op: OpId, owner_changes: bool) {
        self.actor(process, vm).into_iter().for_each(|actor| actor.regroup.wanted = Some((op, owner_changes)));
    }

    /// Before an epoch is sent, keeps the guest paused if a succession needs that.
    pub(super) fn halt_if_wanted(&mut self, process: SimDaemonId, vm: VmId, session: u64) {
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.regroup.wanted.is_some()) else { return };
        let Some(machine) = actor.machine.as_mut() else { return };
        machine.state = ProtocolSimQemuState::Paused;
        actor.regroup.halted = true;
        self.schedule_task(process, HEARTBEAT_MS, SimDaemonTask::Regroup(vm, SimLockstepMoveStep::Alive(session)));
    }

    /// The secondary has the epoch at whose end the guest was halted, and its output has left.
    pub(super) fn send_last(&mut self, process: SimDaemonId, vm: VmId) {
        let Some(actor) = self.actor(process, vm) else { return };
        let (Some((op, for_owner)), Some(machine)) = (actor.regroup.wanted, &actor.machine) else {
            return self.resume_epochs(process, vm);
        };
        let guest = SimGuestMemoryImage { device: machine.guest.digest(), ..machine.guest.clone() };
        actor.lockstep.copy = Some(guest.clone());
        let to = actor.regroup.joiner.or(actor.session);
        if self.settings.control == Some(ProtocolNegativeControl::LastUnawaited) {
            self.on_last_ack(process, vm);
        }
        if let Some(id) = to {
            self.send(
                id,
                SimReplicationSide::Target,
                STREAMS,
                SimReplicationMessage::Last { guest: guest.into(), for_owner },
            );
        }
        self.schedule_task(process, REPLY_TIMEOUT_MS, SimDaemonTask::Regroup(vm, SimLockstepMoveStep::LastLate(op)));
    }

    pub(super) fn receive_last(
        &mut self,
        process: SimDaemonId,
        vm: VmId,
        session: u64,
        guest: SimGuestMemoryImage,
        for_owner: bool,
    ) {
        let Some(actor) = self.actor(process, vm).filter(|actor| !actor.lockstep.peer_lost) else { return };
        if actor.machine.as_ref().is_some_and(|machine| machine.state == ProtocolSimQemuState::Paused) {
            *if for_owner { &mut actor.lockstep.handed } else { &mut actor.lockstep.copy } = Some(guest);
            self.send(session, SimReplicationSide::Source, 0, SimReplicationMessage::HasLast);
        }
    }

    pub(super) fn on_last_ack(&mut self, process: SimDaemonId, vm: VmId) {
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.regroup.halted && !actor.regroup.pause_reported)
        else {
            return;
        };
        let Some((op, _)) = actor.regroup.wanted else { return };
        actor.regroup.pause_reported = true;
        self.notify(process, vm, VmEvent::PausedAtEpoch { op });
        if self.settings.control == Some(ProtocolNegativeControl::GoesOnUndecided) {
            self.actor(process, vm).into_iter().for_each(|actor| actor.regroup.wanted = None);
            self.resume_epochs(process, vm);
        }
        self.target_migration(vm);
        self.target_node(vm, process.node);
    }

    /// Resumes a halted guest unless its gate was closed. Returns `false` if it was not halted.
    pub(super) fn end_halt(&mut self, process: SimDaemonId, vm: VmId) -> bool {
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.regroup.halted) else { return false };
        actor.regroup.halted = false;
        actor.regroup.pause_reported = false;
        if let Some(machine) = actor
            .machine
            .as_mut()
            .filter(|machine| machine.state == ProtocolSimQemuState::Paused && machine.gate.is_some())
        {
            machine.state = ProtocolSimQemuState::Running;
        }
        true
    }

    /// Resumes the guest and its pair's epochs.
    pub(super) fn resume_epochs(&mut self, process: SimDaemonId, vm: VmId) {
        if self.end_halt(process, vm)
            && let Some(session) = self.actor(process, vm).and_then(|actor| actor.session)
        {
            self.next_epoch(process, vm, session);
        }
    }

    pub(super) fn abort_succession(&mut self, process: SimDaemonId, vm: VmId) {
        self.end_succession(process, vm, SimReplicationMessage::Abandon("it is called off".into()));
        // An epoch still in flight resumes the guest itself.
        if self
            .actor(process, vm)
            .is_some_and(|actor| actor.regroup.halted && actor.lockstep.is_acknowledged(&actor.machine))
        {
            self.outcome.milestones.reach(ProtocolSimMilestone::CalledOffWhileStanding);
            self.resume_epochs(process, vm);
        }
    }

    /// Closes the session with a successor, sending a final message.
    pub(super) fn end_succession(&mut self, process: SimDaemonId, vm: VmId, message: SimReplicationMessage) {
        let Some(actor) = self.actor(process, vm) else { return };
        actor.regroup.wanted = None;
        if let Some(id) = actor.regroup.joiner.take() {
            self.send(id, SimReplicationSide::Target, STREAMS, message);
            self.sever_later(id, process);
        }
    }

    /// Closes this node's sessions of the old pair without treating the peer as lost.
    pub(super) fn end_old_pair(&mut self, process: SimDaemonId, vm: VmId) {
        self.end_succession(process, vm, SimReplicationMessage::Regrouped);
        let Some(id) = self.actor(process, vm).and_then(|actor| actor.session.take()) else { return };
        if self.sessions.get(&id).is_some_and(|session| session.source == process) {
            self.send(id, SimReplicationSide::Target, STREAMS, SimReplicationMessage::Regrouped);
        }
        self.sever_later(id, process);
    }

    pub(super) fn start_next_pair(
        &mut self,
        process: SimDaemonId,
        vm: VmId,
        op: OpId,
        to: Owner,
        generation: Generation,
    ) {
        self.end_old_pair(process, vm);
        let copy = self.actor(process, vm).and_then(|actor| actor.lockstep.copy.take());
        self.pair(process, vm, op, to, generation);
        let delay = self.random_delay(0, 4);
        let Some(actor) = self.actor(process, vm) else { return };
        actor.lockstep.copy = copy;
        actor.lockstep.kept = true;
        let Some(session) = actor.session else { return };
        for (delay, step) in [
            (delay, SimLockstepMoveStep::Holds(session)),
            (HEARTBEAT_MS, SimLockstepMoveStep::Alive(session)),
            (REPLY_TIMEOUT_MS, SimLockstepMoveStep::ReadyLate(session)),
        ] {
            self.schedule_task(process, delay, SimDaemonTask::Regroup(vm, step));
        }
    }

    /// The epochs of a new pair begin when its secondary is ready, and its guest runs.
    pub(super) fn begin_if_ready(&mut self, process: SimDaemonId, vm: VmId) {
        let is_due = |lockstep: &SimLockstepPairState| lockstep.kept && lockstep.ready && lockstep.protects.is_some();
        if let Some(session) =
            self.actor(process, vm).filter(|actor| is_due(&actor.lockstep)).and_then(|actor| actor.session)
        {
            self.next_epoch(process, vm, session);
        }
    }

    pub(super) fn step_down(&mut self, process: SimDaemonId, vm: VmId, admitted: (OpId, Owner, Generation)) {
        self.end_old_pair(process, vm);
        let serial = self.serial();
        let fails = self.should_fail(self.profile.fail_launch);
        let fence = SimNicFence::locked(self.clocks(process.node), self.settings.control);
        let Some(actor) = self.actor(process, vm) else { return };
        let memory = actor.machine.replace(ProtocolSimQemu::new(serial, None, fence)).map(|before| before.guest);
        // The copy is its memory as it is now.
        let last = actor.lockstep.copy.take();
        let copy = last.zip(memory).map(|(last, memory)| SimGuestMemoryImage { device: last.device, ..memory });
        actor.regroup = SimLockstepPairMove::default();
        actor.lockstep.copy = copy;
        self.schedule_machine(
            process,
            vm,
            (3, 30),
            if fails { ProtocolSimQemuEvent::Failed } else { ProtocolSimQemuEvent::Launched },
        );
        self.admit_next_pair(process, vm, admitted);
    }

    pub(super) fn admit_next_pair(&mut self, process: SimDaemonId, vm: VmId, admitted: (OpId, Owner, Generation)) {
        self.end_old_pair(process, vm);
        let Some(actor) = self.actor(process, vm) else { return };
        let copy = actor.lockstep.copy.take();
        actor.admitted = Some(admitted);
        actor.device = None;
        actor.lockstep = SimLockstepPairState::default();
        actor.lockstep.copy = copy;
        actor.lockstep.kept = true;
        self.process_greetings(process);
    }

    pub(super) fn step_up(&mut self, process: SimDaemonId, vm: VmId) {
        self.end_old_pair(process, vm);
        let at = self.core_time(process.node);
        let Some(actor) = self.actor(process, vm) else { return };
        let Some(handed) = actor.lockstep.handed.take() else {
            return self.violate(format!("{vm} has a new owner that was not handed its guest (rule 25)"));
        };
        actor.lockstep.copy = Some(handed);
        self.close_copy(process, vm);
        self.notify(process, vm, VmEvent::AllReceived { report: MigrationReport::default(), at });
    }

    pub(super) fn regroup_step(&mut self, process: SimDaemonId, vm: VmId, step: SimLockstepMoveStep) {
        let holds = self.settings.control != Some(ProtocolNegativeControl::NewOwnerHoldsNothing);
        let Some(actor) = self.actor(process, vm) else { return };
        let is_current = |session| actor.session == Some(session) && !actor.lockstep.peer_lost;
        match step {
            SimLockstepMoveStep::Alive(session)
                if is_current(session) && (actor.regroup.halted || actor.lockstep.acknowledged == 0) =>
            {
                self.send(session, SimReplicationSide::Target, STREAMS, SimReplicationMessage::Alive);
                self.schedule_task(process, HEARTBEAT_MS, SimDaemonTask::Regroup(vm, step));
            }
            SimLockstepMoveStep::Holds(session) if actor.session == Some(session) => {
                if holds {
                    self.restart_hold(process, vm);
                }
                self.end_halt(process, vm);
                self.notify(process, vm, VmEvent::PairCopied);
            }
            SimLockstepMoveStep::ReadyLate(session) if is_current(session) && !actor.lockstep.ready => {
                actor.lockstep.peer_lost = true;
                self.notify(process, vm, VmEvent::SessionLost("its new secondary was not ready".into()));
            }
            SimLockstepMoveStep::LastLate(op)
                if actor.regroup.wanted.is_some_and(|(its, _)| its == op) && !actor.regroup.pause_reported =>
            {
                actor.regroup.wanted = None;
                self.resume_epochs(process, vm);
                let reason = "it did not acknowledge the final state".into();
                self.notify(process, vm, VmEvent::SuccessorLost { op, reason });
            }
            SimLockstepMoveStep::Alive(_)
            | SimLockstepMoveStep::Holds(_)
            | SimLockstepMoveStep::ReadyLate(_)
            | SimLockstepMoveStep::LastLate(_) => {}
        }
    }

    /// Checks that a new pair's secondary has everything acknowledged to clients.
    pub(super) fn check_regrouped(&mut self, vm: VmId) {
        self.outcome.regrouped += 1;
        let secondary = self.log.state.vms.get(&vm).and_then(|vm| vm.owner_and_secondary().1);
        let acknowledged = self.oracle.ledger.get(&vm).map(|frame| (frame.boot, frame.counter));
        for process in self.processes() {
            let is_it = self.daemon(process).is_some_and(|daemon| daemon.identity == secondary);
            let Some(actor) = self.actor(process, vm).filter(|_| is_it) else { continue };
            let has_machine = actor.machine.as_ref().is_some_and(|machine| machine.alive() && !machine.discarding);
            let counted = actor.lockstep.copy.as_ref().map(SimGuestMemoryImage::progress);
            // An owner whose session has ended keeps no copy, and a node without one takes nothing over.
            let takes_part = actor.admitted.is_some() && !actor.machine.as_ref().is_some_and(|machine| machine.has_run);
            if has_machine && takes_part && (counted.is_none() || counted < acknowledged) {
                self.violate(format!("{vm} counts as protected by a node that lacks its last epoch (rule 25)"));
            }
        }
        self.target_migration(vm);
    }
}
