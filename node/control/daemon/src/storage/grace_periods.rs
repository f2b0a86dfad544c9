//! Tells the log when the NFS server of a pool is in its grace period. No gateway moves meanwhile unless it has failed, since
//! its successor could not open the files.

use std::{collections::BTreeMap, time::Duration};

use pollux_pools::PoolUsage;
use pollux_state::{Command, id::PoolId};
use tokio::time::{Instant, sleep};

use crate::services::VolumeService;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which this host must have seen no grace period before it reports the end. Its last probe may be older than
/// the one by which another host has reported the beginning.
const ENDED_FOR: Duration = Duration::from_secs(4);

/// Never returns.
pub(crate) async fn report_grace_periods(service: &VolumeService) {
    let mut ended_since = BTreeMap::<PoolId, Instant>::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let before = std::mem::take(&mut ended_since);
        for PoolUsage { pool, space } in super::pools::shared_usage(&service.local) {
            let state = service.cluster.applied();
            let Some(record) = state.pools.get(&pool) else { continue };
            let Ok(space) = space else { continue };
            let is_active = space.is_in_grace_period;
            if record.is_in_grace_period == is_active {
                continue;
            }

            let since = before.get(&pool).copied().unwrap_or_else(Instant::now);
            if !is_active && since.elapsed() < ENDED_FOR {
                ended_since.insert(pool, since);
            } else if let Err(error) = service.cluster.propose(Command::ReportGracePeriod { pool, is_active }).await {
                tracing::info!(%error, pool = record.name, is_active, "cannot report a pool's grace period");
            }
        }
    }
}
