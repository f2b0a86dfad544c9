//! The page of pools, images and volumes.

use maud::{Markup, html};
use pollux_api::{ImageKind, ImageView, PoolState, PoolView, VolumeHealth, VolumeView};
use pollux_display::units::bytes;

use crate::{
    action_dialog::buttons,
    actions,
    cluster_view_model::PageRenderContext,
    widgets::{
        StatusSeverity, ago, badge, count, meter, prose, recycle_bin_link, section, table, tags, vm_link, volume_link,
    },
};

pub(crate) fn page(ctx: PageRenderContext<'_>) -> Markup {
    let hosts: Vec<_> = ctx.schedulable_hosts().collect();
    let words = ctx.query.words();
    let volumes: Vec<_> =
        ctx.volumes.iter().filter(|volume| volume.image.is_none() && words.matches(|| search_text(volume))).collect();
    let (shown, pager) = ctx.query.page_of(&volumes);
    let volume_table = html! {
        (ctx.query.search_box("Filter volumes", &format!("{} found", count(volumes.len(), "volume"))))
        (volume_table(ctx, shown)) (pager)
    };

    let mut pool_actions =
        vec![actions::shared_pools::add_ceph(), actions::shared_pools::add_nfs(), actions::host::add_pool(&hosts)];
    let mut image_actions = Vec::new();
    let mut volume_actions = Vec::new();
    if !ctx.pools.is_empty() {
        pool_actions.insert(0, actions::storage::set_default_pool(&ctx));
        image_actions.push(actions::storage::add_image(&ctx));
        volume_actions.extend([actions::storage::import_volume(&ctx), actions::storage::new_volume(&ctx)]);
    }
    html! {
        header.title { h1 { "Storage" } .buttons { (recycle_bin_link(ctx.user)) } }
        (section("pools", "Pools", &buttons(ctx, pool_actions), &pools(ctx.pools.iter(), "None yet.")))
        (section("images", "Images", &buttons(ctx, image_actions), &images(ctx)))
        (section("volumes", "Volumes", &buttons(ctx, volume_actions), &volume_table))
    }
}

/// The text of a volume that a search examines.
fn search_text(volume: &VolumeView) -> String {
    let vm = volume.vm.as_deref().unwrap_or("unattached");
    let (_, health) = health(volume);
    format!("{} {vm} {health} {} {}", volume.name, places(volume), volume.tags.join(" "))
}

pub(crate) fn pools<'a>(pools: impl Iterator<Item = &'a PoolView>, none: &str) -> Markup {
    let row = |pool: &PoolView| {
        let state = match pool.state {
            PoolState::Ready => badge(StatusSeverity::Good, "ready"),
            PoolState::Failed => badge(StatusSeverity::Bad, "failed"),
            PoolState::Unknown => badge(StatusSeverity::Warning, "unknown"),
        };
        let cells = [
            html! {
                (pool.place)
                @if pool.is_shared { " " span.tag { "shared" } }
                @if pool.is_default { " " span.tag { "default" } }
                small { (pool.path) }
            },
            html! { (state) @if let Some(why) = &pool.why { small { (prose(why)) } } },
            html! {
                @if let Some((size, free)) = pool.size_bytes.zip(pool.free_bytes) {
                    (meter(size.saturating_sub(free), size, &format!("{} free of {}", bytes(free), bytes(size))))
                }
            },
            html! { (bytes(pool.promised_bytes)) },
        ];
        (format!("pool-{}", pool.place), cells)
    };
    table(["Name", "State", "Space", "Provisioned"], pools.map(row), none)
}

fn images(ctx: PageRenderContext<'_>) -> Markup {
    let row = |image: &ImageView| {
        let kind = match image.kind {
            ImageKind::Disk => "disk",
            ImageKind::Iso => "ISO",
            ImageKind::Template => "template",
        };
        let cells = [
            html! { (image.name) small.notes { (image.notes) } },
            html! { (kind) },
            html! { (bytes(image.size_bytes)) },
            html! { (image.pools.join(", ")) },
            ago(ctx.now, image.created),
            actions::storage::delete_image(image).button(ctx),
        ];
        (format!("image-{}", image.name), cells)
    };
    let none = "None. An image is a cloud image, an ISO or a template that is stored once for many VMs.";
    table(["Name", "Kind", "Size", "Pools", "Added", ""], ctx.images.iter().map(row), none)
}

fn volume_table(ctx: PageRenderContext<'_>, volumes: &[&VolumeView]) -> Markup {
    let row = |volume: &VolumeView| {
        let cells = [
            html! { (volume_link(&volume.name)) " " (tags(&volume.tags)) },
            html! { @if let Some(vm) = &volume.vm { (vm_link(vm)) } @else { "unattached" } },
            html! { (bytes(volume.size_bytes)) },
            replicas(volume),
            html! { @if volume.vm.is_none() { (actions::volume::delete(ctx.overview, volume).button(ctx)) } },
        ];
        (format!("volume-{}", volume.id), cells)
    };
    table(["Name", "VM", "Size", "Replicas", ""], volumes.iter().copied().map(row), "None.")
}

pub(crate) fn health(volume: &VolumeView) -> (StatusSeverity, &'static str) {
    match volume.health {
        VolumeHealth::Making => (StatusSeverity::Busy, "being created"),
        VolumeHealth::Ready if volume.has_one_copy() => (StatusSeverity::Warning, "ready, one copy"),
        VolumeHealth::Ready => (StatusSeverity::Good, "ready"),
        VolumeHealth::Degraded => (StatusSeverity::Warning, "degraded"),
        VolumeHealth::Failed => (StatusSeverity::Bad, "failed"),
        VolumeHealth::Unknown => (StatusSeverity::Warning, "unknown"),
    }
}

fn places(volume: &VolumeView) -> String {
    volume.replicas.iter().map(|replica| replica.place.as_str()).collect::<Vec<_>>().join(", ")
}

/// The health of a volume, and its pools.
pub(crate) fn replicas(volume: &VolumeView) -> Markup {
    let (tone, text) = health(volume);
    html! {
        @if let Some(restore) = &volume.restore {
            @let tone = if restore.failure.is_some() { StatusSeverity::Bad } else { StatusSeverity::Busy };
            (badge(tone, &format!("being restored, up to {} to go", bytes(restore.missing_bytes))))
            @if let Some(failure) = &restore.failure { small { (prose(failure)) } }
        } @else {
            (badge(tone, text))
        }
        @if let Some(moving) = &volume.moving { " " (badge(StatusSeverity::Busy, &format!("moving to {}", moving.to))) }
        small { (places(volume)) }
    }
}
