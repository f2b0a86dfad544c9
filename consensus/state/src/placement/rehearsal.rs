//! The cluster's health as a rehearsal: the loss of each host and each rack, played through the scheduler that would
//! place their VMs, and the rules that would permit it (ADR 0082).

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};

use super::{FailoverPlan, HostFacts, HostRequirement, Obstacle, ObstacleKind, RackRisk, VmScheduler};
use crate::{
    ClusterState, UnixMs,
    ha_settings::HaSuspension,
    id::{NodeId, VmId},
};

/// All that a rehearsal needs to know beyond the log.
#[derive(Debug, Clone, Default)]
pub struct Circumstances {
    pub now: UnixMs,
    /// The nodes that count as down.
    pub down: BTreeSet<NodeId>,
    pub voters: BTreeSet<NodeId>,
    pub hosts: HostFacts,
}

/// The outcome of every loss that the cluster should survive.
#[derive(Debug, Clone, Default)]
pub struct Rehearsal {
    /// What becomes of the VMs of the nodes that are down.
    pub present: FailoverPlan,
    /// What would follow from the loss of each node that is up.
    pub nodes: BTreeMap<NodeId, FailoverPlan>,
    /// What would go wrong with the loss of each rack.
    pub racks: BTreeMap<String, Vec<RackRisk>>,
}

impl Rehearsal {
    /// The requirements about which the hosts have to be asked first: those of the protected VMs.
    #[must_use]
    pub fn requirements(state: &ClusterState) -> BTreeSet<HostRequirement> {
        let mut required = BTreeSet::new();
        for vm in state.vms.values().filter(|vm| vm.must_survive()) {
            required.extend(vm.spec.host_requirements());
            required.extend(vm.next_spec.iter().flat_map(|next| next.host_requirements()));
        }
        required
    }

    /// Plays all losses.
    #[must_use]
    pub fn play(state: &ClusterState, given: &Circumstances) -> Self {
        let scheduler = VmScheduler::new(state, given.down.clone()).with_facts(&given.hosts);
        let up = state.nodes.keys().filter(|node| !given.down.contains(node));
        let risks = |(rack, nodes): (&str, BTreeSet<NodeId>)| (rack.into(), scheduler.rack_risks(&nodes, given));
        Self {
            present: scheduler.plan_recovery(given.now),
            nodes: up.map(|node| (*node, scheduler.rehearse_loss(*node, given))).collect(),
            racks: state.racks().into_iter().map(risks).collect(),
        }
    }

    /// The protected VMs that would not survive the loss of some node, or do not survive a present one.
    #[must_use]
    pub fn exposed_vms(&self) -> BTreeSet<VmId> {
        let plans = self.nodes.values().chain([&self.present]);
        plans.flat_map(|plan| &plan.stays_down).map(|(vm, _)| *vm).collect()
    }
}

impl VmScheduler<'_> {
    /// What becomes of the protected VMs of the nodes that are unresponsive at `now`.
    #[must_use]
    pub fn plan_recovery(&self, now: UnixMs) -> FailoverPlan {
        let suspension = self.state.healing_suspension(&self.unresponsive, now);
        self.permitted(self.plan_failover_of(&self.unresponsive), suspension)
    }

    fn rehearse_loss(&self, node: NodeId, given: &Circumstances) -> FailoverPlan {
        let lost = BTreeSet::from([node]);
        let mut plan = self.plan_failover_of(&lost);
        if !self.keeps_quorum(&lost, &given.voters) {
            let obstacle = Obstacle::new(ObstacleKind::NoQuorum, "no quorum would be left to decide a failover");
            plan.stays_down.extend(plan.moved.drain(..).map(|step| (step.vm, obstacle.clone())));
        }
        self.permitted(plan, self.state.healing_suspension(&(&self.unresponsive | &lost), given.now))
    }

    /// Takes the restarts out of `plan` that the leader would not propose, or the log would refuse. A takeover needs
    /// neither a lease nor the leader's healing.
    pub(super) fn permitted(&self, mut plan: FailoverPlan, suspension: Option<HaSuspension>) -> FailoverPlan {
        plan.moved.retain(|step| {
            let Some(vm) = self.state.vms.get(&step.vm).filter(|vm| !vm.has_synced_secondary()) else { return true };
            let obstacle = if vm.phase.owner().is_some() && !vm.committed_to_lease {
                Obstacle::new(ObstacleKind::NoLease, "its host has not confirmed the protection")
            } else if let Some(suspension) = suspension {
                Obstacle::new(ObstacleKind::Suspended(suspension), "automatic restarts are suspended")
            } else {
                return true;
            };
            plan.stays_down.push((vm.id, obstacle));
            false
        });
        plan
    }
}
