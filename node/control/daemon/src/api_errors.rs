//! The errors that users see for refusals of the log, and for proposals without an outcome.

use pollux_api::{ApiError, ErrorCode};
use pollux_pools::VolumeHoldError;
use pollux_raft::ProposeError;
use pollux_state::{ClusterState, Refusal};

use crate::visibility;

/// The error for work that the daemon's exit has ended.
pub(crate) fn stopping_error() -> ApiError {
    ApiError::new(ErrorCode::DaemonNotReady, "the daemon is stopping").hint("try again once it has restarted")
}

/// Converts the state machine's refusal of an entry to an API error, with a code and the object that it concerns.
pub(crate) fn refusal_error(refusal: &Refusal) -> ApiError {
    let error = |code| ApiError::new(code, refusal.to_string());
    match refusal {
        // These four carry only the id of an object that was deleted after its name was resolved.
        Refusal::NoSuchNode(_) => error(ErrorCode::NodeNotFound),
        Refusal::NoSuchVm(_) => error(ErrorCode::VmNotFound),
        Refusal::NoSuchPool(_) => error(ErrorCode::PoolNotFound),
        Refusal::NoSuchVolume(_) => error(ErrorCode::VolumeNotFound),
        Refusal::NoSuchOperation(_) => error(ErrorCode::OperationNotFound),
        Refusal::NoSuchUser(_) => error(ErrorCode::UserNotFound),
        Refusal::Forbidden(_) => error(ErrorCode::PermissionDenied),
        Refusal::NoSuchChannel(_) => error(ErrorCode::ChannelNotFound).hint("see `pollux notify list`"),
        Refusal::NoSuchImage(_) => error(ErrorCode::ImageNotFound).hint("see `pollux image list`"),
        Refusal::NoSuchRepository => error(ErrorCode::RepositoryNotFound),
        Refusal::NoSuchBackupJob => error(ErrorCode::BackupJobNotFound),
        Refusal::NoSuchBackupTask(_) => error(ErrorCode::OperationNotFound),
        Refusal::NoSuchReplica { volume, .. } => error(ErrorCode::ReplicaNotFound).volume(volume),
        Refusal::Invalid { .. } => error(ErrorCode::InvalidArgument),
        Refusal::BootstrapState(_) | Refusal::WrongBackupState(_) => error(ErrorCode::FailedPrecondition),
        Refusal::NameTaken(_) => error(ErrorCode::AlreadyExists),
        Refusal::JoinToken(_) => error(ErrorCode::JoinTokenRejected),
        Refusal::StaleGeneration { vm, .. } | Refusal::StaleIncarnation { vm, .. } | Refusal::VmModified(vm) => {
            error(ErrorCode::ConcurrentModification).vm(vm)
        }
        Refusal::IncarnationChanged { node, .. } => error(ErrorCode::ConcurrentModification).node(node),
        Refusal::StaleVolumeGeneration { volume, .. } | Refusal::StaleSetVersion { volume, .. } => {
            error(ErrorCode::ConcurrentModification).volume(volume)
        }
        Refusal::NotPermitted { vm, .. } | Refusal::WrongPhase { vm, .. } => error(ErrorCode::InvalidVmState).vm(vm),
        Refusal::QuotaExceeded(_) => {
            error(ErrorCode::QuotaExceeded).hint("see `pollux quota list`; an admin can raise it")
        }
        Refusal::MemoryBudgetExceeded { node, vm, .. } => error(ErrorCode::LimitExceeded).node(node).vm(vm),
        Refusal::InsufficientMemory { node, vm, .. } => error(ErrorCode::InsufficientMemory).node(node).vm(vm).hint(
            "nothing was changed; choose another node (for a start, add --any-node), stop another VM there, or allow \
             overcommit: `pollux cluster set --memory-overcommit RATIO`",
        ),
        Refusal::LimitReached { .. } => error(ErrorCode::LimitExceeded),
        Refusal::OperationEnded(_) => error(ErrorCode::OperationFinished),
        Refusal::NodeRemoved(node) => error(ErrorCode::InvalidNodeState).node(node),
        Refusal::NodeInUse { node, .. } => error(ErrorCode::NodeInUse).node(node),
        Refusal::PoolInUse { pool, .. } => error(ErrorCode::PoolInUse).pool(pool),
        Refusal::NotTheWriter { volume, .. } | Refusal::WrongVolumeState { volume, .. } => {
            error(ErrorCode::InvalidVolumeState).volume(volume)
        }
        Refusal::DaemonTooOld { node, .. } => error(ErrorCode::UpgradeRequired).node(node),
        Refusal::LevelTooLow { .. } => error(ErrorCode::UpgradeRequired),
        Refusal::Fault(_) => error(ErrorCode::FaultRejected),
    }
}

pub(crate) fn hold_error(error: VolumeHoldError) -> ApiError {
    ApiError::new(ErrorCode::InvalidVolumeState, error.to_string())
}

/// Replaces the IDs in an error's text with names.
pub(crate) fn resolve_ids(state: &ClusterState, error: ApiError) -> ApiError {
    ApiError {
        message: visibility::resolve_ids(state, &error.message),
        todo: visibility::resolve_ids(state, &error.todo),
        ..error
    }
}

/// The API error for a proposal without an outcome. It tells the user whether the change may have been made.
pub(crate) fn propose_error(error: &ProposeError) -> ApiError {
    if let ProposeError::Refused { why, .. } = error {
        // The leader rejected it before it reached the log.
        ApiError::new(ErrorCode::FailedPrecondition, why)
    } else if matches!(error, ProposeError::Behind { .. }) {
        behind_error()
    } else if error.is_unknown() {
        // The entry may still be committed, so this must not be reported as a failure (safety rule 2).
        ApiError::unknown(format!("it is unknown whether the change was made: {error}"))
            .hint("check the state before you try again: `pollux vm show`, `pollux volume show`, `pollux op list`")
    } else {
        ApiError::new(ErrorCode::NoQuorum, format!("the change was not made: {error}"))
            .hint("see `pollux cluster status` for the cause")
    }
}

/// The error of a node that has not applied a committed change in time.
pub(crate) fn behind_error() -> ApiError {
    ApiError::unknown("the change was committed, but this node is too far behind the cluster's log to continue")
        .hint("check the state on another node before you try again; `pollux cluster status` may name the cause")
}
