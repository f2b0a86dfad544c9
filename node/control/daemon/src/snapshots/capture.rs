//! Taking a snapshot (docs/adr/0028).
//!
//! ```text
//!   pause --> nodes pin their replicas --> resume --> Snapshot --> nodes clone --> FinishSnapshot
//! ```
//! Volumes that no VM runs with are held instead. While some nodes run an older version, there are no pins, and the
//! pause lasts until the clones are made.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pollux_agent::TimedGuestPauseGuard;
use pollux_api::{ApiError, CLONE_MS_MAX, ErrorCode};
use pollux_disk::{DiskOp, perform};
use pollux_http::caller::inherit_caller;
use pollux_pools::{HeldIdleVolume, NodeStorage};
use pollux_state::{
    ApplyOutcome, ClusterState, VolumeCommand,
    feature_level::BACKGROUND_CLONES_SINCE,
    frozen_reason_texts::is_pool_full,
    id::{Generation, ReplicaId, VolumeId},
    volume::{Volume, VolumeHoldPurpose},
    whole_ms,
};
use tokio::time::Instant;

use crate::{
    api_errors::hold_error,
    cluster_handle::ClusterHandle,
    peers::{
        rpc::{SnapshotOutcome, SnapshotVolumesRpcRequest, ask},
        rpc_client::PeerClient,
    },
    services::SnapshotService,
    storage::discard_volumes,
};

/// Hard limit on the guest's pause, in milliseconds.
const PAUSE_MS_MAX: u64 = 3_000;
/// Timeout for cloning without pins, in milliseconds: below the pause limit, to leave time for the commit.
const COPIES_MS_MAX: u64 = 2_000;
/// Time for replicas of a volume that was not in use to agree on their content, in milliseconds.
const AGREE_MS_MAX: u64 = 3_000;
/// Poll interval for that, in milliseconds.
const POLL_MS: u64 = 20;

/// The replicas that are cloned of each volume, and its generation. Another writer makes the snapshot void.
type SnapshotSources = BTreeMap<VolumeId, (Generation, BTreeSet<ReplicaId>)>;

/// Snapshots volumes that this node writes to, or unused ones. Continues if the caller goes away, because held volumes
/// must be released.
pub(crate) async fn take(
    service: &SnapshotService,
    request: SnapshotVolumesRpcRequest,
) -> Result<SnapshotOutcome, ApiError> {
    let volumes = service.local.require_volumes()?;
    let here = service.clone();
    let taken = volumes.run_detached(inherit_caller(Box::pin(take_local(here, request)))).await;
    taken.unwrap_or_else(|| Err(ApiError::new(ErrorCode::DaemonNotReady, "the daemon is stopping")))
}

/// Snapshots all requested volumes at one moment. Each snapshot is a new volume, which the replicas' nodes clone
/// locally. After a failure, none is kept.
async fn take_local(service: SnapshotService, request: SnapshotVolumesRpcRequest) -> Result<SnapshotOutcome, ApiError> {
    let service = &service;
    let vms = service.local.require_vms()?;
    let volumes = service.local.require_volumes()?;

    // No volume may change while its content is fixed: pause the guest, or else hold the volumes.
    let mut pause = None;
    let mut held = Vec::new();
    match request.vm {
        Some(vm) => {
            let paused = vms.quiesce(vm, Duration::from_millis(PAUSE_MS_MAX)).await;
            pause = Some(paused.map_err(|reason| {
                ApiError::new(ErrorCode::InvalidVmState, format!("the VM cannot be paused: {reason}"))
            })?);
        }
        None => held = Box::pin(hold(volumes, &request.volumes)).await?,
    }

    let mut created = Vec::new();
    let mut taken = SnapshotOutcome::default();
    let generations: Vec<Generation> = held.iter().map(HeldIdleVolume::generation).collect();
    let steps = async {
        let state = service.cluster.applied();
        let moment = service.cluster.wall.now();
        let mut sources = sources(&state, volumes, &request, &generations)?;
        let cloned = if state.level >= BACKGROUND_CLONES_SINCE {
            // Pins preserve the content, so the guest can resume before anything is cloned. `resume` fails if the pause
            // has run out, because the guest may then have written before all pins were set.
            pin(&service.peers, &state, &mut sources, moment).await?;
            resume(pause.take(), &mut taken).await?;
            propose_snapshots(&service.cluster, &request, sources, moment, &mut created).await?;
            wait_cloned(&service.cluster, &created).await
        } else {
            // Older nodes cannot pin a replica's content, so the guest stays paused until the clones are made.
            propose_snapshots(&service.cluster, &request, sources, moment, &mut created).await?;
            let cloned =
                tokio::time::timeout(Duration::from_millis(COPIES_MS_MAX), wait_cloned(&service.cluster, &created))
                    .await;
            // Only clones that were seen during the pause were made in time.
            let cloned = cloned.unwrap_or_else(|_| service.cluster.applied());
            resume(pause.take(), &mut taken).await?;
            cloned
        };
        confirm_clones(&service.cluster, &cloned, &created).await
    };

    // Whatever the result, the guest resumes and the volumes are released.
    let kept = Box::pin(steps).await;
    drop(pause);
    release(held).await;
    if kept.is_err() {
        discard_volumes(&service.cluster, &created).await;
    }
    Ok(SnapshotOutcome { index: kept?, ..taken })
}

/// Lets the guest run again. Fails if it has done so already, because its pause took too long.
async fn resume(pause: Option<TimedGuestPauseGuard>, taken: &mut SnapshotOutcome) -> Result<(), ApiError> {
    let Some(pause) = pause else { return Ok(()) };
    if !pause.is_paused() {
        return Err(ApiError::new(ErrorCode::Timeout, "the nodes did not respond while the guest was paused")
            .hint("nothing was kept; try again"));
    }
    // Frozen: the guest agent had flushed and frozen the file systems before the pause.
    taken.frozen = pause.is_frozen();
    taken.pause_ms = whole_ms(pause.release().await);
    Ok(())
}

/// Holds all of these volumes or none, and gives their replicas a moment to agree on their content.
pub(crate) async fn hold(volumes: &NodeStorage, ids: &[VolumeId]) -> Result<Vec<HeldIdleVolume>, ApiError> {
    let mut held = Vec::new();
    for id in ids {
        match volumes.hold(*id, VolumeHoldPurpose::Snapshot).await {
            Ok(volume) => held.push(volume),
            Err(reason) => {
                release(held).await;
                return Err(hold_error(reason));
            }
        }
    }

    let until = Instant::now() + Duration::from_millis(AGREE_MS_MAX);
    for (id, volume) in ids.iter().zip(&mut held) {
        // Differences left from the last use are resynced only while the volume is in use.
        while Instant::now() < until {
            // The flush drives the volume, and with it the resync. After the timeout, the caller has to check which
            // replicas are up to date.
            let flushed = perform(volume.disk(), DiskOp::Flush).await;
            let status = volumes.status(*id).unwrap_or_default();
            // No snapshot is made from an unhealthy replica, so it is not waited for.
            let replicas_agree = status.replicas.iter().all(|replica| !replica.healthy || replica.missing_bytes == 0);
            if flushed.is_ok() && replicas_agree {
                break;
            }
            tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
        }
    }
    Ok(held)
}

pub(crate) async fn release(held: Vec<HeldIdleVolume>) {
    for volume in held {
        if let Err(error) = volume.release(true).await {
            tracing::warn!(%error, "a volume of which a snapshot was taken could not be released");
        }
    }
}

/// The up-to-date replicas in pools that can clone them. `held`: the generations of held volumes.
fn sources(
    state: &ClusterState,
    volumes: &NodeStorage,
    request: &SnapshotVolumesRpcRequest,
    held: &[Generation],
) -> Result<SnapshotSources, ApiError> {
    let mut all = SnapshotSources::new();
    for (number, id) in request.volumes.iter().enumerate() {
        let volume =
            state.volumes.get(id).ok_or_else(|| ApiError::new(ErrorCode::VolumeNotFound, "the volume is gone"))?;
        let status = volumes.status(*id).unwrap_or_default();
        let in_sync = status.replicas.iter().filter(|replica| replica.healthy && replica.missing_bytes == 0);
        // `request.pools` are the pools whose file system can clone a file without copying its data (a reflink).
        let can_reflink =
            |id: &ReplicaId| volume.replicas.get(id).is_some_and(|replica| request.pools.contains(&replica.pool));
        let sources: BTreeSet<ReplicaId> = in_sync.map(|replica| replica.id).filter(can_reflink).collect();
        if sources.is_empty() {
            let reason = format!("no replica of volume {} in a pool that can share data is up to date", volume.name);
            let hint = "try again when `pollux volume show` says that it is in sync";
            return Err(ApiError::new(ErrorCode::InvalidVolumeState, reason).volume(&volume.name).hint(hint));
        }

        // The log refuses the snapshot if another writer has raised this generation. A hold knows its own; `held` is
        // empty while a VM runs.
        let generation = held.get(number).copied().unwrap_or(volume.generation);
        all.insert(*id, (generation, sources));
    }
    Ok(all)
}

/// Has the nodes pin all sources. Those that fail are left out, as long as each volume keeps one.
/// A pin preserves a replica's present content until it is cloned, so the guest can write again at once.
async fn pin(
    peers: &PeerClient,
    state: &ClusterState,
    sources: &mut SnapshotSources,
    moment: u64,
) -> Result<(), ApiError> {
    let all = sources.iter().flat_map(|(id, (_, replicas))| replicas.iter().map(|replica| (*id, *replica)));
    let all: Vec<(VolumeId, ReplicaId)> = all.collect();
    // Each request yields `None`, or the replica that failed and the reason.
    let requests = all.into_iter().map(|(id, replica)| async move {
        let volume = state.volumes.get(&id)?;
        let node = state.node_of_replica(volume, replica)?;
        let reason = match peers.query(node, ask::Pin(id, replica, moment)).await {
            Some(Ok(_)) => return None,
            Some(Err(error)) => error.0,
            None => "its node does not respond".to_owned(),
        };
        Some((volume, replica, reason))
    });
    let failures = futures::future::join_all(requests).await;

    for (volume, replica, reason) in failures.into_iter().flatten() {
        let (_, left) = sources.entry(volume.id).or_default();
        left.remove(&replica);
        if left.is_empty() {
            let place = state.replica_location(volume, replica);
            return Err(creation_error(&format!("a snapshot of {}", volume.name), &place, &reason));
        }
    }
    Ok(())
}

/// Commits the snapshots and adds them to `created`.
async fn propose_snapshots(
    cluster: &ClusterHandle,
    request: &SnapshotVolumesRpcRequest,
    sources: SnapshotSources,
    moment: u64,
    created: &mut Vec<VolumeId>,
) -> Result<(), ApiError> {
    for (volume, (expect, sources)) in sources {
        // The log refuses it unless the volume still has the generation `expect`: another writer may have changed the
        // data.
        let command = VolumeCommand::Snapshot { volume, expect, label: request.label.clone(), sources, moment };
        let (outcome, _) = cluster.propose_for_index(command.into()).await?;
        let ApplyOutcome::VolumeCreated(snapshot) = outcome else {
            return Err(ApiError::internal(format!("unexpected outcome of creating a snapshot: {outcome:?}")));
        };
        created.push(snapshot);
    }
    Ok(())
}

/// [`wait_settled`], but only for the time that a clone with reflinks may take. Returns the state then.
pub(crate) async fn wait_cloned(cluster: &ClusterHandle, volumes: &[VolumeId]) -> Arc<ClusterState> {
    // The caller checks the state.
    let _ = tokio::time::timeout(Duration::from_millis(CLONE_MS_MAX), wait_settled(cluster, volumes)).await;
    cluster.applied()
}

/// Waits until each replica of these volumes is cloned, has failed, or is on a node that is down.
pub(crate) async fn wait_settled(cluster: &ClusterHandle, volumes: &[VolumeId]) {
    let is_settled = |state: &ClusterState| {
        let is_down = |pool| state.pools.get(&pool).is_none_or(|pool| !pool.is_up(&state.recorded_availability.down));
        let mut pending = volumes.iter().filter_map(|id| state.volumes.get(id)).flat_map(Volume::pending_replicas);
        pending.all(|(_, replica)| replica.failure.is_some() || is_down(replica.pool))
    };
    // It fails only if the daemon is stopping.
    let _ = cluster.consensus.watch().wait_for(|view| is_settled(&view.state)).await;
}

/// Confirms the clones that `state` has, and drops the others. Returns the position in the log.
/// The clones are the replicas of the new `snapshots`. A snapshot is usable only after this confirmation.
async fn confirm_clones(
    cluster: &ClusterHandle,
    state: &ClusterState,
    snapshots: &[VolumeId],
) -> Result<u64, ApiError> {
    let mut index = 0;
    for id in snapshots {
        let deleted = || ApiError::new(ErrorCode::SnapshotNotFound, "the snapshot was deleted meanwhile");
        let volume = state.volumes.get(id).ok_or_else(deleted)?;
        let healthy = volume.replicas.iter().filter(|(_, replica)| replica.is_healthy());
        let created_replicas: BTreeSet<ReplicaId> = healthy.map(|(id, _)| *id).collect();
        // No replica was cloned. A node's own reason says more than the log's refusal would.
        if created_replicas.is_empty()
            && let Some(error) = clone_failure(state, volume)
        {
            return Err(error);
        }

        let command = VolumeCommand::FinishSnapshot { volume: *id, created_replicas };
        (_, index) = cluster.propose_for_index(command.into()).await?;
    }
    Ok(index)
}

/// The reason why a node could not copy a volume, if one has said so.
fn clone_failure(state: &ClusterState, snapshot: &Volume) -> Option<ApiError> {
    let (place, reason) = snapshot.replicas.values().find_map(|copy| Some((copy.pool, copy.failure.as_ref()?)))?;
    Some(creation_error(&snapshot.name, &state.pool_location(place), reason))
}

fn creation_error(name: &str, place: &str, reason: &str) -> ApiError {
    let code = if is_pool_full(reason) { ErrorCode::InsufficientSpace } else { ErrorCode::StorageFailed };
    let hint = if code == ErrorCode::InsufficientSpace {
        "nothing was kept; free space in that pool, for example by deleting old snapshots (`pollux snapshot list`), \
         then take the snapshot"
    } else {
        "nothing was kept; fix the cause, then take the snapshot"
    };
    ApiError::new(code, format!("{name} could not be created in {place}: {reason}")).pool(place).hint(hint)
}
