//! VMs as tables.

use std::time::Duration;

use pollux_api::{
    Desired, LockstepCost, NicView, Phase, Priority, Protection, Runtime, SecondaryView, SetVm, Unprotected, VmView,
    Watchdog,
};
use pollux_state::limits::NIC_MTU_DEFAULT;

use super::super::output::{age, bytes, list, mib, moment, table};

/// Silence of a guest agent that is worth a word, in milliseconds. A guest that shuts down ends it earlier.
const AGENT_SILENT_MS: u64 = 30_000;

/// Current state of a VM, in a word or two.
pub(crate) fn state(vm: &VmView) -> String {
    let peer = vm.peer.as_deref().unwrap_or("another node");
    match (vm.phase, vm.runtime) {
        (Phase::Stopped, _) if vm.desired == Desired::Running && vm.failed_starts > 0 => {
            format!("fails to start ({}x)", vm.failed_starts)
        }
        (Phase::Stopped, _) if vm.desired == Desired::Running => "to be started".to_owned(),
        (Phase::Stopped, _) => "stopped".to_owned(),
        (Phase::Moving, Runtime::Saving) => format!("switching to {peer}"),
        (Phase::Moving, _) => format!("moving to {peer}"),
        (Phase::Arriving, _) => format!("arriving from {peer}"),
        (Phase::Running, _) if vm.desired == Desired::Stopped => "stopping".to_owned(),
        (Phase::Running, _) if vm.restarting => "restarting".to_owned(),
        (Phase::Running, _) => runtime(vm.runtime).to_owned(),
    }
}

fn runtime(runtime: Runtime) -> &'static str {
    match runtime {
        Runtime::None => "no QEMU yet",
        Runtime::Starting => "starting",
        Runtime::Running => "running",
        Runtime::Paused => "paused",
        Runtime::Waiting => "waiting for its lease",
        Runtime::Sending => "sending",
        Runtime::Saving => "saving",
        Runtime::Receiving => "receiving",
        Runtime::Stopping => "stopping",
        Runtime::Fenced => "fenced",
        Runtime::Unknown => "unknown",
    }
}

/// Time for which it has been in its [`state`]. The log knows when a node got the right to run the VM, and not when the guest was paused.
pub(crate) fn lasts(vm: &VmView, now: u64) -> Option<String> {
    let is_known = match vm.phase {
        Phase::Stopped | Phase::Moving | Phase::Arriving => true,
        Phase::Running => vm.runtime == Runtime::Running && vm.desired == Desired::Running && !vm.restarting,
    };
    is_known.then(|| age(now, vm.since))
}

/// Its state and since when, in a few words.
pub(crate) fn state_and_age(vm: &VmView, now: u64) -> String {
    match lasts(vm, now) {
        Some(age) => format!("{}, for {age}", state(vm)),
        None => format!("{}; on {} for {}", state(vm), place(vm), age(now, vm.since)),
    }
}

/// The node that runs it, or its home in brackets.
pub(crate) fn place(vm: &VmView) -> String {
    vm.node.clone().unwrap_or_else(|| format!("({})", vm.home))
}

/// All VMs, one a line.
pub(crate) fn many(vms: &[VmView], now: u64) -> String {
    table(
        ["NAME", "STATE", "NODE", "PROTECTION", "CPUS", "MEMORY", "DISKS", "SINCE", "WHY"],
        &[4, 5, 6, 7],
        vms.iter().map(|vm| {
            [
                vm.name.clone(),
                state(vm),
                place(vm),
                protected(vm),
                vm.vcpus.to_string(),
                mib(vm.memory_mib),
                vm.disks.len().to_string(),
                lasts(vm, now).unwrap_or_default(),
                why(vm),
            ]
        }),
    )
}

/// Its protection in a word, and whether it has it now.
fn protected(vm: &VmView) -> String {
    let kind = match vm.protection {
        Protection::None => return String::new(),
        Protection::Lockstep => "lockstep",
        Protection::Restart => "restart",
    };
    if vm.at_risk { format!("{kind}, NOT NOW") } else { kind.to_owned() }
}

/// Reason why it does not run, or does not work fully.
fn why(vm: &VmView) -> String {
    let unsaved = || vm.unsaved.as_ref().map(|why| format!("{} not saved: {why}", small(vm)));
    let cut_off = || vm.cut_off.as_ref().map(|why| format!("network card disconnected: {why}"));
    vm.stop_cause.clone().or_else(|| vm.trouble.clone()).or_else(cut_off).or_else(unsaved).unwrap_or_default()
}

/// All about one.
pub(crate) fn single(vm: &VmView, now: u64) -> String {
    let desired = match vm.desired {
        Desired::Running => "running",
        Desired::Stopped => "stopped",
    };
    let mut rows = vec![
        ("name", vm.name.clone()),
        ("id", vm.id.to_string()),
        ("state", state_and_age(vm, now)),
        ("wanted", desired.to_owned()),
        ("node", vm.node.clone().unwrap_or_default()),
        ("runtime", if vm.phase == Phase::Stopped { "no QEMU" } else { runtime(vm.runtime) }.to_owned()),
        ("home", vm.home.clone()),
        ("generation", vm.generation.to_string()),
    ];
    if let Some(cause) = &vm.stop_cause {
        rows.push(("why", cause.clone()));
    }
    if let Some(trouble) = &vm.trouble {
        rows.push(("waits", format!("{trouble}; no data is lost, and the guest resumes once this is repaired")));
    }
    if let Some(unsaved) = &vm.unsaved {
        rows.push((
            "unsaved",
            format!("{}: {unsaved}; they are saved once this is repaired, and move with the VM", small(vm)),
        ));
    }
    if let Some(addresses) = vm.addresses.as_ref().filter(|addresses| !addresses.is_empty()) {
        let more = if vm.more_addresses > 0 { format!(", and {} more", vm.more_addresses) } else { String::new() };
        rows.push(("addresses", addresses.join(", ") + &more));
    }
    if let Some(since) = vm.agent_silent_since.filter(|since| now.saturating_sub(*since) >= AGENT_SILENT_MS) {
        rows.push(("agent", format!("has been silent for {}: the guest may hang", age(now, since))));
    }
    if let Some(cut_off) = &vm.cut_off {
        rows.push(("cut off", format!("{cut_off}; it is connected again once this is repaired")));
    }
    if let Some(operation) = &vm.operation {
        rows.push(("operation", operation.clone()));
    }
    rows.extend([
        ("memory", mib(vm.memory_mib)),
        ("processors", format!("{} ({})", vm.vcpus, vm.cpu)),
        ("machine", vm.machine.clone()),
    ]);
    rows.extend(vm.uuid.iter().map(|uuid| ("uuid", uuid.clone())));
    rows.extend(vm.next.iter().map(|next| ("next start", format!("with {}", differences(next)))));
    match vm.disks.first().filter(|disk| disk.boot) {
        Some(disk) => {
            let by = if vm.firmware.is_some() { "UEFI" } else { "the BIOS" };
            rows.push(("boots from", format!("volume {}, through {by}", disk.volume)));
        }
        None => {
            rows.extend([("kernel", vm.kernel.clone()), ("initrd", vm.initrd.clone()), ("append", vm.append.clone())])
        }
    }
    rows.extend(vm.disks.iter().map(|disk| {
        let name = format!("in the guest /dev/disk/by-id/virtio-{}", disk.serial);
        ("disk", format!("volume {}, {}, {name}", disk.volume, bytes(disk.size_bytes)))
    }));
    rows.extend(
        vm.discs.iter().map(|disc| {
            ("disc", format!("volume {}, {}, in drive {}", disc.volume, bytes(disc.size_bytes), disc.drive))
        }),
    );
    rows.extend(vm.screen.then(|| ("screen", format!("yes: `pollux vm screen {}`", vm.name))));
    let uefi = if vm.secure_boot { "UEFI with Secure Boot" } else { "UEFI" };
    rows.extend(vm.firmware.iter().map(|volume| ("firmware", format!("{uefi}, its variables in volume {volume}"))));
    rows.extend(vm.tpm.iter().map(|volume| ("tpm", format!("2.0, its state in volume {volume}"))));
    rows.extend(vm.windows.then(|| ("windows", WINDOWS.to_owned())));
    if vm.protection != Protection::None {
        rows.push(("protection", protection(vm, now)));
        rows.extend(vm.unprotected.map(|time| ("unprotected", unprotected(time))));
    }
    if vm.protection == Protection::Lockstep {
        rows.extend(lockstep(vm));
    }
    let wishes = [
        ("only on", &vm.placement.nodes),
        ("only where", &vm.placement.labels),
        ("apart from", &vm.placement.apart_from),
        ("together with", &vm.placement.together_with),
    ];
    rows.extend(
        wishes.into_iter().filter(|(_, names)| !names.is_empty()).map(|(what, names)| (what, names.join(", "))),
    );
    rows.extend(vm.nics.iter().map(|nic| ("network card", card(nic))));
    if !vm.hotplug {
        rows.push(("hotplug", "no: its volumes and network cards change while it is stopped".to_owned()));
    }
    if vm.watchdog == Watchdog::Restart {
        rows.push(("watchdog", "restart: if its guest hangs, it restarts".to_owned()));
    }
    rows.extend(rank(vm).map(|rank| ("priority", rank.to_owned())));
    rows.push(("autostart", if vm.autostart { "yes" } else { "no" }.to_owned()));
    rows.push(("created", format!("{} ({} ago)", moment(vm.created), age(now, vm.created))));
    list(rows)
}

/// Its limits to lockstep, and what that costs now.
fn lockstep(vm: &VmView) -> impl Iterator<Item = (&'static str, String)> {
    let cost = vm.secondary.as_ref().and_then(|secondary| secondary.cost);
    let alone = |part| format!("if it is held back for more than {part} % of the time");
    let held = |part| format!("{part} % of the time: it writes or sends more than the link to its second node carries");
    let part = cost.map(|cost| cost.held_back_percent).filter(|part| *part > 0);
    let rows = [
        ("max latency", vm.max_latency_ms.map(|ms| format!("{ms} ms"))),
        ("goes alone", vm.max_held_back_percent.map(alone)),
        ("second node", vm.second_node.as_ref().map(|node| format!("{node} preferred"))),
        ("cost", cost.as_ref().map(costs)),
        ("held back", part.map(held)),
    ];
    rows.into_iter().filter_map(|(name, value)| Some((name, value?)))
}

/// Its rank among VMs that need a place, unless it is the usual one.
pub(crate) fn rank(vm: &VmView) -> Option<&'static str> {
    match vm.priority {
        Priority::High => Some("high: it gets a place before other VMs"),
        Priority::Normal => None,
        Priority::Low => Some("low: it gets a place after all other VMs"),
    }
}

/// The data of a VM that may be unsaved.
fn small(vm: &VmView) -> &'static str {
    if vm.tpm.is_some() { "firmware variables or TPM keys" } else { "firmware variables" }
}

/// The hardware that `--windows` adds.
const WINDOWS: &str = "a clock in local time, and Hyper-V's interfaces under KVM";

/// Changes that a VM gets at its next start.
pub(crate) fn differences(next: &SetVm) -> String {
    let SetVm { memory_mib, vcpus, cpu, machine, kernel, initrd, append, nics, hotplug, watchdog, screen, .. } = next;
    let path = |what: &str, path: &Option<String>| {
        path.as_ref().map(|path| if path.is_empty() { format!("no {what}") } else { format!("{what} {path}") })
    };
    let cards = nics.as_ref().map(|nics| {
        let cards: Vec<String> = nics
            .iter()
            .map(|nic| format!("one on {}", super::card::place(&nic.bridge, nic.vlan, nic.trunk.as_deref())))
            .collect();
        format!("other network cards ({})", if cards.is_empty() { "none".to_owned() } else { cards.join(", ") })
    });
    let all = [
        memory_mib.map(|memory| format!("{} of memory", mib(memory))),
        vcpus.map(|vcpus| format!("{vcpus} processors")),
        cpu.as_ref().map(|cpu| format!("processors of model {cpu}")),
        machine.as_ref().map(|machine| format!("machine type {machine}")),
        path("kernel", kernel),
        path("initrd", initrd),
        append.as_ref().map(|append| format!("kernel command line '{append}'")),
        cards,
        hotplug.map(|on| format!("hotplug {}", if on { "on" } else { "off" })),
        next.secure_boot.map(|on| format!("Secure Boot {}", if on { "on" } else { "off" })),
        next.windows.map(|on| if on { WINDOWS } else { "a clock in UTC" }.to_owned()),
        screen.map(|has| if has { "a screen" } else { "no screen" }.to_owned()),
        watchdog.map(|watchdog| match watchdog {
            Watchdog::None => "no watchdog".to_owned(),
            Watchdog::Restart => "a watchdog".to_owned(),
        }),
    ];
    all.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Current protection against the loss of its host.
pub(crate) fn protection(vm: &VmView, now: u64) -> String {
    if vm.protection == Protection::Restart {
        let how = "restart: when its host dies, it boots on another node";
        return if vm.at_risk { format!("{how}; NOT YET, its node has not confirmed it") } else { how.to_owned() };
    }
    match &vm.secondary {
        Some(SecondaryView { node, protects: true, since, successor, .. }) => {
            let next = successor.as_ref().map(|next| format!("; {next} is getting a copy, to replace it"));
            format!("lockstep: {node} has been ready to take over for {}{}", age(now, *since), next.unwrap_or_default())
        }
        Some(SecondaryView { node, protects: false, since, .. }) => {
            format!("lockstep: NOT YET, copying to {node} for {}", age(now, *since))
        }
        None if vm.phase == Phase::Stopped => "lockstep, once it runs".to_owned(),
        None if vm.phase != Phase::Running => {
            "lockstep: NOT NOW, it gets a second node again after its move".to_owned()
        }
        None => "lockstep: NOT NOW, it has no second node; see `pollux vm why` and `pollux events`".to_owned(),
    }
}

/// Time without protection.
pub(crate) fn unprotected(Unprotected { today_ms, total_ms }: Unprotected) -> String {
    let time = |ms: u64| match ms {
        0..60_000 => format!("{:.1} s", Duration::from_millis(ms).as_secs_f64()),
        _ => humantime::format_duration(Duration::from_secs(ms / 1_000)).to_string(),
    };
    format!("{} today (UTC), {} altogether", time(today_ms), time(total_ms))
}

/// Current cost of lockstep for the guest.
fn costs(cost: &LockstepCost) -> String {
    let ms = |us: u32| format!("{:.1}", f64::from(us) / 1_000.0);
    let held =
        if cost.held_bytes > 0 { format!(", {} of output waiting", bytes(cost.held_bytes)) } else { String::new() };
    let delay = match (cost.delay_us_p50, cost.delay_us_p99) {
        (0, 0) => "no output lately".to_owned(),
        (median, most) => format!("output delayed by {} ms (p99 {} ms)", ms(median), ms(most)),
    };
    format!(
        "{delay}; runs {} % of the time, {} pauses a second of {} ms (p99 {} ms), {} sent for each{held}; its clock is {:.1} s behind",
        cost.speed_percent,
        cost.epochs_per_10_s / 10,
        ms(cost.pause_us_p50),
        ms(cost.pause_us_p99),
        bytes(cost.epoch_bytes),
        Duration::from_millis(cost.clock_behind_ms).as_secs_f64(),
    )
}

fn card(NicView { mac, bridge, mtu, vlan, trunk }: &NicView) -> String {
    let bridge = super::card::place(bridge, *vlan, trunk.as_deref());
    let wide = if *mtu == NIC_MTU_DEFAULT { String::new() } else { format!(", MTU {mtu}") };
    format!("{mac} on {bridge}{wide}")
}

/// One sentence on a VM that runs.
pub(crate) fn runs(vm: &VmView) -> String {
    format!("VM {} runs on {}\n", vm.name, place(vm))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A VM that runs on n1 for 90 s.
    pub(crate) fn web() -> VmView {
        VmView {
            id: 1,
            name: "web".into(),
            desired: Desired::Running,
            phase: Phase::Running,
            node: Some("n1".into()),
            peer: None,
            home: "n1".into(),
            generation: 3,
            runtime: Runtime::Running,
            trouble: None,
            unsaved: None,
            cut_off: None,
            addresses: None,
            agent_silent_since: None,
            more_addresses: 0,
            memory_mib: 256,
            vcpus: 1,
            nics: vec![NicView {
                mac: "52:54:00:00:00:01".into(),
                bridge: "br0".into(),
                mtu: 1500,
                vlan: None,
                trunk: None,
            }],
            disks: Vec::new(),
            firmware: None,
            secure_boot: false,
            tpm: None,
            windows: false,
            kernel: "/boot/vmlinuz".into(),
            initrd: String::new(),
            append: "console=ttyS0".into(),
            machine: "pc-q35-7.2".into(),
            cpu: "qemu64".into(),
            uuid: None,
            hotplug: true,
            watchdog: Watchdog::None,
            screen: false,
            discs: Vec::new(),
            priority: Priority::Normal,
            autostart: true,
            since: 1_700_000_000_000,
            created: 1_700_000_000_000,
            stop_cause: None,
            failed_starts: 0,
            waits_for: None,
            at_risk: false,
            unprotected: None,
            placement: pollux_api::PlaceVm::default(),
            operation: None,
            protection: Protection::None,
            max_latency_ms: None,
            max_held_back_percent: None,
            second_node: None,
            secondary: None,
            restarting: false,
            next: None,
        }
    }

    const NOW: u64 = 1_700_000_090_000;

    #[test]
    fn a_list_of_vms_tells_what_each_is_doing() {
        let moving = VmView {
            name: "mail".into(),
            phase: Phase::Moving,
            peer: Some("n2".into()),
            runtime: Runtime::Sending,
            protection: Protection::Lockstep,
            at_risk: true,
            memory_mib: 2048,
            ..web()
        };
        let off = VmView {
            name: "database".into(),
            desired: Desired::Stopped,
            phase: Phase::Stopped,
            node: None,
            runtime: Runtime::None,
            protection: Protection::Restart,
            stop_cause: Some("the guest switched itself off".into()),
            ..web()
        };
        let broken = VmView {
            name: "old".into(),
            phase: Phase::Stopped,
            node: None,
            failed_starts: 3,
            stop_cause: Some("no kernel at /boot/none".into()),
            ..web()
        };
        insta::assert_snapshot!(many(&[web(), moving, off, broken], NOW), @r"
        NAME      STATE                NODE  PROTECTION         CPUS   MEMORY  DISKS  SINCE  WHY
        web       running              n1    -                     1  256 MiB      0  1m30s  -
        mail      moving to n2         n1    lockstep, NOT NOW     1  2.0 GiB      0  1m30s  -
        database  stopped              (n1)  restart               1  256 MiB      0  1m30s  the guest switched itself off
        old       fails to start (3x)  (n1)  -                     1  256 MiB      0  1m30s  no kernel at /boot/none
        ");
    }

    #[test]
    fn one_vm_is_told_in_full() {
        insta::assert_snapshot!(single(&web(), NOW), @r"
        name          web
        id            1
        state         running, for 1m30s
        wanted        running
        node          n1
        runtime       running
        home          n1
        generation    3
        memory        256 MiB
        processors    1 (qemu64)
        machine       pc-q35-7.2
        kernel        /boot/vmlinuz
        initrd        -
        append        console=ttyS0
        network card  52:54:00:00:00:01 on br0
        autostart     yes
        created       2023-11-14T22:13:20Z (1m30s ago)
        ");
        let mut wide = web();
        wide.nics[0].mtu = 9000;
        assert!(single(&wide, NOW).contains("52:54:00:00:00:01 on br0, MTU 9000\n"));
        let known = VmView { addresses: Some(vec!["192.0.2.7".into()]), more_addresses: 299, ..web() };
        assert!(single(&known, NOW).contains("addresses     192.0.2.7, and 299 more\n"));
    }

    #[test]
    fn an_agent_that_fell_silent_is_a_hint() {
        let silent = |ms| single(&VmView { agent_silent_since: Some(NOW - ms), ..web() }, NOW);
        assert!(
            silent(60_000).contains("agent         has been silent for 1m00s: the guest may hang\n"),
            "{}",
            silent(60_000)
        );
        assert!(!silent(5_000).contains("silent"), "it may be shutting down");
    }

    #[test]
    fn what_is_unusual_about_a_vms_care_is_told() {
        let next = SetVm { watchdog: Some(Watchdog::None), ..SetVm::default() };
        let vm = VmView { watchdog: Watchdog::Restart, priority: Priority::High, next: Some(next.into()), ..web() };
        let text = single(&vm, NOW);
        assert!(text.contains("watchdog      restart: if its guest hangs, it restarts\n"), "{text}");
        assert!(text.contains("priority      high: it gets a place before other VMs\n"), "{text}");
        assert!(text.contains("next start    with no watchdog\n"), "{text}");
    }

    #[test]
    fn a_guest_that_waits_for_its_disk_says_so_and_why() {
        let vm = VmView { runtime: Runtime::Paused, trouble: Some("volume data: the pool is full".into()), ..web() };
        let text = single(&vm, NOW);
        assert!(
            text.contains("state         paused; on n1 for 1m30s\n")
                && text.contains("waits         volume data: the pool is full;"),
            "{text}"
        );
        let row = many(&[vm], NOW);
        assert!(row.contains(" paused ") && row.contains("volume data: the pool is full"), "{row}");
        assert!(!row.contains("1m30s"), "it has not been paused for as long as it is on its node: {row}");
        let alone = VmView { runtime: Runtime::Waiting, ..web() };
        assert!(single(&alone, NOW).contains("state         waiting for its lease; on n1 for 1m30s\n"));
        assert!(!single(&web(), NOW).contains("waits"), "one that runs waits for nothing");
    }

    #[test]
    fn a_guest_without_its_network_says_so_and_why() {
        let why = "52:54:00:00:00:01: the bridge 'br0' is not on this host";
        let vm = VmView { cut_off: Some(why.into()), ..web() };
        let text = single(&vm, NOW);
        assert!(text.contains(&format!("cut off       {why};")), "{text}");
        let row = many(&[vm], NOW);
        assert!(row.contains(" running ") && row.contains(why), "it runs: {row}");
    }

    #[test]
    fn a_vm_with_volumes_tells_from_which_it_boots() {
        let disk = |volume: &str, boot| pollux_api::DiskView {
            volume: volume.into(),
            size_bytes: 10 << 30,
            boot,
            serial: "volume-8".into(),
        };
        let vm = VmView { kernel: String::new(), disks: vec![disk("root", true), disk("data", false)], ..web() };
        let text = single(&vm, NOW);
        assert!(text.contains("boots from    volume root, through the BIOS\n"), "{text}");
        assert!(text.contains("volume data, 10.0 GiB, in the guest /dev/disk/by-id/virtio-volume-8\n"), "{text}");
        assert!(!text.contains("kernel"), "{text}");

        let by_uefi = VmView { firmware: Some("web-firmware".into()), ..vm };
        let text = single(&by_uefi, NOW);
        assert!(text.contains("boots from    volume root, through UEFI\n"), "{text}");
        assert!(text.contains("firmware      UEFI, its variables in volume web-firmware\n"), "{text}");
        assert!(!text.contains("unsaved"), "{text}");
        let why = "volume web-firmware: not saved for 12 s: the pool is full";
        let unsaved = VmView { unsaved: Some(why.into()), ..by_uefi };
        let text = single(&unsaved, NOW);
        assert!(text.contains(&format!("unsaved       firmware variables: {why};")), "{text}");
        let row = many(&[unsaved], NOW);
        assert!(row.contains(" running ") && row.contains(why), "it runs: {row}");
    }
}
