//! A replica in a directory of a local pool. Everything that blocks on storage runs on a blocking thread.

use std::{fs::File, io, os::unix::fs::FileExt as _, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use pollux_disk::{
    IoEngineKind, LockedReplicaDirectory, PointInTimeClone, Pool, ReplicaCreateError, ReplicaOpenError, SidecarKind,
};
use pollux_wire::{id::Generation, rpc_error_codes::error_chain};
use rustix::io::Errno;
use tokio::time::Instant;

use crate::{
    activity_log::file::empty_activity_log,
    replica_storage::{OpenReplica, ReplicaSidecars, ReplicaStorage, SidecarError},
    session_claim::ReplicaClaim,
    session_refusal::SessionRefusal,
};

/// Maximum time to close a replica that a session has left.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which that is checked.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The location of a local replica, and how to open it.
#[derive(Debug, Clone)]
pub struct LocalReplicaOpenParams {
    pub pool: Pool,
    /// Its name in the pool.
    pub name: String,
    /// The I/O engine.
    pub engine: IoEngineKind,
    /// See [`ReplicaStorage::rewind`].
    pub rewind: Option<Generation>,
}

/// The files beside the data. The replica stays locked while a thread works on them.
#[derive(Debug, Clone)]
pub(crate) struct SidecarFiles {
    directory: LockedReplicaDirectory,
    /// The activity log, once it has been read or replaced.
    pub(crate) log: Arc<Mutex<Option<Arc<File>>>>,
}

impl LocalReplicaOpenParams {
    /// Creates an empty replica of a volume of `size` bytes. Blocks on storage.
    ///
    /// # Errors
    /// See [`ReplicaCreateError`].
    pub fn create(&self, size: u64) -> Result<(), ReplicaCreateError> {
        self.pool.create_with(&self.name, size, &[(file_name(SidecarKind::ActivityLog), &empty_activity_log())])
    }

    /// Like [`Self::create`], as a clone of a replica in the same pool. It gives up once `is_wanted` is false.
    ///
    /// # Errors
    /// See [`ReplicaCreateError`].
    pub fn create_clone(
        &self,
        source: &PointInTimeClone,
        size: u64,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<(), ReplicaCreateError> {
        let log = empty_activity_log();
        self.pool.create_from(&self.name, (source, size), &[(file_name(SidecarKind::ActivityLog), &log)], is_wanted)
    }
}

#[async_trait]
impl ReplicaStorage for LocalReplicaOpenParams {
    async fn open(&self, claim: &ReplicaClaim) -> Result<OpenReplica, SessionRefusal> {
        let until = Instant::now() + CLOSE_TIMEOUT;
        let replica = loop {
            match self.pool.open_replica(&self.name, claim.size, self.engine).await {
                // A session that has just left is still closing it: its threads release the file one after the other,
                // and the kernel does not report when the lock is free.
                Err(ReplicaOpenError::Busy { .. }) if Instant::now() < until => {
                    tokio::time::sleep(CLOSE_POLL_INTERVAL).await
                }
                opened => break opened,
            }
        };
        let replica = replica.map_err(|error| open_refusal(claim, &error))?;
        Ok(OpenReplica { sidecars: Arc::new(SidecarFiles::new(replica.sidecars())), data: Box::new(replica) })
    }

    /// A file system that fails loses its unflushed writes just as in a reboot, so the ID changes with each failure.
    fn boot_id(&self, host_boot_id: &str) -> String {
        match self.pool.failure_count() {
            0 => host_boot_id.to_owned(),
            failures => format!("{host_boot_id}+{failures}"),
        }
    }

    fn rewind(&self) -> Option<Generation> {
        self.rewind
    }
}

impl SidecarFiles {
    pub(crate) fn new(directory: LockedReplicaDirectory) -> Self {
        Self { directory, log: Arc::default() }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, SidecarError> + Send + 'static,
    ) -> Result<T, SidecarError> {
        let files = self.clone();
        // The work did not run, or its effect is unknown, if the runtime ends or the work has panicked.
        tokio::task::spawn_blocking(move || work(&files))
            .await
            .map_err(|error| SidecarError::Interrupted(error.into()))?
    }

    fn keep_if_log(&self, sidecar: SidecarKind, file: File) {
        if sidecar == SidecarKind::ActivityLog {
            // Closing the previous file may block, so that happens outside the lock.
            let previous = self.log.lock().replace(Arc::new(file));
            drop(previous);
        }
    }
}

#[async_trait]
impl ReplicaSidecars for SidecarFiles {
    async fn read(&self, sidecar: SidecarKind, bytes_max: u64) -> Result<Option<Vec<u8>>, SidecarError> {
        self.blocking(move |files| {
            let found = files.directory.read(file_name(sidecar), bytes_max).map_err(classify_error)?;
            let Some((file, bytes)) = found else { return Ok(None) };
            files.keep_if_log(sidecar, file);
            Ok(Some(bytes))
        })
        .await
    }

    async fn write_log(&self, offset: usize, bytes: Bytes, sync: bool) -> Result<(), SidecarError> {
        let log = self.log.lock().clone().expect("the log has been read");
        self.blocking(move |_| {
            log.write_all_at(&bytes, offset as u64).map_err(classify_error)?;
            if sync {
                // After a failed sync the content of the storage is unknown, and a second sync would not report the
                // failure again.
                log.sync_data().map_err(SidecarError::Failed)?;
            }
            Ok(())
        })
        .await
    }

    async fn replace(&self, sidecar: SidecarKind, bytes: Bytes) -> Result<(), SidecarError> {
        self.blocking(move |files| {
            let file = files.directory.replace(file_name(sidecar), &bytes).map_err(classify_error)?;
            files.keep_if_log(sidecar, file);
            Ok(())
        })
        .await
    }

    async fn remove(&self, sidecar: SidecarKind) -> Result<(), SidecarError> {
        self.blocking(move |files| files.directory.remove(file_name(sidecar)).map_err(classify_error)).await
    }

    async fn mark_failed(&self, reason: String) -> Result<(), SidecarError> {
        self.blocking(move |files| files.directory.mark_failed(&reason).map_err(classify_error)).await
    }
}

fn file_name(sidecar: SidecarKind) -> &'static str {
    match sidecar {
        SidecarKind::ActivityLog => "log",
        SidecarKind::UndoJournal => "undo",
    }
}

fn classify_error(error: io::Error) -> SidecarError {
    match Errno::from_io_error(&error) {
        Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) => SidecarError::Full(error),
        _ => SidecarError::Failed(error),
    }
}

fn open_refusal(claim: &ReplicaClaim, error: &ReplicaOpenError) -> SessionRefusal {
    let replica = claim.replica;
    let why = error_chain(error);
    match error {
        ReplicaOpenError::NotFound { .. }
        | ReplicaOpenError::NotAReplica { .. }
        | ReplicaOpenError::WrongSize { .. }
        | ReplicaOpenError::Failed { .. } => SessionRefusal::OutOfUse { replica, why },
        ReplicaOpenError::Busy { .. } | ReplicaOpenError::Io { .. } => SessionRefusal::Unavailable { replica, why },
    }
}
