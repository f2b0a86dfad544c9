//! Removes nodes permanently, and releases the VMs of dead ones (safety rules 1, 17 and 19; docs/adr/0011).
//!
//! The log cannot know that a node is dead. A named operator declares it, the leader accepts that only while the node
//! is unreachable, and the log compares each VM's generation and the node's incarnation.

use alloc::{format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier, require_operator};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::{Generation, Incarnation, NodeId, VmId},
    limits::REMOVED_NODES_MAX,
    node::RemovedNode,
    operation::OperationResult,
    text_sanitizing::sanitize,
    vm::{DesiredVmState, Vm, VmOwnershipPhase, VmStopCause},
};

impl LogEntryApplier<'_> {
    /// An operator declares the owner's host off. The responsibility is the operator's, so the log keeps the name. The
    /// VM is left stopped and without an owner. The new generation fences that host in case it returns.
    pub(super) fn release_from_lost_host(&mut self, id: VmId, expect: Generation, operator: &str) -> ApplyResult {
        let vm = self.vm_at_generation(id, expect)?;
        let Some(owner) = vm.phase.owner() else {
            return Err(Refusal::wrong_phase(vm, "it has no owner: there is nothing to release"));
        };
        let operator = require_operator(operator, "specify who declares the host lost")?;

        let failed_migration = vm.phase.migration().map(|(op, ..)| op);
        let vm_name = vm.spec.name.clone();
        let host = self.node_name(owner.node);
        let declaration = format!("{operator} declared {host} lost");

        let vm = self.vm_mut(id)?;
        // A person decides where to start it next, since only they can know what the guest left behind.
        vm.desired = DesiredVmState::Stopped { force: false };
        vm.failed_starts = 0;
        let generation =
            self.enter_phase(id, VmOwnershipPhase::Stopped { cause: VmStopCause::HostLost(sanitize(&declaration)) })?;
        if let Some(op) = failed_migration {
            let reason = sanitize(&format!("the VM was released: {declaration}"));
            self.end_operation(op, OperationResult::Failed { reason });
        }
        // Volumes that were migrating with the VM keep both their old and new replicas, since one may be on that host.
        self.keep_vm_replicas(id);

        let about =
            EventSubject { node: Some(owner.node), vm: Some(id), op: failed_migration, ..EventSubject::default() };
        self.record_event(
            about,
            format!("{declaration}: VM {vm_name} no longer has an owner and can be started elsewhere"),
        );
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Removes a node. If it comes back, its ID, keys and certificates are no longer accepted. `after` is the
    /// incarnation that the user saw. `lost` means that an operator has declared the host permanently lost. Stopped VMs
    /// move to `new_home`.
    pub(super) fn remove_node(&mut self, id: NodeId, after: Incarnation, new_home: NodeId, lost: bool) -> ApplyResult {
        let node = self.node(id)?;
        let name = node.name.clone();
        let key = node.key_hash;
        if node.incarnation != after {
            // A daemon has started there since the operator looked.
            return Err(Refusal::IncarnationChanged { node: name, after, current: node.incarnation });
        }
        if self.state.nodes.len() == 1 {
            let why = "it is the last node; to delete the cluster, stop its daemon and delete its directory";
            return Err(Refusal::node_in_use(&name, why));
        }
        if new_home == id {
            let why = format!("{name} is being removed; its VMs need a home on another node");
            return Err(Refusal::invalid("heir", why));
        }
        let new_home_name = self.host(new_home)?.name.clone();
        if let Some(why) = self.state.vms.values().find_map(|vm| self.vm_removal_blocker(vm, id, lost)) {
            return Err(Refusal::node_in_use(&name, why));
        }
        if let Some(why) = self.storage_removal_blocker(id, lost) {
            return Err(Refusal::node_in_use(&name, why));
        }

        let rehomed_vms = self.rehome_vms(id, new_home)?;
        let degraded_volumes = self.remove_node_storage(id);
        self.state.nodes.remove(&id);
        // A cluster shutdown must not wait for this node, and nobody will resume its imports and exports (`jobs`).
        self.forget_exit(id);
        self.state.jobs.retain(|_, job| job.owner.node != id);
        self.remember_removed_node(id, &name, key);

        let moved = match rehomed_vms {
            0 => String::new(),
            1 => format!("; one stopped VM now has its home on {new_home_name}"),
            many => format!("; {many} stopped VMs now have their home on {new_home_name}"),
        };
        let degraded = match degraded_volumes {
            0 => String::new(),
            1 => "; one volume lost a replica with it".into(),
            many => format!("; {many} volumes lost a replica with it"),
        };
        self.record_event(EventSubject::node(id), format!("{name} was removed from the cluster{moved}{degraded}"));

        // It may have been the last node with an older daemon.
        self.raise_level();
        Ok(ApplyOutcome::Done)
    }

    /// Gives the VMs whose home is `node` a new one, where they stay stopped. Returns their number.
    fn rehome_vms(&mut self, node: NodeId, new_home: NodeId) -> Result<usize, Refusal> {
        let rehomed: Vec<VmId> = self.state.vms.values().filter(|vm| vm.home == node).map(|vm| vm.id).collect();
        for id in &rehomed {
            let vm = self.vm_mut(*id)?;
            vm.home = new_home;
            if vm.desired == DesiredVmState::Running {
                vm.desired = DesiredVmState::Stopped { force: false };
                vm.failed_starts = 0;
            }
        }
        Ok(rehomed.len())
    }

    /// Keeps the name for messages, and the key so that it cannot join again. A full list forgets its oldest node.
    fn remember_removed_node(&mut self, id: NodeId, name: &str, key_hash: [u8; 32]) {
        let removed = &mut self.state.removed_nodes;
        if removed.len() >= REMOVED_NODES_MAX
            && let Some((&oldest, _)) = removed.iter().min_by_key(|(_, node)| node.index)
        {
            removed.remove(&oldest);
        }
        removed
            .insert(id, RemovedNode { name: name.into(), key_hash, at: self.proposal.at, index: self.position.index });
    }

    /// The reason why `vm` blocks the removal of `node`, if it does. `lost` means that an operator has declared the
    /// host permanently lost.
    fn vm_removal_blocker(&self, vm: &Vm, node: NodeId, lost: bool) -> Option<String> {
        let name = &vm.spec.name;
        if vm.display_phase().migration().is_some_and(|(_, from, to)| from.node == node || to.node == node) {
            return Some(format!("VM {name} is migrating from or to it; wait for that to finish, or cancel it"));
        }
        if vm.phase.owner().is_some_and(|owner| owner.node == node) {
            return Some(format!(
                "it owns VM {name}; migrate or stop the VM first. If the host is permanently lost, an operator can \
                 declare that: --lost --operator WHO"
            ));
        }
        if vm.has_copy_on(node) {
            return Some(format!(
                "it is the secondary of VM {name}; run `pollux vm protect {name} none`, or wait until it is replaced"
            ));
        }
        // The previous owner's paused guest is needed if the takeover fails. On a lost host it is gone anyway.
        if !lost && vm.takeover.is_some_and(|taken| taken.previous_owner.node == node) {
            return Some(format!(
                "VM {name} was just taken over from it, and is not running on its secondary yet; try again in a \
                 moment"
            ));
        }
        // If the host is lost, the removal sets such a VM to stopped instead, and a person starts it elsewhere.
        if !lost && vm.home == node && vm.desired == DesiredVmState::Running {
            return Some(format!("VM {name} is about to start there; start it elsewhere (--node) or stop it first"));
        }
        None
    }
}
