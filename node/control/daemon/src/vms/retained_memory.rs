//! Retained guest memory on this node (safety rule 26): whether it may be needed again, and whether it is usable now.

use std::time::Duration;

use pollux_state::{
    ClusterState,
    id::{NodeId, VmId},
    vm::Protection,
};
use tokio::time::{sleep, timeout};

use crate::{peers::rpc::ask, services::VmService};

/// Interval between sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Response timeout for an owner that this node could pair with.
const OWNER_TIMEOUT: Duration = Duration::from_millis(200);

/// True if `node` may become the secondary of the VM soon.
fn is_wanted(state: &ClusterState, vm: VmId, node: NodeId) -> bool {
    let Some(vm) = state.vms.get(&vm) else { return false };
    let (owner, secondary) = vm.owner_and_secondary();
    let is_in_pair = owner.into_iter().chain(secondary).any(|member| member.node == node);
    // Only a running lockstep VM needs a secondary, and not once it has a pair of two other nodes (safety rule 26).
    let has_pair_elsewhere = secondary.is_some() && !is_in_pair;
    vm.protection == Protection::Lockstep && vm.phase.owner().is_some() && !has_pair_elsewhere
}

/// Frees retained memory that is no longer needed. Never returns.
pub(crate) async fn sweep(service: &VmService) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let state = service.cluster.applied();
        let node = service.cluster.identity.node();
        service.local.hypervisor.sweep_retained_memory(&|vm| is_wanted(&state, vm, node));
    }
}

/// `None` without retained memory of `vm`; otherwise whether its owner responds to this node.
pub(crate) async fn local_status(service: &VmService, vm: VmId) -> Option<bool> {
    let owner = service.cluster.applied().vms.get(&vm)?.phase.owner()?;
    if !service.local.hypervisor.has_retained_memory(vm) {
        return None;
    }

    // The request only serves as a ping.
    let response = timeout(OWNER_TIMEOUT, service.peers.query(owner.node, ask::RejectedRequests)).await;
    Some(matches!(response, Ok(Some(_))))
}
