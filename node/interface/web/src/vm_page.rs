//! The page of one VM.

use maud::{Markup, html};
use pollux_api::{
    Desired, DiskView, HealingTaskView, IsoView, NicView, OperationView, Protection, ResourceUsageSample, SnapshotView,
    UserRole, VmOwnershipPhaseView, VmView,
};
use pollux_display::{
    units::{age, bytes, mib},
    vm::{
        describe_limits, describe_nic, lockstep_overhead, pending_changes, protection, status_reason, time_in_state,
        unprotected,
    },
};

use crate::{
    actions::{devices, snapshots, vm as power},
    cluster_view_model::{ClusterOverview, PageRenderContext},
    tables, usage_charts,
    widgets::{StatusSeverity, ago, badge, host_link, property_list, prose, section, table, tags},
};

pub(crate) fn page(ctx: PageRenderContext<'_>, vm: &VmView, history: &[ResourceUsageSample]) -> Markup {
    let why = status_reason(vm);
    let is_about_vm = |operation: &OperationView| {
        let heals_vm = |task: &HealingTaskView| {
            task.operation.as_ref() == Some(&operation.id) && task.vm.as_ref() == Some(&vm.name)
        };
        vm.operation.as_ref() == Some(&operation.id) || ctx.cluster.healing.iter().any(heals_vm)
    };
    let add_disk = devices::add_disk(&ctx, vm).map(|action| action.button(ctx)).unwrap_or_default();
    html! {
        header.title {
            h1 { small { "VM " } (vm.name) }
            (tables::vm_state(&ctx, vm))
            span #place {
                "on " (host_link(vm.node.as_ref().unwrap_or(&vm.home)))
                @if let Some(time) = time_in_state(vm, ctx.now) { ", for " (time) }
            }
            (tables::vm_protection(&ctx, vm))
            .buttons { @for action in power::all(&ctx, vm) { (action.button(ctx)) } }
        }
        @if ctx.is_host_down(vm) {
            p #stranded.banner.bad {
                "Its host is not responding. "
                a href="/" { "The cluster's problems" }
                " say what to do; so does "
                code { "pollux vm why " (vm.name) }
                "."
            }
        } @else if !why.is_empty() {
            p #why.banner.warning[vm.desired == Desired::Running] { "Why: " (prose(&why)) }
        }
        @if ctx.has_role(UserRole::Operator) { (console_panel(ctx, vm)) }
        // Below the screen, which must not move under the pointer.
        (tables::active_operations(ctx, is_about_vm))
        (tables::pending_healing(&ctx, |task| task.vm.as_ref() == Some(&vm.name)))
        (usage_charts::usage(history, vm.memory_mib))
        .pair {
            (section("about", "About", &html! {}, &about(vm, ctx.now)))
            (section("notes", "Tags and notes", &power::annotate(vm).button(ctx), &notes(vm)))
            (section("disks", "Disks", &add_disk, &disks(ctx, vm)))
            (section("cards", "Network adapters", &devices::add_nic(&ctx, vm).button(ctx), &nics(ctx, vm)))
            @if vm.screen { (cdroms(ctx, vm)) }
        }
        @if !vm.disks.is_empty() { (snapshot_section(ctx, vm)) }
        (tables::last_events(ctx, &format!("/events?vm={}", vm.name)))
    }
}

/// The screen and the serial console. The script owns what is in them; another VM of the same name gets new ones.
fn console_panel(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let tab = |kind: &str, label: &str| {
        html! {
            button type="button" data-show=(kind) title={ "pollux vm " (kind) " " (vm.name) } { (label) }
        }
    };
    html! {
        section #stage aria-label="Screen and console" {
            header {
                .tabs id={ "tabs-" (vm.id) "-" (vm.screen) } data-keep {
                    @if vm.screen { (tab("screen", "Screen")) }
                    (tab("console", "Serial console"))
                }
                .buttons {
                    @if vm.screen && vm.phase != VmOwnershipPhaseView::Stopped {
                        (power::type_text(vm).button(ctx)) (power::ctrl_alt_del(vm).button(ctx))
                    }
                    button #full-screen type="button" { "Full screen" }
                }
            }
            .stage id={ "stage-" (vm.id) "-" (vm.screen) } data-keep data-vm=(vm.name)
                data-first=(if vm.screen { "screen" } else { "console" })
            {
                .glass tabindex="0" role="group"
                    aria-label={ "The guest of " (vm.name) ". Enter gives it the keyboard, Ctrl+Alt+G takes it back." }
                    {}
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
    let next_start = vm.pending_changes().map(|next| format!("with {}", pending_changes(next)));
    let tpm = vm.tpm.as_ref().map(|volume| format!("2.0, with its keys in volume {volume}"));
    let lockstep_cost = vm.secondary.as_ref().and_then(|secondary| secondary.cost.as_ref());
    let unprotected_time = if is_protected { vm.unprotected } else { None };
    let last_backup = vm.last_backup.map(|time| format!("{} ago", age(now, time)));

    property_list([
        ("vCPUs", vm.vcpus.to_string()),
        ("Memory", mib(vm.memory_mib)),
        ("Limits", describe_limits(&vm.limits)),
        ("Next start", next_start.unwrap_or_default()),
        ("Boot", boots.to_owned()),
        ("TPM", tpm.unwrap_or_default()),
        ("Addresses", vm.addresses.as_deref().unwrap_or_default().join(", ")),
        ("Protection", if is_protected { protection(vm, now) } else { "none: it stops if its host dies".into() }),
        ("Overhead", lockstep_cost.map(lockstep_overhead).unwrap_or_default()),
        ("Unprotected", unprotected_time.map(unprotected).unwrap_or_default()),
        ("Last backup", last_backup.unwrap_or_default()),
    ])
}

fn notes(vm: &VmView) -> Markup {
    html! {
        @if vm.tags.is_empty() && vm.notes.is_empty() { p.none { "None." } }
        @if !vm.tags.is_empty() { p { (tags(&vm.tags)) } }
        @if !vm.notes.is_empty() { p.notes { (vm.notes) } }
    }
}

fn volume_cells(overview: &ClusterOverview, name: &str, size_bytes: u64, button: Markup) -> [Markup; 4] {
    let replicas = overview.volumes.iter().find(|volume| volume.name == name).map(crate::storage_page::replicas);
    [html! { (name) }, html! { (bytes(size_bytes)) }, replicas.unwrap_or_default(), button]
}

fn disks(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let row = |disk: &DiskView| {
        let cells = volume_cells(&ctx, &disk.volume, disk.size_bytes, devices::grow(disk).button(ctx));
        (format!("disk-{}", disk.volume), cells)
    };
    table(["Volume", "Size", "Replicas", ""], vm.disks.iter().map(row), "None. `pollux volume attach` gives it one.")
}

fn cdroms(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let row = |iso: &IsoView| {
        let cells = volume_cells(&ctx, &iso.volume, iso.size_bytes, devices::eject(vm, iso).button(ctx));
        (format!("disc-{}", iso.volume), cells)
    };
    let insert = html! { @if let Some(insert) = devices::insert(&ctx, vm) { (insert.button(ctx)) } };
    let content = html! {
        (table(["Volume", "Size", "Replicas", ""], vm.discs.iter().map(row), "Both are empty."))
        @if !vm.discs.is_empty() { small { "The VM boots from an ISO while its disk is empty. To do so later, restart \
            it and immediately press Esc on its screen." } }
    };
    section("discs", "CD drives", &insert, &content)
}

fn nics(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let row = |nic: &NicView| {
        (format!("card-{}", nic.mac), [html! { (describe_nic(nic)) }, devices::remove_nic(vm, nic).button(ctx)])
    };
    table(["NIC", ""], vm.nics.iter().map(row), "None: the guest has no network.")
}

fn snapshot_section(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let row = |snapshot: &SnapshotView| {
        let name = html! { (snapshot.name) @if !snapshot.usable { " " (badge(StatusSeverity::Bad, "unfinished")) } };
        let buttons =
            html! { .buttons { @for action in snapshots::for_snapshot(vm, snapshot) { (action.button(ctx)) } } };
        (format!("snapshot-{}", snapshot.name), [name, ago(ctx.now, snapshot.taken), buttons])
    };
    let own = ctx.snapshots.iter().filter(|snapshot| snapshot.vm.as_ref() == Some(&vm.name));
    let blocker = snapshots::blocker(&ctx, vm);
    let take = html! { @if blocker.is_none() { (snapshots::take(vm, ctx.now).button(ctx)) } };
    let content = html! {
        (table(["Name", "Taken", ""], own.map(row), "None."))
        @if let Some(blocker) = &blocker { small { (prose(blocker)) } }
    };
    section("snapshots", "Snapshots", &take, &content)
}
