//! Starts a process from a command line: the steps between fork and QEMU's first instruction.
//!
//! Runs on the spawner's thread, which is the parent and the tracer of every QEMU.

use std::{
    ffi::OsString,
    io::{self, Read},
    os::fd::{OwnedFd, RawFd},
    os::unix::process::CommandExt,
    path::Path,
    process::{ChildStderr, Command, Stdio},
};

use nix::unistd::{Gid, Pid};
use rustix::{
    fs::{CWD, Mode, OFlags},
    mount::{MountPropagationFlags, MoveMountFlags, mount_change, move_mount},
    pipe::PipeFlags,
    process::{PidfdFlags, Resource, Rlimit, Signal},
};

use crate::{Identity, SpawnError, TrackingRefused, TrackingWish, child::Process, inject, sys};

/// A program to start in the way in which QEMU is started.
pub(crate) struct Execution<'a> {
    pub(crate) name: &'a str,
    pub(crate) binary: &'a Path,
    /// The first word of its command line.
    pub(crate) title: &'static str,
    pub(crate) arguments: Vec<OsString>,
    pub(crate) descriptors: Vec<RawFd>,
    pub(crate) groups: Vec<Gid>,
    pub(crate) cgroup: Option<OwnedFd>,
    /// A detached mount that becomes its `/tmp`, in a mount namespace of its own.
    pub(crate) tmp: Option<OwnedFd>,
    pub(crate) identity: Option<Identity>,
    /// Maximum number of threads of its user.
    pub(crate) threads: u64,
    pub(crate) wish: TrackingWish,
}

/// A program that has been started.
pub(crate) struct Executing {
    pub(crate) process: Process,
    pub(crate) stderr: ChildStderr,
    pub(crate) uffd: Result<OwnedFd, TrackingRefused>,
}

/// Starts the program and, if requested, takes a userfaultfd out of it.
///
/// # Errors
/// The step that failed; no process is left.
pub(crate) fn execute(order: Execution<'_>) -> Result<Executing, SpawnError> {
    let Execution { name, binary, title, arguments, descriptors, groups, cgroup, tmp, identity, threads, wish } = order;
    let name = name.to_owned();
    let failed = |step| {
        let name = name.clone();
        move |source: io::Error| SpawnError::Step { name, step, source }
    };
    let (progress, progress_theirs) =
        rustix::pipe::pipe_with(PipeFlags::CLOEXEC).map_err(|errno| failed("make a pipe")(errno.into()))?;
    let mut command = Command::new(binary);
    command.args(&arguments).arg0(title).env_clear().current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let parent = rustix::process::getpid();
    let oom_score = child_oom_score().map_err(failed("read the daemon's oom_score_adj"))?;
    let preparation =
        Preparation { oom_score, groups, cgroup, tmp, identity, threads, parent, progress: progress_theirs };
    let required = wish == TrackingWish::Required;
    let wish = if cfg!(target_arch = "x86_64") { wish } else { TrackingWish::Off };
    sys::before_exec(&mut command, descriptors, move || preparation.run(wish));

    let started = command.spawn();
    // Drop the last copies of the writing end, so that reading ends when the child has written.
    drop(command);
    let mut told = [0; 1];
    let told = matches!(std::fs::File::from(progress).read(&mut told), Ok(1)).then(|| Step::explain(told[0])).flatten();
    let mut child = match (started, told) {
        (Ok(child), _) => child,
        (Err(source), Some((Step::Trace, _))) => {
            let errno = nix::errno::Errno::from_raw(source.raw_os_error().unwrap_or(0));
            return Err(SpawnError::Untracked { name, source: TrackingRefused::Trace(errno) });
        }
        (Err(source), Some((_, step))) => return Err(SpawnError::Step { name, step, source }),
        (Err(source), None) => return Err(SpawnError::Exec { name, binary: binary.to_owned(), source }),
    };
    let stderr = child.stderr.take().expect("standard error was asked for");
    let number = i32::try_from(child.id()).expect("process numbers are positive and small");
    let pid = rustix::process::Pid::from_child(&child);
    let pidfd = match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
        Ok(pidfd) => pidfd,
        Err(errno) => {
            // It is not reaped yet, so its number cannot belong to another process.
            let _ = child.kill();
            let _ = child.wait();
            return Err(failed("watch the process")(errno.into()));
        }
    };
    let process = Process::new(number, pidfd);

    let uffd = match (wish, told) {
        (TrackingWish::Off, _) => {
            Err(if cfg!(target_arch = "x86_64") { TrackingRefused::NotAsked } else { TrackingRefused::Architecture })
        }
        (TrackingWish::Optional, Some((Step::Trace, _))) => Err(TrackingRefused::Trace(nix::errno::Errno::EPERM)),
        (TrackingWish::Optional | TrackingWish::Required, _) => {
            inject::take_userfaultfd(Pid::from_raw(number), process.pidfd())
        }
    };
    match uffd {
        Err(source) if required || !source.left_it_running() && told.is_none() => {
            Err(SpawnError::Untracked { name, source })
        }
        uffd => Ok(Executing { process, stderr, uffd }),
    }
}

/// The steps of the new process before it becomes QEMU, in this order.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
enum Step {
    Session,
    Cgroup,
    OomScore,
    Tmp,
    Core,
    Limits,
    Groups,
    Group,
    User,
    Death,
    Orphan,
    Privileges,
    Inherit,
    Trace,
}

impl Step {
    const ALL: [(Self, &'static str); 14] = [
        (Self::Session, "leave the daemon's session"),
        (Self::Cgroup, "join the VM's control group"),
        (Self::OomScore, "raise its oom_score_adj"),
        (Self::Tmp, "mount its private /tmp"),
        (Self::Core, "forbid core dumps"),
        (Self::Limits, "limit its open files and threads"),
        (Self::Groups, "give up supplementary groups; run the daemon as root or leave `identity` out"),
        (Self::Group, "become the unprivileged group"),
        (Self::User, "become the unprivileged user"),
        (Self::Death, "bind its life to the daemon's"),
        (Self::Orphan, "find its parent, which has just died"),
        (Self::Privileges, "give up gaining privileges"),
        (Self::Inherit, "inherit its descriptors"),
        (Self::Trace, "be traced"),
    ];

    fn explain(byte: u8) -> Option<(Self, &'static str)> {
        Self::ALL.into_iter().find(|(step, _)| *step as u8 == byte)
    }
}

/// Maximum number of files that QEMU may have open; it has a few dozen.
const FILES_MAX: u64 = 1024;

/// The daemon has the memory of all guests mapped, so the OOM killer would pick it, and every guest would end. Children get an
/// `oom_score_adj` that is higher by this much, and so do not inherit the exemption that the systemd unit gives the daemon.
const OOM_SCORE_ABOVE_DAEMON: i32 = 500;

fn child_oom_score() -> io::Result<String> {
    let own: i32 = std::fs::read_to_string("/proc/self/oom_score_adj")?.trim().parse().map_err(io::Error::other)?;
    Ok((own + OOM_SCORE_ABOVE_DAEMON).min(1000).to_string())
}

fn mount_private_tmp(tmp: &OwnedFd) -> io::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
    // The host does not see this mount, and its own unmounts still arrive here.
    mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    Ok(move_mount(tmp, c"", CWD, c"/tmp", flags)?)
}

/// The data that the new process needs between fork and exec; allocated before the fork.
struct Preparation {
    oom_score: String,
    tmp: Option<OwnedFd>,
    groups: Vec<Gid>,
    cgroup: Option<OwnedFd>,
    identity: Option<Identity>,
    threads: u64,
    parent: rustix::process::Pid,
    progress: OwnedFd,
}

impl Preparation {
    /// Makes system calls only: see [`sys::before_exec`].
    fn run(&self, wish: TrackingWish) -> io::Result<()> {
        let at = |step: Step| move |error: io::Error| self.tell(step, error);
        rustix::process::setsid().map_err(io::Error::from).map_err(at(Step::Session))?;
        if let Some(procs) = &self.cgroup {
            rustix::io::write(procs, b"0").map_err(io::Error::from).map_err(at(Step::Cgroup))?;
        }
        rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty())
            .and_then(|file| rustix::io::write(file, self.oom_score.as_bytes()))
            .map_err(io::Error::from)
            .map_err(at(Step::OomScore))?;
        if let Some(tmp) = &self.tmp {
            mount_private_tmp(tmp).map_err(at(Step::Tmp))?;
        }
        let none = Rlimit { current: Some(0), maximum: Some(0) };
        rustix::process::setrlimit(Resource::Core, none).map_err(io::Error::from).map_err(at(Step::Core))?;
        let most = |count| Rlimit { current: Some(count), maximum: Some(count) };
        rustix::process::setrlimit(Resource::Nofile, most(FILES_MAX))
            .map_err(io::Error::from)
            .map_err(at(Step::Limits))?;
        if let Some(Identity { uid, gid }) = self.identity {
            // The kernel counts threads per user, and each VM may have its own.
            rustix::process::setrlimit(Resource::Nproc, most(self.threads))
                .map_err(io::Error::from)
                .map_err(at(Step::Limits))?;
            let (uid, gid) = (nix::unistd::Uid::from_raw(uid), Gid::from_raw(gid));
            nix::unistd::setgroups(&self.groups).map_err(io::Error::from).map_err(at(Step::Groups))?;
            nix::unistd::setresgid(gid, gid, gid).map_err(io::Error::from).map_err(at(Step::Group))?;
            nix::unistd::setresuid(uid, uid, uid).map_err(io::Error::from).map_err(at(Step::User))?;
        }
        // Set this after the change of user, which clears it, and check the parent afterwards: it may have died before.
        // An exec may clear it again: see `inject`.
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
            .map_err(io::Error::from)
            .map_err(at(Step::Death))?;
        if rustix::process::getppid() != Some(self.parent) {
            return Err(self.tell(Step::Orphan, io::Error::from(rustix::io::Errno::SRCH)));
        }
        rustix::thread::set_no_new_privs(true).map_err(io::Error::from).map_err(at(Step::Privileges))?;
        match wish {
            TrackingWish::Off => Ok(()),
            TrackingWish::Required => inject::trace_me().map_err(io::Error::from).map_err(at(Step::Trace)),
            TrackingWish::Optional => {
                // The parent is told; the process starts without tracking.
                inject::trace_me().map_err(io::Error::from).map_err(at(Step::Trace)).or(Ok(()))
            }
        }
    }

    /// Tells the parent which step failed, and returns the error.
    fn tell(&self, step: Step, error: io::Error) -> io::Error {
        let _ = rustix::io::write(&self.progress, &[step as u8]);
        error
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::{fd::AsFd, unix::fs::PermissionsExt},
        path::PathBuf,
        thread,
        time::Duration,
    };

    use rustix::{
        fs::XattrFlags,
        process::{WaitId, WaitIdOptions, pidfd_send_signal, waitid},
    };

    use super::*;

    /// Of a file, for `security.capability`: none, but in effect.
    const NO_CAPABILITIES: [u8; 20] = [1, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const NOBODY: Identity = Identity { uid: 65534, gid: 65534 };

    /// A program that has capabilities of its own, if only none: to execute one clears the parent-death signal, as a security module
    /// does that gives QEMU another profile.
    fn sleep(directory: &Path) -> PathBuf {
        let program = directory.join("sleep");
        fs::copy("/bin/sleep", &program).unwrap();
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
        rustix::fs::setxattr(&program, "security.capability", &NO_CAPABILITIES, XattrFlags::empty()).unwrap();
        program
    }

    /// Executes it on a thread that ends, then terminates it: by which signal does it end?
    fn ends_by(wish: TrackingWish) -> Option<i32> {
        let directory = tempfile::tempdir().unwrap();
        let program = sleep(directory.path());
        let (child, parent) = thread::spawn(move || {
            let order = Execution {
                name: "test",
                binary: &program,
                title: "sleep",
                arguments: vec!["1000".into()],
                descriptors: Vec::new(),
                groups: Vec::new(),
                cgroup: None,
                tmp: None,
                identity: Some(NOBODY),
                threads: 1,
                wish,
            };
            (execute(order).unwrap().process, rustix::thread::gettid())
        })
        .join()
        .unwrap();
        // Its children are told when it is gone for the kernel, too.
        let parent = format!("/proc/self/task/{}", parent.as_raw_nonzero());
        while Path::new(&parent).exists() {
            thread::sleep(Duration::from_millis(1));
        }
        pidfd_send_signal(child.pidfd(), Signal::TERM).unwrap();
        let ended = waitid(WaitId::PidFd(child.pidfd().as_fd()), WaitIdOptions::EXITED).unwrap().unwrap();
        ended.terminating_signal()
    }

    #[test]
    fn a_process_dies_with_its_parent_whatever_its_exec_has_cleared() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: only root can give a program capabilities");
        }
        assert_eq!(ends_by(TrackingWish::Required), Some(Signal::KILL.as_raw()));
        assert_eq!(
            ends_by(TrackingWish::Off),
            Some(Signal::TERM.as_raw()),
            "the control: nothing set the signal again"
        );
    }
}
