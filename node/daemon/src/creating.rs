//! New VMs. Everything that can be wrong with a request is found before anything is made for it.

use pollux_api::{ApiError, CreateVm, Firmware, Obstacle, PlaceVm, ProtectVm, VmView};
use pollux_http::Cluster as _;
use pollux_leader::Daemon as _;
use pollux_state::{
    ClusterState, Command, VmCommand,
    id::NodeId,
    level::PORTS_SINCE,
    placement::{Guest, Scheduler},
    vm::{Desired, Disk, Placement, VmSpec},
};

use super::{
    care, forward, hosts, machines, preflight,
    storage::{
        small::{FIRMWARE, SmallVolume, TPM, check_named, with_small},
        volume_named,
    },
};
use crate::{
    api::{Api, Down, down_in, may_name_files, refused},
    lookup::{takes_vms, vm_named},
    preflight::TARGETS_MAX,
    question::ask,
};

/// From this level on all nodes give a VM a channel for its guest agent.
const GUEST_AGENT_LEVEL: u32 = 2;

/// A new VM that the cluster would accept.
pub(super) struct NewVm {
    spec: VmSpec,
    /// The volumes that have to be created for its firmware and its TPM.
    pub(super) small: Vec<SmallVolume>,
    home: NodeId,
    desired: Desired,
    place: PlaceVm,
    protection: pollux_api::Protection,
    /// The cluster state with the new VM.
    pub(super) result: Box<ClusterState>,
}

impl NewVm {
    /// All of the VM, if it is to start now.
    fn to_start(&self) -> Option<VmSpec> {
        (self.desired == Desired::Running).then(|| with_small(&self.spec, &self.small))
    }
}

impl Api {
    /// Checks a request for a new VM against everything that the log has.
    pub(super) async fn check_new(&self, state: &ClusterState, request: CreateVm) -> Result<NewVm, ApiError> {
        may_name_files([&request.kernel, &request.initrd])?;
        if request.kernel.is_empty() && request.volumes.is_empty() {
            return Err(ApiError::invalid("the VM has nothing to boot from: no kernel and no volume").vm(&request.name).todo(
                "give --iso FILE for an installer, --image FILE for a cloud image, --volume NAME or --kernel FILE; in a \
                 VM file, set `volumes` or `kernel`",
            ));
        }
        let wanted = request.node.as_deref().map(|name| takes_vms(state, name)).transpose()?;
        let place = request.placement.clone();
        let placement = hosts::placement(state, place.clone())?;
        placement.check().map_err(|refusal| refused(&refusal))?;
        let desired = if request.start { Desired::Running } else { Desired::Stopped { force: false } };
        let (name, protection) = (request.name.clone(), request.protection);
        let down = down_in(self.health().await.as_ref());
        let (uefi, tpm) = (request.firmware() == Firmware::Uefi, request.has_tpm());
        check_named(&name, (uefi, request.firmware_vars.as_deref()), (tpm, request.tpm_state.as_deref()))?;
        let spec = self.spec(state, request)?;
        let lacks = [(FIRMWARE, uefi && spec.firmware().is_none()), (TPM, tpm && spec.tpm().is_none())];
        let small =
            lacks.into_iter().filter(|(_, lacks)| *lacks).map(|(kind, _)| SmallVolume::new(kind, state, &spec, &down));
        let small = small.collect::<Result<Vec<_>, _>>()?;
        let whole = with_small(&spec, &small);
        whole.validate().map_err(|refusal| refused(&refusal))?;
        state.check_protection(&whole, care::protection(protection)).map_err(|refusal| refused(&refusal))?;
        let here = self.0.identity.node();
        let home = match wanted {
            Some(home) => home,
            None => {
                self.home_of_new(state, down, Guest { id: None, spec: &whole, placement: &placement }, here).await?
            }
        };
        let create = |created| {
            let spec = VmSpec { disks: [spec.disks.clone(), created].concat(), ..spec.clone() };
            Command::CreateVm { spec, home, desired }
        };
        let mut result = Box::new(self.simulate_with(state, &small, create).map_err(|error| error.vm(&name))?);
        if let Some(vm) = result.vms.get_mut(&result.last_vm) {
            (vm.placement, vm.protection) = (placement, care::protection(protection));
        }
        Ok(NewVm { spec, small, home, desired, place, protection, result })
    }

    /// The things that the node of a new VM lacks now and may get later: the VM waits for them. `None`: it is not to start, and may be for a host to come.
    /// Refuses a VM that could never start there.
    pub(super) async fn lacking(&self, new: &NewVm) -> Result<Option<Vec<Obstacle>>, ApiError> {
        let Some(spec) = new.to_start() else { return Ok(None) };
        preflight::lacking(&self.0, &spec, new.home).await.map(Some)
    }

    /// Refuses a new VM whose node lacks something for it now, before the long copy of an image. One that is not to start may be for a host to come.
    pub(super) async fn can_start_new(&self, new: &NewVm) -> Result<(), ApiError> {
        let Some(spec) = new.to_start() else { return Ok(()) };
        preflight::creatable(&self.0, &spec, new.home).await
    }

    /// Creates a VM that was checked.
    pub(super) async fn make(&self, new: NewVm) -> Result<VmView, ApiError> {
        let NewVm { spec, small, home, desired, place, protection, .. } = new;
        let name = spec.name.clone();
        self.propose_with(&small, |made| {
            let mut spec = spec;
            spec.disks.extend(made);
            Command::CreateVm { spec, home, desired }
        })
        .await?;
        self.settle(&name, place, protection).await
    }

    /// Gives a VM that was just created its placement rules and its protection.
    pub(super) async fn settle(
        &self,
        name: &str,
        place: PlaceVm,
        protection: pollux_api::Protection,
    ) -> Result<VmView, ApiError> {
        if place != PlaceVm::default() {
            let placed = async {
                let state = self.applied();
                let (vm, placement) = (vm_named(&state, name)?.id, hosts::placement(&state, place)?);
                self.propose(VmCommand::Place { vm, placement }.into()).await
            };
            placed.await.map_err(|mut error| {
                error.message = format!("VM {name} was created, but without its placement rules: {}", error.message);
                error.vm(name).todo(format!("set the placement rules again with `pollux vm place {name}`"))
            })?;
        }
        if protection == pollux_api::Protection::None {
            return self.named_vm(name).await;
        }
        self.protect_vm(name, ProtectVm { protection, ..ProtectVm::default() }).await.map_err(|mut error| {
            error.message = format!("VM {name} was created, but is not protected: {}", error.message);
            let kind = if protection == pollux_api::Protection::Restart { "restart" } else { "lockstep" };
            error.vm(name).todo(format!("try again with `pollux vm protect {name} {kind}`"))
        })
    }

    /// The home of a VM that is created without a word of where. It leaves the node that was asked only for one that says itself that it can.
    async fn home_of_new(
        &self,
        state: &ClusterState,
        down: Down,
        guest: Guest<'_>,
        asked: NodeId,
    ) -> Result<NodeId, ApiError> {
        let home = hosts::home_of_new(state, down.clone(), guest, asked)?;
        if self.is_cut_off(home, guest.spec).await {
            for other in Scheduler::new(state, down).ranked(guest, Some(home)).into_iter().take(TARGETS_MAX) {
                if !self.is_cut_off(other, guest.spec).await && self.against_start(other, guest.spec).await.is_none() {
                    return Ok(other);
                }
            }
        }
        if home == asked || *guest.placement != Placement::default() {
            return Ok(home);
        }
        let drained = state.nodes.get(&asked).is_some_and(|node| node.drain.is_some() || node.witness);
        let could =
            forward::ask(&self.0, home, ask::CanRun(guest.spec.clone())).await.is_some_and(|found| found.is_empty());
        Ok(if could || drained { home } else { asked })
    }

    fn spec(&self, state: &ClusterState, request: CreateVm) -> Result<VmSpec, ApiError> {
        let disks = request.volumes.iter().map(|name| Ok(Disk::data(volume_named(state, name)?.id)));
        let firmware = request.firmware_vars.iter().map(|name| Ok(Disk::firmware(volume_named(state, name)?.id)));
        let tpm = request.tpm_state.iter().map(|name| Ok(Disk::tpm(volume_named(state, name)?.id)));
        let (memory_mib, vcpus, secure_boot) = (request.memory_mib(), request.vcpus(), request.has_secure_boot());
        let screen = request.has_screen();
        let discs = request
            .discs
            .iter()
            .zip(0..=u8::MAX)
            .map(|(name, drive)| Ok(Disk::disc(volume_named(state, name)?.id, drive)));
        let nics = request.nics.into_iter().map(|nic| self.nic(nic, None));
        // QEMU's emulation of AVX2 crashes graphical programs, such as installers.
        let emulated = state.nodes.values().any(|node| !node.witness && node.facts.accelerator == "tcg");
        let cpu = if request.cpu.is_empty() && screen && emulated { "x86-64-v2".to_owned() } else { request.cpu };
        let (machine, cpu) = machines::chosen(state, request.machine, cpu);
        let spec = VmSpec {
            name: request.name,
            memory_mib,
            vcpus,
            kernel: request.kernel,
            initrd: request.initrd,
            append: request.append,
            nics: nics.collect::<Result<_, ApiError>>()?,
            machine,
            cpu,
            autostart: request.autostart,
            disks: disks.chain(firmware).chain(tpm).chain(discs).collect::<Result<_, ApiError>>()?,
            // An older daemon would make a machine without, to which a guest that has one cannot move.
            guest_agent: state.level >= GUEST_AGENT_LEVEL,
            // What was asked for and cannot be is refused; what is merely usual is left out.
            ports: (request.hotplug == Some(true)).then(Box::default),
            uuid: None,
            watchdog: care::watchdog(request.watchdog),
            priority: care::priority(request.priority),
            screen,
            secure_boot,
            windows: request.windows,
        };
        let usual = request.hotplug.is_none() && state.level >= PORTS_SINCE && spec.can_have_ports();
        Ok(if usual { spec.with_ports() } else { spec.seated() })
    }
}
