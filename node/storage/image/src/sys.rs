//! The unsafe part: the hook between fork and exec.
#![expect(unsafe_code, reason = "only a hook can pass a descriptor to a single child")]

use std::os::fd::OwnedFd;

use rustix::io::{FdFlags, fcntl_setfd};
use tokio::process::Command;

/// Lets the process of `command` inherit `descriptors`, under their numbers. They are closed with `command`.
///
/// Close-on-exec is cleared after the fork. Clearing it here would pass them to every child that another thread starts
/// meanwhile, such as the `qemu-img` of another user's import.
pub(crate) fn inherit(command: &mut Command, descriptors: Vec<OwnedFd>) {
    let hook = move || {
        for descriptor in &descriptors {
            fcntl_setfd(descriptor, FdFlags::empty())?;
        }
        Ok(())
    };
    // SAFETY: the hook makes system calls only; what it captures was allocated before the fork and is not freed in it.
    unsafe { command.pre_exec(hook) };
}
