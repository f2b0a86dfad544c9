//! One QEMU guest, with all operations needed by its actor's worker and its migration sessions.

mod dirty_traces;
mod events;
mod hotplug;
mod huge_pages;
mod limits;
mod replication;
mod rescue_record;
mod safe_save_point;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use nix::{time::ClockId, unistd::Pid};
use parking_lot::{Mutex as SyncMutex, MutexGuard};
use pollux_cgroup::VmCgroup;
use pollux_memory::GuestMemory;
use pollux_net::{KernelNicFence, ViolationRecord};
use pollux_qemu::{GuestAgent, QemuMachine, QemuMachineStatus, QmpError, VcpuStats, VncConnection};
use pollux_replication::{
    EpochHistory, EpochStats, GuestResult, MemoryVerifyProgress, ReplicableGuest, ReplicatedGuestError,
    dirty_page_readers::FormerPairDirtyPages,
};
use pollux_state::{
    id::{Generation, MacAddr, VmId, VolumeId},
    vm::{HotpluggableDevice, Nic, VmSpec},
    vm_limits::VmLimits,
};
use pollux_vm::VmEffectTicket;
use pollux_wire::OUTPUT_COMMIT_EVENTS;
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    super::hypervisor_traits::{
        ConsoleWriteResult, Guest, GuestInitialState, GuestResourceUsage, GuestResumeError, HotplugError, KeptGuestInfo,
    },
    GuestLaunchRequest, MachineSupervision, QemuMachineFactory, blocking, destroy_cgroup,
    dirty_tracking::SharedDirtyTracker,
    driver_init_wait::GuestDriverInitTracker,
    drives::{self, GuestDrives},
    error_context,
    guest_agent_monitor::GuestAgentMonitor,
    nics::{GuestNics, NicPort},
    pause_resume::GuestPauseResumeState,
    rescuer::{RescueRecord, Rescuer},
    trial_state_load::DeviceStateTrialLoader,
    video_memory_copy::{self, VideoMemoryCopy},
    zero_memory,
};
use crate::guard_context::GuardContext;

/// Expected maximum time until a killed QEMU is gone, in milliseconds. If the kernel cannot end it, the wait continues,
/// with a log line at this interval.
const KILL_WARN_MS: u64 = 10_000;
/// Maximum time for flushing the guest's disks before it is paused. The rest is flushed during the pause.
const PRE_PAUSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Longest wait for QEMU to answer a probe, or to close its monitor. One that is merely slow may hold the guest's last
/// copy.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time until the console of an ended QEMU has been read to its end, in milliseconds. Otherwise the guest
/// counts as having written to it.
const CONSOLE_END_MS: u64 = 2_000;

/// A guest in QEMU.
pub(super) struct QemuGuest {
    vm: VmId,
    /// See [`GuestLaunchRequest::offloads`].
    offloads: bool,
    has_screen: bool,
    factory: Arc<QemuMachineFactory>,
    machine: QemuMachine,
    memory: Arc<GuestMemory>,
    cgroup: Option<Arc<VmCgroup>>,
    rescuer: Option<Rescuer>,
    /// The rescuer's current record.
    /// Lock order: this, then the locks of the drives and the console.
    rescue_record: SyncMutex<Option<RescueRecord>>,
    limits: watch::Sender<limits::WantedLimits>,
    limit_wait: SyncMutex<limits::LimitWait>,
    dimm_slots: pollux_state::hot_add::DimmSlots,
    pub(super) nics: GuestNics,
    drives: GuestDrives,
    tracker: Arc<Mutex<SharedDirtyTracker>>,
    /// Lock order: this, then `tracker`.
    standby_huge_pages: Mutex<huge_pages::StandbyHugePages>,
    pub(super) run: GuestPauseResumeState,
    /// Lock order: this, then its `compared` channel or the dirty bitmap of a reader in its `traces`.
    lockstep: SyncMutex<GuestLockstepState>,
    /// Devices that a driver is setting up.
    setups: SyncMutex<GuestDriverInitTracker>,
    /// The guest agent, and its answers.
    agent: GuestAgentMonitor,
    trial: DeviceStateTrialLoader,
    /// True if its memory belongs to the next incarnation or the next machine, or is retained.
    pub(super) memory_handed_off: AtomicBool,
    /// True until a guest is loaded into it: QEMU has not written its memory.
    is_standby: AtomicBool,
    /// Its device state for the next incarnation, until it runs again.
    saved: SyncMutex<Option<Bytes>>,
    pub(super) stopped: CancellationToken,
}

/// Lockstep with the secondaries that a guest has had, one after the other.
#[derive(Default)]
struct GuestLockstepState {
    /// Their number.
    secondaries: u64,
    /// The last of them for which its output is no longer held.
    last_released: u64,
    /// Its vCPU threads, from the first secondary on.
    vcpus: Option<Arc<VcpuStats>>,
    /// The cost of lockstep with the last secondary.
    costs: EpochHistory,
    /// Delay of the frames that were released last.
    waited: Option<Duration>,
    /// The progress of comparing its secondary's copy.
    compared: watch::Sender<Option<MemoryVerifyProgress>>,
    traces: FormerPairDirtyPages,
}

/// Everything that a machine has let out so far.
#[derive(Clone, Copy, PartialEq, Eq)]
struct OutputTotals {
    frames: u64,
    console_bytes: u64,
    disk_writes: u64,
}

/// A request's key in the kernel fence. Unique among those outstanding within the fence's time limit.
fn fence_key(ticket: VmEffectTicket) -> u32 {
    u32::try_from(ticket.0 & u64::from(u32::MAX)).unwrap_or_default()
}

impl QemuGuest {
    pub(super) fn new(
        factory: Arc<QemuMachineFactory>,
        request: &GuestLaunchRequest,
        (mut machine, agent): (QemuMachine, Option<GuestAgent>),
        memory: Arc<GuestMemory>,
        MachineSupervision { cgroup, rescuer }: MachineSupervision,
        ports: Vec<NicPort>,
        drives: GuestDrives,
    ) -> Arc<Self> {
        let is_standby = request.initial_state != GuestInitialState::Boot;
        let video = match machine.video() {
            Some(video) if !is_standby => Some(VideoMemoryCopy::new(video.clone(), memory.clone())),
            // A standby's video memory is empty, and must not be copied before a guest is loaded.
            _ => None,
        };
        let tracked = SharedDirtyTracker::new(machine.take_tracking(), video);

        let run = GuestPauseResumeState::default();
        let agent = GuestAgentMonitor::new(agent.map(|agent| agent.with_halt_lock(run.halt_lock())));
        Arc::new(Self {
            vm: request.vm,
            offloads: request.offloads,
            has_screen: request.spec.screen,
            trial: DeviceStateTrialLoader::new(factory.clone(), request),
            factory,
            nics: GuestNics::new(request, ports),
            machine,
            memory,
            cgroup,
            rescuer,
            rescue_record: SyncMutex::default(),
            dimm_slots: request.dimm_slots,
            limits: watch::Sender::new(limits::WantedLimits { limits: request.spec.limits(), is_boosted: is_standby }),
            limit_wait: SyncMutex::default(),
            drives,
            tracker: Arc::new(Mutex::new(tracked)),
            standby_huge_pages: Mutex::default(),
            run,
            lockstep: SyncMutex::default(),
            setups: SyncMutex::default(),
            agent,
            memory_handed_off: AtomicBool::new(false),
            is_standby: AtomicBool::new(is_standby),
            saved: SyncMutex::default(),
            stopped: CancellationToken::new(),
        })
    }

    /// Maintains the guest through its agent until it ends.
    pub(super) async fn monitor_agent(self: Arc<Self>) {
        self.agent.run(&self).await;
    }

    pub(super) fn name(&self) -> &str {
        self.machine.name()
    }

    /// True if it is in lockstep.
    pub(super) fn is_in_lockstep(&self) -> bool {
        self.lockstep().costs.is_active(Instant::now())
    }

    pub(super) fn mark_clock_synced(&self) {
        self.lockstep().costs.reset_clock_lag();
    }

    fn lockstep(&self) -> MutexGuard<'_, GuestLockstepState> {
        self.lockstep.lock()
    }

    /// Closes the gate permanently, kills the process and waits for its exit.
    async fn shut_down(&self) {
        self.close_gate().await;
        self.machine.kill();
        // Nothing else may begin for this VM while the process exists (safety rule 18).
        while tokio::time::timeout(Duration::from_millis(KILL_WARN_MS), self.machine.child().exited()).await.is_err() {
            tracing::error!(vm = self.machine.name(), "a killed QEMU has not exited; it is stuck in the kernel");
        }
    }

    /// Scans for all readers. Returns the number of pages that were written since anybody's last scan.
    async fn scan_dirty_pages(&self) -> GuestResult<u64> {
        let mut tracked = self.tracker.clone().lock_owned().await;
        let pages = self.memory.pages();
        blocking(move || tracked.scan(pages)).await
    }

    /// Resizes the disk in this slot of a paused guest, unless that was done already.
    async fn resize_disk(&self, disk: usize, size: u64) -> GuestResult<()> {
        if !self.drives.sizes_unknown_to_guest().contains(&(disk, size)) {
            return Ok(());
        }
        let socket = self.drives.reconnect(disk).await?;
        let resized = self.machine.grow_disk(disk, socket, size).await;
        // Also after a failure: another attempt would close the connection that QEMU may have switched to.
        self.drives.set_guest_size(disk, size);
        resized.map_err(error_context("resizing a disk"))
    }

    /// Volumes may have grown since a standby was made, and its guest may know that: it must not find a smaller disk
    /// (safety rule 13). Or they have grown before this machine was made, and nobody has told the guest.
    async fn resize_grown_disks(&self) -> GuestResult<()> {
        for (disk, size) in self.drives.sizes_unknown_to_guest() {
            self.resize_disk(disk, size).await?;
        }
        for volume in self.drives.grown_volumes() {
            if let Some((disk, size)) = self.drives.grow(volume).await? {
                self.resize_disk(disk, size).await?;
            }
        }
        Ok(())
    }

    /// Halts the guest briefly.
    async fn halt_with(&self, stop: impl Future<Output = Result<(), QmpError>>) -> GuestResult<()> {
        self.run.begin_halt().await;
        let stopped = stop.await.map_err(error_context("stop"));
        if stopped.is_err() {
            // The guest must not stay halted because of the error.
            let _ = self.unpause().await;
        }
        stopped
    }

    async fn output_totals(&self) -> OutputTotals {
        OutputTotals {
            frames: self.nics.frames_out().await,
            console_bytes: self.log().end(),
            disk_writes: self.drives.changes(),
        }
    }

    /// Ends a machine that did not resume its guest. `before`: the totals of its output until then.
    async fn abort_resume(&self, why: ReplicatedGuestError, before: OutputTotals) -> GuestResumeError {
        self.shut_down().await;
        // The returned error reports its end, so the task that forwards its events must not.
        self.stopped.cancel();

        // Its guest may have executed something. That does not matter if nothing was let out. Its last output may still
        // be in its console's socket.
        let console = tokio::time::timeout(Duration::from_millis(CONSOLE_END_MS), self.machine.console().wait_closed());
        if console.await.is_ok() && self.output_totals().await == before {
            return GuestResumeError::Ended(why);
        }
        GuestResumeError::Unknown(why)
    }

    /// Opens the disks and the gates of a guest that is about to run at `generation`.
    async fn open_devices(&self, generation: Generation) -> GuestResult<()> {
        self.drives.open(generation).await?;
        self.resize_grown_disks().await?;
        self.enable_rescue(generation)?;
        self.nics.open(generation).await
    }

    /// Saves the device state for the next incarnation, and brings the copy of the video memory up to date.
    async fn save_for_keeping(&self) -> GuestResult<Bytes> {
        let saved = self.saved.lock().clone();
        let state = match saved {
            // An earlier attempt failed after this. QEMU does not save a second time.
            Some(state) => state,
            None => self.save().await?,
        };
        *self.saved.lock() = Some(state.clone());

        let mut tracked = self.tracker.clone().lock_owned().await;
        let pages = self.memory.pages();
        blocking(move || tracked.sync_video(pages)).await?;
        Ok(state)
    }

    /// The guest was not resumed, and will not send anything.
    async fn stay_paused(&self, why: ReplicatedGuestError) -> GuestResumeError {
        self.nics.close().await;
        if self.drives.awaits_shared_storage() {
            return GuestResumeError::StorageUnavailable(why);
        }
        GuestResumeError::StillPaused(why)
    }
}

#[async_trait]
impl Guest for QemuGuest {
    async fn resume(&self, generation: Generation) -> Result<(), GuestResumeError> {
        let _guard = self.run.begin_resume().await;
        let before = self.output_totals().await;

        let opened = self.open_devices(generation).await;
        *self.saved.lock() = None;
        let requested_at = Instant::now();
        let result = match opened {
            Ok(()) => self.machine.cont().await,
            // No later attempt brings back what a disk has lost.
            Err(error) if self.drives.lost_writes().is_some() => return Err(self.abort_resume(error, before).await),
            Err(error) => return Err(self.stay_paused(error).await),
        };

        // KVM reports only now whether it can execute this guest at all.
        if result.is_ok()
            && let Ok(QemuMachineStatus::Failed(status)) = self.machine.status().await
        {
            let why = format!("this host cannot execute the guest (QEMU: {status})");
            return Err(self.abort_resume(ReplicatedGuestError(why), before).await);
        }

        match result {
            Ok(paused_for) => {
                // On a busy host the guest has run for a while by now. QEMU's timestamp is by the wall clock, which may
                // have been set meanwhile.
                let running_for = self.machine.time_since_resume().unwrap_or_default().min(requested_at.elapsed());
                self.run.with_clock(|clock| clock.on_resume_at(Instant::now() - running_for, paused_for));
                self.run.mark_resumed(&self.stopped);
                self.agent.wake.notify_one();
                self.schedule_boost_end();
                Ok(())
            }
            Err(error @ (QmpError::Rejected { .. } | QmpError::Busy { .. })) => {
                Err(self.stay_paused(error_context("cont")(error)).await)
            }
            // QEMU may have executed the command, so the guest cannot count as paused.
            Err(error @ (QmpError::Slow { .. } | QmpError::Closed { .. })) => {
                Err(self.abort_resume(error_context("cont")(error), before).await)
            }
        }
    }

    async fn is_dead(&self) -> bool {
        let answer = tokio::time::timeout(PROBE_TIMEOUT, self.machine.status()).await;
        // Only a closed monitor proves it. A QEMU that neither responds nor exits counts as alive (safety rule 17).
        matches!(answer, Ok(Err(QmpError::Closed { .. })))
    }

    async fn before_pause(&self) {
        self.drives.flush(PRE_PAUSE_FLUSH_TIMEOUT).await;
    }

    async fn flush_disks(&self) {
        self.drives.finish_writes().await;
    }

    async fn pause(&self) -> GuestResult<()> {
        let ran = self.run.may_run();
        self.run.begin_pause().await;
        self.stop_at_safe_point(ran).await?;
        // QEMU sends no more frames; those that it has sent precede the pause.
        self.nics.drain_and_close().await;
        self.machine.console().read_pending();
        Ok(())
    }

    fn stamp_request(&self, ticket: VmEffectTicket) {
        self.nics.stamp_request(fence_key(ticket));
    }

    fn unlock_fence(&self, ticket: VmEffectTicket) -> bool {
        self.nics.try_each_fence("unlock", |fence| fence.unlock(fence_key(ticket)))
    }

    async fn advance(&self, generation: Generation, time: Duration, keep: Option<VmEffectTicket>) -> GuestResult<()> {
        self.advance_rescue_record(generation)?;
        self.nics.advance(generation, time, keep.map(fence_key)).await
    }

    fn hold_count(&self) -> u64 {
        self.lockstep().secondaries
    }

    async fn stop_holding(&self, number: u64) {
        {
            let mut lockstep = self.lockstep();
            lockstep.last_released = lockstep.last_released.max(number);
            lockstep.costs.clear();
        }
        tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "hold_ended", hold = number);
        self.drives.end_pair(number).await;
        self.nics.stop_holding(number).await;
        self.machine.console().stop_holding(number);
        self.machine.screen_gate().stop_holding(number);
    }

    fn renew_fence(&self) -> bool {
        self.nics.try_each_fence("renew the fence", KernelNicFence::renew)
    }

    async fn close_gate(&self) {
        self.run.forbid();
        self.nics.close_permanently().await;
    }

    async fn announce(&self) {
        self.nics.announce().await;
    }

    async fn throttle(&self, percent: u8) -> GuestResult<()> {
        self.machine.throttle(percent).await.map_err(error_context("its CPU throttle"))
    }

    async fn first_frame(&self) -> Instant {
        self.nics.first_frame().await
    }

    async fn power_button(&self) -> GuestResult<()> {
        self.machine.powerdown().await.map_err(error_context("system_powerdown"))
    }

    fn set_paused_since(&self, since: Instant) {
        self.run.with_clock(|clock| clock.on_arrival(since));
    }

    async fn load(&self, state: Bytes) -> GuestResult<()> {
        self.nics.restore_inner_macs(&drives::inner_macs(&state)?);
        let state = self.drives.receive(state)?;
        self.before_loading().await;
        let state = if self.has_screen { video_memory_copy::append_to_state(state, &self.memory) } else { state };
        self.machine.load_state(state).await.map_err(ReplicatedGuestError::with_causes)?;
        if let Some(video) = self.machine.video() {
            self.tracker.lock().await.set_video(VideoMemoryCopy::new(video.clone(), self.memory.clone()));
        }
        Ok(())
    }

    fn enable_rescue(&self, generation: Generation) -> GuestResult<()> {
        self.write_rescue_record(Some(generation))
    }

    async fn keep(&self, generation: Generation) -> GuestResult<()> {
        let kept =
            self.factory.kept_guests.get().ok_or_else(|| ReplicatedGuestError::new("this node keeps no guests"))?;
        self.factory.discard_retained_memory(self.vm);
        self.drives.prepare_keep();
        let state = self.save_for_keeping().await?;
        let memory = self.memory.fd().try_clone_to_owned().map_err(error_context("its memory"))?;

        // Set this first: dropping this future does not stop the work, and the memory must not be freed under the next
        // incarnation.
        self.memory_handed_off.store(true, Ordering::Release);
        let console = self.log();
        let held_console = self.console_since(console.end()).bytes;
        let info =
            KeptGuestInfo { generation, console, held_console, paused_at: self.run.with_clock(|clock| clock.since()) };
        let result = kept.keep(self.vm, info, memory, state).await;
        if result.is_err() {
            self.memory_handed_off.store(false, Ordering::Release);
        }
        result
    }

    async fn step_down(&self, request: GuestLaunchRequest) -> GuestResult<Arc<dyn Guest>> {
        let written = if self.is_standby.load(Ordering::Acquire) { Ok(0) } else { self.scan_dirty_pages().await };
        // The sink of the next pair has the memory.
        self.memory_handed_off.store(true, Ordering::Release);
        self.destroy().await;

        // The memory counts as a copy only if it is unchanged since the last epoch (safety rule 25).
        let pages = written?;
        if pages > 0 {
            return Err(ReplicatedGuestError(format!("{pages} pages of its memory changed after its last epoch")));
        }

        // If the memory is retained, this marks it as in use again.
        self.factory.take_retained_memory(&request);
        self.factory.launch(request, self.memory.clone(), None).await
    }

    async fn destroy(&self) {
        // A rescuer may let the guest run for a moment, which would change the memory under its trace or its next machine.
        self.disable_rescue();
        // This is read first, because a stopped machine never counts as the owner of its memory.
        let owns_memory = self.owns_memory();
        self.stopped.cancel();
        if owns_memory {
            self.close_gate().await;
            if let Err(error) = self.save_trace().await {
                tracing::debug!(vm = self.machine.name(), %error, "its retained memory will be compared in full");
            }
        }

        self.shut_down().await;
        // Its vCPUs may have groups of their own within that of the VM, which is removed next.
        if let Err(error) = self.machine.throttle(0).await {
            tracing::warn!(%error, "cannot remove the throttle of a stopped guest");
        }
        destroy_cgroup(self.cgroup.clone()).await;
        if let Some(rescuer) = &self.rescuer {
            rescuer.stop().await;
        }
        self.drives.shutdown().await;
        self.nics.destroy(&self.factory.roster.retired_counters).await;

        // Retained memory outlives the machine (safety rule 26).
        if self.factory.retained.get().is_some_and(|retained| retained.release(self.vm)) {
            self.memory_handed_off.store(true, Ordering::Release);
        }
        if self.memory_handed_off.load(Ordering::Acquire) {
            return;
        }

        // Migration sessions may still reference the memory; its pages are freed now. They were cancelled earlier, so
        // they cannot hand over anything they read.
        if let Err(error) = zero_memory(&self.memory).await {
            tracing::error!(vm = self.machine.name(), %error, "cannot free the memory of a stopped guest");
        }
    }

    async fn measure_pause(&self) -> GuestResult<Duration> {
        let mut halted = Duration::ZERO;
        // The first halt takes longer than later ones.
        for _ in 0..2 {
            self.prepare_pause().await;
            let began = Instant::now();
            self.pause_to_save().await?;
            let saved = self.machine.checkpoint().await;
            self.unpause().await?;
            halted = began.elapsed();
            saved.map_err(ReplicatedGuestError::with_causes)?;
        }
        Ok(halted)
    }

    fn set_limits(&self, limits: VmLimits) {
        self.limits.send_if_modified(|wanted| {
            let differs = wanted.limits != limits;
            wanted.limits = limits;
            differs
        });
    }

    fn kill(&self) {
        self.machine.kill();
    }

    fn stalled_volumes(&self) -> Vec<(VolumeId, String)> {
        self.drives.stalled_volumes()
    }

    fn unsaved_firmware(&self) -> Option<(VolumeId, String)> {
        let (volume, age, why) = self.drives.unsaved()?;
        Some((volume, format!("not saved for {} s: {why}", age.as_secs())))
    }

    fn cost(&self) -> Option<EpochStats> {
        let held_bytes = self.nics.held_bytes() + *self.machine.console().held().borrow();
        self.lockstep().costs.stats().map(|cost| EpochStats { held_bytes, ..cost })
    }

    fn comparison(&self) -> Option<watch::Receiver<Option<MemoryVerifyProgress>>> {
        Some(self.lockstep().compared.subscribe())
    }

    async fn grow(&self, volume: VolumeId) -> GuestResult<()> {
        let Some((disk, size)) = self.drives.grow(volume).await? else { return Ok(()) };
        self.prepare_pause().await;
        self.pause_briefly().await?;
        // The guest is resumed even if this fails.
        let resized = self.resize_disk(disk, size).await;
        self.unpause().await?;
        resized
    }

    async fn plug(
        &self,
        generation: Generation,
        spec: &VmSpec,
        device: &HotpluggableDevice,
    ) -> Result<(), HotplugError> {
        let plugged = self.hotplug(generation, spec, device).await;
        // The limits apply to the new device, too.
        self.limits.send_modify(|_| {});
        plugged
    }

    async fn unplug(&self, spec: &VmSpec, device: &HotpluggableDevice, force: bool) -> GuestResult<()> {
        self.hot_unplug(spec, device, force).await
    }

    async fn probe(
        &self,
        probe: &pollux_qemu::GuestProbe,
    ) -> Result<pollux_qemu::GuestProbeReply, pollux_qemu::GuestAgentError> {
        self.agent.probe(probe).await
    }

    async fn freeze(&self) -> bool {
        self.agent.freeze().await
    }

    async fn thaw(&self) {
        self.stopped.run_until_cancelled(self.agent.thaw()).await;
    }

    async fn wait_firmware_saved(&self) -> bool {
        self.drives.wait_firmware_saved().await
    }

    fn addresses(&self) -> Option<Vec<IpAddr>> {
        self.agent.addresses()
    }

    fn agent_unresponsive_since(&self) -> Option<u64> {
        self.agent.unresponsive_since()
    }

    fn disconnected_nics(&self) -> Vec<(MacAddr, String)> {
        self.nics.problems()
    }

    fn set_guards(&self, nics: &[Nic], context: GuardContext) {
        self.nics.set_guards(nics, context);
    }

    fn guard_violations(&self) -> Vec<(MacAddr, ViolationRecord)> {
        self.nics.guard_violations()
    }

    async fn usage(&self) -> Option<GuestResourceUsage> {
        let pid = self.machine.child().pid();
        let frames = self.nics.counters().await;
        let cpu_time = ClockId::pid_cpu_clock_id(Pid::from_raw(pid)).and_then(ClockId::now).ok()?.into();
        Some(GuestResourceUsage {
            pid,
            cpu_time,
            cpu_wait: self.machine.vcpu_wait(),
            memory_bytes: self.memory.allocated_bytes().ok()?,
            disks: self.disk_traffic().await,
            received_bytes: frames.bytes_in,
            sent_bytes: frames.bytes_out,
        })
    }

    fn console_position(&self) -> watch::Receiver<u64> {
        self.machine.console().written()
    }

    async fn screen(&self) -> GuestResult<VncConnection> {
        if !self.has_screen {
            return Err(ReplicatedGuestError::new("it has no screen"));
        }
        self.machine.screen().await.map_err(error_context("its screen"))
    }

    async fn send_input(&self, screen: &VncConnection, input: &[u8]) -> GuestResult<bool> {
        let Some(_running) = self.run.lock_running().await else { return Ok(false) };
        // QEMU stops a guest whose disk has failed by itself.
        if !self.drives.stalled_volumes().is_empty()
            && !matches!(self.machine.status().await, Ok(QemuMachineStatus::Running))
        {
            return Ok(false);
        }

        screen.send_input(input).await.map_err(error_context("its screen"))?;
        Ok(true)
    }

    fn write_console(&self, bytes: &[u8]) -> ConsoleWriteResult {
        match self.run.unless_paused(|| self.machine.console().write_input(bytes)) {
            Some(Ok(0)) => ConsoleWriteResult::Full,
            Some(Ok(taken)) => ConsoleWriteResult::Accepted(taken),
            // A console that QEMU has closed accepts nothing; the end of its machine is reported elsewhere.
            Some(Err(_)) | None => ConsoleWriteResult::Paused,
        }
    }
}
