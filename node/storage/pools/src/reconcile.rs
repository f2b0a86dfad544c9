//! Reconciles the replicas in this node's pools with the committed cluster state.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use pollux_disk::{PoolDirectoryError, ReplicaCreateError, ReplicaDeleteError, ReplicaGrowError};
use pollux_state::{
    ApplyOutcome, ClusterState, Command, VolumeCommand,
    changes::Baseline,
    id::{PoolId, ReplicaId, VolumeId},
    recycle_bin::RecycleBin,
    volume::Volume,
};
use pollux_volume::LocalReplicaOpenParams;
use tokio::time::{Instant, sleep_until};

use super::{NodeStorage, PoolOpenError, ReplicaCloneError, parse_replica_name, replica_name};

/// Delay before a failed step is repeated, in milliseconds.
const RETRY_MS: u64 = 10_000;
/// Maximum time to open a pool, in milliseconds. After that, it counts as unusable.
const OPENING_MS_MAX: u64 = 10_000;
/// Replicas that are created or checked at the same time.
const CONCURRENCY: usize = 8;

/// The failures that were reported, so that the log gets each of them once.
type ReportedFailures = Mutex<BTreeSet<(ReplicaId, String)>>;

/// A failed operation on a pool of this node.
#[derive(Debug, thiserror::Error)]
pub(super) enum PoolOperationError {
    #[error("{0} is not in {1}")]
    Missing(String, PathBuf),
    #[error("it has failed: {0}")]
    Failed(String),
    #[error("{0} has not responded for {1} ms")]
    Timeout(String, u64),
    #[error(transparent)]
    Open(#[from] Arc<PoolOpenError>),
    #[error(transparent)]
    Read(#[from] PoolDirectoryError),
    #[error(transparent)]
    Create(#[from] ReplicaCloneError),
    #[error(transparent)]
    Grow(#[from] ReplicaGrowError),
    #[error(transparent)]
    Delete(#[from] ReplicaDeleteError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Permit(#[from] tokio::sync::AcquireError),
}

/// A replica of this node, as the log has it.
#[derive(Debug, Clone)]
struct DesiredReplica {
    volume: VolumeId,
    replica: ReplicaId,
    size: u64,
    /// The replica of which it is yet to be cloned.
    clone_of: Option<ReplicaId>,
    created: bool,
    /// It could not be used at this node's last attempt.
    failed: bool,
    /// Its location, or the reason why there is none. `None`: unknown, because its pool is being opened.
    location: Option<Result<LocalReplicaOpenParams, Arc<PoolOpenError>>>,
}

impl NodeStorage {
    /// Reconciles the replicas that entries change. All are checked at the start, when the pools change, and until a
    /// failed step succeeds.
    pub(super) async fn reconcile(self) {
        let (mut applied, mut opened) = (self.0.consensus.watch(), self.0.pools.watch());
        let (reported, mut baseline, mut pools) = (ReportedFailures::default(), Baseline::default(), BTreeSet::new());
        let (mut check_all, mut retry_at, mut recycle_bin) = (true, None::<Instant>, RecycleBin::default());
        let mut cached_images = pollux_state::image::Images::default().cached;
        // Cloning may take minutes, so each clone has a task of its own.
        let (mut cloning, mut clones) = (BTreeSet::new(), tokio::task::JoinSet::new());
        loop {
            opened.mark_unchanged();
            let state = applied.borrow_and_update().state.clone();
            if state.hosts_changed_since(&baseline) {
                let ours = state.pools.values().filter(|pool| pool.node == self.0.me.node).map(|pool| pool.id);
                check_all |= std::mem::replace(&mut pools, ours.collect()) != pools;
            }
            let (changed, mut has_removed) = local_changes(&state, &baseline, &pools);
            has_removed |= state.recycle_bin.has_lost_replicas_since(&recycle_bin, &pools);
            recycle_bin = state.recycle_bin.clone();
            let mut uncached = state.images.cached.changed_since(&cached_images).filter_map(|(_, [before, _])| before);
            has_removed |= uncached.any(|cached| pools.contains(&cached.pool));
            drop(uncached);
            cached_images = state.images.cached.clone();
            baseline = state.baseline();
            check_all |= retry_at.is_some() && (has_removed || !changed.is_empty());
            let volumes = if check_all { state.volumes_on(self.0.me.node).collect() } else { changed };
            let desired = volumes.into_iter().flat_map(|volume| self.desired_replicas(&state, volume));
            // New replicas first: somebody waits for them.
            let (new, old): (Vec<_>, Vec<_>) = desired.partition(|it| !it.created);
            let (cloned, empty): (Vec<_>, Vec<_>) =
                new.into_iter().partition(|it| it.clone_of.is_some() && it.location.is_some());
            for it in cloned.iter().filter(|it| cloning.insert(it.replica)) {
                clones.spawn(self.clone().reconcile_clone(it.replica));
            }
            let mut converged = self.reconcile_all(empty, &reported).await & self.reconcile_all(old, &reported).await;
            if check_all || has_removed {
                converged &= self.remove_unwanted(&state).await;
            }
            if std::mem::take(&mut check_all) {
                self.close_stale_pools(&state).await;
                cloning.retain(|id| state.volume_of_replica(*id).is_some_and(|it| !it.replicas[id].made));
                retry_at = None;
            }
            if !converged {
                retry_at = Some(Instant::now() + Duration::from_millis(RETRY_MS));
            }
            tokio::select! {
                running = applied.changed() => if running.is_err() { return },
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => check_all = true,
                // The sender is part of `self`, so it exists as long as this loop.
                _ = opened.changed(), if retry_at.is_some() => check_all = true,
                // Its volume may have been deleted meanwhile.
                Some(_) = clones.join_next() => check_all = true,
                () = self.0.recheck.notified() => check_all = true,
            }
        }
    }

    /// True if all of these replicas match the log.
    async fn reconcile_all(&self, replicas: Vec<DesiredReplica>, reported: &ReportedFailures) -> bool {
        let steps: Vec<_> = replicas.iter().map(|it| self.reconcile_replica(it, reported)).collect();
        stream::iter(steps).buffer_unordered(CONCURRENCY).fold(true, async |all, done| all && done).await
    }

    /// Tries to make a clone until it exists, or is not wanted any more.
    async fn reconcile_clone(self, replica: ReplicaId) {
        let reported = ReportedFailures::default();
        let desired = |state: &ClusterState| {
            let of_volume = self.desired_replicas(state, state.volume_of_replica(replica)?);
            of_volume.into_iter().find(|it| it.replica == replica && !it.created)
        };
        while let Some(it) = desired(&self.state()) {
            if self.reconcile_replica(&it, &reported).await {
                return;
            }
            tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
        }
    }

    /// The replicas of a volume on this node.
    fn desired_replicas(&self, state: &ClusterState, volume: &Volume) -> Vec<DesiredReplica> {
        let mut desired = Vec::new();
        for (id, replica) in &volume.replicas {
            let pool = state.pools.get(&replica.pool).filter(|pool| pool.node == self.0.me.node);
            let Some(pool) = pool else { continue };
            let name = replica_name(volume.id, *id);
            let location = match self.0.pools.try_get(pool) {
                Ok(pool) => Some(Ok(LocalReplicaOpenParams { pool, name, engine: self.0.engine, rewind: None })),
                Err(error) if error.is_recently_opening(Duration::from_millis(OPENING_MS_MAX)) => None,
                Err(error) => Some(Err(error)),
            };
            let (size, created, failed) = (volume.stored_bytes(), replica.made, replica.failed.is_some());
            let clone_of = replica.copies.filter(|_| !created);
            let (volume, replica) = (volume.id, *id);
            desired.push(DesiredReplica { volume, replica, size, clone_of, created, failed, location });
        }
        desired
    }

    /// Makes a replica match the log. `false`: that is not possible now, but may be later.
    async fn reconcile_replica(&self, desired: &DesiredReplica, reported: &ReportedFailures) -> bool {
        let DesiredReplica { volume, replica, size, clone_of, created, failed, location } = desired.clone();
        let Some(location) = location else { return false };
        let done = match location {
            Ok(location) => {
                let volumes = self.clone();
                blocking(move || match clone_of {
                    Some(source) => Ok(volumes.clone_replica(volume, replica, source, &location)?),
                    None if created => grow(&location, size),
                    None => create(&location, size),
                })
                .await
            }
            Err(fault) => Err(fault.into()),
        };
        match done {
            Ok(()) if created && !failed => true,
            Ok(()) => {
                let what = if created { "a replica can be used again" } else { "a replica was created" };
                tracing::info!(%volume, %replica, size, "{what}");
                reported.lock().retain(|(of, _)| *of != replica);
                let outcome = self.propose(Command::Volume(VolumeCommand::ReplicaMade { volume, replica })).await;
                matches!(outcome, ApplyOutcome::Done)
            }
            Err(error) => {
                let reason = error.to_string();
                tracing::error!(%volume, %replica, reason, "a replica of this node cannot be used");
                if matches!(error, PoolOperationError::Missing(..)) && self.is_dispensable(volume, replica) {
                    // Its open files still take writes, which would count as redundancy.
                    self.0.registry.end_session(replica, "its files were deleted").await;
                }
                let is_new = reported.lock().insert((replica, reason.clone()));
                if is_new {
                    self.propose(Command::Volume(VolumeCommand::ReplicaFailed { volume, replica, reason })).await;
                }
                false
            }
        }
    }

    /// True if the log has a replica as failed, and another as in sync and healthy.
    fn is_dispensable(&self, volume: VolumeId, replica: ReplicaId) -> bool {
        self.state().volumes.get(&volume).is_some_and(|volume| {
            let is_healthy = |id| volume.replicas.get(id).is_some_and(pollux_state::volume::Replica::is_healthy);
            !is_healthy(&replica) && volume.set.iter().any(is_healthy)
        })
    }

    /// Closes pools that were removed, or that went to another node while this one was away.
    async fn close_stale_pools(&self, state: &ClusterState) {
        for volume in state.volumes.values() {
            let is_elsewhere = |id: &&ReplicaId| state.node_of_replica(volume, **id) != Some(self.0.me.node);
            for replica in volume.replicas.keys().filter(is_elsewhere) {
                self.0.registry.end_session(*replica, "its pool now belongs to another node").await;
            }
        }
        let ours = |pool| state.pools.get(&pool).is_some_and(|pool| pool.node == self.0.me.node);
        self.0.pools.retain(ours, |pool| !state.pools.contains_key(&pool));
    }

    /// Removes replicas that were in the log and no longer are. A name that the log has never contained is left alone:
    /// an outdated state may only stop things, and although this node's state is current, a user's file may have any
    /// name.
    async fn remove_unwanted(&self, state: &Arc<ClusterState>) -> bool {
        let mut converged = true;
        let ours = state.pools.values().filter(|pool| pool.node == self.0.me.node);
        // A pool that was just removed may have held deleted volumes.
        let removed = self.0.pools.open_pools(|pool| !state.pools.contains_key(&pool));
        let pools: Vec<_> = ours.map(|pool| self.0.pools.try_get(pool)).chain(removed.into_iter().map(Ok)).collect();
        for pool in pools {
            // The pool may still be opening, or its fault was reported for its replicas. Superfluous replicas are
            // looked for later.
            let Ok(pool) = pool else {
                converged = false;
                continue;
            };
            let swept = pool.clone();
            let listed = blocking(move || Ok(swept.sweep().and_then(|_| swept.list())?)).await;
            let found = match listed {
                Ok(found) => found,
                Err(error) => {
                    tracing::error!(pool = %pool.path().display(), %error, "a pool cannot be read");
                    converged = false;
                    continue;
                }
            };
            for name in found.into_iter().map(|found| found.name) {
                let Some(replica) = parse_replica_name(&name) else { continue };
                let is_wanted = state.volume_of_replica(replica).is_some()
                    || state.recycle_bin.has_replica(replica)
                    || state.images.cached.contains_key(&replica);
                if is_wanted || !state.has_issued(replica) {
                    continue;
                }
                self.0.registry.end_session(replica, "the replica was removed").await;
                let (pool, of) = (pool.clone(), name.clone());
                match blocking(move || Ok(pool.delete(&of)?)).await {
                    Ok(()) => tracing::info!(name, "a replica was removed"),
                    Err(error) => {
                        tracing::error!(name, %error, "cannot delete a removed replica");
                        converged = false;
                    }
                }
            }
        }
        converged
    }
}

/// The volumes whose replicas in `pools` need attention after the changes since `earlier`, and whether any was removed.
fn local_changes<'a>(state: &'a ClusterState, earlier: &Baseline, pools: &BTreeSet<PoolId>) -> (Vec<&'a Volume>, bool) {
    let local = |volume: Option<&Volume>| -> Vec<_> {
        let replicas =
            volume.into_iter().flat_map(|volume| volume.replicas.iter().map(|it| (it, volume.stored_bytes())));
        let replicas = replicas.filter(|((_, replica), _)| pools.contains(&replica.pool));
        replicas.map(|((id, replica), size)| (*id, size, replica.made, replica.failed.is_some())).collect()
    };
    let (mut changed, mut has_removed) = (Vec::new(), false);
    for (id, versions) in state.volumes_changed_since(earlier) {
        let [then, now] = versions.map(local);
        has_removed |= then.iter().any(|(old, ..)| now.iter().all(|(id, ..)| id != old));
        changed.extend(state.volumes.get(&id).filter(|_| then != now));
    }
    (changed, has_removed)
}

/// Creates a replica. An existing one was created by an earlier incarnation, which exited before it could report that.
fn create(location: &LocalReplicaOpenParams, size: u64) -> Result<(), PoolOperationError> {
    match location.create(size) {
        Ok(()) => Ok(()),
        Err(ReplicaCreateError::Exists { .. }) => grow(location, size),
        // The conversion gives a full pool its frozen text.
        Err(error) => Err(PoolOperationError::Create(error.into())),
    }
}

/// Extends a replica to the size of its volume. Never creates a missing one: an empty replica would pass for a complete
/// one.
fn grow(location: &LocalReplicaOpenParams, size: u64) -> Result<(), PoolOperationError> {
    let missing = || PoolOperationError::Missing(location.name.clone(), location.pool.path().to_owned());
    let found = location.pool.find(&location.name).ok_or_else(missing)?;
    if let Some(reason) = &found.failed {
        return Err(PoolOperationError::Failed(reason.clone()));
    }
    // Nobody writes to the new part of a volume before its replicas have it.
    if found.size < size {
        location.pool.grow(&location.name, size)?;
    }
    Ok(())
}

/// Runs `work` on a thread that may block, away from the threads on which everything else runs.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, PoolOperationError> + Send + 'static,
) -> Result<T, PoolOperationError> {
    tokio::task::spawn_blocking(work).await?
}
