//! The protected VMs that could not survive the loss of a host, and for which waiting would not change that (ADR 0087).
//!
//! This is the rehearsal, played on the state in which the cluster would settle by itself: every host is back in
//! service, every replica is in sync, every migration has ended, and every lockstep VM has its secondary.

use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{
    HostFacts, ObstacleKind, PlacementBlockerKind, VmScheduler, check_allowed_nodes, check_labels, largest_spec,
    secondary_candidates, uses_resources,
};
use crate::{
    ClusterState, Refusal,
    id::{Incarnation, NodeId, OpId, Owner, ReplicaId, VmId},
    vm::{LockstepPair, Protection, Vm, VmOwnershipPhase},
    volume::{Replica, Volume},
};

/// Why a VM would not survive. A later one is worse, so a VM that lacks room does not lose its second replica unasked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    /// No host would take it.
    NoRoom,
    /// It has no second replica of a disk, or the cluster too few nodes.
    NoRedundancy,
}

impl ClusterState {
    /// False if the changes since `before` cannot expose a VM, as with new tags or a new stopped VM. That saves the
    /// rehearsal.
    #[must_use]
    pub fn may_expose_vms(&self, before: &Self) -> bool {
        // A new VM is judged below, with its volumes.
        let is_new = |vm: VmId| !before.vms.contains_key(&vm);
        let is_unused = |(_, versions): (_, [Option<&Volume>; 2])| {
            versions.iter().flatten().all(|volume| volume.attached_vm.is_none_or(is_new))
        };
        let has_same_hosts = self.nodes.is_unchanged_since(&before.nodes)
            && self.volumes.changed_since(&before.volumes).all(is_unused)
            && self.operations.is_unchanged_since(&before.operations)
            && self.settings == before.settings;
        let is_harmless = |(_, [old, new]): (_, [Option<&Vm>; 2])| match old {
            Some(old) => new.is_some_and(|new| needs_no_more(old, new)),
            None => new.is_some_and(|new| self.needs_nothing_yet(new)),
        };
        let has_protected_vms = || self.vms.values().any(|vm| vm.protection != Protection::None);
        !(has_same_hosts && self.vms.changed_since(&before.vms).all(is_harmless)) && has_protected_vms()
    }

    /// True for a stopped VM that binds no other, and that has the replicas and nodes for its protection.
    fn needs_nothing_yet(&self, vm: &Vm) -> bool {
        let can_be_protected =
            || self.volumes_of(&vm.spec).all(is_settled) && self.check_protection(&vm.spec, vm.protection).is_ok();
        let has_partners = !vm.placement.together_with.is_empty() || !vm.placement.apart_from.is_empty();
        !uses_resources(vm) && !has_partners && (vm.protection == Protection::None || can_be_protected())
    }

    /// The VMs that are exposed for good in this state, and were not `before`, or less so. Each comes with its reason.
    #[must_use]
    pub fn newly_exposed_vms(&self, before: &Self, facts: &HostFacts) -> BTreeMap<VmId, String> {
        let mut exposed = self.lasting_exposure(facts);
        if !exposed.is_empty() {
            let already = before.lasting_exposure(facts);
            exposed.retain(|vm, (now, _)| already.get(vm).is_none_or(|(earlier, _)| *now > *earlier));
        }
        exposed.into_iter().map(|(vm, (_, reason))| (vm, reason)).collect()
    }

    /// The worst exposure of each VM, with its reason.
    fn lasting_exposure(&self, facts: &HostFacts) -> BTreeMap<VmId, (Exposure, String)> {
        let mut settled = self.settled();
        // A pair that can begin during a drain does so, and stays when that ends.
        settled.add_future_pairs(facts);
        if settled.end_drains() {
            settled.add_future_pairs(facts);
        }

        let mut exposed = BTreeMap::new();
        let mut record = |vm: VmId, exposure: Exposure, reason: String| {
            if exposed.get(&vm).is_none_or(|(known, _)| exposure >= *known) {
                exposed.insert(vm, (exposure, reason));
            }
        };

        let scheduler = VmScheduler::new(&settled, [].into()).with_facts(facts);
        for host in settled.hosts() {
            for (vm, obstacle) in scheduler.plan_failover(host.id).stays_down {
                let is_volume = matches!(obstacle.kind, ObstacleKind::Volume(_));
                let exposure = if is_volume { Exposure::NoRedundancy } else { Exposure::NoRoom };
                // A mistyped bridge or file is missing everywhere.
                let at_home = settled.vms.get(&vm).filter(|vm| !is_volume && vm.location() == host.id);
                let reason = match at_home.and_then(|vm| facts.start_blocker(host, vm.next_start_spec())) {
                    Some(blocker) => format!("even its own host {blocker}"),
                    None => format!("if {} is lost, {}", host.name, obstacle.message),
                };
                record(vm, exposure, reason);
            }
        }

        // This covers stopped VMs too, which need no room elsewhere, and its reasons come with their remedies.
        for vm in settled.vms.values() {
            match settled.check_protection(vm.next_start_spec(), vm.protection) {
                Ok(()) => {}
                Err(Refusal::Invalid { why, .. }) => record(vm.id, Exposure::NoRedundancy, why),
                Err(refusal) => record(vm.id, Exposure::NoRedundancy, refusal.to_string()),
            }
        }
        exposed
    }

    /// Gives each lockstep VM that should run a secondary, if one fits: that takes memory from the restarts of others.
    fn add_future_pairs(&mut self, facts: &HostFacts) {
        let is_unpaired = |vm: &&Vm| vm.protection == Protection::Lockstep && vm.must_survive() && vm.pair.is_none();
        let on = |node| Owner { node, incarnation: Incarnation::default() };
        for vm in Vec::from_iter(self.vms.values().filter(is_unpaired).cloned()) {
            let vm = Vm { phase: VmOwnershipPhase::Running { owner: on(vm.location()) }, ..vm };
            let Some(node) = self.next_secondary(&vm, facts) else { continue };
            let pair = LockstepPair { op: OpId([0; 16]), secondary: on(node), is_protecting: true, since: 0 };
            self.vms.insert(vm.id, Vm { pair: Some(pair), ..vm });
        }
    }

    /// Returns all nodes to service. False: none was drained.
    fn end_drains(&mut self) -> bool {
        let drained = Vec::from_iter(self.nodes.values().filter(|node| node.drain.is_some()).cloned());
        for node in &drained {
            self.nodes.insert(node.id, crate::node::Node { drain: None, ..node.clone() });
        }
        !drained.is_empty()
    }

    /// The secondary that the leader would choose for a running VM.
    fn next_secondary(&self, vm: &Vm, facts: &HostFacts) -> Option<NodeId> {
        let scheduler = VmScheduler::new(self, [].into()).with_facts(facts);
        let mut candidates = secondary_candidates(self, vm).into_iter();
        let secondary = candidates.find(|node| {
            self.has_replicas_on(&vm.spec, node.id)
                && scheduler.blockers(vm.into(), node).iter().all(|found| found.kind == PlacementBlockerKind::Memory)
                && self.check_pair_shares(vm, node.id).is_ok()
        })?;
        Some(secondary.id)
    }

    /// The state after all copies and migrations. Only the scheduler may read the result: it does not keep the
    /// invariants of a real state.
    fn settled(&self) -> Self {
        let mut settled = self.clone();
        for volume in self.volumes.values().filter(|volume| !is_settled(volume)) {
            let volume = settled.settled_volume(volume);
            settled.volumes.insert(volume.id, volume);
        }

        let destinations = VmScheduler::new(self, [].into()).destination;
        for vm in self.vms.values() {
            if let Some(to) = destinations.get(&vm.id).and_then(|to| self.nodes.get(to)) {
                let phase = match vm.phase.owner() {
                    Some(_) => VmOwnershipPhase::Running { owner: Owner { node: to.id, incarnation: to.incarnation } },
                    None => vm.phase.clone(),
                };
                settled.vms.insert(vm.id, Vm { phase, home: to.id, pair: None, successor: None, ..vm.clone() });
            } else if vm.pair.is_some() {
                let pair = settled.lasting_pair(vm);
                settled.vms.insert(vm.id, Vm { pair, successor: None, ..vm.clone() });
            }
        }
        settled
    }

    fn settled_volume(&mut self, volume: &Volume) -> Volume {
        let mut volume = Volume { rewind: None, missing_replica_count: 0, ..volume.clone() }.without_old_replica();
        let wants_more = self.volumes.get(&volume.id).is_some_and(|real| real.missing_replica_count > 0);
        if wants_more && self.settings.rebuild_after_ms().is_some() {
            let holders: Vec<_> = volume.replicas.keys().map(|id| self.node_of_replica(&volume, *id)).collect();
            if let Some(pool) = self.pools.values().find(|pool| !holders.contains(&pool.node)) {
                self.last_replica_id = ReplicaId(self.last_replica_id.0 + 1);
                volume.replicas.insert(self.last_replica_id, Replica::pending(pool.id));
            }
        }

        volume.replicas.values_mut().for_each(|replica| replica.failure = None);
        volume.in_sync = volume.replicas.keys().copied().collect();
        volume
    }

    /// The VM's pair, if it stays. A secondary that the VM's rules exclude keeps its memory, but is not relied on: it
    /// could not be chosen again.
    fn lasting_pair(&self, vm: &Vm) -> Option<LockstepPair> {
        let pair = vm.pair.clone().filter(|_| vm.protection == Protection::Lockstep)?;
        let node = self.nodes.get(&pair.secondary.node).filter(|node| self.has_replicas_on(&vm.spec, node.id))?;
        let is_allowed = check_allowed_nodes(&vm.placement, node).or(check_labels(&vm.placement, node)).is_none();
        Some(LockstepPair { is_protecting: is_allowed, ..pair })
    }
}

impl Volume {
    /// The volume after its storage migration, if it has one.
    fn without_old_replica(mut self) -> Self {
        if let Some(migration) = self.migration.take() {
            self.replicas.remove(&migration.from);
            self.authoritative_replica = migration.to;
        }
        self
    }
}

/// True if a VM needs nothing of the hosts after a change that it did not need before.
fn needs_no_more(old: &Vm, new: &Vm) -> bool {
    let needs = |vm: &Vm| {
        let spec = vm.next_start_spec();
        (vm.protection, vm.desired, vm.home, spec.priority, spec.host_requirements(), spec.disks.clone())
    };
    let takes_more_memory = uses_resources(new) && largest_spec(new).memory_mib > largest_spec(old).memory_mib;
    needs(old) == needs(new) && old.placement == new.placement && !takes_more_memory
}

fn is_settled(volume: &Volume) -> bool {
    let is_whole = volume.in_sync.len() == volume.replicas.len() && volume.missing_replica_count == 0;
    let has_failure = volume.replicas.values().any(|replica| replica.failure.is_some());
    is_whole && !has_failure && volume.migration.is_none() && volume.rewind.is_none()
}
