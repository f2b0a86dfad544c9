//! VMs as tables.

use pollux_api::{
    Blocker, Desired, GuestWatchdogAction, Protection, VmOwnershipPhaseView, VmPlacementPriority, VmView,
};
pub(crate) use pollux_display::vm::{
    location, pending_changes, protection, state, state_and_age, time_in_state, unprotected,
};
use pollux_display::{
    guard::describe_drop,
    vm::{WINDOWS, describe_limits, describe_nic, lockstep_overhead, nvram_label, runtime, status_reason},
};

use super::super::output::{age, bytes, format_time, list, mib, table};

/// Report a guest agent that has been unresponsive this long. A normal shutdown takes less.
const AGENT_WARN_MS: u64 = 30_000;

/// All VMs, one per line.
pub(crate) fn vm_table(vms: &[VmView], now: u64) -> String {
    let cells = |vm: &VmView| {
        [
            vm.name.clone(),
            state(vm),
            location(vm),
            protection_summary(vm),
            vm.vcpus.to_string(),
            mib(vm.memory_mib),
            vm.disks.len().to_string(),
            time_in_state(vm, now).unwrap_or_default(),
            status_reason(vm),
        ]
    };
    let head = ["NAME", "STATE", "NODE", "PROTECTION", "CPUS", "MEMORY", "DISKS", "SINCE", "WHY"];
    let numeric = [4, 5, 6, 7];
    if vms.iter().all(|vm| vm.tags.is_empty()) {
        return table(head, &numeric, vms.iter().map(cells));
    }

    // The last column appears only if a VM has tags.
    let head: [_; 10] = std::array::from_fn(|column| head.get(column).copied().unwrap_or("TAGS"));
    let with_tags = |vm: &VmView| {
        let mut cells = cells(vm).into_iter();
        std::array::from_fn(|_| cells.next().unwrap_or_else(|| vm.tags.join(",")))
    };
    table(head, &numeric, vms.iter().map(with_tags))
}

/// The protection mode, and whether it is currently effective.
fn protection_summary(vm: &VmView) -> String {
    let kind = match vm.protection {
        Protection::None => return String::new(),
        Protection::Lockstep => "lockstep",
        Protection::Restart => "restart",
    };
    if vm.at_risk { format!("{kind}, NOT NOW") } else { kind.to_owned() }
}

/// The labels and values of a part of a VM's details.
type Rows = Vec<(&'static str, String)>;

/// The details of one VM, those that change first. `verbose` adds the ones that only its cluster cares about.
pub(crate) fn vm_details(vm: &VmView, now: u64, verbose: bool) -> String {
    let mut rows = vec![("name", vm.name.clone()), ("state", state_and_age(vm, now)), ("node", location(vm))];
    rows.extend(condition_rows(vm, now));
    rows.extend(protection_rows(vm, now));
    rows.extend(machine_rows(vm));
    rows.extend(storage_rows(vm));
    rows.extend(device_rows(vm));
    rows.extend(setting_rows(vm));
    rows.push(("created", format!("{} ({} ago)", format_time(vm.created), age(now, vm.created))));
    if verbose {
        rows.extend(internal_rows(vm));
    }
    list(rows)
}

fn internal_rows(vm: &VmView) -> Rows {
    let desired = match vm.desired {
        Desired::Running => "running",
        Desired::Stopped => "stopped",
    };
    let mut rows = vec![
        ("id", vm.id.to_string()),
        ("wanted", desired.to_owned()),
        ("runtime", if vm.phase == VmOwnershipPhaseView::Stopped { "no QEMU" } else { runtime(vm.runtime) }.to_owned()),
        ("home", vm.home.clone()),
        ("generation", vm.generation.to_string()),
        ("cpu", vm.cpu.clone()),
        ("machine", vm.machine.clone()),
    ];
    rows.extend(vm.uuid.clone().map(|uuid| ("uuid", uuid)));
    rows.extend(vm.rng.then(|| ("rng", "virtio".to_owned())));
    rows.extend(vm.generation_id.clone().map(|id| ("vmgenid", id)));
    rows
}

/// The VM's current activity or wait, and the known state of its guest.
fn condition_rows(vm: &VmView, now: u64) -> Rows {
    let mut rows = Rows::new();
    if let Some(cause) = &vm.stop_cause {
        rows.push(("why", cause.clone()));
    }
    if let Some(trouble) = &vm.trouble {
        rows.push(("waits", format!("{trouble}; no data is lost, and the guest resumes once this is repaired")));
    }
    if let Some(unsaved) = &vm.unsaved {
        let remedy = "they are saved once this is repaired, and migrate with the VM";
        rows.push(("unsaved", format!("{}: {unsaved}; {remedy}", nvram_label(vm))));
    }
    if let Some(addresses) = &vm.addresses
        && !addresses.is_empty()
    {
        let more = if vm.more_addresses > 0 { format!(", and {} more", vm.more_addresses) } else { String::new() };
        rows.push(("addresses", addresses.join(", ") + &more));
    }
    if let Some(since) = vm.agent_silent_since
        && now.saturating_sub(since) >= AGENT_WARN_MS
    {
        rows.push(("agent", format!("unresponsive for {}: the guest may be hung", age(now, since))));
    }
    if let Some(cut_off) = &vm.cut_off {
        rows.push(("cut off", format!("{cut_off}; it is connected again once this is repaired")));
    }
    rows.extend(vm.guard_drops.iter().map(|drop| ("guard", format!("{}; {}", describe_drop(drop, now), drop.todo))));
    if let Some(warning) = &vm.cpu_warning {
        rows.push(("warning", warning.clone()));
    }
    if let Some(operation) = &vm.operation {
        rows.push(("operation", operation.clone()));
    }
    if let Some(time) = vm.last_backup {
        rows.push(("last backup", format!("{} ago", age(now, time))));
    }
    rows
}

fn machine_rows(vm: &VmView) -> Rows {
    let model_without_flags = vm.cpu.split(',').next().unwrap_or_default();
    let mut rows = vec![("memory", mib(vm.memory_mib)), ("vcpus", format!("{} ({model_without_flags})", vm.vcpus))];
    if let Some(max) = vm.max_memory_mib {
        rows.push(("max memory", mib(max)));
    }
    if let Some(max) = vm.max_vcpus {
        rows.push(("max vcpus", max.to_string()));
    }
    if let Some(next) = vm.pending_changes() {
        rows.push(("next start", format!("with {}", pending_changes(next))));
    }
    rows
}

/// The boot source, the disks and the ISOs.
fn storage_rows(vm: &VmView) -> Rows {
    let mut rows = Rows::new();
    if let Some(disk) = vm.disks.iter().find(|disk| disk.boot) {
        let by = if vm.firmware.is_some() { "UEFI" } else { "the BIOS" };
        rows.push(("boots from", format!("volume {}, through {by}", disk.volume)));
        if !vm.boot_order.is_empty() {
            rows.push(("boot order", vm.boot_order.join(", ")));
        }
    } else {
        rows.extend([("kernel", vm.kernel.clone()), ("initrd", vm.initrd.clone()), ("append", vm.append.clone())]);
    }

    for disk in &vm.disks {
        let (bus, prefix) = if disk.sata { ("SATA, ", "ata-QEMU_HARDDISK_") } else { ("", "virtio-") };
        let name = format!("{bus}in the guest /dev/disk/by-id/{prefix}{}", disk.serial);
        rows.push(("disk", format!("volume {}, {}, {name}", disk.volume, bytes(disk.size_bytes))));
    }
    for iso in &vm.discs {
        rows.push(("iso", format!("volume {}, {}, in drive {}", iso.volume, bytes(iso.size_bytes), iso.drive)));
    }
    rows
}

fn device_rows(vm: &VmView) -> Rows {
    let mut rows = Rows::new();
    if vm.screen {
        rows.push(("screen", format!("yes: `pollux vm screen {}`", vm.name)));
    }
    if let Some(volume) = &vm.firmware {
        let uefi = if vm.secure_boot { "UEFI with Secure Boot" } else { "UEFI" };
        rows.push(("firmware", format!("{uefi}, its variables in volume {volume}")));
    }
    if let Some(volume) = &vm.tpm {
        rows.push(("tpm", format!("2.0, its state in volume {volume}")));
    }
    if vm.windows {
        rows.push(("windows", WINDOWS.to_owned()));
    }
    rows
}

fn protection_rows(vm: &VmView, now: u64) -> Rows {
    if vm.protection == Protection::None {
        return Rows::new();
    }
    let mut rows = vec![("protection", protection(vm, now))];
    if let Some(time) = vm.unprotected {
        rows.push(("unprotected", unprotected(time)));
    }
    if vm.protection == Protection::Lockstep {
        rows.extend(lockstep_rows(vm));
    }
    rows
}

/// The affinity rules, the NICs and the remaining settings.
fn setting_rows(vm: &VmView) -> Rows {
    let mut rows = Rows::new();
    let rules = [
        ("only on", &vm.placement.nodes),
        ("only where", &vm.placement.labels),
        ("apart from", &vm.placement.apart_from),
        ("together with", &vm.placement.together_with),
    ];
    for (label, names) in rules {
        if !names.is_empty() {
            rows.push((label, names.join(", ")));
        }
    }

    rows.extend(vm.nics.iter().map(|nic| ("nic", describe_nic(nic))));
    if !vm.hotplug {
        rows.push(("hotplug", "no: volumes and NICs can only be changed while it is stopped".to_owned()));
    }
    if vm.watchdog == GuestWatchdogAction::Restart {
        rows.push(("watchdog", "restart: if its guest hangs, it restarts".to_owned()));
    }
    let limits = describe_limits(&vm.limits);
    if !limits.is_empty() {
        rows.push(("limits", limits));
    }
    if let Some(priority) = priority_text(vm) {
        rows.push(("priority", priority.to_owned()));
    }

    let annotations =
        [("tags", vm.tags.join(", ")), ("managed by", vm.managed_by.clone()), ("notes", vm.notes.clone())];
    rows.extend(annotations.into_iter().filter(|(_, text)| !text.is_empty()));
    rows.push(("autostart", yes_no(vm.autostart).to_owned()));
    rows
}

/// The VM's lockstep limits and current cost.
fn lockstep_rows(vm: &VmView) -> Rows {
    let mut rows = Rows::new();
    if let Some(ms) = vm.max_latency_ms {
        rows.push(("max latency", format!("{ms} ms")));
    }
    if let Some(percent) = vm.max_held_back_percent {
        rows.push(("lockstep ends", format!("if the VM is held back for more than {percent} % of the time")));
    }
    if let Some(node) = &vm.preferred_secondary {
        rows.push(("secondary", format!("{node} preferred")));
    }
    if let Some(cost) = vm.secondary.as_ref().and_then(|secondary| secondary.cost) {
        rows.push(("cost", lockstep_overhead(&cost)));
        if cost.held_back_percent > 0 {
            let why = "it writes or sends more than the link to its secondary carries";
            rows.push(("held back", format!("{} % of the time: {why}", cost.held_back_percent)));
        }
    }
    rows
}

/// The VM's placement priority, unless it is the default.
pub(crate) fn priority_text(vm: &VmView) -> Option<&'static str> {
    match vm.priority {
        VmPlacementPriority::High => Some("high: placed before other VMs"),
        VmPlacementPriority::Normal => None,
        VmPlacementPriority::Low => Some("low: placed after all other VMs"),
    }
}

pub(super) fn yes_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

/// The table rows for a node, with one blocker each in the last column. Only the first row has the other `cells`.
pub(super) fn blocker_rows<const N: usize>(cells: [&str; N], blockers: &[Blocker]) -> Vec<[String; N]> {
    let mut rows = vec![cells.map(str::to_owned)];
    // A space keeps a cell blank, where the table would show a dash for an empty one.
    rows.resize(blockers.len().max(1), [" "; N].map(str::to_owned));
    for (row, blocker) in rows.iter_mut().zip(blockers) {
        row[N - 1].clone_from(&blocker.what);
    }
    rows
}

pub(crate) fn running_text(vm: &VmView) -> String {
    format!("VM {} runs on {}\n", vm.name, location(vm))
}

#[cfg(test)]
pub(crate) mod tests {
    use pollux_api::{DiskView, SetVm, VmRunStateView};
    pub(crate) use pollux_fixtures::api_views::web;

    use super::*;

    const NOW: u64 = 1_700_000_090_000;

    #[test]
    fn a_list_of_vms_tells_what_each_is_doing() {
        let moving = VmView {
            name: "mail".into(),
            phase: VmOwnershipPhaseView::Moving,
            peer: Some("n2".into()),
            runtime: VmRunStateView::Sending,
            protection: Protection::Lockstep,
            at_risk: true,
            memory_mib: 2048,
            ..web()
        };
        let off = VmView {
            name: "database".into(),
            desired: Desired::Stopped,
            phase: VmOwnershipPhaseView::Stopped,
            node: None,
            runtime: VmRunStateView::None,
            protection: Protection::Restart,
            stop_cause: Some("the guest switched itself off".into()),
            ..web()
        };
        let broken = VmView {
            name: "old".into(),
            phase: VmOwnershipPhaseView::Stopped,
            node: None,
            failed_starts: 3,
            stop_cause: Some("no kernel at /boot/none".into()),
            ..web()
        };
        insta::assert_snapshot!(vm_table(&[web(), moving, off, broken], NOW), @r"
        NAME      STATE                NODE  PROTECTION         CPUS   MEMORY  DISKS  SINCE  WHY
        web       running              n1    -                     1  256 MiB      0  1m30s  -
        mail      migrating to n2      n1    lockstep, NOT NOW     1  2.0 GiB      0  1m30s  -
        database  stopped              (n1)  restart               1  256 MiB      0  1m30s  the guest switched itself off
        old       fails to start (3x)  (n1)  -                     1  256 MiB      0  1m30s  no kernel at /boot/none
        ");
    }

    #[test]
    fn one_vm_is_told_in_full() {
        insta::assert_snapshot!(vm_details(&web(), NOW, false), @r"
        name       web
        state      running, for 1m30s
        node       n1
        memory     256 MiB
        vcpus      1 (qemu64)
        kernel     /boot/vmlinuz
        initrd     -
        append     console=ttyS0
        nic        52:54:00:00:00:01 on br0
        autostart  yes
        created    2023-11-14T22:13:20Z (1m30s ago)
        ");
        let with_flags = VmView { cpu: "Skylake-Server,+pcid".into(), ..web() };
        let has_internals = |verbose| {
            ["+pcid", "generation", "runtime"].map(|word| vm_details(&with_flags, NOW, verbose).contains(word))
        };
        assert_eq!([has_internals(false), has_internals(true)], [[false; 3], [true; 3]]);
        let mut wide = web();
        wide.nics[0].mtu = 9000;
        assert!(vm_details(&wide, NOW, false).contains("52:54:00:00:00:01 on br0, MTU 9000\n"));
        let known = VmView { addresses: Some(vec!["192.0.2.7".into()]), more_addresses: 299, ..web() };
        assert!(vm_details(&known, NOW, false).contains("addresses  192.0.2.7, and 299 more\n"));
    }

    #[test]
    fn unresponsive_guest_agent_is_shown() {
        let silent = |ms| vm_details(&VmView { agent_silent_since: Some(NOW - ms), ..web() }, NOW, false);
        let text = silent(60_000);
        assert!(text.contains("agent      unresponsive for 1m00s: the guest may be hung\n"), "{text}");
        assert!(!silent(5_000).contains("unresponsive"), "it may be shutting down");
    }

    #[test]
    fn non_default_watchdog_and_priority_are_shown() {
        let next = SetVm { watchdog: Some(GuestWatchdogAction::None), ..SetVm::default() };
        let vm = VmView {
            watchdog: GuestWatchdogAction::Restart,
            priority: VmPlacementPriority::High,
            next: Some(next.into()),
            ..web()
        };
        let text = vm_details(&vm, NOW, false);
        assert!(text.contains("watchdog    restart: if its guest hangs, it restarts\n"), "{text}");
        assert!(text.contains("priority    high: placed before other VMs\n"), "{text}");
        assert!(text.contains("next start  with no watchdog\n"), "{text}");
    }

    #[test]
    fn disk_stall_is_shown_with_reason() {
        let vm =
            VmView { runtime: VmRunStateView::Paused, trouble: Some("volume data: the pool is full".into()), ..web() };
        let text = vm_details(&vm, NOW, false);
        assert!(text.contains("state      paused; on n1 for 1m30s\n"), "{text}");
        assert!(text.contains("waits      volume data: the pool is full;"), "{text}");
        let row = vm_table(&[vm], NOW);
        assert!(row.contains(" paused ") && row.contains("volume data: the pool is full"), "{row}");
        assert!(!row.contains("1m30s"), "it has not been paused for as long as it is on its node: {row}");
        let alone = VmView { runtime: VmRunStateView::Waiting, ..web() };
        assert!(vm_details(&alone, NOW, false).contains("state      waiting for its lease; on n1 for 1m30s\n"));
        assert!(!vm_details(&web(), NOW, false).contains("waits"), "one that runs waits for nothing");
    }

    #[test]
    fn network_loss_is_shown_with_reason() {
        let why = "52:54:00:00:00:01: the bridge 'br0' is not on this host";
        let vm = VmView { cut_off: Some(why.into()), ..web() };
        let text = vm_details(&vm, NOW, false);
        assert!(text.contains(&format!("cut off    {why};")), "{text}");
        let row = vm_table(&[vm], NOW);
        assert!(row.contains(" running ") && row.contains(why), "it runs: {row}");
    }

    #[test]
    fn boot_volume_and_firmware_are_shown() {
        let disk = |volume: &str, boot| DiskView {
            volume: volume.into(),
            size_bytes: 10 << 30,
            boot,
            serial: "volume-8".into(),
            made_with_vm: false,
            sata: false,
        };
        let vm = VmView { kernel: String::new(), disks: vec![disk("root", true), disk("data", false)], ..web() };
        let text = vm_details(&vm, NOW, false);
        assert!(text.contains("boots from  volume root, through the BIOS\n"), "{text}");
        assert!(text.contains("volume data, 10.0 GiB, in the guest /dev/disk/by-id/virtio-volume-8\n"), "{text}");
        assert!(!text.contains("kernel"), "{text}");

        let by_uefi = VmView { firmware: Some("web-firmware".into()), ..vm };
        let text = vm_details(&by_uefi, NOW, false);
        assert!(text.contains("boots from  volume root, through UEFI\n"), "{text}");
        assert!(text.contains("firmware    UEFI, its variables in volume web-firmware\n"), "{text}");
        assert!(!text.contains("unsaved"), "{text}");
        let why = "volume web-firmware: not saved for 12 s: the pool is full";
        let unsaved = VmView { unsaved: Some(why.into()), ..by_uefi };
        let text = vm_details(&unsaved, NOW, false);
        assert!(text.contains(&format!("unsaved     firmware variables: {why};")), "{text}");
        let row = vm_table(&[unsaved], NOW);
        assert!(row.contains(" running ") && row.contains(why), "it runs: {row}");
    }
}
