//! An import names each of its losses.

use super::*;

#[track_caller]
fn assert_lost(description: &str, expected: &str) {
    let vm = read(description);
    assert!(vm.unsupported.iter().any(|loss| loss.contains(expected)), "{expected}: {vm:?}");
}

#[test]
fn a_setting_without_a_rule_is_named_in_every_format() {
    let cases = [
        (vmx_with("quantum0.present = \"TRUE\""), "quantum0.present"),
        (vmx_with("scsi0:0.quantum = \"1\""), "disk.quantum"),
        (proxmox_with("quantum0: 1"), "quantum0"),
        (PROXMOX.replace("iothread=1", "quantum=1"), "disk.quantum"),
        (PROXMOX.replace("tag=20", "quantum=1"), "net.quantum"),
        (libvirt_with("devices", "<quantum/>"), "devices/quantum"),
        (libvirt_with("interface", "<quantum bits='2'/>"), "devices/interface/quantum@bits"),
        (ovf_with("<Config key='quantum' value='1'/>"), "quantum"),
        (ovf_with("<ExtraConfig key='quantum' value='1'/>"), "quantum"),
        (ovf_with(&ovf_item(6, "<Quantum>1</Quantum>")), "item/quantum"),
        (OVF.replace("</VirtualSystem>", "<QuantumSection/></VirtualSystem>"), "quantumsection"),
    ];
    for (description, key) in cases {
        assert_eq!(read(&description).unknown_settings, BTreeSet::from([key.to_owned()]));
    }
    assert_lost(&ovf_with(&ovf_item(99, "<ElementName>Quantum</ElementName>")), "\"Quantum\" of the resource type 99");
}

#[test]
fn the_settings_of_a_removed_device_are_no_loss() {
    assert_eq!(read(vmx_with("quantum0.present = \"FALSE\"\nquantum0.bits = \"2\"")), read(VMX));
}

#[test]
fn the_traits_of_a_disk_are_named() {
    let ovf_disk = |key: &str, value: &str| {
        let resource = "<rasd:HostResource>ovf:/disk/vmdisk2";
        OVF.replace(resource, &format!("<Config key='{key}' value='{value}'/>{resource}"))
    };
    let cases = [
        (vmx_with("scsi0.sharedBus = \"physical\""), "the sharing of scsi0:1"),
        (vmx_with("scsi0:1.sharing = \"multi-writer\""), "the sharing of scsi0:1"),
        (vmx_with("scsi0:1.mode = \"independent-nonpersistent\""), "scsi0:1 is nonpersistent"),
        (libvirt_with("disk", "<readonly/>"), "vdb is read-only"),
        (libvirt_with("disk", "<transient/>"), "vdb is nonpersistent"),
        (libvirt_with("disk", "<blockio logical_block_size='4096'/>"), "the sector size of vdb"),
        (PROXMOX.replace("iothread=1", "ro=1"), "scsi1 is read-only"),
        (PROXMOX.replace("iothread=1", "snapshot=1"), "scsi1 is nonpersistent"),
        (OVF.replace("ovf:diskId=\"vmdisk2\"", "shareable='true' diskId='vmdisk2'"), "the sharing of vmdisk2"),
        (ovf_disk("guestReadOnly", "true"), "vmdisk2 is read-only"),
        (ovf_disk("backing.diskMode", "independent_nonpersistent"), "vmdisk2 is nonpersistent"),
        (ovf_disk("virtualDiskFormat", "native_4k"), "the sector size of vmdisk2"),
    ];
    for (description, expected) in cases {
        assert_lost(&description, expected);
    }
    assert_eq!(read(vmx_with("scsi0.sharedBus = \"none\"\nscsi0:1.mode = \"independent-persistent\"")), read(VMX));
}

#[test]
fn lost_data_and_networks_are_named() {
    let cases = [
        (vmx_with("nvdimm0:0.present = \"TRUE\""), "NVDIMM"),
        (ovf_with(&ovf_item(20, "<ResourceSubType>vmware.nvdimm.device</ResourceSubType>")), "NVDIMM"),
        (vmx_with("checkpoint.vmState = \"web.vmss\""), "suspended"),
        (proxmox_with("lock: suspended"), "suspended"),
        (proxmox_with("vmstate: local:101/state.raw"), "suspended"),
        (LIBVIRT.replace("<source network=", "<source portgroup='dmz' network="), "the port group \"dmz\""),
        (libvirt_with("domain", "<clock offset='localtime'/>"), "local time"),
        (libvirt_with("os", "<boot dev='network'/>"), "booting from the network"),
    ];
    for (description, expected) in cases {
        assert_lost(&description, expected);
    }
}
