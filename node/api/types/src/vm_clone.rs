//! Clones of VMs.

use serde::{Deserialize, Serialize};

/// Create a stopped VM with the settings of another, new MAC addresses, and the present content of its disks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloneVm {
    /// Name of the new VM.
    pub to: String,
    /// One replica of each volume in each of these pools (`NODE:POOL`); by default in the pools of the original.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
    /// Give the new VM the original's entire cloud-init configuration, such as `packages` and `runcmd`. Otherwise it
    /// gets only the login and system settings, unless the original was never started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_cloud_init: bool,
}
