//! Runs one task for each pool of this node and each shared pool, so that a pool that hangs holds up no other.
//!
//! A pool's task reconciles its replicas ([`super::reconcile`]) and monitors its storage ([`super::pool_monitor`]). It
//! ends when the pool has been removed or has gone to another node; then the pool is closed.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream::FuturesUnordered};
use pollux_state::{changes::Baseline, id::PoolId, shared_pool::SharedStorage, volume::Pool};

use super::NodeStorage;

impl NodeStorage {
    /// Returns when the daemon stops.
    pub(super) async fn run_pool_tasks(self) {
        let mut applied = self.inner.consensus.watch();
        let mut baseline = Baseline::default();
        let mut running = BTreeSet::new();
        let mut tasks = FuturesUnordered::new();
        loop {
            let state = applied.borrow_and_update().state.clone();
            if state.hosts_changed_since(&baseline) {
                let me = self.inner.me.node;
                let is_host = state.hosts().any(|host| host.id == me);
                for pool in state.pools.values().filter(|pool| pool.is_on(me) || (pool.is_shared() && is_host)) {
                    if running.insert(pool.id) {
                        tasks.push(self.run_pool_task(pool.clone()));
                    }
                }
                // A query may have opened a pool of a later state than this one.
                let latest = self.state();
                let is_in_use = |pool| running.contains(&pool) || self.is_local_pool(&latest, pool);
                self.inner.pools.retain(is_in_use, |pool| !latest.pools.contains_key(&pool));
            }
            baseline = state.baseline();

            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                Some(pool) = tasks.next() => {
                    running.remove(&pool);
                    // The next round has to look at all pools again, to close this one.
                    baseline = Baseline::default();
                }
            }
        }
    }

    async fn login_changed(&self, pool: PoolId, storage: &SharedStorage) {
        let has_changed = |pool: &Pool| pool.storage.as_deref() != Some(storage);
        // It fails only when the daemon stops.
        let _ =
            self.inner.consensus.watch().wait_for(|view| view.state.pools.get(&pool).is_some_and(has_changed)).await;
    }

    async fn run_pool_task(&self, record: Pool) -> PoolId {
        let pool = record.id;
        if let Some(storage) = &record.storage {
            tokio::select! {
                () = self.sweep_shared_pool(&record, storage) => {}
                () = self.probe_shared_pool(pool, storage) => {}
                () = self.purge_shared_pool_for_space(&record) => {}
                // The task is started again.
                () = self.login_changed(pool, storage) => {}
            }
            self.inner.probes.forget(pool);
            return pool;
        }
        tokio::select! {
            () = self.reconcile_pool(pool) => {}
            () = self.monitor_pool(pool) => {}
        }
        pool
    }
}
