//! The page of one VM.

use maud::{Markup, html};
use pollux_api::{
    CreateVm, Desired, HealingTaskView, OperationKind, OperationView, SnapshotView, UserRole, VmOwnershipPhaseView,
    VmView,
};
use pollux_display::{
    guard::describe_drop,
    vm::{status_reason, time_in_state, volumes},
};

use crate::{
    action_dialog::buttons,
    actions::{snapshots, vm as power},
    backups_page,
    cluster_view_model::PageRenderContext,
    tables, usage_charts, vm_hardware,
    widgets::{StatusSeverity, ago, badge, host_link, prose, section, table, tags},
};

/// The sections below the console, by their IDs.
const SECTIONS: [(&str, &str); 6] = [
    ("usage", "Usage"),
    ("about", "Hardware"),
    ("disks", "Disks"),
    ("cards", "Network"),
    ("backups", "Backups"),
    ("events", "Events"),
];

/// `next` has the settings of its next start.
pub(crate) fn page(ctx: PageRenderContext<'_>, vm: &VmView, next: Option<&CreateVm>) -> Markup {
    let why = status_reason(vm);
    let volumes = volumes(vm);
    let is_about_vm = |operation: &OperationView| {
        let heals_vm = |task: &HealingTaskView| {
            task.operation.as_ref() == Some(&operation.id) && task.vm.as_ref() == Some(&vm.name)
        };
        let moves_disk = operation.kind == OperationKind::MoveVolume && volumes.contains(&operation.vm);
        vm.operation.as_ref() == Some(&operation.id) || moves_disk || ctx.cluster.healing.iter().any(heals_vm)
    };
    html! {
        header.title {
            h1 { small { "VM " } (vm.name) }
            (tables::vm_state(&ctx, vm))
            span #place {
                "on " (host_link(vm.node.as_ref().unwrap_or(&vm.home)))
                @if let Some(time) = time_in_state(vm, ctx.now) { ", for " (time) }
            }
            (tables::vm_protection(&ctx, vm))
            (buttons(ctx, power::all(&ctx, vm)))
        }
        nav aria-label="Sections" { @for (id, label) in SECTIONS { a href={ "#" (id) } { (label) } } }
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
        @for drop in &vm.guard_drops {
            p.banner.warning { "The guard of " (describe_drop(drop, ctx.now)) ". To do: " (prose(&drop.todo)) }
        }
        (tables::active_operations(ctx, is_about_vm))
        (tables::running_transfers(&ctx, |transfer| transfer.original.as_ref() == Some(&vm.name)))
        (tables::pending_healing(&ctx, |task| task.vm.as_ref() == Some(&vm.name)))
        (usage_charts::charts(&format!("/v1/vms/{}/history", vm.name)))
        (vm_hardware::sections(ctx, vm, next))
        .pair {
            (section("notes", "Tags and notes", &power::annotate(vm).button(ctx), &notes(vm)))
            (backups_page::summary_of_vm(ctx, vm))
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

fn notes(vm: &VmView) -> Markup {
    html! {
        @if vm.tags.is_empty() && vm.notes.is_empty() { p.none { "None." } }
        @if !vm.tags.is_empty() { p { (tags(&vm.tags)) } }
        @if !vm.notes.is_empty() { p.notes { (vm.notes) } }
    }
}

fn snapshot_section(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let row = |snapshot: &SnapshotView| {
        let name = html! {
            (snapshot.name)
            @if !snapshot.usable {
                " " (badge(StatusSeverity::Bad, "unfinished"))
            } @else if let Some(trouble) = &snapshot.trouble {
                " " (badge(StatusSeverity::Warning, trouble))
            }
        };
        let buttons = buttons(ctx, snapshots::for_snapshot(vm, snapshot));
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
