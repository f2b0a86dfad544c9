//! API handlers that modify existing VMs and volumes.

use pollux_api::{
    ApiError, CreateNic, EjectIso, ErrorCode, Firmware, GrowVm, InsertIso, RestartVm, SetVm, VmDefinition, VmView,
};
use pollux_state::{
    ClusterState, Command, VmCommand,
    disk_layout::DiskLayoutChange,
    feature_level::LARGE_GUESTS_SINCE,
    hot_add::VmSize,
    id::{Incarnation, MacAddr, VmId},
    nic_guard::GuardMode,
    vm::{AttachedDisk, DiskRole, HotpluggableDevice, Nic, Vm, VmOwnershipPhase, VmSpec, VmSpecChange},
};

use crate::{
    api_errors::refusal_error,
    host_paths::check_host_paths,
    monitoring::problems::lost_host,
    name_lookup::find_vm,
    peers::rpc::HotplugAction,
    services::VmService,
    storage::{
        find_volume,
        nvram::{FIRMWARE, PlannedNvramVolume, TPM, check_nvram_options, with_nvram},
    },
    vms::{
        cpu_baseline, device_resolution,
        hotplug::device_command,
        migration_preflight,
        nic_conversions::nic_view,
        revisions_and_dry_runs::definition,
        scheduling,
        spec_conversions::{boot_order_from_api, buses_from_api, change_from_api},
    },
};

impl VmService {
    pub(crate) async fn set_vm(&self, name: &str, request: SetVm) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let update = self.check_update(&state, find_vm(&state, name)?, request, false).await?;
        // No volumes are created for a change that would then be rejected.
        let planned = self.volumes.simulate_with_nvram(&state, &update.new_nvram, |created| update.command(created))?;
        self.commit_update(&update, &state, &planned).await?;
        self.vm_view_by_name(&update.name).await
    }

    pub(crate) async fn vm_definition(&self, name: &str) -> Result<VmDefinition, ApiError> {
        let state = self.cluster.applied();
        Ok(definition(&state, find_vm(&state, name)?))
    }

    pub(crate) async fn vm_definitions(&self) -> Result<Vec<VmDefinition>, ApiError> {
        let state = self.cluster.applied();
        pollux_http::blocking(move || {
            state.vms.values().filter(|vm| crate::visibility::vm(vm)).map(|vm| definition(&state, vm)).collect()
        })
        .await
    }

    pub(crate) async fn add_nic(&self, name: &str, request: CreateNic) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let nic = self.build_nic(&state, request)?;
        self.check_addresses_unused(&state, &[], std::slice::from_ref(&nic)).await?;
        self.change_device(vm, HotpluggableDevice::Nic(nic), HotplugAction::Add).await?;
        self.vm_view_by_name(name).await
    }

    pub(crate) async fn grow_vm(&self, name: &str, request: GrowVm) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let from = vm.spec.size();
        let to = VmSize {
            vcpus: request.vcpus.unwrap_or(from.vcpus),
            memory_mib: request.memory_mib.unwrap_or(from.memory_mib),
        };
        if to != from {
            // Its hosts must have the additional memory, and all nodes must support growth.
            self.check_growth(&state, vm, from, to).await?;
            // More vCPUs or memory take the same path as a hotplugged device.
            let growth = HotpluggableDevice::Growth { from, to };
            let grown = self.change_device(vm, growth, HotplugAction::Add).await;
            grown.map_err(|error| self.with_reset_size_hint(vm, error))?;
        }
        self.vm_view_by_name(name).await
    }

    pub(crate) async fn remove_nic(&self, name: &str, mac: &str) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let nic = device_resolution::find_nic(vm, mac)?;
        self.change_device(vm, nic, HotplugAction::Remove).await?;
        self.vm_view_by_name(name).await
    }

    pub(crate) async fn insert_iso(&self, name: &str, request: InsertIso) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let iso = device_resolution::iso_to_insert(&state, vm, &request.volume)?;
        self.change_device(vm, iso, HotplugAction::Add).await?;
        self.vm_view_by_name(name).await
    }

    pub(crate) async fn eject_iso(&self, name: &str, request: EjectIso) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let action = if request.force { HotplugAction::ForceEject } else { HotplugAction::Remove };
        let iso = device_resolution::find_iso(&state, vm, &request.volume)?;
        self.change_device(vm, iso, action).await?;
        self.vm_view_by_name(name).await
    }

    pub(crate) async fn restart_vm(&self, name: &str, request: RestartVm) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        // A host that is down cannot restart the guest, so the request would only wait.
        if let Some(problem) = lost_host(&state, vm, &self.cluster.down_nodes().await) {
            return Err(ApiError::new(ErrorCode::NodeDown, problem.what).about(problem.subjects).hint(problem.todo));
        }

        if !request.force {
            self.check_nvram_saved(vm).await?;
        }

        // Pending settings (`next_spec`) take effect now. The guest is not stopped if it could not start with them.
        self.check_restartable(vm, vm.next_start_spec()).await?;
        self.cluster.propose(VmCommand::Reboot { vm: vm.id, force: request.force }.into()).await?;
        self.vm_view_by_name(name).await
    }
}

/// A validated change of a VM.
pub(crate) struct ValidatedVmUpdate {
    vm: VmId,
    /// The VM's name afterwards.
    pub(crate) name: String,
    change: VmSpecChange,
    /// The VM's disks afterwards, without `new_nvram`.
    disks: Vec<AttachedDisk>,
    /// The firmware and TPM volumes to create first.
    new_nvram: Vec<PlannedNvramVolume>,
}

impl ValidatedVmUpdate {
    /// The command for the change, once the firmware and TPM volumes have been `created`.
    fn command(&self, created: Vec<AttachedDisk>) -> Command {
        let mut change = self.change.clone();
        if !created.is_empty() {
            change.disks = Some([self.disks.clone(), created].concat());
        }
        VmCommand::ChangeVm { vm: self.vm, change }.into()
    }
}

impl VmService {
    /// Validates a change. A `conditional` one commits only if the VM's settings are still those in `state`.
    pub(crate) async fn check_update(
        &self,
        state: &ClusterState,
        vm: &Vm,
        request: SetVm,
        conditional: bool,
    ) -> Result<ValidatedVmUpdate, ApiError> {
        // The daemon can read any file of its host, so a remote user must be an admin to name one.
        check_host_paths(request.kernel.iter().chain(&request.initrd))?;
        // A running VM collects changes in `next_spec` until its restart, and this change builds on them.
        let current = vm.next_start_spec();
        let uefi = is_uefi(current, &request);
        let tpm = has_tpm(current, &request);
        let firmware_vars = request.firmware_vars.as_deref();
        let tpm_state = request.tpm_state.as_deref();
        // Refuses a volume that is named for a UEFI firmware or a TPM that the VM will not have.
        check_nvram_options(&current.name, (uefi, firmware_vars), (tpm, tpm_state))?;

        let expect = if conditional { Some(Box::new(vm.into())) } else { None };
        let change = VmSpecChange { expect, ..self.build_change(state, current, request)? };
        let next = current.with_change(change.clone());

        // UEFI variables and TPM state live on small volumes, which are planned here if the VM will lack them.
        let mut nvram = Vec::new();
        if uefi && next.firmware().is_none() {
            // Toggling Secure Boot replaces the variables. The old volume may still have the default name.
            let plan_volume =
                if current.firmware().is_some() { PlannedNvramVolume::replacement } else { PlannedNvramVolume::new };
            nvram.push(plan_volume(FIRMWARE, state, &next, &self.cluster.down_nodes().await)?);
        }
        if tpm && next.tpm().is_none() {
            nvram.push(PlannedNvramVolume::new(TPM, state, &next, &self.cluster.down_nodes().await)?);
        }

        let full_spec = with_nvram(&next, nvram.iter().map(|volume| volume.kind));
        // Validate before creating any volume.
        full_spec.validate().map_err(|refusal| refusal_error(&refusal))?;
        self.check_addresses_unused(state, &current.nics, &next.nics).await?;
        // A running VM must be able to restart on its host with the new settings.
        self.check_restartable(vm, &full_spec).await?;
        Ok(ValidatedVmUpdate { vm: vm.id, name: next.name, change, disks: next.disks, new_nvram: nvram })
    }

    /// The cluster state that the change would produce. Refuses a change that exposes a protected VM.
    pub(crate) async fn simulate_update(
        &self,
        state: &ClusterState,
        update: &ValidatedVmUpdate,
    ) -> Result<ClusterState, ApiError> {
        let after = self.volumes.simulate_with_nvram(state, &update.new_nvram, |created| update.command(created))?;
        self.healing.check_safe(state, &after).await?;
        Ok(after)
    }

    /// Commits a change that was planned from `before` to `after`, unless it exposes a protected VM.
    pub(crate) async fn commit_update(
        &self,
        update: &ValidatedVmUpdate,
        before: &ClusterState,
        after: &ClusterState,
    ) -> Result<(), ApiError> {
        let _turn;
        if after.may_expose_vms(before) {
            _turn = self.healing.take_turn().await;
            self.simulate_update(&self.cluster.applied(), update).await?;
        }
        self.volumes.propose_with_nvram(&update.new_nvram, |created| update.command(created)).await?;
        // Turning lockstep off ends the pair a moment later. The user's next request must not race with that.
        if update.change.protection.is_some_and(|protection| protection != pollux_state::vm::Protection::Lockstep) {
            self.wait_unpaired(update.vm).await;
        }
        Ok(())
    }

    /// Rejects growth that the VM's hosts have no memory for, or that older nodes do not support.
    async fn check_growth(&self, state: &ClusterState, vm: &Vm, from: VmSize, to: VmSize) -> Result<(), ApiError> {
        // Memory grows by whole DIMMs. The state machine refuses any other size, so that needs no check here.
        let adds_dimms = to.memory_mib > from.memory_mib && vm.dimm_slots().dimms_for(to.memory_mib).is_some();
        if adds_dimms {
            // The hosts already hold the current memory, so they are asked only about the increase.
            let additional = VmSpec { memory_mib: to.memory_mib - from.memory_mib, ..vm.spec.clone() };
            let (owner, secondary) = vm.owner_and_secondary();
            for host in owner.into_iter().chain(secondary) {
                // This refuses a host that has too little free memory.
                migration_preflight::check_startable(self, &additional, host.node).await?;
            }
        }

        if state.level < LARGE_GUESTS_SINCE {
            // An older owner could not even decode the request.
            let command = device_command(vm, Incarnation::default(), HotpluggableDevice::Growth { from, to }, true);
            self.cluster.dry_run(state, [&command])?;
        }
        Ok(())
    }

    /// Tells the user if a failed growth has reset the size for the VM's next start. Undoing the growth cannot tell it
    /// from a pending change to the same size.
    fn with_reset_size_hint(&self, before: &Vm, error: ApiError) -> ApiError {
        let next_size = |vm: &Vm| vm.next_start_spec().size();
        let was_reset = |now: &Vm| now.spec.size() == before.spec.size() && next_size(now) != next_size(before);
        if !self.cluster.applied().vms.get(&before.id).is_some_and(was_reset) {
            return error;
        }
        let name = &before.spec.name;
        error.hint(format!("the size for its next start was reset; set it again with `pollux vm set {name}`"))
    }

    /// Rejects a spec with which a running VM could not restart on its host. A stopped VM may be meant for a future
    /// host.
    async fn check_restartable(&self, vm: &Vm, next: &VmSpec) -> Result<(), ApiError> {
        let VmOwnershipPhase::Running { owner } = vm.phase else { return Ok(()) };
        // The VM frees its current memory before it restarts.
        let more = VmSpec { memory_mib: next.memory_mib.saturating_sub(vm.spec.memory_mib), ..next.clone() };
        migration_preflight::check_startable(self, &more, owner.node).await
    }

    /// Converts a request into a change of `current`, resolving names and defaults. `None` leaves a setting as it is.
    fn build_change(&self, state: &ClusterState, current: &VmSpec, request: SetVm) -> Result<VmSpecChange, ApiError> {
        let disks = disks(state, current, &request)?;
        let SetVm { nics, mtu, machine, cpu, placement, .. } = request.clone();
        let nics = self.changed_nics(state, current, nics, mtu)?;

        // An empty value asks for the best that all hosts have. An absent one must not change the VM.
        let (chosen_machine, chosen_cpu) =
            cpu_baseline::machine_and_cpu(state, machine.clone().unwrap_or_default(), cpu.clone().unwrap_or_default());
        let machine = if machine.is_some() { Some(chosen_machine) } else { None };
        let cpu = if cpu.is_some() { Some(chosen_cpu) } else { None };
        // Only q35 has hotplug ports.
        let loses_ports = current.ports.is_some() && machine.as_ref().is_some_and(|machine| !machine.contains("q35"));
        let ports = match request.hotplug {
            None if loses_ports => Some(false),
            requested => requested,
        };

        let placement = match placement {
            Some(rules) => Some(Box::new(scheduling::placement(state, rules)?)),
            None => None,
        };

        let disk_count = request.volumes.as_ref().map_or_else(|| current.data_disks().count(), Vec::len);
        let sata_disks = request.sata_disks.unwrap_or_default();
        let buses =
            request.buses.as_deref().map(|listed| buses_from_api(listed, sata_disks, disk_count)).transpose()?;
        let boot_order = request.boot_order.as_deref().map(boot_order_from_api).transpose()?;
        let disk_layout = DiskLayoutChange { buses, boot_order }.boxed();
        Ok(VmSpecChange { disks, nics, machine, cpu, ports, placement, disk_layout, ..change_from_api(request) })
    }

    /// The VM's new NICs; `None` if unchanged. `mtu` applies to each NIC whose request names none.
    fn changed_nics(
        &self,
        state: &ClusterState,
        current: &VmSpec,
        requested: Option<Vec<CreateNic>>,
        mtu: Option<u32>,
    ) -> Result<Option<Vec<Nic>>, ApiError> {
        let counting: Vec<&Nic> = current.nics.iter().filter(|nic| nic.guard.mode == GuardMode::Count).collect();
        let current: Vec<CreateNic> = current.nics.iter().map(|nic| nic_view(state, nic).into()).collect();
        let configs = match requested {
            Some(configs) => configs.into_iter().map(|nic| CreateNic { mtu: nic.mtu.or(mtu), ..nic }).collect(),
            None if mtu.is_none() => return Ok(None),
            None => current.iter().map(|nic| CreateNic { mtu, ..nic.clone() }).collect(),
        };
        let nics = CreateNic::changed_from(configs, &current).into_iter().map(|config| {
            let keeps_counting = config.guard == Some(pollux_api::GuardMode::Count);
            let mut nic = self.build_nic(state, config)?;
            // A user with limits cannot make a guard count, but their other changes must not silence a router.
            if keeps_counting && counting.iter().any(|old| old.is_same_connection(&nic)) {
                nic.guard.mode = GuardMode::Count;
            }
            Ok(nic)
        });
        nics.collect::<Result<_, _>>().map(Some)
    }

    /// A locally administered address in QEMU's range; the cluster rejects duplicates.
    pub(crate) fn new_mac(&self) -> MacAddr {
        let mut tail = [0; 3];
        self.cluster.ids.fill(&mut tail);
        MacAddr([0x52, 0x54, 0x00, tail[0], tail[1], tail[2]])
    }
}

/// True if the VM is to boot by UEFI.
fn is_uefi(current: &VmSpec, request: &SetVm) -> bool {
    request.firmware.map_or(current.firmware().is_some(), |firmware| firmware == Firmware::Uefi)
}

/// True if the VM is to have a TPM.
fn has_tpm(current: &VmSpec, request: &SetVm) -> bool {
    request.tpm.unwrap_or(current.tpm().is_some() || request.tpm_state.is_some())
}

/// The VM's new volumes, except those yet to be created for its firmware and TPM; `None` if unchanged.
fn disks(state: &ClusterState, current: &VmSpec, request: &SetVm) -> Result<Option<Vec<AttachedDisk>>, ApiError> {
    let current_disks = |role| current.disks.iter().filter(move |disk| disk.role == role).cloned();
    let data: Vec<AttachedDisk> = match &request.volumes {
        Some(names) => names
            .iter()
            .map(|name| Ok(AttachedDisk::data(find_volume(state, name)?.id)))
            .collect::<Result<_, ApiError>>()?,
        None => current_disks(DiskRole::Data).collect(),
    };

    let nvram = |role, named: &Option<String>, stays: bool| match named {
        Some(name) => find_volume(state, name).map(|volume| vec![AttachedDisk { volume: volume.id, role }]),
        None if stays => Ok(current_disks(role).collect()),
        None => Ok(Vec::new()),
    };
    // The Secure Boot keys are firmware variables, so toggling it needs a new variable store.
    let same_keys = request.secure_boot.is_none_or(|secure_boot| secure_boot == current.secure_boot);
    let firmware = nvram(DiskRole::Firmware, &request.firmware_vars, is_uefi(current, request) && same_keys)?;
    let tpm = nvram(DiskRole::Tpm, &request.tpm_state, has_tpm(current, request))?;

    // Volumes added later follow the firmware's; that order is irrelevant.
    let parts = [(DiskRole::Data, &data), (DiskRole::Firmware, &firmware), (DiskRole::Tpm, &tpm)];
    let is_same = parts.into_iter().all(|(role, disks)| current_disks(role).eq(disks.iter().cloned()));
    if is_same {
        return Ok(None);
    }
    // The list replaces all of the VM's volumes, so it must repeat the ISOs.
    let isos = current.isos().map(|(volume, drive)| AttachedDisk::iso(volume, drive)).collect();
    Ok(Some([data, firmware, tpm, isos].concat()))
}
