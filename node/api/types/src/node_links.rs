//! A node's additional network links. Link 0 is its main address; links with the same number are on the same network.

use serde::{Deserialize, Serialize};

/// A kind of traffic between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LinkTraffic {
    /// Raft, heartbeats, leases and management.
    Consensus,
    /// Guests' disk writes, and copies of replicas.
    Storage,
    /// The memory of migrating guests.
    Migration,
    /// The epochs of guests in lockstep.
    Lockstep,
}

/// Add a link to a node, or change the traffic of the link that has this address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddNodeLink {
    /// An IP address of the host, with a UDP port; by default that of its main address.
    pub address: String,
    /// 1 to 3; by default the lowest that is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u8>,
    /// The traffic that prefers it. Any link carries any traffic when others fail.
    #[serde(default)]
    pub traffic: Vec<LinkTraffic>,
}

/// An additional link of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NodeLinkView {
    pub number: u8,
    /// The node's address on it.
    pub address: String,
    /// The traffic that prefers it.
    pub traffic: Vec<LinkTraffic>,
}
