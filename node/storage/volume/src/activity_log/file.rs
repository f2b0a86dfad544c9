//! Reads and writes the activity log, a sidecar of the replica.

use std::sync::Arc;

use pollux_disk::SidecarKind;
use pollux_mirror::ReplicaDirtyBitmaps;
use pollux_wire::id::Generation;

use super::{
    frames::{self, ActivityLogCorruption, FILE_BYTES_MAX, ReplayedActivityLog},
    ledger::ActivityLogJob,
};
use crate::replica_storage::{ReplicaSidecars, SidecarError};

/// The reason why a log cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActivityLogError {
    #[error("it has no log")]
    Missing,
    #[error(transparent)]
    Damaged(#[from] ActivityLogCorruption),
    #[error("reading its log failed")]
    Io(#[from] SidecarError),
}

/// The activity log of a replica that has never held anything.
#[must_use]
pub fn empty_activity_log() -> Vec<u8> {
    frames::new_file(Generation(0), &ReplicaDirtyBitmaps::default()).expect("an empty dirty map fits").bytes
}

/// Reads the log, and overwrites everything after its end with zeros. Also returns its length.
pub(crate) async fn open(sidecars: &dyn ReplicaSidecars) -> Result<(ReplayedActivityLog, usize), ActivityLogError> {
    let bytes = sidecars.read(SidecarKind::ActivityLog, FILE_BYTES_MAX).await?.ok_or(ActivityLogError::Missing)?;
    let length = bytes.len();
    // It may have many megabytes.
    let replaying = tokio::task::spawn_blocking(move || frames::replay(&bytes));
    let replayed = replaying.await.map_err(|error| SidecarError::Interrupted(error.into()))??;
    if replayed.torn {
        // A complete record may have survived behind a missing one. It must not come to life when new records fill the
        // gap.
        sidecars.write_log(replayed.end, vec![0; length - replayed.end].into(), true).await?;
    }
    Ok((replayed, length))
}

/// Carries out a job.
pub(crate) async fn run_job(sidecars: Arc<dyn ReplicaSidecars>, job: ActivityLogJob) -> Result<(), SidecarError> {
    match job {
        ActivityLogJob::Append { at, bytes, sync } => sidecars.write_log(at, bytes.into(), sync).await,
        ActivityLogJob::Rewrite { bytes } => sidecars.replace(SidecarKind::ActivityLog, bytes.into()).await,
    }
}
