//! Adds, clones, caches and deletes images.

use alloc::{boxed::Box, collections::BTreeSet, format, vec::Vec};

use super::{
    ApplyResult, EventSubject, LogEntryApplier, lookup::VolumeTerm, restores::check_restored,
    volume_holds::check_import_finished, volume_snapshots::check_writable,
};
use crate::{
    annotations::Annotations,
    command::{ApplyOutcome, ImageCommand, Refusal},
    id::{Generation, PoolId, ReplicaId, VmId, VolumeId},
    image::{CachedImageVolume, Image, ImageUefi, Template},
    limits::{CACHED_IMAGES_MAX, IMAGES_MAX, NAME_MAX},
    text_sanitizing::clip,
    validation::check_name,
    vm::{AttachedDisk, DiskRole, VmSpec},
    volume::Volume,
};

/// Refuses a volume of an image.
pub(super) fn check_not_in_image(volume: &Volume) -> Result<(), Refusal> {
    let Some(image) = &volume.image else { return Ok(()) };
    Err(Refusal::wrong_volume_state(
        volume,
        format!("it belongs to image {image}, and is read-only; see `pollux image --help`"),
    ))
}

impl LogEntryApplier<'_> {
    pub(super) fn apply_image_command(&mut self, command: &ImageCommand) -> ApplyResult {
        match command {
            ImageCommand::AddImage { name, volumes, vm, annotations, uefi } => {
                self.add_image(name, volumes, *vm, annotations, *uefi)
            }
            ImageCommand::DeleteImage { name } => self.delete_image(name),
            ImageCommand::CloneImage { of, name, size, pools } => self.clone_image(*of, name, *size, pools),
            ImageCommand::CacheImage { of, volume, expect } => self.cache_image(*of, *volume, *expect),
            ImageCommand::UncacheImage { replica } => {
                self.state.images.cached.remove(replica);
                Ok(ApplyOutcome::Done)
            }
        }
    }

    /// Turns one volume into an image, or the disks of `vm` into a template. That VM is deleted.
    fn add_image(
        &mut self,
        name: &str,
        volumes: &[AttachedDisk],
        vm: Option<VmId>,
        annotations: &Annotations,
        uefi: Option<ImageUefi>,
    ) -> ApplyResult {
        check_name("image", name)?;
        annotations.validate()?;
        if self.state.images.by_name.contains_key(name) {
            return Err(Refusal::NameTaken(name.into()));
        }
        if self.state.images.by_name.len() >= IMAGES_MAX {
            return Err(Refusal::limit_reached("images", IMAGES_MAX));
        }

        let template = match (vm, volumes) {
            (Some(_), _) if uefi.is_some() => {
                return Err(Refusal::invalid(
                    "firmware",
                    "a template has that of its VM; change it with `pollux vm set`",
                ));
            }
            (Some(vm), _) => Some(self.template_of(vm, volumes)?),
            (None, [AttachedDisk { volume, role: DiskRole::Data | DiskRole::Iso(_) }]) => {
                self.check_unattached(self.volume(*volume)?)?;
                None
            }
            (None, _) => return Err(Refusal::invalid("image", "give one disk or ISO, or a VM")),
        };
        for disk in volumes {
            // An image is read-only, so its volumes must be complete and have no work in progress.
            self.check_can_become_image(self.volume(disk.volume)?)?;
        }

        if let Some(vm) = vm {
            self.delete_vm(vm)?;
        }
        for disk in volumes {
            let volume = self.volume_mut(disk.volume)?;
            volume.image = Some(name.into());
            volume.annotations = None;
        }

        let image = Image {
            volumes: volumes.into(),
            template,
            uefi,
            annotations: annotations.clone(),
            created: self.proposal.at,
        };
        self.state.images.by_name.insert(name.into(), image.into());
        self.record_event(EventSubject::default(), format!("image {name} was added"));
        Ok(ApplyOutcome::Done)
    }

    /// The settings for VMs that are created from a template of `vm`. `volumes` are the disks that the template keeps.
    fn template_of(&self, vm: VmId, volumes: &[AttachedDisk]) -> Result<Box<Template>, Refusal> {
        let spec = &self.stopped_vm(vm)?.spec;
        let is_chosen =
            |disk: &&AttachedDisk| volumes.contains(disk) && matches!(disk.role, DiskRole::Data | DiskRole::Firmware);
        let are_own_disks_in_order = spec.disks.iter().filter(is_chosen).eq(volumes);
        if !are_own_disks_in_order || !volumes.iter().any(|disk| disk.role == DiskRole::Data) {
            return Err(Refusal::invalid("image", format!("it needs at least one of the disks of VM {}", spec.name)));
        }

        let mut settings = spec.clone();
        // The layout names disks by position, so it has to be adjusted for each one that is left out.
        if spec.disk_layout.is_some() {
            for left_out in spec.disks.iter().filter(|disk| !volumes.contains(disk)) {
                settings.remove_volume(left_out.volume);
            }
        }

        // The UUID and the TPM's state identify one machine, so clones must not inherit them.
        let settings = VmSpec { disks: volumes.into(), uuid: None, annotations: None, ..settings };
        Ok(Box::new(Template { spec: settings.assign_ports(), tpm: spec.tpm().is_some() }))
    }

    /// Checks that a volume has all of its data, and that nothing will change it.
    fn check_can_become_image(&self, volume: &Volume) -> Result<(), Refusal> {
        check_writable(volume)?;
        check_import_finished(volume)?;
        check_restored(volume)?;
        self.check_no_migration_or_blocking_hold(volume)?;
        // A rewound replica has undone writes after a takeover that the other replicas still have.
        let reason = if self.state.snapshots_of(volume.id).next().is_some() {
            "it has snapshots; delete them first, or use a clone"
        } else if volume.rewound_replica().is_some() || volume.has_mismatch() {
            "its replicas differ; see `pollux volume show`"
        } else if volume.pending_replicas().next().is_some() {
            "its replicas do not exist yet; try again in a moment"
        } else {
            return Ok(());
        };
        Err(Refusal::wrong_volume_state(volume, reason))
    }

    fn delete_image(&mut self, name: &str) -> ApplyResult {
        let image = self.state.images.by_name.get(name).ok_or_else(|| Refusal::NoSuchImage(clip(name, NAME_MAX)))?;
        let volumes: BTreeSet<VolumeId> = image.volumes.iter().map(|disk| disk.volume).collect();

        // A cached copy is the image's data in another pool. It goes with the image, so no clone may still need it.
        let is_cached = |source: ReplicaId| {
            self.state.images.cached.get(&source).is_some_and(|cached| volumes.contains(&cached.image_volume))
        };
        let needs_cached_copy = |clone: &&Volume| {
            clone.replicas.values().any(|replica| !replica.is_created && replica.cloned_from.is_some_and(is_cached))
        };
        if let Some(clone) = self.state.volumes.find(VolumeTerm::AwaitsClone).find(needs_cached_copy) {
            return Err(Refusal::wrong_volume_state(
                clone,
                format!("it is being cloned from image {name}; try again in a moment"),
            ));
        }
        for id in &volumes {
            let volume = self.volume(*id)?;
            self.check_no_migration_or_blocking_hold(volume)?;
            self.check_no_pending_copies(volume)?;
        }

        for id in &volumes {
            self.state.volumes.remove(id);
        }
        // VMs in the recycle bin cannot be undeleted without their disks.
        self.purge_vms_with(&volumes);
        self.state.images.cached.retain(|_, cached| !volumes.contains(&cached.image_volume));
        self.state.images.by_name.remove(name);
        self.record_event(EventSubject::default(), format!("image {name} was deleted"));
        Ok(ApplyOutcome::Done)
    }

    fn image_volume(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        let volume = self.volume(id)?;
        if volume.image.is_none() {
            return Err(Refusal::wrong_volume_state(volume, "it is not part of an image"));
        }
        Ok(volume)
    }

    /// Creates a volume from the image volume `of`. Each replica is cloned within its pool, so each pool needs a
    /// replica or a cached copy of the image.
    fn clone_image(&mut self, of: VolumeId, name: &str, size: u64, pools: &[PoolId]) -> ApplyResult {
        let image = self.image_volume(of)?;
        if size < image.size {
            return Err(Refusal::invalid("size", format!("{size} bytes; the image has {}", image.size)));
        }

        let mut sources = Vec::new();
        for &pool in pools {
            let Some(source) = self.state.clone_source_in(image, pool) else {
                return Err(Refusal::wrong_volume_state(
                    image,
                    format!("{} has no copy of it", self.state.pool_location(pool)),
                ));
            };
            sources.push((pool, source));
        }
        let serial = image.serial.clone();

        let created = self.create_volume(name, size, pools)?;
        let clone = self.volume_mut(self.state.last_volume_id)?;
        clone.serial = serial;
        for replica in clone.replicas.values_mut() {
            // The replica's node creates it as a copy of this source instead of empty.
            replica.cloned_from = sources.iter().find(|(pool, _)| *pool == replica.pool).map(|(_, source)| *source);
        }
        Ok(created)
    }

    /// Turns the volume `id`, which was filled with the image's data, into a cached copy in its pool.
    fn cache_image(&mut self, image_volume: VolumeId, id: VolumeId, expect: Generation) -> ApplyResult {
        let image = self.image_volume(image_volume)?;
        let copy = self.volume_at_generation(id, expect)?;
        self.check_unattached(copy)?;
        self.check_can_become_image(copy)?;
        let is_single_full_copy = copy.replicas.len() == 1 && copy.size == image.size;
        let (replica, pool) = match copy.replicas.first_key_value() {
            Some((id, replica)) if is_single_full_copy && replica.is_healthy() => (*id, replica.pool),
            Some(_) | None => {
                return Err(Refusal::wrong_volume_state(
                    copy,
                    "a cached image needs one healthy replica of the image's size",
                ));
            }
        };
        if self.state.images.cached.len() >= CACHED_IMAGES_MAX {
            return Err(Refusal::limit_reached("cached images", CACHED_IMAGES_MAX));
        }

        let name = image.image.clone().unwrap_or_default();
        let location = self.state.pool_location(pool);
        // Only the volume's record goes. Its replica stays in the pool as the cached copy.
        self.state.volumes.remove(&id);
        self.state.images.cached.insert(replica, CachedImageVolume { image_volume, pool, filled_as: id });
        self.record_event(EventSubject::default(), format!("image {name} was copied to {location}"));
        Ok(ApplyOutcome::Done)
    }
}
