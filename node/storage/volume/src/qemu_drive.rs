//! The disk that is served to QEMU. It holds a volume only while this node is the writer.
//!
//! A standby's QEMU connects at startup, long before its node becomes the writer. Its requests fail until then, which
//! is harmless because the guest does not run. The volume is inserted when the node becomes the writer, and replaced if
//! it does so again under another generation.
//!
//! Only flushes succeed without a volume. QEMU flushes all disks before it saves a paused guest, and saves nothing if
//! that fails.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use pollux_disk::{BlockBackend, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::volume::Volume;

/// A QEMU-facing disk into which a volume can be inserted.
pub struct QemuFacingDrive {
    shared: Arc<SharedDriveState>,
    volume: Option<Box<Volume>>,
    /// Requests in flight on the volume, with their submission times.
    in_flight: Vec<(DiskOpTag, Instant)>,
    /// Completed without the volume.
    completed: Vec<DiskOpCompletion>,
    inserts: mpsc::Receiver<BindVolumeToDriveRequest>,
}

#[derive(Debug, Default)]
struct SharedDriveState {
    /// Rises with the size of the volume. New connections see it.
    size: AtomicU64,
    stats: Mutex<DriveStats>,
    write_count: AtomicU64,
    /// The guest is paused, and is being saved.
    saving_guest: AtomicBool,
}

impl SharedDriveState {
    /// Counts a request that is passed to the volume.
    fn count(&self, operation: &DiskOp) {
        let writes = match operation {
            DiskOp::Write { .. } | DiskOp::WriteZeroes { .. } | DiskOp::Trim { .. } => 1,
            DiskOp::Read { .. } | DiskOp::Flush | DiskOp::BlockStatus { .. } => 0,
        };
        self.write_count.fetch_add(writes, Ordering::AcqRel);
        match operation {
            DiskOp::Read { bytes, .. } => self.stats.lock().read_bytes += u64::from(*bytes),
            DiskOp::Write { data, .. } => self.stats.lock().written_bytes += data.len() as u64,
            DiskOp::WriteZeroes { .. } | DiskOp::Trim { .. } | DiskOp::Flush | DiskOp::BlockStatus { .. } => {}
        }
    }
}

/// Cumulative I/O statistics of a drive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DriveStats {
    /// Bytes requested by reads.
    pub read_bytes: u64,
    /// Bytes written, excluding zeroing and trims.
    pub written_bytes: u64,
    /// Requests that were answered, ...
    pub requests: u64,
    /// ... and the time that they took.
    pub total_latency: Duration,
    /// The part of that time which replicas on other hosts took.
    pub replica_latency: Duration,
    /// The part on the links to them.
    pub link_latency: Duration,
    /// The part in which requests waited for the limits of their VM.
    pub limit_latency: Duration,
}

impl std::ops::Add for DriveStats {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            read_bytes: self.read_bytes + other.read_bytes,
            written_bytes: self.written_bytes + other.written_bytes,
            requests: self.requests + other.requests,
            total_latency: self.total_latency + other.total_latency,
            limit_latency: self.limit_latency + other.limit_latency,
            replica_latency: self.replica_latency + other.replica_latency,
            link_latency: self.link_latency + other.link_latency,
        }
    }
}

struct BindVolumeToDriveRequest {
    volume: Box<Volume>,
    done: oneshot::Sender<()>,
}

/// Controls a [`QemuFacingDrive`].
#[derive(Debug, Clone)]
pub struct DriveHandle {
    inserts: mpsc::Sender<BindVolumeToDriveRequest>,
    shared: Arc<SharedDriveState>,
}

impl QemuFacingDrive {
    /// A drive of `size` bytes without a volume.
    #[must_use]
    pub fn empty(size: u64) -> (Self, DriveHandle) {
        let (send, inserts) = mpsc::channel(1);
        let shared = Arc::new(SharedDriveState { size: AtomicU64::new(size), ..SharedDriveState::default() });
        let handle = DriveHandle { inserts: send, shared: Arc::clone(&shared) };
        (Self { shared, volume: None, in_flight: Vec::new(), completed: Vec::new(), inserts }, handle)
    }

    /// Waits until it has a volume. `false`: it never will.
    pub async fn wait_for_volume(&mut self) -> bool {
        while self.volume.is_none() {
            let Some(insert) = self.inserts.recv().await else { return false };
            self.install(insert);
        }
        true
    }

    /// Call this once the client is gone and all requests have completed. Flushes everything, so that the next start
    /// needs no resync. `true` if that finished in time, or was unnecessary.
    pub async fn finish(&mut self, within: Duration) -> bool {
        match &mut self.volume {
            Some(volume) => volume.finish(within).await,
            None => true,
        }
    }

    fn install(&mut self, BindVolumeToDriveRequest { volume, done }: BindVolumeToDriveRequest) {
        // Requests in flight went to a volume under an earlier generation, which is gone: the device keeps them and
        // repeats them.
        let fenced = |(tag, _)| DiskOpCompletion { tag, result: Err(DiskError::Fenced) };
        self.completed.extend(self.in_flight.drain(..).map(fenced));
        self.volume = Some(volume);
        self.shared.saving_guest.store(false, Ordering::Release);
        // The caller may have stopped waiting.
        let _ = done.send(());
    }

    /// True if a flush now needs no volume. A guest's own flush does: the guest would assume that its writes are
    /// stable.
    fn has_nothing_to_flush(&self) -> bool {
        let Some(volume) = &self.volume else { return true };
        volume.is_relinquished() && self.shared.saving_guest.load(Ordering::Acquire)
    }
}

impl DriveHandle {
    /// Serves `volume` from here on. `false`: the drive is gone.
    pub async fn insert(&self, volume: Volume) -> bool {
        let (done, inserted) = oneshot::channel();
        let request = BindVolumeToDriveRequest { volume: Box::new(volume), done };
        if self.inserts.send(request).await.is_err() {
            return false;
        }
        inserted.await.is_ok()
    }

    /// The guest is paused and about to be saved. Saving must succeed even if another node has become the writer.
    pub fn prepare_for_guest_save(&self) {
        self.shared.saving_guest.store(true, Ordering::Release);
    }

    /// The volume has grown: the next connection is offered `size` bytes.
    pub fn grow(&self, size: u64) {
        self.shared.size.fetch_max(size, Ordering::AcqRel);
    }

    /// Its size, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.shared.size.load(Ordering::Acquire)
    }

    /// Its traffic so far.
    #[must_use]
    pub fn stats(&self) -> DriveStats {
        *self.shared.stats.lock()
    }

    /// The number of write requests that have ever been passed to a volume.
    #[must_use]
    pub fn write_count(&self) -> u64 {
        self.shared.write_count.load(Ordering::Acquire)
    }
}

impl BlockBackend for QemuFacingDrive {
    fn size(&self) -> u64 {
        self.shared.size.load(Ordering::Acquire)
    }

    fn fast_zeroes(&self) -> bool {
        true
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        if matches!(operation, DiskOp::Flush) && self.has_nothing_to_flush() {
            return self.completed.push(DiskOpCompletion { tag, result: Ok(DiskOpOutput::Done) });
        }
        let Some(volume) = &mut self.volume else {
            return self.completed.push(DiskOpCompletion { tag, result: Err(DiskError::Fenced) });
        };
        self.shared.count(&operation);
        self.in_flight.push((tag, Instant::now()));
        volume.submit(tag, operation);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        while let Poll::Ready(Some(insert)) = self.inserts.poll_recv(cx) {
            self.install(insert);
        }

        let before = done.len();
        done.append(&mut self.completed);
        if let Some(volume) = &mut self.volume
            && volume.poll(cx, done).is_ready()
        {
            let now = Instant::now();
            let mut stats = self.shared.stats.lock();
            let has_ended = |tag: DiskOpTag| done[before..].iter().any(|ended| ended.tag == tag);
            for (_, since) in self.in_flight.extract_if(.., |(tag, _)| has_ended(*tag)) {
                stats.requests += 1;
                stats.total_latency += now - since;
            }
            let remote = volume.take_remote_latency();
            stats.replica_latency += remote.replica;
            stats.link_latency += remote.link;
        }
        if done.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}
