//! Group commit for the activity log: decides when records must be on stable storage, and which requests wait for them.
//! Pure: the owner executes the [`ActivityLogJob`]s on the file, one at a time.
//!
//! ```text
//!   write or synced record --> proceeds | waits --> batch --job--> file --job done--> waiters resume
//!   lazy record ----------------------------------> the same batch, without a waiter
//! ```
//!
//! Records that arrive during a job form the next batch, and share one sync. Records are applied to the dirty map
//! immediately, in log order. Whether a write may begin depends on a separate set, `durable_extents`: those that are
//! active according to synced records and that no later record has settled.
//!
//! A batch that runs out of space stays ahead of later records: its waiters are notified, and it is retried when
//! another request waits. After any other failure the log is no longer written, and the replica has failed.

use std::ops::Range;

use pollux_mirror::{
    ChangedBlocksUpdate, DirtyMapRecord, EXTENT_BYTES, ExtentPremarker, ExtentSet, ReplicaDirtyBitmaps, VolumeChunkSet,
};
use pollux_wire::{codec::WireEncodeError, id::Generation, limits::EncodedSizeLimit};

use super::{
    extent_bitmap::ExtentBitmap,
    frames::{self, ActivityLogRecordBody, NewActivityLogFile, ReplayedActivityLog},
};

/// A larger record is not appended; the log is rewritten instead.
const RECORD_LIMIT: EncodedSizeLimit = EncodedSizeLimit::Control;
/// A larger dirty map is coarsened when the log is rewritten: missing and changed data is then recorded per extent.
const FINE_BYTES_MAX: usize = 4 << 20;
/// While this many records are to be written, further ones have to wait.
const LAZY_RECORDS_MAX: usize = 4096;

/// A waiting request, by a number that the owner interprets.
pub(crate) type Waiter = usize;

/// The in-memory state of a replica's activity log, with its unwritten records.
#[derive(Debug)]
pub(crate) struct ActivityLog {
    size: u64,
    dirty_map: ReplicaDirtyBitmaps,
    premarker: ExtentPremarker,
    fence: Generation,
    durable_extents: ExtentBitmap,
    file: ActivityLogByteOffsets,
    /// The next batch to write.
    next: ActivityLogBatch,
    /// The batch that is being written, and the state of the file afterwards.
    writing: Option<(ActivityLogBatch, ActivityLogByteOffsets)>,
    /// The last job ran out of space.
    full: bool,
    /// The log cannot be written any more.
    dead: bool,
    #[cfg(test)]
    pub(crate) fault: Option<InjectedActivityLogDefect>,
}

/// Deliberate defects, for negative controls.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InjectedActivityLogDefect {
    /// A change begins once its mark is written, without waiting for the sync.
    SkipSync,
    /// A record that arrives during a job counts as covered by it.
    JoinRunningSync,
}

/// The state of the file, in bytes.
#[derive(Debug, Clone, Copy)]
struct ActivityLogByteOffsets {
    end: usize,
    capacity: usize,
    /// The part that is known to be on stable storage.
    stable: usize,
    records: u64,
}

#[derive(Debug, Default)]
struct ActivityLogBatch {
    records: Vec<ActivityLogRecordBody>,
    /// Extents that changes may rely on once this batch is on stable storage.
    active: ExtentSet,
    waiters: Vec<Waiter>,
    sync: bool,
}

/// A job for the owner of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ActivityLogJob {
    /// Write `bytes` at `at`; with `sync`, then put the whole file on stable storage.
    Append { at: usize, bytes: Vec<u8>, sync: bool },
    /// Replace the log by a new file, on stable storage.
    Rewrite { bytes: Vec<u8> },
}

/// The result of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ActivityLogJobStatus {
    Done,
    /// Out of space; the old content is intact.
    Full,
    /// The content of the file is unknown.
    Failed,
}

impl ActivityLog {
    /// Continues the log of a replica of `size` bytes, in a file of `capacity` bytes that has only zeros after its end.
    pub(crate) fn new(replayed: ReplayedActivityLog, size: u64, capacity: usize) -> Self {
        let ReplayedActivityLog { fence, dirty_map, end, records, .. } = replayed;
        Self {
            size,
            // It was read from the disk, but perhaps from a cache: only the next sync makes it certain.
            durable_extents: ExtentBitmap::new(size),
            file: ActivityLogByteOffsets { end, capacity, stable: 0, records },
            dirty_map,
            premarker: ExtentPremarker::default(),
            fence,
            next: ActivityLogBatch::default(),
            writing: None,
            full: false,
            dead: false,
            #[cfg(test)]
            fault: None,
        }
    }

    /// The replica has `size` bytes now.
    pub(crate) fn grow(&mut self, size: u64) {
        self.durable_extents.grow(size);
        self.size = self.size.max(size);
    }

    pub(crate) fn dirty_map(&self) -> &ReplicaDirtyBitmaps {
        &self.dirty_map
    }

    /// The highest generation in the log.
    pub(crate) fn fence(&self) -> Generation {
        self.fence
    }

    /// Asks to change `range`, which must not be empty and must be within the volume. `true`: the change may begin.
    /// Otherwise `waiter` waits, and asks again.
    pub(crate) fn begin_write(&mut self, range: &Range<u64>, waiter: Waiter) -> bool {
        // Extents ahead of a sequential writer are marked early, so that its next writes need not wait.
        if let Some(ahead) = self.premarker.before_write(range, &self.dirty_map, self.size) {
            self.next.active.union(&ahead);
            self.next.sync = true;
            self.record(DirtyMapRecord::Active(ahead));
        }

        if self.durable_extents.contains_range(range) {
            if self.dirty_map.records_writes() {
                self.dirty_map.begin_write(range);
            }
            return true;
        }

        // The write has to wait until all of its extents are marked on stable storage (safety rule 14).
        if let Some(record) = self.dirty_map.before_write(range) {
            self.record(record);
        }
        #[cfg(test)]
        if self.fault == Some(InjectedActivityLogDefect::SkipSync) {
            self.dirty_map.begin_write(range);
            return true;
        }
        let uncovered = self.durable_extents.missing_in(range);
        match &mut self.writing {
            // The running sync is enough only if it carries all of these marks.
            Some((writing, _)) if writing.sync && uncovered.without(&writing.active).is_empty() => {
                writing.waiters.push(waiter);
            }
            #[cfg(test)]
            Some((writing, _)) if self.fault == Some(InjectedActivityLogDefect::JoinRunningSync) => {
                writing.active.union(&uncovered);
                writing.waiters.push(waiter);
            }
            Some(_) | None => {
                self.next.active.union(&uncovered);
                self.wait(waiter);
            }
        }
        false
    }

    /// The record for settled extents; append it immediately.
    pub(crate) fn settle(&mut self, extents: &ExtentSet) -> DirtyMapRecord {
        self.premarker.settle(extents, &self.dirty_map)
    }

    /// The record with which the replica joins the set; append it immediately.
    pub(crate) fn on_join(&mut self, hot: ExtentSet) -> DirtyMapRecord {
        self.premarker.on_join(hot)
    }

    /// Appends a record; `waiter` waits until it is on stable storage.
    pub(crate) fn append_sync(&mut self, record: DirtyMapRecord, waiter: Waiter) {
        self.record(record);
        self.wait(waiter);
    }

    /// Records a generation; `waiter` waits until it is on stable storage.
    pub(crate) fn raise_fence(&mut self, fence: Generation, waiter: Waiter) {
        self.fence = self.fence.max(fence);
        self.next.records.push(ActivityLogRecordBody::Fence(fence));
        self.wait(waiter);
    }

    /// Appends a record that nobody depends on. `false`: the queue is full, and `waiter` waits.
    pub(crate) fn append_lazy(&mut self, record: DirtyMapRecord, waiter: Waiter) -> bool {
        self.record(record);
        let has_capacity = self.next.records.len() < LAZY_RECORDS_MAX;
        if !has_capacity {
            self.wait(waiter);
        }
        has_capacity
    }

    fn wait(&mut self, waiter: Waiter) {
        self.next.sync = true;
        self.next.waiters.push(waiter);
    }

    fn record(&mut self, record: DirtyMapRecord) {
        // The changed blocks of an extent must be in the log before the extent settles (safety rule 31).
        let changes = self.dirty_map.changes_before(&record);
        self.next.records.extend(changes.map(ActivityLogRecordBody::Marks));
        self.dirty_map.apply(&record);

        // An extent that is no longer active needs a new mark, even if a batch with its old one is still to be synced.
        match &record {
            DirtyMapRecord::Settled(extents, _) => {
                self.durable_extents.remove(extents);
                self.update_batches(|active| active.subtract(extents));
            }
            DirtyMapRecord::Snapshot(_) | DirtyMapRecord::Joined(_) => {
                let gone = self.durable_extents.without(self.dirty_map.active());
                self.durable_extents.remove(&gone);
                let active = self.dirty_map.active().clone();
                self.update_batches(|extents| extents.subtract(&extents.without(&active)));
            }
            DirtyMapRecord::Active(_)
            | DirtyMapRecord::Missing(..)
            | DirtyMapRecord::Resynced(..)
            | DirtyMapRecord::BitmapRemoved(_) => {}
            // Nobody waits for it, but an idle volume should keep it through a power cut.
            DirtyMapRecord::Changes(_) => self.next.sync = true,
        }
        self.next.records.push(ActivityLogRecordBody::Marks(record));
    }

    /// Changes the sets of extents that unfinished batches will make active.
    fn update_batches(&mut self, change: impl Fn(&mut ExtentSet)) {
        change(&mut self.next.active);
        if let Some((writing, _)) = &mut self.writing {
            change(&mut writing.active);
        }
    }

    /// The next job for the file, if any. It counts as started.
    ///
    /// # Errors
    /// If the dirty map cannot be encoded at all.
    pub(crate) fn next_job(&mut self) -> Result<Option<ActivityLogJob>, WireEncodeError> {
        // A batch that ran out of space is retried only for a request that waits.
        let has_work = !self.next.waiters.is_empty() || (!self.next.records.is_empty() && !self.full);
        if self.writing.is_some() || self.dead || !has_work {
            return Ok(None);
        }
        self.full = false;

        let (job, position) = match self.append_job() {
            Some(append) => append,
            None => self.rewrite_job()?,
        };
        self.writing = Some((std::mem::take(&mut self.next), position));
        Ok(Some(job))
    }

    /// The job that appends the next batch, and the state of the file after it. `None`: a record is too large, or the
    /// file has no room.
    fn append_job(&self) -> Option<(ActivityLogJob, ActivityLogByteOffsets)> {
        let mut position = self.file;
        let mut bytes = Vec::new();
        for record in &self.next.records {
            position.records += 1;
            // No record of this batch may count the batch as stable: a crash before the sync would then look like the
            // loss of synced data.
            frames::append(record, position.records, self.file.stable as u64, RECORD_LIMIT, &mut bytes).ok()?;
        }

        position.end += bytes.len();
        if position.end > position.capacity {
            return None;
        }
        if self.next.sync {
            position.stable = position.end;
        }
        Some((ActivityLogJob::Append { at: self.file.end, bytes, sync: self.next.sync }, position))
    }

    /// The job that replaces the file, and the state of the file after it. The new file includes the next batch, whose
    /// records are already applied to the dirty map.
    fn rewrite_job(&mut self) -> Result<(ActivityLogJob, ActivityLogByteOffsets), WireEncodeError> {
        let NewActivityLogFile { bytes, end, records } = self.rewrite()?;
        let position = ActivityLogByteOffsets { end, capacity: bytes.len(), stable: end, records };
        // A new file is always on stable storage.
        self.next.sync = true;
        Ok((ActivityLogJob::Rewrite { bytes }, position))
    }

    /// The content of a new log, coarser if it would be too large.
    fn rewrite(&mut self) -> Result<NewActivityLogFile, WireEncodeError> {
        let fine = frames::new_file(self.fence, &self.dirty_map);
        if let Ok(file) = fine
            && file.end <= FINE_BYTES_MAX
        {
            return Ok(file);
        }

        self.coarsen(round_to_extents);
        if let Ok(file) = frames::new_file(self.fence, &self.dirty_map) {
            return Ok(file);
        }

        // As a last resort, each bitmap covers the whole volume.
        let all = VolumeChunkSet::covering(&(0..self.size));
        self.coarsen(|_| all.clone());
        frames::new_file(self.fence, &self.dirty_map)
    }

    /// Records more missing and changed data than there is, which only costs copying.
    fn coarsen(&mut self, coarser: impl Fn(&VolumeChunkSet) -> VolumeChunkSet) {
        let missing: Vec<_> = self.dirty_map.missing().iter().map(|(id, chunks)| (*id, coarser(chunks))).collect();
        for (id, chunks) in missing {
            self.dirty_map.apply(&DirtyMapRecord::Missing(id, chunks));
        }
        let changes = ChangedBlocksUpdate::Add(self.dirty_map.changes().map(coarser));
        self.dirty_map.apply(&DirtyMapRecord::Changes(changes));
    }

    /// The job has ended. Returns the requests that waited for it: they may continue, or, after `Full` and `Failed`,
    /// have to give up.
    pub(crate) fn finish_job(&mut self, status: ActivityLogJobStatus) -> Vec<Waiter> {
        let (mut batch, position) = self.writing.take().expect("a job is running");
        let mut waiters = std::mem::take(&mut batch.waiters);
        match status {
            ActivityLogJobStatus::Done => {
                self.file = position;
                if batch.sync {
                    self.durable_extents.insert(&batch.active);
                }
            }
            ActivityLogJobStatus::Full => {
                self.full = true;
                // The batch goes back in front of the records that have arrived since, to keep the log's order.
                let after = std::mem::replace(&mut self.next, batch);
                self.next.records.extend(after.records);
                self.next.active.union(&after.active);
                self.next.waiters = after.waiters;
                self.next.sync |= after.sync;
            }
            ActivityLogJobStatus::Failed => {
                self.dead = true;
                // No further job will run, so the waiters of the next batch would wait forever.
                waiters.append(&mut self.next.waiters);
            }
        }
        waiters
    }

    /// True if nothing is being written.
    pub(crate) fn is_idle(&self) -> bool {
        self.writing.is_none()
    }
}

fn round_to_extents(chunks: &VolumeChunkSet) -> VolumeChunkSet {
    let mut extents = ExtentSet::default();
    let mut from = 0;
    while let Some(run) = chunks.next_run(from, EXTENT_BYTES) {
        let first = run.start / EXTENT_BYTES;
        let end = run.end.div_ceil(EXTENT_BYTES);
        for extent in first..end {
            if let Ok(extent) = u32::try_from(extent) {
                extents.insert(extent);
            }
        }
        from = end * EXTENT_BYTES;
    }
    VolumeChunkSet::from(&extents)
}

#[cfg(test)]
#[path = "ledger_tests.rs"]
mod tests;
