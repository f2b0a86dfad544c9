//! The ports to which a VM's disks and NICs are attached, so that they can be hotplugged.
//!
//! A device keeps its port for as long as the VM has it: guests name NICs after their slot.

use alloc::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    id::{MacAddr, VolumeId},
    limits::{DATA_DISKS_MAX, DISKS_PER_PORT_GROUP, NICS_MAX},
    vm::{DiskRole, Nic, VmSpec},
};

/// The port number of each device, below [`DATA_DISKS_MAX`] or [`NICS_MAX`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotplugPortAssignments {
    /// The port of each disk that the guest sees.
    pub disks: BTreeMap<VolumeId, u8>,
    /// The port of each NIC.
    pub nics: BTreeMap<MacAddr, u8>,
    /// Groups of disk ports beyond the first. Each port lengthens a checkpoint, so a VM gets them only when it needs
    /// them. It then keeps them.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub extra_disk_groups: u8,
}

fn is_zero(number: &u8) -> bool {
    *number == 0
}

impl VmSpec {
    /// The number of disks that its machine has room for.
    #[must_use]
    pub fn disk_slot_count(&self) -> usize {
        let extra_groups = self.ports.as_ref().map_or(0, |ports| usize::from(ports.extra_disk_groups));
        (1 + extra_groups) * DISKS_PER_PORT_GROUP
    }

    /// The same VM with ports.
    #[must_use]
    pub fn with_ports(mut self) -> Self {
        self.ports.get_or_insert_default();
        self.assign_ports()
    }

    /// The same VM with a port for each device, if it has ports. Devices keep theirs; new ones get the lowest free
    /// ones in their order. Also lowers its count of SATA disks to the number of disks that it has.
    #[must_use]
    pub fn assign_ports(mut self) -> Self {
        let disk_count = u8::try_from(self.data_disks().count()).unwrap_or(u8::MAX);
        self.sata_disks = self.sata_disks.min(disk_count);

        let disks = self.disks.iter().filter(|disk| disk.role == DiskRole::Data).map(|disk| disk.volume);
        if let Some(ports) = &mut self.ports {
            assign(&mut ports.disks, disks);
            // Disk ports come in groups. Each port lengthens a checkpoint, so a VM gets a further group only when it
            // needs one. It then keeps it.
            let last_group = ports.disks.values().max().map_or(0, |port| usize::from(*port) / DISKS_PER_PORT_GROUP);
            ports.extra_disk_groups = ports.extra_disk_groups.max(u8::try_from(last_group).unwrap_or(u8::MAX));
            assign(&mut ports.nics, self.nics.iter().map(|nic| nic.mac));
        }
        self
    }

    /// The slot of each disk that the guest sees, below [`DATA_DISKS_MAX`]: its port, or its number on the root bus.
    pub fn disk_slots(&self) -> impl Iterator<Item = (VolumeId, usize)> {
        self.data_disks().enumerate().map(|(number, disk)| {
            let port = self.ports.as_ref().and_then(|ports| ports.disks.get(&disk.volume));
            (disk.volume, port.map_or(number, |port| usize::from(*port)))
        })
    }

    /// The slot of each NIC, below [`NICS_MAX`]: its port, or its number on the root bus.
    pub fn nic_slots(&self) -> impl Iterator<Item = (&Nic, usize)> {
        self.nics.iter().enumerate().map(|(number, nic)| {
            let port = self.ports.as_ref().and_then(|ports| ports.nics.get(&nic.mac));
            (nic, port.map_or(number, |port| usize::from(*port)))
        })
    }

    /// True if it has no ports, or exactly one for each device.
    pub(crate) fn has_valid_ports(&self) -> bool {
        let Some(ports) = &self.ports else { return true };
        let disks: BTreeSet<VolumeId> = self.data_disks().map(|disk| disk.volume).collect();
        let nics: BTreeSet<MacAddr> = self.nics.iter().map(|nic| nic.mac).collect();
        ports.disks.keys().eq(&disks)
            && ports.nics.keys().eq(&nics)
            && self.disk_slot_count() <= DATA_DISKS_MAX
            && are_distinct_and_below(ports.disks.values(), self.disk_slot_count())
            && are_distinct_and_below(ports.nics.values(), NICS_MAX)
    }
}

/// Frees the ports of devices that are gone, and gives each new device the lowest free port.
fn assign<D: Ord + Copy>(ports: &mut BTreeMap<D, u8>, devices: impl Iterator<Item = D> + Clone) {
    let present: BTreeSet<D> = devices.clone().collect();
    ports.retain(|device, _| present.contains(device));
    for device in devices {
        if !ports.contains_key(&device) {
            let taken: BTreeSet<u8> = ports.values().copied().collect();
            // A specification with more devices than there are ports is refused as such.
            let free = (0..=u8::MAX).find(|port| !taken.contains(port)).unwrap_or(u8::MAX);
            ports.insert(device, free);
        }
    }
}

/// True if no port occurs twice, and all are below `max`.
fn are_distinct_and_below<'a>(ports: impl Iterator<Item = &'a u8> + Clone, max: usize) -> bool {
    let all: BTreeSet<&u8> = ports.clone().collect();
    all.len() == ports.count() && all.iter().all(|port| usize::from(**port) < max)
}
