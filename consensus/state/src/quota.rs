//! Quotas: limits on the VMs and volumes that have a tag. They bind all users but admins without limits.

use alloc::{collections::BTreeSet, format, string::String};

use serde::{Deserialize, Serialize};

use crate::{
    invalid_setting::InvalidSetting,
    vm::{Vm, VmPlacementPriority, VmSpec},
    vm_limits::VmLimits,
};

/// The quota of one tag. `None` is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quota {
    /// vCPUs of all its VMs, running or not.
    pub vcpus: Option<u64>,
    /// Their memory, in MiB.
    pub memory_mib: Option<u64>,
    /// The sizes of its volumes and their snapshots, in bytes. Replicas do not count.
    pub storage_bytes: Option<u64>,
    /// The highest limits that one VM may get.
    pub vm_limits: VmLimits,
    /// The highest priority that a VM may get.
    pub priority: Option<VmPlacementPriority>,
}

/// The amounts that count against a quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QuotaUsage {
    /// As [`Quota::vcpus`].
    pub vcpus: u64,
    /// As [`Quota::memory_mib`].
    pub memory_mib: u64,
    /// As [`Quota::storage_bytes`].
    pub storage_bytes: u64,
}

impl QuotaUsage {
    /// Adds a VM with its size now or at its next start, whichever is larger.
    pub(crate) fn add_vm(&mut self, vm: &Vm) {
        let next: &VmSpec = vm.next_start_spec();
        self.vcpus += u64::from(vm.spec.vcpus.max(next.vcpus));
        self.memory_mib += vm.spec.memory_mib.max(next.memory_mib);
    }

    /// True if any amount is larger than in `other`.
    pub(crate) fn exceeds(&self, other: &Self) -> bool {
        self.vcpus > other.vcpus || self.memory_mib > other.memory_mib || self.storage_bytes > other.storage_bytes
    }
}

impl Quota {
    pub(crate) fn validate(&self, tag: &str) -> Result<(), InvalidSetting> {
        crate::annotations::check_tags(&BTreeSet::from([String::from(tag)]))?;
        let VmLimits { iops, disk_bytes_per_s, net_bytes_per_s, cpu_weight } = self.vm_limits;
        for (setting, value, range) in [
            ("iops", iops, crate::vm_limits::IOPS),
            ("disk-bandwidth", disk_bytes_per_s, crate::vm_limits::BYTES_PER_S),
            ("net-bandwidth", net_bytes_per_s, crate::vm_limits::BYTES_PER_S),
            ("cpu-weight", cpu_weight, crate::vm_limits::CPU_WEIGHT),
        ] {
            if let Some(value) = value
                && !range.contains(&value)
            {
                return Err(InvalidSetting(setting, format!("{value}; give {} to {}", range.start(), range.end())));
            }
        }
        Ok(())
    }
}
