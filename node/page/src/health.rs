//! The health of the cluster in one sentence, and in four numbers.

use maud::{Markup, html};
use pollux_api::{Desired, Health, Phase, Runtime, VmView};
use pollux_words::units::{span, span_of_outage};

use crate::{
    overview::{Overview, Scene},
    parts::{Tone, ago, badge, count},
};

/// True if its node says that its guest runs.
fn runs(vm: &VmView) -> bool {
    matches!(vm.runtime, Runtime::Running | Runtime::Sending | Runtime::Saving)
}

/// It promises no more than is true: a cluster that survives a host does not make its VMs survive.
pub(crate) fn sentence(overview: &Overview) -> (Tone, String) {
    let cluster = &overview.cluster;
    if !cluster.quorum {
        return (Tone::Bad, "No quorum: nothing can be changed.".into());
    }
    if !cluster.problems.is_empty() {
        let verb = if cluster.problems.len() == 1 { "needs" } else { "need" };
        return (Tone::Warning, format!("{} {verb} attention.", count(cluster.problems.len(), "problem")));
    }
    if !overview.is_judged() {
        return (Tone::Warning, "The leader has not told which hosts are up.".into());
    }
    let exposed = overview.vms.iter().filter(|vm| vm.phase != Phase::Stopped && !overview.is_protected(vm)).count();
    let text = match (cluster.may_lose.unwrap_or(0), exposed) {
        (0, _) => "All well, but it takes three nodes to survive the loss of one.".into(),
        (_, 0) => "All well: survives the loss of any one host.".into(),
        (_, 1) => "All well, but 1 VM would stop if its host died.".into(),
        (_, many) => format!("All well, but {many} VMs would stop if their hosts died."),
    };
    (Tone::Good, text)
}

/// For the top of each page.
pub(crate) fn in_short(scene: Scene<'_>) -> Markup {
    let (tone, _) = sentence(&scene);
    let text = match (scene.cluster.quorum, scene.cluster.problems.len()) {
        (false, _) => "no quorum".to_owned(),
        (true, 0) if !scene.is_judged() => "unknown".to_owned(),
        (true, 0) => "all well".to_owned(),
        (true, some) => count(some, "problem"),
    };
    html! { #health role="status" { a href="/" { (badge(tone, &text)) } } }
}

/// The age of a page whose node has no quorum.
pub(crate) fn without_quorum(scene: Scene<'_>) -> Markup {
    let cluster = &scene.cluster;
    let age = cluster.touched_ms.map_or_else(|| "is of unknown age".to_owned(), |ms| format!("is {} old", span(ms)));
    html! { @if !cluster.quorum { p #stale.banner.bad {
        "This page " (age) ": " (cluster.answered_by) " has no contact with a majority of the nodes. If only "
        (cluster.answered_by) " is cut off, another host knows more."
    } } }
}

pub(crate) fn numbers(overview: &Overview) -> Markup {
    let (cluster, vms) = (&overview.cluster, &overview.vms);
    let up = cluster.nodes.iter().filter(|node| node.health == Health::Alive).count();
    let wanted = || vms.iter().filter(|vm| vm.desired == Desired::Running);
    let protected = wanted().filter(|vm| overview.is_protected(vm)).count();
    let last = [&cluster.failovers.lockstep, &cluster.failovers.restart].into_iter().flatten().max_by_key(|it| it.at);
    // Without a leader nobody judges the hosts.
    let of = |part: usize, whole: usize| {
        if overview.is_judged() { format!("{part} of {whole}") } else { format!("? of {whole}") }
    };
    html! { dl.numbers {
        div { dt { "Hosts up" } dd { (of(up, cluster.nodes.len())) } }
        div { dt { "VMs running" } dd { (of(wanted().filter(|vm| runs(vm)).count(), wanted().count())) } }
        div { dt { "VMs protected" } dd { (of(protected, wanted().count())) } }
        div { dt { "Last failover" } dd {
            @if let Some(last) = last {
                (span_of_outage(last.outage_ms)) small { " outage of " (last.vm) ", " (ago(overview.now, last.at)) }
            } @else { "none yet" }
        } }
    } }
}
