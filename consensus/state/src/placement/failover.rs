//! Plays the loss of some nodes: where each protected VM would continue, or why it would not.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{PlacementBlockerKind, PlannedMigration, VmScheduler, VmToPlace, by_priority, explain};
use crate::{
    ha_settings::HaSuspension,
    id::{NodeId, ReplicaId, VmId, VolumeId},
    vm::Vm,
    volume::Volume,
};

/// The effects of losing some nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailoverPlan {
    /// VMs that continue or are restarted, each with its new node.
    pub moved: Vec<PlannedMigration>,
    /// VMs that should survive the loss and would not, each with the first reason. Some may run on other nodes, and
    /// stall for lack of a disk.
    pub stays_down: Vec<(VmId, Obstacle)>,
}

impl FailoverPlan {
    /// The node on which a VM of the lost ones would continue.
    #[must_use]
    pub fn new_host(&self, vm: VmId) -> Option<NodeId> {
        self.moved.iter().find(|step| step.vm == vm).map(|step| step.to)
    }

    /// The reason why a VM would not survive.
    #[must_use]
    pub fn obstacle(&self, vm: VmId) -> Option<&Obstacle> {
        self.stays_down.iter().find(|(down, _)| *down == vm).map(|(_, obstacle)| obstacle)
    }
}

/// The reason why a protected VM does not survive a loss.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub kind: ObstacleKind,
    /// The reason in words.
    pub message: String,
}

/// The kinds of [`Obstacle`], which differ in their remedies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObstacleKind {
    /// No usable replica of this volume is left.
    Volume(VolumeId),
    /// This volume has none even now.
    VolumeDown(VolumeId),
    /// Its secondary is lost, too.
    SecondaryLost,
    /// No node can take it. This one comes closest, and has this blocker; `None`: there is no other node.
    Placement(Option<(NodeId, PlacementBlockerKind)>),
    /// Its owner has not committed to a lease, so nobody may start it elsewhere (safety rule 6).
    NoLease,
    /// No quorum is left to decide the failover (safety rule 21).
    NoQuorum,
    /// Automatic restarts are suspended.
    Suspended(HaSuspension),
}

impl Obstacle {
    pub(super) fn new(kind: ObstacleKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

impl VmScheduler<'_> {
    /// Where the protected VMs would go if `node` failed now, in the order of [`by_priority`].
    #[must_use]
    pub fn plan_failover(&self, node: NodeId) -> FailoverPlan {
        self.plan_failover_of(&[node].into())
    }

    /// Predicts where the protected VMs would go if `nodes` failed together, and which would stay down.
    pub(super) fn plan_failover_of(&self, nodes: &BTreeSet<NodeId>) -> FailoverPlan {
        // Each placed VM takes capacity from the next, so the plan is made on a copy, and important VMs choose first.
        let mut simulated = self.clone();
        simulated.unresponsive.extend(nodes);
        // A VM that has only its secondary or its migration target on a failed node keeps running where it is.
        let affected =
            nodes.iter().flat_map(|node| self.state.vms_involving(*node).filter(|vm| vm.location() == *node));

        let mut plan = FailoverPlan::default();
        for vm in by_priority(affected.filter(|vm| vm.must_survive())) {
            match simulated.fail_over(vm) {
                Ok(to) => plan.moved.push(PlannedMigration { vm: vm.id, from: vm.location(), to }),
                Err(obstacle) => plan.stays_down.push((vm.id, obstacle)),
            }
        }
        plan.stays_down.extend(simulated.stalled_vms(nodes));

        for (_, obstacle) in &mut plan.stays_down {
            if let ObstacleKind::Volume(id) = obstacle.kind
                && self.state.volumes.get(&id).is_some_and(|volume| !self.has_usable_replica(volume, |_| true))
            {
                obstacle.kind = ObstacleKind::VolumeDown(id);
            }
        }
        plan
    }

    /// The protected VMs that keep their host, but lose the last usable replica of a volume with `nodes`.
    fn stalled_vms(&self, nodes: &BTreeSet<NodeId>) -> Vec<(VmId, Obstacle)> {
        let mut stalled = Vec::new();
        let mut seen = BTreeSet::new();
        for volume in nodes.iter().flat_map(|node| self.state.volumes_on(*node)) {
            let Some(vm) = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm)) else { continue };
            let keeps_its_host = vm.must_survive() && !self.unresponsive.contains(&vm.location());
            if keeps_its_host && !self.has_usable_replica(volume, |_| true) && seen.insert(vm.id) {
                stalled.push((vm.id, lost_volume(volume)));
            }
        }
        stalled
    }

    /// Assigns a VM of an unresponsive node to its next node.
    fn fail_over(&mut self, vm: &Vm) -> Result<NodeId, Obstacle> {
        if let Some(volume) = self.state.volumes_of(&vm.spec).find(|volume| !self.has_usable_replica(volume, |_| true))
        {
            return Err(lost_volume(volume));
        }

        // A secondary with a complete copy takes over. Such a VM needs no lease, so it is never restarted elsewhere
        // automatically: its two hosts might still run it behind a partition (safety rule 6).
        if let (_, Some(secondary)) = vm.owner_and_secondary() {
            self.check_takeover(vm, secondary.node)?;
            self.assign(vm, secondary.node);
            return Ok(secondary.node);
        }

        // The guest boots with the settings that waited for its next start.
        let guest = VmToPlace { spec: vm.next_start_spec(), ..vm.into() };
        let except = Some(vm.location());
        let Some(to) = self.best_node(guest, except) else {
            let nearest = self.nearest_blocker(guest, except);
            let kind = ObstacleKind::Placement(nearest.as_ref().map(|(node, blocker)| (*node, blocker.kind)));
            return Err(Obstacle::new(kind, explain(nearest.map(|(_, blocker)| blocker))));
        };
        self.assign(vm, to);
        Ok(to)
    }

    /// Checks that the guest could continue on its secondary, whose QEMU runs already.
    fn check_takeover(&self, vm: &Vm, secondary: NodeId) -> Result<(), Obstacle> {
        let Some(node) = self.state.nodes.get(&secondary).filter(|node| !self.unresponsive.contains(&node.id)) else {
            return Err(Obstacle::new(ObstacleKind::SecondaryLost, "its secondary would be lost, too"));
        };

        // Only the secondary's own replicas can return to the last epoch (safety rule 13).
        for volume in self.state.volumes_of(&vm.spec) {
            if !self.has_usable_replica(volume, |replica| self.state.secondary_would_serve(volume, replica, secondary))
            {
                let message = format!("its secondary {} cannot use its replica of volume {}", node.name, volume.name);
                return Err(Obstacle::new(ObstacleKind::Volume(volume.id), message));
            }
        }

        match self.facts.first_unmet(node, vm.spec.network_requirements()) {
            Some(message) => {
                Err(Obstacle::new(ObstacleKind::Placement(Some((secondary, PlacementBlockerKind::Host))), message))
            }
            None => Ok(()),
        }
    }

    /// True if an in-sync replica that `qualifies` could be read and written.
    fn has_usable_replica(&self, volume: &Volume, qualifies: impl Fn(ReplicaId) -> bool) -> bool {
        volume.in_sync.iter().filter(|id| qualifies(**id)).filter_map(|id| volume.replicas.get(id)).any(|replica| {
            let Some(pool) = self.state.pools.get(&replica.pool) else { return false };
            // Servers that do not fence each other's clients keep a gateway where it is (safety rule 39).
            let is_stranded = pool.has_several_servers
                && replica.gateway.is_some_and(|gateway| self.unresponsive.contains(&gateway.node));
            let has_failed = replica.failure.is_some() || self.facts.failed_pools.contains(&pool.id);
            pool.is_up(&self.unresponsive) && !has_failed && !is_stranded
        })
    }
}

fn lost_volume(volume: &Volume) -> Obstacle {
    Obstacle::new(ObstacleKind::Volume(volume.id), format!("no healthy node has volume {} in sync", volume.name))
}
