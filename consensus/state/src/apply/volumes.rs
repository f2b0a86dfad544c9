//! Creating, growing and deleting volumes.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::ToString,
};

use super::{
    About, Step,
    snapshots::{how_to_delete, writable},
};
use crate::{
    command::{Outcome, Refusal},
    id::{Generation, PoolId, ReplicaId, VolumeId},
    level::{GROWS_IN_LOCKSTEP_SINCE, GROWS_IN_USE_SINCE},
    limits::{REPLICAS_AT_FIRST_MAX, VOLUMES_MAX},
    spec::{check_name, check_size},
    text::size as sized,
    vm::Phase,
    volume::{Replica, Snapshot, Volume},
};

impl Step<'_> {
    /// All of its replicas are in the set from the start, and their nodes make them when they see the entry. Nobody
    /// writes before that.
    pub(super) fn create_volume(&mut self, name: &str, size: u64, pools: &[PoolId]) -> Result<Outcome, Refusal> {
        check_name("volume", name)?;
        check_size(size)?;
        if self.state.volumes.values().any(|volume| volume.name == name) {
            return Err(Refusal::NameTaken(name.to_string()));
        }
        if pools.is_empty() || pools.len() > REPLICAS_AT_FIRST_MAX {
            let why = format!("{} of them; give 1 to {REPLICAS_AT_FIRST_MAX}, one for each replica", pools.len());
            return Err(Refusal::invalid("pools", why));
        }
        let mut different = BTreeSet::new();
        for pool in pools {
            self.pool(*pool)?;
            if !different.insert(*pool) {
                let why =
                    format!("{} is listed twice; two replicas in one pool are lost together", self.places(&[*pool]));
                return Err(Refusal::invalid("pools", why));
            }
        }
        if self.state.volumes.len() >= VOLUMES_MAX {
            return Err(Refusal::full("volumes", VOLUMES_MAX));
        }
        let mut replicas = BTreeMap::new();
        for pool in pools {
            self.state.last_replica = self.state.last_replica.next();
            replicas.insert(self.state.last_replica, Replica::to_be_made(*pool));
        }
        let id = self.new_volume(name, size, replicas, None);
        let text = format!("volume {name} of {} was created in {}", sized(size), self.places(pools));
        self.event(About { volume: Some(id), ..About::default() }, text);
        Ok(Outcome::VolumeCreated(id))
    }

    /// All of `replicas` are in its set; the first is the authority.
    pub(super) fn new_volume(
        &mut self,
        name: &str,
        size: u64,
        replicas: BTreeMap<ReplicaId, Replica>,
        snapshot: Option<Snapshot>,
    ) -> VolumeId {
        let id = self.state.last_volume.next();
        self.state.last_volume = id;
        let volume = Volume {
            id,
            name: name.to_string(),
            size,
            generation: Generation::default(),
            user: None,
            holder: None,
            set: replicas.keys().copied().collect(),
            authority: replicas.keys().next().copied().unwrap_or_default(),
            replicas,
            version: 1,
            created: self.proposal.at,
            moving: None,
            incomplete: false,
            serial: None,
            rewind: None,
            snapshot,
        };
        self.state.volumes.insert(id, volume);
        id
    }

    /// Nodes that see the volume gone delete their replicas of it.
    pub(super) fn delete_volume(&mut self, id: VolumeId, expect: Generation) -> Result<Outcome, Refusal> {
        let volume = self.volume_at(id, expect)?;
        self.nobodys(volume)?;
        self.at_rest(volume)?;
        self.copied(volume)?;
        let snapshot =
            self.state.volumes.values().find(|it| it.snapshot.as_ref().is_some_and(|snapshot| snapshot.of == id));
        if let Some(snapshot) = snapshot {
            let why = format!(
                "it has snapshots, such as {}; delete them first, this one with `{}`",
                snapshot.name,
                how_to_delete(snapshot)
            );
            return Err(Refusal::volume(volume, why));
        }
        let text = format!("volume {} was deleted", volume.name);
        self.state.volumes.remove(&id);
        self.event(About { volume: Some(id), ..About::default() }, text);
        Ok(Outcome::Done)
    }

    pub(super) fn grow_volume(&mut self, id: VolumeId, size: u64) -> Result<Outcome, Refusal> {
        let volume = self.volume(id)?;
        writable(volume)?;
        check_size(size)?;
        if size <= volume.size {
            let (now, asked) = (sized(volume.size), sized(size));
            return Err(Refusal::volume(volume, format!("it has {now}, and {asked} is not more; a volume only grows")));
        }
        if self.state.level >= GROWS_IN_USE_SINCE {
            self.can_grow_in_use(volume)?;
        } else {
            self.user_rests(volume)?;
        }
        self.at_rest(volume)?;
        let volume = self.volume_mut(id)?;
        volume.size = size;
        if volume.holder.is_some() {
            // A holder began its work with the old size.
            volume.pass_on();
        }
        let text = format!("volume {} has {} now", volume.name, sized(size));
        self.event(About { volume: Some(id), ..About::default() }, text);
        Ok(Outcome::Done)
    }

    /// Checks that its VM, if that runs, has this volume nowhere else: a copy of the guest has a disk of the old size. A secondary gives it
    /// the new one before the guest runs there.
    fn can_grow_in_use(&self, volume: &Volume) -> Result<(), Refusal> {
        let Some(vm) = volume.user.and_then(|vm| self.state.vms.get(&vm)) else { return Ok(()) };
        let name = &vm.spec.name;
        if vm.spec.discs().any(|(disc, _)| disc == volume.id) {
            return Err(Refusal::volume(volume, format!("it is a disc of VM {name}, and those do not grow")));
        }
        if vm.pair.is_some() && self.state.level < GROWS_IN_LOCKSTEP_SINCE {
            let why = format!(
                "VM {name} is in lockstep, and its second node has a disk of the old size; run `pollux vm protect {name} none`, grow the volume, \
                 and protect the VM again"
            );
            return Err(Refusal::volume(volume, why));
        }
        if vm.taken.is_some() {
            // The guest would be lost if its new host could not open a replica that has yet to grow.
            let why = format!(
                "the second node of VM {name} has just taken it over, and has yet to say that it runs; try again in a moment"
            );
            return Err(Refusal::volume(volume, why));
        }
        if matches!(vm.shown_phase(), Phase::Stopped { .. } | Phase::Running { .. }) {
            return Ok(());
        }
        Err(Refusal::volume(volume, format!("VM {name} is moving; wait until it has arrived")))
    }

    /// Checks that no VM has the volume.
    pub(super) fn nobodys(&self, volume: &Volume) -> Result<(), Refusal> {
        let Some(vm) = volume.user.and_then(|vm| self.state.vms.get(&vm)) else { return Ok(()) };
        let (vm, name) = (&vm.spec.name, &volume.name);
        let why = format!("VM {vm} has it; take it away first: `pollux volume detach {name}`");
        Err(Refusal::volume(volume, why))
    }

    /// Checks that no move of the volume is in progress and that nobody works on it without yielding.
    pub(super) fn at_rest(&self, volume: &Volume) -> Result<(), Refusal> {
        if let Some(moving) = &volume.moving {
            let why = format!("operation {} moves a replica of it; wait for that to end, or cancel it", moving.op);
            return Err(Refusal::volume(volume, why));
        }
        self.unoccupied(volume)
    }
}
