//! The VM was claimed; its machine is being created, for a fresh boot or from a kept guest.

use alloc::string::String;

use pollux_state::{
    id::Generation,
    vm::{DesiredVmState, VmStopCause},
};

use crate::{
    Effects, VmCore, VmEvent,
    role::{ReleasingRole, RoleTransition, RunningRole, VmRole},
};

/// Maximum attempts to restore a kept guest before it is rebooted: about a minute, including backoff.
const RESTORE_ATTEMPTS_MAX: u32 = 6;

#[derive(Debug)]
pub(crate) struct StartingRole {
    generation: Generation,
    /// True if the previous incarnation kept the guest.
    restoring: bool,
    machine_ready: bool,
    failure: Option<String>,
    /// True if the kept guest still exists.
    can_retry: bool,
}

impl StartingRole {
    pub(crate) fn new(generation: Generation, restoring: bool) -> Self {
        Self { generation, restoring, machine_ready: false, failure: None, can_retry: false }
    }

    /// Records the result of creating the machine, for a boot or for a kept guest (`restoring`).
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events do not apply to a start")]
    pub(crate) fn handle(&mut self, event: VmEvent) {
        match event {
            VmEvent::MachineReady => self.machine_ready = true,
            VmEvent::MachineFailed(reason) => {
                self.failure = Some(reason);
                // The kept guest's saved state still exists, so a new machine can try to restore it.
                self.can_retry = self.restoring;
            }
            VmEvent::KeptGuestLost(reason) | VmEvent::MachineExited(reason) => self.failure = Some(reason),
            _ => {}
        }
    }

    /// Lets the guest run once its machine is ready, unless the start has failed or is no longer wanted.
    pub(crate) fn step(self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        let will_retry = self.can_retry && core.restore_attempts < RESTORE_ATTEMPTS_MAX;
        if !will_retry && (self.machine_ready || self.failure.is_some()) {
            // The restore is over, so its delay must not hold up later boots.
            core.restore_attempts = 0;
        }

        // The VM was deleted or has changed owner while its machine was being created.
        let Some(record) = core.record_if_owned(self.generation) else { return core.discard_machine(fx) };
        if will_retry {
            // Restoring the kept guest failed. Some resource may not be available yet, if more than this daemon has
            // restarted. Only the machine is discarded: the idle role tries again after a delay.
            core.restore_attempts += 1;
            return core.discard_machine(fx);
        }
        if let Some(reason) = self.failure {
            return ReleasingRole::enter(self.generation, VmStopCause::StartFailed(reason));
        }

        let is_unwanted = match record.desired {
            DesiredVmState::Running => false,
            // A kept guest is alive: unless the stop is forced, it resumes and gets its power button pressed.
            DesiredVmState::Stopped { force } => force || !self.restoring,
        };
        if is_unwanted {
            let cause = if record.stops_for_shutdown { VmStopCause::Shutdown } else { VmStopCause::Operator };
            return ReleasingRole::enter(self.generation, cause);
        }

        // Creating the machine may have taken longer than the claim's confirmation lasts (safety rule 3).
        if self.machine_ready && core.ensure_confirmed(fx) {
            core.resume(fx, self.generation);
            // A reboot would lose a kept guest's memory, so its resume is retried for a while if its disks are not
            // ready.
            let running = if self.restoring {
                RunningRole::restored(self.generation, core.now + core.timeouts.kept_guest_ms)
            } else {
                RunningRole::started(self.generation)
            };
            return RoleTransition::Switch(VmRole::Running(running));
        }
        RoleTransition::Stay(VmRole::Starting(self))
    }
}
