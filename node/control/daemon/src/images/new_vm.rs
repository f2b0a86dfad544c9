//! Creates a VM from an image: clones of its volumes, a cloud-init disk, then the VM.

use pollux_api::{
    ApiError, CloudInit, CreateVm, Firmware, INSTALL_DISK_BYTES_DEFAULT, VmFromImage, VmPlan, VmView,
    WINDOWS_DISK_BYTES_DEFAULT,
};
use pollux_cloud_init::{
    cidata::DISK_BYTES,
    seed::{CloudInitSeed, check_hostname, normalize_user_data},
    static_addresses::network_config,
};
use pollux_state::{ClusterState, id::PoolId, image::Image, vm::DiskRole};

use super::{cloning::NewVolume, find_image, view};
use crate::{
    api_helpers::{DaemonApiService, dry_run_commands, reject_on_witness},
    storage::{
        find_pool_ids, find_volume, pools,
        transfers::vm_from_image::{InitialFirmware, check_name_free, disk_name, seed_name},
    },
    vms::{create_vm::ValidatedNewVm, device_resolution::parse_mac, revisions_and_dry_runs::plan},
};

/// A VM that the cluster would accept, with the volumes to create first.
struct PlannedVm {
    vm: CreateVm,
    volumes: Vec<NewVolume>,
    /// The volume for cloud-init, and its content.
    seed: Option<(String, Vec<u8>)>,
    validated: ValidatedNewVm,
}

impl DaemonApiService {
    pub(super) async fn preview_vm_from_image(&self, image: &str, request: VmFromImage) -> Result<VmPlan, ApiError> {
        let state = self.state().await;
        let PlannedVm { vm, validated, .. } = self.plan_from_image(&state, image, request).await?;
        let waits_for = self.missing_prerequisites(&validated).await?.unwrap_or_default();
        Ok(VmPlan { revision: None, waits_for, ..plan(&state, &validated.result, &vm.name)? })
    }

    /// Clones the image's volumes, writes the cloud-init disk (`seed`) if there is one, and creates the VM.
    pub(super) async fn create_vm_from_image(&self, image: &str, request: VmFromImage) -> Result<VmView, ApiError> {
        let name = request.vm.settings.name.clone().unwrap_or_default();
        let PlannedVm { vm, volumes, seed, validated } =
            self.plan_from_image(&*self.state().await, image, request).await?;
        self.check_new_vm_startable(&validated).await?;
        // The work goes on if the client leaves, and a failure deletes the volumes that it created.
        self.with_journal(&name, move |api, journal| {
            Box::pin(async move {
                api.create_volumes(&volumes, journal).await?;
                if let Some((volume, content)) = seed {
                    let volume = find_volume(&api.applied(), &volume)?.id;
                    api.write_small_volume(volume, content).await?;
                }
                api.finish_vm_creation(vm, InitialFirmware::default(), &validated.nvram, journal).await
            })
        })
        .await
    }

    /// Works out the settings and volumes of a VM from an image, and validates them without creating anything.
    async fn plan_from_image(
        &self,
        state: &ClusterState,
        name: &str,
        request: VmFromImage,
    ) -> Result<PlannedVm, ApiError> {
        let image = find_image(state, name)?;
        let mut vm = request.vm.with_image(&view(state, name, image));
        // No template passes these on, so they are the user's, which a quota must not lower silently.
        let CreateVm { limits, priority, .. } = vm;
        check_name_free(state, &vm.name)?;
        // This chooses a host if the request names none. The default pools depend on it.
        self.spread(state, &mut vm, &request.pools).await?;
        let pools = find_pool_ids(state, &self.pools_or_default(&request.pools, vm.node.as_deref()).await?)?;

        let (mut disks, others) = image_volumes(state, image, &mut vm, request.disk_bytes, &pools)?;
        let mut seed = None;
        if let Some(settings) = request.cloud_init {
            reject_on_witness(&self.0, "write a cloud-init disk")?;
            let name = seed_name(state, &vm.name)?;
            let content = self.build_seed(&mut vm, settings)?;
            disks.push(NewVolume { of: None, name: name.clone(), size: DISK_BYTES as u64, pools: pools.clone() });
            seed = Some((name, content));
        }
        // The image's disks come first, because the VM boots from its first volume.
        vm.volumes.splice(..0, disks.iter().map(|disk| disk.name.clone()));
        let volumes = [disks, others].concat();

        let commands: Vec<_> = volumes.iter().map(NewVolume::create_empty).collect();
        let with_volumes = dry_run_commands(&self.0, state, &commands)?;
        let validated = Box::pin(self.validate_new_vm(&with_volumes, vm.clone())).await?;
        validated.check_caps(limits, priority)?;
        let largest = volumes.iter().map(|volume| volume.size).max().unwrap_or_default();
        pools::check_size(&self.0, &pools, largest).await?;
        Ok(PlannedVm { vm, volumes, seed, validated })
    }

    /// Also gives the VM's NICs their MAC addresses, by which the network configuration names them.
    fn build_seed(&self, vm: &mut CreateVm, settings: CloudInit) -> Result<Vec<u8>, ApiError> {
        let invalid =
            |setting: &str, error: &dyn std::error::Error| ApiError::invalid(format!("invalid {setting}: {error}"));
        let CloudInit { hostname, ssh_keys: keys, user_data, addresses } = settings;
        let macs = vm.nics.iter_mut().map(|nic| parse_mac(nic.mac.get_or_insert_with(|| self.new_mac().to_string())));
        let macs = macs.collect::<Result<Vec<_>, _>>()?;

        let hostname = hostname.unwrap_or_else(|| vm.name.clone());
        check_hostname(&hostname).map_err(|error| invalid("host name", &error))?;
        let user_data = if user_data.trim().is_empty() {
            String::new()
        } else {
            normalize_user_data(&user_data).map_err(|error| invalid("user data", &error))?
        };
        let network = if addresses.is_empty() {
            None
        } else {
            Some(network_config(&macs, &addresses).map_err(|error| invalid("addresses", &error))?)
        };

        let seed = CloudInitSeed {
            // cloud-init runs its setup once per instance ID, so the ID must differ from any that the image has seen.
            instance: format!("{}-{}", vm.name, self.0.wall.now()),
            hostname,
            keys,
            user_data,
            network,
        };
        seed.disk().map_err(|error| ApiError::invalid(error.to_string()))
    }
}

/// The volumes that a VM gets from an image: first its data disks, then its ISO and firmware volumes, whose names are
/// also added to `vm`. `disk_bytes` is the size of the first disk.
fn image_volumes(
    state: &ClusterState,
    image: &Image,
    vm: &mut CreateVm,
    disk_bytes: Option<u64>,
    pools: &[PoolId],
) -> Result<(Vec<NewVolume>, Vec<NewVolume>), ApiError> {
    let clone = |of, name, size| NewVolume::clone_of(state, of, name, size, pools.to_vec());
    // Secure Boot keys go only into new UEFI variables (ADR 0043), so the template's variables are kept only if the VM
    // has the same Secure Boot setting.
    let keeps_variables = vm.firmware() == Firmware::Uefi
        && vm.firmware_vars.is_none()
        && image.template.as_ref().is_some_and(|template| template.spec.secure_boot == vm.has_secure_boot());

    let mut disks = Vec::new();
    let mut others = Vec::new();
    for disk in &image.volumes {
        match disk.role {
            DiskRole::Data => {
                let size = if disks.is_empty() { disk_bytes } else { None };
                disks.push(clone(disk.volume, disk_name(&vm.name, disks.len()), size)?);
            }
            DiskRole::Iso(_) => {
                // An installer needs an empty disk to install to.
                let default = if vm.windows { WINDOWS_DISK_BYTES_DEFAULT } else { INSTALL_DISK_BYTES_DEFAULT };
                let size = disk_bytes.unwrap_or(default);
                disks.push(NewVolume { of: None, name: vm.name.clone(), size, pools: pools.to_vec() });

                let name = format!("{}-iso", vm.name);
                others.push(clone(disk.volume, name.clone(), None)?);
                vm.discs.insert(0, name);
            }
            DiskRole::Firmware if keeps_variables => {
                let name = format!("{}-firmware", vm.name);
                vm.firmware_vars = Some(name.clone());
                others.push(clone(disk.volume, name, None)?);
            }
            // The VM gets new, empty ones later if it needs them.
            DiskRole::Firmware | DiskRole::Tpm => {}
        }
    }
    Ok((disks, others))
}
