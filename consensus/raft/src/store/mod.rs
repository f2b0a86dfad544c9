//! The persistent data of a node: its log, its vote and the last snapshot; and the state that is rebuilt from them.
//!
//! ```text
//!   openraft core ---> LogStore ------+                    +--> redb (a file, or a MemoryDisk)
//!   openraft's state                  +--> Writer --> Disk |
//!   machine task  ---> StateMachine --+    (changes)       +<-- reads, in place
//!                          |
//!                          +--> watch<View>, what everybody else sees
//! ```
//! The state itself is only in memory. A restart loads the snapshot and applies the log up to the committed position;
//! the leader reports later commits.

pub(crate) mod database;
pub(crate) mod faults;
mod format8;
pub(crate) mod log;
pub(crate) mod memory_disk;
mod rewrite;
pub(crate) mod space_reserve;
pub(crate) mod state_machine;
#[cfg(test)]
mod tests;
pub(crate) mod writer;

use std::sync::Arc;

use openraft::AnyError;
use pollux_state::{AppliedState, ApplyRules};
use tokio::sync::watch;

use self::{
    database::{LogDatabase, StoreError, StoreLocation},
    format8::Stored,
    log::LogStore,
    state_machine::StateMachine,
    writer::StoreWriter,
};
use crate::{encoding::CodecError, propose::InFlightProposals};

/// The first byte of a value, which shows its encoding: a record. 0 is never written.
const RECORD: u8 = 2;
/// The first byte of a value in format 8 of the log.
const FORMAT_8: u8 = 1;

/// The components of an open store.
pub(crate) struct OpenStore {
    pub(crate) log: LogStore,
    pub(crate) machine: StateMachine,
    pub(crate) writer: StoreWriter,
    pub(crate) disk: Arc<LogDatabase>,
}

/// Why a store is being opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreOpenMode {
    /// The node starts.
    Startup,
    /// A write has failed: see [`rewrite`].
    AfterFailure,
}

/// Opens a store, or creates an empty one. Publishes the state to `view` if it is newer than the current one.
pub(crate) async fn open(
    store: &StoreLocation,
    mode: StoreOpenMode,
    rules: ApplyRules,
    in_flight: Arc<InFlightProposals>,
    view: Arc<watch::Sender<AppliedState>>,
) -> Result<OpenStore, StoreError> {
    let disk = match store {
        StoreLocation::Memory(_) => LogDatabase::open(store),
        // This may take long, or hang.
        StoreLocation::Dir { .. } => {
            let store = store.clone();
            let opened = tokio::task::spawn_blocking(move || open_disk(&store, mode)).await;
            opened.unwrap_or_else(|error| Err(StoreError::Io { what: "opening the log", reason: error.to_string() }))
        }
    };
    let disk = Arc::new(disk?);
    let writer = StoreWriter::start(store, &disk)?;
    let log = LogStore::load(Arc::clone(&disk), writer.clone(), in_flight)?;
    let machine = StateMachine::load(Arc::clone(&disk), writer.clone(), rules, view)?;
    Ok(OpenStore { log, machine, writer, disk })
}

fn open_disk(store: &StoreLocation, mode: StoreOpenMode) -> Result<LogDatabase, StoreError> {
    if let (StoreLocation::Dir { path, .. }, StoreOpenMode::AfterFailure) = (store, mode) {
        rewrite::rewrite_store(path)?;
    }
    LogDatabase::open(store)
}

pub(crate) fn encode<T: Stored>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = vec![RECORD];
    bytes.extend(crate::encoding::encode_stored(value)?);
    Ok(bytes)
}

pub(crate) fn decode<T: Stored>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        Some((&RECORD, rest)) => crate::encoding::decode_stored(rest),
        Some((&FORMAT_8, rest)) => T::from_format8(rest),
        Some((&found, _)) => Err(CodecError::Version { found, known: RECORD }),
        None => Err(CodecError::Empty),
    }
}

fn any(error: impl std::fmt::Display) -> AnyError {
    AnyError::error(error)
}
