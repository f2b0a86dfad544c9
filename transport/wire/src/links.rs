//! A node's additional network links. Link 0 is its main address; links with the same number are on the same network.

use alloc::collections::BTreeSet;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// Most links of one node, including its main address.
pub const LINKS_MAX: u8 = 4;

/// A kind of traffic that can have a link of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LinkPurpose {
    /// Raft, heartbeats, leases and management.
    Consensus,
    /// Guests' disk writes, and copies of replicas.
    Storage,
    /// The memory of migrating guests.
    Migration,
    /// The epochs of guests in lockstep.
    Lockstep,
}

/// An additional link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLink {
    /// The node's address on it.
    pub address: SocketAddr,
    /// The traffic that prefers it. Any link carries any traffic when others fail.
    pub purposes: BTreeSet<LinkPurpose>,
}
