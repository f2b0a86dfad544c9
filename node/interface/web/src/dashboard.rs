//! The dashboard and the events page.

use std::cmp::Reverse;

use maud::{Markup, html};

use crate::{
    actions,
    cluster_view_model::{ClusterOverview, PageRenderContext},
    health_summary, host_pages,
    paging::PAGE_ROWS,
    problem_list::problem_list,
    tables,
    usage_charts::{CPU, DISKS, MEMORY, NETWORK, UsageMetric},
    vm_table, vms_page,
    widgets::{host_link, section, vm_link},
};

/// The most VMs on the dashboard.
const VMS_SHOWN: usize = 10;
/// The VMs in each list of the busiest, and the number of running VMs from which there are such lists.
const BUSIEST: usize = 3;
const BUSIEST_FROM: usize = 6;

pub(crate) fn home(ctx: PageRenderContext<'_>) -> Markup {
    let (tone, sentence) = health_summary::summary(&ctx);
    let hosts: Vec<_> = ctx.cluster.nodes.iter().collect();
    let vms = html! {
        (vm_table::excerpt(ctx, VMS_SHOWN, vms_page::no_vms_text(ctx)))
        @if ctx.vms.len() > VMS_SHOWN { p.pager { a href="/vms" { "All " (ctx.vms.len()) " VMs" } } }
    };
    let without_pool: Vec<_> = ctx
        .schedulable_hosts()
        .filter(|node| !ctx.pools.iter().any(|pool| pool.is_shared || pool.node == node.name))
        .collect();
    let add_pool =
        html! { @if !without_pool.is_empty() { (actions::host::add_pool(&without_pool).primary().button(ctx)) } };
    html! {
        .verdict.(tone.class()) { h1 { (sentence) } (problem_list(&ctx.cluster.problems)) }
        (health_summary::key_figures(&ctx))
        (tables::active_operations(ctx, |_| true))
        (tables::running_transfers(&ctx, |_| true))
        (tables::pending_healing(&ctx, |_| true))
        (section("hosts", "Hosts", &add_pool, &host_pages::table(&ctx, &hosts)))
        (section("vms", "Virtual machines", &vms_page::new_vm_buttons(ctx), &vms))
        (busiest(&ctx))
        (tables::last_events(ctx, "/events"))
    }
}

pub(crate) fn events(ctx: PageRenderContext<'_>) -> Markup {
    // Only a full page can have older events behind it.
    let is_full_page = ctx.events.len() == PAGE_ROWS.get();
    let older = if is_full_page { ctx.events.first() } else { None };
    let found = format!("{}{} found", ctx.events.len(), if older.is_some() { " or more" } else { "" });
    let list = html! {
        (tables::events(ctx))
        @if let Some(oldest) = older {
            nav.pager aria-label="Pages of events" { (ctx.query.link("Older", "before", oldest.number)) }
        }
    };
    html! {
        h1 {
            "Events"
            @if !ctx.query.vm.is_empty() { " of VM " (vm_link(&ctx.query.vm)) }
            @if !ctx.query.host.is_empty() { " on " (host_link(&ctx.query.host)) }
        }
        (ctx.query.search_box("Filter events", &found))
        (section("events", "Newest first", &html! { code { "pollux events" } }, &list))
    }
}

fn busiest(overview: &ClusterOverview) -> Markup {
    let list = |metric: &UsageMetric| {
        let mut vms: Vec<_> = overview.usage.vms.iter().filter(|(_, usage)| (metric.value)(usage) > 0).collect();
        vms.sort_by_key(|(_, usage)| Reverse((metric.value)(usage)));
        html! {
            div {
                h3 { (metric.title) }
                ol {
                    @for (name, usage) in vms.iter().take(BUSIEST) {
                        li { (vm_link(name)) " " (metric.display(usage)) }
                    }
                }
            }
        }
    };
    let lists = html! { .busiest { @for metric in &[CPU, MEMORY, DISKS, NETWORK] { (list(metric)) } } };
    html! { @if overview.usage.vms.len() >= BUSIEST_FROM { (section("busiest", "Busiest VMs", &html! {}, &lists)) } }
}
