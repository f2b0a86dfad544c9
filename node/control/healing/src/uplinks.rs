//! Decides when the uplink of a bridge counts as lost, and when as back. Times are milliseconds of a monotonic clock.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};

/// The time without a link after which an uplink is lost. A failover must be complete by TCP's third retransmission, after
/// 1.4 s: the fourth comes only after 3 s.
const NO_LINK_MS: u64 = 390;
/// The same if the port or the bridge itself is gone, as it is for a moment when the network configuration is reloaded.
const MISSING_MS: u64 = 10_000;
/// The time for which a lost uplink must be connected before its host gets VMs again.
const STABLE_MS: u64 = 30_000;

#[derive(Debug, Clone, Copy)]
struct Uplink {
    /// `None`: it no longer exists.
    connected: Option<bool>,
    since: u64,
    is_lost: bool,
}

/// The uplinks of one host. A bridge that has never had one is for guests only, and is ignored.
#[derive(Debug, Default)]
pub struct UplinkTracker(BTreeMap<String, Uplink>);

impl UplinkTracker {
    /// Records a sample: for each bridge that has uplinks, whether one is connected. Only bridges `in_use` are tracked.
    /// `reported` are those that the log has as lost, which matters after a restart of the daemon.
    pub fn update(
        &mut self,
        now: u64,
        sample: &BTreeMap<String, bool>,
        in_use: &BTreeSet<String>,
        reported: &BTreeSet<String>,
    ) {
        self.0.retain(|bridge, _| in_use.contains(bridge));
        for bridge in in_use {
            let connected = sample.get(bridge).copied();
            if connected.is_some() && !self.0.contains_key(bridge) {
                self.0.insert(bridge.clone(), Uplink { connected, since: now, is_lost: reported.contains(bridge) });
            }
            let Some(uplink) = self.0.get_mut(bridge) else { continue };
            if uplink.connected != connected {
                (uplink.connected, uplink.since) = (connected, now);
            }
            let elapsed = now.saturating_sub(uplink.since);
            uplink.is_lost = match connected {
                Some(true) => uplink.is_lost && elapsed < STABLE_MS,
                Some(false) => uplink.is_lost || elapsed >= NO_LINK_MS,
                None => uplink.is_lost || elapsed >= MISSING_MS,
            };
        }
    }

    /// The bridges whose uplink is down, or came back too recently to be trusted.
    #[must_use]
    pub fn lost(&self) -> BTreeSet<String> {
        self.0.iter().filter(|(_, it)| it.is_lost).map(|(bridge, _)| bridge.clone()).collect()
    }

    /// True if the uplink of this bridge is lost, and still down.
    #[must_use]
    pub fn is_down(&self, bridge: &str) -> bool {
        self.0.get(bridge).is_some_and(|it| it.is_lost && it.connected != Some(true))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    /// Whether the uplink counts as lost at the end of each period, which is given in samples of 200 ms.
    fn lost_after(periods: &[(Option<bool>, u64)]) -> Vec<bool> {
        let (mut tracker, mut now, in_use) = (UplinkTracker::default(), 0, ["br0".into()].into());
        let period = |&(connected, samples): &(Option<bool>, u64)| {
            for _ in 0..samples {
                now += 200;
                tracker.update(
                    now,
                    &connected.map(|it| ("br0".into(), it)).into_iter().collect(),
                    &in_use,
                    &BTreeSet::new(),
                );
            }
            !tracker.lost().is_empty()
        };
        periods.iter().map(period).collect()
    }

    #[test]
    fn flapping_uplink_stays_lost_until_it_is_stable() {
        let (up, down) = (Some(true), Some(false));
        let lost = lost_after(&[(up, 1), (down, 2), (up, 1), (down, 3), (up, 140), (down, 1), (up, 140), (up, 11)]);
        assert_eq!(lost, [false, false, false, true, true, true, true, false]);
    }

    #[test]
    fn missing_port_counts_only_if_there_was_one() {
        assert_eq!(lost_after(&[(None, 100), (Some(true), 1), (None, 40), (None, 11)]), [false, false, false, true]);
    }
}
