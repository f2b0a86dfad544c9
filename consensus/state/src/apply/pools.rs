//! Adds and removes pools, and drops the replicas and holds of a removed node.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::{NodeId, OpId, PoolId, VolumeId},
    limits::{POOL_PATH_MAX, POOLS_MAX},
    operation::OperationResult,
    text_sanitizing::{list, sanitize},
    validation::{check_name, check_path},
    volume::{Pool, Volume},
};

impl LogEntryApplier<'_> {
    /// Adds a pool to the proposer, which has checked and claimed the directory.
    pub(super) fn add_pool(&mut self, name: &str, path: &str) -> ApplyResult {
        let node = self.proposal.proposer;
        let since = self.proposal.at;
        check_name("pool", name)?;
        check_path("path", path, POOL_PATH_MAX)?;
        // A witness stores no volumes.
        self.host(node)?;
        if let Some(same) = self.state.conflicting_pool(node, name, path) {
            let location = self.state.pool_location(same.id);
            if same.name == name {
                return Err(Refusal::NameTaken(location));
            }
            let why = format!("it is pool {location} already; use that, or give another path");
            return Err(Refusal::invalid("path", why));
        }
        if self.state.pools.len() >= POOLS_MAX {
            return Err(Refusal::limit_reached("pools", POOLS_MAX));
        }

        let id = self.state.last_pool_id.next();
        self.state.last_pool_id = id;
        self.state.pools.insert(id, Pool::local(id, node, name, path, since));
        let text = format!("pool {} was added: {path}", self.state.pool_location(id));
        self.record_event(EventSubject::node(node), text);
        Ok(ApplyOutcome::PoolAdded(id))
    }

    pub(super) fn remove_pool(&mut self, id: PoolId) -> ApplyResult {
        let node = self.pool(id)?.node;
        let location = self.state.pool_location(id);
        let volumes = self.volume_names(|volume| volume.replicas.values().any(|replica| replica.pool == id));
        if !volumes.is_empty() {
            let why = format!(
                "it holds replicas of {volumes}; move them first (`pollux volume move`), or delete the volumes"
            );
            return Err(Refusal::PoolInUse { pool: location, why: sanitize(&why) });
        }

        // Replicas of deleted volumes and cached copies of images do not block the removal. They go with the pool.
        self.empty_recycle_bin_of(&[id].into());
        self.state.images.cached.retain(|_, cached| cached.pool != id);
        self.state.pools.remove(&id);
        self.record_event(EventSubject { node, ..EventSubject::default() }, format!("pool {location} was removed"));
        Ok(ApplyOutcome::Done)
    }

    /// The reason why volumes block the removal of `node`, if they do.
    pub(super) fn storage_removal_blocker(&self, node: NodeId, lost: bool) -> Option<String> {
        let pools = self.pools_of(node);
        // Even a lost node blocks here: only a user may abandon a volume's data.
        let last = self.volume_names(|volume| !volume.can_spare(|id| volume.is_replica_in(id, &pools)));
        if !last.is_empty() {
            return Some(format!(
                "its pools hold the last in-sync replica of {last}; migrate them first (`pollux volume move`), bring \
                 the host back, or abandon each: stop its VM, then `pollux volume detach` and `pollux volume delete`"
            ));
        }

        // An operator has declared the host lost, so its other replicas cannot be migrated and its work never finishes.
        if lost {
            return None;
        }
        let held = self.volume_names(|volume| volume.replicas.keys().any(|id| volume.is_replica_in(*id, &pools)));
        if !held.is_empty() {
            return Some(format!(
                "its pools hold replicas of {held}; migrate them first (`pollux volume move`). If the host is \
                 permanently lost, an operator can declare that: --lost --operator WHO"
            ));
        }

        // An import, export or snapshot cannot be interrupted, even if the volume's replicas are elsewhere.
        let is_used_by_node = |volume: &&Volume| self.blocking_hold(volume).is_some_and(|hold| hold.owner.node == node);
        let volume = self.state.volumes.values().find(is_used_by_node)?;
        let activity = volume.hold.map_or("working on it".into(), |hold| hold.purpose.activity());
        Some(format!("it is using volume {}: {activity}; wait for that to finish", volume.name))
    }

    /// The names of the volumes that match, for messages.
    fn volume_names(&self, matches: impl Fn(&Volume) -> bool) -> String {
        list(self.state.volumes.values().filter(|volume| matches(volume)).map(|volume| volume.name.as_str()))
    }

    /// Forgets the node's pools, the replicas in them, and its holds. Returns the number of volumes that lost a
    /// replica.
    pub(super) fn remove_node_storage(&mut self, node: NodeId) -> usize {
        let pools = self.pools_of(node);
        // Counted before the replicas go, so that self-healing can replace them.
        let wanted: Vec<_> =
            self.state.volumes_on(node).map(|volume| (volume.id, self.state.wanted_replicas(volume))).collect();

        // A hold makes a node the writer of a volume that no running VM uses, as for an import.
        self.end_holds_of(node);
        let mut broken_migrations = Vec::new();
        for (id, _) in &wanted {
            broken_migrations.extend(self.remove_replicas_in(*id, &pools));
        }
        for op in broken_migrations {
            self.fail_migration_without_replica(op, node);
        }

        self.empty_recycle_bin_of(&pools);
        self.state.images.cached.retain(|_, cached| !pools.contains(&cached.pool));
        self.state.pools.retain(|id, _| !pools.contains(id));
        for (id, count) in &wanted {
            self.record_missing_replicas(*id, *count);
        }
        wanted.len()
    }

    /// Takes away the node's right to write to the volumes that it works on, such as for an import. Raising a volume's
    /// generation ends its hold, and fences the node.
    fn end_holds_of(&mut self, node: NodeId) {
        let is_held = |volume: &&Volume| volume.hold.is_some_and(|hold| hold.owner.node == node);
        let held: Vec<VolumeId> = self.state.volumes.values().filter(is_held).map(|volume| volume.id).collect();
        for id in held {
            if let Some(volume) = self.state.volumes.get_mut(&id) {
                volume.bump_generation();
            }
        }
    }

    /// Removes a volume's replicas in `pools`. Returns the operation whose storage migration has lost one of them.
    fn remove_replicas_in(&mut self, id: VolumeId, pools: &BTreeSet<PoolId>) -> Option<OpId> {
        let volume = self.state.volumes.get_mut(&id)?;
        let gone: BTreeSet<_> = volume.replicas.keys().copied().filter(|id| volume.is_replica_in(*id, pools)).collect();
        if gone.is_empty() {
            return None;
        }

        // The new replica stays, if the lost node was not the one that had it.
        let broken = volume.migration.take_if(|moving| gone.contains(&moving.from) || gone.contains(&moving.to));
        volume.remove_replicas(|id| gone.contains(&id));
        broken.map(|moving| moving.op)
    }

    fn fail_migration_without_replica(&mut self, op: OpId, removed: NodeId) {
        // A VM migration that has started or finished does not fail because of a replica.
        let has_started = self.state.operations.get(&op).is_some_and(|operation| !operation.is_queued());
        if has_started && self.is_vm_migration(op) {
            return;
        }
        let name = self.node_name(removed);
        let reason =
            format!("{name} was removed from the cluster, along with the migration's source or target replica");
        self.end_operation(op, OperationResult::Failed { reason });
    }

    fn pools_of(&self, node: NodeId) -> BTreeSet<PoolId> {
        self.state.pools.values().filter(|pool| pool.is_on(node)).map(|pool| pool.id).collect()
    }

    /// The names of these pools, for messages.
    pub(super) fn pool_locations(&self, pools: &[PoolId]) -> String {
        let locations: Vec<String> = pools.iter().map(|pool| self.state.pool_location(*pool)).collect();
        list(locations.iter().map(String::as_str))
    }
}
