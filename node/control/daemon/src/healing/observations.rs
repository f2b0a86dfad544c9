//! Asks the nodes for what the planners need to know beyond the log.

use std::collections::BTreeSet;

use futures::future::join_all;
use pollux_healing::{Observations, PoolSpace, balance::CpuLoad};
use pollux_leader::NodeHealthMap;
use pollux_pools::PoolUsage;
use pollux_state::{ClusterState, id::ReplicaId, volume::Volume};

use crate::{
    peers::{rpc::ask, status_queries::StatusQuery},
    services::HealingService,
    storage::usage_on,
};

impl HealingService {
    /// The time and the health of the nodes.
    pub(crate) fn observations(&self, health: &NodeHealthMap) -> Observations {
        Observations {
            now: self.cluster.wall.now(),
            nodes: health.clone().unwrap_or_default(),
            ..Observations::default()
        }
    }

    /// The reports of the pools on the nodes that are up, and of the shared ones.
    pub(crate) async fn pool_reports(&self, state: &ClusterState, seen: &Observations) -> Vec<PoolUsage> {
        let with_pools: BTreeSet<_> = state.pools.values().filter_map(|pool| pool.node).collect();
        let down = seen.down();
        let up = &with_pools - &down;
        let (mut reports, shared) = tokio::join!(
            usage_on(&self.peers, &up),
            crate::storage::SharedPoolReports::collect(&self.peers, state, &down)
        );
        reports.extend(state.shared_pools().filter_map(|pool| shared.best(pool.id)).cloned());
        reports
    }

    /// Adds the pools' `reports`, and the replicas that are behind and do not catch up although their host is up.
    pub(crate) async fn add_storage_observations(
        &self,
        state: &ClusterState,
        reports: &[PoolUsage],
        seen: &mut Observations,
    ) {
        // Self-healing leaves the shared pools to their storage.
        for PoolUsage { pool, space } in reports.iter().filter(|usage| !state.is_shared_pool(usage.pool)) {
            let Ok(capacity) = space else {
                // The value is how long the pool has been failing. One report cannot tell; the leader measures it over
                // many.
                seen.failed_pools.insert(*pool, 0);
                continue;
            };
            let space = PoolSpace {
                size: capacity.size,
                free: capacity.free,
                volume_max: capacity.volume_bytes_max,
                in_memory: capacity.in_memory,
                has_snapshots: capacity.supports_snapshots,
                is_full: capacity.is_full(),
                replicas: capacity.replicas.iter().copied().collect(),
            };
            seen.pools.insert(*pool, space);
        }

        let down = seen.down();
        // `volume.in_sync` is the in-sync set. A replica on a host that is down needs no query: its cause is known.
        let is_behind = |volume: &&Volume| {
            let mut outside = volume.replicas.keys().filter(|id| !volume.in_sync.contains(id));
            outside.any(|id| state.node_of_replica(volume, *id).is_some_and(|node| !down.contains(&node)))
        };
        let query = StatusQuery::of_volumes(state, state.degraded_volumes().filter(is_behind), &down);
        let replicas = query.send(&self.peers).await.into_values().flat_map(|status| status.replicas);
        // `reached` is false if the volume's writer cannot reach that replica, which therefore cannot catch up.
        seen.stalled = replicas.filter(|replica| !replica.reached).map(|replica| ReplicaId(replica.id)).collect();
    }

    /// The CPU load in the last minutes. A VM that has migrated meanwhile is measured on both hosts.
    pub(crate) async fn measure_cpu(&self, state: &ClusterState, seen: &Observations) -> CpuLoad {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
        let thousandths = |percent: f64, cpus: u32| (percent * 10.0 * f64::from(cpus)) as u64;
        // Loads are in thousandths of one CPU, so that hosts and VMs of different sizes can be compared.
        let down = seen.down();
        let hosts = || state.hosts().filter(|node| !down.contains(&node.id));
        let means = join_all(hosts().map(|node| self.peers.query(node.id, ask::MeanCpuUsage))).await;

        let mut load = CpuLoad::default();
        for (node, mean) in hosts().zip(means) {
            let Some(mean) = mean else { continue };
            // A host's own load is what its VMs do not account for.
            let mut rest = thousandths(mean.host, node.capabilities.processors);
            for (vm, percent) in mean.vms.iter().filter_map(|(vm, percent)| Some((state.vms.get(vm)?, *percent))) {
                let used = thousandths(percent, vm.spec.vcpus);
                *load.vms.entry(vm.id).or_default() += used;
                rest = rest.saturating_sub(used);
            }
            load.hosts.insert(node.id, rest);
        }
        load
    }
}
