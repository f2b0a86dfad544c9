//! Dirty tracking on other architectures: always refused.

use std::os::fd::{BorrowedFd, OwnedFd};

use nix::{errno::Errno, unistd::Pid};

/// The reason why the writes of a new process cannot be tracked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirtyTrackingUnavailable {
    /// The process could not be traced at all.
    #[error("tracing a new QEMU is forbidden ({0})")]
    Trace(Errno),
    /// Only x86-64 is implemented.
    #[error("dirty tracking is implemented for x86-64 only")]
    Architecture,
    /// The launch did not ask for it.
    #[error("dirty tracking was not requested")]
    NotRequested,
}

impl DirtyTrackingUnavailable {
    pub(crate) fn left_it_running(&self) -> bool {
        true
    }
}

pub(crate) fn trace_me() -> Result<(), Errno> {
    Err(Errno::ENOSYS)
}

pub(crate) fn take_userfaultfd(
    _: Pid,
    _: BorrowedFd<'_>,
    _: Option<rustix::process::Signal>,
) -> Result<OwnedFd, DirtyTrackingUnavailable> {
    Err(DirtyTrackingUnavailable::Architecture)
}
