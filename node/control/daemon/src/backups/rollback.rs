//! Restores a backup over a VM (ADR 0084).
//!
//! ```text
//!   request --> dry run as its user --> task --> restore into staged volumes --> all data is there --> one entry swaps
//! ```
//!
//! Until that entry the VM is untouched. A failure or a cancellation deletes the staged volumes.

use pollux_api::{ApiError, BackupTaskView, ErrorCode, RestoreBackup, RollBackToBackup};
use pollux_state::{
    BackupCommand, ClusterState, Command, VmCommand,
    backup::{BackupRepository, BackupTask, BackupTaskId, BackupWork},
    id::{Generation, VmId, VolumeId},
    vm::Vm,
};
use tokio_util::sync::CancellationToken;

use super::{
    definition::Definition,
    reading::reopen_backup,
    restore::{check_intact, volume_creations},
};
use crate::{
    api_errors::stopping_error,
    job_boundary::contain_job,
    name_lookup::find_vm,
    services::BackupService,
    storage::{NewReplicas, find_pool_ids, find_volume, vm_creation_journal::VmCreationJournal},
};

/// The parts of a rollback that are known before its volumes exist.
struct RollbackPlan {
    vm: VmId,
    /// The VM's generation at the time of the request.
    generation: Generation,
    /// The VM in the backup, with the staged volumes.
    definition: Definition,
    /// The entries that create those volumes.
    creations: Vec<Command>,
    /// The replicas that each should have, and the size of its data.
    replicas: Vec<NewReplicas>,
    data_bytes: Vec<u64>,
    /// The name of each volume while it is staged, and afterwards.
    names: Vec<(String, String)>,
}

impl BackupService {
    /// Checks the whole rollback with the caller's rights, which its task does not have, and queues that.
    pub(super) async fn queue_rollback(
        &self,
        repository: &BackupRepository,
        backup: u64,
        request: RollBackToBackup,
    ) -> Result<BackupTaskView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, &request.vm)?;
        let pools = find_pool_ids(&state, &request.pools)?;
        let work = BackupWork::Rollback { backup, generation: vm.generation, pools };
        let queue = BackupCommand::QueueBackupTask { repository: repository.id, vm: Some(vm.id), work: work.clone() };
        self.cluster.dry_run(&state, [&queue.into()])?;

        let plan = Box::pin(self.plan_rollback(repository, backup, vm, request.pools, "rollback-0-0")).await?;
        let staged = self.cluster.dry_run(&state, &plan.creations)?;
        let swap = Box::pin(self.swap_command(&staged, &plan, None)).await?;
        self.cluster.dry_run(&staged, [&swap])?;

        self.queue_task(repository.id, Some(vm.id), work).await
    }

    /// The names of the staged volumes begin with `prefix`.
    async fn plan_rollback(
        &self,
        repository: &BackupRepository,
        backup: u64,
        vm: &Vm,
        pools: Vec<String>,
        prefix: &str,
    ) -> Result<RollbackPlan, ApiError> {
        let open = reopen_backup(self, repository, backup).await?;
        let disks = &open.contents.disks;
        let mut definition = Definition::parse(&open.contents)?;
        check_intact(backup, &definition.vm, disks)?;

        let request = RestoreBackup { name: Some(vm.spec.name.clone()), ..RestoreBackup::default() };
        let names = definition.adapt(disks, &request, false, &mut Vec::new());
        let staged: Vec<_> = (1..=names.len()).map(|number| format!("{prefix}-disk{number}")).collect();
        definition.rename_volumes(&names.iter().zip(&staged).collect());

        let pools = self.choose_pools(&definition, disks, pools, false).await?;
        let state = self.cluster.applied();
        let replicas = pools.iter().map(|choice| choice.resolve(&state)).collect::<Result<Vec<_>, _>>()?;
        let creations = volume_creations(repository, &open.contents, &staged, &replicas, None);
        let data_bytes = disks.iter().map(|disk| disk.data_bytes).collect();
        let names = staged.into_iter().zip(names).collect();
        Ok(RollbackPlan { vm: vm.id, generation: vm.generation, definition, creations, replicas, data_bytes, names })
    }

    /// The entry that completes the rollback. `state` has the staged volumes.
    async fn swap_command(
        &self,
        state: &ClusterState,
        plan: &RollbackPlan,
        task: Option<BackupTaskId>,
    ) -> Result<Command, ApiError> {
        // The machine in the backup is validated like a new VM, for which its name and its addresses must be free. The
        // VM keeps its own protection and affinity rules.
        let without_vm = self.cluster.dry_run(state, [&VmCommand::DeleteVm { vm: plan.vm }.into()])?;
        let new = Box::pin(self.vms.validate_new_vm(&without_vm, plan.definition.bare_vm())).await?;

        let mut volume_names = Vec::new();
        for (staged, name) in &plan.names {
            volume_names.push((find_volume(state, staged)?.id, name.clone()));
        }
        let spec = Box::new(plan.definition.hardware.apply(new.spec));
        let expected_generation = plan.generation;
        Ok(BackupCommand::RollBackVm { vm: plan.vm, expected_generation, spec, volume_names, task }.into())
    }

    /// Waits until the volumes have all their data. Gives up if that cannot be read, or the VM is started meanwhile.
    async fn wait_until_restored(
        &self,
        task: BackupTaskId,
        plan: &RollbackPlan,
        volumes: &[VolumeId],
    ) -> Result<(), ApiError> {
        let mut applied = self.cluster.consensus.watch();
        let total_bytes = missing_bytes(&self.cluster.applied(), volumes)?;
        self.node_backups.set_phase(task, "restoring", total_bytes);
        loop {
            let state = applied.borrow_and_update().state.clone();
            let missing_bytes = missing_bytes(&state, volumes)?;
            if state.vms.get(&plan.vm).is_none_or(|vm| vm.generation != plan.generation) {
                let error = ApiError::new(ErrorCode::InvalidVmState, "the VM was started meanwhile");
                return Err(error.hint("it is unchanged; stop it, and try again"));
            }
            if missing_bytes == 0 {
                return Ok(());
            }
            self.node_backups.progress.lock().entry(task).or_default().done_bytes = total_bytes - missing_bytes;
            drop(state);
            applied.changed().await.map_err(|_| stopping_error())?;
        }
    }
}

/// The data that these volumes still lack, in bytes. It is an error if one has stalled.
fn missing_bytes(state: &ClusterState, volumes: &[VolumeId]) -> Result<u64, ApiError> {
    let mut bytes = 0;
    for restore in volumes.iter().filter_map(|volume| state.volumes.get(volume)?.restore.as_ref()) {
        if let Some(reason) = &restore.failure {
            let message = format!("disk {} cannot be restored: {reason}", restore.disk);
            return Err(ApiError::new(ErrorCode::OperationFailed, message).hint("the VM is unchanged"));
        }
        bytes += restore.missing.bytes();
    }
    Ok(bytes)
}

/// One attempt at the task of a rollback.
pub(super) async fn run(
    service: &BackupService,
    task: &BackupTask,
    repository: &BackupRepository,
    cancel: &CancellationToken,
) -> Result<(), ApiError> {
    let state = service.cluster.applied();
    let vm = task.vm.and_then(|vm| state.vms.get(&vm));
    let (Some(vm), BackupWork::Rollback { backup, generation, pools }) = (vm, &task.work) else {
        return Err(ApiError::new(ErrorCode::VmNotFound, "the VM was deleted"));
    };
    let pools = pools.iter().map(|pool| state.pool_location(*pool)).collect();
    // The volumes of an earlier attempt stay for as long as its host is down.
    let prefix = format!("rollback-{}-{}", task.id.0, task.attempts);
    let plan = Box::pin(service.plan_rollback(repository, *backup, vm, pools, &prefix)).await?;
    let plan = RollbackPlan { generation: *generation, ..plan };

    let mut journal = VmCreationJournal::new(&service.dir, service.cluster.ids.next_id(), &vm.spec.name).staged();
    let swapped = async {
        service.create_restored_volumes(plan.creations.clone(), &plan.definition, &mut journal).await?;
        for (((staged, _), bytes), replicas) in plan.names.iter().zip(&plan.data_bytes).zip(&plan.replicas) {
            service.provide_for(staged, *bytes, replicas).await?;
        }
        let volumes = journal.volumes(&service.cluster.applied());
        let restored = cancel.run_until_cancelled(service.wait_until_restored(task.id, &plan, &volumes)).await;
        restored.ok_or_else(|| ApiError::new(ErrorCode::Cancelled, "the rollback was cancelled"))??;

        let swap = Box::pin(service.swap_command(&service.cluster.applied(), &plan, Some(task.id))).await?;
        service.cluster.propose(swap).await.map(drop)
    };
    let swapped = contain_job(Box::pin(swapped)).await;
    journal.close(&service.cluster, swapped).await
}
