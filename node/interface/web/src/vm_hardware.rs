//! The sections of a VM's page about its settings and devices.

use maud::{Markup, html};
use pollux_api::{CreateNic, CreateVm, DiskView, IsoView, NicView, Protection, VmView};
use pollux_display::{
    units::{bytes, mib},
    vm::{describe_limits, describe_nic, lockstep_overhead, pending_changes, protection, unprotected},
};

use crate::{
    action_dialog::{WebUiAction, buttons},
    actions::{devices, vm_settings, volume},
    cluster_view_model::PageRenderContext,
    storage_page::replicas,
    widgets::{property_list, section, table, volume_link},
};

const VOLUME_COLUMNS: [&str; 4] = ["Volume", "Size", "Replicas", ""];

/// `next` has the settings of its next start.
pub(crate) fn sections(ctx: PageRenderContext<'_>, vm: &VmView, next: Option<&CreateVm>) -> Markup {
    let settings = next.map(|next| vm_settings::all(vm, next)).unwrap_or_default();
    let new_disks = devices::attach_disk(&ctx, vm).into_iter().chain([devices::add_disk(&ctx, vm)]);
    let next_nics = next.map_or(&[][..], |next| &next.nics);
    html! {
        (section("about", "Hardware", &buttons(ctx, settings), &about(vm, ctx.now)))
        (section("disks", "Disks", &buttons(ctx, new_disks), &disks(ctx, vm)))
        .pair {
            (section("cards", "Network adapters", &devices::add_nic(&ctx, vm).button(ctx), &nics(ctx, vm, next_nics)))
            @if vm.screen { (cdroms(ctx, vm)) }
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
        ("Warning", vm.cpu_warning.clone().unwrap_or_default()),
    ])
}

fn volume_cells(ctx: PageRenderContext<'_>, name: &str, size_bytes: u64, actions: Vec<WebUiAction>) -> [Markup; 4] {
    let replicas = ctx.volume(name).map(replicas).unwrap_or_default();
    [volume_link(name), html! { (bytes(size_bytes)) }, replicas, buttons(ctx, actions)]
}

/// The volumes of the firmware and the TPM are listed too, since they have to move with the disks.
fn disks(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let names = vm.disks.iter().map(|DiskView { volume, .. }| volume).chain(&vm.firmware).chain(&vm.tpm);
    let rows = names.filter_map(|name| ctx.overview.volume(name)).map(|disk| {
        let mut actions = Vec::from_iter(volume::migrate(&ctx, disk));
        if !disk.firmware && !disk.tpm {
            actions.extend([volume::grow(disk), volume::detach(disk)]);
        }
        (format!("disk-{}", disk.name), volume_cells(ctx, &disk.name, disk.size_bytes, actions))
    });
    table(VOLUME_COLUMNS, rows, "None.")
}

fn cdroms(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let row = |iso: &IsoView| {
        let cells = volume_cells(ctx, &iso.volume, iso.size_bytes, vec![devices::eject(vm, iso)]);
        (format!("disc-{}", iso.volume), cells)
    };
    let content = html! {
        (table(VOLUME_COLUMNS, vm.discs.iter().map(row), "Both are empty."))
        @if !vm.discs.is_empty() { small { "The VM boots from an ISO while its disk is empty. To do so later, restart \
            it and immediately press Esc on its screen." } }
    };
    section("discs", "CD drives", &buttons(ctx, devices::insert(&ctx, vm)), &content)
}

fn nics(ctx: PageRenderContext<'_>, vm: &VmView, next: &[CreateNic]) -> Markup {
    let row = |nic: &NicView| {
        let index = next.iter().position(|next| next.mac.as_ref() == Some(&nic.mac));
        let edit = index.map(|index| devices::edit_nic(&ctx, vm, next, index));
        let actions = edit.into_iter().chain(devices::set_guard(vm, nic)).chain([devices::remove_nic(vm, nic)]);
        (format!("card-{}", nic.mac), [html! { (describe_nic(nic)) }, buttons(ctx, actions)])
    };
    table(["NIC", ""], vm.nics.iter().map(row), "None: the guest has no network.")
}
