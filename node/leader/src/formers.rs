//! The nodes that VMs in lockstep have lost a moment ago. One that returns with a remnant of the guest protects it again sooner than any other.
//!
//! Every daemon keeps this record, because the leader may be the node that is lost.

use std::{collections::BTreeMap, time::Duration};

use pollux_state::{
    ClusterState,
    id::{NodeId, VmId},
    level::REMNANTS_SINCE,
    vm::{Protection, Vm},
};
use tokio::time::{Instant, timeout};

use crate::Daemon;

/// Time after which a node is not waited for any more. A host that was cut off keeps its remnant from the moment at which it learns of that.
const AWAITED: Duration = Duration::from_secs(300);
/// Time limit for its answer.
const ANSWER_MAX: Duration = Duration::from_millis(300);

/// A node with a remnant of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Former {
    pub(crate) node: NodeId,
    pub(crate) reaches_owner: bool,
}

/// For each VM, the two nodes of the last pair that protected it, and the time at which that was seen last.
#[derive(Debug, Default)]
pub(crate) struct Formers(BTreeMap<VmId, ([NodeId; 2], Instant)>);

impl Formers {
    pub(crate) fn see(&mut self, state: &ClusterState, now: Instant) {
        for vm in state.vms.values() {
            if let (Some(owner), Some(secondary)) = vm.rights() {
                self.0.insert(vm.id, ([owner.node, secondary.node], now));
            }
        }
        let goes_on = |vm: &Vm| vm.protection == Protection::Lockstep && vm.phase.owner().is_some();
        self.0.retain(|vm, (_, seen)| state.vms.get(vm).is_some_and(goes_on) && now - *seen <= AWAITED);
    }

    /// The node that `vm` has lost, unless it is protected, or being copied there.
    fn lost_by(&self, state: &ClusterState, vm: VmId) -> Option<NodeId> {
        let (its, (nodes, _)) = (state.vms.get(&vm)?, self.0.get(&vm)?);
        let owner = its.phase.owner()?.node;
        let lost = nodes.iter().copied().find(|node| *node != owner).filter(|_| nodes.contains(&owner))?;
        let is_needed = its.pair.as_ref().is_none_or(|pair| !pair.protects && pair.secondary.node != lost);
        (is_needed && state.level >= REMNANTS_SINCE).then_some(lost)
    }

    /// Asks the nodes that VMs have lost, all at once.
    pub(crate) async fn ask(&self, daemon: &dyn Daemon, state: &ClusterState) -> BTreeMap<VmId, Former> {
        let asked = self.0.keys().map(|vm| async move {
            let node = self.lost_by(state, *vm)?;
            let reaches_owner = timeout(ANSWER_MAX, daemon.remnant(*vm, node)).await.ok()??;
            Some((*vm, Former { node, reaches_owner }))
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }
}
