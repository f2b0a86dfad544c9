//! Lockstep pairs: the owner of a VM, and the secondary that holds a copy of it as of its last output (safety rules 8
//! and 10).
//!
//! ```text
//!          BeginPair           ActivatePair, generation + 1       TakeOver, generation + 1
//!   alone ----------> copying -----------------------> protected -------------------------> alone, elsewhere
//!     ^                  |                                 |
//!     '---- EndPair -----'<---- EndPair, generation + 1 ---'
//! ```
//! An established pair changes nodes through [successors](super::pair_member_replacement). If that is impossible, the
//! owner ends the pair before the VM migrates, and a new one forms on the target. The secondary may take over only
//! while the VM is protected. An owner must commit `EndPair` before it continues alone; if that races with `TakeOver`,
//! the first to commit wins. A secondary that has lost its copy also proposes `EndPair` if the owner does not:
//! otherwise the VM would never restart if the owner's host is dead. The secondary has an in-sync replica of each of
//! the VM's volumes: an entry that removes one from the set also ends the pair (rule 12).
//!
//! A takeover is complete when the new owner has committed to a lease. Until then the previous owner keeps its paused
//! guest, and no pair or migration starts:
//!
//! ```text
//!   TakeOver, + 1 ---> taken ---> CommitToLease                                              it runs at the secondary
//!                        '------> HandBack ---> ResumeKeptGuest by the previous owner, + 1   it never ran there
//! ```

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState,
    command::{ApplyOutcome, Refusal},
    failover_history::{FailoverKind, MeasuredHaRestartDelays, PendingFailover},
    feature_level::{FAILED_TAKEOVERS_SINCE, SUCCESSORS_SINCE},
    id::{Generation, Incarnation, NodeId, OpId, Owner, ReplicaId, VmId},
    limits::{LATENCY_MS, THROTTLE_PERCENT},
    operation::{Operation, OperationKind},
    text_sanitizing::sanitize,
    vm::{
        DesiredVmState, LockstepPair, LockstepPolicy, PairReplacementNode, PairRole, Protection, TakeoverAwaitingLease,
        Vm, VmOwnershipPhase, VmSpec,
    },
    volume::Volume,
};

impl ClusterState {
    /// Checks that this cluster can give such a VM this protection.
    ///
    /// # Errors
    /// The requirement that the cluster or the VM does not meet.
    pub fn check_protection(&self, spec: &VmSpec, protection: Protection) -> Result<(), Refusal> {
        match protection {
            Protection::None => Ok(()),
            Protection::Lockstep => self.check_lockstep(spec),
            Protection::Restart => self.check_restartable(spec),
        }
    }

    /// Checks that a secondary could hold the complete state of such a VM.
    ///
    /// # Errors
    /// The reason why none could.
    pub fn check_lockstep(&self, spec: &VmSpec) -> Result<(), Refusal> {
        if spec.tpm().is_some() && self.level < crate::feature_level::LOCKSTEP_TPM_SINCE {
            let why = "lockstep cannot protect a VM with a TPM until all nodes are upgraded; use restart protection";
            return Err(Refusal::invalid("protection", why));
        }
        if let Some(why) = self.nesting_refusal(spec) {
            return Err(Refusal::invalid("protection", why));
        }
        // The loss of a host must leave a quorum to commit the takeover, and another host.
        self.check_failover_possible("lockstep")?;

        // After a takeover the secondary continues on its own replicas (rule 13), so both nodes need every volume.
        let has_all_volumes = |node: &&NodeId| self.has_replicas_on(spec, **node);
        if spec.disks.is_empty() || self.nodes.keys().filter(has_all_volumes).count() >= 2 {
            return Ok(());
        }

        let mut found = Vec::new();
        for volume in self.volumes_of(spec) {
            let locations: Vec<_> = volume.replicas.values().map(|replica| self.pool_location(replica.pool)).collect();
            found.push(format!("{} in {}", volume.name, locations.join(" and ")));
        }
        let why = format!(
            "lockstep needs two nodes that have a replica of each volume of the VM, but found {}; `pollux volume \
             replica add VOLUME NODE:POOL` adds one{}",
            found.join(", "),
            if self.shared_pools().next().is_some() {
                ". A shared replica is enough if it is the only one"
            } else {
                ""
            }
        );
        Err(Refusal::invalid("protection", why))
    }

    /// The first volume of such a VM without an in-sync replica on that node; the node then cannot be its secondary.
    /// A shared replica counts for every node that reaches it; beside a local one, only for its gateway.
    #[must_use]
    pub fn unsynced_volume_on(&self, spec: &VmSpec, node: NodeId) -> Option<&Volume> {
        self.volume_missing_on(spec, node, |volume, replica| {
            volume.in_sync.contains(&replica) && self.reaches_shared_replicas(volume, node)
        })
    }

    /// True if that node has a replica of each volume of such a VM, in sync or not.
    #[must_use]
    pub fn has_replicas_on(&self, spec: &VmSpec, node: NodeId) -> bool {
        self.volume_missing_on(spec, node, |_, _| true).is_none()
    }

    /// The first volume of such a VM that has no replica on `node` that `qualifies`.
    fn volume_missing_on(
        &self,
        spec: &VmSpec,
        node: NodeId,
        qualifies: impl Fn(&Volume, ReplicaId) -> bool,
    ) -> Option<&Volume> {
        let counts = |volume: &Volume, id| self.secondary_would_serve(volume, id, node) && qualifies(volume, id);
        self.volumes_of(spec).find(|volume| !volume.replicas.keys().any(|id| counts(volume, *id)))
    }
}

impl LogEntryApplier<'_> {
    /// Records the requested protection. The leader sets it up, and the owner tears it down.
    pub(super) fn set_protection(&mut self, id: VmId, protection: Protection, policy: LockstepPolicy) -> ApplyResult {
        let vm = self.vm(id)?;
        self.state.check_protection(&vm.spec, protection)?;
        check_policy_limits(policy)?;
        if let Some(node) = policy.preferred_secondary {
            self.check_preferred_secondary(vm, node)?;
        }
        self.store_protection(id, protection, policy)
    }

    /// Checks that the node that a user has chosen could be the secondary. It must not run the VM itself, and needs
    /// in-sync replicas to continue on after a takeover.
    fn check_preferred_secondary(&self, vm: &Vm, node: NodeId) -> Result<(), Refusal> {
        let host = &self.host(node)?.name;
        if vm.phase.owner().is_some_and(|owner| owner.node == node) {
            let why = format!("VM {} runs on {host}; choose another node", vm.spec.name);
            return Err(Refusal::invalid("second_node", why));
        }
        if let Some(Volume { name, .. }) = self.state.unsynced_volume_on(&vm.spec, node) {
            let why = format!(
                "{host} has no in-sync replica of volume {name}; `pollux volume replica add {name} {host}:POOL` \
                 adds one"
            );
            return Err(Refusal::invalid("second_node", why));
        }
        Ok(())
    }

    /// Sets a protection that has been validated.
    pub(super) fn store_protection(&mut self, id: VmId, protection: Protection, policy: LockstepPolicy) -> ApplyResult {
        let vm = self.vm(id)?;
        let name = vm.spec.name.clone();
        let home = vm.home;
        let changes = vm.protection != protection;
        let at = self.proposal.at;
        let gets_successor = vm.has_synced_secondary() && self.state.level >= SUCCESSORS_SINCE;

        let vm = self.vm_mut(id)?;
        vm.protection = protection;
        vm.lockstep_policy = policy;
        // A new request makes the leader retry at once if it has failed to set up the protection.
        vm.protection_requested_at = at;
        if protection == Protection::None {
            // An unprotected VM runs without a lease, so the owner's promise to obey one no longer holds (rule 6).
            vm.committed_to_lease = false;
        }

        // A secondary on the wrong node has to go. If a successor can replace it, the pair need not end for that.
        let is_misplaced =
            |pair: &LockstepPair| policy.preferred_secondary.is_some_and(|node| node != pair.secondary.node);
        // The owner ends the pair that is named here.
        vm.unwanted_pair = match &vm.pair {
            Some(pair) if is_misplaced(pair) && !gets_successor => Some(pair.op),
            Some(_) | None => None,
        };

        if changes {
            let text = match protection {
                Protection::None => format!("VM {name} will run without protection"),
                Protection::Lockstep => format!("VM {name} will be protected by lockstep"),
                Protection::Restart => format!("VM {name} will be restarted elsewhere if its host fails"),
            };
            self.record_event(EventSubject { node: Some(home), vm: Some(id), ..EventSubject::default() }, text);
        }
        Ok(ApplyOutcome::Done)
    }

    /// `to` begins to copy the VM, as its first secondary or as the successor of the current one. It cannot take over
    /// yet.
    pub(super) fn begin_pair(&mut self, id: VmId, expect: Generation, to: NodeId) -> ApplyResult {
        let op = self.proposal.id;
        let at = self.proposal.at;
        let vm = self.vm_at_generation(id, expect)?;
        let VmOwnershipPhase::Running { owner } = vm.phase else {
            return Err(Refusal::wrong_phase(vm, "only a running VM that is not migrating can be protected"));
        };
        // `effective_desired` counts a pending reboot as a stop.
        if vm.protection != Protection::Lockstep || vm.effective_desired() != DesiredVmState::Running {
            return Err(Refusal::wrong_phase(vm, "it is not configured for lockstep, or is being stopped"));
        }

        // An established secondary on another node keeps protecting the VM until `to` replaces it (rule 25).
        let replaced = match vm.owner_and_secondary() {
            (_, Some(current)) if current.node != to && self.state.level >= SUCCESSORS_SINCE => Some(current),
            _ => None,
        };
        if vm.pair.is_some() && replaced.is_none() {
            return Err(Refusal::wrong_phase(vm, "it has a secondary already"));
        }
        self.check_ready_to_pair(vm)?;
        // If the owner's daemon has restarted, the guest that the log knows no longer runs.
        self.check_incarnation(vm, owner)?;
        let secondary = self.check_new_secondary(vm, owner, to)?;
        // This one entry reserves the shares on all nodes or on none, so no pair holds one while it waits for another.
        if self.safety_checks.enforce_memory_budgets {
            self.state.check_pair_shares(vm, to)?;
        }

        if let Some(from) = replaced {
            return self
                .begin_succession(id, PairReplacementNode { op, role: PairRole::Secondary, from, to: secondary });
        }
        let name = vm.spec.name.clone();
        // `is_protecting` stays false until the copy is complete. Until then the secondary may not take over (rule 8).
        let generation = self.set_pair(id, Some(LockstepPair { op, secondary, is_protecting: false, since: at }))?;
        let text = format!("{} started copying VM {name} for lockstep", self.node_name(to));
        self.record_event(EventSubject::vm_operation(id, to, op), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Refuses a VM that is changing nodes or being restored, or that no secondary could hold.
    fn check_ready_to_pair(&self, vm: &Vm) -> Result<(), Refusal> {
        if vm.successor.is_some() {
            return Err(Refusal::wrong_phase(vm, "it is migrating, or its secondary is being replaced"));
        }
        // Until a takeover is confirmed, the guest may still return to its previous owner.
        if vm.takeover.is_some() {
            let why = "its secondary has taken over but not yet confirmed that it runs; it will be protected again \
                       after that";
            return Err(Refusal::wrong_phase(vm, why));
        }
        // A due migration needs the VM without a pair, and a new pair would hold it up again.
        if self.state.awaits_unpairing(vm.id) {
            return Err(Refusal::wrong_phase(vm, "it is about to migrate; it will be protected afterwards"));
        }
        self.state.check_lockstep(&vm.spec)?;
        if let Some(why) = self.state.reason_to_defer_pairing(&vm.spec) {
            return Err(Refusal::wrong_phase(vm, why));
        }
        // A takeover would undo writes of the restore that the log has recorded.
        if let Some(volume) = self.state.restoring_volume_of(&vm.spec) {
            super::restores::check_restored(volume)?;
        }
        Ok(())
    }

    /// Checks that `node` can become the VM's secondary. Returns the incarnation that is to hold the copy.
    fn check_new_secondary(&self, vm: &Vm, owner: Owner, node: NodeId) -> Result<Owner, Refusal> {
        let host = self.host(node)?;
        if node == owner.node {
            return Err(Refusal::invalid("to", format!("{} runs it; choose another node", host.name)));
        }
        // The pair names the daemon that holds the copy in its memory, so there has to be one.
        if host.incarnation == Incarnation::default() {
            return Err(Refusal::invalid("to", format!("the daemon of {} never started; start it", host.name)));
        }
        // A secondary continues on its own replicas after a takeover (rule 13).
        if let Some(volume) = self.state.unsynced_volume_on(&vm.spec, node) {
            let why = format!("{} has no in-sync replica of volume {}", host.name, volume.name);
            return Err(Refusal::invalid("to", why));
        }
        Ok(Owner { node, incarnation: host.incarnation })
    }

    /// The secondary has a complete epoch, and all output since then is held. The owner reports this, and from here on
    /// the secondary may take over (rule 8). `op` identifies the pair.
    pub(super) fn activate_pair(&mut self, id: VmId, op: OpId, expect: Generation) -> ApplyResult {
        let by = self.proposal.proposer;
        let at = self.proposal.at;
        let vm = self.vm_at_generation(id, expect)?;
        let pair = find_pair(vm, op)?.clone();
        if pair.is_protecting {
            return Err(Refusal::wrong_phase(vm, "it is protected already"));
        }
        // Only the owner knows that it holds the guest's output back.
        self.check_owner(vm, by)?;
        if !self.state.is_current_incarnation(pair.secondary) {
            return Err(Refusal::wrong_phase(vm, "the daemon of its secondary was restarted, and the copy is gone"));
        }

        let name = vm.spec.name.clone();
        let secondary = pair.secondary.node;
        let generation = self.set_pair(id, Some(LockstepPair { is_protecting: true, since: at, ..pair }))?;
        // From here on the secondary's acknowledgements replace the lease.
        self.vm_mut(id)?.committed_to_lease = false;

        let text = format!("VM {name} is protected by lockstep: {} can take it over", self.node_name(secondary));
        self.record_event(EventSubject::vm_operation(id, secondary, op), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The secondary takes over: the owner is unresponsive, or hands the VM over.
    pub(super) fn take_over(
        &mut self,
        id: VmId,
        op: OpId,
        expect: Generation,
        incarnation: Incarnation,
        reason: &str,
    ) -> ApplyResult {
        let by = self.proposal.proposer;
        // An owner that continues alone raises the generation, too, so only the first of the two succeeds (rule 10).
        let vm = self.vm_at_generation(id, expect)?;
        let pair = find_pair(vm, op)?.clone();
        if !pair.is_protecting {
            return Err(Refusal::wrong_phase(vm, "its secondary has no complete copy yet"));
        }
        let claimed = Owner { node: by, incarnation };
        if by != pair.secondary.node {
            let why = format!("its secondary is {}", self.node_name(pair.secondary.node));
            return Err(Refusal::not_permitted(vm, by, why));
        }
        // A restarted secondary holds no epoch (rule 10).
        if claimed != pair.secondary {
            return Err(Refusal::stale_incarnation(vm, claimed, pair.secondary.incarnation));
        }
        // The pair still names the old daemon after a restart, so matching the pair is not enough.
        self.check_incarnation(vm, claimed)?;

        let name = vm.spec.name.clone();
        let previous_owner = vm.phase.owner().unwrap_or(claimed);
        let vm = self.vm_mut(id)?;
        vm.home = by;
        // Failed starts on the old host must not delay a later start on this one.
        vm.failed_starts = 0;
        // This ends the pair, and raises the generations of the VM and its volumes, which fences the old owner.
        let generation = self.enter_phase(id, VmOwnershipPhase::Running { owner: claimed })?;
        // Older daemons do not track unfinished takeovers, and every node must compute the same state.
        if self.state.level >= FAILED_TAKEOVERS_SINCE {
            let vm = self.vm_mut(id)?;
            // The previous owner keeps its paused guest until the new one confirms that the guest runs. If the new
            // owner reports that it never ran (`guest_never_ran`), the previous one may resume it.
            vm.takeover = Some(TakeoverAwaitingLease { op, previous_owner, guest_never_ran: false });
            // The new owner is bound by a lease from this entry on, since it may fail before it can propose
            // `CommitToLease`.
            vm.committed_to_lease = vm.needs_lease();
        }

        // The rest is for statistics and the event. `restart_delays` holds the delays that the leader measures for a
        // restart, so it stays empty.
        let kind = FailoverKind::Lockstep;
        let restart_delays = MeasuredHaRestartDelays::default();
        self.begin_outage(id, PendingFailover { kind, from: previous_owner.node, to: claimed, restart_delays });
        let to = self.node_name(by);
        let from = self.node_name(previous_owner.node);
        let text = format!("{to} takes VM {name} over from {from}: {}", sanitize(reason));
        self.record_event(EventSubject::vm_operation(id, by, op), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The secondary took over, but the guest never ran there. Any of its incarnations may report this. It remains the
    /// owner: if the previous owner no longer has a copy, the guest boots on the secondary.
    pub(super) fn fail_takeover(&mut self, id: VmId, taken: TakeoverAwaitingLease, reason: &str) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm(id)?;
        // Only the node that took over can know that the guest never ran there.
        if vm.phase.owner().is_none_or(|owner| owner.node != by) {
            return Err(Refusal::not_permitted(vm, by, "another node has taken it over"));
        }

        let vm = self.vm_mut(id)?;
        // `guest_never_ran` permits `taken.previous_owner` to resume its paused guest.
        vm.takeover = Some(TakeoverAwaitingLease { guest_never_ran: true, ..taken });
        let name = vm.spec.name.clone();
        let generation = vm.generation;

        let secondary = self.node_name(by);
        let previous_owner = self.node_name(taken.previous_owner.node);
        let reason = sanitize(reason);
        let text = format!("{secondary} failed to take over VM {name}, and {previous_owner} may resume it: {reason}");
        self.record_event(EventSubject::vm_operation(id, by, taken.op), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The owner continues alone, either side aborts the initial copy, or the secondary has lost its copy.
    pub(super) fn end_pair(&mut self, id: VmId, op: OpId, expect: Generation, reason: &str) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        let pair = find_pair(vm, op)?.clone();
        // `is_protecting` means that the secondary's copy was complete. Before that it may simply give up. Afterwards
        // it resigns if it has lost the copy: the pair would otherwise block a restart elsewhere if the owner is dead.
        // Older daemons refuse a resignation, hence the level.
        let by_secondary = by == pair.secondary.node;
        let aborts_copy = by_secondary && !pair.is_protecting;
        // Even if the owner's daemon was restarted: it may have died again before reporting the guest's state.
        let resigns = by_secondary && pair.is_protecting && self.state.level >= FAILED_TAKEOVERS_SINCE;
        // In every other case only the current owner may end the pair.
        if !resigns && !aborts_copy {
            self.check_owner(vm, by)?;
        }

        let name = vm.spec.name.clone();
        // A successor that has become the owner may die long before it has resumed the guest and reported that. Such a
        // successor is still recorded, but no longer pending.
        let is_arriving = vm.successor != vm.pending_successor();
        let generation = self.set_pair(id, None)?;
        if resigns || is_arriving {
            // The owner releases no output without the secondary's acknowledgement, and after this entry none without
            // the log's confirmation. So it is bound by a lease, whether or not it has seen this entry.
            let vm = self.vm_mut(id)?;
            vm.committed_to_lease = vm.needs_lease();
        }

        let what = match (resigns, pair.is_protecting) {
            (true, _) => "no longer has a secondary",
            (false, true) => "continues without protection",
            (false, false) => "could not be protected",
        };
        let text = format!("VM {name} {what}: {}", sanitize(reason));
        self.record_event(EventSubject::vm_operation(id, by, op), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Ends those pairs of `vms` whose secondary no longer has every volume in sync: it could not run the VM.
    pub(super) fn end_pairs_without_disks(&mut self, vms: &BTreeSet<VmId>) {
        for &id in vms {
            let Some(vm) = self.state.vms.get(&id) else { continue };
            let Some(pair) = &vm.pair else { continue };
            let Some(volume) = self.state.unsynced_volume_on(&vm.spec, pair.secondary.node) else { continue };

            let what = if pair.is_protecting { "continues without protection" } else { "could not be protected" };
            let secondary = self.node_name(pair.secondary.node);
            let why = if self.state.reaches_shared_replicas(volume, pair.secondary.node) {
                format!("volume {} is no longer in sync on {secondary}", volume.name)
            } else {
                format!("{secondary} cannot reach the shared pool of volume {}", volume.name)
            };
            let text = format!("VM {} {what}: {why}", vm.spec.name);
            let pair = pair.clone();
            // The VM was found a moment ago.
            let _ = self.drop_pair(id, &pair, text);
        }
    }

    /// Ends a VM's `pair` without a request from either node, and records the reason as an event.
    pub(super) fn drop_pair(&mut self, id: VmId, pair: &LockstepPair, text: String) -> Result<(), Refusal> {
        self.set_pair(id, None)?;
        self.record_event(EventSubject::vm_operation(id, pair.secondary.node, pair.op), text);
        Ok(())
    }

    /// Sets, changes or removes a VM's pair. A queued migration stays valid, since it is still the same guest.
    pub(super) fn set_pair(&mut self, id: VmId, pair: Option<LockstepPair>) -> Result<Generation, Refusal> {
        let vm = self.vm_mut(id)?;
        let before = vm.generation;
        let after = vm.set_pair(pair);

        // A queued migration fails if the VM's generation differs from its own, so it gets the new one.
        let of_vm = |operation: &&Operation| operation.kind.vm_migration().is_some_and(|(vm, _)| vm == id);
        let queued: Vec<OpId> = self.state.queued_operations().filter(of_vm).map(|operation| operation.id).collect();
        for op in queued {
            if let Some(operation) = self.state.operations.get_mut(&op)
                && let OperationKind::Migrate { generation, .. } = &mut operation.kind
                && *generation == before
            {
                *generation = after;
            }
        }
        Ok(after)
    }

    /// Checks that the current incarnation of `by` owns the VM.
    pub(super) fn check_owner(&self, vm: &Vm, by: NodeId) -> Result<(), Refusal> {
        match vm.phase.owner() {
            Some(owner) if owner.node == by => self.check_incarnation(vm, owner),
            Some(_) | None => Err(Refusal::not_permitted(vm, by, "another node runs it")),
        }
    }
}

fn check_policy_limits(policy: LockstepPolicy) -> Result<(), Refusal> {
    if let Some(requested) = policy.max_latency_ms
        && !LATENCY_MS.contains(&requested)
    {
        let min = LATENCY_MS.start();
        let max = LATENCY_MS.end();
        let why = format!("the output latency limit of a lockstep VM must be {min} to {max} ms, not {requested}");
        return Err(Refusal::invalid("max_latency_ms", why));
    }
    if let Some(requested) = policy.max_throttle_percent
        && !THROTTLE_PERCENT.contains(&requested)
    {
        let min = THROTTLE_PERCENT.start();
        let max = THROTTLE_PERCENT.end();
        let why =
            format!("the throttling limit of a lockstep VM must be {min} to {max} % of its time, not {requested} %");
        return Err(Refusal::invalid("max_held_back_percent", why));
    }
    Ok(())
}

/// The pair that `op` began.
fn find_pair(vm: &Vm, op: OpId) -> Result<&LockstepPair, Refusal> {
    vm.pair.as_ref().filter(|pair| pair.op == op).ok_or_else(|| Refusal::wrong_phase(vm, "that pair has ended"))
}
