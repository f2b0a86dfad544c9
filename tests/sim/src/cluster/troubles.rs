//! The troubles of a run: what was done to which nodes, and when. Some rules hold only while little is broken.

use std::time::Duration;

use pollux_state::{
    id::{NodeId, VmId},
    limits::LEASE_MS,
};

/// The effect of a fault on nodes, as the rules see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trouble {
    /// The daemon or its host dies. `led`: it led the cluster.
    Dies { led: bool },
    /// The daemon ends in order and starts again.
    Restarts,
    /// Datagrams from it or to it are lost or late.
    IsCutOff,
    /// The machine of one VM in it fails.
    Fails(VmId),
    /// Its log cannot be written, or only slowly. Its guests go on (safety rule 23).
    SpoilsLog,
}

#[derive(Debug)]
struct Noted {
    trouble: Trouble,
    nodes: Vec<NodeId>,
    ended: Option<Duration>,
}

/// All of them, by number.
#[derive(Debug, Default)]
pub(super) struct Troubles(Vec<Noted>);

impl Troubles {
    /// Its number ends it.
    pub(super) fn begin(&mut self, trouble: Trouble, nodes: Vec<NodeId>) -> usize {
        self.0.push(Noted { trouble, nodes, ended: None });
        self.0.len() - 1
    }

    pub(super) fn end(&mut self, number: usize, now: Duration) {
        if let Some(noted) = self.0.get_mut(number) {
            noted.ended = Some(now);
        }
    }

    fn since(&self, since: Duration) -> impl Iterator<Item = &Noted> {
        self.0.iter().filter(move |noted| noted.ended.is_none_or(|at| at >= since))
    }

    /// True if nothing was broken since then.
    pub(super) fn none_since(&self, since: Duration) -> bool {
        self.since(since).next().is_none()
    }

    /// True if a host is down or cut off.
    pub(super) fn keeps_a_host_away(&self) -> bool {
        let is_away = |trouble| matches!(trouble, Trouble::Dies { .. } | Trouble::IsCutOff);
        self.0.iter().any(|noted| noted.ended.is_none() && is_away(noted.trouble))
    }

    /// The trouble of a VM that no other one came close to: none lasted until `since`, or longer. `None`: there were several, or none.
    pub(super) fn only(&self, vm: VmId, since: Duration) -> Option<(Trouble, &[NodeId])> {
        let mut all = self.since(since).filter(|noted| !matches!(noted.trouble, Trouble::Fails(other) if other != vm));
        let only = all.next().filter(|_| all.next().is_none())?;
        Some((only.trouble, &only.nodes))
    }

    /// True if something may have cost a VM its guest since that was `heard`, in one of the nodes that have had the right to run it since.
    pub(super) fn ends_guest(&self, vm: VmId, nodes: &[NodeId], protected: bool, heard: Duration) -> bool {
        // Once a host is cut off, its guests are still heard until their lease is over.
        let cut_off = heard.saturating_sub(Duration::from_millis(LEASE_MS));
        let there = |noted: &&Noted| noted.nodes.iter().any(|node| nodes.contains(node));
        let ends = |noted: &Noted| matches!(noted.trouble, Trouble::Dies { .. } | Trouble::Restarts);
        self.since(heard).any(|noted| noted.trouble == Trouble::Fails(vm))
            || self.since(heard).filter(there).any(ends)
            || (protected && self.since(cut_off).filter(there).any(|noted| noted.trouble == Trouble::IsCutOff))
    }

    /// True if something has kept others from hearing `node` since then. Neither its log nor a machine does that.
    pub(super) fn silenced(&self, node: NodeId, since: Duration) -> bool {
        let is_heard = |trouble| matches!(trouble, Trouble::SpoilsLog | Trouble::Fails(_));
        self.since(since).any(|noted| noted.nodes.contains(&node) && !is_heard(noted.trouble))
    }

    /// The last trouble of `node` that it still has.
    pub(super) fn lasting(&self, node: NodeId) -> Option<Trouble> {
        let lasts = |noted: &&Noted| noted.nodes.contains(&node) && noted.ended.is_none();
        self.0.iter().rev().find(lasts).map(|noted| noted.trouble)
    }
}
