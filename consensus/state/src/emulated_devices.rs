//! SATA disks and e1000e NICs, for guests without virtio drivers (ADR 0057).

use alloc::format;

use crate::{
    refusal::Refusal,
    vm::{HotpluggableDevice, VmSpec},
};

impl VmSpec {
    /// Refuses to add or remove an emulated device while the VM runs.
    pub(crate) fn check_hotpluggable(&self, device: &HotpluggableDevice) -> Result<(), Refusal> {
        let (field, kind) = match device {
            HotpluggableDevice::Disk(volume) if self.is_sata(*volume) => ("disks", "a SATA disk"),
            HotpluggableDevice::Nic(nic) if !nic.model.is_virtio() => ("nics", "an e1000e NIC"),
            HotpluggableDevice::Disk(_)
            | HotpluggableDevice::Nic(_)
            | HotpluggableDevice::Iso(..)
            | HotpluggableDevice::Growth { .. } => return Ok(()),
        };
        Err(Refusal::invalid(field, format!("{kind} cannot be hotplugged; stop VM {} first", self.name)))
    }
}
