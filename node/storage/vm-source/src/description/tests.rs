//! One VM in all formats, as people and tools save them.

mod losses;
mod readings;

use super::*;

const OVF: &str = include_str!("../../../../../tests/fixtures/vms/web.ovf");
const VMX: &str = include_str!("../../../../../tests/fixtures/vms/web.vmx");
const LIBVIRT: &str = include_str!("../../../../../tests/fixtures/vms/web.xml");
const PROXMOX: &str = include_str!("../../../../../tests/fixtures/vms/101.conf");

#[track_caller]
fn read(bytes: impl AsRef<[u8]>) -> SourceVm {
    parse(bytes.as_ref(), None).unwrap().unwrap()
}

/// The OVF with more elements in its hardware section.
fn ovf_with(elements: &str) -> String {
    OVF.replace("</VirtualHardwareSection>", &format!("{elements}</VirtualHardwareSection>"))
}

fn ovf_item(kind: u32, settings: &str) -> String {
    format!("<Item><ResourceType>{kind}</ResourceType>{settings}</Item>")
}

fn vmx_with(lines: &str) -> String {
    format!("{VMX}{lines}\n")
}

/// The domain with more elements in the first element of this name.
fn libvirt_with(within: &str, elements: &str) -> String {
    LIBVIRT.replacen(&format!("</{within}>"), &format!("{elements}</{within}>"), 1)
}

fn proxmox_with(lines: &str) -> String {
    PROXMOX.replace("cores:", &format!("{lines}\ncores:"))
}

#[test]
fn all_formats_describe_the_same_vm() {
    for (text, virtio) in [(OVF, false), (VMX, false), (LIBVIRT, true), (PROXMOX, true)] {
        let vm = read(text);
        assert_eq!(
            (&*vm.name, &*vm.notes, vm.vcpus, vm.memory_mib),
            ("Web", "Zoë & Co.", Some(2), Some(512)),
            "{text}"
        );
        assert!(vm.uefi && !vm.secure_boot && !vm.windows && vm.unsupported[0] == "USB devices", "{vm:?}");
        assert_eq!(vm.unsupported[1..].join(""), if text == PROXMOX { "its snapshots" } else { "" });
        assert_eq!(vm.unknown_settings, BTreeSet::new());
        assert_eq!((vm.nics[0].mac.as_deref(), vm.nics[0].virtio), (Some("00:50:56:ab:cd:ef"), virtio));
        let disks: Vec<_> =
            vm.disks.iter().map(|disk| format!("{:?}", disk.content).replace("disk-", "disk")).collect();
        assert!(
            disks.len() == 2 && disks[0].contains("disk1") && disks[1].contains("disk2"),
            "the boot disk is first: {disks:?}"
        );
        assert!(vm.disks.iter().all(|disk| disk.bus.implies_virtio_blk(false) == virtio));
        assert!(text == OVF || vm.uuid.as_deref() == Some("3d2c1b42-5f4e-7160-8293-a4b5c6d7e8f9"), "{vm:?}");
    }
}

#[test]
fn encodings_and_line_ends_do_not_matter() {
    for text in [OVF, VMX, LIBVIRT, PROXMOX] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(to_bytes).collect::<Vec<_>>();
        let latin1 =
            text.replace("UTF-8", "windows-1252").chars().map(|letter| u8::try_from(letter).unwrap()).collect();
        for bytes in [windows.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), latin1] {
            assert_eq!(read(bytes), read(text));
        }
    }
}

#[test]
fn prefixes_and_letter_case_do_not_matter() {
    assert_eq!(
        read(OVF.replace("rasd:", "ns2:").replace("<Item", "<ovf:ITEM").replace("</Item", "</ovf:ITEM")),
        read(OVF)
    );
    assert_eq!(read(VMX.replace("memSize", "MEMSIZE").replace("TRUE", "true").replace(" = ", "=")), read(VMX));
}

#[test]
fn entities_are_not_resolved_and_limits_hold() {
    let external =
        LIBVIRT.replace("<domain", "<!DOCTYPE domain [<!ENTITY x SYSTEM 'web.vmx'>]><domain").replace(">Web<", ">&x;<");
    assert!(!format!("{:?}", parse(external.as_bytes(), None)).contains("memSize"));
    assert!(parse("<domain>".repeat(100_000).as_bytes(), None).is_err());
    assert_eq!(
        parse((VMX.to_owned() + &"\n".repeat(DESCRIPTION_BYTES_MAX)).as_bytes(), None),
        Err(DescriptionError::TooLarge)
    );
    assert_eq!(parse(VMX.replace("512", "lots").as_bytes(), None), Err(DescriptionError::value("memsize", "lots")));
    assert_eq!(parse(b"QFI\xfb\0\0\0\x03", None), Ok(None));
}

#[test]
fn volumes_are_found_in_the_storage_configuration() {
    let configuration = b"dir: local\n\tpath /var/lib/vz\n\nlvmthin: local-lvm\n\tthinpool data\n\tvgname pve\n";
    let path = |disk: &SourceDisk| match &disk.content {
        DiskContent::Volume(volume) => storage::path_of(volume, configuration).unwrap(),
        other @ (DiskContent::Blank | DiskContent::File(_) | DiskContent::Rbd { .. } | DiskContent::Unavailable(_)) => {
            panic!("{other:?}")
        }
    };
    let paths: Vec<_> = read(PROXMOX).disks.iter().map(path).collect();
    assert_eq!(paths, ["/var/lib/vz/images/101/vm-101-disk-1.qcow2", "/dev/pve/vm-101-disk-2"]);

    let volume = StorageVolume { is_proxmox: true, storage: "nas".into(), name: "101/a.qcow2".into() };
    let moved = b"nfs: nas\n\tpath /mnt/nas\n\tcontent-dirs iso=isos,images=vm/disks\n";
    assert_eq!(storage::path_of(&volume, moved).unwrap(), "/mnt/nas/vm/disks/101/a.qcow2");
}

#[test]
fn disconnected_nics_are_named_and_only_virtio_scsi_implies_virtio() {
    let vmx = format!("{VMX}ethernet0.startConnected = \"FALSE\"\n");
    let libvirt = LIBVIRT.replace("</interface>", "<link state='down'/></interface>");
    for text in [vmx, libvirt, PROXMOX.replace("bridge=", "link_down=1,bridge=")] {
        assert!(read(&text).unsupported.iter().any(|loss| loss.contains("is disconnected")), "{text}");
    }
    let bus_with = |model: &str| {
        let disk = "<disk><source file='a'/><target dev='sda' bus='scsi'/></disk>";
        read(format!("<domain><devices>{disk}<controller type='scsi' model='{model}'/></devices></domain>")).disks[0]
            .bus
    };
    assert_eq!(["lsilogic", "virtio-scsi"].map(bus_with), [DiskBus::Emulated, DiskBus::VirtioScsi]);
}
