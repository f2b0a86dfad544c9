//! The tables that more than one page has: VMs, operations, events.

use maud::{Markup, html};
use pollux_api::{Desired, EventView, OperationKind, OperationView, Phase, Protection, Runtime, VmView};
use pollux_words::{
    operation,
    units::{bytes, mib, span},
    vm::{state, why},
};

use crate::{
    actions,
    charts::{DISKS, MEMORY, NETWORK, PROCESSORS},
    overview::{Overview, Scene},
    parts::{Tone, ago, badge, host_link, prose, section, table, vm_link},
};

/// The size of a page of guest memory.
const PAGE_BYTES: u64 = 4096;

pub(crate) fn vm_state(overview: &Overview, vm: &VmView) -> Markup {
    if overview.is_stranded(vm) {
        return badge(Tone::Bad, "its host is down");
    }
    let tone = match (vm.phase, vm.runtime) {
        (Phase::Stopped, _) if vm.desired == Desired::Stopped => Tone::Off,
        (Phase::Stopped, _) if vm.failed_starts > 0 => Tone::Bad,
        (Phase::Running, Runtime::Running) if vm.desired == Desired::Running && !vm.restarting => Tone::Good,
        (Phase::Running, Runtime::Paused | Runtime::Waiting | Runtime::Fenced | Runtime::Unknown) => Tone::Warning,
        _ => Tone::Busy,
    };
    badge(tone, &state(vm))
}

pub(crate) fn vm_protection(overview: &Overview, vm: &VmView) -> Markup {
    let kind = match vm.protection {
        Protection::None => return badge(Tone::Off, "not protected"),
        Protection::Lockstep => "lockstep",
        Protection::Restart => "restart",
    };
    match &vm.secondary {
        _ if vm.phase == Phase::Stopped => badge(Tone::Off, &format!("{kind}, once it runs")),
        _ if !overview.is_protected(vm) => badge(Tone::Warning, &format!("{kind}, not now")),
        Some(secondary) => badge(Tone::Good, &format!("{kind} with {}", secondary.node)),
        None => badge(Tone::Good, kind),
    }
}

pub(crate) fn vms<'a>(overview: &Overview, vms: impl Iterator<Item = &'a VmView>, none: &str) -> Markup {
    let row = |vm: &VmView| {
        let usage = overview.usage.vms.get(&vm.name);
        let why = Some(why(vm)).filter(|why| !why.is_empty() && vm.desired == Desired::Running);
        let cells = [
            html! { (vm_link(&vm.name)) @if let Some(address) = vm.addresses.iter().flatten().next() { small { (address) } } },
            html! { (vm_state(overview, vm)) @if let Some(why) = why { small { (prose(&why)) } } },
            host_link(vm.node.as_ref().unwrap_or(&vm.home)),
            vm_protection(overview, vm),
            html! { @if let Some(usage) = usage { (PROCESSORS.told(usage)) " of " } (vm.vcpus) },
            html! { @if let Some(usage) = usage { (MEMORY.told(usage)) " of " } (mib(vm.memory_mib)) },
            html! { @if let Some(usage) = usage { (DISKS.told(usage)) } },
            html! { @if let Some(usage) = usage { (NETWORK.told(usage)) } },
        ];
        (format!("vm-{}", vm.id), cells)
    };
    table(["Name", "State", "Host", "Protection", "Processors", "Memory", "Disks", "Network"], vms.map(row), none)
}

/// Those of the operations that have not ended, if there are any.
pub(crate) fn under_way(scene: Scene<'_>, belongs: impl Fn(&OperationView) -> bool) -> Markup {
    let running = scene.operations.iter().filter(|it| it.result.is_none() && belongs(it));
    let row = |it: &OperationView| {
        let cancel = html! { @if !it.cancel { (actions::cancel(it).button(scene)) } };
        (format!("operation-{}", it.id), [what(it), progress(it), ago(scene.now, it.started), cancel])
    };
    let rows: Vec<_> = running.map(row).collect();
    html! { @if !rows.is_empty() {
        (section("under-way", "Under way", &html! {}, &table(["Operation", "Progress", "Started", ""], rows, "")))
    } }
}

fn what(it: &OperationView) -> Markup {
    html! { @match it.kind {
        OperationKind::Migrate => { "Move " (vm_link(&it.vm)) " from " (it.from) " to " (it.to) },
        OperationKind::MoveVolume => { "Move volume " (it.vm) " from " (it.from) " to " (it.to) },
        OperationKind::Drain => { "Drain " (host_link(&it.vm)) },
    } }
}

fn progress(it: &OperationView) -> Markup {
    let share = it.progress.as_ref().map(|now| (now.sent_bytes, now.sent_bytes + now.pages_left * PAGE_BYTES));
    let share = share.filter(|(_, all)| *all > 0);
    html! {
        span.meter { progress aria-hidden="true" value=[share.map(|it| it.0)] max=[share.map(|it| it.1)] {} (operation::state(it)) }
        @if let Some((sent, all)) = share { small {
            (bytes(sent)) " of " (bytes(all))
            @if let Some(s) = it.progress.as_ref().and_then(|now| now.eta_s).filter(|s| *s > 0) { ", about " (span(s.saturating_mul(1_000))) " left" }
        } }
        @if !it.left.is_empty() { small { "still there: " (it.left.join(", ")) } }
    }
}

/// The newest of some events, newest first.
pub(crate) fn events(overview: &Overview, most: usize, belongs: impl Fn(&EventView) -> bool) -> Markup {
    let events: Vec<_> = overview.events.iter().rev().filter(|event| belongs(event)).take(most).collect();
    html! {
        @if events.is_empty() { p.none { "The cluster remembers none." } }
        ol.events { @for event in events { li id={ "event-" (event.number) } {
            (ago(overview.now, event.at))
            span { (prose(&event.text)) @if let Some(user) = &event.user { " (by " (user) ")" } }
        } } }
    }
}

/// The section with the last ten of them.
pub(crate) fn last_events(overview: &Overview, belongs: impl Fn(&EventView) -> bool) -> Markup {
    section("events", "Events", &html! { a href="/events" { "All events" } }, &events(overview, 10, belongs))
}
