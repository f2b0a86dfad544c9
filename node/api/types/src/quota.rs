//! Quotas on the VMs and volumes that have a tag.

use serde::{Deserialize, Serialize};

use crate::{VmLimits, VmPlacementPriority};

/// The quota of a tag. It binds all users but admins without limits. An omitted value is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SetQuota {
    /// vCPUs of all its VMs, running or not.
    pub vcpus: Option<u64>,
    /// Their memory, in MiB.
    pub memory_mib: Option<u64>,
    /// The sizes of its volumes and their snapshots, in bytes. Replicas do not count.
    pub storage_bytes: Option<u64>,
    /// The highest limits that one VM may get. A new VM gets these unless it has lower ones.
    pub vm_limits: VmLimits,
    /// The highest priority that a VM may get.
    pub priority: Option<VmPlacementPriority>,
}

/// A quota, and how much of it is used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct QuotaView {
    pub tag: String,
    /// As in [`SetQuota`]; `null` is no limit.
    pub vcpus: Option<u64>,
    /// Likewise.
    pub memory_mib: Option<u64>,
    /// Likewise.
    pub storage_bytes: Option<u64>,
    /// Likewise.
    pub vm_limits: VmLimits,
    /// Likewise.
    pub priority: Option<VmPlacementPriority>,
    /// vCPUs in use.
    pub used_vcpus: u64,
    /// Memory in use, in MiB.
    pub used_memory_mib: u64,
    /// Storage in use, in bytes.
    pub used_storage_bytes: u64,
}
