//! Keeps a part of each shared limit free, so that users can stop neither self-healing nor their admins.

use alloc::{format, vec::Vec};

use super::LogEntryApplier;
use crate::{
    ClusterState, Command, Refusal, VolumeCommand,
    access_scope::AccessScope,
    feature_level::RESERVES_SINCE,
    id::OpId,
    limits::{
        BACKUP_TASKS_MAX, JOBS_MAX, OPERATIONS_MAX, OPERATIONS_WITH_RESERVES_MAX, RESERVED_OPERATIONS, RESTORES_MAX,
        TEAM_OPERATIONS_MAX, VMS_MAX, VOLUMES_MAX,
    },
    operation::{Operation, OperationKind},
};

/// The part of a limit that users with limits can reach.
pub(super) const fn unreserved(limit: usize) -> usize {
    limit - limit / 8
}

impl LogEntryApplier<'_> {
    /// Makes room for the operation that this proposal starts. Finished operations are kept as history, and a full
    /// table forgets the oldest one.
    pub(super) fn reserve_operation_slot(&mut self) -> Result<(), Refusal> {
        self.check_team_operations()?;
        if self.state.operations.len() < OPERATIONS_MAX {
            return Ok(());
        }

        // A volume that is still migrating depends on the result of its operation.
        let is_needed = |op: OpId| self.state.migrating_volumes(op).next().is_some();
        let finished = self.state.operations.values().filter(|operation| operation.ended.is_some());
        let forgettable: Vec<_> = finished
            .filter(|operation| !is_needed(operation.id))
            .map(|operation| (operation.accepted_index, operation.id))
            .collect();

        // The limit depends on the proposer: admins and the cluster itself may exceed the ordinary one.
        let limit = self.operation_limit();
        if self.state.operations.len() - forgettable.len() >= limit {
            return Err(Refusal::limit_reached("running operations", limit));
        }
        if let Some((_, oldest)) = forgettable.into_iter().min() {
            self.state.operations.remove(&oldest);
        }
        Ok(())
    }

    /// Cluster admins may use one reserve, and the cluster's own operations both. Other users get none.
    fn operation_limit(&self) -> usize {
        let is_rebuild = matches!(self.proposal.command, Command::Volume(VolumeCommand::BeginRebuild { .. }));
        // Every user but a cluster admin has a scope. Only the cluster's own proposals have an automatic reason.
        if self.state.level < RESERVES_SINCE || self.scope_to_enforce().is_some() {
            OPERATIONS_MAX
        } else if is_rebuild || self.proposal.automatic_reason.is_some() {
            OPERATIONS_WITH_RESERVES_MAX
        } else {
            OPERATIONS_MAX + RESERVED_OPERATIONS
        }
    }

    /// One team must leave operations to the others. A team consists of the users whose role is limited to certain
    /// tags. Its operations are the migrations of VMs and volumes with those tags.
    fn check_team_operations(&self) -> Result<(), Refusal> {
        let state = &*self.state;
        let Some(scope) = self.scope_to_enforce() else { return Ok(()) };
        if scope.tags.is_empty() || state.level < RESERVES_SINCE {
            return Ok(());
        }

        let belongs_to_team = |operation: &&Operation| match &operation.kind {
            OperationKind::Migrate { vm, .. } => {
                state.vms.get(vm).is_some_and(|vm| scope.covers(&vm.spec.annotations().tags))
            }
            OperationKind::MigrateVolume { volume, .. } => {
                state.volumes.get(volume).is_some_and(|volume| scope.covers(state.tags_of(volume)))
            }
            OperationKind::Rebuild { .. } | OperationKind::Drain { .. } | OperationKind::Balance => false,
        };
        let running = state.operations.values().filter(|operation| operation.ended.is_none());
        if running.filter(belongs_to_team).count() >= TEAM_OPERATIONS_MAX {
            return Err(Refusal::limit_reached("running operations of one team", TEAM_OPERATIONS_MAX));
        }
        Ok(())
    }
}

/// Refuses an entry of a user with limits that reaches into the reserve of a shared limit.
pub(super) fn check_reserves(before: &ClusterState, after: &ClusterState, scope: &AccessScope) -> Result<(), Refusal> {
    type Count = fn(&ClusterState) -> usize;
    let limits: [(&str, usize, Count); 5] = [
        ("VMs", VMS_MAX, |state| state.vms.len()),
        ("volumes", VOLUMES_MAX, |state| state.volumes.len()),
        ("imports and exports", JOBS_MAX, |state| state.jobs.len()),
        ("volumes that are being restored", RESTORES_MAX, |state| state.restoring_volumes().count()),
        ("backup tasks", BACKUP_TASKS_MAX, unfinished_backup_tasks),
    ];
    // Older daemons keep no reserves, and every node must reach the same outcome.
    if scope.is_unlimited() || after.level < RESERVES_SINCE {
        return Ok(());
    }

    for (what, limit, count) in limits {
        let new = count(after);
        // An entry that adds nothing passes, even if others have used the reserve.
        if new > unreserved(limit) && new > count(before) {
            return Err(Refusal::limit_reached(&format!("{what} for users with limits"), unreserved(limit)));
        }
    }
    Ok(())
}

/// Finished tasks make room for new ones. They are counted only near the limit, since that takes a scan.
fn unfinished_backup_tasks(state: &ClusterState) -> usize {
    let tasks = &state.backups.tasks;
    if tasks.len() < unreserved(BACKUP_TASKS_MAX) {
        return 0;
    }
    tasks.values().filter(|task| task.ended.is_none()).count()
}
