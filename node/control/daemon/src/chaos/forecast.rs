//! Predicts the outcome of an injected fault for each affected VM. Pure.

use pollux_api::{FaultKind, InjectFault, StorageFaultTarget, VmFate, VmForecast};
use pollux_state::{
    ClusterState,
    id::NodeId,
    placement::FailoverPlan,
    vm::{Protection, Vm},
};

use super::target::FaultTarget;

/// The highest packet loss and delay that stopped no VM in a lab. Beyond them the forecast is that of a total failure.
const TOLERATED_LOSS_PERCENT: u8 = 25;
const TOLERATED_DELAY_MS: u32 = 200;
/// The highest network delay under which lockstep kept its secondary there.
const LOCKSTEP_DELAY_MS: u32 = 50;

/// The worst that a fault does to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeFaultImpact {
    Dead,
    /// It reaches no other node. The traffic of its guests still flows.
    Isolated,
    TooSlowForLockstep,
    NoStorage,
}

/// The worst that a fault does to its node as a whole; `None` if the node keeps working. The thresholds are the highest
/// packet loss and delays that VMs withstood in a lab.
fn impact(request: &InjectFault) -> Option<NodeFaultImpact> {
    let hits_pools = request.storage == StorageFaultTarget::Pools;
    match request.fault {
        FaultKind::Kill | FaultKind::Pause | FaultKind::Reset => Some(NodeFaultImpact::Dead),
        FaultKind::Cut => Some(NodeFaultImpact::Isolated),
        FaultKind::Lose if request.loss_percent > TOLERATED_LOSS_PERCENT => Some(NodeFaultImpact::Isolated),
        FaultKind::Slow if request.delay_ms > TOLERATED_DELAY_MS => Some(NodeFaultImpact::Isolated),
        FaultKind::Slow if request.delay_ms > LOCKSTEP_DELAY_MS => Some(NodeFaultImpact::TooSlowForLockstep),
        FaultKind::Full | FaultKind::IoError if hits_pools => Some(NodeFaultImpact::NoStorage),
        FaultKind::IoSlow if hits_pools && request.delay_ms > TOLERATED_DELAY_MS => Some(NodeFaultImpact::NoStorage),
        // These are too mild, or hit only the log.
        FaultKind::Lose | FaultKind::Slow | FaultKind::Full | FaultKind::IoError | FaultKind::IoSlow => None,
        FaultKind::KillVm | FaultKind::Restart | FaultKind::Crash | FaultKind::Clock => None,
    }
}

/// The affected VMs by name, given the `failover` that the target's loss would cause. Assumes a lasting fault: one that
/// ends before peers notice causes none.
pub(super) fn vms(
    state: &ClusterState,
    failover: &FailoverPlan,
    target: FaultTarget<'_>,
    request: &InjectFault,
) -> Vec<VmForecast> {
    // Only the fault that kills one VM's QEMU names a VM, and it affects no other.
    if let Some(vm) = target.vm {
        return vec![kill_vm_forecast(state, target, vm)];
    }
    let Some(impact) = impact(request) else { return Vec::new() };

    let node = target.node.id;
    let predict = |vm: &Vm| {
        let new_host = failover.new_host(vm.id).and_then(|to| state.name_of(to));
        let fate = fate(state, vm, node, impact, new_host.is_some())?;
        let to = if matches!(fate, VmFate::Continues | VmFate::Restarts) { new_host } else { None };
        Some(VmForecast { vm: vm.spec.name.clone(), fate, to: to.map(str::to_owned) })
    };
    let mut vms: Vec<VmForecast> = state.vms.values().filter_map(predict).collect();
    vms.sort_by(|one, other| one.vm.cmp(&other.vm));
    vms
}

/// The effect on a VM of `impact` on `node`. `None`: the VM is not affected.
fn fate(state: &ClusterState, vm: &Vm, node: NodeId, impact: NodeFaultImpact, has_new_host: bool) -> Option<VmFate> {
    let owner = vm.phase.owner().map(|owner| owner.node);
    let runs_there = owner == Some(node);
    let is_secondary = vm.pair.as_ref().is_some_and(|pair| pair.secondary.node == node);

    // The guest keeps running, but loses its secondary if either of the two is on the slow node.
    if impact == NodeFaultImpact::TooSlowForLockstep {
        let ends_pair = is_secondary || (runs_there && vm.has_synced_secondary());
        return ends_pair.then_some(VmFate::Unprotected);
    }

    // A guest that keeps its host still stalls if it loses the only usable replica of a volume.
    let breaks_disks = impact == NodeFaultImpact::NoStorage;
    let keeps_its_host = owner.is_some() && (breaks_disks || !runs_there);
    if keeps_its_host && needs_disks_of(state, vm, node) {
        return Some(VmFate::Down);
    }
    if breaks_disks {
        // A secondary needs an in-sync replica of each volume (safety rule 13).
        let ends_pair = is_secondary && !vm.spec.disks.is_empty();
        return ends_pair.then_some(VmFate::Unprotected);
    }

    // The node is dead or isolated.
    if !runs_there {
        return is_secondary.then_some(VmFate::Unprotected);
    }
    // A secondary with a complete copy continues the running guest. Any other host must boot it.
    if has_new_host {
        return Some(if vm.has_synced_secondary() { VmFate::Continues } else { VmFate::Restarts });
    }
    // An unprotected VM keeps running without a quorum (safety rule 6).
    // But its writes stall if a replica is on another node: dropping that replica needs the log (safety rule 12).
    let runs_on =
        impact == NodeFaultImpact::Isolated && vm.protection == Protection::None && !writes_elsewhere(state, vm, node);
    if runs_on { None } else { Some(VmFate::Down) }
}

/// The outcome when a VM's process dies. Its node stays up, and restarts it if there is no secondary.
fn kill_vm_forecast(state: &ClusterState, target: FaultTarget<'_>, vm: &Vm) -> VmForecast {
    let secondary = vm.pair.as_ref().map(|pair| pair.secondary.node);
    // If the killed process is the secondary's, the guest runs on and only loses its protection.
    let (fate, to) = if secondary == Some(target.node.id) {
        (VmFate::Unprotected, None)
    } else if vm.has_synced_secondary() {
        (VmFate::Continues, secondary.and_then(|secondary| state.name_of(secondary)))
    } else {
        (VmFate::Restarts, Some(target.node.name.as_str()))
    };
    VmForecast { vm: vm.spec.name.clone(), fate, to: to.map(str::to_owned) }
}

/// True if this node has the only usable replica of one of the VM's volumes. The VM stalls without it.
pub(super) fn needs_disks_of(state: &ClusterState, vm: &Vm, node: NodeId) -> bool {
    state
        .volumes_of(&vm.spec)
        .any(|volume| !volume.can_spare(|replica| state.node_of_replica(volume, replica) == Some(node)))
}

/// True if the VM writes to a replica on another node, which it cannot drop without a quorum (safety rule 12).
fn writes_elsewhere(state: &ClusterState, vm: &Vm, node: NodeId) -> bool {
    let mut volumes = vm.spec.data_disks().filter_map(|disk| state.volumes.get(&disk.volume));
    volumes.any(|volume| {
        let is_only_shared = volume.in_sync.len() == 1 && state.shared_pool_of(volume).is_some();
        !is_only_shared && volume.in_sync.iter().any(|replica| state.node_of_replica(volume, *replica) != Some(node))
    })
}
