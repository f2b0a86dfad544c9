//! A directory on the server, as one session sees it.

use std::{sync::Arc, time::Duration};

use pollux_disk::BLOCK_BYTES;

use crate::{
    error::NfsError,
    open_file::OpenFile,
    session::Session,
    wire::{
        operation::{Deny, FileHandle, ListingPosition, OpenTarget, Operation, StateId, TRANSFER_BYTES_MAX},
        reply::{Attributes, required},
        status::NfsStatus,
    },
};

/// A longer lease is renewed as often as this one, so that the loss of an idle session is noticed.
const LEASE_MAX: Duration = Duration::from_secs(30);
const LEASE_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub(crate) struct Directory {
    pub(crate) session: Arc<Session>,
    handle: FileHandle,
    /// The most data that its file system takes or returns at once, in bytes.
    transfer_bytes_max: u64,
    /// The server may end a session that is silent for longer.
    pub(crate) lease: Duration,
}

impl Directory {
    /// Finds a directory by its path from the server's root.
    pub(crate) async fn find(session: Arc<Session>, path: &str) -> Result<Self, NfsError> {
        let root = session.call("enter its exports", &[Operation::PutRoot, Operation::GetFile]).await;
        let root = required(root.map_err(|error| no_such_directory(error, path))?.file)?;
        let root = Self { session, handle: root, transfer_bytes_max: TRANSFER_BYTES_MAX.into(), lease: LEASE_MAX };
        let mut directory = root.descend(path).await.map_err(|error| no_such_directory(error, path))?;

        let Attributes { lease_seconds, read_max, write_max, .. } = directory.file_system().await?;
        if let Some(seconds) = lease_seconds {
            directory.lease = Duration::from_secs(seconds.into()).clamp(LEASE_MIN, LEASE_MAX);
        }
        let limits = [read_max, write_max].into_iter().flatten().filter(|limit| *limit > 0);
        directory.transfer_bytes_max = limits.fold(directory.transfer_bytes_max, u64::min);
        Ok(directory)
    }

    /// A directory below this one, on the same file system.
    pub(crate) async fn descend(&self, path: &str) -> Result<Self, NfsError> {
        let mut directory = self.clone();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            directory.handle = directory.lookup(name).await?;
        }
        Ok(directory)
    }

    /// The same directory for another client.
    pub(crate) fn in_session(&self, session: Session) -> Self {
        Self { session: Arc::new(session), ..self.clone() }
    }

    pub(crate) async fn file_system(&self) -> Result<Attributes, NfsError> {
        let request = [Operation::PutFile(&self.handle), Operation::GetFileSystem];
        Ok(self.session.call("query the free space", &request).await?.attributes)
    }

    /// False if the export is read-only, or this user lacks the permission.
    pub(crate) async fn is_writable(&self) -> Result<bool, NfsError> {
        let request = [Operation::PutFile(&self.handle), Operation::CheckModify];
        match self.session.call("check its permissions", &request).await {
            Err(error) if error.status() == Some(NfsStatus::ROFS) => Ok(false),
            checked => Ok(!checked?.denies_modify),
        }
    }

    /// The names that begin with `prefix`.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<String>, NfsError> {
        let mut names = Vec::new();
        let mut next = Some(ListingPosition::default());
        while let Some(position) = next {
            let request = [Operation::PutFile(&self.handle), Operation::List(position)];
            let listing = required(self.session.call("list the directory", &request).await?.listing)?;
            if listing.next == next {
                return Err(NfsError::Protocol("the listing of a directory does not advance"));
            }
            names.extend(listing.names.into_iter().filter(|name| name.starts_with(prefix)));
            next = listing.next;
        }
        Ok(names)
    }

    pub(crate) async fn lookup(&self, name: &str) -> Result<FileHandle, NfsError> {
        let request = [Operation::PutFile(&self.handle), Operation::Lookup(name), Operation::GetFile];
        let reply = self.session.call(&format!("look {name} up"), &request).await;
        required(reply.map_err(|error| error.about(name))?.file)
    }

    pub(crate) async fn has(&self, name: &str) -> Result<bool, NfsError> {
        match self.lookup(name).await {
            Ok(_) => Ok(true),
            Err(NfsError::NoSuchFile(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Opens a file for reading and writing.
    pub(crate) async fn open(&self, name: &str, creates: bool, deny: Deny) -> Result<OpenFile, NfsError> {
        let target = if creates { OpenTarget::ExistingOrNew(name) } else { OpenTarget::Existing(name) };
        let open = Operation::Open { client: self.session.client, target, deny };
        let request = [Operation::PutFile(&self.handle), open, Operation::GetFile];
        let action = format!("{} {name}", if creates { "create" } else { "open" });
        let reply = self.session.call(&action, &request).await.map_err(|error| error.about(name))?;
        Ok(self.file(name, required(reply.file)?, required(reply.opened)?))
    }

    /// Opens a file that this client had open before the server restarted, without waiting for its grace period to end.
    /// `None`: the server has not restarted, or does not allow it.
    pub(crate) async fn reclaim(&self, name: &str, deny: Deny) -> Option<OpenFile> {
        let open = Operation::Open { client: self.session.client, target: OpenTarget::Reclaimed, deny };
        let request = [Operation::PutFile(&self.handle), Operation::Lookup(name), Operation::GetFile, open];
        let reply = self.session.call("reclaim a file", &request).await.ok()?;
        Some(self.file(name, reply.file?, reply.opened?))
    }

    /// A file that can be read without opening it.
    pub(crate) async fn peek(&self, name: &str) -> Result<OpenFile, NfsError> {
        Ok(self.file(name, self.lookup(name).await?, StateId::ANONYMOUS))
    }

    fn file(&self, name: &str, handle: FileHandle, state: StateId) -> OpenFile {
        let limit = u32::try_from(self.transfer_bytes_max).unwrap_or(u32::MAX).min(self.session.transfer_bytes_max);
        // Whole blocks spare the server a read before each write.
        let transfer_bytes = if limit > BLOCK_BYTES { limit - limit % BLOCK_BYTES } else { limit };
        OpenFile::new(Arc::clone(&self.session), name, handle, state, transfer_bytes)
    }

    /// Removes a file, if it exists.
    pub(crate) async fn remove(&self, name: &str) -> Result<(), NfsError> {
        let request = [Operation::PutFile(&self.handle), Operation::Remove(name)];
        match self.session.call(&format!("remove {name}"), &request).await {
            Err(error) if error.status() != Some(NfsStatus::NOENT) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Moves the file `from` of the directory `source` into this one. That replaces a file named `to`.
    pub(crate) async fn move_here(&self, source: &Self, from: &str, to: &str) -> Result<(), NfsError> {
        let request = [
            Operation::PutFile(&source.handle),
            Operation::SaveFile,
            Operation::PutFile(&self.handle),
            Operation::Rename { from, to },
        ];
        self.session.call(&format!("rename {from}"), &request).await.map(drop).map_err(|error| error.about(from))
    }
}

fn no_such_directory(error: NfsError, path: &str) -> NfsError {
    let is_missing = matches!(error, NfsError::NoSuchFile(_)) || error.status() == Some(NfsStatus::NOENT);
    if is_missing { NfsError::NoSuchDirectory(path.to_owned()) } else { error }
}
