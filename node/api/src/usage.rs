//! The use that VMs and hosts make of processors, memory, disks and network.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The averages over a few seconds. The disks and the network of a host are those of its VMs, in sum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Usage {
    /// The end of those seconds by the host's clock, in milliseconds since 1970.
    pub at: u64,
    /// Of all its processors. The work of a VM's QEMU counts, too, so this may be above 100.
    pub cpu_percent: f64,
    /// Of a VM: the memory that its guest has ever written to. Of a host: all that is not available.
    pub memory_bytes: u64,
    /// Read from disks.
    pub read_bytes_per_s: u64,
    /// Written to them.
    pub written_bytes_per_s: u64,
    /// Requests to them that were answered.
    pub requests_per_s: f64,
    /// The average time that one took, in microseconds; `null`: there was none.
    pub wait_us: Option<u64>,
    /// Received from the network.
    pub received_bytes_per_s: u64,
    /// Sent to it.
    pub sent_bytes_per_s: u64,
}

/// The latest figures. Hosts that do not answer, and VMs that do not run or have just come to their host, are left out.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UsageView {
    /// Hosts, by name.
    pub nodes: BTreeMap<String, Usage>,
    /// VMs, by name.
    pub vms: BTreeMap<String, Usage>,
}
