//! Identifies processes by PID and start time, since a PID alone can be reused.

use std::{
    fs,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use nix::sys::wait::{WaitPidFlag, waitpid};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use serde::{Deserialize, Serialize};

/// Identifies one process for its lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PidWithStartTime {
    /// Its id.
    pub pid: i32,
    /// Its start time, in clock ticks since boot.
    pub started_ticks: u64,
}

/// The state of a node's daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum LabDaemonState {
    /// It runs.
    Running { pid: i32 },
    /// It is paused.
    Paused { pid: i32 },
    /// It ended, was killed, or was never started.
    Stopped,
}

/// Fields of `/proc/PID/stat`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcStat {
    pub(crate) state: char,
    pub(crate) parent: i32,
    started_ticks: u64,
}

impl PidWithStartTime {
    /// The process with this id now.
    pub(crate) fn from_pid(pid: i32) -> Option<Self> {
        stat(pid).map(|stat| Self { pid, started_ticks: stat.started_ticks })
    }

    /// Its state, unless it has exited. Zombies count as exited.
    fn live_stat(self) -> Option<ProcStat> {
        stat(self.pid).filter(|stat| stat.started_ticks == self.started_ticks && !matches!(stat.state, 'Z' | 'X'))
    }

    pub(crate) fn daemon_state(self) -> LabDaemonState {
        match self.live_stat() {
            Some(ProcStat { state: 'T', .. }) => LabDaemonState::Paused { pid: self.pid },
            Some(_) => LabDaemonState::Running { pid: self.pid },
            None => LabDaemonState::Stopped,
        }
    }

    pub(crate) fn is_alive(self) -> bool {
        self.live_stat().is_some()
    }

    /// Sends it a signal; false when it has ended.
    pub(crate) fn signal(self, signal: Signal) -> bool {
        self.open().is_some_and(|fd| pidfd_send_signal(fd, signal).is_ok())
    }

    /// Waits until all its threads have exited; false if `deadline` passes first.
    pub(crate) fn wait(self, deadline: Instant) -> bool {
        if let Some(fd) = self.open_even_if_exiting() {
            loop {
                let left = deadline.saturating_duration_since(Instant::now());
                let timeout = Timespec::try_from(left).unwrap_or_default();
                // A pidfd becomes readable when its process has exited.
                let ready = poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&timeout));
                if matches!(ready, Ok(events) if events > 0) {
                    break;
                }
                if left == Duration::ZERO {
                    return false;
                }
            }
        }
        self.reap();
        true
    }

    /// Waits until it is paused or has ended, or `deadline` passes.
    pub(crate) fn wait_paused(self, deadline: Instant) {
        const STEP: Duration = Duration::from_millis(1);
        while matches!(self.daemon_state(), LabDaemonState::Running { .. }) && Instant::now() < deadline {
            thread::sleep(STEP);
        }
    }

    /// Reaps it if it is our child, since nobody else will.
    pub(crate) fn reap(self) {
        let _ = waitpid(nix::unistd::Pid::from_raw(self.pid), Some(WaitPidFlag::WNOHANG));
    }

    /// Opens a pidfd even if the main thread has exited: the other threads still hold its locks and files.
    fn open_even_if_exiting(self) -> Option<OwnedFd> {
        let fd = pidfd_open(Pid::from_raw(self.pid)?, PidfdFlags::empty()).ok()?;
        let is_same_process = stat(self.pid)?.started_ticks == self.started_ticks;
        is_same_process.then_some(fd)
    }

    /// Opens a pidfd, then checks the identity, so that it cannot refer to another process.
    fn open(self) -> Option<OwnedFd> {
        let fd = pidfd_open(Pid::from_raw(self.pid)?, PidfdFlags::empty()).ok()?;
        self.is_alive().then_some(fd)
    }
}

/// All current PIDs.
pub(crate) fn all() -> Vec<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// The processes that `root` has started, directly or not, and that still run.
pub(crate) fn descendants(root: i32) -> Vec<PidWithStartTime> {
    let parents: Vec<(i32, i32)> = all().into_iter().filter_map(|pid| Some((pid, stat(pid)?.parent))).collect();
    let mut family = vec![root];
    let mut next = 0;
    while let Some(parent) = family.get(next).copied() {
        family.extend(parents.iter().filter(|(_, ppid)| *ppid == parent).map(|(pid, _)| *pid));
        next += 1;
    }
    family.into_iter().skip(1).filter_map(PidWithStartTime::from_pid).filter(|process| process.is_alive()).collect()
}

/// The calling process and its ancestors.
pub(crate) fn self_and_ancestors() -> Vec<i32> {
    let mut line = Vec::new();
    let mut next = i32::try_from(std::process::id()).ok();
    while let Some(pid) = next.filter(|pid| *pid > 0 && !line.contains(pid)) {
        line.push(pid);
        next = stat(pid).map(|stat| stat.parent);
    }
    line
}

/// A file of `/proc/PID`.
pub(crate) fn proc_file(pid: i32, file: &str) -> PathBuf {
    Path::new("/proc").join(pid.to_string()).join(file)
}

pub(crate) fn stat(pid: i32) -> Option<ProcStat> {
    let text = fs::read_to_string(proc_file(pid, "stat")).ok()?;
    // The second field is the program's name in parentheses, which may hold anything, parentheses and spaces too.
    let mut fields = text[text.rfind(')')? + 1..].split_whitespace();
    let state = fields.next()?.chars().next()?;
    let parent = fields.next()?.parse().ok()?;
    // Field 22; four have been consumed.
    let started_ticks = fields.nth(17)?.parse().ok()?;
    Some(ProcStat { state, parent, started_ticks })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(10)
    }

    #[test]
    fn reused_pid_is_not_signalled() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = PidWithStartTime::from_pid(i32::try_from(child.id()).unwrap()).unwrap();
        let another = PidWithStartTime { started_ticks: process.started_ticks + 1, ..process };

        assert!(!another.signal(Signal::KILL), "the wrong process was signalled");
        assert!(process.is_alive());
        assert!(process.signal(Signal::KILL));

        assert!(process.wait(soon()));
        assert_eq!(process.daemon_state(), LabDaemonState::Stopped);
        drop(child.try_wait());
    }

    #[test]
    fn paused_process_is_detected() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = PidWithStartTime::from_pid(i32::try_from(child.id()).unwrap()).unwrap();

        process.signal(Signal::STOP);
        let since = Instant::now();
        while process.daemon_state() != (LabDaemonState::Paused { pid: process.pid }) {
            assert!(since.elapsed() < Duration::from_secs(10), "never paused");
        }

        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn wait_times_out_on_live_process() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = PidWithStartTime::from_pid(i32::try_from(child.id()).unwrap()).unwrap();

        assert!(!process.wait(Instant::now() + Duration::from_millis(20)));

        assert_eq!(descendants(i32::try_from(std::process::id()).unwrap()).len(), 1);
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
