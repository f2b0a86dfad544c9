//! The queue of moves. They begin in the order in which they were accepted, with at most [`MOVES_PER_NODE_MAX`] at once
//! from or to each node. The longest-waiting move reserves slots at its nodes, so that none waits for ever; others may
//! overtake each other, so that one full node does not hold up moves that do not involve it.
//!
//! A move that takes volumes along takes no slot before they are at the target. The move of a stopped VM needs no slot:
//! once its volumes are at the target, its home changes.
//!
//! The target of a VM in lockstep becomes its owner's [successor](super::successors). If the VM cannot stay protected, it moves once its owner
//! has ended the pair, which the owner does when everything else is ready ([`ClusterState::departs`]). One whose secondary has just taken it over moves once that is over.
//!
//! The queue is checked after every entry. A move whose VM stopped or changed hands while it waited has failed: the
//! generation must be the one for which the move was accepted, or one that followed from it by changes of the VM's
//! pair.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{About, Step};
use crate::{
    ClusterState,
    id::{Generation, Incarnation, NodeId, OpId, Owner, VmId},
    limits::MOVES_PER_NODE_MAX,
    operation::{Operation, OperationKind, OperationResult},
    vm::{Desired, Part, Phase, Successor, Vm},
    volume::Stage,
};

/// A move whose turn may have come.
#[derive(Clone, Copy)]
struct Waiting {
    op: OpId,
    vm: VmId,
    from: NodeId,
    to: NodeId,
    generation: Generation,
    cold: bool,
}

/// The object that is ready to move.
enum Movable {
    /// A running guest, from and to these incarnations.
    Guest(Owner, Owner),
    /// The home of a stopped VM.
    Home,
}

/// The reason why a queued migration fails. The texts are part of the replicated state, so they must not change.
#[derive(Debug, thiserror::Error)]
enum Obsolete {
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
    PhaseChanged(Phase),
    #[error("the daemon of {0}, the source, was started again")]
    SourceRestarted(String),
}

impl ClusterState {
    /// True if the VM is ready to move and only its lockstep pair still has to end.
    #[must_use]
    pub fn departs(&self, vm: VmId) -> bool {
        let Some(vm) = self.vms.get(&vm).filter(|vm| vm.successor.is_none()) else { return false };
        self.moves_due().iter().any(|due| due.vm == vm.id && !self.stays_protected(vm, due.to))
    }

    /// The guests whose turn it is: waiting moves in order, as far as their nodes have free slots. A VM with a
    /// secondary keeps its slot until its owner has ended the pair.
    fn moves_due(&self) -> Vec<Waiting> {
        let (mut due, mut taken, mut reserved) = (Vec::new(), Vec::new(), None::<[NodeId; 2]>);
        for waiting in self.moves_waiting() {
            if waiting.cold || !self.along_is_there(waiting.op) {
                continue;
            }
            let ends = [waiting.from, waiting.to];
            let kept = |end: &NodeId| reserved.is_some_and(|first| first.contains(end));
            let moves = |end: &NodeId| self.moves_at(*end) + taken.iter().filter(|node| *node == end).count();
            if ends.iter().any(|end| kept(end) || moves(end) >= MOVES_PER_NODE_MAX) {
                reserved.get_or_insert(ends);
                continue;
            }
            taken.extend(ends);
            due.push(waiting);
        }
        due
    }

    /// Waiting moves, in the order in which they were accepted.
    fn moves_waiting(&self) -> Vec<Waiting> {
        let waits = self.operations.values().filter(|operation| operation.waits());
        let mut waiting: Vec<Waiting> = waits
            .filter_map(|operation| {
                let OperationKind::Migrate { vm, from, to, generation, cold, .. } = operation.kind else { return None };
                Some(Waiting { op: operation.id, vm, from, to, generation, cold })
            })
            .collect();
        waiting.sort_by_key(|waiting| (self.operations.get(&waiting.op).map(|it| it.index), waiting.op));
        waiting
    }

    /// The number of moves that copy from or to `node` now.
    fn moves_at(&self, node: NodeId) -> usize {
        let copies = |vm: &&Vm| match vm.shown_phase() {
            Phase::Moving { from, to, .. } => from.node == node || to.node == node,
            // The copying is over.
            Phase::Arriving { .. } | Phase::Stopped { .. } | Phase::Running { .. } => false,
        };
        self.vms.values().filter(copies).count()
    }

    /// True if all volumes that `op` takes along are complete at its target.
    fn along_is_there(&self, op: OpId) -> bool {
        self.moved_by(op).all(|it| matches!(it.stage(), Some(Stage::Kept { .. })))
    }
}

impl Step<'_> {
    /// Begins every move whose turn has come, and ends those that have nothing left to move.
    pub(super) fn advance_queue(&mut self) {
        for waiting in self.state.moves_waiting() {
            match self.movable(waiting) {
                Ok(Movable::Home) if self.state.along_is_there(waiting.op) => self.relocate(waiting),
                Ok(Movable::Home | Movable::Guest(..)) => {}
                Err(reason) => self.drop_waiting(waiting, reason.to_string()),
            }
        }
        for due in self.state.moves_due() {
            // Only the owner ends a pair: if the owner is dead, the secondary has the only copy of the guest. After a
            // takeover, the previous owner may have that.
            let is_paired = |vm: &Vm| vm.pair.is_some() && !self.state.stays_protected(vm, due.to);
            let waits = |vm: &Vm| is_paired(vm) || vm.taken.is_some() || vm.successor.is_some();
            let stays = self.state.vms.get(&due.vm).is_some_and(waits);
            if !stays && let Ok(Movable::Guest(from, to)) = self.movable(due) {
                self.begin(due, from, to);
            }
        }
    }

    /// The object to move, or the reason why there is none any more.
    fn movable(&self, Waiting { vm, from, to, generation, cold, .. }: Waiting) -> Result<Movable, Obsolete> {
        let Some(vm) = self.state.vms.get(&vm) else { return Err(Obsolete::Deleted) };
        let life = |node: NodeId| self.state.nodes.get(&node).map_or(Incarnation::default(), |node| node.incarnation);
        if life(to) == Incarnation::default() {
            return Err(Obsolete::TargetRemoved(self.node_name(to)));
        }
        let same = vm.generation == generation;
        let owner = match vm.phase {
            Phase::Running { owner } if !cold && same && owner.node == from => owner,
            Phase::Stopped { .. } if cold && same && vm.home == from => {
                let stays = vm.desired != Desired::Running;
                return if stays { Ok(Movable::Home) } else { Err(Obsolete::Starting) };
            }
            Phase::Running { owner } if owner.node != from => {
                return Err(Obsolete::TakenOver(self.node_name(owner.node)));
            }
            Phase::Running { .. } | Phase::Stopped { .. } | Phase::Moving { .. } | Phase::Arriving { .. } => {
                return Err(Obsolete::PhaseChanged(vm.phase.clone()));
            }
        };
        if vm.wanted() != Desired::Running {
            return Err(Obsolete::Stopping);
        }
        if !self.state.lives(owner) {
            return Err(Obsolete::SourceRestarted(self.node_name(from)));
        }
        Ok(Movable::Guest(owner, Owner { node: to, incarnation: life(to) }))
    }

    fn begin(&mut self, Waiting { op, vm: id, .. }: Waiting, from: Owner, to: Owner) {
        let at = self.proposal.at;
        let Some(vm) = self.state.vms.get(&id) else { return };
        let name = vm.spec.name.clone();
        if let Some(operation) = self.state.operations.get_mut(&op) {
            operation.begun = Some(at);
        }
        // Neither can fail for a VM that exists.
        if vm.pair.is_some() {
            let _ = self.begin_succession(id, Successor { op, of: Part::Owner, from, to });
            return;
        }
        let _ = self.enter(id, Phase::Moving { op, from, to });
        let (source, target) = (self.node_name(from.node), self.node_name(to.node));
        let about = About { node: Some(to.node), vm: Some(id), op: Some(op), ..About::default() };
        self.event(about, format!("VM {name} begins to move from {source} to {target}"));
    }

    /// Gives a stopped VM its new home, where its volumes are.
    fn relocate(&mut self, Waiting { op, vm, from, to, .. }: Waiting) {
        let (at, source, target) = (self.proposal.at, self.node_name(from), self.node_name(to));
        let Some(vm) = self.state.vms.get_mut(&vm) else { return };
        vm.home = to;
        let (id, text) = (vm.id, format!("the home of VM {} is now {target}, no longer {source}", vm.spec.name));
        if let Some(operation) = self.state.operations.get_mut(&op) {
            operation.begun = Some(at);
        }
        self.end_operation(op, OperationResult::Relocated);
        self.event(About { node: Some(to), vm: Some(id), op: Some(op), ..About::default() }, text);
    }

    fn drop_waiting(&mut self, Waiting { op, vm, to, .. }: Waiting, reason: String) {
        let name = self.state.operations.get(&op).map_or("", Operation::subject).to_string();
        let text = format!("the move of VM {name} to {} is off: {reason}", self.node_name(to));
        self.end_operation(op, OperationResult::Failed { reason });
        self.event(About { node: None, vm: Some(vm), op: Some(op), ..About::default() }, text);
    }
}
