//! Spreads cloned and imported VMs over the hosts. Their disks follow their host, so it is chosen before they exist.

use std::collections::{BTreeMap, BTreeSet};

use pollux_api::{ApiError, CreateVm, SetVmAffinity};
use pollux_state::{ClusterState, id::NodeId, node::Node};

use crate::{
    api_helpers::{DaemonApiService, DownNodes, down_nodes},
    storage::find_pool_ids,
};

impl DaemonApiService {
    /// Chooses the host of a VM whose request leaves it open. `pools` are those that it names for the new disks.
    pub(crate) async fn spread(
        &self,
        state: &ClusterState,
        vm: &mut CreateVm,
        pools: &[String],
    ) -> Result<(), ApiError> {
        // Only the scheduler can judge affinity rules, and a kernel is a file on one host.
        if vm.node.is_some() || vm.placement != SetVmAffinity::default() || !vm.kernel.is_empty() {
            return Ok(());
        }
        let mut near = BTreeSet::from_iter(find_pool_ids(state, pools)?);
        if near.is_empty() {
            let volumes = vm.volumes.iter().filter_map(|name| state.volume_named(name));
            near.extend(volumes.flat_map(|volume| volume.replicas.values().map(|replica| replica.pool)));
        }
        let pools = state.pools.values().filter(|pool| near.is_empty() || near.contains(&pool.id));
        let (hosts, down) = (pools.map(|pool| pool.node).collect(), down_nodes(self.health().await.as_ref()));
        vm.node = emptiest_host(state, vm, &hosts, &down).map(|node| node.name.clone());
        Ok(())
    }
}

/// The suitable host with the smallest share of its memory assigned. Stopped VMs count, because they start there.
fn emptiest_host<'a>(
    state: &'a ClusterState,
    vm: &CreateVm,
    hosts: &BTreeSet<NodeId>,
    down: &DownNodes,
) -> Option<&'a Node> {
    let mut assigned = BTreeMap::<NodeId, u64>::new();
    for other in state.vms.values() {
        let host = other.phase.owner().map_or(other.home, |owner| owner.node);
        *assigned.entry(host).or_default() += other.spec.memory_mib;
    }
    let has_networks = |node: &Node| {
        vm.nics.iter().all(|nic| node.facts.bridges.contains(&nic.bridge) && !node.lost_uplinks.contains(&nic.bridge))
    };
    let parts_per_million = |node: &&Node| {
        let mib = assigned.get(&node.id).copied().unwrap_or_default().saturating_add(vm.memory_mib());
        mib.saturating_mul(1_000_000) / node.facts.memory_mib.max(1)
    };
    let up = hosts.difference(down).filter_map(|id| state.nodes.get(id));
    up.filter(|node| node.drain.is_none() && !node.witness && has_networks(node)).min_by_key(parts_per_million)
}
