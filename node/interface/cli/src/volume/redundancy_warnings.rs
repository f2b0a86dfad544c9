//! Warns before a change of replicas lowers the protection of a VM or of its data.

use std::collections::BTreeSet;

use pollux_api::{Protection, VmView, VolumeView};
use pollux_http::client::ApiClient;

use crate::output::note;

type Nodes<'a> = BTreeSet<&'a str>;

/// The node of a replica in a shared pool.
const SHARED: &str = "";

/// A change of one volume.
#[derive(Clone, Copy)]
pub(crate) enum VolumeReplicaChange<'a> {
    /// The replica in this pool moves to that one.
    Move(&'a str, &'a str),
    /// The replicas in this pool, or on this node, are removed.
    Remove(&'a str),
    /// This VM gets the volume.
    Attach(&'a str),
}

/// Prints the warning, if there is one. Errors are left to the command itself.
pub(crate) async fn warn(client: &ApiClient, name: &str, change: VolumeReplicaChange<'_>) {
    warn_of_each(client, |volume| volume.name == name, change).await;
}

/// The same for all volumes that `is_changed` selects.
pub(crate) async fn warn_of_each(
    client: &ApiClient,
    is_changed: impl Fn(&VolumeView) -> bool,
    change: VolumeReplicaChange<'_>,
) {
    let volumes = client.volumes().await.unwrap_or_default();
    for volume in volumes.iter().filter(|volume| is_changed(volume)) {
        if let Some(text) = warning(client, &volumes, volume, change).await {
            note(&format!("warning: {text}"));
        }
    }
}

/// Warns if a VM is to migrate to its secondary, and its host lacks a replica with which it could become the next one.
pub(crate) async fn warn_of_migration(client: &ApiClient, name: &str, to: &str) {
    let Ok(VmView { node: Some(host), secondary: Some(secondary), .. }) = client.vm(name).await else { return };
    if secondary.node != to || !secondary.protects {
        return;
    }

    let volumes = client.volumes().await.unwrap_or_default();
    let is_in_sync_on_host = |volume: &VolumeView| {
        volume.replicas.iter().any(|replica| replica.in_sync && (replica.node == host || replica.node == SHARED))
    };
    let mut of_vm = volumes.iter().filter(|volume| volume.vm.as_deref() == Some(name));
    if let Some(volume) = of_vm.find(|volume| !is_in_sync_on_host(volume)) {
        let reason = format!("{host} does not have volume {} in sync", volume.name);
        note(&format!("warning: VM {name} leaves lockstep for this migration: {reason}"));
    }
}

async fn warning(
    client: &ApiClient,
    volumes: &[VolumeView],
    volume: &VolumeView,
    change: VolumeReplicaChange<'_>,
) -> Option<String> {
    let name = volume.name.as_str();
    let vm = match change {
        VolumeReplicaChange::Attach(vm) => Some(vm),
        VolumeReplicaChange::Move(..) | VolumeReplicaChange::Remove(_) => volume.vm.as_deref(),
    };
    let nodes_after = nodes_after_change(volume, change);
    let first_node = nodes_after.first()?;
    let remedy = format!("`pollux volume replica add {name} NODE:POOL` adds a replica");

    if let Some(vm) = vm {
        let protection = client.vm(vm).await.ok()?.protection;
        let of_vm = || volumes.iter().filter(|volume| volume.vm.as_deref() == Some(vm));
        let before: Vec<Nodes<'_>> = of_vm().map(|volume| nodes(volume, None)).collect();
        let mut after: Vec<Nodes<'_>> =
            of_vm().filter(|other| other.name != name).map(|other| nodes(other, None)).collect();
        after.push(nodes_after.clone());
        if unmet_need(protection, &before).is_none()
            && let Some(need) = unmet_need(protection, &after)
        {
            return Some(format!("this ends the protection of VM {vm}: {need}; {remedy}"));
        }
    }

    if !survives_any_host(&nodes_after) && survives_any_host(&nodes(volume, None)) {
        return Some(format!("volume {name} will be on {first_node} only, and is lost with that host; {remedy}"));
    }
    None
}

fn survives_any_host(nodes: &Nodes<'_>) -> bool {
    nodes.len() > 1 || nodes.contains(SHARED)
}

/// The nodes that will have a replica.
fn nodes_after_change<'a>(volume: &'a VolumeView, change: VolumeReplicaChange<'a>) -> Nodes<'a> {
    match change {
        VolumeReplicaChange::Move(from, to) => {
            let target_node = to.split_once(':').map_or(SHARED, |(node, _pool)| node);
            let mut after = nodes(volume, Some(from));
            after.insert(target_node);
            after
        }
        VolumeReplicaChange::Remove(from) => nodes(volume, Some(from)),
        VolumeReplicaChange::Attach(_) => nodes(volume, None),
    }
}

/// The nodes that have a replica, leaving out the replicas in the pool or on the node `without`.
fn nodes<'a>(volume: &'a VolumeView, without: Option<&str>) -> Nodes<'a> {
    let replicas = volume.replicas.iter();
    let kept = replicas.filter(|replica| without.is_none_or(|gone| gone != replica.place && gone != replica.node));
    kept.map(|replica| replica.node.as_str()).collect()
}

/// The requirement of this protection that is not met, if any. `volumes` has the nodes of each of the VM's volumes.
fn unmet_need(protection: Protection, volumes: &[Nodes<'_>]) -> Option<&'static str> {
    match protection {
        Protection::None => None,
        Protection::Restart => {
            volumes.iter().any(|nodes| !survives_any_host(nodes)).then_some("a restart needs each volume on two nodes")
        }
        Protection::Lockstep => {
            let local = volumes.iter().filter(|nodes| !nodes.contains(SHARED));
            let common = local.cloned().reduce(|all, next| &all & &next)?;
            (common.len() < 2).then_some("lockstep needs two nodes that have all of its volumes")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lockstep_needs_the_same_two_nodes_for_all_volumes() {
        let holds = |second: [&str; 2]| {
            [Protection::Restart, Protection::Lockstep]
                .map(|kind| unmet_need(kind, &[["n1", "n2"].into(), second.into()]).is_none())
        };
        assert_eq!(holds(["n1", "n2"]), [true, true]);
        assert_eq!(holds(["n2", "n3"]), [true, false]);
        assert_eq!(holds(["n2", "n2"]), [false, false]);
        assert_eq!(holds([SHARED, "n3"]), [true, true]);
    }
}
