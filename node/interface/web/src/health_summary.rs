//! The health of the cluster in one sentence, and in four numbers.

use maud::{Markup, html};
use pollux_api::{Desired, NodeHealthView, VmOwnershipPhaseView, VmRunStateView, VmView};
use pollux_display::units::{format_ms, format_outage};

use crate::{
    cluster_view_model::{ClusterOverview, PageRenderContext},
    problem_list::is_outage,
    widgets::{StatusSeverity, ago, badge, count},
};

/// True if its node says that its guest runs.
fn is_running(vm: &VmView) -> bool {
    matches!(vm.runtime, VmRunStateView::Running | VmRunStateView::Sending | VmRunStateView::Saving)
}

/// Must not overstate: a cluster may survive a host failure that its VMs do not.
pub(crate) fn summary(overview: &ClusterOverview) -> (StatusSeverity, String) {
    let cluster = &overview.cluster;
    if !cluster.quorum {
        return (StatusSeverity::Bad, "No quorum: nothing can be changed.".into());
    }
    if !cluster.problems.is_empty() {
        let verb = if cluster.problems.len() == 1 { "needs" } else { "need" };
        let severity =
            if cluster.problems.iter().any(is_outage) { StatusSeverity::Bad } else { StatusSeverity::Warning };
        return (severity, format!("{} {verb} attention.", count(cluster.problems.len(), "problem")));
    }
    if !overview.is_health_known() {
        return (StatusSeverity::Warning, "The leader has not reported which hosts are up.".into());
    }
    let exposed = overview
        .vms
        .iter()
        .filter(|vm| vm.phase != VmOwnershipPhaseView::Stopped && !overview.is_protected(vm))
        .count();
    let single = overview.volumes.iter().filter(|volume| volume.has_one_copy()).count();
    let text = match (cluster.may_lose.unwrap_or(0), exposed) {
        (0, _) => "Healthy, but it takes three nodes to survive the loss of one.".into(),
        (_, 0) if single > 0 => format!("Healthy, but {} would be lost with one host.", count(single, "volume")),
        (_, 0) => "Healthy: survives the loss of any one host.".into(),
        (_, 1) => "Healthy, but 1 VM would stop if its host died.".into(),
        (_, many) => format!("Healthy, but {many} VMs would stop if their hosts died."),
    };
    (StatusSeverity::Good, text)
}

/// For the top of each page.
pub(crate) fn status_badge(ctx: PageRenderContext<'_>) -> Markup {
    let (tone, _) = summary(&ctx);
    let text = match (ctx.cluster.quorum, ctx.cluster.problems.len()) {
        (false, _) => "no quorum".to_owned(),
        (true, 0) if !ctx.is_health_known() => "unknown".to_owned(),
        (true, 0) => "healthy".to_owned(),
        (true, problems) => count(problems, "problem"),
    };
    html! { #health role="status" { a href="/" { (badge(tone, &text)) } } }
}

/// The age of a page whose node has no quorum.
pub(crate) fn stale_banner(ctx: PageRenderContext<'_>) -> Markup {
    let cluster = &ctx.cluster;
    let age = match cluster.touched_ms {
        Some(ms) => format!("is {} old", format_ms(ms)),
        None => "is of unknown age".to_owned(),
    };
    html! {
        @if !cluster.quorum {
            p #stale.banner.bad {
                "This page " (age) ": " (cluster.answered_by) " has no contact with a majority of the nodes. If only "
                (cluster.answered_by) " is cut off, another host has newer cluster state."
            }
        }
    }
}

pub(crate) fn key_figures(overview: &ClusterOverview) -> Markup {
    let cluster = &overview.cluster;
    let vms = &overview.vms;
    let up = cluster.nodes.iter().filter(|node| node.health == NodeHealthView::Alive).count();
    let wanted = || vms.iter().filter(|vm| vm.desired == Desired::Running);
    let protected = wanted().filter(|vm| overview.is_protected(vm)).count();
    let last = [&cluster.failovers.lockstep, &cluster.failovers.restart]
        .into_iter()
        .flatten()
        .max_by_key(|failover| failover.at);
    // Without a leader, host health is unknown.
    let of = |part: usize, total: usize| {
        if overview.is_health_known() { format!("{part} of {total}") } else { format!("? of {total}") }
    };
    html! {
        dl.numbers {
            div { dt { "Hosts up" } dd { (of(up, cluster.nodes.len())) } }
            div { dt { "VMs running" } dd { (of(vms.iter().filter(|vm| is_running(vm)).count(), vms.len())) } }
            div { dt { "VMs protected" } dd { (of(protected, wanted().count())) small { " that are started" } } }
            div {
                dt { "Last failover" }
                dd {
                    @if let Some(last) = last {
                        (format_outage(last.outage_ms))
                        small { " outage of " (last.vm) ", " (ago(overview.now, last.at)) }
                    } @else {
                        "none yet"
                    }
                }
            }
        }
    }
}
