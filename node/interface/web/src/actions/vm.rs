//! Actions on a VM as a whole. Names that the cluster has accepted need no quoting, in a path or in a command.

use pollux_api::{Desired, NodeView, Protection, VmOwnershipPhaseView, VmView};
use serde_json::json;

use super::pool_fields::with_pools;
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::ClusterOverview,
    form_field::{FormInputKind, FormPreset},
};

pub(super) const FORCE: &str = "Cut the power. Data that the guest has not written yet is lost";
const THROTTLE: &str = "Throttle the guest if it writes memory too fast";
/// The kinds of protection, the strongest first, with their labels and their names in commands.
pub(super) const PROTECTIONS: [(Protection, &str, &str); 3] = [
    (Protection::Lockstep, "Lockstep: it keeps running, with memory and connections", "lockstep"),
    (Protection::Restart, "Restart: it boots again on another host", "restart"),
    (Protection::None, "No protection: it stays down", "none"),
];

/// A verb that has the same name in the API and on the command line.
pub(super) fn verb(vm: &VmView, label: &'static str, verb: &str) -> WebUiAction {
    let name = &vm.name;
    let request = format!("POST /v1/vms/{name}/{verb}");
    let command = format!("vm {verb} {name}");
    WebUiAction::new(label, format!("{label} {name}"), request, command)
}

/// True if it is stopped, and nobody has asked for its start.
pub(crate) fn is_at_rest(vm: &VmView) -> bool {
    vm.desired != Desired::Running && vm.phase == VmOwnershipPhaseView::Stopped
}

/// Start or stop, for a row of a table. A choice of hosts in each row would make the page too large.
pub(crate) fn power_switch(vm: &VmView) -> WebUiAction {
    if !is_at_rest(vm) {
        return stop(vm);
    }
    verb(vm, "Start", "start")
        .about(format!("It starts on {}, or on another host if that one is down or drained.", vm.home))
        .body(json!({ "any_node": true }))
        .fixed(" --any-node")
}

/// The actions that apply in the VM's current state.
pub(crate) fn all(overview: &ClusterOverview, vm: &VmView) -> Vec<WebUiAction> {
    let is_wanted = vm.desired == Desired::Running;
    let is_off = vm.phase == VmOwnershipPhaseView::Stopped;
    let host = vm.node.as_ref().unwrap_or(&vm.home);
    let others: Vec<_> = overview.schedulable_hosts().map(|node| &node.name).filter(|node| *node != host).collect();
    let is_at_rest = is_at_rest(vm);

    let mut actions = Vec::new();
    if is_at_rest {
        actions.push(start(overview, vm));
    } else {
        actions.push(stop(vm));
    }
    if is_wanted && !is_off {
        actions.push(restart(vm));
    }
    if !others.is_empty() {
        actions.push(migrate(vm, &others));
    }
    actions.push(protect(vm));
    if vm.secondary.as_ref().is_some_and(|secondary| secondary.protects) {
        actions.push(fail_over(vm));
    }
    actions.extend(super::backups::back_up(overview, vm));
    actions.push(clone(overview, vm));
    if is_at_rest {
        if !vm.disks.is_empty() {
            actions.push(make_template(vm));
        }
        actions.push(delete(overview, vm));
    }
    actions
}

fn start(overview: &ClusterOverview, vm: &VmView) -> WebUiAction {
    let automatic = FormPreset::new("Automatic", " --any-node", json!({ "any_node": true }));
    let on_host =
        |NodeView { name, .. }: &NodeView| FormPreset::new(name, format!(" --node {name}"), json!({ "node": name }));
    let hosts = [automatic].into_iter().chain(overview.schedulable_hosts().map(on_host)).collect();
    verb(vm, "Start", "start")
        .about(format!("Automatic means {}, or another host if that one is down or drained.", vm.home))
        .field("Host", "", "", FormInputKind::Preset(hosts))
        .primary()
}

fn stop(vm: &VmView) -> WebUiAction {
    let about = "Presses the power button, and the guest shuts down. An installer may ignore it: then cut the power.";
    verb(vm, "Stop", "stop").about(about).field(FORCE, "force", " --force", FormInputKind::Check)
}

fn restart(vm: &VmView) -> WebUiAction {
    let about = "The guest shuts down, and boots again with its pending changes.";
    verb(vm, "Restart", "restart").about(about).field(FORCE, "force", " --force", FormInputKind::Check)
}

fn migrate(vm: &VmView, others: &[&String]) -> WebUiAction {
    let about = if vm.phase == VmOwnershipPhaseView::Stopped {
        "It starts there from now on."
    } else {
        "The guest keeps running."
    };
    verb(vm, "Migrate", "migrate")
        .about(format!("{about} Disks that the target lacks are copied first."))
        .field("To", "to", " --to ", FormInputKind::names(None, others.iter().copied()))
        .field(THROTTLE, "allow_throttle", " --allow-throttle", FormInputKind::Check)
        .flow("move")
}

/// Only the other kinds are offered: asking for the same again would reset its limits.
fn protect(vm: &VmView) -> WebUiAction {
    let others = PROTECTIONS.iter().filter(|(kind, ..)| *kind != vm.protection);
    let presets =
        others.map(|(kind, label, name)| FormPreset::new(label, format!(" {name}"), json!({ "protection": kind })));
    let about = "Its disks need replicas on two hosts. Lockstep costs the guest some speed, and delays its output by \
                 some milliseconds.";
    verb(vm, "Protect", "protect").about(about).submit("Apply").field(
        "If its host dies",
        "",
        "",
        FormInputKind::Preset(presets.collect()),
    )
}

fn fail_over(vm: &VmView) -> WebUiAction {
    let name = &vm.name;
    let request = format!("POST /v1/vms/{name}/failover");
    let command = format!("vm failover {name}");
    let about = "Its secondary takes over in a planned handover, and the guest keeps running. The command with \
                 `--hard` tests a crash of the primary.";
    WebUiAction::new("Test failover", format!("Test the failover of {name}"), request, command).about(about)
}

fn clone(overview: &ClusterOverview, vm: &VmView) -> WebUiAction {
    let is_free = |name: &String| overview.vm(name).is_none();
    let proposed = (2..).map(|number| format!("{:.24}-{number}", vm.name)).find(is_free).unwrap_or_default();
    let action = verb(vm, "Clone", "clone")
        .about(
            "The new VM has these settings, new MAC addresses, and the disks as they are now. It is not started. Unless \
             cloud-init has set the guest up, it keeps the original's host name and static addresses. cloud-init does \
             not install its packages or run its commands again.",
        )
        .field("Name of the new VM", "to", " ", FormInputKind::Name(proposed))
        .flow("job")
        .then_open("/vms/{to}");
    with_pools(action, overview, "as the original", &[])
}

fn make_template(VmView { name, .. }: &VmView) -> WebUiAction {
    let command = format!("image add --vm {name}");
    WebUiAction::new("Make template", format!("Turn {name} into a template"), "POST /v1/images".into(), command)
        .about("Its disks become read-only, and the VM no longer exists. To keep it, make the template from a clone.")
        .body(json!({ "vm": name }))
        .field("Name of the template", "name", " ", FormInputKind::Name(name.clone()))
        .destructive(name)
        .then_open("/storage#images")
}

pub(crate) fn annotate(vm: &VmView) -> WebUiAction {
    let no_words = || FormInputKind::Words(String::new());
    let mut action = verb(vm, "Edit", "set").only_changes().field("Add tags", "add_tags", " --add-tag ", no_words());
    if !vm.tags.is_empty() {
        action = action.field("Remove tags", "remove_tags", " --remove-tag ", no_words());
    }
    action.field("Notes", "notes", " --notes ", FormInputKind::Lines(vm.notes.clone()))
}

fn delete(overview: &ClusterOverview, vm: &VmView) -> WebUiAction {
    let name = &vm.name;
    let volumes = pollux_display::vm::volumes(vm);
    let request = format!("DELETE /v1/vms/{name}?volumes={}", volumes.join(","));
    let loss = if volumes.is_empty() {
        "It has no volumes".to_owned()
    } else {
        format!("Its volumes are deleted with it: {}", volumes.join(", "))
    };
    let own = overview.volumes.iter().filter(|volume| volume.vm.as_ref() == Some(name));
    let about = format!("{loss}. {} To keep a volume, detach it first.", super::recycle_bin::outlook(overview, own));
    WebUiAction::new("Delete", format!("Delete {name}"), request, format!("vm delete {name} --volumes"))
        .about(about)
        .destructive(name)
        .then_open("/vms")
}

pub(crate) fn ctrl_alt_del(VmView { name, .. }: &VmView) -> WebUiAction {
    let request = format!("GET /v1/vms/{name}/screen");
    let command = format!("vm screen {name} --keys ctrl-alt-del");
    WebUiAction::new("Ctrl-Alt-Del", format!("Press Ctrl-Alt-Del on {name}"), request, command)
        .about("Windows asks for a password; most other guests reboot.")
        .flow("ctrlAltDel")
}

pub(crate) fn type_text(VmView { name, .. }: &VmView) -> WebUiAction {
    let request = format!("GET /v1/vms/{name}/screen");
    let command = format!("vm screen {name}");
    WebUiAction::new("Type", format!("Type on {name}"), request, command)
        .about("For pasting, and for phones. The keys are those of a US keyboard.")
        .field("Text", "text", " --type ", FormInputKind::Text { required: false })
        .field("Press Enter after it", "enter", " --keys enter", FormInputKind::Check)
        .flow("type")
}
