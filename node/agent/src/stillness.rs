//! Changes of a guest while it runs: disks that grow, devices that come and go, and a moment in which it stands still, so
//! that its disks can be copied as they are.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pollux_replication::GuestError;
use pollux_state::{
    id::{Generation, VmId, VolumeId},
    vm::{Device, VmSpec},
};
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use super::{
    actor::Mail,
    error::VmError,
    host::{Guest, PlugError},
    plugs::Plugging,
    registry::Vms,
};

/// Maximum time until a guest that was just resumed runs, in milliseconds.
const RESUME_MS_MAX: u64 = 2_000;
/// Maximum time for file systems to be frozen, in milliseconds. They are written out first.
const FREEZE_MS_MAX: u64 = 3_000;
/// Maximum time for which one who needs a guest still waits for another, in milliseconds.
const TURN_MS_MAX: u64 = 2_500;
/// Maximum time for which guests are not left yet because a device of one comes or goes, in milliseconds. A guest has 8 s to let
/// go of one.
const PLUG_MS_MAX: u64 = 10_000;
/// Maximum time until a secondary has a standby with other devices, in milliseconds: it starts QEMU twice.
const REFIT_MS_MAX: u64 = 10_000;
/// Time after which others need not wait any longer for file systems to be thawed, in milliseconds: a guest agent that is gone never does that.
const THAW_MS_MAX: u64 = 1_000;

/// A guest that stands still until this is dropped, or until its time is over.
#[derive(Debug)]
pub struct Still {
    go_on: oneshot::Sender<()>,
    went_on: oneshot::Receiver<Duration>,
    frozen: bool,
}

impl Still {
    /// True if its file systems are frozen, too, and not just its processors halted.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.frozen
    }

    /// True while it still stands still.
    #[must_use]
    pub fn lasts(&self) -> bool {
        !self.go_on.is_closed()
    }

    /// Lets it go on. Returns the time for which it was paused.
    pub async fn end(self) -> Duration {
        drop(self.go_on);
        self.went_on.await.unwrap_or_default()
    }
}

impl Vms {
    /// A volume of `vm` has grown by the log's decision: the guest's disk follows while it runs here.
    ///
    /// # Errors
    /// The reason, for people. The guest sees the new size at its next start.
    pub async fn grow_disk(&self, vm: VmId, volume: VolumeId) -> Result<(), VmError> {
        let guest = self.guest(vm).ok_or(VmError::NotRunning)?;
        // A task of its own: whoever waits may be gone, and the guest must not stay halted.
        Ok(self.shared.tasks.spawn(async move { guest.grow(volume).await }).await??)
    }

    /// The guest of `vm`, and the generation under which it runs here. One that was resumed a moment ago may still wait
    /// for the log.
    async fn running(&self, vm: VmId) -> Result<(Generation, Arc<dyn Guest>), VmError> {
        let mut status = self.watch(vm).ok_or(VmError::NotReady)?;
        let runs = status.wait_for(|status| status.gate.is_some());
        let runs = tokio::time::timeout(Duration::from_millis(RESUME_MS_MAX), runs).await;
        let generation = runs.ok().and_then(Result::ok).and_then(|status| status.gate).ok_or(VmError::NotReady)?;
        Ok((generation, self.guest(vm).ok_or(VmError::NotReady)?))
    }

    /// Waits until no other device of `vm` comes or goes, and keeps others from that. `None`: its guest is being left to the
    /// next daemon, with the devices that it has.
    pub async fn plugging(&self, vm: VmId) -> Option<Plugging> {
        let turns = self.actors().get(&vm).map(|handle| handle.plugging.clone());
        let alone = match turns {
            Some(turns) => Some(turns.lock_owned().await),
            None => None,
        };
        self.plugs.begin(alone)
    }

    /// Call this before [`Self::leave_guests`]: has no more devices come or go, and waits for a limited time until the log knows
    /// of those that do.
    pub async fn finish_plugs(&self) {
        if !self.plugs.finish(Duration::from_millis(PLUG_MS_MAX)).await {
            tracing::warn!(
                "a device of a guest has neither come nor gone in time; the guest may lack it until its next start"
            );
        }
    }

    /// The log has given `vm` another device, part of `spec`: its guest gets that while it runs here.
    ///
    /// # Errors
    /// See [`PlugError`].
    pub async fn plug(&self, vm: VmId, spec: VmSpec, device: Device) -> Result<(), PlugError> {
        let without = |error: VmError| PlugError::Without(GuestError(error.to_string()));
        self.refit(vm, None).await.map_err(without)?;
        let (generation, guest) = self.running(vm).await.map_err(without)?;
        // A task of its own: whoever waits may be gone, and nothing must be left half plugged.
        let plugging = self.shared.tasks.spawn(async move { guest.plug(generation, &spec, &device).await });
        plugging.await.unwrap_or_else(|error| Err(PlugError::Unknown(GuestError(error.to_string()))))
    }

    /// Has the guest of `vm` let go of a device, part of `spec`. Afterwards this node does not use it.
    ///
    /// # Errors
    /// The reason, for people. The guest may still let go of it later; it then gets it back at its next start.
    pub async fn unplug(&self, vm: VmId, spec: VmSpec, device: Device, force: bool) -> Result<(), VmError> {
        let (_, guest) = self.running(vm).await?;
        Ok(self.shared.tasks.spawn(async move { guest.unplug(&spec, &device, force).await }).await??)
    }

    /// Waits until a secondary that protects `vm` has a standby with the devices that the log has, `without` one (safety rule 27).
    ///
    /// # Errors
    /// The reason, for people.
    pub async fn refit(&self, vm: VmId, without: Option<Device>) -> Result<(), VmError> {
        let refitted = self.ask(vm, |answer| Mail::Refit { without, answer });
        let limit = Duration::from_millis(REFIT_MS_MAX);
        let refitted = tokio::time::timeout(limit, refitted).await.unwrap_or(Err(VmError::Timeout(limit)));
        refitted.map_err(|error| VmError::Secondary(Box::new(error)))
    }

    /// Has the guest of `vm` write out and freeze its file systems, if its agent can do that, and halts it for at most `time`. Whoever needs it still
    /// at the same time has to wait.
    ///
    /// # Errors
    /// The reason, for people. Then it runs as before.
    pub async fn hold_still(&self, vm: VmId, time: Duration) -> Result<Still, VmError> {
        let turns = self.actors().get(&vm).map(|handle| handle.stillness.clone()).ok_or(VmError::NotReady)?;
        let turn = take_turn(turns).await?;
        let runs = self.status(vm).is_some_and(|status| status.gate.is_some());
        let guest = self.guest(vm).filter(|_| runs).ok_or(VmError::NotReady)?;
        if let Some((_, why)) = guest.troubles().into_iter().next() {
            return Err(VmError::DisksStalled(why));
        }
        halt(&self.shared.tasks, vm, guest, turn, time).await
    }
}

async fn take_turn(turns: Arc<Mutex<()>>) -> Result<OwnedMutexGuard<()>, VmError> {
    let turn = tokio::time::timeout(Duration::from_millis(TURN_MS_MAX), turns.lock_owned()).await;
    turn.map_err(|_| VmError::SnapshotInProgress)
}

/// Freezes and halts a guest, until the result is dropped or the `time` is over. Its `turn` ends when its file systems are thawed.
async fn halt(
    tasks: &TaskTracker,
    vm: VmId,
    guest: Arc<dyn Guest>,
    turn: OwnedMutexGuard<()>,
    time: Duration,
) -> Result<Still, VmError> {
    let (stands, stood) = oneshot::channel();
    let (go_on, told) = oneshot::channel::<()>();
    let (went_on, ended) = oneshot::channel();
    let work = async move {
        let freezing = tokio::time::timeout(Duration::from_millis(FREEZE_MS_MAX), guest.freeze());
        let frozen = freezing.await.unwrap_or(false);
        guest.before_halt().await;
        let began = Instant::now();
        let mut halted = guest.halt().await;
        let is_halted = halted.is_ok();
        if is_halted && !guest.has_saved().await {
            halted = Err(GuestError("its firmware's variables or its TPM's state are not saved yet".into()));
        }
        if stands.send(halted.map(|()| frozen)).is_ok() && is_halted {
            // Dropped, or too late: both mean the same.
            let _ = tokio::time::timeout(time, told).await;
        }
        if is_halted && let Err(error) = guest.go_on().await {
            tracing::error!(%vm, %error, "the guest does not continue after it stood still");
        }
        let _ = went_on.send(began.elapsed());
        let mut thawing = guest.thaw();
        if tokio::time::timeout(Duration::from_millis(THAW_MS_MAX), &mut thawing).await.is_err() {
            drop(turn);
            thawing.await;
        }
    };
    // A task of its own: whoever waits may be gone, and the guest goes on all the same.
    tasks.spawn(work.in_current_span());
    let frozen = stood.await.map_err(|_| VmError::ShuttingDown)??;
    Ok(Still { go_on, went_on: ended, frozen })
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use bytes::Bytes;
    use pollux_memory::PageSet;
    use pollux_replication::{ConsoleLog, GuestState, Memory, readers::Reader};
    use tokio::sync::watch;

    use super::{
        super::host::{ResumeError, Typed},
        *,
    };

    /// A guest that only writes down what is done to it.
    #[derive(Default)]
    struct Noted(std::sync::Mutex<Vec<&'static str>>);

    impl Noted {
        fn note(&self, what: &'static str) {
            self.0.lock().unwrap().push(what);
        }
    }

    #[async_trait]
    impl GuestState for Noted {
        fn memory(&self) -> Arc<dyn Memory> {
            unreachable!()
        }

        async fn populated(&self) -> Result<PageSet, GuestError> {
            unreachable!()
        }

        async fn track(&self) -> Result<Reader, GuestError> {
            unreachable!()
        }

        async fn scan(&self, _: &Reader, _: &mut PageSet) -> Result<(), GuestError> {
            unreachable!()
        }

        async fn save(&self) -> Result<Bytes, GuestError> {
            unreachable!()
        }

        async fn halt(&self) -> Result<(), GuestError> {
            self.note("halt");
            Ok(())
        }

        async fn go_on(&self) -> Result<(), GuestError> {
            self.note("go on");
            Ok(())
        }

        fn log(&self) -> ConsoleLog {
            unreachable!()
        }

        fn remember(&self, _: &ConsoleLog) {}
    }

    #[async_trait]
    impl Guest for Noted {
        async fn resume(&self, _: Generation) -> Result<(), ResumeError> {
            unreachable!()
        }

        async fn pause(&self) -> Result<(), GuestError> {
            unreachable!()
        }

        async fn close_gate(&self) {}

        async fn announce(&self) {}

        async fn throttle(&self, _: u8) -> Result<(), GuestError> {
            unreachable!()
        }

        async fn heard(&self) -> tokio::time::Instant {
            unreachable!()
        }

        async fn power_button(&self) -> Result<(), GuestError> {
            unreachable!()
        }

        async fn load(&self, _: Bytes) -> Result<(), GuestError> {
            unreachable!()
        }

        async fn end(&self) {}

        async fn freeze(&self) -> bool {
            self.note("freeze");
            tokio::time::sleep(Duration::from_millis(300)).await;
            true
        }

        async fn thaw(&self) {
            self.note("thaw");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        fn written(&self) -> watch::Receiver<u64> {
            unreachable!()
        }

        fn type_in(&self, _: &[u8]) -> Typed {
            unreachable!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_snapshots_at_once_one_waits_until_the_other_has_thawed_the_guest() {
        let (tasks, turns, guest) = (TaskTracker::new(), Arc::new(Mutex::new(())), Arc::new(Noted::default()));
        let snapshot = async || {
            let turn = take_turn(turns.clone()).await.unwrap();
            let still = halt(&tasks, VmId(7), guest.clone(), turn, Duration::from_secs(3)).await.unwrap();
            assert!(still.is_frozen());
            tokio::time::sleep(Duration::from_millis(200)).await;
            still.end().await;
        };

        tokio::join!(snapshot(), snapshot());
        tasks.close();
        tasks.wait().await;

        let one = ["freeze", "halt", "go on", "thaw"];
        assert_eq!(*guest.0.lock().unwrap(), [one, one].concat());
    }
}
