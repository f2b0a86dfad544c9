//! Gives replication access to a guest's memory, device state and output, for a secondary or a migration target.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use pollux_failpoints::{
    failpoints::{self, Failpoint},
    safeguard_switches::{self, DisableableSafeguard},
};
use pollux_memory::PageSet;
use pollux_qemu::DeviceStateLayout;
use pollux_replication::{
    ConsoleLog, EpochHistory, EpochSample, GuestResult, MemoryVerifyProgress, NextPairRole, PagedMemory,
    ReplicableGuest, ReplicatedGuestError, RetainedMemoryInfo,
    dirty_page_readers::{DirtyPageReader, FormerPairDirtyPages},
};
use pollux_state::{
    id::{NodeId, OpId},
    limits::PAIR_FENCE_MS,
};
use pollux_vm::{VmEffectTicket, migration_messages::GuestClockTarget};
use pollux_wire::rpc_error_codes::error_chain;
use tokio::time::Instant;

use super::{
    super::{blocking, drives, error_context},
    PRE_PAUSE_FLUSH_TIMEOUT, QemuGuest, fence_key,
};
use crate::hypervisor_traits::Guest;

/// Maximum time for which a copy waits until its host's bridges pass its frames: the spanning tree protocol takes 30 s
/// by default. Less than a source waits for the copy.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval at which that is checked.
const FORWARDING_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum output of a guest in lockstep that its secondary does not cover yet, in bytes. Above this the guest is
/// paused. Between two checks a guest sends no more than a few times this.
const HELD_BYTES_MAX: u64 = 32 << 20;
/// The same for its console: half of the kept output.
const HELD_CONSOLE_BYTES_MAX: u64 = 32 << 10;

/// An epoch's fence key, distinct from those of log requests.
fn epoch_key(epoch: u64) -> u32 {
    fence_key(VmEffectTicket(epoch)) | (1 << 31)
}

impl QemuGuest {
    /// Adds the MAC addresses behind its NICs to a device state, so that its next host can announce them.
    fn with_inner_macs(&self, state: Bytes) -> GuestResult<Bytes> {
        drives::with_inner_macs(state, self.nics.inner_macs())
    }
}

#[async_trait]
impl ReplicableGuest for QemuGuest {
    fn memory(&self) -> Arc<dyn PagedMemory> {
        self.memory.clone()
    }

    async fn populated(&self) -> GuestResult<PageSet> {
        let memory = self.memory.clone();
        blocking(move || {
            let mut set = PageSet::empty(memory.pages());
            let ranges = memory.data_ranges().map_err(error_context("the memory's extents"))?;
            for range in ranges {
                set.insert_range(range);
            }
            Ok(set)
        })
        .await
    }

    async fn track(&self) -> GuestResult<DirtyPageReader> {
        let mut tracked = self.tracker.clone().lock_owned().await;
        let memory = self.memory.clone();
        blocking(move || tracked.add_reader(&memory)).await
    }

    async fn scan(&self, reader: &DirtyPageReader, dirty: &mut PageSet) -> GuestResult<()> {
        let scanned = self.scan_dirty_pages().await;
        // Even a failed scan may have found pages.
        reader.take(dirty);
        scanned.map(drop)
    }

    fn traces(&self) -> FormerPairDirtyPages {
        self.lockstep().traces.clone()
    }

    fn begin_epochs(&self, pair: OpId, reader: &DirtyPageReader) {
        self.lockstep().traces.begin(pair, reader);
        if self.owns_memory() {
            self.retain_memory(None);
        }
    }

    fn retained_memory(&self) -> Option<RetainedMemoryInfo> {
        self.factory.retained.get()?.get(self.vm)
    }

    fn mark_synced(&self, pair: Option<OpId>) {
        if self.is_standby.load(Ordering::Acquire) && self.owns_memory() {
            self.retain_memory(pair.map(|pair| (pair, None)));
            self.track_in_background();
        }
    }

    async fn allocate(&self, pages: Range<u64>) {
        self.allocate_huge_pages(pages).await;
    }

    async fn save(&self) -> GuestResult<Bytes> {
        // QEMU flushes its disks for that; they get no requests afterwards.
        let state = self.machine.save_state().await.map_err(ReplicatedGuestError::with_causes)?;
        self.with_inner_macs(self.drives.hand_over(state).await?)
    }

    fn next_secondary_number(&self) -> u64 {
        let mut lockstep = self.lockstep();
        lockstep.secondaries += 1;
        lockstep.secondaries
    }

    async fn hold_output(&self, number: u64, secondary: NodeId, after: u64) -> GuestResult<()> {
        self.drives.begin_pair(number, secondary, after).await?;

        match self.machine.vcpu_stats().await {
            Ok(vcpus) => self.lockstep().vcpus = Some(Arc::new(vcpus)),
            // Without measurements it counts as busy all the time.
            Err(error) => {
                tracing::warn!(
                    vm = self.machine.name(),
                    error = %error_chain(&error),
                    "cannot read the CPU time of its vCPUs"
                )
            }
        }
        self.lockstep().costs = EpochHistory::default();
        self.lockstep().compared.send_replace(None);

        self.nics.hold(number).await;
        self.machine.console().hold(number);
        self.machine.screen_gate().hold(number);

        // The pair may have ended meanwhile, before there was anything to release.
        if self.lockstep().last_released >= number {
            self.stop_holding(number).await;
            return Err(ReplicatedGuestError::new("its secondary is gone"));
        }
        Ok(())
    }

    async fn state_for(&self, role: NextPairRole, secondary: NodeId, state: Bytes) -> GuestResult<Bytes> {
        let devices = drives::device_state(&state)?;
        self.with_inner_macs(match role {
            NextPairRole::Primary => self.drives.state_for_next_owner(secondary, &devices).await?,
            NextPairRole::Secondary => self.drives.state_for_next_secondary(secondary, &devices)?,
        })
    }

    async fn reclaim_volumes(&self) {
        if self.run.may_run()
            && let Err(error) = self.drives.cancel_regroup().await
        {
            // The guest notices, and stalls or is restarted.
            tracing::error!(vm = self.machine.name(), %error, "cannot take back the disks of a guest that stays");
        }
    }

    fn clock_target(&self) -> Option<GuestClockTarget> {
        self.run.with_clock(|clock| clock.target())
    }

    fn inherit_clock_target(&self, target: Option<GuestClockTarget>, arrived: Instant) {
        self.run.with_clock(|clock| clock.inherit(target, arrived));
    }

    fn vcpu_times(&self) -> Vec<Duration> {
        let vcpus = self.lockstep().vcpus.clone();
        vcpus.map(|vcpus| vcpus.cpu_times()).unwrap_or_default()
    }

    async fn wait_until_idle(&self, limit: Duration) {
        let vcpus = self.lockstep().vcpus.clone();
        if let Some(vcpus) = vcpus {
            // The runtime's own timer is too coarse.
            let _ = tokio::task::spawn_blocking(move || vcpus.wait_idle(limit)).await;
        }
    }

    async fn wait_until_reachable(&self) {
        let began = Instant::now();
        while began.elapsed() < FORWARDING_TIMEOUT {
            if !self.nics.is_forwarding_delayed().await {
                return;
            }
            tokio::time::sleep(FORWARDING_POLL_INTERVAL).await;
        }
        tracing::warn!(
            vm = %self.vm,
            "its bridge is not forwarding yet; the migration continues, and the guest will be announced later"
        );
    }

    async fn prepare_pause(&self) {
        // The rest is flushed while the guest is paused.
        self.drives.flush(PRE_PAUSE_FLUSH_TIMEOUT).await;
    }

    async fn pause_briefly(&self) -> GuestResult<()> {
        self.halt_with(self.machine.stop()).await
    }

    async fn pause_to_save(&self) -> GuestResult<()> {
        self.halt_with(self.machine.stop_to_save()).await
    }

    async fn checkpoint(&self, epoch: u64) -> GuestResult<Bytes> {
        // The guest is halted: its output until now belongs to this epoch, and only an epoch ends one.
        let sealing = async {
            self.nics.seal().await;
            self.machine.console().seal();
            self.machine.screen_gate().seal();
        };
        let (state, ()) = tokio::join!(self.machine.checkpoint(), sealing);
        let state = state.map_err(ReplicatedGuestError::with_causes)?;
        self.with_inner_macs(self.drives.end_epoch(epoch, state).await?)
    }

    fn can_resume_from(&self, state: &[u8]) -> bool {
        drives::unpack(state).is_none_or(|(_, devices)| !self.is_mid_setup(devices))
    }

    async fn sample_state(&self) -> GuestResult<Bytes> {
        self.machine.checkpoint().await.map_err(ReplicatedGuestError::with_causes)
    }

    async fn try_state(&self, state: Bytes) -> GuestResult<()> {
        self.trial.load(self.memory.clone(), state).await
    }

    async fn try_epoch(&self, state: Bytes) -> GuestResult<()> {
        self.try_state(drives::device_state(&state)?).await
    }

    fn check_state(&self, state: &[u8]) -> GuestResult<()> {
        let (_, devices) = drives::unpack(state).ok_or_else(drives::truncated_state)?;
        self.trial.check(devices)
    }

    fn is_complete_state(&self, state: &[u8]) -> bool {
        drives::unpack(state).is_some_and(|(_, devices)| DeviceStateLayout::parse(devices).is_ok())
    }

    async fn is_responsive(&self) -> bool {
        tokio::select! {
            biased;
            status = self.machine.status() => status.is_ok(),
            // A QEMU that is pausing waits for its disk requests, and responds to nothing. If the secondary was their
            // gateway, only the end of the pair brings another.
            () = self.drives.wait_for_unreachable_volume() => true,
        }
    }

    async fn unpause(&self) -> GuestResult<()> {
        self.run.end_halt(self.machine.cont()).await.map_err(error_context("cont"))
    }

    fn note_epoch(&self, epoch: u64) {
        self.nics.stamp_request(epoch_key(epoch));
    }

    async fn release(&self, epoch: u64) -> bool {
        // The kernel refuses an epoch that was acknowledged too late. Its output is then released with the next one
        // (safety rule 11).
        if !self.nics.for_each_fence("release an epoch", |fence| fence.unlock(epoch_key(epoch))).await {
            return false;
        }

        self.drives.mark_acked(epoch);
        failpoints::at(Failpoint::Releasing).await;
        let waited = self.nics.release(epoch).await;
        self.machine.console().release(epoch);
        self.machine.screen_gate().release(epoch);

        let mut lockstep = self.lockstep();
        lockstep.waited = waited;
        lockstep.traces.keep_last();
        true
    }

    fn record_epoch(&self, epoch: EpochSample) {
        let mut lockstep = self.lockstep();
        let output_delay = lockstep.waited.take();
        let now = Instant::now();
        // From now on its clock needs attention.
        if !lockstep.costs.is_active(now) {
            self.agent.wake.notify_one();
        }
        lockstep.costs.add(now, EpochSample { output_delay, ..epoch });
    }

    fn record_verify(&self, compared: MemoryVerifyProgress) {
        self.lockstep().compared.send_replace(Some(compared));
    }

    fn output_is_full(&self) -> bool {
        let console_bytes = *self.machine.console().held().borrow();
        self.nics.held_bytes() > HELD_BYTES_MAX || console_bytes > HELD_CONSOLE_BYTES_MAX
    }

    async fn wait_for_output(&self) {
        if safeguard_switches::is_off(DisableableSafeguard::HeldOutput) {
            // Without epochs the kernel's fence would close, and hide most of the harm.
            return tokio::time::sleep(Duration::from_millis(PAIR_FENCE_MS / 4)).await;
        }

        let mut held = self.nics.held().await;
        held.extend([self.machine.console().held(), self.machine.screen_gate().held()]);
        let mut waiting: FuturesUnordered<_> =
            held.into_iter().map(|mut held| async move { held.wait_for(|bytes| *bytes > 0).await.is_ok() }).collect();
        while let Some(has_output) = waiting.next().await {
            if has_output {
                return;
            }
        }
        // All channels are closed, so no output will come.
        std::future::pending().await
    }

    fn log(&self) -> ConsoleLog {
        let (start, bytes) = self.machine.console().log_with_offset();
        ConsoleLog { start, bytes }
    }

    fn console_since(&self, from: u64) -> ConsoleLog {
        let (start, bytes) = self.machine.console().all_since(from);
        ConsoleLog { start, bytes }
    }

    fn prepend_console(&self, log: &ConsoleLog) {
        self.machine.console().restore(log.start, &log.bytes);
    }
}
