//! On-disk format of a replica's activity log. Pure.
//!
//! ```text
//! File header, 24 bytes                        Record, a multiple of 8 bytes, one after the other
//!  0  "PLXMARKS"                                0  magic
//!  8  version                                   4  length of the body, bytes
//! 12  CRC-32 of the rest of the header          8  number within the file, from 1 on
//! 16  length of the file, bytes                16  bytes of the file on stable storage when this was written
//!                                              24  CRC-32 of the rest of the header, and of the body
//!                                              28  zero; then the body, and zeros
//! ```
//! Integers are little-endian. A body is a [`ActivityLogRecordBody`] in the encoding of [`pollux_wire::codec`]. A file
//! begins with a fence and the full dirty map, and is preallocated with zeros: records overwrite them, so that a sync
//! changes only their own sectors and needs no new space, even in a full pool.
//!
//! **After a crash**, unsynced records may be present, torn or missing, and a later one may be present although an
//! earlier one is missing: the log ends before the first incomplete record. A *synced* record is never missing. Later
//! records verify this: if one says that more was stable than is found complete, the storage has lost synced data.

use pollux_mirror::{DirtyMapRecord, ReplicaDirtyBitmaps};
use pollux_wire::{
    codec::{self, WireEncodeError},
    id::Generation,
    limits::EncodedSizeLimit,
};
use serde::{Deserialize, Serialize};
use zerocopy::{
    FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned,
    little_endian::{U32, U64},
};

const FILE_MAGIC: [u8; 8] = *b"PLXMARKS";
const VERSION: u32 = 1;
const RECORD_MAGIC: u32 = 0x4b52_4d50;
pub(crate) const FILE_HEADER_BYTES: usize = 24;
const HEADER_BYTES: usize = 32;
const ALIGN: usize = 8;
/// The unused rest of a file is skipped in blocks of this size.
const ZEROS: &[u8] = &[0; 256 * ALIGN];
/// Minimum size of the file, in bytes: about three thousand records fit before it is rewritten.
pub(crate) const FILE_BYTES_MIN: usize = 256 << 10;
/// Maximum size of the initial content of a file, in bytes.
const SNAPSHOT_BYTES_MAX: usize = 80 << 20;
/// Maximum size of the file, in bytes.
pub(crate) const FILE_BYTES_MAX: u64 = (SNAPSHOT_BYTES_MAX * GROWTH_FACTOR) as u64;
/// A new file has room for this many times its initial content.
const GROWTH_FACTOR: usize = 2;

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum ActivityLogRecordBody {
    /// The highest generation seen.
    Fence(Generation),
    /// An update to the dirty map.
    Marks(DirtyMapRecord),
}

/// The state at the end of a log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReplayedActivityLog {
    pub(crate) fence: Generation,
    pub(crate) dirty_map: ReplicaDirtyBitmaps,
    /// The offset at which it ends, in bytes.
    pub(crate) end: usize,
    /// Number of records before the end.
    pub(crate) records: u64,
    /// Something other than a record follows.
    pub(crate) torn: bool,
}

/// The reason why a log cannot be trusted. The replica is then unusable: what it lacks and where it may differ is
/// unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ActivityLogCorruption {
    #[error("its log has {found} bytes, fewer than the minimum of {FILE_HEADER_BYTES}")]
    TooShort { found: usize },
    #[error("its log has an invalid header")]
    BadHeader,
    #[error("its log has version {found}, but this Pollux reads version {VERSION}")]
    Version { found: u32 },
    #[error("its log has {found} bytes instead of {expected}")]
    Length { found: usize, expected: u64 },
    #[error("the beginning of its log, which was on stable storage, is damaged")]
    BadSnapshot,
    #[error("byte {at} of its log, which was on stable storage, is damaged")]
    LostRecord { at: usize },
    #[error("this version of Pollux cannot decode the record at byte {at} of its log")]
    UnknownRecord { at: usize },
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ActivityLogFileHeader {
    magic: [u8; 8],
    version: U32,
    crc: U32,
    bytes: U64,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ActivityLogRecordHeader {
    magic: U32,
    bytes: U32,
    number: U64,
    stable: U64,
    crc: U32,
    zero: U32,
}

const _: () = assert!(size_of::<ActivityLogFileHeader>() == FILE_HEADER_BYTES);
const _: () = assert!(size_of::<ActivityLogRecordHeader>() == HEADER_BYTES);

/// The content of a new file.
///
/// # Errors
/// If the dirty map is too large to encode.
pub(crate) fn new_file(
    fence: Generation,
    dirty_map: &ReplicaDirtyBitmaps,
) -> Result<NewActivityLogFile, WireEncodeError> {
    let mut bytes = vec![0; FILE_HEADER_BYTES];
    // A file replaces the old one only after all of it is on stable storage.
    append(&ActivityLogRecordBody::Fence(fence), 1, 0, EncodedSizeLimit::Small, &mut bytes)?;
    let mut records = 1;
    for record in dirty_map.snapshot() {
        records += 1;
        append(&ActivityLogRecordBody::Marks(record), records, 0, EncodedSizeLimit::State, &mut bytes)?;
    }
    let end = bytes.len();
    if end > SNAPSHOT_BYTES_MAX {
        return Err(WireEncodeError::TooLarge { limit_bytes: SNAPSHOT_BYTES_MAX });
    }
    bytes.resize((end * GROWTH_FACTOR).next_multiple_of(4096).max(FILE_BYTES_MIN), 0);
    write_file_header(&mut bytes);
    Ok(NewActivityLogFile { bytes, end, records })
}

fn write_file_header(file: &mut [u8]) {
    let bytes = U64::new(file.len() as u64);
    let mut head = ActivityLogFileHeader { magic: FILE_MAGIC, version: U32::new(VERSION), crc: U32::ZERO, bytes };
    head.crc = U32::new(crc32fast::hash(head.as_bytes()));
    file[..FILE_HEADER_BYTES].copy_from_slice(head.as_bytes());
}

/// Corrects the head and the records' checksums, so that a fuzzer's mutations reach the code behind them.
#[cfg(feature = "fuzzing")]
pub(crate) fn fix_checksums(file: &mut [u8]) {
    if file.len() < FILE_HEADER_BYTES {
        return;
    }
    write_file_header(file);
    let mut at = FILE_HEADER_BYTES;
    while let Some((header, rest)) =
        file.get_mut(at..).and_then(|rest| ActivityLogRecordHeader::mut_from_prefix(rest).ok())
        && header.magic.get() == RECORD_MAGIC
        && let Some(body) = rest.get(..header.bytes.get() as usize)
    {
        header.crc = U32::new(checksum(header, body));
        at += (HEADER_BYTES + body.len()).next_multiple_of(ALIGN);
    }
}

/// The bytes of a new file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewActivityLogFile {
    pub(crate) bytes: Vec<u8>,
    pub(crate) end: usize,
    pub(crate) records: u64,
}

/// Appends a record. `out` must end at a record boundary.
///
/// # Errors
/// If it is larger than `limit`; then nothing is appended.
pub(crate) fn append(
    body: &ActivityLogRecordBody,
    number: u64,
    stable: u64,
    limit: EncodedSizeLimit,
    out: &mut Vec<u8>,
) -> Result<(), WireEncodeError> {
    let body = codec::encode(body, limit)?;
    let bytes = u32::try_from(body.len()).map_err(|_| WireEncodeError::TooLarge { limit_bytes: limit.bytes() })?;
    let mut header = ActivityLogRecordHeader {
        magic: U32::new(RECORD_MAGIC),
        bytes: U32::new(bytes),
        number: U64::new(number),
        stable: U64::new(stable),
        crc: U32::ZERO,
        zero: U32::ZERO,
    };
    header.crc = U32::new(checksum(&header, &body));
    out.extend_from_slice(header.as_bytes());
    out.extend_from_slice(&body);
    out.resize(out.len().next_multiple_of(ALIGN), 0);
    Ok(())
}

/// Reads a log.
///
/// # Errors
/// See [`ActivityLogCorruption`].
pub(crate) fn replay(file: &[u8]) -> Result<ReplayedActivityLog, ActivityLogCorruption> {
    check_file_header(file)?;

    let mut at = FILE_HEADER_BYTES;
    let mut records = 0;
    let mut fence = Generation(0);
    let mut changes: Vec<DirtyMapRecord> = Vec::new();
    while let Some((header, body, next)) = record(file, at)
        && header.number.get() == records + 1
    {
        // The encoding of a body does not depend on the limit, and none was written beyond its limit.
        let is_large = body.len() > EncodedSizeLimit::Control.bytes();
        let limit = if is_large { EncodedSizeLimit::State } else { EncodedSizeLimit::Control };
        match codec::decode(body, limit).map_err(|_| ActivityLogCorruption::UnknownRecord { at })? {
            ActivityLogRecordBody::Fence(generation) => fence = fence.max(generation),
            ActivityLogRecordBody::Marks(record) => changes.push(record),
        }
        // When a record is written, only what precedes it can be on stable storage.
        if header.stable.get() > at as u64 {
            return Err(ActivityLogCorruption::UnknownRecord { at });
        }
        at = next;
        records += 1;
    }

    // Every file begins with a fence and the full dirty map.
    if !matches!(changes.first(), Some(DirtyMapRecord::Snapshot(_))) || records < 2 {
        return Err(ActivityLogCorruption::BadSnapshot);
    }
    let torn = check_tail(file, at, records)?;
    Ok(ReplayedActivityLog { fence, dirty_map: ReplicaDirtyBitmaps::replay(&changes), end: at, records, torn })
}

fn check_file_header(file: &[u8]) -> Result<(), ActivityLogCorruption> {
    let (head, _) = ActivityLogFileHeader::read_from_prefix(file)
        .map_err(|_| ActivityLogCorruption::TooShort { found: file.len() })?;
    let without_crc = ActivityLogFileHeader { crc: U32::ZERO, ..head };
    if head.magic != FILE_MAGIC || head.crc.get() != crc32fast::hash(without_crc.as_bytes()) {
        return Err(ActivityLogCorruption::BadHeader);
    }
    // The checksum comes first, so that a damaged header is not mistaken for one of another version.
    if head.version.get() != VERSION {
        return Err(ActivityLogCorruption::Version { found: head.version.get() });
    }
    if head.bytes.get() != file.len() as u64 {
        return Err(ActivityLogCorruption::Length { found: file.len(), expected: head.bytes.get() });
    }
    Ok(())
}

/// Checks that no synced record is missing at `end`, which follows `records` complete ones. True if the log is torn:
/// something other than zeros follows.
fn check_tail(file: &[u8], end: usize, records: u64) -> Result<bool, ActivityLogCorruption> {
    let mut torn = false;
    for (index, block) in file[end..].chunks(ZEROS.len()).enumerate() {
        // Skip the many zero blocks, which cannot hold a record.
        if ZEROS.starts_with(block) {
            continue;
        }
        torn = true;

        let start = end + index * ZEROS.len();
        for offset in (start..start + block.len()).step_by(ALIGN) {
            let Some((header, ..)) = record(file, offset) else { continue };
            // A later record may survive a crash, but it must not say that the missing one was synced.
            if header.number.get() > records + 1 && header.stable.get() > end as u64 {
                return Err(ActivityLogCorruption::LostRecord { at: end });
            }
        }
    }
    Ok(torn)
}

/// The record at `at`, and the offset of the next one; `None`: there is no complete one.
fn record(file: &[u8], at: usize) -> Option<(ActivityLogRecordHeader, &[u8], usize)> {
    let (header, rest) = ActivityLogRecordHeader::read_from_prefix(file.get(at..)?).ok()?;
    if header.magic.get() != RECORD_MAGIC || header.zero.get() != 0 {
        return None;
    }
    let bytes = usize::try_from(header.bytes.get()).ok()?;
    let body = rest.get(..bytes)?;
    let next = at + (HEADER_BYTES + bytes).next_multiple_of(ALIGN);
    if header.crc.get() != checksum(&header, body) || next > file.len() {
        return None;
    }
    Some((header, body, next))
}

fn checksum(header: &ActivityLogRecordHeader, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(ActivityLogRecordHeader { crc: U32::ZERO, ..*header }.as_bytes());
    crc.update(body);
    crc.finalize()
}

#[cfg(test)]
#[path = "frames_tests.rs"]
mod tests;
