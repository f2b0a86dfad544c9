//! Walks the L1 and L2 tables of a qcow2 to its plain and compressed clusters.
//!
//! docs/interop/qcow2.txt of QEMU, "Cluster mapping".

use super::{ImageReadError, ImageTableReader, compressed::DiskImageCompression};
use crate::{
    header::{SUBCLUSTERS, be32, be64, qcow2_features},
    qcow2::{COMPRESSED, OFFSET, ZERO},
};

/// Bytes of the header that are read here.
const HEADER_BYTES: u64 = 80;
/// Incompatible feature: a byte of the header says how clusters are compressed.
const COMPRESSION_TYPE: u64 = 1 << 3;
/// Offset of that byte.
const COMPRESSION_TYPE_AT: u64 = 104;
/// Unit of a compressed cluster's length, in bytes.
const SECTOR: u64 = 512;

/// The minimum file length that holds the entire disk of `size` bytes.
pub(super) fn required_len(tables: &mut ImageTableReader<'_>, size: u64) -> Result<u64, ImageReadError> {
    let head = tables.read(0, HEADER_BYTES)?;
    let method = compression_method(tables, &head)?;
    let clusters = Qcow2ClusterLayout::from_header(&head, method)
        .ok_or_else(|| tables.malformed("its cluster size is invalid"))?;

    let l1_entries = be32(&head, 36).ok_or_else(|| tables.truncated())?;
    let l1_offset = be64(&head, 40).ok_or_else(|| tables.truncated())?;
    let bytes_per_l2_table = clusters.bytes * (clusters.bytes / clusters.entry_bytes);
    let needed = size.div_ceil(bytes_per_l2_table);
    if u64::from(l1_entries) < needed {
        return Err(tables.malformed("its L1 table is too short for its disk").into());
    }

    let l1_table = tables.directory(l1_offset, needed, 8)?;
    let mut at = 0;
    let mut end = 0;
    for entry in l1_table.as_chunks::<8>().0 {
        let l2_offset = be64(entry, 0).unwrap_or_default() & OFFSET;
        if l2_offset != 0 {
            let disk_bytes = (size - at).min(bytes_per_l2_table);
            end = end.max(clusters.required_len(tables, l2_offset, disk_bytes)?);
        }
        at += bytes_per_l2_table;
    }
    Ok(end)
}

fn compression_method(tables: &mut ImageTableReader<'_>, head: &[u8]) -> Result<DiskImageCompression, ImageReadError> {
    let features = qcow2_features(head).unwrap_or_default();
    let is_deflate = features & COMPRESSION_TYPE == 0 || tables.read(COMPRESSION_TYPE_AT, 1)? == [0];
    Ok(if is_deflate { DiskImageCompression::Deflate } else { DiskImageCompression::Zstandard })
}

/// The cluster geometry of an image.
struct Qcow2ClusterLayout {
    bits: u32,
    bytes: u64,
    /// Length of an L2 entry; an extended one of 16 bytes describes 32 subclusters.
    entry_bytes: u64,
    method: DiskImageCompression,
}

impl Qcow2ClusterLayout {
    fn from_header(head: &[u8], method: DiskImageCompression) -> Option<Self> {
        let bits = be32(head, 20).filter(|bits| (9..=21).contains(bits))?;
        let entry_bytes = if qcow2_features(head)? & SUBCLUSTERS == 0 { 8 } else { 16 };
        Some(Self { bits, bytes: 1 << bits, entry_bytes, method })
    }

    /// The end of the last data that the L2 table at `offset` references for `size` bytes of the disk.
    fn required_len(&self, tables: &mut ImageTableReader<'_>, offset: u64, size: u64) -> Result<u64, ImageReadError> {
        let l2_table = tables.read(offset, size.div_ceil(self.bytes) * self.entry_bytes)?;
        let mut left = size;
        let mut end = 0;
        for entry in l2_table.chunks_exact(if self.entry_bytes == 8 { 8 } else { 16 }) {
            let descriptor = be64(entry, 0).unwrap_or_default();
            let needed = if descriptor & COMPRESSED == 0 {
                self.cluster_end(descriptor, be64(entry, 8), left)
            } else {
                self.compressed_end(tables, descriptor)?
            };
            end = end.max(needed);
            left = left.saturating_sub(self.bytes);
        }
        Ok(end)
    }

    /// The end of a compressed cluster. If the file ends within its last sector and the cluster is complete, the end of
    /// the file.
    fn compressed_end(&self, tables: &ImageTableReader<'_>, entry: u64) -> Result<u64, ImageReadError> {
        // Larger clusters use more bits for the length, and fewer for the offset.
        let offset_bits = 70 - self.bits;
        let offset = entry & ((1 << offset_bits) - 1);
        let more_sectors = (entry & (COMPRESSED - 1)) >> offset_bits;
        let end = (offset / SECTOR + more_sectors + 1) * SECTOR;
        let file_ends_in_last_sector = end > tables.bytes && end - tables.bytes < SECTOR && offset < tables.bytes;
        if !file_ends_in_last_sector {
            return Ok(end);
        }

        // Some programs do not pad that sector, so only decompression can tell whether bytes are missing.
        let too_large = |_| ImageReadError::from(tables.malformed("one of its clusters is too large"));
        let mut data = vec![0; usize::try_from(tables.bytes - offset).map_err(too_large)?];
        let read = tables.image.read_at(&mut data, offset)?;
        let bytes = usize::try_from(self.bytes).map_err(too_large)?;
        Ok(if self.method.is_complete(&data[..read], bytes) { tables.bytes } else { end })
    }

    /// The end of the data of one cluster, of which the disk has up to `size` bytes; 0 if there is none.
    fn cluster_end(&self, entry: u64, subclusters: Option<u64>, size: u64) -> u64 {
        let allocated_bytes = match subclusters {
            None if entry & ZERO != 0 => 0,
            None => self.bytes,
            Some(bits) => {
                // The lower half is the allocation bitmap. Its highest set bit is the last subcluster with data.
                let bitmap = bits & u64::from(u32::MAX);
                u64::from(64 - bitmap.leading_zeros()) * (self.bytes / 32)
            }
        };
        let offset = entry & OFFSET;
        if offset == 0 || allocated_bytes == 0 { 0 } else { offset + allocated_bytes.min(size) }
    }
}
