//! Serializes a guest's resumes, pauses and halts (brief stops, as for a checkpoint), and tracks the time its clock
//! loses.
//!
//! ```text
//!              resumed              begin_halt
//!   paused --------------> runs ------------------> halted
//!     ^ ^                  |  ^                     |    |
//!     | '-- begin_pause ---'  '------ end_halt -----'    |
//!     '--------- end_halt, if a pause has begun ---------'
//! ```
//! A pause revokes the permission to run immediately, then waits for any resume or halt in progress. A guest that is
//! being paused is thus never continued, and gets no input.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex as SyncMutex;
use pollux_qemu::QmpError;
use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use super::clock_drift::GuestClockDrift;

/// The result of QMP's `cont`, with the length of the pause if QEMU reported it.
type ContResult = Result<Option<Duration>, QmpError>;

/// A guest's run state. Lock order: `resume_lock`, `halt_lock`, then `state` or the locks of the guest's drives, NICs
/// and machine. `state` is never held across an await.
#[derive(Default)]
pub(super) struct GuestPauseResumeState {
    state: SyncMutex<GuestPauseControlState>,
    /// Locked while the guest is being resumed.
    resume_lock: Mutex<()>,
    /// Locked while the guest is halted, or must not be.
    halt_lock: Arc<Mutex<()>>,
}

#[derive(Default)]
struct GuestPauseControlState {
    /// True if the guest runs behind an open gate, except for halts.
    may_run: bool,
    /// True if that was forbidden after the last resume began.
    forbidden: bool,
    /// Present while the guest is halted; prevents other uses meanwhile.
    halted: Option<OwnedMutexGuard<()>>,
    clock: GuestClockDrift,
}

impl GuestPauseResumeState {
    /// True if the guest may run, and does, except for brief halts.
    pub(super) fn may_run(&self) -> bool {
        self.state.lock().may_run
    }

    /// The lock that is held while the guest is halted.
    pub(super) fn halt_lock(&self) -> Arc<Mutex<()>> {
        self.halt_lock.clone()
    }

    pub(super) fn is_halted(&self) -> bool {
        self.state.lock().halted.is_some()
    }

    /// Uses the record of the time that the guest's clock lost.
    pub(super) fn with_clock<T>(&self, work: impl FnOnce(&mut GuestClockDrift) -> T) -> T {
        work(&mut self.state.lock().clock)
    }

    /// Does this if the guest may run. A pause begins before or after it. `None`: the guest is paused.
    pub(super) fn unless_paused<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let state = self.state.lock();
        if state.may_run { Some(work()) } else { None }
    }

    /// Waits until nobody resumes or halts the guest, and keeps others from both.
    pub(super) async fn begin_resume(&self) -> (MutexGuard<'_, ()>, MutexGuard<'_, ()>) {
        let resuming = self.resume_lock.lock().await;
        // Let a halt for a checkpoint or snapshot finish first.
        let halting = self.halt_lock.lock().await;
        self.state.lock().forbidden = false;
        (halting, resuming)
    }

    /// The guest runs, and may do so unless its machine has stopped or that was forbidden meanwhile.
    pub(super) fn mark_resumed(&self, stopped: &CancellationToken) {
        let mut state = self.state.lock();
        state.may_run = !state.forbidden && !stopped.is_cancelled();
    }

    /// Waits for a resume in progress.
    pub(super) async fn wait_for_resume(&self) {
        drop(self.resume_lock.lock().await);
    }

    /// Revokes the guest's permission to run.
    pub(super) fn forbid(&self) {
        let mut state = self.state.lock();
        state.may_run = false;
        state.forbidden = true;
    }

    /// Forbids the guest to run, and waits until nobody resumes or halts it. The caller stops it next.
    pub(super) async fn begin_pause(&self) {
        self.forbid();
        // Whoever resumes it after a disk failure or an epoch has checked that before, or will.
        self.wait_for_resume().await;
        drop(self.halt_lock.lock().await);
        self.with_clock(GuestClockDrift::on_pause);
    }

    /// Waits until nobody halts the guest, and keeps others from that. `None`: it is paused.
    pub(super) async fn lock_running(&self) -> Option<MutexGuard<'_, ()>> {
        let halting = self.halt_lock.lock().await;
        if self.may_run() { Some(halting) } else { None }
    }

    /// Waits until nobody else halts the guest, and counts it as halted until [`Self::end_halt`]. The caller stops it
    /// next.
    pub(super) async fn begin_halt(&self) {
        let halting = self.halt_lock.clone().lock_owned().await;
        let mut state = self.state.lock();
        state.halted = Some(halting);
        state.clock.on_pause();
    }

    /// Ends a halt. Runs `cont` if the guest may still run.
    pub(super) async fn end_halt(&self, cont: impl Future<Output = ContResult>) -> Result<(), QmpError> {
        let result = self.continue_if_allowed(cont).await;
        let halted = self.state.lock().halted.take();
        drop(halted);
        result
    }

    /// Runs `cont` after QEMU stopped the guest, if it may run. `None`: a halt or hotplug is in progress.
    pub(super) async fn try_continue(&self, cont: impl Future<Output = ContResult>) -> Option<Result<(), QmpError>> {
        let _resuming = self.resume_lock.lock().await;
        let _halting = self.halt_lock.try_lock().ok()?;
        Some(self.continue_if_allowed(cont).await)
    }

    async fn continue_if_allowed(&self, cont: impl Future<Output = ContResult>) -> Result<(), QmpError> {
        // It must not continue if it was paused or handed over meanwhile.
        if self.may_run() {
            let paused_for = cont.await?;
            self.with_clock(|clock| clock.on_resume(paused_for));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test]
    async fn guest_resumes_after_halt_unless_pausing() {
        let run = GuestPauseResumeState::default();
        let conts = AtomicU64::new(0);
        let cont = || async {
            conts.fetch_add(1, Ordering::Relaxed);
            Ok::<_, QmpError>(None)
        };
        run.mark_resumed(&CancellationToken::new());
        run.begin_halt().await;
        assert!(run.is_halted());
        run.end_halt(cont()).await.unwrap();
        assert!(!run.is_halted());
        assert_eq!(conts.load(Ordering::Relaxed), 1);

        run.begin_halt().await;
        assert!(run.try_continue(cont()).await.is_none(), "a halt is in progress");
        let halt = async {
            assert!(run.unless_paused(|| ()).is_none(), "it gets no input");
            run.end_halt(cont()).await.unwrap();
        };
        tokio::join!(run.begin_pause(), halt);
        assert!(run.try_continue(cont()).await.is_some());
        assert!(run.lock_running().await.is_none());
        assert_eq!(conts.load(Ordering::Relaxed), 1, "it is paused");
    }

    #[tokio::test]
    async fn a_guest_whose_gate_closes_while_it_is_resumed_may_not_run() {
        let run = GuestPauseResumeState::default();
        let stopped = CancellationToken::new();
        for forbidden in [true, false] {
            let guard = run.begin_resume().await;
            if forbidden {
                run.forbid();
            }
            run.mark_resumed(&stopped);
            drop(guard);
            assert_eq!(run.may_run(), !forbidden);
        }
    }
}
