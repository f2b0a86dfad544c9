//! Taking a snapshot (docs/adr/0028).
//!
//! ```text
//!   pause --> nodes pin their replicas --> resume --> Snapshot --> nodes clone --> KeepSnapshot
//! ```
//! Volumes that no VM runs with are held instead. While some nodes run an older version, there are no pins, and the pause lasts
//! until the clones are made.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pollux_agent::Still;
use pollux_api::{ApiError, CLONE_MS_MAX, ErrorCode};
use pollux_disk::{Operation, perform};
use pollux_http::caller::carry;
use pollux_pools::{Held, Volumes};
use pollux_state::{
    ClusterState, Outcome, VolumeCommand,
    frozen::is_pool_full,
    id::{Generation, ReplicaId, VolumeId},
    level::BACKGROUND_CLONES_SINCE,
    volume::{Purpose, Volume},
};
use tokio::time::Instant;

use crate::{
    api::{hold_failed, propose},
    daemon::Daemon,
    forward,
    question::{Taken, Taking, ask},
    storage::forget,
};

/// A guest stands still for no longer than this, in milliseconds, whatever nodes and the log do.
const STILL_MS_MAX: u64 = 3_000;
/// Time for nodes to make their copies without pins, in milliseconds: less than the guest's patience, so that the log can still be told.
const COPIES_MS_MAX: u64 = 2_000;
/// Time for replicas of a volume that was not in use to agree on their content, in milliseconds.
const AGREE_MS_MAX: u64 = 3_000;
/// Time between two looks at that, in milliseconds.
const LOOK_MS: u64 = 20;

/// The replicas that are cloned of each volume, and its generation. Another writer makes the snapshot void.
type Sources = BTreeMap<VolumeId, (Generation, BTreeSet<ReplicaId>)>;

/// Takes a snapshot of volumes that this node writes to, or of volumes that nobody uses. It goes on when whoever asked is gone: volumes that are held
/// have to be released.
pub(crate) async fn take(daemon: &Daemon, taking: Taking) -> Result<Taken, ApiError> {
    let (volumes, here) = (daemon.volumes().ok_or_else(starting)?, daemon.itself.upgrade().ok_or_else(starting)?);
    let taken = volumes.finish(carry(Box::pin(async move { take_here(&here, taking).await }))).await;
    taken.unwrap_or_else(|| Err(ApiError::new(ErrorCode::DaemonNotReady, "the daemon is stopping")))
}

pub(super) fn starting() -> ApiError {
    ApiError::new(ErrorCode::DaemonNotReady, "that node's daemon is still starting").todo("try again in a moment")
}

async fn take_here(daemon: &Daemon, taking: Taking) -> Result<Taken, ApiError> {
    let (vms, volumes) = (daemon.vms().ok_or_else(starting)?, daemon.volumes().ok_or_else(starting)?);
    let (mut still, mut held) = (None, Vec::new());
    match taking.vm {
        Some(vm) => {
            let paused = vms.hold_still(vm, Duration::from_millis(STILL_MS_MAX)).await;
            still =
                Some(paused.map_err(|why| {
                    ApiError::new(ErrorCode::InvalidVmState, format!("the VM cannot be paused: {why}"))
                })?);
        }
        None => held = hold(volumes, &taking.volumes).await?,
    }
    let (mut made, mut taken) = (Vec::new(), Taken::default());
    let rights: Vec<Generation> = held.iter().map(Held::generation).collect();
    let steps = async {
        let (state, moment) = (daemon.applied(), daemon.wall.now());
        let mut sources = sources(&state, volumes, &taking, &rights)?;
        let cloned = if state.level >= BACKGROUND_CLONES_SINCE {
            pin(daemon, &state, &mut sources, moment).await?;
            resume(still.take(), &mut taken).await?;
            begin(daemon, &taking, sources, moment, &mut made).await?;
            until_cloned(daemon, &made).await
        } else {
            begin(daemon, &taking, sources, moment, &mut made).await?;
            let cloned = tokio::time::timeout(Duration::from_millis(COPIES_MS_MAX), until_cloned(daemon, &made)).await;
            // Only clones that were seen during the pause were made in time.
            let cloned = cloned.unwrap_or_else(|_| daemon.applied());
            resume(still.take(), &mut taken).await?;
            cloned
        };
        keep(daemon, &cloned, &made).await
    };
    let kept = Box::pin(steps).await;
    drop(still);
    release(held).await;
    if kept.is_err() {
        forget(daemon, &made).await;
    }
    Ok(Taken { index: kept?, ..taken })
}

/// Lets the guest run again. Fails if it has done so already, because its pause took too long.
async fn resume(still: Option<Still>, taken: &mut Taken) -> Result<(), ApiError> {
    let Some(still) = still else { return Ok(()) };
    if !still.lasts() {
        return Err(ApiError::new(ErrorCode::Timeout, "the nodes did not respond while the guest was paused")
            .todo("nothing was kept; try again"));
    }
    taken.frozen = still.is_frozen();
    taken.pause_ms = u64::try_from(still.end().await.as_millis()).unwrap_or(u64::MAX);
    Ok(())
}

async fn hold(volumes: &Volumes, ids: &[VolumeId]) -> Result<Vec<Held>, ApiError> {
    let mut held = Vec::new();
    for id in ids {
        match volumes.hold(*id, Purpose::Snapshot).await {
            Ok(volume) => held.push(volume),
            Err(why) => {
                release(held).await;
                return Err(hold_failed(why));
            }
        }
    }
    let until = Instant::now() + Duration::from_millis(AGREE_MS_MAX);
    for (id, volume) in ids.iter().zip(&mut held) {
        // What they did not agree on when they were used last is copied as long as somebody uses the volume.
        while Instant::now() < until {
            let flushed = perform(volume.disk(), Operation::Flush).await;
            let status = volumes.status(*id).unwrap_or_default();
            if flushed.is_ok() && status.replicas.iter().all(|replica| !replica.sound || replica.lacks == 0) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(LOOK_MS)).await;
        }
    }
    Ok(held)
}

async fn release(held: Vec<Held>) {
    for volume in held {
        if let Err(error) = volume.release(true).await {
            tracing::warn!(%error, "a volume of which a snapshot was taken could not be released");
        }
    }
}

/// The replicas that have everything now, in pools that can clone them. `held`: the generations of held volumes.
fn sources(state: &ClusterState, volumes: &Volumes, taking: &Taking, held: &[Generation]) -> Result<Sources, ApiError> {
    let mut all = Sources::new();
    for (number, id) in taking.volumes.iter().enumerate() {
        let volume =
            state.volumes.get(id).ok_or_else(|| ApiError::new(ErrorCode::VolumeNotFound, "the volume is gone"))?;
        let status = volumes.status(*id).unwrap_or_default();
        let whole = status.replicas.iter().filter(|replica| replica.sound && replica.lacks == 0);
        let able = |id: &ReplicaId| volume.replicas.get(id).is_some_and(|it| taking.pools.contains(&it.pool));
        let sources: BTreeSet<ReplicaId> = whole.map(|replica| replica.id).filter(able).collect();
        if sources.is_empty() {
            let why = format!("no replica of volume {} in a pool that can share data is up to date", volume.name);
            return Err(ApiError::new(ErrorCode::InvalidVolumeState, why)
                .volume(&volume.name)
                .todo("try again when `pollux volume show` says that it is in sync"));
        }
        all.insert(*id, (held.get(number).copied().unwrap_or(volume.generation), sources));
    }
    Ok(all)
}

/// Has the nodes pin all sources. Those that fail are left out, as long as each volume keeps one.
async fn pin(daemon: &Daemon, state: &ClusterState, sources: &mut Sources, moment: u64) -> Result<(), ApiError> {
    let each = sources.iter().flat_map(|(id, (_, replicas))| replicas.iter().map(|replica| (*id, *replica)));
    let each: Vec<(VolumeId, ReplicaId)> = each.collect();
    let failures = each.into_iter().map(|(id, replica)| async move {
        let volume = state.volumes.get(&id)?;
        let answer = forward::ask(daemon, state.node_of_replica(volume, replica)?, ask::Pin(id, replica, moment)).await;
        let why = match answer {
            Some(pinned) => pinned.err()?.0,
            None => "its node does not respond".to_owned(),
        };
        Some((volume, replica, why))
    });
    for (volume, replica, why) in futures::future::join_all(failures).await.into_iter().flatten() {
        let (_, left) = sources.entry(volume.id).or_default();
        left.remove(&replica);
        if left.is_empty() {
            return Err(not_made(
                &format!("a snapshot of {}", volume.name),
                &state.place_of_replica(volume, replica),
                &why,
            ));
        }
    }
    Ok(())
}

/// Enters the snapshots into the log, and into `made`.
async fn begin(
    daemon: &Daemon,
    taking: &Taking,
    sources: Sources,
    moment: u64,
    made: &mut Vec<VolumeId>,
) -> Result<(), ApiError> {
    for (volume, (expect, sources)) in sources {
        let command = VolumeCommand::Snapshot { volume, expect, label: taking.label.clone(), sources, moment };
        let (outcome, _) = propose(daemon, daemon.minter().mint(), command.into()).await?;
        let Outcome::VolumeCreated(snapshot) = outcome else {
            return Err(ApiError::internal(format!("unexpected answer to a new snapshot: {outcome:?}")));
        };
        made.push(snapshot);
    }
    Ok(())
}

/// Waits until each replica of these volumes is cloned, has failed, or is on a node that is down. Returns the state then.
pub(super) async fn until_cloned(daemon: &Daemon, volumes: &[VolumeId]) -> Arc<ClusterState> {
    let is_settled = |state: &ClusterState| {
        let is_down = |pool| state.pools.get(&pool).is_none_or(|pool| state.availability.down.contains(&pool.node));
        let mut unmade = volumes.iter().filter_map(|id| state.volumes.get(id)).flat_map(Volume::unmade);
        unmade.all(|(_, replica)| replica.failed.is_some() || is_down(replica.pool))
    };
    let mut applied = daemon.consensus.watch();
    // The caller judges by the state.
    let _ = tokio::time::timeout(Duration::from_millis(CLONE_MS_MAX), applied.wait_for(|view| is_settled(&view.state)))
        .await;
    daemon.applied()
}

/// Confirms the clones that `state` has, and drops the others. Returns the position in the log.
async fn keep(daemon: &Daemon, state: &ClusterState, made: &[VolumeId]) -> Result<u64, ApiError> {
    let mut index = 0;
    for id in made {
        let volume = state
            .volumes
            .get(id)
            .ok_or_else(|| ApiError::new(ErrorCode::SnapshotNotFound, "the snapshot was deleted meanwhile"))?;
        let made = volume.replicas.iter().filter(|(_, replica)| replica.is_sound());
        let made: BTreeSet<ReplicaId> = made.map(|(id, _)| *id).collect();
        if made.is_empty()
            && let Some(error) = not_copied(state, volume)
        {
            return Err(error);
        }
        let command = VolumeCommand::KeepSnapshot { volume: *id, made };
        (_, index) = propose(daemon, daemon.minter().mint(), command.into()).await?;
    }
    Ok(index)
}

/// The reason why a node could not copy a volume, if one has said so.
fn not_copied(state: &ClusterState, snapshot: &Volume) -> Option<ApiError> {
    let (place, why) = snapshot.replicas.values().find_map(|copy| Some((copy.pool, copy.failed.as_ref()?)))?;
    Some(not_made(&snapshot.name, &state.place_of(place), why))
}

fn not_made(name: &str, place: &str, why: &str) -> ApiError {
    let code = if is_pool_full(why) { ErrorCode::InsufficientSpace } else { ErrorCode::StorageFailed };
    let todo = if code == ErrorCode::InsufficientSpace {
        "nothing was kept; make room in that pool, for example by deleting old snapshots (`pollux snapshot list`), then take the snapshot"
    } else {
        "nothing was kept; repair the cause, then take the snapshot"
    };
    ApiError::new(code, format!("{name} could not be made in {place}: {why}")).pool(place).todo(todo)
}
