//! The log and the vote, behind openraft's interface.
//!
//! `append` returns when its entries are on disk. openraft 0.9 waits for that before it does anything else, so
//! returning earlier would gain nothing.
//!
//! A read blocks while a commit waits for the disk, so reads do not run on the runtime's own threads
//! ([`RaftStoreWriter::read`]).

use std::{
    fmt::Debug,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use openraft::{
    LogState, OptionalSend, RaftLogReader, StorageIOError,
    storage::{LogFlushed, RaftLogStorage},
};
use parking_lot::Mutex;

use super::{
    activity::StoreActivity,
    any,
    database::{RaftLogDatabase, RaftStoreChange, RaftStoreError, codec_failed},
    decode, encode,
    tail_cache::TailCache,
    writer::RaftStoreWriter,
};
use crate::openraft_types::{Entry, LogId, StorageError, TypeConfig, Vote};

/// Maximum size of the entries in one message to a follower, in bytes; a single entry is sent whatever its size.
pub(crate) const REPLICATION_BYTES_MAX: usize = 256 << 10;

/// Access to the log. Cheap to clone; the clones are the readers of the replication tasks.
#[derive(Clone)]
pub(crate) struct RaftLogStore {
    disk: Arc<RaftLogDatabase>,
    writer: RaftStoreWriter,
    activity: Arc<StoreActivity>,
    /// The last entry, purged ones included. Kept in memory because the disk may not answer.
    last: Arc<Mutex<Option<LogId>>>,
    tail: Arc<Mutex<TailCache>>,
}

impl RaftLogStore {
    pub(super) fn load(
        disk: Arc<RaftLogDatabase>,
        writer: RaftStoreWriter,
        activity: Arc<StoreActivity>,
    ) -> Result<Self, RaftStoreError> {
        let last = Arc::new(Mutex::new(last(&disk)?));
        Ok(Self { disk, writer, activity, last, tail: Arc::default() })
    }

    /// The id of the last entry, purged ones included.
    pub(crate) fn last(&self) -> Option<LogId> {
        *self.last.lock()
    }

    fn set_last(&self, last: Option<LogId>) {
        *self.last.lock() = last;
    }

    /// The first entries of a range, as many as fit into one message.
    pub(crate) async fn read_some(&self, range: impl RangeBounds<u64>) -> Result<Vec<Entry>, StorageError> {
        self.read(range, REPLICATION_BYTES_MAX).await
    }

    async fn read(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        let decode_failed = |error| codec_failed("decoding log entries", error);
        let range: (Bound<u64>, Bound<u64>) = (range.start_bound().cloned(), range.end_bound().cloned());
        let cached = self.tail.lock().read(range, bytes_max);
        if let Some(entries) = cached {
            return Ok(entries);
        }

        let read_failed = |error| StorageIOError::read_logs(any(error));
        let rows = self.writer.read(&self.disk, move |disk| disk.entries(range, bytes_max)).await;
        let rows = rows.map_err(read_failed)?;
        let mut entries = Vec::with_capacity(rows.len());
        for row in &rows {
            entries.push(decode(row).map_err(decode_failed).map_err(read_failed)?);
        }
        Ok(entries)
    }
}

fn last(disk: &RaftLogDatabase) -> Result<Option<LogId>, RaftStoreError> {
    let decode_failed = |error| codec_failed("decoding the end of the log", error);
    match disk.last_entry()? {
        Some(bytes) => Ok(Some(decode::<Entry>(&bytes).map_err(decode_failed)?.log_id)),
        None => purged(disk),
    }
}

fn purged(disk: &RaftLogDatabase) -> Result<Option<LogId>, RaftStoreError> {
    let decode_failed = |error| codec_failed("decoding the end of the purged log", error);
    disk.purged()?.map(|bytes| decode(&bytes)).transpose().map_err(decode_failed)
}

impl RaftLogReader<TypeConfig> for RaftLogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.read(range, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.read(start..end, REPLICATION_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for RaftLogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let read = self.writer.read(&self.disk, purged).await;
        let last_purged_log_id = read.map_err(|error| StorageIOError::read_logs(any(error)))?;
        Ok(LogState { last_purged_log_id, last_log_id: self.last() })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let bytes = encode(vote).map_err(|error| StorageIOError::write_vote(any(error)))?;
        let written = self.writer.commit(RaftStoreChange::Vote(bytes)).await;
        written.map_err(|error| StorageIOError::write_vote(any(error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let read = self.writer.read(&self.disk, RaftLogDatabase::vote).await;
        let bytes = read.map_err(|error| StorageIOError::read_vote(any(error)))?;
        bytes.map(|bytes| decode(&bytes)).transpose().map_err(|error| StorageIOError::read_vote(any(error)).into())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.disk.set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.disk.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut rows = Vec::new();
        let mut written = Vec::new();
        let mut last = self.last();
        for entry in entries {
            last = Some(entry.log_id);
            // Counted before the write, because one that fails may still have reached the disk. The proposal's outcome
            // is then unknown (safety rule 2).
            self.activity.record_append(&entry);
            let bytes = encode(&entry).map_err(|error| StorageIOError::write_logs(any(error)))?;
            let size = bytes.len();
            rows.push((entry.log_id.index, bytes));
            written.push((entry, size));
        }

        self.writer.append(rows, callback).await.map_err(|error| StorageIOError::write_logs(any(error)))?;

        // Both describe only entries that are on disk.
        self.set_last(last);
        let mut tail = self.tail.lock();
        for (entry, size) in written {
            tail.push(entry, size);
        }
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let failed = |error| StorageIOError::write_logs(any(error));
        self.tail.lock().clear();
        self.writer.commit(RaftStoreChange::Truncate(log_id.index)).await.map_err(failed)?;
        self.set_last(self.writer.read(&self.disk, last).await.map_err(failed)?);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let bytes = encode(&log_id).map_err(|error| StorageIOError::write_logs(any(error)))?;
        self.tail.lock().purge(log_id.index);
        let change = RaftStoreChange::Purge(log_id.index, bytes);
        self.writer.commit(change).await.map_err(|error| StorageIOError::write_logs(any(error)))?;
        // After a snapshot from the leader, the purge may reach beyond the last entry.
        self.set_last(self.last().max(Some(log_id)));
        Ok(())
    }
}
