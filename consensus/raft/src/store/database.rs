//! The database of the log and the snapshots: tables, format, reads, and the single transaction for all changes.
//!
//! A read may block while a commit waits for the disk. Changes go through [`writer`](super::writer).

use std::{
    fmt,
    num::ParseIntError,
    ops::{Bound, RangeBounds},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    str::FromStr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

use super::{
    fault_injection::LogFaultInjector,
    simulated_disk::SimulatedLogDisk,
    space_reserve::{PreallocatedRaftLogFile, RaftLogSpaceReserve},
};
use crate::{encoding::RaftCodecError, openraft_types::LogId};

/// The format that is written. 9: values are records.
pub(super) const FORMAT: u32 = 9;
/// The oldest format that can be read. Opening such a store upgrades it to [`FORMAT`]: its old values stay as they are,
/// each marked with its encoding ([`super::format8`]), and are replaced as the log advances.
pub(super) const OLDEST_FORMAT: u32 = 8;
/// Size of redb's page cache, in bytes. The whole log between two snapshots fits.
const CACHE_BYTES: usize = 16 << 20;

/// The database in the store's directory.
pub(super) const FILE: &str = "raft.redb";

/// Log entries by index.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// Singleton values, by key.
pub(super) const METADATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("single");
const KEY_FORMAT: &str = "format";
const KEY_ID: &str = "id";
const KEY_VOTE: &str = "vote";
const KEY_COMMITTED: &str = "committed";
const KEY_PURGED: &str = "purged";
const KEY_SNAPSHOT_INDEX: &str = "snapshot-index";
const KEY_SNAPSHOT_META: &str = "snapshot-meta";
const KEY_SNAPSHOT_DATA: &str = "snapshot-data";

/// Where a node's log, vote and snapshot are stored.
#[derive(Debug, Clone)]
pub enum RaftStoreLocation {
    /// The file `raft.redb` in this directory. Commits run on a thread of their own.
    Dir {
        /// The directory, created if missing.
        path: PathBuf,
        /// The id of the store that this node has had since its first start. Only a node that never had one gets a new
        /// one: a node that forgot its votes and acknowledgements must not vote again under the same name (safety rule
        /// 19).
        known: Option<RaftStoreId>,
    },
    /// Memory that outlives the node, for simulations. Commits run in place, because a simulation has a single thread.
    Memory(Arc<SimulatedLogDisk>),
}

/// Identifies a store, from its creation on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftStoreId([u8; 16]);

impl RaftStoreId {
    /// For the memory of simulations, which is never replaced.
    const IN_MEMORY: Self = Self([0; 16]);
}

impl fmt::Display for RaftStoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for RaftStoreId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u128::from_str_radix(text, 16).map(|number| Self(number.to_be_bytes()))
    }
}

/// The store could not be opened, read or written.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RaftStoreError {
    /// The directory could not be created.
    #[error("cannot create the directory {path} for the log: {reason}")]
    Directory {
        path: PathBuf,
        /// The operating system's error.
        reason: String,
    },
    /// The database could not be opened.
    #[error("cannot open the log {name}: {reason}")]
    Open {
        /// The name of the log.
        name: String,
        /// redb's error.
        reason: String,
    },
    /// This node had a store, which is missing or was replaced by another one.
    #[error(
        "the log {name} is not the one this node has voted with ({found}); a node without its log must not rejoin \
         under its old identity: restore the right log, never an older copy of it, or remove the node's directory and \
         join the host as a new node"
    )]
    WrongStore {
        /// The name of the log.
        name: String,
        /// The store that was found instead.
        found: &'static str,
    },
    /// A newer version wrote it.
    #[error(
        "the log {name} has format {found}, but this pollux supports up to {known}; use the newer pollux that wrote it"
    )]
    Newer {
        /// The name of the log.
        name: String,
        /// Its format.
        found: u32,
        /// The newest known format.
        known: u32,
    },
    /// A version that is too old wrote it.
    #[error(
        "the log {name} has format {found}, this pollux reads {known} and newer; use the older pollux that wrote it"
    )]
    Older {
        /// The name of the log.
        name: String,
        /// Its format.
        found: u32,
        /// The oldest known format.
        known: u32,
    },
    /// A read or a write failed.
    #[error("{what} failed: {reason}")]
    Io {
        /// The step that failed.
        what: &'static str,
        /// redb's error.
        reason: String,
    },
    /// The store was closed.
    #[error("the log is closed: this node is shutting down")]
    Closed,
}

pub(super) fn io(what: &'static str, error: impl Into<redb::Error>) -> RaftStoreError {
    RaftStoreError::Io { what, reason: error.into().to_string() }
}

pub(crate) fn codec_failed(what: &'static str, error: RaftCodecError) -> RaftStoreError {
    RaftStoreError::Io { what, reason: error.to_string() }
}

/// One change of the store. Changes are applied atomically, in the order of their submission.
#[derive(Debug)]
pub(crate) enum RaftStoreChange {
    Append(Vec<(u64, Vec<u8>)>),
    /// Removes entries from this index on.
    Truncate(u64),
    /// Removes entries up to and including this index; the bytes are its log id.
    Purge(u64, Vec<u8>),
    Vote(Vec<u8>),
    /// Replaces an older snapshot; ignored if there is a newer one.
    Snapshot {
        index: u64,
        meta: Vec<u8>,
        data: Vec<u8>,
    },
}

/// A stored snapshot.
#[derive(Debug)]
pub(crate) struct StoredRaftSnapshot {
    pub(crate) meta: Vec<u8>,
    pub(crate) data: Vec<u8>,
}

/// The open database.
#[derive(Debug)]
pub(crate) struct RaftLogDatabase {
    /// `None` once closed. Locked for the duration of one read or one transaction.
    database: RwLock<Option<Database>>,
    /// The newest committed log id, written with the next change or when closing. It only saves a restarted node the
    /// wait until the leader repeats it, so it is not worth a sync of its own.
    committed: Mutex<Option<LogId>>,
    id: RaftStoreId,
    /// The node's injected faults.
    faults: OnceLock<Arc<LogFaultInjector>>,
}

pub(super) fn open_failed(name: &str, error: &dyn fmt::Display) -> RaftStoreError {
    RaftStoreError::Open { name: name.to_owned(), reason: error.to_string() }
}

pub(super) fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

impl RaftLogDatabase {
    pub(crate) fn open(store: &RaftStoreLocation) -> Result<Self, RaftStoreError> {
        let (database, id) = match store {
            RaftStoreLocation::Dir { path, known } => open_in_directory(path, *known)?,
            RaftStoreLocation::Memory(disk) => open_in_memory(disk)?,
        };
        let disk =
            Self { database: RwLock::new(Some(database)), committed: Mutex::new(None), id, faults: OnceLock::new() };
        let committed = disk.committed_on_disk()?;
        *disk.committed.lock() = committed;
        Ok(disk)
    }

    /// Subjects the store to the node's injected faults.
    pub(crate) fn set_faults(&self, faults: Arc<LogFaultInjector>) {
        // Set once, by whoever opened it.
        let _ = self.faults.set(faults);
    }

    /// The injected delay before the next commit.
    pub(crate) fn delay(&self) -> Duration {
        self.faults.get().map_or(Duration::ZERO, |faults| faults.delay())
    }

    pub(crate) fn id(&self) -> RaftStoreId {
        self.id
    }

    /// Sets the format that a future version would write.
    #[cfg(test)]
    pub(super) fn set_format(&self, format: u32) -> Result<(), RaftStoreError> {
        const WHAT: &str = "writing the format";
        self.with_database(|database| {
            let transaction = database.begin_write().map_err(|error| io(WHAT, error))?;
            let mut metadata = transaction.open_table(METADATA).map_err(|error| io(WHAT, error))?;
            metadata.insert(KEY_FORMAT, format.to_le_bytes().as_slice()).map_err(|error| io(WHAT, error))?;
            drop(metadata);
            transaction.commit().map_err(|error| io(WHAT, error))
        })
    }

    fn with_database<T>(&self, act: impl FnOnce(&Database) -> Result<T, RaftStoreError>) -> Result<T, RaftStoreError> {
        let database = self.database.read();
        act(database.as_ref().ok_or(RaftStoreError::Closed)?)
    }

    fn read_metadata(&self, what: &'static str, key: &str) -> Result<Option<Vec<u8>>, RaftStoreError> {
        self.with_database(|database| {
            let transaction = database.begin_read().map_err(|error| io(what, error))?;
            let table = transaction.open_table(METADATA).map_err(|error| io(what, error))?;
            let value = table.get(key).map_err(|error| io(what, error))?;
            Ok(value.map(|value| value.value().to_vec()))
        })
    }

    /// Entries of `range` in order, at most `bytes_max` bytes of them but at least one entry.
    pub(crate) fn entries(
        &self,
        range: impl RangeBounds<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Vec<u8>>, RaftStoreError> {
        const WHAT: &str = "reading log entries";
        let bounds: (Bound<u64>, Bound<u64>) = (range.start_bound().cloned(), range.end_bound().cloned());
        self.with_database(|database| {
            let transaction = database.begin_read().map_err(|error| io(WHAT, error))?;
            let table = transaction.open_table(LOG).map_err(|error| io(WHAT, error))?;
            let mut entries = Vec::new();
            let mut bytes = 0;
            for row in table.range(bounds).map_err(|error| io(WHAT, error))? {
                let (_, value) = row.map_err(|error| io(WHAT, error))?;
                let value = value.value().to_vec();
                bytes += value.len();
                // An entry above the limit must still be returned, or replication could never get past it.
                if bytes > bytes_max && !entries.is_empty() {
                    break;
                }
                entries.push(value);
            }
            Ok(entries)
        })
    }

    pub(crate) fn last_entry(&self) -> Result<Option<Vec<u8>>, RaftStoreError> {
        const WHAT: &str = "reading the last log entry";
        self.with_database(|database| {
            let transaction = database.begin_read().map_err(|error| io(WHAT, error))?;
            let table = transaction.open_table(LOG).map_err(|error| io(WHAT, error))?;
            let last = table.last().map_err(|error| io(WHAT, error))?;
            Ok(last.map(|(_, value)| value.value().to_vec()))
        })
    }

    pub(crate) fn vote(&self) -> Result<Option<Vec<u8>>, RaftStoreError> {
        self.read_metadata("reading the vote", KEY_VOTE)
    }

    pub(crate) fn purged(&self) -> Result<Option<Vec<u8>>, RaftStoreError> {
        self.read_metadata("reading the end of the purged log", KEY_PURGED)
    }

    /// The snapshot's description and content, from the same version of the tables.
    pub(crate) fn snapshot(&self) -> Result<Option<StoredRaftSnapshot>, RaftStoreError> {
        const WHAT: &str = "reading the snapshot";
        self.with_database(|database| {
            let transaction = database.begin_read().map_err(|error| io(WHAT, error))?;
            let table = transaction.open_table(METADATA).map_err(|error| io(WHAT, error))?;
            let meta = table.get(KEY_SNAPSHOT_META).map_err(|error| io(WHAT, error))?;
            let data = table.get(KEY_SNAPSHOT_DATA).map_err(|error| io(WHAT, error))?;
            let (Some(meta), Some(data)) = (meta, data) else { return Ok(None) };
            Ok(Some(StoredRaftSnapshot { meta: meta.value().to_vec(), data: data.value().to_vec() }))
        })
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        *self.committed.lock()
    }

    pub(crate) fn set_committed(&self, committed: Option<LogId>) {
        *self.committed.lock() = committed;
    }

    fn committed_on_disk(&self) -> Result<Option<LogId>, RaftStoreError> {
        const WHAT: &str = "reading the committed position";
        let Some(bytes) = self.read_metadata(WHAT, KEY_COMMITTED)? else { return Ok(None) };
        let committed = super::decode(&bytes).map_err(|error| codec_failed(WHAT, error))?;
        Ok(Some(committed))
    }

    /// Applies `changes` in order in one transaction. They are on disk when it returns.
    pub(crate) fn commit(&self, changes: &[RaftStoreChange]) -> Result<(), RaftStoreError> {
        const WHAT: &str = "writing the log";
        if let Some(faults) = self.faults.get() {
            faults.check()?;
        }
        let committed = self.committed();
        self.with_database(|database| {
            let mut transaction = database.begin_write().map_err(|error| io(WHAT, error))?;
            transaction.set_durability(Durability::Immediate).map_err(|error| io(WHAT, error))?;
            {
                let mut log = transaction.open_table(LOG).map_err(|error| io(WHAT, error))?;
                let mut metadata = transaction.open_table(METADATA).map_err(|error| io(WHAT, error))?;
                for change in changes {
                    write(change, &mut log, &mut metadata).map_err(|error| io(WHAT, error))?;
                }
                if let Some(committed) = committed {
                    let bytes = super::encode(&committed).map_err(|error| codec_failed(WHAT, error))?;
                    metadata.insert(KEY_COMMITTED, bytes.as_slice()).map_err(|error| io(WHAT, error))?;
                }
            }
            transaction.commit().map_err(|error| io(WHAT, error))
        })
    }

    /// Writes data that is still in memory, and closes the file. Later calls fail with [`RaftStoreError::Closed`].
    pub(crate) fn close(&self) -> Result<(), RaftStoreError> {
        let written = self.commit(&[]);
        self.abandon();
        written
    }

    /// Closes the file as it is.
    pub(crate) fn abandon(&self) {
        self.database.write().take();
    }
}

/// Opens or creates the database in `directory`. If the node has had a store, only that one is accepted (safety rule
/// 19).
fn open_in_directory(directory: &Path, known: Option<RaftStoreId>) -> Result<(Database, RaftStoreId), RaftStoreError> {
    let file = directory.join(FILE);
    let name = file.display().to_string();
    // Checked first, because opening would create an empty store in place of the lost one.
    if known.is_some() && !file.exists() {
        return Err(RaftStoreError::WrongStore { name, found: "it is missing" });
    }

    let directory_failed =
        |error: std::io::Error| RaftStoreError::Directory { path: directory.to_owned(), reason: error.to_string() };
    // The log has the settings and the notes of all VMs.
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(directory_failed)?;
    let reserve = Arc::new(RaftLogSpaceReserve::new(directory));
    let backend = PreallocatedRaftLogFile::open(&file, reserve)?;
    let database = builder().create_with_backend(backend).map_err(|error| open_failed(&name, &error))?;
    let id = prepare(&database, &name, RaftStoreId(rand::random()), known)?;

    // The directory's entry must survive a power cut, too.
    std::fs::File::open(directory).and_then(|directory| directory.sync_all()).map_err(directory_failed)?;
    Ok((database, id))
}

fn open_in_memory(disk: &Arc<SimulatedLogDisk>) -> Result<(Database, RaftStoreId), RaftStoreError> {
    let name = "in memory";
    let database = builder().create_with_backend(disk.attach()).map_err(|error| open_failed(name, &error))?;
    let id = prepare(&database, name, RaftStoreId::IN_MEMORY, None)?;
    Ok((database, id))
}

/// Creates the tables if they are missing, and reads the store's id; a new store gets `new_id`. A store that is
/// not the `known` one is refused before anything in it changes.
fn prepare(
    database: &Database,
    name: &str,
    new_id: RaftStoreId,
    known: Option<RaftStoreId>,
) -> Result<RaftStoreId, RaftStoreError> {
    const WHAT: &str = "preparing the log's tables";
    let transaction = database.begin_write().map_err(|error| io(WHAT, error))?;
    transaction.open_table(LOG).map_err(|error| io(WHAT, error))?;
    let mut metadata = transaction.open_table(METADATA).map_err(|error| io(WHAT, error))?;
    let format = get_or_insert(&mut metadata, KEY_FORMAT, &FORMAT.to_le_bytes()).map_err(|error| io(WHAT, error))?;
    let id = get_or_insert(&mut metadata, KEY_ID, &new_id.0).map_err(|error| io(WHAT, error))?;
    drop(metadata);

    // A format number of another length counts as a newer format.
    let found = <[u8; 4]>::try_from(format).map_or(u32::MAX, u32::from_le_bytes);
    if found > FORMAT {
        return Err(RaftStoreError::Newer { name: name.to_owned(), found, known: FORMAT });
    }
    if found < OLDEST_FORMAT {
        return Err(RaftStoreError::Older { name: name.to_owned(), found, known: OLDEST_FORMAT });
    }

    let Ok(id) = <[u8; 16]>::try_from(id).map(RaftStoreId) else {
        return Err(RaftStoreError::Io { what: WHAT, reason: "its identity is malformed".to_owned() });
    };
    if known.is_some_and(|known| known != id) {
        return Err(RaftStoreError::WrongStore { name: name.to_owned(), found: "it has a different ID" });
    }

    if found < FORMAT {
        let mut metadata = transaction.open_table(METADATA).map_err(|error| io(WHAT, error))?;
        metadata.insert(KEY_FORMAT, FORMAT.to_le_bytes().as_slice()).map_err(|error| io(WHAT, error))?;
        drop(metadata);
        tracing::info!(log = name, from = found, to = FORMAT, "upgraded the log format; older versions cannot read it");
    }
    transaction.commit().map_err(|error| io(WHAT, error))?;
    Ok(id)
}

fn get_or_insert(
    metadata: &mut redb::Table<'_, &'static str, &'static [u8]>,
    key: &str,
    default: &[u8],
) -> Result<Vec<u8>, redb::StorageError> {
    if let Some(found) = metadata.get(key)? {
        return Ok(found.value().to_vec());
    }
    metadata.insert(key, default)?;
    Ok(default.to_vec())
}

fn write(
    change: &RaftStoreChange,
    log: &mut redb::Table<'_, u64, &'static [u8]>,
    metadata: &mut redb::Table<'_, &'static str, &'static [u8]>,
) -> Result<(), redb::StorageError> {
    match change {
        RaftStoreChange::Append(entries) => {
            for (index, bytes) in entries {
                log.insert(index, bytes.as_slice())?;
            }
        }
        RaftStoreChange::Truncate(since) => log.retain_in(*since.., |_, _| false)?,
        RaftStoreChange::Purge(upto, log_id) => {
            log.retain_in(..=*upto, |_, _| false)?;
            metadata.insert(KEY_PURGED, log_id.as_slice())?;
        }
        RaftStoreChange::Vote(vote) => {
            metadata.insert(KEY_VOTE, vote.as_slice())?;
        }
        RaftStoreChange::Snapshot { index, meta, data } => {
            // A snapshot built here may be finished after a newer one arrived from the leader and the log behind that
            // was purged.
            let stored_index = metadata.get(KEY_SNAPSHOT_INDEX)?.and_then(|value| value.value().try_into().ok());
            let is_outdated = stored_index.is_some_and(|bytes| u64::from_le_bytes(bytes) > *index);
            if !is_outdated {
                metadata.insert(KEY_SNAPSHOT_INDEX, index.to_le_bytes().as_slice())?;
                metadata.insert(KEY_SNAPSHOT_META, meta.as_slice())?;
                metadata.insert(KEY_SNAPSHOT_DATA, data.as_slice())?;
            }
        }
    }
    Ok(())
}
