//! Tells the log what this host's probes find out about the shared pools, since the choice of gateways depends on it:
//!
//! - Only this host has lost its path to a pool. Others are the gateways of its volumes meanwhile, so its guests keep running.
//! - The NFS server of a pool is in its grace period. No gateway moves meanwhile unless it has failed, since its successor
//!   could not open the files.
//! - The hosts reach different NFS servers at a pool's address. No gateway moves at all, since none could be fenced.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::{join_all, join3};
use pollux_pools::PoolUsage;
use pollux_state::{
    ClusterState, Command,
    feature_level::SERVER_SPLITS_SINCE,
    id::{NodeId, PoolId},
    shared_pool::SharedStorage,
    volume::Pool,
};
use tokio::time::{Instant, sleep};

use super::SharedPoolReports;
use crate::{peers::rpc::ask, services::VolumeService};

const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// When Ceph itself fails or returns, the hosts notice that one after the other, and no gateway should move.
const PATH_REPORT_DELAY: Duration = Duration::from_secs(4);
/// The hosts that are asked whether they reach a pool. While Ceph is down, every host asks.
const ASKED_HOSTS_MAX: usize = 4;

const GRACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// This host's last probe may be older than the one by which another host has reported the beginning.
const GRACE_END_REPORT_DELAY: Duration = Duration::from_secs(4);

const SPLIT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// When a standby server takes the address over, the hosts notice that one after the other.
const SPLIT_REPORT_DELAY: Duration = Duration::from_secs(8);

/// An entry that would bring the log in line with a pool's probe.
struct Report {
    command: Command,
    /// The time for which the two must have differed before it is proposed.
    delay: Duration,
}

/// Never returns.
pub(crate) async fn report_shared_pools(service: &VolumeService) {
    // Separately, so that a wait for other hosts does not delay the report of a grace period.
    let paths =
        keep_reporting(service, PATH_CHECK_INTERVAL, async |pool, usage| path_report(service, pool, usage).await);
    let grace_periods =
        keep_reporting(service, GRACE_CHECK_INTERVAL, async |pool, usage| grace_period_report(pool, usage));
    let splits = keep_reporting(service, SPLIT_CHECK_INTERVAL, async |pool, _| split_report(service, pool).await);
    join3(paths, grace_periods, splits).await;
}

async fn keep_reporting(
    service: &VolumeService,
    interval: Duration,
    due_report: impl AsyncFn(&Pool, &PoolUsage) -> Option<Report>,
) {
    let mut due_since = BTreeMap::<PoolId, Instant>::new();
    loop {
        sleep(interval).await;
        let before = std::mem::take(&mut due_since);
        for usage in super::pools::shared_usage(&service.local) {
            let state = service.cluster.applied();
            let Some(pool) = state.pools.get(&usage.pool) else { continue };
            let Some(Report { command, delay }) = due_report(pool, &usage).await else { continue };

            let since = before.get(&pool.id).copied().unwrap_or_else(Instant::now);
            if since.elapsed() < delay {
                due_since.insert(pool.id, since);
            } else if let Err(error) = service.cluster.propose(command.clone()).await {
                tracing::info!(%error, pool = pool.name, ?command, "cannot report on a shared pool");
            }
        }
    }
}

fn grace_period_report(pool: &Pool, usage: &PoolUsage) -> Option<Report> {
    let is_active = usage.space.as_ref().ok()?.is_in_grace_period;
    if pool.is_in_grace_period == is_active {
        return None;
    }
    let delay = if is_active { Duration::ZERO } else { GRACE_END_REPORT_DELAY };
    Some(Report { command: Command::ReportGracePeriod { pool: pool.id, is_active }, delay })
}

/// One host compares the servers of all.
async fn split_report(service: &VolumeService, pool: &Pool) -> Option<Report> {
    let state = service.cluster.applied();
    let down = &state.recorded_availability.down;
    let first_up = state.hosts().map(|host| host.id).find(|host| !down.contains(host));
    let is_nfs = matches!(pool.storage.as_deref(), Some(SharedStorage::Nfs(_)));
    if !is_nfs || state.level < SERVER_SPLITS_SINCE || first_up != Some(service.cluster.identity.node()) {
        return None;
    }

    let reports = SharedPoolReports::collect(&service.peers, &state, down).await;
    let servers: Vec<&str> =
        reports.of(pool.id).filter_map(|(_, usage)| usage.space.as_ref().ok()?.server.as_deref()).collect();
    let is_split =
        is_split(&servers, state.hosts().count()).filter(|is_split| *is_split != pool.has_several_servers)?;
    Some(Report { command: Command::ReportServerSplit { pool: pool.id, is_split }, delay: SPLIT_REPORT_DELAY })
}

/// Whether the hosts reach different servers. `None`: those that report agree, but a silent one may have writes in
/// flight to another.
fn is_split(servers: &[&str], hosts: usize) -> Option<bool> {
    let is_split = servers.iter().collect::<BTreeSet<_>>().len() > 1;
    (is_split || servers.len() == hosts).then_some(is_split)
}

async fn path_report(service: &VolumeService, pool: &Pool, usage: &PoolUsage) -> Option<Report> {
    let is_lost = usage.space.is_err();
    if pool.unreachable_from.contains(&service.cluster.identity.node()) == is_lost {
        return None;
    }
    if is_lost && !is_reached_by_another(service, &service.cluster.applied(), pool).await {
        return None;
    }
    Some(Report { command: Command::ReportPoolPath { pool: pool.id, is_lost }, delay: PATH_REPORT_DELAY })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_hosts_show_a_split_but_only_all_show_its_end() {
        assert_eq!(is_split(&["a", "b"], 3), Some(true));
        assert_eq!(is_split(&["a", "a"], 3), None);
        assert_eq!(is_split(&["a", "a", "a"], 3), Some(false));
    }
}
