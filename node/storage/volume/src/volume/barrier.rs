//! Keeps guest requests away from parts of a volume until its owner has dealt with them (safety rules 32 and 33).
//!
//! A backup saves the old data before a write may replace it; a restore fetches data before the guest may use it. Both
//! do their own I/O through the barrier. A volume has at most one.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use pollux_disk::{DiskError, DiskOp, DiskOpOutput, ReadSegment};
use pollux_mirror::{GuestIoRequest, MirrorGuestIoKind, MirrorInput, ReplicaOpError, VolumeChunkSet, WriteKind};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::{Requester, Volume, VolumeHandle, handle::VolumeControlRequest};

/// The longest wait of a request at a barrier. QEMU cannot pause a guest meanwhile.
pub const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after a timeout in which further requests fail at once, so that QEMU's queue drains before the guest
/// pauses.
const FAIL_FAST_FOR: Duration = Duration::from_millis(500);
const NOT_ARRIVED: &str = "its data has not arrived from the backup yet";
/// The length of [`BlockedRequest::first_closed`], at most, in bytes.
const RUN_BYTES_MAX: u64 = 1 << 20;

/// The purpose of a barrier, which decides what gives way after [`BARRIER_TIMEOUT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BarrierPurpose {
    /// The barrier is lifted, and the backup fails.
    Backup,
    /// The request fails, and the guest pauses.
    Restore,
}

/// The volume's side of a barrier.
pub(super) struct Barrier {
    id: u64,
    purpose: BarrierPurpose,
    closed_to_reads: VolumeChunkSet,
    closed_to_writes: VolumeChunkSet,
    held: Vec<(GuestIoRequest, Instant)>,
    /// The last time at which a request has failed for lack of its data.
    failed_at: Option<Instant>,
    blocked: watch::Sender<Vec<BlockedRequest>>,
}

/// A guest request that waits at a barrier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockedRequest {
    /// The whole range of the request, in bytes.
    pub range: Range<u64>,
    /// True if it changes data.
    pub is_write: bool,
    /// The first chunks that it waits for.
    pub(crate) first_closed: Range<u64>,
}

/// The owner's side of a barrier. Ranges consist of whole chunks, except at the end of the volume.
#[derive(Debug)]
pub struct BarrierHandle {
    volume: VolumeHandle,
    id: u64,
    blocked: watch::Receiver<Vec<BlockedRequest>>,
}

/// The reason why I/O through a barrier failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BarrierError {
    /// The volume has stopped, or is moving to another node.
    #[error("the volume is no longer in use on this node")]
    NotInUse,
    /// A write has waited for [`BARRIER_TIMEOUT`], and was let through.
    #[error("the guest overwrote data faster than the old data could be saved")]
    Lifted,
    /// The replicas failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

#[derive(Debug)]
pub(super) enum BarrierAction {
    /// Read a range, and then open it to writes.
    Read(Range<u64>),
    /// Write to a range that is closed to writes.
    Write(u64, Bytes),
    Flush,
    OpenToReads(VolumeChunkSet),
    OpenToWrites(VolumeChunkSet),
}

/// I/O that the volume has queued. Later requests of the guest follow it.
#[derive(Debug)]
pub(crate) struct QueuedIo {
    /// The chunks of its range that were closed to writes.
    pub(crate) was_closed: VolumeChunkSet,
    result: oneshot::Receiver<Result<DiskOpOutput, DiskError>>,
}

/// `Ok(None)`: the action needs no I/O.
pub(super) type BarrierReply = Result<Option<QueuedIo>, BarrierError>;

impl QueuedIo {
    /// Waits for its end, and returns the data of a read.
    pub(crate) async fn finish(self) -> Result<Vec<ReadSegment>, BarrierError> {
        match self.result.await {
            Ok(Ok(DiskOpOutput::Read(segments))) => Ok(segments),
            Ok(Ok(DiskOpOutput::Done | DiskOpOutput::Extents(_))) => Ok(Vec::new()),
            Ok(Err(DiskError::Fenced)) | Err(_) => Err(BarrierError::NotInUse),
            Ok(Err(error)) => Err(error.into()),
        }
    }
}

impl BarrierHandle {
    pub(super) fn new(volume: VolumeHandle, (id, blocked): InstalledBarrier) -> Self {
        Self { volume, id, blocked }
    }

    /// The waiting requests, shortest first. The channel closes when the barrier is gone.
    #[must_use]
    pub fn blocked(&self) -> watch::Receiver<Vec<BlockedRequest>> {
        self.blocked.clone()
    }

    /// Writes restored data.
    ///
    /// # Errors
    /// See [`BarrierError`].
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), BarrierError> {
        let write = self.queue(BarrierAction::Write(offset, data)).await?;
        write.finish().await?;
        Ok(())
    }

    /// Puts that data on stable storage.
    ///
    /// # Errors
    /// See [`BarrierError`].
    pub async fn flush(&self) -> Result<(), BarrierError> {
        let flush = self.queue(BarrierAction::Flush).await?;
        flush.finish().await?;
        Ok(())
    }

    /// Lets the guest read these chunks.
    pub async fn open_to_reads(&self, chunks: VolumeChunkSet) {
        // Without the barrier nothing waits.
        let _ = self.act(BarrierAction::OpenToReads(chunks)).await;
    }

    /// Lets the guest read and write these chunks.
    pub async fn open_to_writes(&self, chunks: VolumeChunkSet) {
        // Without the barrier nothing waits.
        let _ = self.act(BarrierAction::OpenToWrites(chunks)).await;
    }

    /// Queues a read, and opens its range to writes.
    pub(crate) async fn queue_read(&self, range: Range<u64>) -> Result<QueuedIo, BarrierError> {
        self.queue(BarrierAction::Read(range)).await
    }

    /// The reason why the barrier is gone.
    pub(crate) async fn end_reason(&self) -> BarrierError {
        // An action that changes nothing fails with that reason.
        let reply = self.act(BarrierAction::OpenToReads(VolumeChunkSet::default())).await;
        reply.err().unwrap_or(BarrierError::Lifted)
    }

    async fn queue(&self, action: BarrierAction) -> Result<QueuedIo, BarrierError> {
        self.act(action).await?.ok_or(BarrierError::NotInUse)
    }

    async fn act(&self, action: BarrierAction) -> BarrierReply {
        let reply = self.volume.call(|reply| VolumeControlRequest::Barrier { id: self.id, action, reply }).await;
        reply.unwrap_or(Err(BarrierError::NotInUse))
    }
}

/// The ID of a new barrier, and its waiting requests.
pub(super) type InstalledBarrier = (u64, watch::Receiver<Vec<BlockedRequest>>);

impl Barrier {
    fn closed_to(&self, request: &GuestIoRequest) -> &VolumeChunkSet {
        if request.kind.is_write() { &self.closed_to_writes } else { &self.closed_to_reads }
    }

    fn blocks(&self, request: &GuestIoRequest) -> bool {
        self.closed_to(request).overlaps(&request.range)
    }

    /// True if the owner has dropped its handle, so that nobody will open any more chunks.
    fn is_abandoned(&self) -> bool {
        self.blocked.is_closed()
    }

    /// Opens the chunks that an action opens. Returns its I/O, if any, with those of its chunks that were closed to
    /// writes.
    fn apply(&mut self, action: BarrierAction) -> Result<Option<(DiskOp, VolumeChunkSet)>, BarrierError> {
        match action {
            BarrierAction::Read(range) => {
                let mut was_closed = VolumeChunkSet::covering(&range);
                was_closed.intersect(&self.closed_to_writes);
                self.closed_to_writes.remove(&range);
                let bytes = u32::try_from(range.end - range.start).expect("a read is smaller than 4 GiB");
                Ok(Some((DiskOp::Read { offset: range.start, bytes }, was_closed)))
            }
            BarrierAction::Write(offset, data) => {
                let chunks = VolumeChunkSet::covering(&(offset..offset + data.len() as u64));
                // In an open chunk it might replace data of the guest (safety rule 33).
                if !chunks.without(&self.closed_to_writes).is_empty() {
                    return Err(BarrierError::Lifted);
                }
                Ok(Some((DiskOp::Write { offset, data, durable: false }, chunks)))
            }
            BarrierAction::Flush => Ok(Some((DiskOp::Flush, VolumeChunkSet::default()))),
            BarrierAction::OpenToReads(chunks) => {
                self.closed_to_reads = self.closed_to_reads.without(&chunks);
                Ok(None)
            }
            BarrierAction::OpenToWrites(chunks) => {
                self.closed_to_reads = self.closed_to_reads.without(&chunks);
                self.closed_to_writes = self.closed_to_writes.without(&chunks);
                Ok(None)
            }
        }
    }

    /// Takes the held requests that need not wait any more, in the order of their arrival.
    fn take_unblocked(&mut self) -> Vec<GuestIoRequest> {
        let mut unblocked = Vec::new();
        for (request, since) in std::mem::take(&mut self.held) {
            if self.blocks(&request) {
                self.held.push((request, since));
            } else {
                unblocked.push(request);
            }
        }
        unblocked
    }

    /// Shows the held requests to the owner. `size` is that of the volume.
    fn publish(&self, size: u64) {
        let mut blocked = Vec::new();
        for (request, _) in &self.held {
            let mut closed = VolumeChunkSet::covering(&request.range);
            closed.intersect(self.closed_to(request));
            let Some(run) = closed.next_run(0, RUN_BYTES_MAX) else { continue };
            blocked.push(BlockedRequest {
                range: request.range.clone(),
                is_write: request.kind.is_write(),
                // The last chunk may reach past the end of the volume, where a read would fail.
                first_closed: run.start..run.end.min(size),
            });
        }
        blocked.sort_by_key(|request| request.range.end - request.range.start);
        self.blocked.send_replace(blocked);
    }
}

impl Volume {
    /// Closes the chunks that a restore has not delivered. Call it before the first request. Dropping the result leaves
    /// them closed.
    pub fn close_unrestored(&mut self, handle: &VolumeHandle, missing: VolumeChunkSet) -> BarrierHandle {
        assert_eq!(self.last_request, 0, "a request may have used missing data");
        BarrierHandle::new(handle.clone(), self.install_barrier(BarrierPurpose::Restore, missing))
    }

    /// True while a restore has data to deliver.
    pub(super) fn is_restoring(&self) -> bool {
        let Some(barrier) = &self.barrier else { return false };
        barrier.purpose == BarrierPurpose::Restore && !barrier.closed_to_writes.is_empty()
    }

    /// True while a backup or a clone has its barrier.
    pub(super) fn is_being_backed_up(&self) -> bool {
        self.barrier
            .as_ref()
            .is_some_and(|barrier| barrier.purpose == BarrierPurpose::Backup && !barrier.is_abandoned())
    }

    pub(super) fn install_barrier(&mut self, purpose: BarrierPurpose, mut closed: VolumeChunkSet) -> InstalledBarrier {
        self.lift_barrier();
        closed.clip(self.size);
        self.last_barrier += 1;
        let closed_to_reads = match purpose {
            BarrierPurpose::Backup => VolumeChunkSet::default(),
            BarrierPurpose::Restore => closed.clone(),
        };
        let id = self.last_barrier;
        let (blocked, receiver) = watch::channel(Vec::new());
        self.barrier = Some(Barrier {
            id,
            purpose,
            closed_to_reads,
            closed_to_writes: closed,
            held: Vec::new(),
            failed_at: None,
            blocked,
        });
        (id, receiver)
    }

    fn lift_barrier(&mut self) {
        let Some(barrier) = self.barrier.take() else { return };
        self.events.extend(barrier.held.into_iter().map(|(request, _)| MirrorInput::Request(request)));
    }

    /// Passes a request of the guest to the mirror, unless it has to wait.
    pub(super) fn admit(&mut self, request: GuestIoRequest) {
        // Only a backup's barrier goes with its owner. Data that a restore has not delivered stays closed.
        if let Some(barrier) = &self.barrier
            && barrier.purpose == BarrierPurpose::Backup
            && barrier.is_abandoned()
        {
            self.lift_barrier();
        }

        let barrier = match &mut self.barrier {
            // A range outside the volume is not held: the mirror refuses it.
            Some(barrier) if request.range.end <= self.size && barrier.blocks(&request) => barrier,
            Some(_) | None => return self.events.push_back(MirrorInput::Request(request)),
        };
        if matches!(request.kind, MirrorGuestIoKind::Modify { change: WriteKind::Trim, .. }) {
            // A discard is only a hint, and may cover gigabytes.
            return self.complete(request.id, Ok(()));
        }
        if barrier.failed_at.is_some_and(|at| at.elapsed() < FAIL_FAST_FOR) {
            return self.complete(request.id, Err(ReplicaOpError::Io(NOT_ARRIVED.into())));
        }
        barrier.held.push((request, Instant::now()));
        barrier.publish(self.size);
    }

    /// Ends the waits that are hopeless, or have taken too long (safety rule 16).
    pub(super) fn expire_held_requests(&mut self) {
        let Some(barrier) = &mut self.barrier else { return };
        if barrier.held.is_empty() {
            return;
        }
        let is_hopeless = self.stopped.is_some() || barrier.is_abandoned();
        let is_over = |(_, since): &(GuestIoRequest, Instant)| is_hopeless || since.elapsed() >= BARRIER_TIMEOUT;
        if !barrier.held.iter().any(is_over) {
            return;
        }

        // A backup fails instead of the guest (safety rule 32).
        if barrier.purpose == BarrierPurpose::Backup {
            return self.lift_barrier();
        }

        // A request must not pass without its restored data (safety rule 33), so it fails.
        let failed: Vec<_> = barrier.held.extract_if(.., |held| is_over(held)).collect();
        barrier.failed_at = Some(Instant::now());
        barrier.publish(self.size);
        let error = match self.stopped {
            Some(_) => ReplicaOpError::Fenced,
            None => ReplicaOpError::Io(NOT_ARRIVED.into()),
        };
        for (request, _) in failed {
            self.complete(request.id, Err(error.clone()));
        }
    }

    pub(super) fn on_barrier_action(&mut self, id: u64, action: BarrierAction) -> BarrierReply {
        let is_io = matches!(action, BarrierAction::Read(_) | BarrierAction::Write(..) | BarrierAction::Flush);
        let accepts_io = !self.is_closed_to_new_work() && !self.is_finish_requested;
        if self.stopped.is_some() || (is_io && !accepts_io) {
            return Err(BarrierError::NotInUse);
        }
        let barrier = match &mut self.barrier {
            // The handle of an earlier barrier must not open chunks of its successor.
            Some(barrier) if barrier.id == id => barrier,
            Some(_) | None => return Err(BarrierError::Lifted),
        };

        let io = barrier.apply(action)?;
        let unblocked = barrier.take_unblocked();
        barrier.publish(self.size);

        // The owner's read goes first. The mirror keeps the order of overlapping requests.
        let mut queued = None;
        if let Some((operation, was_closed)) = io {
            let (sender, result) = oneshot::channel();
            let request = self.register(Requester::Owner(sender), operation);
            self.events.push_back(MirrorInput::Request(request));
            queued = Some(QueuedIo { was_closed, result });
        }
        self.events.extend(unblocked.into_iter().map(MirrorInput::Request));
        Ok(queued)
    }
}
