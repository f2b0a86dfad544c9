//! Writes the clusters of a disk that differ from an earlier state.

use std::{fs::File, sync::Arc};

use bytes::Bytes;
use pollux_disk::{Disk, Operation, perform};
use tokio::sync::watch;

use super::{
    label::Label,
    read::Changes,
    scan::{CHUNK, Digester, chunk, cluster, data, is_zero},
};
use crate::{
    blank,
    convert::{ConvertError, Progress, Report},
    file::FileDisk,
    part::Part,
    qcow2::{CLUSTER, ENTRIES, ZERO, first_entries},
    writeback::Writeback,
};

/// Bit of an entry whose cluster is used once.
const COPIED: u64 = 1 << 63;
/// Reference counts in a cluster.
const COUNTS: u64 = CLUSTER / 2;

/// A disk, and where its content ends, in bytes.
type Ends<'a, D> = (&'a mut D, u64);

/// Writes into a new, empty file the clusters of `now` that differ from `before`, puts that on stable storage and
/// compares it. `since` names the earlier state.
///
/// # Errors
/// See [`ConvertError`].
pub async fn export_changes<D: Disk + ?Sized>(
    (now, size): Ends<'_, D>,
    (before, size_before): Ends<'_, D>,
    since: &str,
    file: Arc<File>,
    progress: &watch::Sender<Progress>,
) -> Result<Report, ConvertError> {
    let mut writer = Writer::new(Arc::clone(&file), size);
    let mut digests = (Digester::new(), Digester::new());
    let mut at = 0;
    while at < size.max(size_before) {
        let (new_chunk, old_chunk) = tokio::try_join!(chunk(now, size, at), chunk(before, size_before, at))?;
        if new_chunk.is_some() || old_chunk.is_some() {
            // It takes some milliseconds.
            let judged = tokio::task::spawn_blocking(move || {
                let differing = judge(at, (new_chunk.as_deref(), old_chunk.as_deref()), &mut digests);
                (digests, differing)
            });
            let (back, differing) =
                judged.await.map_err(|error| ConvertError::Io { what: "comparing", source: error.into() })?;
            digests = back;
            for (offset, content) in differing.into_iter().filter(|(offset, _)| *offset < size) {
                progress.send_modify(|now| now.written_bytes += content.as_ref().map_or(0, |data| data.len() as u64));
                writer.add(offset, content).await?;
            }
        }
        at += CHUNK;
        progress.send_modify(|now| now.read_bytes = at.min(size));
    }
    let (after, before) = (digests.0.end(), digests.1.end());
    writer.end(Label { size, since: since.to_owned(), before, after, first: 0 }).await?;
    let written_bytes = progress.borrow().written_bytes;

    progress.send_modify(|now| (now.comparing, now.read_bytes) = (true, 0));
    let bytes = file.metadata().map_err(|source| ConvertError::Io { what: "looking at the file", source })?.len();
    let written = Changes::of(Part { file, start: 0, bytes }).map_err(|_| ConvertError::Differs)?;
    let mut clusters = written.clusters();
    while let Some((offset, content)) = clusters.next().await? {
        let bytes = CLUSTER.min(size - offset);
        let equal = match (content, data(now, offset, bytes).await?) {
            (Some(written), Some(original)) => written.starts_with(&original),
            (None, Some(original)) => is_zero(&original),
            (written, None) => written.is_none(),
        };
        if !equal {
            return Err(ConvertError::Differs);
        }
        progress.send_modify(|now| now.read_bytes = offset + bytes);
    }
    Ok(Report { size, written_bytes })
}

/// A cluster that differs: its offset, and its content unless that is zeros.
type Differing = (u64, Option<Bytes>);

/// Compares a chunk with its earlier content, and adds both to the digests.
fn judge(
    at: u64,
    (new, old): (Option<&[u8]>, Option<&[u8]>),
    (after, before): &mut (Digester, Digester),
) -> Vec<Differing> {
    let mut found = Vec::new();
    for index in 0..CHUNK / CLUSTER {
        let offset = at + index * CLUSTER;
        let index = usize::try_from(index).unwrap_or_default();
        let (new, old) = (cluster(new, index), cluster(old, index));
        after.add(offset, new);
        before.add(offset, old);
        if new != old {
            found.push((offset, (!is_zero(new)).then(|| Bytes::copy_from_slice(new))));
        }
    }
    found
}

struct Writer {
    disk: FileDisk,
    writeback: Writeback,
    /// Offset of the next cluster in the file.
    next: u64,
    first: Vec<u64>,
    /// The second table that is being filled, with its place in the first.
    second: Option<(u64, Vec<u64>)>,
}

impl Writer {
    fn new(file: Arc<File>, size: u64) -> Self {
        let disk = FileDisk::new(Part { file, start: 0, bytes: blank::bytes_max(size) });
        let entries = usize::try_from(first_entries(size)).unwrap_or_default();
        Self { disk, writeback: Writeback::default(), next: CLUSTER, first: vec![0; entries], second: None }
    }

    /// Adds a cluster; `offset` only grows.
    async fn add(&mut self, offset: u64, content: Option<Bytes>) -> Result<(), ConvertError> {
        let cluster = offset / CLUSTER;
        let (table, entry) = (cluster / ENTRIES, usize::try_from(cluster % ENTRIES).unwrap_or_default());
        if self.second.as_ref().is_some_and(|(open, _)| *open != table) {
            self.close().await?;
        }
        let name = match content {
            Some(data) => COPIED | self.append(data).await?,
            None => ZERO,
        };
        let (_, entries) =
            self.second.get_or_insert_with(|| (table, vec![0; usize::try_from(ENTRIES).unwrap_or_default()]));
        entries[entry] = name;
        Ok(())
    }

    /// Writes the second table that is being filled.
    async fn close(&mut self) -> Result<(), ConvertError> {
        if let Some((table, entries)) = self.second.take() {
            let place = self.append(bytes(&entries)).await?;
            self.first[usize::try_from(table).unwrap_or_default()] = COPIED | place;
        }
        Ok(())
    }

    async fn append(&mut self, data: Bytes) -> Result<u64, ConvertError> {
        let offset = self.next;
        self.next += (data.len() as u64).next_multiple_of(CLUSTER);
        let durable = self.writeback.needs_sync(&data);
        perform(&mut self.disk, Operation::Write { offset, data, durable }).await?;
        Ok(offset)
    }

    /// Writes all tables, and the header last.
    async fn end(mut self, label: Label) -> Result<(), ConvertError> {
        self.close().await?;
        let first_clusters = (self.first.len() as u64 * 8).div_ceil(CLUSTER);
        let (blocks, tables) = counted(self.next / CLUSTER + first_clusters);
        let used = self.next / CLUSTER + first_clusters + blocks + tables;
        let mut places = Vec::new();
        for block in 0..blocks {
            let counts = (used - block * COUNTS).min(COUNTS);
            let block: Vec<u8> = (0..counts).flat_map(|_| 1u16.to_be_bytes()).collect();
            places.push(self.append(whole(block)).await?);
        }
        places.resize(usize::try_from(tables * ENTRIES).unwrap_or_default(), 0);
        let table = self.append(bytes(&places)).await?;
        let first = self.append(whole(bytes(&self.first).into())).await?;
        perform(&mut self.disk, Operation::Flush).await?;
        let head = Label { first, ..label }.bytes((table, u32::try_from(tables).unwrap_or(u32::MAX)));
        perform(&mut self.disk, Operation::Write { offset: 0, data: head.into(), durable: true }).await?;
        Ok(())
    }
}

/// The number of clusters for the reference counts of a file with `used` others, and for the table of those.
fn counted(used: u64) -> (u64, u64) {
    let (mut blocks, mut tables) = (1, 1);
    loop {
        let needed = (used + blocks + tables).div_ceil(COUNTS);
        if needed <= blocks && blocks <= tables * ENTRIES {
            return (blocks, tables);
        }
        (blocks, tables) = (needed.max(blocks), needed.max(blocks).div_ceil(ENTRIES));
    }
}

fn bytes(entries: &[u64]) -> Bytes {
    entries.iter().flat_map(|entry| entry.to_be_bytes()).collect()
}

/// Fills the last cluster with zeros.
fn whole(mut data: Vec<u8>) -> Bytes {
    data.resize(data.len().next_multiple_of(usize::try_from(CLUSTER).unwrap_or_default()), 0);
    data.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_are_counts_for_all_clusters_those_of_the_counts_too() {
        for used in [1, COUNTS - 3, COUNTS - 2, COUNTS - 1, COUNTS, 5 * COUNTS, COUNTS * ENTRIES, 1 << 30] {
            let (blocks, tables) = counted(used);
            assert!(blocks * COUNTS >= used + blocks + tables && tables * ENTRIES >= blocks, "{used}");
            assert!((blocks - 1) * COUNTS < used + blocks + tables, "{used}: no more than needed");
        }
    }
}
