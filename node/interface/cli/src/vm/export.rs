//! `pollux vm export`: a VM's definition, as a file for `pollux vm create --file`.

use pollux_api::{
    CreateNic, Firmware, Priority, VmView, Watchdog,
    vm_file::{VmFile, VmFileAffinity},
};

use super::super::{
    CliContext,
    exit::{CliError, CliExit},
    output::show,
    suggest,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm export web > web.toml
  pollux vm create web2 --file web.toml --volume web2-root

The file has the definition of the VM at its next start. It does not have the VM's node or the content of its volumes (see `pollux volume export`). Remove the MAC addresses before you create a second VM from it.";

pub(crate) async fn run(context: &CliContext, name: &str) -> Result<(), CliError> {
    let vm = suggest::find_vm(&context.client, name).await?;
    let file = file(vm);
    let text = file.to_text().map_err(|error| CliError::new(CliExit::Internal, format!("VM {name}: {error}")))?;
    show(context.format, &file, |_| text)
}

fn file(vm: VmView) -> VmFile {
    let next = *vm.next.unwrap_or_default();
    let some = |text: String| Some(text).filter(|text| !text.is_empty());
    let now = vm.nics.into_iter().map(|nic| CreateNic {
        bridge: nic.bridge,
        mac: Some(nic.mac),
        mtu: Some(nic.mtu),
        vlan: nic.vlan,
        trunk: nic.trunk,
    });
    let pollux_api::PlaceVm { nodes, labels, apart_from, together_with } = vm.placement;
    let windows = next.windows.unwrap_or(vm.windows);
    // With `windows` both are on unless the file says otherwise.
    let explicit = |has: bool| (has || windows).then_some(has);
    VmFile {
        name: Some(vm.name),
        memory: Some(next.memory_mib.unwrap_or(vm.memory_mib)),
        vcpus: Some(next.vcpus.unwrap_or(vm.vcpus)),
        kernel: some(next.kernel.unwrap_or(vm.kernel)),
        initrd: some(next.initrd.unwrap_or(vm.initrd)),
        append: some(next.append.unwrap_or(vm.append)),
        nic: next.nics.unwrap_or_else(|| now.collect()),
        serials: vm.disks.iter().map(|disk| (disk.volume.clone(), disk.serial.clone())).collect(),
        volumes: vm.disks.into_iter().map(|disk| disk.volume).collect(),
        screen: next.screen.unwrap_or(vm.screen).then_some(true),
        discs: vm.discs.into_iter().map(|disc| disc.volume).collect(),
        firmware: vm.firmware.as_ref().map(|_| Firmware::Uefi),
        firmware_vars: vm.firmware,
        secure_boot: explicit(next.secure_boot.unwrap_or(vm.secure_boot)),
        tpm: explicit(vm.tpm.is_some()),
        tpm_state: vm.tpm,
        windows: windows.then_some(true),
        machine: Some(next.machine.unwrap_or(vm.machine)),
        cpu: Some(next.cpu.unwrap_or(vm.cpu)),
        hotplug: Some(next.hotplug.unwrap_or(vm.hotplug)),
        watchdog: Some(next.watchdog.unwrap_or(vm.watchdog)).filter(|watchdog| *watchdog != Watchdog::None),
        priority: Some(vm.priority).filter(|priority| *priority != Priority::Normal),
        autostart: Some(vm.autostart),
        start: None,
        protect: Some(vm.protection).filter(|protection| *protection != pollux_api::Protection::None),
        node: None,
        place: VmFileAffinity { nodes, labels, apart_from, together_with },
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::SetVm;

    use super::{super::view::tests::web, *};

    #[test]
    fn what_is_written_is_read_as_the_same() {
        let next = SetVm { memory_mib: Some(4096), initrd: Some("/boot/\"odd\".img".into()), ..SetVm::default() };
        let placement = pollux_api::PlaceVm { labels: vec!["ssd".into()], ..pollux_api::PlaceVm::default() };
        let vm = VmView { next: Some(next.into()), placement, protection: pollux_api::Protection::Restart, ..web() };
        let file = file(vm);
        let text = file.to_text().unwrap();
        assert_eq!(VmFile::parse(&text).unwrap(), file, "{text}");
        insta::assert_snapshot!(text, @r#"
        name = "web"
        memory = 4096
        vcpus = 1
        kernel = "/boot/vmlinuz"
        initrd = '/boot/"odd".img'
        append = "console=ttyS0"
        machine = "pc-q35-7.2"
        cpu = "qemu64"
        hotplug = true
        autostart = true
        protect = "restart"

        [[nic]]
        bridge = "br0"
        mac = "52:54:00:00:00:01"
        mtu = 1500

        [place]
        labels = ["ssd"]
        "#);
    }
}
