//! Reconciles the replicas in this node's pools with the committed cluster state.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use pollux_disk::{PoolDirectoryError, ReplicaCreateError, ReplicaDeleteError, ReplicaGrowError};
use pollux_state::{
    ApplyOutcome, ClusterState, Command, VolumeCommand,
    id::{PoolId, ReplicaId, VolumeId},
};
use pollux_volume::LocalReplicaOpenParams;

use super::{NodeStorage, PoolOpenError, ReplicaCloneError, parse_replica_name, replica_name, wait_for_change};

/// Delay before a failed step is repeated, in milliseconds.
const RETRY_MS: u64 = 10_000;
/// Maximum time to open a pool, in milliseconds. After that, it counts as unusable.
const OPENING_MS_MAX: u64 = 10_000;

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
    /// Reconciles the pools after every state change.
    pub(super) async fn reconcile(self) {
        let (mut applied, mut opened) = (self.0.consensus.watch(), self.0.pools.watch());
        // The reported failures, so that the log gets each of them once.
        let mut reported: BTreeSet<(ReplicaId, String)> = BTreeSet::new();
        let mut seen = None;
        // Cloning may take minutes, so each clone has a task of its own.
        let (mut cloning, mut clones) = (BTreeSet::new(), tokio::task::JoinSet::new());
        loop {
            opened.mark_unchanged();
            let state = applied.borrow_and_update().state.clone();
            let desired = self.desired_replicas(&state);
            let ours = state.pools.values().filter(|pool| pool.node == self.0.me.node);
            let replicas = desired.iter().map(|it| (it.replica, it.size, it.created, it.failed));
            let now = (ours.map(|pool| pool.id).collect::<Vec<PoolId>>(), replicas.collect::<Vec<_>>());
            // Most decisions are about something else.
            let mut converged = true;
            if seen.as_ref() != Some(&now) {
                // New replicas first: somebody waits for them.
                let (new, old): (Vec<_>, Vec<_>) = desired.iter().partition(|it| !it.created);
                cloning.retain(|replica| new.iter().any(|it| it.replica == *replica));
                for it in &new {
                    if it.clone_of.is_none() || it.location.is_none() {
                        converged &= self.reconcile_replica(it, &mut reported).await;
                    } else if cloning.insert(it.replica) {
                        clones.spawn(self.clone().reconcile_clone(it.replica));
                    }
                }
                if !new.is_empty() && applied.has_changed().unwrap_or(false) {
                    continue;
                }
                for it in old {
                    converged &= self.reconcile_replica(it, &mut reported).await;
                }
                converged &= self.remove_unwanted(&state).await;
                self.close_stale_pools(&state).await;
                seen = converged.then_some(now);
            }
            tokio::select! {
                running = wait_for_change(&mut applied, (!converged).then_some(Duration::from_millis(RETRY_MS))) => if !running { return },
                // The sender is part of `self`, so it exists as long as this loop.
                _ = opened.changed(), if !converged => {}
                // Its volume may have been deleted meanwhile.
                Some(_) = clones.join_next() => seen = None,
                () = self.0.recheck.notified() => seen = None,
            }
        }
    }

    /// Tries to make a clone until it exists, or is not wanted any more.
    async fn reconcile_clone(self, replica: ReplicaId) {
        let mut reported = BTreeSet::new();
        while let Some(it) =
            self.desired_replicas(&self.state()).into_iter().find(|it| it.replica == replica && !it.created)
        {
            if self.reconcile_replica(&it, &mut reported).await {
                return;
            }
            tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
        }
    }

    fn desired_replicas(&self, state: &ClusterState) -> Vec<DesiredReplica> {
        let mut desired = Vec::new();
        for volume in state.volumes.values() {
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
        }
        desired
    }

    /// Makes a replica match the log. `false`: that is not possible now, but may be later.
    async fn reconcile_replica(&self, desired: &DesiredReplica, reported: &mut BTreeSet<(ReplicaId, String)>) -> bool {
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
                reported.retain(|(of, _)| *of != replica);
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
                if reported.insert((replica, reason.clone())) {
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
        for pool in ours {
            // The pool may still be opening, or its fault was reported for its replicas. Superfluous replicas are
            // looked for later.
            let Ok(pool) = self.0.pools.try_get(pool) else {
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
                let known = state.volumes.values().any(|volume| volume.replicas.contains_key(&replica));
                if known || !state.has_issued(replica) {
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
