//! The first page, and the one with all events.

use std::cmp::Reverse;

use maud::{Markup, html};
use pollux_api::UserRole;

use crate::{
    actions,
    charts::{DISKS, Figure, MEMORY, NETWORK, PROCESSORS},
    health, host,
    overview::{Overview, Scene},
    parts::{problems, section, vm_link},
    tables,
};

/// The VMs in each list of the busiest, and the number of running VMs from which there are such lists.
const BUSIEST: usize = 3;
const BUSIEST_FROM: usize = 6;

pub(crate) fn home(scene: Scene<'_>) -> Markup {
    let (tone, sentence) = health::sentence(&scene);
    let none = match (scene.pools.is_empty(), scene.user.role) {
        (true, UserRole::Admin) => {
            "No VMs yet. Their disks need a pool first: a directory or a device on a host. Add pool, above, makes one; do that for each host."
        }
        (true, _) => {
            "No VMs yet. Their disks need a pool first, which an admin adds: `pollux pool add HOST:main DIRECTORY`"
        }
        (false, UserRole::Viewer) => "No VMs yet.",
        (false, _) => "No VMs yet. New VM makes one of an installer's ISO image, or of a disk image.",
    };
    let new_vm = html! { @if !scene.pools.is_empty() { (actions::new_vm::new_vm(&scene).primary().button(scene)) } };
    let bare: Vec<_> =
        scene.open_hosts().filter(|node| !scene.pools.iter().any(|pool| pool.node == node.name)).collect();
    let add_pool = html! { @if !bare.is_empty() { (actions::host::add_pool(&bare).primary().button(scene)) } };
    html! {
        .verdict.(tone.class()) { h1 { (sentence) } (problems(&scene.cluster.problems)) }
        (health::numbers(&scene))
        (search("Search hosts, VMs and events"))
        (tables::under_way(scene, |_| true))
        (section("hosts", "Hosts", &add_pool, &host::table(&scene)))
        (section("vms", "Virtual machines", &new_vm, &tables::vms(&scene, scene.vms.iter(), none)))
        (busiest(&scene))
        (tables::last_events(&scene, |_| true))
    }
}

pub(crate) fn events(scene: Scene<'_>) -> Markup {
    html! {
        h1 { "Events" }
        (search("Search events"))
        (section("events", "Newest first", &html! { code { "pollux events" } }, &tables::events(&scene, usize::MAX, |_| true)))
    }
}

fn search(label: &str) -> Markup {
    html! { search #search data-keep { input type="search" aria-label=(label) placeholder=(label); span role="status" {} } }
}

fn busiest(overview: &Overview) -> Markup {
    let list = |figure: &Figure| {
        let mut vms: Vec<_> = overview.usage.vms.iter().filter(|(_, usage)| (figure.of)(usage) > 0).collect();
        vms.sort_by_key(|(_, usage)| Reverse((figure.of)(usage)));
        html! { div { h3 { (figure.title) } ol { @for (name, usage) in vms.iter().take(BUSIEST) { li { (vm_link(name)) " " (figure.told(usage)) } } } } }
    };
    let lists = html! { .busiest { @for figure in &[PROCESSORS, MEMORY, DISKS, NETWORK] { (list(figure)) } } };
    html! { @if overview.usage.vms.len() >= BUSIEST_FROM { (section("busiest", "Busiest VMs", &html! {}, &lists)) } }
}
