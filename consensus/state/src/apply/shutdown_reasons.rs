//! Derives which guests have to be off from the exiting nodes and the phase of a shutdown.

use super::ClusterState;
use crate::{
    id::NodeId,
    shutdown::{ShutdownPhase, ShutdownReason},
    vm::{DiskRole, Protection, Vm},
    volume::Volume,
};

impl ClusterState {
    /// The reason why the guest of `vm` has to shut down and stay off for now, if there is one.
    #[must_use]
    pub fn shutdown_reason(&self, vm: &Vm) -> Option<ShutdownReason> {
        match self.shutdowns.phase() {
            Some(ShutdownPhase::Requested { .. }) => return Some(ShutdownReason::Requested),
            Some(ShutdownPhase::QuorumEnding) if self.needs_quorum(vm) => return Some(ShutdownReason::QuorumEnding),
            Some(ShutdownPhase::QuorumEnding | ShutdownPhase::Starting { .. }) | None => {}
        }

        let exiting = &self.shutdowns.exiting;
        if exiting.is_empty() {
            return None;
        }
        let host = vm.location();
        // If only one node of a lockstep pair exits, the other keeps the guest running.
        if exiting.contains(&host) && vm.pair.as_ref().is_some_and(|pair| exiting.contains(&pair.secondary.node)) {
            return Some(ShutdownReason::PairExiting);
        }

        // A guest must be off before the last in-sync replica of a disk goes away. A disk on the VM's own host alone is
        // no reason: that host stops its guests itself, or migrates them first.
        self.node_bound_volumes(vm)
            .filter(|volume| self.in_sync_nodes(volume).all(|node| exiting.contains(&node)))
            .find_map(|volume| self.in_sync_nodes(volume).find(|node| *node != host))
            .map(ShutdownReason::DiskExiting)
    }

    /// True if `vm` must not start yet, because of a shutdown or because higher priorities come first after one.
    #[must_use]
    pub fn is_start_deferred(&self, vm: &Vm) -> bool {
        match self.shutdowns.phase() {
            Some(ShutdownPhase::Requested { .. } | ShutdownPhase::QuorumEnding) => true,
            Some(ShutdownPhase::Starting { priority }) if vm.spec.priority > *priority => true,
            Some(ShutdownPhase::Starting { .. }) | None => self.shutdown_reason(vm).is_some(),
        }
    }

    /// True if `node` runs `vm`, is its secondary, or has an in-sync replica of one of its disks.
    #[must_use]
    pub fn serves_guest(&self, node: NodeId, vm: &Vm) -> bool {
        vm.location() == node || vm.has_copy_on(node) || self.disk_nodes(vm).any(|other| other == node)
    }

    /// True if `node` has the only in-sync replicas of one of the disks of `vm`.
    #[must_use]
    pub fn has_only_copy_of_a_disk(&self, node: NodeId, vm: &Vm) -> bool {
        self.node_bound_volumes(vm).any(|volume| self.in_sync_nodes(volume).all(|other| other == node))
    }

    /// True if the guest would hang without a quorum: it needs a lease or a secondary (safety rule 6), or its writes
    /// would wait for the eviction of another host's replica (safety rule 12).
    fn needs_quorum(&self, vm: &Vm) -> bool {
        let is_mirrored_to_shared_pool =
            |volume: &Volume| volume.in_sync.len() > 1 && self.shared_pool_of(volume).is_some();
        vm.protection != Protection::None
            || self.disk_nodes(vm).any(|node| node != vm.location())
            || self.data_volumes(vm).any(is_mirrored_to_shared_pool)
    }

    /// The disks of `vm` that are in sync only on nodes.
    fn node_bound_volumes<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a Volume> {
        self.data_volumes(vm).filter(|volume| self.shared_pool_of(volume).is_none())
    }

    /// The nodes with in-sync replicas of the disks of `vm`.
    fn disk_nodes<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = NodeId> + 'a {
        self.data_volumes(vm).flat_map(|volume| self.in_sync_nodes(volume))
    }

    /// The disks of `vm`. A guest can do without its ISOs, firmware variables and TPM state for a while.
    fn data_volumes<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a Volume> {
        let disks = vm.spec.disks.iter().filter(|disk| disk.role == DiskRole::Data);
        disks.filter_map(|disk| self.volumes.get(&disk.volume))
    }

    fn in_sync_nodes<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = NodeId> + 'a {
        volume.in_sync.iter().filter_map(|replica| self.node_of_replica(volume, *replica))
    }
}
