//! The remnants of guests on this node (safety rule 26): which of them may be needed again, and whether one could be used now.

use std::time::Duration;

use pollux_state::{
    ClusterState,
    id::{NodeId, VmId},
    vm::Protection,
};
use tokio::time::{sleep, timeout};

use crate::{daemon::Daemon, forward, question::ask};

/// Interval between looks at the remnants.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Maximum time for the answer of an owner with which this node could be in lockstep.
const ANSWER_MAX: Duration = Duration::from_millis(200);

/// True if `node` may become the secondary of the VM soon.
fn is_wanted(state: &ClusterState, vm: VmId, node: NodeId) -> bool {
    state.vms.get(&vm).is_some_and(|vm| {
        let (owner, secondary) = vm.rights();
        let is_complete = secondary.is_some() && [owner, secondary].into_iter().flatten().all(|it| it.node != node);
        vm.protection == Protection::Lockstep && vm.phase.owner().is_some() && !is_complete
    })
}

/// Frees the remnants that nobody needs. Never returns.
pub(super) async fn sweep(daemon: &Daemon) {
    loop {
        sleep(LOOK_EVERY).await;
        let (state, node) = (daemon.applied(), daemon.identity.node());
        daemon.host.sweep_remnants(&|vm| is_wanted(&state, vm, node));
    }
}

/// `None`: this node has no remnant of `vm`. Otherwise true if the node that runs it answers this one.
pub(super) async fn here(daemon: &Daemon, vm: VmId) -> Option<bool> {
    let owner = daemon.applied().vms.get(&vm)?.phase.owner().filter(|_| daemon.host.has_remnant(vm))?;
    Some(timeout(ANSWER_MAX, forward::ask(daemon, owner.node, ask::Refused)).await.is_ok_and(|told| told.is_some()))
}
