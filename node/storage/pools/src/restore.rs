//! Fills a volume from a backup, first where its guest waits (safety rule 33, ADR 0055).
//!
//! It runs wherever the volume's writer is, and ends with the volume. The next writer continues from the log.
//!
//! ```text
//!   fetch --> write --> the guest may read --> flush --> RecordRestored --> the guest may write
//! ```

mod fetch_slots;
mod progress;

use std::{ops::Range, time::Duration};

use async_trait::async_trait;
use futures::{StreamExt as _, stream::FuturesUnordered};
use pollux_disk::{DiskError, ReadSegment};
use pollux_mirror::VolumeChunkSet;
use pollux_state::{BackupCommand, id::VolumeId, volume_restore::VolumeRestore};
use pollux_volume::{BarrierError, BarrierHandle, BlockedRequest, Volume, VolumeHandle};
use pollux_wire::rpc_error_codes::{BoxError, error_chain};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep, sleep_until},
};

pub(crate) use self::fetch_slots::FetchSlots;
use self::progress::RestoreProgress;
use crate::NodeStorage;

/// Fetches at the same time: at most, for the background, and for the background while the guest needs data.
const FETCHES_MAX: usize = 16;
const BACKGROUND_FETCHES: usize = 4;
const BACKGROUND_FETCHES_BESIDE_GUEST: usize = 1;
/// The time after a blocked request for which the guest counts as needing data.
const GUEST_ACTIVE_FOR: Duration = Duration::from_millis(500);
/// The amount of data after which progress is recorded, in bytes. A write of the guest may wait for it to be flushed.
const RECORD_BYTES: u64 = 128 << 20;
/// The interval at which less progress is recorded, and failed fetches are repeated.
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);

/// The repositories, as a restore sees them.
#[async_trait]
pub trait RestoreSource: Send + Sync {
    /// Reads a range of the disk in a backup. The result is shorter at the disk's end.
    async fn read(&self, source: &VolumeRestore, range: Range<u64>) -> Result<Vec<ReadSegment>, BoxError>;
}

/// The restore of one volume by one writer.
struct VolumeFiller {
    storage: NodeStorage,
    volume: VolumeId,
    handle: VolumeHandle,
    barrier: BarrierHandle,
    source: VolumeRestore,
}

/// Decides when one attempt to fill a volume fetches in the background, and when it records its progress.
struct FillState {
    progress: RestoreProgress,
    /// The reason why a range that is still missing could not be fetched.
    failure: Option<String>,
    /// Whether the log has such a reason.
    is_failure_reported: bool,
    /// The time until which the guest counts as needing data.
    guest_until: Instant,
    review_at: Instant,
    /// A review has passed since the last record.
    is_record_due: bool,
    /// After a failure the background waits for the next review.
    is_backing_off: bool,
}

impl FillState {
    fn new(source: &VolumeRestore) -> Self {
        Self {
            progress: RestoreProgress::new(&source.missing),
            failure: None,
            is_failure_reported: source.failure.is_some(),
            guest_until: Instant::now(),
            review_at: Instant::now() + REVIEW_INTERVAL,
            is_record_due: false,
            is_backing_off: false,
        }
    }

    /// True if nothing is left to fetch, and no unit waits to be recorded.
    fn is_finished(&self) -> bool {
        self.progress.is_written() && self.progress.complete_bytes() == 0
    }

    fn is_flush_behind(&self) -> bool {
        self.progress.complete_bytes() >= RECORD_BYTES
    }

    /// The number of fetches up to which the background may begin more.
    fn background_limit(&self, source: &VolumeRestore) -> usize {
        // A restore test fetches only what its guest uses.
        if source.restore_test.is_some() || self.is_backing_off || self.is_flush_behind() {
            0
        } else if Instant::now() < self.guest_until {
            BACKGROUND_FETCHES_BESIDE_GUEST
        } else {
            BACKGROUND_FETCHES
        }
    }

    /// True if there is something to record, and that should not wait any longer.
    fn should_record(&self, waiting: &[BlockedRequest]) -> bool {
        // A write of the guest waits until its units are recorded (safety rule 33).
        let is_awaited =
            waiting.iter().any(|request| request.is_write && self.progress.has_complete_unit_in(&request.range));
        let is_urgent = is_awaited || self.is_flush_behind() || self.progress.is_written();
        let has_news = self.progress.complete_bytes() > 0 || self.failure.is_some() != self.is_failure_reported;
        has_news && (is_urgent || self.is_record_due)
    }

    fn on_failed(&mut self, range: &Range<u64>, reason: Option<String>) {
        self.progress.on_failed(range);
        if reason.is_some() {
            self.failure = reason;
        }
        self.is_backing_off = true;
    }

    fn on_review(&mut self) {
        self.progress.retry();
        self.review_at = Instant::now() + REVIEW_INTERVAL;
        self.is_record_due = true;
        self.is_backing_off = false;
    }
}

impl NodeStorage {
    /// The number of volumes whose restore waits for others on this node to free a buffer.
    #[must_use]
    pub fn waiting_restores(&self) -> u64 {
        self.inner.fetch_slots.waiting()
    }

    /// Starts the restore of a volume that has just been opened, if it lacks data. False if the volume is gone.
    pub(super) fn resume_restore(&self, id: VolumeId, volume: &mut Volume, handle: &VolumeHandle) -> bool {
        // The newest state: an earlier writer of this generation may have recorded units until its sessions ended.
        let state = self.state();
        let Some(record) = state.volumes.get(&id) else { return false };
        if let Some(source) = record.restore.as_deref().cloned() {
            let barrier = volume.close_unrestored(handle, source.missing.ranges().collect());
            // The missing parts stay closed without a filler.
            if source.is_halted {
                return true;
            }
            let mut filler =
                VolumeFiller { storage: self.clone(), volume: id, handle: handle.clone(), barrier, source };
            self.spawn(Box::pin(async move { filler.run().await }));
        }
        true
    }
}

impl VolumeFiller {
    async fn run(&mut self) {
        while let Err(error) = self.fill().await {
            let no_units = Default::default();
            let is_writer = self.record(no_units, Some(error_chain(&error))).await;
            if !matches!(is_writer, Ok(true)) {
                return;
            }
            sleep(REVIEW_INTERVAL).await;

            // A failed flush may have lost any data that is not recorded, so the next attempt starts from the log.
            let state = self.storage.state();
            let Some(volume) = state.volumes.get(&self.volume) else { return };
            let Some(source) = volume.restore.as_deref() else { return };
            self.source = source.clone();
        }
    }

    /// Returns when the volume is complete or has stopped, or a flush fails.
    async fn fill(&self) -> Result<(), DiskError> {
        let mut state = FillState::new(&self.source);
        let mut blocked = self.barrier.blocked();
        let mut fetches = FuturesUnordered::new();
        let mut records = FuturesUnordered::new();
        // Background fetches that are done, but still wait for their bandwidth.
        let mut pauses = FuturesUnordered::new();
        // At most one request for a slot. It outlives each `select!`, or it would lose its place in the queue.
        let mut slot_requests = FuturesUnordered::new();
        while !state.is_finished() || !records.is_empty() {
            // The guest's requests go first.
            let waiting = blocked.borrow_and_update().clone();
            for request in &waiting {
                state.guest_until = Instant::now() + GUEST_ACTIVE_FOR;
                while fetches.len() < FETCHES_MAX
                    && let Some(range) = state.progress.next_for(&request.range, request.is_write)
                {
                    fetches.push(self.fetch(range, None));
                }
            }
            let limit = state.background_limit(&self.source);
            let wants_fetch = fetches.len() + pauses.len() < limit && state.progress.has_unrequested();
            if !wants_fetch {
                slot_requests.clear();
            } else if slot_requests.is_empty() {
                slot_requests.push(self.storage.inner.fetch_slots.acquire(self.source.repository));
            }

            if !state.progress.is_troubled() {
                state.failure = None;
            }
            if records.is_empty() && state.should_record(&waiting) {
                state.is_failure_reported = state.failure.is_some();
                state.is_record_due = false;
                records.push(self.record(state.progress.take_complete(), state.failure.clone()));
            }

            tokio::select! {
                Some((range, result)) = fetches.next() => match result {
                    Ok(background_bytes) => {
                        state.progress.on_written(&range);
                        if background_bytes > 0 {
                            pauses.push(self.storage.inner.bulk.acquire(background_bytes));
                        }
                    }
                    Err(reason) => state.on_failed(&range, reason),
                },
                // The range is chosen only now: the guest would wait for one that was taken, and so for the slot.
                Some(slot) = slot_requests.next() => {
                    if let Some(range) = state.progress.next_in_background() {
                        fetches.push(self.fetch(range, Some(slot)));
                    }
                }
                Some(_) = pauses.next() => {}
                Some(is_writer) = records.next() => if !is_writer? { break },
                changed = blocked.changed() => if changed.is_err() { break },
                () = sleep_until(state.review_at) => state.on_review(),
            }
        }
        Ok(())
    }

    /// Copies a range into the volume, and returns the bytes that count against the bandwidth limit. A failure has no
    /// reason if the volume is stopping or migrating. Only a background fetch has a `slot`.
    async fn fetch(
        &self,
        range: Range<u64>,
        slot: Option<OwnedSemaphorePermit>,
    ) -> (Range<u64>, Result<u64, Option<String>>) {
        let is_background = slot.is_some();
        let copy = async {
            let segments = self.storage.inner.backups.read(&self.source, range.clone()).await;
            let segments = segments.map_err(|error| Some(error_chain(&*error)))?;

            let mut offset = range.start;
            let mut writes = Vec::new();
            // The volume is empty where nothing was restored, so zeros need no write.
            for segment in &segments {
                if let ReadSegment::Data(data) = segment {
                    writes.push(self.barrier.write(offset, data.clone()));
                }
                offset += u64::from(segment.bytes());
            }
            futures::future::try_join_all(writes).await.map_err(|error| match error {
                BarrierError::NotInUse | BarrierError::Lifted => None,
                BarrierError::Disk(error) => Some(error_chain(&error)),
            })?;

            self.barrier.open_to_reads(VolumeChunkSet::covering(&range)).await;
            Ok(if is_background { ReadSegment::data_bytes(&segments) } else { 0 })
        };
        let result = copy.await;
        (range, result)
    }

    /// Makes units durable, records them, and opens them to the guest's writes. False if this is no longer the writer.
    async fn record(
        &self,
        (units, chunks): (Vec<u32>, VolumeChunkSet),
        failure: Option<String>,
    ) -> Result<bool, DiskError> {
        // The log may stop listing a unit only once that is on stable storage (safety rule 33).
        while !units.is_empty() {
            match self.barrier.flush().await {
                Ok(()) => break,
                Err(BarrierError::Disk(error)) => return Err(error),
                // The volume may be in a handover, from which its guest can return.
                Err(BarrierError::NotInUse | BarrierError::Lifted) => sleep(REVIEW_INTERVAL).await,
            }
        }

        let generation = self.handle.generation();
        let command = BackupCommand::RecordRestored { volume: self.volume, generation, units, failure };
        // This also waits for the local state, from which a later writer on this node starts.
        let is_recorded = self.storage.propose(command.into()).await.into_result().is_ok();
        if is_recorded {
            self.barrier.open_to_writes(chunks).await;
        }
        Ok(is_recorded)
    }
}
