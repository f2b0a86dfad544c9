//! Results of scrubs and verifications. Each node knows its own; the latest for a volume wins.

use std::collections::BTreeMap;

use pollux_api::{ComparedView, DifferingReplica, Problem, ProblemCode, VerifyVolume};
use pollux_pools::ReplicaComparisonSummary;
use pollux_state::{
    ClusterState,
    id::{ReplicaId, VolumeId},
    volume::Volume,
};

use crate::{cluster_handle::DownNodes, peers::rpc::ask, services::VolumeService};

/// The newest result for each volume.
pub(crate) type LatestComparisons = BTreeMap<VolumeId, ReplicaComparisonSummary>;

impl VolumeService {
    /// Asks every node that is not down.
    pub(crate) async fn latest_comparisons(&self, state: &ClusterState, down: &DownNodes) -> LatestComparisons {
        // Only a volume with several replicas can have been compared.
        if state.volumes.values().all(|volume| volume.replicas.len() < 2) {
            return LatestComparisons::new();
        }
        let nodes = state.hosts().map(|node| node.id).filter(|node| !down.contains(node));
        let queries = nodes.map(|node| self.peers.query(node, ask::ComparisonResults));
        let replies = futures::future::join_all(queries).await;
        newest(replies.into_iter().flatten())
    }
}

fn newest(reports: impl Iterator<Item = Vec<(VolumeId, ReplicaComparisonSummary)>>) -> LatestComparisons {
    let mut newest = LatestComparisons::new();
    for (volume, compared) in reports.flatten() {
        if newest.get(&volume).is_none_or(|known| known.at < compared.at) {
            newest.insert(volume, compared);
        }
    }
    newest
}

/// The API's view of a result, without replicas that no longer exist.
pub(super) fn view(state: &ClusterState, volume: &Volume, compared: &ReplicaComparisonSummary) -> ComparedView {
    let existing =
        compared.mismatches.iter().filter(|mismatch| volume.replicas.contains_key(&ReplicaId(mismatch.replica)));
    let differs = existing.map(|mismatch| DifferingReplica {
        place: state.replica_location(volume, ReplicaId(mismatch.replica)),
        bytes: mismatch.bytes,
        first: mismatch.first,
    });
    ComparedView {
        at: compared.at,
        by: compared.kind.clone(),
        whole: compared.is_complete,
        left_out_bytes: compared.skipped_bytes,
        differs: differs.collect(),
    }
}

/// Volumes whose replicas were found to differ, or may differ.
pub(crate) fn scrub_problems(state: &ClusterState, newest: &LatestComparisons) -> Vec<Problem> {
    let problem = |volume: &Volume| {
        let found = newest.get(&volume.id).and_then(|compared| scrub_problem(state, volume, compared));
        found.or_else(|| unverified_problem(volume))
    };
    state.volumes.values().filter_map(problem).collect()
}

/// The log knows of a difference of which no node has the details, as after a restart or the adoption of a pool.
fn unverified_problem(volume: &Volume) -> Option<Problem> {
    let name = &volume.name;
    if !volume.has_mismatch() {
        return None;
    }
    let hint = if volume.mismatched.is_subset(&volume.in_sync) {
        format!("run `pollux volume verify {name}`")
    } else {
        format!(
            "run `pollux volume verify {name}` once all replicas are in sync, or remove the one that is lost: `pollux \
             volume replica remove {name} NODE:POOL`"
        )
    };
    let what = format!("volume {name}: its replicas may differ");
    Some(Problem::new(ProblemCode::ReplicasDiffer, what, hint).volumes([name]))
}

fn scrub_problem(state: &ClusterState, volume: &Volume, compared: &ReplicaComparisonSummary) -> Option<Problem> {
    let ComparedView { differs, by, .. } = view(state, volume, compared);
    if differs.is_empty() {
        return None;
    }

    let describe = |replica: &DifferingReplica| {
        format!("{} by {} bytes, the first at offset {}", replica.place, replica.bytes, replica.first)
    };
    let reports = differs.iter().map(describe).collect::<Vec<_>>().join("; ");
    let name = &volume.name;
    let what = format!("volume {name}: its replicas differ: {reports}; found by {by}");
    let hint = VerifyVolume::repair_hint(name, volume.in_sync.len());
    Some(Problem::new(ProblemCode::ReplicasDiffer, what, hint).volumes([name]))
}

#[cfg(test)]
mod tests {
    use pollux_pools::ReplicaMismatchSummary;

    use super::*;
    use crate::test_states::mirrored_volume;

    fn compared(at: u64, differs: &[u64]) -> ReplicaComparisonSummary {
        let differs =
            differs.iter().map(|replica| ReplicaMismatchSummary { replica: *replica, bytes: 65_536, first: 4_096 });
        ReplicaComparisonSummary {
            at,
            kind: "scrub".into(),
            is_complete: true,
            skipped_bytes: 0,
            mismatches: differs.collect(),
        }
    }

    #[test]
    fn latest_result_per_volume_wins() {
        let (state, volume) = mirrored_volume();
        let reports = |results: &[ReplicaComparisonSummary]| {
            newest(results.iter().map(|result| vec![(volume.id, result.clone())]))
        };
        let problems = scrub_problems(&state, &reports(&[compared(2, &[2]), compared(1, &[])]));
        assert_eq!(problems.len(), 1);
        assert!(problems[0].what.starts_with("volume data: ") && problems[0].todo.contains("--repair"), "{problems:?}");
        let repaired = reports(&[compared(1, &[2]), compared(2, &[])]);
        assert!(scrub_problems(&state, &repaired).is_empty(), "it was repaired since");
        assert!(scrub_problems(&state, &reports(&[compared(2, &[7])])).is_empty(), "that replica is gone");
        let empty = ClusterState::default();
        assert!(scrub_problems(&empty, &reports(&[compared(2, &[2])])).is_empty(), "the volume is gone");
    }
}
