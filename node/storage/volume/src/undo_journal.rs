//! A replica's undo journal: the writes that return it to the last epoch of its VM (safety rule 13).
//!
//! It exists only during a takeover. Replaying it again from its start gives the same result. Numbers are big-endian.
//!
//! ```text
//!   "PLXUNDO1"  generation: u64  { offset: u64  bytes: u32  has data: u8  data }*  CRC-32 of all that: u32
//! ```

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes};
use pollux_disk::{ReadSegment, SidecarKind};
use pollux_wire::id::Generation;

use crate::replica_storage::ReplicaSidecars;

const MAGIC: &[u8] = b"PLXUNDO1";
/// Twice the data that a replica keeps for undoing.
const BYTES_MAX: u64 = 512 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DiskWriteUndoJournal {
    pub(crate) generation: Generation,
    /// Offsets and their old content, in the order in which they are written.
    pub(crate) writes: Vec<(u64, ReadSegment)>,
}

impl DiskWriteUndoJournal {
    pub(crate) async fn store(self, sidecars: &dyn ReplicaSidecars) -> io::Result<()> {
        let bytes = tokio::task::spawn_blocking(move || self.encode()).await?;
        sidecars.replace(SidecarKind::UndoJournal, bytes.into()).await.map_err(io::Error::other)
    }

    /// `None`: the replica has no journal.
    pub(crate) async fn load(sidecars: &dyn ReplicaSidecars) -> io::Result<Option<Self>> {
        let found = sidecars.read(SidecarKind::UndoJournal, BYTES_MAX).await.map_err(io::Error::other)?;
        let Some(bytes) = found else { return Ok(None) };
        match tokio::task::spawn_blocking(move || Self::decode(bytes.into())).await? {
            Some(journal) => Ok(Some(journal)),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "it is damaged, or from a newer version")),
        }
    }

    pub(crate) async fn remove(sidecars: &dyn ReplicaSidecars) -> io::Result<()> {
        sidecars.remove(SidecarKind::UndoJournal).await.map_err(io::Error::other)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u64(self.generation.0);
        for (offset, piece) in &self.writes {
            bytes.put_u64(*offset);
            bytes.put_u32(piece.bytes());
            bytes.put_u8(matches!(piece, ReadSegment::Data(_)).into());
            if let ReadSegment::Data(data) = piece {
                bytes.put_slice(data);
            }
        }
        bytes.put_u32(crc32fast::hash(&bytes));
        bytes
    }

    fn decode(file: Bytes) -> Option<Self> {
        let (body, checksum) = file.split_last_chunk()?;
        if crc32fast::hash(body).to_be_bytes() != *checksum {
            return None;
        }

        let mut rest = file.slice_ref(body.strip_prefix(MAGIC)?);
        let mut journal = Self { generation: Generation(rest.try_get_u64().ok()?), writes: Vec::new() };
        while !rest.is_empty() {
            let offset = rest.try_get_u64().ok()?;
            let bytes = rest.try_get_u32().ok()?;
            let piece = match rest.try_get_u8().ok()? {
                0 => ReadSegment::Zeroes(bytes),
                1 if bytes as usize <= rest.len() => ReadSegment::Data(rest.split_to(bytes as usize)),
                _ => return None,
            };
            journal.writes.push((offset, piece));
        }
        Some(journal)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn file(body: &[u8]) -> Vec<u8> {
        let bytes = [MAGIC, body].concat();
        [&bytes[..], &crc32fast::hash(&bytes).to_be_bytes()].concat()
    }

    #[test]
    fn the_format_is_fixed_and_damage_is_found() {
        let writes = vec![(2, ReadSegment::Data(Bytes::from_static(b"x"))), (3, ReadSegment::Zeroes(4))];
        let journal = DiskWriteUndoJournal { generation: Generation(7), writes };
        let bytes = file(b"\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x02\0\0\0\x01\x01x\0\0\0\0\0\0\0\x03\0\0\0\x04\0");
        assert_eq!(DiskWriteUndoJournal::decode(bytes.clone().into()), Some(journal));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(DiskWriteUndoJournal::decode(flipped.into()), None);
            assert_eq!(DiskWriteUndoJournal::decode(bytes[..at].to_vec().into()), None);
        }
    }

    proptest! {
        #[test]
        fn decoded_journal_reencodes_identically(
            body in prop::collection::vec(prop_oneof![4 => Just(0), 1 => 0_u8..3], 0..64),
        ) {
            let bytes = file(&body);
            let decoded = DiskWriteUndoJournal::decode(bytes.clone().into());
            prop_assert!(decoded.is_none_or(|journal| journal.encode() == bytes));
        }
    }
}
