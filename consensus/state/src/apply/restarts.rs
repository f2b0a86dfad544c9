//! Restarting VMs on another node when their host dies (safety rules 6 and 7).
//!
//! ```text
//!   owner:   Leased               "I run it only while the leader answers me"
//!   leader:  (silence, and the time of a lease since its last answer to that node)
//!   leader:  Restart, + 1         nobody's, at home on another node
//!   home:    Claim, + 1
//! ```
//! The same entry takes the replicas on the silent node out of the in-sync sets: the new owner would otherwise wait for
//! them first.
//!
//! `Leased` also binds later owners: each change of owner names the generation made by the previous one, so the new
//! owner has read the log at least that far and knows that the VM needs a lease. `Paired` is the exception: from then
//! on the owner needs no lease, and it must commit `Leased` again after the pair. `TakeOver` commits the secondary to one.

use alloc::{format, string::String, vec::Vec};

use super::{About, Step};
use crate::{
    ClusterState,
    command::{Outcome, Refusal},
    failover::{FailoverKind, Outage, Silence},
    frozen::LEFT_SET,
    id::{Generation, Incarnation, NodeId, Owner, ReplicaId, VmId},
    level::LEASES_IN_MOVES_SINCE,
    operation::OperationResult,
    text::plain,
    vm::{Desired, Phase, Protection, StopCause, VmSpec},
    volume::Volume,
};

impl ClusterState {
    /// Checks that such a VM could be restarted whichever node is lost.
    ///
    /// # Errors
    /// The reason why it could not.
    pub fn can_be_restarted(&self, spec: &VmSpec) -> Result<(), Refusal> {
        self.survives_a_host("a restart on another node")?;
        let lonely: Vec<String> = self.on_one_node_only(spec).map(|volume| volume.name.clone()).collect();
        if lonely.is_empty() {
            return Ok(());
        }
        let why = format!(
            "a VM that is to be started elsewhere needs a replica of each volume on two nodes, and there is one of {} only; \
             `pollux volume replica add VOLUME NODE:POOL` makes another",
            lonely.join(", ")
        );
        Err(Refusal::invalid("protection", why))
    }

    /// The volumes of such a VM that would be lost with a single node.
    pub fn on_one_node_only<'a>(&'a self, spec: &'a VmSpec) -> impl Iterator<Item = &'a Volume> {
        let volumes = spec.disks.iter().filter_map(|disk| self.volumes.get(&disk.volume));
        volumes.filter(|volume| {
            let mut nodes: Vec<NodeId> =
                volume.replicas.keys().filter_map(|id| self.node_of_replica(volume, *id)).collect();
            nodes.sort_unstable();
            nodes.dedup();
            nodes.len() < 2
        })
    }
}

impl Step<'_> {
    /// The owner commits to running the VM under a lease. The guest runs, so a takeover is over then, too.
    pub(super) fn leased(
        &mut self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
    ) -> Result<Outcome, Refusal> {
        let by = self.proposal.by;
        let vm = self.vm_at(id, expect)?;
        if !vm.needs_lease() && vm.taken.is_none() {
            return Err(Refusal::wrong_phase(vm, "it needs no lease"));
        }
        let owner = match vm.phase {
            Phase::Running { owner } => owner,
            // A VM that was in lockstep begins to move without a lease, and its host may die meanwhile.
            Phase::Moving { from, .. } if self.state.level >= LEASES_IN_MOVES_SINCE => from,
            Phase::Stopped { .. } | Phase::Moving { .. } | Phase::Arriving { .. } => {
                return Err(Refusal::wrong_phase(vm, "only of a VM that runs can its owner say how it runs it"));
            }
        };
        if owner.node != by {
            return Err(Refusal::not_yours(vm, by, format!("it runs on {}", self.node_name(owner.node))));
        }
        if owner.incarnation != incarnation {
            return Err(Refusal::stale(vm, Owner { node: by, incarnation }, owner.incarnation));
        }
        self.current_life(vm, owner)?;
        if vm.taken.is_some_and(|taken| taken.in_vain && taken.from.node != by) {
            return Err(Refusal::wrong_phase(vm, "it was taken over in vain, and does not run here"));
        }
        let vm = self.vm_mut(id)?;
        vm.leased = vm.needs_lease();
        vm.taken = None;
        Ok(Outcome::Owned(vm.generation))
    }

    /// The old host no longer runs the VM and never will: another node becomes its home and starts it.
    pub(super) fn restart(
        &mut self,
        id: VmId,
        expect: Generation,
        to: NodeId,
        term: u64,
        silence: Silence,
    ) -> Result<Outcome, Refusal> {
        let vm = self.vm_at(id, expect)?;
        if vm.protection == Protection::None || vm.desired != Desired::Running {
            return Err(Refusal::wrong_phase(vm, "it is not to be started elsewhere by itself"));
        }
        if vm.has_heir() {
            return Err(Refusal::wrong_phase(vm, "a second node has all of it, and goes on with it"));
        }
        let lost = vm.phase.owner().map_or(vm.home, |owner| owner.node);
        let target = self.host(to)?;
        if to == lost || target.incarnation == Incarnation::default() {
            return Err(Refusal::invalid("to", format!("{} cannot start it in place of itself", target.name)));
        }
        if vm.phase.owner().is_some() {
            if self.rules.await_lease && !vm.leased {
                return Err(Refusal::wrong_phase(vm, "its owner has not said that it stops it without a lease"));
            }
            if term != self.place.term {
                let why = format!("its lease was waited for in term {term}, and this is term {}", self.place.term);
                return Err(Refusal::wrong_phase(vm, why));
            }
        }
        let (failed_move, name) = (vm.phase.moving().map(|(op, ..)| op), vm.spec.name.clone());
        let (host, place) = (self.node_name(lost), target.name.clone());
        let new_owner = Owner { node: to, incarnation: target.incarnation };
        let owned = vm.phase.owner().is_some();

        let vm = self.vm_mut(id)?;
        vm.home = to;
        let mut generation = vm.generation;
        if owned {
            let why = format!("{host} fell silent");
            vm.failed_starts = 0;
            generation = self.enter(id, Phase::Stopped { cause: StopCause::HostLost(why.clone()) })?;
            if let Some(op) = failed_move {
                self.end_operation(op, OperationResult::Failed { reason: plain(&why) });
            }
            self.keep_all_of(id);
            self.leave_disks_behind(id, lost);
            self.begin_outage(id, Outage { kind: FailoverKind::Restart, from: lost, to: new_owner, silence });
        }
        let what = if owned { format!("{host} fell silent") } else { format!("{host} does not start it") };
        let about = About { node: Some(to), vm: Some(id), op: failed_move, ..About::default() };
        self.event(about, format!("{what}: VM {name} is started on {place}"));
        Ok(Outcome::Owned(generation))
    }

    /// Takes the replicas on `node` out of the in-sync sets of a VM's volumes, where others remain.
    fn leave_disks_behind(&mut self, vm: VmId, node: NodeId) {
        for id in self.disks_of(vm) {
            let Some(volume) = self.state.volumes.get(&id) else { continue };
            let there = |replica: &&ReplicaId| self.state.node_of_replica(volume, **replica) == Some(node);
            let gone: Vec<ReplicaId> = volume.set.iter().filter(there).copied().collect();
            if gone.is_empty() || !volume.can_spare(|replica| gone.contains(&replica)) {
                continue;
            }
            for replica in &gone {
                self.event_of_replica(id, *replica, |place, volume| {
                    format!("the replica of volume {volume} in {place} {LEFT_SET}: its host fell silent")
                });
            }
            if let Some(volume) = self.state.volumes.get_mut(&id) {
                volume.change_set(|set| set.retain(|replica| !gone.contains(replica)));
            }
        }
    }
}
