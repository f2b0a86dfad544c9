//! The uplink of each host's bridge, watched by the real tracker. A lost uplink must reach the log in time, and a short
//! loss of carrier must not reach it at all.

use pollux_healing::uplinks::{PeerUplinks, UplinkSample, UplinkTracker};
use pollux_state::{Command, id::NodeId};

use super::{HealingFaultKind, HealingMilestone, model::HealingWorld};

const BRIDGE: &str = "br0";
const SAMPLE_INTERVAL_MS: u64 = 200;
/// The longest loss of carrier that must be tolerated.
const BLIP_MS_MAX: u64 = 1_200;
/// The time within which a longer one must be reported.
const DETECTION_MS_MAX: u64 = 2_000;
/// The time after a fault by which the uplink must be trusted again.
const RECOVERY_MS_MAX: u64 = 32_000;

/// A host's uplink, with its latest fault.
pub(super) struct ModelUplink {
    tracker: UplinkTracker,
    fault: Option<HealingFaultKind>,
    since: u64,
    until: u64,
    /// True once it was sampled after the recovery from that fault. Further samples would change nothing.
    is_settled: bool,
}

impl ModelUplink {
    pub(super) fn new(now: u64) -> Self {
        Self { tracker: UplinkTracker::default(), fault: None, since: now, until: now, is_settled: false }
    }

    fn sample(&self, now: u64) -> UplinkSample {
        let is_broken = now < self.until;
        if is_broken && self.fault == Some(HealingFaultKind::BootWithoutUplink) {
            return UplinkSample::NoPort;
        }
        UplinkSample::Port { connected: !is_broken, mtu: 1_500 }
    }

    /// Checks the log's opinion of it.
    fn judge(&self, now: u64, is_lost: bool) -> Result<(), &'static str> {
        let is_serious = self.fault.is_some_and(|fault| fault != HealingFaultKind::CarrierBlip);
        if is_lost && !is_serious {
            return Err("a short loss of carrier counts as a lost uplink");
        }
        if is_lost && now >= self.until + RECOVERY_MS_MAX {
            return Err("its uplink is back, and still counts as lost");
        }
        if !is_lost && is_serious && (self.since + DETECTION_MS_MAX..self.until).contains(&now) {
            return Err("its lost uplink is not reported");
        }
        Ok(())
    }
}

impl HealingWorld {
    /// False if the uplink has not recovered from its last fault.
    pub(super) fn break_uplink(&mut self, node: NodeId, kind: HealingFaultKind, until: u64) -> bool {
        let blip_ms = self.rng.between(1, BLIP_MS_MAX);
        let Some(uplink) = self.uplinks.get_mut(&node).filter(|uplink| uplink.is_settled) else { return false };
        if kind == HealingFaultKind::BootWithoutUplink {
            uplink.tracker = UplinkTracker::default();
        }
        uplink.fault = Some(kind);
        uplink.since = self.now;
        uplink.until = if kind == HealingFaultKind::CarrierBlip { self.now + blip_ms } else { until };
        uplink.is_settled = false;
        true
    }

    /// Ends their faults now. The trackers take no samples while the clock jumps, so their recovery only begins.
    pub(super) fn repair_uplinks(&mut self) {
        for uplink in self.uplinks.values_mut().filter(|uplink| !uplink.is_settled) {
            uplink.until = self.now;
        }
    }

    /// One second of the uplink monitors.
    pub(super) fn sample_uplinks(&mut self) -> Result<(), String> {
        let unsettled = self.uplinks.iter().filter(|(_, uplink)| !uplink.is_settled);
        for node in unsettled.map(|(node, _)| *node).collect::<Vec<_>>() {
            for sample in 0..1_000 / SAMPLE_INTERVAL_MS {
                self.sample_uplink(node, self.now + sample * SAMPLE_INTERVAL_MS)?;
            }
        }
        Ok(())
    }

    fn sample_uplink(&mut self, node: NodeId, now: u64) -> Result<(), String> {
        let peers = PeerUplinks::of(&self.state, node);
        let reported = &self.state.nodes[&node];
        let Some(uplink) = self.uplinks.get_mut(&node) else { return Ok(()) };
        uplink.tracker.update(now, &[(BRIDGE.into(), uplink.sample(now))].into(), &peers, &reported.lost_uplinks);
        uplink.is_settled = now >= uplink.until + RECOVERY_MS_MAX;

        let lost = uplink.tracker.lost();
        let present = uplink.tracker.present();
        if lost != reported.lost_uplinks || present != reported.uplinked_bridges {
            self.append(node, Command::ReportUplinks { lost, present })?;
        }

        let is_lost = self.state.nodes[&node].lost_uplinks.contains(BRIDGE);
        if is_lost {
            self.outcome.milestones.reach(HealingMilestone::UplinkLost);
        }
        self.uplinks[&node].judge(now, is_lost).map_err(|what| format!("{node}: {what}"))
    }
}
