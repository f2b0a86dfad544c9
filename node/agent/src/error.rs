//! The errors of requests to this node's VMs.

use std::time::Duration;

use pollux_replication::{GuestError, ReplicationError};
use pollux_wire::fault::BoxError;
use tokio::task::JoinError;

/// A request to a VM on this node failed. The caller names the VM.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum VmError {
    #[error("it does not run here any more")]
    Gone,
    #[error("it does not run here now")]
    NotRunning,
    #[error("it does not run here now; try again in a moment")]
    NotReady,
    #[error("it has no process here any more")]
    NoProcess,
    #[error("no secondary has a complete copy now")]
    NoSecondary,
    #[error("the connection to it is gone")]
    ConnectionLost,
    #[error("that takes more than {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("its second node could not follow: {0}")]
    Secondary(#[source] Box<VmError>),
    #[error("it waits for its disks: {0}")]
    DisksStalled(String),
    #[error("another snapshot of it is being taken; try again in a moment")]
    SnapshotInProgress,
    #[error("the daemon is stopping")]
    ShuttingDown,
    #[error("cannot read the log: {0}")]
    Log(#[source] BoxError),
    #[error(transparent)]
    Guest(#[from] GuestError),
    #[error(transparent)]
    Replication(#[from] ReplicationError),
    #[error(transparent)]
    Task(#[from] JoinError),
}
