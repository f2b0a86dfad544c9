//! Checks that a pool responds, and finds its free space.

use serde::Deserialize;

use super::connection::ConnectedPool;
use crate::{
    control_protocol::CephPoolSpace,
    error::{CephContext as _, RbdError},
};

/// It never exists, but only an OSD can say so.
const PROBE_OBJECT: &str = "pollux.probe";

/// The output of `ceph df detail`.
#[derive(Deserialize)]
struct UsageReport {
    pools: Vec<PoolReport>,
}

#[derive(Deserialize)]
struct PoolReport {
    id: i64,
    stats: PoolStatistics,
}

#[derive(Deserialize)]
struct PoolStatistics {
    stored: u64,
    max_avail: u64,
    /// 0: it has none.
    #[serde(default)]
    quota_bytes: u64,
}

/// `None`: the monitors have no statistics of the pool.
pub(super) fn probe(pool: ConnectedPool) -> Result<Option<CephPoolSpace>, RbdError> {
    pool.objects.read(PROBE_OBJECT, &mut [0]).context("read from the pool")?;
    let command = cr#"{"prefix": "df", "detail": "detail", "format": "json"}"#;
    let report = pool.connection.monitor_command(command).context("ask for the pool's space")?;
    Ok(space_in(&report, pool.objects.id()))
}

fn space_in(report: &[u8], pool: i64) -> Option<CephPoolSpace> {
    let report: UsageReport = serde_json::from_slice(report).ok()?;
    let PoolStatistics { stored, max_avail, quota_bytes } =
        report.pools.into_iter().find(|reported| reported.id == pool)?.stats;
    let free = if quota_bytes == 0 { max_avail } else { max_avail.min(quota_bytes.saturating_sub(stored)) };
    // A manager that has just started reports zeros.
    (stored > 0 || free > 0).then_some(CephPoolSpace { stored, free })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_limits_the_free_space() {
        let report = br#"{"pools": [
            {"id": 1, "stats": {"stored": 30, "max_avail": 900, "quota_bytes": 0}},
            {"id": 2, "stats": {"stored": 30, "max_avail": 900, "quota_bytes": 100}},
            {"id": 3, "stats": {"stored": 130, "max_avail": 900, "quota_bytes": 100}},
            {"id": 4, "stats": {"stored": 0, "max_avail": 0}}]}"#;
        let free = [1, 2, 3, 4, 5].map(|pool| space_in(report, pool).map(|space| space.free));
        assert_eq!(free, [Some(900), Some(70), Some(0), None, None]);
    }
}
