//! The host table and the host page.

use maud::{Markup, html};
use pollux_api::{NodeHealthView, NodeView, PoolView, RaftLogHealthView};
use pollux_display::units::{bytes, format_ms, mib};

use crate::{
    actions,
    cluster_view_model::{ClusterOverview, PageRenderContext},
    tables,
    usage_charts::{self, CPU},
    widgets::{self, StatusSeverity, badge, host_link, meter, property_list, section},
};

fn state_text(node: &NodeView) -> (StatusSeverity, String) {
    let (tone, text) = match (node.health, &node.drain) {
        (NodeHealthView::Down, _) => {
            let text = node.silent_ms.map_or("down".into(), |ms| format!("down for {}", format_ms(ms)));
            return (StatusSeverity::Bad, text);
        }
        _ if node.log == RaftLogHealthView::Failed => (StatusSeverity::Bad, "cannot write its log"),
        (NodeHealthView::Suspect, _) => (StatusSeverity::Warning, "not responding"),
        (NodeHealthView::Unknown, _) => (StatusSeverity::Warning, "unknown"),
        (NodeHealthView::Alive, Some(drain)) if drain.left.is_empty() => (StatusSeverity::Off, "drained"),
        (NodeHealthView::Alive, Some(_)) => (StatusSeverity::Busy, "draining"),
        (NodeHealthView::Alive, None) => (StatusSeverity::Good, "up"),
    };
    (tone, text.to_owned())
}

fn state(node: &NodeView) -> Markup {
    let (tone, text) = state_text(node);
    badge(tone, &text)
}

fn roles(node: &NodeView) -> String {
    let mut roles = Vec::new();
    if node.leader && node.health != NodeHealthView::Unknown {
        roles.push("leader".to_owned());
    }
    if node.witness {
        roles.push("witness".to_owned());
    }
    if let Some(rack) = &node.rack {
        roles.push(format!("rack {rack}"));
    }
    roles.join(", ")
}

/// The memory of its VMs, including those for which it is the secondary.
fn allocated_mib(overview: &ClusterOverview, node: &NodeView) -> u64 {
    let standbys =
        overview.vms.iter().filter(|vm| vm.secondary.as_ref().is_some_and(|secondary| secondary.node == node.name));
    overview.vms_on(node).chain(standbys).map(|vm| vm.memory_mib).sum()
}

fn pools_of<'a>(overview: &'a ClusterOverview, node: &'a NodeView) -> impl Iterator<Item = &'a PoolView> {
    overview.pools.iter().filter(|pool| pool.node == node.name)
}

/// The text of a host that a search examines.
pub(crate) fn search_text(node: &NodeView) -> String {
    format!("{} {} {}", node.name, node.address, roles(node))
}

pub(crate) fn table(overview: &ClusterOverview, nodes: &[&NodeView]) -> Markup {
    let has_shared_pool = overview.pools.iter().any(|pool| pool.is_shared);
    let row = |node: &NodeView| {
        let usage = overview.usage.nodes.get(&node.name);
        let free: Option<u64> = pools_of(overview, node).map(|pool| pool.free_bytes).sum();
        let cells = [
            html! { (host_link(&node.name)) " " span.role { (roles(node)) } },
            state(node),
            html! { (overview.vms_on(node).count()) },
            html! {
                @if let Some(usage) = usage {
                    (meter((CPU.value)(usage), 100, &format!("{} of {}", CPU.display(usage), node.processors)))
                }
            },
            html! {
                @if let Some(usage) = usage {
                    @let text = format!("{} of {}", bytes(usage.memory_bytes), mib(node.memory_mib));
                    (meter(usage.memory_bytes >> 20, node.memory_mib, &text))
                }
            },
            html! { (mib(allocated_mib(overview, node))) },
            html! {
                @if pools_of(overview, node).next().is_none() {
                    @if has_shared_pool && !node.witness { "shared only" } @else { "no pool" }
                } @else if let Some(free) = free {
                    (bytes(free)) " free"
                }
            },
        ];
        (format!("host-{}", node.id), cells)
    };
    let headings = ["Name", "State", "VMs", "CPU", "Memory used", "Allocated to VMs", "Pools"];
    widgets::table(headings, nodes.iter().copied().map(row), "None.")
}

pub(crate) fn page(ctx: PageRenderContext<'_>, node: &NodeView) -> Markup {
    let properties = [
        ("Role", roles(node)),
        ("Drained", node.drain.as_ref().map(|drain| drain.reason.clone()).unwrap_or_default()),
        ("Address", node.address.clone()),
        ("CPUs", format!("{} ({})", node.processors, node.accelerator)),
        ("Memory", format!("{}, {} allocated to VMs", mib(node.memory_mib), mib(allocated_mib(&ctx, node)))),
        ("Bridges", node.bridges.join(", ")),
        ("Labels", node.labels.join(", ")),
        ("Log", node.log_trouble.clone()),
        ("Pollux", node.version.clone()),
        ("QEMU", node.qemu.clone()),
        ("Linux", node.kernel.clone()),
    ];
    let about = property_list(properties.into_iter().chain(node.lacks.iter().map(|lack| ("Note", lack.clone()))));
    let vms: Vec<_> = ctx.vms.iter().filter(|vm| *vm.node.as_ref().unwrap_or(&vm.home) == node.name).collect();
    // An end of an operation is a node, or a pool as `NODE:POOL`.
    let is_here = |end: &str| end.split(':').next() == Some(&node.name);
    html! {
        header.title {
            h1 { small { "Host " } (node.name) } (state(node))
            .buttons { @if !node.witness { (actions::host::drain(node).button(ctx)) } }
        }
        (tables::active_operations(ctx, |operation| is_here(&operation.from) || is_here(&operation.to)))
        @if !node.witness {
            (usage_charts::charts(&format!("/v1/nodes/{}/history", node.name)))
            (section("vms", "Virtual machines", &html! {}, &crate::vm_table::table(ctx, &vms, "No VMs on this host.")))
            @let shared = ctx.pools.iter().filter(|pool| pool.is_shared);
            @let pools = crate::storage_page::pools(pools_of(&ctx, node).chain(shared), "None: this host stores no VM disks.");
            (section("pools", "Pools", &actions::host::add_pool(&[node]).button(ctx), &pools))
        }
        (section("about", "About", &html! {}, &about))
        (tables::last_events(ctx, &format!("/events?host={}", node.name)))
    }
}
