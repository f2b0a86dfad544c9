//! Finds VMs, volumes and operations without scanning them. Results are ordered by ID.

use alloc::{string::String, vec, vec::Vec};

use crate::{
    ClusterState,
    collections::Indexed,
    event::ClusterEvent,
    id::{MacAddr, NodeId, OpId, PoolId, ReplicaId, VolumeId},
    operation::{Operation, OperationKind},
    vm::{Vm, VmOwnershipPhase, VmPlacementPriority, VmSpec},
    volume::{Pool, Volume},
};

/// The properties by which VMs are indexed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum VmTerm {
    Name(String),
    /// The address of a connected NIC that it has, or gets at its next start.
    Mac(MacAddr),
    /// Its identity in backups.
    Backups(crate::backup::BackupIdentity),
    /// A node that has any role for it.
    Node(NodeId),
    /// Its home and its priority.
    Home(NodeId, VmPlacementPriority),
    /// The source or the target of its migration, until the switchover.
    Migrating(NodeId),
    /// A node is about to join its lockstep pair.
    HasSuccessor,
}

impl Indexed for Vm {
    type Term = VmTerm;

    fn terms(&self) -> Vec<VmTerm> {
        let mut terms = vec![VmTerm::Name(self.spec.name.clone()), VmTerm::Home(self.home, self.spec.priority)];
        let nics = self.spec.nics.iter().chain(self.next_spec.iter().flat_map(|next| &next.nics));
        terms.extend(nics.filter(|nic| !nic.disconnected).map(|nic| VmTerm::Mac(nic.mac)));
        terms.push(VmTerm::Backups(self.backup_identity()));

        if let Some((_, from, to)) = self.phase.migration() {
            terms.extend([from.node, to.node].map(VmTerm::Node));
        }
        if let Some(successor) = self.successor {
            terms.extend([successor.from.node, successor.to.node].map(VmTerm::Node));
        }
        if let Some(owner) = self.phase.owner() {
            terms.push(VmTerm::Node(owner.node));
        }
        if let Some(pair) = &self.pair {
            terms.push(VmTerm::Node(pair.secondary.node));
        }
        if let Some(takeover) = self.takeover {
            terms.push(VmTerm::Node(takeover.previous_owner.node));
        }
        terms.push(VmTerm::Node(self.home));

        if let VmOwnershipPhase::Migrating { from, to, .. } = self.display_phase() {
            terms.extend([from.node, to.node].map(VmTerm::Migrating));
        }
        if self.pending_successor().is_some() {
            terms.push(VmTerm::HasSuccessor);
        }
        terms
    }
}

/// The properties by which volumes are indexed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum VolumeTerm {
    Name(String),
    /// One of its replicas.
    Replica(ReplicaId),
    /// The pool of one of its replicas.
    Pool(PoolId),
    /// The volume of which it is a snapshot.
    SnapshotOf(VolumeId),
    /// One of its replicas is yet to be cloned from another.
    AwaitsClone,
    /// One of its replicas is migrating.
    Migrating,
    /// One of its replicas is missing, has failed or is out of sync.
    Degraded,
    /// Its data is arriving from a backup.
    Restoring,
}

impl Indexed for Volume {
    type Term = VolumeTerm;

    fn terms(&self) -> Vec<VolumeTerm> {
        let mut terms = vec![VolumeTerm::Name(self.name.clone())];
        for (id, replica) in &self.replicas {
            terms.extend([VolumeTerm::Replica(*id), VolumeTerm::Pool(replica.pool)]);
            if replica.cloned_from.is_some() && !replica.is_created {
                terms.push(VolumeTerm::AwaitsClone);
            }
        }

        if let Some(snapshot) = &self.snapshot {
            terms.push(VolumeTerm::SnapshotOf(snapshot.source_volume));
        }
        if self.migration.is_some() {
            terms.push(VolumeTerm::Migrating);
        }
        let is_degraded = self.missing_replica_count > 0
            || self.replicas.iter().any(|(id, replica)| replica.failure.is_some() || !self.in_sync.contains(id));
        if is_degraded {
            terms.push(VolumeTerm::Degraded);
        }
        if self.restore.is_some() {
            terms.push(VolumeTerm::Restoring);
        }
        terms
    }
}

/// The properties by which operations are indexed. Those that have ended have none.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationTerm {
    /// It has not ended.
    Active,
    /// It has not begun.
    Queued,
    /// It rebuilds a replica of this volume.
    Rebuilds(VolumeId),
}

impl Indexed for Operation {
    type Term = OperationTerm;

    fn terms(&self) -> Vec<OperationTerm> {
        if self.ended.is_some() {
            return Vec::new();
        }
        let mut terms = vec![OperationTerm::Active];
        if self.is_queued() {
            terms.push(OperationTerm::Queued);
        }
        if let OperationKind::Rebuild { volume, .. } = self.kind {
            terms.push(OperationTerm::Rebuilds(volume));
        }
        terms
    }
}

impl ClusterState {
    /// The VM with this name.
    #[must_use]
    pub fn vm_named(&self, name: &str) -> Option<&Vm> {
        self.vms.find(VmTerm::Name(name.into())).next()
    }

    /// The VMs for which `node` is the home, the owner or the one before a takeover, the secondary, or a party to a
    /// migration.
    pub fn vms_involving(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.vms.find(VmTerm::Node(node))
    }

    /// The VMs that `node` may run.
    pub fn vms_owned_by(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.vms_involving(node).filter(move |vm| vm.phase.owner().is_some_and(|owner| owner.node == node))
    }

    /// The VMs of this priority whose home is `node`.
    pub fn vms_at_home(&self, node: NodeId, priority: VmPlacementPriority) -> impl Iterator<Item = &Vm> {
        self.vms.find(VmTerm::Home(node, priority))
    }

    /// The volume with this name.
    #[must_use]
    pub fn volume_named(&self, name: &str) -> Option<&Volume> {
        self.volumes.find(VolumeTerm::Name(name.into())).next()
    }

    /// The volume that has this replica.
    #[must_use]
    pub fn volume_of_replica(&self, replica: ReplicaId) -> Option<&Volume> {
        self.volumes.find(VolumeTerm::Replica(replica)).next()
    }

    /// The volumes of such a VM, in the order of its disks.
    pub fn volumes_of(&self, spec: &VmSpec) -> impl Iterator<Item = &Volume> {
        spec.disks.iter().filter_map(|disk| self.volumes.get(&disk.volume))
    }

    /// The pool of each replica of those volumes.
    pub fn pools_of(&self, spec: &VmSpec) -> impl Iterator<Item = &Pool> {
        let replicas = self.volumes_of(spec).flat_map(|volume| volume.replicas.values());
        replicas.filter_map(|replica| self.pools.get(&replica.pool))
    }

    /// The volumes with a replica in `pool`.
    pub fn volumes_in(&self, pool: PoolId) -> impl Iterator<Item = &Volume> {
        self.volumes.find(VolumeTerm::Pool(pool))
    }

    /// The replicas in `pool`, without those of deleted volumes.
    #[must_use]
    pub fn replicas_in(&self, pool: PoolId) -> Vec<ReplicaId> {
        let of_its_volumes = self.volumes_in(pool).flat_map(|volume| &volume.replicas);
        of_its_volumes.filter(|(_, replica)| replica.pool == pool).map(|(id, _)| *id).collect()
    }

    /// The volumes with a replica on `node`.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        let pools = self.pools.values().filter(|pool| pool.is_on(node));
        let mut volumes: Vec<&Volume> = pools.flat_map(|pool| self.volumes_in(pool.id)).collect();
        volumes.sort_by_key(|volume| volume.id);
        volumes.dedup_by_key(|volume| volume.id);
        volumes.into_iter()
    }

    /// The volumes with a replica that is missing, has failed or is out of sync.
    pub fn degraded_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.find(VolumeTerm::Degraded)
    }

    /// The snapshots of a volume.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &Volume> {
        self.volumes.find(VolumeTerm::SnapshotOf(volume))
    }

    /// The volumes that `op` migrates, alone or with a VM.
    pub fn migrating_volumes(&self, op: OpId) -> impl Iterator<Item = &Volume> {
        let migrating = self.volumes.find(VolumeTerm::Migrating);
        migrating.filter(move |volume| volume.migration.is_some_and(|moving| moving.op == op))
    }

    /// The operations that have not ended.
    pub fn active_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.find(OperationTerm::Active)
    }

    /// The operations that wait for their turn.
    pub fn queued_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.find(OperationTerm::Queued)
    }

    /// The retained events with a higher number than this, oldest first.
    pub fn events_after(&self, number: u64) -> impl DoubleEndedIterator<Item = &ClusterEvent> + Clone {
        self.events.newest(usize::try_from(self.last_event.saturating_sub(number)).unwrap_or(usize::MAX))
    }
}
