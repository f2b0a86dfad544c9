//! Second nodes for VMs in lockstep.

use alloc::{collections::BTreeSet, vec::Vec};

use super::Scheduler;
use crate::{ClusterState, id::Incarnation, node::Node, vm::Vm};

/// The nodes that could hold the copy of a VM, as far as the log knows: those with all of its volumes first, then those with room
/// that is promised to nobody, then those with the smallest share of their memory promised.
#[must_use]
pub fn beside<'a>(state: &'a ClusterState, vm: &Vm) -> Vec<&'a Node> {
    let owner = vm.phase.owner().map(|owner| owner.node);
    let scheduler = Scheduler::new(state, BTreeSet::new());
    let others =
        state.hosts().filter(|node| Some(node.id) != owner && !vm.has_copy_on(node.id) && node.drain.is_none());
    let mut others: Vec<&Node> = others.filter(|node| node.incarnation != Incarnation::default()).collect();
    others.sort_by_key(|node| {
        let full = scheduler.left_mib(node) < vm.spec.memory_mib;
        (state.lacks_in_sync_on(&vm.spec, node.id).is_some(), full, scheduler.promised_percent(node), node.id)
    });
    others
}

/// True if one of these nodes has replicas of all volumes of the VM, in sync or not.
#[must_use]
pub fn has_replicas_beside(state: &ClusterState, vm: &Vm) -> bool {
    beside(state, vm).iter().any(|node| state.has_replicas_on(&vm.spec, node.id))
}
