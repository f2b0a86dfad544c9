//! The guest is kept paused for the daemon's next incarnation (safety rule 22), or because its secondary has taken over
//! and may still fail before resuming it (safety rule 17).
//!
//! ```text
//!   Running -> Pausing -> Paused -> Saving -> Done        the daemon exits; the next one restores
//!                           |                  '--------> Discarding, then Idle, which restores: the takeover failed
//!                           '--- the guest runs on its secondary ---> Discarding
//! ```
//! No confirmation is needed: the guest is paused, and the saved state records its generation. Every new owner raises
//! the generation, so the next incarnation can restore the guest once, and nobody can after another owner. A failed
//! takeover is the exception: the log records that the guest never ran under its generation.

use alloc::string::String;

use pollux_state::{id::Generation, vm::VmStopCause};

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent,
    role::{ReleasingRole, RoleTransition, RunningRole, VmRole},
};

#[derive(Debug)]
pub(crate) struct KeptGuestRole {
    /// The generation under which the guest last ran.
    generation: Generation,
    stage: PreservationStage,
    powered_off: bool,
    exit_reason: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum PreservationStage {
    /// The guest still runs.
    Running,
    Pausing,
    Paused,
    Saving,
    Done,
    Failed,
    /// Saving failed. The next attempt is due at this time.
    RetryAt(Millis),
}

impl KeptGuestRole {
    pub(crate) fn running(generation: Generation) -> Self {
        Self { generation, stage: PreservationStage::Running, powered_off: false, exit_reason: None }
    }

    pub(crate) fn paused(generation: Generation) -> Self {
        Self { stage: PreservationStage::Paused, ..Self::running(generation) }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.stage == PreservationStage::Done
    }

    /// Records the progress of pausing and saving the guest, or its end. The next step acts on it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events do not apply to a kept guest")]
    pub(crate) fn handle(&mut self, event: VmEvent) {
        match event {
            // A pause that was requested earlier, for another reason, may report too, and must not reset a later stage.
            VmEvent::Paused if self.stage == PreservationStage::Pausing => self.stage = PreservationStage::Paused,
            VmEvent::GuestKept => self.stage = PreservationStage::Done,
            VmEvent::KeepFailed(_) => self.stage = PreservationStage::Failed,
            VmEvent::GuestOff => self.powered_off = true,
            VmEvent::MachineExited(reason) | VmEvent::GuestFailed(reason) => self.exit_reason = Some(reason),
            _ => {}
        }
    }

    pub(crate) fn deadline(&self) -> Option<Millis> {
        if let PreservationStage::RetryAt(at) = self.stage { Some(at) } else { None }
    }

    /// Pauses the guest and saves it for the daemon's next incarnation (safety rule 22), unless it stops first.
    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        if let Some(record) = &core.view.vm
            && record.is_owned_by(core.me)
            && record.generation > self.generation
        {
            // No other node owned it in between: its pair has ended, as when its secondary's replicas leave their sets.
            self.generation = record.generation;
            core.advance_generation(self.generation);
        }
        // If this incarnation is no longer the owner, the secondary may have taken over and this copy is its fallback.
        let Some(record) = core.record_if_owned(self.generation).cloned() else {
            return self.step_after_takeover(core, fx);
        };

        if self.stage == PreservationStage::Done {
            // Whatever happens to this machine now, the next incarnation has a complete copy.
            return RoleTransition::Stay(VmRole::KeptGuest(self));
        }

        if self.exit_reason.is_some() && !core.hung && record.protecting_pair().is_some() {
            // The machine has failed, and its secondary has the last copy, which a release would throw away. This
            // daemon exits, and the next one waits for the takeover. A hung guest is excepted: it hangs in that copy,
            // too.
            return core.discard_machine(fx);
        }
        // A guest whose watchdog has expired is not worth keeping. It is released as failed, so that it reboots.
        if core.hung {
            self.exit_reason.get_or_insert_with(|| "its guest hangs".into());
        }
        if let Some(reason) = self.exit_reason {
            return ReleasingRole::enter(self.generation, VmStopCause::QemuEnded(reason));
        }
        if self.powered_off {
            return ReleasingRole::enter_powered_off(self.generation, core.power_off_cause(&record));
        }

        if self.has_failed_for_good(core) {
            // The guest could not be saved. It resumes, and has the daemon's remaining time to power off.
            core.keeps_guests_on_exit = false;
            core.keep_failed = true;
            return RoleTransition::Switch(VmRole::Running(RunningRole::paused(self.generation)));
        }
        // `true`: save the guest as soon as it is paused.
        self.advance(core, fx, true);
        RoleTransition::Stay(VmRole::KeptGuest(self))
    }

    /// This incarnation no longer owns the VM. If the secondary has taken it over, this copy is preserved, because the
    /// secondary may fail before resuming the guest. It never runs before the log records that the takeover failed.
    fn step_after_takeover(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        let takeover = match core.view.vm.as_ref().and_then(|record| record.takeover_from(core.me.node)) {
            Some(takeover) if takeover.previous_owner == core.me => takeover,
            // No takeover from this node is open, so this copy can no longer be needed.
            Some(_) | None => return core.discard_machine(fx),
        };
        // Only the new owner may send frames (safety rule 1).
        core.close_gate(fx);

        if self.stage == PreservationStage::Done {
            // The guest is saved, and this daemon is exiting: its next incarnation finds the saved state.
            if core.keeps_guests_on_exit {
                return RoleTransition::Stay(VmRole::KeptGuest(self));
            }
            // Only the machine is discarded. This incarnation restores the saved guest, in a new machine with working
            // network access.
            core.kept_generation = Some(self.generation);
            return core.discard_machine(fx);
        }
        // A guest that has stopped or cannot be saved is of no use as a fallback.
        if self.exit_reason.is_some() || self.powered_off || self.has_failed_for_good(core) {
            return core.discard_machine(fx);
        }

        // The guest is saved only to be restored: after a failed takeover (`guest_never_ran`), or by the next
        // incarnation if this daemon cannot wait for the takeover's end. An exiting daemon saves it only if it keeps
        // its guests at all.
        let save = if core.exiting {
            core.keeps_guests_on_exit && (takeover.guest_never_ran || core.handoff_timed_out)
        } else {
            takeover.guest_never_ran
        };
        self.advance(core, fx, save);
        RoleTransition::Stay(VmRole::KeptGuest(self))
    }

    /// True if saving has failed and is not retried. Only an exiting daemon retries: see [`Self::advance`].
    fn has_failed_for_good(&self, core: &VmCore) -> bool {
        self.stage == PreservationStage::Failed && !core.exiting
    }

    /// Enters the next stage if this one is complete. With `save`, the guest is saved now, not only paused.
    fn advance(&mut self, core: &mut VmCore, fx: &mut Effects, save: bool) {
        match self.stage {
            PreservationStage::Running => {
                fx.push(VmEffect::Pause);
                self.stage = PreservationStage::Pausing;
            }
            PreservationStage::Paused => {
                // The pause has closed the gate, so this only updates the core's record of it.
                core.mark_gate_closed();
                if save {
                    fx.push(VmEffect::KeepGuest { generation: self.generation });
                    self.stage = PreservationStage::Saving;
                }
            }
            // Saving failed while the daemon is exiting, and is retried. The secondary may still take over, or the
            // guest may resume here: this copy must last as long as this daemon.
            PreservationStage::Failed => {
                self.stage = PreservationStage::RetryAt(core.now + core.timeouts.start_backoff_ms)
            }
            PreservationStage::RetryAt(at) if core.now >= at => {
                fx.push(VmEffect::KeepGuest { generation: self.generation });
                self.stage = PreservationStage::Saving;
            }
            PreservationStage::Pausing
            | PreservationStage::Saving
            | PreservationStage::RetryAt(_)
            | PreservationStage::Done => {}
        }
    }
}
