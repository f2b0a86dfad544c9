//! Warns before a change of replicas leaves a volume on one host, or interrupts lockstep. The daemon refuses a change
//! that would end the protection of a VM.

use std::collections::BTreeSet;

use pollux_api::{VmView, VolumeView};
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
        if let Some(text) = warning(volume, change) {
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

fn warning(volume: &VolumeView, change: VolumeReplicaChange<'_>) -> Option<String> {
    let name = &volume.name;
    let nodes_after = nodes_after_change(volume, change);
    let last_node = nodes_after.first()?;
    if survives_any_host(&nodes_after) || !survives_any_host(&nodes(volume, None)) {
        return None;
    }
    Some(format!(
        "volume {name} would be on {last_node} only, and is then lost with that host; \
         `pollux volume replica add {name} NODE:POOL` adds a replica"
    ))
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
    }
}

/// The nodes that have a replica, leaving out the replicas in the pool or on the node `without`.
fn nodes<'a>(volume: &'a VolumeView, without: Option<&str>) -> Nodes<'a> {
    let replicas = volume.replicas.iter();
    let kept = replicas.filter(|replica| without.is_none_or(|gone| gone != replica.place && gone != replica.node));
    kept.map(|replica| replica.node.as_str()).collect()
}
