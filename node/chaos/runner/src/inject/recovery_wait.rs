//! Waits for the cluster to recover before the next fault.
//!
//! Meanwhile the operator cleans up after its jobs; the cluster repairs everything else itself.

use std::time::{Duration, Instant};

use crate::{
    cluster_status::inventory::ClusterInventory,
    inject::{careless_operator, operator_jobs},
    lab::lab_setup::{RECOVERY_TIMEOUT, RunningLabTestbed},
    scenario::fault::Fault,
};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The cluster did not recover.
#[derive(Debug, thiserror::Error)]
pub enum PostFaultRecoveryError {
    #[error("the daemon of {0} exited unexpectedly")]
    DaemonExited(String),
    #[error(transparent)]
    Cleanup(#[from] operator_jobs::ChaosOperatorCliError),
    #[error("the failed hardware cannot be replaced: {0:#}")]
    Replacement(anyhow::Error),
    #[error("{0:#}")]
    Advice(anyhow::Error),
    #[error("the cluster is still unhealthy after {waited_s} s: {finding}")]
    Timeout { waited_s: u64, finding: String },
}

/// Waits until the cluster is healthy and returns its state; `None` if interrupted.
///
/// # Errors
/// A problem remains after [`RECOVERY_TIMEOUT`], a daemon exited unexpectedly, or a cleanup command violated the CLI
/// contract.
pub fn wait_healthy(testbed: &RunningLabTestbed) -> Result<Option<ClusterInventory>, PostFaultRecoveryError> {
    wait(testbed, ClusterInventory::first_problem)
}

/// Waits for the recovery from a fault, and returns the cluster's state with the time until its redundancy was back.
/// Lost hardware is replaced only after that.
///
/// # Errors
/// As for [`wait_healthy`], or the replacement fails.
pub fn recover(
    testbed: &mut RunningLabTestbed,
    fault: &Fault,
) -> Result<Option<(ClusterInventory, Duration)>, PostFaultRecoveryError> {
    let started = Instant::now();
    if testbed.is_careless {
        // Its changes may have left the VMs nothing to survive a second loss with.
        let healthy = careless_operator::follow_advice(testbed).map_err(PostFaultRecoveryError::Advice)?;
        return Ok(healthy.map(|inventory| (inventory, started.elapsed())));
    }
    let Some(lost) = fault.lost_node() else {
        return Ok(wait_healthy(testbed)?.map(|inventory| (inventory, started.elapsed())));
    };

    // An inventory needs a response from every node in the list, and a dead host never gives one.
    if matches!(fault, Fault::Dead { .. }) {
        testbed.nodes.remove(&lost);
    }
    let Some(redundant) = wait(testbed, |inventory| inventory.redundancy_problem(&lost))? else { return Ok(None) };
    let took = started.elapsed();
    match testbed.replace_hardware(&lost, &redundant) {
        Err(_) if testbed.interrupt.is_set() => Ok(None),
        Err(error) => Err(PostFaultRecoveryError::Replacement(error)),
        Ok(()) => Ok(wait_healthy(testbed)?.map(|inventory| (inventory, took))),
    }
}

fn wait(
    testbed: &RunningLabTestbed,
    find_problem: impl Fn(&ClusterInventory) -> Option<String>,
) -> Result<Option<ClusterInventory>, PostFaultRecoveryError> {
    let started = Instant::now();
    while !testbed.interrupt.is_set() {
        if let Some(node) = testbed.stopped_node() {
            return Err(PostFaultRecoveryError::DaemonExited(node));
        }
        let reason = match testbed.nodes.inventory() {
            Err(reason) => reason.to_string(),
            Ok(inventory) => {
                let cleanup = inventory.cleanup_commands();
                let problem = find_problem(&inventory);
                for command in &cleanup {
                    // A refused command is retried after the next poll.
                    let _ = operator_jobs::run_command(testbed, 0, command)?;
                }
                match (problem, cleanup.first()) {
                    (None, None) => return Ok(Some(inventory)),
                    (Some(reason), _) => reason,
                    (None, Some(command)) => format!("it does not accept `pollux {}`", command.join(" ")),
                }
            }
        };
        if started.elapsed() > RECOVERY_TIMEOUT {
            return Err(PostFaultRecoveryError::Timeout { waited_s: started.elapsed().as_secs(), finding: reason });
        }
        testbed.interrupt.sleep(POLL_INTERVAL);
    }
    Ok(None)
}
