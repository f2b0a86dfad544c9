//! Replaces the secondary of a lockstep VM before a replica that it needs is removed.

use std::time::Duration;

use pollux_api::{VmView, VolumeView};
use pollux_http::client::ApiClient;
use tokio::time::Instant;

use crate::{
    exit::{CliError, CliExit},
    output::note,
    polling::{self, PollingError, PollingTimeLimit, record_view, unless_interrupted},
};

/// Number of attempts, and the timeout for each. The replica is removed afterwards in any case.
const ATTEMPTS: u32 = 3;
const COPY_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Replaces the secondary of the volume's VM if it is about to lose its last replica, in `place`. Does nothing if that
/// is impossible: the removal has its own checks, and may end the pair.
pub(super) async fn before_replica_removal(client: &ApiClient, name: &str, place: &str) -> Result<(), CliError> {
    let Ok(volume) = client.volume(name).await else { return Ok(()) };
    let Some(vm) = &volume.vm else { return Ok(()) };
    let Some(node) = node_losing_last_replica(&volume, place) else { return Ok(()) };

    for _ in 0..ATTEMPTS {
        let secondary = client.vm(vm).await.ok().and_then(|vm| vm.secondary);
        if secondary.is_none_or(|secondary| secondary.node != node) {
            break;
        }
        let Ok(started) = client.replace_secondary(vm).await else { break };
        if let Some(successor) = started.secondary.as_ref().and_then(|secondary| secondary.successor.as_ref()) {
            note(&format!("{node} is the secondary of VM {vm}: the replica stays until {successor} has replaced it"));
        }
        let interrupted = || {
            let what = format!("the replica in {place} is still there; VM {vm} gets another secondary");
            CliError::new(CliExit::Interrupted, what).hint("run the command again to remove it")
        };
        unless_interrupted(until_replaced(client, started, node), interrupted).await?;
    }
    Ok(())
}

/// Waits up to [`COPY_TIMEOUT`] until no successor to `node` is receiving a copy of the VM.
async fn until_replaced(client: &ApiClient, vm: VmView, node: &str) -> Result<(), CliError> {
    let name = vm.name.clone();
    let mut seen = None;
    let poll = async |wait| client.vm_after(&name, seen.as_ref(), wait).await.map(|view| record_view(&mut seen, view));
    let is_over = |vm: &VmView| {
        let is_copying =
            vm.secondary.as_ref().is_some_and(|secondary| secondary.node == node && secondary.successor.is_some());
        if is_copying { None } else { Some(()) }
    };
    match polling::poll_until(vm, PollingTimeLimit::Until(Instant::now() + COPY_TIMEOUT), poll, is_over).await {
        Ok(()) | Err(PollingError::TimedOut(_)) => Ok(()),
        Err(PollingError::Failed(_, error)) => Err(error.into()),
    }
}

/// The node whose only replica in sync is the one in `place`.
fn node_losing_last_replica<'a>(volume: &'a VolumeView, place: &str) -> Option<&'a str> {
    let in_sync = || volume.replicas.iter().filter(|replica| replica.in_sync);
    let node = &in_sync().find(|replica| replica.place == place)?.node;
    // A shared replica has no node, and serves any secondary.
    let in_sync_on_node = in_sync().filter(|replica| replica.node == *node || replica.node.is_empty()).count();
    if in_sync_on_node == 1 { Some(node) } else { None }
}
