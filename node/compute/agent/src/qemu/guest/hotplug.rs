//! Hotplug of disks, ISOs, NICs, vCPUs and memory.
//!
//! The cluster state lists a device for as long as the machine may have it (`pollux_state`, `apply/plugs`). In lockstep
//! a volume joins the epochs before the guest gets its disk, and a device is kept until the secondary has an epoch
//! without it (safety rule 27).

use std::{os::fd::OwnedFd, time::Duration};

use pollux_net::GuardRules;
use pollux_qemu::{CdromNbdSocket, DeviceSlot, DiskNbdSocket, GrowError, QmpError};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_state::{
    id::Generation,
    vm::{AttachedDisk, HotpluggableDevice, Nic, VmSpec},
};
use tokio::{
    sync::MutexGuard,
    time::{Instant, sleep},
};

use super::{super::error_context, QemuGuest};
use crate::hypervisor_traits::HotplugError;

/// Timeout for a guest to release a device. Linux needs a fraction of a second; a guest without a hotplug driver never
/// does.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of times that it is asked within that time: a guest misses requests until its kernel has come far enough.
const UNPLUG_ATTEMPTS: u32 = 4;
/// Timeout and poll interval for a guest to open a tray that it has locked.
const TRAY_TIMEOUT: Duration = Duration::from_secs(4);
const TRAY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time until the secondary has the next epoch, or the log has ended the pair.
const EPOCH_TIMEOUT: Duration = Duration::from_secs(4);

impl QemuGuest {
    /// Hotplugs a committed device from `spec`. Does nothing if already attached.
    pub(super) async fn hotplug(
        &self,
        generation: Generation,
        spec: &VmSpec,
        device: &HotpluggableDevice,
    ) -> Result<(), HotplugError> {
        let not_in_spec =
            || HotplugError::NotAttached(ReplicatedGuestError::new("it is not in the VM's specification"));
        match device {
            HotpluggableDevice::Disk(volume) => {
                let (_, slot) = spec.disk_slots().find(|(id, _)| id == volume).ok_or_else(not_in_spec)?;
                let plug = |socket| {
                    self.machine.plug_disk(DiskNbdSocket {
                        slot,
                        serial: self.drives.serial(*volume),
                        sata_port: None,
                        socket,
                    })
                };
                self.plug_volume(generation, AttachedDisk::data(*volume), Some(slot), plug).await
            }
            HotpluggableDevice::Iso(volume, drive) => {
                let insert = |socket| self.machine.insert_iso(CdromNbdSocket { drive: *drive, socket });
                self.plug_volume(generation, AttachedDisk::iso(*volume, *drive), None, insert).await
            }
            HotpluggableDevice::Nic(nic) => {
                let (nic, slot) = spec.nic_slots().find(|(listed, _)| listed.mac == nic.mac).ok_or_else(not_in_spec)?;
                self.plug_nic(generation, (nic, slot), self.nics.guard_rules(nic, &spec.nics)).await
            }
            HotpluggableDevice::Growth { to, .. } => {
                let dimms = self.dimm_slots.dimms_for(to.memory_mib).ok_or_else(not_in_spec)?;
                let _running = self.lock_running().await?;
                let what = "its vCPUs and memory";
                self.machine.grow(to.vcpus, dimms).await.map_err(|error| match error {
                    GrowError::AtFirstDevice(error) => classify_error(error, what),
                    GrowError::Partly(error) => HotplugError::Unknown(error_context(what)(error)),
                })?;

                // Lockstep measures the vCPU threads, and there may be more of them.
                if let Ok(vcpus) = self.machine.vcpu_stats().await {
                    self.lockstep().vcpus = Some(vcpus.into());
                }
                Ok(())
            }
        }
    }

    /// Opens a volume and has QEMU `plug` in its socket.
    async fn plug_volume<F: Future<Output = Result<(), QmpError>>>(
        &self,
        generation: Generation,
        disk: AttachedDisk,
        slot: Option<usize>,
        plug: impl FnOnce(OwnedFd) -> F,
    ) -> Result<(), HotplugError> {
        let socket = self.drives.add(generation, &disk, slot).await.map_err(HotplugError::NotAttached)?;
        let Some(socket) = socket else { return Ok(()) };

        let plugged = async {
            self.refresh_rescue_record().map_err(HotplugError::NotAttached)?;
            // The secondary must have an epoch that names the volume before the guest gets it (safety rule 27).
            self.wait_next_epoch_acked().await.map_err(HotplugError::NotAttached)?;
            let _running = self.lock_running().await?;
            plug(socket).await.map_err(|error| classify_error(error, "a volume"))
        };
        let plugged = plugged.await;

        // The volume is closed again only if the guest certainly lacks it.
        if matches!(plugged, Err(HotplugError::NotAttached(_))) {
            self.drives.mark_unplugged(disk.volume);
            let covered = self.wait_next_epoch_acked().await;
            self.drives.remove(disk.volume).await;
            // The secondary may resume from an epoch that includes the volume.
            covered.map_err(HotplugError::Unknown)?;
        }
        plugged
    }

    async fn plug_nic(
        &self,
        generation: Generation,
        (nic, slot): (&Nic, usize),
        rules: GuardRules,
    ) -> Result<(), HotplugError> {
        if self.nics.contains(nic.mac).await {
            return Ok(());
        }
        let created = self.factory.create_nic(self.vm, generation, (nic, slot), self.offloads, rules).await;
        let (port, nic_fd) = created.map_err(HotplugError::NotAttached)?;
        if let Some(rescuer) = &self.rescuer {
            let (_, handle) = &port;
            rescuer.hold_nic(handle).await;
        }
        self.nics.add(port).await;

        let plugged = async {
            let _running = self.lock_running().await?;
            self.machine.plug_nic(nic_fd).await.map_err(|error| classify_error(error, "a NIC"))?;
            self.nics.open_one(nic.mac, generation).await.map_err(HotplugError::Unknown)
        };
        let plugged = plugged.await;

        // The port is removed again only if the guest certainly lacks the NIC.
        if matches!(plugged, Err(HotplugError::NotAttached(_))) {
            self.nics.remove(nic.mac, &self.factory.roster.retired_counters).await;
        }
        plugged
    }

    /// Hot-unplugs a device. Does nothing if it is not attached.
    ///
    /// The guest releases it first. Its volume or port stays until the secondary has an epoch without it.
    pub(super) async fn hot_unplug(&self, spec: &VmSpec, device: &HotpluggableDevice, force: bool) -> GuestResult<()> {
        match device {
            HotpluggableDevice::Iso(volume, drive) => {
                self.eject(*drive, force).await?;
                self.drives.mark_unplugged(*volume);
                self.wait_next_epoch_acked().await?;
                self.machine.drop_iso(*drive).await;
                self.drives.remove(*volume).await;
            }
            HotpluggableDevice::Disk(volume) => {
                let Some(slot) = self.drives.slot_of(*volume) else { return Ok(()) };
                self.request_unplug(DeviceSlot::Disk(slot)).await?;
                self.drives.mark_unplugged(*volume);
                self.wait_next_epoch_acked().await?;
                self.machine.drop_disk(slot).await.map_err(error_context("a disk"))?;
                self.drives.remove(*volume).await;
            }
            HotpluggableDevice::Nic(nic) => {
                let slot = spec.nic_slots().find(|(listed, _)| listed.mac == nic.mac).map(|(_, slot)| slot);
                let Some(slot) = slot else { return Ok(()) };
                self.request_unplug(DeviceSlot::Nic(slot)).await?;
                self.wait_next_epoch_acked().await?;
                self.machine.drop_netdev(slot).await;
                self.nics.remove(nic.mac, &self.factory.roster.retired_counters).await;
            }
            HotpluggableDevice::Growth { .. } => return Err(ReplicatedGuestError::new("a guest cannot shrink")),
        }
        Ok(())
    }

    /// Empties a drive.
    async fn eject(&self, drive: u8, force: bool) -> GuestResult<()> {
        let until = Instant::now() + TRAY_TIMEOUT;
        let mut was_asked = false;
        while Instant::now() < until {
            let running = self.lock_running().await.map_err(ReplicatedGuestError::new)?;
            if !was_asked {
                was_asked = true;
                self.machine.open_tray(drive, force).await.map_err(error_context("its drive"))?;
            }
            if self.machine.eject_iso(drive).await.map_err(error_context("its drive"))? {
                return Ok(());
            }

            // Checkpoints need this lock, so it is not held during the wait.
            drop(running);
            sleep(TRAY_POLL_INTERVAL).await;
        }
        Err(ReplicatedGuestError::new("the guest is using the CD-ROM and has locked the tray"))
    }

    /// Asks the guest to release a device, and waits until it has.
    async fn request_unplug(&self, device: DeviceSlot) -> GuestResult<()> {
        let mut was_asked = false;
        for _ in 0..UNPLUG_ATTEMPTS {
            // QEMU refuses while it saves the devices.
            if let Some(_running) = self.run.lock_running().await {
                was_asked |= self.machine.request_unplug(device).await.map_err(error_context("a device"))?;
            }
            let unplugged = self.machine.wait_unplugged(device, UNPLUG_TIMEOUT / UNPLUG_ATTEMPTS).await;
            if unplugged.map_err(error_context("a device"))? {
                return Ok(());
            }
        }

        if !was_asked {
            return Err(ReplicatedGuestError::new("the guest is paused and cannot be asked to release it"));
        }
        Err(ReplicatedGuestError(format!(
            "the guest did not release it within {} s, but may do so later; it may still be booting, \
             or lack a hotplug driver",
            UNPLUG_TIMEOUT.as_secs()
        )))
    }

    /// Waits until the secondary, if any, would resume with the current devices.
    async fn wait_next_epoch_acked(&self) -> GuestResult<()> {
        let late = |_| ReplicatedGuestError::new("its secondary is not accepting checkpoints; try again in a moment");
        tokio::time::timeout(EPOCH_TIMEOUT, self.drives.wait_next_epoch_acked()).await.map_err(late)
    }

    /// Waits until nobody halts the guest, and keeps others from doing so.
    async fn lock_running(&self) -> Result<MutexGuard<'_, ()>, HotplugError> {
        let paused = || HotplugError::NotAttached(ReplicatedGuestError::new("it is paused now; try again in a moment"));
        self.run.lock_running().await.ok_or_else(paused)
    }
}

/// Tells from QEMU's error whether the machine certainly lacks the device.
fn classify_error(error: QmpError, what: &'static str) -> HotplugError {
    match error {
        QmpError::Rejected { .. } | QmpError::Busy { .. } => HotplugError::NotAttached(error_context(what)(error)),
        QmpError::Slow { .. } | QmpError::Closed { .. } => HotplugError::Unknown(error_context(what)(error)),
    }
}
