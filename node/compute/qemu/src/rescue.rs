//! Saves a machine whose daemon has died (safety rule 37, [ADR 0071]). This runs in the machine's rescuer.
//!
//! The guest has no effects any more: its frames have no reader, and its disk requests fail and stay in their devices.
//! But QEMU saves nothing unless it can flush every disk. So the stopped guest's disks are replaced by empty block
//! nodes. These would acknowledge any write, so the guest must never run again in this QEMU.
//!
//! [ADR 0071]: ../../../../docs/adr/0071-crash-rescue.md

mod mailbox;

use std::{io, os::fd::OwnedFd, time::Duration};

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::task::TaskTracker;

pub use self::mailbox::{RescueDescriptor, RescueDescriptors, RescueMailbox};
use crate::{
    DeviceCheckpointError, DeviceStateSaveError, QemuMachineStatus, QmpClient, QmpError,
    device_checkpoint::DeviceStateFile,
    device_state::{STATE_TIMEOUT, migrate_to_pipe, wait_until_save_has_ended},
    fd_passing::into_async,
    initializing_devices,
    machine_config::DAEMON_MONITORS,
};

/// Interval at which QEMU is asked again, and time for which a guest runs between two checks of its drivers.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A guest could not be saved.
#[derive(Debug, thiserror::Error)]
pub enum RescueError {
    #[error("its QEMU had not started yet")]
    NoMonitor,
    #[error("the guest had powered off or failed (QEMU: {0})")]
    GuestEnded(String),
    #[error("its QEMU exited")]
    Exited,
    #[error("cannot connect its TPM")]
    Tpm(#[source] io::Error),
    #[error(transparent)]
    Qmp(#[from] QmpError),
    #[error(transparent)]
    Devices(#[from] DeviceCheckpointError),
    #[error(transparent)]
    Save(#[from] DeviceStateSaveError),
}

/// The control connection to a machine whose daemon has died.
#[derive(Debug)]
pub struct OrphanedMachine {
    name: String,
    qmp: QmpClient,
}

/// A machine that its rescuer has saved.
#[derive(Debug)]
pub struct RescuedMachine {
    /// The device state, which includes the video memory.
    pub devices: Bytes,
    /// QEMU had stopped the guest for a failed disk request. It then saves KVM's clock as it is at the save, whereas
    /// that of a paused guest dates from the pause.
    pub is_disk_failed: bool,
}

impl OrphanedMachine {
    /// Takes control of the machine, and pauses its guest.
    ///
    /// # Errors
    /// See [`RescueError`].
    pub async fn pause(name: String, descriptors: &mut RescueDescriptors) -> Result<Self, RescueError> {
        let tasks = TaskTracker::new();
        // QEMU may be waiting for its TPM, and answers nothing until then.
        for (qemu, swtpm) in RescueDescriptor::TPM_CHANNELS {
            if let Some(qemu) = descriptors.take(qemu)
                && let Some(swtpm) = descriptors.take(swtpm)
            {
                relay(qemu, swtpm, &tasks).map_err(RescueError::Tpm)?;
            }
        }

        let monitor = descriptors.take(RescueDescriptor::Monitor).ok_or(RescueError::NoMonitor)?;
        let machine = Self { name, qmp: QmpClient::connect(monitor.into(), &tasks).await? };
        machine.execute("stop").await?;
        Ok(machine)
    }

    /// Saves the machine. A driver that is setting up a device gets up to `driver_timeout` for that (safety rule 24).
    /// The machine must be killed next, even after an error.
    ///
    /// # Errors
    /// See [`RescueError`].
    pub async fn save(self, driver_timeout: Duration) -> Result<RescuedMachine, RescueError> {
        let saving = async {
            self.wait_for_last_commands().await?;
            let status = self.stop_at_safe_point(driver_timeout).await?;
            self.replace_disks().await?;
            let devices = migrate_to_pipe(&self.qmp, &self.name).await?;
            Ok(RescuedMachine { devices, is_disk_failed: matches!(status, QemuMachineStatus::DiskFailed) })
        };
        let connection_ends = async { while self.qmp.next_event().await.is_some() {} };
        tokio::select! {
            biased;
            saved = saving => saved,
            () = connection_ends => Err(RescueError::Exited),
        }
    }

    /// Waits until QEMU is done with the dead daemon's commands. One of them may be a `cont`, or a save.
    async fn wait_for_last_commands(&self) -> Result<(), QmpError> {
        for monitor in DAEMON_MONITORS {
            let is_connected = json!({ "path": format!("/chardevs/{monitor}"), "property": "connected" });
            while self.execute_with("qom-get", is_connected.clone()).await? == true {
                sleep(POLL_INTERVAL).await;
            }
        }
        wait_until_save_has_ended(&self.qmp).await
    }

    /// Stops the guest for good, in a state that QEMU can save and from which its drivers can continue.
    async fn stop_at_safe_point(&self, driver_timeout: Duration) -> Result<QemuMachineStatus, RescueError> {
        let deadline = Instant::now() + driver_timeout;
        let mut devices = DeviceStateFile::share(&self.qmp).await?;
        loop {
            self.execute("stop").await?;
            let status = QemuMachineStatus::from_reply(&self.execute("query-status").await?);
            let must_run = match &status {
                // QEMU refuses a second save until the guest has run.
                QemuMachineStatus::Paused(status) if status == "postmigrate" => true,
                QemuMachineStatus::Paused(status) if status == "paused" => {
                    Instant::now() < deadline && !initializing_devices(&devices.save(&self.qmp).await?).is_empty()
                }
                // It would stop again at its first instruction, or has not executed that yet.
                QemuMachineStatus::DiskFailed => false,
                QemuMachineStatus::Paused(status) if status == "prelaunch" => false,
                QemuMachineStatus::Running => continue,
                QemuMachineStatus::Incoming => return Err(RescueError::GuestEnded("inmigrate".to_owned())),
                QemuMachineStatus::Paused(status) | QemuMachineStatus::Failed(status) => {
                    return Err(RescueError::GuestEnded(status.clone()));
                }
            };
            if !must_run {
                return Ok(status);
            }

            self.execute("cont").await?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Gives each device that can write to the daemon an empty block node instead, and deletes the daemon's nodes.
    async fn replace_disks(&self) -> Result<(), QmpError> {
        let needs_flush = |node: &Value| node["drv"] == "nbd" && node["ro"] == false;

        let disks = self.execute("query-block").await?;
        for (number, disk) in disks.as_array().into_iter().flatten().enumerate() {
            if !needs_flush(&disk["inserted"]) {
                continue;
            }
            let name = format!("empty{number}");
            let size = &disk["inserted"]["image"]["virtual-size"];
            self.execute_with("blockdev-add", json!({ "driver": "null-co", "node-name": name, "size": size })).await?;
            self.execute_with("qom-set", json!({ "path": disk["qdev"], "property": "drive", "value": name })).await?;
        }

        // QEMU flushes a node even if no device has it, as during a hotplug.
        let nodes = self.execute_with("query-named-block-nodes", json!({ "flat": true })).await?;
        for node in nodes.as_array().into_iter().flatten().filter(|node| needs_flush(node)) {
            self.execute_with("blockdev-del", json!({ "node-name": node["node-name"] })).await?;
        }
        Ok(())
    }

    async fn execute(&self, command: &'static str) -> Result<Value, QmpError> {
        self.execute_with(command, json!({})).await
    }

    async fn execute_with(&self, command: &'static str, arguments: Value) -> Result<Value, QmpError> {
        self.qmp.execute(command, arguments, STATE_TIMEOUT).await
    }
}

/// Passes bytes between QEMU and swtpm, as the daemon did. A new TPM state is not written to its volume here: it is
/// part of the device state, and the next daemon stores it.
fn relay(qemu: OwnedFd, swtpm: OwnedFd, tasks: &TaskTracker) -> io::Result<()> {
    let mut qemu = into_async(qemu.into())?;
    let mut swtpm = into_async(swtpm.into())?;
    // If this fails, so does the save.
    tasks.spawn(async move { tokio::io::copy_bidirectional(&mut qemu, &mut swtpm).await });
    Ok(())
}
