//! Helpers for volumes created as part of a larger job, such as an import or clone: create them under a journal, wait
//! for their replicas, and delete them if the job fails.

use std::{sync::Arc, time::Duration};

use pollux_api::{ApiError, ErrorCode, ErrorKind};
use pollux_state::{ApplyOutcome, ClusterState, Command, id::VolumeId, volume::Volume};

use super::vm_creation_journal::VmCreationJournal;
use crate::{cluster_handle::ClusterHandle, deletion::Deletion, services::VolumeService};

/// Time for the creation of replicas, in milliseconds.
const CREATE_TIMEOUT_MS: u64 = 60_000;
/// Attempts to delete such a volume.
const DELETE_ATTEMPTS: u32 = 10;
/// Pause between them, in milliseconds.
const RETRY_MS: u64 = 200;

impl VolumeService {
    /// Creates a volume, recording it in `journal` first.
    pub(crate) async fn new_volume(
        &self,
        create: Command,
        journal: &mut VmCreationJournal,
    ) -> Result<VolumeId, ApiError> {
        let proposal = self.cluster.proposal(create);
        // The journal is written first, so that the next daemon can delete the volume after a crash. The proposal's
        // time tells it from another volume of that name.
        if let Command::CreateVolume { name, .. }
        | Command::Volume(pollux_state::VolumeCommand::CloneVolume { name, .. })
        | Command::Image(pollux_state::ImageCommand::CloneImage { name, .. })
        | Command::Backup(pollux_state::BackupCommand::RestoreVolume { name, .. }) = &proposal.command
        {
            journal.add(name, proposal.at).await?;
        }

        let (outcome, _) = self.cluster.submit(proposal, None).await?;
        let ApplyOutcome::VolumeCreated(volume) = outcome else {
            return Err(ApiError::internal(format!("unexpected outcome of creating a volume: {outcome:?}")));
        };
        Ok(volume)
    }
}

/// Waits until all replicas of a new volume exist. Fails if one cannot be created: an import is too slow to gamble on
/// that.
pub(crate) async fn wait_for_replicas(cluster: &ClusterHandle, volume: VolumeId) -> Result<(), ApiError> {
    let state = wait_created(cluster, &[volume], CREATE_TIMEOUT_MS).await;
    let Some(volume) = state.volumes.get(&volume) else {
        let message = "another user deleted the volume in the meantime";
        return Err(ApiError::new(ErrorCode::ConcurrentModification, message));
    };

    let failure = volume.replicas.values().find_map(|replica| Some((replica.pool, replica.failure.as_ref()?)));
    if let Some((pool, reason)) = failure {
        let pool = state.pool_location(pool);
        let message = format!("its replica in {pool} cannot be created: {reason}");
        return Err(ApiError::new(ErrorCode::StorageFailed, message).volume(&volume.name).pool(pool));
    }
    if volume.pending_replicas().next().is_some() {
        let reason = format!("its replicas were not created within {} s", CREATE_TIMEOUT_MS / 1000);
        let hint = "check with `pollux node list` that their nodes are alive";
        return Err(ApiError::new(ErrorCode::Timeout, reason).volume(&volume.name).hint(hint));
    }
    Ok(())
}

/// Waits up to `ms_max` milliseconds until all replicas exist or one has failed. Returns the state at that point.
async fn wait_created(cluster: &ClusterHandle, volumes: &[VolumeId], ms_max: u64) -> Arc<ClusterState> {
    let mut applied = cluster.consensus.watch();
    let is_settled = |state: &ClusterState| {
        let pending = || volumes.iter().filter_map(|id| state.volumes.get(id)).flat_map(Volume::pending_replicas);
        pending().next().is_none() || pending().any(|(_, replica)| replica.failure.is_some())
    };
    let settled = applied.wait_for(|view| is_settled(&view.state));
    // The caller checks the state.
    let _ = tokio::time::timeout(Duration::from_millis(ms_max), settled).await;
    cluster.applied()
}

/// Deletes the volumes of a failed job, whoever has used them since, unless they are attached to a VM. Returns those
/// that could not be deleted.
pub(crate) async fn discard_volumes(cluster: &ClusterHandle, volumes: &[VolumeId]) -> Vec<VolumeId> {
    delete_volumes(cluster, volumes, Deletion::Permanent).await
}

/// Like [`discard_volumes`], but `deletion` may move them to the recycle bin.
pub(crate) async fn delete_volumes(cluster: &ClusterHandle, volumes: &[VolumeId], deletion: Deletion) -> Vec<VolumeId> {
    let mut left = Vec::new();
    for volume in volumes {
        if !delete(cluster, *volume, deletion).await {
            left.push(*volume);
        }
    }
    left
}

/// Deletes a volume unless a VM has it attached. Returns false if it should have been deleted, and is still there.
async fn delete(cluster: &ClusterHandle, volume: VolumeId, deletion: Deletion) -> bool {
    for retries in (0..DELETE_ATTEMPTS).rev() {
        let state = cluster.applied();
        let known = state.volumes.get(&volume);
        // A VM has it, so it is no leftover, and may hold the guest's data.
        if known.is_some_and(|known| known.attached_vm.is_some()) {
            return true;
        }

        // This node may not have applied its creation yet.
        let expect = known.map(|known| known.generation).unwrap_or_default();
        match cluster.propose_for_index(deletion.of_volume(volume, expect)).await {
            Ok(_) => return true,
            Err(error) if error.kind == ErrorKind::NotFound => return true,
            // The release of the volume has changed its generation, which this node may not have applied yet.
            Err(_) if retries > 0 => tokio::time::sleep(Duration::from_millis(RETRY_MS)).await,
            Err(error) => tracing::warn!(%volume, %error, "a volume could not be deleted"),
        }
    }
    false
}
