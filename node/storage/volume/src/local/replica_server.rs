//! Executes requests on an open replica and its activity log. The server belongs to one session at a time
//! ([`super::LocalReplica`]), and passes to the next once the first has drained.
//!
//! ```text
//!   write --> mark its extents --> in lockstep: read and save the old data --> write the data
//! ```

use std::{
    ops::Range,
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use pollux_disk::{
    BlockBackend, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag as DiskTag, ReadSegment,
    TRANSFER_BYTES_MAX,
};
use pollux_mirror::{
    DirtyMapError, DirtyMapRecord, DiskWriteUndoStep, RangeDigestAlgorithm, ReplicaDirtyBitmaps, ReplicaOp,
    ReplicaOpError, ReplicaOpTag, UndoLogError, WriteKind,
};
use pollux_wire::id::Generation;
use slab::Slab;
use tokio_util::task::TaskTracker;

use super::shared_state::SharedReplicaState;
use crate::{
    activity_log::{
        file,
        ledger::{ActivityLog, ActivityLogJobStatus},
    },
    range_digest,
    replica_client::{ReplicaReply, ReplicaRequest},
    replica_storage::{ReplicaSidecars, SidecarError},
};

/// An open replica with its activity log and its requests in flight.
pub(crate) struct LocalReplicaIoHandler {
    replica: Box<dyn BlockBackend>,
    size: u64,
    activity: ActivityLog,
    sidecars: Arc<dyn ReplicaSidecars>,
    /// The part that outlives the sessions with it.
    shared: SharedReplicaState,
    /// The log's job in progress.
    job: Option<BoxFuture<'static, Result<(), SidecarError>>>,
    pending: Slab<ReplicaServerPendingOp>,
    completions: Vec<DiskOpCompletion>,
    /// The reason why all requests are refused.
    failed: Option<String>,
}

/// A request in progress.
struct ReplicaServerPendingOp {
    tag: ReplicaOpTag,
    /// Disk operations in flight for it.
    in_flight: u32,
    failure: Option<ReplicaOpError>,
    pieces: Vec<ReadSegment>,
    stage: ReplicaRequestStage,
}

enum ReplicaRequestStage {
    /// Waits for its disk operations.
    Disk,
    /// Waits for the data of which it will return the digest.
    Digest(RangeDigestAlgorithm),
    /// Waits for its disk operations, after which everything that had completed before is on stable storage.
    Stable,
    /// Not begun: waits for its extents to be marked.
    Mark(ReplicaRequest),
    /// Not begun: waits for the old data from this offset on.
    OldData(ReplicaRequest, u64),
    /// Waits for its record to be on stable storage.
    LogSync,
}

impl LocalReplicaIoHandler {
    pub(crate) fn new(
        replica: Box<dyn BlockBackend>,
        activity: ActivityLog,
        sidecars: Arc<dyn ReplicaSidecars>,
        shared: SharedReplicaState,
    ) -> Self {
        Self {
            size: replica.size(),
            replica,
            activity,
            sidecars,
            shared,
            job: None,
            pending: Slab::new(),
            completions: Vec::new(),
            failed: None,
        }
    }

    pub(crate) fn sidecars(&self) -> Arc<dyn ReplicaSidecars> {
        Arc::clone(&self.sidecars)
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn dirty_map(&self) -> &ReplicaDirtyBitmaps {
        self.activity.dirty_map()
    }

    pub(crate) fn fence(&self) -> Generation {
        self.activity.fence()
    }

    /// The reason why all requests are refused, if they are.
    pub(crate) fn failed(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// True if nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.job.is_none() && self.activity.is_idle()
    }

    /// The requests in flight.
    pub(crate) fn tags(&self) -> Vec<ReplicaOpTag> {
        self.pending.iter().map(|(_, pending)| pending.tag).collect()
    }

    /// Records a generation. A reply for `tag` follows when it is on stable storage.
    pub(crate) fn raise_fence(&mut self, generation: Generation, tag: ReplicaOpTag) {
        let key = self.insert(tag, ReplicaRequestStage::LogSync);
        self.activity.raise_fence(generation, key);
    }

    fn insert(&mut self, tag: ReplicaOpTag, stage: ReplicaRequestStage) -> usize {
        self.pending.insert(ReplicaServerPendingOp { tag, in_flight: 0, failure: None, pieces: Vec::new(), stage })
    }

    /// Begins a request. If it ends at once, its reply is appended to `done`.
    pub(crate) fn begin(&mut self, request: ReplicaRequest, done: &mut Vec<ReplicaReply>) {
        let tag = request.tag;
        if let Err(failure) = self.try_begin(request, done) {
            done.push(ReplicaReply { tag, outcome: Err(failure) });
        }
    }

    fn try_begin(&mut self, request: ReplicaRequest, done: &mut Vec<ReplicaReply>) -> Result<(), ReplicaOpError> {
        let tag = request.tag;
        if let Some(reason) = &self.failed {
            return Err(ReplicaOpError::Io(reason.clone()));
        }
        if request.range.end > self.size {
            // It may have grown since it was opened.
            self.size = self.replica.refresh_size();
            self.activity.grow(self.size);
        }

        match &request.op {
            ReplicaOp::Read => self.begin_read(tag, &request.range, ReplicaRequestStage::Disk)?,
            ReplicaOp::Digest(hash) => self.begin_read(tag, &request.range, ReplicaRequestStage::Digest(*hash))?,
            ReplicaOp::Modify { .. } | ReplicaOp::Copy { .. } => {
                // New data makes a guest that is paused elsewhere stale. A copy from another replica is not new.
                if matches!(request.op, ReplicaOp::Modify { .. }) {
                    self.shared.record_write(self.activity.fence());
                }
                self.check_range(&request.range)?;
                check_data(&request)?;
                let key = self.insert(tag, ReplicaRequestStage::Disk);
                self.begin_write(key, request);
            }
            ReplicaOp::Flush => {
                let key = self.insert(tag, ReplicaRequestStage::Stable);
                self.submit_op(key, DiskOp::Flush);
            }
            ReplicaOp::Epoch(epoch) => {
                self.shared.undo_log.lock().end_epoch(*epoch);
                done.push(ReplicaReply { tag, outcome: Ok(Vec::new()) });
            }
            ReplicaOp::RecordLeave(replica) => {
                let record = self.activity.dirty_map().record_leave(*replica);
                self.append_sync(record, tag)?;
            }
            ReplicaOp::RecordMissing(replica, missing) => {
                let record = self.activity.dirty_map().record_missing(*replica, missing);
                self.append_sync(record, tag)?;
            }
            ReplicaOp::Resynced(replica) => {
                self.check_range(&request.range)?;
                // If a crash loses this record, the range is only copied again.
                self.append_lazy(DirtyMapRecord::Resynced(*replica, request.range), tag, done);
            }
            ReplicaOp::RemoveBitmap(replica) => self.append_lazy(DirtyMapRecord::BitmapRemoved(*replica), tag, done),
            ReplicaOp::TrackChanges(update) => self.append_lazy(DirtyMapRecord::Changes(update.clone()), tag, done),
            ReplicaOp::Joined(hot) => {
                let record = self.activity.on_join(hot.clone());
                self.append_lazy(record, tag, done);
            }
            ReplicaOp::Settled(extents) => {
                let record = self.activity.settle(extents);
                self.append_lazy(record, tag, done);
            }
        }
        Ok(())
    }

    fn begin_read(
        &mut self,
        tag: ReplicaOpTag,
        range: &Range<u64>,
        stage: ReplicaRequestStage,
    ) -> Result<(), ReplicaOpError> {
        self.check_range(range)?;
        let bytes = u32::try_from(range.end - range.start).unwrap_or(u32::MAX);
        let key = self.insert(tag, stage);
        self.submit_op(key, DiskOp::Read { offset: range.start, bytes });
        Ok(())
    }

    /// Checks that the range is not empty, and is within the volume.
    fn check_range(&self, range: &Range<u64>) -> Result<(), ReplicaOpError> {
        if range.start < range.end && range.end <= self.size {
            return Ok(());
        }
        let Range { start, end } = range;
        Err(ReplicaOpError::Io(format!("{start}..{end} is outside a replica of {} bytes", self.size)))
    }

    /// Appends a record to the log. The reply follows when it is on stable storage.
    fn append_sync(
        &mut self,
        record: Result<DirtyMapRecord, DirtyMapError>,
        tag: ReplicaOpTag,
    ) -> Result<(), ReplicaOpError> {
        let record = record.map_err(|error| ReplicaOpError::Io(error.to_string()))?;
        let key = self.insert(tag, ReplicaRequestStage::LogSync);
        self.activity.append_sync(record, key);
        Ok(())
    }

    /// Appends a record to the log and replies at once, unless the log's queue is full.
    fn append_lazy(&mut self, record: DirtyMapRecord, tag: ReplicaOpTag, done: &mut Vec<ReplicaReply>) {
        let key = self.insert(tag, ReplicaRequestStage::LogSync);
        if self.activity.append_lazy(record, key) {
            self.pending.remove(key);
            done.push(ReplicaReply { tag, outcome: Ok(Vec::new()) });
        }
    }

    /// Changes a range once it is marked: now, or when the mark is on stable storage.
    fn begin_write(&mut self, key: usize, request: ReplicaRequest) {
        let is_marked = self.activity.begin_write(&request.range, key);
        if !is_marked {
            // After a crash, only the mark shows that the replicas may differ here (safety rule 14).
            self.pending[key].stage = ReplicaRequestStage::Mark(request);
            return;
        }

        // Only the guest's writes are undone: a copy of another replica's data is correct at whichever epoch the guest
        // continues.
        let is_guest_write = matches!(request.op, ReplicaOp::Modify { .. });
        if is_guest_write && self.shared.undo_log.lock().is_enabled() {
            let start = request.range.start;
            self.read_old_data(key, request, start);
        } else {
            self.submit_write(key, request);
        }
    }

    /// Reads the data that a change replaces, from `at` on, as much as one read returns.
    fn read_old_data(&mut self, key: usize, request: ReplicaRequest, at: u64) {
        let bytes = u32::try_from(request.range.end - at).unwrap_or(u32::MAX).min(TRANSFER_BYTES_MAX);
        self.pending[key].stage = ReplicaRequestStage::OldData(request, at);
        self.submit_op(key, DiskOp::Read { offset: at, bytes });
    }

    /// Keeps the data that was read, and continues.
    fn save_old_data(&mut self, key: usize, request: ReplicaRequest, at: u64, done: &mut Vec<ReplicaReply>) {
        let old_data = std::mem::take(&mut self.pending[key].pieces);
        let end = at + ReadSegment::total_bytes(&old_data);
        let data_bytes = ReadSegment::data_bytes(&old_data);
        let kept = self.shared.undo_log.lock().record(at..end, old_data, data_bytes);
        if let Err(full) = kept {
            // A write that could not be undone must not happen (safety rule 13).
            self.shared.undo_overflow.notify_waiters();
            let ReplicaServerPendingOp { tag, .. } = self.pending.remove(key);
            done.push(ReplicaReply { tag, outcome: Err(ReplicaOpError::Io(full.to_string())) });
        } else if end < request.range.end {
            self.read_old_data(key, request, end);
        } else {
            self.submit_write(key, request);
        }
    }

    /// Changes a range that is marked and whose old data is kept if necessary.
    fn submit_write(&mut self, key: usize, request: ReplicaRequest) {
        let ReplicaRequest { op, range, data, .. } = request;
        let offset = range.start;
        let bytes = range.end - range.start;
        let is_durable = matches!(op, ReplicaOp::Modify { durable: true, .. });
        self.pending[key].stage = if is_durable { ReplicaRequestStage::Stable } else { ReplicaRequestStage::Disk };
        match op {
            ReplicaOp::Modify { change: WriteKind::Write, durable } => self.write(key, offset, data, durable),
            ReplicaOp::Copy { .. } => self.write(key, offset, data, false),
            ReplicaOp::Modify { change: WriteKind::Zero { punch }, durable } => {
                let zeroes = DiskOp::WriteZeroes { offset, bytes, may_punch: punch, fast_only: false, durable };
                self.submit_op(key, zeroes);
            }
            ReplicaOp::Modify { change: WriteKind::Trim, durable } => {
                self.submit_op(key, DiskOp::Trim { offset, bytes, durable });
            }
            ReplicaOp::Read
            | ReplicaOp::Flush
            | ReplicaOp::RecordLeave(_)
            | ReplicaOp::Resynced(_)
            | ReplicaOp::RemoveBitmap(_)
            | ReplicaOp::Joined(_)
            | ReplicaOp::Settled(_)
            | ReplicaOp::RecordMissing(..)
            | ReplicaOp::TrackChanges(_)
            | ReplicaOp::Epoch(_)
            | ReplicaOp::Digest(_) => unreachable!("not a write"),
        }
    }

    fn write(&mut self, key: usize, mut offset: u64, data: Vec<ReadSegment>, durable: bool) {
        for piece in data {
            let bytes = u64::from(piece.bytes());
            let operation = match piece {
                ReadSegment::Data(data) => DiskOp::Write { offset, data, durable },
                ReadSegment::Zeroes(_) => {
                    DiskOp::WriteZeroes { offset, bytes, may_punch: true, fast_only: false, durable }
                }
            };
            self.submit_op(key, operation);
            offset += bytes;
        }
    }

    fn submit_op(&mut self, key: usize, operation: DiskOp) {
        let pending = &mut self.pending[key];
        // The low half finds the request again. The high half only keeps the tags of its operations distinct.
        let tag = DiskTag(key as u64 | (u64::from(pending.in_flight) << 32));
        pending.in_flight += 1;
        self.replica.submit(tag, operation);
    }

    /// Drives the log and the disk, and appends replies.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<ReplicaReply>) {
        while self.poll_log(cx, done) {}
        // A completion may be the first part of a request whose next part only begins when polled.
        while self.replica.poll(cx, &mut self.completions).is_ready() {
            let mut completions = std::mem::take(&mut self.completions);
            for completion in completions.drain(..) {
                self.on_completion(completion, done);
            }
            self.completions = completions;
        }
    }

    fn on_completion(&mut self, completion: DiskOpCompletion, done: &mut Vec<ReplicaReply>) {
        let key = usize::try_from(completion.tag.0 & u64::from(u32::MAX)).expect("a slot index");
        let pending = &mut self.pending[key];
        pending.in_flight -= 1;
        match completion.result {
            Ok(DiskOpOutput::Read(pieces)) => pending.pieces = pieces,
            Ok(DiskOpOutput::Done | DiskOpOutput::Extents(_)) => {}
            Err(error) => {
                let failure = to_replica_error(&error);
                if failure == ReplicaOpError::NoSpace {
                    self.shared.space_backoff.start();
                }
                pending.failure.get_or_insert(failure);
            }
        }
        if pending.in_flight > 0 {
            return;
        }

        // That was the last disk operation of this stage.
        match std::mem::replace(&mut pending.stage, ReplicaRequestStage::Disk) {
            ReplicaRequestStage::OldData(request, at) if pending.failure.is_none() => {
                return self.save_old_data(key, request, at, done);
            }
            ReplicaRequestStage::Digest(hash) => pending.pieces = range_digest::encode(hash, &pending.pieces),
            // Undoing has to respect the guest's flushes, so that a power failure leaves a consistent volume.
            ReplicaRequestStage::Stable if pending.failure.is_none() => self.shared.undo_log.lock().record_flush(),
            ReplicaRequestStage::Disk
            | ReplicaRequestStage::Stable
            | ReplicaRequestStage::Mark(_)
            | ReplicaRequestStage::OldData(..)
            | ReplicaRequestStage::LogSync => {}
        }
        let ReplicaServerPendingOp { tag, failure, pieces, .. } = self.pending.remove(key);
        let outcome = match failure {
            Some(failure) => Err(failure),
            None => Ok(pieces),
        };
        done.push(ReplicaReply { tag, outcome });
    }

    /// Begins the next steps of undoing writes back to the end of an epoch, when nothing is in flight. Returns their
    /// number, which is 0 if nothing is left to undo. A reply for `tag` follows for each.
    ///
    /// # Errors
    /// The reason why that is impossible.
    pub(crate) fn undo(
        &mut self,
        to: u64,
        tag: ReplicaOpTag,
        done: &mut Vec<ReplicaReply>,
    ) -> Result<usize, UndoLogError> {
        let mut undo_log = self.shared.undo_log.lock();
        let restore = |(range, old_data): (&std::ops::Range<u64>, &Vec<ReadSegment>)| ReplicaRequest {
            tag,
            op: ReplicaOp::Copy { read: tag },
            range: range.clone(),
            data: old_data.clone(),
        };
        let requests = match undo_log.undo(to)? {
            None => Vec::new(),
            Some(DiskWriteUndoStep::Flush) => {
                vec![ReplicaRequest { tag, op: ReplicaOp::Flush, range: 0..0, data: Vec::new() }]
            }
            Some(DiskWriteUndoStep::Restore(..)) => undo_log.concurrent_restores().map(restore).collect(),
        };
        drop(undo_log);

        let count = requests.len();
        for request in requests {
            self.begin(request, done);
        }
        Ok(count)
    }

    /// Starts the log's next job, if it has one.
    fn start_log_job(&mut self, done: &mut Vec<ReplicaReply>) {
        match self.activity.next_job() {
            Ok(Some(job)) => self.job = Some(Box::pin(file::run_job(self.sidecars(), job))),
            Ok(None) => {}
            Err(error) => self.fail(format!("its dirty bitmaps cannot be written to its log: {error}"), done),
        }
    }

    /// Keeps the log busy, and takes the result of its job. `true` if one has ended.
    fn poll_log(&mut self, cx: &mut Context<'_>, done: &mut Vec<ReplicaReply>) -> bool {
        if self.job.is_none() && self.failed.is_none() {
            self.start_log_job(done);
        }

        let Some(job) = &mut self.job else { return false };
        let Poll::Ready(result) = job.as_mut().poll(cx) else { return false };
        self.job = None;
        self.on_log_done(result, done);
        true
    }

    fn on_log_done(&mut self, result: Result<(), SidecarError>, done: &mut Vec<ReplicaReply>) {
        let (status, failure) = match result {
            Ok(()) => (ActivityLogJobStatus::Done, None),
            Err(SidecarError::Full(_)) => {
                self.shared.space_backoff.start();
                (ActivityLogJobStatus::Full, Some(ReplicaOpError::NoSpace))
            }
            Err(SidecarError::Failed(error)) => {
                let reason = format!("writing its log failed: {error}");
                self.mark_failed(&reason);
                (ActivityLogJobStatus::Failed, Some(ReplicaOpError::Io(reason)))
            }
            // Only this server is of no more use. The log itself may be sound.
            Err(SidecarError::Interrupted(error)) => {
                let reason = format!("it is unknown whether its log was written: {error}");
                self.failed = Some(reason.clone());
                (ActivityLogJobStatus::Failed, Some(ReplicaOpError::Io(reason)))
            }
        };
        self.resume_waiters(status, failure.as_ref(), done);
    }

    /// Requests that waited for the job continue, or fail.
    fn resume_waiters(
        &mut self,
        status: ActivityLogJobStatus,
        failure: Option<&ReplicaOpError>,
        done: &mut Vec<ReplicaReply>,
    ) {
        for key in self.activity.finish_job(status) {
            let stage = std::mem::replace(&mut self.pending[key].stage, ReplicaRequestStage::Disk);
            if failure.is_none()
                && let ReplicaRequestStage::Mark(request) = stage
            {
                // It asks again, because a later record may have settled its extents meanwhile.
                self.begin_write(key, request);
                continue;
            }

            let ReplicaServerPendingOp { tag, .. } = self.pending.remove(key);
            let outcome = match failure {
                Some(failure) => Err(failure.clone()),
                None => Ok(Vec::new()),
            };
            done.push(ReplicaReply { tag, outcome });
        }
    }

    /// No more extents can be marked: requests that wait for that fail.
    fn fail(&mut self, reason: String, done: &mut Vec<ReplicaReply>) {
        self.mark_failed(&reason);
        // A request without a disk operation in flight waits for the log. The others end with their operations.
        let waiting = self.pending.iter().filter(|(_, pending)| pending.in_flight == 0).map(|(key, _)| key);
        for key in waiting.collect::<Vec<_>>() {
            let ReplicaServerPendingOp { tag, .. } = self.pending.remove(key);
            done.push(ReplicaReply { tag, outcome: Err(ReplicaOpError::Io(reason.clone())) });
        }
    }

    fn mark_failed(&mut self, why: &str) {
        tracing::error!(sidecars = ?self.sidecars, why, "the replica has failed");
        self.failed = Some(format!("the replica has failed: {why}; delete it, and copy another replica"));
        let sidecars = self.sidecars();
        let why = why.to_owned();
        // The sidecars keep the replica locked: it is not opened again before the failure is recorded.
        TaskTracker::new().spawn(async move {
            if let Err(error) = sidecars.mark_failed(why).await {
                tracing::error!(%error, "cannot record the failure; it is remembered only until the replica is closed");
            }
        });
    }
}

impl std::fmt::Debug for LocalReplicaIoHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicaServer")
            .field("sidecars", &self.sidecars)
            .field("open", &self.pending.len())
            .finish_non_exhaustive()
    }
}

/// Checks that there is data where it is needed, of the length of the range.
fn check_data(request: &ReplicaRequest) -> Result<(), ReplicaOpError> {
    let wanted = match request.op {
        ReplicaOp::Modify { change: WriteKind::Write, .. } | ReplicaOp::Copy { .. } => {
            request.range.end - request.range.start
        }
        ReplicaOp::Modify { change: WriteKind::Zero { .. } | WriteKind::Trim, .. }
        | ReplicaOp::Read
        | ReplicaOp::Flush
        | ReplicaOp::RecordLeave(_)
        | ReplicaOp::Resynced(_)
        | ReplicaOp::RemoveBitmap(_)
        | ReplicaOp::Joined(_)
        | ReplicaOp::Settled(_)
        | ReplicaOp::RecordMissing(..)
        | ReplicaOp::TrackChanges(_)
        | ReplicaOp::Epoch(_)
        | ReplicaOp::Digest(_) => 0,
    };
    let bytes = ReadSegment::total_bytes(&request.data);
    if bytes == wanted {
        Ok(())
    } else {
        Err(ReplicaOpError::Io(format!("{bytes} bytes of data for a range of {wanted}")))
    }
}

fn to_replica_error(error: &DiskError) -> ReplicaOpError {
    match error {
        DiskError::NoSpace { .. } => ReplicaOpError::NoSpace,
        DiskError::Fenced => ReplicaOpError::Fenced,
        DiskError::Io { source, .. } | DiskError::Failed { source } => ReplicaOpError::Io(format!("{error}: {source}")),
        DiskError::NotFast | DiskError::OutOfRange { .. } | DiskError::Closed => ReplicaOpError::Io(error.to_string()),
    }
}
