//! A replica that is to be removed while the second node of a VM in lockstep needs it: another node takes that place first.

use std::time::Duration;

use pollux_api::{VmView, VolumeView};
use pollux_http::client::Client;
use tokio::time::Instant;

use crate::{
    exit::{Exit, Failure},
    looking::{self, Patience, Unseen, news, unless_interrupted},
    output::note,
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
        let interrupted = || {
            let what = format!("the replica in {place} is still there; VM {vm} gets another second node");
            Failure::new(Exit::Interrupted, what).todo("run the command again to remove it")
        };
        unless_interrupted(until_replaced(client, begun, node), interrupted).await?;
    }
    Ok(())
}

/// Waits until no node gets a copy of the VM to replace `node`, but for [`COPY_MAX`] at most.
async fn until_replaced(client: &Client, vm: VmView, node: &str) -> Result<(), Failure> {
    let (name, mut seen) = (vm.name.clone(), None);
    let look = async |wait| {
        let tagged = client.vm_after(&name, seen.as_ref(), wait).await;
        tagged.map(|tagged| news(&mut seen, tagged))
    };
    let is_over = |vm: &VmView| {
        let waits = vm.secondary.as_ref().is_some_and(|second| second.node == node && second.successor.is_some());
        (!waits).then_some(())
    };
    match looking::until(vm, Patience::Until(Instant::now() + COPY_MAX), look, is_over).await {
        Ok(()) | Err(Unseen::Late(_)) => Ok(()),
        Err(Unseen::Lost(_, error)) => Err(error.into()),
    }
}

/// The node whose only replica in sync is the one in `place`.
fn left_without<'a>(volume: &'a VolumeView, place: &str) -> Option<&'a str> {
    let in_sync = || volume.replicas.iter().filter(|replica| replica.in_sync);
    let node = &in_sync().find(|replica| replica.place == place)?.node;
    (in_sync().filter(|replica| replica.node == *node).count() == 1).then_some(node)
}
