//! The run of a guest: its permission to run, the halts in between, and the time that its clock lost by them.
//!
//! ```text
//!              resumed              begin_halt
//!   paused --------------> runs ------------------> halted
//!     ^ ^                  |  ^                     |    |
//!     | '-- begin_pause ---'  '------- go_on -------'    |
//!     '---------- go_on, if a pause has begun -----------'
//! ```
//! A pause takes the permission at once, and then waits for whoever resumes or halts the guest. So nobody lets a guest go
//! on that is to be paused, and nobody types at it.

use std::{
    sync::{Arc, Mutex as StdMutex, MutexGuard as StdMutexGuard},
    time::Duration,
};

use pollux_qemu::QmpError;
use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use super::{clock::LostTime, drives::locked};

/// See the module's text. Lock order: `resuming`, `halting`, then `state` or the locks of the guest's drives, cards and
/// machine. `state` is never held across an await.
#[derive(Default)]
pub(super) struct Run {
    state: StdMutex<State>,
    /// Locked while the guest is being resumed.
    resuming: Mutex<()>,
    /// Locked while the guest is halted, or must not be.
    halting: Arc<Mutex<()>>,
}

#[derive(Default)]
struct State {
    /// True if the guest runs behind an open gate, except for halts.
    may_run: bool,
    /// True if that was forbidden after the last resume began.
    forbidden: bool,
    /// Present while the guest is halted; prevents other uses meanwhile.
    halted: Option<OwnedMutexGuard<()>>,
    clock: LostTime,
}

impl Run {
    fn state(&self) -> StdMutexGuard<'_, State> {
        locked(&self.state)
    }

    /// True if the guest may run, and does, except for brief halts.
    pub(super) fn may_run(&self) -> bool {
        self.state().may_run
    }

    /// The lock that is held while the guest is halted.
    pub(super) fn halting(&self) -> Arc<Mutex<()>> {
        self.halting.clone()
    }

    pub(super) fn is_halted(&self) -> bool {
        self.state().halted.is_some()
    }

    /// Uses the record of the time that the guest's clock lost.
    pub(super) fn clock<T>(&self, work: impl FnOnce(&mut LostTime) -> T) -> T {
        work(&mut self.state().clock)
    }

    /// Does this if the guest may run. A pause begins before or after it. `None`: the guest is paused.
    pub(super) fn unless_paused<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let state = self.state();
        state.may_run.then(work)
    }

    /// Waits until nobody resumes or halts the guest, and keeps others from both.
    pub(super) async fn begin_resume(&self) -> (MutexGuard<'_, ()>, MutexGuard<'_, ()>) {
        let resuming = self.resuming.lock().await;
        // A guest that stands still, for an epoch or a snapshot, does so to its end.
        let halting = self.halting.lock().await;
        self.state().forbidden = false;
        (halting, resuming)
    }

    /// The guest runs, and may do so unless its machine is `over`, or somebody forbade it meanwhile. It `stood` still as
    /// long as [`Machine::cont`](pollux_qemu::Machine::cont) told.
    pub(super) fn resumed(&self, over: &CancellationToken, stood: Option<Duration>) {
        let mut state = self.state();
        state.clock.runs(stood);
        state.may_run = !state.forbidden && !over.is_cancelled();
    }

    /// Waits for a resume in progress.
    pub(super) async fn resume_is_over(&self) {
        drop(self.resuming.lock().await);
    }

    /// The guest may not run any more, and nobody lets it go on.
    pub(super) fn forbid(&self) {
        let mut state = self.state();
        (state.may_run, state.forbidden) = (false, true);
    }

    /// Forbids the guest to run, and waits until nobody resumes or halts it. The caller stops it next.
    pub(super) async fn begin_pause(&self) {
        self.forbid();
        // Whoever resumes it after a disk failure or an epoch has checked that before, or will.
        self.resume_is_over().await;
        drop(self.halting.lock().await);
        self.clock(LostTime::stands);
    }

    /// Waits until nobody halts the guest, and keeps others from that. `None`: it is paused.
    pub(super) async fn without_halts(&self) -> Option<MutexGuard<'_, ()>> {
        let halting = self.halting.lock().await;
        self.may_run().then_some(halting)
    }

    /// Waits until nobody else halts the guest, and counts it as halted until [`Self::go_on`]. The caller stops it next.
    pub(super) async fn begin_halt(&self) {
        let halting = self.halting.clone().lock_owned().await;
        let mut state = self.state();
        state.halted = Some(halting);
        state.clock.stands();
    }

    /// Ends a halt. The guest goes on by `cont` if it may still run.
    pub(super) async fn go_on(
        &self,
        cont: impl Future<Output = Result<Option<Duration>, QmpError>>,
    ) -> Result<(), QmpError> {
        let went_on = self.run_by(cont).await;
        let halted = self.state().halted.take();
        drop(halted);
        went_on
    }

    /// Has the guest go on by `cont` after QEMU stopped it, if it may run. `None`: it is halted now, or gets another device.
    pub(super) async fn try_go_on(
        &self,
        cont: impl Future<Output = Result<Option<Duration>, QmpError>>,
    ) -> Option<Result<(), QmpError>> {
        let _resuming = self.resuming.lock().await;
        let _halting = self.halting.try_lock().ok()?;
        Some(self.run_by(cont).await)
    }

    async fn run_by(&self, cont: impl Future<Output = Result<Option<Duration>, QmpError>>) -> Result<(), QmpError> {
        // It may have been paused for good meanwhile, or handed over: then it does not continue here.
        if self.may_run() {
            let stood = cont.await?;
            self.clock(|clock| clock.runs(stood));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_guest_goes_on_after_a_halt_unless_it_is_to_be_paused() {
        let (run, conts) = (Run::default(), AtomicU64::new(0));
        let cont = || async {
            conts.fetch_add(1, Ordering::Relaxed);
            Ok::<_, QmpError>(None)
        };
        run.resumed(&CancellationToken::new(), None);
        run.begin_halt().await;
        assert!(run.is_halted());
        run.go_on(cont()).await.unwrap();
        assert!(!run.is_halted());
        assert_eq!(conts.load(Ordering::Relaxed), 1);

        run.begin_halt().await;
        assert!(run.try_go_on(cont()).await.is_none(), "it stands still for somebody");
        let halt = async {
            assert!(run.unless_paused(|| ()).is_none(), "nobody types at it");
            run.go_on(cont()).await.unwrap();
        };
        tokio::join!(run.begin_pause(), halt);
        assert!(run.try_go_on(cont()).await.is_some());
        assert!(run.without_halts().await.is_none());
        assert_eq!(conts.load(Ordering::Relaxed), 1, "it is paused");
    }

    #[tokio::test]
    async fn a_guest_whose_gate_closes_while_it_is_resumed_may_not_run() {
        let (run, over) = (Run::default(), CancellationToken::new());
        for forbidden in [true, false] {
            let alone = run.begin_resume().await;
            if forbidden {
                run.forbid();
            }
            run.resumed(&over, None);
            drop(alone);
            assert_eq!(run.may_run(), !forbidden);
        }
    }
}
