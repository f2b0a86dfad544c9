//! Pools: storage on nodes for the replicas of volumes.

use serde::{Deserialize, Serialize};

/// State of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PoolState {
    /// Its node can use it.
    Ready,
    /// Its node cannot use it.
    Failed,
    /// Its node does not respond.
    #[serde(other)]
    Unknown,
}

/// A pool. Some fields come from its node, and are `null` if it does not respond or cannot use the pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PoolView {
    /// Full name, as `NODE:POOL`.
    pub place: String,
    /// Its node.
    pub node: String,
    /// Its name on that node.
    pub name: String,
    /// Path of its directory or device on that node.
    pub path: String,
    /// State.
    pub state: PoolState,
    /// Reason for a fault or an unknown state, or a warning.
    pub why: Option<String>,
    /// Size of its file system, in bytes.
    pub size_bytes: Option<u64>,
    /// Free space, in bytes.
    pub free_bytes: Option<u64>,
    /// Space used by replicas in bytes, excluding holes. Data shared by snapshots and clones counts once.
    pub used_bytes: Option<u64>,
    /// Provisioned space in bytes: the full size of all its replicas.
    pub promised_bytes: u64,
    /// Number of its replicas.
    pub replicas: u64,
    /// Time at which it was added.
    pub since: u64,
}

/// Request for a new pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddPool {
    /// Its name, unique on its node.
    pub name: String,
    /// Absolute path of the directory or device, without symbolic links: their targets could change.
    pub path: String,
    /// Its node; by default the responding node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}
