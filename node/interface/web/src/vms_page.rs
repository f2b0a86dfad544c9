//! The page of all VMs.

use maud::{Markup, html};
use pollux_api::UserRole;

use crate::{
    actions::new_vm,
    cluster_view_model::PageRenderContext,
    vm_table,
    widgets::{count, recycle_bin_link, section},
};

pub(crate) fn page(ctx: PageRenderContext<'_>) -> Markup {
    let vms: Vec<_> = ctx.vms.iter().collect();
    let found = format!("{} found", count(vm_table::matching(ctx, ctx.vms.iter()).len(), "VM"));
    let content = html! {
        @if !vms.is_empty() { (ctx.query.search_box("Filter VMs", &found)) }
        (vm_table::table(ctx, &vms, no_vms_text(ctx)))
    };
    html! {
        header.title { h1 { "Virtual machines" } .buttons { (recycle_bin_link(ctx.user)) (new_vm_buttons(ctx)) } }
        (section("vms", &count(vms.len(), "VM"), &html! { code { "pollux vm list" } }, &content))
    }
}

pub(crate) fn new_vm_buttons(ctx: PageRenderContext<'_>) -> Markup {
    html! {
        @if !ctx.pools.is_empty() {
            @if let Some(action) = new_vm::from_image(&ctx) { (action.button(ctx)) }
            (new_vm::new_vm(&ctx).primary().button(ctx))
        }
    }
}

/// Tells the user of an empty cluster the next step that their role allows.
pub(crate) fn no_vms_text(ctx: PageRenderContext<'_>) -> &'static str {
    let has_pools = !ctx.pools.is_empty();
    match (has_pools, ctx.user.role) {
        (false, UserRole::Admin) => {
            "No VMs yet. Their disks need a pool first: a directory or a device on a host. Create one for each host \
             with Add pool, on the Cluster or Storage page."
        }
        (false, _) => {
            "No VMs yet. Their disks need a pool first, which an admin adds: `pollux pool add HOST:main DIRECTORY`"
        }
        (true, UserRole::Viewer) => "No VMs yet.",
        (true, _) => "No VMs yet. Use New VM to create one from an installer ISO or a disk image.",
    }
}
