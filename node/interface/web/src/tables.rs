//! Parts that several pages share: the badges of VMs, and the tables of operations and events.

use maud::{Markup, html};
use pollux_api::{
    Desired, HealingTaskState, HealingTaskView, OperationKind, OperationView, Protection, VmOwnershipPhaseView,
    VmRunStateView, VmView,
};
use pollux_display::{
    operation,
    units::{bytes, format_ms},
    vm::state,
};

use crate::{
    actions,
    cluster_view_model::{ClusterOverview, PageRenderContext},
    paging::excerpt,
    widgets::{StatusSeverity, ago, badge, host_link, prose, section, table, vm_link},
};

/// The size of a page of guest memory.
const PAGE_BYTES: u64 = 4096;

pub(crate) fn vm_state(overview: &ClusterOverview, vm: &VmView) -> Markup {
    if overview.is_host_down(vm) {
        return badge(StatusSeverity::Bad, "its host is down");
    }
    let tone = match (vm.phase, vm.runtime) {
        (VmOwnershipPhaseView::Stopped, _) if vm.desired == Desired::Stopped => StatusSeverity::Off,
        (VmOwnershipPhaseView::Stopped, _) if vm.failed_starts > 0 => StatusSeverity::Bad,
        (VmOwnershipPhaseView::Running, VmRunStateView::Running)
            if vm.desired == Desired::Running && !vm.restarting =>
        {
            StatusSeverity::Good
        }
        (
            VmOwnershipPhaseView::Running,
            VmRunStateView::Paused | VmRunStateView::Waiting | VmRunStateView::Fenced | VmRunStateView::Unknown,
        ) => StatusSeverity::Warning,
        _ => StatusSeverity::Busy,
    };
    badge(tone, &state(vm))
}

pub(crate) fn vm_protection(overview: &ClusterOverview, vm: &VmView) -> Markup {
    let kind = match vm.protection {
        Protection::None => return badge(StatusSeverity::Off, "not protected"),
        Protection::Lockstep => "lockstep",
        Protection::Restart => "restart",
    };
    match &vm.secondary {
        _ if vm.phase == VmOwnershipPhaseView::Stopped => badge(StatusSeverity::Off, &format!("{kind}, once it runs")),
        _ if !overview.is_protected(vm) => badge(StatusSeverity::Warning, &format!("{kind}, not now")),
        Some(secondary) => badge(StatusSeverity::Good, &format!("{kind} with {}", secondary.node)),
        None => badge(StatusSeverity::Good, kind),
    }
}

/// The matching unfinished operations, if any.
pub(crate) fn active_operations(ctx: PageRenderContext<'_>, filter: impl Fn(&OperationView) -> bool) -> Markup {
    let running = ctx.operations.iter().filter(|it| it.result.is_none() && filter(it));
    let row = |it: &OperationView| {
        let cancel = html! { @if !it.cancel { (actions::cancel(it).button(ctx)) } };
        (format!("operation-{}", it.id), [operation_title(it), progress(it), ago(ctx.now, it.started), cancel])
    };
    let running: Vec<_> = running.collect();
    let (shown, more) = excerpt(&running, "pollux op list");
    let rows = table(["Operation", "Progress", "Started", ""], shown.iter().copied().map(row), "");
    html! { @if !shown.is_empty() { (section("under-way", "In progress", &html! {}, &html! { (rows) (more) })) } }
}

fn operation_title(it: &OperationView) -> Markup {
    html! { @match it.kind {
        OperationKind::Migrate => { "Migrate " (vm_link(&it.vm)) " from " (it.from) " to " (it.to) },
        OperationKind::MoveVolume if it.rebuild => { "Rebuild a replica of volume " (it.vm) " in " (it.to) },
        OperationKind::Balance => { "Balance the hosts" },
        OperationKind::Unknown => { "Operation on " (it.vm) },
        OperationKind::MoveVolume => { "Migrate volume " (it.vm) " from " (it.from) " to " (it.to) },
        OperationKind::Drain => { "Drain " (host_link(&it.vm)) },
    } @if let Some(why) = &it.trigger { small { "automatic, because " (prose(why)) } } }
}

/// The matching automatic tasks that are not in progress, if any.
pub(crate) fn pending_healing(overview: &ClusterOverview, filter: impl Fn(&HealingTaskView) -> bool) -> Markup {
    let pending = overview.cluster.healing.iter().filter(|it| it.state != HealingTaskState::Running && filter(it));
    let row = |(at, it): (usize, &HealingTaskView)| {
        let tone = if it.state == HealingTaskState::Blocked { StatusSeverity::Bad } else { StatusSeverity::Busy };
        (format!("healing-{at}"), [html! { (it.what) }, badge(tone, operation::task_state(it)), prose(&it.why)])
    };
    let pending: Vec<_> = pending.collect();
    let (shown, more) = excerpt(&pending, "pollux cluster status");
    let rows = table(["Next step", "State", "Why"], shown.iter().copied().enumerate().map(row), "");
    html! { @if !shown.is_empty() { (section("healing", "Self-healing", &html! {}, &html! { (rows) (more) })) } }
}

fn progress(it: &OperationView) -> Markup {
    let share = it.progress.as_ref().map(|now| (now.sent_bytes, now.sent_bytes + now.pages_left * PAGE_BYTES));
    let share = share.filter(|(_, all)| *all > 0);
    html! {
        span.meter { progress aria-hidden="true" value=[share.map(|it| it.0)] max=[share.map(|it| it.1)] {} (operation::state(it)) }
        @if let Some((sent, all)) = share { small {
            (bytes(sent)) " of " (bytes(all))
            @if let Some(s) = it.progress.as_ref().and_then(|now| now.eta_s).filter(|s| *s > 0) { ", about " (format_ms(s.saturating_mul(1_000))) " left" }
        } }
        @if !it.left.is_empty() { small { "remaining: " (it.left.join(", ")) } }
        @if !it.volumes_left.is_empty() { small { "remaining volumes: " (it.volumes_left.join(", ")) } }
    }
}

/// The events of the page, newest first.
pub(crate) fn events(ctx: PageRenderContext<'_>) -> Markup {
    html! {
        @if ctx.events.is_empty() { p.none { "No recent events." } }
        ol.events { @for event in ctx.events.iter().rev() { li id={ "event-" (event.number) } {
            (ago(ctx.now, event.at))
            span { (prose(&event.text)) @if let Some(user) = &event.user { " (by " (user) ")" } }
        } } }
    }
}

/// The section with them at the foot of a page.
pub(crate) fn last_events(ctx: PageRenderContext<'_>) -> Markup {
    section("events", "Events", &html! { a href="/events" { "All events" } }, &events(ctx))
}
