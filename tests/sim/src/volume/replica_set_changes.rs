//! An operator, who adds replicas and removes them.

use pollux_mirror::MirrorInput;
use pollux_wire::id::ReplicaId;

use super::{
    REPLICAS_MAX, REPLICAS_MIN,
    milestone::VolumeSimMilestone,
    replica_store_model::SimReplicaStore,
    world::{VolumeSimEvent, VolumeSimWorld, replica, store_index},
};

/// How often to poll for a released replica to leave the set before removing it anyway.
const POLLS_MAX: u64 = 20;
/// In milliseconds.
const POLL_MS: u64 = 40;

impl VolumeSimWorld {
    /// Adds an empty replica.
    pub(super) fn add_replica(&mut self) {
        if self.log.replicas.len() >= REPLICAS_MAX || !self.log.has_quorum {
            return;
        }
        let added = replica(self.stores.len());
        self.stores.push(SimReplicaStore::new());
        self.links.push(true);
        if let Some(host) = &mut self.host {
            host.sessions.push(None);
            host.boots.push(None);
        }
        self.log.replicas.insert(added);
        self.outcome.added += 1;
        self.trace.line(self.now, format_args!("log: {added} is a replica"));
        let delay = self.rng.between(1, 40);
        self.schedule(delay, VolumeSimEvent::Replicas);
    }

    /// Starts removing a replica, gracefully or not.
    pub(super) fn release_replica(&mut self, store: usize) {
        let id = replica(store);
        let graceful = !self.rng.chance(300);
        if self.log.replicas.len() <= REPLICAS_MIN {
            return;
        }
        if graceful {
            self.apply(MirrorInput::Release { replica: id });
        }
        self.schedule(POLL_MS, VolumeSimEvent::Remove { replica: id, polls: if graceful { 0 } else { POLLS_MAX } });
    }

    pub(super) fn remove_replica(&mut self, id: ReplicaId, polls: u64) {
        if !self.log.replicas.contains(&id) {
            return;
        }
        let is_in = self.log.members.contains(&id);
        if self.log.replicas.len() <= REPLICAS_MIN || (is_in && self.log.members.len() == 1) {
            // Cancel the removal.
            return self.apply(MirrorInput::Added { replica: id });
        }
        if !self.log.has_quorum || (is_in && polls < POLLS_MAX) {
            return self.schedule(POLL_MS, VolumeSimEvent::Remove { replica: id, polls: polls + 1 });
        }
        self.log.replicas.remove(&id);
        self.log.members.remove(&id);
        self.log.version += 1;
        self.outcome.removed += 1;
        let version = self.log.version;
        self.trace.line(self.now, format_args!("log: version {version}, {id} is removed; it was in the set: {is_in}"));
        if !self.stores[store_index(id)].up {
            self.outcome.milestones.reach(VolumeSimMilestone::RemovedWhileDown);
        }
        self.stores[store_index(id)].removed = true;
        self.stores[store_index(id)].crash();
        self.schedule_detect(store_index(id));
        let delay = self.rng.between(1, 40);
        self.schedule(delay, VolumeSimEvent::Replicas);
    }

    /// Reports the committed state to the mirror: first the in-sync set, then the replica list.
    pub(super) fn report_replicas(&mut self) {
        let version = self.log.version;
        let members = self.log.members.clone();
        self.apply(MirrorInput::SetCommitted { version, members });
        let Some(host) = &self.host else { return };
        let known: Vec<ReplicaId> = host.mirror.status().replicas.iter().map(|state| state.replica).collect();
        let current = self.log.replicas.clone();
        for replica in known.iter().copied().filter(|id| !current.contains(id)) {
            self.apply(MirrorInput::Removed { replica });
        }
        for replica in current.into_iter().filter(|id| !known.contains(id)) {
            self.apply(MirrorInput::Added { replica });
        }
    }
}
