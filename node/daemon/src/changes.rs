//! Changes of what exists, as the API sees them: requests in names become changes of the state.

use pollux_api::{
    AcceptReplica, ApiError, ApplyVm, CreateNic, EjectDisc, ErrorCode, Firmware, InsertDisc, NodeView, PlanVm,
    RenameVolume, RestartVm, SetVm, SetVolume, VmDefinition, VmPlan, VmView, VolumeView,
};
use pollux_http::{Changes, Storage as _};
use pollux_state::{
    ClusterState, Command, VmCommand, VolumeCommand,
    id::{Generation, MacAddr, VmId},
    limits::NIC_MTU_DEFAULT,
    vm::{Change, Device, Disk, DiskRole, Nic, Phase, Vm, VmSpec},
};

use super::{
    care,
    definition::definition,
    hosts, machines, preflight,
    storage::{
        replica_in,
        small::{FIRMWARE, SmallVolume, TPM, check_named, with_small},
        volume_named,
    },
};
use crate::{
    api::{Api, may_name_files, refused},
    lookup::vm_named,
    problems::lost_host,
    question::Way,
};

impl Changes for Api {
    async fn set_vm(&self, name: &str, request: SetVm) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let update = self.check_update(&state, vm_named(&state, name)?, request, false).await?;
        let name = update.name.clone();
        self.commit_update(update).await?;
        self.named_vm(&name).await
    }

    async fn vm_definition(&self, name: &str) -> Result<VmDefinition, ApiError> {
        let state = self.applied();
        Ok(definition(&state, vm_named(&state, name)?))
    }

    async fn apply_vm(&self, name: &str, request: ApplyVm) -> Result<VmPlan, ApiError> {
        Box::pin(self.apply_definition(name, request)).await
    }

    async fn plan_vm(&self, request: PlanVm) -> Result<VmPlan, ApiError> {
        Box::pin(self.plan_new_vm(request)).await
    }

    async fn add_nic(&self, name: &str, request: CreateNic) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        let nic = self.nic(request, None)?;
        self.change_device(vm, Device::Nic(nic), Way::Comes).await?;
        self.named_vm(name).await
    }

    async fn remove_nic(&self, name: &str, mac: &str) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        let address = mac_of(mac)?;
        let Some(nic) = vm.spec.nics.iter().find(|nic| nic.mac == address).cloned() else {
            return Err(ApiError::new(ErrorCode::DeviceNotFound, format!("VM {name} has no network card {address}"))
                .vm(name)
                .todo(format!("list its cards with `pollux vm show {name}`")));
        };
        self.change_device(vm, Device::Nic(nic), Way::Goes).await?;
        self.named_vm(name).await
    }

    async fn insert_disc(&self, name: &str, request: InsertDisc) -> Result<VmView, ApiError> {
        self.insert(&*self.state().await, name, request).await?;
        self.named_vm(name).await
    }

    async fn eject_disc(&self, name: &str, request: EjectDisc) -> Result<VmView, ApiError> {
        self.eject(&*self.state().await, name, request).await?;
        self.named_vm(name).await
    }

    async fn accept_replica(&self, volume: &str, request: AcceptReplica) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let it = volume_named(&state, volume)?;
        let (id, replica) = (it.id, replica_in(&state, it, &request.from)?);
        let AcceptReplica { operator, generation, version, .. } = request;
        let expect = Generation(generation);
        self.propose(VolumeCommand::AcceptReplica { volume: id, replica, expect, version, operator }.into()).await?;
        self.volume(volume).await
    }

    async fn give_key(&self, node: &str) -> Result<NodeView, ApiError> {
        self.give_key_to(node).await
    }

    async fn restart_vm(&self, name: &str, request: RestartVm) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let vm = vm_named(&state, name)?;
        if let Some(problem) = lost_host(&state, vm, &self.down().await) {
            return Err(ApiError::new(ErrorCode::NodeDown, problem.what).about(problem.subjects).todo(problem.todo));
        }
        self.can_start(vm, vm.next.as_deref().unwrap_or(&vm.spec)).await?;
        self.propose(VmCommand::Reboot { vm: vm.id, force: request.force }.into()).await?;
        self.named_vm(name).await
    }

    async fn set_volume(&self, name: &str, request: SetVolume) -> Result<VolumeView, ApiError> {
        let volume = volume_named(&*self.state().await, name)?.id;
        self.propose(VolumeCommand::SetSerial { volume, serial: request.serial }.into()).await?;
        self.volume(name).await
    }

    async fn rename_volume(&self, name: &str, request: RenameVolume) -> Result<VolumeView, ApiError> {
        let volume = volume_named(&*self.state().await, name)?.id;
        self.propose(VolumeCommand::RenameVolume { volume, name: request.name.clone() }.into())
            .await
            .map_err(|error| error.volume(name))?;
        self.volume(&request.name).await
    }
}

/// A validated change of a VM.
pub(super) struct VmUpdate {
    vm: VmId,
    /// The VM's name afterwards.
    pub(super) name: String,
    change: Change,
    small: Vec<SmallVolume>,
    /// The cluster state that the change would produce.
    pub(super) result: Box<ClusterState>,
}

/// The command for a change, once the VM's firmware and TPM volumes have been `created`.
fn update_command(vm: VmId, mut change: Change, created: Vec<Disk>) -> Command {
    if let Some(disks) = &mut change.disks {
        disks.extend(created);
    }
    VmCommand::ChangeVm { vm, change }.into()
}

impl Api {
    /// Validates a change. A `conditional` one commits only if the VM's settings are still those in `state`.
    pub(super) async fn check_update(
        &self,
        state: &ClusterState,
        vm: &Vm,
        request: SetVm,
        conditional: bool,
    ) -> Result<VmUpdate, ApiError> {
        may_name_files(request.kernel.iter().chain(&request.initrd))?;
        let now = vm.next.as_deref().unwrap_or(&vm.spec);
        let (uefi, tpm) = (is_uefi(now, &request), has_tpm(now, &request));
        check_named(&now.name, (uefi, request.firmware_vars.as_deref()), (tpm, request.tpm_state.as_deref()))?;
        let expect = conditional.then(|| Box::new(vm.into()));
        let change = Change { expect, ..self.change(state, now, request)? };
        let next = now.with(change.clone());
        let mut small = Vec::new();
        if uefi && next.firmware().is_none() {
            let make = if now.firmware().is_some() { SmallVolume::instead } else { SmallVolume::new };
            small.push(make(FIRMWARE, state, &next, &self.down().await)?);
        }
        if tpm && next.tpm().is_none() {
            small.push(SmallVolume::new(TPM, state, &next, &self.down().await)?);
        }
        let whole = with_small(&next, &small);
        // Before a volume is made for it.
        whole.validate().map_err(|refusal| refused(&refusal))?;
        self.can_start(vm, &whole).await?;
        let change = if small.is_empty() { change } else { Change { disks: Some(next.disks), ..change } };
        let result =
            Box::new(self.simulate_with(state, &small, |created| update_command(vm.id, change.clone(), created))?);
        Ok(VmUpdate { vm: vm.id, name: next.name, change, small, result })
    }

    pub(super) async fn commit_update(&self, update: VmUpdate) -> Result<(), ApiError> {
        self.propose_with(&update.small, |created| update_command(update.vm, update.change, created)).await
    }

    /// Refuses what a VM that runs could not be started as where it runs. One that is stopped may be for a host to come.
    async fn can_start(&self, vm: &Vm, next: &VmSpec) -> Result<(), ApiError> {
        let Phase::Running { owner } = vm.phase else { return Ok(()) };
        // It gives back what it has before that.
        let more = VmSpec { memory_mib: next.memory_mib.saturating_sub(vm.spec.memory_mib), ..next.clone() };
        preflight::startable(&self.0, &more, owner.node).await
    }

    fn change(&self, state: &ClusterState, now: &VmSpec, request: SetVm) -> Result<Change, ApiError> {
        let disks = disks(state, now, &request)?;
        let SetVm { name, autostart, memory_mib, vcpus, cpu, machine, kernel, mut initrd, mut append, .. } = request;
        if kernel.as_deref() == Some("") {
            // They are for a kernel.
            initrd = initrd.or(Some(String::new()));
            append = append.or(Some(String::new()));
        }
        let nics = match (request.nics, request.mtu) {
            (None, None) => None,
            (cards, mtu) => {
                let same = |nic: &Nic| CreateNic { mac: None, mtu, ..super::views::card(nic) };
                let cards = cards.unwrap_or_else(|| now.nics.iter().map(same).collect());
                let cards = cards.into_iter().map(|card| CreateNic { mtu: card.mtu.or(mtu), ..card });
                Some(cards.enumerate().map(|(at, card)| self.nic(card, now.nics.get(at))).collect::<Result<_, _>>()?)
            }
        };
        let chosen = machines::chosen(state, machine.clone().unwrap_or_default(), cpu.clone().unwrap_or_default());
        let (machine, cpu) = (machine.map(|_| chosen.0), cpu.map(|_| chosen.1));
        // Other machine types have none.
        let loses = machine.as_ref().is_some_and(|machine| !machine.contains("q35") && now.ports.is_some());
        let ports = request.hotplug.or(loses.then_some(false));
        Ok(Change {
            name,
            autostart,
            disks,
            memory_mib,
            vcpus,
            kernel,
            initrd,
            append,
            nics,
            machine,
            cpu,
            ports,
            watchdog: request.watchdog.map(care::watchdog),
            priority: request.priority.map(care::priority),
            screen: request.screen,
            secure_boot: request.secure_boot,
            windows: request.windows,
            placement: request.placement.map(|rules| hosts::placement(state, rules)).transpose()?.map(Box::new),
            protection: request.protection.map(care::protection),
            expect: None,
        })
    }

    /// A network card as it is asked for. Without an address or an MTU it gets those of the card that has its place now.
    pub(super) fn nic(&self, card: CreateNic, now: Option<&Nic>) -> Result<Nic, ApiError> {
        let mac = match card.mac {
            Some(mac) => mac_of(&mac)?,
            None => now.map_or_else(|| self.new_mac(), |nic| nic.mac),
        };
        let trunk = card.trunk.as_deref().map(str::parse).transpose();
        let trunk = trunk.map_err(|why| ApiError::invalid(format!("invalid trunk: {why}")))?.unwrap_or_default();
        let mtu = card.mtu.or(now.map(|nic| nic.mtu)).unwrap_or(NIC_MTU_DEFAULT);
        Ok(Nic { mac, bridge: card.bridge, mtu, vlan: card.vlan, trunk })
    }

    /// One of QEMU's range, locally administered; the cluster refuses one that is taken.
    pub(super) fn new_mac(&self) -> MacAddr {
        let mut tail = [0; 3];
        self.0.minter().fill(&mut tail);
        MacAddr([0x52, 0x54, 0x00, tail[0], tail[1], tail[2]])
    }
}

fn mac_of(text: &str) -> Result<MacAddr, ApiError> {
    let wrong = |_| ApiError::invalid(format!("{text} is not an Ethernet address, such as 52:54:00:12:34:56"));
    text.parse().map_err(wrong)
}

/// True if the VM is to boot by UEFI.
fn is_uefi(now: &VmSpec, request: &SetVm) -> bool {
    request.firmware.map_or(now.firmware().is_some(), |firmware| firmware == Firmware::Uefi)
}

/// True if the VM is to have a TPM.
fn has_tpm(now: &VmSpec, request: &SetVm) -> bool {
    request.tpm.unwrap_or(now.tpm().is_some() || request.tpm_state.is_some())
}

/// The volumes that a VM is to have, but for those that are made for its firmware and its TPM; `None`: as it is.
fn disks(state: &ClusterState, now: &VmSpec, request: &SetVm) -> Result<Option<Vec<Disk>>, ApiError> {
    let of = |role| now.disks.iter().filter(move |disk| disk.role == role).cloned();
    let data: Vec<Disk> = match &request.volumes {
        Some(names) => {
            names.iter().map(|name| Ok(Disk::data(volume_named(state, name)?.id))).collect::<Result<_, ApiError>>()?
        }
        None => of(DiskRole::Data).collect(),
    };
    let small = |role, named: &Option<String>, stays: bool| match named {
        Some(name) => volume_named(state, name).map(|volume| vec![Disk { volume: volume.id, role }]),
        None => Ok(of(role).filter(|_| stays).collect()),
    };
    // The keys of Secure Boot are among the variables, and only new ones get them or lack them.
    let same_keys = request.secure_boot.is_none_or(|secure_boot| secure_boot == now.secure_boot);
    let firmware = small(DiskRole::Firmware, &request.firmware_vars, is_uefi(now, request) && same_keys)?;
    let tpm = small(DiskRole::Tpm, &request.tpm_state, has_tpm(now, request))?;
    // Volumes that came later stand behind the firmware's; that order means nothing.
    let parts = [(DiskRole::Data, &data), (DiskRole::Firmware, &firmware), (DiskRole::Tpm, &tpm)];
    let is_same = parts.into_iter().all(|(role, disks)| of(role).eq(disks.iter().cloned()));
    let discs = now.discs().map(|(volume, drive)| Disk::disc(volume, drive)).collect();
    Ok((!is_same).then(|| [data, firmware, tpm, discs].concat()))
}
