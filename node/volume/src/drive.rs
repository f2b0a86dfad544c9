//! The disk that QEMU is served. It has a volume only while this node has the right to write.
//!
//! A standby's QEMU connects when it starts, long before its node has the right to write. Its requests fail until then,
//! which is harmless because the guest does not run. The volume is inserted when the right arrives, and replaced if the
//! right leaves and returns under another generation.
//!
//! Only flushes succeed without it. QEMU flushes all disks before it saves a paused guest, and saves nothing if that fails.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use pollux_disk::{Completion, Disk, DiskError, Operation, Outcome, Tag};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::volume::Volume;

/// A drive, with or without a volume. See the module's text.
pub struct Drive {
    /// Rises with the size of the volume. New connections see it.
    size: Arc<AtomicU64>,
    volume: Option<Box<Volume>>,
    /// Submitted to the volume and not completed, each with the time of that.
    open: Vec<(Tag, Instant)>,
    traffic: Arc<Mutex<Traffic>>,
    /// Completed without the volume.
    ended: Vec<Completion>,
    puts: mpsc::Receiver<Put>,
    changes: Arc<AtomicU64>,
    /// The guest is paused, and is being saved.
    saves: Arc<AtomicBool>,
}

/// The sums of all that a drive has passed to a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes that were asked for.
    pub read_bytes: u64,
    /// Bytes of data; zeroes and trims are none.
    pub written_bytes: u64,
    /// Requests that were answered, ...
    pub requests: u64,
    /// ... and the time that they took.
    pub waited: Duration,
}

impl std::ops::Add for Traffic {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            read_bytes: self.read_bytes + other.read_bytes,
            written_bytes: self.written_bytes + other.written_bytes,
            requests: self.requests + other.requests,
            waited: self.waited + other.waited,
        }
    }
}

fn locked(traffic: &Mutex<Traffic>) -> MutexGuard<'_, Traffic> {
    traffic.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Put {
    volume: Box<Volume>,
    done: oneshot::Sender<()>,
}

/// Controls a [`Drive`].
#[derive(Debug, Clone)]
pub struct DriveHandle {
    puts: mpsc::Sender<Put>,
    traffic: Arc<Mutex<Traffic>>,
    size: Arc<AtomicU64>,
    changes: Arc<AtomicU64>,
    saves: Arc<AtomicBool>,
}

impl std::fmt::Debug for Put {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Put").finish_non_exhaustive()
    }
}

impl Drive {
    /// A drive of `size` bytes without a volume.
    #[must_use]
    pub fn empty(size: u64) -> (Self, DriveHandle) {
        let (send, puts) = mpsc::channel(1);
        let changes = Arc::<AtomicU64>::default();
        let size = Arc::new(AtomicU64::new(size));
        let saves = Arc::<AtomicBool>::default();
        let traffic = Arc::default();
        let drive = Self {
            traffic: Arc::clone(&traffic),
            size: Arc::clone(&size),
            volume: None,
            open: Vec::new(),
            ended: Vec::new(),
            puts,
            changes: Arc::clone(&changes),
            saves: Arc::clone(&saves),
        };
        (drive, DriveHandle { puts: send, traffic, size, changes, saves })
    }

    /// Waits until it has a volume. `false`: it never will.
    pub async fn filled(&mut self) -> bool {
        std::future::poll_fn(|cx| {
            while self.volume.is_none() {
                match self.puts.poll_recv(cx) {
                    Poll::Ready(Some(put)) => self.take(put),
                    Poll::Ready(None) => return Poll::Ready(false),
                    Poll::Pending => return Poll::Pending,
                }
            }
            Poll::Ready(true)
        })
        .await
    }

    /// Call this when nobody is served any more and every request has its answer. Puts everything on stable storage, so
    /// that the next start has nothing to copy. `true` if that was done within the time, or was not necessary.
    pub async fn finish(&mut self, within: Duration) -> bool {
        match &mut self.volume {
            Some(volume) => volume.finish(within).await,
            None => true,
        }
    }

    fn take(&mut self, Put { volume, done }: Put) {
        // Requests in flight went to a volume under an earlier generation, which is gone: the device keeps them and
        // repeats them.
        let fenced = |(tag, _)| Completion { tag, result: Err(DiskError::Fenced) };
        self.ended.extend(self.open.drain(..).map(fenced));
        self.volume = Some(volume);
        self.saves.store(false, Ordering::Release);
        // The caller may have stopped waiting.
        let _ = done.send(());
    }

    /// True if a flush that comes now needs no volume. A guest's own flush does: it would take its writes for stable.
    fn has_nothing_to_flush(&self) -> bool {
        let given_up = |volume: &Volume| volume.is_given_up() && self.saves.load(Ordering::Acquire);
        self.volume.as_deref().is_none_or(given_up)
    }
}

impl DriveHandle {
    /// Serves `volume` from here on. `false`: the drive is gone.
    pub async fn put(&self, volume: Volume) -> bool {
        let (done, put) = oneshot::channel();
        self.puts.send(Put { volume: Box::new(volume), done }).await.is_ok() && put.await.is_ok()
    }

    /// The guest is paused and about to be saved. That does not fail because the right to write has gone elsewhere.
    pub fn saves(&self) {
        self.saves.store(true, Ordering::Release);
    }

    /// The volume has grown: the next connection is offered `size` bytes.
    pub fn grown(&self, size: u64) {
        self.size.fetch_max(size, Ordering::AcqRel);
    }

    /// Its size, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    /// Its traffic so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        *locked(&self.traffic)
    }

    /// The number of write requests that have ever been passed to a volume.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }
}

impl Disk for Drive {
    fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    fn fast_zeroes(&self) -> bool {
        true
    }

    fn submit(&mut self, tag: Tag, operation: Operation) {
        if matches!(operation, Operation::Flush) && self.has_nothing_to_flush() {
            return self.ended.push(Completion { tag, result: Ok(Outcome::Done) });
        }
        match &mut self.volume {
            Some(volume) => {
                let changes = match operation {
                    Operation::Write { .. } | Operation::WriteZeroes { .. } | Operation::Trim { .. } => 1,
                    Operation::Read { .. } | Operation::Flush | Operation::BlockStatus { .. } => 0,
                };
                self.changes.fetch_add(changes, Ordering::AcqRel);
                match &operation {
                    Operation::Read { bytes, .. } => locked(&self.traffic).read_bytes += u64::from(*bytes),
                    Operation::Write { data, .. } => locked(&self.traffic).written_bytes += data.len() as u64,
                    Operation::WriteZeroes { .. }
                    | Operation::Trim { .. }
                    | Operation::Flush
                    | Operation::BlockStatus { .. } => {}
                }
                self.open.push((tag, Instant::now()));
                volume.submit(tag, operation);
            }
            None => self.ended.push(Completion { tag, result: Err(DiskError::Fenced) }),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Completion>) -> Poll<()> {
        while let Poll::Ready(Some(put)) = self.puts.poll_recv(cx) {
            self.take(put);
        }
        let before = done.len();
        done.append(&mut self.ended);
        if let Some(volume) = &mut self.volume
            && volume.poll(cx, done).is_ready()
        {
            let (now, mut traffic) = (Instant::now(), locked(&self.traffic));
            for (_, since) in self.open.extract_if(.., |(tag, _)| done[before..].iter().any(|ended| ended.tag == *tag))
            {
                traffic.requests += 1;
                traffic.waited += now - since;
            }
        }
        if done.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}
