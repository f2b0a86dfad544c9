//! Measurements of two nodes and the network between them.

use serde::{Deserialize, Serialize};

use crate::{CheckView, LinkTraffic};

/// Measurements of two nodes, and what follows from them for migration, lockstep and mirrored volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PeerCheckView {
    /// Each link that carries traffic between them, in each direction.
    pub links: Vec<LinkMeasurement>,
    /// The node that served the request, and its peer.
    pub hosts: Vec<HostMeasurement>,
    /// The conclusions. `optional` is a warning, and `missing` rules a feature out.
    pub findings: Vec<CheckView>,
}

/// One direction of a link, as Pollux's encrypted connections use it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LinkMeasurement {
    /// The sending node.
    pub from: String,
    /// The receiving node.
    pub to: String,
    /// Number of the link; 0 for the nodes' main addresses.
    pub link: u8,
    /// The traffic that uses it.
    pub traffic: Vec<LinkTraffic>,
    /// True if the link is down or much slower than another, so that the traffic took that one. The figures are then
    /// not those of this link.
    pub failed_over: bool,
    /// Number of UDP ports from which copies are sent: 4, unless a firewall blocks them or nodes share an address.
    pub ports: u8,
    /// Throughput of a copy, in bytes per second.
    pub bytes_per_s: u64,
    /// True if the sender's `--bulk-bandwidth` applied to that.
    pub bandwidth_limited: bool,
    /// Packets of that copy that were lost, per thousand.
    pub lost_permille: u64,
    /// Median round-trip time without that copy, in microseconds.
    pub round_trip_us: u64,
    /// Longest round-trip time, in microseconds.
    pub round_trip_max_us: u64,
    /// MTU of the sender's route, in bytes; `null`: unknown.
    pub mtu: Option<u32>,
    /// Largest UDP payload that arrived, in bytes. Pollux sends at most 6,500.
    pub datagram_bytes: u16,
}

/// The storage and memory of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct HostMeasurement {
    /// Name of the node.
    pub node: String,
    /// The disk of its Raft log.
    pub log: SyncMeasurement,
    /// Its pools.
    pub pools: Vec<SyncMeasurement>,
    /// Time to scan one GiB of a guest's memory for dirty pages, in microseconds; `null`: it cannot track them.
    pub scan_us_per_gib: Option<u64>,
}

/// The time to sync a small write to a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SyncMeasurement {
    /// Name of the pool, or directory of the log.
    pub name: String,
    /// 90th percentile, in microseconds; `null`: see `error`.
    pub sync_us: Option<u64>,
    /// True if it is in memory, and so is lost with the power.
    pub in_memory: bool,
    /// Reason why it was not measured.
    pub error: Option<String>,
}
