//! The data of an open replica, as a block device.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use pollux_disk::{
    BLOCK_BYTES, BlockBackend, DataOrHoleExtent, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag,
    ReadSegment, all_zero,
};
use rustix::io::Errno;

use crate::{error::NfsError, open_file::OpenFile, wire::status::NfsStatus};

/// Every change is durable when it completes. It makes progress only while it is polled.
///
/// A server without DEALLOCATE ignores discards, so there a discarded block keeps its content.
#[derive(Debug)]
pub struct NfsReplica {
    file: Arc<OpenFile>,
    size: u64,
    /// The size after the last growth.
    grown_size: Arc<AtomicU64>,
    in_flight: FuturesUnordered<BoxFuture<'static, DiskOpCompletion>>,
}

impl NfsReplica {
    pub(crate) fn new(file: Arc<OpenFile>, grown_size: Arc<AtomicU64>) -> Self {
        Self { file, size: grown_size.load(Ordering::Relaxed), grown_size, in_flight: FuturesUnordered::new() }
    }

    /// True once its session has ended. All operations fail from then on. Those that were in flight may still take
    /// effect, until the replica is opened again.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.file.session.lost.is_cancelled()
    }
}

impl BlockBackend for NfsReplica {
    fn size(&self) -> u64 {
        self.size
    }

    fn refresh_size(&mut self) -> u64 {
        self.size = self.grown_size.load(Ordering::Relaxed);
        self.size
    }

    fn fast_zeroes(&self) -> bool {
        self.file.may_deallocate()
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        let file = Arc::clone(&self.file);
        let size = self.size;
        self.in_flight
            .push(async move { DiskOpCompletion { tag, result: perform(&file, size, operation).await } }.boxed());
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        let before = done.len();
        while let Poll::Ready(Some(completion)) = self.in_flight.poll_next_unpin(cx) {
            done.push(completion);
        }
        if done.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}

async fn perform(file: &OpenFile, size: u64, operation: DiskOp) -> Result<DiskOpOutput, DiskError> {
    operation.check(size)?;
    match operation {
        DiskOp::Read { offset, bytes } => return read(file, offset, bytes.into()).await,
        DiskOp::Write { offset, data, .. } => {
            let failed = failure("writing", offset, data.len() as u64);
            file.write(offset, data).await.map_err(failed)?;
        }
        DiskOp::WriteZeroes { offset, bytes, fast_only: true, .. } => {
            if !file.deallocate(offset, bytes).await.map_err(failure("zeroing", offset, bytes))? {
                return Err(DiskError::NotFast);
            }
        }
        DiskOp::WriteZeroes { offset, bytes, .. } => {
            file.zero(offset, bytes).await.map_err(failure("zeroing", offset, bytes))?;
        }
        DiskOp::Trim { offset, bytes, .. } => {
            let block = u64::from(BLOCK_BYTES);
            let start = offset.next_multiple_of(block);
            let end = (offset + bytes) / block * block;
            if start < end {
                file.deallocate(start, end - start).await.map_err(failure("trimming", offset, bytes))?;
            }
        }
        DiskOp::Flush => {}
        DiskOp::BlockStatus { bytes, .. } => {
            return Ok(DiskOpOutput::Extents(vec![DataOrHoleExtent { bytes, data: true }]));
        }
    }
    Ok(DiskOpOutput::Done)
}

async fn read(file: &OpenFile, offset: u64, bytes: u64) -> Result<DiskOpOutput, DiskError> {
    // Holes arrive as zeros. Reporting them as holes keeps a copy of the replica sparse.
    let segment = |part: Bytes| match u32::try_from(part.len()) {
        Ok(length) if all_zero(&part) => ReadSegment::Zeroes(length),
        Ok(_) | Err(_) => ReadSegment::Data(part),
    };
    let parts = file.read(offset, bytes).await.map_err(failure("reading", offset, bytes))?;
    let segments: Vec<ReadSegment> = parts.into_iter().map(segment).collect();
    if ReadSegment::total_bytes(&segments) < bytes {
        // Someone has truncated the file.
        return Err(DiskError::Io { action: "reading", offset, bytes, source: Errno::NODATA });
    }
    Ok(DiskOpOutput::Read(segments))
}

fn failure(action: &'static str, offset: u64, bytes: u64) -> impl Fn(NfsError) -> DiskError {
    move |error| {
        if error.is_pool_full() {
            return DiskError::NoSpace { offset, bytes };
        }
        // Even a lost session is not `DiskError::Fenced`: the guest may continue through the next gateway.
        let source = match (&error, error.status()) {
            (NfsError::SessionLost, _) => Errno::CONNRESET,
            (NfsError::Forbidden(_), _) => Errno::ACCESS,
            (NfsError::Protocol(_), _) => Errno::PROTO,
            (_, Some(NfsStatus::STALE)) => Errno::STALE,
            (_, Some(NfsStatus::ROFS)) => Errno::ROFS,
            _ => Errno::IO,
        };
        DiskError::Io { action, offset, bytes, source }
    }
}
