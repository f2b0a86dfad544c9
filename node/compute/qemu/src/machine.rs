//! A running machine, as the VM's actor drives it.
//!
//! ```text
//!            start                cont                 guest shuts down
//!   Fresh ----------> paused <------------> running ----------------> paused (GuestShutdown)
//!                       ^         stop
//!   Incoming ----> waiting -- load_state
//!
//!   from anywhere: quit, kill, dropping the Machine, QEMU's own death -> Exited
//! ```
//!
//! Every command has a deadline, but a slow reply is not a failure: QEMU may still carry the command out, and the
//! caller may ask again.

use std::{
    os::unix::net::UnixStream,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde_json::{Value, json};
use tokio::sync::{Mutex, Notify};
use tokio_util::task::TaskTracker;

use crate::{
    ChildProcess, DirtyTrackingHandles, DirtyTrackingUnavailable, MachineConfig, QemuProcessExit, QemuSpawnError,
    QemuSpawner, QmpClient, QmpError, QmpEvent, SerialConsole, VirtioOptions,
    child_process::QemuControlSockets,
    device_checkpoint::DeviceCheckpointState,
    vcpu_stats::{VcpuStats, mean_run_delay},
    vcpu_throttle::{CgroupThrottleError, VcpuThrottle},
    video_memory::VideoMemory,
    vnc_connection::{LockstepScreenGate, VncConnection},
};

/// Time within which QEMU must reply.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause before a command is sent again, if too many others are unanswered.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Lifts QEMU's own limits on a migration, which would delay the saving of device state. In bytes per second and
/// milliseconds, each the largest value that every supported QEMU accepts.
const BANDWIDTH_MAX: i64 = i64::MAX;
const DOWNTIME_LIMIT_MS_MAX: u64 = 2_000_000;

/// How often QEMU announces a loaded guest's NICs once it runs. Must be at least 1: with 0, a NIC whose driver can
/// announce itself has no timer for that, and its next reset kills QEMU with signal 11 (seen in 10.0.2).
const ANNOUNCE_ROUNDS: u32 = 1;

/// A machine was not started. No process is left.
#[derive(Debug, thiserror::Error)]
pub enum QemuStartError {
    /// The process could not be started.
    #[error(transparent)]
    Spawn(#[from] QemuSpawnError),
    /// QEMU exited before it was ready; `exit` has the tail of its stderr.
    #[error("VM `{name}` was not started: QEMU exited with {exit}")]
    Exited { name: String, exit: QemuProcessExit },
    /// QEMU runs, but its control connection failed; it was killed.
    #[error("VM `{name}` was not started: cannot control QEMU")]
    Qmp { name: String, source: QmpError },
    /// QEMU could never save the machine, so its guest could neither migrate nor outlive its daemon; it was killed.
    #[error(
        "VM `{name}` was not started: QEMU could neither migrate it nor keep it through a restart of the daemon ({}); \
         remove that from its CPU setting with `pollux vm set {name} --cpu MODEL`",
        .reasons.join("; ")
    )]
    Unsavable { name: String, reasons: Vec<String> },
    /// Its sockets could not be used; it was killed.
    #[error("VM `{name}` was not started: its sockets cannot be watched")]
    Sockets { name: String, source: std::io::Error },
}

/// The guest could not be slowed down and runs at full speed.
#[derive(Debug, thiserror::Error)]
pub enum SetVcpuThrottleError {
    /// QEMU did not list the threads of its vCPUs.
    #[error(transparent)]
    Qmp(#[from] QmpError),
    /// The kernel refused.
    #[error(transparent)]
    Throttle(#[from] CgroupThrottleError),
}

/// The load of a guest's vCPUs could not be read.
#[derive(Debug, thiserror::Error)]
pub enum VcpuStatsError {
    /// QEMU did not list the threads of its vCPUs.
    #[error(transparent)]
    Qmp(#[from] QmpError),
    /// The kernel does not report on these threads.
    #[error("cannot read the threads of its vCPUs")]
    Threads(#[from] std::io::Error),
}

/// The state of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QemuMachineStatus {
    /// The guest runs.
    Running,
    /// The guest is paused, on command or by itself. Contains QEMU's run state: `prelaunch`, `paused`, `postmigrate`,
    /// `shutdown`, ...
    Paused(String),
    /// It waits for device state.
    Incoming,
    /// A request of a disk failed. It is parked in the device; `cont` issues it again.
    DiskFailed,
    /// The guest cannot continue, though it was not paused. Contains QEMU's run state: `internal-error` if KVM has
    /// failed.
    Failed(String),
}

impl QemuMachineStatus {
    /// Interprets the reply to `query-status`.
    pub(crate) fn from_reply(reply: &Value) -> Self {
        if reply["running"].as_bool() == Some(true) {
            return Self::Running;
        }
        match reply["status"].as_str().unwrap_or_default() {
            "inmigrate" => Self::Incoming,
            "io-error" => Self::DiskFailed,
            status if PAUSED.contains(&status) => Self::Paused(status.to_owned()),
            status => Self::Failed(status.to_owned()),
        }
    }
}

/// QEMU's run states for a guest that was paused on command, or whose pause had its own event.
const PAUSED: [&str; 10] = [
    "colo",
    "finish-migrate",
    "guest-panicked",
    "paused",
    "postmigrate",
    "prelaunch",
    "restore-vm",
    "save-vm",
    "shutdown",
    "suspended",
];

/// An event of a machine, by itself or caused by a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QemuMachineEvent {
    /// The guest switched itself off (`guest`), or QEMU was told to end. The process remains, paused.
    GuestShutdown {
        /// The guest did it.
        guest: bool,
        /// QEMU's reason: `guest-shutdown`, `host-qmp-quit`, ...
        reason: String,
    },
    /// The guest restarted.
    Reset {
        /// The guest did it.
        guest: bool,
    },
    /// It is paused; [`QemuMachine::status`] gives the reason.
    Stopped,
    /// It runs.
    Resumed,
    /// The guest's kernel panicked; the machine is paused.
    Panicked,
    /// The guest no longer resets its watchdog. It keeps running.
    WatchdogExpired,
    /// QEMU is running but no longer responds: kill it.
    ControlLost { reason: String },
    /// The process has ended. The last event; every later call returns it again.
    Exited(QemuProcessExit),
}

/// A running QEMU with its QMP connection. Dropping it kills the process.
#[derive(Debug)]
pub struct QemuMachine {
    child: ChildProcess,
    qmp: QmpClient,
    /// A second monitor, which only saves devices.
    pub(crate) save_qmp: QmpClient,
    console: SerialConsole,
    screen_gate: LockstepScreenGate,
    /// Present if its device states leave that out.
    video: Option<Arc<VideoMemory>>,
    control_lost_reported: AtomicBool,
    /// For hotplugged virtio devices.
    pub(crate) virtio: VirtioOptions,
    /// The fixed number of queues of each disk, if vCPUs can be added.
    pub(crate) disk_queues: Option<u32>,
    /// Notified when a device is removed.
    pub(crate) device_deleted: Notify,
    /// The threads of the vCPUs, as QEMU last listed them.
    known_vcpu_threads: parking_lot::Mutex<Vec<i32>>,
    /// Set while the guest is slowed down.
    throttle: Mutex<Option<VcpuThrottle>>,
    /// Held during each save or load of device state.
    pub(crate) state_lock: Mutex<()>,
    /// A save has begun and may not have ended.
    pub(crate) save_pending: AtomicBool,
    /// Lock order: this, then `state_lock`.
    pub(crate) checkpoints: Mutex<DeviceCheckpointState>,
}

impl QemuMachine {
    /// Starts a QEMU and waits until its machine is initialised and its memory mapped. Then it is paused, or waits for
    /// device state.
    ///
    /// # Errors
    /// See [`QemuStartError`]; no process is left.
    pub async fn start(spawner: &QemuSpawner, config: MachineConfig) -> Result<Self, QemuStartError> {
        let name = config.name.clone();
        let virtio = config.virtio;
        let has_screen = config.screen;
        let disk_queues = config.hot_add.max_vcpus;
        let mut child = spawner.spawn(config).await?;
        let Some(QemuControlSockets { qmp, save_qmp, serial }) = child.sockets.take() else {
            unreachable!("a new child has its sockets")
        };
        let console = SerialConsole::start(serial, spawner.tasks())
            .map_err(|source| QemuStartError::Sockets { name: name.clone(), source })?;

        let (qmp, save_qmp) = match connect_monitors(qmp, save_qmp, spawner.tasks()).await {
            Ok(monitors) => monitors,
            // The connection ends just before the process does, and the exit status gives the reason.
            Err(source @ QmpError::Closed { .. }) => {
                return Err(match tokio::time::timeout(REPLY_TIMEOUT, child.exited()).await {
                    Ok(exit) => QemuStartError::Exited { name, exit },
                    Err(_) => QemuStartError::Qmp { name, source },
                });
            }
            Err(source) => return Err(QemuStartError::Qmp { name, source }),
        };

        match crate::device_state::save_blockers(&qmp).await {
            Ok(reasons) if reasons.is_empty() => {}
            Ok(reasons) => return Err(QemuStartError::Unsavable { name, reasons }),
            Err(source) => return Err(QemuStartError::Qmp { name, source }),
        }

        let mut video = None;
        if has_screen {
            match VideoMemory::find(&qmp, child.pid()).await {
                Ok(found) => video = Some(Arc::new(found)),
                Err(why) => tracing::info!(vm = name, %why, "every device state will include all video memory"),
            }
        }

        let machine = Self {
            screen_gate: LockstepScreenGate::default(),
            video,
            child,
            qmp,
            save_qmp,
            console,
            control_lost_reported: false.into(),
            virtio,
            disk_queues,
            device_deleted: Notify::new(),
            known_vcpu_threads: parking_lot::Mutex::default(),
            throttle: Mutex::new(None),
            state_lock: Mutex::new(()),
            save_pending: false.into(),
            checkpoints: Mutex::default(),
        };
        if let Err(why) = machine.vcpu_threads().await {
            tracing::info!(vm = name, %why, "the time that the guest waits for a core will not be measured");
        }
        Ok(machine)
    }

    /// The VM's name, as it appears in messages and in the process title.
    #[must_use]
    pub fn name(&self) -> &str {
        self.child.name()
    }

    /// The QEMU process, for its ID and its exit status.
    #[must_use]
    pub fn child(&self) -> &ChildProcess {
        &self.child
    }

    /// Its control connection.
    #[must_use]
    pub fn qmp(&self) -> &QmpClient {
        &self.qmp
    }

    /// The guest's serial port.
    #[must_use]
    pub fn console(&self) -> &SerialConsole {
        &self.console
    }

    /// The gate for its screen updates.
    #[must_use]
    pub fn screen_gate(&self) -> &LockstepScreenGate {
        &self.screen_gate
    }

    /// Its video memory, if its device states leave that out: whoever loads one [adds it](crate::with_video).
    #[must_use]
    pub fn video(&self) -> Option<&Arc<VideoMemory>> {
        self.video.as_ref()
    }

    /// Connects to its screen.
    ///
    /// # Errors
    /// It has none, or QEMU has ended.
    pub async fn screen(&self) -> std::io::Result<VncConnection> {
        VncConnection::open(&self.qmp, self.screen_gate.clone()).await
    }

    /// Gives away the handles for dirty tracking, once.
    ///
    /// # Errors
    /// The reason why there are none.
    pub fn take_tracking(&mut self) -> Result<DirtyTrackingHandles, DirtyTrackingUnavailable> {
        self.child.take_tracking()
    }

    /// Pauses the guest. Afterwards its vCPUs are stopped, its disk requests are complete and its NICs send nothing.
    /// QEMU first waits for disk writes, which may be held back, so any delay is normal (safety rule 16).
    ///
    /// # Errors
    /// [`QmpError::Rejected`] or [`QmpError::Closed`].
    pub async fn stop(&self) -> Result<(), QmpError> {
        self.execute_without_timeout("stop").await.map(drop)
    }

    /// Resumes the guest, without a timeout. Returns the pause duration, if QEMU reported its start and end.
    ///
    /// # Errors
    /// [`QmpError::Rejected`]: it does not run. [`QmpError::Closed`]: unknown.
    pub async fn cont(&self) -> Result<Option<Duration>, QmpError> {
        // QEMU refuses to continue until it has finished with a save that failed or was cancelled.
        loop {
            match self.wait_for_aborted_save().await {
                Err(slow @ (QmpError::Slow { .. } | QmpError::Busy { .. })) => {
                    tracing::warn!(vm = self.name(), %slow);
                    tokio::time::sleep(BUSY_RETRY_DELAY).await;
                }
                settled => break settled?,
            }
        }
        self.execute_without_timeout("cont").await?;
        self.presend_checkpoint();
        // QEMU sends the event before the reply.
        Ok(self.qmp.pause_duration())
    }

    /// See [`QmpClient::time_since_resume`].
    #[must_use]
    pub fn time_since_resume(&self) -> Option<Duration> {
        self.qmp.time_since_resume()
    }

    /// Presses the guest's power button. The guest decides what follows.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn powerdown(&self) -> Result<(), QmpError> {
        self.execute("system_powerdown", json!({})).await
    }

    /// Slows the guest down by `percent`, at most 99; 0 restores its full speed, and so does a failure.
    ///
    /// # Errors
    /// QEMU does not list the threads of its vCPUs, or the kernel refuses.
    pub async fn throttle(&self, percent: u8) -> Result<(), SetVcpuThrottleError> {
        let mut throttle = self.throttle.lock().await;
        if percent == 0 {
            // Dropping it restores the speed.
            *throttle = None;
            return Ok(());
        }

        // It is put back only on success. An error drops it, which restores full speed.
        let slowed = match throttle.take() {
            Some(throttle) => throttle,
            None => VcpuThrottle::new(self.child.pid(), &self.vcpu_threads().await?)?,
        };
        slowed.set(percent)?;
        *throttle = Some(slowed);
        Ok(())
    }

    /// The guest's vCPUs, as the host accounts for their threads.
    ///
    /// # Errors
    /// QEMU does not list their threads, or the kernel does not report on them.
    pub async fn vcpu_stats(&self) -> Result<VcpuStats, VcpuStatsError> {
        let threads = self.vcpu_threads().await?;
        Ok(VcpuStats::open(self.child.pid(), &threads)?)
    }

    /// The mean time for which its vCPUs have waited for a core. It needs no answer from QEMU, which may hang.
    #[must_use]
    pub fn vcpu_wait(&self) -> Duration {
        mean_run_delay(self.child.pid(), &self.known_vcpu_threads.lock())
    }

    /// The threads of the guest's vCPUs, each once: emulated vCPUs share one.
    async fn vcpu_threads(&self) -> Result<Vec<i32>, QmpError> {
        let reply = self.qmp.execute("query-cpus-fast", json!({}), REPLY_TIMEOUT).await?;
        let threads = reply.as_array().into_iter().flatten().filter_map(|cpu| cpu["thread-id"].as_i64());
        let mut threads: Vec<i32> = threads.filter_map(|thread| i32::try_from(thread).ok()).collect();
        threads.dedup();
        self.known_vcpu_threads.lock().clone_from(&threads);
        Ok(threads)
    }

    /// Tells QEMU to end; [`QemuMachineEvent::Exited`] follows.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn quit(&self) -> Result<(), QmpError> {
        match self.execute("quit", json!({})).await {
            // It may have exited before its reply.
            Err(QmpError::Closed { .. }) => Ok(()),
            result => result,
        }
    }

    /// Kills QEMU; [`QemuMachineEvent::Exited`] follows.
    pub fn kill(&self) {
        self.child.kill();
    }

    /// Asks for the state of the machine. It may take any time.
    ///
    /// # Errors
    /// [`QmpError::Rejected`] or [`QmpError::Closed`].
    pub async fn status(&self) -> Result<QemuMachineStatus, QmpError> {
        Ok(QemuMachineStatus::from_reply(&self.execute_without_timeout("query-status").await?))
    }

    /// Lists the disks with a failed request, from 0, each with QEMU's reason. QEMU never clears a reason, so while the
    /// guest waits for one disk the list may name others that work again. For people only: QEMU reports at most one
    /// such failure per second as an event.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn failed_disks(&self) -> Result<Vec<(usize, &'static str)>, QmpError> {
        let reply = self.qmp.execute("query-block", json!({}), REPLY_TIMEOUT).await?;
        let failed = reply.as_array().into_iter().flatten().filter_map(|disk| {
            let node = disk["inserted"]["node-name"].as_str()?;
            let why = match disk["io-status"].as_str()? {
                "nospace" => "no space left",
                "failed" => "a request failed",
                _ => return None,
            };
            // A resized disk's node name has its size as a suffix.
            let slot = node.strip_prefix("disk")?.split('-').next()?;
            Some((slot.parse().ok()?, why))
        });
        Ok(failed.collect())
    }

    /// Returns the next event. One consumer at a time. Cancelling it loses nothing. After [`QemuMachineEvent::Exited`]
    /// it returns that again at once.
    pub async fn next_event(&self) -> QemuMachineEvent {
        while let Some(event) = self.qmp.next_event().await {
            if event.name == "DEVICE_DELETED" {
                self.device_deleted.notify_waiters();
            }
            if let Some(event) = translate(&event) {
                return event;
            }
        }

        // Usually the connection ends because the process does. Report the other case once.
        if !self.control_lost_reported.load(Ordering::Relaxed) {
            if let Ok(exit) = tokio::time::timeout(CONTROL_GRACE, self.child.exited()).await {
                return QemuMachineEvent::Exited(exit);
            }
            self.control_lost_reported.store(true, Ordering::Relaxed);
            let reason = self.qmp.closed().unwrap_or_default();
            return QemuMachineEvent::ControlLost { reason };
        }
        QemuMachineEvent::Exited(self.child.exited().await)
    }

    /// Sends a command once and waits for its reply without a deadline.
    async fn execute_without_timeout(&self, command: &'static str) -> Result<Value, QmpError> {
        let mut pending = loop {
            match self.qmp.begin(command, json!({}), None) {
                Err(QmpError::Busy { .. }) => tokio::time::sleep(BUSY_RETRY_DELAY).await,
                begun => break begun?,
            }
        };
        loop {
            match pending.wait(REPLY_TIMEOUT).await {
                Err(slow @ QmpError::Slow { .. }) => tracing::warn!(vm = self.name(), %slow),
                answered => return answered,
            }
        }
    }
}

/// Connects to both monitors, and configures migration for saving and loading device state.
async fn connect_monitors(
    qmp: UnixStream,
    save_qmp: UnixStream,
    tasks: &TaskTracker,
) -> Result<(QmpClient, QmpClient), QmpError> {
    let (qmp, save_qmp) = tokio::try_join!(QmpClient::connect(qmp, tasks), QmpClient::connect(save_qmp, tasks))?;

    // `x-ignore-shared` leaves the guest's memory out of a state; `events` reports the end of a save or a load.
    let on = |capability: &str| json!({ "capability": capability, "state": true });
    let capabilities = json!({ "capabilities": [on("x-ignore-shared"), on("events")] });
    qmp.execute("migrate-set-capabilities", capabilities, REPLY_TIMEOUT).await?;

    let parameters = json!({
        "max-bandwidth": BANDWIDTH_MAX,
        "downtime-limit": DOWNTIME_LIMIT_MS_MAX,
        "announce-rounds": ANNOUNCE_ROUNDS,
    });
    qmp.execute("migrate-set-parameters", parameters, REPLY_TIMEOUT).await?;
    Ok((qmp, save_qmp))
}

/// Time between the end of the connection and the end of the process.
const CONTROL_GRACE: Duration = Duration::from_secs(2);

/// Translates an event of QEMU; `None` if it says nothing about the machine's state.
fn translate(event: &QmpEvent) -> Option<QemuMachineEvent> {
    let guest = || event.data["guest"].as_bool().unwrap_or(false);
    match event.name.as_str() {
        "SHUTDOWN" => {
            let reason = event.data["reason"].as_str().unwrap_or_default().to_owned();
            Some(QemuMachineEvent::GuestShutdown { guest: guest(), reason })
        }
        "RESET" => Some(QemuMachineEvent::Reset { guest: guest() }),
        "STOP" => Some(QemuMachineEvent::Stopped),
        "RESUME" => Some(QemuMachineEvent::Resumed),
        "GUEST_PANICKED" => Some(QemuMachineEvent::Panicked),
        // Of a machine without [`MachineConfig::watchdog`], QEMU resets the guest itself.
        "WATCHDOG" if event.data["action"] == "none" => Some(QemuMachineEvent::WatchdogExpired),
        _ => None,
    }
}
