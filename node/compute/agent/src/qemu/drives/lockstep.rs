//! A lockstep guest's volumes: epoch boundaries (safety rule 13), and the transition from one pair to the next (rule
//! 25).
//!
//! Volumes number epochs continuously across consecutive pairs, so the next secondary's copy names one that its
//! replicas can roll back to.

use std::{future::pending, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use pollux_replication::{GuestResult, ReplicatedGuestError};
use pollux_state::id::{NodeId, ReplicaId, VolumeId};
use pollux_volume::{EpochBoundary, VolumeHandover, VolumeStatus};

use super::{AttachedDrive, GuestDrives, LockstepSecondaryReplicas, pack, secondary_replicas::VolumeReplicas};

/// Maximum wait for an answer from the replicas of a new secondary. A slow pool is no reason to refuse the pair.
const SESSION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

fn not_in_lockstep() -> ReplicatedGuestError {
    ReplicatedGuestError::new("it is not in lockstep")
}

/// The handover records with which a secondary resumes from the end of `epoch`.
fn epoch_handovers(epoch: u64, replicas: VolumeReplicas) -> Vec<VolumeHandover> {
    let handover_of = |(volume, replicas): (VolumeId, Vec<ReplicaId>)| VolumeHandover {
        epoch: Some(epoch),
        replica: replicas.first().copied(),
        replicas,
        volume: Some(volume),
        ..VolumeHandover::default()
    };
    replicas.into_iter().map(handover_of).collect()
}

/// The volumes that the guest has, or is about to get.
fn epoch_volumes(drives: &[AttachedDrive]) -> Vec<VolumeId> {
    drives.iter().filter(|attached| !attached.unplugged).map(|attached| attached.volume).collect()
}

impl GuestDrives {
    /// Lockstep with the `number`th secondary begins: it has an in-sync replica of each volume, and the guest as of the
    /// epoch `after`, unless that is 0.
    pub(crate) async fn begin_pair(&self, number: u64, secondary: NodeId, after: u64) -> GuestResult<()> {
        // The log's reply may have come before its entry. A write through the former gateway could not be undone.
        let volumes = epoch_volumes(&self.state().drives);
        for volume in volumes {
            if !self.disks()?.wait_for_gateway(volume, secondary).await {
                let name = self.name_of(volume);
                return Err(ReplicatedGuestError(format!("the secondary is not the gateway of {name}")));
            }
        }
        // In a pair that follows another the guest is paused, and the volumes were in use a moment ago.
        if after == 0 {
            tokio::time::timeout(SESSION_CHECK_TIMEOUT, self.check_sessions(secondary)).await.unwrap_or(Ok(()))?;
        }
        {
            let mut state = self.state();
            let replicas = match state.next_replicas.take() {
                // The secondary's copy from the previous pair names the pinned replicas.
                Some((node, pinned)) if after > 0 && node == secondary => pinned,
                _ => self.all_replicas_on(&state.drives, secondary)?,
            };
            state.paired = Some(LockstepSecondaryReplicas::new(number, secondary, replicas, after));
        }
        self.announce_base_epoch().await;
        Ok(())
    }

    /// Fails if a volume has lost its replicas on `secondary` without noticing, as an idle one does when their daemon
    /// restarts. The first epoch would find that, but only after the VM had been reported as protected.
    async fn check_sessions(&self, secondary: NodeId) -> GuestResult<()> {
        for attached in self.all().iter().filter(|attached| !attached.unplugged) {
            let Some(handle) = &attached.handle else { continue };
            let replicas = self.replicas_on(attached.volume, secondary)?;
            let answers = join_all(replicas.into_iter().map(|replica| handle.check_session(replica))).await;
            if !answers.contains(&true) {
                let name = self.name_of(attached.volume);
                return Err(ReplicatedGuestError(format!("{name} has lost its replica on the secondary")));
            }
        }
        Ok(())
    }

    /// Has the secondary's replicas keep undo data. Call before the first write in a pair that follows another.
    pub(super) async fn announce_base_epoch(&self) {
        let paired = self.state().paired.clone();
        let Some(paired) = paired else { return };

        let follows_another_pair = paired.base > 0;
        let is_before_first_epoch = paired.ended == paired.base;
        if follows_another_pair && is_before_first_epoch {
            // A replica that is gone cannot be used, and the first epoch says if none is left.
            let _ = self.announce_epoch(&paired, Some(paired.epoch())).await;
        }
    }

    /// The last epoch, and the replicas that the next pair's secondary may resume with. Every caller gets the same
    /// until the guest resumes.
    fn pin_next_replicas(&self, secondary: NodeId) -> GuestResult<(u64, VolumeReplicas)> {
        let mut state = self.state();
        let paired = state.paired.as_ref().ok_or_else(not_in_lockstep)?;
        let ended = paired.ended;
        let pinned = match &state.next_replicas {
            Some((node, pinned)) if *node == secondary => pinned.clone(),
            // The secondary stays, and its copy names these.
            _ if paired.node == secondary => paired.replicas.clone(),
            _ => self.all_replicas_on(&state.drives, secondary)?,
        };
        state.next_replicas = Some((secondary, pinned.clone()));
        Ok((ended, pinned))
    }

    /// The state of the last epoch for the secondary of the next pair.
    pub(crate) fn state_for_next_secondary(&self, secondary: NodeId, devices: &Bytes) -> GuestResult<Bytes> {
        let (epoch, pinned) = self.pin_next_replicas(secondary)?;
        pack(&epoch_handovers(epoch, pinned), devices)
    }

    /// The same for its owner, to which the volumes are handed over. Their replicas must be equal: otherwise the
    /// secondary's would leave the set.
    pub(crate) async fn state_for_next_owner(&self, secondary: NodeId, devices: &Bytes) -> GuestResult<Bytes> {
        let (_, pinned) = self.pin_next_replicas(secondary)?;
        let mut handovers = self.handovers().await?;
        let volumes = epoch_volumes(&self.state().drives);
        handovers.retain(|handover| handover.volume.is_none_or(|volume| volumes.contains(&volume)));

        for handover in &mut handovers {
            // Only a seal confirms that the volume's replicas are equal (safety rule 25).
            if handover.seal.is_some()
                && let Some((_, replicas)) = pinned.iter().find(|(volume, _)| Some(*volume) == handover.volume)
            {
                handover.replicas.clone_from(replicas);
            } else {
                let name = handover.volume.map(|volume| self.name_of(volume)).unwrap_or_default();
                return Err(ReplicatedGuestError(format!(
                    "the replicas of {name} are not currently known to be identical; try again"
                )));
            }
        }
        pack(&handovers, devices)
    }

    /// The pair stays as it is: takes back the volumes if they were handed over.
    pub(crate) async fn cancel_regroup(&self) -> GuestResult<()> {
        let handed_over = {
            let mut state = self.state();
            state.next_replicas = None;
            state.handed_over
        };

        // This node is still the writer, even if the VM's generation has changed.
        let open_generation = *self.open_generation.lock().await;
        match open_generation {
            Some(generation) if handed_over => self.open(generation).await,
            _ => Ok(()),
        }
    }

    fn all_replicas_on(&self, drives: &[AttachedDrive], node: NodeId) -> GuestResult<VolumeReplicas> {
        epoch_volumes(drives).into_iter().map(|volume| Ok((volume, self.replicas_on(volume, node)?))).collect()
    }

    /// Waits until the secondary has an epoch that ends after this call, or is gone.
    pub(crate) async fn wait_next_epoch_acked(&self) {
        let Some((number, ended)) = self.state().paired.as_ref().map(|paired| (paired.number, paired.ended)) else {
            return;
        };
        let lacks_epoch = |paired: &LockstepSecondaryReplicas| {
            // If another pair has begun meanwhile, its first epoch is the one to wait for.
            let last_old_epoch = if paired.number == number { ended } else { paired.base };
            paired.acked <= last_old_epoch
        };

        loop {
            // This subscribes before the check, so that no acknowledgement in between is missed.
            let changed = self.epoch_acked.notified();
            if !self.state().paired.as_ref().is_some_and(lacks_epoch) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until one of the volumes has no session with an in-sync replica.
    pub(crate) async fn wait_for_unreachable_volume(&self) {
        let statuses = self.all().into_iter().filter_map(|attached| Some(attached.handle?.status()));
        let mut waits: FuturesUnordered<_> = statuses
            .map(|mut status| async move { status.wait_for(VolumeStatus::is_unreachable).await.is_ok() })
            .collect();
        while let Some(has_become_unreachable) = waits.next().await {
            if has_become_unreachable {
                return;
            }
        }
        // All volumes have been closed.
        pending().await
    }

    fn replicas_on(&self, volume: VolumeId, node: NodeId) -> GuestResult<Vec<ReplicaId>> {
        let replicas = self.disks()?.replicas_on(volume, node);
        if replicas.is_empty() {
            let name = self.name_of(volume);
            return Err(ReplicatedGuestError(format!("{name} has no in-sync replica on its secondary")));
        }
        Ok(replicas)
    }

    /// The guest is paused at the end of an epoch: its later writes belong to the next one. Returns the device state,
    /// preceded by the information about its volumes that the secondary needs to continue from here.
    pub(crate) async fn end_epoch(&self, epoch: u64, devices: Bytes) -> GuestResult<Bytes> {
        let paired = {
            let mut state = self.state();
            let volumes = epoch_volumes(&state.drives);
            let paired = state.paired.as_mut().ok_or_else(not_in_lockstep)?;
            paired.set_volumes(&volumes);
            paired.choose(paired.base + epoch, |volume, node| self.replicas_on(volume, node))?;
            paired.clone()
        };

        let notified = self.announce_epoch(&paired, Some(paired.epoch())).await?;
        pack(&epoch_handovers(paired.ended, notified), &devices)
    }

    /// The secondary has the complete epoch.
    pub(crate) fn mark_acked(&self, epoch: u64) {
        let mut state = self.state();
        if let Some(paired) = &mut state.paired {
            paired.acked = paired.base + epoch;
        }
        drop(state);
        self.epoch_acked.notify_waiters();
    }

    /// The guest continues without its `number`th secondary, unless it has another one by now.
    pub(crate) async fn end_pair(&self, number: u64) {
        let paired = self.state().paired.take_if(|paired| paired.number <= number);
        self.epoch_acked.notify_waiters();
        if let Some(paired) = paired {
            // A volume that is no longer in use does not need to know.
            let _ = self.announce_epoch(&paired, None).await;
        }
    }

    /// Tells the secondary's replicas that an epoch has ended or, with `None`, that the pair has. Returns each volume
    /// with this epoch's replicas that were notified. Others must not be used: they may not keep undo data.
    async fn announce_epoch(
        &self,
        paired: &LockstepSecondaryReplicas,
        epoch: Option<EpochBoundary>,
    ) -> GuestResult<VolumeReplicas> {
        let drives = self.all();
        let announcements = paired.replicas.iter().map(|(volume, _)| {
            let handle =
                drives.iter().find(|attached| attached.volume == *volume).and_then(|attached| attached.handle.as_ref());
            async move {
                match handle {
                    Some(handle) => handle.end_epoch(paired.takeover_candidates(*volume), epoch).await,
                    None => Vec::new(),
                }
            }
        });
        let notified = join_all(announcements).await;

        let mut usable = VolumeReplicas::with_capacity(notified.len());
        for ((volume, replicas), notified) in paired.replicas.iter().zip(notified) {
            let replicas: Vec<_> = replicas.iter().copied().filter(|replica| notified.contains(replica)).collect();
            if replicas.is_empty() {
                return Err(ReplicatedGuestError::new("a disk, or its replica on the secondary, is gone"));
            }
            usable.push((*volume, replicas));
        }
        Ok(usable)
    }
}
