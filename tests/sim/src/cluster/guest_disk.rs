//! A model guest's disk: a writer that follows safety rule 12 using real log entries.
//!
//! ```text
//!   write to all replicas -> a member failed: LeaveSet, retry -> acknowledged -> a non-member has it: JoinSet
//! ```
//! The guest does not wait for its writes, and a takeover does not undo them.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use parking_lot::Mutex;
use pollux_replication::ReplicatedGuestError;
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::{Generation, Owner, ReplicaId, VmId, VolumeId},
    volume::Volume,
};
use tokio::time::sleep;

use super::{
    ClusterSimMilestone, ClusterSimNegativeControl,
    replicas::{SimReplicaWrite, SimVolumeWriteStamp},
    storage::SimDaemonStorage,
};

/// Pause before a volume is tried again that could not be opened.
const RETRY_DELAY: Duration = Duration::from_millis(10);

pub(super) struct SimDrive {
    storage: Arc<SimDaemonStorage>,
    me: Owner,
    vm: VmId,
    volume: VolumeId,
    /// The last write; `None`: it was never opened.
    last: Mutex<Option<SimVolumeWriteStamp>>,
}

impl SimDrive {
    pub(super) fn new(storage: Arc<SimDaemonStorage>, me: Owner, vm: VmId, volume: VolumeId) -> Self {
        Self { storage, me, vm, volume, last: Mutex::default() }
    }

    /// The volume, if this daemon may write to it.
    fn writable_volume<'a>(&self, state: &'a ClusterState) -> Option<&'a Volume> {
        state.volumes.get(&self.volume).filter(|volume| state.writer(volume) == Some(self.me))
    }

    /// Waits until a member of the set refuses earlier writers, for a guest that is to run under `generation`.
    pub(super) async fn open(&self, generation: Generation) -> Result<(), ReplicatedGuestError> {
        loop {
            let state = self.storage.state();
            // The core may learn of its ownership before this node has applied the entry.
            if state.vms.get(&self.vm).is_none_or(|vm| vm.generation >= generation) {
                let volume = self
                    .writable_volume(&state)
                    .ok_or_else(|| ReplicatedGuestError("another node writes to its volume".into()))?;
                if self.last.lock().is_some_and(|last| last.generation == volume.generation)
                    || self.fence(&state, volume).await
                {
                    return Ok(());
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn fence(&self, state: &ClusterState, volume: &Volume) -> bool {
        let stamp = SimVolumeWriteStamp { generation: volume.generation, number: 0 };
        let is_remote = |replica: &ReplicaId| state.node_of_replica(volume, *replica) != Some(self.me.node);
        let mut members: Vec<ReplicaId> = volume.in_sync.iter().copied().collect();
        members.sort_by_key(is_remote);
        for replica in members {
            if self.storage.write(state, volume, SimReplicaWrite { replica, stamp }).await {
                *self.last.lock() = Some(stamp);
                if is_remote(&replica) {
                    self.storage.host.recorder.reach(ClusterSimMilestone::RanOnReplicaOfAnother);
                }
                return true;
            }
        }
        false
    }

    /// One write of the guest, and the entry that it makes necessary.
    pub(super) async fn write(&self) {
        let state = self.storage.state();
        let recorder = &self.storage.host.recorder;
        let Some(volume) = self.writable_volume(&state) else { return };
        let Some(stamp) = self.next_stamp(volume.generation) else { return };
        let made = volume.replicas.iter().filter(|(_, replica)| replica.is_created).map(|(id, _)| *id);
        let write = async |replica| {
            self.storage.write(&state, volume, SimReplicaWrite { replica, stamp }).await.then_some(replica)
        };
        let written: Vec<ReplicaId> = join_all(made.map(write)).await.into_iter().flatten().collect();
        if !written.iter().any(|replica| volume.in_sync.contains(replica)) {
            return;
        }
        let id = volume.id;
        let generation = volume.generation;
        let version = volume.set_version;
        let behind = volume.in_sync.iter().copied().find(|member| !written.contains(member));
        if let Some(replica) = behind.filter(|_| recorder.control != Some(ClusterSimNegativeControl::ReplicaLeftBehind))
        {
            let heir = state.vms.get(&self.vm).and_then(|vm| vm.pair.as_ref()).filter(|pair| pair.is_protecting);
            if heir.is_some_and(|pair| state.node_of_replica(volume, replica) == Some(pair.secondary.node)) {
                recorder.reach(ClusterSimMilestone::SecondaryLostItsReplica);
            }
            let why = "a write failed".into();
            let leave = VolumeCommand::LeaveSet { volume: id, replica, generation, version, why };
            return self.storage.commit(Command::Volume(leave)).await;
        }
        recorder.acknowledge(id, stamp);
        if let Some(replica) = written.into_iter().find(|replica| !volume.in_sync.contains(replica)) {
            // Nothing is acknowledged until its membership is decided.
            let join = VolumeCommand::JoinSet { volume: id, replica, generation, version };
            self.storage.commit(Command::Volume(join)).await;
        }
    }

    /// The stamp of the next write, if the volume was opened under this generation.
    fn next_stamp(&self, generation: Generation) -> Option<SimVolumeWriteStamp> {
        let mut last = self.last.lock();
        let last = last.as_mut().filter(|last| last.generation == generation)?;
        last.number += 1;
        Some(*last)
    }
}
