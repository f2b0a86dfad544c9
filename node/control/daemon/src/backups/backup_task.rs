//! Makes one backup of a VM on its host (safety rule 32).
//!
//! ```text
//!   load the base --> freeze and pause --> fix each volume's content --> resume --> copy --> commit --> retention
//! ```
//!
//! The volumes of a stopped VM are held instead, until it is started.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures::future::{join_all, select_all};
use pollux_agent::TimedGuestPauseGuard;
use pollux_api::{ApiError, ErrorCode};
use pollux_backup::{
    BackupFiles, BackupInfo, BackupPlan, BackupWorker, CHUNK_BYTES, CopyError, DiskCopy, WorkerError, audit_slice,
    change_id,
};
use pollux_disk::poll_idle;
use pollux_failpoints::{
    failpoints::{self, Failpoint},
    injected_panics::PanicPoint,
};
use pollux_mirror::VolumeChunkSet;
use pollux_pools::{HeldIdleVolume, NodeStorage};
use pollux_state::{
    ClusterState, UnixMs,
    backup::{BackupIdentity, BackupReport, BackupRepository, BackupTask, BackupTaskTerm},
    id::VolumeId,
    vm::Vm,
    volume::VolumeHoldPurpose,
};
use pollux_volume::{BarrierError, PointInTimeError, PointInTimeRequest, ScratchFile, VolumeHandle};
use pollux_wire::rpc_error_codes::error_chain;
use tokio_util::sync::CancellationToken;

use super::{
    definition::{self, volumes_of},
    inventory::Inventory,
    maintenance::report_findings,
    task_error::{TaskError, unless_cancelled},
    workers::{self, worker_error},
};
use crate::services::BackupService;

/// The limit for the guest's pause, which normally takes milliseconds.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The VM whose backups carry this identity, if it still exists.
pub(super) fn vm_with_identity<'a>(state: &'a ClusterState, identity: &str) -> Option<&'a Vm> {
    state.vm_with_backup_identity(BackupIdentity::parse(identity)?)
}

/// The backups that are being restored or tested.
pub(super) fn backups_in_use(state: &ClusterState) -> Vec<u64> {
    let restored = state.restoring_volumes().map(|(_, restore)| restore.backup);
    restored.chain(state.backups.tasks.find(BackupTaskTerm::Active).filter_map(|task| task.work.source())).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Disk {
    volume: VolumeId,
    name: String,
    size: u64,
    stored_bytes: u64,
}

fn disks_of(state: &ClusterState, vm: &Vm) -> Vec<Disk> {
    volumes_of(state, vm)
        .map(|volume| Disk {
            volume: volume.id,
            name: volume.name.clone(),
            size: volume.size,
            stored_bytes: volume.stored_bytes(),
        })
        .collect()
}

/// One pass over a VM's volumes.
struct BackupPass<'a> {
    service: &'a BackupService,
    storage: &'a NodeStorage,
    task: &'a BackupTask,
    repository: &'a BackupRepository,
    worker: &'a BackupWorker,
    vm: Vm,
    disks: Vec<Disk>,
    /// Audit everything.
    is_full: bool,
}

/// Backs up the task's VM, then applies the job's retention policy. With `is_full`, it reads all data instead of
/// trusting the record of changed blocks.
pub(super) async fn run(
    service: &BackupService,
    task: &BackupTask,
    repository: &BackupRepository,
    mut is_full: bool,
    cancel: &CancellationToken,
) -> Result<BackupReport, TaskError> {
    let storage = service.local.require_volumes()?;
    let worker =
        unless_cancelled(cancel, async { Ok(workers::open_in_background(service, repository).await?) }).await?;

    loop {
        let state = service.cluster.applied();
        let vm = task.vm.and_then(|vm| state.vms.get(&vm)).cloned().ok_or_else(|| interrupted("the VM was deleted"))?;
        let disks = disks_of(&state, &vm);
        drop(state);
        let pass = BackupPass { service, storage, task, repository, worker: &worker, vm, disks, is_full };
        match Box::pin(pass.run(cancel)).await {
            Ok(Some(report)) => return unless_cancelled(cancel, pass.finish(report)).await,
            // The changed block bitmaps cannot be trusted, so the next pass reads everything.
            Ok(None) => is_full = true,
            Err(error) => {
                // A prune may follow at once, and would find this backup's lock.
                cancel.run_until_cancelled(worker.abort()).await;
                return Err(error);
            }
        }
    }
}

impl BackupPass<'_> {
    /// Opens the volumes, backs them up, and releases those that it had to hold. `None`: the audit, a spot check of
    /// supposedly unchanged blocks, has found an untracked change. There may be more, so nothing was committed.
    async fn run(&self, cancel: &CancellationToken) -> Result<Option<BackupReport>, TaskError> {
        // The last backup is the base: only the blocks that have changed since then are copied.
        let last = self
            .service
            .cluster
            .applied()
            .backups
            .last_backup(self.vm.id, self.repository.id)
            .map(|report| report.backup);
        let sizes = self.disks.iter().map(|disk| (disk.name.clone(), disk.size)).collect();
        let identity = self.vm.backup_identity().to_string();
        let begin = async { self.worker.begin(&identity, last, sizes).await.map_err(|error| self.failed(&error)) };
        let plan = unless_cancelled(cancel, begin).await?;
        // Preparing the backup may have found damage in the repository. That is reported, and the backup goes on.
        cancel
            .run_until_cancelled(Box::pin(report_findings(&self.service.cluster, self.repository, &plan.findings)))
            .await;

        let mut held = Vec::new();
        let result = async {
            let handles = self.open_volumes(&mut held).await?;
            // The holder of an idle volume has to poll it, or the volume would do no work.
            let polling = async {
                join_all(held.iter_mut().map(|volume| poll_idle(volume.disk()))).await;
                std::future::pending().await
            };
            tokio::select! {
                result = unless_cancelled(cancel, self.copy(plan, &handles)) => result,
                never = polling => never,
            }
        };
        let result = result.await;

        // Holds are released whatever the result, and as complete (`true`), since a backup only reads. A start of the
        // VM may have taken them away already.
        for volume in held {
            if let Err(error) = volume.release(true).await {
                tracing::debug!(%error, "a volume was taken over during its backup");
            }
        }
        result
    }

    /// Returns a handle for each disk. A running VM has its volumes open on this node. For a stopped VM, this node
    /// becomes their writer through a hold, which is added to `held` so that the caller releases it even after an
    /// error.
    async fn open_volumes(&self, held: &mut Vec<HeldIdleVolume>) -> Result<Vec<VolumeHandle>, TaskError> {
        if self.vm.phase.owner().is_some() {
            let handles = self.disks.iter().map(|disk| self.storage.handle(disk.volume));
            return handles.collect::<Option<_>>().ok_or_else(|| interrupted("the VM has stopped or moved"));
        }
        for disk in &self.disks {
            held.push(self.storage.hold(disk.volume, VolumeHoldPurpose::Backup).await.map_err(interrupted)?);
        }
        Ok(held.iter().map(HeldIdleVolume::handle).collect())
    }

    /// Fixes the content of all volumes at one moment, copies it and commits the backup. `None`: as for [`Self::run`].
    async fn copy(&self, plan: BackupPlan, handles: &[VolumeHandle]) -> Result<Option<BackupReport>, TaskError> {
        let id = self.service.random_id();
        // The files will take the old data of overwritten blocks. Creating them first keeps the pause short.
        let scratch_files = self.create_scratch_files().await?;

        let pause = self.pause_guest().await?;
        PanicPoint::BackupPaused.reach();
        failpoints::at(Failpoint::BackupPaused).await;
        let time = self.service.cluster.wall.now();
        let copies = self.take_point_in_time_views(id, time, plan, handles, scratch_files).await?;
        let state = self.service.cluster.applied();
        // The views were taken one by one. They show the same moment only if the VM was paused or stopped throughout.
        let vm = self.check_one_moment(&state, handles, pause.as_ref())?;
        let files = definition::files(&state, vm)?;
        let info = BackupInfo {
            id,
            vm: vm.spec.name.clone(),
            vm_identity: vm.backup_identity().to_string(),
            job: self.task.job.and_then(|job| Some(state.backups.jobs.get(&job)?.name.clone())),
            time,
            quiesced: pause.as_ref().is_some_and(TimedGuestPauseGuard::is_frozen),
            ..BackupInfo::default()
        };
        // The guest resumes. From here on, its volumes preserve the old data of each block that it overwrites.
        drop(pause);
        drop(state);

        failpoints::at(Failpoint::BackupTransfer).await;
        let (read_bytes, untracked_bytes) = self.transfer(&copies).await.map_err(|error| self.copy_failed(error))?;
        drop(copies);
        // The spot check found changes that the changed block bitmap lacks, so this copy may miss others. It is not
        // committed, and the caller repeats it as a full one.
        if untracked_bytes > 0 && !self.is_full {
            tracing::error!(
                vm = info.vm,
                untracked_bytes,
                "data has changed without being tracked; reading all volumes"
            );
            return Ok(None);
        }

        failpoints::at(Failpoint::BackupCommit).await;
        let report = self.commit(info, files, read_bytes, untracked_bytes).await?;
        failpoints::at(Failpoint::BackupReport).await;
        Ok(Some(report))
    }

    /// One file for each disk, for the old data of blocks that the guest overwrites before the backup has read them.
    async fn create_scratch_files(&self) -> Result<Vec<ScratchFile>, ApiError> {
        let sizes = self.disks.iter().map(|disk| disk.stored_bytes).collect();
        let files = self.storage.scratch_files(sizes).await;
        files.map_err(|error| ApiError::new(ErrorCode::StorageFailed, format!("cannot create a scratch file: {error}")))
    }

    /// `None`: nothing needs a pause, because the VM is stopped or has no disks.
    async fn pause_guest(&self) -> Result<Option<TimedGuestPauseGuard>, TaskError> {
        if self.vm.phase.owner().is_none() || self.disks.is_empty() {
            return Ok(None);
        }
        let vms = self.service.local.require_vms()?;
        let pause = vms.quiesce(self.vm.id, PAUSE_MAX).await.map_err(interrupted)?;
        Ok(Some(pause))
    }

    /// Takes a point-in-time view of each volume, which also starts its changed block bitmap for backup `id`.
    async fn take_point_in_time_views(
        &self,
        id: u64,
        time: UnixMs,
        plan: BackupPlan,
        handles: &[VolumeHandle],
        scratch_files: Vec<ScratchFile>,
    ) -> Result<Vec<DiskCopy>, TaskError> {
        let repositories: BTreeSet<u64> =
            self.service.cluster.applied().backups.repositories.keys().map(|id| id.0).collect();

        let mut copies = Vec::new();
        for (((disk, handle), needed), scratch) in self.disks.iter().zip(handles).zip(plan.needed).zip(scratch_files) {
            // Besides the changed blocks, the backup reads those that the repository needs, and those that it audits.
            let audit = self.audit(disk, plan.base.as_ref(), time);
            let mut extra_chunks = needed.clone();
            extra_chunks.union(&audit);

            let bitmap_of = |backup| change_id(self.repository.id, backup, &disk.name);
            let request = PointInTimeRequest {
                id: bitmap_of(id),
                base: plan.base.as_ref().map(|base| bitmap_of(base.id)),
                // The volume drops its bitmaps for repositories that no longer exist.
                targets: repositories.clone(),
                unit_bytes: CHUNK_BYTES,
                extra_chunks,
            };
            let Some(view) = handle.point_in_time(request, scratch).await else {
                return Err(interrupted("the VM has stopped or moved"));
            };
            copies.push(DiskCopy::new(disk.name.clone(), disk.size, view, needed, &audit));
        }
        Ok(copies)
    }

    /// Checks that nobody can have written while the volumes' point-in-time views were taken, so that they show one
    /// moment. Returns the VM as `state` has it.
    fn check_one_moment<'state>(
        &self,
        state: &'state ClusterState,
        handles: &[VolumeHandle],
        pause: Option<&TimedGuestPauseGuard>,
    ) -> Result<&'state Vm, TaskError> {
        // A start of the VM takes the held volumes away, which raises their generations.
        let is_still_held = |(disk, handle): (&Disk, &VolumeHandle)| {
            state.volumes.get(&disk.volume).is_some_and(|volume| volume.generation == handle.generation())
        };
        let was_stopped = self.vm.phase.owner().is_none();
        let has_lost_hold = was_stopped && !self.disks.iter().zip(handles).all(is_still_held);
        let vm = match state.vms.get(&self.vm.id) {
            Some(vm) if !has_lost_hold && disks_of(state, vm) == self.disks => vm,
            Some(_) | None => return Err(interrupted("the VM's volumes have changed")),
        };

        // A pause ends by itself after `PAUSE_MAX`.
        if pause.is_some_and(|pause| !pause.is_paused()) {
            return Err(interrupted("the volumes did not respond while the guest was paused"));
        }
        Ok(vm)
    }

    /// Lists the backup in the repository. All of its data must be stored by now.
    async fn commit(
        &self,
        info: BackupInfo,
        files: BackupFiles,
        read_bytes: u64,
        untracked_bytes: u64,
    ) -> Result<BackupReport, TaskError> {
        let BackupInfo { id: backup, time, quiesced, .. } = info;
        self.service.node_backups.set_phase(self.task.id, "completing the backup", 0);
        let added_bytes = self.worker.commit(info, files).await.map_err(|error| self.failed(&error))?.added_bytes;
        Ok(BackupReport { backup, time, quiesced, read_bytes, added_bytes, untracked_bytes, locked_until: None })
    }

    /// The chunks that are read to detect untracked changes. Without a base, everything is read anyway.
    /// `base` is the previous backup. A full backup checks the whole disk against it, and others check one slice.
    fn audit(&self, disk: &Disk, base: Option<&BackupInfo>, now: UnixMs) -> VolumeChunkSet {
        match base {
            Some(_) if self.is_full => VolumeChunkSet::covering(&(0..disk.size)),
            Some(base) => audit_slice(disk.size, base.time, now),
            None => VolumeChunkSet::default(),
        }
    }

    /// Returns the bytes that were read, and those that had changed without being tracked.
    async fn transfer(&self, copies: &[DiskCopy]) -> Result<(u64, u64), CopyError> {
        let backups = &self.service.node_backups;
        let read_bytes = AtomicU64::new(0);
        backups.set_phase(self.task.id, "copying", copies.iter().map(DiskCopy::bytes).sum());

        let on_read = |bytes, data_bytes| {
            read_bytes.fetch_add(data_bytes, Ordering::Relaxed);
            backups.progress.lock().entry(self.task.id).or_default().done_bytes += bytes;
            // The copy waits for this, which keeps it within the node's bandwidth limit for bulk transfers.
            self.storage.bulk_bandwidth().acquire(data_bytes)
        };

        let copying = async {
            let mut untracked_bytes = 0;
            for copy in copies {
                untracked_bytes += copy.run(self.worker, &on_read).await?;
            }
            Ok((read_bytes.load(Ordering::Relaxed), untracked_bytes))
        };
        // Disks are copied in turn, but the guest may write to any of them meanwhile. So every disk keeps saving the
        // old data of blocks that are about to be overwritten. This ends only with an error.
        let preserving = async {
            let preservers: Vec<_> = copies.iter().map(|copy| Box::pin(copy.preserve())).collect();
            let (error, ..) = select_all(preservers).await;
            error
        };

        tokio::select! {
            result = copying => result,
            error = preserving, if !copies.is_empty() => Err(error),
        }
    }

    /// Extends the object lock and applies the job's retention policy.
    async fn finish(&self, report: BackupReport) -> Result<BackupReport, TaskError> {
        let failed = |step: &str, error: ApiError| ApiError {
            message: format!("the backup was saved, but {step}: {}", error.message),
            ..error
        };
        // S3 Object Lock forbids deletion until a date. The new backup shares older objects, whose locks may end too
        // soon.
        let locked_until = self.worker.extend_lock(self.repository.locked_until).await.map_err(|error| {
            failed(
                "its object lock was not extended",
                worker_error(&self.service.cluster, &self.repository.name, &error),
            )
        })?;
        self.apply_retention(report.backup).await.map_err(|error| failed("expired backups were not deleted", error))?;
        Ok(BackupReport { locked_until, ..report })
    }

    /// Deletes the backups that the job's policy no longer keeps, except those being restored or tested. A backup
    /// without a job deletes nothing.
    async fn apply_retention(&self, new_backup: u64) -> Result<(), ApiError> {
        let state = self.service.cluster.applied();
        let Some(job) = self.task.job.and_then(|job| state.backups.jobs.get(&job)) else { return Ok(()) };
        // The new backup may have come from the wrong replica, and must not displace those from before the damage.
        if state.volumes_of(&self.vm.spec).any(|volume| volume.has_mismatch()) {
            tracing::warn!(vm = self.vm.spec.name, "no backups expire while the replicas of a disk differ");
            return Ok(());
        }

        let expired =
            self.worker.expired(job, self.service.cluster.wall.now(), new_backup, backups_in_use(&state)).await;
        let expired = expired.map_err(|error| worker_error(&self.service.cluster, &self.repository.name, &error))?;
        Inventory { service: self.service, repository: self.repository, worker: self.worker }.delete(&expired).await
    }

    fn failed(&self, error: &WorkerError) -> TaskError {
        worker_error(&self.service.cluster, &self.repository.name, error).into()
    }

    /// Sorts a copy's errors. The task is only interrupted, and is repeated, if a volume left this node, its replicas
    /// failed, or the guest overwrote data faster than it was saved. An error of the repository, or of the scratch file
    /// for that old data, fails the task.
    fn copy_failed(&self, error: CopyError) -> TaskError {
        let text = error_chain(&error);
        match error {
            CopyError::Repository(error) => self.failed(&error),
            CopyError::Volume(
                _,
                PointInTimeError::Barrier(BarrierError::NotInUse | BarrierError::Lifted | BarrierError::Disk(_)),
            ) => interrupted(text),
            CopyError::Volume(_, PointInTimeError::ScratchFull) => ApiError::new(ErrorCode::InsufficientSpace, text)
                .hint(format!("free space in a pool of {}", self.service.cluster.identity.name()))
                .into(),
            CopyError::Volume(_, PointInTimeError::Scratch(_)) => ApiError::new(ErrorCode::StorageFailed, text).into(),
        }
    }
}

fn interrupted(reason: impl ToString) -> TaskError {
    TaskError::Interrupted(reason.to_string())
}
