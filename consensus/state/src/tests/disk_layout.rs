//! The buses of a VM's disks, and its boot order.

use alloc::{vec, vec::Vec};

use super::fixture::spec;
use crate::{
    disk_layout::{
        BootDevice::{self, Cdrom, Disk},
        DiskBus::{self, Sata, Virtio},
        DiskLayoutChange,
    },
    id::VolumeId,
    vm::{AttachedDisk, HotpluggableDevice, VmSpec, VmSpecChange},
};

/// A VM that boots from the last of three disks, which is its only SATA disk.
fn mixed() -> VmSpec {
    spec("web").with_change(VmSpecChange {
        kernel: Some("".into()),
        initrd: Some("".into()),
        append: Some("".into()),
        disks: Some((1..=3).map(VolumeId).map(AttachedDisk::data).collect()),
        ..layout(Some(vec![Virtio, Virtio, Sata]), vec![Cdrom, Disk(2)])
    })
}

fn layout(buses: Option<Vec<DiskBus>>, boot_order: Vec<BootDevice>) -> VmSpecChange {
    VmSpecChange { disk_layout: DiskLayoutChange { buses, boot_order: Some(boot_order) }.boxed(), ..Default::default() }
}

fn buses(spec: &VmSpec) -> Vec<DiskBus> {
    spec.disk_buses().map(|(_, bus)| bus).collect()
}

#[test]
fn disks_keep_their_settings_when_another_is_removed() {
    let spec = mixed().without_device(&HotpluggableDevice::Disk(VolumeId(1)));
    assert_eq!(buses(&spec), [Virtio, Sata]);
    assert_eq!(spec.boot_disk(), Some(VolumeId(3)));

    let spec = spec.without_device(&HotpluggableDevice::Disk(VolumeId(3)));
    assert_eq!((buses(&spec), spec.boot_order()), (vec![Virtio], &[Cdrom][..]));
    assert_eq!(spec.validate(), Ok(()));
}

#[test]
fn a_new_boot_disk_takes_the_bus_of_the_old_one() {
    let mut spec = mixed();
    spec.insert_boot_disk(VolumeId(4));
    assert_eq!(buses(&spec), [Sata, Virtio, Virtio, Sata]);
    assert_eq!(spec.boot_disk(), Some(VolumeId(4)));
}

#[test]
fn a_count_of_sata_disks_replaces_the_buses() {
    let spec = mixed().with_change(VmSpecChange { sata_disks: Some(1), ..VmSpecChange::default() });
    assert_eq!(buses(&spec), [Sata, Virtio, Virtio]);
}

#[test]
fn leading_sata_disks_need_no_layout() {
    let change = layout(Some(vec![Sata, Sata]), vec![]);
    let spec = mixed().with_change(change);
    assert_eq!((spec.sata_disks, spec.disk_layout), (2, None));
}

#[test]
fn a_boot_order_names_existing_devices_once() {
    let with = |boot_order| mixed().with_change(layout(None, boot_order));
    assert_eq!(with(vec![Disk(2), Disk(0)]).validate(), Ok(()));
    assert!(with(vec![Disk(3)]).validate().is_err());
    assert!(with(vec![Cdrom, Cdrom]).validate().is_err());
    assert_eq!([" Disk2", "CDROM"].map(str::parse), [Ok(Disk(1)), Ok(Cdrom)]);
    assert!(["disk0", "disk256", "net"].iter().all(|text| text.parse::<BootDevice>().is_err()));
}
