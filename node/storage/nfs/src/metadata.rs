//! The format of the metadata file beside a replica. Pure.
//!
//! ```text
//!   0      header       magic (8), length (4), CRC-32 (4), CBOR: the gateway, the files, the places of the sidecars
//!   4096   its copy
//!   8192   sidecars     each at a multiple of 4096
//! ```
//!
//! The header is written before its copy, so one of them is whole after a crash. A sidecar is replaced by writing it to a
//! free place, and then the header. So all changes are plain writes, which the server fences; it may let a RENAME of the
//! former gateway finish after a takeover.

use pollux_disk::{SidecarKind, all_zero};
use pollux_gateway::GatewayClaim;
use pollux_wire::{cbor_record, limits::EncodedSizeLimit};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 8] = b"PLXMETA1";
const HEADER_BYTES: usize = 4096;
/// The offsets of the header and of its copy.
pub(crate) const HEADER_OFFSETS: [u64; 2] = [0, HEADER_BYTES as u64];
/// The end of both.
pub(crate) const SIDECARS_OFFSET: u64 = 2 * HEADER_BYTES as u64;
/// The largest sidecar, in bytes: an undo journal.
pub(crate) const SIDECAR_BYTES_MAX: u64 = 512 << 20;
/// The end of the last sidecar, at most: two are in use, a third is being written, and there may be gaps.
const FILE_BYTES_MAX: u64 = 8 * SIDECAR_BYTES_MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// That of the last gateway.
    pub(crate) claim: GatewayClaim,
    /// The files as that gateway has left them; `None` until the first has opened them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) files: Option<KnownFiles>,
    pub(crate) activity_log: Option<Extent>,
    pub(crate) undo_journal: Option<Extent>,
}

/// The signs by which a gateway recognises a replica's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownFiles {
    pub(crate) data_bytes: u64,
    /// Their IDs, if the server has such.
    pub(crate) data_id: Option<u64>,
    pub(crate) metadata_id: Option<u64>,
}

/// A change of a data file that loses writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FileChange {
    #[error("was replaced by another file")]
    Replaced,
    #[error("has shrunk from {from} to {to} bytes")]
    Truncated { from: u64, to: u64 },
}

impl KnownFiles {
    /// Both files get new IDs when they are copied to another server, and still belong together.
    pub(crate) fn change_to(self, now: Self) -> Option<FileChange> {
        if now.data_id != self.data_id && now.metadata_id == self.metadata_id {
            return Some(FileChange::Replaced);
        }
        (now.data_bytes < self.data_bytes)
            .then_some(FileChange::Truncated { from: self.data_bytes, to: now.data_bytes })
    }
}

/// The place of a sidecar in the file, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

/// The start of a metadata file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StoredHeader {
    /// The replica has never had a gateway.
    Missing,
    Present {
        header: Header,
        has_equal_copy: bool,
    },
    /// Neither copy is whole, or it is from a newer version.
    Damaged,
}

impl Header {
    pub(crate) fn new(claim: GatewayClaim) -> Self {
        Self { claim, files: None, activity_log: None, undo_journal: None }
    }

    pub(crate) fn extent(&self, sidecar: SidecarKind) -> Option<Extent> {
        match sidecar {
            SidecarKind::ActivityLog => self.activity_log,
            SidecarKind::UndoJournal => self.undo_journal,
        }
    }

    pub(crate) fn with_extent(self, sidecar: SidecarKind, extent: Option<Extent>) -> Self {
        match sidecar {
            SidecarKind::ActivityLog => Self { activity_log: extent, ..self },
            SidecarKind::UndoJournal => Self { undo_journal: extent, ..self },
        }
    }

    /// The first place for so many bytes that overlaps no sidecar.
    pub(crate) fn free_extent(&self, bytes: u64) -> Extent {
        let mut used: Vec<Extent> = self.extents().collect();
        used.sort_by_key(|extent| extent.offset);
        let mut offset = SIDECARS_OFFSET;
        for extent in used {
            if offset + bytes > extent.offset {
                offset = offset.max((extent.offset + extent.bytes).next_multiple_of(HEADER_BYTES as u64));
            }
        }
        Extent { offset, bytes }
    }

    fn extents(&self) -> impl Iterator<Item = Extent> {
        [self.activity_log, self.undo_journal].into_iter().flatten()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let record = cbor_record::encode(self, EncodedSizeLimit::Small).expect("it has a few numbers");
        let length = u32::try_from(record.len()).expect("it has a few numbers");
        let mut block = [&MAGIC[..], &length.to_le_bytes(), &crc32fast::hash(&record).to_le_bytes(), &record].concat();
        block.resize(HEADER_BYTES, 0);
        block
    }

    /// `None` if the block is torn or damaged.
    fn decode(block: &[u8]) -> Option<Self> {
        let (length, rest) = block.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (checksum, rest) = rest.split_first_chunk()?;
        let record = rest.get(..u32::from_le_bytes(*length) as usize)?;
        if crc32fast::hash(record) != u32::from_le_bytes(*checksum) {
            return None;
        }

        let header: Self = cbor_record::decode(record, EncodedSizeLimit::Small).ok()?;
        let is_valid = |Extent { offset, bytes }| {
            (SIDECARS_OFFSET..FILE_BYTES_MAX).contains(&offset) && bytes <= SIDECAR_BYTES_MAX
        };
        header.extents().all(is_valid).then_some(header)
    }
}

impl StoredHeader {
    /// Reads the first [`SIDECARS_OFFSET`] bytes of a file, or all of a shorter one.
    pub(crate) fn decode(start: &[u8]) -> Self {
        let (first, copy) = start.split_at(start.len().min(HEADER_BYTES));
        match Header::decode(first).or_else(|| Header::decode(copy)) {
            Some(header) => Self::Present { header, has_equal_copy: first == copy },
            // At most the very first write was torn.
            None if all_zero(copy) => Self::Missing,
            None => Self::Damaged,
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_wire::id::{Generation, NodeId};
    use proptest::prelude::*;

    use super::*;

    fn header(generation: u64) -> Header {
        let header = Header::new(GatewayClaim { generation: Generation(generation), node: NodeId(2) });
        header.with_extent(SidecarKind::ActivityLog, Some(header.free_extent(100)))
    }

    #[test]
    fn header_format_is_fixed() {
        let record = b"\xa3\x65claim\xa2\x6ageneration\x07\x64node\x02\
            \x6cactivity_log\xa2\x66offset\x19\x20\x00\x65bytes\x18\x64\x6cundo_journal\xf6";
        let start = [b"PLXMETA1\x48\0\0\0", &crc32fast::hash(record).to_le_bytes()[..], record].concat();

        let encoded = header(7).encode();
        assert_eq!(encoded[..start.len()], start);
        assert!(encoded.len() == 4096 && all_zero(&encoded[start.len()..]));
    }

    #[test]
    fn known_files_are_stored_under_fixed_names() {
        let files = KnownFiles { data_bytes: 1, data_id: Some(2), metadata_id: None };
        let record = b"\x65files\xa3\x6adata_bytes\x01\x67data_id\x02\x6bmetadata_id\xf6";
        let encoded = Header { files: Some(files), ..header(7) }.encode();
        assert!(encoded.windows(record.len()).any(|part| part == record));
    }

    #[test]
    fn crash_leaves_the_old_or_the_new_header() {
        let old = header(1).encode();
        let new = header(2).encode();
        let found = |first: &[u8], copy: &[u8]| StoredHeader::decode(&[first, copy].concat());
        let present = |generation, has_equal_copy| StoredHeader::Present { header: header(generation), has_equal_copy };
        let torn = [&new[..16], &old[16..]].concat();

        assert_eq!(found(&[], &[]), StoredHeader::Missing);
        assert_eq!(found(&torn, &[]), StoredHeader::Missing);
        assert_eq!(found(&torn, &old), present(1, false));
        assert_eq!(found(&new, &old), present(2, false));
        assert_eq!(found(&new, &torn), present(2, false));
        assert_eq!(found(&new, &new), present(2, true));
        assert_eq!(found(&torn, &torn), StoredHeader::Damaged);
    }

    proptest! {
        #[test]
        fn new_sidecar_never_overwrites_one_in_use(changes: Vec<(bool, Option<u32>)>) {
            let mut header = header(1);
            for (is_log, bytes) in changes {
                let extent = bytes.map(|bytes| header.free_extent(u64::from(bytes) % (SIDECAR_BYTES_MAX + 1)));
                if let Some(new) = extent {
                    let is_apart = |old: Extent| new.offset + new.bytes <= old.offset || old.offset + old.bytes <= new.offset;
                    prop_assert!(header.extents().all(is_apart));
                }
                header = header.with_extent(if is_log { SidecarKind::ActivityLog } else { SidecarKind::UndoJournal }, extent);
                prop_assert_eq!(Header::decode(&header.encode()), Some(header));
            }
        }
    }
}
