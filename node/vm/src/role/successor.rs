//! A successor that the log has made the owner, until its guest runs (safety rule 25).
//!
//! ```text
//!   Beginning --> Pairing: output is held, writes are tracked --> Loading --> the log confirms --> Running, in lockstep
//! ```
//! Its secondary has the same guest. So whatever fails here, this copy is given up, and the secondary takes over.

use alloc::{format, string::String};

use pollux_state::{id::OpId, operation::MoveReport};

use crate::{
    Millis,
    core::VmCore,
    event::{Effect, Effects, Event},
    role::{Role, Running, Turn, pairing::Pairing},
    view::Seen,
};

#[derive(Debug)]
pub(crate) struct Successor {
    /// The move.
    op: OpId,
    /// The time at which this node first knew of it.
    began: Millis,
    /// Its measurements, and the time at which they arrived.
    received: Option<(MoveReport, Millis)>,
    stage: Stage,
    /// The pair for which a session was begun.
    pair: Option<OpId>,
    /// That session holds the guest's output and tracks its writes.
    holds: bool,
    /// The reason why the secondary cannot be kept.
    lost: Option<String>,
    failed: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Beginning,
    Pairing,
    Loading,
    Loaded,
}

impl Successor {
    /// `from_epoch`: it has begun to load its last epoch, to take over; `true` if that is done.
    pub(super) fn new(op: OpId, began: Millis, from_epoch: Option<bool>) -> Self {
        let stage = match from_epoch {
            None => Stage::Beginning,
            Some(false) => Stage::Loading,
            Some(true) => Stage::Loaded,
        };
        // Nobody has tracked what that wrote to the memory.
        let lost = from_epoch.map(|_| "its new owner had taken the old one for lost".into());
        Self { op, began, received: None, stage, pair: None, holds: false, lost, failed: None }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "what does not concern a successor is dropped")]
    pub(crate) fn take_in(&mut self, event: Event) {
        match event {
            Event::AllReceived { report, at } => self.received = Some((report, at)),
            // After a loss the end of the pair is proposed, and the guest waits for that.
            Event::PairCopied => self.holds |= self.lost.is_none(),
            Event::SessionLost(why) | Event::PeerRefused(why) => self.lost = Some(why),
            Event::Loaded => self.stage = Stage::Loaded,
            Event::LoadFailed(why) => self.failed = Some(format!("the target could not load the device state: {why}")),
            Event::MachineEnded(why) => self.failed = Some(format!("the target's standby ended: {why}")),
            _ => {}
        }
    }

    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        let seen = core.view.vm.clone().filter(|seen| seen.succeeded_by(core.me) == Some(self.op));
        let Some(seen) = seen else { return core.discard(fx) };
        if let Some(why) = self.failed {
            core.spoiled = Some((self.op, why.clone()));
            fx.push(Effect::HandOff { reason: why });
            return core.discard(fx);
        }
        if self.stage == Stage::Beginning {
            fx.push(Effect::StepUp);
            self.stage = Stage::Pairing;
            if let Some(pair) = seen.protecting() {
                self.pair = Some(pair.op);
                fx.push(Effect::PairOn { op: pair.op, to: pair.secondary, generation: seen.generation });
            }
        }
        if self.stage == Stage::Pairing && (self.pair.is_none() || self.holds || self.lost.is_some()) {
            self.stage = Stage::Loading;
            fx.push(Effect::Load);
        }
        // Its output may leave without a secondary only when the log has said so (safety rule 10).
        if let (Some(pair), Some(why), false) = (seen.protecting(), &self.lost, self.holds) {
            core.end_pair(fx, pair.op, seen.generation, why.clone());
            return Turn::Stay(Role::Successor(self));
        }
        if !core.sure(fx) || self.stage != Stage::Loaded {
            return Turn::Stay(Role::Successor(self));
        }
        self.run(core, fx, &seen)
    }

    fn run(self, core: &mut VmCore, fx: &mut Effects, seen: &Seen) -> Turn {
        core.resume(fx, seen.generation);
        let (report, received) = self.received.unwrap_or((MoveReport::default(), core.now));
        let as_of_epoch = self.pair.is_none() && self.lost.is_some();
        let pairing = self.pair.map_or_else(Pairing::default, |op| Pairing::taken_on(op, self.lost));
        let running = Running::arrived(seen.generation, self.op, report, received.min(core.now), self.began);
        Turn::Go(Role::Running(running.in_lockstep(pairing, core.now + 2 * core.limits.take_over_ms, as_of_epoch)))
    }
}
