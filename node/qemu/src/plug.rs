//! Disks and network cards that come and go while the guest runs, for which the machine must have ports, and disks that grow.

use std::{os::fd::OwnedFd, time::Duration};

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    devices::{self, Device, DiskFd, NicFd},
    machine::{Machine, REPLY_DEADLINE, Status},
    qmp::QmpError,
};

/// Interval at which a device is looked for that should go. Usually an event says so at once.
const LOOK: Duration = Duration::from_millis(500);
/// Pause before QEMU is asked again for what it refused.
const AGAIN: Duration = Duration::from_millis(20);
/// Run time after which the machine's clock, in milliseconds, is not zero.
const TICK: Duration = Duration::from_millis(2);

/// A device of a machine, by its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plugged {
    /// A disk.
    Disk(usize),
    /// A network card.
    Nic(usize),
}

impl Plugged {
    fn id(self) -> String {
        match self {
            Self::Disk(at) => devices::disk_id(at),
            Self::Nic(at) => devices::nic_id(at),
        }
    }
}

impl Machine {
    /// Plugs in a disk. The guest may use it before this returns.
    ///
    /// # Errors
    /// See [`QmpError`]. After [`QmpError::Rejected`] the machine does not have it.
    pub async fn plug_disk(&self, disk: DiskFd) -> Result<(), QmpError> {
        let (device, at) = (devices::disk(&disk, true, self.virtio), disk.at);
        // One may be left of a disk that the guest ejected.
        self.drop_drives(at).await?;
        self.add_drive(format!("disk{at}"), disk.socket, false).await?;
        let plugged = self.add_device(&device).await;
        if matches!(plugged, Err(QmpError::Rejected { .. })) {
            self.drop_drives(at).await?;
        }
        plugged
    }

    /// Gives disk `at` a new connection, over which it has `size` bytes, and tells the guest. The guest must be halted, and the old connection may
    /// have ended already.
    ///
    /// # Errors
    /// See [`QmpError`]. The disk may then be without a connection, so that its requests fail and are kept.
    pub async fn grow_disk(&self, at: usize, socket: OwnedFd, size: u64) -> Result<(), QmpError> {
        let device = format!("/machine/peripheral/vd{at}");
        let disks = self.qmp().execute("query-block", json!({}), REPLY_DEADLINE).await?;
        let is_it = |disk: &&Value| {
            disk["qdev"].as_str().is_some_and(|of| of == device || of.starts_with(&format!("{device}/")))
        };
        let disk = disks.as_array().into_iter().flatten().find(is_it);
        let old = disk.and_then(|disk| disk["inserted"]["node-name"].as_str()).map(str::to_owned);
        let new = format!("disk{at}-{size}");
        self.add_drive(new.clone(), socket, false).await?;
        let drive = json!({ "path": device, "property": "drive", "value": new });
        self.add("qom-set", drive).await?;
        self.add("block_resize", json!({ "node-name": new, "size": size })).await?;
        if let Some(old) = old {
            self.add("blockdev-del", json!({ "node-name": old })).await?;
        }
        Ok(())
    }

    /// Plugs in a network card.
    ///
    /// # Errors
    /// See [`QmpError`]. After [`QmpError::Rejected`] the machine does not have it.
    pub async fn plug_nic(&self, nic: NicFd) -> Result<(), QmpError> {
        let (device, at) = (devices::nic(&nic, true, self.virtio), nic.at);
        self.drop_netdev(at).await;
        let lent = self.lend(format!("nic{at}"), nic.tap).await?;
        self.add("netdev_add", json!({ "type": "tap", "id": format!("net{at}"), "fd": lent })).await?;
        let plugged = self.add_device(&device).await;
        if matches!(plugged, Err(QmpError::Rejected { .. })) {
            self.drop_netdev(at).await;
        }
        plugged
    }

    /// Asks the guest to let go of a device, unless it has ejected that. `false`: it does not run, and was not asked. Nobody may pause it meanwhile.
    ///
    /// A guest that is still booting misses the request. QEMU passes on another one once the machine's clock is past the time of the
    /// last, but takes a time of zero for "never". So no request is made before that clock has run.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn ask_to_let_go(&self, device: Plugged) -> Result<bool, QmpError> {
        if self.status().await? != Status::Running {
            return Ok(false);
        }
        sleep(TICK).await;
        match self.add("device_del", json!({ "id": device.id() })).await {
            // It is gone, or the guest has been asked before, and has not answered yet.
            Ok(()) | Err(QmpError::Rejected { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Waits for that. `false`: it has not within `most`, and still has the device; it may yet do so.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn has_let_go(&self, device: Plugged, most: Duration) -> Result<bool, QmpError> {
        let until = Instant::now() + most;
        loop {
            let deleted = self.deleted.notified();
            if !self.has(&device.id()).await? {
                return Ok(true);
            }
            if Instant::now() >= until {
                return Ok(false);
            }
            // Either way the next look tells.
            let _ = timeout_at(until.min(Instant::now() + LOOK), deleted).await;
        }
    }

    /// Ends the connection of a disk that the guest has let go of.
    ///
    /// # Errors
    /// See [`QmpError`].
    pub async fn drop_disk(&self, at: usize) -> Result<(), QmpError> {
        let until = Instant::now() + LOOK;
        loop {
            match self.drop_drives(at).await {
                // The device lets go of it a moment after it has left the machine.
                Err(QmpError::Rejected { .. }) if Instant::now() < until => sleep(AGAIN).await,
                dropped => return dropped,
            }
        }
    }

    async fn has(&self, id: &str) -> Result<bool, QmpError> {
        let devices = self.qmp().execute("qom-list", json!({ "path": "/machine/peripheral" }), REPLY_DEADLINE).await?;
        Ok(devices.as_array().into_iter().flatten().any(|device| device["name"] == id))
    }

    /// Removes the block devices of a disk that is gone. One that has grown has its size behind its number.
    async fn drop_drives(&self, at: usize) -> Result<(), QmpError> {
        let nodes = self.qmp().execute("query-named-block-nodes", json!({ "flat": true }), REPLY_DEADLINE).await?;
        let (own, grown) = (format!("disk{at}"), format!("disk{at}-"));
        let names = nodes.as_array().into_iter().flatten().filter_map(|node| node["node-name"].as_str());
        for name in names.filter(|name| **name == own || name.starts_with(&grown)) {
            self.add("blockdev-del", json!({ "node-name": name })).await?;
        }
        Ok(())
    }

    /// Removes the backend of a network card that is gone, if there is one.
    pub async fn drop_netdev(&self, at: usize) {
        // The only reason to refuse is that there is none.
        let _ = self.add("netdev_del", json!({ "id": format!("net{at}") })).await;
    }

    pub(crate) async fn add_drive(&self, name: String, socket: OwnedFd, read_only: bool) -> Result<(), QmpError> {
        let lent = self.lend(name.clone(), socket).await?;
        let server = json!({ "type": "fd", "str": lent });
        let node =
            json!({ "driver": "nbd", "node-name": name, "server": server, "discard": "unmap", "read-only": read_only });
        self.add("blockdev-add", node).await
    }

    async fn lend(&self, name: String, socket: OwnedFd) -> Result<String, QmpError> {
        self.qmp().begin("getfd", json!({ "fdname": name }), Some(socket))?.wait(REPLY_DEADLINE).await?;
        Ok(name)
    }

    async fn add_device(&self, device: &Device) -> Result<(), QmpError> {
        self.add("device_add", device.arguments()).await
    }

    pub(crate) async fn add(&self, command: &'static str, arguments: Value) -> Result<(), QmpError> {
        self.qmp().execute(command, arguments, REPLY_DEADLINE).await.map(drop)
    }
}
