//! Deletes the images of the replicas that have left the log.
//!
//! Any host may do that, since IDs are never reused. They take turns, so that usually the first does all of it.

use std::time::Duration;

use pollux_state::{shared_pool::SharedStorage, volume::Pool};
use tokio::time::{Instant, sleep_until, timeout};

use super::image_names::{image_prefix, parse_image_name};
use crate::{NodeStorage, reconcile::PoolChangeTracker};

/// The head start of each host over the next.
const TURN: Duration = Duration::from_secs(20);
/// The delay after a failure, which doubles with each that follows.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// The time for the last sweep of a pool that was removed.
const LAST_SWEEP_TIMEOUT: Duration = Duration::from_secs(3600);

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
                if self.wait_for_turn(record).is_zero()
                    && timeout(LAST_SWEEP_TIMEOUT, self.sweep(storage)).await != Ok(true)
                {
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
                    if self.sweep(storage).await {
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

    /// True if no such image is left.
    async fn sweep(&self, storage: &SharedStorage) -> bool {
        let client = self.inner.shared_clients.get(storage);
        let mut images = match client.list(&image_prefix(storage)).await {
            Ok(images) => images,
            Err(error) => {
                tracing::warn!(pool = storage.url(), %error, "cannot list the images of a shared pool");
                return false;
            }
        };
        let state = self.state();
        images
            .retain(|image| parse_image_name(storage, image).is_some_and(|replica| state.was_replica_removed(replica)));
        drop(state);

        let mut is_clean = true;
        for image in images {
            match client.delete(&image).await {
                Ok(()) => tracing::info!(image, "a replica was removed"),
                Err(error) => {
                    tracing::warn!(image, %error, "cannot delete a removed replica");
                    is_clean = false;
                }
            }
        }
        is_clean
    }
}
