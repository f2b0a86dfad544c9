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

pub(crate) mod disk;
pub(crate) mod faults;
mod format8;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod memory;
mod renewal;
pub(crate) mod room;
#[cfg(test)]
mod tests;
pub(crate) mod writer;

use std::sync::Arc;

use openraft::AnyError;
use pollux_state::{Rules, View};
use tokio::sync::watch;

use self::{
    disk::{Disk, Store, StoreError},
    format8::Stored,
    log::LogStore,
    machine::StateMachine,
    writer::Writer,
};
use crate::{encoding::CodecError, propose::InFlight};

/// The first byte of a value, which shows its encoding: a record. 0 is never written.
const RECORD: u8 = 2;
/// The first byte of a value in format 8 of the log.
const FORMAT_8: u8 = 1;

/// The opened parts.
pub(crate) struct Opened {
    pub(crate) log: LogStore,
    pub(crate) machine: StateMachine,
    pub(crate) writer: Writer,
    pub(crate) disk: Arc<Disk>,
}

/// The occasion for opening a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opening {
    /// The node starts.
    First,
    /// A write has failed: see [`renewal`].
    AfterFailure,
}

/// Opens a store, or creates an empty one. Publishes the state to `view` if it is newer than the current one.
pub(crate) async fn open(
    store: &Store,
    opening: Opening,
    rules: Rules,
    in_flight: Arc<InFlight>,
    view: Arc<watch::Sender<View>>,
) -> Result<Opened, StoreError> {
    let disk = match store {
        Store::Memory(_) => Disk::open(store),
        // This may take long, or hang.
        Store::Dir { .. } => {
            let store = store.clone();
            let opened = tokio::task::spawn_blocking(move || open_disk(&store, opening)).await;
            opened.unwrap_or_else(|error| Err(StoreError::Io { what: "opening the log", reason: error.to_string() }))
        }
    };
    let disk = Arc::new(disk?);
    let writer = Writer::start(store, &disk)?;
    let log = LogStore::load(Arc::clone(&disk), writer.clone(), in_flight)?;
    let machine = StateMachine::load(Arc::clone(&disk), writer.clone(), rules, view)?;
    Ok(Opened { log, machine, writer, disk })
}

fn open_disk(store: &Store, opening: Opening) -> Result<Disk, StoreError> {
    if let (Store::Dir { path, .. }, Opening::AfterFailure) = (store, opening) {
        renewal::renew(path)?;
    }
    Disk::open(store)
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
