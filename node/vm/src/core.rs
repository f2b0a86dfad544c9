//! The core: its state, the handling of events, and the invariants after every step.

use alloc::{string::String, vec, vec::Vec};
use core::mem;

use pollux_state::{
    Command, Outcome, VmCommand,
    detector::DOWN_AFTER_MS,
    id::{Generation, OpId, Owner, VmId},
    limits::{LOST_AFTER_MS, PAIR_FENCE_MS},
    text::plain,
    vm::{Desired, Phase, StopCause, Taken},
};

use crate::{
    Activity, Millis,
    event::{Effect, Effects, Event, Ticket},
    role::{Discarding, Idle, Role, Turn},
    view::{Seen, View},
};

/// Minimum time between a refused proposal and the next one, in milliseconds; the view must have caught up, too. Every
/// proposal is an entry in everybody's log.
const REFUSED_PAUSE_MS: u64 = 500;
/// Maximum number of role changes for one event; more would be a defect.
const TURNS_MAX: usize = 8;

/// Time limits for waiting on others. They only decide when others count as lost; none of them lets a guest run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// For the target to be ready, and for the source to connect, in milliseconds.
    pub connect_ms: u64,
    /// Time for which an answer of the log counts as current, in milliseconds, from the question. Longer than one
    /// attempt at a read may take (1 s), and shorter than the time after which this node could be declared lost.
    pub sure_ms: u64,
    /// Time from handing over until the source proposes to abort, in milliseconds.
    pub decide_ms: u64,
    /// Delay after the first failed start, in milliseconds; doubled after each further one.
    pub restart_ms: u64,
    /// Maximum of that delay, in milliseconds.
    pub restart_ms_max: u64,
    /// Time after its last acknowledged epoch before which a secondary proposes no takeover, in milliseconds: until
    /// then the owner's kernel may let frames pass (safety rule 11).
    pub pair_fence_ms: u64,
    /// Time for the owner of a new pair to connect to its secondary, in milliseconds; after that the secondary takes over.
    pub pair_on_ms: u64,
    /// Time for which a guest left by the previous incarnation waits for its resources, such as its disks, in
    /// milliseconds; after that it is started anew.
    pub left_ms: u64,
    /// Time for a secondary to take over a guest that is lost here, in milliseconds, before it is started anew.
    pub take_over_ms: u64,
    /// Maximum time for which a VM lets others of higher priority start before it, in milliseconds.
    pub give_way_ms: u64,
    /// Time for which a guest must have run freely before its watchdog's word counts, in milliseconds: longer than the period of most watchdogs.
    pub free_ms: u64,
}

impl Limits {
    /// The limits for real hosts.
    pub const USUAL: Self = Self {
        connect_ms: 60_000,
        sure_ms: 1_100,
        decide_ms: 5_000,
        restart_ms: 1_000,
        restart_ms_max: 60_000,
        pair_fence_ms: 2 * PAIR_FENCE_MS,
        pair_on_ms: 1_000,
        left_ms: 600_000,
        take_over_ms: 10_000,
        give_way_ms: 10_000,
        free_ms: 60_000,
    };
}

// A secondary says that its copy is lost only when the owner's kernel has long shut the guest off.
const _: () = assert!(Limits::USUAL.pair_fence_ms < Limits::USUAL.take_over_ms);
// No answer is trusted for so long that its node could be declared lost meanwhile.
const _: () = assert!(Limits::USUAL.sure_ms < DOWN_AFTER_MS && DOWN_AFTER_MS < LOST_AFTER_MS);

impl Default for Limits {
    fn default() -> Self {
        Self::USUAL
    }
}

/// State that an earlier incarnation of the daemon certainly left behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Remains {
    /// The move to this node whose standby never ran.
    pub untouched: Option<OpId>,
    /// The generation at which it left the guest paused: see [`Effect::Keep`].
    pub guest: Option<Generation>,
    /// The takeover by this node after which the guest never ran here: see [`Effect::CommitToTakeOver`].
    pub in_vain: Option<OpId>,
}

/// The progress of leaving a guest to the next incarnation of its daemon.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Leave {
    /// Not requested, or there is no guest.
    #[default]
    No,
    /// In progress.
    Wanted,
    /// The next incarnation will find everything that it needs.
    Done,
    /// Impossible; the guest runs for as long as this daemon does.
    Refused,
}

/// A proposal without an answer: its outcome is unknown (safety rule 2).
#[derive(Debug, Clone, PartialEq, Eq)]
struct Ask {
    ticket: Ticket,
    command: Command,
    since: Millis,
}

/// An answer of the log, which holds for the time of the question, `since`, or later.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Sure {
    generation: Generation,
    phase: Phase,
    since: Millis,
    /// The ticket of the question.
    ticket: Ticket,
}

/// One node's part in one VM. Made when the VM first concerns the node, dropped when nothing of it is left there.
#[derive(Debug)]
pub struct VmCore {
    pub(crate) me: Owner,
    pub(crate) vm: VmId,
    pub(crate) limits: Limits,
    pub(crate) now: Millis,
    pub(crate) view: View,
    pub(crate) role: Role,
    /// The generation for which the gate is open, according to the effects so far.
    gate: Option<Generation>,
    /// True if the kernel's fence has expired while the gate was open.
    fenced: bool,
    asks: Vec<Ask>,
    last_ticket: Ticket,
    /// No proposal before this time, because one was refused.
    hold_until: Millis,
    /// The read in progress that will confirm the view.
    confirm: Option<Ticket>,
    /// Proof that the view is current, from a read or another answer of the log (safety rule 3). It expires: after the
    /// process was suspended, or if the answer was repeated, it may refer to a time long ago.
    sure: Option<Sure>,
    /// Duration of the last read, which estimates that of a commit, in milliseconds.
    pub(crate) quorum_ms: u32,
    /// Throttling of the guest in percent, according to the effects so far.
    throttle: u8,
    /// A move whose target on this node failed before its guest could act, with the reason.
    pub(crate) spoiled: Option<(OpId, String)>,
    /// The move to this node whose guest an earlier incarnation certainly never resumed.
    pub(crate) untouched: Option<OpId>,
    /// The time at which a leader was last lost or found. Before that, others may have had nobody to send their
    /// proposals to.
    pub(crate) led_since: Millis,
    /// The takeover by this node after which the guest certainly never ran here.
    pub(crate) in_vain: Option<OpId>,
    /// The generation at which the guest was left paused here: by the previous incarnation, or by this one after a
    /// takeover in vain.
    pub(crate) left: Option<Generation>,
    /// True while this daemon ends and leaves its guests to the next incarnation.
    pub(crate) keeping: bool,
    /// True if its guest could not be left.
    pub(crate) not_left: bool,
    /// Number of attempts to continue with the guest that the previous incarnation left.
    pub(crate) take_ups: u32,
    /// True if the guest hangs, until its machine is gone.
    pub(crate) hung: bool,
    /// The last time at which this guest was held up: slowed down, halted, or without its disks.
    held_up: Option<Millis>,
    /// True if this daemon ends once its guests have.
    pub(crate) closing: bool,
    /// True if this daemon is about to end.
    pub(crate) leaving: bool,
    /// True if no secondary has taken the guest over since then.
    pub(crate) stranded: bool,
}

impl VmCore {
    /// A core for `vm` in the incarnation `me`, with the state that earlier ones left behind.
    #[must_use]
    pub fn new(me: Owner, vm: VmId, limits: Limits, remains: Remains) -> Self {
        let Remains { untouched, guest, in_vain } = remains;
        Self {
            me,
            vm,
            limits,
            now: 0,
            view: View::NOTHING,
            role: Role::Idle(Idle::new(0)),
            gate: None,
            fenced: false,
            asks: vec![],
            last_ticket: Ticket(0),
            hold_until: 0,
            confirm: None,
            sure: None,
            quorum_ms: 0,
            throttle: 0,
            spoiled: None,
            untouched,
            led_since: 0,
            in_vain,
            left: guest,
            keeping: false,
            not_left: false,
            take_ups: 0,
            hung: false,
            held_up: None,
            closing: false,
            leaving: false,
            stranded: false,
        }
    }

    /// Handles one event and returns the resulting actions.
    ///
    /// # Panics
    /// If a safety rule is about to be broken: that is a defect, and stopping is safe while continuing is not.
    #[must_use]
    pub fn on(&mut self, now: Millis, event: Event) -> Effects {
        let mut fx = Effects::new();
        self.now = self.now.max(now);
        if self.holds_up() {
            self.held_up = Some(self.now);
        }
        self.take_in(event);
        self.settle(&mut fx);
        self.tell_of_hang(&mut fx);
        self.check();
        fx
    }

    /// The time at which [`Event::Tick`] is due, if no event comes earlier.
    #[must_use]
    pub fn deadline(&self) -> Option<Millis> {
        let role = self.role.deadline(self);
        // A refused proposal is repeated only after a delay, and nothing else would wake the core then.
        let hold = (self.hold_until > self.now).then_some(self.hold_until);
        [role, hold].into_iter().flatten().filter(|at| *at > self.now).min()
    }

    /// True if nothing of the VM is on this node and nothing is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.role, Role::Idle(_)) && self.asks.is_empty()
    }

    /// True if the log has to decide something before this incarnation may end: a move to this node whose guest has not
    /// been resumed, or a takeover in vain, which only this incarnation can confirm; or a guest here whose secondary is to
    /// continue with it, and does not run it yet.
    #[must_use]
    pub fn owes_an_answer(&self) -> bool {
        let in_vain = |seen: &Seen| {
            let took = seen.taken.filter(|taken| !taken.in_vain).map(|taken| taken.op);
            seen.owned_by(self.me) && took.is_some() && took == self.in_vain
        };
        let waits = self.is_taken() && self.leave() != Leave::Done;
        if self.is_protected() || waits || self.view.vm.as_ref().is_some_and(in_vain) {
            return true;
        }
        let phase = self.view.vm.as_ref().map(|seen| &seen.phase);
        let comes_here = matches!(phase, Some(Phase::Moving { to, .. } | Phase::Arriving { to, .. }) if *to == self.me);
        comes_here && matches!(self.role, Role::Sink(_) | Role::Discarding(_) | Role::Idle(_))
    }

    /// True if the guest runs here and a secondary has everything up to its last output. The secondary's
    /// acknowledgements then release its frames, not the log.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        let protects = |seen: &Seen| seen.owned_by(self.me) && seen.pair.as_ref().is_some_and(|pair| pair.protects);
        matches!(self.role, Role::Running(_)) && self.view.vm.as_ref().is_some_and(protects)
    }

    /// True if the guest is here, paused, and its secondary has taken it over and may not run it yet.
    fn is_taken(&self) -> bool {
        let taken = |seen: &Seen| seen.taken.is_some_and(|taken| taken.from == self.me) && !seen.owned_by(self.me);
        matches!(self.role, Role::Keeping(_)) && self.view.vm.as_ref().is_some_and(taken)
    }

    /// True if the guest runs here and may be started elsewhere once the leader has not answered for a while (safety
    /// rule 6).
    #[must_use]
    pub fn needs_lease(&self) -> bool {
        // A `Leased` in flight may count for a protection that this node has not seen yet.
        let said = self.has_asked(|command| matches!(command, Command::Vm(VmCommand::Leased { .. })));
        let needs = |seen: &Seen| seen.owned_by(self.me) && (said || seen.needs_lease());
        let runs = matches!(self.role, Role::Running(_) | Role::Source(_) | Role::Keeping(_));
        runs && self.view.vm.as_ref().is_some_and(needs)
    }

    /// The progress of leaving its guest to the next incarnation of this daemon.
    #[must_use]
    pub fn leave(&self) -> Leave {
        let own = self.is_taken() || self.view.vm.as_ref().is_some_and(|seen| seen.owned_by(self.me));
        match &self.role {
            Role::Keeping(keeping) if keeping.is_done() => Leave::Done,
            Role::Idle(_) | Role::Sink(_) | Role::Secondary(_) | Role::Successor(_) => Leave::No,
            Role::Starting(_)
            | Role::Running(_)
            | Role::Source(_)
            | Role::Keeping(_)
            | Role::Releasing(_)
            | Role::Discarding(_) => match own && !self.is_protected() {
                _ if self.not_left => Leave::Refused,
                true if self.keeping => Leave::Wanted,
                true | false => Leave::No,
            },
        }
    }

    /// Its current activity.
    #[must_use]
    pub fn doing(&self) -> Activity {
        self.role.activity()
    }

    /// The generation whose frames may leave this node now.
    #[must_use]
    pub fn gate(&self) -> Option<Generation> {
        self.gate
    }

    /// True if the kernel drops all frames until the log has answered again, although the gate is open.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.fenced
    }

    /// The question whose answer confirmed the view. It unlocks the kernel's fence.
    #[must_use]
    pub fn proof(&self) -> Option<Ticket> {
        self.sure.as_ref().map(|sure| sure.ticket)
    }

    /// The newest known state.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all the others are the role's")]
    fn take_in(&mut self, event: Event) {
        match event {
            Event::Decided(view) => {
                // An answer may have been ahead of the local copy of the log; the view never goes back.
                if view.index >= self.view.index {
                    self.learn(view);
                }
            }
            Event::Answered { ticket, index, outcome } => self.answered(ticket, index, &outcome),
            Event::Confirmed { ticket, began, took_ms } => {
                if self.confirm.take_if(|asked| *asked == ticket).is_some() {
                    self.quorum_ms = took_ms;
                    self.be_sure(began, ticket);
                    self.role.confirmed(took_ms);
                }
            }
            // A read that began before proves nothing about the time afterwards.
            Event::LeaderLost => {
                (self.sure, self.confirm) = (None, None);
                self.led_since = self.now;
            }
            Event::Keep => self.keeping = true,
            Event::Closing => self.closing = true,
            Event::Leaving => self.leaving = true,
            Event::Stranded => self.stranded = true,
            // Nor does an answer from before the process slept.
            Event::FenceExpired => {
                (self.sure, self.confirm) = (None, None);
                self.fenced = self.gate.is_some();
            }
            Event::Tick => {}
            Event::GuestStarved => self.held_up = Some(self.now),
            // A healthy guest may have had no time to drive its watchdog.
            Event::GuestHung => {
                let free = |at: Millis| self.now.saturating_sub(at) >= self.limits.free_ms;
                self.hung |= self.held_up.is_none_or(free);
            }
            other => {
                if other == Event::Gone {
                    (self.hung, self.held_up) = (false, None);
                }
                self.role.take_in(self.now, other);
            }
        }
    }

    fn learn(&mut self, view: View) {
        self.view = view;
        self.sure.take_if(|sure| !self.view.vm.as_ref().is_some_and(|seen| sure.is_of(seen)));
    }

    fn answered(&mut self, ticket: Ticket, index: u64, outcome: &Outcome) {
        let Some(at) = self.asks.iter().position(|ask| ask.ticket == ticket) else { return };
        let ask = self.asks.remove(at);
        match outcome {
            Outcome::Owned(generation) => {
                if index >= self.view.index
                    && let Some(seen) = &mut self.view.vm
                    && seen.decide(self.me, *generation, &ask.command)
                {
                    self.view.index = index;
                    // A restart elsewhere may have been on its way into the log, and only a new generation keeps that
                    // from following this entry (safety rule 7).
                    let is_new = ask.command.compares().is_some_and(|(_, expect)| expect != *generation);
                    if is_new || !self.needs_lease() {
                        // From the time of the first attempt: the answer to a repeated proposal describes the time at
                        // which that took effect.
                        self.be_sure(ask.since, ticket);
                    }
                }
            }
            Outcome::Refused(_) => self.hold_until = self.now + REFUSED_PAUSE_MS,
            Outcome::Done
            | Outcome::Joined(_)
            | Outcome::Incarnation(_)
            | Outcome::Created(_)
            | Outcome::Accepted(_)
            | Outcome::PoolAdded(_)
            | Outcome::VolumeCreated(_)
            | Outcome::ReplicaAdded(_)
            | Outcome::Set(_) => {}
        }
    }

    /// Changes roles according to the view until none is left to change.
    fn settle(&mut self, fx: &mut Effects) {
        // First, because a pointless proposal would block its successor.
        self.withdraw_moot(fx);
        for _ in 0..TURNS_MAX {
            let role = mem::replace(&mut self.role, Role::Discarding(Discarding));
            match role.step(self, fx) {
                Turn::Stay(role) => {
                    self.role = role;
                    // However a move ended, the guest gets its full speed back.
                    if !matches!(self.role, Role::Source(_)) {
                        self.throttle(fx, 0);
                    }
                    return self.unlock(fx);
                }
                Turn::Go(role) => self.role = role,
            }
        }
        panic!("{} changes its role for ever: {:?} with {:?}", self.vm, self.role, self.view);
    }

    /// True while the guest runs here with less than its full speed, or does not run although it may.
    fn holds_up(&self) -> bool {
        self.throttle > 0 || matches!(&self.role, Role::Running(running) if running.is_held_up())
    }

    /// Has the log restart a guest that hangs. Everything else follows from that, as if a user had forced a restart: a
    /// move is aborted, and a secondary does not continue with a guest that hangs there, too.
    fn tell_of_hang(&mut self, fx: &mut Effects) {
        let runs = matches!(self.role, Role::Running(_) | Role::Source(_));
        let lasts = |seen: &&Seen| seen.owned_by(self.me) && seen.desired != (Desired::Stopped { force: true });
        let Some(seen) = self.view.vm.as_ref().filter(lasts).filter(|_| self.hung && runs) else { return };
        let (vm, expect, incarnation) = (self.vm, seen.generation, self.me.incarnation);
        self.ask(fx, VmCommand::Hung { vm, expect, incarnation }.into());
    }

    /// Withdraws proposals that compare an old generation, or belong to a finished move, takeover or succession: they can only be
    /// refused.
    fn withdraw_moot(&mut self, fx: &mut Effects) {
        let seen = self.view.vm.as_ref();
        let current = seen.map(|seen| seen.generation);
        let moving = seen.and_then(|seen| seen.phase.moving()).map(|(op, _, _)| op);
        let taken = seen.and_then(|seen| seen.taken).filter(|taken| !taken.in_vain).map(|taken| taken.op);
        let succession = seen.and_then(|seen| seen.successor).map(|successor| successor.op);
        self.asks.retain(|ask| {
            let moot = ask.command.compares().is_some_and(|(_, expect)| Some(expect) != current)
                || ask.command.move_of().is_some_and(|op| ![moving, taken, succession].contains(&Some(op)));
            if moot {
                fx.push(Effect::Withdraw { ticket: ask.ticket });
            }
            !moot
        });
    }

    /// The invariants after every step, checked in release builds, too.
    fn check(&self) {
        assert!(
            self.throttle == 0 || matches!(self.role, Role::Source(_)),
            "{} is slowed down by {} % and does not move",
            self.vm,
            self.throttle
        );
        if let Some(generation) = self.gate {
            let seen = self.view.vm.as_ref();
            assert!(
                seen.is_some_and(|seen| seen.owned_by(self.me) && seen.generation == generation),
                "the gate of {} is open for {generation} on {}, but the log says {seen:?} (rule 1)",
                self.vm,
                self.me,
            );
        }
    }

    /// Records that the view is confirmed, by the answer to `ticket`, asked at `since`.
    fn be_sure(&mut self, since: Millis, ticket: Ticket) {
        let sure = |seen: &Seen| Sure { generation: seen.generation, phase: seen.phase.clone(), since, ticket };
        self.sure = self.view.vm.as_ref().map(sure);
    }

    /// Unlocks a guest that the kernel shut off while this process slept, once the log has confirmed that it may run.
    fn unlock(&mut self, fx: &mut Effects) {
        self.fenced &= self.gate.is_some();
        if self.fenced && self.sure(fx) {
            self.fenced = false;
            fx.push(Effect::Unlock);
        }
    }

    fn is_sure(&self) -> bool {
        let (Some(sure), Some(seen)) = (&self.sure, &self.view.vm) else { return false };
        sure.is_of(seen) && self.now.saturating_sub(sure.since) <= self.limits.sure_ms
    }

    // The methods that roles use.

    /// Proposes `command`, unless the same proposal is open already or one was refused recently.
    pub(crate) fn ask(&mut self, fx: &mut Effects, command: Command) {
        let command = bounded(command);
        let open = |ask: &Ask| ask.command.is_like(&command) && ask.command.move_of() == command.move_of();
        if self.now < self.hold_until || self.asks.iter().any(open) {
            return;
        }
        let ticket = self.ticket();
        self.asks.push(Ask { ticket, command: command.clone(), since: self.now });
        fx.push(Effect::Propose { ticket, command });
    }

    /// Tells the log that this node runs the VM under a lease only, if the log does not know (safety rule 6).
    pub(crate) fn commit_to_lease(&mut self, fx: &mut Effects, seen: &Seen, generation: Generation) {
        if seen.lacks_lease() {
            let (vm, expect, incarnation) = (self.vm, generation, self.me.incarnation);
            self.ask(fx, VmCommand::Leased { vm, expect, incarnation }.into());
        }
    }

    /// Proposes to end the pair `op`.
    pub(crate) fn end_pair(&mut self, fx: &mut Effects, op: OpId, expect: Generation, reason: impl Into<String>) {
        let (vm, reason) = (self.vm, reason.into());
        self.ask(fx, VmCommand::EndPair { vm, op, expect, reason }.into());
    }

    /// Proposes to end the succession `op`.
    pub(crate) fn call_off(&mut self, fx: &mut Effects, op: OpId, expect: Generation, reason: impl Into<String>) {
        let (vm, reason) = (self.vm, reason.into());
        self.ask(fx, VmCommand::CallOff { vm, op, expect, reason }.into());
    }

    /// The reason why this node's part in `op`, a move or a pair, failed before its guest could act; `None`: it did not.
    pub(crate) fn why_spoiled(&self, op: OpId) -> Option<String> {
        self.spoiled.as_ref().filter(|(spoiled, _)| *spoiled == op).map(|(_, reason)| reason.clone())
    }

    /// True if a proposal of this kind is waiting for its answer.
    pub(crate) fn has_asked(&self, is_one: impl Fn(&Command) -> bool) -> bool {
        self.asks.iter().any(|ask| is_one(&ask.command))
    }

    /// Stops repeating proposals of this kind.
    pub(crate) fn unask(&mut self, fx: &mut Effects, given_up: impl Fn(&Command) -> bool) {
        for ask in self.asks.extract_if(.., |ask| given_up(&ask.command)) {
            fx.push(Effect::Withdraw { ticket: ask.ticket });
        }
    }

    /// True if the view is certainly current. Otherwise begins a read that confirms it.
    pub(crate) fn sure(&mut self, fx: &mut Effects) -> bool {
        if !self.is_sure() {
            self.read(fx);
        }
        self.is_sure()
    }

    /// Begins a read, unless one is in progress.
    pub(crate) fn read(&mut self, fx: &mut Effects) {
        if self.confirm.is_none() {
            let ticket = self.ticket();
            self.confirm = Some(ticket);
            fx.push(Effect::Confirm { ticket });
        }
    }

    /// Lets the guest act. The only place that opens the gate.
    pub(crate) fn resume(&mut self, fx: &mut Effects, generation: Generation) {
        assert!(self.is_sure(), "resuming {} on a stale view (rule 3)", self.vm);
        (self.gate, self.fenced) = (Some(generation), false);
        fx.push(Effect::Resume { generation });
    }

    /// The right to run the guest continues under a new generation while it runs: only its pair has changed.
    pub(crate) fn advance(&mut self, generation: Generation) {
        if let Some(gate) = &mut self.gate {
            *gate = generation;
        }
    }

    /// Slows the guest down, or gives back its full speed.
    pub(crate) fn throttle(&mut self, fx: &mut Effects, percent: u8) {
        if self.throttle != percent {
            self.throttle = percent;
            fx.push(Effect::Throttle { percent });
        }
    }

    /// Call this after [`Effect::Pause`] is done.
    pub(crate) fn gate_is_closed(&mut self) {
        self.gate = None;
    }

    /// Isolates the guest from its network at once.
    pub(crate) fn close_gate(&mut self, fx: &mut Effects) {
        if self.gate.take().is_some() {
            fx.push(Effect::CloseGate);
        }
    }

    /// Ends the machine, whatever its state.
    pub(crate) fn discard(&mut self, fx: &mut Effects) -> Turn {
        self.close_gate(fx);
        fx.push(Effect::Discard);
        Turn::Go(Role::Discarding(Discarding))
    }

    /// True if nothing new may begin here.
    pub(crate) fn is_ending(&self) -> bool {
        self.closing || self.leaving || self.keeping
    }

    /// True if this incarnation's right to run the VM directly follows the one under which the guest was left here.
    pub(crate) fn goes_on(&self, seen: &Seen) -> bool {
        self.left.is_some_and(|left| seen.follows(left))
    }

    /// The cause to record for a guest that has powered itself off.
    pub(crate) fn why_off(&self, seen: &Seen) -> StopCause {
        match seen.desired {
            Desired::Stopped { .. } => StopCause::Operator,
            // It was told to, and is wanted again afterwards.
            Desired::Running if self.closing => StopCause::DaemonEnded,
            Desired::Running => StopCause::GuestPowerOff,
        }
    }

    /// The VM's record, if this daemon owns it at `generation`.
    pub(crate) fn owned(&self, generation: Generation) -> Option<&Seen> {
        self.view.vm.as_ref().filter(|seen| seen.owned_by(self.me) && seen.generation == generation)
    }

    fn ticket(&mut self) -> Ticket {
        self.last_ticket.0 += 1;
        self.last_ticket
    }
}

impl Sure {
    fn is_of(&self, seen: &Seen) -> bool {
        (self.generation, &self.phase) == (seen.generation, &seen.phase)
    }
}

impl Seen {
    /// Applies the decision that the answer to `command` of `me` implies, before the local copy of the log has it.
    /// `false`: the local copy is newer than that (a repeated proposal gets its old answer, however late) and takes
    /// precedence.
    fn decide(&mut self, me: Owner, generation: Generation, command: &Command) -> bool {
        let Command::Vm(entry) = command else { return false };
        if command.compares().is_none_or(|(_, expect)| expect != self.generation) {
            return false;
        }
        // Under a new generation there is no takeover, but for these two.
        let mut taken = None;
        let phase = match (entry, &self.phase) {
            (VmCommand::Claim { .. }, _) => {
                // It was granted, so the VM was wanted running and at home then, whatever this older copy of the log
                // says.
                (self.desired, self.home) = (Desired::Running, me.node);
                Phase::Running { owner: me }
            }
            (VmCommand::Continue { .. }, _) => {
                self.home = me.node;
                taken = self.taken.filter(|taken| taken.in_vain && taken.from.node == me.node);
                Phase::Running { owner: me }
            }
            (VmCommand::Release { cause, .. }, _) => Phase::Stopped { cause: cause.clone() },
            (VmCommand::Switchover { op: asked, .. }, Phase::Moving { op, from, to }) if op == asked => {
                // The source may have said so while the VM moved, after this older copy of the log. It binds this node.
                self.leased = true;
                Phase::Arriving { op: *op, from: *from, to: *to }
            }
            (VmCommand::Arrived { op: asked, .. }, Phase::Arriving { op, .. }) if op == asked => {
                self.home = me.node;
                Phase::Running { owner: me }
            }
            (VmCommand::Arrived { op, .. } | VmCommand::CallOff { op, .. }, Phase::Running { .. }) => {
                return self.successor.take_if(|successor| successor.op == *op).is_some();
            }
            (VmCommand::AbortMove { op: asked, .. }, Phase::Moving { op, from, .. })
            | (VmCommand::GiveBack { op: asked, .. }, Phase::Arriving { op, from, .. })
                if op == asked =>
            {
                Phase::Running { owner: *from }
            }
            (VmCommand::Paired { op, .. }, _) => {
                let Some(pair) = self.pair.as_mut().filter(|pair| pair.op == *op) else { return false };
                pair.protects = true;
                self.leased = false;
                self.generation = generation;
                return true;
            }
            (VmCommand::Leased { .. }, _) => {
                (self.leased, self.taken) = (true, None);
                return true;
            }
            (VmCommand::GiveBack { op, .. }, Phase::Running { .. }) => {
                let Some(taken) = self.taken.as_mut().filter(|taken| taken.op == *op) else { return false };
                taken.in_vain = true;
                return true;
            }
            (VmCommand::Hung { .. }, _) => {
                self.desired = Desired::Stopped { force: true };
                return true;
            }
            (VmCommand::EndPair { op, .. }, _) => {
                if self.pair.take_if(|pair| pair.op == *op).is_none() {
                    return false;
                }
                if self.waiting_successor().is_some() {
                    self.successor = None;
                }
                // The entry commits a new owner to a lease, whatever protection this older copy of the log knows.
                self.leased |= self.successor.is_some();
                self.generation = generation;
                return true;
            }
            (VmCommand::TakeOver { op, .. }, Phase::Running { owner }) => {
                // The entry commits this node to a lease, whatever protection this older copy of the log knows.
                (self.home, self.pair, self.leased) = (me.node, None, true);
                // An older cluster records none, which the next view says.
                taken = Some(Taken { op: *op, from: *owner, in_vain: false });
                Phase::Running { owner: me }
            }
            _ => return false,
        };
        if generation != self.generation {
            (self.pair, self.successor, self.taken) = (None, None, taken);
        }
        self.generation = generation;
        self.phase = phase;
        true
    }
}

/// Cuts reasons to the length that the log keeps: the last words of QEMU or a peer could otherwise make a proposal too
/// long to be accepted.
fn bounded(mut command: Command) -> Command {
    if let Command::Vm(VmCommand::AbortMove { reason, .. })
    | Command::Vm(VmCommand::GiveBack { reason, .. })
    | Command::Vm(VmCommand::CallOff { reason, .. })
    | Command::Vm(VmCommand::Release {
        cause: StopCause::QemuEnded(reason) | StopCause::StartFailed(reason),
        ..
    }) = &mut command
    {
        *reason = plain(reason);
    }
    command
}
