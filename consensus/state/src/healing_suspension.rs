//! Decides whether automatic healing is suspended.

use alloc::{collections::BTreeSet, vec::Vec};

use crate::{
    ClusterState, UnixMs,
    ha_settings::{HaSuspension, is_storm},
    id::{Incarnation, NodeId},
    settings::REBUILD_AFTER_MS_DEFAULT,
};

impl ClusterState {
    /// The reason why automatic restarts, rebuilds and migrations are suspended at `now`, if any.
    #[must_use]
    pub fn healing_suspension(&self, down: &BTreeSet<NodeId>, now: UnixMs) -> Option<HaSuspension> {
        if self.shutdowns.is_cluster_stopping() {
            return Some(HaSuspension::Shutdown);
        }
        if now < self.ha_overrides.paused_until {
            return Some(HaSuspension::Paused(self.ha_overrides.paused_until));
        }
        // The rest looks for a storm: so many nodes failing together that the network is the likelier cause. An
        // operator who has checked can turn that off for a while.
        if now < self.ha_overrides.despite_storm_until {
            return None;
        }

        let mut in_service = 0;
        let mut failure_times = Vec::new();
        for node in self.nodes.values() {
            // A node that never started is not in service. An unresponsive drained host is being upgraded, not dead.
            if node.incarnation == Incarnation::default() || node.drain.is_some() {
                continue;
            }
            in_service += 1;
            if down.contains(&node.id) {
                // A failure that the log has not recorded yet counts as happening now.
                failure_times.push(self.recorded_availability.down_since.get(&node.id).copied().unwrap_or(now));
            }
        }
        // Failures count as one event if they follow each other before a rebuild would begin. The default delay caps
        // that, also if rebuilds are turned off.
        let window_ms = self.settings.rebuild_after_ms().unwrap_or(u64::MAX).min(REBUILD_AFTER_MS_DEFAULT);
        find_storm(failure_times, window_ms, in_service)
    }
}

/// Finds a storm: so many of the `total` nodes failing together that the network is the likelier cause. `failures` are
/// the times at which nodes failed. They count as one event if each follows the last within `window_ms`. Hosts that
/// died earlier count neither as part of it, nor towards the total.
fn find_storm(mut failures: Vec<UnixMs>, window_ms: u64, mut total: usize) -> Option<HaSuspension> {
    failures.sort_unstable();
    for together in failures.chunk_by(|one, next| next - one < window_ms) {
        if is_storm(together.len(), total) {
            return Some(HaSuspension::Storm { unresponsive: together.len(), total });
        }
        total -= together.len();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ha_settings::HaRestartOverrides;

    fn storm(failures: &[UnixMs], total: usize) -> Option<(usize, usize)> {
        let Some(HaSuspension::Storm { unresponsive, total }) = find_storm(failures.into(), 100, total) else {
            return None;
        };
        Some((unresponsive, total))
    }

    #[test]
    fn storm_needs_several_hosts_and_over_a_third() {
        assert_eq!(storm(&[0], 2), None, "one host of any number may die");
        assert_eq!(storm(&[0, 0], 6), None);
        assert_eq!(storm(&[0, 0], 5), Some((2, 5)));
    }

    #[test]
    fn only_hosts_that_fail_together_count() {
        assert_eq!(storm(&[200, 0, 100], 7), None);
        assert_eq!(storm(&[0, 99, 198], 7), Some((3, 7)), "a failure that spreads");
        assert_eq!(storm(&[0, 500, 1_000, 1_010], 7), Some((2, 5)), "two of the remaining five");
    }

    #[test]
    fn ha_pause_expires_automatically() {
        let ha_overrides = HaRestartOverrides { paused_until: 20, ..HaRestartOverrides::default() };
        let state = ClusterState { ha_overrides, ..ClusterState::default() };
        assert_eq!(
            [19, 20].map(|now| state.healing_suspension(&BTreeSet::new(), now)),
            [Some(HaSuspension::Paused(20)), None]
        );
    }
}
