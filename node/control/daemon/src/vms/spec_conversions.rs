//! Converts a VM's settings between the API and the cluster state. A setting that needs no lookup is handled only here.

use std::collections::BTreeSet;

use pollux_api::{ApiError, CreateVm, Firmware, SetVm, SetVmAffinity};
use pollux_state::{
    ClusterState,
    annotations::{AnnotationChange, Annotations},
    disk_layout::{BootDevice, DiskBus},
    id::{VmId, VolumeId},
    vm::{AffinityRules, GuestWatchdogAction, Protection, Vm, VmPlacementPriority, VmSpec, VmSpecChange},
    vm_limits::VmLimits,
};

use crate::{api_errors::refusal_error, vms::nic_conversions::nic_view};

/// The definition of `vm` with `spec`, which is its current or its pending one.
pub(crate) fn spec_to_api(state: &ClusterState, vm: &Vm, spec: &VmSpec) -> CreateVm {
    let protection = Some(protection_to_api(vm.protection));
    let placement = affinity_rules(state, &vm.placement);
    CreateVm { protection, placement, ..settings_to_api(state, spec) }
}

/// A definition without protection and affinity rules.
pub(crate) fn settings_to_api(state: &ClusterState, spec: &VmSpec) -> CreateVm {
    let volume_name =
        |id: VolumeId| state.volumes.get(&id).map_or_else(|| id.to_string(), |volume| volume.name.clone());
    let mut isos: Vec<_> = spec.isos().collect();
    isos.sort_by_key(|(_, drive)| *drive);
    // The count `sata_disks` describes the buses, unless a later disk uses SATA too.
    let buses = if spec.has_later_sata_disks() {
        spec.disk_buses().map(|(_, bus)| bus_to_api(bus)).collect()
    } else {
        Vec::new()
    };
    CreateVm {
        name: spec.name.clone(),
        memory_mib: Some(spec.memory_mib),
        vcpus: Some(spec.vcpus),
        kernel: spec.kernel.clone(),
        initrd: spec.initrd.clone(),
        append: spec.append.clone(),
        nics: spec.nics.iter().map(|nic| nic_view(state, nic).into()).collect(),
        volumes: spec.data_disks().map(|disk| volume_name(disk.volume)).collect(),
        screen: spec.screen,
        discs: isos.into_iter().map(|(volume, _)| volume_name(volume)).collect(),
        firmware: match (spec.firmware(), spec.windows) {
            (Some(_), _) => Firmware::Uefi,
            // With `windows`, plain `Bios` would turn into UEFI when the definition is applied.
            (None, true) => Firmware::SeaBios,
            (None, false) => Firmware::Bios,
        },
        firmware_vars: spec.firmware().map(volume_name),
        secure_boot: Some(spec.secure_boot),
        tpm: Some(spec.tpm().is_some()),
        tpm_state: spec.tpm().map(volume_name),
        windows: spec.windows,
        machine: spec.machine.clone(),
        cpu: spec.cpu.clone(),
        hotplug: Some(spec.ports.is_some()),
        max_vcpus: spec.max_vcpus,
        max_memory_mib: spec.max_memory_mib,
        rng: Some(spec.rng),
        vmgenid: Some(spec.vmgenid),
        watchdog: watchdog_to_api(spec.watchdog),
        priority: priority_to_api(spec.priority),
        autostart: spec.autostart,
        // `start` and `node` only steer a creation, and are no settings of the VM.
        start: true,
        protection: None,
        node: None,
        placement: SetVmAffinity::default(),
        limits: limits_to_api(spec.limits()),
        sata_disks: spec.sata_disks,
        buses,
        boot_order: spec.boot_order().iter().map(BootDevice::to_string).collect(),
        tags: spec.annotations().tags.iter().cloned().collect(),
        notes: spec.annotations().notes.clone(),
        managed_by: spec.annotations().managed_by.clone(),
    }
}

/// The spec of a new VM, without the devices, which the caller looks up.
pub(crate) fn spec_from_api(request: CreateVm) -> VmSpec {
    VmSpec {
        memory_mib: request.memory_mib(),
        vcpus: request.vcpus(),
        screen: request.has_screen(),
        secure_boot: request.has_secure_boot(),
        name: request.name,
        kernel: request.kernel,
        initrd: request.initrd,
        append: request.append,
        machine: request.machine,
        cpu: request.cpu,
        autostart: request.autostart,
        // If hotplug is unsupported, an explicit request for it is rejected, while the default is dropped.
        ports: (request.hotplug == Some(true)).then(Box::default),
        watchdog: watchdog_from_api(request.watchdog),
        priority: priority_from_api(request.priority),
        windows: request.windows,
        // In the API, 0 means that no maximum is set.
        max_vcpus: request.max_vcpus.filter(|max| *max != 0),
        max_memory_mib: request.max_memory_mib.filter(|max| *max != 0),
        rng: request.rng.unwrap_or_default(),
        vmgenid: request.vmgenid.unwrap_or_default(),
        limits: VmLimits::default().with_change(limits_from_api(request.limits)).boxed(),
        sata_disks: request.sata_disks,
        annotations: annotations_from_api(&request.tags, &request.notes, request.managed_by).boxed(),
        nics: Vec::new(),
        disks: Vec::new(),
        disk_layout: None,
        guest_agent: false,
        hardware_version: 0,
        uuid: None,
    }
}

/// The part of a change that depends on neither the VM nor the cluster.
pub(crate) fn change_from_api(request: SetVm) -> VmSpecChange {
    // `initrd` and `append` only apply with a kernel.
    // An empty kernel removes it, and so clears them too.
    let cleared = request.kernel.clone().filter(String::is_empty);
    let annotations = AnnotationChange {
        tags: request.tags.as_deref().map(tags_from_api),
        add_tags: tags_from_api(&request.add_tags),
        remove_tags: tags_from_api(&request.remove_tags),
        notes: request.notes.as_deref().map(notes_from_api),
        managed_by: request.managed_by,
    };
    VmSpecChange {
        name: request.name,
        autostart: request.autostart,
        memory_mib: request.memory_mib,
        vcpus: request.vcpus,
        kernel: request.kernel,
        initrd: request.initrd.or(cleared.clone()),
        append: request.append.or(cleared),
        watchdog: request.watchdog.map(watchdog_from_api),
        priority: request.priority.map(priority_from_api),
        screen: request.screen,
        secure_boot: request.secure_boot,
        windows: request.windows,
        max_vcpus: request.max_vcpus,
        max_memory_mib: request.max_memory_mib,
        rng: request.rng,
        vmgenid: request.vmgenid,
        limits: limits_from_api(request.limits).boxed(),
        protection: request.protection.map(protection_from_api),
        sata_disks: request.sata_disks,
        annotations: (annotations != AnnotationChange::default()).then(|| Box::new(annotations)),
        // The caller looks these up.
        disks: None,
        nics: None,
        machine: None,
        cpu: None,
        ports: None,
        disk_layout: None,
        placement: None,
        expect: None,
    }
}

/// The bus of each of a VM's `disks`. The `listed` ones override those by the count of SATA disks.
pub(crate) fn buses_from_api(
    listed: &[pollux_api::DiskBus],
    sata_disks: u8,
    disks: usize,
) -> Result<Vec<DiskBus>, ApiError> {
    if listed.len() > disks {
        let message = format!("{} buses are given, but the VM has {disks} disks", listed.len());
        return Err(ApiError::invalid(message).hint("give one bus for each disk, in their order"));
    }
    let bus = |position: usize| match listed.get(position) {
        Some(pollux_api::DiskBus::Sata) => DiskBus::Sata,
        None if position < sata_disks.into() => DiskBus::Sata,
        Some(pollux_api::DiskBus::Virtio) | None => DiskBus::Virtio,
    };
    Ok((0..disks).map(bus).collect())
}

fn bus_to_api(bus: DiskBus) -> pollux_api::DiskBus {
    match bus {
        DiskBus::Virtio => pollux_api::DiskBus::Virtio,
        DiskBus::Sata => pollux_api::DiskBus::Sata,
    }
}

pub(crate) fn boot_order_from_api(devices: &[String]) -> Result<Vec<BootDevice>, ApiError> {
    devices.iter().map(|device| device.parse::<BootDevice>().map_err(|error| refusal_error(&error.into()))).collect()
}

pub(crate) fn annotations_from_api(tags: &[String], notes: &str, managed_by: String) -> Annotations {
    Annotations { tags: tags_from_api(tags), notes: notes_from_api(notes), managed_by }
}

/// Tags have no letter case.
pub(crate) fn tags_from_api(tags: &[String]) -> BTreeSet<String> {
    tags.iter().map(|tag| tag.trim().to_lowercase()).collect()
}

/// Browsers and Windows end lines with a carriage return.
fn notes_from_api(notes: &str) -> String {
    notes.trim_end().replace("\r\n", "\n")
}

/// Affinity rules with names instead of ids.
pub(crate) fn affinity_rules(state: &ClusterState, placement: &AffinityRules) -> SetVmAffinity {
    SetVmAffinity {
        nodes: placement.nodes.iter().map(|node| state.node_name(*node)).collect(),
        labels: placement.labels.iter().cloned().collect(),
        apart_from: placement.apart_from.iter().map(|vm| vm_name(state, *vm)).collect(),
        together_with: placement.together_with.iter().map(|vm| vm_name(state, *vm)).collect(),
    }
}

pub(crate) fn vm_name(state: &ClusterState, vm: VmId) -> String {
    state.vms.get(&vm).map_or_else(|| vm.to_string(), |vm| vm.spec.name.clone())
}

pub(crate) fn protection_from_api(value: pollux_api::Protection) -> Protection {
    match value {
        pollux_api::Protection::None => Protection::None,
        pollux_api::Protection::Lockstep => Protection::Lockstep,
        pollux_api::Protection::Restart => Protection::Restart,
    }
}

pub(crate) fn protection_to_api(value: Protection) -> pollux_api::Protection {
    match value {
        Protection::None => pollux_api::Protection::None,
        Protection::Lockstep => pollux_api::Protection::Lockstep,
        Protection::Restart => pollux_api::Protection::Restart,
    }
}

pub(crate) fn limits_from_api(limits: pollux_api::VmLimits) -> VmLimits {
    let pollux_api::VmLimits { iops, disk_bytes_per_s, net_bytes_per_s, cpu_weight } = limits;
    VmLimits { iops, disk_bytes_per_s, net_bytes_per_s, cpu_weight }
}

pub(crate) fn limits_to_api(limits: VmLimits) -> pollux_api::VmLimits {
    let VmLimits { iops, disk_bytes_per_s, net_bytes_per_s, cpu_weight } = limits;
    pollux_api::VmLimits { iops, disk_bytes_per_s, net_bytes_per_s, cpu_weight }
}

fn watchdog_from_api(value: pollux_api::GuestWatchdogAction) -> GuestWatchdogAction {
    match value {
        pollux_api::GuestWatchdogAction::None => GuestWatchdogAction::None,
        pollux_api::GuestWatchdogAction::Restart => GuestWatchdogAction::Restart,
    }
}

pub(crate) fn watchdog_to_api(value: GuestWatchdogAction) -> pollux_api::GuestWatchdogAction {
    match value {
        GuestWatchdogAction::None => pollux_api::GuestWatchdogAction::None,
        GuestWatchdogAction::Restart => pollux_api::GuestWatchdogAction::Restart,
    }
}

pub(crate) fn priority_from_api(value: pollux_api::VmPlacementPriority) -> VmPlacementPriority {
    match value {
        pollux_api::VmPlacementPriority::High => VmPlacementPriority::High,
        pollux_api::VmPlacementPriority::Normal => VmPlacementPriority::Normal,
        pollux_api::VmPlacementPriority::Low => VmPlacementPriority::Low,
    }
}

pub(crate) fn priority_to_api(value: VmPlacementPriority) -> pollux_api::VmPlacementPriority {
    match value {
        VmPlacementPriority::High => pollux_api::VmPlacementPriority::High,
        VmPlacementPriority::Normal => pollux_api::VmPlacementPriority::Normal,
        VmPlacementPriority::Low => pollux_api::VmPlacementPriority::Low,
    }
}
