//! Copies the volumes of a VM as they are at one moment, on any file system.
//!
//! ```text
//!   create and hold the new volumes -> fix the originals' content -> copy -> let the originals go -> read all back
//! ```
//!
//! A running guest is paused only while its content is fixed. After that, the data that it overwrites is saved first, as
//! during a backup (safety rule 32). The volumes of a stopped VM are held instead.

use std::{ops::Range, time::Duration};

use futures::future::select_all;
use pollux_api::{ApiError, ErrorCode};
use pollux_disk::{BlockBackend as _, DiskError, ReadSegment};
use pollux_image::{DiskCopyWriter, DiskDigest, ImageConvertError, ImageConvertProgress, data_pieces, verify_received};
use pollux_pools::HeldIdleVolume;
use pollux_state::{
    id::VolumeId,
    vm::Vm,
    volume::{Volume, VolumeHoldPurpose},
};
use pollux_volume::{BarrierError, PointInTime, PointInTimeError};
use pollux_wire::rpc_error_codes::error_chain;
use tokio::sync::watch;

use super::{CreationJob, NewVolume};
use crate::{
    api_errors::hold_error,
    services::CreationService,
    snapshots::release,
    storage::{
        transfers::{COPYING, convert_error},
        vm_creation_journal::VmCreationJournal,
    },
};

/// The limit for the guest's pause, which normally takes milliseconds.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// The length of a read.
const READ_BYTES: u32 = 4 << 20;

/// An original that does not change.
enum Source<'a> {
    Stopped(&'a mut HeldIdleVolume),
    Running(&'a PointInTime),
}

/// A new volume.
struct Target {
    hold: HeldIdleVolume,
    id: VolumeId,
}

type Progress = watch::Sender<ImageConvertProgress>;

impl Source<'_> {
    async fn read(&mut self, range: Range<u64>) -> Result<Vec<ReadSegment>, ApiError> {
        match self {
            Self::Running(view) => view.read(range).await.map_err(|error| view_error(&error)),
            Self::Stopped(hold) => {
                let bytes = u32::try_from(range.end - range.start).unwrap_or(READ_BYTES);
                pollux_disk::read(hold.disk(), range.start, bytes).await.map_err(held_read_error)
            }
        }
    }
}

impl CreationService {
    /// Creates each of `volumes` with the content of its original, and returns them in that order.
    pub(super) async fn copy_volumes(
        &self,
        vm: &Vm,
        volumes: &[(VolumeId, NewVolume)],
        job: &CreationJob,
        journal: &mut VmCreationJournal,
    ) -> Result<Vec<VolumeId>, ApiError> {
        let progress = Progress::default();
        let mut created = Vec::new();
        let mut targets = Vec::new();
        let copying = async {
            for (original, volume) in volumes {
                let id = self.create_empty(volume, journal).await?;
                targets.push(Target { hold: self.hold_new_volume(id).await?, id });
                self.volumes.reserve_space(id, self.volumes.data_size(*original).await).await?;
                created.push(id);
            }

            let digests = if vm.phase.owner().is_some() {
                Box::pin(self.copy_running(vm, volumes, &mut targets, &progress)).await?
            } else {
                Box::pin(self.copy_stopped(volumes, &mut targets, &progress)).await?
            };

            progress.send_modify(|now| *now = ImageConvertProgress { comparing: true, read_bytes: 0, ..*now });
            for (target, digest) in targets.iter_mut().zip(digests) {
                verify_received(target.hold.disk(), digest, &progress).await.map_err(convert_error)?;
            }
            Ok(())
        };

        let mut result = job.report(&progress, COPYING, copying).await;
        for target in targets {
            // After a failure, the release leaves the volume marked as incomplete, so that no VM gets it.
            let released = target.hold.release(result.is_ok()).await.map_err(hold_error);
            result = result.and(released);
        }
        result.map(|()| created)
    }

    async fn copy_stopped(
        &self,
        volumes: &[(VolumeId, NewVolume)],
        targets: &mut [Target],
        progress: &Progress,
    ) -> Result<Vec<DiskDigest>, ApiError> {
        let storage = self.local.require_volumes()?;
        let mut held = Vec::new();
        let copying = async {
            for (original, _) in volumes {
                held.push(storage.hold(*original, VolumeHoldPurpose::Clone).await.map_err(hold_error)?);
            }
            self.check_sizes(volumes)?;
            self.copy_all(held.iter_mut().map(Source::Stopped).collect(), targets, progress).await
        };
        let digests = Box::pin(copying).await;
        release(held).await;
        digests
    }

    async fn copy_running(
        &self,
        vm: &Vm,
        volumes: &[(VolumeId, NewVolume)],
        targets: &mut [Target],
        progress: &Progress,
    ) -> Result<Vec<DiskDigest>, ApiError> {
        if volumes.is_empty() {
            return Ok(Vec::new());
        }
        let views = self.fix_content(vm, volumes).await?;
        self.check_sizes(volumes)?;

        // The volumes are copied in turn, but the guest may write to any of them meanwhile.
        let preserving = select_all(views.iter().map(|view| Box::pin(view.preserve())));
        tokio::select! {
            digests = self.copy_all(views.iter().map(Source::Running).collect(), targets, progress) => digests,
            (error, ..) = preserving => Err(view_error(&error)),
        }
    }

    /// Takes a view of each original while the guest is paused, so that all show one moment.
    async fn fix_content(&self, vm: &Vm, volumes: &[(VolumeId, NewVolume)]) -> Result<Vec<PointInTime>, ApiError> {
        let storage = self.local.require_volumes()?;
        let state = self.cluster.applied();
        let stored_bytes =
            |(original, _): &(VolumeId, NewVolume)| state.volumes.get(original).map_or(0, Volume::stored_bytes);
        let scratch_files = storage.scratch_files(volumes.iter().map(stored_bytes).collect()).await;
        let scratch_files = scratch_files.map_err(|error| {
            ApiError::new(ErrorCode::StorageFailed, format!("cannot create a scratch file: {error}"))
        })?;

        let pause = self.local.require_vms()?.quiesce(vm.id, PAUSE_MAX).await;
        let pause = pause.map_err(|reason| try_again(format!("VM {} cannot be paused: {reason}", vm.spec.name)))?;
        let mut views = Vec::new();
        for ((original, _), scratch) in volumes.iter().zip(scratch_files) {
            let handle = storage.handle(*original).ok_or_else(|| view_error(&BarrierError::NotInUse.into()))?;
            let view = handle.full_point_in_time(scratch).await;
            let busy = || try_again(format!("VM {} is being backed up, restored, cloned or migrated", vm.spec.name));
            views.push(view.ok_or_else(busy)?);
        }

        // A pause ends by itself after `PAUSE_MAX`.
        if !pause.is_paused() {
            return Err(try_again("the volumes did not respond while the guest was paused".to_owned()));
        }
        Ok(views)
    }

    /// A copy of a volume that has grown since the plan would lack its end.
    fn check_sizes(&self, volumes: &[(VolumeId, NewVolume)]) -> Result<(), ApiError> {
        let state = self.cluster.applied();
        for (original, volume) in volumes {
            if state.volumes.get(original).is_none_or(|original| original.size != volume.size) {
                return Err(try_again(format!("the original of volume {} has changed meanwhile", volume.name)));
            }
        }
        Ok(())
    }

    async fn copy_all(
        &self,
        sources: Vec<Source<'_>>,
        targets: &mut [Target],
        progress: &Progress,
    ) -> Result<Vec<DiskDigest>, ApiError> {
        let mut digests = Vec::new();
        for (source, target) in sources.into_iter().zip(targets) {
            let id = target.id;
            digests
                .push(self.volumes.while_room_lasts(id, Box::pin(self.copy_volume(source, target, progress))).await?);
        }
        Ok(digests)
    }

    async fn copy_volume(
        &self,
        mut source: Source<'_>,
        target: &mut Target,
        progress: &Progress,
    ) -> Result<DiskDigest, ApiError> {
        let bandwidth = self.local.require_volumes()?.bulk_bandwidth();
        let size = target.hold.disk().size();
        // Only now, since the VM's other volumes may have gone into the same pools.
        let mut writer = DiskCopyWriter::new(self.volumes.data_max(target.id).await);
        for start in (0..size).step_by(READ_BYTES as usize) {
            let end = size.min(start + u64::from(READ_BYTES));
            let segments = source.read(start..end).await?;
            let data_bytes = ReadSegment::data_bytes(&segments);
            bandwidth.acquire(data_bytes).await;
            writer.write(target.hold.disk(), data_pieces(start, segments)).await.map_err(write_error)?;
            progress.send_modify(|now| {
                now.read_bytes += end - start;
                now.written_bytes += data_bytes;
            });
        }
        writer.finish(target.hold.disk()).await.map_err(convert_error)
    }
}

fn try_again(message: String) -> ApiError {
    ApiError::new(ErrorCode::ConcurrentModification, message).hint("nothing was kept; try again")
}

fn write_error(error: ImageConvertError) -> ApiError {
    if matches!(error, ImageConvertError::TooMuchData { .. }) {
        return ApiError::new(ErrorCode::InsufficientSpace, "the VM's data does not fit into the clone's pools")
            .hint("nothing was kept; free space there, or choose other pools");
    }
    convert_error(error)
}

/// The start of a VM takes its volumes from whoever holds them.
fn held_read_error(error: DiskError) -> ApiError {
    if matches!(error, DiskError::Fenced) {
        return try_again("the VM was started meanwhile".to_owned());
    }
    convert_error(error.into())
}

fn view_error(error: &PointInTimeError) -> ApiError {
    match error {
        PointInTimeError::Barrier(BarrierError::NotInUse) => try_again("the VM has stopped or migrated".to_owned()),
        PointInTimeError::Barrier(BarrierError::Lifted) => try_again(
            "a backup of the VM has begun, or its guest overwrote data faster than it could be saved".to_owned(),
        ),
        PointInTimeError::ScratchFull => {
            let message = "the data that the guest overwrites meanwhile does not fit into its host's pools";
            ApiError::new(ErrorCode::InsufficientSpace, message).hint("free space there, or stop the VM first")
        }
        PointInTimeError::Barrier(BarrierError::Disk(_)) | PointInTimeError::Scratch(_) => {
            ApiError::new(ErrorCode::StorageFailed, error_chain(error))
        }
    }
}
