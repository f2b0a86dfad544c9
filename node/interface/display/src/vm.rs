//! Formats a VM's state and devices.

use std::time::Duration;

use pollux_api::{
    CreateNic, Desired, DiskBus, GuestWatchdogAction, LockstepCost, NicView, Protection, SecondaryView, SetVm,
    UnprotectedTimeView, VmOwnershipPhaseView, VmRunStateView, VmView,
};

use crate::units::{age, bytes, mib};

/// The standard Ethernet MTU, which is not displayed.
const DEFAULT_MTU: u32 = 1500;
/// The hardware that `--windows` adds.
pub const WINDOWS: &str = "a local-time clock, and Hyper-V enlightenments under KVM";

/// Current state of a VM, in a word or two.
#[must_use]
pub fn state(vm: &VmView) -> String {
    let peer = vm.peer.as_deref().unwrap_or("another node");
    match (vm.phase, vm.runtime) {
        (VmOwnershipPhaseView::Stopped, _) if vm.desired == Desired::Running && vm.failed_starts > 0 => {
            format!("fails to start ({}x)", vm.failed_starts)
        }
        (VmOwnershipPhaseView::Stopped, _) if vm.desired == Desired::Running => "to be started".to_owned(),
        (VmOwnershipPhaseView::Stopped, _) => "stopped".to_owned(),
        (VmOwnershipPhaseView::Moving, VmRunStateView::Saving) => format!("switching to {peer}"),
        (VmOwnershipPhaseView::Moving, _) => format!("migrating to {peer}"),
        (VmOwnershipPhaseView::Arriving, _) => format!("arriving from {peer}"),
        (VmOwnershipPhaseView::Running, _) if vm.desired == Desired::Stopped => "stopping".to_owned(),
        (VmOwnershipPhaseView::Running, _) if vm.restarting => "restarting".to_owned(),
        (VmOwnershipPhaseView::Running, _) => runtime(vm.runtime).to_owned(),
    }
}

/// The activity of its node.
#[must_use]
pub fn runtime(runtime: VmRunStateView) -> &'static str {
    match runtime {
        VmRunStateView::None => "no QEMU yet",
        VmRunStateView::Starting => "starting",
        VmRunStateView::Running => "running",
        VmRunStateView::Paused => "paused",
        VmRunStateView::Waiting => "waiting for its lease",
        VmRunStateView::Sending => "sending",
        VmRunStateView::Saving => "saving",
        VmRunStateView::Receiving => "receiving",
        VmRunStateView::Stopping => "stopping",
        VmRunStateView::Fenced => "fenced",
        VmRunStateView::Unknown => "unknown",
    }
}

/// Time spent in its [`state`]. The cluster state records when a node became the owner, but not when the guest was
/// paused.
#[must_use]
pub fn time_in_state(vm: &VmView, now: u64) -> Option<String> {
    let is_known = match vm.phase {
        VmOwnershipPhaseView::Stopped | VmOwnershipPhaseView::Moving | VmOwnershipPhaseView::Arriving => true,
        VmOwnershipPhaseView::Running => {
            vm.runtime == VmRunStateView::Running && vm.desired == Desired::Running && !vm.restarting
        }
    };
    is_known.then(|| age(now, vm.since))
}

/// Its state and since when, in a few words.
#[must_use]
pub fn state_and_age(vm: &VmView, now: u64) -> String {
    match time_in_state(vm, now) {
        Some(age) => format!("{}, for {age}", state(vm)),
        None => format!("{}; on {} for {}", state(vm), location(vm), age(now, vm.since)),
    }
}

/// The node that runs it, or its home in brackets.
#[must_use]
pub fn location(vm: &VmView) -> String {
    vm.node.clone().unwrap_or_else(|| format!("({})", vm.home))
}

/// Reason why it does not run, or does not work fully.
#[must_use]
pub fn status_reason(vm: &VmView) -> String {
    if let Some(reason) = vm.stop_cause.as_ref().or(vm.trouble.as_ref()) {
        reason.clone()
    } else if let Some(reason) = &vm.cut_off {
        format!("NIC disconnected: {reason}")
    } else if let Some(reason) = &vm.unsaved {
        format!("{} not saved: {reason}", nvram_label(vm))
    } else {
        String::new()
    }
}

/// Current protection against the loss of its host.
#[must_use]
pub fn protection(vm: &VmView, now: u64) -> String {
    if vm.protection == Protection::Restart {
        return if vm.at_risk {
            format!("restart: NOT NOW; see `pollux vm why {}`", vm.name)
        } else {
            "restart: when its host dies, it boots on another node".to_owned()
        };
    }
    match &vm.secondary {
        Some(SecondaryView { node, protects: true, .. }) if vm.at_risk => {
            format!("lockstep: NOT NOW, although {node} is its secondary; see `pollux vm why {}`", vm.name)
        }
        Some(SecondaryView { node, protects: true, since, successor, .. }) => {
            let next = successor.as_ref().map(|next| format!("; {next} is getting a copy, to replace it"));
            format!("lockstep: {node} has been ready to take over for {}{}", age(now, *since), next.unwrap_or_default())
        }
        Some(SecondaryView { node, protects: false, since, .. }) => {
            format!("lockstep: NOT YET, copying to {node} for {}", age(now, *since))
        }
        None if vm.phase == VmOwnershipPhaseView::Stopped => "lockstep, once it runs".to_owned(),
        None if vm.phase != VmOwnershipPhaseView::Running => {
            "lockstep: NOT NOW, it gets a new secondary after its migration".to_owned()
        }
        None => "lockstep: NOT NOW, it has no secondary; see `pollux vm why` and `pollux events`".to_owned(),
    }
}

/// Time without protection.
#[must_use]
pub fn unprotected(UnprotectedTimeView { today_ms, total_ms }: UnprotectedTimeView) -> String {
    let time = |ms: u64| match ms {
        0..60_000 => format!("{:.1} s", Duration::from_millis(ms).as_secs_f64()),
        _ => humantime::format_duration(Duration::from_secs(ms / 1_000)).to_string(),
    };
    format!("{} today (UTC), {} in total", time(today_ms), time(total_ms))
}

/// Current cost of lockstep for the guest.
#[must_use]
pub fn lockstep_overhead(cost: &LockstepCost) -> String {
    let ms = |us: u32| format!("{:.1}", f64::from(us) / 1_000.0);
    let held =
        if cost.held_bytes > 0 { format!(", {} of output waiting", bytes(cost.held_bytes)) } else { String::new() };
    let delay = match (cost.delay_us_p50, cost.delay_us_p99) {
        (0, 0) => "no recent output".to_owned(),
        (median, p99) => format!("output delayed by {} ms (p99 {} ms)", ms(median), ms(p99)),
    };
    let stall = match cost.stall_ms_max {
        0 => String::new(),
        longest => format!(", longest stall in 10 min {longest} ms"),
    };
    format!(
        "{delay}{stall}; runs {} % of the time, {} pauses a second of {} ms (p99 {} ms), {} sent for each{held}; \
         its clock is {:.1} s behind",
        cost.speed_percent,
        cost.epochs_per_10_s / 10,
        ms(cost.pause_us_p50),
        ms(cost.pause_us_p99),
        bytes(cost.epoch_bytes),
        Duration::from_millis(cost.clock_behind_ms).as_secs_f64(),
    )
}

fn pending_buses(buses: Option<&[DiskBus]>, sata_disks: Option<u8>) -> Option<String> {
    if let Some(buses) = buses {
        let names: Vec<_> = buses.iter().map(|bus| if *bus == DiskBus::Sata { "sata" } else { "virtio" }).collect();
        return Some(format!("its disks on {}", names.join(",")));
    }
    match sata_disks? {
        0 => Some("only virtio disks".to_owned()),
        count => Some(format!("{count} of its disks on SATA")),
    }
}

fn pending_nics(nics: &[CreateNic]) -> String {
    if nics.is_empty() {
        return "different NICs (none)".to_owned();
    }
    let describe =
        |nic: &CreateNic| format!("one on {}", bridge_and_vlans(&nic.bridge, nic.vlan, nic.trunk.as_deref()));
    let descriptions: Vec<String> = nics.iter().map(describe).collect();
    format!("different NICs ({})", descriptions.join(", "))
}

/// An empty path removes the file from the VM.
fn pending_file(what: &str, path: &str) -> String {
    if path.is_empty() { format!("no {what}") } else { format!("{what} {path}") }
}

/// Changes that a VM gets at its next start.
#[must_use]
pub fn pending_changes(next: &SetVm) -> String {
    let SetVm {
        memory_mib,
        vcpus,
        max_memory_mib,
        max_vcpus,
        cpu,
        machine,
        kernel,
        initrd,
        append,
        nics,
        sata_disks,
        buses,
        boot_order,
        hotplug,
        secure_boot,
        windows,
        rng,
        vmgenid,
        screen,
        watchdog,
        // These do not wait for a start, or only edit other settings.
        name: _,
        mtu: _,
        volumes: _,
        firmware: _,
        firmware_vars: _,
        tpm: _,
        tpm_state: _,
        priority: _,
        autostart: _,
        protection: _,
        placement: _,
        limits: _,
        tags: _,
        add_tags: _,
        remove_tags: _,
        notes: _,
        managed_by: _,
    } = next;
    let all = [
        memory_mib.map(|memory| format!("{} of memory", mib(memory))),
        vcpus.map(|vcpus| format!("{vcpus} vCPUs")),
        max_memory_mib.map(|max| {
            if max == 0 { "no memory hot-add".to_owned() } else { format!("room for {} of memory", mib(max)) }
        }),
        max_vcpus.map(|max| if max == 0 { "no vCPU hot-add".to_owned() } else { format!("room for {max} vCPUs") }),
        cpu.as_ref().map(|cpu| format!("CPU model {cpu}")),
        machine.as_ref().map(|machine| format!("machine type {machine}")),
        kernel.as_deref().map(|path| pending_file("kernel", path)),
        initrd.as_deref().map(|path| pending_file("initrd", path)),
        append.as_ref().map(|append| format!("kernel command line '{append}'")),
        nics.as_deref().map(pending_nics),
        pending_buses(buses.as_deref(), *sata_disks),
        boot_order.as_deref().map(|devices| match devices {
            [] => "the default boot order".to_owned(),
            devices => format!("the boot order {}", devices.join(",")),
        }),
        hotplug.map(|on| format!("hotplug {}", if on { "on" } else { "off" })),
        secure_boot.map(|on| format!("Secure Boot {}", if on { "on" } else { "off" })),
        windows.map(|on| if on { WINDOWS } else { "a clock in UTC" }.to_owned()),
        rng.map(|has| format!("{} random number generator", if has { "a" } else { "no" })),
        vmgenid.map(|has| format!("{} VM generation ID", if has { "a" } else { "no" })),
        screen.map(|has| if has { "a screen" } else { "no screen" }.to_owned()),
        watchdog.map(|watchdog| match watchdog {
            GuestWatchdogAction::None => "no watchdog".to_owned(),
            GuestWatchdogAction::Restart => "a watchdog".to_owned(),
        }),
    ];
    all.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The limits on a VM's resources; empty if it has none.
#[must_use]
pub fn describe_limits(limits: &pollux_api::VmLimits) -> String {
    let all = [
        limits.iops.map(|iops| format!("{iops} IOPS")),
        limits.disk_bytes_per_s.map(|rate| format!("disks {}/s", bytes(rate))),
        limits.net_bytes_per_s.map(|rate| format!("network {} Mbit/s", rate as f64 / 125_000.0)),
        limits.cpu_weight.map(|weight| format!("CPU weight {weight}")),
    ];
    all.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// A NIC's address, bridge, VLANs, MTU and guard.
#[must_use]
pub fn describe_nic(NicView { mac, bridge, mtu, vlan, trunk, model, guard }: &NicView) -> String {
    let bridge = bridge_and_vlans(bridge, *vlan, trunk.as_deref());
    let mtu = if *mtu == DEFAULT_MTU { String::new() } else { format!(", MTU {mtu}") };
    let model = if *model == pollux_api::NicModel::E1000e { ", e1000e" } else { "" };
    let guard = guard.as_ref().map(crate::guard::settings).unwrap_or_default();
    format!("{mac} on {bridge}{mtu}{model}{guard}")
}

/// A NIC that does not exist yet.
#[must_use]
pub fn describe_nic_request(nic: &CreateNic) -> String {
    let model = if nic.model == Some(pollux_api::NicModel::E1000e) { "e1000e" } else { "virtio" };
    let mac = nic.mac.as_ref().map(|mac| format!(" {mac}")).unwrap_or_default();
    format!("{model}{mac} on {}", bridge_and_vlans(&nic.bridge, nic.vlan, nic.trunk.as_deref()))
}

/// The names of all its volumes.
#[must_use]
pub fn volumes(vm: &VmView) -> Vec<String> {
    let isos = vm.discs.iter().map(|iso| &iso.volume);
    vm.disks.iter().map(|disk| &disk.volume).chain(&vm.firmware).chain(&vm.tpm).chain(isos).cloned().collect()
}

/// The data of a VM that may be unsaved.
#[must_use]
pub fn nvram_label(vm: &VmView) -> &'static str {
    if vm.tpm.is_some() { "firmware variables or TPM keys" } else { "firmware variables" }
}

/// A NIC's bridge and VLANs.
#[must_use]
pub fn bridge_and_vlans(bridge: &str, vlan: Option<u16>, trunk: Option<&str>) -> String {
    let vlan = vlan.filter(|vlan| *vlan != 0).map(|vlan| format!(" in VLAN {vlan}")).unwrap_or_default();
    let trunk = trunk.filter(|trunk| !trunk.is_empty()).map(|trunk| format!(" with trunk {trunk}")).unwrap_or_default();
    format!("{bridge}{vlan}{trunk}")
}
