//! The buses of a VM's disks.

use serde::{Deserialize, Serialize};

use crate::CreateVm;

/// The bus on which a guest sees a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DiskBus {
    /// virtio-blk.
    #[default]
    Virtio,
    /// SATA, for guests without virtio drivers. It cannot be hotplugged.
    #[serde(alias = "SATA")]
    Sata,
}

impl CreateVm {
    /// The bus of the disk at this position, counted from 0.
    #[must_use]
    pub fn bus(&self, position: usize) -> DiskBus {
        let by_count = if position < self.sata_disks.into() { DiskBus::Sata } else { DiskBus::Virtio };
        self.buses.get(position).copied().unwrap_or(by_count)
    }

    /// Sets the buses of all disks, as a definition reports them: `buses` stays empty if `sata_disks` says it all.
    pub fn set_buses(&mut self, buses: Vec<DiskBus>) {
        let leading = buses.iter().take_while(|bus| **bus == DiskBus::Sata).count();
        self.sata_disks = u8::try_from(leading).unwrap_or(u8::MAX);
        self.buses = if buses[leading..].contains(&DiskBus::Sata) { buses } else { Vec::new() };
    }
}
