//! Tells the log when only this host has lost its path to a shared pool, and when it is back. Other hosts are the
//! gateways of its volumes meanwhile, so its guests keep running.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use pollux_pools::PoolUsage;
use pollux_state::{
    ClusterState, Command,
    id::{NodeId, PoolId},
    volume::Pool,
};
use tokio::time::{Instant, sleep};

use crate::{peers::rpc::ask, services::VolumeService};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a report must have been due. When Ceph itself fails or returns, the hosts notice that one after the
/// other, and no gateway should move.
const DUE_FOR: Duration = Duration::from_secs(4);
/// The hosts that are asked whether they reach a pool. While Ceph is down, every host asks.
const ASKED_HOSTS_MAX: usize = 4;

/// Never returns.
pub(crate) async fn report_pool_paths(service: &VolumeService) {
    let me = service.cluster.identity.node();
    let mut due_since = BTreeMap::<PoolId, Instant>::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let state = service.cluster.applied();
        let before = std::mem::take(&mut due_since);
        for PoolUsage { pool, space } in super::pools::shared_usage(&service.local) {
            let Some(record) = state.pools.get(&pool) else { continue };
            let is_lost = space.is_err();
            if record.unreachable_from.contains(&me) == is_lost {
                continue;
            }
            if is_lost && !is_reached_by_another(service, &state, record).await {
                continue;
            }

            let since = before.get(&pool).copied().unwrap_or_else(Instant::now);
            if since.elapsed() < DUE_FOR {
                due_since.insert(pool, since);
            } else if let Err(error) = service.cluster.propose(Command::ReportPoolPath { pool, is_lost }).await {
                tracing::info!(%error, pool = record.name, is_lost, "cannot report the path to a shared pool");
            }
        }
    }
}

async fn is_reached_by_another(service: &VolumeService, state: &ClusterState, pool: &Pool) -> bool {
    let me = service.cluster.identity.node();
    let others: Vec<NodeId> =
        state.hosts().map(|host| host.id).filter(|host| *host != me && state.can_stand_in(*host, pool)).collect();
    // Hosts that joined one after the other often share a switch.
    let asked = others.iter().step_by(others.len().div_ceil(ASKED_HOSTS_MAX).max(1));
    let replies = join_all(asked.map(|host| service.peers.query(*host, ask::SharedPools))).await;
    replies.into_iter().flatten().flatten().any(|usage| usage.pool == pool.id && usage.space.is_ok())
}
