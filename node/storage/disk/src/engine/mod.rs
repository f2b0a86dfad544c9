//! Asynchronous file I/O engines behind a common interface.
//!
//! [`UringEngine`] submits jobs through `io_uring`; [`ThreadPoolIoEngine`] uses a small thread pool;
//! [`HybridIoEngine`] combines them; [`DirectIoEngine`] bypasses the page cache.
//!
//! Each engine belongs to one replica, which pushes jobs and polls for completions. The caller reads cached data
//! inline ([`read_nowait`]), which never blocks the runtime's threads. It must not write that way: even with
//! `RWF_NOWAIT`, a write waits for a frozen file system.

mod direct;
mod hybrid;
mod synchronous_io;
mod threads;
mod uring;

use std::{
    fs::File,
    os::fd::OwnedFd,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use rustix::{
    fs::{FallocateFlags, FlockOperation, flock},
    io::{Errno, IoSliceMut, ReadWriteFlags, preadv2},
};

use self::{direct::DirectIoEngine, hybrid::HybridIoEngine, threads::ThreadPoolIoEngine, uring::UringEngine};
use crate::buffer_pool::IoBuffer;

/// The file of a replica, and its lock. Every job on the file holds this, so the lock is released only after the last
/// one.
#[derive(Debug)]
pub(crate) struct ReplicaDataFile {
    pub(crate) data: File,
    /// The lock is not on the file itself, because a ring closes that only some time after its end.
    pub(crate) lock: OwnedFd,
}

impl Drop for ReplicaDataFile {
    fn drop(&mut self) {
        // Closing is not enough: a child process between its fork and its exec would hold the lock, too.
        if let Err(error) = flock(&self.lock, FlockOperation::Unlock) {
            tracing::debug!(%error, "cannot unlock the replica; closing its descriptor will release the lock");
        }
    }
}

/// Identifies a job among those in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IoJobId(pub(crate) usize);

/// One operation on the file.
#[derive(Debug)]
pub(crate) struct IoJob {
    pub(crate) id: IoJobId,
    pub(crate) op: FileOp,
}

impl IoJob {
    pub(crate) fn finish(self, result: Result<(), Errno>) -> IoJobResult {
        let buffer = if let FileOp::Read { buffer, .. } = self.op { Some(buffer) } else { None };
        IoJobResult { id: self.id, result, buffer }
    }
}

/// The kind of a job. Ranges are in bytes and within the file.
#[derive(Debug)]
pub(crate) enum FileOp {
    /// Fills the buffer.
    Read { offset: u64, buffer: IoBuffer },
    /// Writes all data.
    Write { offset: u64, data: Bytes },
    /// Makes a hole.
    Punch { offset: u64, bytes: u64 },
    /// Writes zeros and keeps the space reserved.
    Zero { offset: u64, bytes: u64 },
    /// `fdatasync`.
    Sync,
}

/// The result of a job. Jobs are never half done: a write has written everything, or failed.
#[derive(Debug)]
pub(crate) struct IoJobResult {
    pub(crate) id: IoJobId,
    pub(crate) result: Result<(), Errno>,
    /// The buffer of a read.
    pub(crate) buffer: Option<IoBuffer>,
}

/// Performs jobs, in any order and several at once.
pub(crate) trait IoEngine: Send {
    /// Accepts a job; the next poll begins it.
    fn push(&mut self, job: IoJob);

    /// Begins pushed jobs and appends results: `Ready` if there were any. `Pending`: wakes the task when there may be
    /// more, if anything is in flight.
    fn poll(&mut self, cx: &mut Context<'_>, finished: &mut Vec<IoJobResult>) -> Poll<()>;
}

/// The kind of engine to use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IoEngineKind {
    /// The ring, combined with a thread for groups of writes, if the kernel has io_uring and permits this process to
    /// use it; otherwise threads.
    #[default]
    Best,
    /// io_uring only.
    Ring,
    Threads,
    /// Direct I/O if the kernel and the disk support it; otherwise as `Best`.
    Direct,
}

/// Starts an engine for `file`. Requires a tokio runtime with I/O.
pub(crate) fn start(kind: IoEngineKind, file: Arc<ReplicaDataFile>) -> std::io::Result<Box<dyn IoEngine>> {
    match kind {
        IoEngineKind::Threads => Ok(Box::new(ThreadPoolIoEngine::new(file))),
        IoEngineKind::Ring => Ok(Box::new(UringEngine::new(file)?)),
        IoEngineKind::Direct => match DirectIoEngine::new(&file) {
            Ok(direct) => Ok(Box::new(direct)),
            Err(error) => {
                tracing::warn!(%error, "a replica cannot use direct I/O; using the page cache");
                start(IoEngineKind::Best, file)
            }
        },
        IoEngineKind::Best => match HybridIoEngine::new(Arc::clone(&file)) {
            Ok(hybrid) => Ok(Box::new(hybrid)),
            Err(error) => {
                tracing::info!(%error, "io_uring is unavailable; using threads for storage I/O");
                Ok(Box::new(ThreadPoolIoEngine::new(file)))
            }
        },
    }
}

/// The result of an attempt without waiting.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NowaitIoResult {
    /// It is done.
    Done,
    /// It would have to wait, or failed, or only a part was done: an engine has to do all of it.
    WouldBlock,
    /// This file system never supports it.
    Unsupported,
}

/// Fills `buffer` from `offset` if that needs no waiting, because the data is in the page cache.
pub(crate) fn read_nowait(file: &File, offset: u64, buffer: &mut [u8]) -> NowaitIoResult {
    let wanted = buffer.len();
    match preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
        Ok(bytes) if bytes == wanted => NowaitIoResult::Done,
        Err(Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSYS) => NowaitIoResult::Unsupported,
        Ok(_) | Err(_) => NowaitIoResult::WouldBlock,
    }
}

const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);
const ZERO: FallocateFlags = FallocateFlags::ZERO_RANGE.union(FallocateFlags::KEEP_SIZE);
