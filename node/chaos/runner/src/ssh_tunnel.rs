//! Forwards a remote daemon's socket with the system's `ssh`, so that the user's keys, agents and configuration apply.

use std::{
    fs, io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc::Receiver,
    time::{Duration, Instant},
};

use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    child_process::{self, collect_output, spawn_reader},
};

/// Login timeout.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Options of `ssh`. It never prompts, having no terminal, and exits once the host is unresponsive for 15 s. A shared
/// connection would keep the socket after the run. The user's configured forwardings may fail, as another `ssh` may
/// hold them.
const OPTIONS: &str = "-N -T -a -x -S none -o BatchMode=yes -o ExitOnForwardFailure=no -o ClearAllForwardings=no \
                       -o ServerAliveInterval=5 -o ServerAliveCountMax=3 -o LogLevel=ERROR";

/// The reason why a host's socket cannot be forwarded.
#[derive(Debug, thiserror::Error)]
pub enum ChaosSshTunnelError {
    /// A program is missing.
    #[error("cannot start `ssh`; install openssh-client and util-linux")]
    NoSsh(#[source] io::Error),
    /// `ssh` exited.
    #[error("`ssh {host}` failed: {stderr}")]
    Refused {
        host: String,
        /// The last line of its standard error.
        stderr: String,
    },
    /// It neither exited nor forwarded the socket.
    #[error("`ssh {host}` did not connect in time")]
    Timeout { host: String },
}

/// A forwarded socket, closed on drop or when this process is killed.
#[derive(Debug)]
pub struct SshTunnel {
    ssh: Child,
    socket: PathBuf,
}

impl SshTunnel {
    /// Forwards the host's socket `remote` to the unused path `local`. The calling thread must outlive it.
    ///
    /// # Errors
    /// The login fails, or the run is interrupted.
    pub fn open(
        host: &str,
        remote: &Path,
        local: PathBuf,
        interrupt: &ChaosRunCancellationFlag,
    ) -> Result<Self, ChaosSshTunnelError> {
        // `setpriv` has the kernel end it with this process, however that ends.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM", "ssh"]).args(OPTIONS.split_whitespace());
        command.arg("-L").arg(format!("{}:{}", local.display(), remote.display())).args(["--", host]);
        Self::spawn(&mut command, host, local, interrupt)
    }

    fn spawn(
        command: &mut Command,
        host: &str,
        local: PathBuf,
        interrupt: &ChaosRunCancellationFlag,
    ) -> Result<Self, ChaosSshTunnelError> {
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        // In a group of its own: after Ctrl-C the run still has faults to end.
        let mut ssh = command.process_group(0).spawn().map_err(ChaosSshTunnelError::NoSsh)?;
        let stderr = spawn_reader(ssh.stderr.take());
        let mut tunnel = Self { ssh, socket: local };
        let started = Instant::now();
        while !tunnel.socket.exists() {
            if !tunnel.is_open() {
                return Err(ChaosSshTunnelError::Refused { host: host.to_owned(), stderr: last_line(&stderr) });
            }
            if interrupt.is_set() || started.elapsed() > OPEN_TIMEOUT {
                return Err(ChaosSshTunnelError::Timeout { host: host.to_owned() });
            }
            interrupt.sleep(POLL_INTERVAL);
        }
        Ok(tunnel)
    }

    /// The socket on this host.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// True until `ssh` has ended.
    #[must_use]
    pub fn is_open(&mut self) -> bool {
        matches!(self.ssh.try_wait(), Ok(None))
    }
}

impl Drop for SshTunnel {
    fn drop(&mut self) {
        child_process::kill(&mut self.ssh);
        // `ssh` leaves it behind when it is killed.
        let _ = fs::remove_file(&self.socket);
    }
}

fn last_line(stderr: &Receiver<Vec<u8>>) -> String {
    let stderr = collect_output(stderr);
    stderr.lines().last().map_or_else(|| "no output".to_owned(), |line| line.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shell in place of `ssh`. Its `$0` is the path of the socket.
    fn open(script: &str, local: &Path) -> Result<SshTunnel, String> {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(local);
        let opened = SshTunnel::spawn(&mut shell, "n1", local.to_owned(), &ChaosRunCancellationFlag::default());
        opened.map_err(|error| error.to_string())
    }

    #[test]
    fn a_tunnel_is_open_until_its_program_ends_and_leaves_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let local = dir.path().join("n1.sock");
        let mut tunnel = open("touch \"$0\"; exec sleep 60", &local).expect("it opens");
        assert!(tunnel.is_open() && tunnel.socket() == local);
        child_process::kill(&mut tunnel.ssh);
        assert!(!tunnel.is_open());
        drop(tunnel);
        assert!(!local.exists());
    }

    #[test]
    fn failed_login_reports_last_stderr_line() {
        let dir = tempfile::tempdir().expect("a directory");
        let refused = open("echo 'a warning' >&2; echo 'Permission denied' >&2; exit 255", &dir.path().join("n1.sock"));
        assert_eq!(refused.err().as_deref(), Some("`ssh n1` failed: Permission denied"));
    }
}
