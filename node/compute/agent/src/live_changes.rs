//! Operations on a running guest: disk resize, hotplug, and quiescing it so that its disks can be snapshotted.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pollux_qemu::{GuestAgentError, GuestProbe, GuestProbeReply};
use pollux_replication::ReplicatedGuestError;
use pollux_state::{
    id::{Generation, VmId, VolumeId},
    vm::{HotpluggableDevice, VmSpec},
};
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use super::{
    actor::VmActorMessage,
    actor_registry::VmActorRegistry,
    error::VmRequestError,
    hotplug_tracker::HotplugGuard,
    hypervisor_traits::{Guest, HotplugError},
};

/// Maximum time until a guest that was just resumed runs.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for file systems to be frozen. They are written out first.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long one quiesce waits for another.
const QUIESCE_LOCK_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long a hotplug may delay keeping the guests. A guest has 8 s to release a device.
const HOTPLUG_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time until a secondary has a standby with other devices: it starts QEMU twice.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long others wait for a thaw, which never ends if the guest agent is gone.
const THAW_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps a guest paused until dropped, or until its time limit.
#[derive(Debug)]
pub struct TimedGuestPauseGuard {
    resume: oneshot::Sender<()>,
    resumed: oneshot::Receiver<Duration>,
    frozen: bool,
}

impl TimedGuestPauseGuard {
    /// True if its file systems are frozen, in addition to its vCPUs being paused.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.frozen
    }

    /// True while the guest is still paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        !self.resume.is_closed()
    }

    /// Resumes the guest. Returns how long it was paused.
    pub async fn release(self) -> Duration {
        drop(self.resume);
        self.resumed.await.unwrap_or_default()
    }
}

impl VmActorRegistry {
    /// Grows a running guest's disk after the resize was committed.
    ///
    /// # Errors
    /// If that fails, the guest sees the new size at its next start.
    pub async fn grow_disk(&self, vm: VmId, volume: VolumeId) -> Result<(), VmRequestError> {
        let guest = self.guest(vm).ok_or(VmRequestError::NotRunning)?;
        // A separate task: the caller may be cancelled, and the guest must not stay paused.
        Ok(self.shared.tasks.spawn(async move { guest.grow(volume).await }).await??)
    }

    /// The guest of `vm`, and the generation under which it runs here. One that was resumed a moment ago may still wait
    /// for the log.
    async fn running_guest(&self, vm: VmId) -> Result<(Generation, Arc<dyn Guest>), VmRequestError> {
        let mut status = self.watch(vm).ok_or(VmRequestError::NotReady)?;
        let gate_opens = status.wait_for(|status| status.gate_open_for.is_some());
        let gate = match tokio::time::timeout(RESUME_TIMEOUT, gate_opens).await {
            Ok(Ok(status)) => status.gate_open_for,
            Ok(Err(_)) | Err(_) => None,
        };

        let generation = gate.ok_or(VmRequestError::NotReady)?;
        let guest = self.guest(vm).ok_or(VmRequestError::NotReady)?;
        Ok((generation, guest))
    }

    /// Takes the hotplug lock of `vm`. `None` if its guest is being kept for the next daemon, with its current devices.
    pub async fn begin_hotplug(&self, vm: VmId) -> Option<HotplugGuard> {
        let lock = self.actors().get(&vm).map(|handle| handle.hotplug_lock.clone());
        let guard = match lock {
            Some(lock) => Some(lock.lock_owned().await),
            None => None,
        };
        self.hotplugs.begin(guard)
    }

    /// Blocks new hotplugs, and waits a limited time until running ones are committed. Call before
    /// [`Self::keep_guests`].
    pub async fn finish_hotplugs(&self) {
        if !self.hotplugs.finish(HOTPLUG_TIMEOUT).await {
            tracing::warn!("a hotplug did not finish in time; the guest may lack the device until its next start");
        }
    }

    /// Hotplugs a committed device from `spec` into the running guest.
    ///
    /// # Errors
    /// See [`HotplugError`].
    pub async fn plug(&self, vm: VmId, spec: VmSpec, device: HotpluggableDevice) -> Result<(), HotplugError> {
        let not_attached = |error: VmRequestError| HotplugError::NotAttached(ReplicatedGuestError::new(error));
        // The standby gets the device first: it could not load a state with a device that it lacks (safety rule 27).
        self.rebuild_standby(vm, None).await.map_err(not_attached)?;
        let (generation, guest) = self.running_guest(vm).await.map_err(not_attached)?;

        // A separate task: the caller may be cancelled, and no device may stay half attached.
        let task = self.shared.tasks.spawn(async move { guest.plug(generation, &spec, &device).await });
        task.await.unwrap_or_else(|error| Err(HotplugError::Unknown(ReplicatedGuestError::new(error))))
    }

    /// Hot-unplugs a device from `spec`; afterwards this node does not use it.
    ///
    /// # Errors
    /// After a failure the guest may still release it later; it then gets it back at its next start.
    pub async fn unplug(
        &self,
        vm: VmId,
        spec: VmSpec,
        device: HotpluggableDevice,
        force: bool,
    ) -> Result<(), VmRequestError> {
        let (_, guest) = self.running_guest(vm).await?;
        Ok(self.shared.tasks.spawn(async move { guest.unplug(&spec, &device, force).await }).await??)
    }

    /// Waits until the secondary protecting `vm` has a standby with the committed devices, `without` one (safety rule
    /// 27).
    ///
    /// # Errors
    /// If the rebuild fails or times out.
    pub async fn rebuild_standby(&self, vm: VmId, without: Option<HotpluggableDevice>) -> Result<(), VmRequestError> {
        let request = self.request(vm, |reply| VmActorMessage::RebuildStandby { without, reply });
        let result = match tokio::time::timeout(REBUILD_TIMEOUT, request).await {
            Ok(result) => result,
            Err(_) => Err(VmRequestError::Timeout(REBUILD_TIMEOUT)),
        };
        result.map_err(|error| VmRequestError::Secondary(Box::new(error)))
    }

    /// Asks the agent of a guest a question.
    ///
    /// # Errors
    /// The guest does not run here, or its agent does not answer.
    pub async fn probe_guest_agent(&self, vm: VmId, probe: &GuestProbe) -> Result<GuestProbeReply, GuestAgentError> {
        self.guest(vm).ok_or(GuestAgentError::Closed)?.probe(probe).await
    }

    /// Freezes the guest's file systems, if its agent can, and pauses it for at most `time`. Concurrent callers wait.
    ///
    /// # Errors
    /// If the guest cannot be quiesced. It then runs as before.
    pub async fn quiesce(&self, vm: VmId, time: Duration) -> Result<TimedGuestPauseGuard, VmRequestError> {
        let lock = self.actors().get(&vm).map(|handle| handle.quiesce_lock.clone()).ok_or(VmRequestError::NotReady)?;
        let guard = lock_quiesce(lock).await?;

        let runs = self.status(vm).is_some_and(|status| status.gate_open_for.is_some());
        if !runs {
            return Err(VmRequestError::NotReady);
        }
        let guest = self.guest(vm).ok_or(VmRequestError::NotReady)?;
        if let Some((_, why)) = guest.stalled_volumes().into_iter().next() {
            return Err(VmRequestError::DisksStalled(why));
        }

        halt(&self.shared.tasks, vm, guest, guard, time).await
    }
}

async fn lock_quiesce(lock: Arc<Mutex<()>>) -> Result<OwnedMutexGuard<()>, VmRequestError> {
    let guard = tokio::time::timeout(QUIESCE_LOCK_TIMEOUT, lock.lock_owned()).await;
    guard.map_err(|_| VmRequestError::SnapshotInProgress)
}

/// Freezes and halts a guest, until the result is dropped or the `time` is over. Its `guard` ends when its file systems
/// are thawed.
async fn halt(
    tasks: &TaskTracker,
    vm: VmId,
    guest: Arc<dyn Guest>,
    guard: OwnedMutexGuard<()>,
    time: Duration,
) -> Result<TimedGuestPauseGuard, VmRequestError> {
    let (paused_tx, paused_rx) = oneshot::channel();
    let (resume, resume_rx) = oneshot::channel::<()>();
    let (resumed_tx, resumed_rx) = oneshot::channel();
    let work = async move {
        let freezing = tokio::time::timeout(FREEZE_TIMEOUT, guest.freeze());
        let frozen = freezing.await.unwrap_or(false);
        guest.prepare_pause().await;

        let began = Instant::now();
        let mut halted = guest.pause_briefly().await;
        let is_halted = halted.is_ok();
        if is_halted && !guest.wait_firmware_saved().await {
            halted = Err(ReplicatedGuestError::new("its firmware's variables or its TPM's state are not saved yet"));
        }

        let caller_waits = paused_tx.send(halted.map(|()| frozen)).is_ok();
        if caller_waits && is_halted {
            // The pause ends when the caller drops its guard, or when the time is over.
            let _ = tokio::time::timeout(time, resume_rx).await;
        }
        if is_halted && let Err(error) = guest.unpause().await {
            tracing::error!(%vm, %error, "cannot resume the guest after quiescing it");
        }
        let _ = resumed_tx.send(began.elapsed());

        // A thaw never ends if the guest agent is gone, so the next quiesce waits only for a limited time.
        let mut thawing = guest.thaw();
        if tokio::time::timeout(THAW_TIMEOUT, &mut thawing).await.is_err() {
            drop(guard);
            thawing.await;
        }
    };

    // A separate task: the guest must resume even if the caller is cancelled.
    tasks.spawn(work.in_current_span());
    let frozen = paused_rx.await.map_err(|_| VmRequestError::ShuttingDown)??;
    Ok(TimedGuestPauseGuard { resume, resumed: resumed_rx, frozen })
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use bytes::Bytes;
    use pollux_memory::PageSet;
    use pollux_replication::{
        ConsoleLog, GuestResult, PagedMemory, ReplicableGuest, dirty_page_readers::DirtyPageReader,
    };
    use tokio::sync::watch;

    use super::{
        super::hypervisor_traits::{ConsoleWriteResult, GuestResumeError},
        *,
    };

    /// A guest that only records calls.
    #[derive(Default)]
    struct RecordingGuest {
        calls: std::sync::Mutex<Vec<&'static str>>,
    }

    impl RecordingGuest {
        fn record(&self, what: &'static str) {
            self.calls.lock().unwrap().push(what);
        }
    }

    #[async_trait]
    impl ReplicableGuest for RecordingGuest {
        fn memory(&self) -> Arc<dyn PagedMemory> {
            unreachable!()
        }

        async fn populated(&self) -> GuestResult<PageSet> {
            unreachable!()
        }

        async fn track(&self) -> GuestResult<DirtyPageReader> {
            unreachable!()
        }

        async fn scan(&self, _: &DirtyPageReader, _: &mut PageSet) -> GuestResult<()> {
            unreachable!()
        }

        async fn save(&self) -> GuestResult<Bytes> {
            unreachable!()
        }

        async fn pause_briefly(&self) -> GuestResult<()> {
            self.record("halt");
            Ok(())
        }

        async fn unpause(&self) -> GuestResult<()> {
            self.record("resume");
            Ok(())
        }

        fn log(&self) -> ConsoleLog {
            unreachable!()
        }

        fn prepend_console(&self, _: &ConsoleLog) {}
    }

    #[async_trait]
    impl Guest for RecordingGuest {
        async fn resume(&self, _: Generation) -> Result<(), GuestResumeError> {
            unreachable!()
        }

        async fn pause(&self) -> GuestResult<()> {
            unreachable!()
        }

        async fn close_gate(&self) {}

        async fn announce(&self) {}

        async fn throttle(&self, _: u8) -> GuestResult<()> {
            unreachable!()
        }

        async fn first_frame(&self) -> tokio::time::Instant {
            unreachable!()
        }

        async fn power_button(&self) -> GuestResult<()> {
            unreachable!()
        }

        async fn load(&self, _: Bytes) -> GuestResult<()> {
            unreachable!()
        }

        async fn destroy(&self) {}

        async fn freeze(&self) -> bool {
            self.record("freeze");
            tokio::time::sleep(Duration::from_millis(300)).await;
            true
        }

        async fn thaw(&self) {
            self.record("thaw");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        fn console_position(&self) -> watch::Receiver<u64> {
            unreachable!()
        }

        fn write_console(&self, _: &[u8]) -> ConsoleWriteResult {
            unreachable!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_snapshot_waits_for_thaw() {
        let tasks = TaskTracker::new();
        let lock = Arc::new(Mutex::new(()));
        let guest = Arc::new(RecordingGuest::default());
        let snapshot = async || {
            let guard = lock_quiesce(lock.clone()).await.unwrap();
            let quiesced = halt(&tasks, VmId(7), guest.clone(), guard, Duration::from_secs(3)).await.unwrap();
            assert!(quiesced.is_frozen());
            tokio::time::sleep(Duration::from_millis(200)).await;
            quiesced.release().await;
        };

        tokio::join!(snapshot(), snapshot());
        tasks.close();
        tasks.wait().await;

        let one = ["freeze", "halt", "resume", "thaw"];
        assert_eq!(*guest.calls.lock().unwrap(), [one, one].concat());
    }
}
