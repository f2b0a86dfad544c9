//! Decides when the uplink of a bridge counts as lost, and when as back (docs/adr/0067). Times are milliseconds of a
//! monotonic clock.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};

use pollux_state::{ClusterState, id::NodeId, node::Node};

/// The time without carrier after which an uplink is lost. It is longer than the reset of a NIC, and leaves a failover
/// time to finish before TCP's fourth retransmission, after 3 s.
const NO_CARRIER_MS: u64 = 1_500;
/// The same if the port or the bridge is gone, or the MTU has just changed. Then somebody is reconfiguring the network,
/// and the NIC may have to negotiate its link again.
const RECONFIGURING_MS: u64 = 10_000;
/// The sum of shorter losses of carrier after which an uplink is lost, unless it is stable in between.
const FLAPPING_MS: u64 = 5_000;
/// The time for which an uplink must be connected to count as stable. Only then does its host get VMs again.
const STABLE_MS: u64 = 30_000;

/// The time in which the other hosts report the uplinks of a bridge that has come into use.
const FIRST_REPORTS_MS: u64 = 10_000;

/// The uplinks of the other hosts, which tell a missing uplink from a host-only bridge.
#[derive(Debug, Clone, Default)]
pub struct PeerUplinks {
    /// The bridges that have an uplink on any other host.
    on_any: BTreeSet<String>,
    /// Those that have one on most of the other hosts with such a bridge.
    on_most: BTreeSet<String>,
}

impl PeerUplinks {
    /// Those of all hosts but `me`.
    #[must_use]
    pub fn of(state: &ClusterState, me: NodeId) -> Self {
        let others = || state.hosts().filter(move |node| node.id != me);
        let names: BTreeSet<&String> = others().flat_map(|node| &node.uplinked_bridges).collect();
        let is_on_most = |bridge: &&String| {
            let with_uplink = others().filter(|node| node.uplinked_bridges.contains(*bridge));
            let lacks_uplink =
                |node: &&Node| node.capabilities.bridges.contains(*bridge) && !node.uplinked_bridges.contains(*bridge);
            with_uplink.count() > others().filter(lacks_uplink).count()
        };
        let on_most = names.iter().copied().filter(is_on_most).cloned().collect();
        Self { on_any: names.into_iter().cloned().collect(), on_most }
    }
}

/// The uplink of a bridge at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UplinkSample {
    /// There is no such bridge.
    NoBridge,
    /// The bridge has no uplink.
    NoPort,
    /// It has one.
    Port {
        /// True if it has carrier.
        connected: bool,
        /// Its MTU, in bytes.
        mtu: u32,
    },
}

impl UplinkSample {
    /// `None` without an uplink.
    const fn connected(self) -> Option<bool> {
        if let Self::Port { connected, .. } = self { Some(connected) } else { None }
    }
}

/// One bridge.
#[derive(Debug, Clone, Copy)]
struct Uplink {
    last: UplinkSample,
    sampled_at: u64,
    /// The time at which it was last connected, disconnected or removed.
    since: u64,
    /// True if this daemon has seen it with an uplink.
    had_port: bool,
    first_sampled_at: u64,
    /// True if another host had an uplink on it when this daemon began to watch it.
    was_expected_at_first: bool,
    /// Until then a loss of carrier is put down to a change of the MTU.
    reconfiguring_until: u64,
    /// The time without carrier since it was last stable.
    downtime_ms: u64,
    is_lost: bool,
}

impl Uplink {
    /// `is_expected`: by the other hosts, this bridge should have an uplink.
    fn update(&mut self, now: u64, sample: UplinkSample, is_expected: bool) {
        if let (UplinkSample::Port { mtu: old, .. }, UplinkSample::Port { mtu: new, .. }) = (self.last, sample)
            && old != new
        {
            self.reconfiguring_until = now + RECONFIGURING_MS;
        }

        let is_reconfiguring = now < self.reconfiguring_until;
        if self.last.connected() == Some(false) && !is_reconfiguring {
            self.downtime_ms += now.saturating_sub(self.sampled_at);
        }
        if self.last.connected() != sample.connected() {
            self.since = now;
        }
        self.had_port |= sample.connected().is_some();
        self.last = sample;
        self.sampled_at = now;

        let elapsed = now.saturating_sub(self.since);
        match sample {
            UplinkSample::Port { connected: true, .. } if elapsed >= STABLE_MS => {
                self.is_lost = false;
                self.downtime_ms = 0;
            }
            UplinkSample::Port { connected: true, .. } => {}
            UplinkSample::Port { connected: false, .. } => {
                self.is_lost |= !is_reconfiguring && (elapsed >= NO_CARRIER_MS || self.downtime_ms >= FLAPPING_MS);
            }
            UplinkSample::NoPort | UplinkSample::NoBridge if self.had_port => {
                self.is_lost |= elapsed >= RECONFIGURING_MS
            }
            // The host has booted without its NIC, or its network manager waits for carrier before it adds the port.
            UplinkSample::NoPort if is_expected => self.is_lost |= elapsed >= NO_CARRIER_MS,
            // The bridge is host-only; or this host does not have it, and so gets no VMs that need it.
            UplinkSample::NoPort | UplinkSample::NoBridge => self.is_lost = false,
        }
    }
}

/// The uplinks of one host.
#[derive(Debug, Default)]
pub struct UplinkTracker {
    bridges: BTreeMap<String, Uplink>,
}

impl UplinkTracker {
    /// Records a sample of each bridge that VMs use. `reported` are those that the log has as lost here, which matters
    /// after a restart of the daemon.
    pub fn update(
        &mut self,
        now: u64,
        samples: &BTreeMap<String, UplinkSample>,
        peers: &PeerUplinks,
        reported: &BTreeSet<String>,
    ) {
        self.bridges.retain(|bridge, _| samples.contains_key(bridge));
        for (bridge, sample) in samples {
            let uplink = self.bridges.entry(bridge.clone()).or_insert_with(|| Uplink {
                last: *sample,
                sampled_at: now,
                since: now,
                had_port: false,
                first_sampled_at: now,
                was_expected_at_first: false,
                reconfiguring_until: 0,
                downtime_ms: 0,
                is_lost: reported.contains(bridge),
            });

            // A port that one host adds later does not cut the others off: their VMs reach each other as before.
            let is_on_any = peers.on_any.contains(bridge);
            uplink.was_expected_at_first |= is_on_any && now < uplink.first_sampled_at + FIRST_REPORTS_MS;
            let is_expected = peers.on_most.contains(bridge) || (is_on_any && uplink.was_expected_at_first);
            uplink.update(now, *sample, is_expected);
        }
    }

    /// The bridges whose uplink is down, or came back too recently to be trusted.
    #[must_use]
    pub fn lost(&self) -> BTreeSet<String> {
        self.bridges_with(|uplink| uplink.is_lost)
    }

    /// The bridges that have an uplink, with or without carrier.
    #[must_use]
    pub fn present(&self) -> BTreeSet<String> {
        self.bridges_with(|uplink| uplink.last.connected().is_some())
    }

    /// The earliest time at which an uplink counts as lost, if its carrier stays away. Clients wait for a sample then.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let undecided =
            self.bridges.values().filter(|uplink| !uplink.is_lost && uplink.last.connected() == Some(false));
        undecided.map(|uplink| uplink.reconfiguring_until.max(uplink.since + NO_CARRIER_MS)).min()
    }

    /// True if the uplink of this bridge is lost, and still down.
    #[must_use]
    pub fn is_down(&self, bridge: &str) -> bool {
        self.bridges.get(bridge).is_some_and(|uplink| uplink.is_lost && uplink.last.connected() != Some(true))
    }

    fn bridges_with(&self, condition: impl Fn(&Uplink) -> bool) -> BTreeSet<String> {
        self.bridges.iter().filter(|(_, uplink)| condition(uplink)).map(|(bridge, _)| bridge.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{UplinkSample::*, *};

    const UP: UplinkSample = Port { connected: true, mtu: 1_500 };
    const DOWN: UplinkSample = Port { connected: false, mtu: 1_500 };

    /// A host with the bridge `br0`.
    #[derive(Default)]
    struct Host {
        tracker: UplinkTracker,
        now: u64,
        peers: PeerUplinks,
    }

    impl Host {
        /// Samples the same for so many milliseconds, and returns true if the uplink then counts as lost.
        fn is_lost_after(&mut self, sample: UplinkSample, ms: u64) -> bool {
            for _ in 0..ms / 200 {
                self.now += 200;
                self.tracker.update(self.now, &[("br0".into(), sample)].into(), &self.peers, &BTreeSet::new());
            }
            !self.tracker.lost().is_empty()
        }
    }

    #[test]
    fn short_loss_of_carrier_is_tolerated() {
        let mut host = Host::default();
        for _ in 0..10 {
            assert!(!host.is_lost_after(UP, 31_000));
            assert!(!host.is_lost_after(DOWN, 1_400));
        }
        assert!(host.is_lost_after(DOWN, 400));
    }

    #[test]
    fn uplink_is_lost_at_its_deadline() {
        let mut host = Host::default();
        host.is_lost_after(UP, 1_000);
        assert_eq!(host.tracker.next_deadline(), None);
        host.is_lost_after(DOWN, 200);
        let deadline = host.tracker.next_deadline().unwrap();

        for (now, is_lost) in [(deadline - 1, false), (deadline, true)] {
            host.now = now - 200;
            assert_eq!(host.is_lost_after(DOWN, 200), is_lost);
        }
        assert_eq!(host.tracker.next_deadline(), None);
    }

    #[test]
    fn nic_gets_time_to_negotiate_after_a_change_of_the_mtu() {
        let mut host = Host::default();
        let jumbo = |connected| Port { connected, mtu: 9_000 };
        host.is_lost_after(UP, 1_000);
        assert!(!host.is_lost_after(jumbo(false), 6_000));
        assert!(!host.is_lost_after(jumbo(true), 1_000));

        assert!(host.is_lost_after(DOWN, 10_200), "the link does not come back after the next change");
    }

    #[test]
    fn flapping_uplink_is_lost_until_it_is_stable() {
        let mut host = Host::default();
        for _ in 0..4 {
            host.is_lost_after(UP, 2_000);
            assert!(!host.is_lost_after(DOWN, 1_200));
        }
        host.is_lost_after(UP, 2_000);
        assert!(host.is_lost_after(DOWN, 1_200));

        assert!(host.is_lost_after(UP, 28_000));
        host.is_lost_after(DOWN, 200);
        assert!(host.is_lost_after(UP, 28_000));
        assert!(!host.is_lost_after(UP, 2_200));
    }

    #[test]
    fn port_may_be_gone_while_the_configuration_is_reloaded() {
        let mut host = Host::default();
        host.is_lost_after(UP, 200);
        assert!(!host.is_lost_after(NoPort, 8_000));
        assert!(host.is_lost_after(NoPort, 2_200));
    }

    #[test]
    fn bridge_without_a_port_is_host_only_unless_other_hosts_have_one() {
        let mut host = Host::default();
        assert!(!host.is_lost_after(NoPort, 60_000));

        host.peers.on_any.insert("br0".into());
        assert!(!host.is_lost_after(NoPort, 60_000), "one host has added a port");

        host.peers.on_most.insert("br0".into());
        assert!(host.is_lost_after(NoPort, 200));
        assert!(!host.is_lost_after(NoBridge, 60_000));

        host.peers = PeerUplinks::default();
        assert!(!host.is_lost_after(NoPort, 200));
    }

    #[test]
    fn one_other_host_with_an_uplink_is_enough_when_the_daemon_starts() {
        let mut host = Host::default();
        assert!(!host.is_lost_after(NoPort, 2_000));
        host.peers.on_any.insert("br0".into());
        assert!(host.is_lost_after(NoPort, 60_000));
    }
}
