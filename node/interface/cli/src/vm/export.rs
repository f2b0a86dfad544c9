//! `pollux vm export`: a VM's definition, as a file for `pollux vm create --file` and `pollux apply`.

use pollux_api::{CreateNic, CreateVm, Firmware, VmView, vm_file::VmSpecFile};

use crate::{
    CliContext,
    dry_run::is_unsupported,
    exit::{CliError, CliExit},
    output::show,
    suggest,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm export web > web.toml
  pollux vm create web2 --file web.toml --volume web2-root
  pollux apply -f web.toml                   # after an edit

The file has the definition of the VM at its next start. It does not have the VM's node or the content of its volumes \
(see `pollux volume export`). Remove the MAC addresses before you create a second VM from it.";

pub(crate) async fn run(context: &CliContext, name: &str) -> Result<(), CliError> {
    let vm = suggest::find_vm(&context.client, name).await?;
    let serials = vm.disks.iter().map(|disk| (disk.volume.clone(), disk.serial.clone())).collect();
    let spec = match context.client.vm_definition(name).await {
        Ok(definition) => definition.spec,
        Err(error) if is_unsupported(&error) => legacy_definition(vm),
        Err(error) => return Err(error.into()),
    };
    let file = VmSpecFile { serials, ..VmSpecFile::from(spec) };
    let text = file.to_text().map_err(|error| CliError::new(CliExit::Internal, format!("VM {name}: {error}")))?;
    show(context.format, &file, |_| text)
}

/// Reconstructs the definition for a daemon that does not serve it. Such a daemon has no newer settings than these.
fn legacy_definition(vm: VmView) -> CreateVm {
    let pending = vm.pending_changes().cloned().unwrap_or_default();
    let current = CreateVm {
        name: vm.name,
        memory_mib: Some(vm.memory_mib),
        vcpus: Some(vm.vcpus),
        kernel: vm.kernel,
        initrd: vm.initrd,
        append: vm.append,
        nics: vm.nics.into_iter().map(CreateNic::from).collect(),
        volumes: vm.disks.into_iter().map(|disk| disk.volume).collect(),
        screen: vm.screen,
        discs: vm.discs.into_iter().map(|iso| iso.volume).collect(),
        firmware: if vm.firmware.is_some() { Firmware::Uefi } else { Firmware::Bios },
        firmware_vars: vm.firmware,
        secure_boot: Some(vm.secure_boot),
        tpm: Some(vm.tpm.is_some()),
        tpm_state: vm.tpm,
        windows: vm.windows,
        machine: vm.machine,
        cpu: vm.cpu,
        hotplug: Some(vm.hotplug),
        watchdog: vm.watchdog,
        priority: vm.priority,
        autostart: vm.autostart,
        protection: Some(vm.protection),
        placement: vm.placement,
        ..CreateVm::from(VmSpecFile::default())
    };
    current.with_changes(pending)
}

#[cfg(test)]
mod tests {
    use pollux_api::SetVm;

    use super::{super::view::tests::web, *};

    #[test]
    fn what_is_written_is_read_as_the_same() {
        let next = SetVm { memory_mib: Some(4096), initrd: Some("/boot/\"odd\".img".into()), ..SetVm::default() };
        let placement =
            pollux_api::SetVmAffinity { labels: vec!["ssd".into()], ..pollux_api::SetVmAffinity::default() };
        let vm = VmView { next: Some(next.into()), placement, protection: pollux_api::Protection::Restart, ..web() };
        let file = VmSpecFile::from(legacy_definition(vm));
        let text = file.to_text().unwrap();
        assert_eq!(VmSpecFile::parse(&text).unwrap(), file, "{text}");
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
