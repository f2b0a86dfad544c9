//! The errors of requests to this node's VMs.

use std::time::Duration;

use pollux_replication::{ReplicatedGuestError, ReplicationError};
use pollux_wire::rpc_error_codes::BoxError;
use tokio::task::JoinError;

/// A request to a VM on this node failed. The caller names the VM.
#[derive(Debug, thiserror::Error)]
pub enum VmRequestError {
    #[error("it is no longer running on this node")]
    Gone,
    #[error("it is not running on this node")]
    NotRunning,
    #[error("it is not running on this node; try again in a moment")]
    NotReady,
    #[error("it no longer has a process on this node")]
    NoProcess,
    #[error("no secondary has a complete copy now")]
    NoSecondary,
    #[error("the connection to it was lost")]
    ConnectionLost,
    #[error("timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("its secondary could not apply the change: {0}")]
    Secondary(#[source] Box<VmRequestError>),
    #[error("it is waiting for its disks: {0}")]
    DisksStalled(String),
    #[error("another snapshot of it is being taken; try again in a moment")]
    SnapshotInProgress,
    #[error("the daemon is stopping")]
    ShuttingDown,
    #[error("cannot read the cluster state: {0}")]
    Log(#[source] BoxError),
    #[error(transparent)]
    Guest(#[from] ReplicatedGuestError),
    #[error(transparent)]
    Replication(#[from] ReplicationError),
    #[error(transparent)]
    Task(#[from] JoinError),
}
