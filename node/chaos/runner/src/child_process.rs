//! Runs child processes, and kills them on timeout or interrupt.

use std::{
    io::{self, Read},
    os::unix::process::CommandExt as _,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, sync_channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use crate::cancellation_flag::ChaosRunCancellationFlag;

/// Interval between checks for process exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A killed program is gone within this, unless the kernel holds it.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a local command, which may copy gigabytes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// The cause of a process's exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildExitReason {
    /// It exited with this code.
    Code(i32),
    /// An external signal killed it.
    Signal,
    /// It was killed on timeout.
    TimedOut,
    /// It was killed because the run was interrupted.
    Interrupted,
}

/// Exit status and output of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChildProcessOutput {
    /// The cause of its exit.
    pub end: ChildExitReason,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a command until it exits or times out.
///
/// # Errors
/// It cannot be started.
pub fn run(
    command: &mut Command,
    limit: Duration,
    interrupt: &ChaosRunCancellationFlag,
) -> io::Result<ChildProcessOutput> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // In its own process group, so that only we receive Ctrl-C and its children are killed with it.
    let mut child = command.process_group(0).spawn()?;
    let stdout = spawn_reader(child.stdout.take());
    let stderr = spawn_reader(child.stderr.take());
    let end = wait_or_kill(&mut child, limit, interrupt)?;
    Ok(ChildProcessOutput { end, stdout: collect_output(&stdout), stderr: collect_output(&stderr) })
}

/// Runs a local command that must succeed.
///
/// # Errors
/// It cannot be started, or fails. The error includes its stderr.
pub fn run_checked(command: &mut Command) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = run(command, COMMAND_TIMEOUT, &ChaosRunCancellationFlag::default());
    let output = output.with_context(|| format!("cannot start {program}; run deploy/packages"))?;
    ensure!(output.end == ChildExitReason::Code(0), "{program} failed ({:?}): {}", output.end, output.stderr.trim());
    Ok(())
}

/// Waits for a process to exit. Returns false on timeout.
pub fn wait_timeout(child: &mut Child, limit: Duration) -> bool {
    let started = Instant::now();
    loop {
        match child.try_wait() {
            Ok(None) if started.elapsed() < limit => thread::sleep(POLL_INTERVAL),
            Ok(status) => return status.is_some(),
            Err(_) => return false,
        }
    }
}

fn wait_or_kill(
    child: &mut Child,
    limit: Duration,
    interrupt: &ChaosRunCancellationFlag,
) -> io::Result<ChildExitReason> {
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status.code().map_or(ChildExitReason::Signal, ChildExitReason::Code));
        }
        if interrupt.is_set() {
            kill(child);
            return Ok(ChildExitReason::Interrupted);
        }
        if started.elapsed() > limit {
            kill(child);
            return Ok(ChildExitReason::TimedOut);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Kills a process and its process group.
pub fn kill(child: &mut Child) {
    if let Ok(group) = i32::try_from(child.id()) {
        // It may just have ended by itself.
        let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
    }
    wait_timeout(child, KILL_TIMEOUT);
}

/// Drains a pipe on a thread, so that the writer never blocks.
pub(crate) fn spawn_reader(from: Option<impl Read + Send + 'static>) -> Receiver<Vec<u8>> {
    let (sender, receiver) = sync_channel(1);
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut from) = from {
            // What came before an error is all there is.
            let _ = from.read_to_end(&mut bytes);
        }
        // The receiver may be gone.
        let _ = sender.send(bytes);
    });
    receiver
}

/// The text that was read, once the program has ended.
pub(crate) fn collect_output(receiver: &Receiver<Vec<u8>>) -> String {
    String::from_utf8_lossy(&receiver.recv_timeout(KILL_TIMEOUT).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn shell(script: &str, limit: Duration, interrupt: &ChaosRunCancellationFlag) -> ChildProcessOutput {
        run(Command::new("sh").args(["-c", script]), limit, interrupt).expect("there is a shell")
    }

    #[test]
    fn captures_output_and_exit_status() {
        let output = shell("echo out; echo err >&2; exit 3", TIMEOUT, &ChaosRunCancellationFlag::default());
        assert_eq!((output.end, &*output.stdout, &*output.stderr), (ChildExitReason::Code(3), "out\n", "err\n"));
        assert_eq!(shell("kill -9 $$", TIMEOUT, &ChaosRunCancellationFlag::default()).end, ChildExitReason::Signal);
    }

    #[test]
    fn timeout_kills_the_process_group() {
        let started = Instant::now();
        let output =
            shell("sleep 60 & echo begun; sleep 60", Duration::from_millis(300), &ChaosRunCancellationFlag::default());
        assert_eq!((output.end, output.stdout.as_str()), (ChildExitReason::TimedOut, "begun\n"));
        assert!(started.elapsed() < KILL_TIMEOUT, "a child process still holds its standard output");
    }

    #[test]
    fn interrupt_kills_the_command() {
        let interrupt = ChaosRunCancellationFlag::default();
        interrupt.set();
        assert_eq!(shell("sleep 60", TIMEOUT, &interrupt).end, ChildExitReason::Interrupted);
    }
}
