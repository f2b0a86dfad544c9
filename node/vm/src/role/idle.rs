//! Nothing of the VM is on this node. Begins new work, or clears up after an earlier incarnation of the daemon.

use alloc::string::String;
use core::mem;

use pollux_state::{
    Command, VmCommand,
    id::{Incarnation, OpId, Owner},
    vm::{Desired, Pair, Phase, StopCause, Successor, Taken},
};

use crate::{
    Millis,
    core::VmCore,
    event::{Effect, Effects},
    role::{Role, Secondary, Sink, Starting, Turn, pairing, sink::LEAVING},
    view::Seen,
};

/// The reason why an earlier incarnation of this daemon cannot continue a move.
const RESTARTED: &str = "the daemon of the target node was restarted";
/// The reason why the takeover of an earlier incarnation was in vain.
const NEVER_RAN: &str = "its daemon was restarted before the guest ran there";

#[derive(Debug)]
pub(crate) struct Idle {
    /// The time at which the role began; the delay after failed starts counts from here.
    since: Millis,
    /// The time at which it first saw that an earlier incarnation was moving the VM away, or that the other node of its
    /// pair has to go on with it.
    moving: Option<Millis>,
    /// The time at which it first let VMs of higher priority start before this one.
    gave_way: Option<Millis>,
    /// The time at which it first saw that this node had taken the VM over in vain.
    in_vain: Option<Millis>,
    /// The daemon of the owner's node for which it waits, as a secondary without a copy.
    awaited: Option<Incarnation>,
    /// The move that has made this node the owner, without a copy.
    succeeded: Option<OpId>,
}

impl Idle {
    pub(crate) fn new(since: Millis) -> Self {
        Self { since, moving: None, gave_way: None, in_vain: None, awaited: None, succeeded: None }
    }

    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        let Some(seen) = core.view.vm.clone() else { return Turn::Stay(Role::Idle(self)) };
        let me = core.me;
        if let Some(pair) = seen.pair.clone().filter(|pair| pair.secondary.node == me.node) {
            return self.beside(core, fx, &seen, &pair);
        }
        if let Some(successor) = seen.waiting_successor().filter(|successor| successor.to.node == me.node) {
            return self.become_successor(core, fx, &seen, successor);
        }
        if let Some(op) = seen.succeeded_by(me) {
            // Its copy was lost before the guest ran here. A guest that boots would end that of its secondary.
            if self.succeeded.replace(op) != Some(op) {
                self.moving = Some(core.now);
            }
            if seen.protecting().is_none() || core.now >= self.waits_for_secondary(core) {
                let why = core.why_spoiled(op).unwrap_or_else(|| "its copy was lost when it moved".into());
                release(core, fx, &seen, StopCause::QemuEnded(why));
            }
            return Turn::Stay(Role::Idle(self));
        }
        if let Some(taken) = seen.taken
            && self.awaits_takeover(core, fx, &seen, taken)
        {
            return Turn::Stay(Role::Idle(self));
        }
        match seen.phase {
            Phase::Stopped { .. } => {
                let wanted = seen.desired == Desired::Running && seen.home == me.node;
                let due = core.now >= self.not_before(core, &seen);
                if wanted && seen.ready && !core.closing && !core.keeping && due && !self.gives_way(core, &seen) {
                    claim(core, fx, &seen);
                }
            }
            Phase::Running { owner } | Phase::Moving { from: owner, .. } if owner == me => {
                // The next incarnation handles it, if this one is leaving its guests.
                let due = core.now >= self.since + backoff_ms(core, core.take_ups);
                if due && !core.keeping && core.sure(fx) {
                    let (generation, goes_on) = (seen.generation, core.goes_on(&seen));
                    fx.push(match goes_on {
                        true => Effect::TakeUp { generation },
                        false => Effect::Launch { standby: false, generation },
                    });
                    return Turn::Go(Role::Starting(Starting::new(generation, goes_on)));
                }
            }
            Phase::Running { owner } | Phase::Moving { from: owner, .. } if owner.node == me.node => {
                self.after_restart(core, fx, &seen);
            }
            Phase::Moving { op, from, to } if to == me => return self.become_target(core, fx, &seen, op, from),
            Phase::Moving { op, to, .. } if to.node == me.node => abort(core, fx, &seen, op, RESTARTED.into()),
            Phase::Arriving { op, to, .. } if to == me => {
                // The switchover was won, but the copy was lost before it ran: only a target that failed gets here.
                let reason = core.why_spoiled(op).expect("a target that let its guest act stays in its role");
                give_back(core, fx, &seen, op, reason);
            }
            Phase::Arriving { op, to, .. } if to.node == me.node => {
                if core.untouched == Some(op) {
                    give_back(core, fx, &seen, op, RESTARTED.into());
                } else {
                    // The earlier incarnation may have let the guest act: an older copy of it must not act again.
                    release(core, fx, &seen, StopCause::DaemonEnded);
                }
            }
            Phase::Running { .. } | Phase::Moving { .. } | Phase::Arriving { .. } => {}
        }
        Turn::Stay(Role::Idle(self))
    }

    /// An earlier incarnation of this daemon has the VM. Its guest was left here, goes on elsewhere, or died with it.
    fn after_restart(&mut self, core: &mut VmCore, fx: &mut Effects, seen: &Seen) {
        if core.keeping {
            // The next incarnation handles it.
            return;
        }
        if seen.leases && core.left == Some(seen.generation) {
            // No target can have anything of it: a guest is only left after its move has ended.
            return go_on(core, fx, seen);
        }
        let moves = matches!(seen.phase, Phase::Moving { .. });
        if moves && !self.waited_for_target(core, fx) {
            // The target may have everything by now and be about to report it; if not, it gives up by itself. Without a
            // leader it cannot report anything, so there must be one when the time is up.
            self.moving.get_or_insert(core.now);
            let own = |command: &Command| {
                matches!(command, Command::Vm(VmCommand::Claim { .. }) | Command::Vm(VmCommand::Release { .. }))
            };
            return core.unask(fx, own);
        }
        let protects = seen.pair.as_ref().is_some_and(|pair| pair.protects);
        if !moves && protects && core.now < self.waits_for_secondary(core) {
            // Its secondary continues with it, if that lives.
            self.moving.get_or_insert(core.now);
            return;
        }
        // The guest died with the earlier incarnation.
        if !seen.autostart || seen.desired != Desired::Running || seen.home != core.me.node || core.closing {
            release(core, fx, seen, StopCause::DaemonEnded);
        } else if !self.gives_way(core, seen) {
            claim(core, fx, seen);
        }
    }

    /// This node is to hold the lockstep copy of a VM that another one runs.
    fn beside(mut self, core: &mut VmCore, fx: &mut Effects, seen: &Seen, pair: &Pair) -> Turn {
        let Some(owner) = seen.phase.owner().filter(|_| !pair.protects) else {
            // The copy of an earlier incarnation, or of this one, is lost: the owner notices, and continues alone. If it
            // does not, the VM can only be started elsewhere, once the log knows that nobody takes it over. By then, nothing
            // that was acknowledged here can leave the owner's host any more.
            if mem::replace(&mut self.awaited, seen.owners_daemon) != seen.owners_daemon {
                // A new daemon there gets the whole time, to go on with a guest that was left to it.
                self.moving = None;
            }
            self.moving.get_or_insert(core.now);
            if seen.may_resign && core.now >= self.waits_for_owner(core) {
                core.end_pair(fx, pair.op, seen.generation, "the copy was lost, and its owner is silent");
            }
            return Turn::Stay(Role::Idle(self));
        };
        let restarted = (pair.secondary != core.me).then(|| "the daemon of the secondary was restarted".into());
        let reason = core.why_spoiled(pair.op).or(restarted).or(core.is_ending().then(|| LEAVING.into()));
        if let Some(reason) = reason {
            core.end_pair(fx, pair.op, seen.generation, reason);
            return Turn::Stay(Role::Idle(self));
        }
        fx.push(Effect::AdmitPair { op: pair.op, from: owner, generation: seen.generation });
        fx.push(Effect::Launch { standby: true, generation: seen.generation });
        Turn::Go(Role::Secondary(Secondary::new(pair.op, core.now)))
    }

    /// This node is to get a copy beside the secondary's, and then take a place in the pair.
    fn become_successor(self, core: &mut VmCore, fx: &mut Effects, seen: &Seen, successor: Successor) -> Turn {
        let (op, generation) = (successor.op, seen.generation);
        // The log ends the succession of an earlier incarnation by itself.
        let Some(from) = seen.phase.owner().filter(|_| successor.to == core.me) else {
            return Turn::Stay(Role::Idle(self));
        };
        if let Some(reason) = core.why_spoiled(op).or(core.is_ending().then(|| LEAVING.into())) {
            core.call_off(fx, op, generation, reason);
            return Turn::Stay(Role::Idle(self));
        }
        fx.push(Effect::AdmitPair { op, from, generation });
        fx.push(Effect::Launch { standby: true, generation });
        Turn::Go(Role::Secondary(Secondary::new(op, core.now)))
    }

    /// A takeover is not over yet. `false`: this node goes on as with any other VM.
    fn awaits_takeover(&mut self, core: &mut VmCore, fx: &mut Effects, seen: &Seen, taken: Taken) -> bool {
        let me = core.me;
        if seen.phase.owner().is_none_or(|owner| owner.node != me.node) {
            let left = core.left.is_some_and(|left| seen.left_at(left, me.node).is_some());
            if taken.in_vain && left && !core.is_ending() {
                go_on(core, fx, seen);
            }
            return true;
        }
        if taken.from.node == me.node {
            // It has come back.
            return false;
        }
        let why = core.why_spoiled(taken.op).unwrap_or_else(|| NEVER_RAN.into());
        if !taken.in_vain {
            if core.in_vain != Some(taken.op) {
                // The guest may have run here: the previous owner's older copy must not act again.
                return false;
            }
            give_back(core, fx, seen, taken.op, why);
            return true;
        }
        // The previous owner goes on with its copy, if it still has one.
        let since = *self.in_vain.get_or_insert(core.now);
        if core.now < pairing::waits_for_secondary(core, since) {
            return true;
        }
        if seen.owned_by(me) {
            // This entry excludes the previous owner. The guest starts anew after that.
            release(core, fx, seen, StopCause::StartFailed(why));
            return true;
        }
        false
    }

    /// True while VMs of higher priority start first, for a limited time: whatever keeps them must not keep this one.
    fn gives_way(&mut self, core: &VmCore, seen: &Seen) -> bool {
        seen.gives_way && core.now < *self.gave_way.get_or_insert(core.now) + core.limits.give_way_ms
    }

    /// The end of that time, if it has begun.
    fn way_is_clear(&self, core: &VmCore) -> Option<Millis> {
        self.gave_way.map(|since| since + core.limits.give_way_ms).filter(|at| core.now < *at)
    }

    fn waits_for_secondary(&self, core: &VmCore) -> Millis {
        pairing::waits_for_secondary(core, self.moving.unwrap_or(core.now))
    }

    /// The time until which the owner of a guest whose copy is lost here may say what becomes of it. Its daemon may be
    /// restarted, too, and leave the guest to its next incarnation, or wait for this node.
    fn waits_for_owner(&self, core: &VmCore) -> Millis {
        self.waits_for_secondary(core) + core.limits.take_over_ms
    }

    fn become_target(self, core: &mut VmCore, fx: &mut Effects, seen: &Seen, op: OpId, from: Owner) -> Turn {
        if let Some(reason) = core.why_spoiled(op).or(core.is_ending().then(|| LEAVING.into())) {
            abort(core, fx, seen, op, reason);
            return Turn::Stay(Role::Idle(self));
        }
        fx.push(Effect::Admit { op, from, generation: seen.generation });
        fx.push(Effect::Launch { standby: true, generation: seen.generation });
        Turn::Go(Role::Sink(Sink::new(op, from, seen.generation, core.now)))
    }

    /// The earliest time for the next start. Always from the newest record: a user's start ends the delay.
    fn not_before(&self, core: &VmCore, seen: &Seen) -> Millis {
        self.since + backoff_ms(core, seen.failed_starts)
    }

    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        let seen = core.view.vm.as_ref()?;
        let in_vain = self.in_vain.filter(|_| seen.taken.is_some());
        let returned = in_vain.map(|since| pairing::waits_for_secondary(core, since)).filter(|at| core.now < *at);
        if returned.is_some() {
            return returned;
        }
        match seen.phase {
            Phase::Stopped { .. } => self.way_is_clear(core).max(Some(self.not_before(core, seen))),
            Phase::Running { owner } if seen.pair.is_some() => {
                let its = owner.node == core.me.node;
                let until = if its { self.waits_for_secondary(core) } else { self.waits_for_owner(core) };
                Some(until).filter(|at| core.now < *at)
            }
            Phase::Moving { from, .. } if from.node == core.me.node && from != core.me => {
                Some(self.waits_for_target(core)).filter(|at| core.now < *at)
            }
            Phase::Running { owner } | Phase::Moving { from: owner, .. } if owner == core.me => {
                Some(self.since + backoff_ms(core, core.take_ups)).filter(|at| core.now < *at)
            }
            Phase::Running { .. } | Phase::Moving { .. } | Phase::Arriving { .. } => self.way_is_clear(core),
        }
    }

    fn waited_for_target(&self, core: &mut VmCore, fx: &mut Effects) -> bool {
        core.now >= self.waits_for_target(core) && core.sure(fx)
    }

    fn waits_for_target(&self, core: &VmCore) -> Millis {
        self.moving.unwrap_or(core.now).max(core.led_since) + core.limits.decide_ms
    }
}

fn backoff_ms(core: &VmCore, failures: u32) -> u64 {
    match failures {
        0 => 0,
        some => (core.limits.restart_ms << (some - 1).min(16)).min(core.limits.restart_ms_max),
    }
}

fn claim(core: &mut VmCore, fx: &mut Effects, seen: &Seen) {
    let (vm, expect, incarnation) = (core.vm, seen.generation, core.me.incarnation);
    core.ask(fx, VmCommand::Claim { vm, expect, incarnation }.into());
}

fn go_on(core: &mut VmCore, fx: &mut Effects, seen: &Seen) {
    let (vm, expect, incarnation) = (core.vm, seen.generation, core.me.incarnation);
    core.ask(fx, VmCommand::Continue { vm, expect, incarnation }.into());
}

fn release(core: &mut VmCore, fx: &mut Effects, seen: &Seen, cause: StopCause) {
    let (vm, expect, incarnation) = (core.vm, seen.generation, core.me.incarnation);
    core.ask(fx, VmCommand::Release { vm, expect, incarnation, cause }.into());
}

fn abort(core: &mut VmCore, fx: &mut Effects, seen: &Seen, op: OpId, reason: String) {
    core.ask(fx, VmCommand::AbortMove { vm: core.vm, op, expect: seen.generation, reason }.into());
}

fn give_back(core: &mut VmCore, fx: &mut Effects, seen: &Seen, op: OpId, reason: String) {
    core.ask(fx, VmCommand::GiveBack { vm: core.vm, op, expect: seen.generation, reason }.into());
}
