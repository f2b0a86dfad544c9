//! Racks: spreading VMs over them, and the effects of losing one.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};

use super::{VmScheduler, VmToPlace, related_vms};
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
    Vms(Vec<(VmId, String)>),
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
    pub fn rack_risks(&self, rack: &BTreeSet<NodeId>, voters: &BTreeSet<NodeId>) -> Vec<RackRisk> {
        let state = self.state;
        let is_up = |node: &NodeId| !self.unresponsive.contains(node);
        let quorum = voters.difference(rack).filter(|node| is_up(node)).count() * 2 <= voters.len();
        let in_service =
            |node: &&Node| node.incarnation != Incarnation::default() && node.drain.is_none() && is_up(&node.id);
        let in_service = || state.nodes.values().filter(in_service);
        let storm = is_storm(in_service().filter(|node| rack.contains(&node.id)).count(), in_service().count());
        let is_confined = |volume: &&Volume| {
            let nodes: BTreeSet<NodeId> =
                volume.replicas.keys().filter_map(|id| state.node_of_replica(volume, *id)).collect();
            volume.snapshot.is_none() && nodes.len() > 1 && nodes.is_subset(rack)
        };
        let local = rack.iter().flat_map(|node| state.volumes_on(*node));
        let volumes = Vec::from_iter(local.filter(is_confined).map(|volume| volume.id).collect::<BTreeSet<_>>());
        let vms = self.plan_failover_of(rack).down;
        let risks = [
            quorum.then_some(RackRisk::Quorum),
            storm.then_some(RackRisk::Storm),
            (!volumes.is_empty()).then_some(RackRisk::Volumes(volumes)),
            (!vms.is_empty()).then_some(RackRisk::Vms(vms)),
        ];
        risks.into_iter().flatten().collect()
    }

    /// The number of things in the rack of `node` that `guest` should stay away from: VMs with anti-affinity to it, and
    /// replicas that would share the rack with one that follows the VM there.
    #[must_use]
    pub fn rack_conflicts(&self, guest: VmToPlace<'_>, node: &Node) -> usize {
        if node.rack.is_none() {
            return 0;
        }
        let state = self.state;
        let in_rack = |other: &NodeId| state.nodes.get(other).is_some_and(|other| other.shares_rack_with(node));
        let apart = related_vms(&self.apart, guest.id, &guest.placement.apart_from);
        let vms = apart.filter_map(|vm| self.destination(*vm).or(self.location(*vm))).filter(in_rack);
        let source = guest.id.and_then(|vm| self.location(vm));
        let volumes = guest.spec.disks.iter().filter_map(|disk| state.volumes.get(&disk.volume)).filter(|volume| {
            let nodes = || volume.replicas.keys().filter_map(|id| state.node_of_replica(volume, *id));
            nodes().all(|it| it != node.id) && nodes().any(|it| Some(it) != source && in_rack(&it))
        });
        vms.count() + volumes.count()
    }
}
