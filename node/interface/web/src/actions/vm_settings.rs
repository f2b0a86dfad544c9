//! The dialogs for all that `vm set`, `vm grow`, `vm place` and `vm rename` change. They show the settings of the next
//! start, and send only what the user has changed.

use pollux_api::{CreateVm, DiskBus, Firmware, GuestWatchdogAction, VmOwnershipPhaseView, VmPlacementPriority, VmView};

use super::vm::verb;
use crate::{
    action_dialog::WebUiAction,
    form_field::{FormField, FormInputKind},
};

const MIB: u64 = 1 << 20;

pub(crate) fn all(vm: &VmView, next: &CreateVm) -> Vec<WebUiAction> {
    let mut actions = vec![resize(vm, next)];
    let can_grow = vm.max_vcpus.is_some() || vm.max_memory_mib.is_some();
    if can_grow && vm.phase != VmOwnershipPhaseView::Stopped {
        actions.push(hot_add(vm));
    }
    actions.extend([limits(vm), boot(vm, next), options(vm, next), affinity(vm), rename(vm)]);
    actions
}

fn set(vm: &VmView, label: &'static str, title: &str, about: &str) -> WebUiAction {
    let name = &vm.name;
    let request = format!("POST /v1/vms/{name}/set");
    WebUiAction::new(label, format!("{title} of {name}"), request, format!("vm set {name}")).about(about).only_changes()
}

fn setting(label: &str, name: &str, flag: &str, value: &str) -> FormField {
    FormField::new(label, name, flag, FormInputKind::Setting(value.to_owned()))
}

fn words(label: &str, name: &str, flag: &str, values: &[String]) -> FormField {
    FormField::new(label, name, flag, FormInputKind::Words(values.join(" ")))
}

fn resize(vm: &VmView, next: &CreateVm) -> WebUiAction {
    let max_vcpus = FormInputKind::count_limit(next.max_vcpus.map(u64::from));
    let max_memory = FormInputKind::Limit { value: next.max_memory_mib, scale: 1024, unit: "G" };
    set(vm, "Change", "CPU and memory", "The changes apply at the next start.")
        .field("vCPUs", "vcpus", " --vcpus ", FormInputKind::Count(next.vcpus.map(u64::from)))
        .field("Memory", "memory_mib", " --memory ", FormInputKind::Size { unit: MIB, value: next.memory_mib })
        .with(setting("CPU model", "cpu", " --cpu ", &next.cpu).hint("Empty: the best that all hosts support."))
        .with(
            setting("Machine type", "machine", " --machine ", &next.machine)
                .hint("Empty: the newest that all hosts support."),
        )
        .field("Hot add up to: vCPUs", "max_vcpus", " --max-vcpus ", max_vcpus)
        .field("Hot add up to: GiB", "max_memory_mib", " --max-memory ", max_memory)
}

fn hot_add(vm: &VmView) -> WebUiAction {
    let mut action = verb(vm, "Hot add", "grow")
        .about("The guest keeps running. Only a restart takes them away again.")
        .only_changes();
    if let Some(max) = vm.max_vcpus {
        action = action.field(
            &format!("vCPUs, up to {max}"),
            "vcpus",
            " --vcpus ",
            FormInputKind::Count(Some(vm.vcpus.into())),
        );
    }
    if vm.max_memory_mib.is_some() {
        action = action.field(
            "Memory",
            "memory_mib",
            " --memory ",
            FormInputKind::Size { unit: MIB, value: Some(vm.memory_mib) },
        );
    }
    action
}

fn limits(vm: &VmView) -> WebUiAction {
    let limits = vm.limits;
    set(
        vm,
        "Limits",
        "Limits",
        "They apply immediately. An empty field means no limit, and the usual CPU weight of 100.",
    )
    .field("Disk requests/s", "limits.iops", " --iops ", FormInputKind::count_limit(limits.iops))
    .field(
        "Disks in MB/s",
        "limits.disk_bytes_per_s",
        " --disk-bandwidth ",
        FormInputKind::rate_limit(limits.disk_bytes_per_s),
    )
    .field(
        "Network in MB/s",
        "limits.net_bytes_per_s",
        " --net-bandwidth ",
        FormInputKind::rate_limit(limits.net_bytes_per_s),
    )
    .field("CPU weight", "limits.cpu_weight", " --cpu-weight ", FormInputKind::count_limit(limits.cpu_weight))
}

fn bus_name(vm: &CreateVm, disk: usize) -> &'static str {
    let is_sata = vm.buses.get(disk).map_or(disk < vm.sata_disks.into(), |bus| *bus == DiskBus::Sata);
    if is_sata { "sata" } else { "virtio" }
}

fn boot(vm: &VmView, next: &CreateVm) -> WebUiAction {
    let firmware = if next.firmware() == Firmware::Uefi { "uefi" } else { "bios" };
    let buses: Vec<String> = (0..next.volumes.len()).map(|index| bus_name(next, index).to_owned()).collect();
    let about =
        "The changes apply at the next start. Those of the firmware, the TPM and the disks' order need a stopped VM.";
    set(vm, "Boot", "Firmware and boot order", about)
        .field("Firmware", "firmware", " --firmware ", FormInputKind::one_of(&["bios", "uefi"], firmware))
        .with(FormField::yes_or_no("Secure Boot", "secure_boot", " --secure-boot ", vm.secure_boot))
        .with(FormField::yes_or_no("TPM 2.0", "tpm", " --tpm ", vm.tpm.is_some()))
        .with(
            words("Boot order", "boot_order", " --boot-order ", &next.boot_order)
                .example("cdrom disk1")
                .if_emptied(" --boot-order default"),
        )
        .with(words("Disks, in their order", "volumes", " --volume ", &next.volumes).if_emptied(" --no-volumes"))
        .with(
            words("Bus of each disk", "buses", " --bus ", &buses).example("sata virtio").if_emptied(" --sata-disks 0"),
        )
        .with(setting(
            "Volume for UEFI variables",
            "firmware_vars",
            " --firmware-vars ",
            vm.firmware.as_deref().unwrap_or_default(),
        ))
        .with(setting("Volume for the TPM", "tpm_state", " --tpm-state ", vm.tpm.as_deref().unwrap_or_default()))
        .with(
            setting("Kernel on the hosts, instead of a disk", "kernel", " --kernel ", &next.kernel)
                .example("/srv/vmlinuz"),
        )
        .with(setting("Initial RAM disk", "initrd", " --initrd ", &next.initrd).example("/srv/initrd.img"))
        .with(setting("Kernel command line", "append", " --append ", &next.append))
}

fn options(vm: &VmView, next: &CreateVm) -> WebUiAction {
    let priority = match next.priority {
        VmPlacementPriority::High => "high",
        VmPlacementPriority::Normal => "normal",
        VmPlacementPriority::Low => "low",
    };
    let watchdog = if next.watchdog == GuestWatchdogAction::Restart { "restart" } else { "none" };
    set(vm, "Options", "Options", "Autostart and priority apply immediately, and the others at the next start.")
        .field(
            "Priority when hosts fail",
            "priority",
            " --priority ",
            FormInputKind::one_of(&["high", "normal", "low"], priority),
        )
        .field(
            "Watchdog, if the guest hangs",
            "watchdog",
            " --watchdog ",
            FormInputKind::one_of(&["none", "restart"], watchdog),
        )
        .with(FormField::yes_or_no("Autostart", "autostart", " --autostart ", next.autostart))
        .with(FormField::yes_or_no("Screen", "screen", " --screen ", next.screen))
        .with(FormField::yes_or_no("Hotplug", "hotplug", " --hotplug ", next.hotplug.unwrap_or(vm.hotplug)))
        .with(FormField::yes_or_no("Windows guest", "windows", " --windows ", next.windows))
        .with(FormField::yes_or_no("virtio RNG", "rng", " --rng ", next.rng.unwrap_or(vm.rng)))
        .with(FormField::yes_or_no("Generation ID", "vmgenid", " --vmgenid ", next.vmgenid.unwrap_or_default()))
}

/// The request replaces all rules, so it has the unchanged ones, too.
fn affinity(vm: &VmView) -> WebUiAction {
    let rules = &vm.placement;
    verb(vm, "Affinity", "place")
        .about("The rules apply at the next start or migration. Separate names by spaces.")
        .submit("Save")
        .with(words("Only on these hosts", "nodes", " --only-on ", &rules.nodes))
        .with(words("Only on hosts with these labels", "labels", " --label ", &rules.labels))
        .with(words("Apart from these VMs", "apart_from", " --apart-from ", &rules.apart_from))
        .with(words("Together with these VMs", "together_with", " --together-with ", &rules.together_with))
}

fn rename(VmView { name, .. }: &VmView) -> WebUiAction {
    WebUiAction::new(
        "Rename",
        format!("Rename {name}"),
        format!("POST /v1/vms/{name}/set"),
        format!("vm rename {name}"),
    )
    .about("Its volumes keep their names, and its guest its host name.")
    .field("New name", "name", " ", FormInputKind::Name(name.clone()))
    .then_open("/vms/{name}")
}
