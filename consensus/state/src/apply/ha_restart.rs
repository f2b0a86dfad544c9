//! HA restart: starts VMs on another node when their host fails (safety rules 6 and 7).
//!
//! ```text
//!   owner:   CommitToLease           runs the VM only while the leader renews its lease
//!   leader:  (no heartbeats, and one lease period since its last reply to that node)
//!   leader:  RestartElsewhere, + 1   no owner, home on another node
//!   home:    Claim, + 1
//! ```
//! The same entry removes the failed node's replicas from the in-sync sets; otherwise the new owner would wait for them
//! first.
//!
//! `CommitToLease` also binds later owners: each change of owner names the generation created by the previous one, so
//! the new owner has read the log at least that far and knows that the VM needs a lease. `ActivatePair` is the
//! exception: from then on the owner needs no lease, and it must commit `CommitToLease` again after the pair.
//! `TakeOver` commits the secondary to one.

use alloc::{format, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState,
    command::{ApplyOutcome, Refusal},
    failover_history::{FailoverKind, MeasuredHaRestartDelays, PendingFailover},
    feature_level::{DEFAULT_PROTECTION_SINCE, MIGRATION_LEASES_SINCE},
    frozen_reason_texts::LEFT_SET,
    id::{Generation, Incarnation, NodeId, Owner, ReplicaId, VmId},
    operation::OperationResult,
    text_sanitizing::sanitize,
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase, VmSpec, VmStopCause},
    volume::Volume,
};

impl ClusterState {
    /// Checks that such a VM could be restarted whichever node is lost.
    ///
    /// # Errors
    /// The reason why it could not.
    pub fn check_restartable(&self, spec: &VmSpec) -> Result<(), Refusal> {
        self.check_failover_possible("a restart on another node")?;
        // A volume that was created while a host was away gets its second replica by itself.
        let stays_single =
            |volume: &&Volume| volume.missing_replica_count == 0 || self.level < DEFAULT_PROTECTION_SINCE;
        let unmirrored: Vec<&str> =
            self.single_node_volumes(spec).filter(stays_single).map(|volume| volume.name.as_str()).collect();
        if unmirrored.is_empty() {
            return Ok(());
        }
        let why = format!(
            "restart protection needs a replica of each volume on two nodes, but only one node has {}; `pollux volume \
             replica add VOLUME NODE:POOL` adds another, as does --add-replicas of `pollux vm protect`",
            unmirrored.join(", ")
        );
        Err(Refusal::invalid("protection", why))
    }

    /// The volumes of such a VM that would be lost with a single node.
    pub fn single_node_volumes<'a>(&'a self, spec: &'a VmSpec) -> impl Iterator<Item = &'a Volume> {
        self.volumes_of(spec).filter(|volume| self.is_on_one_host(volume))
    }
}

impl LogEntryApplier<'_> {
    /// The owner commits to running the VM under a lease. It thereby promises to pause the guest whenever its lease
    /// expires, and only after that may the VM be restarted elsewhere (rule 6). The guest runs, so this also ends a
    /// takeover.
    pub(super) fn commit_to_lease(&mut self, id: VmId, expect: Generation, incarnation: Incarnation) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        // `takeover` records a takeover whose guest is not yet known to run. This entry ends it, even for a VM whose
        // protection was turned off meanwhile.
        if !vm.needs_lease() && vm.takeover.is_none() {
            return Err(Refusal::wrong_phase(vm, "it needs no lease"));
        }

        let owner = match vm.phase {
            VmOwnershipPhase::Running { owner } => owner,
            // A VM that was in lockstep starts migrating without a lease, and its host may die meanwhile.
            VmOwnershipPhase::Migrating { from, .. } if self.state.level >= MIGRATION_LEASES_SINCE => from,
            VmOwnershipPhase::Stopped { .. }
            | VmOwnershipPhase::Migrating { .. }
            | VmOwnershipPhase::SwitchedOver { .. } => {
                return Err(Refusal::wrong_phase(vm, "only the owner of a running VM can commit to a lease"));
            }
        };
        self.check_proposed_by(vm, owner, incarnation)?;
        // After a failed takeover the secondary still owns the VM, but only the previous owner can have its guest.
        if vm.takeover.is_some_and(|taken| taken.guest_never_ran && taken.previous_owner.node != by) {
            return Err(Refusal::wrong_phase(vm, "its takeover failed, and it is not running here"));
        }

        let vm = self.vm_mut(id)?;
        vm.committed_to_lease = vm.needs_lease();
        // The previous owner may now discard the paused guest that it kept in case the takeover failed.
        vm.takeover = None;
        Ok(ApplyOutcome::NewGeneration(vm.generation))
    }

    /// The old host no longer runs the VM and never will: another node becomes its home and starts it. `term` is the
    /// Raft term in which the leader waited for the old owner's lease to expire. `restart_delays` only feeds the outage
    /// statistics.
    pub(super) fn restart_elsewhere(
        &mut self,
        id: VmId,
        expect: Generation,
        to: NodeId,
        term: u64,
        restart_delays: MeasuredHaRestartDelays,
    ) -> ApplyResult {
        let vm = self.vm_at_generation(id, expect)?;
        if vm.protection == Protection::None || vm.desired != DesiredVmState::Running {
            return Err(Refusal::wrong_phase(vm, "it is not set to restart elsewhere automatically"));
        }
        // A takeover keeps the guest's memory, whereas a restart would lose it.
        if vm.has_synced_secondary() {
            return Err(Refusal::wrong_phase(vm, "its secondary has a complete copy and will take over"));
        }

        let lost = vm.location();
        let target = self.host(to)?;
        if to == lost || target.incarnation == Incarnation::default() {
            let why = format!("{} is the failed node or has never started, and cannot restart it", target.name);
            return Err(Refusal::invalid("to", why));
        }
        // Without an owner, the home failed before it started the VM. No guest runs, so there is no lease to wait for
        // and nobody to fence.
        let has_owner = vm.phase.owner().is_some();
        if has_owner {
            self.check_lease_expired(vm, term)?;
        }

        let failed_migration = vm.phase.migration().map(|(op, ..)| op);
        let name = vm.spec.name.clone();
        let lost_name = self.node_name(lost);
        let target_name = target.name.clone();
        let new_owner = Owner { node: to, incarnation: target.incarnation };
        let why =
            if has_owner { format!("{lost_name} stopped responding") } else { format!("{lost_name} did not start it") };

        let vm = self.vm_mut(id)?;
        vm.home = to;
        let mut generation = vm.generation;
        if has_owner {
            // This counter delays the next start, and the new home should try at once.
            vm.failed_starts = 0;
            generation =
                self.enter_phase(id, VmOwnershipPhase::Stopped { cause: VmStopCause::HostLost(why.clone()) })?;
            if let Some(op) = failed_migration {
                self.end_operation(op, OperationResult::Failed { reason: sanitize(&why) });
            }
            // If volumes were migrating with the VM, both their old and new replicas stay: the host may never return.
            self.keep_vm_replicas(id);
            // Otherwise the new owner would first wait for the replicas on the failed host.
            self.evict_replicas_on(id, lost);
            self.begin_outage(
                id,
                PendingFailover { kind: FailoverKind::Restart, from: lost, to: new_owner, restart_delays },
            );
        }

        let about = EventSubject { node: Some(to), vm: Some(id), op: failed_migration, ..EventSubject::default() };
        self.record_event(about, format!("{why}: VM {name} is started on {target_name}"));
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Checks that the leader's wait in `term` proves that the owner has stopped the guest.
    fn check_lease_expired(&self, vm: &Vm, term: u64) -> Result<(), Refusal> {
        // An owner that never promised to obey a lease may still run the guest behind a partition (rule 6).
        if self.safety_checks.require_lease_commitment && !vm.committed_to_lease {
            return Err(Refusal::wrong_phase(vm, "its owner has not committed to a lease"));
        }
        // Another leader may have renewed the lease since that term (rule 7).
        let current = self.position.term;
        if term != current {
            let why = format!("the wait for its lease was in term {term}, but the current term is {current}");
            return Err(Refusal::wrong_phase(vm, why));
        }
        Ok(())
    }

    /// Takes the replicas on `node` out of the in-sync sets of a VM's volumes, where others remain.
    fn evict_replicas_on(&mut self, vm: VmId, node: NodeId) {
        for id in self.disks_of(vm) {
            let Some(volume) = self.state.volumes.get(&id) else { continue };
            let is_on_node = |replica: &&ReplicaId| self.state.node_of_replica(volume, **replica) == Some(node);
            let gone: Vec<ReplicaId> = volume.in_sync.iter().filter(is_on_node).copied().collect();
            // The set must never become empty or lose its last healthy replica: no other has every acknowledged write.
            if gone.is_empty() || !volume.can_spare(|replica| gone.contains(&replica)) {
                continue;
            }

            for replica in &gone {
                self.record_replica_event(id, *replica, |location, volume| {
                    format!("the replica of volume {volume} in {location} {LEFT_SET}: its host stopped responding")
                });
            }
            if let Some(volume) = self.state.volumes.get_mut(&id) {
                volume.change_in_sync_set(|set| set.retain(|replica| !gone.contains(replica)));
            }
            for replica in gone {
                self.restart_degraded_since(id, replica);
            }
        }
    }
}
