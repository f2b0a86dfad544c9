//! Reasons to delay a fault or to end a run on real hosts.

use pollux_api::{ApiError, Problem};

use crate::{figures::span, victims::AimError};

/// The reason why a fault cannot begin now.
#[derive(Debug, thiserror::Error)]
pub(super) enum Blocker {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Aim(#[from] AimError),
    #[error("{node} is {fault}")]
    FaultActive { node: String, fault: String },
    #[error("VM {0} does not answer")]
    VmSilent(String),
    #[error("{}", .0.what)]
    Problem(Box<Problem>),
}

/// The reason to end the run.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error("somebody wanted an end")]
    Interrupted,
    #[error("the permission for faults was withdrawn, or has expired")]
    NotPermitted,
    #[error("no node tells the state of the cluster: {0}")]
    Unreachable(#[source] ApiError),
    #[error("the cluster was not ready for a fault: {0}")]
    NotReady(#[source] Blocker),
    #[error("the cluster did not become well again: {finding}")]
    NotRecovered { finding: String },
    #[error("{0} has not come back {1} s after its fault")]
    NodeTimeout(String, u64),
    #[error("{0} fell silent, which had no fault")]
    NodeDown(String),
    #[error("VM {vm} did not answer for {}", span(*.ms))]
    VmTimeout { vm: String, ms: u64 },
    #[error("{0}, after {1} s")]
    BootTimeout(#[source] std::io::Error, u64),
}
