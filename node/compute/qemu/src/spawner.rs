//! The one permanent thread that starts every QEMU.
//!
//! Two things belong to a thread and not to a process: tracing, and the signal a child gets when its parent dies. A
//! QEMU started from a thread of a pool would be killed when the pool retires that thread. So one thread lives as long
//! as the [`QemuSpawner`], and when it ends, with the daemon or before, the kernel kills every QEMU it started.
//! Only one that has a [rescuer](crate::rescue) is exempt.
//!
//! Launches arrive in a bounded mailbox; processes go back to the caller. If the caller has gone away, its process is
//! killed and reaped.

use std::{
    ffi::OsString,
    io,
    os::fd::{AsRawFd, OwnedFd, RawFd},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::Mutex,
    thread::JoinHandle,
};

use nix::unistd::Gid;
use pollux_cgroup::THREAD_OVERHEAD;
use rustix::fs::{Mode, OFlags};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::TaskTracker;

use crate::{
    Accelerator, ChildProcess, DirtyTrackingRequirement, DirtyTrackingUnavailable, MachineConfig, QemuProcessUser,
    boot_files::BootFiles,
    child_process::{QemuControlSockets, SpawnedQemuProcess},
    fork_exec::{ForkExecRequest, execute},
    machine_config::{InheritedFds, MachineConfigError},
};

/// Maximum number of launches that wait for the thread.
const LAUNCHES_MAX: usize = 16;

/// A QEMU was not started. No process is left.
#[derive(Debug, thiserror::Error)]
pub enum QemuSpawnError {
    /// The configuration is inconsistent or unsupported.
    #[error("VM `{name}` cannot be started: {reason}")]
    BadLaunch {
        name: String,
        #[source]
        reason: MachineConfigError,
    },
    /// A file that it boots from could not be opened.
    #[error("VM `{name}` cannot be started: cannot open its boot file `{}`", path.display())]
    BootFile { name: String, path: PathBuf, source: io::Error },
    /// One step of the start failed.
    #[error("VM `{name}` cannot be started: cannot {step}")]
    Step { name: String, step: &'static str, source: io::Error },
    /// The program itself could not be executed.
    #[error("VM `{name}` cannot be started: cannot execute `{}`; is it installed?", binary.display())]
    Exec { name: String, binary: PathBuf, source: io::Error },
    /// Its writes cannot be tracked, but the launch requires that.
    #[error("VM `{name}` cannot be started with dirty tracking")]
    Untracked { name: String, source: DirtyTrackingUnavailable },
    /// The spawner was shut down.
    #[error("VM `{name}` cannot be started: the spawner has shut down")]
    ShutDown { name: String },
}

impl QemuSpawnError {
    pub(crate) fn at_step(name: &str, step: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Step { name: name.to_owned(), step, source }
    }
}

/// A helper program for one QEMU, confined in the same way.
pub(crate) struct HelperProcessConfig {
    /// The name of its VM, for messages.
    pub(crate) name: String,
    pub(crate) binary: PathBuf,
    /// Its `argv[0]`.
    pub(crate) title: &'static str,
    pub(crate) arguments: Vec<OsString>,
    /// It inherits these under their numbers.
    pub(crate) descriptors: Vec<OwnedFd>,
    /// A detached mount that becomes its `/tmp`.
    pub(crate) tmp: OwnedFd,
    pub(crate) identity: Option<QemuProcessUser>,
    pub(crate) cgroup: Option<PathBuf>,
    /// See [`ForkExecRequest::has_rescuer`].
    pub(crate) has_rescuer: bool,
}

type QemuSpawnJob = Box<dyn FnOnce() + Send>;

/// Starts QEMUs. Dropping it or [shutting it down](Self::shutdown) kills all that have no rescuer.
#[derive(Debug)]
pub struct QemuSpawner {
    jobs: Mutex<Option<mpsc::Sender<QemuSpawnJob>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    tasks: TaskTracker,
}

impl QemuSpawner {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system cannot create a thread.
    pub fn start() -> io::Result<Self> {
        let (jobs, mut inbox) = mpsc::channel::<QemuSpawnJob>(LAUNCHES_MAX);
        let thread = std::thread::Builder::new().name("qemu-spawner".to_owned()).spawn(move || {
            while let Some(job) = inbox.blocking_recv() {
                job();
            }
        })?;
        Ok(Self { jobs: Mutex::new(Some(jobs)), thread: Mutex::new(Some(thread)), tasks: TaskTracker::new() })
    }

    /// Starts one QEMU, and returns when it executes: its machine is not initialised yet.
    ///
    /// # Errors
    /// See [`QemuSpawnError`]; no process is left.
    pub async fn spawn(&self, launch: MachineConfig) -> Result<ChildProcess, QemuSpawnError> {
        let spawned = self.submit(launch.name.clone(), move || start(launch)).await?;
        self.watch(spawned)
    }

    /// The same for a helper.
    pub(crate) async fn spawn_helper(&self, launch: HelperProcessConfig) -> Result<ChildProcess, QemuSpawnError> {
        let spawned = self.submit(launch.name.clone(), move || start_helper(launch)).await?;
        self.watch(spawned)
    }

    fn watch(&self, spawned: SpawnedQemuProcess) -> Result<ChildProcess, QemuSpawnError> {
        let name = spawned.name.clone();
        ChildProcess::watch(spawned, &self.tasks).map_err(QemuSpawnError::at_step(&name, "watch the process"))
    }

    /// Tests whether the writes of a QEMU that runs as `identity` can be tracked: starts `binary --version` exactly
    /// like a machine, takes a userfaultfd out of it and drops it.
    ///
    /// # Errors
    /// [`QemuSpawnError::Untracked`] if its writes cannot be tracked, others if it cannot be started.
    pub async fn probe_tracking(
        &self,
        binary: PathBuf,
        identity: Option<QemuProcessUser>,
    ) -> Result<(), QemuSpawnError> {
        self.submit(TRIAL.to_owned(), move || run_tracking_probe(binary, identity)).await
    }

    /// Runs `job` on the spawner's thread.
    async fn submit<T: Send + 'static>(
        &self,
        name: String,
        job: impl FnOnce() -> Result<T, QemuSpawnError> + Send + 'static,
    ) -> Result<T, QemuSpawnError> {
        let ended = || QemuSpawnError::ShutDown { name: name.clone() };
        let jobs = self.jobs.lock().expect("no holder panics").clone().ok_or_else(ended)?;
        let (reply, result) = oneshot::channel();
        // If the caller has gone away, dropping the reply kills and reaps the process.
        jobs.send(Box::new(move || drop(reply.send(job())))).await.map_err(|_| ended())?;
        result.await.map_err(|_| ended())?
    }

    /// The tracker of the tasks of children and machines.
    pub(crate) fn tasks(&self) -> &TaskTracker {
        &self.tasks
    }

    /// Ends the thread, and with it every QEMU, and waits until all are reaped.
    pub async fn shutdown(&self) {
        // Closing the mailbox ends the thread's loop.
        self.jobs.lock().expect("no holder panics").take();
        let thread = self.thread.lock().expect("no holder panics").take();
        if let Some(thread) = thread {
            // The thread first finishes its current launch, which takes milliseconds.
            let _ = tokio::task::spawn_blocking(|| thread.join()).await;
        }
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Starts one QEMU; runs on the spawner's thread.
fn start(launch: MachineConfig) -> Result<SpawnedQemuProcess, QemuSpawnError> {
    let name = launch.name.clone();
    let failed = |step| QemuSpawnError::at_step(&name, step);
    launch.check().map_err(|reason| QemuSpawnError::BadLaunch { name: name.clone(), reason })?;

    let unreadable = |(path, source)| QemuSpawnError::BootFile { name: name.clone(), path, source };
    let boot = BootFiles::open(&launch.boot, launch.identity).map_err(unreadable)?;
    let (qmp, qmp_theirs) = UnixStream::pair().map_err(failed("create its control socket"))?;
    let (save_qmp, save_qmp_theirs) = UnixStream::pair().map_err(failed("create its second control socket"))?;
    let (serial, serial_theirs) = UnixStream::pair().map_err(failed("create its serial port"))?;
    let cgroup = open_cgroup(&name, launch.cgroup.as_deref())?;
    let inherited = InheritedFds {
        memory: launch.memory.as_raw_fd(),
        qmp: qmp_theirs.as_raw_fd(),
        save_qmp: save_qmp_theirs.as_raw_fd(),
        serial: serial_theirs.as_raw_fd(),
        boot: &boot,
    };

    let arguments: Vec<OsString> = launch.arguments(&inherited);
    let descriptors = inherited_descriptors(&launch, &inherited);

    let groups = if launch.accelerator == Accelerator::Kvm { kvm_group() } else { None };
    let request = ForkExecRequest {
        descriptors,
        groups: groups.into_iter().collect(),
        cgroup,
        cpus: launch.host_cpus.clone(),
        identity: launch.identity,
        threads: u64::from(launch.hot_add.max_vcpus.unwrap_or(launch.vcpus).saturating_add(THREAD_OVERHEAD)),
        tracking: launch.tracking,
        has_rescuer: launch.rescue_monitor.is_some(),
        ..ForkExecRequest::new(&name, &launch.binary, "qemu", arguments)
    };
    let sockets = QemuControlSockets { qmp, save_qmp, serial };
    Ok(SpawnedQemuProcess { sockets: Some(sockets), ..execute(request)? })
}

/// Every descriptor that the command line names. All others are closed at exec.
fn inherited_descriptors(launch: &MachineConfig, inherited: &InheritedFds<'_>) -> Vec<RawFd> {
    let mut descriptors = vec![inherited.memory, inherited.qmp, inherited.save_qmp, inherited.serial];
    descriptors.extend(inherited.boot.descriptors());
    descriptors.extend(launch.nics.iter().map(|nic| nic.tap.as_raw_fd()));
    descriptors.extend(launch.disks.iter().map(|disk| disk.socket.as_raw_fd()));
    descriptors.extend(launch.cdroms.iter().map(|cdrom| cdrom.socket.as_raw_fd()));
    descriptors.extend(launch.agent.iter().chain(&launch.tpm).chain(&launch.rescue_monitor).map(AsRawFd::as_raw_fd));
    if let Some(firmware) = &launch.firmware {
        descriptors.extend([firmware.code.as_raw_fd(), firmware.variables.as_raw_fd()]);
    }
    descriptors
}

/// Starts one helper; runs on the spawner's thread.
fn start_helper(launch: HelperProcessConfig) -> Result<SpawnedQemuProcess, QemuSpawnError> {
    let HelperProcessConfig { name, binary, title, arguments, descriptors, tmp, identity, cgroup, has_rescuer } =
        launch;
    execute(ForkExecRequest {
        descriptors: descriptors.iter().map(AsRawFd::as_raw_fd).collect(),
        cgroup: open_cgroup(&name, cgroup.as_deref())?,
        tmp: Some(tmp),
        has_rescuer,
        identity,
        ..ForkExecRequest::new(&name, &binary, title, arguments)
    })
}

fn open_cgroup(name: &str, procs: Option<&Path>) -> Result<Option<OwnedFd>, QemuSpawnError> {
    let Some(procs) = procs else { return Ok(None) };
    let file = rustix::fs::open(procs, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
        .map_err(io::Error::from)
        .map_err(QemuSpawnError::at_step(name, "open the control group's `cgroup.procs`"))?;
    Ok(Some(file))
}

/// The process name of the test of tracking.
const TRIAL: &str = "trial";

/// See [`QemuSpawner::probe_tracking`]; runs on the spawner's thread.
fn run_tracking_probe(binary: PathBuf, identity: Option<QemuProcessUser>) -> Result<(), QemuSpawnError> {
    let request = ForkExecRequest::new(TRIAL, &binary, "qemu", vec!["--version".into()]);
    // Dropping the result kills the process.
    execute(ForkExecRequest { identity, tracking: DirtyTrackingRequirement::Required, ..request }).map(drop)
}

/// The group that may use KVM, if there is one: an unprivileged QEMU needs it.
fn kvm_group() -> Option<Gid> {
    use std::os::unix::fs::MetadataExt;
    let device = std::fs::metadata("/dev/kvm").ok()?;
    let group_reads_and_writes = device.mode() & 0o060 == 0o060;
    if group_reads_and_writes { Some(Gid::from_raw(device.gid())) } else { None }
}
