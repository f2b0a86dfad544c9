//! Deleted VMs and volumes that can still be undeleted (ADR 0056).
//!
//! They are in none of the other tables, so their names are free and nothing depends on them. Only their replicas stay.

use alloc::{collections::BTreeSet, vec::Vec};

use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    collections::{Indexed, IndexedTable, Table},
    id::{PoolId, ReplicaId, VmId, VolumeId},
    vm::{DiskRole, Vm},
    volume::Volume,
};

/// Deleted VMs and volumes that have not been purged yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecycleBin {
    /// VMs, each with the volumes that it had.
    pub vms: Table<VmId, Deleted<Vm>>,
    pub volumes: IndexedTable<VolumeId, Deleted<Volume>>,
}

/// An object as it was when it was deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted<T> {
    /// The time of the deletion.
    pub at: UnixMs,
    pub object: T,
}

/// The properties by which deleted volumes are indexed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeletedVolumeTerm {
    /// One of its replicas.
    Replica(ReplicaId),
    /// The pool of one of its replicas.
    Pool(PoolId),
}

impl Indexed for Deleted<Volume> {
    type Term = DeletedVolumeTerm;

    fn terms(&self) -> Vec<DeletedVolumeTerm> {
        let mut terms = Vec::new();
        for (id, replica) in &self.object.replicas {
            terms.push(DeletedVolumeTerm::Replica(*id));
            terms.push(DeletedVolumeTerm::Pool(replica.pool));
        }
        terms
    }
}

impl Vm {
    /// The volumes without which it cannot be undeleted: all but its ISOs.
    pub fn needed_volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.spec.disks.iter().filter(|disk| !matches!(disk.role, DiskRole::Iso(_))).map(|disk| disk.volume)
    }
}

impl RecycleBin {
    /// True if it holds nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.vms.is_empty() && self.volumes.is_empty()
    }

    /// True if a deleted volume has this replica.
    #[must_use]
    pub fn has_replica(&self, replica: ReplicaId) -> bool {
        self.volumes.find(DeletedVolumeTerm::Replica(replica)).next().is_some()
    }

    /// True if a volume with a replica in one of these pools has left or changed since `earlier`.
    #[must_use]
    pub fn has_lost_replicas_since(&self, earlier: &Self, pools: &BTreeSet<PoolId>) -> bool {
        let before = self.volumes.changed_since(&earlier.volumes).filter_map(|(_, [before, _])| before);
        before.flat_map(|deleted| deleted.object.replicas.values()).any(|replica| pools.contains(&replica.pool))
    }

    /// The deleted volumes with a replica in `pool`.
    pub fn volumes_in(&self, pool: PoolId) -> impl Iterator<Item = &Deleted<Volume>> {
        self.volumes.find(DeletedVolumeTerm::Pool(pool))
    }
}
