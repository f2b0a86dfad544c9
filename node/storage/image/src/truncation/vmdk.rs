//! Walks the grain directory and grain tables of a VMDK to its grains, which are plain, or compressed with a length
//! prefix.
//!
//! VMware's "Virtual Disk Format 5.0", "Hosted Sparse Extent" and "Stream-Optimized Compressed Sparse Extents".

use super::{ImageReadError, ImageTableReader};
use crate::header::{SECTOR, le32, le64};

/// Bytes of the header that are read here.
const HEADER_BYTES: u64 = 80;
/// Flag of the header: grains are compressed, each with a marker before it.
const COMPRESSED: u32 = 1 << 16;
/// Directory offset in a streamed image: the footer repeats the header with the real offset.
const AT_END: u64 = u64::MAX;
/// Distance of that second header from the end of the file, in bytes: itself and an empty sector.
const FOOTER_BYTES: u64 = 2 * SECTOR;
/// Lower entries mean an unallocated or zero grain.
const FIRST_GRAIN: u32 = 2;
/// Length of a marker: the grain's disk offset and its compressed length.
const MARKER_BYTES: u64 = 12;
/// Entries in a grain table. The format has exactly this many, and QEMU refuses more. A table is read into memory.
const TABLE_ENTRIES_MAX: u32 = 512;

/// The minimum file length that holds the entire disk of `size` bytes.
pub(super) fn required_len(tables: &mut ImageTableReader<'_>, size: u64) -> Result<u64, ImageReadError> {
    let head = read_header(tables)?;
    let flags = le32(&head, 8).ok_or_else(|| tables.truncated())?;
    let grain_sectors = le64(&head, 20).ok_or_else(|| tables.truncated())?;
    let entries_per_table = le32(&head, 44).ok_or_else(|| tables.truncated())?;
    let directory_sector = le64(&head, 56).ok_or_else(|| tables.truncated())?;

    if entries_per_table > TABLE_ENTRIES_MAX {
        return Err(tables.malformed("its grain tables are too large").into());
    }

    let invalid_grain = || tables.malformed("its grain size is invalid");
    let grain = grain_sectors.checked_mul(SECTOR).ok_or_else(invalid_grain)?;
    let bytes_per_table = grain.checked_mul(entries_per_table.into()).ok_or_else(invalid_grain)?;
    // This also refuses grains of zero bytes. Both sizes are divisors below.
    if bytes_per_table == 0 {
        return Err(invalid_grain().into());
    }

    let directory = tables.directory(directory_sector.saturating_mul(SECTOR), size.div_ceil(bytes_per_table), 4)?;
    let mut at = 0;
    let mut last = VmdkGrain::default();
    for entry in directory.as_chunks::<4>().0 {
        let table_offset = u64::from(le32(entry, 0).unwrap_or_default()) * SECTOR;
        if table_offset != 0 {
            let disk_bytes = (size - at).min(bytes_per_table);
            last = last.max(last_grain(tables, table_offset, grain, disk_bytes)?);
        }
        at = bytes_per_table.saturating_add(at);
    }

    if flags & COMPRESSED == 0 || last.offset == 0 {
        return Ok(last.offset.saturating_add(last.bytes));
    }
    let marker = tables.read(last.offset, MARKER_BYTES)?;
    let compressed_bytes = le32(&marker, 8).unwrap_or_default();
    Ok(last.offset + MARKER_BYTES + u64::from(compressed_bytes))
}

/// The header that locates the grain directory: the first one, or the footer of a streamed image.
fn read_header(tables: &mut ImageTableReader<'_>) -> Result<Vec<u8>, ImageReadError> {
    let head = tables.read(0, HEADER_BYTES)?;
    if le64(&head, 56) != Some(AT_END) {
        return Ok(head);
    }

    let footer_offset = tables.bytes.checked_sub(FOOTER_BYTES).ok_or_else(|| tables.truncated())?;
    let footer = tables.read(footer_offset, HEADER_BYTES)?;
    // The footer is found from the end of the file, so a file that was cut has something else there.
    if !footer.starts_with(b"KDMV") {
        return Err(tables.truncated().into());
    }
    Ok(footer)
}

/// A grain, ordered by its offset in the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct VmdkGrain {
    offset: u64,
    /// Bytes of it that belong to the disk.
    bytes: u64,
}

/// The last grain in the file that the table at `offset` names for `size` bytes of the disk.
fn last_grain(
    tables: &mut ImageTableReader<'_>,
    offset: u64,
    grain: u64,
    size: u64,
) -> Result<VmdkGrain, ImageReadError> {
    let table = tables.read(offset, size.div_ceil(grain) * 4)?;
    let mut left = size;
    let mut last = VmdkGrain::default();
    for entry in table.as_chunks::<4>().0 {
        let sector = le32(entry, 0).unwrap_or_default();
        if sector >= FIRST_GRAIN {
            last = last.max(VmdkGrain { offset: u64::from(sector) * SECTOR, bytes: left.min(grain) });
        }
        left = left.saturating_sub(grain);
    }
    Ok(last)
}
