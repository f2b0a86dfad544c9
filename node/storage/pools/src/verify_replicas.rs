//! Compares a volume's replicas on request, and optionally repairs differences.
//!
//! The volume's writer does it while the guest runs. Without a writer, the node that got the request holds the volume
//! meanwhile. That blocks nothing: a VM that starts takes the volume over, and the comparison continues if that VM runs
//! here.
//!
//! A result applies to the replicas that were in the set throughout. If the writer changes meanwhile, the comparison
//! restarts.

use std::{collections::BTreeSet, time::Duration};

use pollux_disk::poll_idle;
use pollux_state::{
    ClusterState, VolumeCommand,
    feature_level::{HEALING_SINCE, MAJORITY_REPAIR_SINCE},
    id::{Generation, ReplicaId, VolumeId},
    volume::{StorageMigrationStage, Volume, VolumeHoldPurpose},
};
use pollux_volume::{ReplicaComparison, ReplicaRepair, VolumeHandle};

use super::{NodeStorage, VolumeHoldError, compare_locks::ReplicaComparePurpose, volume_at_generation};

/// Maximum number of rounds in a comparison: pieces that could not be read, or not in time, are compared again.
pub(super) const ROUNDS_MAX: u32 = 10;
/// Maximum number of attempts at a comparison that is interrupted.
const ATTEMPTS_MAX: u32 = 5;
/// Delay between two attempts, in milliseconds, unless the log decides something earlier.
const RETRY_MS: u64 = 2_000;
/// Timeout for committing a result, in milliseconds. A comparison needs no quorum.
const REPORT_TIMEOUT_MS: u64 = 5_000;

/// A step of a verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeVerifyStep {
    /// Compares everything, and in a repair copies differing pieces.
    Comparing,
    /// Compares everything again, after differing pieces were copied.
    ComparingAgain,
}

/// The result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeVerifyResult {
    pub authoritative_replica: ReplicaId,
    /// The replicas that were in the set from the beginning to the end.
    pub compared: BTreeSet<ReplicaId>,
    pub found: ReplicaComparison,
    /// The findings after differing pieces were copied, if there were any.
    pub after_repair: Option<ReplicaComparison>,
}

/// The reason why replicas were not compared.
#[derive(Debug, thiserror::Error)]
pub enum VolumeVerifyError {
    /// The volume does not exist any more.
    #[error("{0} is no longer in the cluster")]
    NotFound(VolumeId),
    /// The volume has only one in-sync replica.
    #[error("volume {volume} has only one replica in sync, in {location}: there is nothing to compare it with")]
    SingleReplica {
        volume: String,
        /// The location of that replica.
        location: String,
    },
    /// Another node has the right to write.
    #[error("{node} is now the writer of volume {volume}")]
    OtherWriter {
        volume: String,
        /// The name of that node.
        node: String,
    },
    /// A storage migration is comparing the replicas, and is not interrupted.
    #[error("volume {volume} is being migrated, and the migration compares the replicas itself")]
    Migrating { volume: String },
    /// Another verification is running, and there is only one at a time.
    #[error("the replicas of volume {volume} are already being compared")]
    InProgress { volume: String },
    /// The volume cannot be held, for this reason.
    #[error(transparent)]
    NotHeld(#[from] VolumeHoldError),
    /// The VM migrated, stopped or started too often.
    #[error(
        "the comparison of volume {volume} was interrupted {ATTEMPTS_MAX} times, because its VM migrated, stopped or \
         started"
    )]
    Interrupted { volume: String },
}

/// Returns an error if the volume has only one in-sync replica.
fn check_redundant(state: &ClusterState, volume: &Volume) -> Result<(), VolumeVerifyError> {
    if volume.in_sync.len() > 1 {
        return Ok(());
    }
    let Some(only) = volume.in_sync.first() else { return Ok(()) };
    Err(VolumeVerifyError::SingleReplica {
        volume: volume.name.clone(),
        location: state.replica_location(volume, *only),
    })
}

impl NodeStorage {
    /// Checks that the volume can be verified here now. That may have changed by the time of the attempt.
    ///
    /// # Errors
    /// [`VolumeVerifyError`]: the reason why not.
    pub fn check_verifiable(&self, id: VolumeId) -> Result<(), VolumeVerifyError> {
        let state = self.state();
        let volume = state.volumes.get(&id).ok_or(VolumeVerifyError::NotFound(id))?;
        let name = || volume.name.clone();
        check_redundant(&state, volume)?;
        if volume.migration_stage() == Some(StorageMigrationStage::Comparing) {
            return Err(VolumeVerifyError::Migrating { volume: name() });
        }

        // The lock is only probed, to learn who holds it.
        match self.inner.compare_locks.try_lock(id, ReplicaComparePurpose::Verify).map(drop) {
            Err(ReplicaComparePurpose::Migration) => Err(VolumeVerifyError::Migrating { volume: name() }),
            Err(ReplicaComparePurpose::Verify) => Err(VolumeVerifyError::InProgress { volume: name() }),
            // A scrub stops after each small part.
            Ok(()) | Err(ReplicaComparePurpose::Scrub) => Ok(()),
        }
    }

    /// Compares the replicas of a volume, and calls `on_progress` at each step.
    ///
    /// # Errors
    /// [`VolumeVerifyError`]: there is no result for the whole volume.
    pub async fn verify(
        &self,
        id: VolumeId,
        repair: ReplicaRepair,
        on_progress: impl Fn(VolumeVerifyStep, &ReplicaComparison),
    ) -> Result<VolumeVerifyResult, VolumeVerifyError> {
        let _guard = self.inner.compare_locks.lock(id, ReplicaComparePurpose::Verify).await;
        let mut applied = self.watch_volume(id);
        for _ in 0..ATTEMPTS_MAX {
            let state = applied.state();
            let volume = state.volumes.get(&id).ok_or(VolumeVerifyError::NotFound(id))?;
            check_redundant(&state, volume)?;

            // A writer from an earlier incarnation of its daemon counts as none.
            let writer = state.writer(volume).filter(|writer| state.is_current_incarnation(*writer));
            let verified = match writer {
                Some(writer) if writer == self.inner.me => match self.handle(id) {
                    Some(handle) => self.verify_with(volume, &handle, repair, &on_progress).await?,
                    // The volume is about to come into use.
                    None => None,
                },
                Some(writer) => {
                    let node = state.node_name(writer.node);
                    return Err(VolumeVerifyError::OtherWriter { volume: volume.name.clone(), node });
                }
                None => self.verify_held(id, repair, &on_progress).await?,
            };
            if let Some(verified) = verified {
                let last_findings = verified.after_repair.as_ref().unwrap_or(&verified.found);
                self.inner.scrubs.record_verify(id, last_findings);
                return Ok(verified);
            }

            if !applied.changed(state, Some(Duration::from_millis(RETRY_MS))).await {
                break;
            }
        }

        let state = self.state();
        let volume = state.volumes.get(&id).ok_or(VolumeVerifyError::NotFound(id))?;
        Err(VolumeVerifyError::Interrupted { volume: volume.name.clone() })
    }

    /// Makes one attempt while nobody else writes. `None`: another writer has taken over.
    async fn verify_held(
        &self,
        id: VolumeId,
        repair: ReplicaRepair,
        on_progress: &impl Fn(VolumeVerifyStep, &ReplicaComparison),
    ) -> Result<Option<VolumeVerifyResult>, VolumeVerifyError> {
        let mut held = self.hold(id, VolumeHoldPurpose::Verify).await?;
        let handle = held.handle();
        let generation = held.generation();
        let state = self.state();
        let verified = match volume_at_generation(&state, id, generation) {
            // The volume compares only while it is polled.
            Some(volume) => tokio::select! {
                verified = self.verify_with(volume, &handle, repair, on_progress) => verified,
                () = poll_idle(held.disk()) => Ok(None),
            },
            None => Ok(None),
        };
        if let Err(why) = held.release(true).await {
            tracing::debug!(volume = %id, %why, "another node took over a volume during its comparison");
        }
        verified
    }

    /// Makes one attempt with a volume that is in use here. `None`: the comparison was interrupted.
    async fn verify_with(
        &self,
        volume: &Volume,
        handle: &VolumeHandle,
        repair: ReplicaRepair,
        on_progress: &impl Fn(VolumeVerifyStep, &ReplicaComparison),
    ) -> Result<Option<VolumeVerifyResult>, VolumeVerifyError> {
        let range = 0..volume.stored_bytes();
        let authoritative_replica = volume.authoritative_replica;
        let may_repair = match repair {
            ReplicaRepair::Off => false,
            // Two replicas that differ have no majority.
            ReplicaRepair::Majority => volume.in_sync.len() > 2,
            ReplicaRepair::From(_) => true,
        };
        let comparing = async {
            let report = |now: &ReplicaComparison| on_progress(VolumeVerifyStep::Comparing, now);
            let found =
                handle.compare_fully(range.clone(), (authoritative_replica, repair), ROUNDS_MAX, report).await?;
            let mut after_repair = None;
            if may_repair && !found.mismatches.is_empty() {
                let report = |now: &ReplicaComparison| on_progress(VolumeVerifyStep::ComparingAgain, now);
                after_repair = Some(
                    handle
                        .compare_fully(range, (authoritative_replica, ReplicaRepair::Off), ROUNDS_MAX, report)
                        .await?,
                );
            }
            Some((found, after_repair))
        };
        let compared = tokio::select! {
            compared = comparing => compared,
            () = self.wait_until_superseded(volume.id, volume.generation) => None,
        };
        let Some((found, after_repair)) = compared else { return Ok(None) };

        // The result applies only to the replicas that were in the set from the beginning to the end.
        let state = self.state();
        let now = state.volumes.get(&volume.id).ok_or(VolumeVerifyError::NotFound(volume.id))?;
        let compared: BTreeSet<ReplicaId> = volume.in_sync.intersection(&now.in_sync).copied().collect();
        if compared.len() < 2 {
            check_redundant(&state, now)?;
        }
        self.report_comparison(volume, handle, after_repair.as_ref().unwrap_or(&found), true).await;
        Ok(Some(VolumeVerifyResult { authoritative_replica, compared, found, after_repair }))
    }

    /// Records in the log that replicas differ or, after a `whole` comparison, that they no longer do. A rebuild must
    /// not spread the wrong one, nor a read return it. `compared` is the volume as it was when the comparison began.
    pub(super) async fn report_comparison(
        &self,
        compared: &Volume,
        handle: &VolumeHandle,
        found: &ReplicaComparison,
        whole: bool,
    ) {
        let state = self.state();
        if state.level < HEALING_SINCE {
            return;
        }
        let Some(now) = state.volumes.get(&compared.id) else { return };

        let mut replicas: BTreeSet<ReplicaId> = found.mismatches.keys().copied().collect();
        let outvoted = if state.level >= MAJORITY_REPAIR_SINCE { found.outvoted.clone() } else { BTreeSet::new() };
        let is_news = if replicas.is_empty() {
            // Only a comparison of every byte, on every replica that differed, clears a mismatch.
            let is_complete = whole && found.skipped_bytes() == 0;
            now.has_mismatch() && is_complete && now.mismatched.is_subset(&compared.in_sync)
        } else {
            // All that took part, so that the mismatch outlasts the removal of a replica that was right.
            replicas.extend(compared.in_sync.intersection(&now.in_sync));
            !replicas.is_subset(&now.mismatched) || !outvoted.is_subset(&now.outvoted)
        };
        if !is_news {
            return;
        }

        // This does not wait for the log, which may have no quorum.
        let distrusted = if replicas.is_empty() { BTreeSet::new() } else { &outvoted | &now.outvoted };
        handle.set_read_preference(self.read_preference(&state, now, &distrusted)).await;

        let command = VolumeCommand::ReportMismatch {
            volume: now.id,
            generation: compared.generation,
            version: now.set_version,
            replicas,
            outvoted,
        };
        let outcome =
            tokio::time::timeout(Duration::from_millis(REPORT_TIMEOUT_MS), self.propose(command.into())).await;
        tracing::debug!(volume = now.name, ?outcome, "reported the result of a comparison");
    }

    /// Returns when the right to write to a volume under `generation` has ended.
    async fn wait_until_superseded(&self, id: VolumeId, generation: Generation) {
        let mut applied = self.inner.consensus.watch();
        let gone = applied.wait_for(|view| volume_at_generation(&view.state, id, generation).is_none());
        // The channel closes only when the daemon stops.
        let _ = gone.await;
    }
}
