//! The owner's part in lockstep, beside a running guest: the state of its secondary, according to the log and the
//! session.

use alloc::string::String;

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId},
    vm::{Desired, Protection},
};

use crate::{
    Activity, Millis,
    core::VmCore,
    event::{Effect, Effects, Event},
    role::succession::Succession,
    view::Seen,
};

/// The owner's sessions with secondaries.
#[derive(Debug, Default)]
pub(crate) struct Pairing {
    session: Option<Session>,
    /// Only with a session.
    succession: Option<Succession>,
    /// Sessions that have ended and whose output has not left yet.
    parting: u32,
}

/// One session with a secondary, from the entry that begins the pair to the one that ends it.
#[derive(Debug)]
struct Session {
    op: OpId,
    /// The secondary has a complete epoch, and later output is held.
    copied: bool,
    /// The log says that the secondary protects the guest, and the session knows it.
    protects: bool,
    lost: Option<String>,
}

/// True for the proposal that records that the secondary has a complete copy.
pub(crate) fn is_word_of_a_copy(command: &Command) -> bool {
    matches!(command, Command::Vm(VmCommand::Paired { .. }))
}

impl Pairing {
    /// Of a successor that has become the owner: its output is held for the secondary of the pair `op`, which is `lost` for this
    /// reason, if so.
    pub(super) fn taken_on(op: OpId, lost: Option<String>) -> Self {
        Self { session: Some(Session { op, copied: true, protects: false, lost }), ..Self::default() }
    }

    /// True if the guest stands, and the log may have given it a new pair.
    pub(super) fn may_be_regrouped(&self) -> bool {
        self.succession.as_ref().is_some_and(Succession::is_proposed)
    }

    /// The activity of an owner whose guest stands for its move, or has lost its secondary.
    pub(super) fn activity(&self) -> Option<Activity> {
        let is_held = self.session.as_ref().is_some_and(|session| session.protects && session.lost.is_some());
        self.succession.as_ref().and_then(Succession::activity).or(is_held.then_some(Activity::OutputHeld))
    }

    pub(crate) fn take_in(&mut self, event: &Event) {
        if let Some(succession) = &mut self.succession {
            succession.take_in(event);
        }
        match (event, &mut self.session) {
            (Event::Parted, _) => self.parting = self.parting.saturating_sub(1),
            (Event::PairCopied, Some(session)) => session.copied = true,
            (Event::SessionLost(why) | Event::PeerRefused(why), Some(session)) => session.lost = Some(why.clone()),
            _ => {}
        }
    }

    /// True if there is no secondary and no output waits for one.
    pub(crate) fn is_alone(&self) -> bool {
        self.session.is_none() && self.parting == 0
    }

    /// True until the secondary protects the guest.
    pub(super) fn is_copying(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.protects)
    }

    /// The guest is about to be paused for another reason: an unfinished copy is abandoned, and begun again afterwards.
    pub(super) fn interrupt(&mut self, fx: &mut Effects) {
        if let Some(session) = &mut self.session {
            let why = "its owner had no lease for a while";
            session.lost.get_or_insert_with(|| why.into());
            fx.push(Effect::Disconnect { reason: why.into() });
        }
    }

    /// Ends the session. The entry is committed before any output is released (safety rule 10).
    fn part(&mut self, fx: &mut Effects, generation: Generation) {
        self.succession = None;
        if self.session.take().is_some() {
            self.parting += 1;
            fx.push(Effect::GoAlone { generation });
        }
    }

    /// Brings the session in line with the log, and proposes the next step of the pair.
    pub(crate) fn follow(&mut self, core: &mut VmCore, fx: &mut Effects, seen: &Seen, generation: Generation) {
        let Some(pair) = &seen.pair else { return self.part(fx, generation) };
        let op = pair.op;
        if core.keeping && !pair.protects {
            return core.end_pair(fx, op, generation, "the daemon of its node is being restarted");
        }
        if self.session.as_ref().is_none_or(|mine| mine.op != op) {
            if pair.protects && self.may_be_regrouped() {
                fx.push(Effect::PairOn { op, to: pair.secondary, generation });
                self.succession = None;
                self.session = Some(Session { op, copied: false, protects: false, lost: None });
                return;
            }
            if pair.protects {
                return core.end_pair(fx, op, generation, "the connection to the secondary is gone");
            }
            // A previous pair may have ended before this node heard of either.
            self.part(fx, generation);
            fx.push(Effect::Pair { op, to: pair.secondary, generation });
            self.session = Some(Session { op, copied: false, protects: false, lost: None });
            return;
        }
        let Some(mine) = &mut self.session else { return };
        if pair.protects && mine.copied && !mine.protects {
            mine.protects = true;
            fx.push(Effect::Protected { generation });
        }
        let unwanted =
            seen.protection != Protection::Lockstep || matches!(seen.desired, Desired::Stopped { force: true });
        let end = mine.lost.clone().or_else(|| unwanted.then(|| "a user wants it so".into()));
        let end = end.or_else(|| (seen.unwanted_pair == Some(op)).then(|| "its second node has to go".into()));
        let end = end.or_else(|| seen.departs.then(|| "it is about to move".into()));
        let (copied, protects) = (mine.copied, mine.protects);
        let successor = seen.waiting_successor();
        if self.succession.take_if(|mine| successor.is_none_or(|it| it.op != mine.op())).is_some() {
            fx.push(Effect::CallOff);
        }
        if let Some(reason) = end {
            core.end_pair(fx, op, generation, reason);
        } else if copied && !pair.protects {
            core.ask(fx, VmCommand::Paired { vm: core.vm, op, expect: generation }.into());
        } else if let Some(successor) = successor.filter(|_| protects) {
            let begin = || Succession::begin(fx, seen, successor, pair.secondary);
            self.succession.get_or_insert_with(begin).follow(core, fx, pair.secondary, generation);
        }
    }
}

/// The time until which a secondary may report that it continues with the guest. Without a leader it cannot report
/// anything.
pub(super) fn waits_for_secondary(core: &VmCore, handed_off: Millis) -> Millis {
    handed_off.max(core.led_since) + core.limits.take_over_ms
}
