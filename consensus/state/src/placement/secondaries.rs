//! Selects secondaries for lockstep VMs.

use alloc::{collections::BTreeSet, vec::Vec};

use super::{VmScheduler, needed_mib};
use crate::{ClusterState, id::Incarnation, node::Node, vm::Vm};

/// The nodes that could be a VM's secondary, according to the cluster state: those with all of its volumes first, then
/// those with enough unallocated memory and memory budget, then those outside the owner's rack, then those with the
/// smallest share allocated.
#[must_use]
pub fn secondary_candidates<'a>(state: &'a ClusterState, vm: &Vm) -> Vec<&'a Node> {
    let owner = vm.phase.owner().map(|owner| owner.node);
    // A node with a copy is the secondary or the successor already. One with the default incarnation has never started.
    let is_candidate = |node: &&Node| {
        Some(node.id) != owner
            && !vm.has_copy_on(node.id)
            && node.drain.is_none()
            && node.incarnation != Incarnation::default()
    };
    let mut candidates: Vec<&Node> = state.hosts().filter(is_candidate).collect();

    // The scheduler only supplies the allocated memory here, so it needs no list of unresponsive nodes.
    let scheduler = VmScheduler::new(state, BTreeSet::new());
    let owner_node = owner.and_then(|owner| state.nodes.get(&owner));
    candidates.sort_by_cached_key(|node| {
        // `false` sorts first. A secondary needs an in-sync replica of each volume (safety rule 13).
        let lacks_volume = state.unsynced_volume_on(&vm.spec, node.id).is_some();
        let lacks_memory =
            scheduler.free_mib(node) < needed_mib(&vm.spec) || state.check_pair_share(vm, node.id).is_err();
        let shares_rack = owner_node.is_some_and(|owner| owner.shares_rack_with(node));
        (lacks_volume, lacks_memory, shares_rack, scheduler.allocated_percent(node), node.id)
    });
    candidates
}

/// True if one of these nodes has replicas of all volumes of the VM, in sync or not.
#[must_use]
pub fn candidate_has_replicas(state: &ClusterState, vm: &Vm) -> bool {
    secondary_candidates(state, vm).iter().any(|node| state.has_replicas_on(&vm.spec, node.id))
}
