//! Commits changes, on a dedicated thread or inline.
//!
//! A commit blocks on the disk, so a real node uses one thread (`raft-log`), which batches all queued changes into one
//! transaction and reports them in order. A simulation is single-threaded with an in-memory disk, so it commits inline,
//! and waits out injected delays on tokio's clock. The thread exits when the last [`RaftStoreWriter`] is dropped, or at
//! [`RaftStoreWriter::close`]. After a failed commit both reject everything, because the disk's content is then
//! unknown.
//!
//! The only difference: a change whose submitter is dropped while waiting is still written by the thread, but never
//! inline.

use std::{io, sync::Arc, thread, time::Duration};

use openraft::storage::LogFlushed;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::database::{RaftLogDatabase, RaftStoreChange, RaftStoreError, RaftStoreLocation};
use crate::openraft_types::TypeConfig;

/// Maximum number of queued changes. openraft waits for each of its own; snapshots may be queued in addition.
const QUEUE_CHANGES_MAX: usize = 64;

/// A change, and the recipients of its result.
pub(crate) struct RaftStoreWriteJob {
    request: RaftStoreWriterRequest,
    done: oneshot::Sender<Result<(), RaftStoreError>>,
    /// openraft's callback for appended entries.
    flushed: Option<LogFlushed<TypeConfig>>,
}

pub(crate) enum RaftStoreWriterRequest {
    Change(RaftStoreChange),
    Close,
}

/// The start time of the commit in progress, if any.
#[derive(Default)]
pub(crate) struct DiskCommitTimer {
    since: Mutex<Option<Instant>>,
}

/// Marks a commit as in progress until dropped.
struct RaftStoreCommitTimerGuard<'a> {
    timer: &'a DiskCommitTimer,
}

impl DiskCommitTimer {
    fn begin(&self) -> RaftStoreCommitTimerGuard<'_> {
        self.set(Some(Instant::now()));
        RaftStoreCommitTimerGuard { timer: self }
    }

    fn set(&self, since: Option<Instant>) {
        *self.since.lock() = since;
    }

    fn elapsed(&self) -> Duration {
        let since = *self.since.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for RaftStoreCommitTimerGuard<'_> {
    fn drop(&mut self) {
        self.timer.set(None);
    }
}

/// Commits changes, in order.
#[derive(Clone)]
pub(crate) enum RaftStoreWriter {
    /// On a thread of its own.
    Threaded {
        queue: mpsc::Sender<RaftStoreWriteJob>,
        /// Times the current commit.
        busy: Arc<DiskCommitTimer>,
    },
    /// On the caller's task.
    Inline {
        disk: Arc<RaftLogDatabase>,
        /// Held by the change that is being committed. False once no more commits are possible.
        writable: Arc<tokio::sync::Mutex<bool>>,
        /// Times the current commit.
        busy: Arc<DiskCommitTimer>,
    },
}

impl RaftStoreWriter {
    pub(crate) fn start(store: &RaftStoreLocation, disk: &Arc<RaftLogDatabase>) -> Result<Self, RaftStoreError> {
        match store {
            RaftStoreLocation::Memory(_) => {
                let writable = Arc::new(tokio::sync::Mutex::new(true));
                Ok(Self::Inline { disk: Arc::clone(disk), writable, busy: Arc::default() })
            }
            RaftStoreLocation::Dir { .. } => {
                let (queue, jobs) = mpsc::channel(QUEUE_CHANGES_MAX);
                let disk = Arc::clone(disk);
                let busy = Arc::<DiskCommitTimer>::default();
                let timer = Arc::clone(&busy);
                let spawned =
                    thread::Builder::new().name("raft-log".to_owned()).spawn(move || run(&disk, jobs, &timer));
                if let Err(error) = spawned {
                    return Err(RaftStoreError::Io { what: "starting the log's thread", reason: error.to_string() });
                }
                Ok(Self::Threaded { queue, busy })
            }
        }
    }

    /// How long the current commit has been waiting for the disk.
    pub(crate) fn stuck_for(&self) -> Duration {
        let (Self::Threaded { busy, .. } | Self::Inline { busy, .. }) = self;
        busy.elapsed()
    }

    /// Reads from the disk on another thread, because a commit may hang on it.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        disk: &Arc<RaftLogDatabase>,
        read: impl FnOnce(&RaftLogDatabase) -> Result<T, RaftStoreError> + Send + 'static,
    ) -> Result<T, RaftStoreError> {
        let disk = Arc::clone(disk);
        self.offload(move || read(&disk)).await?
    }

    /// Runs slow work on another thread, except in a simulation.
    pub(crate) async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RaftStoreError> {
        match self {
            Self::Inline { .. } => Ok(work()),
            Self::Threaded { .. } => tokio::task::spawn_blocking(work).await.map_err(|_| RaftStoreError::Closed),
        }
    }

    /// Returns when `change` is on disk.
    pub(crate) async fn commit(&self, change: RaftStoreChange) -> Result<(), RaftStoreError> {
        self.submit(RaftStoreWriterRequest::Change(change), None).await
    }

    /// As [`commit`](Self::commit), but first calls `flushed`, in the order of submission.
    pub(crate) async fn append(
        &self,
        entries: Vec<(u64, Vec<u8>)>,
        flushed: LogFlushed<TypeConfig>,
    ) -> Result<(), RaftStoreError> {
        self.submit(RaftStoreWriterRequest::Change(RaftStoreChange::Append(entries)), Some(flushed)).await
    }

    /// Closes the database after all earlier changes.
    pub(crate) async fn close(&self) -> Result<(), RaftStoreError> {
        self.submit(RaftStoreWriterRequest::Close, None).await
    }

    async fn submit(
        &self,
        request: RaftStoreWriterRequest,
        flushed: Option<LogFlushed<TypeConfig>>,
    ) -> Result<(), RaftStoreError> {
        let (done, reply) = oneshot::channel();
        let job = RaftStoreWriteJob { request, done, flushed };
        match self {
            Self::Inline { disk, writable, busy } => {
                let mut healthy = writable.lock().await;
                if !*healthy {
                    return Err(RaftStoreError::Closed);
                }
                let delay = disk.delay();
                if !delay.is_zero() {
                    let _waiting = busy.begin();
                    tokio::time::sleep(delay).await;
                }
                *healthy = execute(disk, vec![job]);
            }
            Self::Threaded { queue, .. } => queue.send(job).await.map_err(|_| RaftStoreError::Closed)?,
        }
        reply.await.unwrap_or(Err(RaftStoreError::Closed))
    }
}

fn run(disk: &RaftLogDatabase, mut jobs: mpsc::Receiver<RaftStoreWriteJob>, busy: &DiskCommitTimer) {
    while let Some(first) = jobs.blocking_recv() {
        let mut batch = vec![first];
        while batch.len() < QUEUE_CHANGES_MAX
            && let Ok(next) = jobs.try_recv()
        {
            batch.push(next);
        }

        let timer = busy.begin();
        // An injected delay counts as time spent waiting for the disk.
        thread::sleep(disk.delay());
        let healthy = execute(disk, batch);
        drop(timer);
        if !healthy {
            return;
        }
    }
}

/// Commits a batch and reports the results; false if no more commits are possible.
fn execute(disk: &RaftLogDatabase, batch: Vec<RaftStoreWriteJob>) -> bool {
    let mut changes = Vec::with_capacity(batch.len());
    let mut waiting = Vec::with_capacity(batch.len());
    let mut closing = Vec::new();
    for RaftStoreWriteJob { request, done, flushed } in batch {
        match request {
            RaftStoreWriterRequest::Change(change) => {
                changes.push(change);
                waiting.push((done, flushed));
            }
            RaftStoreWriterRequest::Close => closing.push(done),
        }
    }

    let result = if changes.is_empty() { Ok(()) } else { disk.commit(&changes) };
    if let Err(error) = &result {
        tracing::error!(%error, "the log can no longer be written");
    }
    for (done, flushed) in waiting {
        if let Some(flushed) = flushed {
            flushed.log_io_completed(result.clone().map_err(io::Error::other));
        }
        // The caller may have gone; the change is on disk all the same.
        let _ = done.send(result.clone());
    }

    if closing.is_empty() {
        return result.is_ok();
    }
    let closed = disk.close();
    for done in closing {
        // The caller may have stopped waiting.
        let _ = done.send(closed.clone());
    }
    false
}
