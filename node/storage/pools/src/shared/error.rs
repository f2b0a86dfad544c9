//! The errors of shared pools.

use std::time::Duration;

use pollux_nfs::NfsError;
use pollux_rbd::RbdError;

/// The reason why this host cannot use a shared pool, or a replica in it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SharedPoolError {
    #[error("no reachable host has the key of the Ceph user")]
    NoKey,
    #[error("the storage has not responded for {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("this node is not its gateway")]
    NotGateway,
    #[error("the storage does not shut a host out when another takes over")]
    FenceFailed,
    #[error("its metadata is missing, so another program has replaced it; put the original back, or import it anew")]
    NoActivityLog,
    #[error("{}", pollux_wire::rpc_error_codes::error_chain(.0))]
    Io(pollux_disk::DiskError),
    #[error(transparent)]
    Rbd(#[from] RbdError),
    #[error(transparent)]
    Nfs(#[from] NfsError),
}

impl SharedPoolError {
    /// True if no connection was made, so that nothing was changed.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Rbd(RbdError::Unreachable) | Self::Nfs(NfsError::Unreachable(_)))
    }

    /// True if there is no such image.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Rbd(RbdError::NoSuchImage) | Self::Nfs(NfsError::NoSuchFile(_)))
    }

    /// True if no host can use the image until somebody has repaired it.
    pub(super) fn is_damaged(&self) -> bool {
        matches!(
            self,
            Self::NoActivityLog
                | Self::Rbd(RbdError::Damaged(_) | RbdError::UnsafeFeature(_) | RbdError::UnsafeSetting { .. })
                | Self::Nfs(NfsError::Damaged(_) | NfsError::ForeignChange { .. })
        )
    }

    pub(super) fn is_pool_full(&self) -> bool {
        matches!(self, Self::Rbd(error) if error.is_pool_full())
            || matches!(self, Self::Nfs(error) if error.is_pool_full())
    }
}
