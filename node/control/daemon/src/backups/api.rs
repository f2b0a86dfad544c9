//! API handlers for backups and their tasks.

use std::collections::BTreeSet;

use pollux_api::{
    ApiError, BackupDetailView, BackupDiskView, BackupTaskState, BackupTaskView, BackupView, CreateBackup, ErrorCode,
    PROOF_TIMEOUT_MS_DEFAULT, ProveBackup, RestoreBackup, RestoredVmView, RollBackToBackup,
};
use pollux_backup::{BackupDisk, BackupInfo, BackupWorker, DiskContents};
use pollux_disk::nbd::{self, NbdServeOptions};
use pollux_http::{Backups, blocking, console::Duplex};
use pollux_panics::{WorkKind, contain};
use pollux_state::{
    ApplyOutcome, BackupCommand, ClusterState, Refusal,
    backup::{
        BackupRepository, BackupTask, BackupTaskId, BackupTaskTerm, BackupWork, RepositoryId, RestoreTestSettings,
    },
    feature_level::BACKUP_INVENTORY_SINCE,
    id::VmId,
    vm::Vm,
};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use super::{
    backup_task::{backups_in_use, vm_with_identity},
    definition::Definition,
    inventory::Inventory,
    reading::{open_backup, reopen_backup},
    views,
    workers::{self, destination, find_repository, wait_for_worker_slot, worker_error},
};
use crate::{
    api_errors::refusal_error, host_paths::check_host_paths, name_lookup::find_vm, peers::rpc::ask,
    services::BackupService, visibility,
};

impl Backups for BackupService {
    async fn create_backup(&self, request: CreateBackup) -> Result<BackupTaskView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, &request.vm)?;
        // Without a name, this is the cluster's only writable repository.
        let repository = destination(&state, request.repository.as_deref())?;
        // That is the temporary VM in which a backup is being tested.
        if state.is_test_vm(vm) {
            return Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {} is only a restore test", request.vm))
                .vm(request.vm));
        }

        let work = BackupWork::Backup { full: request.full, restore_test: request.prove.map(proof) };
        self.queue_task(repository, Some(vm.id), work).await
    }

    async fn backups(&self, name: &str) -> Result<Vec<BackupView>, ApiError> {
        self.list_backups(name, None).await
    }

    async fn vm_backups(&self, name: &str, vm: &str) -> Result<Vec<BackupView>, ApiError> {
        self.list_backups(name, Some(vm.to_owned())).await
    }

    async fn backup(&self, name: &str, id: &str) -> Result<BackupDetailView, ApiError> {
        let repository = self.repository_of_visible_backup(name, id).await?;
        let _permit = wait_for_worker_slot(self).await?;
        let open = reopen_backup(self, &repository, parse_id(id)?).await?;
        let disk = |contents: &DiskContents| BackupDiskView {
            name: contents.name.clone(),
            size_bytes: contents.size,
            data_bytes: contents.data_bytes,
            lost_bytes: contents.lost_bytes,
        };
        Ok(BackupDetailView {
            backup: views::backup(&self.cluster.applied(), &repository, open.contents.info.clone()),
            definition: open.contents.files.definition.clone(),
            disks: open.contents.disks.iter().map(disk).collect(),
        })
    }

    async fn delete_backup(&self, name: &str, id: &str) -> Result<BackupView, ApiError> {
        let repository = self.current_repository(name).await?;
        let _permit = wait_for_worker_slot(self).await?;
        if repository.settings.read_only {
            return Err(ApiError::new(ErrorCode::FailedPrecondition, format!("repository {name} is read-only")));
        }

        let (worker, info) = self.find_backup(&repository, id).await?;
        self.check_deletable(repository.id, &info, id)?;
        // This also removes it from the log's list of backups, or it would be reported as lost.
        Inventory { service: self, repository: &repository, worker: &worker }.delete(&[info.id]).await?;
        Ok(views::backup(&self.cluster.applied(), &repository, info))
    }

    async fn restore_backup(&self, name: &str, id: &str, request: RestoreBackup) -> Result<RestoredVmView, ApiError> {
        let repository = self.repository_of_visible_backup(name, id).await?;
        let id = parse_id(id)?;
        let service = self.clone();
        // It goes on if the client leaves, so that no half-made VM remains.
        let restore = Box::pin(async move { service.restore_vm(&repository, id, request, None).await });
        let interrupted = ApiError::unknown("the daemon is stopping; the VM may have been created");
        self.local.run_job(restore, interrupted.hint("see `pollux vm list`")).await
    }

    async fn roll_back_to_backup(
        &self,
        name: &str,
        id: &str,
        request: RollBackToBackup,
    ) -> Result<BackupTaskView, ApiError> {
        let repository = self.repository_of_visible_backup(name, id).await?;
        Box::pin(self.queue_rollback(&repository, parse_id(id)?, request)).await
    }

    /// Queues a restore test, which boots the backup as a temporary VM.
    async fn prove_backup(&self, name: &str, id: &str, request: ProveBackup) -> Result<BackupTaskView, ApiError> {
        let repository = self.repository_of_visible_backup(name, id).await?;
        let _permit = wait_for_worker_slot(self).await?;
        let open = reopen_backup(self, &repository, parse_id(id)?).await?;
        let info = &open.contents.info;
        let definition = Definition::parse(&open.contents)?;

        // The task runs without a user, so the caller's right to use host paths is checked here.
        check_host_paths([&definition.vm.kernel, &definition.vm.initrd])?;

        // The task is listed under the VM that was backed up, if that still exists.
        let vm = vm_with_identity(&self.cluster.applied(), &info.vm_identity).map(|vm| vm.id);
        self.queue_task(repository.id, vm, BackupWork::RestoreTest { backup: info.id, settings: proof(request) }).await
    }

    async fn backup_tasks(&self) -> Result<Vec<BackupTaskView>, ApiError> {
        let state = self.cluster.applied();
        blocking(move || {
            let visible = state.backups.tasks.values().filter(|task| visibility::vm_id(&state, task.vm));
            visible.map(|task| views::task(&state, task)).collect()
        })
        .await
    }

    async fn backup_task(&self, id: &str) -> Result<BackupTaskView, ApiError> {
        let state = self.cluster.applied();
        let task = find_task(&state, id)?;
        let mut view = views::task(&state, task);
        // Progress is not in the log. Only the host that runs the task knows it.
        if view.state == BackupTaskState::Running {
            view.progress = self.peers.query(task.node, ask::BackupProgress(task.id)).await.flatten();
        }
        Ok(view)
    }

    async fn cancel_backup_task(&self, id: &str) -> Result<BackupTaskView, ApiError> {
        let task = find_task(&*self.cluster.current_state().await, id)?.id;
        self.cluster.propose(BackupCommand::CancelBackupTask { task }.into()).await?;
        self.backup_task(id).await
    }
}

impl BackupService {
    pub(super) async fn queue_task(
        &self,
        repository: RepositoryId,
        vm: Option<VmId>,
        work: BackupWork,
    ) -> Result<BackupTaskView, ApiError> {
        let (_, outcome) = self.cluster.propose(BackupCommand::QueueBackupTask { repository, vm, work }.into()).await?;
        let ApplyOutcome::TaskQueued(id) = outcome else {
            return Err(ApiError::internal(format!("unexpected outcome of queuing a backup task: {outcome:?}")));
        };
        self.backup_task(&id.0.to_string()).await
    }

    /// Refuses to delete a backup that a restore or a task may still need. An admin with limits may delete that of a
    /// job only while the job exists and says so.
    fn check_deletable(&self, repository: RepositoryId, backup: &BackupInfo, id: &str) -> Result<(), ApiError> {
        if let Some(job) = &backup.job
            && self.cluster.applied().backups.job_named(job).is_none_or(|job| job.settings.protects_backups)
        {
            let action = format!("delete a backup of the job {job}");
            pollux_http::caller::require_role(pollux_api::UserRole::Admin, &action)?;
        }
        if backups_in_use(&self.cluster.applied()).contains(&backup.id) {
            let message = format!("backup {id} is being restored or tested");
            return Err(ApiError::new(ErrorCode::OperationInProgress, message)
                .hint("wait for that to finish; see `pollux volume list` and `pollux backup tasks`"));
        }
        // The task that made it may not have reported yet. Its report would record the deleted backup, which would then
        // count as lost.
        if is_unreported(&self.cluster.applied(), repository, backup) {
            return Err(ApiError::new(ErrorCode::OperationInProgress, format!("backup {id} may still be in progress"))
                .hint("wait for the VM's backup to finish; see `pollux backup tasks`"));
        }
        Ok(())
    }

    /// Finds a repository in the newest state that is available: it can be read without a quorum, too.
    async fn current_repository(&self, name: &str) -> Result<BackupRepository, ApiError> {
        find_repository(&*self.cluster.current_state().await, name).cloned()
    }

    async fn list_backups(&self, name: &str, vm: Option<String>) -> Result<Vec<BackupView>, ApiError> {
        let repository = self.current_repository(name).await?;
        let _permit = wait_for_worker_slot(self).await?;
        let list = workers::open(self, &repository)
            .await?
            .list()
            .await
            .map_err(|error| worker_error(&self.cluster, name, &error))?;
        let state = self.cluster.applied();
        let visible = self.visible_backups(list.backups);
        blocking(move || {
            let mut backups: Vec<BackupInfo> = visible.collect();
            if let Some(vm) = vm {
                retain_vms_called(&state, &vm, &mut backups);
            }
            backups.into_iter().map(|info| views::backup(&state, &repository, info)).collect()
        })
        .await
    }

    /// The backups that the caller may see. A user who is limited to tags sees those of the VMs that they have now.
    fn visible_backups(&self, all: Vec<BackupInfo>) -> impl Iterator<Item = BackupInfo> + use<> {
        let own: Option<BTreeSet<String>> = if visibility::everything() {
            None
        } else {
            Some(self.cluster.applied().vms.values().filter(|vm| visibility::vm(vm)).map(identity_text).collect())
        };
        all.into_iter().filter(move |info| own.as_ref().is_none_or(|own| own.contains(&info.vm_identity)))
    }

    /// The repository of a backup, unless that backup is hidden from the user.
    async fn repository_of_visible_backup(&self, name: &str, id: &str) -> Result<BackupRepository, ApiError> {
        let repository = self.current_repository(name).await?;
        // For a user who is limited to a tag, the lookup fails unless the backup is of one of their VMs.
        if !visibility::everything() {
            let _permit = wait_for_worker_slot(self).await?;
            self.find_backup(&repository, id).await?;
        }
        Ok(repository)
    }

    /// Finds a backup that the user may see. Also returns the worker process that has opened the repository.
    async fn find_backup(
        &self,
        repository: &BackupRepository,
        id: &str,
    ) -> Result<(BackupWorker, BackupInfo), ApiError> {
        let number = parse_id(id)?;
        let name = &repository.name;
        let worker = workers::open(self, repository).await?;
        let list = worker.list().await.map_err(|error| worker_error(&self.cluster, name, &error))?;

        let Some(backup) = self.visible_backups(list.backups).find(|backup| backup.id == number) else {
            return Err(ApiError::new(ErrorCode::BackupNotFound, format!("repository {name} has no backup {id}"))
                .hint("see `pollux backup list`"));
        };
        Ok((worker, backup))
    }
}

fn identity_text(vm: &Vm) -> String {
    vm.backup_identity().to_string()
}

/// Keeps all backups of each VM that has this name, had it when it was deleted, or has a backup under it.
fn retain_vms_called(state: &ClusterState, name: &str, backups: &mut Vec<BackupInfo>) {
    let deleted = state.recycle_bin.vms.values().map(|deleted| &deleted.object).filter(|vm| vm.spec.name == name);
    let known = state.vm_named(name).into_iter().chain(deleted).filter(|vm| visibility::vm(vm)).map(identity_text);
    let former = backups.iter().filter(|backup| backup.vm == name).map(|backup| backup.vm_identity.clone());
    let identities: BTreeSet<String> = known.chain(former).collect();
    backups.retain(|backup| identities.contains(&backup.vm_identity));
}

/// True if a running task may have made this backup. Its report would put a deleted backup into the inventory.
fn is_unreported(state: &ClusterState, repository: RepositoryId, backup: &BackupInfo) -> bool {
    let is_recorded = state
        .backups
        .repositories
        .get(&repository)
        .is_some_and(|repository| repository.inventory.backups.contains_key(&backup.id));
    let is_its_task = |task: &BackupTask| {
        let is_same_vm =
            task.vm.and_then(|vm| state.vms.get(&vm)).is_some_and(|vm| identity_text(vm) == backup.vm_identity);
        task.is_backup() && task.repository == repository && is_same_vm
    };
    // The inventory is the log's list of backups, which does not exist below this level. A backup that is in it has
    // been reported.
    state.level >= BACKUP_INVENTORY_SINCE
        && !is_recorded
        && state.backups.tasks.find(BackupTaskTerm::Claimed).any(is_its_task)
}

/// Starts an NBD server for a disk of a backup, and returns the client's end.
pub(crate) async fn serve_disk(
    service: &BackupService,
    name: &str,
    id: &str,
    disk: &str,
) -> Result<Box<dyn Duplex>, ApiError> {
    let repository = service.repository_of_visible_backup(name, id).await?;
    let open = open_backup(service, &repository, parse_id(id)?).await?;
    let Some(contents) = open.contents.disks.iter().find(|contents| contents.name == disk).cloned() else {
        return Err(ApiError::new(ErrorCode::BackupNotFound, format!("backup {id} has no disk {disk}")));
    };

    let (server, client) =
        UnixStream::pair().map_err(|error| ApiError::internal(format!("cannot create a socket: {error}")))?;
    service.local.require_volumes()?.spawn_task(async move {
        let options = NbdServeOptions { name: contents.name.clone(), read_only: true };
        let mut disk = BackupDisk::new(open.worker.clone(), contents);
        // After a panic, the client sees its connection close.
        let _ = contain(WorkKind::Request, nbd::serve(server, &mut disk, &options, &CancellationToken::new())).await;
    });
    Ok(Box::new(client))
}

pub(super) fn proof(ProveBackup { check, timeout_ms }: ProveBackup) -> RestoreTestSettings {
    RestoreTestSettings {
        check: check.filter(|command| !command.trim().is_empty()),
        timeout_ms: timeout_ms.unwrap_or(PROOF_TIMEOUT_MS_DEFAULT),
    }
}

fn parse_id(id: &str) -> Result<u64, ApiError> {
    match u64::from_str_radix(id, 16) {
        // The round trip rejects abbreviated IDs, and a leading sign.
        Ok(number) if views::backup_id(number).eq_ignore_ascii_case(id) => Ok(number),
        Ok(_) | Err(_) => {
            Err(ApiError::invalid(format!("{id:?} is not the ID of a backup, which has 16 hexadecimal digits")))
        }
    }
}

fn find_task<'a>(state: &'a ClusterState, id: &str) -> Result<&'a BackupTask, ApiError> {
    let number = id.parse().map_err(|_| ApiError::invalid(format!("{id:?} is not the number of a backup task")))?;
    let id = BackupTaskId(number);
    let task = state.backups.tasks.get(&id).filter(|task| visibility::vm_id(state, task.vm));
    task.ok_or_else(|| refusal_error(&Refusal::NoSuchBackupTask(id)))
}
