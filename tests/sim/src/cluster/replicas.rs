//! Model replicas, and the check that every in-sync one has all acknowledged writes (safety rule 12).
//!
//! A replica holds one [`SimVolumeWriteStamp`], which each write replaces. [`crate::volume`] covers torn and lost writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use pollux_state::{
    ClusterState,
    id::{Generation, ReplicaId, VolumeId},
};

use super::guest::read_u64;

/// The content of a volume after a write. Later ones are greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SimVolumeWriteStamp {
    /// The volume's generation under which it was written.
    pub(super) generation: Generation,
    /// Number of the write under that.
    pub(super) number: u64,
}

/// A write to one replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct SimReplicaWrite {
    pub(super) replica: ReplicaId,
    pub(super) stamp: SimVolumeWriteStamp,
}

impl SimReplicaWrite {
    pub(super) fn encode(self) -> Bytes {
        [self.replica.0, self.stamp.generation.0, self.stamp.number].into_iter().flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        let stamp = SimVolumeWriteStamp { generation: Generation(read_u64(bytes, 8)), number: read_u64(bytes, 16) };
        Self { replica: ReplicaId(read_u64(bytes, 0)), stamp }
    }
}

#[derive(Default)]
pub(super) struct SimReplicas(Mutex<SimReplicaContents>);

#[derive(Default)]
struct SimReplicaContents {
    replicas: BTreeMap<ReplicaId, SimVolumeWriteStamp>,
    acknowledged: BTreeMap<VolumeId, SimVolumeWriteStamp>,
}

impl SimReplicas {
    /// `false`: the replica has seen a later generation (safety rule 4).
    pub(super) fn write(&self, SimReplicaWrite { replica, stamp }: SimReplicaWrite) -> bool {
        let mut contents = self.0.lock();
        let content = contents.replicas.entry(replica).or_default();
        *content = stamp.max(*content);
        content.generation == stamp.generation
    }

    /// Records a write that was acknowledged to the guest.
    pub(super) fn acknowledge(&self, volume: VolumeId, stamp: SimVolumeWriteStamp) {
        let mut contents = self.0.lock();
        let acknowledged = contents.acknowledged.entry(volume).or_default();
        *acknowledged = stamp.max(*acknowledged);
    }

    /// Checks that every in-sync replica has all acknowledged writes.
    pub(super) fn check(&self, state: &ClusterState) -> Result<(), String> {
        let contents = self.0.lock();
        for (id, acknowledged) in &contents.acknowledged {
            let Some(volume) = state.volumes.get(id) else { return Err(format!("rule 12: {id} is gone")) };
            let content = |replica| contents.replicas.get(replica).copied().unwrap_or_default();
            if let Some(replica) = volume.in_sync.iter().find(|replica| content(replica) < *acknowledged) {
                let pool = state.replica_location(volume, *replica);
                let has = content(replica);
                return Err(format!(
                    "rule 12: {id} is in sync in {pool} with {has:?}, after {acknowledged:?} was acknowledged"
                ));
            }
        }
        Ok(())
    }
}
