//! One QEMU process, from its start to its exit.
//!
//! A task of the spawner's tracker watches its pidfd, reaps it and publishes its exit status; a second task keeps the
//! end of its standard error. Dropping the [`ChildProcess`] kills the process; it is reaped either way.

use std::{
    collections::VecDeque,
    fmt,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    os::unix::net::UnixStream,
    process::ChildStderr,
    sync::Arc,
    time::Duration,
};

use rustix::{
    io::retry_on_intr,
    process::{Signal, WaitId, WaitIdOptions, WaitIdStatus, pidfd_send_signal, waitid},
};
use tokio::{
    io::{AsyncReadExt, unix::AsyncFd},
    sync::watch,
};
use tokio_util::task::TaskTracker;

use crate::{DirtyTrackingUnavailable, sys};

/// Length of the end of QEMU's standard error that is kept, in bytes: it usually gives the reason of an exit.
pub const STDERR_TAIL_BYTES: usize = 4096;

/// Time to wait for the end of standard error after QEMU has exited. It ends at once, unless another process holds it
/// open.
const STDERR_GRACE: Duration = Duration::from_secs(1);

/// The status with which a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QemuExitStatus {
    /// It returned this code.
    Code(i32),
    /// It was killed by this signal.
    Signal(i32),
    /// Another process reaped it, so the status is lost.
    Unknown,
}

impl fmt::Display for QemuExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::Unknown => f.write_str("an unknown status"),
        }
    }
}

/// The exit status and last output of a QEMU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QemuProcessExit {
    /// The status with which it ended.
    pub status: QemuExitStatus,
    /// The last of its standard error, at most [`STDERR_TAIL_BYTES`].
    pub stderr_tail: String,
}

impl fmt::Display for QemuProcessExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.status)?;
        match self.stderr_tail.trim() {
            "" => Ok(()),
            tail => write!(f, ": {tail}"),
        }
    }
}

/// Handles that dirty tracking needs.
#[derive(Debug)]
pub struct DirtyTrackingHandles {
    pub pid: i32,
    /// A pidfd of the process.
    pub pidfd: OwnedFd,
    /// An unused userfaultfd that was opened inside the process.
    pub uffd: OwnedFd,
}

/// A child process that is not reaped yet. Dropping it kills and reaps it.
#[derive(Debug)]
pub(crate) struct UnreapedProcess {
    pub(crate) pid: i32,
    pidfd: Arc<OwnedFd>,
    reaped: bool,
}

impl UnreapedProcess {
    /// Takes charge of a child that nobody else waits for.
    pub(crate) fn new(pid: i32, pidfd: OwnedFd) -> Self {
        Self { pid, pidfd: Arc::new(pidfd), reaped: false }
    }

    pub(crate) fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    /// Reaps it, waiting for its end unless `options` say otherwise. `None`: it still runs.
    fn reap(&mut self, options: WaitIdOptions) -> Option<QemuExitStatus> {
        let status = match retry_on_intr(|| waitid(WaitId::PidFd(self.pidfd()), WaitIdOptions::EXITED | options)) {
            Ok(Some(status)) => describe(&status),
            Ok(None) => return None,
            Err(_) => QemuExitStatus::Unknown,
        };
        self.reaped = true;
        Some(status)
    }
}

impl Drop for UnreapedProcess {
    fn drop(&mut self) {
        if !self.reaped {
            kill(self.pidfd.as_fd());
            self.reap(WaitIdOptions::empty());
        }
    }
}

fn describe(status: &WaitIdStatus) -> QemuExitStatus {
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => QemuExitStatus::Code(code),
        (None, Some(signal)) => QemuExitStatus::Signal(signal),
        (None, None) => QemuExitStatus::Unknown,
    }
}

fn kill(pidfd: BorrowedFd<'_>) {
    // The only possible refusal: it has exited.
    let _ = pidfd_send_signal(pidfd, Signal::KILL);
}

/// The new process, as the spawner's thread hands it over.
#[derive(Debug)]
pub(crate) struct SpawnedQemuProcess {
    pub(crate) name: String,
    pub(crate) process: UnreapedProcess,
    pub(crate) stderr: ChildStderr,
    /// `None` for a helper process rather than a QEMU.
    pub(crate) sockets: Option<QemuControlSockets>,
    pub(crate) uffd: Result<OwnedFd, DirtyTrackingUnavailable>,
}

/// Our ends of its two monitors and of its serial port.
#[derive(Debug)]
pub(crate) struct QemuControlSockets {
    pub(crate) qmp: UnixStream,
    pub(crate) save_qmp: UnixStream,
    pub(crate) serial: UnixStream,
}

/// A running QEMU, or its TPM. Dropping it kills the process.
#[derive(Debug)]
pub struct ChildProcess {
    name: String,
    pid: i32,
    pidfd: Arc<OwnedFd>,
    exit: watch::Receiver<Option<QemuProcessExit>>,
    pub(crate) sockets: Option<QemuControlSockets>,
    tracking: Option<Result<DirtyTrackingHandles, DirtyTrackingUnavailable>>,
}

impl ChildProcess {
    /// Begins to watch a new process; its tasks belong to `tasks` and end with it.
    pub(crate) fn watch(spawned: SpawnedQemuProcess, tasks: &TaskTracker) -> std::io::Result<Self> {
        let SpawnedQemuProcess { name, process, stderr, sockets, uffd } = spawned;
        let pid = process.pid;
        let pidfd = Arc::clone(&process.pidfd);
        let stderr = tokio::process::ChildStderr::from_std(stderr)?;
        let watched = sys::watch(pidfd.as_fd().try_clone_to_owned()?)?;
        let tracked = pidfd.as_fd().try_clone_to_owned()?;
        let tracking = uffd.map(|uffd| DirtyTrackingHandles { pid, pidfd: tracked, uffd });
        let (publish, exit) = watch::channel(None);

        let stderr_task = tasks.spawn(tail(name.clone(), stderr));
        tasks.spawn(async move {
            let mut process = process;
            let status = wait_and_reap(&mut process, &watched).await;
            let stderr_tail = match tokio::time::timeout(STDERR_GRACE, stderr_task).await {
                Ok(Ok(tail)) => tail,
                Ok(Err(_)) | Err(_) => String::new(),
            };
            publish.send_replace(Some(QemuProcessExit { status, stderr_tail }));
        });
        Ok(Self { name, pid, pidfd, exit, sockets, tracking: Some(tracking) })
    }

    /// The name of the VM to which the process belongs.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The process ID.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// A pidfd, which keeps referring to this process even if its ID is reused.
    #[must_use]
    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    /// Kills it; [`exited`](Self::exited) then returns.
    pub fn kill(&self) {
        kill(self.pidfd.as_fd());
    }

    /// Waits until it has exited and is reaped. May be called any number of times, also after the exit.
    pub async fn exited(&self) -> QemuProcessExit {
        let mut exit = self.exit.clone();
        let seen = exit.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
        seen.unwrap_or(QemuProcessExit { status: QemuExitStatus::Unknown, stderr_tail: String::new() })
    }

    /// The exit status and the tail of stderr; `None` while it runs.
    #[must_use]
    pub fn exit(&self) -> Option<QemuProcessExit> {
        self.exit.borrow().clone()
    }

    /// Gives away the handles for dirty tracking, once.
    ///
    /// # Errors
    /// The reason why there are none; [`DirtyTrackingUnavailable::NotRequested`] also on a second call.
    pub fn take_tracking(&mut self) -> Result<DirtyTrackingHandles, DirtyTrackingUnavailable> {
        self.tracking.take().unwrap_or(Err(DirtyTrackingUnavailable::NotRequested))
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        if self.exit.borrow().is_none() {
            kill(self.pidfd.as_fd());
        }
    }
}

/// Waits until the process has exited, and reaps it.
async fn wait_and_reap(process: &mut UnreapedProcess, pidfd: &AsyncFd<OwnedFd>) -> QemuExitStatus {
    loop {
        // Readable means that the process has exited. An error means that the runtime is ending.
        let Ok(mut guard) = pidfd.readable().await else { return QemuExitStatus::Unknown };
        match process.reap(WaitIdOptions::NOHANG) {
            Some(status) => return status,
            None => guard.clear_ready(),
        }
    }
}

/// Reads standard error to its end and returns the last of it.
async fn tail(name: String, mut stderr: tokio::process::ChildStderr) -> String {
    let mut kept = VecDeque::with_capacity(2 * STDERR_TAIL_BYTES);
    let mut buffer = [0; 1024];
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        tracing::debug!(vm = name, "QEMU stderr: {}", String::from_utf8_lossy(&buffer[..count]).trim_end());
        kept.extend(&buffer[..count]);
        kept.drain(..kept.len().saturating_sub(STDERR_TAIL_BYTES));
    }
    String::from_utf8_lossy(kept.make_contiguous()).into_owned()
}
