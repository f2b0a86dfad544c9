//! Metrics of pools and volumes.

use std::collections::BTreeMap;

use pollux_api::{ReplicaState, VolumeHealth, VolumeView};
use pollux_pools::{NodeStorage, ReplicaComparisonSummary};
use pollux_state::ClusterState;

use super::{local_usage, local_volume_status, shared_usage, views};
use crate::{
    cluster_handle::DownNodes,
    local_runtime::LocalRuntime,
    metrics::{HEALTHS, MetricsSample, PoolMetricsSample, VolumeMetricsSample},
};

/// Adds the space of this node's pools, the state of the volumes that it uses, and the health of all volumes in the
/// cluster.
pub(crate) async fn collect_metrics(local: &LocalRuntime, state: &ClusterState, sample: &mut MetricsSample) {
    let compared: BTreeMap<_, _> =
        local.volumes().map(NodeStorage::comparison_results).unwrap_or_default().into_iter().collect();
    for volume in state.volumes.values() {
        let live = local_volume_status(local, volume.id);
        let view = views::volume(state, volume, &DownNodes::new(), live.as_ref());
        if let Some(label) = health_label(view.health) {
            *sample.healths.entry(label).or_default() += 1;
        }
        // Only the node that uses a volume has its live status, so each volume is reported once.
        if live.is_some() {
            sample.volumes.push(volume_sample(view, compared.get(&volume.id)));
        }
    }

    sample.waiting_restores = local.volumes().map(NodeStorage::waiting_restores).unwrap_or_default();
    // Zeros for a shared pool whose space is unknown would look like a full one.
    let shared = shared_usage(local).into_iter().filter(|usage| !matches!(&usage.space, Ok(space) if space.size == 0));
    for usage in local_usage(local).await.into_iter().chain(shared) {
        if let Some(pool) = state.pools.get(&usage.pool) {
            sample.pools.push(PoolMetricsSample { name: pool.name.clone(), space: usage.space.ok() });
        }
    }
}

fn volume_sample(view: VolumeView, compared: Option<&ReplicaComparisonSummary>) -> VolumeMetricsSample {
    let in_sync = view.replicas.iter().filter(|replica| replica.state == ReplicaState::Insync);
    VolumeMetricsSample {
        in_sync: in_sync.count() as u64,
        replicas: view.replicas.len() as u64,
        out_of_sync_bytes: view.replicas.iter().filter_map(|replica| replica.lacks_bytes).fold(0, u64::saturating_add),
        open: view.open_requests.unwrap_or_default(),
        has_error: view.trouble.is_some(),
        differing_bytes: compared.map_or(0, |summary| summary.mismatches.iter().map(|mismatch| mismatch.bytes).sum()),
        compared_at: compared.map_or(0, |summary| summary.at),
        size: view.size_bytes,
        name: view.name,
    }
}

/// The metric's label for a volume's health. `None`: the health is unknown.
fn health_label(health: VolumeHealth) -> Option<&'static str> {
    let index = match health {
        VolumeHealth::Making => 0,
        VolumeHealth::Ready => 1,
        VolumeHealth::Degraded => 2,
        VolumeHealth::Failed => 3,
        VolumeHealth::Unknown => return None,
    };
    Some(HEALTHS[index])
}
