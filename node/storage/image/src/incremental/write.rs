//! Writes an incremental image: the clusters of a disk that differ from an earlier state.

use std::{fs::File, sync::Arc};

use bytes::Bytes;
use pollux_disk::{BlockBackend, DiskOp, perform};
use tokio::sync::watch;

use super::{
    disk_digest::{CHUNK, DiskHasher, cluster, is_zero, read_chunk, read_data},
    metadata::IncrementalImageHeader,
    read::IncrementalImage,
};
use crate::{
    convert::{ImageConvertError, ImageConvertProgress, ImageConvertReport},
    empty_qcow2,
    file_export_to_qemu_img::FileDisk,
    file_slice::FileSlice,
    qcow2::{CLUSTER, L2_ENTRIES, ZERO, l1_entries},
    writeback_limit::WritebackLimiter,
};

/// Bit of an entry whose cluster is used once.
const COPIED: u64 = 1 << 63;
/// Reference counts in a cluster.
const REFCOUNTS: u64 = CLUSTER / 2;

/// A disk, and where its content ends, in bytes.
type SizedDisk<'a, D> = (&'a mut D, u64);

/// Writes into a new, empty file the clusters of `now` that differ from `before`, puts that on stable storage and
/// compares it. `since` names the earlier state.
///
/// # Errors
/// See [`ImageConvertError`].
pub async fn export_changes<D: BlockBackend + ?Sized>(
    (now, size): SizedDisk<'_, D>,
    (before, size_before): SizedDisk<'_, D>,
    since: &str,
    file: Arc<File>,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<ImageConvertReport, ImageConvertError> {
    let mut writer = IncrementalImageWriter::new(Arc::clone(&file), size);
    let mut digests = Digests { after: DiskHasher::new(), before: DiskHasher::new() };
    // To the end of the larger disk, because each digest covers its whole disk.
    let mut at = 0;
    while at < size.max(size_before) {
        let (new_chunk, old_chunk) = tokio::try_join!(read_chunk(now, size, at), read_chunk(before, size_before, at))?;
        if new_chunk.is_some() || old_chunk.is_some() {
            // Hashing a chunk takes some milliseconds, which is too long for the runtime's threads.
            let task = pollux_panics::spawn_blocking(move || {
                let differing = diff_chunk(at, (new_chunk.as_deref(), old_chunk.as_deref()), &mut digests);
                (digests, differing)
            });
            let (updated_digests, differing) = task.await.map_err(ImageConvertError::io("comparing"))?;
            digests = updated_digests;
            for (offset, content) in differing.into_iter().filter(|(offset, _)| *offset < size) {
                progress.send_modify(|now| now.written_bytes += content.as_ref().map_or(0, |data| data.len() as u64));
                writer.add(offset, content).await?;
            }
        }
        at += CHUNK;
        progress.send_modify(|now| now.read_bytes = at.min(size));
    }

    let after = digests.after.finish();
    let before = digests.before.finish();
    writer.finish(IncrementalImageHeader { size, since: since.to_owned(), before, after, l1_offset: 0 }).await?;
    let written_bytes = progress.borrow().written_bytes;

    progress.send_modify(ImageConvertProgress::begin_comparing);
    compare_written(file, (now, size), progress).await?;
    Ok(ImageConvertReport { size, written_bytes })
}

/// Reads the image in `file` back, and compares each of its clusters with the disk.
async fn compare_written<D: BlockBackend + ?Sized>(
    file: Arc<File>,
    (disk, size): SizedDisk<'_, D>,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<(), ImageConvertError> {
    let bytes = file.metadata().map_err(ImageConvertError::io("querying the file size"))?.len();
    let written =
        IncrementalImage::from_slice(FileSlice { file, start: 0, bytes }).map_err(|_| ImageConvertError::Mismatch)?;
    let mut clusters = written.clusters();
    while let Some((offset, content)) = clusters.next().await? {
        let bytes = CLUSTER.min(size - offset);
        let original = read_data(disk, offset, bytes).await?;
        let equal = match (content, original) {
            // The disk may end within its last cluster, which is padded in the image.
            (Some(written), Some(original)) => written.starts_with(&original),
            (None, Some(original)) => is_zero(&original),
            (written, None) => written.is_none(),
        };
        if !equal {
            return Err(ImageConvertError::Mismatch);
        }
        progress.send_modify(|now| now.read_bytes = offset + bytes);
    }
    Ok(())
}

/// The digests of the disk with and without the changes.
struct Digests {
    after: DiskHasher,
    before: DiskHasher,
}

/// A cluster that differs: its offset, and its content unless that is zeros.
type ChangedCluster = (u64, Option<Bytes>);

/// Compares a chunk with its earlier content, and adds both to the digests.
fn diff_chunk(
    at: u64,
    (new, old): (Option<&[u8]>, Option<&[u8]>),
    Digests { after, before }: &mut Digests,
) -> Vec<ChangedCluster> {
    let mut found = Vec::new();
    for index in 0..CHUNK / CLUSTER {
        let offset = at + index * CLUSTER;
        let index = usize::try_from(index).unwrap_or_default();
        let new = cluster(new, index);
        let old = cluster(old, index);
        after.add(offset, new);
        before.add(offset, old);
        if new != old {
            let content = if is_zero(new) { None } else { Some(Bytes::copy_from_slice(new)) };
            found.push((offset, content));
        }
    }
    found
}

struct IncrementalImageWriter {
    disk: FileDisk,
    writeback: WritebackLimiter,
    /// Offset of the next cluster in the file.
    next: u64,
    l1_table: Vec<u64>,
    /// The L2 table being filled, with its L1 index.
    l2_table: Option<(u64, Vec<u64>)>,
}

impl IncrementalImageWriter {
    fn new(file: Arc<File>, size: u64) -> Self {
        let disk = FileDisk::new(FileSlice { file, start: 0, bytes: empty_qcow2::bytes_max(size) });
        let entries = usize::try_from(l1_entries(size)).unwrap_or_default();
        Self { disk, writeback: WritebackLimiter::default(), next: CLUSTER, l1_table: vec![0; entries], l2_table: None }
    }

    /// Adds a cluster; `offset` only grows.
    async fn add(&mut self, offset: u64, content: Option<Bytes>) -> Result<(), ImageConvertError> {
        let cluster = offset / CLUSTER;
        let table = cluster / L2_ENTRIES;
        let entry = usize::try_from(cluster % L2_ENTRIES).unwrap_or_default();
        if self.l2_table.as_ref().is_some_and(|(open, _)| *open != table) {
            self.flush_l2().await?;
        }
        let descriptor = match content {
            Some(data) => COPIED | self.append(data).await?,
            None => ZERO,
        };
        let (_, entries) =
            self.l2_table.get_or_insert_with(|| (table, vec![0; usize::try_from(L2_ENTRIES).unwrap_or_default()]));
        entries[entry] = descriptor;
        Ok(())
    }

    /// Writes the current L2 table.
    async fn flush_l2(&mut self) -> Result<(), ImageConvertError> {
        if let Some((table, entries)) = self.l2_table.take() {
            let position = self.append(encode_table(&entries)).await?;
            self.l1_table[usize::try_from(table).unwrap_or_default()] = COPIED | position;
        }
        Ok(())
    }

    /// Writes `data` to the next free clusters, and returns their offset in the file.
    async fn append(&mut self, data: Bytes) -> Result<u64, ImageConvertError> {
        let offset = self.next;
        self.next += (data.len() as u64).next_multiple_of(CLUSTER);
        let durable = self.writeback.needs_sync(&data);
        perform(&mut self.disk, DiskOp::Write { offset, data, durable }).await?;
        Ok(offset)
    }

    /// Writes all tables, and the header last.
    async fn finish(mut self, header: IncrementalImageHeader) -> Result<(), ImageConvertError> {
        self.flush_l2().await?;

        let l1_clusters = (self.l1_table.len() as u64 * 8).div_ceil(CLUSTER);
        let (blocks, tables) = refcount_clusters(self.next / CLUSTER + l1_clusters);
        let used = self.next / CLUSTER + l1_clusters + blocks + tables;
        let mut offsets = Vec::new();
        for block in 0..blocks {
            let counts = (used - block * REFCOUNTS).min(REFCOUNTS);
            let block: Vec<u8> = (0..counts).flat_map(|_| 1u16.to_be_bytes()).collect();
            offsets.push(self.append(pad_to_cluster(block)).await?);
        }
        offsets.resize(usize::try_from(tables * L2_ENTRIES).unwrap_or_default(), 0);
        let table = self.append(encode_table(&offsets)).await?;
        let l1_offset = self.append(pad_to_cluster(encode_table(&self.l1_table).into())).await?;

        // Everything else is durable before the header makes the file valid.
        perform(&mut self.disk, DiskOp::Flush).await?;
        let refcounts = (table, u32::try_from(tables).unwrap_or(u32::MAX));
        let head = IncrementalImageHeader { l1_offset, ..header }.encode(refcounts);
        perform(&mut self.disk, DiskOp::Write { offset: 0, data: head.into(), durable: true }).await?;
        Ok(())
    }
}

/// The number of refcount blocks and refcount table clusters for a file with `used` other clusters.
fn refcount_clusters(used: u64) -> (u64, u64) {
    let mut blocks = 1;
    let mut tables = 1;
    // These clusters need reference counts themselves, so grow them until they cover everything.
    loop {
        let needed = (used + blocks + tables).div_ceil(REFCOUNTS);
        if needed <= blocks && blocks <= tables * L2_ENTRIES {
            return (blocks, tables);
        }
        blocks = needed.max(blocks);
        tables = blocks.div_ceil(L2_ENTRIES);
    }
}

fn encode_table(entries: &[u64]) -> Bytes {
    entries.iter().flat_map(|entry| entry.to_be_bytes()).collect()
}

/// Fills the last cluster with zeros.
fn pad_to_cluster(mut data: Vec<u8>) -> Bytes {
    data.resize(data.len().next_multiple_of(usize::try_from(CLUSTER).unwrap_or_default()), 0);
    data.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refcounts_cover_their_own_clusters() {
        for used in
            [1, REFCOUNTS - 3, REFCOUNTS - 2, REFCOUNTS - 1, REFCOUNTS, 5 * REFCOUNTS, REFCOUNTS * L2_ENTRIES, 1 << 30]
        {
            let (blocks, tables) = refcount_clusters(used);
            assert!(blocks * REFCOUNTS >= used + blocks + tables && tables * L2_ENTRIES >= blocks, "{used}");
            assert!((blocks - 1) * REFCOUNTS < used + blocks + tables, "{used}: no more than needed");
        }
    }
}
