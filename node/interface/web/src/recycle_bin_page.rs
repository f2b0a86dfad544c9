//! The page of deleted VMs and volumes.

use std::collections::BTreeSet;

use maud::{Markup, html};
use pollux_api::{DeletedView, RecycleBinView};
use pollux_display::units::{age, bytes};

use crate::{
    action_dialog::buttons,
    actions::recycle_bin::{purge_volume, undelete},
    cluster_view_model::PageRenderContext,
    widgets::{ago, section, table},
};

pub(crate) fn page(ctx: PageRenderContext<'_>, deleted: Option<&RecycleBinView>) -> Markup {
    html! {
        h1 { "Recycle bin" }
        @if let Some(deleted) = deleted {
            p { "Deleted VMs and volumes stay here for a day, unless their pools need the space earlier." }
            (ctx.query.search_box("Filter by name", ""))
            (section("deleted-vms", "VMs", &html! { code { "pollux vm undelete" } }, &list(ctx, "vm", &deleted.vms)))
            @let volumes = list(ctx, "volume", &deleted.volumes);
            (section("deleted-volumes", "Volumes", &html! { code { "pollux volume undelete" } }, &volumes))
        } @else {
            p { "Only users without limits see the recycle bin. An admin can bring back what you have deleted." }
        }
    }
}

/// The newest first. `kind` is `vm` or `volume`.
fn list(ctx: PageRenderContext<'_>, kind: &str, all: &[DeletedView]) -> Markup {
    let words = ctx.query.words();
    let mut names = BTreeSet::new();
    // Of several with one name, that name stands for the one that was deleted last.
    let matching = all.iter().rev().filter(|deleted| words.matches(|| deleted.name.clone()));
    let rows: Vec<_> = matching.map(|deleted| (deleted, names.insert(&deleted.name))).collect();

    let row = |&(deleted, is_last): &(&DeletedView, bool)| {
        let name = &deleted.name;
        let purge = (kind == "volume").then(|| purge_volume(deleted));
        let cells = [
            html! { (name) },
            html! { (bytes(deleted.size_bytes)) },
            ago(ctx.now, deleted.deleted),
            html! { "in " (age(deleted.expires, ctx.now)) },
            html! {
                (buttons(ctx, is_last.then(|| undelete(kind, name)).into_iter().chain(purge)))
                @if !is_last { small { "first undelete the newer one, under another name" } }
            },
        ];
        (format!("deleted-{kind}-{name}-{}", deleted.deleted), cells)
    };
    let (shown, pager) = ctx.query.page_of(&rows);
    html! { (table(["Name", "Size", "Deleted", "Purged", ""], shown.iter().map(row), "None.")) (pager) }
}
