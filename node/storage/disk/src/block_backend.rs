//! The block device interface of a volume, whether a single replica or a mirror of several.
//!
//! A [`BlockBackend`] is completion-driven. Its owner submits operations, each with a [`DiskOpTag`], polls, and gets
//! the tags back in completion order. There is no task or lock per operation, operations submitted between two polls
//! start together, and data is reference-counted: it goes from a socket to the file, or to several replicas, without
//! being copied.
//!
//! ```text
//!   owner --- submit(tag, operation) ---> Disk        any number, never blocks
//!         --- poll(cx) ----------------->             starts submitted operations
//!         <-- completion{tag, result} ---             in any order
//! ```

use std::task::{Context, Poll};

use bytes::Bytes;
use rustix::io::Errno;

/// Size of a sector, in bytes. Offsets and lengths are multiples of it: virtio-blk and SCSI disks send nothing smaller,
/// and a power failure tears writes at the same boundaries as on a physical disk.
pub const SECTOR_BYTES: u32 = 512;
/// Size of the unit for holes, in bytes: a page, and a block of every relevant file system. Sizes of volumes are
/// multiples of it.
pub const BLOCK_BYTES: u32 = 4096;
/// Maximum size of one read or write, in bytes. QEMU's NBD client never sends more.
pub const TRANSFER_BYTES_MAX: u32 = 32 << 20;

/// Identifies an operation for its submitter; unique among those in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DiskOpTag(pub u64);

/// An operation. Offsets and lengths are in bytes, multiples of [`SECTOR_BYTES`], within the disk, and not empty.
#[derive(Debug, Clone)]
pub enum DiskOp {
    /// Read; ends in [`DiskOpOutput::Read`].
    Read {
        /// The offset, in bytes.
        offset: u64,
        /// The length, in bytes, at most [`TRANSFER_BYTES_MAX`].
        bytes: u32,
    },
    /// Write. Ends when a read would see the data, and with `durable` not before it is on stable storage.
    Write {
        /// The offset, in bytes.
        offset: u64,
        /// The data, at most [`TRANSFER_BYTES_MAX`] bytes.
        data: Bytes,
        /// Put it on stable storage first (NBD's FUA).
        durable: bool,
    },
    /// Make a range read as zeros.
    WriteZeroes {
        /// The offset, in bytes.
        offset: u64,
        /// The length, in bytes.
        bytes: u64,
        /// The range may become a hole. Otherwise space for later writes to it stays reserved, if the file system can
        /// do that.
        may_punch: bool,
        /// Fail with [`DiskError::NotFast`] rather than take as long as writing data.
        fast_only: bool,
        /// As for a write.
        durable: bool,
    },
    /// Discard the content: whole blocks in the range become holes and read as zeros, the rest keeps its content. So
    /// all replicas stay equal.
    Trim {
        /// The offset, in bytes.
        offset: u64,
        /// The length, in bytes.
        bytes: u64,
        /// As for a write.
        durable: bool,
    },
    /// Put every write that ended before this was submitted on stable storage.
    Flush,
    /// Report data and holes. Ends with [`DiskOpOutput::Extents`].
    BlockStatus {
        /// The offset, in bytes.
        offset: u64,
        /// The length, in bytes.
        bytes: u64,
        /// Maximum number of extents in the answer; 0 counts as 1.
        extents_max: usize,
    },
}

impl DiskOp {
    /// Checks that the range is valid for a disk of `size` bytes.
    ///
    /// # Errors
    /// [`DiskError::OutOfRange`] otherwise.
    pub fn check(&self, size: u64) -> Result<(), DiskError> {
        let (offset, bytes, max) = match self {
            Self::Read { offset, bytes } => (*offset, u64::from(*bytes), u64::from(TRANSFER_BYTES_MAX)),
            Self::Write { offset, data, .. } => (*offset, data.len() as u64, u64::from(TRANSFER_BYTES_MAX)),
            Self::WriteZeroes { offset, bytes, .. }
            | Self::Trim { offset, bytes, .. }
            | Self::BlockStatus { offset, bytes, .. } => (*offset, *bytes, u64::MAX),
            Self::Flush => return Ok(()),
        };
        if bytes > max {
            return Err(DiskError::OutOfRange { offset, bytes, size });
        }
        check_range(size, offset, bytes)
    }
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskOpOutput {
    /// Done, without data.
    Done,
    /// The data of a read: in order, without gaps, of the requested length.
    Read(Vec<ReadSegment>),
    /// Extents in order, without gaps, from the requested offset on; at least one, and perhaps not up to the end.
    Extents(Vec<DataOrHoleExtent>),
}

/// A part of the data of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadSegment {
    /// Bytes.
    Data(Bytes),
    /// This many zeros, from a hole.
    Zeroes(u32),
}

impl ReadSegment {
    /// Its length, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u32 {
        match self {
            Self::Data(data) => u32::try_from(data.len()).expect("no piece is longer than an operation"),
            Self::Zeroes(bytes) => *bytes,
        }
    }

    /// The total length of `segments`, in bytes.
    #[must_use]
    pub fn total_bytes(segments: &[Self]) -> u64 {
        segments.iter().map(|segment| u64::from(segment.bytes())).sum()
    }

    /// The total length of `segments` without holes, in bytes.
    #[must_use]
    pub fn data_bytes(segments: &[Self]) -> u64 {
        Self::total_bytes(segments) - segments.iter().map(Self::hole_bytes).sum::<u64>()
    }

    /// The content of `segments` in one buffer, with zeros for holes.
    #[must_use]
    pub fn concat(segments: &[Self]) -> Vec<u8> {
        let mut content = Vec::with_capacity(segments.iter().map(|segment| segment.bytes() as usize).sum());
        for segment in segments {
            match segment {
                Self::Data(data) => content.extend_from_slice(data),
                Self::Zeroes(bytes) => content.resize(content.len() + *bytes as usize, 0),
            }
        }
        content
    }

    /// The length of the hole, in bytes; 0 for data.
    #[must_use]
    pub fn hole_bytes(&self) -> u64 {
        match self {
            Self::Data(_) => 0,
            Self::Zeroes(bytes) => u64::from(*bytes),
        }
    }
}

/// A range that is either data or a hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataOrHoleExtent {
    /// Its length, in bytes; never 0.
    pub bytes: u64,
    /// True if it may have data. Otherwise it is a hole and reads as zeros.
    pub data: bool,
}

/// A completed operation.
#[derive(Debug)]
pub struct DiskOpCompletion {
    /// The tag of the operation.
    pub tag: DiskOpTag,
    /// The result. If a write failed, any part of it may have been written.
    pub result: Result<DiskOpOutput, DiskError>,
}

/// The reason why an operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DiskError {
    /// The pool is full.
    #[error("the pool is full: no space to write {bytes} bytes at {offset}; free some space, or grow the pool")]
    NoSpace {
        /// The offset in the volume, in bytes.
        offset: u64,
        /// The length, in bytes.
        bytes: u64,
    },
    /// The storage reported an error.
    #[error("{action} {bytes} bytes at {offset} failed")]
    Io {
        /// The step that failed.
        action: &'static str,
        /// The offset in the volume, in bytes.
        offset: u64,
        /// The length, in bytes.
        bytes: u64,
        /// The error from the kernel.
        source: Errno,
    },
    /// Putting earlier writes on stable storage failed once. Nobody can tell which of them were lost, so the replica is
    /// not used any more.
    #[error("the replica has failed: its storage lost accepted writes; replace it with a copy of another replica")]
    Failed {
        /// The error from the kernel.
        source: Errno,
    },
    /// Stale generation: another writer has taken over.
    #[error("this disk's VM now runs on another node")]
    Fenced,
    /// It would take as long as writing data.
    #[error("fast zeroing is not supported")]
    NotFast,
    /// The range is invalid.
    #[error("{bytes} bytes at {offset} are outside a disk of {size} bytes")]
    OutOfRange {
        /// The offset, in bytes.
        offset: u64,
        /// The length, in bytes.
        bytes: u64,
        /// The disk's size, in bytes.
        size: u64,
    },
    /// The disk accepts no more operations.
    #[error("the disk is being closed")]
    Closed,
}

/// An asynchronous block device: a volume, or one replica of it.
pub trait BlockBackend: Send {
    /// Its size, in bytes; constant.
    fn size(&self) -> u64;

    /// Checks whether the disk has grown since it was opened, and returns its size, in bytes.
    fn refresh_size(&mut self) -> u64 {
        self.size()
    }

    /// True if zeros that may become a hole can be written faster than data.
    fn fast_zeroes(&self) -> bool;

    /// Submits an operation. It begins at the next [`BlockBackend::poll`] at the latest, and ends with exactly one
    /// completion from a later poll.
    ///
    /// The owner limits the number of operations in flight and the bytes of their data.
    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp);

    /// Begins submitted operations and appends completions to `done`: `Ready` if there was at least one. `Pending`: the
    /// task is woken when there may be more, if anything is in flight. The server of a disk also polls it when nothing
    /// is in flight, so that the disk can do work of its own, and wake the task for that.
    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()>;
}

impl<D: BlockBackend + ?Sized> BlockBackend for Box<D> {
    fn size(&self) -> u64 {
        (**self).size()
    }

    fn refresh_size(&mut self) -> u64 {
        (**self).refresh_size()
    }

    fn fast_zeroes(&self) -> bool {
        (**self).fast_zeroes()
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        (**self).submit(tag, operation);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        (**self).poll(cx, done)
    }
}

/// Performs one operation and waits for it. The disk must have nothing else in flight.
///
/// # Errors
/// Those of the operation.
///
/// # Panics
/// If another operation ends meanwhile.
pub async fn perform(disk: &mut (impl BlockBackend + ?Sized), operation: DiskOp) -> Result<DiskOpOutput, DiskError> {
    const ONLY: DiskOpTag = DiskOpTag(u64::MAX);
    disk.submit(ONLY, operation);
    let mut done = Vec::with_capacity(1);
    std::future::poll_fn(|cx| disk.poll(cx, &mut done)).await;
    let only = done.pop().expect("a disk that is ready has a completion");
    assert!(only.tag == ONLY && done.is_empty(), "something else was in flight");
    only.result
}

/// Performs one read, like [`perform`].
///
/// # Errors
/// Those of the read.
pub async fn read(
    disk: &mut (impl BlockBackend + ?Sized),
    offset: u64,
    bytes: u32,
) -> Result<Vec<ReadSegment>, DiskError> {
    let output = perform(disk, DiskOp::Read { offset, bytes }).await?;
    let DiskOpOutput::Read(segments) = output else { unreachable!("a read returns data") };
    Ok(segments)
}

/// Polls a disk that has nothing in flight, so that it can do its own work, such as a resync. Never returns.
pub async fn poll_idle(disk: &mut impl BlockBackend) {
    loop {
        std::future::poll_fn(|cx| disk.poll(cx, &mut Vec::new())).await;
    }
}

/// Checks that a range is valid for a disk of `size` bytes.
///
/// # Errors
/// [`DiskError::OutOfRange`] otherwise.
pub fn check_range(size: u64, offset: u64, bytes: u64) -> Result<(), DiskError> {
    let aligned = (offset | bytes).is_multiple_of(u64::from(SECTOR_BYTES));
    let inside = offset.checked_add(bytes).is_some_and(|end| end <= size);
    if aligned && inside && bytes > 0 { Ok(()) } else { Err(DiskError::OutOfRange { offset, bytes, size }) }
}
