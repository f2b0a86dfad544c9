//! Draining a node: one operation, from the request until the node is empty.
//!
//! VMs leave through separate migrations, so every entry checks whether the last one has left. The leader proposes the
//! end when the deadline has passed.

use alloc::{format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState,
    command::{ApplyOutcome, Refusal},
    feature_level::SUCCESSORS_SINCE,
    id::{NodeId, OpId},
    limits::DRAIN_EXEMPT_MAX,
    node::{DrainSpec, NodeDrain},
    operation::{Operation, OperationKind, OperationResult},
    text_sanitizing::{list, sanitize},
    vm::{DesiredVmState, Vm},
    volume::Volume,
};

impl ClusterState {
    /// The VMs that run on, migrate from or to, or have their secondary on a node, except those that may stay. A node
    /// is drained when there are none.
    pub fn vms_blocking_drain(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        let drain = self.nodes.get(&node).and_then(|node| node.drain.as_ref());
        self.vms_involving(node).filter(move |vm| {
            // The migration may still fail and bring it back.
            let is_migrating =
                vm.display_phase().migration().is_some_and(|(_, from, to)| from.node == node || to.node == node);
            // `exempt_vms` lists the VMs that the user has exempted from the drain.
            let may_stay = drain.is_some_and(|drain| drain.spec.exempt_vms.contains(&vm.id));
            (is_migrating || vm.has_copy_on(node) || vm.is_located_on(node)) && !may_stay
        })
    }

    /// The volumes with a replica on a node whose drain takes replicas along.
    pub fn volumes_blocking_drain(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        let drain = self.nodes.get(&node).and_then(|node| node.drain.as_ref());
        let takes_replicas = drain.is_some_and(|drain| drain.spec.evacuates_replicas);
        let volumes = if takes_replicas { Some(self.volumes_on(node)) } else { None };
        volumes.into_iter().flatten()
    }

    /// The pair of `vm` that its owner should end so that a new one can form: a user wants the secondary elsewhere, or
    /// its node is drained and it gets no successor. The leader may have started the pair before it saw the drain.
    #[must_use]
    pub fn unwanted_pair(&self, vm: &Vm) -> Option<OpId> {
        let pair = vm.pair.as_ref()?;
        let is_drained = self.nodes.get(&pair.secondary.node).is_some_and(|node| node.drain.is_some());
        // With a reason for replacement, the leader looks for a successor, and the pair protects the VM meanwhile.
        let is_drained_without_successor = is_drained && self.reason_to_replace_secondary(vm).is_none();
        if is_drained_without_successor || vm.unwanted_pair == Some(pair.op) { Some(pair.op) } else { None }
    }
}

impl Vm {
    /// True if the VM runs on `node`, or is to be started there.
    #[must_use]
    pub fn is_located_on(&self, node: NodeId) -> bool {
        match self.phase.owner() {
            Some(owner) => owner.node == node,
            None => self.home == node && self.desired == DesiredVmState::Running,
        }
    }
}

impl LogEntryApplier<'_> {
    /// Starts or changes a drain, or times it out. `None` lets VMs use the node again.
    pub(super) fn drain_node(&mut self, id: NodeId, drain: Option<&DrainSpec>) -> ApplyResult {
        let node = self.node(id)?;
        let name = node.name.clone();
        let before = node.drain.clone();
        let Some(request) = drain else {
            if let Some(NodeDrain { op, .. }) = before {
                self.undrain(id, op);
            }
            return Ok(ApplyOutcome::Done);
        };
        // `timed_out_op` is not a user's request: the leader reports that the deadline of that drain has passed.
        if let Some(op) = request.timed_out_op {
            return self.time_out_drain(id, op);
        }

        // `exempt_vms` lists the VMs that may stay on the node.
        if request.exempt_vms.len() > DRAIN_EXEMPT_MAX {
            return Err(Refusal::invalid("without", format!("at most {DRAIN_EXEMPT_MAX} VMs")));
        }
        if request.evacuates_replicas && !request.exempt_vms.is_empty() {
            return Err(Refusal::invalid("without", "VMs cannot stay on a node whose replicas leave"));
        }

        let request = DrainSpec { reason: sanitize(&request.reason), ..request.clone() };
        let text = match &*request.reason {
            "" => format!("{name} is being drained"),
            reason => format!("{name} is being drained: {reason}"),
        };

        // Asking again while the drain is in progress continues the same operation.
        let (op, since) = match before {
            Some(NodeDrain { op, since, .. }) if self.is_operation_active(op) => (op, since),
            Some(_) | None => (self.begin_drain(id, &name)?, self.proposal.at),
        };
        // This cancels queued migrations to the node, and asks for the end of pairs that cannot replace a secondary
        // there.
        self.cordon(id);
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.drain = Some(NodeDrain { op, since, spec: request });
        }
        self.record_event(EventSubject { node: Some(id), op: Some(op), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::OperationAccepted(op))
    }

    fn is_operation_active(&self, op: OpId) -> bool {
        self.state.operations.get(&op).is_some_and(|operation| operation.ended.is_none())
    }

    fn begin_drain(&mut self, node: NodeId, name: &str) -> Result<OpId, Refusal> {
        self.reserve_operation_slot()?;
        let kind = OperationKind::Drain { node, node_name: name.into() };
        self.insert_operation(kind, Some(self.proposal.at));
        Ok(self.proposal.id)
    }

    /// Cancels queued migrations to the node. Pairs whose secondary is there are marked to end, unless it can get a
    /// successor.
    fn cordon(&mut self, node: NodeId) {
        let targets_node = |operation: &&Operation| operation.kind.vm_migration().is_some_and(|(_, to)| to == node);
        let inbound: Vec<OpId> =
            self.state.queued_operations().filter(targets_node).map(|operation| operation.id).collect();
        for op in inbound {
            self.mark_cancelled(op);
            self.end_operation(op, OperationResult::Cancelled);
        }

        let mut unwanted = Vec::new();
        for vm in self.state.vms_involving(node) {
            let Some(pair) = &vm.pair else { continue };
            // An established pair gets a successor instead, so that the VM stays protected.
            let gets_successor = pair.is_protecting && self.state.level >= SUCCESSORS_SINCE;
            if pair.secondary.node == node && !gets_successor {
                unwanted.push((vm.id, pair.op));
            }
        }
        for (id, pair) in unwanted {
            if let Some(vm) = self.state.vms.get_mut(&id) {
                // This only asks the owner to end the pair. If the owner is dead, the secondary may have the only copy.
                vm.unwanted_pair = Some(pair);
            }
        }
    }

    /// Lets VMs use the node again, and cancels its drain `op` if that has not ended. Migrations in progress continue.
    pub(super) fn undrain(&mut self, node: NodeId, op: OpId) {
        if let Some(operation) = self.state.operations.get_mut(&op).filter(|operation| operation.ended.is_none()) {
            operation.cancel_requested = true;
            self.end_operation(op, OperationResult::Cancelled);
        }
        if let Some(node) = self.state.nodes.get_mut(&node) {
            node.drain = None;
        }
        let text = format!("{} accepts VMs again", self.node_name(node));
        self.record_event(EventSubject { node: Some(node), op: Some(op), ..EventSubject::default() }, text);
    }

    /// Fails the drain `op`, whose deadline has passed; the node stays closed to VMs. Refused if the drain has ended
    /// meanwhile, or a user has started another.
    fn time_out_drain(&mut self, node: NodeId, op: OpId) -> ApplyResult {
        let is_current_drain = self.node(node)?.drain.as_ref().is_some_and(|drain| drain.op == op);
        if !is_current_drain || !self.is_operation_active(op) {
            return Err(Refusal::OperationEnded(op));
        }

        let vms = names(self.state.vms_blocking_drain(node));
        let volumes = list(self.state.volumes_blocking_drain(node).map(|volume| volume.name.as_str()));
        let reason = if volumes.is_empty() {
            format!("timed out; remaining VMs: {vms}")
        } else if vms.is_empty() {
            format!("timed out; remaining volumes: {volumes}")
        } else {
            format!("timed out; remaining VMs: {vms}; remaining volumes: {volumes}")
        };
        let reason = sanitize(&reason);
        let text = format!("{} was not drained: {reason}", self.node_name(node));
        self.end_operation(op, OperationResult::Failed { reason });
        self.record_event(EventSubject { node: Some(node), op: Some(op), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::Done)
    }

    /// Ends the drains of nodes that have only VMs left that may stay.
    pub(super) fn end_finished_drains(&mut self) {
        let mut drains = Vec::new();
        for operation in self.state.active_operations() {
            if let OperationKind::Drain { node, .. } = operation.kind {
                drains.push((operation.id, node));
            }
        }

        for (op, node) in drains {
            let is_blocked = self.state.vms_blocking_drain(node).next().is_some()
                || self.state.volumes_blocking_drain(node).next().is_some();
            if is_blocked {
                continue;
            }
            let staying = names(self.state.vms_involving(node).filter(|vm| vm.is_located_on(node)));
            let exceptions = if staying.is_empty() { String::new() } else { format!(" except for {staying}") };
            let text = format!("{} is empty{exceptions}", self.node_name(node));
            self.end_operation(op, OperationResult::Drained);
            self.record_event(EventSubject { node: Some(node), op: Some(op), ..EventSubject::default() }, text);
        }
    }
}

fn names<'a>(vms: impl Iterator<Item = &'a Vm>) -> String {
    let names: Vec<&str> = vms.map(|vm| &*vm.spec.name).collect();
    names.join(", ")
}
