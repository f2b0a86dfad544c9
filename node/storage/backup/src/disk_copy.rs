//! Copies the changed and the audited chunks of one volume into a backup.

use std::ops::Range;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pollux_disk::ReadSegment;
use pollux_mirror::{ChangeId, VolumeChunkSet};
use pollux_state::backup::RepositoryId;
use pollux_volume::{PointInTime, PointInTimeError};

use crate::{client::BackupWorker, protocol::WorkerError};

/// The length of one read, in bytes. A write of the guest to its range waits for it.
const READ_BYTES_MAX: u64 = 2 << 20;
/// Reads on their way into the repository. Each keeps one of the worker's threads busy.
const READS_MAX: usize = 8;

/// The name under which a disk's changes since a backup are tracked (safety rule 31).
#[must_use]
pub fn change_id(repository: RepositoryId, backup: u64, disk: &str) -> ChangeId {
    let hash = blake3::Hasher::new().update(&backup.to_le_bytes()).update(disk.as_bytes()).finalize();
    let first_bytes = std::array::from_fn(|index| hash.as_bytes()[index]);
    ChangeId { target: repository.0, nonce: u64::from_le_bytes(first_bytes) }
}

/// A disk of a backup that a worker has begun.
#[derive(Debug)]
pub struct DiskCopy {
    name: String,
    size: u64,
    view: PointInTime,
    /// The chunks that may differ from the base.
    expected: VolumeChunkSet,
    /// The others that are read.
    audited: VolumeChunkSet,
}

/// The reason why a disk was not copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The volume with this name failed.
    #[error("volume {0}")]
    Volume(String, #[source] PointInTimeError),
    /// The repository failed.
    #[error(transparent)]
    Repository(#[from] WorkerError),
}

impl DiskCopy {
    /// `view` must protect the chunks in `needed` and `audit`.
    #[must_use]
    pub fn new(name: String, size: u64, view: PointInTime, mut needed: VolumeChunkSet, audit: &VolumeChunkSet) -> Self {
        needed.union(view.changed());
        Self { name, size, view, audited: audit.without(&needed), expected: needed }
    }

    /// The amount that is to be read, in bytes, holes included.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        (self.expected.bytes() + self.audited.bytes()).min(self.size)
    }

    /// Runs [`PointInTime::preserve`].
    pub async fn preserve(&self) -> CopyError {
        CopyError::Volume(self.name.clone(), self.view.preserve().await)
    }

    /// Copies the chunks, and returns the length of the audited ones that had changed, in bytes. `on_read` gets the
    /// length of each read with and without its holes, and may delay it.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn run<F: Future<Output = ()>>(
        &self,
        worker: &BackupWorker,
        on_read: &(impl Fn(u64, u64) -> F + Sync),
    ) -> Result<u64, CopyError> {
        let untracked = self.copy(&self.audited, worker, on_read).await?;
        self.copy(&self.expected, worker, on_read).await?;
        Ok(untracked)
    }

    /// Returns the length of the chunks that differ from the base, in bytes.
    async fn copy<F: Future<Output = ()>>(
        &self,
        chunks: &VolumeChunkSet,
        worker: &BackupWorker,
        on_read: &(impl Fn(u64, u64) -> F + Sync),
    ) -> Result<u64, CopyError> {
        let size = self.size;
        let runs = chunks.runs(READ_BYTES_MAX).take_while(move |run| run.start < size);
        let copies = stream::iter(runs).map(|run| self.copy_run(run.start..run.end.min(size), worker, on_read));
        copies.buffer_unordered(READS_MAX).try_fold(0, |sum, changed| std::future::ready(Ok(sum + changed))).await
    }

    async fn copy_run<F: Future<Output = ()>>(
        &self,
        range: Range<u64>,
        worker: &BackupWorker,
        on_read: &(impl Fn(u64, u64) -> F + Sync),
    ) -> Result<u64, CopyError> {
        let data = self.view.read(range.clone()).await.map_err(|error| CopyError::Volume(self.name.clone(), error))?;
        on_read(range.end - range.start, ReadSegment::data_bytes(&data)).await;
        Ok(worker.write(&self.name, range, data).await?)
    }
}
