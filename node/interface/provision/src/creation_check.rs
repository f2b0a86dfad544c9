//! Checks that a volume, an image or a VM could be created, without creating it.

use pollux_api::{ApiError, CloudInit, CreateVm, ErrorCode, PartialVm, PlanVm, VmPlan, VmView};
use pollux_cloud_init::{seed::normalize_user_data, static_addresses::network_config};
use pollux_http::client::ApiClient;
use pollux_state::{id::MacAddr, limits::VOLUME_BYTES, validation::check_name};

use crate::{
    inventory::{Inventory, found},
    resources::{Site, VmResource, VolumeResource},
    step::QuotaDemand,
};

/// The name under which a VM's replacement is checked, while the VM still exists.
const STAND_IN_NAME: &str = "replacement-check";

/// A VM that is deleted before a new one is created.
#[derive(Debug, Clone)]
pub struct ReplacedVm {
    pub vm: VmView,
    /// The volumes that are deleted with it.
    pub deleted_volumes: Vec<String>,
}

pub(crate) fn check_new_name(kind: &str, name: &str) -> Result<(), ApiError> {
    check_name(kind, name).map_err(|refusal| ApiError::invalid(refusal.to_string()))
}

pub(crate) async fn check_new_volume(client: &ApiClient, name: &str, volume: &VolumeResource) -> Result<(), ApiError> {
    check_new_name("name", name)?;
    if !VOLUME_BYTES.contains(&volume.size_bytes) {
        let message = format!("volume {name} would have {} bytes", volume.size_bytes);
        let todo = format!("give {} MiB to {} TiB", VOLUME_BYTES.start() >> 20, VOLUME_BYTES.end() >> 40);
        return Err(ApiError::invalid(message).volume(name).hint(todo));
    }
    check_pools(client, &volume.pools).await
}

pub(crate) async fn check_pools(client: &ApiClient, named: &[String]) -> Result<(), ApiError> {
    if named.is_empty() {
        return Ok(());
    }
    let pools = client.pools().await?;
    let is_missing = |name: &&String| pools.iter().all(|pool| pool.place != **name && pool.name != **name);
    let Some(missing) = named.iter().find(is_missing) else { return Ok(()) };
    let error = ApiError::new(ErrorCode::PoolNotFound, format!("there is no pool {missing}"));
    Err(error.pool(missing).hint("give it as NODE:POOL, or a shared one by its name; see `pollux pool list`"))
}

/// The request for a new VM, without the volumes that are not available yet.
struct DryRunRequest {
    vm: PartialVm,
    lacks_disks: bool,
}

impl DryRunRequest {
    fn without_volumes(complete: &PartialVm, is_awaited: impl Fn(&String) -> bool) -> Self {
        let mut vm = complete.clone();
        if let Some(volumes) = &mut vm.settings.volumes {
            volumes.retain(|volume| !is_awaited(volume));
        }
        vm.discs.retain(|volume| !is_awaited(volume));
        vm.settings.firmware_vars.take_if(|volume| is_awaited(volume));
        vm.settings.tpm_state.take_if(|volume| is_awaited(volume));
        let lacks_disks = vm != *complete;
        if lacks_disks {
            // Both count the disks.
            vm.settings.buses = None;
            vm.settings.boot_order = None;
        }
        Self { vm, lacks_disks }
    }
}

/// Checks a new VM by a dry run, in which an empty disk stands in for an image that does not exist yet. Returns what it
/// takes from quotas.
pub(crate) async fn check_new_vm(
    client: &ApiClient,
    site: &Site,
    inventory: &Inventory,
    name: &str,
    replaced: Option<&ReplacedVm>,
) -> Result<QuotaDemand, ApiError> {
    let resource = &site.vms[name];
    let vm = resource.to_create(site, name, |other| inventory.vms.contains_key(other));
    // A volume is not available yet if the replaced VM still has it, or if the site has yet to create it.
    let is_awaited = |volume: &String| match inventory.volumes.get(volume) {
        Some(volume) => replaced.is_some_and(|old| volume.vm.as_ref() == Some(&old.vm.name)),
        None => site.volumes.contains_key(volume),
    };
    let request = DryRunRequest::without_volumes(&vm, is_awaited);
    if let Some(old) = replaced {
        check_replacement(client, site, inventory, request, old).await?;
        return Ok(QuotaDemand::default());
    }

    let has_stand_ins = request.lacks_disks && resource.from.is_none();
    let planned = match dry_run(client, site, inventory, resource, request).await {
        Ok(plan) => plan.spec,
        // The stand-ins get names that the real VM does not need.
        Err(error) if error.code == ErrorCode::AlreadyExists && has_stand_ins => vm.into(),
        Err(error) => return Err(error),
    };
    let image = resource.from.as_ref().and_then(|image| inventory.images.get(image));
    Ok(QuotaDemand {
        vcpus: planned.vcpus().into(),
        memory_mib: planned.memory_mib(),
        storage_bytes: resource.disk_bytes.or(image.map(|image| image.size_bytes)).unwrap_or(0),
        tags: planned.tags,
    })
}

async fn dry_run(
    client: &ApiClient,
    site: &Site,
    inventory: &Inventory,
    resource: &VmResource,
    DryRunRequest { vm, lacks_disks }: DryRunRequest,
) -> Result<VmPlan, ApiError> {
    let Some(image_name) = &resource.from else {
        let vm = CreateVm::from(vm);
        let new_disk = lacks_disks && vm.volumes.is_empty();
        return client.plan_vm(&PlanVm { vm, new_disk, pools: Vec::new(), installer: false }).await;
    };
    if let Some(image) = inventory.images.get(image_name) {
        let request = resource.to_clone(vm, image);
        return check_startable(client.plan_vm_from_image(image_name, &request).await?);
    }
    if !site.images.contains_key(image_name) {
        let error = ApiError::new(ErrorCode::ImageNotFound, format!("there is no image called {image_name}"));
        return Err(error.hint("see `pollux image list`"));
    }

    // The image has yet to be imported. An empty disk stands in for it, so the cluster does not see the settings for
    // cloud-init.
    let mut vm = CreateVm::from(vm);
    if let Some(settings) = &resource.cloud_init {
        check_cloud_init(settings, vm.nics.len())?;
    }
    vm.buses.clear();
    vm.boot_order.clear();
    let request = PlanVm { vm, new_disk: true, pools: resource.pools.clone(), installer: false };
    check_startable(client.plan_vm(&request).await?)
}

/// The cluster clones no image for a VM that would have to wait for a bridge or a file.
fn check_startable(plan: VmPlan) -> Result<VmPlan, ApiError> {
    let Some(blocker) = plan.waits_for.iter().find(|blocker| ["network", "files"].contains(&blocker.about.as_str()))
    else {
        return Ok(plan);
    };
    let message = format!("VM {} cannot run on {}: {}", plan.spec.name, plan.node, blocker.what);
    Err(ApiError::new(ErrorCode::HostIncompatible, message).node(plan.node).hint("correct that, or create it stopped"))
}

fn check_cloud_init(settings: &CloudInit, nics: usize) -> Result<(), ApiError> {
    if !settings.user_data.trim().is_empty() {
        normalize_user_data(&settings.user_data)
            .map_err(|error| ApiError::invalid(format!("invalid user data: {error}")))?;
    }
    if !settings.addresses.is_empty() {
        network_config(&vec![MacAddr([0; 6]); nics], &settings.addresses)
            .map_err(|error| ApiError::invalid(format!("invalid addresses: {error}")))?;
    }
    Ok(())
}

/// Checks a VM under another name, and without the MAC addresses that the old one gives up.
async fn check_replacement(
    client: &ApiClient,
    site: &Site,
    inventory: &Inventory,
    DryRunRequest { mut vm, lacks_disks }: DryRunRequest,
    old: &ReplacedVm,
) -> Result<(), ApiError> {
    let complete = CreateVm::from(vm.clone());
    let name = complete.name.clone();
    let resource = &site.vms[&name];
    check_new_name("name", &name)?;
    if let Some(deleted) = resource.named_volumes().find(|volume| old.deleted_volumes.contains(volume)) {
        let message = format!("volume {deleted} is deleted with the old VM {}", old.vm.name);
        return Err(ApiError::invalid(message).volume(deleted).hint("do not list it among the volumes"));
    }

    // The stand-in is as long as the real name, which must leave room for the names of the volumes.
    let stand_in = format!("{STAND_IN_NAME:x<width$}", width = name.len());
    vm.settings.name = Some(stand_in.clone());
    for nic in vm.settings.nics.iter_mut().flatten() {
        nic.mac.take_if(|mac| old.vm.nics.iter().any(|old_nic| old_nic.mac.eq_ignore_ascii_case(mac)));
    }
    let old_disk_bytes = old.vm.disks.first().map_or(0, |disk| disk.size_bytes);
    let is_no_larger = complete.vcpus() <= old.vm.vcpus
        && complete.memory_mib() <= old.vm.memory_mib
        && resource.disk_bytes.is_none_or(|bytes| bytes <= old_disk_bytes);

    let plan = match dry_run(client, site, inventory, resource, DryRunRequest { vm, lacks_disks }).await {
        Ok(plan) => plan,
        // The dry run counts both VMs.
        Err(error) if error.code == ErrorCode::QuotaExceeded && is_no_larger => return Ok(()),
        Err(error) if error.code == ErrorCode::QuotaExceeded => {
            let message = format!("with both the old and the larger new VM, {}", error.message);
            return Err(ApiError { message, ..error }.hint("destroy the old VM first, or have the quota raised"));
        }
        Err(error) => {
            let message = error.message.replace(&stand_in, &name);
            let todo = error.todo.replace(&stand_in, &name);
            return Err(ApiError { message, todo, ..error });
        }
    };

    for volume in &plan.new_volumes {
        let volume = volume.replacen(&stand_in, &name, 1);
        // A cloud-init disk takes any free name.
        let is_seed = volume == format!("{name}-seed");
        // Without an image, this is the empty disk that exists only in the dry run.
        let is_stand_in_disk = resource.from.is_none() && volume == name;
        if !is_seed && !is_stand_in_disk && !old.deleted_volumes.contains(&volume) {
            check_volume_name_is_free(client, &volume, &name).await?;
        }
    }
    Ok(())
}

async fn check_volume_name_is_free(client: &ApiClient, volume: &str, new_vm: &str) -> Result<(), ApiError> {
    if found(client.volume(volume).await)?.is_none() {
        return Ok(());
    }
    let message = format!("volume {volume} stays, and the new VM {new_vm} needs that name for one of its own");
    let todo = format!("rename or delete it first: `pollux volume rename {volume} NAME`");
    Err(ApiError::new(ErrorCode::AlreadyExists, message).volume(volume).hint(todo))
}
