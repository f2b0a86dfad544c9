//! The request for a VM from an image: clones of its volumes, and a cloud-init disk.

use pollux_api::{ApiError, CloudInit, CreateVm, Firmware, VmFromImage, VmPlan, VmView};
use pollux_cloud_init::{
    cidata::DISK_BYTES,
    seed::{CloudInitSeed, check_hostname, normalize_user_data},
    static_addresses::{fixed_addresses, network_config},
};
use pollux_state::{ClusterState, feature_level::GUARDS_SINCE, image::Image, vm::DiskRole};

use super::{find_image, view};
use crate::{
    creation::{CreationJob, NewVm, NewVolume, NewVolumeSource, PlannedVm},
    services::ImageService,
    storage::{
        NewReplicas,
        volume_names::{check_name_free, disk_name, seed_name},
    },
    vms::{nic_conversions::parse_mac, revisions_and_dry_runs::plan},
};

impl ImageService {
    pub(crate) async fn preview_vm_from_image(&self, image: &str, request: VmFromImage) -> Result<VmPlan, ApiError> {
        let state = self.cluster.current_state().await;
        let PlannedVm { new, validated } = self.plan_from_image(&state, image, request).await?;
        let waits_for = self.vms.missing_prerequisites(&validated).await?.unwrap_or_default();
        Ok(VmPlan { revision: None, waits_for, ..plan(&state, &validated.result, &new.request.name)? })
    }

    /// Clones the image's volumes, writes the cloud-init disk if there is one, and creates the VM.
    pub(crate) async fn create_vm_from_image(&self, image: &str, request: VmFromImage) -> Result<VmView, ApiError> {
        let plan = self.plan_from_image(&*self.cluster.current_state().await, image, request).await?;
        self.vms.check_new_vm_startable(&plan.validated).await?;

        let creation = self.creation.clone();
        let creating = async move { creation.create_vm(plan, CreationJob::default()).await };
        self.creation.run_detached(Box::pin(creating)).await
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
        let CreateVm { limits: asked_limits, priority: asked_priority, .. } = vm;
        check_name_free(state, &vm.name)?;
        // This chooses a host if the request names none. The default pools depend on it.
        self.vms.spread_over_hosts(state, &mut vm, &request.pools).await?;
        let replicas = self.volumes.new_replicas(state, &request.pools, vm.node.as_deref()).await?;

        let (mut disks, others) = image_volumes(state, image, &mut vm, request.disk_bytes, &replicas)?;
        if let Some(settings) = request.cloud_init {
            self.cluster.reject_on_witness("write a cloud-init disk")?;
            let name = seed_name(state, &vm.name)?;
            let content = self.build_seed(&mut vm, settings)?;
            disks.push(NewVolume::new(name, DISK_BYTES as u64, replicas, NewVolumeSource::Seed(content)));
        }
        // The image's disks come first, because the VM boots from its first volume.
        vm.volumes.splice(..0, disks.iter().map(|disk| disk.name.clone()));
        let volumes = disks.into_iter().chain(others).collect();
        Box::pin(self.creation.plan_vm(state, NewVm { asked_limits, asked_priority, ..NewVm::new(vm, volumes) })).await
    }

    /// Builds the content of the VM's cloud-init disk. Also gives the VM's NICs their MAC addresses, by which the
    /// network configuration names them, and declares their IP addresses.
    fn build_seed(&self, vm: &mut CreateVm, settings: CloudInit) -> Result<Vec<u8>, ApiError> {
        let invalid =
            |setting: &str, error: &dyn std::error::Error| ApiError::invalid(format!("invalid {setting}: {error}"));
        let CloudInit { hostname, ssh_keys: keys, user_data, addresses } = settings;
        let macs =
            vm.nics.iter_mut().map(|nic| parse_mac(nic.mac.get_or_insert_with(|| self.vms.new_mac().to_string())));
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

        if self.cluster.applied().level >= GUARDS_SINCE {
            for (nic, text) in vm.nics.iter_mut().zip(&addresses) {
                let fixed = fixed_addresses(text).map_err(|error| invalid("addresses", &error))?;
                nic.ips.get_or_insert_default().extend(fixed.iter().map(ToString::to_string));
            }
        }

        let seed = CloudInitSeed {
            // cloud-init runs its setup once per instance ID, so the ID must differ from any that the image has seen.
            instance: format!("{}-{}", vm.name, self.cluster.wall.now()),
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
    replicas: &NewReplicas,
) -> Result<(Vec<NewVolume>, Vec<NewVolume>), ApiError> {
    let clone = |of, name, size| NewVolume::clone_of(state, of, name, size, replicas.clone());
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
                // An ISO holds an installer, so the VM also gets an empty disk to install to.
                disks.push(NewVolume::for_installer(vm, disk_bytes, replicas.clone()));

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
