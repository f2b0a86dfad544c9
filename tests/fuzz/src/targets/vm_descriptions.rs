//! The description of a VM from another hypervisor: OVF, VMX, libvirt XML or a Proxmox configuration.

use pollux_vm_source::description::parse;

pub(crate) fn run(bytes: &[u8]) {
    let Ok(Some(vm)) = parse(bytes, None) else { return };
    assert!(vm.uefi || !vm.secure_boot);
    assert!(vm.nics.iter().flat_map(|nic| &nic.mac).all(|mac| mac.len() == 17), "{:?}", vm.nics);
}
