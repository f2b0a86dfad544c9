//! Cluster-wide settings: what the cluster does without an operator.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::vm::Protection;

/// The rebuild delay of a new cluster, in milliseconds: longer than a host's reboot.
pub const REBUILD_AFTER_MS_DEFAULT: u64 = 600_000;

/// The settings that `pollux cluster set` changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSettings {
    /// When lost replicas are rebuilt.
    pub rebuild: RebuildPolicy,
    /// True if the leader balances the hosts by itself.
    pub auto_balance: bool,
    /// The name of the pools that new volumes use unless their user names others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_pool: Option<String>,
    /// See [`Self::default_protection`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) default_protection: Option<Protection>,
    /// See [`Self::memory_overcommit_percent`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) memory_overcommit_percent: Option<u32>,
}

/// When lost replicas are rebuilt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebuildPolicy {
    /// Never. The cluster is older than this setting, and has not reached
    /// [`crate::feature_level::WANTED_REPLICAS_SINCE`].
    #[default]
    Unset,
    /// Never, by a user's choice.
    Off,
    /// After this many milliseconds.
    After(u64),
}

impl ClusterSettings {
    /// The protection of a new VM whose user names none, if the cluster can provide it.
    #[must_use]
    pub fn default_protection(&self) -> Protection {
        self.default_protection.unwrap_or(Protection::Restart)
    }

    /// The memory that the VMs of a host may have together, in percent of the host's.
    #[must_use]
    pub fn memory_overcommit_percent(&self) -> u32 {
        self.memory_overcommit_percent.unwrap_or(100)
    }

    /// The time after which a lost replica is rebuilt, in milliseconds. `None`: never.
    #[must_use]
    pub const fn rebuild_after_ms(&self) -> Option<u64> {
        match self.rebuild {
            RebuildPolicy::After(ms) => Some(ms),
            RebuildPolicy::Unset | RebuildPolicy::Off => None,
        }
    }
}
