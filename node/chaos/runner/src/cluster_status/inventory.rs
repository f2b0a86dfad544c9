//! The cluster's state as reported by `pollux -o json`. Pure.

use pollux_api::SnapshotView;

use crate::{
    cluster_status::cli_json::{ClusterStatusJson, Node, Operation, Vm, Volume, secondary_on},
    lab::guest_definitions::{LabGuestProtection, LabVmDefinition, node},
};

/// The default pool of each node, and a second for storage migrations within a node.
pub const POOLS: [&str; 2] = ["fast", "spare"];
/// The pool of a lab with shared storage.
pub const SHARED_POOL: &str = "shared";
/// The volume that is attached to one VM or another, and detached.
pub const EXTRA_VOLUME: &str = "extra";

/// A snapshot of all nodes, VMs, volumes and operations.
#[derive(Clone, Debug, Default)]
pub struct ClusterInventory {
    /// The guests that have to be there.
    pub guests: &'static [LabVmDefinition],
    /// `cluster status` from each node.
    pub clusters: Vec<ClusterStatusJson>,
    /// `vm list`.
    pub vms: Vec<Vm>,
    /// `volume list`.
    pub volumes: Vec<Volume>,
    /// `op list`.
    pub operations: Vec<Operation>,
    /// `snapshot list`.
    pub snapshots: Vec<SnapshotView>,
}

impl ClusterInventory {
    /// A placeholder for a lab of `nodes` nodes, with the roles that a scenario can name: a leader, and a secondary for
    /// each lockstep guest.
    #[must_use]
    pub fn expected(nodes: u8, guests: &'static [LabVmDefinition]) -> Self {
        let nodes = (1..=nodes).map(|number| Node { name: node(number), ..Node::default() }).collect();
        let vm = |guest: &LabVmDefinition| Vm {
            name: guest.name.to_owned(),
            node: Some(node(1)),
            secondary: (guest.protection == LabGuestProtection::Lockstep).then(|| secondary_on(node(2))),
            ..Vm::default()
        };
        let cluster = ClusterStatusJson { leader: Some(node(1)), nodes, ..ClusterStatusJson::default() };
        Self { guests, clusters: vec![cluster], vms: guests.iter().map(vm).collect(), ..Self::default() }
    }

    /// The VM of this guest.
    #[must_use]
    pub fn vm(&self, guest: &LabVmDefinition) -> Option<&Vm> {
        self.vms.iter().find(|vm| vm.name == guest.name)
    }

    /// The volume of this guest.
    #[must_use]
    pub fn volume(&self, guest: &LabVmDefinition) -> Option<&Volume> {
        let name = guest.volume();
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// True if the lab has shared storage. At least [`EXTRA_VOLUME`] is then always there.
    #[must_use]
    pub fn has_shared_pool(&self) -> bool {
        self.volumes.iter().flat_map(|volume| &volume.replicas).any(|replica| replica.place == SHARED_POOL)
    }

    /// The nodes, as reported by the first.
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
    pub fn snapshots(&self, guest: &LabVmDefinition) -> Vec<&SnapshotView> {
        let mut snapshots: Vec<&SnapshotView> =
            self.snapshots.iter().filter(|snapshot| snapshot.vm.as_deref() == Some(guest.name)).collect();
        snapshots.sort_by_key(|snapshot| snapshot.taken);
        snapshots
    }
}

/// Splits a command line at whitespace.
pub(crate) fn split_args(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// Builds an owned argument list.
#[must_use]
pub fn to_args(args: &[&str]) -> Vec<String> {
    args.iter().map(|arg| (*arg).to_owned()).collect()
}
