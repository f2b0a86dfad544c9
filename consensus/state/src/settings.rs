//! Cluster-wide settings: what the cluster does without an operator.

use alloc::string::String;

use serde::{Deserialize, Serialize};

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
    /// The time after which a lost replica is rebuilt, in milliseconds. `None`: never.
    #[must_use]
    pub const fn rebuild_after_ms(&self) -> Option<u64> {
        match self.rebuild {
            RebuildPolicy::After(ms) => Some(ms),
            RebuildPolicy::Unset | RebuildPolicy::Off => None,
        }
    }
}
