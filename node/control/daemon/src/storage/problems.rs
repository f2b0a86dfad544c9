//! Problems of volumes, and their remedies.

use std::collections::BTreeMap;

use pollux_api::{Problem, ProblemCode};
use pollux_pools::PoolUsage;
use pollux_state::{
    ClusterState,
    id::{PoolId, ReplicaId},
    volume::{Volume, VolumeHoldPurpose},
};

use super::views;
use crate::cluster_handle::DownNodes;

/// Why a replica is not usable.
enum ReplicaUnusableReason {
    /// Its node cannot use it, for this reason.
    Failed(String),
    /// Its node, of this name, is down.
    Down(String),
    /// It lacks writes.
    Behind,
    /// It lacks writes, and its pool is full.
    Full,
    /// It lacks writes, and its pool cannot be used.
    PoolFailed,
}

/// Problems of degraded and unavailable volumes. Those that only wait for a down host are reported with that host.
pub(crate) fn volume_problems(state: &ClusterState, down: &DownNodes, pools: &[PoolUsage]) -> Vec<Problem> {
    let pools = &PoolReports::new(pools);
    let only_waits_for_hosts = |volume: &Volume| {
        let faults = faults(state, volume, down, pools);
        !faults.is_empty() && faults.iter().all(|(_, fault)| matches!(fault, ReplicaUnusableReason::Down(_)))
    };
    let is_reported = |volume: &&Volume| interrupted_import(state, volume).is_some() || !only_waits_for_hosts(volume);
    let volumes = state.volumes.values().filter(is_reported);
    volumes.filter_map(|volume| volume_problem(state, volume, down, pools)).collect()
}

/// The problem of one volume.
pub(crate) fn volume_problem(
    state: &ClusterState,
    volume: &Volume,
    down: &DownNodes,
    pools: &PoolReports<'_>,
) -> Option<Problem> {
    if let Some(problem) = interrupted_import(state, volume) {
        return Some(problem);
    }

    let faults = faults(state, volume, down, pools);
    let (place, first) = faults.first()?;
    let all = state.wanted_replicas(volume);
    let name = &volume.name;
    // A replica is usable if it is in the in-sync set (`in_sync`), has not failed, and its node is up.
    let is_usable = |id: &&ReplicaId| volume.in_sync.contains(id) && fault(state, volume, **id, down).is_none();
    let usable = volume.replicas.keys().filter(is_usable).count();
    let details: Vec<String> = faults.iter().map(|(place, fault)| fault.describe(place)).collect();
    let details = details.join("; ");

    if usable == 0 {
        let what = format!("volume {name} cannot be used, because none of its replicas can: {details}");
        // A stale replica is the last resort: accepting it discards the writes that it lacks, so repair is advised
        // first.
        let hint = match newest_stale_copy(state, volume, down) {
            _ if volume.snapshot.as_ref().is_some_and(|snapshot| !snapshot.is_finished) => {
                "this snapshot was never finished: remove it with `pollux snapshot delete`, and take another".to_owned()
            }
            None => first.advice(name, place, false),
            Some(older) => {
                let lost = faults.iter().find(|(_, fault)| fault.may_be_lost());
                let advice = match lost {
                    Some((place, fault)) => fault.advice(name, place, false),
                    None => first.advice(name, place, false),
                };
                format!(
                    "{advice}; if that is permanently lost, there is an older copy in {older}: \
                     `pollux volume accept {name} --from {older} --operator YOU`"
                )
            }
        };
        return Some(Problem::new(ProblemCode::VolumeUnavailable, what, hint).volumes([name]));
    }

    let what = format!("volume {name} has {usable} of {all} replicas in sync: {details}");
    let hint = match state.rebuild_of(volume.id) {
        Some(rebuild) => {
            format!("none, it is being rebuilt; see the progress with `pollux op watch {:.8}`", rebuild.op.to_string())
        }
        None => first.advice(name, place, true),
    };
    Some(Problem::new(ProblemCode::VolumeDegraded, what, hint).volumes([name]))
}

/// The location of the reachable replica that was in sync last, and so lacks the fewest writes.
fn newest_stale_copy(state: &ClusterState, volume: &Volume, down: &DownNodes) -> Option<String> {
    // `is_filling` marks a replica that was added empty and has never been in sync, so it is no complete copy of any
    // moment.
    let behind = volume.replicas.iter().filter(|(id, replica)| {
        !volume.in_sync.contains(id)
            && !replica.is_filling
            && matches!(fault(state, volume, **id, down), Some(ReplicaUnusableReason::Behind))
    });
    let (_, newest) = behind.max_by_key(|(id, _)| views::left_sync_at(state, volume, **id))?;
    Some(state.pool_location(newest.pool))
}

/// The unusable replicas, by pool.
fn faults(
    state: &ClusterState,
    volume: &Volume,
    down: &DownNodes,
    pools: &PoolReports<'_>,
) -> Vec<(String, ReplicaUnusableReason)> {
    let faulty = volume.replicas.iter().filter_map(|(id, replica)| {
        let mut fault = fault(state, volume, *id, down)?;
        if matches!(fault, ReplicaUnusableReason::Behind) {
            fault = pools.why_behind(replica.pool);
        }
        Some((state.pool_location(replica.pool), fault))
    });
    faulty.collect()
}

/// The pools' reports of their state, by pool.
pub(crate) struct PoolReports<'a>(BTreeMap<PoolId, &'a PoolUsage>);

impl<'a> PoolReports<'a> {
    pub(crate) fn new(pools: &'a [PoolUsage]) -> Self {
        Self(pools.iter().map(|usage| (usage.pool, usage)).collect())
    }

    /// A replica that lacks writes resyncs only if its pool works and has space.
    fn why_behind(&self, pool: PoolId) -> ReplicaUnusableReason {
        match self.0.get(&pool).map(|usage| &usage.space) {
            Some(Err(_)) => ReplicaUnusableReason::PoolFailed,
            Some(Ok(space)) if space.is_full() => ReplicaUnusableReason::Full,
            Some(Ok(_)) | None => ReplicaUnusableReason::Behind,
        }
    }
}

/// The problem of an import that ended before the volume was complete.
fn interrupted_import(state: &ClusterState, volume: &Volume) -> Option<Problem> {
    // A running import holds the volume. A hold of an earlier incarnation means that its daemon has exited.
    let is_active = volume
        .hold
        .is_some_and(|hold| hold.purpose == VolumeHoldPurpose::Import && state.is_current_incarnation(hold.owner));
    if !volume.import_incomplete || is_active {
        return None;
    }
    let name = &volume.name;
    let what = format!("an import into volume {name} was never finished, and its content is incomplete");
    let hint = format!(
        "the import restarts when its node is back; otherwise delete the volume (`pollux volume delete {name}`) and \
         import it again"
    );
    Some(Problem::new(ProblemCode::VolumeIncomplete, what, hint).volumes([name]))
}

/// The reason why a replica cannot be used: it has failed, its node is down, or it lacks writes. `None`: it has no
/// fault.
fn fault(state: &ClusterState, volume: &Volume, id: ReplicaId, down: &DownNodes) -> Option<ReplicaUnusableReason> {
    let replica = volume.replicas.get(&id)?;
    if let Some(reason) = &replica.failure {
        return Some(ReplicaUnusableReason::Failed(state.resolve_ids(reason)));
    }
    if let Some(node) = state.node_of_replica(volume, id).filter(|node| down.contains(node)) {
        return Some(ReplicaUnusableReason::Down(state.name_of(node).unwrap_or_default().to_owned()));
    }

    // The incomplete target of a storage migration is not a fault, and a missing replica will be made in a moment.
    // Neither is the old replica, once the new one is verified.
    let is_migrating =
        volume.migration.is_some_and(|moving| moving.to == id || (moving.from == id && moving.verified.is_some()));
    let is_behind = replica.is_created && !is_migrating && !volume.in_sync.contains(&id);
    is_behind.then_some(ReplicaUnusableReason::Behind)
}

impl ReplicaUnusableReason {
    fn may_be_lost(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Down(_))
    }

    fn describe(&self, place: &str) -> String {
        match self {
            Self::Failed(reason) => format!("the one in {place} cannot be used ({reason})"),
            Self::Down(node) => format!("the one in {place} is unreachable, because {node} is down"),
            Self::Behind => format!("the one in {place} lacks writes"),
            Self::Full => format!("the one in {place} lacks writes, and waits until that pool has free space"),
            Self::PoolFailed => format!("the one in {place} lacks writes, and waits until that pool works again"),
        }
    }

    fn advice(&self, volume: &str, place: &str, has_usable_replica: bool) -> String {
        let or_replace = format!(
            "or replace it: `pollux volume replica add {volume} NODE:POOL`, then \
             `pollux volume replica remove {volume} {place}`"
        );
        match self {
            Self::Failed(_) if has_usable_replica => {
                format!("fix the cause, and the replica is used again automatically; {or_replace}")
            }
            Self::Failed(_) => "fix the cause; the replica is then used again automatically".to_owned(),
            Self::Down(node) => format!("bring {node} back; its replica then resyncs automatically"),
            Self::Behind => {
                format!("none, it resyncs automatically; see the progress with `pollux volume show {volume}`")
            }
            Self::PoolFailed => format!("repair {place}, and the replica resyncs automatically; {or_replace}"),
            Self::Full => format!("free space in {place}, and the replica resyncs automatically; {or_replace}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pollux_pools::PoolCapacity;
    use pollux_state::{
        id::{Incarnation, NodeId, Owner},
        volume::OfflineVolumeHold,
    };
    use pollux_wire::rpc_error_codes::RemoteError;

    use super::*;
    use crate::test_states::{mirrored_volume, three_nodes};

    fn problem_of(volume: &Volume, down: &[u64]) -> Option<Problem> {
        volume_problem(&three_nodes(), volume, &down.iter().copied().map(NodeId).collect(), &PoolReports::new(&[]))
    }

    #[test]
    fn degraded_volume_is_reported_once_with_advice() {
        let (state, healthy) = mirrored_volume();
        assert_eq!(problem_of(&healthy, &[]), None);

        let problem = problem_of(&healthy, &[2]).expect("n2 is down");
        assert!(problem.what.starts_with("volume data has 1 of 2 replicas in sync"), "{problem:?}");

        let none = DownNodes::new();
        let down = DownNodes::from([NodeId(2)]);
        assert!(volume_problems(&state, &down, &[]).is_empty(), "it is reported with its host");

        let behind = Volume { in_sync: BTreeSet::from([ReplicaId(1)]), ..healthy.clone() };
        let problem = problem_of(&behind, &[]).expect("one is behind");
        assert!(problem.what.contains("lacks writes") && problem.todo.starts_with("none, "), "{problem:?}");
        let full = PoolCapacity { size: 1 << 30, free: 4096, ..PoolCapacity::default() };
        let problem = volume_problem(
            &state,
            &behind,
            &none,
            &PoolReports::new(&[PoolUsage { pool: PoolId(2), space: Ok(full) }]),
        )
        .expect("it waits for space");
        assert!(problem.what.contains("waits until") && problem.todo.starts_with("free space"), "{problem:?}");
        let hung = PoolUsage { pool: PoolId(2), space: Err(RemoteError("it does not respond".into())) };
        let problem =
            volume_problem(&state, &behind, &none, &PoolReports::new(&[hung])).expect("it waits for its pool");
        assert!(problem.todo.starts_with("repair "), "{problem:?}");

        let mut failed = healthy.clone();
        failed.replicas.get_mut(&ReplicaId(2)).expect("it").failure = Some("its log is torn".into());
        let torn = problem_of(&failed, &[]).expect("one failed");
        assert!(torn.what.contains("its log is torn") && torn.todo.contains("replica remove data"), "{torn:?}");

        let all = problem_of(&healthy, &[1, 2]).expect("all are down");
        assert!(all.what.starts_with("volume data cannot be used"), "{all:?}");
    }

    #[test]
    fn interrupted_import_is_reported() {
        let owner = Owner { node: NodeId(1), incarnation: Incarnation(4) };
        let hold = Some(OfflineVolumeHold { owner, purpose: VolumeHoldPurpose::Import, since: 0 });
        let half = Volume { import_incomplete: true, hold, ..mirrored_volume().1 };
        let problem = problem_of(&half, &[]).expect("that incarnation has ended");
        assert!(problem.what.contains("never finished") && problem.todo.contains("volume delete data"), "{problem:?}");
    }
}
