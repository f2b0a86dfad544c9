//! Makes the replicas in this node's pools match the log.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use pollux_disk::{CreateError, DeleteError, EngineKind, GrowError, PoolError};
use pollux_state::{
    ClusterState, Command, Outcome, VolumeCommand,
    id::{PoolId, ReplicaId, VolumeId},
};
use pollux_volume::Place;

use super::{CloneError, PoolFault, Volumes, name_of, named, news};

/// Delay before a failed step is repeated, in milliseconds.
const AGAIN_MS: u64 = 10_000;
/// Maximum time to open a pool, in milliseconds. After that, it counts as unusable.
const OPENING_MS_MAX: u64 = 10_000;

/// A failed operation on a pool of this node.
#[derive(Debug, thiserror::Error)]
pub(super) enum StorageError {
    #[error("{0} is not in {1}")]
    Missing(String, PathBuf),
    #[error("it is out of use: {0}")]
    Failed(String),
    #[error("{0} has not responded for {1} ms")]
    Timeout(String, u64),
    #[error(transparent)]
    Open(#[from] Arc<PoolFault>),
    #[error(transparent)]
    Read(#[from] PoolError),
    #[error(transparent)]
    Create(#[from] CloneError),
    #[error(transparent)]
    Grow(#[from] GrowError),
    #[error(transparent)]
    Delete(#[from] DeleteError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Permit(#[from] tokio::sync::AcquireError),
}

/// A replica of this node, as the log has it.
#[derive(Debug, Clone)]
struct Wanted {
    volume: VolumeId,
    replica: ReplicaId,
    size: u64,
    /// The replica of which it is yet to be cloned.
    copies: Option<ReplicaId>,
    made: bool,
    /// It could not be used at this node's last attempt.
    failed: bool,
    /// Its place, or the reason why there is none. `None`: not known yet, because its pool is being opened.
    place: Option<Result<Place, Arc<PoolFault>>>,
}

impl Volumes {
    /// Makes the pools follow each decision of the log.
    pub(super) async fn tend(self) {
        let (mut applied, mut opened) = (self.0.consensus.watch(), self.0.pools.watch());
        // The reported failures, so that the log gets each of them once.
        let mut told: BTreeSet<(ReplicaId, String)> = BTreeSet::new();
        let mut seen = None;
        // Cloning may take minutes, so each clone has a task of its own.
        let (mut cloning, mut clones) = (BTreeSet::new(), tokio::task::JoinSet::new());
        loop {
            opened.mark_unchanged();
            let state = applied.borrow_and_update().state.clone();
            let wanted = self.wanted(&state);
            let ours = state.pools.values().filter(|pool| pool.node == self.0.me.node);
            let replicas = wanted.iter().map(|it| (it.replica, it.size, it.made, it.failed));
            let now = (ours.map(|pool| pool.id).collect::<Vec<PoolId>>(), replicas.collect::<Vec<_>>());
            // Most decisions are about something else.
            let mut whole = true;
            if seen.as_ref() != Some(&now) {
                // New replicas first: somebody waits for them.
                let (new, old): (Vec<_>, Vec<_>) = wanted.iter().partition(|it| !it.made);
                cloning.retain(|replica| new.iter().any(|it| it.replica == *replica));
                for it in &new {
                    if it.copies.is_none() || it.place.is_none() {
                        whole &= self.tend_one(it, &mut told).await;
                    } else if cloning.insert(it.replica) {
                        clones.spawn(self.clone().tend_clone(it.replica));
                    }
                }
                if !new.is_empty() && applied.has_changed().unwrap_or(false) {
                    continue;
                }
                for it in old {
                    whole &= self.tend_one(it, &mut told).await;
                }
                whole &= self.remove_unwanted(&state).await;
                self.let_go_of_pools(&state).await;
                seen = whole.then_some(now);
            }
            tokio::select! {
                goes_on = news(&mut applied, (!whole).then_some(Duration::from_millis(AGAIN_MS))) => if !goes_on { return },
                // The sender is part of `self`, so it exists as long as this loop.
                _ = opened.changed(), if !whole => {}
                // Its volume may have been deleted meanwhile.
                Some(_) = clones.join_next() => seen = None,
            }
        }
    }

    /// Tries to make a clone until it exists, or is not wanted any more.
    async fn tend_clone(self, replica: ReplicaId) {
        let mut told = BTreeSet::new();
        while let Some(it) = self.wanted(&self.state()).into_iter().find(|it| it.replica == replica && !it.made) {
            if self.tend_one(&it, &mut told).await {
                return;
            }
            tokio::time::sleep(Duration::from_millis(AGAIN_MS)).await;
        }
    }

    fn wanted(&self, state: &ClusterState) -> Vec<Wanted> {
        let mut wanted = Vec::new();
        for volume in state.volumes.values() {
            for (id, replica) in &volume.replicas {
                let pool = state.pools.get(&replica.pool).filter(|pool| pool.node == self.0.me.node);
                let Some(pool) = pool else { continue };
                let name = name_of(volume.id, *id);
                let place = match self.0.pools.try_get(pool) {
                    Ok(pool) => Some(Ok(Place { pool, name, engine: EngineKind::default(), rewind: None })),
                    Err(fault) if fault.is_new(Duration::from_millis(OPENING_MS_MAX)) => None,
                    Err(fault) => Some(Err(fault)),
                };
                let (size, made, failed) = (volume.stored_bytes(), replica.made, replica.failed.is_some());
                let copies = replica.copies.filter(|_| !made);
                wanted.push(Wanted { volume: volume.id, replica: *id, size, copies, made, failed, place });
            }
        }
        wanted
    }

    /// Makes a replica match the log. `false`: that is not possible now, but may be later.
    async fn tend_one(&self, wanted: &Wanted, told: &mut BTreeSet<(ReplicaId, String)>) -> bool {
        let Wanted { volume, replica, size, copies, made, failed, place } = wanted.clone();
        let Some(place) = place else { return false };
        let done = match place {
            Ok(place) => {
                let volumes = self.clone();
                blocking(move || match copies {
                    Some(source) => Ok(volumes.clone_replica(volume, replica, source, &place)?),
                    None if made => grow(&place, size),
                    None => make(&place, size),
                })
                .await
            }
            Err(fault) => Err(fault.into()),
        };
        match done {
            Ok(()) if made && !failed => true,
            Ok(()) => {
                let what = if made { "a replica can be used again" } else { "a replica was created" };
                tracing::info!(%volume, %replica, size, "{what}");
                told.retain(|(of, _)| *of != replica);
                matches!(
                    self.propose(Command::Volume(VolumeCommand::ReplicaMade { volume, replica })).await,
                    Outcome::Done
                )
            }
            Err(error) => {
                let reason = error.to_string();
                tracing::error!(%volume, %replica, reason, "a replica of this node cannot be used");
                if told.insert((replica, reason.clone())) {
                    self.propose(Command::Volume(VolumeCommand::ReplicaFailed { volume, replica, reason })).await;
                }
                false
            }
        }
    }

    /// Closes pools that were removed, or that went to another node while this one was away.
    async fn let_go_of_pools(&self, state: &ClusterState) {
        for volume in state.volumes.values() {
            for replica in
                volume.replicas.keys().filter(|id| state.node_of_replica(volume, **id) != Some(self.0.me.node))
            {
                self.0.registry.end(*replica, "its pool is another node's now").await;
            }
        }
        let ours = |pool| state.pools.get(&pool).is_some_and(|pool| pool.node == self.0.me.node);
        self.0.pools.retain(ours, |pool| !state.pools.contains_key(&pool));
    }

    /// Removes replicas that were in the log and no longer are. A name that the log has never contained is left alone:
    /// an outdated state may only stop things, and although this node's state is current, a user's file may have any
    /// name.
    async fn remove_unwanted(&self, state: &Arc<ClusterState>) -> bool {
        let mut whole = true;
        let ours = state.pools.values().filter(|pool| pool.node == self.0.me.node);
        for pool in ours {
            // The pool may still be opening, or its fault was reported for its replicas. Superfluous replicas are
            // looked for later.
            let Ok(pool) = self.0.pools.try_get(pool) else {
                whole = false;
                continue;
            };
            let listed = {
                let pool = pool.clone();
                blocking(move || {
                    pool.sweep()?;
                    Ok(pool.list()?)
                })
                .await
            };
            let found = match listed {
                Ok(found) => found,
                Err(error) => {
                    tracing::error!(pool = %pool.path().display(), %error, "a pool cannot be read");
                    whole = false;
                    continue;
                }
            };
            for name in found.into_iter().map(|found| found.name) {
                let Some(replica) = named(&name) else { continue };
                let known = state.volumes.values().any(|volume| volume.replicas.contains_key(&replica));
                if known || !state.has_heard_of(replica) {
                    continue;
                }
                self.0.registry.end(replica, "the replica was removed").await;
                let (pool, of) = (pool.clone(), name.clone());
                match blocking(move || Ok(pool.delete(&of)?)).await {
                    Ok(()) => tracing::info!(name, "a replica was removed"),
                    Err(error) => {
                        tracing::error!(name, %error, "cannot delete a removed replica");
                        whole = false;
                    }
                }
            }
        }
        whole
    }
}

/// Makes a replica. One that exists already was made by an earlier incarnation, which ended before it could report
/// that.
fn make(place: &Place, size: u64) -> Result<(), StorageError> {
    match place.make(size) {
        Ok(()) => Ok(()),
        Err(CreateError::Exists { .. }) => grow(place, size),
        // The conversion gives a full pool its frozen text.
        Err(error) => Err(StorageError::Create(error.into())),
    }
}

/// Extends a replica to the size of its volume. Never makes a missing one: an empty replica would pass for a complete
/// one.
fn grow(place: &Place, size: u64) -> Result<(), StorageError> {
    let missing = || StorageError::Missing(place.name.clone(), place.pool.path().to_owned());
    let found = place.pool.find(&place.name).ok_or_else(missing)?;
    if let Some(why) = &found.failed {
        return Err(StorageError::Failed(why.clone()));
    }
    // Nobody writes to the new part of a volume before its replicas have it.
    if found.size < size {
        place.pool.grow(&place.name, size)?;
    }
    Ok(())
}

/// Runs `work` on a thread that may block, away from the threads on which everything else runs.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    tokio::task::spawn_blocking(work).await?
}
