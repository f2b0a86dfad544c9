//! The shutdown of the whole cluster.

use serde::{Deserialize, Serialize};

/// The progress of the cluster's shutdown, or of the start after it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ClusterShutdownView {
    /// True while no VM may start.
    pub shut_down: bool,
    /// True while the VMs start again, one priority after the other.
    pub starting: bool,
    /// VMs that run on hosts that are up.
    pub running: Vec<String>,
    /// VMs on hosts that are down. Their guests cannot be asked to shut down.
    pub unreachable: Vec<String>,
    /// Hosts that have yet to restart before the VMs start by themselves.
    pub awaited_hosts: Vec<String>,
}
