//! The volumes of a guest in lockstep: the ends of its epochs (safety rule 13), and their way from one pair to the next (rule 25).
//!
//! The volumes count epochs on across pairs that follow each other, so the copy of the next secondary names one that its replicas can return to.

use bytes::Bytes;
use pollux_replication::GuestError;
use pollux_state::id::{NodeId, ReplicaId, VolumeId};
use pollux_volume::{Epoch, Handover};

use super::{Attached, Drives, Paired, pack, paired::Replicas};

fn not_in_lockstep() -> GuestError {
    GuestError("it is not in lockstep".into())
}

/// The information with which a secondary goes on from the end of `epoch`.
fn as_of(epoch: u64, replicas: Replicas) -> Vec<Handover> {
    let of = |(volume, replicas): (VolumeId, Vec<ReplicaId>)| Handover {
        epoch: Some(epoch),
        replica: replicas.first().copied(),
        replicas,
        volume: Some(volume),
        ..Handover::default()
    };
    replicas.into_iter().map(of).collect()
}

/// The volumes that the guest has, or is about to get.
fn in_epochs(drives: &[Attached]) -> Vec<VolumeId> {
    drives.iter().filter(|attached| !attached.is_let_go).map(|attached| attached.volume).collect()
}

impl Drives {
    /// Lockstep with the `number`th secondary begins: it has an in-sync replica of each volume, and the guest as of the epoch `after`,
    /// unless that is 0.
    pub(in super::super) async fn pair_up(&self, number: u64, secondary: NodeId, after: u64) -> Result<(), GuestError> {
        {
            let mut state = self.state();
            let named = state.named.take().filter(|(node, _)| after > 0 && *node == secondary).map(|(_, named)| named);
            let replicas = named.map_or_else(|| self.all_on(&state.drives, secondary), Ok)?;
            state.paired = Some(Paired::new(number, secondary, replicas, after));
        }
        self.tell_base().await;
        Ok(())
    }

    /// Before the first write in a pair that follows another: the secondary's replicas keep what later writes replace.
    pub(super) async fn tell_base(&self) {
        let paired = self.state().paired.clone().filter(|paired| paired.after > 0 && paired.ended == paired.after);
        if let Some(paired) = paired {
            // A replica that is gone cannot be used, and the first epoch says if none is left.
            let _ = self.tell_epoch(&paired, Some(paired.epoch())).await;
        }
    }

    /// The replicas with which the secondary of the next pair may go on. They are the same for every caller until the guest goes on.
    fn name_replicas(&self, secondary: NodeId) -> Result<(u64, Replicas), GuestError> {
        let mut state = self.state();
        let paired = state.paired.as_ref().ok_or_else(not_in_lockstep)?;
        let ended = paired.ended;
        let named = match state.named.clone().filter(|(node, _)| *node == secondary) {
            Some((_, named)) => named,
            // Its copy names these.
            None if paired.node == secondary => paired.replicas.clone(),
            None => self.all_on(&state.drives, secondary)?,
        };
        state.named = Some((secondary, named.clone()));
        Ok((ended, named))
    }

    /// The state of the last epoch for the secondary of the next pair.
    pub(in super::super) fn for_next_secondary(&self, secondary: NodeId, devices: &Bytes) -> Result<Bytes, GuestError> {
        let (epoch, named) = self.name_replicas(secondary)?;
        pack(&as_of(epoch, named), devices)
    }

    /// The same for its owner, to which the volumes are handed over. Their replicas must be equal: otherwise the secondary's would leave the set.
    pub(in super::super) async fn for_next_owner(
        &self,
        secondary: NodeId,
        devices: &Bytes,
    ) -> Result<Bytes, GuestError> {
        let (_, named) = self.name_replicas(secondary)?;
        let mut said = self.handovers().await?;
        let has = in_epochs(&self.state().drives);
        said.retain(|handover| handover.volume.is_none_or(|volume| has.contains(&volume)));
        for handover in &mut said {
            let its =
                named.iter().find(|(volume, _)| Some(*volume) == handover.volume).filter(|_| handover.seal.is_some());
            let Some((_, replicas)) = its else {
                let name = handover.volume.map(|volume| self.name_of(volume)).unwrap_or_default();
                return Err(GuestError(format!("the replicas of {name} are not known to be equal now; try again")));
            };
            handover.replicas.clone_from(replicas);
        }
        pack(&said, devices)
    }

    /// The pair stays as it is: takes back the volumes if they were handed over.
    pub(in super::super) async fn stay(&self) -> Result<(), GuestError> {
        let away = {
            let mut state = self.state();
            state.named = None;
            state.away
        };
        // The right to write has not left, whatever has become of the VM's generation.
        let under = *self.under.lock().await;
        match under.filter(|_| away) {
            Some(generation) => self.open(generation).await,
            None => Ok(()),
        }
    }

    fn all_on(&self, drives: &[Attached], node: NodeId) -> Result<Replicas, GuestError> {
        in_epochs(drives).into_iter().map(|volume| Ok((volume, self.replicas_on(volume, node)?))).collect()
    }

    /// Waits until the secondary has an epoch that ends after this call, or is gone.
    pub(in super::super) async fn until_covered(&self) {
        let Some((number, ended)) = self.state().paired.as_ref().map(|paired| (paired.number, paired.ended)) else {
            return;
        };
        let lacks = |paired: &Paired| paired.safe <= if paired.number == number { ended } else { paired.after };
        loop {
            let changed = self.covered.notified();
            if !self.state().paired.as_ref().is_some_and(lacks) {
                return;
            }
            changed.await;
        }
    }

    fn replicas_on(&self, volume: VolumeId, node: NodeId) -> Result<Vec<ReplicaId>, GuestError> {
        let there = self.disks()?.replicas_on(volume, node);
        if there.is_empty() {
            return Err(GuestError(format!("{} has no replica in sync on its second node", self.name_of(volume))));
        }
        Ok(there)
    }

    /// The guest is paused at the end of an epoch: its later writes belong to the next one. Returns the device state,
    /// preceded by the information about its volumes that the secondary needs to continue from here.
    pub(in super::super) async fn end_epoch(&self, epoch: u64, state: Bytes) -> Result<Bytes, GuestError> {
        let paired = {
            let mut state = self.state();
            let volumes = in_epochs(&state.drives);
            let paired = state.paired.as_mut().ok_or_else(not_in_lockstep)?;
            paired.follow(&volumes);
            paired.choose(paired.after + epoch, |volume, node| self.replicas_on(volume, node))?;
            paired.clone()
        };
        let told = self.tell_epoch(&paired, Some(paired.epoch())).await?;
        pack(&as_of(paired.ended, told), &state)
    }

    /// The secondary has the complete epoch.
    pub(in super::super) fn is_safe(&self, epoch: u64) {
        let mut state = self.state();
        if let Some(paired) = &mut state.paired {
            paired.safe = paired.after + epoch;
        }
        drop(state);
        self.covered.notify_waiters();
    }

    /// The guest continues without its `number`th secondary, unless it has another one by now.
    pub(in super::super) async fn part(&self, number: u64) {
        let paired = self.state().paired.take_if(|paired| paired.number <= number);
        self.covered.notify_waiters();
        if let Some(paired) = paired {
            // A volume that is no longer in use does not need to know.
            let _ = self.tell_epoch(&paired, None).await;
        }
    }

    /// Returns each volume with the replicas of this epoch that were told of it. Another one must not be used: it may not
    /// keep what later writes replace.
    async fn tell_epoch(&self, paired: &Paired, epoch: Option<Epoch>) -> Result<Replicas, GuestError> {
        let drives = self.all();
        let told = paired.replicas.iter().map(|(volume, _)| {
            let used = drives.iter().find(|attached| attached.volume == *volume).and_then(|it| it.used.as_ref());
            async move {
                match used {
                    Some(used) => used.end_epoch(paired.all_of(*volume), epoch).await,
                    None => Vec::new(),
                }
            }
        });
        let told = futures::future::join_all(told).await;
        let known = paired.replicas.iter().zip(told).map(|((volume, replicas), told)| {
            (*volume, replicas.iter().copied().filter(|replica| told.contains(replica)).collect::<Vec<_>>())
        });
        let known: Vec<_> = known.collect();
        let all = known.iter().all(|(_, replicas)| !replicas.is_empty());
        if all { Ok(known) } else { Err(GuestError("a disk, or its replica on the second node, is gone".into())) }
    }
}
