//! Makes system calls inside a process that has not run yet.
//!
//! Dirty tracking needs a userfaultfd that belongs to QEMU's address space, and only QEMU itself can open it. QEMU is
//! not modified, so the spawner makes the call in its place. The child asks to be traced and stops right after exec,
//! before its first instruction. The spawner makes it execute `userfaultfd` there, takes the descriptor, restores the
//! registers and lets it run. Tracing belongs to a thread, so all of this happens on the spawner's.
//!
//! In the same way the spawner sets the child's parent-death signal once more: AppArmor and SELinux clear it when an
//! exec changes the profile. From the end of the exec until then, the tracing binds the child to this thread: if the
//! tracer dies, the child ends by the very signal that stopped it, and later by a ptrace option.

use std::os::fd::{BorrowedFd, OwnedFd};

use nix::{
    errno::Errno,
    sys::{ptrace, signal::Signal},
    unistd::Pid,
};
use rustix::process::{PidfdGetfdFlags, WaitId, WaitIdOptions, waitid};

/// `userfaultfd` on x86-64.
const SYS_USERFAULTFD: u64 = 323;
/// `prctl` on x86-64, and its operation that sets the parent-death signal.
const SYS_PRCTL: u64 = 157;
const PR_SET_PDEATHSIG: u64 = 1;
/// `close` on x86-64.
const SYS_CLOSE: u64 = 3;
/// `O_CLOEXEC | O_NONBLOCK | UFFD_USER_MODE_ONLY`: the last needs no privilege. In asynchronous mode the tracking still
/// sees writes that the kernel makes on QEMU's behalf.
const UFFD_FLAGS: u64 = 0o2_000_000 | 0o4000 | 1;
/// The instruction `syscall`, as the low bytes of a little-endian word.
const SYSCALL_INSTRUCTION: i64 = 0x050f;

/// The reason why the writes of a new process cannot be tracked, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirtyTrackingUnavailable {
    /// The process could not be traced at all.
    #[error(
        "tracing a new QEMU is forbidden ({0}): allow it in kernel.yama.ptrace_scope (at most 2, and 2 needs CAP_SYS_PTRACE) or in the security module's profile of the daemon"
    )]
    Trace(Errno),
    /// It refused the system call.
    #[error(
        "QEMU may not open a userfaultfd ({0}): the kernel needs CONFIG_USERFAULTFD, and a container's seccomp profile must allow the call"
    )]
    Userfaultfd(Errno),
    /// Its descriptor could not be taken.
    #[error(
        "a new QEMU's userfaultfd cannot be taken with pidfd_getfd ({0}): the daemon needs CAP_SYS_PTRACE, and the security module must allow it"
    )]
    GetFd(rustix::io::Errno),
    /// It could outlive the daemon.
    #[error("cannot set a new QEMU's parent-death signal ({0}): a container's seccomp profile must allow prctl")]
    DeathSignal(Errno),
    /// The process did not stop as expected.
    #[error("a new QEMU did not stop where expected: {0}")]
    Unexpected(String),
    /// Only x86-64 is implemented.
    #[error("dirty tracking is implemented for x86-64 only")]
    Architecture,
    /// The launch did not ask for it.
    #[error("dirty tracking was not requested")]
    NotRequested,
}

impl DirtyTrackingUnavailable {
    /// The process is unharmed and runs, only without tracking.
    pub(crate) fn left_it_running(&self) -> bool {
        match self {
            Self::Userfaultfd(_) | Self::GetFd(_) | Self::Architecture | Self::NotRequested => true,
            Self::Trace(_) | Self::DeathSignal(_) | Self::Unexpected(_) => false,
        }
    }
}

/// Asks to be traced by the parent's thread; runs in the new process.
pub(crate) fn trace_me() -> Result<(), Errno> {
    ptrace::traceme()
}

/// Sets the parent-death signal of a child that stopped at exec, takes a userfaultfd out of it, and lets it run.
///
/// After an error the child may still be stopped. The caller must kill it unless
/// [`DirtyTrackingUnavailable::left_it_running`].
pub(crate) fn take_userfaultfd(
    pid: Pid,
    pidfd: BorrowedFd<'_>,
    death_signal: Option<rustix::process::Signal>,
) -> Result<OwnedFd, DirtyTrackingUnavailable> {
    wait_for_trap(pidfd)?;
    let traced = |errno| DirtyTrackingUnavailable::Trace(errno);
    ptrace::setoptions(pid, ptrace::Options::PTRACE_O_EXITKILL).map_err(traced)?;

    // Put a `syscall` over the next instruction. Each injected call then sets the registers and steps over it.
    let registers = ptrace::getregs(pid).map_err(traced)?;
    let address = registers.rip as ptrace::AddressType;
    let original_code = ptrace::read(pid, address).map_err(traced)?;
    ptrace::write(pid, address, (original_code & !0xffff) | SYSCALL_INSTRUCTION).map_err(traced)?;

    let call = |number: u64, first: u64, second: u64| {
        let mut injected = registers;
        // Mark it as outside a system call: otherwise the kernel might restart the exec that has just ended.
        injected.orig_rax = u64::MAX;
        injected.rax = number;
        injected.rdi = first;
        injected.rsi = second;
        ptrace::setregs(pid, injected).map_err(traced)?;
        ptrace::step(pid, None).map_err(traced)?;
        wait_for_trap(pidfd)?;
        // A negative result is an error number.
        Ok(ptrace::getregs(pid).map_err(traced)?.rax.cast_signed())
    };

    // Zero stands for no signal.
    let death_signal = death_signal.map_or(0, |signal| signal.as_raw().cast_unsigned());
    match call(SYS_PRCTL, PR_SET_PDEATHSIG, death_signal.into())? {
        0 => {}
        error => return Err(DirtyTrackingUnavailable::DeathSignal(errno(error))),
    }
    let taken = match call(SYS_USERFAULTFD, UFFD_FLAGS, 0)? {
        descriptor @ 0.. => {
            let number =
                i32::try_from(descriptor).map_err(|_| DirtyTrackingUnavailable::Userfaultfd(Errno::EOVERFLOW))?;
            let taken = rustix::process::pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty());
            // The daemon has its own copy, and QEMU has no use for this one.
            call(SYS_CLOSE, descriptor.cast_unsigned(), 0)?;
            taken.map_err(DirtyTrackingUnavailable::GetFd)
        }
        error => Err(DirtyTrackingUnavailable::Userfaultfd(errno(error))),
    };

    // Restore the child even without a userfaultfd: it may run untracked.
    ptrace::write(pid, address, original_code).map_err(traced)?;
    ptrace::setregs(pid, registers).map_err(traced)?;
    ptrace::detach(pid, None).map_err(traced)?;
    taken
}

/// The error number in the result of a system call that failed.
fn errno(result: i64) -> Errno {
    Errno::from_raw(i32::try_from(-result).unwrap_or(i32::MAX))
}

/// Waits until the child stops with the trap that ends an exec or a single step. Does not reap a child that died
/// instead: its owner does.
fn wait_for_trap(child: BorrowedFd<'_>) -> Result<(), DirtyTrackingUnavailable> {
    let failed = |errno| DirtyTrackingUnavailable::Unexpected(format!("waiting failed with {errno}"));
    let wait = |options| rustix::io::retry_on_intr(|| waitid(WaitId::PidFd(child), options)).map_err(failed);
    // The first wait only looks, so it reaps nothing. The second consumes a stop, but not an exit.
    wait(WaitIdOptions::EXITED | WaitIdOptions::STOPPED | WaitIdOptions::NOWAIT)?;
    let trap = Some(Signal::SIGTRAP as i32);
    match wait(WaitIdOptions::STOPPED | WaitIdOptions::NOHANG)? {
        Some(status) if status.trapping_signal() == trap || status.stopping_signal() == trap => Ok(()),
        Some(status) => Err(DirtyTrackingUnavailable::Unexpected(format!("it stopped otherwise: {status:?}"))),
        None => Err(DirtyTrackingUnavailable::Unexpected("it exited".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::{iter, process::Command, thread};

    use nix::sys::wait::{WaitStatus, waitpid};

    use super::*;

    /// The parent may die before it has done anything about its stopped child.
    #[test]
    #[expect(clippy::zombie_processes, reason = "it is waited for by its number")]
    fn a_child_whose_tracer_dies_first_never_runs() {
        let child = thread::spawn(|| {
            let mut command = Command::new("sleep");
            command.arg("1000");
            crate::sys::before_exec(&mut command, Vec::new(), || Ok(trace_me()?));
            let child = command.spawn().unwrap();
            // `spawn` returns during the exec, and only a child that is still traced at its end stops.
            let pid = rustix::process::Pid::from_child(&child);
            waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::NOWAIT).unwrap();
            child
        })
        .join()
        .unwrap();

        let pid = Pid::from_raw(child.id().try_into().unwrap());
        // A thread that was waited for may not be gone for the kernel yet. Then its child is seen to stop first.
        let end =
            iter::repeat_with(|| waitpid(pid, None).unwrap()).find(|status| !matches!(status, WaitStatus::Stopped(..)));
        assert!(matches!(end, Some(WaitStatus::Signaled(_, Signal::SIGTRAP, _))), "{end:?}");
    }
}
