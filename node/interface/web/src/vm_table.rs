//! The table of VMs, with its filters, its order, and the actions on a selection.

use std::collections::BTreeSet;

use maud::{Markup, html};
use pollux_api::{Desired, NicView, Protection, UserRole, VmOwnershipPhaseView, VmRunStateView, VmView};
use pollux_display::{
    natural_order::NaturalKey,
    units::{bytes, mib},
    vm::{state, status_reason},
};

use crate::{
    actions,
    cluster_view_model::{ClusterOverview, PageRenderContext},
    tables::{vm_protection, vm_state},
    usage_charts::{CPU, MEMORY},
    widgets::{self, Row, count, host_link, prose, table_with_headings, tags, vm_link},
};

/// The last one has the buttons.
const COLUMNS: [&str; 9] = ["Name", "State", "Host", "Protection", "CPU", "Memory", "Disks", "Network", ""];

fn host(vm: &VmView) -> &str {
    vm.node.as_ref().unwrap_or(&vm.home)
}

/// The state in one word, for the filter.
fn run_state(overview: &ClusterOverview, vm: &VmView) -> &'static str {
    match vm.phase {
        _ if overview.is_host_down(vm) => "down",
        VmOwnershipPhaseView::Stopped if vm.desired == Desired::Stopped => "stopped",
        VmOwnershipPhaseView::Stopped => "starting",
        VmOwnershipPhaseView::Running | VmOwnershipPhaseView::Moving | VmOwnershipPhaseView::Arriving => "running",
    }
}

const fn protection(vm: &VmView) -> &'static str {
    match vm.protection {
        Protection::None => "not protected",
        Protection::Lockstep => "lockstep",
        Protection::Restart => "restart",
    }
}

fn disk_bytes(vm: &VmView) -> u64 {
    vm.disks.iter().map(|disk| disk.size_bytes).sum()
}

fn networks(vm: &VmView) -> String {
    let describe = |nic: &NicView| match nic.vlan {
        Some(vlan) => format!("{} VLAN {vlan}", nic.bridge),
        None => nic.bridge.clone(),
    };
    vm.nics.iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// The VMs that match the search and the filters, in the requested order.
pub(crate) fn matching<'a>(ctx: PageRenderContext<'_>, all: impl Iterator<Item = &'a VmView>) -> Vec<&'a VmView> {
    let query = ctx.query;
    let words = ctx.query.words();
    let allows = |filter: &str, value: &str| filter.is_empty() || filter == value;
    let mut vms: Vec<&VmView> = all
        .filter(|vm| query.tag.is_empty() || vm.tags.contains(&query.tag))
        .filter(|vm| allows(&query.host, host(vm)))
        .filter(|vm| allows(&query.state, run_state(&ctx, vm)))
        .filter(|vm| allows(&query.protection, protection(vm)))
        .filter(|vm| words.matches(|| search_text(&ctx, vm)))
        .collect();

    let column = query.sort.trim_start_matches('-');
    vms.sort_by_cached_key(|vm| (sort_value(&ctx, vm, column), NaturalKey::of(&vm.name)));
    if query.sort.starts_with('-') {
        vms.reverse();
    }
    vms
}

/// The text of a VM that a search examines.
fn search_text(overview: &ClusterOverview, vm: &VmView) -> String {
    let state = if overview.is_host_down(vm) { "its host is down".to_owned() } else { state(vm) };
    format!("{} {state} {} {}", identifying_text(vm), host(vm), protection(vm))
}

/// The text by which somebody may know a VM.
pub(crate) fn identifying_text(vm: &VmView) -> String {
    let addresses = vm.addresses.as_deref().unwrap_or_default().join(" ");
    let macs = vm.nics.iter().map(mac_spellings).collect::<Vec<_>>().join(" ");
    format!("{} {addresses} {macs} {} {}", vm.name, vm.tags.join(" "), vm.notes)
}

/// A MAC address as Linux, Windows, macOS, Cisco and HP switches, and DHCP servers print it.
fn mac_spellings(NicView { mac, .. }: &NicView) -> String {
    let digits: Vec<char> = mac.chars().filter(|letter| *letter != ':').collect();
    let grouped = |length: usize, separator: &str| {
        digits.chunks(length).map(String::from_iter).collect::<Vec<_>>().join(separator)
    };
    let unpadded: Vec<_> = mac.split(':').map(|byte| byte.strip_prefix('0').unwrap_or(byte)).collect();
    [
        mac.clone(),
        unpadded.join(":"),
        grouped(2, "-"),
        grouped(4, "."),
        grouped(4, "-"),
        grouped(6, "-"),
        grouped(12, ""),
    ]
    .join(" ")
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortValue {
    Text(String),
    Number(u64),
}

/// `None`: the name alone decides.
fn sort_value(overview: &ClusterOverview, vm: &VmView, column: &str) -> Option<SortValue> {
    match column {
        "state" => Some(SortValue::Text(run_state(overview, vm).to_owned())),
        "host" => Some(SortValue::Text(host(vm).to_owned())),
        "protection" => Some(SortValue::Text(protection(vm).to_owned())),
        "network" => Some(SortValue::Text(networks(vm))),
        "cpu" => Some(SortValue::Number(overview.usage.vms.get(&vm.name).map_or(0, CPU.value))),
        "memory" => Some(SortValue::Number(vm.memory_mib)),
        "disks" => Some(SortValue::Number(disk_bytes(vm))),
        _ => None,
    }
}

/// The menu of one filter, if it would make a difference. `any` labels the option that turns it off.
fn filter<'a>(name: &str, any: &str, chosen: &'a str, mut values: BTreeSet<&'a str>) -> Markup {
    // Every VM has a host, a state and a protection, so one value selects them all. A single tag may not.
    let values_min = if name == "tag" { 1 } else { 2 };
    if values.len() < values_min && chosen.is_empty() {
        return html! {};
    }

    values.insert(chosen);
    values.remove("");
    html! {
        select id={ "filter-" (name) } name=(name) aria-label={ "Filter by " (name) } data-filter {
            option value="" { (any) }
            @for value in values { option selected[value == chosen] { (value) } }
        }
    }
}

/// The filters that would make a difference.
fn filters(ctx: PageRenderContext<'_>, all: &[&VmView]) -> Markup {
    let query = ctx.query;
    let order = COLUMNS.map(str::to_lowercase);
    html! {
        .filters {
            (filter("tag", "Any tag", &query.tag, all.iter().flat_map(|vm| &vm.tags).map(String::as_str).collect()))
            (filter("host", "Any host", &query.host, all.iter().map(|vm| host(vm)).collect()))
            (filter("state", "Any state", &query.state, all.iter().map(|vm| run_state(&ctx, vm)).collect()))
            (filter("protection", "Any protection", &query.protection, all.iter().map(|vm| protection(vm)).collect()))
            // A phone shows no headings to click on.
            @if all.len() > 1 {
                select #filter-sort.narrow name="sort" aria-label="Order" data-filter {
                    @for column in order.iter().filter(|column| !column.is_empty()) {
                        option value=(first_order(column)) selected[query.sort.trim_start_matches('-') == column] {
                            "By " (column)
                        }
                    }
                }
            }
        }
    }
}

/// Numbers are sorted with the largest first.
fn first_order(column: &str) -> String {
    format!("{}{column}", if ["cpu", "memory", "disks"].contains(&column) { "-" } else { "" })
}

fn heading(ctx: PageRenderContext<'_>, title: &str) -> Markup {
    if title.is_empty() {
        return html! { th scope="col" { span.unseen { "Actions" } } };
    }
    let column = title.to_lowercase();
    let sort = if ctx.query.sort.is_empty() { "name" } else { &ctx.query.sort };
    let (order, next) = match sort.strip_prefix('-') {
        Some(sorted) if sorted == column => (Some("descending"), column),
        None if sort == column => (Some("ascending"), format!("-{column}")),
        _ => (None, first_order(&column)),
    };
    html! { th scope="col" aria-sort=[order] { (ctx.query.link(title, "sort", next)) } }
}

fn row(ctx: PageRenderContext<'_>, vm: &VmView, can_select: bool) -> Row<{ COLUMNS.len() }> {
    let usage = ctx.usage.vms.get(&vm.name);
    let reason = if vm.desired == Desired::Running { status_reason(vm) } else { String::new() };
    let first_address = vm.addresses.iter().flatten().next();
    let cells = [
        html! {
            @if can_select {
                input type="checkbox" id={ "select-vm-" (vm.name) } value=(vm.name) aria-label={ "Select " (vm.name) }
                    data-keep data-selects;
            }
            (vm_link(&vm.name)) " " (tags(&vm.tags))
            @if let Some(line) = vm.notes.lines().next() { small.notes title=(vm.notes) { (line) } }
        },
        html! { (vm_state(&ctx, vm)) @if !reason.is_empty() { small { (prose(&reason)) } } },
        host_link(host(vm)),
        vm_protection(&ctx, vm),
        html! { @if let Some(usage) = usage { (CPU.display(usage)) " of " } (count(vm.vcpus as usize, "vCPU")) },
        html! { @if let Some(usage) = usage { (MEMORY.display(usage)) " of " } (mib(vm.memory_mib)) },
        html! { @if !vm.disks.is_empty() { (bytes(disk_bytes(vm))) } },
        html! { (networks(vm)) @if let Some(address) = first_address { small { (address) } } },
        html! {
            .buttons {
                (actions::vm::power_switch(vm).button(ctx))
                @if ctx.has_role(UserRole::Operator) { a.button href={ "/vms/" (vm.name) "#stage" } { "Console" } }
            }
        },
    ];
    (format!("vm-{}", vm.id), cells)
}

/// The first `count` VMs, those with trouble first, then those that run.
pub(crate) fn excerpt(ctx: PageRenderContext<'_>, count: usize, none: &str) -> Markup {
    let mut vms: Vec<&VmView> = ctx.overview.vms.iter().collect();
    vms.sort_by_cached_key(|vm| {
        let runs_well = vm.runtime == VmRunStateView::Running && !vm.at_risk;
        (actions::vm::is_at_rest(vm), runs_well, NaturalKey::of(&vm.name))
    });
    widgets::table(COLUMNS, vms.iter().take(count).map(|vm| row(ctx, vm, false)), none)
}

/// The requested page of these VMs. `none` is the text for when there are none at all.
pub(crate) fn table(ctx: PageRenderContext<'_>, all: &[&VmView], none: &str) -> Markup {
    let found = matching(ctx, all.iter().copied());
    let (vms, pager) = ctx.query.page_of(&found);
    let can_select = ctx.has_role(UserRole::Operator) && all.len() > 1;
    let rows = vms.iter().map(|vm| row(ctx, vm, can_select));
    let none = if all.is_empty() { none } else { "No VM matches." };
    let headings = html! { @for title in COLUMNS { (heading(ctx, title)) } };
    html! {
        .table-tools {
            @if can_select && !vms.is_empty() {
                label { input #select-all type="checkbox" data-keep; "Select all " (vms.len()) }
            }
            (filters(ctx, all))
        }
        (table_with_headings(&headings, COLUMNS, rows, none))
        (pager)
        @if can_select {
            #selection.buttons {
                strong #selected data-keep {}
                @for action in actions::bulk::all(&ctx) { (action.button(ctx)) }
            }
        }
    }
}
