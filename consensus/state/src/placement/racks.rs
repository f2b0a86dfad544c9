//! Racks: spreading VMs over them, and the effects of losing one.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use super::{Circumstances, Obstacle, VmScheduler, VmToPlace, related_vms};
use crate::{
    ClusterState,
    ha_settings::is_storm,
    id::{Incarnation, NodeId, VmId, VolumeId},
    node::Node,
    volume::Volume,
};

/// A reason why the cluster would not survive the loss of a rack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RackRisk {
    /// The remaining voters would be no majority.
    Quorum,
    /// So many nodes would fail together that healing is suspended.
    Storm,
    /// All replicas of these volumes are in the rack, although they are on several nodes.
    Volumes(Vec<VolumeId>),
    /// These protected VMs would stay down, each for its reason.
    Vms(Vec<(VmId, Obstacle)>),
}

impl ClusterState {
    /// The nodes of each rack.
    #[must_use]
    pub fn racks(&self) -> BTreeMap<&str, BTreeSet<NodeId>> {
        let mut racks = BTreeMap::<&str, BTreeSet<NodeId>>::new();
        for node in self.nodes.values() {
            if let Some(rack) = &node.rack {
                racks.entry(rack).or_default().insert(node.id);
            }
        }
        racks
    }
}

impl VmScheduler<'_> {
    /// What would go wrong if the nodes of `rack` failed together now.
    #[must_use]
    pub fn rack_risks(&self, rack: &BTreeSet<NodeId>, given: &Circumstances) -> Vec<RackRisk> {
        let mut risks = Vec::new();

        if !self.keeps_quorum(rack, &given.voters) {
            risks.push(RackRisk::Quorum);
        }

        // Many nodes that fail at once look like a network failure (a storm), so nothing is restarted or rebuilt.
        let in_service = || self.state.nodes.values().filter(|node| self.is_in_service(node));
        let failing = in_service().filter(|node| rack.contains(&node.id)).count();
        if is_storm(failing, in_service().count()) {
            risks.push(RackRisk::Storm);
        }

        // This omits snapshots, and volumes on a single node, which do not even survive that node.
        let volumes = self.volumes_confined_to(rack);
        if !volumes.is_empty() {
            risks.push(RackRisk::Volumes(volumes));
        }

        let suspension = self.state.healing_suspension(&self.unresponsive, given.now);
        let vms = self.permitted(self.plan_failover_of(rack), suspension).stays_down;
        if !vms.is_empty() {
            risks.push(RackRisk::Vms(vms));
        }
        risks
    }

    /// True if more than half of the `voters` outlast `lost`. Those that are unresponsive already cannot help.
    pub(super) fn keeps_quorum(&self, lost: &BTreeSet<NodeId>, voters: &BTreeSet<NodeId>) -> bool {
        let remaining = voters.difference(lost).filter(|node| !self.unresponsive.contains(node)).count();
        remaining * 2 > voters.len()
    }

    fn is_in_service(&self, node: &Node) -> bool {
        node.incarnation != Incarnation::default() && node.drain.is_none() && !self.unresponsive.contains(&node.id)
    }

    /// The volumes, other than snapshots, that have replicas on several nodes, all of them in `rack`.
    fn volumes_confined_to(&self, rack: &BTreeSet<NodeId>) -> Vec<VolumeId> {
        let mut confined = BTreeSet::new();
        for volume in rack.iter().flat_map(|node| self.state.volumes_on(*node)) {
            let nodes: BTreeSet<NodeId> = self.replica_nodes(volume).collect();
            // A volume on a single node does not even survive that node, so the rack is not its problem.
            let is_confined = nodes.len() > 1 && nodes.is_subset(rack) && self.state.shared_pool_of(volume).is_none();
            if volume.snapshot.is_none() && is_confined {
                confined.insert(volume.id);
            }
        }
        confined.into_iter().collect()
    }

    fn replica_nodes(&self, volume: &Volume) -> impl Iterator<Item = NodeId> {
        volume.replicas.keys().filter_map(move |id| self.state.node_of_replica(volume, *id))
    }

    /// The number of things in the rack of `node` that `guest` should stay away from: VMs with anti-affinity to it, and
    /// replicas that would share the rack with one that follows the VM there.
    #[must_use]
    pub fn rack_conflicts(&self, guest: VmToPlace<'_>, node: &Node) -> usize {
        // A node without a rack is taken to fail independently of all others.
        if node.rack.is_none() {
            return 0;
        }
        let in_rack = |other: NodeId| self.state.nodes.get(&other).is_some_and(|other| other.shares_rack_with(node));
        let mut conflicts = 0;

        for vm in related_vms(&self.anti_affinity, guest.id, &guest.placement.apart_from) {
            // A VM that is migrating counts at its target.
            if self.destination(vm).or(self.location(vm)).is_some_and(in_rack) {
                conflicts += 1;
            }
        }

        let source = guest.id.and_then(|vm| self.location(vm));
        for volume in self.state.volumes_of(guest.spec) {
            // If the node has a replica already, none follows the VM. Otherwise the one on the source does.
            let has_replica = self.replica_nodes(volume).any(|holder| holder == node.id);
            if !has_replica && self.replica_nodes(volume).any(|holder| Some(holder) != source && in_rack(holder)) {
                conflicts += 1;
            }
        }
        conflicts
    }
}
