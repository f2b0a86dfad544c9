//! Creating, growing and deleting volumes.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::ToString,
};

use super::{
    ApplyResult, EventSubject, LogEntryApplier,
    images::check_not_in_image,
    volume_snapshots::{check_writable, delete_command},
};
use crate::{
    annotations::AnnotationChange,
    command::{ApplyOutcome, Refusal},
    feature_level::{BOOTED_VOLUMES_SINCE, LOCKSTEP_GROW_SINCE, ONLINE_GROW_SINCE},
    id::{Generation, PoolId, ReplicaId, VolumeId},
    limits::{ClusterLimits, INITIAL_REPLICAS_MAX},
    text_sanitizing::size as sized,
    validation::{check_name, check_size},
    vm::VmOwnershipPhase,
    volume::{Replica, Volume, VolumeSnapshot},
};

impl LogEntryApplier<'_> {
    /// Creates an empty volume with a replica in each of `pools`. All start in the in-sync set, and their nodes create
    /// them when they see the entry. Nothing is written before that.
    pub(super) fn create_volume(&mut self, name: &str, size: u64, pools: &[PoolId]) -> ApplyResult {
        let id = self.add_volume(name, size, pools, None)?;
        self.set_has_booted(id, false);
        let text = format!("volume {name} of {} was created in {}", sized(size), self.pool_locations(pools));
        self.record_event(EventSubject::volume(id), text);
        Ok(ApplyOutcome::VolumeCreated(id))
    }

    /// Adds a volume whose replicas are yet to be created.
    pub(super) fn add_volume(
        &mut self,
        name: &str,
        size: u64,
        pools: &[PoolId],
        adopted_image: Option<&str>,
    ) -> Result<VolumeId, Refusal> {
        check_name("volume", name)?;
        check_size(size)?;
        self.check_volume_name_free(name)?;
        self.check_initial_pools(pools)?;
        let max = ClusterLimits::at_level(self.state.level).volumes;
        if self.state.volumes.len() >= max {
            return Err(Refusal::limit_reached("volumes", max));
        }

        let mut replicas = BTreeMap::new();
        for pool in pools {
            let replica = Replica { adopted_image: adopted_image.map(Into::into), ..Replica::pending(*pool) };
            replicas.insert(self.next_replica_id(), replica);
        }
        Ok(self.new_volume(name, size, replicas, None))
    }

    pub(super) fn set_has_booted(&mut self, id: VolumeId, has_booted: bool) {
        if self.state.level >= BOOTED_VOLUMES_SINCE
            && let Some(volume) = self.state.volumes.get_mut(&id)
        {
            volume.has_booted = Some(has_booted);
        }
    }

    fn check_initial_pools(&self, pools: &[PoolId]) -> Result<(), Refusal> {
        if pools.is_empty() || pools.len() > INITIAL_REPLICAS_MAX {
            let reason = format!("{} of them; give 1 to {INITIAL_REPLICAS_MAX}, one for each replica", pools.len());
            return Err(Refusal::invalid("pools", reason));
        }
        let mut seen = BTreeSet::new();
        for pool in pools {
            self.pool(*pool)?;
            if !seen.insert(*pool) {
                let location = self.state.pool_location(*pool);
                let reason = format!("{location} is listed twice; two replicas in one pool are lost together");
                return Err(Refusal::invalid("pools", reason));
            }
        }
        Ok(())
    }

    pub(super) fn check_volume_name_free(&self, name: &str) -> Result<(), Refusal> {
        if self.state.volume_named(name).is_some() {
            return Err(Refusal::NameTaken(name.to_string()));
        }
        Ok(())
    }

    pub(super) fn next_replica_id(&mut self) -> ReplicaId {
        self.state.last_replica_id = self.state.last_replica_id.next();
        self.state.last_replica_id
    }

    /// Adds a volume under a new ID. All of `replicas` are in its in-sync set; the first is the authority.
    pub(super) fn new_volume(
        &mut self,
        name: &str,
        size: u64,
        replicas: BTreeMap<ReplicaId, Replica>,
        snapshot: Option<VolumeSnapshot>,
    ) -> VolumeId {
        let id = self.state.last_volume_id.next();
        self.state.last_volume_id = id;
        let volume = Volume {
            id,
            name: name.to_string(),
            size,
            generation: Generation::default(),
            attached_vm: None,
            hold: None,
            in_sync: replicas.keys().copied().collect(),
            authoritative_replica: replicas.keys().next().copied().unwrap_or_default(),
            replicas,
            set_version: 1,
            created_at: self.proposal.at,
            migration: None,
            import_incomplete: false,
            serial: None,
            rewind: None,
            missing_replica_count: 0,
            mismatched: BTreeSet::new(),
            outvoted: BTreeSet::new(),
            user_placement_index: None,
            named_after: None,
            has_booted: None,
            restore: None,
            annotations: None,
            image: None,
            snapshot,
        };
        self.state.volumes.insert(id, volume);
        id
    }

    /// Deletes a volume that nothing uses or depends on. Nodes that see it gone delete their replicas of it.
    pub(super) fn delete_volume(&mut self, id: VolumeId, expect: Generation) -> ApplyResult {
        let volume = self.volume_at_generation(id, expect)?;
        check_not_in_image(volume)?;
        self.check_unattached(volume)?;
        self.check_no_migration_or_blocking_hold(volume)?;
        // A clone that is yet to be created needs this volume as its source.
        self.check_no_pending_copies(volume)?;
        if let Some(snapshot) = self.state.snapshots_of(id).next() {
            let name = &snapshot.name;
            let command = delete_command(snapshot);
            let reason = format!("it has snapshots, such as {name}; delete them first, this one with `{command}`");
            return Err(Refusal::wrong_volume_state(volume, reason));
        }

        let text = format!("volume {} was deleted", volume.name);
        self.state.volumes.remove(&id);
        self.record_event(EventSubject::volume(id), text);
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn annotate_volume(&mut self, id: VolumeId, change: &AnnotationChange) -> ApplyResult {
        let volume = self.volume(id)?;
        check_writable(volume)?;
        let annotations = volume.annotations().clone().with_change(self.with_handover(volume.annotations(), change));
        annotations.validate()?;
        if !annotations.notes.is_empty() {
            return Err(Refusal::wrong_volume_state(volume, "only VMs and images have notes"));
        }
        // The VM's tags count while it is attached, so the volume's own may be removed, but none added.
        if volume.attached_vm.is_some() && !annotations.tags.is_subset(&volume.annotations().tags) {
            return Err(Refusal::wrong_volume_state(volume, "it has the tags of its VM; change those"));
        }

        self.volume_mut(id)?.annotations = annotations.boxed();
        Ok(ApplyOutcome::Done)
    }

    /// Records a larger size. The nodes see it and extend their replicas.
    pub(super) fn grow_volume(&mut self, id: VolumeId, size: u64) -> ApplyResult {
        let volume = self.volume(id)?;
        check_writable(volume)?;
        check_size(size)?;
        if size <= volume.size {
            let now = sized(volume.size);
            let requested = sized(size);
            let why = format!("its size is {now}, and {requested} is not larger; a volume can only grow");
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        // Older daemons cannot grow the disk of a running guest.
        if self.state.level >= ONLINE_GROW_SINCE {
            self.check_online_grow(volume)?;
        } else {
            self.check_vm_stopped(volume)?;
        }
        self.check_no_migration_or_blocking_hold(volume)?;

        let volume = self.volume_mut(id)?;
        volume.size = size;
        if volume.hold.is_some() {
            // A holder began its work with the old size. The new generation ends its hold, such as for a resync or a
            // backup.
            volume.bump_generation();
        }
        let text = format!("volume {} was grown to {}", volume.name, sized(size));
        self.record_event(EventSubject::volume(id), text);
        Ok(ApplyOutcome::Done)
    }

    /// Checks that a volume can grow while it is attached. No other copy of a running guest may have it, since that
    /// would have the old size. A secondary is no obstacle: it applies the new size before the guest runs there.
    fn check_online_grow(&self, volume: &Volume) -> Result<(), Refusal> {
        let Some(vm) = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm)) else { return Ok(()) };
        let name = &vm.spec.name;
        if vm.spec.isos().any(|(iso, _)| iso == volume.id) {
            return Err(Refusal::wrong_volume_state(volume, format!("it is an ISO in VM {name}, and cannot grow")));
        }
        if vm.phase.owner().is_some() && vm.spec.is_sata(volume.id) {
            // At the next reset of the link, Linux detaches a SATA disk whose size has changed.
            let reason = format!("it is a SATA disk, which cannot grow while its guest runs; stop VM {name} first");
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        if vm.pair.is_some() && self.state.level < LOCKSTEP_GROW_SINCE {
            let reason = format!(
                "VM {name} is in lockstep, and its secondary has a disk of the old size; run `pollux vm protect \
                 {name} none`, grow the volume, and protect the VM again"
            );
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        if vm.takeover.is_some() {
            // The guest would be lost if its new host could not open a replica that has yet to grow.
            let reason = format!(
                "the secondary of VM {name} has just taken over and not yet confirmed that it runs; try again in a \
                 moment"
            );
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        // The target of a migration has a disk of the old size. `display_phase` also shows a migration in lockstep.
        if matches!(vm.display_phase(), VmOwnershipPhase::Stopped { .. } | VmOwnershipPhase::Running { .. }) {
            return Ok(());
        }
        Err(Refusal::wrong_volume_state(volume, format!("VM {name} is migrating; wait for that to finish")))
    }

    /// Checks that the volume is not attached to a VM.
    pub(super) fn check_unattached(&self, volume: &Volume) -> Result<(), Refusal> {
        let Some(vm) = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm)) else { return Ok(()) };
        let vm = &vm.spec.name;
        let name = &volume.name;
        let reason = format!("it is attached to VM {vm}; detach it first: `pollux volume detach {name}`");
        Err(Refusal::wrong_volume_state(volume, reason))
    }

    /// Checks that the volume is not migrating and has no hold that must not be interrupted.
    pub(super) fn check_no_migration_or_blocking_hold(&self, volume: &Volume) -> Result<(), Refusal> {
        if let Some(moving) = &volume.migration {
            let reason = format!(
                "operation {} is migrating one of its replicas; wait for that to finish, or cancel it",
                moving.op
            );
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        self.check_no_blocking_hold(volume)
    }
}
