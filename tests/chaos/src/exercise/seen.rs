//! Observations of a cluster from a fault to its recovery, look by look, and the reasons to end the run. Pure.

use std::collections::BTreeMap;

use super::{error::Stop, look::Look};
use crate::{
    outage,
    record::{Part, Stay},
    views::{Failover, Failovers},
};

/// All that was seen since the fault began.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    /// Another node noticed the silence of a victim.
    pub(super) is_noticed: bool,
    /// Nodes of each VM, with the time in milliseconds since the beginning of the run.
    stays: BTreeMap<String, Vec<Stay>>,
    /// VM and time of each failover that the cluster has told of: it keeps the last of each kind.
    known: Vec<(String, u64)>,
    /// Those since the fault.
    failovers: Vec<Failovers>,
}

/// A VM that does not answer now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Silent<'a> {
    /// Its name.
    pub(super) vm: &'a str,
    /// Time for which it did not.
    pub(super) ms: u64,
    /// Time after which the run ends.
    pub(super) stop_ms: u64,
}

impl Seen {
    /// The cluster right before the fault.
    pub(super) fn before(now_ms: u64, look: &Look) -> Self {
        let mut seen = Self::default();
        seen.add(now_ms, look, &[]);
        seen.failovers.clear();
        seen
    }

    /// Adds a look while these nodes may be silent.
    pub(super) fn add(&mut self, now_ms: u64, look: &Look, victims: &[String]) {
        let is_silent = |health: &str| health == "suspect" || health == "down";
        let mut nodes = look.cluster.nodes.iter();
        self.is_noticed |= nodes.any(|node| is_silent(&node.health) && victims.contains(&node.name));
        for (vm, node) in look.vms.iter().filter_map(|vm| Some((&vm.name, vm.node.as_ref()?))) {
            let stays = self.stays.entry(vm.clone()).or_default();
            if stays.last().is_none_or(|last| last.node != *node) {
                stays.push(Stay { at_ms: now_ms, node: node.clone() });
            }
        }
        let Failovers { lockstep, restart } = &look.cluster.failovers;
        let is_new = |it: &Failover| !self.known.iter().any(|(vm, at)| *vm == it.vm && *at == it.at);
        let new = Failovers { lockstep: lockstep.clone().filter(is_new), restart: restart.clone().filter(is_new) };
        let told = [&new.lockstep, &new.restart].into_iter().flatten().map(|it| (it.vm.clone(), it.at));
        self.known.extend(told);
        if new.lockstep.is_some() || new.restart.is_some() {
            self.failovers.push(new);
        }
    }

    /// The nodes on which a VM was, in their order.
    pub(super) fn stays(&self, vm: &str) -> Vec<Stay> {
        self.stays.get(vm).cloned().unwrap_or_default()
    }

    /// The parts of a VM's outage; empty: the cluster did not record it, or another one within the same second.
    pub(super) fn parts(&self, vm: &str) -> Vec<Part> {
        let mut told = self.failovers.iter().map(|failovers| outage::parts(failovers, vm, &(0..=u64::MAX)));
        told.find(|parts| !parts.is_empty()).unwrap_or_default()
    }
}

/// The reason to end the run, and its fault with it: more is silent than was meant to be.
pub(super) fn reason_to_stop<'a>(
    look: &Look,
    victims: &[String],
    silent: impl IntoIterator<Item = Silent<'a>>,
) -> Option<Stop> {
    if let Some(node) = look.down_but(victims) {
        return Some(Stop::NodeDown(node.to_owned()));
    }
    let late = silent.into_iter().find(|silent| silent.ms > silent.stop_ms);
    late.map(|silent| Stop::VmTimeout { vm: silent.vm.to_owned(), ms: silent.ms })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::well;

    fn look() -> Look {
        let facts = well();
        Look { cluster: facts.clusters[0].clone(), vms: facts.vms, ..Look::default() }
    }

    fn failover(vm: &str, at: u64) -> Option<Failover> {
        Some(crate::example::failover(vm, at))
    }

    #[test]
    fn a_vm_is_followed_from_node_to_node_with_the_parts_of_its_outage() {
        let (victims, mut look) = (["n1".to_owned()], look());
        look.cluster.failovers.lockstep = failover("c-lockstep", 1_000);
        let mut seen = Seen::before(5, &look);
        seen.add(10, &look, &victims);
        assert!(!seen.is_noticed && seen.parts("c-lockstep").is_empty(), "that was another one");

        look.cluster.nodes[0].health = "down".into();
        look.vms[0].node = Some("n2".into());
        look.cluster.failovers.lockstep = failover("c-lockstep", 9_000);
        seen.add(20, &look, &victims);
        look.cluster.failovers.lockstep = failover("web", 9_100);
        seen.add(30, &look, &victims);
        assert!(seen.is_noticed);
        assert_eq!(seen.parts("c-lockstep").len(), 3, "though another VM was the last");
        let stays: Vec<(u64, String)> = seen.stays("c-lockstep").into_iter().map(|it| (it.at_ms, it.node)).collect();
        assert_eq!(stays, [(5, "n1".to_owned()), (20, "n2".to_owned())]);
    }

    #[test]
    fn a_run_ends_before_it_does_harm() {
        let victims = ["n1".to_owned()];
        let silent = |ms| Silent { vm: "web", ms, stop_ms: 6_000 };
        let reason = |change: fn(&mut Look), ms| {
            let mut look = look();
            look.cluster.nodes[0].health = "down".into();
            change(&mut look);
            reason_to_stop(&look, &victims, [silent(ms)]).map(|stop| stop.to_string())
        };
        assert_eq!(reason(|_| (), 6_000), None, "the victim may be silent");
        assert_eq!(reason(|_| (), 6_001).as_deref(), Some("VM web did not answer for 6.1 s"));
        assert!(reason(|it| it.cluster.nodes[1].health = "down".into(), 0).is_some_and(|why| why.contains("n2 fell")));
    }
}
