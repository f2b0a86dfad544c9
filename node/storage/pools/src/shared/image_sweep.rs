//! Deletes the images of the replicas that have left the log.
//!
//! Any host may do that, since IDs are never reused. They take turns, so that usually the first does all of it.

use std::time::Duration;

use pollux_disk::{BlockBackend as _, DiskOp};
use pollux_gateway::GatewayClaim;
use pollux_rbd::RbdError;
use pollux_state::{
    id::{Generation, NodeId},
    shared_pool::CephPool,
    volume::Pool,
};
use tokio::time::{Instant, sleep_until, timeout};

use super::ceph_client::{SharedPoolError, parse_image_name, wait_for_release};
use crate::{NodeStorage, reconcile::PoolChangeTracker};

/// The head start of each host over the next.
const TURN: Duration = Duration::from_secs(20);
/// The delay after a failure, which doubles with each that follows.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// The time for the last sweep of a pool that was removed.
const LAST_SWEEP_TIMEOUT: Duration = Duration::from_secs(3600);
/// It supersedes every gateway for good. All hosts use the same, so that one can finish what another has begun.
const DELETION_CLAIM: GatewayClaim = GatewayClaim { generation: Generation(u64::MAX), node: NodeId(0) };

impl NodeStorage {
    /// Returns when the pool has been removed.
    pub(crate) async fn sweep_shared_pool(&self, record: &Pool, ceph: &CephPool) {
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
                    && timeout(LAST_SWEEP_TIMEOUT, self.sweep(ceph)).await != Ok(true)
                {
                    tracing::warn!(pool = ceph.url(), "images of deleted volumes may be left in a removed pool");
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
                    if self.sweep(ceph).await {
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

    /// `record` stands in for a pool that has been removed.
    fn wait_for_turn(&self, record: &Pool) -> Duration {
        let state = self.state();
        let pool = state.pools.get(&record.id).unwrap_or(record);
        let earlier = state.hosts().filter(|host| host.id < self.inner.me.node && state.can_stand_in(host.id, pool));
        earlier.map(|_| TURN).sum()
    }

    /// True if no such image is left.
    async fn sweep(&self, ceph: &CephPool) -> bool {
        let listing = async { Ok::<_, SharedPoolError>(self.inner.ceph.connect(ceph).await?.list().await?) };
        let mut images = match listing.await {
            Ok(images) => images,
            Err(error) => {
                tracing::warn!(pool = ceph.url(), %error, "cannot list the images of a shared pool");
                return false;
            }
        };
        let state = self.state();
        images.retain(|image| parse_image_name(ceph, image).is_some_and(|replica| state.was_replica_removed(replica)));
        drop(state);

        let mut is_clean = true;
        for image in images {
            match self.delete_image(ceph, &image).await {
                // Another host may have been faster.
                Ok(()) | Err(SharedPoolError::Rbd(RbdError::NoSuchImage)) => {
                    tracing::info!(image, "a replica was removed")
                }
                Err(error) => {
                    tracing::warn!(image, %error, "cannot delete a removed replica");
                    is_clean = false;
                }
            }
        }
        is_clean
    }

    pub(super) async fn delete_image(&self, ceph: &CephPool, image: &str) -> Result<(), SharedPoolError> {
        let worker = self.inner.ceph.connect(ceph).await?;
        wait_for_release(&worker, image, DELETION_CLAIM).await?;
        let (_, control) = worker.open(image, DELETION_CLAIM).await?;
        let error = match control.delete().await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };

        // Ceph needs space to delete an image, but none to discard its data.
        if error.is_pool_full() {
            let (mut data, control) = self.inner.ceph.connect(ceph).await?.open(image, DELETION_CLAIM).await?;
            let everything = DiskOp::Trim { offset: 0, bytes: data.size(), durable: true };
            if let Err(error) = pollux_disk::perform(&mut data, everything).await {
                tracing::warn!(image, %error, "cannot discard the data of a removed replica");
            }
            control.release().await?;
        }
        Err(error.into())
    }
}
