//! Hosts: their table, and the page of one.

use maud::{Markup, html};
use pollux_api::{Health, LogState, NodeView, PoolState, PoolView, Usage};
use pollux_words::units::{bytes, mib, span};

use crate::{
    actions,
    charts::{self, PROCESSORS},
    overview::{Overview, Scene},
    parts::{self, Tone, badge, facts, host_link, meter, prose, section},
    tables,
};

fn state(node: &NodeView) -> Markup {
    match (node.health, &node.drain) {
        (Health::Down, _) => {
            badge(Tone::Bad, &node.silent_ms.map_or("down".into(), |ms| format!("down for {}", span(ms))))
        }
        _ if node.log == LogState::Failed => badge(Tone::Bad, "cannot write its log"),
        (Health::Suspect, _) => badge(Tone::Warning, "does not answer"),
        (Health::Unknown, _) => badge(Tone::Warning, "unknown"),
        (Health::Alive, Some(drain)) if drain.left.is_empty() => badge(Tone::Off, "drained"),
        (Health::Alive, Some(_)) => badge(Tone::Busy, "draining"),
        (Health::Alive, None) => badge(Tone::Good, "up"),
    }
}

fn roles(node: &NodeView) -> String {
    [(node.leader && node.health != Health::Unknown, "leader"), (node.witness, "witness")]
        .iter()
        .filter(|it| it.0)
        .map(|it| it.1)
        .collect::<Vec<_>>()
        .join(", ")
}

/// The memory of its VMs, and of those whose second node it is.
fn promised_mib(overview: &Overview, node: &NodeView) -> u64 {
    let seconded =
        overview.vms.iter().filter(|vm| vm.secondary.as_ref().is_some_and(|second| second.node == node.name));
    overview.vms_on(node).chain(seconded).map(|vm| vm.memory_mib).sum()
}

fn pools_of<'a>(overview: &'a Overview, node: &'a NodeView) -> impl Iterator<Item = &'a PoolView> {
    overview.pools.iter().filter(|pool| pool.node == node.name)
}

pub(crate) fn table(overview: &Overview) -> Markup {
    let row = |node: &NodeView| {
        let usage = overview.usage.nodes.get(&node.name);
        let free: Option<u64> = pools_of(overview, node).map(|pool| pool.free_bytes).sum();
        let cells = [
            html! { (host_link(&node.name)) " " span.role { (roles(node)) } },
            state(node),
            html! { (overview.vms_on(node).count()) },
            html! { @if let Some(usage) = usage {
                (meter((PROCESSORS.of)(usage), 100, &format!("{} of {}", PROCESSORS.told(usage), node.processors)))
            } },
            html! { @if let Some(usage) = usage {
                (meter(usage.memory_bytes >> 20, node.memory_mib, &format!("{} of {}", bytes(usage.memory_bytes), mib(node.memory_mib))))
            } },
            html! { (mib(promised_mib(overview, node))) },
            html! { @if pools_of(overview, node).next().is_none() { "no pool" } @else if let Some(free) = free { (bytes(free)) " free" } },
        ];
        (format!("host-{}", node.id), cells)
    };
    let headings = ["Name", "State", "VMs", "Processors", "Memory used", "Promised to VMs", "Pools"];
    parts::table(headings, overview.cluster.nodes.iter().map(row), "")
}

pub(crate) fn page(scene: Scene<'_>, node: &NodeView, hour: &[Usage]) -> Markup {
    let about = facts(
        [
            ("Role", roles(node)),
            ("Drained", node.drain.as_ref().map(|drain| drain.reason.clone()).unwrap_or_default()),
            ("Address", node.address.clone()),
            ("Processors", format!("{} ({})", node.processors, node.accelerator)),
            ("Memory", format!("{}, {} promised to VMs", mib(node.memory_mib), mib(promised_mib(&scene, node)))),
            ("Bridges", node.bridges.join(", ")),
            ("Labels", node.labels.join(", ")),
            ("Log", node.log_trouble.clone()),
            ("Pollux", node.version.clone()),
            ("QEMU", node.qemu.clone()),
            ("Linux", node.kernel.clone()),
        ]
        .into_iter()
        .chain(node.lacks.iter().map(|lack| ("Note", lack.clone()))),
    );
    let vms = scene.vms.iter().filter(|vm| *vm.node.as_ref().unwrap_or(&vm.home) == node.name);
    html! {
        header.title {
            h1 { small { "Host " } (node.name) } (state(node))
            .buttons { @if !node.witness { (actions::host::drain(node).button(scene)) } }
        }
        (tables::under_way(scene, |it| [&it.from, &it.to].into_iter().any(|end| end.split(':').next() == Some(&node.name))))
        (charts::usage(hour, node.memory_mib))
        @if !node.witness {
            (section("vms", "Virtual machines", &html! {}, &tables::vms(&scene, vms, "None is here.")))
            (section("pools", "Pools", &actions::host::add_pool(&[node]).button(scene), &pools(&scene, node)))
        }
        (section("about", "About", &html! {}, &about))
        (tables::last_events(&scene, |event| event.node.as_ref() == Some(&node.name)))
    }
}

fn pools(overview: &Overview, node: &NodeView) -> Markup {
    let row = |pool: &PoolView| {
        let state = match pool.state {
            PoolState::Ready => badge(Tone::Good, "ready"),
            PoolState::Failed => badge(Tone::Bad, "failed"),
            PoolState::Unknown => badge(Tone::Warning, "unknown"),
        };
        let cells = [
            html! { (pool.name) small { (pool.path) } },
            html! { (state) @if let Some(why) = &pool.why { small { (prose(why)) } } },
            html! { @if let Some((size, free)) = pool.size_bytes.zip(pool.free_bytes) {
                (meter(size.saturating_sub(free), size, &format!("{} free of {}", bytes(free), bytes(size))))
            } },
            html! { (bytes(pool.promised_bytes)) },
        ];
        (format!("pool-{}", pool.name), cells)
    };
    let none = "None: this host keeps no disks of VMs.";
    parts::table(["Name", "State", "Space", "Promised to volumes"], pools_of(overview, node).map(row), none)
}
