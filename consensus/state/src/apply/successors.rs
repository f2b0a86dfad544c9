//! A pair changes its nodes and protects the VM all the time (safety rule 25).
//!
//! ```text
//!                 BeginPair, or a move's turn                   Regroup, generation + 1
//!   protected ---------------------------------> with a successor -----------------------> protected, by the new pair
//!       ^                                              |                                       '--> Arrived, if the owner is new
//!       '------------------ CallOff -------------------'
//! ```
//! A successor has no right. It loses its place with any change of the owner or the secondary, so of `Regroup`, `CallOff`, `TakeOver` and
//! `EndPair` the one that is committed first wins. The owner keeps the guest halted for as long as the log has the successor that it proposed
//! `Regroup` for; so whatever would make the log refuse that entry ends the succession instead.
//!
//! A new owner that cannot run the guest gives nothing back: its secondary takes over.

use alloc::{format, string::String, vec::Vec};

use super::{About, Step};
use crate::{
    ClusterState,
    command::{Outcome, Refusal},
    id::{Generation, NodeId, OpId, Owner, VmId},
    level::SUCCESSORS_SINCE,
    operation::{MoveReport, Operation, OperationKind, OperationResult},
    text::plain,
    vm::{Desired, Pair, Part, Protection, Successor, Vm},
    volume::Volume,
};

impl ClusterState {
    /// True if `vm` could move to `to` and keep a secondary. If `to` is its secondary, the owner has to be fit for that place.
    #[must_use]
    pub fn stays_protected(&self, vm: &Vm, to: NodeId) -> bool {
        let (Some(owner), Some(secondary)) = vm.rights() else { return false };
        let has_one = to != secondary.node || self.lacks_in_sync_on(&vm.spec, owner.node).is_none();
        self.level >= SUCCESSORS_SINCE && vm.protection == Protection::Lockstep && self.lives(secondary) && has_one
    }

    /// True if a move of `vm` to `to` would copy nothing: its owner and its secondary change places.
    #[must_use]
    pub fn changes_places(&self, vm: &Vm, to: NodeId) -> bool {
        vm.rights().1.is_some_and(|secondary| secondary.node == to) && self.stays_protected(vm, to)
    }

    /// The reason why the secondary that protects `vm` is to get a successor, if it is.
    #[must_use]
    pub fn why_replace(&self, vm: &Vm) -> Option<Replace> {
        let (Some(owner), Some(secondary)) = vm.rights() else { return None };
        if self.level < SUCCESSORS_SINCE {
            return None;
        }
        if self.nodes.get(&secondary.node).is_some_and(|node| node.drain.is_some()) {
            return Some(Replace::Drained);
        }
        if self.loses_replica_on(vm, secondary.node) {
            return Some(Replace::LosesReplica);
        }
        vm.terms.second_node.filter(|wish| ![owner.node, secondary.node].contains(wish)).map(Replace::Prefers)
    }

    /// True if a move is about to take the last in-sync replica of one of the volumes of `vm` from `node`.
    #[must_use]
    pub fn loses_replica_on(&self, vm: &Vm, node: NodeId) -> bool {
        let mut volumes = vm.spec.disks.iter().filter_map(|disk| self.volumes.get(&disk.volume));
        volumes.any(|volume| self.is_leaving(volume, node))
    }

    /// True while the old replica of a volume's move has to stay: the secondary of its VM has no other, and no successor yet.
    #[must_use]
    pub fn stays_for_secondary(&self, volume: &Volume) -> bool {
        let secondary = volume.user.and_then(|vm| self.vms.get(&vm)).and_then(|vm| vm.rights().1);
        self.level >= SUCCESSORS_SINCE && secondary.is_some_and(|secondary| self.is_leaving(volume, secondary.node))
    }

    /// True if the only in-sync replica of `volume` on `node` is the old one of a move that has nothing left to do.
    fn is_leaving(&self, volume: &Volume, node: NodeId) -> bool {
        let Some(moving) = volume.moving.filter(|moving| moving.kept.is_some()) else { return false };
        let is_under_way = |it: &Operation| matches!(it.kind, OperationKind::Migrate { .. }) && it.ended.is_none();
        let there = volume.set.iter().filter(|replica| self.node_of_replica(volume, **replica) == Some(node));
        there.eq([&moving.from]) && !self.operations.get(&moving.op).is_some_and(is_under_way)
    }

    /// The reason why `successor` cannot take its place any more.
    fn against(&self, vm: &Vm, successor: Successor) -> Option<String> {
        let (Some(owner), Some(secondary)) = vm.rights() else { return Some("its pair has ended".into()) };
        let (name, second) = (self.node_name(successor.to.node), successor.regroups(owner, secondary).1);
        if self.operations.get(&successor.op).is_some_and(|operation| operation.cancel) {
            Some("a user cancelled it".into())
        } else if vm.wanted() != Desired::Running {
            Some("the VM is to be stopped".into())
        } else if let Some(gone) = [successor.to, owner, secondary].into_iter().find(|life| !self.lives(*life)) {
            Some(format!("the daemon of {} was restarted", self.node_name(gone.node)))
        } else if let Some(volume) = self.lacks_in_sync_on(&vm.spec, second.node) {
            Some(format!("volume {} is no longer in sync on {}", volume.name, self.node_name(second.node)))
        } else {
            let drained = self.nodes.get(&successor.to.node).is_some_and(|node| node.drain.is_some());
            (drained && successor.of == Part::Secondary).then(|| format!("{name} is being drained"))
        }
    }
}

/// The reason why a secondary is to get a successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replace {
    /// Its node is being drained. It has to go, also without a successor.
    Drained,
    /// A volume moves away from it. The same.
    LosesReplica,
    /// A user prefers this node. It stays until that can take its place.
    Prefers(NodeId),
}

impl Replace {
    /// True if the secondary has to go, also without a successor.
    #[must_use]
    pub const fn is_forced(self) -> bool {
        matches!(self, Self::Drained | Self::LosesReplica)
    }
}

impl Step<'_> {
    /// The node `successor.to` begins to get a copy, unless it has one.
    pub(super) fn begin_succession(&mut self, id: VmId, successor: Successor) -> Result<Outcome, Refusal> {
        let (from, to) = (self.node_name(successor.from.node), self.node_name(successor.to.node));
        let vm = self.vm_mut(id)?;
        vm.successor = Some(successor);
        let (name, generation) = (&vm.spec.name, vm.generation);
        let text = match successor.of {
            Part::Owner => format!("VM {name} begins to move from {from} to {to}, in lockstep"),
            Part::Secondary => format!("{to} begins to copy VM {name}, to replace {from} as its second node"),
        };
        self.event(about(id, successor), text);
        Ok(Outcome::Owned(generation))
    }

    /// The successor takes its place.
    pub(super) fn regroup(&mut self, id: VmId, op: OpId, expect: Generation) -> Result<Outcome, Refusal> {
        let vm = self.vm_at(id, expect)?;
        let successor = waiting(vm, op)?;
        self.is_owner(vm, self.proposal.by)?;
        let (Some(before), Some(secondary)) = vm.rights() else {
            return Err(Refusal::wrong_phase(vm, "its pair has ended"));
        };
        let (owner, secondary) = successor.regroups(before, secondary);
        let (name, at) = (vm.spec.name.clone(), self.proposal.at);
        let pair = Pair { op: self.proposal.id, secondary, protects: true, since: at };
        let (from, to) = (self.node_name(successor.from.node), self.node_name(successor.to.node));
        let (generation, text) = match successor.of {
            Part::Owner => {
                let generation = self.vm_mut(id)?.pass_to(owner, pair, at);
                self.pass_on_disks(id);
                let second = self.node_name(secondary.node);
                (generation, format!("VM {name} switches over from {from} to {to}; {second} can take it over"))
            }
            Part::Secondary => {
                (self.pair_up(id, Some(pair))?, format!("{to} has replaced {from} as the second node of VM {name}"))
            }
        };
        self.event(about(id, successor), text);
        Ok(Outcome::Owned(generation))
    }

    /// The guest runs at the successor that has become its owner.
    pub(super) fn has_succeeded(&mut self, id: VmId, op: OpId, report: &MoveReport) -> Result<Outcome, Refusal> {
        let vm = self.vm(id)?;
        let Some(successor) = vm.successor.filter(|_| vm.has_switched_over(op)) else {
            return Err(Refusal::wrong_phase(vm, format!("operation {op} has not switched it over")));
        };
        self.is_owner(vm, self.proposal.by)?;
        let there = self.node_name(successor.to.node);
        let vm = self.vm_mut(id)?;
        vm.successor = None;
        let generation = vm.generation;
        let text = format!("VM {} runs on {there} after a pause of {} ms", vm.spec.name, report.pause_ms);
        self.end_operation(op, OperationResult::Succeeded(report.clone()));
        self.event(about(id, successor), text);
        Ok(Outcome::Owned(generation))
    }

    pub(super) fn call_off(&mut self, id: VmId, op: OpId, expect: Generation, why: &str) -> Result<Outcome, Refusal> {
        let by = self.proposal.by;
        let vm = self.vm_at(id, expect)?;
        let (successor, generation) = (waiting(vm, op)?, vm.generation);
        if by != successor.to.node {
            self.is_owner(vm, by)?;
        }
        self.end_succession(id, successor, why);
        Ok(Outcome::Owned(generation))
    }

    /// A first copy ends at once. Only the owner can end a pair that protects: if that is dead, the secondary has the only copy of the guest.
    pub(super) fn dismiss_secondary(&mut self, id: VmId, expect: Generation) -> Result<Outcome, Refusal> {
        let vm = self.vm_at(id, expect)?;
        if let Some(pair) = vm.pair.clone().filter(|pair| !pair.protects) {
            let (name, second) = (&vm.spec.name, self.node_name(pair.secondary.node));
            let text = format!("{second} stops copying VM {name}: another node has most of it already");
            self.drop_pair(id, &pair, text)?;
            return Ok(Outcome::Done);
        }
        let has_to_go = self.state.why_replace(vm).is_some_and(Replace::is_forced) && vm.successor.is_none();
        let Some(pair) = vm.pair.clone().filter(|_| has_to_go) else {
            return Err(Refusal::wrong_phase(vm, "its second node may stay, or has a successor"));
        };
        let second = self.node_name(pair.secondary.node);
        let vm = self.vm_mut(id)?;
        if vm.unwanted_pair.replace(pair.op) != Some(pair.op) {
            let text = format!("no node can replace {second} as the second node of VM {}", vm.spec.name);
            self.event(About { node: Some(pair.secondary.node), vm: Some(id), ..About::default() }, text);
        }
        Ok(Outcome::Done)
    }

    /// Ends the successions that cannot happen any more, and the moves that have lost theirs.
    pub(super) fn review_successors(&mut self) {
        let hopeless = |vm: &Vm| {
            let successor = vm.waiting_successor()?;
            Some((vm.id, successor, self.state.against(vm, successor)?))
        };
        for (id, successor, why) in self.state.vms.values().filter_map(hopeless).collect::<Vec<_>>() {
            self.end_succession(id, successor, &why);
        }
        let begun = self.state.operations.values().filter(|it| it.begun.is_some() && it.ended.is_none());
        for (op, id, why) in begun.filter_map(|operation| self.orphaned(operation)).collect::<Vec<_>>() {
            self.fail_move(id, op, &why);
        }
    }

    /// The move, its VM and the reason, if a change of rights has taken its successor away.
    fn orphaned(&self, operation: &Operation) -> Option<(OpId, VmId, String)> {
        let OperationKind::Migrate { vm, from, .. } = operation.kind else { return None };
        let vm = self.state.vms.get(&vm)?;
        if vm.shown_phase().moving().is_some_and(|(op, ..)| op == operation.id) {
            return None;
        }
        let why = match (vm.phase.owner(), vm.taken) {
            (None, _) => format!("the VM was {}", vm.phase),
            (Some(Owner { node, .. }), None) if node == from => "its pair has ended meanwhile; try again".into(),
            (Some(Owner { node, .. }), _) => format!("{} has taken the VM over", self.node_name(node)),
        };
        Some((operation.id, vm.id, why))
    }

    pub(super) fn end_succession(&mut self, id: VmId, successor: Successor, why: &str) {
        let Some(vm) = self.state.vms.get_mut(&id) else { return };
        vm.successor = None;
        let name = vm.spec.name.clone();
        if successor.of == Part::Owner {
            return self.fail_move(id, successor.op, why);
        }
        let (from, to) = (self.node_name(successor.from.node), self.node_name(successor.to.node));
        self.event(about(id, successor), format!("{from} stays the second node of VM {name}, and not {to}: {why}"));
    }

    fn fail_move(&mut self, id: VmId, op: OpId, why: &str) {
        let Some(operation) = self.state.operations.get(&op) else { return };
        let result =
            if operation.cancel { OperationResult::Cancelled } else { OperationResult::Failed { reason: plain(why) } };
        let text = format!("the move of VM {} is off: {why}", operation.subject());
        self.end_operation(op, result);
        self.event(About { vm: Some(id), op: Some(op), ..About::default() }, text);
    }
}

/// The successor that `op` began, if it has not taken its place.
fn waiting(vm: &Vm, op: OpId) -> Result<Successor, Refusal> {
    let its = vm.waiting_successor().filter(|successor| successor.op == op);
    its.ok_or_else(|| Refusal::wrong_phase(vm, "that successor has taken its place, or lost it"))
}

fn about(vm: VmId, successor: Successor) -> About {
    About { node: Some(successor.to.node), vm: Some(vm), op: Some(successor.op), ..About::default() }
}
