//! Plans the creation or the change of one VM.

use std::collections::BTreeMap;

use pollux_api::{
    ApiError, ApplyVm, CreateVm, Desired, ErrorCode, Firmware, ImageView, NicModel, PlanVm, UserRole, VmDefinition,
    VmFromImage, VmView, VolumeView, vm_file::VmSpecFile,
};
use pollux_http::client::ApiClient;
use serde_json::Value;

use crate::{
    resources::{Site, VmResource},
    step::{Action, Request, ResourceKind, Step, check_owner},
};

const MTU_DEFAULT: u32 = 1500;

/// The objects of the cluster, by name.
pub(crate) struct Inventory {
    pub(crate) vms: BTreeMap<String, (VmView, VmDefinition)>,
    pub(crate) volumes: BTreeMap<String, VolumeView>,
    pub(crate) images: BTreeMap<String, ImageView>,
    /// The tags to which the user is limited.
    own_tags: Vec<String>,
    pub(crate) role: UserRole,
}

impl Inventory {
    pub(crate) async fn read(client: &ApiClient) -> Result<Self, ApiError> {
        let (vms, definitions, volumes, images) =
            tokio::try_join!(client.vms(), client.vm_definitions(), client.volumes(), client.images())?;
        let mut definitions: BTreeMap<_, _> = definitions.into_iter().map(|it| (it.spec.name.clone(), it)).collect();
        let (role, own_tags) = rights(client).await?;
        Ok(Self {
            own_tags,
            role,
            vms: vms
                .into_iter()
                .filter_map(|vm| definitions.remove(&vm.name).map(|it| (vm.name.clone(), (vm, it))))
                .collect(),
            volumes: volumes.into_iter().map(|volume| (volume.name.clone(), volume)).collect(),
            images: images.into_iter().map(|image| (image.name.clone(), image)).collect(),
        })
    }
}

/// The user's role, and the tags to which it is limited.
pub(crate) async fn rights(client: &ApiClient) -> Result<(UserRole, Vec<String>), ApiError> {
    let user = if client.is_remote() { client.access().await?.caller } else { None };
    Ok(user.map_or((UserRole::Admin, Vec::new()), |user| (user.role, user.tags)))
}

/// True if the cluster gives such a name to the volumes that it creates with this VM.
pub(crate) fn is_named_after(volume: &str, vm: &str) -> bool {
    let Some(suffix) = volume.strip_prefix(vm) else { return false };
    let kind = suffix.trim_end_matches(|it: char| it.is_ascii_digit() || it == '-');
    suffix.is_empty() || matches!(kind, "-disk" | "-seed" | "-iso" | "-firmware" | "-tpm")
}

impl VmResource {
    pub(crate) fn names_volume(&self, name: &String) -> bool {
        let VmSpecFile { volumes, discs, firmware_vars, tpm_state, .. } = &self.settings;
        volumes.iter().chain(discs).chain(firmware_vars).chain(tpm_state).any(|volume| volume == name)
    }

    /// The VMs that its affinity rules name.
    pub(crate) fn related_vms(&self) -> impl Iterator<Item = &String> {
        self.settings.place.apart_from.iter().chain(&self.settings.place.together_with)
    }

    /// The request for a new VM, without the rules about VMs that do not exist yet.
    pub(crate) fn to_create(&self, site: &Site, name: &str, exists: impl Fn(&String) -> bool) -> CreateVm {
        let mut vm = CreateVm { name: name.to_owned(), managed_by: site.name.clone(), ..self.settings.clone().into() };
        let is_known = |other: &String| exists(other) || !site.vms.contains_key(other);
        vm.placement.apart_from.retain(is_known);
        vm.placement.together_with.retain(is_known);
        if vm.secure_boot == Some(true) && self.settings.firmware.is_none() {
            vm.firmware = Firmware::Uefi;
        }
        vm
    }

    pub(crate) fn to_clone(&self, vm: CreateVm, image: &ImageView) -> VmFromImage {
        let cloud_init = self.cloud_init.clone().or_else(|| image.expects_cloud_init().then(Default::default));
        VmFromImage {
            vm,
            disk_bytes: self.disk_bytes,
            pools: self.pools.clone(),
            cloud_init: cloud_init.filter(|_| !self.no_cloud_init),
        }
    }

    /// The complete definition that an existing VM should have, but for its disks.
    fn wanted(&self, site: &Site, inventory: &Inventory, current: &CreateVm) -> Result<CreateVm, ApiError> {
        let image = self.from.as_ref().map(|image| inventory.images.get(image));
        let given = fields(&self.settings);
        // The defaults that came from a deleted template are unknown.
        let keys = self.only.clone().or_else(|| matches!(image, Some(None)).then(|| given.keys().cloned().collect()));
        let wanted = if let Some(keys) = keys {
            let mut merged = fields(&current.clone().into());
            for key in keys {
                match (merged.get_mut(&key), given.get(&key).cloned()) {
                    (Some(Value::Object(old)), Some(Value::Object(new))) => old.extend(new),
                    (_, Some(new)) => drop(merged.insert(key, new)),
                    (_, None) => drop(merged.remove(&key)),
                }
            }
            let merged = serde_json::from_value::<VmSpecFile>(merged.into());
            let mut vm: CreateVm = merged.map_err(|error| ApiError::internal(error.to_string()))?.into();
            for (nic, old) in vm.nics.iter_mut().zip(&current.nics) {
                (nic.model, nic.mtu) = (nic.model.or(old.model), nic.mtu.or(old.mtu));
            }
            vm
        } else {
            let vm = self.to_create(site, &current.name, |_| true);
            image.flatten().into_iter().fold(vm, CreateVm::with_image)
        };
        Ok(resolve(wanted, current))
    }

    /// The disks that an existing VM should have: those from its image, and the declared ones in their order.
    fn wanted_disks(&self, site: &Site, current: &CreateVm) -> Vec<String> {
        let declared = &self.settings.volumes;
        let is_managed = self
            .only
            .as_ref()
            .map_or(self.from.is_some() || !declared.is_empty() || !current.kernel.is_empty(), |it| {
                it.contains("volumes")
            });
        if !is_managed {
            return current.volumes.clone();
        }
        let boot_disk = current.volumes.first().filter(|_| self.from.is_some());
        let is_own = |volume: &&String| {
            let has_its_name = is_named_after(volume, &current.name) && !site.volumes.contains_key(*volume);
            let is_made_with_it = (self.from.is_some() || self.only.is_some()) && has_its_name;
            (is_made_with_it || boot_disk == Some(*volume)) && !declared.contains(volume)
        };
        let attached: Vec<_> = current.volumes.iter().filter(|it| declared.contains(it)).cloned().collect();
        match declared.strip_prefix(attached.as_slice()) {
            Some(new) => {
                current.volumes.iter().filter(|it| is_own(it) || attached.contains(it)).chain(new).cloned().collect()
            }
            None => current.volumes.iter().filter(is_own).chain(declared).cloned().collect(),
        }
    }
}

/// The keys that a file has, with their values.
fn fields(file: &VmSpecFile) -> serde_json::Map<String, Value> {
    fn without_nulls(value: Value) -> Value {
        let Value::Object(fields) = value else { return value };
        fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key, without_nulls(value)))
            .collect()
    }
    without_nulls(serde_json::json!(file)).as_object().cloned().unwrap_or_default()
}

/// Fills in the defaults, and what the cluster has chosen, so that an unchanged VM equals its current definition.
fn resolve(mut vm: CreateVm, current: &CreateVm) -> CreateVm {
    for (index, nic) in vm.nics.iter_mut().enumerate() {
        nic.mac = nic.mac.take().map(|mac| mac.to_lowercase()).or_else(|| current.nics.get(index)?.mac.clone());
        nic.mtu.get_or_insert(MTU_DEFAULT);
        nic.model.take_if(|model| *model == NicModel::Virtio);
    }
    vm.tags = std::collections::BTreeSet::from_iter(vm.tags.iter().map(|tag| tag.to_lowercase())).into_iter().collect();
    let or_current = |text: &String, current: &String| if text.is_empty() { current.clone() } else { text.clone() };
    let keeps_variables = vm.firmware() == Firmware::Uefi && vm.has_secure_boot() == current.has_secure_boot();
    CreateVm {
        name: current.name.clone(),
        memory_mib: Some(vm.memory_mib()),
        vcpus: Some(vm.vcpus()),
        screen: vm.has_screen() || !current.discs.is_empty(),
        firmware: if vm.firmware() == current.firmware() && vm.windows == current.windows {
            current.firmware
        } else {
            vm.firmware
        },
        secure_boot: Some(vm.has_secure_boot()),
        tpm: Some(vm.has_tpm()),
        firmware_vars: vm.firmware_vars.clone().or(current.firmware_vars.clone()).filter(|_| keeps_variables),
        tpm_state: vm.tpm_state.clone().or(current.tpm_state.clone()).filter(|_| vm.has_tpm()),
        machine: or_current(&vm.machine, &current.machine),
        cpu: or_current(&vm.cpu, &current.cpu),
        hotplug: vm.hotplug.or(current.hotplug),
        rng: vm.rng.or(current.rng),
        vmgenid: vm.vmgenid.or(current.vmgenid),
        sata_disks: vm.sata_disks.min(u8::try_from(current.volumes.len()).unwrap_or(u8::MAX)),
        // An ISO is inserted for a while, and a VM does not change its site.
        discs: current.discs.clone(),
        volumes: current.volumes.clone(),
        managed_by: current.managed_by.clone(),
        start: true,
        node: None,
        ..vm
    }
}

pub(crate) async fn plan_vm(client: &ApiClient, site: &Site, inventory: &Inventory, name: &str) -> Option<Step> {
    let (existing, resource) = (inventory.vms.get(name), site.vms.get(name)?);
    let mut step = Step::new(ResourceKind::Vm, name, if existing.is_some() { Action::Update } else { Action::Create });
    let mut declared = resource.settings.volumes.iter().chain(&resource.settings.discs);
    let planned =
        match (declared.find(|it| !site.volumes.contains_key(*it) && !inventory.volumes.contains_key(*it)), existing) {
            (Some(missing), _) => {
                Err(ApiError::new(ErrorCode::VolumeNotFound, format!("there is no volume called {missing}"))
                    .volume(missing))
            }
            (None, Some(existing)) => plan_update(client, site, inventory, existing, &mut step).await,
            (None, None) => check_new(client, site, inventory, name).await,
        };
    step.unless_empty(planned)
}

/// Validates a new VM, unless it needs an image or a volume that does not exist yet.
async fn check_new(client: &ApiClient, site: &Site, inventory: &Inventory, name: &str) -> Result<(), ApiError> {
    let resource = &site.vms[name];
    let vm = resource.to_create(site, name, |other| inventory.vms.contains_key(other));
    let waits =
        site.volumes.keys().any(|volume| !inventory.volumes.contains_key(volume) && resource.names_volume(volume));
    match resource.from.as_ref().map(|image| (image, inventory.images.get(image))) {
        Some((image, None)) if !site.images.contains_key(image) => {
            Err(ApiError::new(ErrorCode::ImageNotFound, format!("there is no image called {image}"))
                .todo("see `pollux image list`"))
        }
        Some((_, None)) => Ok(()),
        _ if waits => Ok(()),
        Some((name, Some(image))) => client.plan_vm_from_image(name, &resource.to_clone(vm, image)).await.map(drop),
        None => client.plan_vm(&PlanVm { vm, new_disk: false, pools: Vec::new(), installer: false }).await.map(drop),
    }
}

async fn plan_update(
    client: &ApiClient,
    site: &Site,
    inventory: &Inventory,
    (view, VmDefinition { revision, spec: current }): &(VmView, VmDefinition),
    step: &mut Step,
) -> Result<(), ApiError> {
    let resource = &site.vms[&view.name];
    check_owner(&site.name, &view.managed_by)?;
    let (mut wanted, disks) = (resource.wanted(site, inventory, current)?, resource.wanted_disks(site, current));
    // The cluster has given the VM one of the tags to which its creator is limited.
    if !inventory.own_tags.iter().any(|tag| wanted.tags.contains(tag)) {
        wanted.tags.extend(inventory.own_tags.iter().filter(|tag| current.tags.contains(tag)).cloned());
        wanted.tags.sort();
    }
    let (kept, removed): (Vec<_>, Vec<_>) = current.volumes.iter().cloned().partition(|volume| disks.contains(volume));
    // Only a stopped VM's disks can change their order.
    let added = disks.strip_prefix(kept.as_slice()).filter(|_| !kept.is_empty() || !current.kernel.is_empty());
    if added.is_none() {
        wanted.volumes.clone_from(&disks);
    }
    let is_running = view.desired == Desired::Running;
    let power = resource.settings.start.filter(|start| step.compare("running", &is_running, start));
    step.requests.extend(power.filter(|start| !start).map(Request::Power));
    if wanted != *current {
        let mut checked = wanted.clone();
        for rule in [&mut checked.placement.apart_from, &mut checked.placement.together_with] {
            rule.retain(|other| inventory.vms.contains_key(other) || !site.vms.contains_key(other));
        }
        let request =
            |spec, dry_run| ApplyVm { spec: Some(spec), set: None, revision: Some(revision.clone()), dry_run };
        let is_complete = checked == wanted;
        let plan = client.apply_vm(&view.name, &request(checked, true)).await?;
        if !is_complete {
            step.compare("placement", &current.placement, &wanted.placement);
        }
        if !plan.changes.is_empty() || !is_complete {
            step.restart_required = plan.restart_required && power.is_none();
            step.changes.extend(plan.changes.into_iter().filter(|change| is_complete || change.setting != "placement"));
            step.requests.push(Request::Apply(Box::new(request(wanted, false))));
        }
    }
    if let Some(added) = added.filter(|_| step.compare("volumes", &current.volumes, &disks)) {
        step.requests
            .extend(removed.into_iter().map(Request::Detach).chain(added.iter().cloned().map(Request::Attach)));
    }
    if let Some((bytes, disk)) = resource.disk_bytes.zip(view.disks.first()) {
        step.resize("disk-size", &disk.volume, disk.size_bytes, bytes)?;
    }
    step.requests.extend(power.filter(|start| *start).map(Request::Power));
    Ok(())
}
