//! Finds the VMs and volumes that entries have affected, so that nobody has to examine all of them after each entry.

use alloc::{collections::BTreeSet, sync::Arc};

use crate::{
    ClusterState,
    apply::lookup::VolumeTerm,
    collections::Table,
    id::{NodeId, OpId, PoolId, VmId, VolumeId},
    ip_claims::ReservedIps,
    node::Node,
    operation::{Operation, OperationKind},
    shutdown::Shutdowns,
    vm::{Vm, VmPlacementPriority},
    volume::{Pool, Volume},
};

/// An earlier state, as far as it is needed to find changes. The default is the empty state.
#[derive(Clone, Default)]
pub struct Baseline {
    level: u32,
    shutdowns: Shutdowns,
    down: BTreeSet<NodeId>,
    pub(super) nodes: Table<NodeId, Node>,
    pools: Table<PoolId, Pool>,
    pub(super) vms: Table<VmId, Vm>,
    pub(super) reserved_ips: Arc<ReservedIps>,
    volumes: Table<VolumeId, Volume>,
    operations: Table<OpId, Operation>,
}

/// The objects whose nodes may have to act after some entries. Deleted ones are included.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AffectedObjects {
    pub vms: BTreeSet<VmId>,
    pub volumes: BTreeSet<VolumeId>,
}

impl ClusterState {
    /// This state, for finding the changes in a later one.
    #[must_use]
    pub fn baseline(&self) -> Baseline {
        Baseline {
            level: self.level,
            shutdowns: self.shutdowns.clone(),
            down: self.recorded_availability.down.clone(),
            nodes: self.nodes.clone(),
            pools: self.pools.clone(),
            // Only the rows are needed, not the indexes.
            vms: Table::clone(&self.vms),
            reserved_ips: self.reserved_ips.clone(),
            volumes: Table::clone(&self.volumes),
            operations: Table::clone(&self.operations),
        }
    }

    /// True if a node, a pool, a shutdown or the level has changed. That is rare, and counts as affecting every VM and
    /// volume.
    #[must_use]
    pub fn hosts_changed_since(&self, earlier: &Baseline) -> bool {
        self.level != earlier.level
            || self.shutdowns != earlier.shutdowns
            || !self.nodes.is_unchanged_since(&earlier.nodes)
            || !self.pools.is_unchanged_since(&earlier.pools)
    }

    /// True if a node has been recorded as down, or as up again.
    pub(crate) fn availability_changed_since(&self, earlier: &Baseline) -> bool {
        self.recorded_availability.down != earlier.down
    }

    /// The volumes whose own record has changed, each with that record then and now.
    pub fn volumes_changed_since<'a>(
        &'a self,
        earlier: &'a Baseline,
    ) -> impl Iterator<Item = (VolumeId, [Option<&'a Volume>; 2])> {
        self.volumes.changed_since(&earlier.volumes)
    }

    /// The VMs that have changed themselves, or one of whose volumes has.
    pub(crate) fn vms_changed_since(&self, earlier: &Baseline) -> BTreeSet<VmId> {
        let mut vms: BTreeSet<VmId> = self.vms.changed_since(&earlier.vms).map(|(id, _)| id).collect();
        for (_, versions) in self.volumes_changed_since(earlier) {
            vms.extend(versions.into_iter().flatten().filter_map(|volume| volume.attached_vm));
        }
        if self.hosts_changed_since(earlier) {
            vms.extend(self.vms.keys());
        }
        vms
    }

    /// The VMs and volumes for which anything that their nodes act on may have changed. It compares this state with
    /// `earlier`, so that nodes need not examine every VM and volume after each entry.
    #[must_use]
    pub fn affected_since(&self, earlier: &Baseline) -> AffectedObjects {
        let mut vms = self.vms_changed_since(earlier);
        let mut volumes: BTreeSet<VolumeId> = self.volumes_changed_since(earlier).map(|(id, _)| id).collect();
        if self.hosts_changed_since(earlier) {
            volumes.extend(self.volumes.keys());
        }

        // Both versions of a VM count: it may have lost a disk, or left its home.
        let versions = || vms.iter().flat_map(|id| [earlier.vms.get(id), self.vms.get(id)]).flatten();
        volumes.extend(versions().flat_map(|vm| &vm.spec.disks).map(|disk| disk.volume));

        // VMs wait for those of higher priority on their home.
        let homes: BTreeSet<_> = versions().map(|vm| (vm.home, vm.spec.priority)).collect();
        for (home, higher) in homes {
            for lower in VmPlacementPriority::ALL.into_iter().filter(|lower| higher < *lower) {
                vms.extend(self.vms_at_home(home, lower).map(|vm| vm.id));
            }
        }

        let changed_operations = self.operations.changed_since(&earlier.operations);
        for operation in changed_operations.flat_map(|(_, versions)| versions).flatten() {
            match operation.kind {
                OperationKind::Migrate { vm, .. } => {
                    vms.insert(vm);
                }
                OperationKind::MigrateVolume { volume, .. } | OperationKind::Rebuild { volume, .. } => {
                    volumes.insert(volume);
                    vms.extend(self.volumes.get(&volume).and_then(|volume| volume.attached_vm));
                }
                OperationKind::Drain { .. } | OperationKind::Balance => {}
            }
        }

        // These few depend on other migrations and on drains.
        for (vm, _) in self.queued_operations().filter_map(|operation| operation.kind.vm_migration()) {
            vms.insert(vm);
        }
        for volume in self.volumes.find(VolumeTerm::Migrating) {
            volumes.insert(volume.id);
            vms.extend(volume.attached_vm);
        }
        AffectedObjects { vms, volumes }
    }
}
