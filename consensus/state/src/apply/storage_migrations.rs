//! Storage migration: moves a replica to another pool (safety rule 17).
//!
//! The operation creates the new replica, and removes it again on failure. The old one is removed only after the new
//! one has joined the set and its digest matched. Until then the migration can be cancelled.

use alloc::format;

use super::{ApplyResult, EventSubject, LogEntryApplier, migrations::check_bandwidth};
use crate::{
    ClusterState, UnixMs,
    command::{ApplyOutcome, Refusal, ReplicaDigestComparison},
    id::{Generation, OpId, PoolId, ReplicaId, VolumeId},
    limits::OLD_REPLICA_RETENTION_MS_MAX,
    operation::{Operation, OperationKind, OperationResult, ReplicaCopyReport},
    text_sanitizing::sanitize,
    volume::{StorageMigration, StorageMigrationStage, Volume, VolumeMoveRetention},
};

impl ClusterState {
    /// A volume's migration, and the time until which its old replica is kept, if known. A VM migration keeps the old
    /// replica until it has ended.
    #[must_use]
    pub fn old_replica_kept_until(&self, volume: &Volume) -> Option<(StorageMigration, UnixMs)> {
        let moving = volume.migration?;
        let Some(StorageMigrationStage::VerifiedCopy { since }) = volume.migration_stage() else { return None };
        let operation = self.operations.get(&moving.op)?;
        let retention_ms = match &operation.kind {
            OperationKind::MigrateVolume { retention_ms, .. } => *retention_ms,
            // A failed migration returns its volumes in the same way.
            OperationKind::Migrate { .. } if operation.ended.is_some() => 0,
            OperationKind::Migrate { .. }
            | OperationKind::Drain { .. }
            | OperationKind::Rebuild { .. }
            | OperationKind::Balance => return None,
        };
        // `since` is by another host's clock, which may have been ahead.
        let until = if retention_ms == 0 { 0 } else { since.saturating_add(retention_ms) };
        Some((moving, until))
    }
}

impl LogEntryApplier<'_> {
    /// Starts replacing the replica `from` by a new one in `pool`. The old one stays until the new one is in sync and
    /// verified, and then for another `retention_ms`.
    pub(super) fn begin_storage_migration(
        &mut self,
        id: VolumeId,
        from: ReplicaId,
        pool: PoolId,
        retention_ms: u64,
        bandwidth: Option<u64>,
        version: u64,
    ) -> ApplyResult {
        let op = self.proposal.id;
        let at = self.proposal.at;
        if self.state.operations.contains_key(&op) {
            // A repeated proposal, as in a VM migration.
            return Ok(ApplyOutcome::OperationAccepted(op));
        }

        let volume = self.volume_at_version(id, version)?;
        self.check_migratable(volume, from)?;
        self.check_new_replica(volume, pool)?;
        if retention_ms > OLD_REPLICA_RETENTION_MS_MAX {
            let max = OLD_REPLICA_RETENTION_MS_MAX / 86_400_000;
            return Err(Refusal::invalid("keep", format!("{} s; give at most {max} days", retention_ms / 1000)));
        }
        check_bandwidth(bandwidth)?;
        let volume_name = volume.name.clone();
        let from_location = self.state.replica_location(volume, from);
        let to_location = self.state.pool_location(pool);
        self.reserve_operation_slot()?;

        let text = format!("volume {volume_name} is migrating from {from_location} to {to_location}");
        let to = self.new_replica(id, pool)?;
        self.volume_mut(id)?.migration = Some(StorageMigration { op, from, to, verified: None });
        // This keeps self-healing from undoing the user's choice of pool.
        self.record_user_placement(id);

        let kind = OperationKind::MigrateVolume {
            volume: id,
            volume_name,
            from,
            to,
            from_location,
            to_location,
            retention_ms,
            bandwidth,
        };
        self.insert_operation(kind, Some(at));
        self.record_event(EventSubject { op: Some(op), volume: Some(id), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::OperationAccepted(op))
    }

    /// Checks that `from` is a replica of the volume, that no rebuild fills or replaces it, and that no other migration
    /// is in progress.
    pub(super) fn check_migratable(&self, volume: &Volume, from: ReplicaId) -> Result<(), Refusal> {
        self.find_replica(volume, from)?;
        self.check_not_rebuilding(volume, |rebuild| rebuild.to == from || rebuild.from == Some(from))?;
        let Some(moving) = &volume.migration else { return Ok(()) };
        let why = format!(
            "operation {} is already migrating one of its replicas; cancel that first, or wait for it",
            moving.op
        );
        Err(Refusal::wrong_volume_state(volume, why))
    }

    /// Reported by the writer, for a set that did not change during the comparison. It has compared the new replica of
    /// a storage migration with another in-sync one. If they differ, the migration fails.
    pub(super) fn record_comparison(
        &mut self,
        id: VolumeId,
        op: OpId,
        generation: Generation,
        version: u64,
        comparison: &ReplicaDigestComparison,
    ) -> ApplyResult {
        let volume = self.volume_for_writer(id, generation, version)?;
        let moving = find_migration(volume, op)?;
        if volume.migration_stage() != Some(StorageMigrationStage::Comparing) {
            return Err(Refusal::wrong_volume_state(volume, "its new replica is not in sync, or was compared already"));
        }

        let name = volume.name.clone();
        let old = self.state.replica_location(volume, moving.from);
        let new = self.state.replica_location(volume, moving.to);
        let text = match comparison {
            ReplicaDigestComparison::Equal(report) => {
                // This marks the copy as verified, and starts the time for which the old replica is kept.
                let kept = VolumeMoveRetention { since: self.proposal.at, report: *report };
                self.volume_mut(id)?.migration = Some(StorageMigration { verified: Some(kept), ..moving });
                format!("the copy of volume {name} in {new} is verified, and identical to that in {old}")
            }
            ReplicaDigestComparison::Different(mismatch) => {
                let reason = format!("the copy in {new} is not equal to what it was copied from: {mismatch}");
                self.reject_unequal_copy(id, moving, &reason)?;
                format!("the migration of volume {name} failed: {reason}")
            }
        };
        self.record_event(EventSubject { op: Some(op), volume: Some(id), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::Done)
    }

    /// Ends a storage migration whose new replica differs from the old one.
    fn reject_unequal_copy(&mut self, id: VolumeId, moving: StorageMigration, reason: &str) -> Result<(), Refusal> {
        let op = moving.op;
        let operation = self.state.operations.get(&op);
        // After a failed VM migration the storage migration runs backwards, so `to` is the original replica.
        let is_rolling_back =
            operation.is_some_and(|operation| operation.ended.is_some() && !operation.has_succeeded());
        let is_queued = operation.is_none_or(Operation::is_queued);

        if is_rolling_back {
            // An operator has to decide which replica is right.
            self.keep_operation_replicas(op);
        } else {
            // Even an unequal copy stays if it is the last usable one in sync.
            self.check_redundant(self.volume(id)?, moving.to)?;
            self.discard_new_replica(id, moving)?;
        }

        // A VM that is migrating or has arrived uses the remaining replicas; one that is still queued does not migrate.
        if is_queued || !self.is_vm_migration(op) {
            self.end_operation(op, OperationResult::Failed { reason: sanitize(reason) });
        }
        Ok(())
    }

    /// Removes the old replica. The proposer has waited for the retention time; no clock is read here.
    pub(super) fn end_storage_migration(&mut self, id: VolumeId, op: OpId, version: u64) -> ApplyResult {
        let volume = self.volume_at_version(id, version)?;
        let moving = find_migration(volume, op)?;
        let is_active = self.state.operations.get(&op).is_some_and(|operation| operation.ended.is_none());
        if self.is_vm_migration(op) && is_active {
            return Err(Refusal::wrong_volume_state(
                volume,
                "its VM has not arrived yet; the old replica stays until then",
            ));
        }

        // If the new replica is alone in the set, there is nothing left to compare it with.
        let is_alone = volume.in_sync.len() == 1 && volume.in_sync.contains(&moving.to);
        // `verified` is set once the new replica was compared and found equal.
        let report = match moving.verified {
            Some(kept) => kept.report,
            None if is_alone => ReplicaCopyReport::default(),
            None => {
                let why = "its new replica has not been verified yet; the old one stays until then";
                return Err(Refusal::wrong_volume_state(volume, why));
            }
        };

        // The old replica may have become the last usable one in sync since the comparison.
        self.check_redundant(volume, moving.from)?;
        let arrived = self.find_replica(volume, moving.to)?;
        if let Some(reason) = &arrived.failure {
            let why = format!("its new replica cannot be used: {reason}; the old one stays until that is fixed");
            return Err(Refusal::wrong_volume_state(volume, why));
        }

        let name = volume.name.clone();
        let old = self.state.replica_location(volume, moving.from);
        let new = self.state.replica_location(volume, moving.to);

        let volume = self.volume_mut(id)?;
        volume.migration = None;
        let version = volume.remove_replicas(|replica| replica == moving.from);
        // A VM migration has its own result.
        if !self.is_vm_migration(op) {
            self.end_operation(op, OperationResult::VolumeMoved(report));
        }
        let text = format!("volume {name} is now in {new}; the replica in {old} was removed");
        self.record_event(EventSubject { op: Some(op), volume: Some(id), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::NewSetVersion(version))
    }

    /// Cancels a storage migration and removes its new replica, immediately: nothing has to stop first, and writes
    /// still in flight go to a replica that does not count.
    pub(super) fn cancel_storage_migration(&mut self, id: VolumeId, op: OpId) -> ApplyResult {
        let volume = self.volume(id)?;
        let moving = find_migration(volume, op)?;
        // The new replica may have become the last usable one in sync, and must not be discarded then.
        self.check_redundant(volume, moving.to)?;
        let name = volume.name.clone();
        let new = self.state.replica_location(volume, moving.to);

        self.discard_new_replica(id, moving)?;
        self.mark_cancelled(op);
        self.end_operation(op, OperationResult::Cancelled);
        let text = format!("a user cancelled the migration of volume {name} to {new}; it stays where it was");
        self.record_event(EventSubject { op: Some(op), volume: Some(id), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::Done)
    }

    /// Removes what the operation created.
    fn discard_new_replica(&mut self, id: VolumeId, moving: StorageMigration) -> Result<(), Refusal> {
        let volume = self.volume_mut(id)?;
        volume.migration = None;
        volume.remove_replicas(|replica| replica == moving.to);
        Ok(())
    }
}

/// The migration `op` of this volume, if it is in progress.
fn find_migration(volume: &Volume, op: OpId) -> Result<StorageMigration, Refusal> {
    let over = || {
        Refusal::wrong_volume_state(volume, format!("operation {op} has ended, or is not a migration of this volume"))
    };
    volume.migration.filter(|moving| moving.op == op).ok_or_else(over)
}
