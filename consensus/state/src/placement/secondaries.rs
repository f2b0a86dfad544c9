//! Selects secondaries for lockstep VMs.

use alloc::{collections::BTreeSet, vec::Vec};

use super::VmScheduler;
use crate::{ClusterState, id::Incarnation, node::Node, vm::Vm};

/// The nodes that could be a VM's secondary, according to the cluster state: those with all of its volumes first, then
/// those with enough unallocated memory, then those outside the owner's rack, then those with the smallest share
/// allocated.
#[must_use]
pub fn secondary_candidates<'a>(state: &'a ClusterState, vm: &Vm) -> Vec<&'a Node> {
    let owner = vm.phase.owner().map(|owner| owner.node);
    let scheduler = VmScheduler::new(state, BTreeSet::new());
    let others =
        state.hosts().filter(|node| Some(node.id) != owner && !vm.has_copy_on(node.id) && node.drain.is_none());
    let mut others: Vec<&Node> = others.filter(|node| node.incarnation != Incarnation::default()).collect();
    others.sort_by_key(|node| {
        let full = scheduler.free_mib(node) < vm.spec.memory_mib;
        let same_rack = owner.and_then(|owner| state.nodes.get(&owner)).is_some_and(|it| it.shares_rack_with(node));
        (
            state.unsynced_volume_on(&vm.spec, node.id).is_some(),
            full,
            same_rack,
            scheduler.allocated_percent(node),
            node.id,
        )
    });
    others
}

/// True if one of these nodes has replicas of all volumes of the VM, in sync or not.
#[must_use]
pub fn candidate_has_replicas(state: &ClusterState, vm: &Vm) -> bool {
    secondary_candidates(state, vm).iter().any(|node| state.has_replicas_on(&vm.spec, node.id))
}
