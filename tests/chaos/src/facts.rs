//! The cluster's word on itself, in the JSON of `pollux -o json`. Pure.

use pollux_api::SnapshotView;

use crate::{
    guests::{Guest, Protection, node},
    views::{Cluster, Node, Operation, Vm, Volume, secondary_on},
};

/// The pool that each node has, and another one for moves within a node.
pub const POOLS: [&str; 2] = ["fast", "spare"];
/// The volume that is attached to one VM or another, and detached.
pub const EXTRA: &str = "extra";

/// A look at everything.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The guests that have to be there.
    pub guests: &'static [Guest],
    /// `cluster status`, as each node tells it.
    pub clusters: Vec<Cluster>,
    /// `vm list`.
    pub vms: Vec<Vm>,
    /// `volume list`.
    pub volumes: Vec<Volume>,
    /// `op list`.
    pub operations: Vec<Operation>,
    /// `snapshot list`.
    pub snapshots: Vec<SnapshotView>,
}

impl Facts {
    /// Those of a lab of so many nodes, as far as a scenario can name its parts: a leader, and a second node for
    /// each guest in lockstep.
    #[must_use]
    pub fn expected(nodes: u8, guests: &'static [Guest]) -> Self {
        let nodes = (1..=nodes).map(|number| Node { name: node(number), ..Node::default() }).collect();
        let vm = |guest: &Guest| Vm {
            name: guest.name.to_owned(),
            node: Some(node(1)),
            secondary: (guest.protection == Protection::Lockstep).then(|| secondary_on(node(2))),
            ..Vm::default()
        };
        let cluster = Cluster { leader: Some(node(1)), nodes, ..Cluster::default() };
        Self { guests, clusters: vec![cluster], vms: guests.iter().map(vm).collect(), ..Self::default() }
    }

    /// The VM of this guest.
    #[must_use]
    pub fn vm(&self, guest: &Guest) -> Option<&Vm> {
        self.vms.iter().find(|vm| vm.name == guest.name)
    }

    /// The volume of this guest.
    #[must_use]
    pub fn volume(&self, guest: &Guest) -> Option<&Volume> {
        let name = guest.volume();
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// The nodes, as the first of them tells them.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        self.clusters.first().map(|cluster| cluster.nodes.as_slice()).unwrap_or_default()
    }

    /// The node that leads.
    #[must_use]
    pub fn leader(&self) -> Option<&str> {
        self.clusters.iter().find_map(|cluster| cluster.leader.as_deref())
    }

    /// The snapshots of this guest, oldest first.
    #[must_use]
    pub fn snapshots(&self, guest: &Guest) -> Vec<&SnapshotView> {
        let mut its: Vec<&SnapshotView> =
            self.snapshots.iter().filter(|snapshot| snapshot.vm.as_deref() == Some(guest.name)).collect();
        its.sort_by_key(|snapshot| snapshot.taken);
        its
    }
}

/// Words of a command line.
#[must_use]
pub fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}
