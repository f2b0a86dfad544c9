//! Replaces a node of a lockstep pair while the VM stays protected (safety rule 25).
//!
//! ```text
//!             BeginPair, or a due migration                   PromoteSuccessor, generation + 1
//!   protected -----------------------------> with a successor --------------------------> protected, by the new pair
//!       ^                                           |                                       '--> CompleteMigration, if
//!       '------------- AbortSuccession -------------'                                            the owner is new
//! ```
//! A successor has no rights. Any change of owner or secondary discards it, so among `PromoteSuccessor`,
//! `AbortSuccession`, `TakeOver` and `EndPair` the first to commit wins. The owner keeps the guest paused while the log
//! has the successor for which it proposed `PromoteSuccessor`, so anything that would make the log refuse that entry
//! ends the succession instead.
//!
//! A new owner that cannot run the guest does not hand it back: its secondary takes over.

use alloc::{format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState,
    apply::lookup::VmTerm,
    command::{ApplyOutcome, Refusal},
    feature_level::{HEALING_SINCE, SUCCESSORS_SINCE},
    id::{Generation, NodeId, OpId, Owner, VmId},
    node::Node,
    operation::{MigrationReport, Operation, OperationKind, OperationResult},
    text_sanitizing::sanitize,
    vm::{DesiredVmState, LockstepPair, PairReplacementNode, PairRole, Protection, Vm},
    volume::Volume,
};

impl ClusterState {
    /// True if `vm` could migrate to `to` and keep a secondary. If `to` is its secondary, the owner must qualify for
    /// that role. A secondary's QEMU must not be older than its primary's.
    #[must_use]
    pub fn can_migrate_protected(&self, vm: &Vm, to: NodeId) -> bool {
        let (Some(owner), Some(secondary)) = vm.owner_and_secondary() else { return false };
        // Older daemons cannot change a running pair, and a secondary whose daemon has restarted has lost its copy.
        if self.level < SUCCESSORS_SINCE
            || vm.protection != Protection::Lockstep
            || !self.is_current_incarnation(secondary)
        {
            return false;
        }

        let swaps = to == secondary.node;
        // The old owner becomes the secondary, which needs its own in-sync replica of every volume (rule 13).
        if swaps && self.unsynced_volume_on(&vm.spec, owner.node).is_some() {
            return false;
        }

        let next_secondary = if swaps { owner.node } else { secondary.node };
        let can_load = match (self.nodes.get(&next_secondary), self.nodes.get(&to)) {
            (Some(secondary), Some(primary)) => secondary.capabilities.loads_state_of(&primary.capabilities),
            _ => false,
        };
        // Below this level the QEMU versions are ignored, since older daemons do not compare them.
        can_load || self.level < HEALING_SINCE
    }

    /// True if migrating `vm` to `to` would copy nothing: owner and secondary swap roles.
    #[must_use]
    pub fn migration_swaps_roles(&self, vm: &Vm, to: NodeId) -> bool {
        let (_, secondary) = vm.owner_and_secondary();
        secondary.is_some_and(|secondary| secondary.node == to) && self.can_migrate_protected(vm, to)
    }

    /// The reason why the secondary of `vm` should be replaced, if any.
    #[must_use]
    pub fn reason_to_replace_secondary(&self, vm: &Vm) -> Option<ReplaceSecondaryReason> {
        let (Some(owner), Some(secondary)) = vm.owner_and_secondary() else { return None };
        // Older daemons cannot replace the secondary of a running pair.
        if self.level < SUCCESSORS_SINCE {
            return None;
        }
        if self.nodes.get(&secondary.node).is_some_and(|node| node.drain.is_some()) {
            return Some(ReplaceSecondaryReason::Drained);
        }
        // A storage migration is taking a replica off its node, and a secondary needs one of every volume.
        if self.loses_replica_on(vm, secondary.node) {
            return Some(ReplaceSecondaryReason::LosesReplica);
        }

        let is_cut_off =
            |node: &NodeId| self.nodes.get(node).is_some_and(|node| node.lost_uplink_of(&vm.spec).is_some());
        // After a takeover the guest would have no network there. That is no loss if the owner has none either.
        if is_cut_off(&secondary.node) && !is_cut_off(&owner.node) {
            return Some(ReplaceSecondaryReason::LostUplink);
        }

        // A user's choice overrides the separation of racks.
        if let Some(preferred) = vm.lockstep_policy.preferred_secondary {
            let is_in_pair = preferred == owner.node || preferred == secondary.node;
            if is_in_pair || is_cut_off(&preferred) {
                return None;
            }
            return Some(ReplaceSecondaryReason::Prefers(preferred));
        }

        let owner_host = self.nodes.get(&owner.node)?;
        let secondary_host = self.nodes.get(&secondary.node)?;
        // Hosts in one rack can fail together. That is a reason only if a host elsewhere has the VM's volumes.
        let is_better =
            |node: &Node| !node.shares_rack_with(owner_host) && self.unsynced_volume_on(&vm.spec, node.id).is_none();
        if owner_host.shares_rack_with(secondary_host) && self.hosts().any(is_better) {
            return Some(ReplaceSecondaryReason::SameRack);
        }
        None
    }

    /// True if a storage migration is about to remove the last in-sync replica of one of the volumes of `vm` from
    /// `node`.
    #[must_use]
    pub fn loses_replica_on(&self, vm: &Vm, node: NodeId) -> bool {
        self.volumes_of(&vm.spec).any(|volume| self.is_replica_leaving(volume, node))
    }

    /// True while the old replica of a storage migration must stay: the VM's secondary has no other, and no successor
    /// yet.
    #[must_use]
    pub fn is_needed_by_secondary(&self, volume: &Volume) -> bool {
        let Some(vm) = volume.attached_vm.and_then(|vm| self.vms.get(&vm)) else { return false };
        let (_, Some(secondary)) = vm.owner_and_secondary() else { return false };
        self.level >= SUCCESSORS_SINCE && self.is_replica_leaving(volume, secondary.node)
    }

    /// True if the only in-sync replica of `volume` on `node` is the old one of an otherwise finished storage
    /// migration.
    fn is_replica_leaving(&self, volume: &Volume, node: NodeId) -> bool {
        let Some(moving) = volume.migration else { return false };
        // `verified` is set once the new replica is verified. Until then the old one, `from`, stays.
        if moving.verified.is_none() {
            return false;
        }

        // A volume that migrates with its VM keeps the old replica until the VM has arrived.
        let is_running_vm_migration = |operation: &Operation| {
            matches!(operation.kind, OperationKind::Migrate { .. }) && operation.ended.is_none()
        };
        let in_sync_on_node =
            volume.in_sync.iter().filter(|replica| self.secondary_would_serve(volume, **replica, node));
        in_sync_on_node.eq([&moving.from]) && !self.operations.get(&moving.op).is_some_and(is_running_vm_migration)
    }

    /// The reason why `successor` can no longer assume its role. The owner may be keeping the guest paused for this
    /// successor, so a succession that cannot complete has to end (rule 25).
    fn succession_blocker(&self, vm: &Vm, successor: PairReplacementNode) -> Option<String> {
        let (Some(owner), Some(secondary)) = vm.owner_and_secondary() else { return Some("its pair has ended".into()) };
        if self.operations.get(&successor.op).is_some_and(|operation| operation.cancel_requested) {
            return Some("a user cancelled it".into());
        }
        if vm.effective_desired() != DesiredVmState::Running {
            return Some("the VM is being stopped".into());
        }
        // The pair and the succession name particular daemons, so a restart of any of the three ends it.
        if let Some(gone) =
            [successor.to, owner, secondary].into_iter().find(|daemon| !self.is_current_incarnation(*daemon))
        {
            return Some(format!("the daemon of {} was restarted", self.node_name(gone.node)));
        }

        // The future secondary needs its own in-sync replica of every volume, to continue on after a takeover.
        let (_, next_secondary) = successor.resulting_pair(owner, secondary);
        if let Some(volume) = self.unsynced_volume_on(&vm.spec, next_secondary.node) {
            let node = self.node_name(next_secondary.node);
            return Some(format!("volume {} is no longer in sync on {node}", volume.name));
        }

        let is_drained = self.nodes.get(&successor.to.node).is_some_and(|node| node.drain.is_some());
        // A drain cancels only queued migrations to its node, so a successor of the owner continues.
        if is_drained && successor.role == PairRole::Secondary {
            return Some(format!("{} is being drained", self.node_name(successor.to.node)));
        }
        None
    }
}

/// The reason why a secondary should be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplaceSecondaryReason {
    /// Its node is being drained. It must leave even without a successor.
    Drained,
    /// A volume is migrating off its node. It must leave even without a successor.
    LosesReplica,
    /// Its node has lost an uplink that the VM needs. It stays until another node can replace it.
    LostUplink,
    /// It shares the owner's rack, and a node in another has the VM's volumes. It stays until such a node can replace
    /// it.
    SameRack,
    /// A user prefers this node. The secondary stays until that node can replace it.
    Prefers(NodeId),
}

impl ReplaceSecondaryReason {
    /// True if the secondary must leave even without a successor.
    #[must_use]
    pub const fn is_forced(self) -> bool {
        matches!(self, Self::Drained | Self::LosesReplica)
    }
}

impl LogEntryApplier<'_> {
    /// The node `successor.to` starts receiving a copy, unless it has one.
    pub(super) fn begin_succession(&mut self, id: VmId, successor: PairReplacementNode) -> ApplyResult {
        let from = self.node_name(successor.from.node);
        let to = self.node_name(successor.to.node);
        let vm = self.vm_mut(id)?;
        vm.successor = Some(successor);
        let name = &vm.spec.name;
        let generation = vm.generation;
        let text = match successor.role {
            PairRole::Owner => format!("VM {name} is migrating from {from} to {to}, in lockstep"),
            PairRole::Secondary => format!("{to} started copying VM {name}, to replace {from} as its secondary"),
        };
        self.record_event(event_subject(id, successor), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The successor assumes its role. The owner proposes this while the guest is paused and both the secondary and the
    /// successor have its complete state (rule 25).
    pub(super) fn promote_successor(&mut self, id: VmId, op: OpId, expect: Generation) -> ApplyResult {
        let vm = self.vm_at_generation(id, expect)?;
        let successor = pending_successor(vm, op)?;
        self.check_owner(vm, self.proposal.proposer)?;
        let (Some(old_owner), Some(old_secondary)) = vm.owner_and_secondary() else {
            return Err(Refusal::wrong_phase(vm, "its pair has ended"));
        };

        let (owner, secondary) = successor.resulting_pair(old_owner, old_secondary);
        let name = vm.spec.name.clone();
        let at = self.proposal.at;
        // The new pair needs no initial copy, so it protects at once. This proposal's ID identifies it.
        let pair = LockstepPair { op: self.proposal.id, secondary, is_protecting: true, since: at };
        let from = self.node_name(successor.from.node);
        let to = self.node_name(successor.to.node);
        let (generation, text) = match successor.role {
            PairRole::Owner => {
                let generation = self.vm_mut(id)?.transfer_to(owner, pair, at);
                // The volumes get a new writer, and their replicas must reject the old one (rule 4).
                self.bump_disk_generations(id);
                let secondary = self.node_name(secondary.node);
                let text = format!("VM {name} switches over from {from} to {to}; {secondary} can take it over");
                (generation, text)
            }
            PairRole::Secondary => {
                let generation = self.set_pair(id, Some(pair))?;
                let text = format!("{to} has replaced {from} as the secondary of VM {name}");
                (generation, text)
            }
        };
        self.record_event(event_subject(id, successor), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The guest runs at the successor that has become its owner. This ends the migration of a lockstep VM. Ownership
    /// has already passed, so the generation stays.
    pub(super) fn complete_succession(&mut self, id: VmId, op: OpId, report: &MigrationReport) -> ApplyResult {
        let vm = self.vm(id)?;
        let successor = match vm.successor {
            Some(successor) if vm.has_switched_over(op) => successor,
            Some(_) | None => return Err(Refusal::wrong_phase(vm, format!("operation {op} has not switched it over"))),
        };
        self.check_owner(vm, self.proposal.proposer)?;

        let target = self.node_name(successor.to.node);
        let vm = self.vm_mut(id)?;
        vm.successor = None;
        let generation = vm.generation;
        let text = format!("VM {} runs on {target} after a pause of {} ms", vm.spec.name, report.pause_ms);
        self.end_operation(op, OperationResult::Succeeded(report.clone()));
        self.record_event(event_subject(id, successor), text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// The owner or the successor itself calls the succession off. The pair stays as it is.
    pub(super) fn abort_succession(&mut self, id: VmId, op: OpId, expect: Generation, why: &str) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        let successor = pending_successor(vm, op)?;
        let generation = vm.generation;
        if by != successor.to.node {
            self.check_owner(vm, by)?;
        }
        self.end_succession(id, successor, why);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Drops a secondary that is still making its initial copy, or asks the owner to end an established pair: if the
    /// owner is dead, the secondary has the only copy of the guest. The leader proposes this if another node would
    /// finish the initial copy sooner, or if the secondary has to leave and no node can succeed it.
    pub(super) fn dismiss_secondary(&mut self, id: VmId, expect: Generation) -> ApplyResult {
        let vm = self.vm_at_generation(id, expect)?;
        if let Some(pair) = vm.pair.clone().filter(|pair| !pair.is_protecting) {
            let name = &vm.spec.name;
            let secondary = self.node_name(pair.secondary.node);
            let text = format!("{secondary} stopped copying VM {name}: another node already has most of its memory");
            self.drop_pair(id, &pair, text)?;
            return Ok(ApplyOutcome::Done);
        }

        // Only a drain or the loss of its replica forces a secondary out. That costs the VM its protection.
        let must_leave = self.state.reason_to_replace_secondary(vm).is_some_and(ReplaceSecondaryReason::is_forced);
        let pair = match &vm.pair {
            Some(pair) if must_leave && vm.successor.is_none() => pair.clone(),
            Some(_) | None => return Err(Refusal::wrong_phase(vm, "its secondary may stay, or has a successor")),
        };

        let secondary = self.node_name(pair.secondary.node);
        let vm = self.vm_mut(id)?;
        let was_dismissed = vm.unwanted_pair == Some(pair.op);
        // The owner sees this and ends the pair.
        vm.unwanted_pair = Some(pair.op);
        if !was_dismissed {
            let text = format!("no node can replace {secondary} as the secondary of VM {}", vm.spec.name);
            self.record_event(
                EventSubject { node: Some(pair.secondary.node), vm: Some(id), ..EventSubject::default() },
                text,
            );
        }
        Ok(ApplyOutcome::Done)
    }

    /// Ends successions that have become impossible, and migrations that have lost their successor.
    pub(super) fn end_impossible_successions(&mut self) {
        let mut blocked = Vec::new();
        for vm in self.state.vms.find(VmTerm::HasSuccessor) {
            if let Some(successor) = vm.pending_successor()
                && let Some(why) = self.state.succession_blocker(vm, successor)
            {
                blocked.push((vm.id, successor, why));
            }
        }
        for (id, successor, why) in blocked {
            self.end_succession(id, successor, &why);
        }

        // A takeover or the end of a pair discards the successor, but leaves the migration's operation open.
        let begun = self.state.active_operations().filter(|operation| operation.dequeued_at.is_some());
        let orphaned: Vec<_> = begun.filter_map(|operation| self.orphaned_migration(operation)).collect();
        for (op, id, why) in orphaned {
            self.fail_migration(id, op, &why);
        }
    }

    /// The migration, its VM and the reason, if a change of owner or secondary has discarded its successor.
    fn orphaned_migration(&self, operation: &Operation) -> Option<(OpId, VmId, String)> {
        let OperationKind::Migrate { vm, from, .. } = operation.kind else { return None };
        let vm = self.state.vms.get(&vm)?;
        // The VM still records this migration, so it is in progress.
        if vm.display_phase().migration().is_some_and(|(op, ..)| op == operation.id) {
            return None;
        }
        // `takeover` marks a takeover. Without one, a VM that is still on the source has only lost its pair.
        let why = match (vm.phase.owner(), vm.takeover) {
            (None, _) => format!("the VM was {}", vm.phase),
            (Some(Owner { node, .. }), None) if node == from => "its pair has ended meanwhile; try again".into(),
            (Some(Owner { node, .. }), _) => format!("{} has taken the VM over", self.node_name(node)),
        };
        Some((operation.id, vm.id, why))
    }

    /// Discards a successor. If it was to become the owner, its migration fails.
    pub(super) fn end_succession(&mut self, id: VmId, successor: PairReplacementNode, why: &str) {
        let Some(vm) = self.state.vms.get_mut(&id) else { return };
        vm.successor = None;
        let name = vm.spec.name.clone();
        if successor.role == PairRole::Owner {
            self.fail_migration(id, successor.op, why);
            return;
        }

        let from = self.node_name(successor.from.node);
        let to = self.node_name(successor.to.node);
        let text = format!("{to} does not replace {from} as the secondary of VM {name}: {why}");
        self.record_event(event_subject(id, successor), text);
    }

    fn fail_migration(&mut self, id: VmId, op: OpId, why: &str) {
        let Some(operation) = self.state.operations.get(&op) else { return };
        let result = if operation.cancel_requested {
            OperationResult::Cancelled
        } else {
            OperationResult::Failed { reason: sanitize(why) }
        };
        let text = format!("the migration of VM {} was aborted: {why}", operation.subject_name());
        self.end_operation(op, result);
        self.record_event(EventSubject { vm: Some(id), op: Some(op), ..EventSubject::default() }, text);
    }
}

/// The successor of `op`, if it has not assumed its role yet.
fn pending_successor(vm: &Vm, op: OpId) -> Result<PairReplacementNode, Refusal> {
    match vm.pending_successor() {
        Some(successor) if successor.op == op => Ok(successor),
        Some(_) | None => Err(Refusal::wrong_phase(vm, "that succession has already completed, or was aborted")),
    }
}

fn event_subject(vm: VmId, successor: PairReplacementNode) -> EventSubject {
    EventSubject::vm_operation(vm, successor.to.node, successor.op)
}
