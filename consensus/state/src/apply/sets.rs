//! Replicas and the in-sync set (safety rules 12, 14 and 15).
//!
//! The set never becomes empty. Only the volume's writer, in the current incarnation of its node, reports replicas that
//! fall behind or have caught up; its generation and the version of the set that it knows are compared. Users add
//! replicas, which start outside the set, and remove them.

use alloc::{format, string::String};

use super::{About, Step, responsible};
use crate::{
    command::{Outcome, Refusal},
    frozen::LEFT_SET,
    id::{Generation, PoolId, ReplicaId, VolumeId},
    limits::{FAILED_MAX, REPLICAS_MAX},
    text::clip,
    volume::{Replica, Volume},
};

impl Step<'_> {
    pub(super) fn replica_made(&mut self, id: VolumeId, replica: ReplicaId) -> Result<Outcome, Refusal> {
        let known = self.own_replica(id, replica)?;
        if known.is_sound() {
            return Ok(Outcome::Done);
        }
        let again = known.made;
        let it = self.replica_mut(id, replica)?;
        (it.made, it.failed) = (true, None);
        let how = if again { "is in order again" } else { "was made" };
        self.event_of_replica(id, replica, |place, volume| format!("the replica of volume {volume} in {place} {how}"));
        Ok(Outcome::Done)
    }

    /// The writer decides what this means for the set.
    pub(super) fn replica_failed(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        reason: &str,
    ) -> Result<Outcome, Refusal> {
        let reason = clip(reason, FAILED_MAX);
        if self.own_replica(id, replica)?.failed.as_ref() == Some(&reason) {
            return Ok(Outcome::Done);
        }
        self.replica_mut(id, replica)?.failed = Some(reason.clone());
        self.event_of_replica(id, replica, |place, volume| {
            format!("the replica of volume {volume} in {place} cannot be used: {reason}")
        });
        Ok(Outcome::Done)
    }

    pub(super) fn add_replica(&mut self, id: VolumeId, pool: PoolId, version: u64) -> Result<Outcome, Refusal> {
        let volume = self.volume_of(id, version)?;
        self.room_for_replica(volume, pool)?;
        let replica = self.new_replica(id, pool)?;
        self.event_of_replica(id, replica, |place, volume| format!("volume {volume} gets a replica in {place}"));
        Ok(Outcome::ReplicaAdded(replica))
    }

    pub(super) fn remove_replica(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        version: u64,
    ) -> Result<Outcome, Refusal> {
        let volume = self.volume_of(id, version)?;
        self.known_replica(volume, replica)?;
        if let Some(moving) = volume.moving.filter(|moving| replica == moving.from || replica == moving.to) {
            let why = format!("operation {} moves that replica; wait for it to end, or cancel it", moving.op);
            return Err(Refusal::volume(volume, why));
        }
        self.spare(volume, replica)?;
        self.copied(volume)?;
        self.event_of_replica(id, replica, |place, volume| {
            format!("the replica of volume {volume} in {place} was removed")
        });
        let version = self.volume_mut(id)?.forget(|id| id == replica);
        Ok(Outcome::Set(version))
    }

    /// Nobody may be writing to those that are given up, which the leader has looked for, and nobody to this one.
    pub(super) fn accept_replica(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        expect: Generation,
        version: u64,
        operator: &str,
    ) -> Result<Outcome, Refusal> {
        self.volume_at(id, expect)?;
        let volume = self.volume_of(id, version)?;
        let known = self.known_replica(volume, replica)?;
        let place = self.state.place_of(known.pool);
        if volume.set.contains(&replica) {
            return Err(Refusal::volume(
                volume,
                format!("its replica in {place} is in sync: there is nothing to accept"),
            ));
        }
        if !known.is_sound() {
            return Err(Refusal::volume(volume, format!("its replica in {place} cannot be used itself")));
        }
        if known.filling {
            let why = format!("its replica in {place} was never in sync, and holds only a part of it");
            return Err(Refusal::volume(volume, why));
        }
        if let Some(moving) = volume.moving {
            let why = format!("operation {} moves a replica of it; cancel that first", moving.op);
            return Err(Refusal::volume(volume, why));
        }
        self.user_rests(volume)?;
        let operator = responsible(operator, "say who declares it lost")?;
        let text = format!(
            "{operator} declared the in-sync replicas of volume {} lost; the replica in {place} is used from now on",
            volume.name
        );
        self.event(About { volume: Some(id), ..About::default() }, text);
        let volume = self.volume_mut(id)?;
        if volume.holder.is_some() {
            // The leader does not hear its node.
            volume.pass_on();
        }
        volume.replicas.retain(|id, _| *id == replica);
        let version = volume.change_set(|set| *set = [replica].into());
        Ok(Outcome::Set(version))
    }

    pub(super) fn leave_set(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        generation: Generation,
        version: u64,
        why: &str,
    ) -> Result<Outcome, Refusal> {
        let volume = self.written(id, generation, version)?;
        self.known_replica(volume, replica)?;
        let member = volume.set.contains(&replica);
        if member && volume.set.len() == 1 {
            let place = self.state.place_of_replica(volume, replica);
            return Err(Refusal::volume(
                volume,
                format!("its replica in {place} is the last in sync, and cannot leave"),
            ));
        }
        let version = self.volume_mut(id)?.change_set(|set| {
            set.remove(&replica);
        });
        if member {
            self.event_of_replica(id, replica, |place, volume| {
                format!("the replica of volume {volume} in {place} {LEFT_SET}: {why}")
            });
        }
        Ok(Outcome::Set(version))
    }

    pub(super) fn join_set(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        generation: Generation,
        version: u64,
    ) -> Result<Outcome, Refusal> {
        let volume = self.written(id, generation, version)?;
        let known = self.known_replica(volume, replica)?;
        let place = self.state.place_of(known.pool);
        if let Some(reason) = &known.failed {
            return Err(Refusal::volume(volume, format!("its replica in {place} cannot be used: {reason}")));
        }
        if !known.made {
            return Err(Refusal::volume(volume, format!("its replica in {place} does not exist yet")));
        }
        if volume.set.contains(&replica) {
            return Err(Refusal::volume(volume, format!("its replica in {place} is in sync already")));
        }
        self.replica_mut(id, replica)?.filling = false;
        let version = self.volume_mut(id)?.change_set(|set| {
            set.insert(replica);
        });
        self.event_of_replica(id, replica, |place, volume| {
            format!("the replica of volume {volume} in {place} is in sync")
        });
        Ok(Outcome::Set(version))
    }

    /// The volume, if the proposer has the right to write to it at this generation and knows the current set.
    pub(super) fn written(&self, id: VolumeId, generation: Generation, version: u64) -> Result<&Volume, Refusal> {
        self.volume_at(id, generation)?;
        let volume = self.volume_of(id, version)?;
        self.is_writer(volume)?;
        Ok(volume)
    }

    /// Checks that the proposer has the right to write to it.
    pub(super) fn is_writer(&self, volume: &Volume) -> Result<(), Refusal> {
        let by = self.proposal.by;
        let why: String = match self.state.writer(volume) {
            Some(writer) if writer.node == by && self.state.lives(writer) => return Ok(()),
            Some(writer) if writer.node == by => format!("its last writer, {writer}, has ended"),
            Some(writer) => format!("{} writes to it", self.node_name(writer.node)),
            None => "nobody writes to it now".into(),
        };
        Err(Refusal::not_the_writer(volume, by, why))
    }

    pub(super) fn known_replica<'a>(&self, volume: &'a Volume, replica: ReplicaId) -> Result<&'a Replica, Refusal> {
        let unknown = || Refusal::NoSuchReplica { volume: volume.name.clone(), replica };
        volume.replicas.get(&replica).ok_or_else(unknown)
    }

    /// Checks that the volume can do without this replica.
    pub(super) fn spare(&self, volume: &Volume, replica: ReplicaId) -> Result<(), Refusal> {
        if volume.can_spare(|id| id == replica) {
            return Ok(());
        }
        let place = self.state.place_of_replica(volume, replica);
        let why =
            format!("its replica in {place} is the last in sync that can be used; without it everything would be lost");
        Err(Refusal::volume(volume, why))
    }

    pub(super) fn room_for_replica(&self, volume: &Volume, pool: PoolId) -> Result<(), Refusal> {
        self.pool(pool)?;
        if volume.replicas.values().any(|replica| replica.pool == pool) {
            let why = format!("it has a replica in {} already; choose another pool", self.state.place_of(pool));
            return Err(Refusal::volume(volume, why));
        }
        if volume.replicas.len() >= REPLICAS_MAX {
            let why = format!("it has {REPLICAS_MAX} replicas, and none has more; remove one first");
            return Err(Refusal::volume(volume, why));
        }
        Ok(())
    }

    /// Adds a replica outside the set. The version rises, so that of two proposers that saw the same replicas one is
    /// refused.
    pub(super) fn new_replica(&mut self, id: VolumeId, pool: PoolId) -> Result<ReplicaId, Refusal> {
        let replica = self.state.last_replica.next();
        let volume = self.volume_mut(id)?;
        volume.replicas.insert(replica, Replica { filling: true, ..Replica::to_be_made(pool) });
        volume.change_set(|_| {});
        self.state.last_replica = replica;
        Ok(replica)
    }

    /// A replica in one of the proposer's own pools.
    fn own_replica(&self, id: VolumeId, replica: ReplicaId) -> Result<&Replica, Refusal> {
        let volume = self.volume(id)?;
        let known = self.known_replica(volume, replica)?;
        let (by, node) = (self.proposal.by, self.state.node_of_replica(volume, replica));
        if node != Some(by) {
            let why = format!("its replica in {} is another node's", self.state.place_of(known.pool));
            return Err(Refusal::volume(volume, why));
        }
        Ok(known)
    }

    fn replica_mut(&mut self, id: VolumeId, replica: ReplicaId) -> Result<&mut Replica, Refusal> {
        let volume = self.volume_mut(id)?;
        let unknown = Refusal::NoSuchReplica { volume: volume.name.clone(), replica };
        volume.replicas.get_mut(&replica).ok_or(unknown)
    }

    /// Call it before the replica is removed, while its place is still known.
    pub(super) fn event_of_replica(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        text: impl FnOnce(&str, &str) -> String,
    ) {
        let Some(volume) = self.state.volumes.get(&id) else { return };
        let node = self.state.node_of_replica(volume, replica);
        let text = text(&self.state.place_of_replica(volume, replica), &volume.name);
        self.event(About { node, volume: Some(id), ..About::default() }, text);
    }
}
