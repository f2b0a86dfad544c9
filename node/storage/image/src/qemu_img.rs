//! Runs `qemu-img` in a sandbox.
//!
//! A chain of programs that every Debian has. Each replaces itself with the next, so that it is one process from first
//! to last:
//!
//! ```text
//!   prlimit   processor time, memory, no files written, no core
//!   choom     the first victim of the OOM killer
//!   unshare   no network, no shared memory of others
//!   setpriv   a user that owns nothing, no groups, no capabilities, no new privileges
//!   qemu-img  reads and writes NBD connections, which it gets as descriptors
//! ```
//!
//! A daemon that is not root cannot change the user or the network: then only the limits apply.
//!
//! It is killed when it takes too long, or when its caller is gone.

use std::{
    os::fd::OwnedFd,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    process::Command,
};

use crate::sys;

/// Length of its error output that is kept, in bytes; the rest is read and dropped.
const STDERR_MAX: usize = 4 * 1024;
/// Maximum length of its description of an image, in bytes.
const STDOUT_MAX: usize = 256 * 1024;
/// Maximum number of open descriptors. Each extent of a VMDK needs three.
const DESCRIPTORS: u32 = 1024;

/// The user that it runs as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QemuImgSandboxUser {
    pub uid: u32,
    pub gid: u32,
}

/// Resource limits for `qemu-img`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QemuImgLimits {
    /// CPU time, in seconds.
    pub cpu_s: u64,
    /// Address space, in bytes.
    pub memory_bytes: u64,
    /// Wall-clock time, in milliseconds.
    pub time_ms: u64,
}

impl Default for QemuImgLimits {
    /// For a disk of some terabytes.
    fn default() -> Self {
        Self { cpu_s: 6 * 3600, memory_bytes: 2 << 30, time_ms: 24 * 3_600_000 }
    }
}

impl QemuImgLimits {
    /// For inspecting an image's headers.
    const INSPECT: Self = Self { cpu_s: 8, memory_bytes: 2 << 30, time_ms: 8_000 };
}

/// `qemu-img` in its sandbox: a user that owns nothing, no network, and limits on time and memory.
#[derive(Debug, Clone)]
pub struct QemuImg {
    /// The path of `qemu-img`.
    pub program: PathBuf,
    /// The user that it runs as; `None`: the daemon's own, and with the daemon's network.
    pub identity: Option<QemuImgSandboxUser>,
    /// Its resource limits for a conversion.
    pub limits: QemuImgLimits,
}

/// `qemu-img` did not do its work.
#[derive(Debug, thiserror::Error)]
pub enum QemuImgError {
    /// It, or a program of the sandbox, could not be started.
    #[error("{} cannot be started; install qemu-utils and util-linux on this node", .program.display())]
    Start { program: PathBuf, source: std::io::Error },
    /// It took too long.
    #[error("qemu-img did not finish within {seconds} s and was killed")]
    Timeout {
        /// The time allowed, in seconds.
        seconds: u64,
    },
    /// It reported an error.
    #[error("qemu-img failed ({status}): {stderr}")]
    Failed {
        /// The status with which it ended.
        status: ExitStatus,
        /// Its error output, on one line.
        stderr: String,
    },
    /// Its description of the image exceeds the limit.
    #[error("the output of qemu-img for this image exceeds {STDOUT_MAX} bytes")]
    OutputTooLarge,
}

impl QemuImgError {
    /// The reason why `qemu-img` could not open or read the image; `None` if the sandbox or the volume failed instead.
    pub(crate) fn image_error(&self) -> Option<&str> {
        let Self::Failed { stderr, .. } = self else { return None };
        let stderr = stderr.strip_prefix("qemu-img: ")?;
        // The name that we gave the image stands between these two.
        if let Some(rest) = stderr.strip_prefix("Could not open ")
            && let Some((_, reason)) = rest.split_once("': ")
        {
            return Some(reason);
        }
        if stderr.starts_with("error while reading") { Some(stderr) } else { None }
    }
}

/// Its exit status and output.
#[derive(Debug)]
pub(crate) struct QemuImgExit {
    pub(crate) status: ExitStatus,
    pub(crate) output: Vec<u8>,
    stderr: String,
}

impl QemuImgExit {
    /// Its output, if it succeeded.
    pub(crate) fn into_output(self) -> Result<Vec<u8>, QemuImgError> {
        if self.status.success() { Ok(self.output) } else { Err(self.into_error()) }
    }

    pub(crate) fn into_error(self) -> QemuImgError {
        QemuImgError::Failed { status: self.status, stderr: self.stderr }
    }
}

/// The descriptors through which it reads an image.
pub(crate) struct QemuImgInput {
    /// Becomes descriptor 0.
    pub(crate) first: Stdio,
    /// These keep their numbers.
    pub(crate) others: Vec<OwnedFd>,
}

impl QemuImg {
    /// Runs it for its output.
    pub(crate) async fn inspect(&self, args: &[&str], input: QemuImgInput) -> Result<Vec<u8>, QemuImgError> {
        self.run(QemuImgLimits::INSPECT, args, input, Stdio::piped()).await?.into_output()
    }

    /// True if it starts in its sandbox.
    pub(crate) async fn can_run(&self) -> bool {
        let input = QemuImgInput { first: Stdio::null(), others: Vec::new() };
        self.inspect(&["--version"], input).await.is_ok()
    }

    pub(crate) async fn run(
        &self,
        limits: QemuImgLimits,
        args: &[&str],
        input: QemuImgInput,
        output: Stdio,
    ) -> Result<QemuImgExit, QemuImgError> {
        let mut command = self.command(limits);
        command.args(args).stdin(input.first).stdout(output).stderr(Stdio::piped());
        // Inherit no environment: no search path, locale or preloaded library.
        command.env_clear().env("LC_ALL", "C").current_dir("/").process_group(0).kill_on_drop(true);
        // A hook makes the start a real fork, which copies the page tables of this process. Most images need none.
        if !input.others.is_empty() {
            sys::inherit(&mut command, input.others);
        }
        // The closure drops the command, which holds our copies of the child's descriptors.
        let starting = pollux_panics::spawn_blocking(move || command.spawn());
        let started = starting.await.unwrap_or_else(|error| Err(error.into()));
        let mut child = started.map_err(|source| QemuImgError::Start { program: self.program.clone(), source })?;

        // One byte more than the limit shows that the output exceeds it.
        let output = read_capped(child.stdout.take(), STDOUT_MAX + 1);
        let stderr = read_capped(child.stderr.take(), STDERR_MAX);
        let all = async { tokio::join!(child.wait(), output, stderr) };
        let ended = tokio::time::timeout(Duration::from_millis(limits.time_ms), all).await;
        let Ok((status, output, stderr)) = ended else {
            // Returning drops the child, which kills it.
            return Err(QemuImgError::Timeout { seconds: limits.time_ms / 1000 });
        };

        let status = status.map_err(|source| QemuImgError::Start { program: self.program.clone(), source })?;
        if output.len() > STDOUT_MAX {
            return Err(QemuImgError::OutputTooLarge);
        }
        Ok(QemuImgExit { status, output, stderr: one_line(&stderr) })
    }

    pub(crate) fn command(&self, limits: QemuImgLimits) -> Command {
        let mut command = Command::new("/usr/bin/prlimit");
        command.arg(format!("--cpu={}", limits.cpu_s)).arg(format!("--as={}", limits.memory_bytes));
        command.args(["--fsize=0", "--core=0"]).arg(format!("--nofile={DESCRIPTORS}")).arg("--");
        command.args(["/usr/bin/choom", "--adjust=1000", "--"]);
        if let Some(QemuImgSandboxUser { uid, gid }) = self.identity {
            command.args(["/usr/bin/unshare", "--net", "--ipc", "--", "/usr/bin/setpriv"]);
            command.arg(format!("--reuid={uid}")).arg(format!("--regid={gid}"));
            command.args(["--clear-groups", "--no-new-privs", "--inh-caps=-all", "--bounding-set=-all", "--"]);
        }
        command.arg(&self.program);
        command
    }
}

/// The first `max` bytes of its output. All of it is read: otherwise `qemu-img` would wait for ever.
async fn read_capped(stream: Option<impl AsyncRead + Unpin>, max: usize) -> Vec<u8> {
    let Some(mut stream) = stream else { return Vec::new() };
    let mut kept = Vec::new();
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(bytes @ 1..) = stream.read(&mut buffer).await {
        let capacity = max.saturating_sub(kept.len());
        kept.extend_from_slice(&buffer[..bytes.min(capacity)]);
    }
    kept
}

/// Puts its output on one line, without control characters: it may contain text from the image.
pub(crate) fn one_line(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let text: String = lines.join("; ").chars().map(|letter| if letter.is_control() { '?' } else { letter }).collect();
    if text.is_empty() { "no error message".to_owned() } else { text }
}
