//! Limits on the resources of a VM.

use serde::{Deserialize, Serialize};

/// Limits on a VM's resources. They apply immediately. In a change, an omitted limit stays and 0 removes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct VmLimits {
    /// Read and write requests per second, for all disks together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iops: Option<u64>,
    /// Bytes read and written per second, for all disks together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes_per_s: Option<u64>,
    /// Bytes per second in each direction, for all NICs together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub net_bytes_per_s: Option<u64>,
    /// Share of a busy host's CPUs relative to other VMs, 1 to 10000; 100 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_weight: Option<u64>,
}

impl VmLimits {
    /// Overrides the limits that `changes` has.
    #[must_use]
    pub fn with_changes(self, changes: Self) -> Self {
        // A limit of 0 in the changes removes it.
        self.zip(changes, |old, new| new.or(old).filter(|limit| *limit != 0))
    }

    /// The changes that turn these limits into `new`.
    #[must_use]
    pub fn changes_to(self, new: Self) -> Self {
        self.zip(new, |old, new| if old == new { None } else { Some(new.unwrap_or(0)) })
    }

    fn zip(self, other: Self, each: impl Fn(Option<u64>, Option<u64>) -> Option<u64>) -> Self {
        Self {
            iops: each(self.iops, other.iops),
            disk_bytes_per_s: each(self.disk_bytes_per_s, other.disk_bytes_per_s),
            net_bytes_per_s: each(self.net_bytes_per_s, other.net_bytes_per_s),
            cpu_weight: each(self.cpu_weight, other.cpu_weight),
        }
    }
}
