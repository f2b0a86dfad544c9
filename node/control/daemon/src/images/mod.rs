//! API handlers for images (ADR 0059).

mod new_vm;
mod new_volume;

use pollux_api::{AddImage, ApiError, CreateNic, CreateVm, ErrorCode, Firmware, ImageKind, ImageView, UserRole};
use pollux_cloud_init::cidata;
use pollux_http::caller;
use pollux_state::{
    ClusterState, Command, ImageCommand, VolumeCommand,
    id::{VmId, VolumeId},
    image::{Image, ImageUefi},
    vm::{AttachedDisk, DiskRole, Vm},
    volume::Volume,
};

use crate::{
    name_lookup::{find_vm, not_found},
    services::ImageService,
    storage::find_volume,
    vms::{
        clone_identity::{read_seed, seed_candidates},
        spec_conversions::{annotations_from_api, settings_to_api},
    },
};

impl ImageService {
    pub(crate) async fn images(&self) -> Result<Vec<ImageView>, ApiError> {
        let state = self.cluster.applied();
        Ok(state.images.by_name.iter().map(|(name, image)| view(&state, name, image)).collect())
    }

    pub(crate) async fn image(&self, name: &str) -> Result<ImageView, ApiError> {
        let state = self.cluster.applied();
        Ok(view(&state, name, find_image(&state, name)?))
    }

    /// Turns a volume into a read-only image, or a stopped VM into a template: an image with the VM's settings.
    pub(crate) async fn add_image(&self, request: AddImage) -> Result<ImageView, ApiError> {
        let state = self.cluster.current_state().await;
        let (volumes, vm) = match (&request.volume, &request.vm) {
            (Some(volume), None) => {
                let volume = find_volume(&state, volume)?.id;
                let disk = if request.iso { AttachedDisk::iso(volume, 0) } else { AttachedDisk::data(volume) };
                (vec![disk], None)
            }
            (None, Some(vm)) => {
                caller::require_role(UserRole::Admin, "turn a VM into a template")?;
                let vm = find_vm(&state, vm)?;
                (self.template_disks(&state, vm).await?, Some(vm.id))
            }
            _ => return Err(ApiError::invalid("name either a volume or a VM")),
        };

        check_not_private(&state, &request, &volumes)?;

        let mut commands = Vec::new();
        if vm.is_some() {
            // The guest's fstab may name its disks by their serial numbers, which clones inherit once they are
            // explicit.
            for volume in volumes.iter().filter_map(|disk| state.volumes.get(&disk.volume)) {
                commands.push(VolumeCommand::SetSerial { volume: volume.id, serial: volume.serial() }.into());
            }
        }
        let ids: Vec<_> = volumes.iter().map(|disk| disk.volume).collect();
        commands.push(add_command(&request, volumes, vm));
        // The dry run comes first, so that a refused image changes nothing.
        self.cluster.dry_run(&state, &commands)?;

        // Each pool later clones its own replica, so all replicas must have the same content.
        Box::pin(self.resync_replicas(&ids)).await?;
        for command in commands {
            self.cluster.propose(command).await?;
        }
        self.image(&request.name).await
    }

    pub(crate) async fn delete_image(&self, name: &str) -> Result<ImageView, ApiError> {
        let state = self.cluster.current_state().await;
        let last = view(&state, name, find_image(&state, name)?);
        self.cluster.propose(ImageCommand::DeleteImage { name: name.to_owned() }.into()).await?;
        Ok(last)
    }

    /// The disks that a template keeps. Each VM that is made from it gets its own cloud-init disk and TPM.
    async fn template_disks(&self, state: &ClusterState, vm: &Vm) -> Result<Vec<AttachedDisk>, ApiError> {
        let seeds = Box::pin(self.cloud_init_disks(state, vm)).await?;
        let is_kept = |disk: &&AttachedDisk| match disk.role {
            DiskRole::Data => !seeds.contains(&disk.volume),
            DiskRole::Firmware => true,
            DiskRole::Iso(_) | DiskRole::Tpm => false,
        };
        Ok(vm.spec.disks.iter().filter(is_kept).cloned().collect())
    }

    /// The disks of a stopped VM that hold a cloud-init configuration. A data disk may have the same size.
    async fn cloud_init_disks(&self, state: &ClusterState, vm: &Vm) -> Result<Vec<VolumeId>, ApiError> {
        let candidates = seed_candidates(state, &vm.spec);
        // A VM that runs is refused later, with its own reason.
        if candidates.is_empty() || vm.phase.owner().is_some() {
            return Ok(Vec::new());
        }
        self.cluster.reject_on_witness("add an image")?;
        // The candidates are known only by their size. To read them, this node holds them, which makes it their writer.
        let mut held = Box::pin(crate::snapshots::hold(self.local.require_volumes()?, &candidates)).await?;
        let mut contents = Vec::new();
        for volume in &mut held {
            contents.push(read_seed(volume.disk()).await);
        }
        crate::snapshots::release(held).await;

        let mut seeds = Vec::new();
        for (id, content) in candidates.into_iter().zip(contents) {
            let content = content.map_err(|error| {
                let message = format!("cannot read the disks of VM {}: {error}", vm.spec.name);
                ApiError::new(ErrorCode::StorageFailed, message).vm(&vm.spec.name).hint("see `pollux volume list`")
            })?;
            // A cloud-init disk always has this file.
            if cidata::read_file(&content, "meta-data").is_some() {
                seeds.push(id);
            }
        }
        Ok(seeds)
    }

    /// Opens volumes so that their replicas resync, and fails if that does not finish in a moment. Replicas may differ
    /// after a crash until the volume is opened, but each pool clones its own.
    async fn resync_replicas(&self, volumes: &[VolumeId]) -> Result<(), ApiError> {
        self.cluster.reject_on_witness("add an image")?;
        let storage = self.local.require_volumes()?;
        // Holding the volumes opens them, and waits a moment for their resync.
        let held = Box::pin(crate::snapshots::hold(storage, volumes)).await?;
        let replicas_agree = |id: &VolumeId| {
            let Some(status) = storage.status(*id) else { return false };
            status.replicas.iter().all(|replica| !replica.healthy || replica.missing_bytes == 0)
        };
        let all_agree = volumes.iter().all(replicas_agree);
        crate::snapshots::release(held).await;

        if !all_agree {
            let message = "the replicas are still being resynced";
            return Err(ApiError::new(ErrorCode::InvalidVolumeState, message).hint("try again"));
        }
        Ok(())
    }
}

/// Refuses to publish a team's data unasked: every user can clone every image. A team may publish its own.
fn check_not_private(state: &ClusterState, request: &AddImage, disks: &[AttachedDisk]) -> Result<(), ApiError> {
    let mut volumes = disks.iter().filter_map(|disk| state.volumes.get(&disk.volume));
    let Some(tag) = volumes.find_map(|volume| state.team_tag(state.tags_of(volume))) else { return Ok(()) };
    if caller::current().is_some_and(|user| user.tags.contains(tag)) {
        return Ok(());
    }

    let (kind, name) = match (&request.vm, &request.volume) {
        (Some(vm), _) => ("VM", vm.as_str()),
        (None, volume) => ("volume", volume.as_deref().unwrap_or_default()),
    };
    let message = format!("{kind} {name} belongs to the team with the tag {tag}, and every team can clone an image");
    let hint =
        format!("nothing was changed; if it has no secrets, remove the tag with `pollux {} set`", kind.to_lowercase());
    Err(ApiError::new(ErrorCode::FailedPrecondition, message).hint(hint))
}

/// The command that turns these volumes, of this VM if any, into the image of `request`.
pub(crate) fn add_command(request: &AddImage, volumes: Vec<AttachedDisk>, vm: Option<VmId>) -> Command {
    let annotations = annotations_from_api(&[], &request.notes, request.managed_by.clone());
    let uefi = (request.uefi || request.secure_boot).then_some(ImageUefi { secure_boot: request.secure_boot });
    ImageCommand::AddImage { name: request.name.clone(), volumes, vm, annotations, uefi }.into()
}

fn find_image<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Image, ApiError> {
    let names = || state.images.by_name.keys().map(String::as_str);
    let found = state.images.by_name.get(name).map(|image| &**image);
    found.ok_or_else(|| not_found(ErrorCode::ImageNotFound, "image", name, names(), "pollux image list"))
}

fn view(state: &ClusterState, name: &str, image: &Image) -> ImageView {
    let volumes: Vec<_> = image.volumes.iter().filter_map(|disk| state.volumes.get(&disk.volume)).collect();
    let pools = volumes.first().map(|first| pools_with(state, first)).unwrap_or_default();
    let template = image.template.as_ref().map(|template| {
        let settings = settings_to_api(state, &template.spec);
        // Each VM from the template gets its own addresses, and is guarded like any new one.
        let for_new_vm = |nic: &CreateNic| CreateNic { mac: None, ips: None, guard: None, ..nic.clone() };
        let nics = settings.nics.iter().map(for_new_vm).collect();
        CreateVm { nics, tpm: Some(template.tpm), ..settings }
    });
    let is_iso = image.volumes.iter().any(|disk| matches!(disk.role, DiskRole::Iso(_)));
    let kind = if template.is_some() {
        ImageKind::Template
    } else if is_iso {
        ImageKind::Iso
    } else {
        ImageKind::Disk
    };

    let uefi = match &template {
        Some(template) => template.firmware() == Firmware::Uefi,
        None => image.uefi.is_some(),
    };
    let secure_boot = match &template {
        Some(template) => template.has_secure_boot(),
        None => image.uefi.is_some_and(|uefi| uefi.secure_boot),
    };

    ImageView {
        name: name.to_owned(),
        kind,
        size_bytes: volumes.first().map_or(0, |first| first.size),
        volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
        pools,
        template,
        uefi,
        secure_boot,
        notes: image.annotations.notes.clone(),
        managed_by: image.annotations.managed_by.clone(),
        created: image.created,
    }
}

/// The pools that have a replica or a cached copy of an image's volume, sorted.
fn pools_with(state: &ClusterState, volume: &Volume) -> Vec<String> {
    let own = volume.replicas.values().map(|replica| replica.pool);
    let cached = state.images.cached.values().filter(|copy| copy.image_volume == volume.id).map(|copy| copy.pool);
    let mut pools: Vec<String> = own.chain(cached).map(|pool| state.pool_location(pool)).collect();
    pools.sort();
    pools.dedup();
    pools
}
