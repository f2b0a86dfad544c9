//! Spreads cloned and imported VMs over the hosts. Their disks follow their host, so it is chosen before they exist.

use std::collections::BTreeSet;

use pollux_api::{ApiError, CreateVm};
use pollux_state::{
    ClusterState,
    placement::{VmScheduler, VmToPlace},
    volume::Pool,
};

use crate::{
    services::VmService,
    storage::nvram::{missing_nvram, with_nvram},
    vms::scheduling,
};

impl VmService {
    /// Chooses the host of a VM whose request leaves it open. `pools` are those that it names for the new disks.
    pub(crate) async fn spread_over_hosts(
        &self,
        state: &ClusterState,
        vm: &mut CreateVm,
        pools: &[String],
    ) -> Result<(), ApiError> {
        // A kernel is a file on one host, so a VM that boots one is not spread.
        if vm.node.is_some() || !vm.kernel.is_empty() {
            return Ok(());
        }

        // Only hosts with one of the named pools, or else with a replica of the VM's volumes, are considered.
        let is_named = |pool: &&Pool| pools.contains(&pool.name) || pools.contains(&state.pool_location(pool.id));
        let mut near: BTreeSet<_> = state.pools.values().filter(is_named).map(|pool| pool.id).collect();
        if near.is_empty() {
            let volumes = vm.volumes.iter().filter_map(|name| state.volume_named(name));
            near.extend(volumes.flat_map(|volume| volume.replicas.values().map(|replica| replica.pool)));
        }
        let pools = state.pools.values().filter(|pool| near.is_empty() || near.contains(&pool.id));
        // A shared pool is as near to one host as to any other.
        let hosts: Option<BTreeSet<_>> = pools.map(|pool| pool.node).collect();
        let hosts = hosts.unwrap_or_else(|| state.hosts().map(|host| host.id).collect());

        // `build_spec` would refuse the buses of disks that do not exist yet, so they are left out.
        let spec = self.build_spec(state, CreateVm { buses: Vec::new(), ..vm.clone() })?;
        // The VM is placed with the firmware and TPM volumes that it will get.
        let spec = with_nvram(&spec, missing_nvram(vm));
        let placement = scheduling::placement(state, vm.placement.clone())?;
        let guest = VmToPlace { id: None, spec: &spec, placement: &placement };
        let down = self.cluster.down_nodes().await;
        let host = VmScheduler::new(state, down).emptiest_node(guest, &hosts);
        vm.node = host.and_then(|id| state.nodes.get(&id)).map(|node| node.name.clone());
        Ok(())
    }
}
