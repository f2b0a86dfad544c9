//! Counts effective faults and the VMs they affect.

use pollux_state::{id::VmId, vm::Vm};

use super::{fault_injection::ProtocolFaultKind, world::ProtocolSimWorld};

impl ProtocolSimWorld {
    /// Counts an imminent daemon fault, if there is a daemon it can affect.
    pub(super) fn count_daemon_fault(&mut self, kind: ProtocolFaultKind, node: usize) {
        let is_request = matches!(kind, ProtocolFaultKind::Leave | ProtocolFaultKind::Keep);
        if self.nodes[node].daemon.as_ref().is_some_and(|daemon| !is_request || daemon.accepts_shutdown()) {
            self.count_node_fault(kind, node);
        }
    }

    /// Counts a fault of a node and the VMs running on it.
    pub(super) fn count_node_fault(&mut self, kind: ProtocolFaultKind, node: usize) {
        let id = self.nodes[node].id;
        self.count_fault(kind, |vm| vm.phase.owner().is_some_and(|owner| owner.node == id));
    }

    /// Counts a fault of one VM.
    pub(super) fn count_vm_fault(&mut self, kind: ProtocolFaultKind, vm: VmId) {
        self.count_fault(kind, |known| known.id == vm);
    }

    /// Counts a fault that affects the matching VMs.
    pub(super) fn count_fault(&mut self, kind: ProtocolFaultKind, is_hit: impl Fn(&Vm) -> bool) {
        let hit = self.log.state.vms.values().filter(|vm| is_hit(vm)).map(|vm| vm.protection);
        self.outcome.faults.count(kind, hit);
    }
}
