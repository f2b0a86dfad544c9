//! CPU, memory, disk and network usage of VMs and hosts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Averages over a few seconds. A host's disk and network figures are the sums over its VMs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Usage")]
pub struct ResourceUsageSample {
    /// End of the interval by the host's clock, in milliseconds since 1970.
    pub at: u64,
    /// Utilisation of all its CPUs. A VM's figure includes QEMU's overhead, so it may exceed 100.
    pub cpu_percent: f64,
    /// For a VM, the memory that its guest has ever written; for a host, all memory that is not available.
    pub memory_bytes: u64,
    /// Disk read rate.
    pub read_bytes_per_s: u64,
    /// Disk write rate.
    pub written_bytes_per_s: u64,
    /// Completed disk requests per second.
    pub requests_per_s: f64,
    /// Average disk latency in microseconds; `null`: there were no requests.
    pub wait_us: Option<u64>,
    /// Network receive rate.
    pub received_bytes_per_s: u64,
    /// Network transmit rate.
    pub sent_bytes_per_s: u64,
}

/// The latest figures. Omits unresponsive hosts, and VMs that are not running or have just arrived on their host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UsageView {
    /// Hosts, by name.
    pub nodes: BTreeMap<String, ResourceUsageSample>,
    /// VMs, by name.
    pub vms: BTreeMap<String, ResourceUsageSample>,
}
