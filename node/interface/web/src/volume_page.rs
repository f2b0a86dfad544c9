//! The page of one volume.

use maud::{Markup, html};
use pollux_api::{ComparedView, OperationKind, OperationView, ReplicaState, ReplicaView, VolumeView};
use pollux_display::units::{age, bytes};

use crate::{
    action_dialog::buttons,
    actions::volume as actions,
    cluster_view_model::PageRenderContext,
    storage_page, tables,
    widgets::{StatusSeverity, badge, host_link, property_list, prose, section, table, vm_link},
};

pub(crate) fn page(ctx: PageRenderContext<'_>, volume: &VolumeView) -> Markup {
    let (tone, health) = storage_page::health(volume);
    let moves_it =
        |operation: &OperationView| operation.kind == OperationKind::MoveVolume && operation.vm == volume.name;
    html! {
        header.title {
            h1 { small { "Volume " } (volume.name) }
            (badge(tone, health))
            span { @if let Some(vm) = &volume.vm { "of " (vm_link(vm)) } @else { "unattached" } }
            (buttons(ctx, actions::all(&ctx, volume)))
        }
        @if let Some(trouble) = &volume.trouble { p.banner.bad { (prose(trouble)) } }
        (tables::active_operations(ctx, moves_it))
        (tables::pending_healing(&ctx, |task| task.volume.as_ref() == Some(&volume.name)))
        (section("replicas", "Replicas", &buttons(ctx, actions::add_replica(&ctx, volume)), &replicas(ctx, volume)))
        (section("about", "About", &html! { code { "pollux volume show " (volume.name) } }, &about(volume, ctx.now)))
    }
}

fn replicas(ctx: PageRenderContext<'_>, volume: &VolumeView) -> Markup {
    let secondary = volume.vm.as_ref().and_then(|vm| ctx.overview.vm(vm)?.secondary.as_ref());
    let row = |replica: &ReplicaView| {
        let is_new = volume.moving.as_ref().is_some_and(|moving| moving.to == replica.place);
        let state = match replica.state {
            ReplicaState::Making => badge(StatusSeverity::Busy, "being created"),
            ReplicaState::Insync => badge(StatusSeverity::Good, "in sync"),
            ReplicaState::Behind if is_new => badge(StatusSeverity::Busy, "being filled"),
            ReplicaState::Behind => badge(StatusSeverity::Warning, "behind"),
            ReplicaState::Failed => badge(StatusSeverity::Bad, "failed"),
            ReplicaState::Unreachable => badge(StatusSeverity::Bad, "unreachable"),
            ReplicaState::Unknown => badge(StatusSeverity::Warning, "unknown"),
        };
        let is_last_for_secondary = secondary.is_some_and(|secondary| secondary.node == replica.node)
            && volume.replicas.iter().filter(|other| other.in_sync && other.node == replica.node).eq([replica]);
        let remove = if is_last_for_secondary {
            html! { small { "the VM's secondary needs it" } }
        } else {
            buttons(ctx, (volume.replicas.len() > 1).then(|| actions::remove_replica(volume, replica)))
        };
        let cells = [
            html! { (replica.place) },
            match &replica.gateway {
                Some(gateway) => html! { "shared" small { "gateway " (host_link(gateway)) } },
                None => host_link(&replica.node),
            },
            html! { (state) @if let Some(why) = &replica.why { small { (prose(why)) } } },
            html! { @if let Some(missing) = replica.lacks_bytes.filter(|missing| *missing > 0) { (bytes(missing)) } },
            remove,
        ];
        (format!("replica-{}", replica.id), cells)
    };
    table(["Pool", "Host", "State", "Missing", ""], volume.replicas.iter().map(row), "None.")
}

fn about(volume: &VolumeView, now: u64) -> Markup {
    property_list([
        ("Size", bytes(volume.size_bytes)),
        ("Serial number", volume.serial.clone()),
        (
            "In use",
            volume.writer.as_ref().map(|writer| format!("on {}: {}", writer.node, writer.doing)).unwrap_or_default(),
        ),
        ("Image", volume.image.clone().unwrap_or_default()),
        ("Tags", volume.tags.join(", ")),
        ("Verified", volume.compared.as_ref().map(|compared| comparison(compared, now)).unwrap_or_default()),
        ("Created", format!("{} ago", age(now, volume.created))),
    ])
}

fn comparison(compared: &ComparedView, now: u64) -> String {
    let differing: Vec<String> = compared
        .differs
        .iter()
        .map(|replica| format!("{} differ in {}", bytes(replica.bytes), replica.place))
        .collect();
    let result = match (&differing[..], compared.left_out_bytes) {
        ([], 0) => "the replicas are identical".to_owned(),
        ([], left_out) => format!("no differences, but {} could not be compared", bytes(left_out)),
        _ => differing.join(", "),
    };
    format!("{} ago: {result}", age(now, compared.at))
}
