//! Creates a VM from an image as one background job: first its volumes, then the VM.
//!
//! ```text
//!   validate -> cloud-init volume -> image volume -> firmware and TPM volumes -> the VM
//! ```
//!
//! If a step fails, the volumes created so far are deleted. If the daemon exits, the next one deletes them, using a
//! [`VmCreationJournal`], and starts over.

use pollux_api::{
    ApiError, CreateVm, ErrorCode, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportExportJobView, ImportVm, ImportVolume,
    NewVmImageSource, PoolView, VmView,
};
use pollux_state::{
    ClusterState, Command,
    limits::{NAME_MAX, VOLUMES_MAX},
    smbios_uuid::SmbiosUuid,
    validation::check_name,
};

use super::{
    durable_job::PendingJob,
    import::{PreparedImport, wait_for_replicas},
    vm_creation_journal::VmCreationJournal,
};
use crate::{
    api_errors::refusal_error,
    jobs::TransferProgress,
    services::{TransferService, VmService, VolumeService},
    storage::{
        find_pool_ids,
        nvram::{FIRMWARE, PlannedNvramVolume},
    },
};

/// Nodes on which the disk is kept unless the user names pools.
const REPLICAS: usize = 2;

/// The validated volumes to create for a VM.
#[derive(Default)]
pub(super) struct NewVmVolumePlan {
    pub(super) empty: Option<Command>,
    /// Imported quickly, and not counted in the progress.
    pub(super) seed: Option<PreparedImport>,
    pub(super) images: Vec<PreparedImport>,
}

/// The firmware settings of an imported VM, which a request cannot express.
#[derive(Default)]
pub(crate) struct InitialFirmware {
    pub(crate) uuid: Option<SmbiosUuid>,
    /// The content of its new firmware volume.
    pub(crate) uefi_variables: Option<Vec<u8>>,
}

impl TransferService {
    /// Starts a job that imports an image file as a new VM's boot disk, and creates the VM. The optional `seed` is a
    /// second file, with cloud-init's configuration.
    pub(super) async fn create_from_image(
        &self,
        request: ImportVm,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        let ImportVm { mut vm, image, seed } = request;
        let state = self.cluster.current_state().await;
        let name = vm.name.clone();
        let path = image.path.clone();
        check_name_free(&state, &name)?;
        let seed_name = seed.as_ref().map(|_| seed_name(&state, &name)).transpose()?;

        let pools = if image.pools.is_empty() { self.volumes.default_pools(&vm).await? } else { image.pools };
        let NewVmImageSource { format, size_bytes, bytes_max, .. } = image;
        let import = ImportVolume { path, format, changes: Vec::new(), pools, size_bytes, bytes_max };
        let disk = self.prepare_import(&state, &name, &import).await?;

        let seed = match seed.zip(seed_name.as_deref()) {
            Some((path, name)) => {
                let format = Some(ImageFormat::Raw);
                let bytes_max = IMPORT_BYTES_MAX_DEFAULT;
                let seed = ImportVolume { path, format, size_bytes: None, bytes_max, ..import };
                Some(self.prepare_import(&state, name, &seed).await?)
            }
            None => None,
        };

        // The imported disk comes first, because the VM boots from its first volume.
        let existing_volumes = std::mem::take(&mut vm.volumes);
        vm.volumes = [name].into_iter().chain(seed_name).chain(existing_volumes).collect();
        let parts = NewVmVolumePlan { empty: None, seed, images: vec![disk] };
        Box::pin(self.start_vm_creation(&state, vm, parts, job)).await
    }

    /// Validates a VM as if its volumes existed, and starts creating everything.
    pub(super) async fn start_vm_creation(
        &self,
        state: &ClusterState,
        vm: CreateVm,
        parts: NewVmVolumePlan,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        let imported = parts.images.iter().chain(&parts.seed).map(PreparedImport::create);
        let volumes: Vec<Command> = parts.empty.clone().into_iter().chain(imported).collect();
        let with_volumes = self.cluster.dry_run(state, &volumes)?;
        let new = Box::pin(self.vms.validate_new_vm(&with_volumes, vm.clone())).await?;
        // A quota would silently lower the limits and the priority. If the user asked for more, that is an error.
        new.check_caps(vm.limits, vm.priority)?;
        self.vms.check_new_vm_startable(&new).await?;

        let bytes = parts.images.first().map(PreparedImport::file_bytes).unwrap_or_default();
        self.launch(job, bytes, |service, reporter| async move {
            // The journal lists the new volumes, so that they are deleted after a failure or a crash of the daemon.
            let mut journal = VmCreationJournal::new(&service.dir, service.cluster.ids.next_id(), &vm.name);
            let result = service.create_all(vm, parts, &new.nvram, &mut journal, &reporter).await;
            journal.close(&service.cluster, result).await
        })
        .await
    }

    /// Imports or creates the volumes of a new VM, then creates the VM. `journal` records each volume for a cleanup.
    async fn create_all(
        &self,
        vm: CreateVm,
        parts: NewVmVolumePlan,
        nvram: &[PlannedNvramVolume],
        journal: &mut VmCreationJournal,
        reporter: &TransferProgress,
    ) -> Result<(), ApiError> {
        let NewVmVolumePlan { empty, seed, images } = parts;
        if let Some(seed) = seed {
            // The cloud-init disk is tiny, so its progress goes to a reporter that nobody reads.
            let quiet = TransferProgress::new(reporter.borrow().clone());
            Box::pin(self.run_import(seed, journal, &quiet)).await?;
        }
        for image in images {
            reporter.send_modify(|view| {
                view.read_bytes = 0;
                view.total_bytes = image.file_bytes();
            });
            Box::pin(self.run_import(image, journal, reporter)).await?;
        }

        reporter.send_modify(|view| "creating".clone_into(&mut view.phase));
        if let Some(create) = empty {
            self.volumes.new_volume(create, journal).await?;
        }
        self.vms.finish_vm_creation(vm, InitialFirmware::default(), nvram, journal).await.map(drop)
    }
}

impl VolumeService {
    /// The pools for the volumes of a new VM whose user names none.
    pub(crate) async fn default_pools(&self, vm: &CreateVm) -> Result<Vec<String>, ApiError> {
        self.pools_or_default(&[], vm.node.as_deref()).await
    }

    /// The pools that a request names, or else the default ones for a VM on `node`.
    pub(crate) async fn pools_or_default(&self, named: &[String], node: Option<&str>) -> Result<Vec<String>, ApiError> {
        if !named.is_empty() {
            return Ok(named.to_vec());
        }
        choose_pools(&self.pools().await?, node.unwrap_or(self.cluster.identity.name()))
    }

    /// The command that creates a stand-in for the boot disk in a dry run.
    pub(crate) async fn placeholder_disk(
        &self,
        state: &ClusterState,
        vm: &CreateVm,
        pools: Vec<String>,
    ) -> Result<Command, ApiError> {
        check_name_free(state, &vm.name)?;
        let pools = if pools.is_empty() { self.default_pools(vm).await? } else { pools };
        Ok(Command::CreateVolume { name: vm.name.clone(), size: 1 << 20, pools: find_pool_ids(state, &pools)? })
    }
}

impl VmService {
    /// Creates the firmware and TPM volumes of a VM whose disks exist, and the VM.
    pub(crate) async fn finish_vm_creation(
        &self,
        mut vm: CreateVm,
        mut firmware: InitialFirmware,
        nvram: &[PlannedNvramVolume],
        journal: &mut VmCreationJournal,
    ) -> Result<VmView, ApiError> {
        for volume in nvram {
            let id = self.volumes.new_volume(volume.create(), journal).await?;
            // An imported VM may come with UEFI variables, such as boot entries. They must be there before its first
            // start.
            if volume.kind == FIRMWARE
                && let Some(variables) = firmware.uefi_variables.take()
            {
                wait_for_replicas(&self.cluster, id).await?;
                Box::pin(self.volumes.write_small_volume(id, variables)).await?;
            }
            let named = if volume.kind == FIRMWARE { &mut vm.firmware_vars } else { &mut vm.tpm_state };
            *named = Some(volume.name.clone());
        }

        // The node was checked before the copy. Anything missing since then may return, and the start waits for it.
        let state = self.cluster.current_state().await;
        // The new volumes name the same managing tool as their VM.
        let managed_by = vm.managed_by.clone();
        for volume in journal.volumes(&state) {
            self.volumes.set_managed_by(volume, &managed_by).await?;
        }

        let mut new = Box::pin(self.validate_new_vm(&state, vm)).await?;
        new.spec.uuid = firmware.uuid;
        // The reply tells the user if a shutdown keeps the VM from starting.
        let waits_for = new.shutdown_blocker().map(|blocker| vec![blocker]);
        let created = Box::pin(self.commit_new_vm(new)).await?;
        Ok(VmView { waits_for, ..created })
    }
}

/// Refuses the name of a VM if a VM or a volume has it.
pub(crate) fn check_name_free(state: &ClusterState, name: &str) -> Result<(), ApiError> {
    check_name("name", name).map_err(|refusal| refusal_error(&refusal))?;
    if state.vm_named(name).is_some() {
        let hint = "choose another name, or delete it first";
        return Err(ApiError::new(ErrorCode::AlreadyExists, format!("VM {name} already exists")).vm(name).hint(hint));
    }

    let Some(volume) = state.volume_named(name) else { return Ok(()) };
    let message = format!("volume {name} already exists, and the disk of VM {name} would have the same name");
    // A user who may not see the volume learns only that its name is taken (safety rule 34).
    if !crate::visibility::volume(state, volume) {
        return Err(ApiError::new(ErrorCode::AlreadyExists, message).hint("choose another name"));
    }
    let hint = match volume.user.and_then(|vm| state.vms.get(&vm)) {
        Some(vm) => format!("choose another name: the volume belongs to VM {}", vm.spec.name),
        None => format!(
            "choose another name, or delete it: `pollux volume delete {name}`; or boot from it: \
             `pollux vm create {name} --volume {name}`"
        ),
    };
    Err(ApiError::new(ErrorCode::AlreadyExists, message).volume(name).hint(hint))
}

/// Refuses a VM whose name leaves no room for the suffix of one of its volumes.
pub(crate) fn check_volume_name_length(vm: &str, volume: &str) -> Result<(), ApiError> {
    if volume.len() <= NAME_MAX {
        return Ok(());
    }
    let message =
        format!("the name of VM {vm} is too long: its volume {volume} would have more than {NAME_MAX} characters");
    let longest = NAME_MAX.saturating_sub(volume.len() - vm.len());
    Err(ApiError::invalid(message).vm(vm).hint(format!("choose a name of at most {longest} characters")))
}

/// The name of a new VM's disk: `NAME`, `NAME-disk2` and so on.
pub(crate) fn disk_name(vm: &str, index: usize) -> String {
    if index == 0 { vm.to_owned() } else { format!("{vm}-disk{}", index + 1) }
}

/// A name for the cloud-init volume that avoids those left by earlier VMs.
pub(crate) fn seed_name(state: &ClusterState, vm: &str) -> Result<String, ApiError> {
    // These are more names than a cluster can have volumes.
    let later = (2..=VOLUMES_MAX + 1).map(|number| format!("{vm}-seed-{number}"));
    let mut names = std::iter::once(format!("{vm}-seed")).chain(later);
    let free = names.find(|name| state.volume_named(name).is_none());
    let name = free.ok_or_else(|| {
        ApiError::new(ErrorCode::AlreadyExists, format!("all names for the second volume of VM {vm} are taken")).vm(vm)
    })?;
    if name.len() <= NAME_MAX {
        return Ok(name);
    }

    let most = NAME_MAX - (name.len() - vm.len());
    let message =
        format!("the name of VM {vm} is too long: the name of its volume {name} would exceed {NAME_MAX} characters");
    Err(ApiError::invalid(message).vm(vm).hint(format!("choose a name of at most {most} characters")))
}

/// The pools with the most room, on different nodes. To keep reads local, they include the VM's `home` unless it has
/// less than half as much as another.
fn choose_pools(pools: &[PoolView], home: &str) -> Result<Vec<String>, ApiError> {
    let half = PoolView::best_beside(pools, &[]).map_or(0, |best| best.placement_score() / 2);
    let local = pools.iter().filter(|pool| pool.node == home && pool.placement_score() >= half);
    let mut chosen = Vec::from_iter(PoolView::best_beside(local, &[]));
    while chosen.len() < REPLICAS
        && let Some(next) = PoolView::best_beside(pools, &chosen)
    {
        chosen.push(next);
    }
    let chosen: Vec<String> = chosen.into_iter().map(|pool| pool.place.clone()).collect();
    if chosen.is_empty() {
        return Err(ApiError::new(ErrorCode::FailedPrecondition, "there is no pool for the VM's disk")
            .hint("create one with `pollux pool add NODE:NAME DIRECTORY`"));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::{api_views::pool, state::volume};
    use pollux_state::{id::VolumeId, volume::Volume};

    use super::*;

    fn with(names: &[&str]) -> ClusterState {
        let volumes = (1..).map(VolumeId).zip(names);
        let volumes = volumes.map(|(id, name)| (id, Volume { id, name: (*name).to_owned(), ..volume(&[1], &[1]) }));
        ClusterState { volumes: volumes.collect(), ..ClusterState::default() }
    }

    #[test]
    fn taken_or_long_names_are_rejected_early() {
        let disk = check_name_free(&with(&["web"]), "web").unwrap_err();
        assert!(disk.message.contains("volume web") && disk.todo.contains("pollux volume delete web"), "{disk:?}");
        assert!(check_name_free(&with(&["web-seed"]), "web").is_ok());

        assert_eq!(seed_name(&with(&[]), "web").unwrap(), "web-seed");
        assert_eq!(seed_name(&with(&["web-seed", "web-seed-2"]), "web").unwrap(), "web-seed-3");
        assert!(seed_name(&with(&[]), &"a".repeat(35)).is_ok());
        let long = seed_name(&with(&[]), &"a".repeat(36)).unwrap_err();
        assert!(long.todo.contains("at most 35 characters"), "{long:?}");
    }

    #[test]
    fn default_pools_prefer_home_and_free_space() {
        let free = |node, name, bytes| PoolView { free_bytes: Some(bytes), ..pool(node, name) };
        let pools = vec![free("n1", "a", 5), free("n1", "b", 9), free("n2", "a", 1), free("n3", "a", 7)];
        let of = |home| choose_pools(&pools, home).unwrap();
        assert_eq!(["n1", "n2", "n3"].map(of), [["n1:b", "n3:a"], ["n1:b", "n3:a"], ["n3:a", "n1:b"]]);
        assert!(choose_pools(&[], "n1").unwrap_err().todo.contains("pollux pool add"));
    }
}
