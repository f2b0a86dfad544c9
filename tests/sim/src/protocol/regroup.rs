//! The model of a pair that changes its nodes (safety rule 25).
//!
//! A successor gets the guest as one snapshot, when that stands. What is modelled is who has which guest when the log decides, and who lets it
//! go on.

use pollux_state::{
    id::{Generation, OpId, Owner, VmId},
    operation::MoveReport,
};
use pollux_vm::Event;

use super::{
    Control, Time,
    agenda::{Process, Task, Work},
    fence::Fence,
    guest::{Machine, Snapshot, State},
    link::{End, STREAMS, Wire},
    lockstep::Lockstep,
    milestone::Milestone,
    world::World,
};

/// Between two signs of life of an owner that sends no epochs.
const ALIVE_MS: Time = 25;
/// Time for a node to say that it has the last state, or that it is ready for a new pair.
const ANSWER_MS: Time = 200;

/// An owner's notes on a succession.
#[derive(Debug, Default)]
pub(super) struct Regroup {
    /// The session with a successor that is not the secondary.
    pub(super) joiner: Option<u64>,
    /// The succession for which the guest is to stand, and whether its owner changes.
    wanted: Option<(OpId, bool)>,
    /// The guest is halted for it.
    pub(super) halted: bool,
    /// The core has been told that it stands.
    stands: bool,
}

/// A step of a session, some time later.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    Alive(u64),
    /// The new session holds the guest's output.
    Holds(u64),
    ReadyLate(u64),
    LastLate(OpId),
}

impl World {
    pub(super) fn prepare(&mut self, process: Process, vm: VmId, op: OpId, to: Owner, generation: Generation) {
        let Some(of_pair) = self.part(process, vm).map(|part| part.session.take()) else { return };
        self.connect(process, vm, op, to, generation);
        let Some(part) = self.part(process, vm) else { return };
        part.regroup.joiner = std::mem::replace(&mut part.session, of_pair);
        if let Some(session) = part.regroup.joiner.and_then(|id| self.sessions.get_mut(&id)) {
            session.pair = true;
        }
    }

    pub(super) fn stand(&mut self, process: Process, vm: VmId, op: OpId, moves: bool) {
        self.part(process, vm).into_iter().for_each(|part| part.regroup.wanted = Some((op, moves)));
    }

    /// An epoch is about to be sent: the guest stays halted if it is to stand.
    pub(super) fn halt_if_wanted(&mut self, process: Process, vm: VmId, session: u64) {
        let Some(part) = self.part(process, vm).filter(|part| part.regroup.wanted.is_some()) else { return };
        let Some(machine) = part.machine.as_mut() else { return };
        (machine.state, part.regroup.halted) = (State::Still, true);
        self.put_to(process, ALIVE_MS, Task::Regroup(vm, Step::Alive(session)));
    }

    /// The secondary has the epoch at whose end the guest was halted, and its output has left.
    pub(super) fn send_last(&mut self, process: Process, vm: VmId) {
        let Some(part) = self.part(process, vm) else { return };
        let (Some((op, for_owner)), Some(machine)) = (part.regroup.wanted, &part.machine) else {
            return self.carry_on(process, vm);
        };
        let guest = Snapshot { device: machine.guest.digest(), ..machine.guest.clone() };
        part.lockstep.copy = Some(guest.clone());
        let to = part.regroup.joiner.or(part.session);
        if self.settings.control == Some(Control::LastUnawaited) {
            self.has_last(process, vm);
        }
        to.into_iter()
            .for_each(|id| self.send(id, End::Target, STREAMS, Wire::Last { guest: guest.clone().into(), for_owner }));
        self.put_to(process, ANSWER_MS, Task::Regroup(vm, Step::LastLate(op)));
    }

    pub(super) fn take_last(&mut self, process: Process, vm: VmId, session: u64, guest: Snapshot, for_owner: bool) {
        let Some(part) = self.part(process, vm).filter(|part| !part.lockstep.over) else { return };
        if part.machine.as_ref().is_some_and(|machine| machine.state == State::Still) {
            *if for_owner { &mut part.lockstep.handed } else { &mut part.lockstep.copy } = Some(guest);
            self.send(session, End::Source, 0, Wire::HasLast);
        }
    }

    pub(super) fn has_last(&mut self, process: Process, vm: VmId) {
        let Some(part) = self.part(process, vm).filter(|part| part.regroup.halted && !part.regroup.stands) else {
            return;
        };
        let Some((op, _)) = part.regroup.wanted else { return };
        part.regroup.stands = true;
        self.tell(process, vm, Event::Standing { op });
        if self.settings.control == Some(Control::GoesOnUndecided) {
            self.part(process, vm).into_iter().for_each(|part| part.regroup.wanted = None);
            self.carry_on(process, vm);
        }
        self.ambush(vm);
        self.ambush_at(vm, process.node);
    }

    /// A guest that is halted goes on, unless its gate was closed. `false`: it was not halted.
    pub(super) fn end_halt(&mut self, process: Process, vm: VmId) -> bool {
        let Some(part) = self.part(process, vm).filter(|part| part.regroup.halted) else { return false };
        (part.regroup.halted, part.regroup.stands) = (false, false);
        if let Some(machine) = part.machine.as_mut().filter(|it| it.state == State::Still && it.gate.is_some()) {
            machine.state = State::Runs;
        }
        true
    }

    /// The same, and so do the epochs of its pair.
    pub(super) fn carry_on(&mut self, process: Process, vm: VmId) {
        if self.end_halt(process, vm)
            && let Some(session) = self.part(process, vm).and_then(|part| part.session)
        {
            self.next_epoch(process, vm, session);
        }
    }

    pub(super) fn call_off(&mut self, process: Process, vm: VmId) {
        self.end_succession(process, vm, Wire::Abandon("it is called off".into()));
        // An epoch that is still under way lets the guest go on itself.
        if self
            .part(process, vm)
            .is_some_and(|part| part.regroup.halted && part.lockstep.is_acknowledged(&part.machine))
        {
            self.milestones.reach(Milestone::CalledOffWhileStanding);
            self.carry_on(process, vm);
        }
    }

    /// Ends the session with a successor by this word.
    pub(super) fn end_succession(&mut self, process: Process, vm: VmId, farewell: Wire) {
        let Some(part) = self.part(process, vm) else { return };
        part.regroup.wanted = None;
        if let Some(id) = part.regroup.joiner.take() {
            self.send(id, End::Target, STREAMS, farewell);
            self.sever_later(id, process);
        }
    }

    /// Ends this node's sessions of the old pair. Nobody is lost.
    pub(super) fn end_old_pair(&mut self, process: Process, vm: VmId) {
        self.end_succession(process, vm, Wire::Regrouped);
        let Some(id) = self.part(process, vm).and_then(|part| part.session.take()) else { return };
        if self.sessions.get(&id).is_some_and(|session| session.source == process) {
            self.send(id, End::Target, STREAMS, Wire::Regrouped);
        }
        self.sever_later(id, process);
    }

    pub(super) fn pair_on(&mut self, process: Process, vm: VmId, op: OpId, to: Owner, generation: Generation) {
        self.end_old_pair(process, vm);
        let copy = self.part(process, vm).and_then(|part| part.lockstep.copy.take());
        self.pair(process, vm, op, to, generation);
        let delay = self.soon(0, 4);
        let Some(part) = self.part(process, vm) else { return };
        (part.lockstep.copy, part.lockstep.kept) = (copy, true);
        let Some(session) = part.session else { return };
        for (delay, step) in
            [(delay, Step::Holds(session)), (ALIVE_MS, Step::Alive(session)), (ANSWER_MS, Step::ReadyLate(session))]
        {
            self.put_to(process, delay, Task::Regroup(vm, step));
        }
    }

    /// The epochs of a new pair begin when its secondary is ready, and its guest runs.
    pub(super) fn begin_if_ready(&mut self, process: Process, vm: VmId) {
        let is_due = |lockstep: &Lockstep| lockstep.kept && lockstep.ready && lockstep.protects.is_some();
        if let Some(session) = self.part(process, vm).filter(|part| is_due(&part.lockstep)).and_then(|it| it.session) {
            self.next_epoch(process, vm, session);
        }
    }

    pub(super) fn step_down(&mut self, process: Process, vm: VmId, admitted: (OpId, Owner, Generation)) {
        self.end_old_pair(process, vm);
        let (serial, fails) = (self.serial(), self.mishap(self.temper.fail_launch));
        let fence = Fence::raise(self.clocks(process.node), self.settings.control);
        let Some(part) = self.part(process, vm) else { return };
        let memory = part.machine.replace(Machine::new(serial, None, fence)).map(|before| before.guest);
        // The copy is its memory as it is now.
        let copy =
            part.lockstep.copy.take().zip(memory).map(|(last, memory)| Snapshot { device: last.device, ..memory });
        (part.regroup, part.lockstep.copy) = (Regroup::default(), copy);
        self.machine_does(process, vm, (3, 30), if fails { Work::Failed } else { Work::Made });
        self.admit_pair_on(process, vm, admitted);
    }

    pub(super) fn admit_pair_on(&mut self, process: Process, vm: VmId, admitted: (OpId, Owner, Generation)) {
        self.end_old_pair(process, vm);
        let Some(part) = self.part(process, vm) else { return };
        let copy = part.lockstep.copy.take();
        (part.admitted, part.device, part.lockstep) = (Some(admitted), None, Lockstep::default());
        (part.lockstep.copy, part.lockstep.kept) = (copy, true);
        self.reconsider_greetings(process);
    }

    pub(super) fn step_up(&mut self, process: Process, vm: VmId) {
        self.end_old_pair(process, vm);
        let at = self.core_time(process.node);
        let Some(part) = self.part(process, vm) else { return };
        let Some(handed) = part.lockstep.handed.take() else {
            return self.violate(format!("{vm} has a new owner that was not handed its guest (rule 25)"));
        };
        part.lockstep.copy = Some(handed);
        self.close_copy(process, vm);
        self.tell(process, vm, Event::AllReceived { report: MoveReport::default(), at });
    }

    pub(super) fn regroup_step(&mut self, process: Process, vm: VmId, step: Step) {
        let holds = self.settings.control != Some(Control::NewOwnerHoldsNothing);
        let Some(part) = self.part(process, vm) else { return };
        let is_current = |session| part.session == Some(session) && !part.lockstep.over;
        match step {
            Step::Alive(session) if is_current(session) && (part.regroup.halted || part.lockstep.acknowledged == 0) => {
                self.send(session, End::Target, STREAMS, Wire::Alive);
                self.put_to(process, ALIVE_MS, Task::Regroup(vm, step));
            }
            Step::Holds(session) if part.session == Some(session) => {
                if holds {
                    self.hold_anew(process, vm);
                }
                self.end_halt(process, vm);
                self.tell(process, vm, Event::PairCopied);
            }
            Step::ReadyLate(session) if is_current(session) && !part.lockstep.ready => {
                part.lockstep.over = true;
                self.tell(process, vm, Event::SessionLost("its new secondary was not ready".into()));
            }
            Step::LastLate(op) if part.regroup.wanted.is_some_and(|(its, _)| its == op) && !part.regroup.stands => {
                part.regroup.wanted = None;
                self.carry_on(process, vm);
                self.tell(
                    process,
                    vm,
                    Event::SuccessorLost { op, why: "it has not said that it has the guest".into() },
                );
            }
            Step::Alive(_) | Step::Holds(_) | Step::ReadyLate(_) | Step::LastLate(_) => {}
        }
    }

    /// An entry has made a new pair: its secondary has all that the guest's clients know of.
    pub(super) fn check_regrouped(&mut self, vm: VmId) {
        self.oracle.regrouped += 1;
        let secondary = self.log.state.vms.get(&vm).and_then(|vm| vm.rights().1);
        let acknowledged = self.oracle.ledger.get(&vm).map(|frame| (frame.boot, frame.counter));
        for process in self.processes() {
            let is_it = self.daemon(process).is_some_and(|daemon| daemon.life == secondary);
            let Some(part) = self.part(process, vm).filter(|_| is_it) else { continue };
            let has_machine = part.machine.as_ref().is_some_and(|machine| machine.alive() && !machine.doomed);
            let counted = part.lockstep.copy.as_ref().map(Snapshot::counted);
            // An owner whose session has ended keeps no copy, and a node without one takes nothing over.
            let takes_part = part.admitted.is_some() && !part.machine.as_ref().is_some_and(|machine| machine.acted);
            if has_machine && takes_part && (counted.is_none() || counted < acknowledged) {
                self.violate(format!("{vm} counts as protected by a node that lacks its last epoch (rule 25)"));
            }
        }
        self.ambush(vm);
    }
}
