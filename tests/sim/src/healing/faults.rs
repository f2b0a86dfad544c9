//! The faults of the safety phase, and their end.

use clap::ValueEnum as _;
use pollux_healing::CANCELLED_HOLD_MS;
use pollux_state::{Command, ha_settings::HaRestartOverrides, id::NodeId};

use super::{
    HealingFaultKind,
    model::{HealingWorld, PoolFault, REBUILD_AFTER_MS},
};

/// Probability of a fault in each second.
const FAULT_PERMILLE: u64 = 80;

impl HealingWorld {
    pub(super) fn inject_fault(&mut self) -> Result<(), String> {
        let up: Vec<NodeId> = self.hosts.keys().copied().filter(|node| self.is_up(*node)).collect();
        if up.len() < 3 || !self.rng.chance(FAULT_PERMILLE) {
            return Ok(());
        }
        let node = self.rng.pick(&up);
        let now = self.now;
        let until = now + 1_000 * self.rng.between(2, REBUILD_AFTER_MS / 500);
        let storm = self.hosts.len() / 3 + 1;
        let dead = self.hosts.values().filter(|host| host.down.is_some_and(|(_, end)| end == u64::MAX));
        let kinds = [HealingFaultKind::value_variants(), &[HealingFaultKind::Flap; 3]].concat();
        let kind = self.rng.pick(&kinds);
        let (victims, until) = match kind {
            HealingFaultKind::Flap => (vec![node], until),
            HealingFaultKind::Dead if dead.count() + 3 < self.hosts.len() => (vec![node], u64::MAX),
            HealingFaultKind::Storm if up.len() >= storm => {
                self.suspended_until = self.suspended_until.max(until);
                (up[..storm].to_vec(), until)
            }
            HealingFaultKind::PoolFull => {
                let ballast =
                    (self.hosts[&node].ballast.0 + self.free(node).saturating_sub(self.rng.below(20)), until + 60_000);
                self.hosts.entry(node).and_modify(|host| host.ballast = ballast);
                (Vec::new(), 0)
            }
            HealingFaultKind::PoolReadOnly | HealingFaultKind::PoolHung | HealingFaultKind::PoolRefuses => {
                if !self.break_pool(node, kind, until + REBUILD_AFTER_MS) {
                    return Ok(());
                }
                (Vec::new(), 0)
            }
            HealingFaultKind::CarrierBlip | HealingFaultKind::CarrierLoss | HealingFaultKind::BootWithoutUplink => {
                if !self.break_uplink(node, kind, until) {
                    return Ok(());
                }
                (Vec::new(), 0)
            }
            HealingFaultKind::Election => {
                self.elected = now;
                (Vec::new(), 0)
            }
            HealingFaultKind::Pause if now >= self.suspended_until => {
                self.append(
                    node,
                    Command::SetHaOverrides {
                        overrides: HaRestartOverrides { paused_until: until, despite_storm_until: 0 },
                    },
                )?;
                self.suspended_until = until;
                (Vec::new(), 0)
            }
            HealingFaultKind::Cancel => {
                let Some(op) = self.state.rebuilds().next().map(|rebuild| rebuild.op) else { return Ok(()) };
                self.append(node, Command::Cancel { op })?;
                (Vec::new(), 0)
            }
            HealingFaultKind::Dead | HealingFaultKind::Storm | HealingFaultKind::Pause => return Ok(()),
        };
        self.trace.line(now, format_args!("fault {kind:?} {victims:?} until {until}"));
        self.outcome.faults.count(kind, []);
        for victim in victims {
            self.hosts.entry(victim).and_modify(|host| host.down = Some((now, until)));
        }
        Ok(())
    }

    /// False if the pool is broken already, or if a second one would be broken for good.
    fn break_pool(&mut self, node: NodeId, kind: HealingFaultKind, until: u64) -> bool {
        let is_permanent = kind == HealingFaultKind::PoolRefuses;
        let has_permanent = self.hosts.keys().any(|node| self.has_pool_fault(*node, HealingFaultKind::PoolRefuses));
        if self.hosts[&node].pool_fault.is_some() || is_permanent && has_permanent {
            return false;
        }
        let fault = PoolFault { kind, since: self.now, until: if is_permanent { u64::MAX } else { until } };
        self.trace.line(self.now, format_args!("{node}: {fault:?}"));
        self.hosts.entry(node).and_modify(|host| host.pool_fault = Some(fault));
        true
    }

    /// Lets every temporary fault expire. An operator confirms that the dead hosts are dead.
    pub(super) fn end_faults(&mut self) -> Result<(), String> {
        self.now += CANCELLED_HOLD_MS;
        self.repair_uplinks();
        let overrides = HaRestartOverrides { paused_until: 0, despite_storm_until: self.now + CANCELLED_HOLD_MS };
        self.append(NodeId(1), Command::SetHaOverrides { overrides }).map(drop)
    }
}
