//! HA settings: VMs of a failed host are restarted on other nodes, unless that is suspended.

use serde::{Deserialize, Serialize};

use crate::UnixMs;

/// If more than one in this many nodes is unresponsive at once, the cause is a network failure or an isolated leader,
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
    /// Too many nodes are unresponsive at once.
    Storm {
        /// Unresponsive nodes.
        unresponsive: usize,
        /// Nodes that ever started.
        total: usize,
    },
}

impl HaRestartOverrides {
    /// The reason why restarts are suspended at `now`, if any, given the numbers of unresponsive nodes and of nodes
    /// that ever started.
    #[must_use]
    pub fn suspension(&self, now: UnixMs, unresponsive: usize, total: usize) -> Option<HaSuspension> {
        if now < self.paused_until {
            return Some(HaSuspension::Paused(self.paused_until));
        }
        let storm = unresponsive > 1 && unresponsive * STORM_DIVISOR > total && now >= self.despite_storm_until;
        storm.then_some(HaSuspension::Storm { unresponsive, total })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storm_needs_several_hosts_and_over_a_third() {
        let usual = HaRestartOverrides::default();
        assert_eq!(usual.suspension(10, 1, 3), None);
        assert_eq!(usual.suspension(10, 1, 2), None, "one host of any number may die");
        assert_eq!(usual.suspension(10, 2, 6), None);
        assert_eq!(usual.suspension(10, 2, 5), Some(HaSuspension::Storm { unresponsive: 2, total: 5 }));
        let overridden = HaRestartOverrides { despite_storm_until: 20, ..usual };
        assert_eq!(overridden.suspension(10, 2, 5), None, "an operator has overridden it");
        assert_eq!(
            overridden.suspension(20, 2, 5),
            Some(HaSuspension::Storm { unresponsive: 2, total: 5 }),
            "the override expires"
        );
    }

    #[test]
    fn ha_pause_expires_automatically() {
        let paused = HaRestartOverrides { paused_until: 20, ..HaRestartOverrides::default() };
        assert_eq!((paused.suspension(19, 1, 3), paused.suspension(20, 1, 3)), (Some(HaSuspension::Paused(20)), None));
    }
}
