//! Volumes that migrate together with their VM (safety rule 17).
//!
//! The VM's operation first runs an ordinary storage migration for each volume; the VM follows once all of them are
//! complete on the target. The old replicas are kept until the VM has arrived. If it does not arrive, the new replicas
//! are removed: immediately if they are not in sync yet, otherwise by the volume's writer, as the old ones would have
//! been.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{EventSubject, LogEntryApplier};
use crate::{
    apply::lookup::VolumeTerm,
    command::Refusal,
    id::{NodeId, OpId, ReplicaId, VmId, VolumeId},
    limits::DISKS_MAX,
    operation::{OperationKind, VolumeMigratingWithVm},
    volume::{StorageMigration, Volume},
};

impl LogEntryApplier<'_> {
    /// Checks that these volumes of `vm` can migrate with it to `to`. Changes nothing.
    pub(super) fn check_migration_volumes(
        &self,
        vm: VmId,
        to: NodeId,
        along: &[VolumeMigratingWithVm],
    ) -> Result<(), Refusal> {
        if along.len() > DISKS_MAX {
            return Err(Refusal::invalid("along", format!("{} volumes; a VM has at most {DISKS_MAX}", along.len())));
        }
        for (index, request) in along.iter().enumerate() {
            // The user chose `from`, the replica to replace, and its new pool for this version of the replicas.
            let volume = self.volume_at_version(request.volume, request.version)?;
            if along.iter().take(index).any(|earlier| earlier.volume == request.volume) {
                return Err(Refusal::wrong_volume_state(volume, "it is listed twice"));
            }
            if volume.attached_vm != Some(vm) {
                return Err(Refusal::wrong_volume_state(volume, "it is not attached to this VM"));
            }
            self.check_migratable(volume, request.from)?;
            self.check_new_replica(volume, request.pool)?;
            if !self.pool(request.pool)?.is_on(to) {
                let pool = self.state.pool_location(request.pool);
                let target = self.node_name(to);
                let reason = format!("{pool} is not on {target}, the VM's migration target");
                return Err(Refusal::wrong_volume_state(volume, reason));
            }
        }
        Ok(())
    }

    /// Starts a storage migration for each volume that moves with the VM. The VM follows once all are verified.
    pub(super) fn begin_migration_volumes(&mut self, op: OpId, along: &[VolumeMigratingWithVm]) -> Result<(), Refusal> {
        for &VolumeMigratingWithVm { volume: id, from, pool, .. } in along {
            let to = self.new_replica(id, pool)?;
            let volume = self.volume_mut(id)?;
            volume.migration = Some(StorageMigration { op, from, to, verified: None });

            let name = volume.name.clone();
            let (source, target) = self.replica_locations(id, from, to);
            let text = format!("volume {name} is migrating from {source} to {target}, with its VM");
            self.record_event(EventSubject { op: Some(op), volume: Some(id), ..EventSubject::default() }, text);
        }
        Ok(())
    }

    /// Rolls back the storage migrations of `op`, whose VM did not arrive.
    pub(super) fn revert_migration_volumes(&mut self, op: OpId) {
        // This is called for every unsuccessful operation, but the other kinds clean up after themselves.
        if !self.is_vm_migration(op) {
            return;
        }
        let migrations = migrations_of(self.state.volumes.find(VolumeTerm::Migrating));
        for (id, moving) in migrations {
            // A volume may be migrating under a separate operation. Only a negative control turns `scoped_rollback`
            // off.
            if moving.op == op || !self.safety_checks.scoped_rollback {
                self.revert_volume(id, moving);
            }
        }
    }

    /// Removes the new replica immediately if it is not in sync yet. An in-sync one may be the last good copy, since
    /// the proposer cannot know whether the others still exist. The migration is then reversed: the volume's writer
    /// removes the new replica once the old one is in sync.
    fn revert_volume(&mut self, id: VolumeId, moving: StorageMigration) {
        let StorageMigration { op, from, to, verified } = moving;
        let (old, new) = self.replica_locations(id, from, to);
        let Some(volume) = self.state.volumes.get_mut(&id) else { return };
        let text = if volume.in_sync.contains(&to) {
            // `verified` records that both replicas were found equal. That holds only while the old one is still in
            // sync.
            let verified = if volume.in_sync.contains(&from) { verified } else { None };
            volume.migration = Some(StorageMigration { op, from: to, to: from, verified });
            format!(
                "volume {} stays in {old}; the replica in {new} will be removed once nothing depends on it",
                volume.name
            )
        } else {
            volume.migration = None;
            volume.remove_replicas(|replica| replica == to);
            format!("volume {} stays in {old}; the replica in {new} was removed", volume.name)
        };
        self.record_event(EventSubject { op: Some(op), volume: Some(id), ..EventSubject::default() }, text);
    }

    /// Ends the storage migrations that accompany this VM's migration, and keeps both replicas of each, because a host
    /// may be permanently lost.
    pub(super) fn keep_vm_replicas(&mut self, vm: VmId) {
        let of_vm = self.state.volumes.find(VolumeTerm::Migrating).filter(|volume| volume.attached_vm == Some(vm));
        for (id, moving) in migrations_of(of_vm) {
            if self.is_vm_migration(moving.op) {
                self.keep_both_replicas(id, moving);
            }
        }
    }

    /// Ends the storage migrations left over from a finished VM migration. All replicas stay; users can remove the
    /// surplus ones. Returns false if none was left.
    pub(super) fn keep_operation_replicas(&mut self, op: OpId) -> bool {
        let migrations = migrations_of(self.state.migrating_volumes(op));
        for &(id, moving) in &migrations {
            self.keep_both_replicas(id, moving);
        }
        !migrations.is_empty()
    }

    fn keep_both_replicas(&mut self, id: VolumeId, StorageMigration { op, from, to, .. }: StorageMigration) {
        let (one, other) = self.replica_locations(id, from, to);
        let Some(volume) = self.state.volumes.get_mut(&id) else { return };
        volume.migration = None;
        let text = format!("volume {} keeps its replicas in {one} and {other}", volume.name);
        self.record_event(EventSubject { op: Some(op), volume: Some(id), ..EventSubject::default() }, text);
    }

    /// True if the operation is a VM migration, which may include volumes.
    pub(super) fn is_vm_migration(&self, op: OpId) -> bool {
        self.state.operations.get(&op).is_some_and(|operation| matches!(operation.kind, OperationKind::Migrate { .. }))
    }

    /// The locations of two replicas of a volume, for messages.
    fn replica_locations(&self, id: VolumeId, from: ReplicaId, to: ReplicaId) -> (String, String) {
        let Some(volume) = self.state.volumes.get(&id) else { return (from.to_string(), to.to_string()) };
        (self.state.replica_location(volume, from), self.state.replica_location(volume, to))
    }
}

/// The storage migrations of these volumes, copied so that the caller can change the state.
fn migrations_of<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Vec<(VolumeId, StorageMigration)> {
    volumes.filter_map(|volume| Some((volume.id, volume.migration?))).collect()
}
