//! Prunes and verifies a repository, and puts the findings into words.

use std::collections::BTreeSet;

use pollux_api::{ApiError, ErrorCode};
use pollux_backup::{PruneResult, VerifyFindings};
use pollux_state::{
    BackupCommand,
    backup::{
        BackupRepository, BackupTask, BackupTaskResult, BackupWork, RecordedBackup, RepositoryDamage, RepositoryId,
    },
    feature_level::{BACKUP_IDENTITIES_SINCE, BACKUP_INVENTORY_SINCE},
    limits::DAMAGED_BACKUPS_MAX,
};

use super::{
    inventory::Inventory,
    views::backup_id,
    workers::{self, repository_by_id, worker_error},
};
use crate::{cluster_handle::ClusterHandle, services::BackupService};

/// Backups that a message names. The log keeps only its first few hundred bytes.
const NAMED_MAX: usize = 3;

/// Frees the data that no backup needs. Refuses while a backup that the log has recorded is missing or unreadable.
pub(super) async fn prune(
    service: &BackupService,
    task: &BackupTask,
    repository: &BackupRepository,
) -> Result<BackupTaskResult, ApiError> {
    let name = &repository.name;
    let worker = workers::open_in_background(service, repository).await?;
    service.node_backups.set_phase(task.id, "pruning", 0);

    // The data of a vanished backup looks unneeded, but restores again once its snapshot file is back.
    let inventory = Inventory { service, repository, worker: &worker };
    let differences = inventory.compare().await?;
    inventory.adopt_unrecorded(&differences).await;
    if !differences.missing.is_empty() || !differences.damaged_files.is_empty() {
        let what = match &differences.damaged_files[..] {
            [first, ..] => format!("{first} is damaged"),
            [] => missing_text(&differences.missing),
        };
        return Err(
            ApiError::new(ErrorCode::BackupDamaged, format!("{what}, so nothing was pruned")).hint(loss_remedy(name))
        );
    }

    let pruned = worker.prune(task.work == BackupWork::PruneNow).await;
    let PruneResult { used_bytes, deleted_bytes, pending_bytes } =
        pruned.map_err(|error| worker_error(&service.cluster, name, &error))?;
    // This is unneeded data that a later prune deletes. Nodes below this level do not know the field.
    let pending_bytes = (service.cluster.applied().level >= BACKUP_INVENTORY_SINCE).then_some(pending_bytes);
    Ok(BackupTaskResult::Pruned { used_bytes, deleted_bytes, pending_bytes })
}

/// Checks a repository, reading `percent` of its data, and compares its backups with the log's inventory of them.
pub(super) async fn verify(
    service: &BackupService,
    task: &BackupTask,
    repository: &BackupRepository,
    percent: u8,
) -> Result<BackupTaskResult, ApiError> {
    let worker = workers::open_in_background(service, repository).await?;
    service.node_backups.set_phase(task.id, "verifying", 0);
    let findings =
        worker.verify(percent).await.map_err(|error| worker_error(&service.cluster, &repository.name, &error))?;

    let inventory = Inventory { service, repository, worker: &worker };
    let differences = inventory.compare().await?;
    inventory.adopt_unrecorded(&differences).await;

    let has_damaged_snapshots = !differences.damaged_files.is_empty();
    let error = damage_error(repository, &findings, &differences.missing, has_damaged_snapshots);
    // A verification looks at every backup, so its result replaces all earlier marks. A pass clears them.
    let damage = error.as_ref().map(|error| damage(error, &findings, &BTreeSet::new()));
    record_damage(&service.cluster, repository.id, damage).await?;
    if let Some(error) = error {
        return Err(error);
    }

    // A pool may have been added beside it since. Below this level, an admin's consent is not recorded.
    if service.cluster.applied().level >= BACKUP_IDENTITIES_SINCE {
        service.check_storage_is_safe(&repository.name, &repository.settings).await?;
    }
    Ok(BackupTaskResult::Passed)
}

/// Raises a problem for the damage that other work than a verification has found, and may have repaired.
pub(super) async fn report_findings(cluster: &ClusterHandle, repository: &BackupRepository, findings: &VerifyFindings) {
    let Some(error) = damage_error(repository, findings, &[], false) else { return };
    tracing::warn!(repository = repository.name, what = error.message, "a repository is damaged; check its storage");

    // Only a verification looks at every backup, so the earlier marks stay.
    let known = repository.damage.as_ref().map(|damage| damage.backups.clone()).unwrap_or_default();
    if let Err(error) = record_damage(cluster, repository.id, Some(damage(&error, findings, &known))).await {
        tracing::warn!(repository = repository.name, %error, "cannot record the damage");
    }
}

/// The log's record of the damage: the backups in `findings`, and those already `known`. If there are too many, the
/// newest of the findings come first.
fn damage(error: &ApiError, findings: &VerifyFindings, known: &BTreeSet<u64>) -> RepositoryDamage {
    let found = findings.damaged_backups.iter().rev().map(|backup| backup.id);
    let backups = found.chain(known.iter().copied()).take(DAMAGED_BACKUPS_MAX).collect();
    RepositoryDamage { what: error.message.clone(), backups }
}

/// Stores a repository's damage in the log; `None` clears it. Skipped if it is unchanged, or older nodes lack the
/// entry.
async fn record_damage(
    cluster: &ClusterHandle,
    repository: RepositoryId,
    damage: Option<RepositoryDamage>,
) -> Result<(), ApiError> {
    if cluster.applied().level < BACKUP_INVENTORY_SINCE || repository_by_id(cluster, repository)?.damage == damage {
        return Ok(());
    }
    cluster.propose(BackupCommand::RecordRepositoryDamage { repository, damage }.into()).await.map(drop)
}

/// The error for the worst finding, with its remedy; `None` if nothing is wrong. The next verification reports the
/// others, unless they are repaired.
fn damage_error(
    repository: &BackupRepository,
    findings: &VerifyFindings,
    missing: &[(u64, RecordedBackup)],
    has_damaged_snapshots: bool,
) -> Option<ApiError> {
    let name = &repository.name;
    let damaged = |what: String, remedy: String| Some(ApiError::new(ErrorCode::BackupDamaged, what).hint(remedy));
    let unless_read_only = |remedy: String| {
        // The remedies write to the repository, which this cluster may not do.
        if repository.settings.read_only {
            "check the storage, and verify it from the cluster that writes to it".to_owned()
        } else {
            remedy
        }
    };

    if findings.is_key_file_lost {
        return Some(ApiError::new(ErrorCode::BackupDamaged, lost_key_file_text(name)));
    }
    if !missing.is_empty() {
        return damaged(missing_text(missing), loss_remedy(name));
    }
    if !findings.damaged_backups.is_empty() {
        let backups = findings.damaged_backups.iter().map(|backup| (backup.id, backup.vm.as_str()));
        let remedy = "check the storage; the VMs' next backups resend what their disks still have; delete those \
                      that `pollux backup list` still shows as damaged after another verification";
        return damaged(
            format!("these backups have lost data: {}", name_backups(backups)),
            unless_read_only(remedy.into()),
        );
    }
    if let Some(first) = findings.damaged_files.first() {
        let files = format!("damaged files: {}, such as {first}", findings.damaged_files.len());
        // A snapshot is the repository's file that describes one backup.
        if has_damaged_snapshots {
            return damaged(
                format!("{files}. A backup is lost with each damaged snapshot"),
                unless_read_only(loss_remedy(name)),
            );
        }
        return damaged(
            format!("{files}. Every listed backup is complete"),
            unless_read_only("check the storage".into()),
        );
    }
    // Repaired files are reported too, because the storage that damaged them may do so again.
    if !findings.repaired_files.is_empty() {
        return damaged(repaired_files_text(&findings.repaired_files), "check the storage, and verify again".into());
    }
    None
}

pub(super) fn lost_key_file_text(repository: &str) -> String {
    format!(
        "its key file is damaged or missing, so the recovery key opens nothing. Do not remove the repository: while \
         the cluster has it, `pollux repo set {repository} --read-only=no` and `pollux repo check {repository}` \
         rewrite the file"
    )
}

pub(super) fn repaired_files_text(files: &[String]) -> String {
    match files {
        [only] => format!("{only} was damaged or missing, and is repaired"),
        _ => format!("{} files were damaged or missing, and are repaired", files.len()),
    }
}

pub(super) fn missing_text(missing: &[(u64, RecordedBackup)]) -> String {
    let backups = missing.iter().map(|(id, backup)| (*id, backup.vm.as_str()));
    format!("these backups have vanished or cannot be read: {}", name_backups(backups))
}

pub(super) fn loss_remedy(repository: &str) -> String {
    format!(
        "put the files back into its directory `snapshots`, or give them up: `pollux repo accept-loss {repository}`"
    )
}

/// Names the newest of these backups, which are given oldest first, and counts the others.
fn name_backups<'a>(backups: impl DoubleEndedIterator<Item = (u64, &'a str)> + ExactSizeIterator) -> String {
    let others = backups.len().saturating_sub(NAMED_MAX);
    let named: Vec<_> =
        backups.rev().take(NAMED_MAX).map(|(id, vm)| format!("{:.8} of VM {vm}", backup_id(id))).collect();
    if others == 0 { named.join(", ") } else { format!("{} and {others} more", named.join(", ")) }
}
