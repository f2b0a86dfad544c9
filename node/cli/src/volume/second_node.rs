//! A replica that is to be removed while the second node of a VM in lockstep needs it: another node takes that place first.

use std::time::Duration;

use pollux_api::VolumeView;
use pollux_http::client::Client;

use crate::{
    exit::{Exit, Failure},
    output::note,
    vm::wait,
};

/// Copies that are begun, and the longest wait for each. The replica is removed afterwards in any case.
const ATTEMPTS: u32 = 3;
const COPY_MAX: Duration = Duration::from_secs(3_600);

/// Gives the VM of a volume another second node if that one is about to lose its last replica, in `place`. If anything is against it,
/// nothing happens: the removal has its own reasons to refuse, and may end the pair.
pub(super) async fn relieve(client: &Client, name: &str, place: &str) -> Result<(), Failure> {
    let Ok(volume) = client.volume(name).await else { return Ok(()) };
    let (Some(vm), Some(node)) = (&volume.vm, left_without(&volume, place)) else { return Ok(()) };
    for _ in 0..ATTEMPTS {
        let second = client.vm(vm).await.ok().and_then(|vm| vm.secondary);
        if second.is_none_or(|second| second.node != node) {
            break;
        }
        let Ok(begun) = client.replace_secondary(vm).await else { break };
        if let Some(successor) = begun.secondary.as_ref().and_then(|second| second.successor.as_ref()) {
            note(&format!(
                "{node} is the second node of VM {vm}: the replica stays until {successor} has taken that place"
            ));
        }
        match wait::until_replaced(client, begun, COPY_MAX).await {
            Err(failure) if failure.exit == Exit::Interrupted => {
                let what = format!("the replica in {place} is still there; VM {vm} gets another second node");
                return Err(Failure::new(Exit::Interrupted, what).todo("run the command again to remove it"));
            }
            waited => waited?,
        }
    }
    Ok(())
}

/// The node whose only replica in sync is the one in `place`.
fn left_without<'a>(volume: &'a VolumeView, place: &str) -> Option<&'a str> {
    let in_sync = || volume.replicas.iter().filter(|replica| replica.in_sync);
    let node = &in_sync().find(|replica| replica.place == place)?.node;
    (in_sync().filter(|replica| replica.node == *node).count() == 1).then_some(node)
}
