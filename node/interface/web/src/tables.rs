//! Parts that several pages share: the badges of VMs, and the tables of operations and events.

use maud::{Markup, html};
use pollux_api::{
    Desired, HealingTaskState, HealingTaskView, OperationKind, OperationView, Protection, RunningTransferView,
    VmOwnershipPhaseView, VmRunStateView, VmView,
};
use pollux_display::{
    operation,
    units::{bytes, format_ms},
    vm::state,
};

use crate::{
    actions,
    cluster_view_model::{ClusterOverview, PageRenderContext},
    paging::{COLLAPSED_FROM, excerpt},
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
    let running: Vec<_> =
        ctx.operations.iter().filter(|operation| operation.result.is_none() && filter(operation)).collect();
    let row = |operation: &OperationView| {
        let cancel = html! { @if !operation.cancel { (actions::cancel(operation).button(ctx)) } };
        let cells = [operation_title(operation), progress(operation), ago(ctx.now, operation.started), cancel];
        (format!("operation-{}", operation.id), cells)
    };
    let (shown, more) = excerpt(&running, "pollux op list");
    let rows = table(["Operation", "Progress", "Started", ""], shown.iter().copied().map(row), "");
    html! { @if !shown.is_empty() { (section("under-way", "In progress", &html! {}, &html! { (rows) (more) })) } }
}

/// The matching imports, exports and clones that are in progress, if any.
pub(crate) fn running_transfers(overview: &ClusterOverview, filter: impl Fn(&RunningTransferView) -> bool) -> Markup {
    let running: Vec<_> = overview.cluster.transfers.iter().filter(|transfer| filter(transfer)).collect();
    let row = |RunningTransferView { node, id, what, started, .. }: &RunningTransferView| {
        (format!("transfer-{node}-{id}"), [html! { (what) }, host_link(node), ago(overview.now, *started)])
    };
    let (shown, more) = excerpt(&running, "pollux cluster status");
    let rows = table(["Task", "Host", "Started"], shown.iter().copied().map(row), "");
    html! { @if !shown.is_empty() { (section("transfers", "Copies in progress", &html! {}, &html! { (rows) (more) })) } }
}

fn operation_title(operation: &OperationView) -> Markup {
    let OperationView { vm: subject, from, to, .. } = operation;
    let title = match operation.kind {
        OperationKind::Migrate => html! { "Migrate " (vm_link(subject)) " from " (from) " to " (to) },
        OperationKind::MoveVolume if operation.rebuild => {
            html! { "Rebuild a replica of volume " (subject) " in " (to) }
        }
        OperationKind::MoveVolume => html! { "Migrate volume " (subject) " from " (from) " to " (to) },
        OperationKind::Drain => html! { "Drain " (host_link(subject)) },
        OperationKind::Balance => html! { "Balance the hosts" },
        OperationKind::Unknown => html! { "Operation on " (subject) },
    };
    html! {
        (title)
        @if let Some(why) = &operation.trigger { small { "automatic, because " (prose(why)) } }
    }
}

/// The matching automatic tasks that are not in progress, if any.
pub(crate) fn pending_healing(overview: &ClusterOverview, filter: impl Fn(&HealingTaskView) -> bool) -> Markup {
    let pending: Vec<_> = overview
        .cluster
        .healing
        .iter()
        .filter(|task| task.state != HealingTaskState::Running && filter(task))
        .collect();
    let row = |(index, task): (usize, &HealingTaskView)| {
        let tone = if task.state == HealingTaskState::Blocked { StatusSeverity::Bad } else { StatusSeverity::Busy };
        let cells = [html! { (task.what) }, badge(tone, operation::task_state(task)), prose(&task.why)];
        (format!("healing-{index}"), cells)
    };
    let (shown, more) = excerpt(&pending, "pollux cluster status");
    let rows = table(["Next step", "State", "Why"], shown.iter().copied().enumerate().map(row), "");
    let blocked = pending.iter().filter(|task| task.state == HealingTaskState::Blocked).count();
    // The loss of a host causes a step for each of its volumes, which must not bury the hosts and VMs below.
    let content = html! {
        @if pending.len() < COLLAPSED_FROM {
            (rows)
        } @else {
            details #healing-steps {
                summary {
                    (pending.len()) " steps are waiting"
                    @if blocked > 0 { " " (badge(StatusSeverity::Bad, &format!("{blocked} blocked"))) }
                }
                (rows) (more)
            }
        }
    };
    html! { @if !shown.is_empty() { (section("healing", "Self-healing", &html! {}, &content)) } }
}

fn progress(operation: &OperationView) -> Markup {
    let mut sent_bytes = 0;
    let mut total_bytes = 0;
    let mut seconds_left = 0;
    if let Some(progress) = &operation.progress {
        sent_bytes = progress.sent_bytes;
        total_bytes = progress.sent_bytes + progress.pages_left * PAGE_BYTES;
        seconds_left = progress.eta_s.unwrap_or(0);
    }

    html! {
        span.meter {
            @if total_bytes > 0 {
                progress aria-hidden="true" value=(sent_bytes) max=(total_bytes) {}
            } @else {
                progress aria-hidden="true" {}
            }
            (operation::state(operation))
        }
        @if total_bytes > 0 {
            small {
                (bytes(sent_bytes)) " of " (bytes(total_bytes))
                @if seconds_left > 0 { ", about " (format_ms(seconds_left.saturating_mul(1_000))) " left" }
            }
        }
        @if !operation.left.is_empty() { small { "remaining: " (operation.left.join(", ")) } }
        @if !operation.volumes_left.is_empty() { small { "remaining volumes: " (operation.volumes_left.join(", ")) } }
    }
}

/// The events of the page, newest first.
pub(crate) fn events(ctx: PageRenderContext<'_>) -> Markup {
    html! {
        @if ctx.events.is_empty() { p.none { "No recent events." } }
        ol.events {
            @for event in ctx.events.iter().rev() {
                li id={ "event-" (event.number) } {
                    (ago(ctx.now, event.at))
                    span { (prose(&event.text)) @if let Some(user) = &event.user { " (by " (user) ")" } }
                }
            }
        }
    }
}

/// The section with them at the foot of a page. `all_url` has the older ones, too.
pub(crate) fn last_events(ctx: PageRenderContext<'_>, all_url: &str) -> Markup {
    section("events", "Events", &html! { a href=(all_url) { "All events" } }, &events(ctx))
}
