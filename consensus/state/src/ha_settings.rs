//! The suspension of automatic healing: by a user, or because many nodes failed together.

use serde::{Deserialize, Serialize};

use crate::UnixMs;

/// If more than one in this many nodes stops responding together, the cause is a network failure or an isolated leader,
/// not dead hosts.
pub const STORM_DIVISOR: usize = 3;

/// User overrides for HA restarts. Both expire, by the clock of the node that set them: a cluster paused for an hour
/// must not stay paused forever.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HaRestartOverrides {
    /// Nothing is restarted until then.
    #[serde(default)]
    pub paused_until: UnixMs,
    /// Until then VMs are restarted even if many nodes are unresponsive, because an operator has checked.
    #[serde(default)]
    pub despite_storm_until: UnixMs,
}

/// A reason why VMs are not restarted now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HaSuspension {
    /// A user paused it until then.
    Paused(UnixMs),
    /// The cluster is being shut down, so its hosts are expected to go.
    Shutdown,
    /// Too many nodes are unresponsive at once.
    Storm {
        /// Nodes that stopped responding together.
        unresponsive: usize,
        /// Nodes that were in service until then.
        total: usize,
    },
}

/// True if so many nodes failing together, out of `total`, suspend healing.
#[must_use]
pub const fn is_storm(unresponsive: usize, total: usize) -> bool {
    unresponsive > 1 && unresponsive * STORM_DIVISOR > total
}
