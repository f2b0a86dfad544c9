//! Invariants of pools and volumes in every state (safety rules 1, 12 and 15).

use alloc::{
    collections::BTreeSet,
    format,
    string::{String, ToString},
};

use super::{CheckResult, require};
use crate::{
    ClusterState,
    limits::REPLICAS_MAX,
    operation::OperationKind,
    validation::{check_name, check_size},
    volume::{Volume, VolumeHoldPurpose},
};

impl ClusterState {
    /// Checks all pools and volumes, and that VMs and volumes agree on their attachments.
    pub(super) fn check_disks(&self) -> CheckResult {
        self.check_pools()?;

        let mut names = BTreeSet::new();
        let mut replicas = BTreeSet::new();
        for (id, volume) in self.volumes.iter() {
            // IDs count up from 1. One above the counter would be issued a second time (safety rule 19).
            let is_keyed = *id == volume.id && id.0 > 0 && *id <= self.last_volume_id;
            let rule = "a volume is keyed by its ID, which is not above the last issued";
            require(is_keyed, rule, || volume.name.clone())?;
            require(names.insert(&volume.name), "names of volumes are unique", || volume.name.clone())?;
            for replica in volume.replicas.keys() {
                let own = replicas.insert(replica) && replica.0 > 0 && *replica <= self.last_replica_id;
                let rule = "a replica belongs to one volume, with an ID not above the last issued";
                require(own, rule, || replica.to_string())?;
            }
            self.check_volume(volume)?;
            self.check_volume_writer(volume)?;
            self.check_storage_migration(volume)?;
        }

        for vm in self.vms.values() {
            let is_own = |volume: &Volume| volume.attached_vm == Some(vm.id);
            let has_all = vm.spec.disks.iter().all(|disk| self.volumes.get(&disk.volume).is_some_and(is_own));
            require(has_all, "a VM's volumes exist and are its own", || vm.spec.name.clone())?;
        }
        Ok(())
    }

    /// Checks that every pool has a valid ID, is on a member, and shares neither name nor directory with another there.
    fn check_pools(&self) -> CheckResult {
        let mut names = BTreeSet::new();
        let mut paths = BTreeSet::new();
        for (id, pool) in self.pools.iter() {
            let location = || self.pool_location(*id);
            // IDs count up from 1. One above the counter would be issued a second time (safety rule 19).
            let is_keyed = *id == pool.id && id.0 > 0 && *id <= self.last_pool_id;
            require(is_keyed, "a pool is keyed by its ID, which is not above the last issued", location)?;
            require(
                pool.is_shared() == pool.storage.is_some(),
                "a pool has either a node or shared storage",
                location,
            )?;
            let Some(node) = pool.node else {
                let is_unique = self.pools.values().all(|other| other.id == *id || other.name != pool.name);
                require(is_unique, "the name of a shared pool is unique", location)?;
                continue;
            };
            require(self.nodes.contains_key(&node), "a pool's node is a member", location)?;
            require(names.insert((node, &pool.name)), "names of pools are unique on their node", location)?;
            require(paths.insert((node, &pool.path)), "a directory is one pool", location)?;
        }
        Ok(())
    }

    fn check_volume(&self, volume: &Volume) -> CheckResult {
        let name = || describe_volume(volume);
        let has_valid_name = match &volume.snapshot {
            Some(snapshot) => {
                // A snapshot is read-only, so no VM has it and no import fills it. Its name is `VOLUME@LABEL`.
                require(
                    volume.attached_vm.is_none() && !volume.import_incomplete,
                    "a snapshot is never attached",
                    name,
                )?;
                volume.name.split_once('@').is_some_and(|(_, label)| label == snapshot.label)
            }
            None => check_name("volume", &volume.name).is_ok(),
        };
        require(has_valid_name && check_size(volume.size).is_ok(), "a volume has a valid name and size", name)?;

        // A VM starts only from the in-sync set, and the authority decides between its members (safety rules 12, 15).
        require(!volume.in_sync.is_empty(), "an in-sync set is never empty", name)?;
        let known = volume.in_sync.iter().all(|id| volume.replicas.contains_key(id));
        require(known, "the set contains only replicas of the volume", name)?;
        require(volume.in_sync.contains(&volume.authoritative_replica), "the authority is in the set", name)?;
        require(volume.replicas.len() <= REPLICAS_MAX, "everything is bounded", name)?;
        // `mismatched` lists replicas that a comparison found to differ, which takes at least two.
        let is_valid_mismatch =
            volume.mismatched.len() != 1 && volume.mismatched.iter().all(|id| volume.replicas.contains_key(id));
        require(is_valid_mismatch, "a mismatch is between existing replicas", name)?;
        require(volume.outvoted.is_subset(&volume.mismatched), "an outvoted replica is part of a mismatch", name)?;

        // Two replicas in one pool would be lost together.
        let pools: BTreeSet<_> = volume.replicas.values().map(|replica| replica.pool).collect();
        require(pools.len() == volume.replicas.len(), "two replicas of a volume are never in one pool", name)?;
        for replica in volume.replicas.values() {
            let is_shared = self.is_shared_pool(replica.pool);
            require(replica.gateway.is_some() == is_shared, "exactly the shared replicas have a gateway", name)?;
        }
        require(pools.iter().all(|pool| self.pools.contains_key(pool)), "a replica's pool exists", name)
    }

    /// At most one writer, and none before all replicas are created. The writer is the owner of the volume's VM
    /// (`attached_vm`), or else a node that holds the volume for work such as an import (`hold`).
    fn check_volume_writer(&self, volume: &Volume) -> CheckResult {
        let name = || describe_volume(volume);
        let vm = volume.attached_vm.and_then(|id| self.vms.get(&id));
        let is_listed = vm.is_some_and(|vm| vm.spec.disks.iter().any(|disk| disk.volume == volume.id));
        require(volume.attached_vm.is_none() || is_listed, "a volume's user is a VM that lists it", name)?;

        let owner = vm.and_then(|vm| vm.phase.owner());
        if let Some(held) = volume.hold {
            require(owner.is_none(), "nobody holds a volume of a running VM", name)?;
            require(
                self.is_known_incarnation(held.owner),
                "a holder is a past or current incarnation of its node",
                name,
            )?;
            let is_import = held.purpose == VolumeHoldPurpose::Import;
            require(!is_import || volume.attached_vm.is_none(), "a volume being imported is not attached", name)?;
        }
        require(
            volume.attached_vm.is_none() || !volume.import_incomplete,
            "a partially imported volume is not attached",
            name,
        )?;

        let writer = self.writer(volume);
        require(writer == owner.or(volume.hold.map(|held| held.owner)), "a volume has at most one writer", name)?;
        // A member of the in-sync set must have every acknowledged write, which it cannot before it exists.
        let is_created = volume.pending_replicas().next().is_none();
        let rule = "nobody writes to a volume before all replicas in its set are created";
        require(writer.is_none() || is_created, rule, name)?;
        // A volume begins at generation 0, and each new writer raises it.
        require(writer.is_none() || volume.generation.0 > 0, "a volume with a writer has a nonzero generation", name)
    }

    /// Checks the storage migration in progress, if any. It copies the replica `from` to the new replica `to`.
    fn check_storage_migration(&self, volume: &Volume) -> CheckResult {
        let Some(moving) = volume.migration else { return Ok(()) };
        let name = || describe_volume(volume);
        let has_both = moving.from != moving.to
            && volume.replicas.contains_key(&moving.from)
            && volume.replicas.contains_key(&moving.to);
        require(has_both, "a volume migrates from one of its replicas to another", name)?;

        // `verified` says that the two were compared and found equal. Outside the in-sync set the new one may miss
        // writes.
        let complete = moving.verified.is_none() || volume.in_sync.contains(&moving.to);
        require(complete, "the old replica is only kept for as long as the new one is in the set", name)?;
        let same = self.operations.get(&moving.op).is_some_and(|operation| match operation.kind {
            OperationKind::MigrateVolume { volume: id, from, to, .. } => {
                operation.ended.is_none() && id == volume.id && from == moving.from && to == moving.to
            }
            // The volume migrates with its VM. The surplus replica is removed only after the VM has arrived or failed
            // to, so that operation may have ended.
            OperationKind::Migrate { .. } => true,
            OperationKind::Drain { .. } | OperationKind::Rebuild { .. } | OperationKind::Balance => false,
        });
        require(same, "a storage migration matches its operation, and neither has ended", name)
    }
}

pub(super) fn describe_volume(volume: &Volume) -> String {
    let Volume { name, generation, set_version, in_sync, authoritative_replica, attached_vm, hold, .. } = volume;
    format!(
        "volume {name} ({generation}, version {set_version}, set {in_sync:?} of {authoritative_replica}, user {attached_vm:?}, holder {hold:?})"
    )
}
