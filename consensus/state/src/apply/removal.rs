//! Removing nodes for good, and releasing VMs of dead ones (safety rules 1, 17 and 19; docs/adr/0011).
//!
//! The log cannot know that a node is dead. An operator declares it by name, the leader accepts that only while it does
//! not hear the node, and the log compares the generation of each VM and the incarnation of the node.

use alloc::{format, string::String, vec::Vec};

use super::{About, Step, responsible};
use crate::{
    command::{Outcome, Refusal},
    id::{Generation, Incarnation, NodeId, VmId},
    limits::REMOVED_MAX,
    node::Removed,
    operation::OperationResult,
    text::plain,
    vm::{Desired, Phase, StopCause, Vm},
};

impl Step<'_> {
    /// An operator declares the owner's host off. The responsibility is the operator's, so the log keeps the name.
    pub(super) fn release_lost(&mut self, id: VmId, expect: Generation, operator: &str) -> Result<Outcome, Refusal> {
        let vm = self.vm_at(id, expect)?;
        let Some(owner) = vm.phase.owner() else {
            return Err(Refusal::wrong_phase(vm, "nobody has the right to run it: there is nothing to release"));
        };
        let operator = responsible(operator, "say who declares the host lost")?;
        let (failed_move, vm_name) = (vm.phase.moving().map(|(op, ..)| op), vm.spec.name.clone());
        let host = self.node_name(owner.node);
        let word = format!("{operator} declared {host} lost");

        let vm = self.vm_mut(id)?;
        // A person decides where to start it next, since only they can know what the guest left behind.
        vm.desired = Desired::Stopped { force: false };
        vm.failed_starts = 0;
        let generation = self.enter(id, Phase::Stopped { cause: StopCause::HostLost(plain(&word)) })?;
        if let Some(op) = failed_move {
            self.end_operation(op, OperationResult::Failed { reason: plain(&format!("the VM was given up: {word}")) });
        }
        self.keep_all_of(id);
        let about = About { node: Some(owner.node), vm: Some(id), op: failed_move, ..About::default() };
        self.event(about, format!("{word}: VM {vm_name} has no owner any more and can be started elsewhere"));
        Ok(Outcome::Owned(generation))
    }

    /// Removes a node. If any incarnation of it comes back, its id, keys and certificates are not a member's any more.
    pub(super) fn remove_node(
        &mut self,
        id: NodeId,
        after: Incarnation,
        heir: NodeId,
        lost: bool,
    ) -> Result<Outcome, Refusal> {
        let node = self.node(id)?;
        let (name, key, current) = (node.name.clone(), node.key, node.incarnation);
        if current != after {
            return Err(Refusal::AnotherLife { node: name, after, current });
        }
        if self.state.nodes.len() == 1 {
            return Err(Refusal::in_use(
                &name,
                "it is the last node; to end a cluster, stop its daemon and delete its directory",
            ));
        }
        if heir == id {
            return Err(Refusal::invalid("heir", format!("{name} leaves; its VMs need a home on another node")));
        }
        let heir_name = self.host(heir)?.name.clone();
        if let Some(why) = self.state.vms.values().find_map(|vm| self.keeps(vm, id, lost)) {
            return Err(Refusal::in_use(&name, why));
        }
        if let Some(why) = self.disks_keep(id, lost) {
            return Err(Refusal::in_use(&name, why));
        }
        let homeless: Vec<VmId> = self.state.vms.values().filter(|vm| vm.home == id).map(|vm| vm.id).collect();

        for vm in &homeless {
            let vm = self.vm_mut(*vm)?;
            vm.home = heir;
            if vm.desired == Desired::Running {
                vm.desired = Desired::Stopped { force: false };
                vm.failed_starts = 0;
            }
        }
        let poorer = self.forget_disks_of(id);
        self.state.nodes.remove(&id);
        let oldest = self.state.removed.iter().min_by_key(|(_, removed)| removed.index).map(|(id, _)| *id);
        if let Some(oldest) = oldest.filter(|_| self.state.removed.len() >= REMOVED_MAX) {
            self.state.removed.remove(&oldest);
        }
        let removed = Removed { name: name.clone(), key, at: self.proposal.at, index: self.place.index };
        self.state.removed.insert(id, removed);
        let moved = match homeless.len() {
            0 => String::new(),
            1 => format!("; one stopped VM has its home on {heir_name} now"),
            many => format!("; {many} stopped VMs have their home on {heir_name} now"),
        };
        let poorer = match poorer {
            0 => String::new(),
            1 => "; one volume lost a replica with it".into(),
            many => format!("; {many} volumes lost a replica with it"),
        };
        let text = format!("{name} was removed from the cluster{moved}{poorer}");
        self.event(About { node: Some(id), ..About::default() }, text);
        self.raise_level();
        Ok(Outcome::Done)
    }

    /// The reason why `vm` keeps `node` in the cluster, if it does.
    fn keeps(&self, vm: &Vm, node: NodeId, lost: bool) -> Option<String> {
        let name = &vm.spec.name;
        if vm.shown_phase().moving().is_some_and(|(_, from, to)| from.node == node || to.node == node) {
            return Some(format!("VM {name} is moving from or to it; wait until that has ended, or cancel it"));
        }
        if vm.phase.owner().is_some_and(|owner| owner.node == node) {
            return Some(format!(
                "it has the right to run VM {name}; migrate it away or stop it first. If the host is lost for good, an \
                 operator can say so: --lost --operator WHO"
            ));
        }
        if vm.has_copy_on(node) {
            return Some(format!(
                "it is the secondary of VM {name}; run `pollux vm protect {name} none`, or wait until another is"
            ));
        }
        if !lost && vm.taken.is_some_and(|taken| taken.from.node == node) {
            return Some(format!(
                "VM {name} was just taken over from it, and has yet to run at its second node; try again in a moment"
            ));
        }
        let wanted = !lost && vm.home == node && vm.desired == Desired::Running;
        wanted.then(|| format!("VM {name} is to be started there; start it elsewhere (--node) or stop it first"))
    }
}
