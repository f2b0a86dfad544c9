//! Watches whether this host reaches a shared pool, and how much space that has.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use pollux_state::{id::PoolId, shared_pool::SharedStorage};
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::time::{Instant, sleep, timeout};

use super::error::SharedPoolError;
use crate::{NodeStorage, PoolCapacity, PoolUsage};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The age at which a response no longer counts.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The wait after which a probe is given up, with its connection. An old one is retried only rarely.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// The last result of each pool's probe.
#[derive(Debug, Default)]
pub(crate) struct PoolProbes {
    by_pool: Mutex<BTreeMap<PoolId, ProbeResult>>,
    sweep_warnings: Mutex<BTreeMap<PoolId, Option<String>>>,
}

#[derive(Debug)]
struct ProbeResult {
    at: Instant,
    space: Result<PoolCapacity, SharedPoolError>,
}

impl PoolProbes {
    pub(super) fn record_sweep(&self, pool: PoolId, warning: Option<String>) {
        self.sweep_warnings.lock().insert(pool, warning);
    }

    fn record(&self, pool: PoolId, space: Result<PoolCapacity, SharedPoolError>) {
        let warning = self.sweep_warnings.lock().get(&pool).cloned().flatten();
        let space = space.map(|space| PoolCapacity { warning, ..space });
        self.by_pool.lock().insert(pool, ProbeResult { at: Instant::now(), space });
    }

    /// `None`: the pool has not responded lately.
    pub(crate) fn space(&self, pool: PoolId) -> Option<PoolCapacity> {
        self.by_pool.lock().get(&pool).filter(|result| result.at.elapsed() <= SILENCE_MAX)?.space.clone().ok()
    }

    pub(crate) fn forget(&self, pool: PoolId) {
        self.by_pool.lock().remove(&pool);
        self.sweep_warnings.lock().remove(&pool);
    }
}

impl NodeStorage {
    /// The shared pools as this host sees them. One that has just been added is missing until its first probe ends.
    #[must_use]
    pub fn shared_usage(&self) -> Vec<PoolUsage> {
        let probes = self.inner.probes.by_pool.lock();
        let usage = |(pool, ProbeResult { at, space }): (&PoolId, &ProbeResult)| {
            let space = match space {
                Ok(_) if at.elapsed() > SILENCE_MAX => Err(SharedPoolError::Timeout(at.elapsed())),
                space => space.clone(),
            };
            PoolUsage { pool: *pool, space: space.map_err(|error| RemoteError(error.to_string())) }
        };
        probes.iter().map(usage).collect()
    }

    /// Never returns.
    pub(crate) async fn probe_shared_pool(&self, pool: PoolId, storage: &SharedStorage) {
        let client = self.inner.shared_clients.get(storage);
        loop {
            let space = timeout(PROBE_TIMEOUT, client.probe()).await;
            self.inner.probes.record(pool, space.unwrap_or(Err(SharedPoolError::Timeout(PROBE_TIMEOUT))));
            sleep(PROBE_INTERVAL).await;
        }
    }
}
