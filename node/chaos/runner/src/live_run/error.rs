//! Reasons to delay a fault or to end a run on real hosts.

use pollux_api::{ApiError, Problem};

use crate::{output::formatting::format_ms, scenario::victims::FaultTargetError};

/// The reason why a fault cannot begin now.
#[derive(Debug, thiserror::Error)]
pub(super) enum FaultBlocker {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Target(#[from] FaultTargetError),
    #[error("{node} is {fault}")]
    FaultActive { node: String, fault: String },
    #[error("VM {0} does not respond")]
    VmUnresponsive(String),
    #[error("{}", .0.what)]
    Problem(Box<Problem>),
}

/// The reason to end the run.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChaosRunStopReason {
    #[error("interrupted")]
    Interrupted,
    #[error("the permission for faults was withdrawn, or has expired")]
    NotPermitted,
    #[error("no node reports the cluster state: {0}")]
    Unreachable(#[source] ApiError),
    #[error("the cluster was not ready for a fault: {0}")]
    NotReady(#[source] FaultBlocker),
    #[error("the cluster did not recover: {finding}")]
    NotRecovered { finding: String },
    #[error("{0} has not come back {1} s after its fault")]
    NodeTimeout(String, u64),
    #[error("{0} went down without an injected fault")]
    NodeDown(String),
    #[error("VM {vm} did not respond for {}", format_ms(*.ms))]
    VmTimeout { vm: String, ms: u64 },
    #[error("{0}, after {1} s")]
    BootTimeout(#[source] std::io::Error, u64),
}
