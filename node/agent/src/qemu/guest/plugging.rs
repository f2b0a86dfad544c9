//! Disks and network cards of a guest that come and go while it runs.
//!
//! The log has a device for as long as the machine may have it (`pollux_state`, `apply/plugs`).

use std::time::Duration;

use pollux_qemu::QmpError;
use pollux_replication::GuestError;
use pollux_state::{
    id::{Generation, VolumeId},
    vm::{Device, Nic, VmSpec},
};
use tokio::sync::MutexGuard;

use super::{super::failed, QemuGuest};
use crate::host::PlugError;

/// Maximum time for a guest to let go of a device. Linux needs a fraction of a second; a guest that is still booting, or
/// has no driver for it, never does.
const LET_GO_MAX: Duration = Duration::from_secs(8);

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
                self.plug_disk(generation, (*volume, at)).await
            }
            Device::Nic(nic) => {
                let (nic, at) = spec.nic_places().find(|(of, _)| of.mac == nic.mac).ok_or_else(without)?;
                self.plug_nic(generation, (nic, at)).await
            }
        }
    }

    async fn plug_disk(&self, generation: Generation, disk: (VolumeId, usize)) -> Result<(), PlugError> {
        let drive = self.drives.add(generation, disk).await.map_err(PlugError::Without)?;
        let Some(drive) = drive else { return Ok(()) };
        let plugged = async {
            let _running = self.runs_on().await?;
            self.machine.plug_disk(drive).await.map_err(|error| known(error, "a disk"))
        };
        let plugged = plugged.await;
        if matches!(plugged, Err(PlugError::Without(_))) {
            self.drives.remove(disk.0).await;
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
        // Lockstep begins with that, and holds the frames of all cards there are afterwards.
        if self.drives.is_paired() {
            self.cards.remove(nic.mac, &self.maker.census.gone).await;
            return Err(PlugError::Without(GuestError("it is in lockstep by now".into())));
        }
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
    pub(super) async fn take_out(&self, spec: &VmSpec, device: &Device) -> Result<(), GuestError> {
        let kept = || {
            GuestError(format!(
                "the guest has not let go of it within {} s, and may still do so later; perhaps it is still booting, or has no driver \
                 for that",
                LET_GO_MAX.as_secs()
            ))
        };
        match device {
            Device::Disk(volume) => {
                let Some(at) = self.drives.place(*volume) else { return Ok(()) };
                let gone = self.machine.unplug_disk(at, LET_GO_MAX).await.map_err(failed("a disk"))?;
                if !gone {
                    return Err(kept());
                }
                self.drives.remove(*volume).await;
            }
            Device::Nic(nic) => {
                let at = spec.nic_places().find(|(of, _)| of.mac == nic.mac).map(|(_, at)| at);
                let Some(at) = at else { return Ok(()) };
                let gone = self.machine.unplug_nic(at, LET_GO_MAX).await.map_err(failed("a network card"))?;
                if !gone {
                    return Err(kept());
                }
                self.cards.remove(nic.mac, &self.maker.census.gone).await;
            }
        }
        Ok(())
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
