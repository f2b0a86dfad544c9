//! The secondary of a VM in lockstep: holds a copy as of the last complete epoch, and takes over when the owner falls
//! silent.
//!
//! ```text
//!   Copying --protects--> Holding --silent--> Loading --> Waiting --> TakeOver proposed --won--> recorded here --> Running
//! ```
//! Once it suspects the owner it acknowledges no further epoch, so that the owner releases no output that this copy
//! lacks. A suspicion decides nothing: the log does, and a living owner may have committed first that it continues
//! alone.
//!
//! The owner keeps its copy until the guest runs here. If this copy is lost before that, the takeover was in vain, and the
//! idle role says so.
//!
//! A successor is copied to like a secondary that does not protect yet. When the log has a new pair, the copy stays, and the role goes on
//! with that pair or [becomes its owner](super::successor).

use alloc::{format, string::String};

use pollux_state::{VmCommand, id::OpId};

use crate::{
    Activity, Millis,
    core::VmCore,
    event::{Effect, Effects, Event},
    message::Refit,
    role::{Role, Running, Successor, Turn},
    view::Seen,
};

#[derive(Debug)]
pub(crate) struct Secondary {
    op: OpId,
    since: Millis,
    /// The copy came from an earlier pair or standby, and protects the VM although nobody may have connected, or made a standby.
    kept: bool,
    /// The time at which it first saw a move to this node.
    awaits: Option<Millis>,
    ready: bool,
    /// The owner has asked for another standby.
    refit: Option<Refit>,
    connected: bool,
    /// The owner is silent or hands the VM over: the reason, and the time of the last acknowledged epoch.
    suspicion: Option<(String, Millis)>,
    loading: bool,
    loaded: bool,
    record: Record,
    failed: Option<String>,
}

/// The durable record that the guest may act here: see [`Effect::CommitToTakeOver`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Record {
    Missing,
    Asked,
    Made,
    /// This host cannot write it, so the log has to.
    Impossible,
}

impl Secondary {
    pub(crate) fn new(op: OpId, since: Millis) -> Self {
        Self {
            op,
            since,
            kept: false,
            awaits: None,
            ready: false,
            refit: None,
            connected: false,
            suspicion: None,
            loading: false,
            loaded: false,
            record: Record::Missing,
            failed: None,
        }
    }

    /// The former owner, whose machine is being replaced by a standby.
    pub(super) fn stepped_down(op: OpId, since: Millis) -> Self {
        Self { kept: true, ..Self::new(op, since) }
    }

    pub(crate) fn activity(&self) -> Activity {
        match (&self.suspicion, self.connected || self.kept) {
            (Some(_), _) => Activity::TakingOver,
            (None, true) => Activity::Secondary,
            (None, false) => Activity::Preparing,
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "what does not concern a secondary is dropped")]
    pub(crate) fn take_in(&mut self, now: Millis, event: Event) {
        match event {
            Event::MachineReady => self.ready = true,
            Event::RefitWanted(refit) => self.refit = Some(refit),
            Event::SourceConnected => self.connected = true,
            Event::MachineFailed(why) => self.failed = Some(format!("the secondary could not make a standby: {why}")),
            Event::MachineEnded(why) => self.failed = Some(format!("the secondary's standby ended: {why}")),
            Event::LoadFailed(why) => {
                self.failed = Some(format!("the secondary could not load the device state: {why}"))
            }
            Event::Loaded => self.loaded = true,
            Event::CommittedToRun => self.record = Record::Made,
            Event::CommitToRunFailed(_) => self.record = Record::Impossible,
            // Not later than now, whatever the clock of the session says.
            Event::OwnerLost { why, last } => drop(self.suspicion.get_or_insert((why, last.min(now)))),
            _ => {}
        }
    }

    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        let me = core.me;
        let Some(seen) = core.view.vm.clone() else { return self.leave(core, fx, "the VM was deleted") };
        if let Some(op) = seen.succeeded_by(me) {
            if let Some(why) = self.failed.take() {
                core.spoiled = Some((op, why.clone()));
                return self.leave(core, fx, &why);
            }
            let from_epoch = self.loading.then_some(self.loaded);
            if self.loading {
                fx.push(Effect::Disconnect { reason: "the secondary has become the owner".into() });
            }
            return Turn::Go(Role::Successor(Successor::new(op, self.awaits.unwrap_or(core.now), from_epoch)));
        }
        if seen.owned_by(me) && self.loaded {
            // The takeover was won, and the VM may even be about to move on. No output of the old owner can leave its
            // host any more: see `Limits::pair_fence_ms`.
            let owner_waits = seen.taken.is_some_and(|taken| taken.op == self.op);
            if let Some(why) = self.failed.take_if(|_| owner_waits) {
                core.spoiled = Some((self.op, why.clone()));
                return self.leave(core, fx, &why);
            }
            if !core.sure(fx) {
                return Turn::Stay(Role::Secondary(self));
            }
            if owner_waits && self.record != Record::Made {
                match self.record {
                    Record::Missing => {
                        self.record = Record::Asked;
                        fx.push(Effect::CommitToTakeOver { op: self.op });
                    }
                    // The owner discards its copy then, a moment too early. It may be gone, too, and this is the last.
                    Record::Impossible => core.commit_to_lease(fx, &seen, seen.generation),
                    Record::Asked | Record::Made => {}
                }
                return Turn::Stay(Role::Secondary(self));
            }
            core.resume(fx, seen.generation);
            fx.push(Effect::Disconnect { reason: "the secondary has taken over".into() });
            // From here on no other copy can go on.
            let patience = core.now + 2 * core.limits.take_over_ms;
            return Turn::Go(Role::Running(Running::taken_over(seen.generation, patience)));
        }
        self.follow_pair(core, fx, &seen);
        let pair = seen.pair.as_ref().filter(|pair| pair.op == self.op && pair.secondary == me);
        let successor = seen.waiting_successor().filter(|successor| successor.to == me);
        self.awaits = successor.map(|_| self.awaits.unwrap_or(core.now));
        let succeeds = successor.is_some_and(|successor| successor.op == self.op);
        if pair.is_none() && !succeeds {
            return self.leave(core, fx, "the pair has ended");
        }
        self.watch_time(core);
        if let Some(why) = self.failed.take() {
            // The owner notices, and continues without this node.
            core.spoiled = Some((self.op, why.clone()));
            return self.leave(core, fx, &why);
        }
        if pair.is_none_or(|pair| !pair.protects) {
            if let Some((why, _)) = &self.suspicion {
                // The owner may have committed that this copy protects the VM, and have died since: then it is the last
                // copy. So it is kept until the log has decided.
                let reason = format!("the connection to the owner was lost: {why}");
                match succeeds {
                    true => core.call_off(fx, self.op, seen.generation, reason),
                    false => core.end_pair(fx, self.op, seen.generation, reason),
                }
            }
            return Turn::Stay(Role::Secondary(self));
        }
        let Some((why, since)) = self.suspicion.clone() else {
            // Not once the owner is suspected: the standby that is there fits the last epoch, and may be loaded already.
            if let Some(refit) = self.refit.take_if(|_| self.ready) {
                (self.ready, self.kept) = (false, true);
                fx.push(Effect::Refit(refit));
            }
            return Turn::Stay(Role::Secondary(self));
        };
        if !self.loading && self.ready {
            self.loading = true;
            fx.push(Effect::CloseCopy);
            fx.push(Effect::Load);
        }
        if self.loaded && core.now >= since + core.limits.pair_fence_ms {
            let (vm, op, expect, incarnation) = (core.vm, self.op, seen.generation, me.incarnation);
            core.ask(fx, VmCommand::TakeOver { vm, op, expect, incarnation, reason: why }.into());
        }
        Turn::Stay(Role::Secondary(self))
    }

    /// Goes on with the same copy if the log has a new pair with this node as its secondary. No other pair protects without a session
    /// of this role.
    fn follow_pair(&mut self, core: &VmCore, fx: &mut Effects, seen: &Seen) {
        let new = seen.protecting().filter(|pair| pair.secondary == core.me && pair.op != self.op);
        let (Some(pair), Some(from)) = (new, seen.phase.owner()) else { return };
        self.op = pair.op;
        // A standby that was loaded takes no more epochs. It takes over from the new owner, unless that ends the pair first.
        if !self.loading {
            (self.since, self.kept, self.connected, self.suspicion) = (core.now, true, false, None);
            self.refit = None;
            fx.push(Effect::AdmitPairOn { op: pair.op, from, generation: seen.generation });
        }
    }

    /// Gives up on a standby or an owner that has not come in time.
    fn watch_time(&mut self, core: &VmCore) {
        if self.owner_due(core).is_some_and(|due| core.now >= due) {
            // It has acknowledged nothing to this owner.
            self.suspicion = Some(("its new owner has not connected".into(), self.since));
        }
        if self.due(core).is_some_and(|due| core.now >= due) {
            let late = if self.ready { "the owner did not connect" } else { "the secondary's standby was not ready" };
            self.failed.get_or_insert_with(|| format!("{late} in time"));
        }
    }

    fn leave(self, core: &mut VmCore, fx: &mut Effects, why: &str) -> Turn {
        // The log may still accept a takeover that was proposed before.
        core.in_vain = Some(self.op);
        fx.push(Effect::Disconnect { reason: why.into() });
        core.discard(fx)
    }

    fn due(&self, core: &VmCore) -> Option<Millis> {
        // A copy that was kept may be the last one. Its standby comes, or fails by itself.
        (!(self.kept || (self.ready && self.connected))).then_some(self.since + core.limits.connect_ms)
    }

    /// The time by which the owner of a new pair has to connect.
    fn owner_due(&self, core: &VmCore) -> Option<Millis> {
        (self.kept && !self.connected && self.suspicion.is_none()).then_some(self.since + core.limits.pair_on_ms)
    }

    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        let fence = self.suspicion.as_ref().map(|(_, since)| since + core.limits.pair_fence_ms);
        let all = [fence, self.owner_due(core), self.due(core).filter(|_| self.failed.is_none())];
        all.into_iter().flatten().filter(|at| core.now < *at).min()
    }
}
