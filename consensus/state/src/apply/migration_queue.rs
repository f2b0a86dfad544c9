//! The migration queue. Migrations start in the order accepted, with at most [`MIGRATIONS_PER_NODE_MAX`] at a time from
//! or to each node. The oldest reserves slots on its nodes, so that none starves; others may overtake each other, so
//! that one busy node does not block unrelated migrations.
//!
//! A migration with volumes takes no slot until they are on the target. A cold migration needs no slot: once the
//! volumes are on the target, the VM's home changes.
//!
//! The target of a lockstep VM becomes its owner's [successor](super::pair_member_replacement). If the VM cannot stay
//! protected, it migrates once its owner has ended the pair, which the owner does when everything else is ready
//! ([`ClusterState::awaits_unpairing`]). A takeover in progress has to complete first.
//!
//! The queue is checked after every entry. A queued migration fails if its VM stops or changes owner: the generation
//! must be the one at acceptance, or follow from it through changes of the VM's pair.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{EventSubject, LogEntryApplier};
use crate::{
    ClusterState,
    apply::lookup::VmTerm,
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    limits::MIGRATIONS_PER_NODE_MAX,
    operation::{Operation, OperationKind, OperationResult},
    vm::{
        DesiredVmState, PairReplacementNode, PairRole, Vm,
        VmOwnershipPhase::{self, Migrating, Running, Stopped, SwitchedOver},
    },
    volume::StorageMigrationStage,
};

/// A migration that has not started yet.
#[derive(Clone, Copy)]
struct QueuedMigration {
    op: OpId,
    vm: VmId,
    from: NodeId,
    to: NodeId,
    generation: Generation,
    cold: bool,
}

enum QueuedMigrationMode {
    /// A running guest, from and to these incarnations.
    Live(Owner, Owner),
    /// A stopped VM: only its home changes.
    Cold,
}

/// The reason why a queued migration fails. The texts are part of the replicated state, so they must not change.
#[derive(Debug, thiserror::Error)]
enum QueuedMigrationFailure {
    #[error("the VM was deleted before the move began")]
    Deleted,
    #[error("the target, {0}, has left the cluster")]
    TargetRemoved(String),
    #[error("the VM is to be started")]
    Starting,
    #[error("the VM is to be stopped")]
    Stopping,
    #[error("{0} took the VM over before the move began")]
    TakenOver(String),
    #[error("the VM was {0} before the move began")]
    PhaseChanged(VmOwnershipPhase),
    #[error("the daemon of {0}, the source, was started again")]
    SourceRestarted(String),
}

impl ClusterState {
    /// True if the VM is ready to migrate and only its lockstep pair still has to end.
    #[must_use]
    pub fn awaits_unpairing(&self, vm: VmId) -> bool {
        let Some(vm) = self.vms.get(&vm) else { return false };
        // A node is joining the pair, so the migration has either begun or waits for that new secondary.
        if vm.successor.is_some() {
            return false;
        }
        // A migration is due once its nodes have free slots. It needs the pair ended only if it cannot keep a
        // secondary.
        self.due_migrations().iter().any(|due| due.vm == vm.id && !self.can_migrate_protected(vm, due.to))
    }

    /// The queued live migrations, in order, whose nodes have free slots. A VM with a secondary keeps its slot until
    /// its owner has ended the pair.
    fn due_migrations(&self) -> Vec<QueuedMigration> {
        let mut due = Vec::new();
        let mut slots_taken: Vec<NodeId> = Vec::new();
        // The nodes of the oldest migration that has to wait. No later one may use them, or it could starve.
        let mut reserved: Option<[NodeId; 2]> = None;

        for queued in self.queued_migrations() {
            // A stopped (cold) VM copies no memory and needs no slot. Others take none until their volumes are there.
            if queued.cold || !self.have_volumes_arrived(queued.op) {
                continue;
            }
            let ends = [queued.from, queued.to];
            let is_reserved = |node: &NodeId| reserved.is_some_and(|reserved| reserved.contains(node));
            let is_full = |node: &NodeId| {
                let starting = slots_taken.iter().filter(|taken| *taken == node).count();
                self.migration_count_at(*node) + starting >= MIGRATIONS_PER_NODE_MAX
            };
            if ends.iter().any(|node| is_reserved(node) || is_full(node)) {
                reserved.get_or_insert(ends);
                continue;
            }
            slots_taken.extend(ends);
            due.push(queued);
        }
        due
    }

    /// Queued migrations, in the order in which they were accepted.
    fn queued_migrations(&self) -> Vec<QueuedMigration> {
        let mut queued = Vec::new();
        for operation in self.queued_operations() {
            if let OperationKind::Migrate { vm, from, to, generation, cold, .. } = operation.kind {
                queued.push(QueuedMigration { op: operation.id, vm, from, to, generation, cold });
            }
        }
        queued.sort_by_key(|queued| {
            (self.operations.get(&queued.op).map(|operation| operation.accepted_index), queued.op)
        });
        queued
    }

    /// The number of migrations currently copying from or to `node`.
    fn migration_count_at(&self, node: NodeId) -> usize {
        self.vms.find(VmTerm::Migrating(node)).count()
    }

    /// True if all volumes that migrate with `op` are complete on its target.
    fn have_volumes_arrived(&self, op: OpId) -> bool {
        self.migrating_volumes(op)
            .all(|volume| matches!(volume.migration_stage(), Some(StorageMigrationStage::VerifiedCopy { .. })))
    }
}

impl LogEntryApplier<'_> {
    /// Starts every due migration, and fails the obsolete ones.
    pub(super) fn advance_migration_queue(&mut self) {
        // A cold migration moves a stopped VM: once its volumes are on the target, only its home changes.
        for queued in self.state.queued_migrations() {
            match self.migration_mode(queued) {
                Ok(QueuedMigrationMode::Cold) if self.state.have_volumes_arrived(queued.op) => {
                    self.finish_cold_migration(queued)
                }
                Ok(QueuedMigrationMode::Cold | QueuedMigrationMode::Live(..)) => {}
                Err(reason) => self.fail_queued(queued, reason.to_string()),
            }
        }

        for due in self.state.due_migrations() {
            // Only the owner ends a pair: if the owner is dead, the secondary has the only copy of the guest. After a
            // takeover, the previous owner may have that. A pair also takes only one successor at a time.
            let must_wait = |vm: &Vm| {
                let must_end_pair = vm.pair.is_some() && !self.state.can_migrate_protected(vm, due.to);
                must_end_pair || vm.takeover.is_some() || vm.successor.is_some()
            };
            if self.state.vms.get(&due.vm).is_some_and(must_wait) {
                continue;
            }
            if let Ok(QueuedMigrationMode::Live(from, to)) = self.migration_mode(due) {
                self.start_queued(due, from, to);
            }
        }
    }

    /// Fails if the migration has become obsolete. Otherwise it says whether the VM moves live, and between which
    /// daemons, or is stopped (`cold`) and only gets a new home.
    fn migration_mode(
        &self,
        QueuedMigration { vm, from, to, generation, cold, .. }: QueuedMigration,
    ) -> Result<QueuedMigrationMode, QueuedMigrationFailure> {
        let Some(vm) = self.state.vms.get(&vm) else { return Err(QueuedMigrationFailure::Deleted) };
        let incarnation_of =
            |node: NodeId| self.state.nodes.get(&node).map_or(Incarnation::default(), |node| node.incarnation);
        // The target had a daemon when the migration was accepted, so it can lack one only because it was removed.
        if incarnation_of(to) == Incarnation::default() {
            return Err(QueuedMigrationFailure::TargetRemoved(self.node_name(to)));
        }

        // Another generation means that the VM has stopped, started or changed owner since it was queued.
        let same_generation = vm.generation == generation;
        let owner = match vm.phase {
            Running { owner } if !cold && same_generation && owner.node == from => owner,
            Stopped { .. } if cold && same_generation && vm.home == from => {
                if vm.desired == DesiredVmState::Running {
                    return Err(QueuedMigrationFailure::Starting);
                }
                return Ok(QueuedMigrationMode::Cold);
            }
            Running { owner } if owner.node != from => {
                return Err(QueuedMigrationFailure::TakenOver(self.node_name(owner.node)));
            }
            Running { .. } | Stopped { .. } | Migrating { .. } | SwitchedOver { .. } => {
                return Err(QueuedMigrationFailure::PhaseChanged(vm.phase.clone()));
            }
        };

        if vm.effective_desired() != DesiredVmState::Running {
            return Err(QueuedMigrationFailure::Stopping);
        }
        if !self.state.is_current_incarnation(owner) {
            return Err(QueuedMigrationFailure::SourceRestarted(self.node_name(from)));
        }
        Ok(QueuedMigrationMode::Live(owner, Owner { node: to, incarnation: incarnation_of(to) }))
    }

    /// Starts a queued live migration. A VM in lockstep stays protected: the target becomes its owner's successor.
    fn start_queued(&mut self, QueuedMigration { op, vm: id, .. }: QueuedMigration, from: Owner, to: Owner) {
        let at = self.proposal.at;
        let Some(vm) = self.state.vms.get(&id) else { return };
        let name = vm.spec.name.clone();
        if let Some(operation) = self.state.operations.get_mut(&op) {
            operation.dequeued_at = Some(at);
        }

        // Neither can fail for a VM that exists.
        if vm.pair.is_some() {
            let _ = self.begin_succession(id, PairReplacementNode { op, role: PairRole::Owner, from, to });
            return;
        }
        let _ = self.enter_phase(id, Migrating { op, from, to });

        let source = self.node_name(from.node);
        let target = self.node_name(to.node);
        let about = EventSubject::vm_operation(id, to.node, op);
        self.record_event(about, format!("VM {name} is migrating from {source} to {target}"));
    }

    /// Gives a stopped VM its new home, where its volumes are.
    fn finish_cold_migration(&mut self, QueuedMigration { op, vm, from, to, .. }: QueuedMigration) {
        let at = self.proposal.at;
        let source = self.node_name(from);
        let target = self.node_name(to);
        let Some(vm) = self.state.vms.get_mut(&vm) else { return };
        vm.home = to;
        let id = vm.id;
        let text = format!("the home of VM {} changed from {source} to {target}", vm.spec.name);
        if let Some(operation) = self.state.operations.get_mut(&op) {
            operation.dequeued_at = Some(at);
        }
        self.end_operation(op, OperationResult::ColdMigrated);
        self.record_event(EventSubject::vm_operation(id, to, op), text);
    }

    fn fail_queued(&mut self, QueuedMigration { op, vm, to, .. }: QueuedMigration, reason: String) {
        let name = self.state.operations.get(&op).map_or("", Operation::subject_name).to_string();
        let text = format!("the migration of VM {name} to {} failed: {reason}", self.node_name(to));
        self.end_operation(op, OperationResult::Failed { reason });
        self.record_event(EventSubject { node: None, vm: Some(vm), op: Some(op), ..EventSubject::default() }, text);
    }
}
