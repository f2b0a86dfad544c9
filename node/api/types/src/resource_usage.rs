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
    /// Share of the time for which a vCPU was ready to run, but waited for a core. For a host, the mean of its VMs.
    #[serde(default)]
    pub cpu_wait_percent: f64,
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
    /// The part of `wait_us` that replicas on other hosts took. Each request counts for the replica that answered last.
    #[serde(default)]
    pub replica_wait_us: u64,
    /// The part of `wait_us` on the link to those replicas.
    #[serde(default)]
    pub link_wait_us: u64,
    /// The part of `wait_us` in which requests waited for the VM's disk limits. The rest is the local disk's.
    #[serde(default)]
    pub limit_wait_us: u64,
    /// Network receive rate.
    pub received_bytes_per_s: u64,
    /// Network transmit rate.
    pub sent_bytes_per_s: u64,
}

impl ResourceUsageSample {
    /// The part of the disk latency that the replica on the guest's own host took, in microseconds.
    #[must_use]
    pub fn local_wait_us(&self) -> u64 {
        let others = [self.replica_wait_us, self.link_wait_us, self.limit_wait_us];
        others.into_iter().fold(self.wait_us.unwrap_or(0), u64::saturating_sub)
    }
}

/// The latest figures. Omits unresponsive hosts, and VMs that are not running or have just arrived on their host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UsageView {
    /// Hosts, by name.
    pub nodes: BTreeMap<String, ResourceUsageSample>,
    /// VMs, by name.
    pub vms: BTreeMap<String, ResourceUsageSample>,
}
