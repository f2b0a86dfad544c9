//! Notifies a running guest that its volume has grown, even during a migration or failover.

use std::time::Duration;

use pollux_pools::NodeStorage;
use pollux_state::id::VolumeId;
use tokio::time::{sleep, timeout};

use crate::services::VolumeService;

/// Time for which the request waits, and for which this daemon keeps trying.
const WAIT: Duration = Duration::from_secs(9);
const RETRY_TIMEOUT: Duration = Duration::from_mins(10);
const RETRY: Duration = Duration::from_secs(1);

pub(super) const PENDING_MESSAGE: &str = "the guest does not see the new size yet; this node retries for ten minutes";

/// True if the guest has the new size by now, or does not run.
pub(super) async fn notify_guest(service: &VolumeService, volumes: &NodeStorage, volume: VolumeId) -> bool {
    let service = service.clone();
    let retrying = timeout(RETRY_TIMEOUT, Box::pin(retry_until_notified(service, volume)));

    // The attempts run detached, so they continue after the request has stopped waiting.
    let outcome = timeout(WAIT, volumes.run_detached(retrying)).await;
    matches!(outcome, Ok(Some(Ok(()))))
}

/// Asks the VM's owner to show the guest the volume's new size, until that succeeds. A VM that does not run needs
/// nothing: it sees the size at its next start.
async fn retry_until_notified(service: VolumeService, volume: VolumeId) {
    loop {
        // A migration or failover may have changed the owner since the last attempt.
        let state = service.cluster.applied();
        let Some(vm) = state.volumes.get(&volume).and_then(|volume| state.vms.get(&volume.attached_vm?)) else {
            return;
        };
        let Some(owner) = vm.phase.owner() else { return };

        let Err(why) = service.peers.grow_disk(owner.node, vm.id, volume).await else { return };
        tracing::info!(vm = vm.spec.name, %volume, %why, "the guest does not see the new size of its disk yet");
        sleep(RETRY).await;
    }
}
