//! Detects truncated images: checks that a file has all the data that its tables reference.
//!
//! An aborted download has a valid header. `qemu-img` reads the missing part as zeros, and its `check` misses half of
//! the possible truncation points. So we walk the tables ourselves, down to the last byte that the virtual disk needs;
//! the data itself is not read. Refcounts, snapshots and bitmaps are not part of that disk: an image in which only
//! these are damaged is complete.
//!
//! The time grows with the disk: 128 KiB of tables per GiB of a qcow2 with 64 KiB clusters.

mod compressed;
mod qcow2;
#[cfg(test)]
mod tests;
mod vmdk;

use std::io;

use tokio_util::sync::CancellationToken;

use crate::{
    file_slice::{FileSlice, ImageReadError},
    header::{DiskImageFormat, ImageHeader, ImageRefusal},
};

/// Maximum size of the L1 table or grain directory, in bytes; QEMU's own limit.
const DIRECTORY_BYTES_MAX: u64 = 32 << 20;

/// Follows the tables of an image, and gives up at `stop`. Blocks.
pub(crate) fn check(image: &FileSlice, header: ImageHeader, stop: &CancellationToken) -> Result<(), ImageReadError> {
    let bytes = image.bytes;
    let mut tables = ImageTableReader { image, bytes, format: header.format, budget: bytes, stop };
    let end = match header.format {
        // A raw disk may have any length.
        DiskImageFormat::Raw => return Ok(()),
        DiskImageFormat::Qcow2 => qcow2::required_len(&mut tables, header.size)?,
        DiskImageFormat::Vmdk => vmdk::required_len(&mut tables, header.size)?,
    };
    if end > bytes { Err(tables.truncated().into()) } else { Ok(()) }
}

/// Reads an image's tables in place.
struct ImageTableReader<'a> {
    image: &'a FileSlice,
    bytes: u64,
    format: DiskImageFormat,
    /// Bytes that may still be read: the tables of a valid image do not overlap.
    budget: u64,
    stop: &'a CancellationToken,
}

impl ImageTableReader<'_> {
    /// The `bytes` bytes at `offset`.
    fn read(&mut self, offset: u64, bytes: u64) -> Result<Vec<u8>, ImageReadError> {
        if offset.checked_add(bytes).is_none_or(|end| end > self.bytes) {
            return Err(self.truncated().into());
        }
        self.budget = self.budget.checked_sub(bytes).ok_or_else(|| self.malformed("its tables overlap"))?;
        if self.stop.is_cancelled() {
            return Err(io::Error::from(io::ErrorKind::Interrupted).into());
        }
        let bytes = usize::try_from(bytes).map_err(|_| self.malformed("one of its tables is too large"))?;
        let mut table = vec![0; bytes];
        if self.image.read_at(&mut table, offset)? < bytes {
            return Err(self.truncated().into());
        }
        Ok(table)
    }

    /// Reads the top-level table: `entries` entries of `width` bytes.
    fn directory(&mut self, offset: u64, entries: u64, width: u64) -> Result<Vec<u8>, ImageReadError> {
        let bytes = entries.checked_mul(width).filter(|bytes| *bytes <= DIRECTORY_BYTES_MAX);
        let bytes = bytes.ok_or_else(|| self.malformed("its L1 table is too large"))?;
        self.read(offset, bytes)
    }

    fn truncated(&self) -> ImageRefusal {
        ImageRefusal::Truncated { bytes: self.bytes }
    }

    fn malformed(&self, reason: &'static str) -> ImageRefusal {
        ImageRefusal::Malformed { format: self.format, reason }
    }
}
