//! `pollux node remove`: removes a node permanently.

use clap::Args;
use pollux_api::{
    ApiError, ErrorCode, LostHostDeclaration, NodeHealthView, NodeView, RemoveNode, RemovedView, VmOwnershipPhaseView,
    VmView, VolumeView,
};

use crate::{
    CliContext,
    confirm::confirm,
    exit::CliError,
    output::{list, show},
    suggest,
    volume::redundancy_warnings::{VolumeReplicaChange, warn_of_each},
};

pub(crate) const LONG_HELP: &str = "\
Remove a node from the cluster permanently.

Its identity cannot be used again: every node refuses its certificate and its number from then on. Its daemon logs the \
removal and exits. To use the host again, delete its state directory and let it join as a new node, with a new token.

A node that runs VMs cannot be removed: migrate them away or stop them first. Stopped VMs with their home on it get a \
new home on the node that runs this command. A node that joined and never started can be removed at any time; so can a \
dead one that has no VMs.

--lost --operator WHO is for a host that is permanently gone and took VMs with it. Only a person can know that. Every \
VM that it owned is released: it has no owner, counts as stopped, and can be started elsewhere (`pollux vm start NAME \
--node OTHER`, a fresh boot) or deleted. A VM that was migrating to it continues at its source. The cluster accepts \
--lost only while it has no contact with that node's daemon.

--give-up-data is for a lost host that has the only complete copy of a volume. The volume continues with an older copy \
if another node has one. Otherwise it is deleted, with its snapshots there, and so is a VM that boots from it. That \
VM's other volumes stay. A VM that had only its firmware's variables or its TPM's state there gets an empty volume for \
them. The command is refused while another copy exists that cannot be used now.

DANGER: with --lost you assert that the host is OFF: powered down, or permanently cut off from every network and \
storage. If it still runs, cut off from the cluster but not from the users, the VMs that you start elsewhere run \
TWICE. Work that their guests do on the old host is lost.";

/// Arguments of `node remove`.
#[derive(Debug, Args)]
pub(crate) struct NodeRemoveArgs {
    /// Name of the node.
    name: String,
    /// Its host is permanently off: release the VMs that it owned. Read `pollux node remove --help` first.
    #[arg(long, requires = "operator")]
    lost: bool,
    /// Your name, as the person who asserts that the host is off; the cluster records it.
    #[arg(long, value_name = "WHO", requires = "lost")]
    operator: Option<String>,
    /// Its disks are lost too: continue without the data that only this host has.
    #[arg(long, requires = "lost")]
    give_up_data: bool,
    /// Skip the confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(context: &CliContext, verb: NodeRemoveArgs) -> Result<(), CliError> {
    let client = &context.client;
    let node = suggest::or_similar_node(client, &verb.name, client.node(&verb.name).await).await?;
    let mut vms = client.vms().await?;
    vms.retain(|vm| vm.node.as_ref() == Some(&node.name));

    // The declaration covers only these VMs, in their current generations. It is refused if they change.
    let lost = match verb.operator {
        Some(operator) if verb.lost => {
            let seen = vms.iter().map(|vm| (vm.name.clone(), vm.generation)).collect();
            Some(LostHostDeclaration { operator, vms: seen, give_up_data: verb.give_up_data })
        }
        _ => None,
    };
    precheck(&node, &vms, lost.is_some())?;

    let has_replica_there = |volume: &VolumeView| volume.replicas.iter().any(|replica| replica.node == node.name);
    warn_of_each(client, has_replica_there, VolumeReplicaChange::Remove(&node.name)).await;
    if !verb.yes {
        let once = if lost.is_some() { "once the host is off" } else { "if you are sure" };
        let mut text = warning(&node, &vms, lost.is_some());
        if !client.deleted().await?.volumes.is_empty() {
            text.push_str("\nDeleted volumes that only it has can no longer be undeleted.");
        }
        if verb.give_up_data {
            text.push_str(&data_loss_warning(&node.name, &client.volumes().await?));
        }
        if lost.is_some() && client.volumes().await?.iter().any(has_replica_there) {
            text.push_str(
                "\nThe replicas in its pools are given up. If its disks survived, first follow \"Reinstalling a host\" \
                 in docs/trouble.md.",
            );
        }
        confirm(&text, "node", &node.name, once)?;
    }

    let request = RemoveNode { incarnation: node.incarnation, lost };
    let view = client.remove_node(&verb.name, &request).await?;
    show(context.format, &view, removal_text)
}

/// Refuses a request that must fail, before the confirmation.
fn precheck(node: &NodeView, vms: &[VmView], lost: bool) -> Result<(), ApiError> {
    let name = &node.name;
    if lost && matches!(node.health, NodeHealthView::Alive | NodeHealthView::Suspect) {
        let why = format!("node {name} is not lost: its daemon still sends heartbeats");
        let hint = if vms.is_empty() { "remove it without --lost" } else { "migrate its VMs away, or stop them" };
        return Err(ApiError::new(ErrorCode::InvalidNodeState, why).node(&node.name).hint(hint));
    }
    if lost || vms.is_empty() {
        return Ok(());
    }

    let why = format!("node {name} still owns {}", names(vms));
    let hint = match node.health {
        NodeHealthView::Alive | NodeHealthView::Suspect | NodeHealthView::Unknown => {
            "migrate them away (`pollux vm migrate NAME --to NODE`) or stop them first".to_owned()
        }
        NodeHealthView::Down => format!(
            "bring {name} back; if its host is permanently lost: `pollux node remove {name} --lost --operator YOU` \
             (read its --help first)"
        ),
    };
    Err(ApiError::new(ErrorCode::NodeInUse, why).node(&node.name).hint(hint))
}

fn warning(node: &NodeView, vms: &[VmView], lost: bool) -> String {
    let name = &node.name;
    let mut text = format!("Node {name} will be removed permanently; its identity cannot be used again.");
    if lost {
        text.push_str(&format!(
            "\nYou assert that its host is OFF. If it is not, its VMs will run TWICE.\nVMs to release: {}.",
            if vms.is_empty() { "none".to_owned() } else { names(vms) }
        ));
    }
    text
}

/// Describes the data that is lost with a node.
fn data_loss_warning(node: &str, volumes: &[VolumeView]) -> String {
    let only_there = |volume: &&VolumeView| {
        volume.replicas.iter().filter(|replica| replica.in_sync).all(|replica| replica.node == node)
    };
    let only: Vec<&str> = volumes.iter().filter(only_there).map(|volume| volume.name.as_str()).collect();
    if only.is_empty() {
        return "\nOther nodes have all of its volumes. Snapshots that only it has are DELETED.".to_owned();
    }
    format!(
        "\nOnly {node} has complete copies of these volumes: {}. They continue with an older copy if there is one; \
         otherwise they are DELETED, along with VMs that boot from them.",
        only.join(", ")
    )
}

fn names(vms: &[VmView]) -> String {
    let each = vms.iter().map(|vm| match vm.phase {
        VmOwnershipPhaseView::Arriving => format!("{} (migrating there)", vm.name),
        VmOwnershipPhaseView::Stopped | VmOwnershipPhaseView::Running | VmOwnershipPhaseView::Moving => vm.name.clone(),
    });
    let all = each.collect::<Vec<_>>().join(", ");
    if vms.len() == 1 { format!("VM {all}") } else { format!("VMs {all}") }
}

fn removal_text(view: &RemovedView) -> String {
    let inherited = view.inherited.join(", ");
    let rows = [
        ("removed", format!("{} (number {}); its identity cannot be used again", view.node, view.id)),
        ("released", view.released.join(", ")),
        ("continue at source", view.taken_back.join(", ")),
        ("new home", if inherited.is_empty() { inherited } else { format!("{}: {inherited}", view.heir) }),
        ("fewer replicas", view.poorer.join(", ")),
        ("older copies", view.older.join(", ")),
        ("deleted volumes", view.deleted_volumes.join(", ")),
        ("deleted VMs", view.deleted_vms.join(", ")),
        ("new UEFI variables", view.new_firmware.join(", ")),
        ("new TPM, without its keys", view.new_tpm.join(", ")),
    ];
    let mut text = list(rows.into_iter().filter(|(_, value)| !value.is_empty()));
    if let Some(first) = view.poorer.first() {
        text +=
            &format!("next: add a replica to each of those volumes: `pollux volume replica add {first} NODE:POOL`\n");
    }
    if let Some(first) = view.released.first() {
        text.push_str(&format!(
            "next: start the released VMs on other nodes, such as `pollux vm start {first} --node {}`\n",
            view.heir
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_done_and_what_comes_next_is_told() {
        let view = RemovedView {
            node: "n3".into(),
            id: 3,
            released: vec!["web".into(), "db".into()],
            taken_back: vec!["mail".into()],
            heir: "n1".into(),
            inherited: vec!["old".into()],
            poorer: vec!["data".into()],
            ..RemovedView::default()
        };
        insta::assert_snapshot!(removal_text(&view), @r"
        removed             n3 (number 3); its identity cannot be used again
        released            web, db
        continue at source  mail
        new home            n1: old
        fewer replicas      data
        next: add a replica to each of those volumes: `pollux volume replica add data NODE:POOL`
        next: start the released VMs on other nodes, such as `pollux vm start web --node n1`
        ");
        let plain = RemovedView { node: "n3".into(), id: 3, ..RemovedView::default() };
        insta::assert_snapshot!(removal_text(&plain), @"removed  n3 (number 3); its identity cannot be used again");
    }
}
