//! API views of pools and volumes, from the cluster state and the nodes' live reports.

use pollux_api::{
    PoolState, PoolView, ReplicaState, ReplicaView, VolumeHealth, VolumeMoveView, VolumeRestoreView, VolumeView,
    WriterView,
};
use pollux_pools::{PoolCapacity, PoolUsage};
use pollux_state::{
    ClusterState,
    event::ClusterEvent,
    frozen_reason_texts,
    id::{NodeId, ReplicaId},
    operation::OperationKind,
    volume::{Pool, Replica, StorageMigrationStage, Volume},
};

use super::shared_pools::SharedPoolReports;
use crate::{
    cluster_handle::DownNodes,
    name_list_format::format_names,
    peers::rpc::{LiveReplicaStatus, LiveVolumeStatus},
};

/// Shows a pool of `node`. `report`: the report of that node; `None`: there is none.
pub(super) fn local_pool(state: &ClusterState, pool: &Pool, node: NodeId, report: Option<&[PoolUsage]>) -> PoolView {
    let rack = state.nodes.get(&node).and_then(|node| node.rack.clone());
    let node = state.node_name(node);
    let usage = report.and_then(|report| report.iter().find(|usage| usage.pool == pool.id));
    let silence = if report.is_some() { "does not know the pool yet" } else { "does not respond" };
    let view = pool_view(state, pool, usage, &format!("{node} {silence}"));
    PoolView { node, rack, ..view }
}

/// Shows a shared pool.
pub(super) fn shared_pool(state: &ClusterState, pool: &Pool, reports: &SharedPoolReports) -> PoolView {
    let mut view = pool_view(state, pool, reports.best(pool.id), "no host has tried it yet");
    let failing: Vec<_> = reports
        .of(pool.id)
        .filter_map(|(node, usage)| Some((state.node_name(node), usage.space.as_ref().err()?)))
        .collect();
    if view.state == PoolState::Ready
        && let Some((_, why)) = failing.first()
    {
        let hosts = format_names("host", failing.iter().map(|(host, _)| host.as_str()));
        view.why.get_or_insert_with(|| format!("{hosts} cannot use it: {why}"));
    }
    view
}

/// Without `usage`, its state is unknown.
fn pool_view(state: &ClusterState, pool: &Pool, usage: Option<&PoolUsage>, why_unknown: &str) -> PoolView {
    let within = || state.volumes_in(pool.id);
    let (status, why, space) = match usage.map(|usage| &usage.space) {
        None => (PoolState::Unknown, Some(why_unknown.to_owned()), None),
        Some(Ok(space)) => {
            (PoolState::Ready, pool_warning(space).map(str::to_owned).or(space.warning.clone()), Some(space))
        }
        Some(Err(why)) => (PoolState::Failed, Some(why.to_string()), None),
    };
    let supports_snapshots = space.map(|space| space.supports_snapshots);
    // Ceph knows the space only while it has a manager.
    let space = space.filter(|space| space.size > 0);

    PoolView {
        place: state.pool_location(pool.id),
        node: String::new(),
        name: pool.name.clone(),
        path: pool.path.clone(),
        state: status,
        why,
        size_bytes: space.map(|space| space.size),
        free_bytes: space.map(|space| space.free),
        used_bytes: space.map(|space| space.used),
        // Volumes are sparse. This is the space that they would take if fully written.
        promised_bytes: within().map(|volume| volume.size).fold(0, u64::saturating_add),
        replicas: within().count() as u64,
        since: pool.since,
        rack: None,
        is_default: state.settings.default_pool.as_ref() == Some(&pool.name),
        supports_snapshots,
        is_shared: pool.is_shared(),
        in_memory: space.is_some_and(|space| space.in_memory),
        purges_deleted: space.is_some_and(PoolCapacity::purges_deleted),
    }
}

fn pool_warning(space: &PoolCapacity) -> Option<&'static str> {
    if space.in_memory {
        Some("in the memory of its host: its data is lost when the host goes down")
    } else if space.is_full() {
        Some("full")
    } else if space.is_low() {
        Some("nearly full")
    } else {
        None
    }
}

/// Shows a volume. `live`: the report of the node that uses it; `None`: no node uses it, or the node does not answer.
pub(crate) fn volume(
    state: &ClusterState,
    volume: &Volume,
    down: &DownNodes,
    live: Option<&LiveVolumeStatus>,
) -> VolumeView {
    let replicas: Vec<ReplicaView> =
        volume.replicas.iter().map(|(id, replica)| replica_view(state, volume, *id, replica, down, live)).collect();
    let user = volume.attached_vm.and_then(|vm| state.vms.get(&vm));
    let vm = user.map(|vm| vm.spec.name.clone());
    VolumeView {
        id: volume.id.0,
        name: volume.name.clone(),
        size_bytes: volume.size,
        health: health(volume, &replicas),
        incomplete: volume.import_incomplete,
        serial: volume.serial(),
        writer: writer_view(state, volume, vm.as_deref()),
        vm,
        disc: user.is_some_and(|vm| vm.spec.isos().any(|(iso, _)| iso == volume.id)),
        tpm: user.is_some_and(|vm| vm.spec.tpm() == Some(volume.id)),
        firmware: user.is_some_and(|vm| vm.spec.firmware() == Some(volume.id)),
        generation: volume.generation.0,
        version: volume.set_version,
        replicas,
        restore: volume_restore(state, volume),
        wanted_replicas: state.wanted_replicas(volume) as u64,
        moving: move_view(state, volume),
        open_requests: live.map(|live| live.open),
        trouble: live.and_then(|live| live.trouble.as_deref()).map(|why| state.resolve_ids(why)),
        compared: None,
        created: volume.created_at,
        tags: state.tags_of(volume).iter().cloned().collect(),
        managed_by: volume.annotations().managed_by.clone(),
        image: volume.image.clone(),
    }
}

fn writer_view(state: &ClusterState, volume: &Volume, vm: Option<&str>) -> Option<WriterView> {
    let writer = state.writer(volume)?;
    let doing = match (vm, volume.hold) {
        (_, Some(hold)) => hold.purpose.activity(),
        (Some(vm), None) => format!("running VM {vm}"),
        (None, None) => "using it".to_owned(),
    };
    Some(WriterView { node: state.node_name(writer.node), doing })
}

/// Shows a volume's storage migration, if it has one.
fn move_view(state: &ClusterState, volume: &Volume) -> Option<VolumeMoveView> {
    let moving = volume.migration?;
    let phase = match volume.migration_stage() {
        Some(StorageMigrationStage::Comparing) => "comparing",
        Some(StorageMigrationStage::VerifiedCopy { .. }) => "kept",
        Some(StorageMigrationStage::Copying) | None => "copying",
    };
    // Only a migration of the volume alone can keep the old replica in sync for a while, so that it can be undone.
    let keep_ms = match state.operations.get(&moving.op).map(|operation| &operation.kind) {
        Some(OperationKind::MigrateVolume { retention_ms: keep_ms, .. }) => *keep_ms,
        Some(
            OperationKind::Migrate { .. }
            | OperationKind::Drain { .. }
            | OperationKind::Rebuild { .. }
            | OperationKind::Balance,
        )
        | None => 0,
    };
    Some(VolumeMoveView {
        operation: moving.op.to_string(),
        from: state.replica_location(volume, moving.from),
        to: state.replica_location(volume, moving.to),
        phase: phase.to_owned(),
        keep_ms,
    })
}

fn replica_view(
    state: &ClusterState,
    volume: &Volume,
    id: ReplicaId,
    replica: &Replica,
    down: &DownNodes,
    live: Option<&LiveVolumeStatus>,
) -> ReplicaView {
    let node = state.node_of_replica(volume, id);
    let name = node.and_then(|node| state.name_of(node)).unwrap_or_default().to_owned();
    let in_sync = volume.in_sync.contains(&id);
    let reported = live.and_then(|live| live.replicas.iter().find(|reported| reported.id == id.0));
    let is_down = node.is_some_and(|node| down.contains(&node));
    let down_reason = is_down.then(|| format!("{name} is down"));
    let (status, why) = replica_state(replica, in_sync, reported, down_reason);

    let lacks_since = if in_sync { None } else { left_sync_at(state, volume, id) };
    let lacks_bytes = if status == ReplicaState::Insync { None } else { reported.map(|reported| reported.lacks) };
    ReplicaView {
        id: id.0,
        place: state.pool_location(replica.pool),
        node: name,
        gateway: replica.gateway.map(|gateway| state.node_name(gateway.node)),
        state: status,
        in_sync,
        authority: volume.authoritative_replica == id,
        lacks_since,
        lacks_bytes,
        why: why.map(|why| state.resolve_ids(&why)),
    }
}

/// The time at which a replica left the in-sync set, if it was ever in it.
pub(super) fn left_sync_at(state: &ClusterState, volume: &Volume, id: ReplicaId) -> Option<u64> {
    let replica = volume.replicas.get(&id)?;
    if replica.degraded_since.is_some() {
        // `is_filling` marks a replica that was added empty, and has never been in the set.
        let was_in_sync = replica.is_created && !replica.is_filling;
        return if was_in_sync { replica.degraded_since } else { None };
    }

    // Below level 7 only the events have that time.
    let node = state.node_of_replica(volume, id);
    let is_eviction = |event: &&ClusterEvent| {
        event.volume == Some(volume.id) && event.node == node && frozen_reason_texts::is_replica_dropped(&event.text)
    };
    // Only as many events are searched as a cluster at level 6 keeps.
    let mut recent_events = state.events.iter().rev().take(pollux_state::limits::ClusterLimits::at_level(6).events);
    recent_events.find(is_eviction).map(|event| event.at)
}

/// Determines the state of a replica. The report of its own node comes first, then that of the node that uses the
/// volume, then the leader's view of its node.
fn replica_state(
    replica: &Replica,
    in_sync: bool,
    reported: Option<&LiveReplicaStatus>,
    down: Option<String>,
) -> (ReplicaState, Option<String>) {
    if let Some(why) = &replica.failure {
        return (ReplicaState::Failed, Some(why.clone()));
    }
    if !replica.is_created {
        return (ReplicaState::Making, down);
    }
    if let Some(reported) = reported {
        let why = reported.why.clone();
        // A replica in a full pool refuses sessions until there is space.
        let full = why.as_deref().is_some_and(frozen_reason_texts::is_pool_full);
        // `reached`: the writer is connected to the replica. `sound`: the writer finds it healthy. The log's in-sync
        // set may not show a fault yet, so both must agree.
        return match (reported.reached, in_sync && reported.sound) {
            (true, true) => (ReplicaState::Insync, None),
            (true, false) => (ReplicaState::Behind, why),
            (false, false) if full && down.is_none() => (ReplicaState::Behind, why),
            (false, _) => (ReplicaState::Unreachable, why.or(down)),
        };
    }
    match (down, in_sync) {
        (Some(down), _) => (ReplicaState::Unreachable, Some(down)),
        (None, true) => (ReplicaState::Insync, None),
        (None, false) => (ReplicaState::Behind, None),
    }
}

/// A volume is `Making` until all replicas exist, `Failed` if none is in sync, and `Degraded` if only some are. The
/// unfinished target of a storage migration does not count.
fn health(volume: &Volume, replicas: &[ReplicaView]) -> VolumeHealth {
    let sound = |replica: &ReplicaView| replica.state == ReplicaState::Insync;
    if volume.pending_replicas().next().is_some() {
        VolumeHealth::Making
    } else if !replicas.iter().any(sound) {
        VolumeHealth::Failed
    } else if replicas.iter().filter(|replica| !is_coming_or_going(volume, replica)).all(sound) {
        VolumeHealth::Ready
    } else {
        VolumeHealth::Degraded
    }
}

/// True for a storage migration's target that is not in sync yet, and for its old replica while that is being removed.
/// Neither degrades the volume.
fn is_coming_or_going(volume: &Volume, replica: &ReplicaView) -> bool {
    let Some(moving) = volume.migration.filter(|_| !replica.in_sync) else { return false };
    moving.to.0 == replica.id || (moving.from.0 == replica.id && moving.verified.is_some())
}

fn volume_restore(state: &ClusterState, volume: &Volume) -> Option<VolumeRestoreView> {
    let restore = volume.restore.as_deref()?;
    Some(VolumeRestoreView {
        repository: state.backups.repository_name(restore.repository).into(),
        backup: format!("{:016x}", restore.backup),
        missing_bytes: restore.missing.bytes().min(volume.size),
        failure: restore.failure.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn created_replica() -> Replica {
        Replica { is_created: true, ..Replica::pending(pollux_state::id::PoolId(1)) }
    }

    fn live_replica(sound: bool, reached: bool) -> LiveReplicaStatus {
        LiveReplicaStatus { id: 1, sound, reached, lacks: 4096, copied: 0, why: Some("it was slow".into()) }
    }

    #[test]
    fn replica_state_prefers_node_then_writer_then_leader() {
        let down = || Some("n2 is down".to_owned());
        let failed = Replica { failure: Some("its log is torn".into()), ..created_replica() };
        let (status, why) = replica_state(&failed, true, Some(&live_replica(true, true)), None);
        assert_eq!((status, why.as_deref()), (ReplicaState::Failed, Some("its log is torn")));
        let unmade = Replica { is_created: false, ..created_replica() };
        assert_eq!(replica_state(&unmade, true, None, None).0, ReplicaState::Making);

        let state = |in_sync, live: Option<_>, down| replica_state(&created_replica(), in_sync, live.as_ref(), down);
        assert_eq!(state(true, Some(live_replica(true, true)), down()).0, ReplicaState::Insync, "its user reaches it");
        assert_eq!(state(true, Some(live_replica(false, true)), None).0, ReplicaState::Behind, "it has just failed");
        assert_eq!(state(false, Some(live_replica(false, true)), None).1.as_deref(), Some("it was slow"));
        assert_eq!(state(true, Some(live_replica(true, false)), None).0, ReplicaState::Unreachable);
        let full =
            LiveReplicaStatus { why: Some("the pool is full; the replica waits".into()), ..live_replica(false, false) };
        assert_eq!(state(false, Some(full), None).0, ReplicaState::Behind, "its node answers");

        assert_eq!(state(true, None, down()).0, ReplicaState::Unreachable, "nobody uses it");
        assert_eq!(state(true, None, None).0, ReplicaState::Insync);
        assert_eq!(state(false, None, None).0, ReplicaState::Behind);
    }
}
