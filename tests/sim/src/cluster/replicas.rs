//! The model replicas of all hosts, and the rule about them: each member of an in-sync set has every acknowledged write (safety rule 12).
//!
//! A replica holds one [`Stamp`], and each write replaces all of it. Disks that tear or lose writes are the business of [`crate::volume`].

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use pollux_state::{
    ClusterState,
    id::{Generation, ReplicaId, VolumeId},
};

use super::guest::word;

/// The content of a volume after a write. Later ones are greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp {
    /// The volume's generation under which it was written.
    pub(super) generation: Generation,
    /// Number of the write under that.
    pub(super) number: u64,
}

/// A write to one replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct Write {
    pub(super) replica: ReplicaId,
    pub(super) stamp: Stamp,
}

impl Write {
    pub(super) fn encode(self) -> Bytes {
        [self.replica.0, self.stamp.generation.0, self.stamp.number].into_iter().flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        let stamp = Stamp { generation: Generation(word(bytes, 8)), number: word(bytes, 16) };
        Self { replica: ReplicaId(word(bytes, 0)), stamp }
    }
}

#[derive(Default)]
pub(super) struct Replicas(Mutex<Contents>);

#[derive(Default)]
struct Contents {
    replicas: BTreeMap<ReplicaId, Stamp>,
    acknowledged: BTreeMap<VolumeId, Stamp>,
}

impl Replicas {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `false`: the replica has seen a later generation (safety rule 4).
    pub(super) fn write(&self, Write { replica, stamp }: Write) -> bool {
        let mut contents = self.lock();
        let content = contents.replicas.entry(replica).or_default();
        *content = stamp.max(*content);
        content.generation == stamp.generation
    }

    /// A guest was told that its volume has this content.
    pub(super) fn acknowledge(&self, volume: VolumeId, stamp: Stamp) {
        let mut contents = self.lock();
        let acknowledged = contents.acknowledged.entry(volume).or_default();
        *acknowledged = stamp.max(*acknowledged);
    }

    /// Holds the in-sync sets of the newest state to all that was acknowledged.
    pub(super) fn check(&self, state: &ClusterState) -> Result<(), String> {
        let contents = self.lock();
        for (id, acknowledged) in &contents.acknowledged {
            let Some(volume) = state.volumes.get(id) else { return Err(format!("rule 12: {id} is gone")) };
            let content = |replica| contents.replicas.get(replica).copied().unwrap_or_default();
            if let Some(replica) = volume.set.iter().find(|replica| content(replica) < *acknowledged) {
                let (place, has) = (state.place_of_replica(volume, *replica), content(replica));
                return Err(format!(
                    "rule 12: {id} is in sync in {place} with {has:?}, after {acknowledged:?} was acknowledged"
                ));
            }
        }
        Ok(())
    }
}
