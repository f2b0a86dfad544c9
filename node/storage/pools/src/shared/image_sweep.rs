//! Deletes the images of the replicas that have left the log.
//!
//! Any host may do that, since IDs are never reused. They take turns, so that usually the first does all of it.

use std::time::Duration;

use pollux_state::{shared_pool::SharedStorage, volume::Pool};
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    error::SharedPoolError,
    image_names::{image_prefix, parse_image_name},
};
use crate::{NodeStorage, reconcile::PoolChangeTracker};

/// The head start of each host over the next.
const TURN: Duration = Duration::from_secs(20);
/// The delay after a failure, which doubles with each that follows.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(120);
/// The time for the last sweep of a pool that was removed.
const LAST_SWEEP_TIMEOUT: Duration = Duration::from_secs(3600);

enum SweepFailure {
    /// The pool's probe reports the cause.
    List,
    Delete {
        image: String,
        error: SharedPoolError,
    },
}

impl SweepFailure {
    fn warning(&self) -> Option<String> {
        let Self::Delete { image, error } = self else { return None };
        Some(format!("{image} of a deleted volume still takes space: {error}"))
    }
}

impl NodeStorage {
    /// Returns when the pool has been removed.
    pub(crate) async fn sweep_shared_pool(&self, record: &Pool, storage: &SharedStorage) {
        let pool = record.id;
        let mut applied = self.inner.consensus.watch();
        let mut changes = PoolChangeTracker::new(pool);
        let mut due = Some(Instant::now() + self.wait_for_turn(record));
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let state = applied.borrow_and_update().state.clone();
            if !state.pools.contains_key(&pool) {
                // It may have held deleted volumes.
                let last_sweep =
                    async { self.sweep(storage).await.is_ok() && self.set_pool_marked(storage, false).await.is_ok() };
                if self.wait_for_turn(record).is_zero() && timeout(LAST_SWEEP_TIMEOUT, last_sweep).await != Ok(true) {
                    tracing::warn!(pool = storage.url(), "images of deleted volumes may be left in a removed pool");
                }
                return;
            }
            let (_, has_removed) = changes.advance(&state);
            if has_removed {
                due = due.into_iter().chain([Instant::now() + self.wait_for_turn(record)]).min();
            }
            drop(state);

            tokio::select! {
                running = applied.changed() => if running.is_err() { return },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    let failure = self.sweep(storage).await.err();
                    self.inner.probes.record_sweep(pool, failure.as_ref().and_then(SweepFailure::warning));
                    if failure.is_none() {
                        due = None;
                        retry_delay = RETRY_DELAY_MIN;
                    } else {
                        due = Some(Instant::now() + self.wait_for_turn(record) + retry_delay);
                        retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay);
                    }
                }
            }
        }
    }

    /// The head start of the hosts before this one. `record` stands in for a pool that has been removed.
    pub(crate) fn wait_for_turn(&self, record: &Pool) -> Duration {
        let state = self.state();
        let pool = state.pools.get(&record.id).unwrap_or(record);
        let earlier = state.hosts().filter(|host| host.id < self.inner.me.node && state.can_stand_in(host.id, pool));
        earlier.map(|_| TURN).sum()
    }

    /// Deletes all such images that it can, and returns the first failure.
    async fn sweep(&self, storage: &SharedStorage) -> Result<(), SweepFailure> {
        let client = self.inner.shared_clients.get(storage);
        let mut images = match client.list(&image_prefix(storage)).await {
            Ok(images) => images,
            Err(error) => {
                tracing::warn!(pool = storage.url(), %error, "cannot list the images of a shared pool");
                return Err(SweepFailure::List);
            }
        };
        let state = self.state();
        images
            .retain(|image| parse_image_name(storage, image).is_some_and(|replica| state.was_replica_removed(replica)));
        drop(state);

        let mut outcome = Ok(());
        for image in images {
            match client.delete(&image).await {
                Ok(()) => tracing::info!(image, "a replica was removed"),
                Err(error) => {
                    tracing::warn!(image, %error, "cannot delete a removed replica");
                    outcome = outcome.and(Err(SweepFailure::Delete { image, error }));
                }
            }
        }
        outcome
    }
}
