//! Plans the creation or the change of one VM.

use pollux_api::{ApiError, ApplyVm, CreateVm, Desired, ErrorCode, PlanDevices, VmDefinition, VmView};
use pollux_http::client::ApiClient;

use crate::{
    creation_check::{ReplacedVm, check_new_vm},
    inventory::Inventory,
    resources::Site,
    step::{Action, Request, ResourceKind, Step, check_owner},
};

/// `None`: the VM needs no change, or the site does not declare it.
pub(crate) async fn plan_vm(
    client: &ApiClient,
    site: &Site,
    inventory: &Inventory,
    name: &str,
    replaced: Option<&ReplacedVm>,
) -> Option<Step> {
    let resource = site.vms.get(name)?;
    let existing = inventory.vms.get(name);
    let mut step = Step::new(ResourceKind::Vm, name, if existing.is_some() { Action::Update } else { Action::Create });

    let is_known = |volume: &String| site.volumes.contains_key(volume) || inventory.volumes.contains_key(volume);
    let missing = resource.settings.volumes.iter().chain(&resource.settings.discs).find(|volume| !is_known(volume));
    let planned = match (missing, existing) {
        (Some(missing), _) => {
            Err(ApiError::new(ErrorCode::VolumeNotFound, format!("there is no volume called {missing}"))
                .volume(missing))
        }
        (None, Some((view, definition))) => {
            Box::pin(VmUpdate { client, site, inventory, view, definition }.plan(&mut step)).await
        }
        (None, None) => match Box::pin(check_new_vm(client, site, inventory, name, replaced)).await {
            Ok(demand) => {
                step.demand = demand;
                Ok(())
            }
            Err(error) => Err(error),
        },
    };
    step.unless_empty(planned)
}

/// An existing VM that a site declares.
struct VmUpdate<'a> {
    client: &'a ApiClient,
    site: &'a Site,
    inventory: &'a Inventory,
    view: &'a VmView,
    definition: &'a VmDefinition,
}

/// Volumes that are detached and attached one by one, which a running VM allows.
struct DiskHotplug {
    removed: Vec<String>,
    added: Vec<String>,
}

/// True if one of the step's requests so far stops the VM.
fn stops_vm(step: &Step) -> bool {
    step.requests.contains(&Request::Stop)
}

impl VmUpdate<'_> {
    /// Adds the requests in the order in which they are sent: stop, settings, serial numbers, disks, size, start.
    async fn plan(&self, step: &mut Step) -> Result<(), ApiError> {
        let Self { site, inventory, view, .. } = *self;
        let current = &self.definition.spec;
        let resource = &site.vms[&view.name];
        check_owner(&site.name, &view.managed_by)?;

        let mut wanted = resource.wanted(site, &inventory.images, current)?;
        self.keep_own_tags(&mut wanted);
        // A new tag may give the VM to another team. Only the files of its site can add one and keep the VM.
        if site.name.is_empty() && wanted.tags.iter().any(|tag| !current.tags.contains(tag)) {
            wanted.managed_by.clear();
        }
        // A team's file does not know the limits that an admin or a quota has put on its VM, and cannot lift them.
        if !inventory.own_tags.is_empty() {
            wanted.limits = current.limits.with_changes(wanted.limits);
        }
        step.demand.tags.clone_from(&wanted.tags);
        step.demand.vcpus = wanted.vcpus().saturating_sub(current.vcpus()).into();
        step.demand.memory_mib = wanted.memory_mib().saturating_sub(current.memory_mib());

        let disks = resource.wanted_disks(site, view, current);
        let hotplug = self.disk_hotplug(&wanted, &disks);
        if hotplug.is_none() {
            wanted.volumes.clone_from(&disks);
        }
        if wanted.buses.len() <= wanted.volumes.len() {
            let bus_of_each_disk = (0..wanted.volumes.len()).map(|position| wanted.bus(position)).collect();
            wanted.set_buses(bus_of_each_disk);
        }

        let is_running = view.desired == Desired::Running;
        let should_run = resource.settings.start.unwrap_or(is_running);
        let changes_power = step.compare("running", &is_running, &should_run);
        if changes_power && !should_run {
            step.requests.push(Request::Stop);
        }
        if wanted != *current {
            self.plan_settings(step, wanted).await?;
            step.restart_required &= !changes_power;
        }
        self.plan_serials(step, &disks);
        if let Some(hotplug) = hotplug
            && step.compare("volumes", &current.volumes, &disks)
        {
            self.plan_hotplug(step, hotplug).await?;
        }
        self.plan_disk_size(step, &disks)?;
        if changes_power && should_run {
            step.requests.push(Request::Start);
        }
        Ok(())
    }

    /// The cluster has given the VM one of the tags to which its creator is limited. It stays unless another of them is
    /// declared.
    fn keep_own_tags(&self, wanted: &mut CreateVm) {
        let own_tags = &self.inventory.own_tags;
        if own_tags.iter().any(|tag| wanted.tags.contains(tag)) {
            return;
        }
        let current_tags = &self.definition.spec.tags;
        wanted.tags.extend(own_tags.iter().filter(|tag| current_tags.contains(tag)).cloned());
        wanted.tags.sort();
    }

    /// How to reach `disks` by detaching and attaching volumes. `None`: they must change as part of the definition.
    fn disk_hotplug(&self, wanted: &CreateVm, disks: &[String]) -> Option<DiskHotplug> {
        let current = &self.definition.spec;
        let settings = &self.site.vms[&self.view.name].settings;
        let (kept, removed): (Vec<_>, Vec<_>) =
            current.volumes.iter().cloned().partition(|volume| disks.contains(volume));
        let stays_bootable = !kept.is_empty() || !current.kernel.is_empty();
        if !stays_bootable {
            return None;
        }

        // Only a stopped VM's disks can change their order, or change together with settings that count them.
        let names_positions = !settings.buses.is_empty() || !settings.boot_order.is_empty();
        let keeps_positions = removed.is_empty() && wanted.buses.len() <= kept.len();
        if names_positions && !keeps_positions {
            return None;
        }
        let added = disks.strip_prefix(kept.as_slice())?.to_vec();
        Some(DiskHotplug { removed, added })
    }

    async fn plan_hotplug(&self, step: &mut Step, hotplug: DiskHotplug) -> Result<(), ApiError> {
        // A dry run would see the VM before it has stopped.
        if !stops_vm(step) {
            self.check_device_changes(&hotplug.removed, &hotplug.added).await?;
            if self.view.desired == Desired::Running {
                step.unplugged_volumes.clone_from(&hotplug.removed);
            }
        }
        step.requests.extend(hotplug.removed.into_iter().map(Request::Detach));
        step.requests.extend(hotplug.added.into_iter().map(Request::Attach));
        Ok(())
    }

    /// Grows the first disk, if the VM already has it.
    fn plan_disk_size(&self, step: &mut Step, disks: &[String]) -> Result<(), ApiError> {
        let Some(bytes) = self.site.vms[&self.view.name].disk_bytes else { return Ok(()) };
        let Some(first) = disks.first() else { return Ok(()) };
        let Some(disk) = self.view.disks.iter().find(|disk| disk.volume == *first) else { return Ok(()) };
        step.resize("disk-size", &disk.volume, disk.size_bytes, bytes)
    }

    /// Lets the cluster say which settings differ. The dry run leaves out the VMs and volumes that do not exist yet.
    async fn plan_settings(&self, step: &mut Step, wanted: CreateVm) -> Result<(), ApiError> {
        let VmDefinition { revision, spec: current } = self.definition;
        let mut checked = wanted.clone();
        for rule in [&mut checked.placement.apart_from, &mut checked.placement.together_with] {
            rule.retain(|other| self.inventory.vms.contains_key(other) || !self.site.vms.contains_key(other));
        }
        let awaits_vms = checked.placement != wanted.placement;
        if awaits_vms {
            step.compare("placement", &current.placement, &wanted.placement);
        }

        let is_awaited =
            |volume: &String| !current.volumes.contains(volume) && !self.inventory.volumes.contains_key(volume);
        if wanted.volumes.iter().any(is_awaited) {
            step.compare("volumes", &current.volumes, &wanted.volumes);
            if self.view.desired == Desired::Running && !stops_vm(step) {
                let message =
                    format!("the disks of VM {} can be replaced or reordered only while it is stopped", current.name);
                return Err(ApiError::new(ErrorCode::InvalidVmState, message).vm(&current.name).hint("stop it first"));
            }
            checked.volumes.clone_from(&current.volumes);
            checked.buses.clone_from(&current.buses);
            checked.boot_order.clone_from(&current.boot_order);
        }

        let is_complete = checked == wanted;
        let request =
            |spec, dry_run| ApplyVm { spec: Some(spec), set: None, revision: Some(revision.clone()), dry_run };
        let plan = match self.client.apply_vm(&self.view.name, &request(checked, true)).await {
            // The cluster checks this last, and the VM will be off by then.
            Err(error) if error.code == ErrorCode::InvalidVmState && stops_vm(step) => {
                step.compare("firmware", &current.firmware(), &wanted.firmware());
                step.compare("secure_boot", &current.has_secure_boot(), &wanted.has_secure_boot());
                step.compare("tpm", &current.has_tpm(), &wanted.has_tpm());
                step.requests.push(Request::Apply(Box::new(request(wanted, false))));
                return Ok(());
            }
            plan => plan?,
        };
        if plan.changes.is_empty() && is_complete {
            return Ok(());
        }

        step.restart_required = plan.restart_required;
        step.new_volumes = plan.new_volumes;
        // A placement that names new VMs was compared above; the dry run saw only a part of it.
        step.changes.extend(plan.changes.into_iter().filter(|change| !awaits_vms || change.setting != "placement"));
        step.requests.push(Request::Apply(Box::new(request(wanted, false))));
        Ok(())
    }

    fn plan_serials(&self, step: &mut Step, disks: &[String]) {
        for (volume, serial) in &self.site.vms[&self.view.name].settings.serials {
            let attached = self.view.disks.iter().find(|disk| disk.volume == *volume).map(|disk| &disk.serial);
            let current = attached.or(self.inventory.volumes.get(volume).map(|volume| &volume.serial));
            if disks.contains(volume) && step.compare(&format!("serials.{volume}"), &current, &Some(serial)) {
                step.requests.push(Request::SetSerial { volume: volume.clone(), serial: serial.clone() });
            }
        }
    }

    async fn check_device_changes(&self, removed: &[String], added: &[String]) -> Result<(), ApiError> {
        let name = &self.view.name;
        for volume in removed {
            let request = PlanDevices { detach: Some(volume.clone()), ..PlanDevices::default() };
            self.client.plan_devices(name, &request).await?;
        }

        for volume in added.iter().filter_map(|volume| self.inventory.volumes.get(volume)) {
            // Another step may detach it first.
            if volume.vm.as_ref().is_some_and(|other| self.site.vms.contains_key(other)) {
                continue;
            }
            let detach = removed.first().cloned();
            let request = PlanDevices { detach, attach: Some(volume.name.clone()), ..PlanDevices::default() };
            self.client.plan_devices(name, &request).await?;
        }
        Ok(())
    }
}
