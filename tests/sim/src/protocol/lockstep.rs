//! The lockstep model: a secondary holds the guest as of its last epoch, and output waits for that.
//!
//! An epoch is a full snapshot here; page transfer is covered by migrations and the tests of `pollux-replication`. The
//! model is about ordering: output is held, sealed with the snapshot, and released once the secondary has it and the
//! fence still accepts the acknowledgement. It also covers who continues when either side stops responding.

use std::collections::VecDeque;

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId, Owner, VmId},
    vm::{DesiredVmState, LockstepPair, Protection, Vm, VmOwnershipPhase},
};
use pollux_vm::{VmEffectTicket, VmEvent};

use super::{
    ProtocolNegativeControl, Time,
    events::{ProtocolSimEvent, ProtocolSimQemuEvent, SimDaemonId, SimDaemonTask},
    guest::{ProtocolSimQemu, SimGuestAckFrame, SimGuestMemoryImage},
    milestone::ProtocolSimMilestone,
    nic_fence_model::FENCE_MS,
    replication_link_model::{STREAMS, SimReplicationMessage, SimReplicationSide},
    world::{NODES, ProtocolSimWorld, SimRetriedRaftRead},
};

/// How long the fence accepts an epoch's acknowledgement, scaled to simulated time.
pub(super) const PAIR_FENCE_MS: Time = 80;
/// A peer that is unresponsive this long counts as lost.
const PEER_TIMEOUT_MS: Time = 90;
/// Maximum number of held frames before the guest stalls (safety rule 11).
const HELD_MAX: usize = 16;
/// Between two epochs.
const EPOCH_MS: (Time, Time) = (8, 30);
/// Ticket ranges, separate from the core's, for epochs and for confirming that output may flow without a secondary.
const EPOCH_TICKET_BASE: u64 = 1 << 40;
const UNPAIRED_TICKET_BASE: u64 = 1 << 41;

/// Guest output that may not be released yet.
#[derive(Debug, Default)]
pub(super) struct SimHeldGuestOutput {
    /// The session whose epochs these are: each counts from 1.
    pub(super) session: Option<u64>,
    /// The epoch under way.
    epoch: u64,
    frames: VecDeque<(u64, SimGuestAckFrame)>,
    /// The epoch of an announcement that waits.
    announcement: Option<u64>,
}

/// A node's state for a pair, apart from the session.
#[derive(Debug, Default)]
pub(super) struct SimLockstepPairState {
    /// Owner: the first epoch after protection was committed.
    pub(super) protects: Option<u64>,
    /// Owner: the last epoch that the secondary has.
    pub(super) acknowledged: u64,
    /// The other side is given up: nothing more is sent, let out or acknowledged.
    pub(super) peer_lost: bool,
    /// Secondary: the guest as of the last complete epoch.
    pub(super) copy: Option<SimGuestMemoryImage>,
    /// Successor: the guest to resume as the new owner.
    pub(super) handed: Option<SimGuestMemoryImage>,
    /// The pair follows another, and the secondary has kept its copy.
    pub(super) kept: bool,
    /// Owner of such a pair: the secondary is ready.
    pub(super) ready: bool,
    /// Secondary: when it acknowledged one last, by the clock of the cores, ...
    last: Time,
    /// ... and when it heard of the owner last.
    owner_seen: Time,
}

impl SimLockstepPairState {
    /// Owner: true if no epoch of this machine is under way.
    pub(super) fn is_acknowledged(&self, machine: &Option<ProtocolSimQemu>) -> bool {
        machine
            .as_ref()
            .and_then(|machine| machine.hold.as_ref())
            .is_none_or(|hold| hold.epoch == self.acknowledged + 1)
    }
}

impl ProtocolSimWorld {
    /// The owner begins to copy its guest.
    pub(super) fn pair(&mut self, process: SimDaemonId, vm: VmId, op: OpId, to: Owner, generation: Generation) {
        self.connect(process, vm, op, to, generation);
        let Some(actor) = self.actor(process, vm) else { return };
        actor.lockstep = SimLockstepPairState::default();
        if let Some(session) = actor.session.and_then(|id| self.sessions.get_mut(&id)) {
            session.pair = true;
        }
    }

    /// The secondary's standby is ready; start holding output.
    pub(super) fn begin_epochs(&mut self, process: SimDaemonId, vm: VmId, session: u64) {
        let Some(actor) = self.actor(process, vm) else { return };
        if actor.lockstep.kept {
            if !std::mem::replace(&mut actor.lockstep.ready, true) {
                self.begin_if_ready(process, vm);
            }
            return;
        }
        if !self.restart_hold(process, vm) {
            return;
        }
        self.next_epoch(process, vm, session);
        if self.settings.control == Some(ProtocolNegativeControl::CopyUnawaited) {
            self.notify(process, vm, VmEvent::PairCopied);
        }
    }

    /// The guest's output belongs to the first epoch of a new session from here on. `false`: its machine has ended.
    pub(super) fn restart_hold(&mut self, process: SimDaemonId, vm: VmId) -> bool {
        self.flush(process, vm);
        let session = self.actor(process, vm).and_then(|actor| actor.session);
        let Some(machine) = self.machine(process, vm).filter(|machine| machine.alive()) else { return false };
        let hold = machine.hold.get_or_insert_default();
        hold.session = session;
        hold.epoch = 1;
        hold.frames.iter_mut().for_each(|(epoch, _)| *epoch = 1);
        hold.announcement = hold.announcement.map(|_| 1);
        true
    }

    pub(super) fn next_epoch(&mut self, process: SimDaemonId, vm: VmId, session: u64) {
        let pause = self.random_delay(EPOCH_MS.0, EPOCH_MS.1);
        self.schedule_task(process, pause, SimDaemonTask::Epoch { vm, session });
    }

    /// Takes a checkpoint and seals the output sent so far with it.
    pub(super) fn epoch(&mut self, process: SimDaemonId, vm: VmId, session: u64) {
        self.flush(process, vm);
        let clocks = self.clocks(process.node);
        let control = self.settings.control;
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.session == Some(session)) else { return };
        let peer_lost = actor.lockstep.peer_lost;
        if actor.machine.as_ref().is_some_and(|machine| !machine.alive())
            && control == Some(ProtocolNegativeControl::LostWithItsGuest)
        {
            return self.notify(process, vm, VmEvent::SessionLost("the guest could not be stopped".into()));
        }
        let Some(actor) = self.actor(process, vm) else { return };
        let Some(machine) = actor.machine.as_mut().filter(|machine| machine.is_running() && !peer_lost) else { return };
        let mut guest = machine.guest.clone();
        guest.device = guest.digest();
        let Some(hold) = &mut machine.hold else { return };
        let epoch = hold.epoch;
        hold.epoch += 1;
        machine.fence.note_request(VmEffectTicket(EPOCH_TICKET_BASE + epoch), clocks);
        self.halt_if_wanted(process, vm, session);
        self.send(
            session,
            SimReplicationSide::Target,
            STREAMS,
            SimReplicationMessage::Epoch { epoch, guest: Box::new(guest) },
        );
        self.schedule_task(process, PEER_TIMEOUT_MS, SimDaemonTask::EpochLate { vm, session, epoch });
        if self.settings.control == Some(ProtocolNegativeControl::ReleaseBeforeAcknowledged) {
            self.release_epoch(process, vm, epoch);
        }
    }

    /// The deadline for an epoch's acknowledgement has passed.
    pub(super) fn epoch_late(&mut self, process: SimDaemonId, vm: VmId, session: u64, epoch: u64) {
        let clocks = self.clocks(process.node);
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.session == Some(session)) else { return };
        if actor.lockstep.acknowledged >= epoch || actor.lockstep.peer_lost {
            return;
        }
        actor.lockstep.peer_lost = true;
        self.end_halt(process, vm);
        if let (Some(ProtocolNegativeControl::AloneUnasked), Some(machine)) =
            (self.settings.control, self.machine(process, vm))
        {
            machine.fence.force_open(clocks);
            self.release_output(process, vm, u64::MAX);
        }
        self.notify(process, vm, VmEvent::SessionLost("the secondary has acknowledged nothing for long".into()));
    }

    /// An epoch reaches the secondary.
    pub(super) fn receive_epoch(
        &mut self,
        process: SimDaemonId,
        vm: VmId,
        session: u64,
        epoch: u64,
        guest: SimGuestMemoryImage,
    ) {
        let last = self.core_time(process.node);
        let Some(actor) = self.actor(process, vm).filter(|actor| !actor.lockstep.peer_lost) else { return };
        actor.lockstep.copy = Some(guest);
        actor.lockstep.handed = None;
        actor.lockstep.last = last;
        self.send(session, SimReplicationSide::Source, 0, SimReplicationMessage::Acknowledged(epoch));
        self.note_owner_alive(process, vm, session);
    }

    /// The secondary received something from the owner.
    pub(super) fn note_owner_alive(&mut self, process: SimDaemonId, vm: VmId, session: u64) {
        let now = self.now;
        self.actor(process, vm).into_iter().for_each(|actor| actor.lockstep.owner_seen = now);
        self.schedule_task(process, PEER_TIMEOUT_MS, SimDaemonTask::CheckOwner { vm, session });
    }

    /// The secondary checks when it last heard from the owner.
    pub(super) fn check_owner(&mut self, process: SimDaemonId, vm: VmId, session: u64) {
        let now = self.now;
        let Some(actor) = self.actor(process, vm).filter(|actor| actor.session == Some(session)) else { return };
        if now >= actor.lockstep.owner_seen + PEER_TIMEOUT_MS {
            self.owner_lost(process, vm, "the owner is unresponsive");
        }
    }

    /// From here on the secondary acknowledges nothing.
    pub(super) fn owner_lost(&mut self, process: SimDaemonId, vm: VmId, reason: &str) {
        let Some(actor) = self.actor(process, vm).filter(|actor| !actor.lockstep.peer_lost) else { return };
        actor.lockstep.peer_lost = true;
        let acknowledged_at = actor.lockstep.last;
        if self.log.down {
            self.oracle.leaderless.insert(vm);
        } else {
            self.oracle.leaderless.remove(&vm);
        }
        self.notify(process, vm, VmEvent::OwnerLost { reason: reason.into(), acknowledged_at });
    }

    /// The secondary has this epoch.
    pub(super) fn on_ack(&mut self, process: SimDaemonId, vm: VmId, session: u64, epoch: u64) {
        let Some(actor) = self.actor(process, vm).filter(|actor| !actor.lockstep.peer_lost) else { return };
        actor.lockstep.acknowledged = epoch;
        if actor.regroup.halted {
            let ticket = VmEffectTicket(EPOCH_TICKET_BASE + epoch);
            let clocks = self.clocks(process.node);
            if !self.machine(process, vm).is_some_and(|machine| machine.fence.unlock(ticket, clocks)) {
                return self.resume_epochs(process, vm);
            }
            self.release_output(process, vm, epoch);
            return self.send_last(process, vm);
        }
        if actor.lockstep.protects.is_some_and(|from| epoch >= from) {
            self.release_epoch(process, vm, epoch);
        }
        if epoch == 1 {
            self.notify(process, vm, VmEvent::PairCopied);
        }
        self.next_epoch(process, vm, session);
    }

    /// Releases output up to this epoch if the fence still accepts it, after a delay that is long on a busy host.
    fn release_epoch(&mut self, process: SimDaemonId, vm: VmId, epoch: u64) {
        let busy = self.should_fail(300);
        let clocks = self.clocks(process.node);
        let delay = self.random_delay(0, if busy { PAIR_FENCE_MS } else { 3 });
        let Some(actor) = self.actor(process, vm) else { return };
        let (session, Some(machine)) = (actor.session, actor.machine.as_mut()) else { return };
        if machine.fence.unlock(VmEffectTicket(EPOCH_TICKET_BASE + epoch), clocks) {
            let machine = machine.serial;
            self.schedule_task(process, delay, SimDaemonTask::ReleaseOutput { vm, machine, session, epoch });
            if busy && self.should_fail(self.profile.targeted) {
                // Make the secondary lose the owner while released output is in flight.
                session.into_iter().for_each(|id| self.sever(id, None));
            }
        }
    }

    /// The guest stalls until some output is released.
    pub(super) fn output_is_full(&mut self, process: SimDaemonId, vm: VmId) {
        self.outcome.milestones.reach(ProtocolSimMilestone::OutputWasFull);
        if self.settings.control == Some(ProtocolNegativeControl::ReleaseWhenFull) {
            self.release_output(process, vm, u64::MAX);
        }
    }

    /// Announces the VM to the bridges. In lockstep this is held like guest frames.
    pub(super) fn announce(&mut self, process: SimDaemonId, vm: VmId) {
        let waits = self.settings.control != Some(ProtocolNegativeControl::AnnouncementNotHeld);
        match self.machine(process, vm).and_then(|machine| machine.hold.as_mut()) {
            Some(hold) if waits => hold.announcement = Some(hold.epoch),
            Some(_) | None => self.check_announcement(process, vm),
        }
    }

    pub(super) fn release_output(&mut self, process: SimDaemonId, vm: VmId, epoch: u64) {
        let open = self.machine(process, vm).filter(|machine| machine.gate.is_some());
        if open.and_then(|machine| machine.hold.as_mut()?.announcement.take_if(|of| *of <= epoch)).is_some() {
            self.check_announcement(process, vm);
        }
        let clocks = self.clocks(process.node);
        let Some(identity) = self.daemon(process).and_then(|daemon| daemon.identity) else { return };
        while let Some(machine) = self.machine(process, vm) {
            let gate = machine.gate;
            let passes = machine.fence.is_open(clocks);
            let hold = machine.hold.as_mut();
            let Some((_, frame)) = hold.and_then(|hold| hold.frames.pop_front_if(|(of, _)| *of <= epoch)) else {
                return;
            };
            match gate {
                Some(generation) if passes => {
                    machine.has_sent = true;
                    self.check_frame(vm, identity, generation, frame);
                }
                Some(_) => self.outcome.fenced += 1,
                None => self.outcome.dropped += 1,
            }
        }
    }

    /// Checks that the secondary has a complete copy when protection is committed.
    pub(super) fn check_copy(&mut self, vm: VmId, op: OpId) {
        for process in self.processes() {
            let Some(actor) = self.actor(process, vm) else { continue };
            let admitted = actor.admitted.is_some_and(|(admitted, ..)| admitted == op);
            if admitted && actor.machine.is_some() && actor.lockstep.copy.is_none() {
                self.violate(format!("{vm} counts as protected by a node without a complete copy (rule 8)"));
            }
        }
    }

    /// It is committed that the secondary protects the guest.
    pub(super) fn on_protected(&mut self, process: SimDaemonId, vm: VmId, generation: Generation) {
        self.outcome.protected += 1;
        self.advance_rescue_record(process, vm, generation);
        let Some(actor) = self.actor(process, vm) else { return };
        if let Some(machine) = &mut actor.machine {
            // Epochs registered with the fence earlier have too long a deadline.
            actor.lockstep.protects = machine.hold.as_ref().map(|hold| hold.epoch);
            machine.gate = machine.gate.map(|_| generation);
            machine.fence.set_grant_time(PAIR_FENCE_MS);
        }
        self.begin_if_ready(process, vm);
        self.target_node(vm, process.node);
    }

    /// The end of the pair is committed. Output flows again once a confirmation unlocks the fence.
    pub(super) fn unpair(&mut self, process: SimDaemonId, vm: VmId, generation: Generation) {
        self.disconnect(process, vm, "the owner continues without a secondary");
        self.advance_rescue_record(process, vm, generation);
        let Some(actor) = self.actor(process, vm) else { return };
        actor.lockstep = SimLockstepPairState::default();
        let Some(machine) = &mut actor.machine else { return };
        machine.gate = machine.gate.map(|_| generation);
        machine.fence.set_grant_time(FENCE_MS);
        if machine.hold.is_some() {
            self.confirm_unpaired(process, vm);
        } else {
            self.schedule_machine(process, vm, (0, 3), ProtocolSimQemuEvent::OutputReleased);
        }
    }

    fn confirm_unpaired(&mut self, process: SimDaemonId, vm: VmId) {
        let ticket = VmEffectTicket(UNPAIRED_TICKET_BASE + self.serial());
        if let Some(daemon) = self.daemon(process) {
            daemon.reads.push(SimRetriedRaftRead { vm, ticket, reached: None });
            self.send_read(process, vm, ticket);
        }
    }

    /// Returns true if the ticket was a request to release output without a secondary.
    pub(super) fn on_unpaired_reply(&mut self, process: SimDaemonId, vm: VmId, ticket: VmEffectTicket) -> bool {
        if ticket.0 < UNPAIRED_TICKET_BASE {
            return false;
        }
        let clocks = self.clocks(process.node);
        let session = self.actor(process, vm).and_then(|actor| actor.session);
        if session.is_some_and(|id| self.sessions.get(&id).is_some_and(|session| session.pair)) {
            // The output is now held for a new secondary.
            self.schedule_machine(process, vm, (0, 3), ProtocolSimQemuEvent::OutputReleased);
            return true;
        }
        let Some(machine) = self.machine(process, vm) else { return true };
        if machine.gate.is_none() || machine.fence.unlock(ticket, clocks) {
            self.release_output(process, vm, u64::MAX);
            if let Some(machine) = self.machine(process, vm) {
                machine.hold = None;
            }
            self.schedule_machine(process, vm, (0, 3), ProtocolSimQemuEvent::OutputReleased);
        } else {
            self.confirm_unpaired(process, vm);
        }
        true
    }

    /// Hands the guest to the secondary, which gets the message or times out.
    pub(super) fn hand_off(&mut self, process: SimDaemonId, vm: VmId, reason: String) {
        self.end_halt(process, vm);
        let Some(id) = self.actor(process, vm).and_then(|actor| actor.session.take()) else { return };
        self.send(id, SimReplicationSide::Target, STREAMS, SimReplicationMessage::HandOff(reason));
        self.sever_later(id, process);
    }

    /// The secondary stops accepting epochs and loads the last complete one into its standby.
    pub(super) fn close_copy(&mut self, process: SimDaemonId, vm: VmId) {
        let Some(actor) = self.actor(process, vm) else { return };
        actor.lockstep.peer_lost = true;
        if let (Some(machine), Some(copy)) = (&mut actor.machine, &actor.lockstep.copy) {
            machine.guest = SimGuestMemoryImage { device: 0, ..copy.clone() };
            actor.device = Some(copy.device);
        }
    }

    /// The leader picks a secondary for a VM that needs one.
    pub(super) fn assign_secondaries(&mut self) {
        let pause = self.random_delay(20, 80);
        self.schedule(pause, ProtocolSimEvent::CheckPairs);
        let node = self.rng.index(NODES);
        let candidate = self.rng.index(NODES);
        // Now and then a secondary is to be replaced.
        let replaces = self.profile.regroups && !self.faults_over && self.rng.chance(150);
        let state = &self.log.state;
        let unpaired = |vm: &&Vm| {
            let runs = matches!(vm.phase, VmOwnershipPhase::Running { owner } if state.is_current_incarnation(owner) && owner.node != self.nodes[candidate].id);
            let wants_one = vm.pair.is_none() || (replaces && vm.has_synced_secondary());
            runs && vm.protection == Protection::Lockstep
                && wants_one
                && vm.successor.is_none()
                && vm.desired == DesiredVmState::Running
        };
        let unpaired = state.vms.values().find(unpaired).map(|vm| (vm.id, vm.generation));
        let (Some((vm, expect)), Some(_)) = (unpaired, &self.nodes[candidate].daemon) else { return };
        self.send_as_user(node, Command::Vm(VmCommand::BeginPair { vm, expect, to: self.nodes[candidate].id }));
    }

    /// Picks a random protection mode.
    pub(super) fn pick_protection(&mut self) -> Protection {
        match self.rng.below(100) {
            0..65 => Protection::Lockstep,
            65..95 => Protection::Restart,
            _ => Protection::None,
        }
    }
}

impl SimHeldGuestOutput {
    pub(super) fn push(&mut self, frame: SimGuestAckFrame) {
        self.frames.push_back((self.epoch, frame));
    }

    pub(super) fn is_full(&self) -> bool {
        self.frames.len() >= HELD_MAX
    }
}

/// True if this incarnation is the pair's secondary.
pub(super) fn is_secondary(pair: Option<&LockstepPair>, identity: Option<Owner>) -> bool {
    pair.is_some_and(|pair| Some(pair.secondary) == identity)
}
