//! The guest runs here.

use alloc::{format, string::String};

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId},
    operation::MoveReport,
    vm::{Desired, Phase, StopCause},
};

use crate::{
    Activity, Millis,
    core::VmCore,
    event::{Effect, Effects, Event},
    role::{
        Keeping, Releasing, Role, Secondary, Source, Turn,
        pairing::{self, Pairing},
    },
    view::Seen,
};

/// Delay before the power button is pressed again, in milliseconds: a guest that is still booting may miss it.
const PRESS_AGAIN_MS: u64 = 5_000;

#[derive(Debug)]
pub(crate) struct Running {
    generation: Generation,
    /// The guest was told to run.
    resumed: bool,
    /// The result of that is known.
    answered: bool,
    /// The guest has run here: even if resuming it fails, no older copy may run.
    acted: bool,
    /// The guest is new here, and the bridges have to learn that.
    announce: bool,
    /// The move by which it came, whose completion has to be reported.
    arrival: Option<Arrival>,
    /// The time at which the power button was last pressed, if a stop is in progress.
    pressed: Option<Millis>,
    off: bool,
    ended: Option<String>,
    /// The reason why it could not be resumed, if it certainly did not run.
    not_resumed: Option<String>,
    /// Its lockstep pair.
    pairing: Pairing,
    /// The time at which it was handed to its secondary.
    handed_off: Option<Millis>,
    /// Its lease has expired.
    halt: Option<Halt>,
    /// The deadline for resuming it. Set if there is no other copy of it and it has not acted here yet: until then,
    /// resuming is retried.
    patience: Option<Millis>,
    /// The earliest time for the next attempt.
    again: Option<Millis>,
    /// It continues from an epoch of lockstep. Before it has acted here, only this incarnation can take its disks back
    /// to that.
    as_of_epoch: bool,
    /// It came with a pair, which may end before it runs.
    succeeded: bool,
}

/// A guest without a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Halt {
    /// It is being paused.
    Pausing,
    /// It is paused until the log confirms that it still belongs to this node.
    Paused,
}

#[derive(Debug)]
struct Arrival {
    op: OpId,
    report: MoveReport,
    /// The time at which the last byte arrived, until the rest of the pause has been measured.
    received: Option<Millis>,
    began: Millis,
}

impl Running {
    /// Started from nothing.
    pub(crate) fn started(generation: Generation) -> Self {
        Self {
            generation,
            resumed: false,
            answered: false,
            acted: false,
            announce: false,
            arrival: None,
            pressed: None,
            off: false,
            ended: None,
            not_resumed: None,
            pairing: Pairing::default(),
            handed_off: None,
            halt: None,
            patience: None,
            again: None,
            as_of_epoch: false,
            succeeded: false,
        }
    }

    /// Arrived by a move, of which this node has been the target since `began`.
    pub(crate) fn arrived(
        generation: Generation,
        op: OpId,
        report: MoveReport,
        received: Millis,
        began: Millis,
    ) -> Self {
        let arrival = Some(Arrival { op, report, received: Some(received), began });
        Self { announce: true, arrival, ..Self::started(generation) }
    }

    /// The successor that this node was has become the owner. It is tried until `patience` only if nobody can take over.
    pub(super) fn in_lockstep(self, pairing: Pairing, patience: Millis, as_of_epoch: bool) -> Self {
        Self { pairing, patience: Some(patience), as_of_epoch, succeeded: true, ..self }
    }

    /// Paused here; it is resumed once the log confirms that it may run.
    pub(crate) fn paused(generation: Generation) -> Self {
        Self { resumed: true, halt: Some(Halt::Paused), again: Some(0), ..Self::again(generation, false) }
    }

    /// Left by the previous incarnation of this daemon. Its resources may not be available before `patience`, as other
    /// hosts may have restarted, too.
    pub(crate) fn gone_on(generation: Generation, patience: Millis) -> Self {
        Self { patience: Some(patience), announce: true, ..Self::started(generation) }
    }

    /// This node was its secondary, and its owner fell silent. Its disks may not be ready before `patience`: writes after
    /// its last epoch have to be undone, and other hosts may just have died.
    pub(crate) fn taken_over(generation: Generation, patience: Millis) -> Self {
        Self { as_of_epoch: true, ..Self::gone_on(generation, patience) }
    }

    /// Continues here after a move that failed; `resumed`: it had never been paused.
    pub(crate) fn again(generation: Generation, resumed: bool) -> Self {
        Self { resumed, acted: true, announce: !resumed, ..Self::started(generation) }
    }

    /// True while the guest is halted, has not been resumed yet at its new place, or is held back so that its memory can be copied.
    pub(crate) fn is_held_up(&self) -> bool {
        self.announce || self.halt.is_some() || self.pairing.is_copying()
    }

    pub(crate) fn activity(&self) -> Activity {
        match (self.halt, self.resumed) {
            (Some(_), _) if self.again.is_some() => Activity::Resuming,
            (Some(_), _) => Activity::WaitingForLease,
            (None, true) => self.pairing.activity().unwrap_or(Activity::Running),
            (None, false) => Activity::Resuming,
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "what does not concern a running guest is dropped")]
    pub(crate) fn take_in(&mut self, event: Event) {
        self.pairing.take_in(&event);
        match event {
            Event::Resumed => (self.resumed, self.answered, self.acted) = (true, true, true),
            Event::NotResumed(why) => (self.not_resumed, self.answered) = (Some(why), true),
            // Nothing is left to try again with.
            Event::NeverRan(why) => (self.not_resumed, self.answered, self.patience) = (Some(why), true, None),
            Event::ResumeUnknown(why) => (self.ended, self.answered) = (Some(why), true),
            Event::GuestOff => self.off = true,
            Event::Paused if self.halt.is_some() => self.halt = Some(Halt::Paused),
            Event::MachineEnded(why) | Event::GuestFailed(why) => self.ended = Some(why),
            _ => {}
        }
    }

    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        let press = self.again.or_else(|| self.pressed.map(|at| at + PRESS_AGAIN_MS));
        press.or_else(|| self.handed_off.map(|at| pairing::waits_for_secondary(core, at)))
    }

    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        self.follow_generation(core);
        let Some(seen) = core.owned(self.generation).cloned() else { return self.lost(core, fx) };
        let protects = seen.pair.as_ref().is_some_and(|pair| pair.protects);
        if let Some(why) = self.not_resumed.take()
            && let Some(turn) = self.did_not_run(core, fx, &seen, why)
        {
            return turn;
        }
        // Its secondary cannot take it over, or was lost while it was to do that.
        let stays = core.stranded || (core.leaving && self.handed_off.is_some() && !protects);
        if stays && core.keeping && self.resumed && self.ended.is_none() && !self.off {
            return Turn::Go(Role::Keeping(Keeping::running(self.generation)));
        }
        // The result of the resume is not known yet; if the guest did not run, its source has a complete copy.
        let awaited =
            !self.answered && !self.acted && self.arrival.is_some() && matches!(seen.phase, Phase::Arriving { .. });
        let gone = self.ended.clone().or_else(|| core.leaving.then(|| "the daemon of its node ends".into()));
        if let Some(why) = gone.filter(|_| protects && !self.off)
            && self.hands_off(core, fx, why)
        {
            return Turn::Stay(Role::Running(self));
        }
        if self.ended.is_some() && protects && core.keeping && core.leaving && !core.hung {
            // Its secondary has the last copy. This daemon ends, and the next one waits for that.
            return core.discard(fx);
        }
        if self.ended.is_some() && !protects && core.has_asked(pairing::is_word_of_a_copy) {
            // The log is deciding whether a secondary may continue with it.
            core.close_gate(fx);
            return Turn::Stay(Role::Running(self));
        }
        if let Some(why) = self.ended.take_if(|_| !awaited) {
            return Turn::Go(Role::Releasing(Releasing::new(self.generation, StopCause::QemuEnded(why))));
        }
        let at_rest = matches!(seen.phase, Phase::Running { .. }) && seen.pair.is_none();
        let can_be_left = self.acted || !self.as_of_epoch;
        if core.keeping && at_rest && can_be_left && self.halt == Some(Halt::Paused) && self.pairing.is_alone() {
            return Turn::Go(Role::Keeping(Keeping::still(self.generation)));
        }
        if !self.off && self.stands_still(core, fx) {
            return Turn::Stay(Role::Running(self));
        }
        if self.resumed && self.announce {
            self.announce = false;
            fx.push(Effect::Announce);
        }
        self.report_arrival(core, fx, &seen);
        if self.resumed {
            self.pairing.follow(core, fx, &seen, self.generation);
            core.commit_to_lease(fx, &seen, self.generation);
        }
        if core.keeping && self.resumed && at_rest && self.pairing.is_alone() && !self.off {
            return Turn::Go(Role::Keeping(Keeping::running(self.generation)));
        }
        if self.off {
            return Turn::Go(Role::Releasing(Releasing::off(self.generation, core.why_off(&seen))));
        }
        match seen.desired {
            // If a secondary continues when this daemon ends, the guest need not stop.
            Desired::Running if !core.closing || protects => self.pressed = None,
            Desired::Stopped { force: true } => {
                return Turn::Go(Role::Releasing(Releasing::new(self.generation, StopCause::Operator)));
            }
            Desired::Running | Desired::Stopped { force: false } => {
                if self.resumed && self.pressed.is_none_or(|at| core.now >= at + PRESS_AGAIN_MS) {
                    self.pressed = Some(core.now);
                    fx.push(Effect::PowerButton);
                }
            }
        }
        if let Phase::Moving { op, to, .. } = seen.phase
            && self.resumed
            // Output held for a secondary leaves before the guest does.
            && self.pairing.is_alone()
        {
            let bandwidth = seen.wishes.and_then(|wishes| wishes.bandwidth);
            fx.push(Effect::Connect { op, to, generation: self.generation, bandwidth });
            return Turn::Go(Role::Source(Source::new(op, to, self.generation, &seen, core.now)));
        }
        Turn::Stay(Role::Running(self))
    }

    /// The guest could not be resumed: it is given back to its source, tried again later, or has ended.
    fn did_not_run(&mut self, core: &mut VmCore, fx: &mut Effects, seen: &Seen, why: String) -> Option<Turn> {
        if let (Phase::Arriving { op, .. }, Some(_), false) = (&seen.phase, &self.arrival, self.acted) {
            // The source still has its copy, and nothing newer has acted: once nothing is left here, the VM is given back.
            core.spoiled = Some((*op, format!("the target could not let the guest run: {why}")));
            return Some(core.discard(fx));
        }
        let has_heir = self.succeeded && seen.protecting().is_some();
        if !self.acted && !has_heir && self.patience.is_some_and(|until| core.now < until) {
            (self.halt, self.again) = (Some(Halt::Paused), Some(core.now + core.limits.restart_ms));
        } else {
            self.ended.get_or_insert(why);
        }
        None
    }

    /// Hands the guest to its secondary, once. True while that may still report that it goes on with the guest.
    fn hands_off(&mut self, core: &mut VmCore, fx: &mut Effects, reason: String) -> bool {
        let since = *self.handed_off.get_or_insert_with(|| {
            core.close_gate(fx);
            fx.push(Effect::HandOff { reason });
            core.now
        });
        core.now < pairing::waits_for_secondary(core, since)
    }

    /// Takes over a higher generation that still is this guest's.
    fn follow_generation(&mut self, core: &mut VmCore) {
        let follows = self.resumed || self.acted || self.succeeded;
        if let Some(seen) = core.view.vm.as_ref().filter(|seen| follows && seen.owned_by(core.me))
            && seen.generation > self.generation
        {
            // No other node owned it in between, or this node would have released it: only its pair has changed.
            self.generation = seen.generation;
            core.advance(self.generation);
        }
    }

    /// Tells the log that the guest runs at its new place.
    fn report_arrival(&mut self, core: &mut VmCore, fx: &mut Effects, seen: &Seen) {
        if self.resumed
            && let Some(arrival) = &mut self.arrival
            && let Some(received) = arrival.received.take()
        {
            let loading = u32::try_from(core.now - received).unwrap_or(u32::MAX);
            arrival.report.pause_ms = arrival.report.pause_ms.saturating_add(loading);
            arrival.report.total_ms = core.now - arrival.began;
        }
        let arriving = if let Phase::Arriving { op, .. } = seen.phase { Some(op) } else { seen.succeeded_by(core.me) };
        match (arriving, &self.arrival) {
            (Some(op), Some(arrival)) => {
                assert_eq!(op, arrival.op, "{} arrived by another move", core.vm);
                if self.resumed {
                    let report = arrival.report.clone();
                    core.ask(fx, Command::Vm(VmCommand::Arrived { vm: core.vm, op, expect: self.generation, report }));
                }
            }
            (Some(op), None) => panic!("{} runs here but arrives by {op}", core.vm),
            (None, _) => self.arrival = None,
        }
    }

    /// Another incarnation has the right to run the VM. If that is its secondary, this copy stays until the guest runs
    /// there (safety rule 17).
    fn lost(self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        if let Some(turn) = self.regrouped(core, fx) {
            return turn;
        }
        let taken = core.view.vm.as_ref().and_then(|seen| Some((seen.taken_from(core.me.node)?, seen.generation)));
        let taken = taken.filter(|(taken, _)| taken.from == core.me);
        // The takeover has a generation of its own.
        let before = taken.map(|(_, generation)| Generation(generation.0.saturating_sub(1)));
        let is_whole = self.resumed && self.ended.is_none() && !self.off;
        let Some(generation) = before.filter(|_| is_whole) else { return core.discard(fx) };
        core.close_gate(fx);
        fx.push(Effect::Disconnect { reason: "the secondary has taken over".into() });
        Turn::Go(Role::Keeping(match self.halt {
            Some(Halt::Paused) => Keeping::still(generation),
            Some(Halt::Pausing) | None => Keeping::running(generation),
        }))
    }

    /// The successor that this node proposed has become the owner, with a secondary: this node, if its copy is still of use.
    fn regrouped(&self, core: &mut VmCore, fx: &mut Effects) -> Option<Turn> {
        let seen = core.view.vm.as_ref().filter(|_| self.pairing.may_be_regrouped())?;
        let (from, pair, generation) = (seen.phase.owner()?, seen.protecting()?.clone(), seen.generation);
        let is_whole = self.ended.is_none() && !self.off && self.handed_off.is_none() && !core.leaving;
        core.close_gate(fx);
        if pair.secondary == core.me && is_whole {
            fx.push(Effect::StepDown { op: pair.op, from, generation });
            return Some(Turn::Go(Role::Secondary(Secondary::stepped_down(pair.op, core.now))));
        }
        fx.push(Effect::StepOut);
        Some(core.discard(fx))
    }

    /// Pauses a guest without a lease, and resumes it when the log confirms that it still belongs to this node:
    /// restarting a network switch then costs a pause, not a reboot (safety rule 6).
    fn stands_still(&mut self, core: &mut VmCore, fx: &mut Effects) -> bool {
        match self.halt {
            None if self.resumed && core.is_fenced() && core.owned(self.generation).is_some_and(Seen::needs_lease) => {
                self.pairing.interrupt(fx);
                fx.push(Effect::Pause);
                self.halt = Some(Halt::Pausing);
                true
            }
            None => false,
            Some(Halt::Pausing) => true,
            Some(Halt::Paused) => {
                core.gate_is_closed();
                if core.has_asked(pairing::is_word_of_a_copy) {
                    // The log is deciding whether a secondary protects it, and under which generation it runs.
                    return true;
                }
                if core.leaving || self.again.is_some_and(|at| core.now < at) || !core.sure(fx) {
                    return true;
                }
                self.again = None;
                core.resume(fx, self.generation);
                (self.halt, self.resumed, self.answered, self.announce) = (None, false, false, true);
                false
            }
        }
    }
}
