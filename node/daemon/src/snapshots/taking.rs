//! Taking a snapshot (docs/adr/0028).
//!
//! Nobody writes to the volumes meanwhile: a guest that runs stands still, and volumes that no VM runs with are held. Each node copies its replicas
//! when it sees the entry, which takes no time where files can share their data. What was made by then is kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pollux_agent::Still;
use pollux_api::ApiError;
use pollux_disk::{Operation, perform};
use pollux_http::caller::carry;
use pollux_pools::{Held, Volumes};
use pollux_state::{
    ClusterState, Outcome, VolumeCommand,
    id::{Generation, ReplicaId, VolumeId},
    volume::{Purpose, Volume},
};
use tokio::time::Instant;

use crate::{
    api::propose,
    daemon::Daemon,
    names::is_full,
    question::{Taken, Taking},
    storage::forget,
};

/// A guest stands still for no longer than this, in milliseconds, whatever nodes and the log do.
const STILL_MS_MAX: u64 = 3_000;
/// Time for nodes to make their copies, in milliseconds: less than the guest's patience, so that the log can still be told.
const COPIES_MS_MAX: u64 = 2_000;
/// Time for replicas of a volume that was not in use to agree on their content, in milliseconds.
const AGREE_MS_MAX: u64 = 3_000;
/// Time between two looks at that, in milliseconds.
const LOOK_MS: u64 = 20;

/// Keeps writers away while a snapshot is taken.
enum Quiet {
    Guest(Still),
    Volumes(Vec<Held>),
}

/// Takes a snapshot of volumes that this node writes to, or of volumes that nobody uses. It goes on when whoever asked is gone: volumes that are held
/// have to be released.
pub(crate) async fn take(daemon: &Daemon, taking: Taking) -> Result<Taken, ApiError> {
    let (volumes, here) = (daemon.volumes().ok_or_else(starting)?, daemon.itself.upgrade().ok_or_else(starting)?);
    let taken = volumes.finish(carry(Box::pin(async move { take_here(&here, taking).await }))).await;
    taken.unwrap_or_else(|| Err(ApiError::unavailable("the daemon is stopping")))
}

pub(super) fn starting() -> ApiError {
    ApiError::unavailable("that node's daemon is still starting").todo("try again in a moment")
}

async fn take_here(daemon: &Daemon, taking: Taking) -> Result<Taken, ApiError> {
    let (vms, volumes) = (daemon.vms().ok_or_else(starting)?, daemon.volumes().ok_or_else(starting)?);
    let quiet = match taking.vm {
        Some(vm) => {
            let still = vms.hold_still(vm, Duration::from_millis(STILL_MS_MAX)).await;
            Quiet::Guest(still.map_err(|why| ApiError::conflict(format!("the VM cannot be paused: {why}")))?)
        }
        None => Quiet::Volumes(hold(volumes, &taking.volumes).await?),
    };
    let mut made = Vec::new();
    // The right to write, as it is now that nobody does: whatever changes it makes the snapshot void.
    let (still, rights) = match &quiet {
        Quiet::Guest(still) => {
            let state = daemon.applied();
            let of = |id: &VolumeId| Some((*id, state.volumes.get(id)?.generation));
            (Some(still), taking.volumes.iter().filter_map(of).collect())
        }
        Quiet::Volumes(held) => (None, taking.volumes.iter().copied().zip(held.iter().map(Held::generation)).collect()),
    };
    let copied = copy(daemon, volumes, &taking, still, &rights, &mut made).await;
    let mut taken = Taken { index: *copied.as_ref().unwrap_or(&0), ..Taken::default() };
    match quiet {
        Quiet::Guest(still) => {
            taken.frozen = still.is_frozen();
            taken.pause_ms = u64::try_from(still.end().await.as_millis()).unwrap_or(u64::MAX);
        }
        Quiet::Volumes(held) => release(held).await,
    }
    if let Err(error) = copied {
        forget(daemon, &made).await;
        return Err(error);
    }
    Ok(taken)
}

async fn hold(volumes: &Volumes, ids: &[VolumeId]) -> Result<Vec<Held>, ApiError> {
    let mut held = Vec::new();
    for id in ids {
        match volumes.hold(*id, Purpose::Snapshot).await {
            Ok(volume) => held.push(volume),
            Err(why) => {
                release(held).await;
                return Err(ApiError::conflict(why));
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
            tracing::warn!(error, "a volume of which a snapshot was taken could not be released");
        }
    }
}

/// Has all copies made while nobody writes, and confirms them. `made`: the snapshots so far. Returns the position in the log.
async fn copy(
    daemon: &Daemon,
    volumes: &Volumes,
    taking: &Taking,
    still: Option<&Still>,
    rights: &BTreeMap<VolumeId, Generation>,
    made: &mut Vec<VolumeId>,
) -> Result<u64, ApiError> {
    let moment = daemon.wall.now();
    for (id, expect) in rights {
        let state = daemon.applied();
        let volume = state.volumes.get(id).ok_or_else(|| ApiError::not_found("the volume is gone"))?;
        let status = volumes.status(*id).unwrap_or_default();
        let whole = status.replicas.iter().filter(|replica| replica.sound && replica.lacks == 0);
        let able = |id: &ReplicaId| volume.replicas.get(id).is_some_and(|it| taking.pools.contains(&it.pool));
        let sources: BTreeSet<ReplicaId> = whole.map(|replica| replica.id).filter(able).collect();
        if sources.is_empty() {
            let why = format!("no replica of volume {} in a pool that can share data is up to date", volume.name);
            return Err(ApiError::conflict(why).todo("try again when `pollux volume show` says that it is in sync"));
        }
        let (volume, expect, label) = (*id, *expect, taking.label.clone());
        let command = VolumeCommand::Snapshot { volume, expect, label, sources, moment };
        let (outcome, _) = propose(daemon, daemon.minter().mint(), command.into()).await?;
        let Outcome::VolumeCreated(snapshot) = outcome else {
            return Err(ApiError::internal(format!("unexpected answer to a new snapshot: {outcome:?}")));
        };
        made.push(snapshot);
    }
    let mut applied = daemon.consensus.watch();
    // One that could not be made is not waited for: the guest stands still.
    let settled = |volume: &Volume| volume.replicas.values().all(|copy| copy.made || copy.failed.is_some());
    let done = |state: &ClusterState| made.iter().all(|id| state.volumes.get(id).is_some_and(settled));
    // What is not made by then is left out.
    let _ =
        tokio::time::timeout(Duration::from_millis(COPIES_MS_MAX), applied.wait_for(|view| done(&view.state))).await;
    let state = applied.borrow().state.clone();
    // Only what was seen before this look was made in time.
    if still.is_some_and(|still| !still.lasts()) {
        return Err(ApiError::unavailable("the nodes did not copy the volumes while the guest stood still")
            .todo("nothing was kept; try again"));
    }
    let mut index = 0;
    for id in made.iter() {
        let volume = state.volumes.get(id).ok_or_else(|| ApiError::not_found("the snapshot was deleted meanwhile"))?;
        let made = volume.replicas.iter().filter(|(_, replica)| replica.is_sound());
        let made: BTreeSet<ReplicaId> = made.map(|(id, _)| *id).collect();
        if made.is_empty()
            && let Some(error) = not_copied(&state, volume)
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
    let (name, place) = (&snapshot.name, state.place_of(place));
    let todo = if is_full(why) {
        "nothing was kept; make room in that pool, for example by deleting old snapshots (`pollux snapshot list`), then take the snapshot"
    } else {
        "nothing was kept; repair the cause, then take the snapshot"
    };
    Some(ApiError::conflict(format!("{name} could not be made in {place}: {why}")).todo(todo))
}
