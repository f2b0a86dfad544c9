//! VM creation. A request is fully validated before anything is created.

use pollux_api::{
    ApiError, Blocker, CreateVm, ErrorCode, Firmware, SetVmAffinity, VmLimits, VmPlacementPriority, VmView,
};
use pollux_http::protection_override::allows_unprotected;
use pollux_state::{
    ClusterState, Command, VmCommand,
    feature_level::{HARDWARE_VERSIONS_SINCE, HOTPLUG_SINCE, LARGE_GUESTS_SINCE},
    id::NodeId,
    placement::{VmScheduler, VmToPlace},
    vm::{AffinityRules, AttachedDisk, DesiredVmState, LockstepPolicy, Protection, VmSpec},
};

use crate::{
    api_errors::refusal_error,
    cluster_handle::DownNodes,
    healing::protection_check::check_exposed,
    host_paths::check_host_paths,
    name_lookup::{find_schedulable_host, find_vm},
    nodes::cluster_shutdown,
    peers::rpc::ask,
    services::VmService,
    storage::{
        find_volume,
        nvram::{PlannedNvramVolume, check_nvram_options, missing_nvram, with_nvram},
    },
    vms::{
        cpu_baseline,
        migration_preflight::{self, TARGETS_MAX},
        scheduling,
        spec_conversions::{
            boot_order_from_api, buses_from_api, limits_to_api, priority_to_api, protection_from_api,
            protection_to_api, spec_from_api,
        },
    },
};

/// From this level on all nodes give a VM a channel for its guest agent.
const GUEST_AGENT_LEVEL: u32 = 2;

/// A new VM that the cluster would accept.
pub(crate) struct ValidatedNewVm {
    pub(crate) spec: VmSpec,
    /// The volumes that have to be created for its firmware and its TPM.
    pub(crate) nvram: Vec<PlannedNvramVolume>,
    pub(crate) home: NodeId,
    pub(crate) desired: DesiredVmState,
    pub(crate) affinity: SetVmAffinity,
    pub(crate) protection: pollux_api::Protection,
    /// The cluster state with the new VM.
    pub(crate) result: Box<ClusterState>,
}

impl ValidatedNewVm {
    /// The complete spec, if the VM should start now.
    fn spec_if_starting(&self) -> Option<VmSpec> {
        if self.desired != DesiredVmState::Running {
            return None;
        }
        Some(with_nvram(&self.spec, self.nvram.iter().map(|volume| volume.kind)))
    }

    /// Refuses the limits and the priority that a user has asked for, if a quota would lower them.
    pub(crate) fn check_caps(&self, limits: VmLimits, priority: VmPlacementPriority) -> Result<(), ApiError> {
        // `result` is the simulated state after the creation. Its newest VM is this one, with the quota's caps applied.
        let Some(vm) = self.result.vms.get(&self.result.last_vm_id) else { return Ok(()) };
        let granted = limits_to_api(vm.spec.limits());
        let exceeded = |what: String| {
            let message = format!("the quota allows VM {} at most {what}", vm.spec.name);
            Err(ApiError::new(ErrorCode::QuotaExceeded, message).vm(&vm.spec.name).hint("see `pollux quota list`"))
        };

        for (unit, wanted, granted) in [
            ("IOPS", limits.iops, granted.iops),
            ("bytes per second on its disks", limits.disk_bytes_per_s, granted.disk_bytes_per_s),
            ("bytes per second on its NICs", limits.net_bytes_per_s, granted.net_bytes_per_s),
            ("as its CPU weight", limits.cpu_weight, granted.cpu_weight),
        ] {
            if let Some(cap) = granted
                && wanted.is_some_and(|wanted| wanted > cap)
            {
                return exceeded(format!("{cap} {unit}"));
            }
        }

        // Normal is the default and not an explicit wish, so a quota may lower it silently.
        if priority == VmPlacementPriority::High && priority_to_api(vm.spec.priority) != priority {
            let highest = if vm.spec.priority.is_normal() { "normal" } else { "low" };
            return exceeded(format!("the priority {highest}"));
        }
        Ok(())
    }

    /// The shutdown that would keep the VM off, although it should start now.
    pub(crate) fn shutdown_blocker(&self) -> Option<Blocker> {
        if self.desired != DesiredVmState::Running {
            return None;
        }
        cluster_shutdown::blocker(&self.result, &self.spec.name)
    }
}

/// The protection of such a VM if its user names none: the cluster's default, if its nodes and volumes allow that.
pub(crate) fn default_protection(state: &ClusterState, spec: &VmSpec) -> Protection {
    let protection = state.settings.default_protection();
    if state.check_protection(spec, protection).is_ok() { protection } else { Protection::None }
}

/// Refuses a VM with nothing to boot from, or with a kernel that the caller may not name.
fn check_boot_source(request: &CreateVm) -> Result<(), ApiError> {
    // The daemon can read any file of its host, so a remote user must be an admin to name one.
    check_host_paths([&request.kernel, &request.initrd])?;
    if request.kernel.is_empty() && request.volumes.is_empty() {
        let hint = "give --iso FILE for an installer, --image FILE for a cloud image, --volume NAME or --kernel FILE; \
            in a VM file, set `volumes` or `kernel`";
        let error = ApiError::invalid("the VM has nothing to boot from: no kernel and no volume");
        return Err(error.vm(&request.name).hint(hint));
    }
    Ok(())
}

impl VmService {
    pub(crate) async fn create_vm(&self, request: CreateVm) -> Result<VmView, ApiError> {
        let _turn = self.healing.take_turn_if(request.start).await;
        let state = self.cluster.current_state().await;
        let CreateVm { limits, priority, .. } = request;
        let new = Box::pin(self.validate_new_vm(&state, request)).await?;
        // A quota would silently lower the limits and the priority. If the user asked for more, that is an error.
        new.check_caps(limits, priority)?;
        // The VM is created even if its node still lacks something for the start, such as a bridge. The reply says
        // what.
        let waits_for = self.missing_prerequisites(&new).await?;
        let created = Box::pin(self.commit_new_vm(new)).await?;
        Ok(VmView { waits_for, ..created })
    }

    /// Validates a request for a new VM against the cluster state.
    pub(crate) async fn validate_new_vm(
        &self,
        state: &ClusterState,
        request: CreateVm,
    ) -> Result<ValidatedNewVm, ApiError> {
        check_boot_source(&request)?;
        let wanted = request.node.as_deref().map(|name| find_schedulable_host(state, name)).transpose()?;
        let affinity = request.placement.clone();
        let placement = scheduling::placement(state, affinity.clone())?;
        placement.check().map_err(|refusal| refusal_error(&refusal))?;

        let desired = if request.start { DesiredVmState::Running } else { DesiredVmState::Stopped { force: false } };
        let name = request.name.clone();
        let named_protection = request.protection.map(protection_from_api);
        let down = self.cluster.down_nodes().await;

        let uefi = request.firmware() == Firmware::Uefi;
        let tpm = request.has_tpm();
        // Refuses a volume that is named for a UEFI firmware or a TPM that the VM will not have.
        check_nvram_options(&name, (uefi, request.firmware_vars.as_deref()), (tpm, request.tpm_state.as_deref()))?;
        // UEFI variables and TPM state live on small volumes (NVRAM). Those that the request does not name are only
        // planned here, but the checks must see the VM with them.
        let missing = missing_nvram(&request);
        let spec = self.build_spec(state, request)?;
        let nvram = missing.iter().map(|kind| PlannedNvramVolume::new(*kind, state, &spec, &down));
        let nvram = nvram.collect::<Result<Vec<_>, _>>()?;

        let full_spec = with_nvram(&spec, missing);
        full_spec.validate().map_err(|refusal| refusal_error(&refusal))?;
        self.check_addresses_unused(state, &[], &spec.nics).await?;
        if let Some(protection) = named_protection {
            state.check_protection(&full_spec, protection).map_err(|refusal| refusal_error(&refusal))?;
        }

        let guest = VmToPlace { id: None, spec: &full_spec, placement: &placement };
        let home = match wanted {
            Some(home) => home,
            None => self.choose_home(state, down, guest).await?,
        };

        // The state machine makes the remaining checks, on a copy of the state.
        let create = |created| {
            let spec = VmSpec { disks: [spec.disks.clone(), created].concat(), ..spec.clone() };
            Command::CreateVm { spec, home, desired }
        };
        let mut result =
            Box::new(self.volumes.simulate_with_nvram(state, &nvram, create).map_err(|error| error.vm(&name))?);
        let is_pinned = placement.nodes.len() == 1;
        // Separate entries set these after the creation, so the simulation lacks them.
        if let Some(vm) = result.vms.get_mut(&result.last_vm_id) {
            vm.placement = placement;
        }
        let protection = named_protection
            .unwrap_or_else(|| if is_pinned { Protection::None } else { default_protection(state, &full_spec) });
        let protection = self.protect_simulated(state, &mut result, protection, named_protection.is_some()).await?;
        Ok(ValidatedNewVm { spec, nvram, home, desired, affinity, protection: protection_to_api(protection), result })
    }

    /// Gives the new VM of `after` its protection, and refuses it if it exposes itself or another VM. A protection that
    /// nobody has named is dropped instead, if that helps. Returns the protection.
    async fn protect_simulated(
        &self,
        before: &ClusterState,
        after: &mut ClusterState,
        mut protection: Protection,
        is_named: bool,
    ) -> Result<Protection, ApiError> {
        loop {
            if let Some(vm) = after.vms.get_mut(&after.last_vm_id) {
                vm.protection = protection;
            }
            let exposed = self.healing.exposed_by(before, after).await?;
            let is_settled = is_named || protection == Protection::None || allows_unprotected() == Some(true);
            if exposed.is_empty() || is_settled {
                return check_exposed(after, &exposed).map(|()| protection);
            }
            protection = Protection::None;
        }
    }

    /// The blockers of the VM's start: prerequisites that its node lacks now, and a shutdown. `None`: it should not
    /// start, and may be meant for a future host. Rejects a VM whose node lacks something for which a start does not
    /// wait, such as memory or the CPU model.
    pub(crate) async fn missing_prerequisites(&self, new: &ValidatedNewVm) -> Result<Option<Vec<Blocker>>, ApiError> {
        let Some(spec) = new.spec_if_starting() else { return Ok(None) };
        let mut blockers = migration_preflight::missing_prerequisites(self, &spec, new.home).await?;
        blockers.extend(new.shutdown_blocker());
        Ok(Some(blockers))
    }

    /// Rejects a VM that could not start on its node now, before the slow image copy. A VM created stopped may be meant
    /// for a future host.
    pub(crate) async fn check_new_vm_startable(&self, new: &ValidatedNewVm) -> Result<(), ApiError> {
        let Some(spec) = new.spec_if_starting() else { return Ok(()) };
        migration_preflight::check_creatable(self, &spec, new.home).await
    }

    /// Creates a VM that was checked.
    pub(crate) async fn commit_new_vm(&self, new: ValidatedNewVm) -> Result<VmView, ApiError> {
        let ValidatedNewVm { spec, nvram, home, desired, affinity, protection, .. } = new;
        let name = spec.name.clone();
        self.volumes
            .propose_with_nvram(&nvram, |created| {
                let mut spec = spec;
                spec.disks.extend(created);
                match spec.uuid {
                    None => Command::CreateVm { spec, home, desired },
                    // Only this command keeps the UUID of an imported VM.
                    Some(_) => pollux_state::BackupCommand::RestoreVm {
                        spec: spec.into(),
                        home,
                        desired,
                        original: None,
                        origin: None,
                    }
                    .into(),
                }
            })
            .await?;
        self.apply_vm_policy(&name, affinity, protection).await
    }

    /// Sets a new VM's affinity rules and protection.
    pub(crate) async fn apply_vm_policy(
        &self,
        name: &str,
        affinity: SetVmAffinity,
        protection: pollux_api::Protection,
    ) -> Result<VmView, ApiError> {
        // The rules come first, so that they apply when protection chooses a secondary.
        if affinity != SetVmAffinity::default() {
            let placed = async {
                let state = self.cluster.applied();
                let vm = find_vm(&state, name)?.id;
                let placement = scheduling::placement(&state, affinity)?;
                self.cluster.propose(VmCommand::SetAffinity { vm, placement }.into()).await
            };
            placed.await.map_err(|mut error| {
                error.message = format!("VM {name} was created, but without its affinity rules: {}", error.message);
                error.vm(name).hint(format!("set the affinity rules again with `pollux vm place {name}`"))
            })?;
        }

        if protection == pollux_api::Protection::None {
            return self.vm_view_by_name(name).await;
        }
        // It gets lockstep even if no node has room for a pair now, whether or not it has started already.
        let vm = find_vm(&self.cluster.applied(), name)?.id;
        let policy = LockstepPolicy::default();
        let protect = VmCommand::SetProtection { vm, protection: protection_from_api(protection), policy };
        self.cluster.propose(protect.into()).await.map_err(|mut error| {
            error.message = format!("VM {name} was created, but is not protected: {}", error.message);
            let kind = if protection == pollux_api::Protection::Restart { "restart" } else { "lockstep" };
            error.vm(name).hint(format!("try again with `pollux vm protect {name} {kind}`"))
        })?;
        self.vm_view_by_name(name).await
    }

    /// Chooses the home if the request names none. Another node replaces the local one only if it confirms that it can
    /// run the VM.
    async fn choose_home(
        &self,
        state: &ClusterState,
        down: DownNodes,
        guest: VmToPlace<'_>,
    ) -> Result<NodeId, ApiError> {
        let local = self.cluster.identity.node();
        let home = scheduling::initial_home(state, down.clone(), guest, local)?;

        // If the guest would be cut off from the network there, a host with a working uplink is better.
        if !self.cut_off_bridges(home, guest.spec).await.is_empty() {
            for other in VmScheduler::new(state, down).ranked(guest, Some(home)).into_iter().take(TARGETS_MAX) {
                if self.cut_off_bridges(other, guest.spec).await.is_empty()
                    && self.start_blocker(other, guest.spec).await.is_none()
                {
                    return Ok(other);
                }
            }
        }

        // Affinity rules may exclude the local node, so it is no fallback for a VM that has any.
        if home == local || *guest.placement != AffinityRules::default() {
            return Ok(home);
        }
        // The scheduler knows only the cluster state. The other host may still lack a file or a bridge.
        let local_takes_no_vms = state.nodes.get(&local).is_some_and(|node| node.drain.is_some() || node.witness);
        let blockers = self.peers.query(home, ask::CanRun(guest.spec.clone())).await;
        let can_run = blockers.is_some_and(|blockers| blockers.is_empty());
        Ok(if can_run || local_takes_no_vms { home } else { local })
    }

    /// The spec for a request, with names resolved and defaults filled in. A device is a default only from the level at
    /// which all nodes support it.
    pub(super) fn build_spec(&self, state: &ClusterState, request: CreateVm) -> Result<VmSpec, ApiError> {
        let nics = request.nics.iter().map(|nic| self.build_nic(state, nic.clone())).collect::<Result<_, _>>()?;
        let disks = resolve_disks(state, &request)?;
        let (machine, cpu) = cpu_baseline::machine_and_cpu(state, request.machine.clone(), request.cpu.clone());

        // An older daemon would create a machine without the channel, to which such a guest cannot migrate.
        let guest_agent = state.level >= GUEST_AGENT_LEVEL;
        let default_hotplug = request.hotplug.is_none() && state.level >= HOTPLUG_SINCE;
        let rng = request.rng.unwrap_or(state.level >= LARGE_GUESTS_SINCE);
        let vmgenid = request.vmgenid.unwrap_or(state.level >= LARGE_GUESTS_SINCE);

        let buses = buses_from_api(&request.buses, request.sata_disks, request.volumes.len())?;
        let boot_order = boot_order_from_api(&request.boot_order)?;
        let mut spec = VmSpec { nics, disks, machine, cpu, guest_agent, rng, vmgenid, ..spec_from_api(request) };
        spec.hardware_version = u8::from(state.level >= HARDWARE_VERSIONS_SINCE);
        spec.set_buses(&buses);
        spec.set_boot_order(boot_order);
        // Hotplug needs PCIe ports. `with_ports` adds them; `assign_ports` only uses those that were requested.
        Ok(if default_hotplug && spec.supports_hotplug() { spec.with_ports() } else { spec.assign_ports() })
    }
}

/// The existing volumes that a request names, each in its role.
fn resolve_disks(state: &ClusterState, request: &CreateVm) -> Result<Vec<AttachedDisk>, ApiError> {
    let mut disks = Vec::new();
    for name in &request.volumes {
        disks.push(AttachedDisk::data(find_volume(state, name)?.id));
    }
    if let Some(name) = &request.firmware_vars {
        disks.push(AttachedDisk::firmware(find_volume(state, name)?.id));
    }
    if let Some(name) = &request.tpm_state {
        disks.push(AttachedDisk::tpm(find_volume(state, name)?.id));
    }
    for (name, drive) in request.discs.iter().zip(0..=u8::MAX) {
        disks.push(AttachedDisk::iso(find_volume(state, name)?.id, drive));
    }
    Ok(disks)
}
