//! Tracks the nodes that recently dropped out of lockstep pairs. One that returns with retained memory restores
//! protection faster than any other.
//!
//! Every daemon keeps this record, because the lost node may be the leader.

use std::{collections::BTreeMap, time::Duration};

use pollux_state::{
    ClusterState,
    feature_level::RETAINED_MEMORY_SINCE,
    id::{NodeId, VmId},
    vm::{Protection, Vm},
};
use tokio::time::{Instant, timeout};

use crate::LeaderContext;

/// How long to wait for a node to return. A partitioned host retains its memory from the moment it learns of the
/// partition.
const RETURN_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for its response.
const RPC_TIMEOUT: Duration = Duration::from_millis(300);

/// A node with retained memory of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FormerLockstepPeer {
    pub(crate) node: NodeId,
    pub(crate) reaches_owner: bool,
}

/// For each VM, the two nodes of the last pair that protected it, and the time at which that was seen last.
#[derive(Debug, Default)]
pub(crate) struct FormerLockstepPeers {
    last_pairs: BTreeMap<VmId, ([NodeId; 2], Instant)>,
}

impl FormerLockstepPeers {
    pub(crate) fn update(&mut self, state: &ClusterState, now: Instant) {
        for vm in state.vms.values() {
            if let (Some(owner), Some(secondary)) = vm.owner_and_secondary() {
                self.last_pairs.insert(vm.id, ([owner.node, secondary.node], now));
            }
        }

        let in_lockstep = |vm: &Vm| vm.protection == Protection::Lockstep && vm.phase.owner().is_some();
        self.last_pairs
            .retain(|vm, (_, seen)| state.vms.get(vm).is_some_and(in_lockstep) && now - *seen <= RETURN_TIMEOUT);
    }

    /// The node that `vm` has lost, unless it is protected, or being copied there.
    pub(crate) fn lost_peer(&self, state: &ClusterState, vm: VmId) -> Option<NodeId> {
        let vm = state.vms.get(&vm)?;
        let (nodes, _) = self.last_pairs.get(&vm.id)?;
        let owner = vm.phase.owner()?.node;
        // A VM that has since moved to a third node has no single lost peer.
        if !nodes.contains(&owner) {
            return None;
        }
        let lost = nodes.iter().copied().find(|node| *node != owner)?;

        let is_needed = vm.pair.as_ref().is_none_or(|pair| !pair.is_protecting && pair.secondary.node != lost);
        if is_needed && state.level >= RETAINED_MEMORY_SINCE { Some(lost) } else { None }
    }

    /// Queries all lost nodes concurrently. Returns those that answer in time, and have retained memory.
    pub(crate) async fn query(
        &self,
        daemon: &dyn LeaderContext,
        state: &ClusterState,
    ) -> BTreeMap<VmId, FormerLockstepPeer> {
        let queries = self.last_pairs.keys().map(|vm| async move {
            let node = self.lost_peer(state, *vm)?;
            let reaches_owner = timeout(RPC_TIMEOUT, daemon.retained_memory(*vm, node)).await.ok()??;
            Some((*vm, FormerLockstepPeer { node, reaches_owner }))
        });
        futures::future::join_all(queries).await.into_iter().flatten().collect()
    }
}
