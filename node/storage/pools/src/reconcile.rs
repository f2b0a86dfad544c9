//! Reconciles the replicas in each of this node's pools with the committed cluster state.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use pollux_disk::{Pool, PoolDirectoryError, ReplicaCreateError, ReplicaDeleteError, ReplicaGrowError};
use pollux_state::{
    ApplyOutcome, ClusterState, Command, VolumeCommand,
    changes::Baseline,
    collections::Table,
    id::{PoolId, ReplicaId, VolumeId},
    image::CachedImageVolume,
    recycle_bin::RecycleBin,
    volume::Volume,
};
use pollux_volume::LocalReplicaOpenParams;
use tokio::time::{Instant, sleep_until};

use super::{
    NodeStorage, PoolOpenError, ReplicaCloneError, local_pools::MARKER, parse_replica_name,
    pool_health::PoolHealthError, replica_name,
};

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
    #[error("it has just been closed")]
    Closed,
    #[error(transparent)]
    Health(#[from] PoolHealthError),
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

/// The replicas of a pool that need attention, by the kind of work.
#[derive(Default)]
struct ReplicaWork {
    clones: Vec<DesiredReplica>,
    /// The other replicas that are yet to be created.
    new: Vec<DesiredReplica>,
    existing: Vec<DesiredReplica>,
}

/// Finds the changes that concern one pool, from one state to the next.
pub(super) struct PoolChangeTracker {
    pool: PoolId,
    baseline: Baseline,
    recycle_bin: RecycleBin,
    cached_images: Table<ReplicaId, CachedImageVolume>,
}

impl PoolChangeTracker {
    pub(super) fn new(pool: PoolId) -> Self {
        Self {
            pool,
            baseline: Baseline::default(),
            recycle_bin: RecycleBin::default(),
            cached_images: Table::default(),
        }
    }

    /// The volumes whose replicas need attention since the last call, and whether any replica was removed. Deleted
    /// volumes and cached images have replicas, too.
    pub(super) fn advance<'a>(&mut self, state: &'a ClusterState) -> (Vec<&'a Volume>, bool) {
        let (changed, has_lost_replica) = local_changes(state, &self.baseline, self.pool);
        let has_purged = state.recycle_bin.has_lost_replicas_since(&self.recycle_bin, &BTreeSet::from([self.pool]));
        let has_uncached = state
            .images
            .cached
            .changed_since(&self.cached_images)
            .any(|(_, [before, _])| before.is_some_and(|cached| cached.pool == self.pool));

        self.recycle_bin = state.recycle_bin.clone();
        self.cached_images = state.images.cached.clone();
        self.baseline = state.baseline();
        (changed, has_lost_replica || has_purged || has_uncached)
    }
}

impl NodeStorage {
    /// Reconciles the replicas in a pool, for as long as that is this node's. It checks those that entries change, and
    /// all of them at the start, on request, and until a failed step succeeds.
    pub(super) async fn reconcile_pool(&self, pool: PoolId) {
        let mut applied = self.inner.consensus.watch();
        let mut opened = self.inner.pools.watch();
        let mut recheck = self.inner.recheck.subscribe();
        let reported = ReportedFailures::default();
        let mut changes = PoolChangeTracker::new(pool);
        let mut check_all = true;
        let mut retry_at = None::<Instant>;
        // Cloning may take minutes, so each clone has a task of its own.
        let mut cloning = BTreeSet::new();
        let mut clones = tokio::task::JoinSet::new();
        loop {
            opened.mark_unchanged();
            let state = applied.borrow_and_update().state.clone();
            if !self.is_local_pool(&state, pool) {
                return self.leave_pool(&state, pool).await;
            }

            let (changed, has_removed) = changes.advance(&state);
            // While a step has failed, any change in the pool repeats it at once.
            if retry_at.is_some() && (has_removed || !changed.is_empty()) {
                check_all = true;
            }
            let volumes = if check_all { state.volumes_in(pool).collect() } else { changed };
            let work = self.plan_work(&state, volumes, pool);

            // New replicas first: somebody waits for them.
            for desired in &work.clones {
                if cloning.insert(desired.replica) {
                    clones.spawn(self.clone().reconcile_clone(pool, desired.replica));
                }
            }
            let mut converged = self.reconcile_all(work.new, &reported).await;
            converged &= self.reconcile_all(work.existing, &reported).await;
            if check_all || has_removed {
                converged &= self.remove_unwanted(&state, pool).await;
            }

            if check_all {
                check_all = false;
                cloning.retain(|id| state.volume_of_replica(*id).is_some_and(|volume| !volume.replicas[id].is_created));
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
                _ = recheck.changed() => check_all = true,
            }
        }
    }

    fn plan_work(&self, state: &ClusterState, volumes: Vec<&Volume>, pool: PoolId) -> ReplicaWork {
        let mut work = ReplicaWork::default();
        for volume in volumes {
            let Some(desired) = self.desired_replica(state, volume, pool) else { continue };
            if desired.created {
                work.existing.push(desired);
            } else if desired.clone_of.is_some() && desired.location.is_some() {
                work.clones.push(desired);
            } else {
                work.new.push(desired);
            }
        }
        work
    }

    /// True if all of these replicas match the log.
    async fn reconcile_all(&self, replicas: Vec<DesiredReplica>, reported: &ReportedFailures) -> bool {
        let steps: Vec<_> = replicas.iter().map(|desired| self.reconcile_replica(desired, reported)).collect();
        stream::iter(steps).buffer_unordered(CONCURRENCY).fold(true, async |all, done| all && done).await
    }

    /// Tries to make a clone until it exists, or is not wanted any more.
    async fn reconcile_clone(self, pool: PoolId, replica: ReplicaId) {
        let reported = ReportedFailures::default();
        while let Some(desired) = self.pending_clone(pool, replica) {
            if self.reconcile_replica(&desired, &reported).await {
                return;
            }
            tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
        }
    }

    /// A clone according to the newest state. `None`: it exists, or is not wanted any more.
    fn pending_clone(&self, pool: PoolId, replica: ReplicaId) -> Option<DesiredReplica> {
        let state = self.state();
        let desired = self.desired_replica(&state, state.volume_of_replica(replica)?, pool)?;
        if desired.replica != replica || desired.created {
            return None;
        }
        Some(desired)
    }

    /// The replica of a volume in a pool of this node. A volume has at most one in each pool.
    fn desired_replica(&self, state: &ClusterState, volume: &Volume, pool: PoolId) -> Option<DesiredReplica> {
        let (id, replica) = volume.replicas.iter().find(|(_, replica)| replica.pool == pool)?;
        let pool = state.pools.get(&pool).filter(|pool| pool.is_on(self.inner.me.node))?;
        let name = replica_name(volume.id, *id);
        let location = match self.inner.pools.try_get(pool) {
            Ok(pool) => Some(Ok(LocalReplicaOpenParams { pool, name, engine: self.inner.engine, rewind: None })),
            Err(error) if error.is_recently_opening(Duration::from_millis(OPENING_MS_MAX)) => None,
            Err(error) => Some(Err(error)),
        };
        Some(DesiredReplica {
            volume: volume.id,
            replica: *id,
            size: volume.stored_bytes(),
            clone_of: if replica.is_created { None } else { replica.cloned_from },
            created: replica.is_created,
            failed: replica.failure.is_some(),
            location,
        })
    }

    /// Makes a replica match the log. `false`: that is not possible now, but may be later.
    async fn reconcile_replica(&self, desired: &DesiredReplica, reported: &ReportedFailures) -> bool {
        let DesiredReplica { volume, replica, size, clone_of, created, failed, location } = desired.clone();
        let Some(location) = location else { return false };
        let done = match location {
            Ok(location) => {
                let storage = self.clone();
                blocking(move || match clone_of {
                    Some(source) => Ok(storage.clone_replica(volume, replica, source, &location)?),
                    None if created => grow(&location, size),
                    None => create(&location, size),
                })
                .await
            }
            Err(fault) => Err(fault.into()),
        };

        match done {
            // The log already has it as healthy.
            Ok(()) if created && !failed => true,
            Ok(()) => {
                let what = if created { "a replica can be used again" } else { "a replica was created" };
                tracing::info!(%volume, %replica, size, "{what}");
                reported.lock().retain(|(failed_replica, _)| *failed_replica != replica);
                let outcome = self.propose(Command::Volume(VolumeCommand::ReplicaMade { volume, replica })).await;
                matches!(outcome, ApplyOutcome::Done)
            }
            Err(error) => {
                self.report_failure(volume, replica, &error, reported).await;
                false
            }
        }
    }

    async fn report_failure(
        &self,
        volume: VolumeId,
        replica: ReplicaId,
        error: &PoolOperationError,
        reported: &ReportedFailures,
    ) {
        let reason = error.to_string();
        tracing::error!(%volume, %replica, reason, "a replica of this node cannot be used");
        if matches!(error, PoolOperationError::Missing(..)) && self.is_dispensable(volume, replica) {
            // Its open files still take writes, which would count as redundancy.
            self.inner.registry.end_session(replica, "its files were deleted").await;
        }

        let is_new = reported.lock().insert((replica, reason.clone()));
        if is_new {
            self.propose(Command::Volume(VolumeCommand::ReplicaFailed { volume, replica, reason })).await;
        }
    }

    /// True if the log has a replica as failed, and another as in sync and healthy.
    fn is_dispensable(&self, volume: VolumeId, replica: ReplicaId) -> bool {
        self.state().volumes.get(&volume).is_some_and(|volume| {
            let is_healthy = |id| volume.replicas.get(id).is_some_and(pollux_state::volume::Replica::is_healthy);
            !is_healthy(&replica) && volume.in_sync.iter().any(is_healthy)
        })
    }

    /// Finishes with a pool that was removed, or has gone to another node.
    async fn leave_pool(&self, state: &ClusterState, id: PoolId) {
        if state.pools.contains_key(&id) {
            for replica in state.replicas_in(id) {
                self.inner.registry.end_session(replica, "its pool now belongs to another node").await;
            }
        } else if let Some((pool, _)) = self.inner.pools.if_open(id) {
            // It may have held deleted volumes.
            self.remove_unwanted_from(state, pool).await;
        }
    }

    /// True if a pool of this node has no superfluous replicas left.
    async fn remove_unwanted(&self, state: &ClusterState, id: PoolId) -> bool {
        match state.pools.get(&id).map(|pool| self.inner.pools.try_get(pool)) {
            Some(Ok(pool)) => self.remove_unwanted_from(state, pool).await,
            // It is still opening, or its fault was reported for its replicas.
            Some(Err(_)) | None => false,
        }
    }

    /// Removes replicas that were in the log and no longer are. A name that the log has never contained is left alone:
    /// an outdated state may only stop things, and although this node's state is current, a user's file may have any
    /// name.
    async fn remove_unwanted_from(&self, state: &ClusterState, pool: Pool) -> bool {
        let swept = pool.clone();
        let listing = blocking(move || {
            swept.sweep()?;
            Ok(swept.list()?)
        });
        let found = match listing.await {
            Ok(found) => found,
            Err(error) => {
                tracing::error!(pool = %pool.path().display(), %error, "a pool cannot be read");
                return false;
            }
        };

        let mut converged = true;
        for name in found.into_iter().map(|found| found.name) {
            let Some(replica) = parse_replica_name(&name) else { continue };
            if !state.was_replica_removed(replica) {
                continue;
            }

            self.inner.registry.end_session(replica, "the replica was removed").await;
            let pool = pool.clone();
            let deleted = name.clone();
            match blocking(move || Ok(pool.delete(&deleted)?)).await {
                Ok(()) => tracing::info!(name, "a replica was removed"),
                Err(error) => {
                    tracing::error!(name, %error, "cannot delete a removed replica");
                    converged = false;
                }
            }
        }
        converged
    }
}

/// The volumes whose replicas in `pool` need attention after the changes since `earlier`, and whether any was removed.
fn local_changes<'a>(state: &'a ClusterState, earlier: &Baseline, pool: PoolId) -> (Vec<&'a Volume>, bool) {
    // The ID of a volume's replica in the pool, and everything else that decides the work on it.
    let local = |volume: Option<&Volume>| {
        let volume = volume?;
        let (id, replica) = volume.replicas.iter().find(|(_, replica)| replica.pool == pool)?;
        Some((*id, volume.stored_bytes(), replica.is_created, replica.failure.is_some()))
    };
    let mut changed = Vec::new();
    let mut has_removed = false;
    for (id, versions) in state.volumes_changed_since(earlier) {
        let [then, now] = versions.map(local);
        has_removed |= then.is_some_and(|(old, ..)| now.is_none_or(|(new, ..)| new != old));
        if then != now {
            changed.extend(state.volumes.get(&id));
        }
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
    let Some(found) = location.pool.find(&location.name) else {
        // On a file system that has failed, every replica seems to be gone.
        location.pool.check_file_system(MARKER)?;
        return Err(PoolOperationError::Missing(location.name.clone(), location.pool.path().to_owned()));
    };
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
