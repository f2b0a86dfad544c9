//! The page of one VM.

use maud::{Markup, html};
use pollux_api::{
    Desired, DiscView, DiskView, NicView, Phase, Protection, SnapshotView, Usage, UserRole, VmView, VolumeHealth,
};
use pollux_words::{
    units::{bytes, mib},
    vm::{costs, lasts, protection, unprotected, why},
};

use crate::{
    actions::{devices, snapshots, vm as power},
    charts,
    overview::{Overview, Scene},
    parts::{Tone, ago, badge, facts, host_link, prose, section, table},
    tables,
};

pub(crate) fn page(scene: Scene<'_>, vm: &VmView, hour: &[Usage]) -> Markup {
    let why = why(vm);
    html! {
        header.title {
            h1 { small { "VM " } (vm.name) }
            (tables::vm_state(&scene, vm))
            span #place { "on " (host_link(vm.node.as_ref().unwrap_or(&vm.home))) @if let Some(time) = lasts(vm, scene.now) { ", for " (time) } }
            (tables::vm_protection(&scene, vm))
            .buttons { @for action in power::all(&scene, vm) { (action.button(scene)) } }
        }
        @if scene.is_stranded(vm) {
            p #stranded.banner.bad { "Its host does not answer. " a href="/" { "The cluster's problems" } " say what to do; so does " code { "pollux vm why " (vm.name) } "." }
        } @else if !why.is_empty() {
            p #why.banner.warning[vm.desired == Desired::Running] { "Why: " (prose(&why)) }
        }
        @if scene.may(UserRole::Operator) { (stage(scene, vm)) }
        // Below the screen, which must not move under the pointer.
        (tables::under_way(scene, |it| vm.operation.as_ref() == Some(&it.id)))
        (charts::usage(hour, vm.memory_mib))
        .pair {
            (section("about", "About", &html! {}, &about(vm, scene.now)))
            (section("disks", "Disks", &html! {}, &disks(scene, vm)))
            (section("cards", "Network cards", &devices::add_card(&scene, vm).button(scene), &cards(scene, vm)))
            @if vm.screen { (discs(scene, vm)) }
        }
        @if !vm.disks.is_empty() { (snapshots_of(scene, vm)) }
        (tables::last_events(&scene, |event| event.vm.as_ref() == Some(&vm.name)))
    }
}

/// The screen and the serial console. The script owns what is in them; another VM of the same name gets new ones.
fn stage(scene: Scene<'_>, vm: &VmView) -> Markup {
    let tab = |kind: &str, label: &str| html! { button type="button" data-show=(kind) title={ "pollux vm " (kind) " " (vm.name) } { (label) } };
    html! {
        section #stage aria-label="Screen and console" {
            header {
                .tabs id={ "tabs-" (vm.id) "-" (vm.screen) } data-keep { @if vm.screen { (tab("screen", "Screen")) } (tab("console", "Serial console")) }
                .buttons {
                    @if vm.screen && vm.phase != Phase::Stopped { (power::type_text(vm).button(scene)) (power::ctrl_alt_del(vm).button(scene)) }
                    button #full-screen type="button" { "Full screen" }
                }
            }
            .stage id={ "stage-" (vm.id) "-" (vm.screen) } data-keep data-vm=(vm.name) data-first=(if vm.screen { "screen" } else { "console" }) {
                .glass tabindex="0" role="group" aria-label={ "The guest of " (vm.name) ". Enter gives it the keyboard, Ctrl+Alt+G takes it back." } {}
                p { span role="status" { strong.said {} " " span.keys {} } code {} }
            }
        }
    }
}

fn about(vm: &VmView, now: u64) -> Markup {
    let is_protected = vm.protection != Protection::None;
    let boots = match (vm.kernel.as_str(), &vm.firmware) {
        ("", Some(_)) if vm.secure_boot => "UEFI with Secure Boot",
        ("", Some(_)) => "UEFI",
        ("", None) => "BIOS",
        (kernel, _) => kernel,
    };
    facts([
        ("Processors", vm.vcpus.to_string()),
        ("Memory", mib(vm.memory_mib)),
        (
            "Next start",
            vm.next.as_ref().map(|next| format!("with {}", pollux_words::vm::differences(next))).unwrap_or_default(),
        ),
        ("Boots by", boots.to_owned()),
        ("TPM", vm.tpm.as_ref().map(|volume| format!("2.0, with its keys in volume {volume}")).unwrap_or_default()),
        ("Addresses", vm.addresses.as_deref().unwrap_or_default().join(", ")),
        ("Protection", if is_protected { protection(vm, now) } else { "none: it stops if its host dies".into() }),
        ("Cost", vm.secondary.as_ref().and_then(|it| it.cost.as_ref()).map(costs).unwrap_or_default()),
        ("Unprotected", vm.unprotected.filter(|_| is_protected).map(unprotected).unwrap_or_default()),
    ])
}

/// The health of a volume, and its pools.
fn copies(overview: &Overview, name: &str) -> Markup {
    let Some(volume) = overview.volumes.iter().find(|volume| volume.name == name) else { return html! {} };
    let (tone, text) = match volume.health {
        VolumeHealth::Making => (Tone::Busy, "being made"),
        VolumeHealth::Ready => (Tone::Good, "ready"),
        VolumeHealth::Degraded => (Tone::Warning, "degraded"),
        VolumeHealth::Failed => (Tone::Bad, "failed"),
        VolumeHealth::Unknown => (Tone::Warning, "unknown"),
    };
    html! { (badge(tone, text)) small { (volume.replicas.iter().map(|it| it.place.as_str()).collect::<Vec<_>>().join(", ")) } }
}

fn disks(scene: Scene<'_>, vm: &VmView) -> Markup {
    let row = |disk: &DiskView| {
        let cells = [
            html! { (disk.volume) },
            html! { (bytes(disk.size_bytes)) },
            copies(&scene, &disk.volume),
            devices::grow(disk).button(scene),
        ];
        (format!("disk-{}", disk.volume), cells)
    };
    table(["Volume", "Size", "Replicas", ""], vm.disks.iter().map(row), "None. `pollux volume attach` gives it one.")
}

fn discs(scene: Scene<'_>, vm: &VmView) -> Markup {
    let row = |disc: &DiscView| {
        let cells = [
            html! { (disc.volume) },
            html! { (bytes(disc.size_bytes)) },
            copies(&scene, &disc.volume),
            devices::eject(vm, disc).button(scene),
        ];
        (format!("disc-{}", disc.volume), cells)
    };
    let insert = html! { @if let Some(insert) = devices::insert(&scene, vm) { (insert.button(scene)) } };
    let content = html! {
        (table(["Volume", "Size", "Replicas", ""], vm.discs.iter().map(row), "Both are empty."))
        @if !vm.discs.is_empty() { small { "A disc boots while the disk is empty. Later, restart the VM and press Esc on its screen at once." } }
    };
    section("discs", "CD drives", &insert, &content)
}

fn cards(scene: Scene<'_>, vm: &VmView) -> Markup {
    let row = |nic: &NicView| {
        (
            format!("card-{}", nic.mac),
            [html! { (pollux_words::vm::card(nic)) }, devices::remove_card(vm, nic).button(scene)],
        )
    };
    table(["Card", ""], vm.nics.iter().map(row), "None: the guest has no network.")
}

fn snapshots_of(scene: Scene<'_>, vm: &VmView) -> Markup {
    let row = |it: &SnapshotView| {
        let name = html! { (it.name) @if !it.usable { " " (badge(Tone::Bad, "unfinished")) } };
        let buttons = html! { .buttons { @for action in snapshots::of(vm, it) { (action.button(scene)) } } };
        (format!("snapshot-{}", it.name), [name, ago(scene.now, it.taken), buttons])
    };
    let own = scene.snapshots.iter().filter(|it| it.vm.as_ref() == Some(&vm.name));
    section(
        "snapshots",
        "Snapshots",
        &snapshots::take(vm, scene.now).button(scene),
        &table(["Name", "Taken", ""], own.map(row), "None."),
    )
}
