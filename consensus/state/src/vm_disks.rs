//! Reads and changes the [disk layout](crate::disk_layout) of a VM.

use alloc::{boxed::Box, collections::BTreeSet, format, vec::Vec};

use crate::{
    disk_layout::{BootDevice, DiskBus, DiskLayout, DiskLayoutChange},
    id::VolumeId,
    refusal::Refusal,
    vm::{AttachedDisk, VmSpec},
};

impl VmSpec {
    /// Its disks with their buses, in the guest's order.
    pub fn disk_buses(&self) -> impl Iterator<Item = (VolumeId, DiskBus)> {
        self.data_disks().zip(0..=u8::MAX).map(|(disk, position)| {
            let is_later = self.disk_layout.as_ref().is_some_and(|layout| layout.later_sata_disks.contains(&position));
            let is_sata = position < self.sata_disks || is_later;
            (disk.volume, if is_sata { DiskBus::Sata } else { DiskBus::Virtio })
        })
    }

    /// True if the volume is one of its SATA disks.
    #[must_use]
    pub fn is_sata(&self, volume: VolumeId) -> bool {
        self.disk_buses().any(|disk| disk == (volume, DiskBus::Sata))
    }

    /// True if a SATA disk follows a virtio disk.
    #[must_use]
    pub fn has_later_sata_disks(&self) -> bool {
        self.disk_layout.as_ref().is_some_and(|layout| !layout.later_sata_disks.is_empty())
    }

    /// The devices that the firmware tries before the others.
    #[must_use]
    pub fn boot_order(&self) -> &[BootDevice] {
        self.disk_layout.as_ref().map_or(&[], |layout| &layout.boot_order)
    }

    /// The first disk that the firmware tries. A VM with a kernel has none.
    #[must_use]
    pub fn boot_disk(&self) -> Option<VolumeId> {
        if !self.kernel.is_empty() {
            return None;
        }
        let first_listed = self.boot_order().iter().find_map(|device| match device {
            BootDevice::Disk(position) => Some(usize::from(*position)),
            BootDevice::Cdrom => None,
        });
        self.data_disks().nth(first_listed.unwrap_or(0)).map(|disk| disk.volume)
    }

    /// Puts its first disks on these buses, and the others on virtio.
    pub fn set_buses(&mut self, buses: &[DiskBus]) {
        let mut sata_positions: BTreeSet<u8> =
            (0..u8::MAX).zip(buses).filter(|(_, bus)| **bus == DiskBus::Sata).map(|(position, _)| position).collect();

        // The leading SATA disks are stored as a count, and only the later ones by position.
        self.sata_disks = 0;
        while sata_positions.remove(&self.sata_disks) {
            self.sata_disks += 1;
        }
        self.change_layout(|layout| layout.later_sata_disks = sata_positions);
    }

    /// Replaces its boot order.
    pub fn set_boot_order(&mut self, boot_order: Vec<BootDevice>) {
        self.change_layout(|layout| layout.boot_order = boot_order);
    }

    /// Applies a user's change, once the VM has its new disks. `has_new_sata_count`: the change set
    /// [`VmSpec::sata_disks`].
    pub(crate) fn apply_layout_change(&mut self, change: DiskLayoutChange, has_new_sata_count: bool) {
        // The VM may have fewer disks than before, and the layout refers to disks by position.
        self.trim_layout();
        if let Some(buses) = change.buses {
            self.set_buses(&buses);
        } else if has_new_sata_count {
            // All disks beyond that count become virtio disks.
            self.change_layout(|layout| layout.later_sata_disks.clear());
        }
        if let Some(boot_order) = change.boot_order {
            self.set_boot_order(boot_order);
        }
    }

    /// Changes the layout, which is stored only if it differs from the default.
    pub(crate) fn change_layout(&mut self, change: impl FnOnce(&mut DiskLayout)) {
        let mut layout = self.disk_layout.take().map(|layout| *layout).unwrap_or_default();
        change(&mut layout);
        self.disk_layout = (layout != DiskLayout::default()).then(|| Box::new(layout));
    }

    /// Drops the settings of the positions at which it no longer has a disk.
    fn trim_layout(&mut self) {
        let count = self.data_disks().count();
        self.change_layout(|layout| {
            layout.later_sata_disks.retain(|position| usize::from(*position) < count);
            layout.boot_order.retain(|device| device.exists_among(count));
        });
    }

    /// Inserts a new first disk, from which it boots. That takes the bus of the previous boot disk, for which the guest
    /// is known to have a driver.
    pub(crate) fn insert_boot_disk(&mut self, volume: VolumeId) {
        let is_sata = match self.boot_disk() {
            Some(previous) => self.is_sata(previous),
            // It boots from a kernel, or has no disk yet.
            None => self.sata_disks > 0,
        };
        let mut buses = Vec::from([if is_sata { DiskBus::Sata } else { DiskBus::Virtio }]);
        buses.extend(self.disk_buses().map(|(_, bus)| bus));
        self.disks.insert(0, AttachedDisk::data(volume));
        self.set_buses(&buses);
        // Without disks in the boot order, the first disk is the boot disk.
        self.change_layout(|layout| layout.boot_order.retain(|device| *device == BootDevice::Cdrom));
    }

    /// Removes a volume. The other disks keep their buses and their places in the boot order.
    pub(crate) fn remove_volume(&mut self, volume: VolumeId) {
        let removed = self.data_disks().zip(0..=u8::MAX).find(|(disk, _)| disk.volume == volume);
        let removed = removed.map(|(_, position)| position);
        let buses: Vec<_> = self.disk_buses().filter(|(disk, _)| *disk != volume).map(|(_, bus)| bus).collect();
        self.disks.retain(|disk| disk.volume != volume);
        // Only disks that the guest sees have a position.
        let Some(removed) = removed else { return };

        // Buses and boot order refer to disks by position, and the later disks have moved up by one.
        self.set_buses(&buses);
        self.change_layout(|layout| {
            layout.boot_order.retain(|device| *device != BootDevice::Disk(removed));
            for device in &mut layout.boot_order {
                if let BootDevice::Disk(position) = device
                    && *position > removed
                {
                    *position -= 1;
                }
            }
        });
    }

    /// Checks that the layout names only disks that it has, and each boot device once.
    pub(crate) fn check_disk_layout(&self) -> Result<(), Refusal> {
        let Some(layout) = &self.disk_layout else { return Ok(()) };
        let count = self.data_disks().count();
        if layout.later_sata_disks.last().is_some_and(|position| usize::from(*position) >= count) {
            return Err(Refusal::invalid("buses", format!("there are more of them than the VM's {count} disks")));
        }
        let mut listed = BTreeSet::new();
        for device in &layout.boot_order {
            if !device.exists_among(count) {
                return Err(Refusal::invalid("boot-order", format!("it names {device}, but the VM has {count} disks")));
            }
            if !listed.insert(device) {
                return Err(Refusal::invalid("boot-order", format!("{device} is listed twice; give it once")));
            }
        }
        Ok(())
    }
}
