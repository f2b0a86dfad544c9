//! Requests that modify existing objects.

use serde::{Deserialize, Serialize};

/// Restart a VM, with its pending changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartVm {
    /// Cut the power instead of pressing the power button.
    #[serde(default)]
    pub force: bool,
}

/// Add vCPUs or memory to a running VM. Omitted fields stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GrowVm {
    /// The new number of vCPUs, at most its `max_vcpus`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// The new memory in MiB, at most its `max_memory_mib`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
}

/// Change a volume. No VM may be running with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetVolume {
    /// Serial number in the guest: 1 to 20 letters, digits, `-`, `_` and `.`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// Number of replicas that it should have: 1 to 3, and no fewer than it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// All tags of a volume that no VM has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<String>>,
    /// The site whose files define it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub managed_by: Option<String>,
}

/// Request to give an existing volume another name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RenameVolume {
    /// New name.
    pub name: String,
}

/// Override: declare a volume's in-sync replicas permanently lost, and continue with a stale replica alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "AcceptReplica", deny_unknown_fields)]
pub struct AcceptStaleReplicaRequest {
    /// Its pool, as `NODE:POOL`.
    pub from: String,
    /// The operator who declares the others lost.
    pub operator: String,
    /// Expected generation.
    pub generation: u64,
    /// Expected version of the replica set.
    pub version: u64,
}
