//! The guest is paused here for the next incarnation of this daemon (safety rule 22), or because its secondary has taken
//! it over and may yet be lost before it lets the guest run (safety rule 17).
//!
//! ```text
//!   Running -> Pausing -> Still -> Leaving -> Done        the daemon ends; the next one continues
//!                           |                  '--------> Discarding, then Idle, which continues: the takeover was in vain
//!                           '--- the guest runs at its secondary ---> Discarding
//! ```
//! Nothing here asks the log: the guest is paused, and the state that is left names its generation. Whoever gets the
//! right to run the VM raises the generation. So the next incarnation of this daemon can continue with the guest once,
//! and nobody can after another owner. A takeover in vain is the exception: the log has recorded that nobody ran the
//! guest under its generation.

use alloc::string::String;

use pollux_state::{id::Generation, vm::StopCause};

use crate::{
    Millis,
    core::VmCore,
    event::{Effect, Effects, Event},
    role::{Releasing, Role, Running, Turn},
};

#[derive(Debug)]
pub(crate) struct Keeping {
    /// Under which the guest ran last.
    generation: Generation,
    stage: Stage,
    off: bool,
    ended: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// The guest still runs.
    Running,
    Pausing,
    Still,
    Leaving,
    Done,
    Failed,
    /// It could not be left. The next attempt is due at this time.
    Again(Millis),
}

impl Keeping {
    pub(crate) fn running(generation: Generation) -> Self {
        Self { generation, stage: Stage::Running, off: false, ended: None }
    }

    pub(crate) fn still(generation: Generation) -> Self {
        Self { stage: Stage::Still, ..Self::running(generation) }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "what does not concern a guest that is left is dropped")]
    pub(crate) fn take_in(&mut self, event: Event) {
        match event {
            // It may have been paused for another reason before.
            Event::Paused if self.stage == Stage::Pausing => self.stage = Stage::Still,
            Event::Kept => self.stage = Stage::Done,
            Event::NotKept(_) => self.stage = Stage::Failed,
            Event::GuestOff => self.off = true,
            Event::MachineEnded(why) | Event::GuestFailed(why) => self.ended = Some(why),
            _ => {}
        }
    }

    pub(crate) fn deadline(&self) -> Option<Millis> {
        if let Stage::Again(at) = self.stage { Some(at) } else { None }
    }

    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        if let Some(seen) = core.view.vm.as_ref().filter(|seen| seen.owned_by(core.me))
            && seen.generation > self.generation
        {
            // No other node owned it in between: its pair has ended, as when its secondary's replicas leave their sets.
            self.generation = seen.generation;
            core.advance(self.generation);
        }
        let Some(seen) = core.owned(self.generation).cloned() else { return self.taken(core, fx) };
        if self.stage == Stage::Done {
            // Whatever happens to this machine now, the next incarnation has a complete copy.
            return Turn::Stay(Role::Keeping(self));
        }
        if self.ended.is_some() && !core.hung && seen.protecting().is_some() {
            // Its secondary has the last copy. This daemon ends, and the next one waits for that.
            return core.discard(fx);
        }
        if core.hung {
            self.ended.get_or_insert_with(|| "its guest hangs".into());
        }
        if let Some(why) = self.ended {
            return Turn::Go(Role::Releasing(Releasing::new(self.generation, StopCause::QemuEnded(why))));
        }
        if self.off {
            return Turn::Go(Role::Releasing(Releasing::off(self.generation, core.why_off(&seen))));
        }
        if self.stage == Stage::Failed && !core.leaving {
            // It has the remaining time to power off.
            (core.keeping, core.not_left) = (false, true);
            return Turn::Go(Role::Running(Running::paused(self.generation)));
        }
        self.advance(core, fx, true);
        Turn::Stay(Role::Keeping(self))
    }

    /// Another incarnation has the right to run the VM. If that is the secondary, which may be lost before the guest runs
    /// there, this copy stays as it is. Nothing lets it act here before the log has recorded that the takeover was in vain.
    fn taken(mut self, core: &mut VmCore, fx: &mut Effects) -> Turn {
        let taken = core.view.vm.as_ref().and_then(|seen| seen.taken_from(core.me.node));
        let Some(taken) = taken.filter(|taken| taken.from == core.me) else { return core.discard(fx) };
        core.close_gate(fx);
        if self.stage == Stage::Done {
            if core.keeping {
                return Turn::Stay(Role::Keeping(self));
            }
            // This incarnation continues with it, in a machine that can be heard again.
            core.left = Some(self.generation);
            return core.discard(fx);
        }
        if self.ended.is_some() || self.off || (self.stage == Stage::Failed && !core.leaving) {
            return core.discard(fx);
        }
        let needed = if core.leaving { core.keeping && (taken.in_vain || core.stranded) } else { taken.in_vain };
        self.advance(core, fx, needed);
        Turn::Stay(Role::Keeping(self))
    }

    /// Continues with the next stage, if this one has ended. `leaves`: the guest is to be left now, not only paused.
    fn advance(&mut self, core: &mut VmCore, fx: &mut Effects, leaves: bool) {
        match self.stage {
            Stage::Running => {
                fx.push(Effect::Pause);
                self.stage = Stage::Pausing;
            }
            Stage::Still => {
                core.gate_is_closed();
                if leaves {
                    fx.push(Effect::Keep { generation: self.generation });
                    self.stage = Stage::Leaving;
                }
            }
            // Its secondary may still continue with it, or the log let it go on here: it must not end before this daemon.
            Stage::Failed => self.stage = Stage::Again(core.now + core.limits.restart_ms),
            Stage::Again(at) if core.now >= at => {
                fx.push(Effect::Keep { generation: self.generation });
                self.stage = Stage::Leaving;
            }
            Stage::Pausing | Stage::Leaving | Stage::Again(_) | Stage::Done => {}
        }
    }
}
