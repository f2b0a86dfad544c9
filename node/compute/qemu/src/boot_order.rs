//! The boot index of each disk and CD-ROM drive. The firmware tries the lowest first.
//!
//! The user's boot order comes first, then the first disk, the CD-ROM drives and the other disks. Every disk needs an
//! index, because UEFI firmware does not even look at the others. An index depends on no other device, so it stays
//! unique when disks are hotplugged.

use crate::pci_devices::{CDROM_DRIVES, DISKS_MAX};

/// Each entry of a boot order takes as many indexes as there are CD-ROM drives. Index 0 is that of a kernel.
const ENTRY_INDEXES: usize = CDROM_DRIVES as usize;
const FIRST_ENTRY_INDEX: usize = 1;
/// The indexes of the devices that the boot order does not list.
const FIRST_DISK_INDEX: usize = FIRST_ENTRY_INDEX + (DISKS_MAX + 1) * ENTRY_INDEXES;
const CDROM_INDEX: usize = FIRST_DISK_INDEX + 1;
const LATER_DISK_INDEX: usize = CDROM_INDEX + ENTRY_INDEXES;

/// An entry of a boot order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootEntry {
    /// The disk at this position among the machine's disks.
    Disk(usize),
    /// The CD-ROM drives.
    Cdrom,
}

fn listed_index(order: &[BootEntry], entry: BootEntry) -> Option<usize> {
    let rank = order.iter().position(|listed| *listed == entry)?;
    Some(FIRST_ENTRY_INDEX + rank * ENTRY_INDEXES)
}

/// The index of the disk at `position`, which is in `slot`.
pub(crate) fn disk_index(order: &[BootEntry], position: usize, slot: usize) -> usize {
    let unlisted = if position == 0 { FIRST_DISK_INDEX } else { later_disk_index(slot) };
    listed_index(order, BootEntry::Disk(position)).unwrap_or(unlisted)
}

/// The index of a disk that is neither listed nor the first, such as a hotplugged one.
pub(crate) fn later_disk_index(slot: usize) -> usize {
    LATER_DISK_INDEX + slot
}

pub(crate) fn cdrom_index(order: &[BootEntry], drive: u8) -> usize {
    listed_index(order, BootEntry::Cdrom).unwrap_or(CDROM_INDEX) + usize::from(drive)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three disks and two drives, in the order in which the firmware tries them.
    fn tried(order: &[BootEntry]) -> Vec<String> {
        let disks = (0..3).map(|position| (disk_index(order, position, position), format!("disk{position}")));
        let drives = (0..CDROM_DRIVES).map(|drive| (cdrom_index(order, drive), format!("cd{drive}")));
        std::collections::BTreeMap::from_iter(disks.chain(drives)).into_values().collect()
    }

    #[test]
    fn listed_devices_come_first_and_none_is_left_out() {
        assert_eq!(tried(&[]), ["disk0", "cd0", "cd1", "disk1", "disk2"]);
        assert_eq!(tried(&[BootEntry::Cdrom, BootEntry::Disk(2)]), ["cd0", "cd1", "disk2", "disk0", "disk1"]);
    }
}
