//! Reads blobs and verifies them. Neighbours in a pack share a request.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
};

use bytes::Bytes;
use rayon::prelude::*;
use rustic_core::{DataId, FileType, Id, TreeId, repofile::BlobType};

use crate::{
    error::RepositoryError,
    pack_format::IndexedBlob,
    repository::{Index, Repository},
    rustic_backend::file_path,
    store::StoreError,
};

/// A request reads at most this many bytes, so that a large read keeps several threads busy.
const REQUEST_BYTES_MAX: u64 = 4 << 20;
/// Unwanted bytes between two blobs that are cheaper to read than another request.
const GAP_BYTES_MAX: u64 = 256 << 10;

/// The repository with its index, as it was when that was loaded.
pub(crate) struct BlobReader {
    pub(crate) repository: Repository,
    index: Index,
    /// Packs whose entries in the index do not count.
    pub(crate) damaged_packs: BTreeSet<Id>,
    /// Intact blobs that were found without the index.
    pub(crate) recovered: HashMap<(BlobType, Id), BlobAddress>,
}

/// The place of a blob.
#[derive(Clone)]
pub(crate) struct BlobAddress {
    id: Id,
    pub(crate) pack: Id,
    range: Range<u64>,
    plain_bytes: Option<u32>,
}

impl BlobAddress {
    pub(crate) fn new(pack: Id, blob: &IndexedBlob) -> Self {
        let start = blob.offset as u64;
        Self { id: blob.id, pack, range: start..start + blob.length as u64, plain_bytes: blob.uncompressed_length }
    }
}

impl BlobReader {
    pub(crate) fn load(repository: &Repository) -> Result<Self, RepositoryError> {
        let index = repository.load_index()?;
        Ok(Self { repository: repository.clone(), index, damaged_packs: BTreeSet::new(), recovered: HashMap::new() })
    }

    pub(crate) fn find(&self, kind: BlobType, id: Id) -> Option<BlobAddress> {
        let indexed = self.find_in_index(kind, id).filter(|blob| !self.damaged_packs.contains(&blob.pack));
        indexed.or_else(|| self.recovered.get(&(kind, id)).cloned())
    }

    fn find_in_index(&self, kind: BlobType, id: Id) -> Option<BlobAddress> {
        let entry = match kind {
            BlobType::Data => self.index.get_index_entry(&DataId::from(id)),
            BlobType::Tree => self.index.get_index_entry(&TreeId::from(id)),
        };
        let (pack, at) = entry.ok().map(|entry| (*entry.pack, entry.location))?;
        let range = u64::from(at.offset)..u64::from(at.offset) + u64::from(at.length);
        Some(BlobAddress { id, pack, range, plain_bytes: at.uncompressed_length.map(Into::into) })
    }

    pub(crate) fn read_one(&self, kind: BlobType, id: Id) -> Result<Bytes, RepositoryError> {
        self.read(kind, [id])?.remove(&id).ok_or_else(|| missing(kind, id))
    }

    /// Returns all of these blobs, or an error.
    pub(crate) fn read(
        &self,
        kind: BlobType,
        ids: impl IntoIterator<Item = Id>,
    ) -> Result<HashMap<Id, Bytes>, RepositoryError> {
        let find = |id| self.find(kind, id).ok_or_else(|| missing(kind, id));
        let mut blobs = ids.into_iter().map(find).collect::<Result<Vec<_>, _>>()?;
        blobs.sort_unstable_by_key(|blob| (blob.pack, blob.range.start));
        blobs.dedup_by_key(|blob| blob.id);
        let mut requests: Vec<(Range<u64>, Vec<BlobAddress>)> = Vec::new();
        for blob in blobs {
            match requests.last_mut() {
                Some((range, together))
                    if together[0].pack == blob.pack
                        && (range.end..=range.end + GAP_BYTES_MAX).contains(&blob.range.start)
                        && blob.range.end - range.start <= REQUEST_BYTES_MAX =>
                {
                    range.end = blob.range.end;
                    together.push(blob);
                }
                _ => requests.push((blob.range.clone(), vec![blob])),
            }
        }
        let read = requests.into_par_iter().map(|(range, blobs)| self.read_neighbours(range, &blobs));
        Ok(read.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
    }

    fn read_neighbours(&self, range: Range<u64>, blobs: &[BlobAddress]) -> Result<Vec<(Id, Bytes)>, StoreError> {
        let path = file_path(FileType::Pack, &blobs[0].pack);
        let data = self.repository.store.read(&path, Some(range.clone()))?;
        let open = |blob: &BlobAddress| {
            let offset = |at: u64| usize::try_from(at - range.start).ok();
            let sealed = data.get(offset(blob.range.start)?..offset(blob.range.end)?)?;
            Some((blob.id, self.repository.codec.open_blob(blob.id, sealed, blob.plain_bytes)?.into()))
        };
        blobs.iter().map(open).collect::<Option<_>>().ok_or(StoreError::Damaged { path })
    }
}

fn missing(kind: BlobType, id: Id) -> RepositoryError {
    let kind = if kind == BlobType::Data { "data" } else { "tree" };
    RepositoryError::MissingBlob(format!("{kind} blob {id}"))
}
