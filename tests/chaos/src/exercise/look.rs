//! A cluster on real hosts, as one of its daemons tells it at a moment. Pure.

use pollux_api::ChaosView;

use crate::{
    file::Canary,
    guests::Protection,
    victims::Parts,
    views::{Cluster, Vm, secondary_on},
};

/// A look at it.
#[derive(Clone, Debug, Default)]
pub(super) struct Look {
    /// `cluster status`.
    pub(super) cluster: Cluster,
    /// `vm list`.
    pub(super) vms: Vec<Vm>,
    /// `chaos list`.
    pub(super) chaos: ChaosView,
}

impl Look {
    /// The same with canaries that the run has yet to make, on the first nodes.
    pub(super) fn expecting(mut self, canaries: &[Canary]) -> Self {
        let mut nodes = self.cluster.nodes.iter().map(|node| node.name.clone());
        let (node, second) = (nodes.next(), nodes.next());
        let vm = |canary: &Canary| {
            let second = second.clone().filter(|_| canary.protection == Protection::Lockstep);
            let secondary = second.map(secondary_on);
            Vm { name: canary.name(), node: node.clone(), secondary, ..Vm::default() }
        };
        let made = canaries.iter().filter(|canary| self.vm(&canary.name()).is_none()).map(vm);
        let made: Vec<Vm> = made.collect();
        self.vms.extend(made);
        self
    }

    /// The parts by which a scenario names its victims.
    pub(super) fn parts(&self) -> Parts<'_> {
        Parts { cluster: &self.cluster, vms: &self.vms }
    }

    /// The VM of this name.
    pub(super) fn vm(&self, name: &str) -> Option<&Vm> {
        self.vms.iter().find(|vm| vm.name == name)
    }

    /// The first node that is down and not among these.
    pub(super) fn down_but(&self, victims: &[String]) -> Option<&str> {
        let mut down = self.cluster.nodes.iter().filter(|node| node.health == "down").map(|node| node.name.as_str());
        down.find(|name| !victims.iter().any(|victim| victim == name))
    }
}
