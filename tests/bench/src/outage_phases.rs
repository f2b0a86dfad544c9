//! The phases of an outage, as recorded by the cluster.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use pollux_chaos::cluster::cli_json::{ClusterStatusJson, Failover, Failovers};
use pollux_lab::LabHost;

use crate::testbed::BenchTestbed;

/// Longest wait for the record, once the guest answers.
const RECORD_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for the record of the latest failover of a kind. It is identified by its source, the failed host; the previous
/// failover had that as its target.
pub(crate) fn wait_for_failover(
    testbed: &BenchTestbed,
    via: &LabHost,
    kind: fn(Failovers) -> Option<Failover>,
    failed_node: &str,
) -> Result<Failover> {
    let program = testbed.programs.pollux.to_string_lossy();
    let started = Instant::now();
    loop {
        let status = BenchTestbed::run_on(via, &[&*program, "cluster", "status", "-o", "json"])?;
        let status: ClusterStatusJson = serde_json::from_str(&status)?;
        if let Some(last) = kind(status.failovers).filter(|last| last.from == failed_node) {
            return Ok(last);
        }
        ensure!(started.elapsed() < RECORD_TIMEOUT, "the cluster has no record of the loss of {failed_node}");
        thread::sleep(POLL_INTERVAL);
    }
}
