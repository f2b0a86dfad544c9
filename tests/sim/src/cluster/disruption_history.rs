//! The node disruptions of a run, with their times. Some rules only hold while few things are broken.

use std::time::Duration;

use pollux_state::{
    id::{NodeId, VmId},
    limits::LEASE_MS,
};

/// The effect of a fault on nodes, as the rules see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SimDisruptionKind {
    /// The daemon or its host dies. `was_leader`: it led the cluster.
    Crash { was_leader: bool },
    /// The daemon restarts gracefully.
    Restart,
    /// Datagrams from it or to it are lost or late.
    Partition,
    /// The machine of one VM in it fails.
    VmFailure(VmId),
    /// Its log is unwritable or slow. Its guests keep running (safety rule 23).
    LogFault,
}

#[derive(Debug)]
struct SimDisruptionRecord {
    kind: SimDisruptionKind,
    nodes: Vec<NodeId>,
    ended: Option<Duration>,
}

/// All disruptions, by index.
#[derive(Debug, Default)]
pub(super) struct SimDisruptionHistory(Vec<SimDisruptionRecord>);

impl SimDisruptionHistory {
    /// Returns the index with which to end it.
    pub(super) fn begin(&mut self, kind: SimDisruptionKind, nodes: Vec<NodeId>) -> usize {
        self.0.push(SimDisruptionRecord { kind, nodes, ended: None });
        self.0.len() - 1
    }

    pub(super) fn end(&mut self, number: usize, now: Duration) {
        if let Some(record) = self.0.get_mut(number) {
            record.ended = Some(now);
        }
    }

    fn since(&self, since: Duration) -> impl Iterator<Item = &SimDisruptionRecord> {
        self.0.iter().filter(move |record| record.ended.is_none_or(|at| at >= since))
    }

    /// True if nothing was broken since then.
    pub(super) fn none_since(&self, since: Duration) -> bool {
        self.since(since).next().is_none()
    }

    /// True if a host is down or cut off.
    pub(super) fn any_host_unreachable(&self) -> bool {
        let is_away = |kind| matches!(kind, SimDisruptionKind::Crash { .. } | SimDisruptionKind::Partition);
        self.0.iter().any(|record| record.ended.is_none() && is_away(record.kind))
    }

    /// The only disruption relevant to a VM that was active at or after `since`; `None` if there were several or none.
    pub(super) fn single(&self, vm: VmId, since: Duration) -> Option<(SimDisruptionKind, &[NodeId])> {
        let mut all = self
            .since(since)
            .filter(|disruption| !matches!(disruption.kind, SimDisruptionKind::VmFailure(other) if other != vm));
        let only = all.next().filter(|_| all.next().is_none())?;
        Some((only.kind, &only.nodes))
    }

    /// True if something since the guest's last frame may have killed it, on one of the nodes that have owned it since.
    pub(super) fn explains_reboot(&self, vm: VmId, nodes: &[NodeId], protected: bool, last_seen: Duration) -> bool {
        // The guests of an isolated host keep sending until their lease expires.
        let cut_off = last_seen.saturating_sub(Duration::from_millis(LEASE_MS));
        let there = |record: &&SimDisruptionRecord| record.nodes.iter().any(|node| nodes.contains(node));
        let ends = |record: &SimDisruptionRecord| {
            matches!(record.kind, SimDisruptionKind::Crash { .. } | SimDisruptionKind::Restart)
        };
        self.since(last_seen).any(|record| record.kind == SimDisruptionKind::VmFailure(vm))
            || self.since(last_seen).filter(there).any(ends)
            || (protected
                && self.since(cut_off).filter(there).any(|record| record.kind == SimDisruptionKind::Partition))
    }

    /// True if `node` may have been unreachable since then. Log and machine faults do not count.
    pub(super) fn was_unreachable(&self, node: NodeId, since: Duration) -> bool {
        let is_reachable = |kind| matches!(kind, SimDisruptionKind::LogFault | SimDisruptionKind::VmFailure(_));
        self.since(since).any(|record| record.nodes.contains(&node) && !is_reachable(record.kind))
    }

    /// The latest active disruption of `node`.
    pub(super) fn current(&self, node: NodeId) -> Option<SimDisruptionKind> {
        let is_active = |record: &&SimDisruptionRecord| record.nodes.contains(&node) && record.ended.is_none();
        self.0.iter().rev().find(is_active).map(|record| record.kind)
    }
}
