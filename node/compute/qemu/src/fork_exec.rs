//! Starts a process from a command line: the steps between fork and QEMU's first instruction.
//!
//! Runs on the spawner's thread, which is the parent and the tracer of every QEMU.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    io::{self, Read},
    os::fd::{OwnedFd, RawFd},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
};

use nix::{
    errno::Errno,
    unistd::{Gid, Pid},
};
use pollux_cgroup::THREAD_OVERHEAD;
use rustix::{
    fs::{CWD, Mode, OFlags},
    mount::{MountPropagationFlags, MoveMountFlags, mount_change, move_mount},
    pipe::PipeFlags,
    process::{PidfdFlags, Resource, Rlimit, Signal, setrlimit},
    thread::{CpuSet, sched_setaffinity},
};

use crate::{
    DirtyTrackingRequirement, DirtyTrackingUnavailable, QemuProcessUser, QemuSpawnError,
    child_process::{SpawnedQemuProcess, UnreapedProcess},
    machine_config::FILES_MAX,
    sys, syscall_injection,
};

/// A program to start in the way in which QEMU is started.
pub(crate) struct ForkExecRequest<'a> {
    pub(crate) name: &'a str,
    pub(crate) binary: &'a Path,
    /// Its `argv[0]`.
    pub(crate) title: &'static str,
    pub(crate) arguments: Vec<OsString>,
    pub(crate) descriptors: Vec<RawFd>,
    pub(crate) groups: Vec<Gid>,
    pub(crate) cgroup: Option<OwnedFd>,
    /// The CPUs on which it may run. Empty: those of the daemon.
    pub(crate) cpus: BTreeSet<usize>,
    /// A detached mount that becomes its `/tmp`, in a mount namespace of its own.
    pub(crate) tmp: Option<OwnedFd>,
    pub(crate) identity: Option<QemuProcessUser>,
    /// Maximum number of threads of its user.
    pub(crate) threads: u64,
    pub(crate) tracking: DirtyTrackingRequirement,
    /// A rescuer kills it after the daemon's death, so it gets no parent-death signal.
    pub(crate) has_rescuer: bool,
}

impl<'a> ForkExecRequest<'a> {
    /// A request without inherited descriptors, control group or dirty tracking, under the daemon's user.
    pub(crate) fn new(name: &'a str, binary: &'a Path, title: &'static str, arguments: Vec<OsString>) -> Self {
        Self {
            name,
            binary,
            title,
            arguments,
            descriptors: Vec::new(),
            groups: Vec::new(),
            cgroup: None,
            cpus: BTreeSet::new(),
            tmp: None,
            identity: None,
            threads: THREAD_OVERHEAD.into(),
            tracking: DirtyTrackingRequirement::Off,
            has_rescuer: false,
        }
    }

    /// The signal that it gets when the spawner's thread ends.
    fn death_signal(&self) -> Option<Signal> {
        if self.has_rescuer { None } else { Some(Signal::KILL) }
    }
}

/// Starts the program and, if requested, takes a userfaultfd out of it.
///
/// # Errors
/// The step that failed; no process is left.
pub(crate) fn execute(request: ForkExecRequest<'_>) -> Result<SpawnedQemuProcess, QemuSpawnError> {
    let name = request.name.to_owned();
    let death_signal = request.death_signal();
    let is_tracking_required = request.tracking == DirtyTrackingRequirement::Required;
    let tracking = if cfg!(target_arch = "x86_64") { request.tracking } else { DirtyTrackingRequirement::Off };

    let (mut child, failed_step) = spawn(ForkExecRequest { tracking, ..request })?;
    let stderr = child.stderr.take().expect("standard error was asked for");
    let process = take_charge(child).map_err(QemuSpawnError::at_step(&name, "watch the process"))?;

    let uffd = take_userfaultfd(&process, tracking, death_signal, failed_step);
    // A child that was traced may be left stopped after a failure. One that refused to be traced just runs.
    let may_be_stuck = |error: &DirtyTrackingUnavailable| !error.left_it_running() && failed_step.is_none();
    match uffd {
        // Dropping the process kills it.
        Err(source) if is_tracking_required || may_be_stuck(&source) => Err(QemuSpawnError::Untracked { name, source }),
        uffd => Ok(SpawnedQemuProcess { name, process, stderr, sockets: None, uffd }),
    }
}

/// Forks, runs the [`PreExecSetup`] in the child, and executes the program. Also returns the step that failed without
/// preventing the start, which only optional tracing can.
fn spawn(request: ForkExecRequest<'_>) -> Result<(Child, Option<PreExecStep>), QemuSpawnError> {
    let death_signal = request.death_signal();
    let ForkExecRequest { binary, descriptors, groups, cgroup, cpus, tmp, identity, threads, tracking, .. } = request;
    let name = request.name.to_owned();
    let failed = |step| QemuSpawnError::at_step(request.name, step);
    // `Command::spawn` reports only an error number. The child names the step that failed through this pipe.
    let (progress, progress_theirs) =
        rustix::pipe::pipe_with(PipeFlags::CLOEXEC).map_err(|errno| failed("create a pipe")(errno.into()))?;

    let mut command = Command::new(binary);
    command.args(&request.arguments).arg0(request.title).env_clear().current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let parent = rustix::process::getpid();
    let oom_score = child_oom_score().map_err(failed("read the daemon's oom_score_adj"))?;
    let setup = PreExecSetup {
        oom_score,
        groups,
        cgroup,
        cpus: cpu_set(&cpus),
        tmp,
        identity,
        threads,
        parent,
        death_signal,
        progress: progress_theirs,
    };
    sys::before_exec(&mut command, descriptors, move || setup.run(tracking));

    let started = command.spawn();
    // Drop the last copies of the writing end, so that reading ends when the child has written.
    drop(command);
    let failed_step = read_failed_step(progress);

    let source = match started {
        Ok(child) => return Ok((child, failed_step.map(|(step, _)| step))),
        Err(source) => source,
    };
    match failed_step {
        Some((PreExecStep::Trace, _)) => {
            let errno = Errno::from_raw(source.raw_os_error().unwrap_or(0));
            Err(QemuSpawnError::Untracked { name, source: DirtyTrackingUnavailable::Trace(errno) })
        }
        Some((_, step)) => Err(QemuSpawnError::Step { name, step, source }),
        None => Err(QemuSpawnError::Exec { name, binary: binary.to_owned(), source }),
    }
}

fn cpu_set(cpus: &BTreeSet<usize>) -> Option<CpuSet> {
    let mut set = CpuSet::new();
    cpus.range(..CpuSet::MAX_CPU).for_each(|cpu| set.set(*cpu));
    (set.count() > 0).then_some(set)
}

/// The step that the child has reported as failed, with its description. `None`: it reported none.
fn read_failed_step(progress: OwnedFd) -> Option<(PreExecStep, &'static str)> {
    let mut byte = [0; 1];
    match std::fs::File::from(progress).read(&mut byte) {
        Ok(1) => PreExecStep::explain(byte[0]),
        _ => None,
    }
}

/// Opens a pidfd of the child. If that fails, the child is killed and reaped.
fn take_charge(mut child: Child) -> io::Result<UnreapedProcess> {
    let pid = i32::try_from(child.id()).expect("process numbers are positive and small");
    match rustix::process::pidfd_open(rustix::process::Pid::from_child(&child), PidfdFlags::empty()) {
        Ok(pidfd) => Ok(UnreapedProcess::new(pid, pidfd)),
        Err(errno) => {
            // It is not reaped yet, so its PID cannot have been reused.
            let _ = child.kill();
            let _ = child.wait();
            Err(errno.into())
        }
    }
}

/// Takes a userfaultfd out of the new process if that is traced, and otherwise says why there is none.
fn take_userfaultfd(
    process: &UnreapedProcess,
    tracking: DirtyTrackingRequirement,
    death_signal: Option<Signal>,
    failed_step: Option<PreExecStep>,
) -> Result<OwnedFd, DirtyTrackingUnavailable> {
    match tracking {
        DirtyTrackingRequirement::Off if cfg!(target_arch = "x86_64") => Err(DirtyTrackingUnavailable::NotRequested),
        DirtyTrackingRequirement::Off => Err(DirtyTrackingUnavailable::Architecture),
        DirtyTrackingRequirement::Optional if matches!(failed_step, Some(PreExecStep::Trace)) => {
            Err(DirtyTrackingUnavailable::Trace(Errno::EPERM))
        }
        DirtyTrackingRequirement::Optional | DirtyTrackingRequirement::Required => {
            syscall_injection::take_userfaultfd(Pid::from_raw(process.pid), process.pidfd(), death_signal)
        }
    }
}

/// The steps of the new process before it becomes QEMU, in this order.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
enum PreExecStep {
    Session,
    Cgroup,
    OomScore,
    Tmp,
    Core,
    Limits,
    Groups,
    Group,
    User,
    DeathSignal,
    Orphan,
    Privileges,
    Trace,
}

impl PreExecStep {
    const ALL: [(Self, &'static str); 13] = [
        (Self::Session, "leave the daemon's session"),
        (Self::Cgroup, "join the VM's control group"),
        (Self::OomScore, "raise its oom_score_adj"),
        (Self::Tmp, "mount its private /tmp"),
        (Self::Core, "forbid core dumps"),
        (Self::Limits, "limit its open files and threads"),
        (Self::Groups, "drop supplementary groups; run the daemon as root or omit `identity`"),
        (Self::Group, "become the unprivileged group"),
        (Self::User, "become the unprivileged user"),
        (Self::DeathSignal, "set its parent-death signal"),
        (Self::Orphan, "find its parent, which has just died"),
        (Self::Privileges, "set no_new_privs"),
        (Self::Trace, "be traced"),
    ];

    fn explain(byte: u8) -> Option<(Self, &'static str)> {
        Self::ALL.into_iter().find(|(step, _)| *step as u8 == byte)
    }
}

/// The daemon has the memory of all guests mapped, so the OOM killer would pick it, and every guest would pause. Children
/// get an `oom_score_adj` that is higher by this much, and so do not inherit the exemption that the systemd unit gives
/// the daemon.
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
struct PreExecSetup {
    oom_score: String,
    tmp: Option<OwnedFd>,
    groups: Vec<Gid>,
    cgroup: Option<OwnedFd>,
    cpus: Option<CpuSet>,
    identity: Option<QemuProcessUser>,
    threads: u64,
    parent: rustix::process::Pid,
    death_signal: Option<Signal>,
    progress: OwnedFd,
}

impl PreExecSetup {
    /// Makes system calls only: see [`sys::before_exec`].
    fn run(&self, tracking: DirtyTrackingRequirement) -> io::Result<()> {
        self.check(PreExecStep::Session, rustix::process::setsid())?;
        if let Some(procs) = &self.cgroup {
            // In `cgroup.procs`, 0 stands for the process that writes it.
            self.check(PreExecStep::Cgroup, rustix::io::write(procs, b"0"))?;
        }
        if let Some(cpus) = &self.cpus {
            // This fails if all of them have gone offline. The guest is better off on the others than not started.
            let _ = sched_setaffinity(None, cpus);
        }
        let opened = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty());
        self.check(PreExecStep::OomScore, opened.and_then(|file| rustix::io::write(file, self.oom_score.as_bytes())))?;
        if let Some(tmp) = &self.tmp {
            self.check(PreExecStep::Tmp, mount_private_tmp(tmp))?;
        }

        let limit = |resource, max| setrlimit(resource, Rlimit { current: Some(max), maximum: Some(max) });
        self.check(PreExecStep::Core, limit(Resource::Core, 0))?;
        self.check(PreExecStep::Limits, limit(Resource::Nofile, FILES_MAX.into()))?;

        if let Some(QemuProcessUser { uid, gid }) = self.identity {
            // The kernel counts threads per user, and each VM may have its own.
            self.check(PreExecStep::Limits, limit(Resource::Nproc, self.threads))?;

            // The user changes last: after that, the process may no longer change its groups.
            let uid = nix::unistd::Uid::from_raw(uid);
            let gid = Gid::from_raw(gid);
            self.check(PreExecStep::Groups, nix::unistd::setgroups(&self.groups))?;
            self.check(PreExecStep::Group, nix::unistd::setresgid(gid, gid, gid))?;
            self.check(PreExecStep::User, nix::unistd::setresuid(uid, uid, uid))?;
        }

        // Set this after the change of user, which clears it, and check the parent afterwards: it may have died before.
        // An exec may clear it again: see `syscall_injection`.
        self.check(PreExecStep::DeathSignal, rustix::process::set_parent_process_death_signal(self.death_signal))?;
        if rustix::process::getppid() != Some(self.parent) {
            return self.check(PreExecStep::Orphan, Err(Errno::ESRCH));
        }
        self.check(PreExecStep::Privileges, rustix::thread::set_no_new_privs(true))?;

        match tracking {
            DirtyTrackingRequirement::Off => Ok(()),
            DirtyTrackingRequirement::Required => self.check(PreExecStep::Trace, syscall_injection::trace_me()),
            // The parent is told; the process starts without tracking.
            DirtyTrackingRequirement::Optional => {
                self.check(PreExecStep::Trace, syscall_injection::trace_me()).or(Ok(()))
            }
        }
    }

    /// Tells the parent if this step failed.
    fn check<T>(&self, step: PreExecStep, result: Result<T, impl Into<io::Error>>) -> io::Result<T> {
        if result.is_err() {
            let _ = rustix::io::write(&self.progress, &[step as u8]);
        }
        result.map_err(Into::into)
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

    /// A `security.capability` attribute with an empty but effective set.
    const NO_CAPABILITIES: [u8; 20] = [1, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const NOBODY: QemuProcessUser = QemuProcessUser { uid: 65534, gid: 65534 };

    /// A program with (empty) file capabilities. Executing it clears the parent-death signal, as does a security module
    /// that switches QEMU's profile.
    fn sleep(directory: &Path) -> PathBuf {
        let program = directory.join("sleep");
        fs::copy("/bin/sleep", &program).unwrap();
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
        rustix::fs::setxattr(&program, "security.capability", &NO_CAPABILITIES, XattrFlags::empty()).unwrap();
        program
    }

    /// Executes it on a thread that ends, then terminates it: by which signal does it end?
    fn exit_signal(tracking: DirtyTrackingRequirement) -> Option<i32> {
        let directory = tempfile::tempdir().unwrap();
        let program = sleep(directory.path());
        let (child, parent) = thread::spawn(move || {
            let request = ForkExecRequest::new("test", &program, "sleep", vec!["1000".into()]);
            let request = ForkExecRequest { identity: Some(NOBODY), threads: 1, tracking, ..request };
            (execute(request).unwrap().process, rustix::thread::gettid())
        })
        .join()
        .unwrap();
        // Its children are signalled only once the kernel has removed the thread.
        let parent = format!("/proc/self/task/{}", parent.as_raw_nonzero());
        while Path::new(&parent).exists() {
            thread::sleep(Duration::from_millis(1));
        }
        pidfd_send_signal(child.pidfd(), Signal::TERM).unwrap();
        let ended = waitid(WaitId::PidFd(child.pidfd().as_fd()), WaitIdOptions::EXITED).unwrap().unwrap();
        ended.terminating_signal()
    }

    #[test]
    fn parent_death_signal_survives_exec() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: only root can give a program capabilities");
        }
        assert_eq!(exit_signal(DirtyTrackingRequirement::Required), Some(Signal::KILL.as_raw()));
        assert_eq!(
            exit_signal(DirtyTrackingRequirement::Off),
            Some(Signal::TERM.as_raw()),
            "the control: it stays cleared"
        );
    }
}
