//! Disks, discs and network cards of a guest that come and go while it runs.
//!
//! The log has a device for as long as the machine may have it (`pollux_state`, `apply/plugs`). In lockstep a volume belongs to the epochs
//! before the guest gets its disk, and a device is kept until the secondary has an epoch without it (safety rule 27).

use std::{os::fd::OwnedFd, time::Duration};

use pollux_qemu::{DiscFd, DiskFd, Plugged, QmpError};
use pollux_replication::GuestError;
use pollux_state::{
    id::Generation,
    vm::{Device, Disk, Nic, VmSpec},
};
use tokio::{
    sync::MutexGuard,
    time::{Instant, sleep},
};

use super::{super::failed, QemuGuest};
use crate::host::PlugError;

/// Maximum time for a guest to let go of a device. Linux needs a fraction of a second; a guest without a driver for that never does.
const LET_GO_MAX: Duration = Duration::from_secs(8);
/// Number of times that it is asked within that time: a guest misses requests until its kernel has come far enough.
const ASKS: u32 = 4;
/// Maximum time for a guest to open a tray that it has locked, and the pause between two looks at that.
const TRAY_MAX: Duration = Duration::from_secs(4);
const TRAY_LOOK: Duration = Duration::from_millis(100);
/// Maximum time until the secondary has the next epoch, or the log has ended the pair.
const EPOCH_MAX: Duration = Duration::from_secs(4);

impl QemuGuest {
    /// Plugs in a device that the guest has by the log's decision, as part of `spec`. Does nothing if it is there.
    pub(super) async fn plug_in(
        &self,
        generation: Generation,
        spec: &VmSpec,
        device: &Device,
    ) -> Result<(), PlugError> {
        let without = || PlugError::Without(GuestError("the log does not have it".into()));
        match device {
            Device::Disk(volume) => {
                let at = spec.disk_places().find(|(of, _)| of == volume).ok_or_else(without)?.1;
                let plug = |socket| self.machine.plug_disk(DiskFd { at, serial: self.drives.serial(*volume), socket });
                self.plug_volume(generation, Disk::data(*volume), Some(at), plug).await
            }
            Device::Disc(volume, drive) => {
                let insert = |socket| self.machine.insert(DiscFd { drive: *drive, socket });
                self.plug_volume(generation, Disk::disc(*volume, *drive), None, insert).await
            }
            Device::Nic(nic) => {
                let (nic, at) = spec.nic_places().find(|(of, _)| of.mac == nic.mac).ok_or_else(without)?;
                self.plug_nic(generation, (nic, at)).await
            }
        }
    }

    /// Brings a volume into use, and has QEMU `plug` its socket in.
    async fn plug_volume<F: Future<Output = Result<(), QmpError>>>(
        &self,
        generation: Generation,
        disk: Disk,
        at: Option<usize>,
        plug: impl FnOnce(OwnedFd) -> F,
    ) -> Result<(), PlugError> {
        let socket = self.drives.add(generation, &disk, at).await.map_err(PlugError::Without)?;
        let Some(socket) = socket else { return Ok(()) };
        let plugged = async {
            self.until_covered().await.map_err(PlugError::Without)?;
            let _running = self.runs_on().await?;
            plug(socket).await.map_err(|error| known(error, "a volume"))
        };
        let plugged = plugged.await;
        if matches!(plugged, Err(PlugError::Without(_))) {
            self.drives.is_let_go(disk.volume);
            let covered = self.until_covered().await;
            self.drives.remove(disk.volume).await;
            // The secondary may go on with an epoch that names the volume.
            covered.map_err(PlugError::Unknown)?;
        }
        plugged
    }

    async fn plug_nic(&self, generation: Generation, (nic, at): (&Nic, usize)) -> Result<(), PlugError> {
        if self.cards.has(nic.mac).await {
            return Ok(());
        }
        let made = self.maker.card(self.vm, generation, (nic, at), self.offloads).await;
        let (port, card) = made.map_err(PlugError::Without)?;
        self.cards.add(port).await;
        let plugged = async {
            let _running = self.runs_on().await?;
            self.machine.plug_nic(card).await.map_err(|error| known(error, "a network card"))?;
            self.cards.open_one(nic.mac, generation).await.map_err(PlugError::Unknown)
        };
        let plugged = plugged.await;
        if matches!(plugged, Err(PlugError::Without(_))) {
            self.cards.remove(nic.mac, &self.maker.census.gone).await;
        }
        plugged
    }

    /// Has the guest let go of a device. Does nothing if it has none.
    pub(super) async fn take_out(&self, spec: &VmSpec, device: &Device, force: bool) -> Result<(), GuestError> {
        match device {
            Device::Disc(volume, drive) => {
                self.eject(*drive, force).await?;
                self.drives.is_let_go(*volume);
                self.until_covered().await?;
                self.machine.drop_disc(*drive).await;
                self.drives.remove(*volume).await;
            }
            Device::Disk(volume) => {
                let Some(at) = self.drives.place(*volume) else { return Ok(()) };
                self.have_let_go(Plugged::Disk(at)).await?;
                self.drives.is_let_go(*volume);
                self.until_covered().await?;
                self.machine.drop_disk(at).await.map_err(failed("a disk"))?;
                self.drives.remove(*volume).await;
            }
            Device::Nic(nic) => {
                let at = spec.nic_places().find(|(of, _)| of.mac == nic.mac).map(|(_, at)| at);
                let Some(at) = at else { return Ok(()) };
                self.have_let_go(Plugged::Nic(at)).await?;
                self.until_covered().await?;
                self.machine.drop_netdev(at).await;
                self.cards.remove(nic.mac, &self.maker.census.gone).await;
            }
        }
        Ok(())
    }

    /// Empties a drive.
    async fn eject(&self, drive: u8, force: bool) -> Result<(), GuestError> {
        let (until, mut was_asked) = (Instant::now() + TRAY_MAX, false);
        while Instant::now() < until {
            let running = self.runs_on().await.map_err(|error| GuestError(error.to_string()))?;
            if !std::mem::replace(&mut was_asked, true) {
                self.machine.open_tray(drive, force).await.map_err(failed("its drive"))?;
            }
            if self.machine.take_disc(drive).await.map_err(failed("its drive"))? {
                return Ok(());
            }
            drop(running);
            sleep(TRAY_LOOK).await;
        }
        Err(GuestError("the guest uses the disc, and has locked the tray".into()))
    }

    async fn have_let_go(&self, device: Plugged) -> Result<(), GuestError> {
        let mut was_asked = false;
        for _ in 0..ASKS {
            // QEMU refuses while it saves the devices.
            if let Some(_running) = self.run.without_halts().await {
                was_asked |= self.machine.ask_to_let_go(device).await.map_err(failed("a device"))?;
            }
            if self.machine.has_let_go(device, LET_GO_MAX / ASKS).await.map_err(failed("a device"))? {
                return Ok(());
            }
        }
        if !was_asked {
            return Err(GuestError("its guest stands still, and cannot be asked to let go of it".into()));
        }
        Err(GuestError(format!(
            "the guest has not let go of it within {} s, and may still do so later; perhaps it is still booting, or has no driver for that",
            LET_GO_MAX.as_secs()
        )))
    }

    /// Waits until a secondary, if there is one, would go on with the devices as they are now.
    async fn until_covered(&self) -> Result<(), GuestError> {
        let late = |_| GuestError("its second node takes no epochs now; try again in a moment".into());
        tokio::time::timeout(EPOCH_MAX, self.drives.until_covered()).await.map_err(late)
    }

    /// Waits until nobody halts the guest, and keeps others from doing so.
    async fn runs_on(&self) -> Result<MutexGuard<'_, ()>, PlugError> {
        let paused = || PlugError::Without(GuestError("it is paused now; try again in a moment".into()));
        self.run.without_halts().await.ok_or_else(paused)
    }
}

/// Tells from QEMU's error whether the machine certainly lacks the device.
fn known(error: QmpError, what: &'static str) -> PlugError {
    match error {
        QmpError::Rejected { .. } | QmpError::Busy { .. } => PlugError::Without(failed(what)(error)),
        QmpError::Slow { .. } | QmpError::Closed { .. } => PlugError::Unknown(failed(what)(error)),
    }
}
