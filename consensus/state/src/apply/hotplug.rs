//! Device hotplug. The log lists a device whenever the guest may have it: a new one is committed before the owner plugs
//! it in, and a removal after the guest has released it. A guest that lacks a committed device gets it at its next
//! start. In lockstep the owner applies the change to the secondary's standby (safety rule 27); an initial copy starts
//! over.

use alloc::{boxed::Box, collections::BTreeMap, format, string::String};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    feature_level::LOCKSTEP_HOTPLUG_SINCE,
    hot_add::VmSize,
    id::{Generation, Incarnation, VmId, VolumeId},
    vm::{AttachedDisk, DiskRole, HotpluggableDevice, Vm, VmOwnershipPhase, VmSpec},
};

impl LogEntryApplier<'_> {
    /// Adds a device, or more vCPUs or memory, to a VM. The owner plugs it in only after this entry, so the log lists
    /// every device that the guest may have.
    pub(super) fn plug(
        &mut self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        device: &HotpluggableDevice,
    ) -> ApplyResult {
        let vm = self.hotpluggable_vm(id, expect, incarnation, device)?;
        self.check_pluggable(vm, device)?;

        let spec = with_device(&vm.spec, device);
        spec.validate()?;
        self.check_test_vm_isolated(vm, &spec)?;
        self.check_old_daemons_accept_disk_count(&spec)?;
        check_free_disk_port(vm, &spec)?;
        self.check_secondary_has_volumes(vm, &spec)?;
        // The VM must still qualify for its protection: a new volume needs replicas on two nodes, too.
        self.state.check_protection(&spec, vm.protection)?;
        if self.safety_checks.enforce_memory_budgets {
            self.state.check_pair_growth(vm, &spec)?;
        }

        // A specification that waits for a restart gets the device, too.
        let next = vm.next_spec.as_deref().map(|next| next_with_device(next, device, &spec));
        if let Some(next) = &next {
            next.validate()?;
        }
        // A new NIC must not have another VM's MAC address, nor a new disk the serial number of another disk.
        self.check_name_and_macs_unique(&spec, Some(id))?;
        self.check_serials_unique(&spec)?;

        let text = format!("VM {} now has {}", vm.spec.name, self.describe_device(device));
        // This also attaches a new volume, and makes an unfinished lockstep copy start over.
        self.commit_devices(id, device, spec, next, text)
    }

    /// The checks that depend on the kind of device.
    fn check_pluggable(&self, vm: &Vm, device: &HotpluggableDevice) -> Result<(), Refusal> {
        let name = &vm.spec.name;
        match device {
            HotpluggableDevice::Iso(..) if !vm.spec.screen => {
                let reason = format!(
                    "it has no CD-ROM drive, which requires a screen; run `pollux vm set {name} --screen yes`, and \
                     restart it if it is running"
                );
                return Err(Refusal::wrong_phase(vm, reason));
            }
            HotpluggableDevice::Disk(volume) | HotpluggableDevice::Iso(volume, _) => {
                self.check_attachable_to(vm.id, self.volume(*volume)?)?;
                // Nobody may write to a volume before all replicas of its in-sync set are created.
                if let Some(reason) = self.state.not_ready_reason(*volume) {
                    return Err(Refusal::wrong_phase(vm, reason));
                }
            }
            HotpluggableDevice::Nic(nic) => {
                // `next_spec` holds the settings for the next start, which get the NIC as well.
                if has_nic(&vm.spec, device) || vm.next_spec.as_ref().is_some_and(|next| has_nic(next, device)) {
                    return Err(Refusal::invalid("nics", format!("VM {name} already has NIC {}", nic.mac)));
                }
            }
            HotpluggableDevice::Growth { from, to } => check_growth(vm, *from, *to)?,
        }
        Ok(())
    }

    /// The secondary needs a replica of a new volume before the guest gets the disk (rule 27).
    fn check_secondary_has_volumes(&self, vm: &Vm, spec: &VmSpec) -> Result<(), Refusal> {
        let (_, Some(secondary)) = vm.owner_and_secondary() else { return Ok(()) };
        let Some(volume) = self.state.unsynced_volume_on(spec, secondary.node) else { return Ok(()) };
        let volume = &volume.name;
        let host = self.node_name(secondary.node);
        let reason = format!(
            "its secondary {host} has no in-sync replica of volume {volume}; `pollux volume replica add {volume} \
             {host}:POOL` adds one"
        );
        Err(Refusal::wrong_phase(vm, reason))
    }

    /// Removes a device from a VM. The owner proposes this only after the guest has released the device, so the log
    /// lists every device that the guest may have.
    pub(super) fn unplug(
        &mut self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        device: &HotpluggableDevice,
    ) -> ApplyResult {
        let vm = self.hotpluggable_vm(id, expect, incarnation, device)?;
        match device {
            HotpluggableDevice::Disk(volume) => {
                let volume = self.volume(*volume)?;
                self.check_detachable(vm, volume)?;
                let name = &vm.spec.name;
                if vm.spec.boot_disk() == Some(volume.id) {
                    return Err(Refusal::wrong_volume_state(
                        volume,
                        format!("VM {name} boots from it; stop {name} first"),
                    ));
                }
            }
            HotpluggableDevice::Iso(volume, _) => self.check_detachable(vm, self.volume(*volume)?)?,
            HotpluggableDevice::Nic(nic) if !has_nic(&vm.spec, device) => {
                return Err(Refusal::invalid("nics", format!("VM {} has no NIC {}", vm.spec.name, nic.mac)));
            }
            // This undoes added vCPUs or memory that the guest never got. It must be the latest growth, and the old
            // size must be one that the memory slots can have.
            HotpluggableDevice::Growth { from, to }
                if *to != vm.spec.size() || vm.dimm_slots().dimms_for(from.memory_mib).is_none() =>
            {
                return Err(Refusal::VmModified(vm.spec.name.clone()));
            }
            HotpluggableDevice::Nic(_) | HotpluggableDevice::Growth { .. } => {}
        }

        // The guest has released only the exact device that this entry names.
        if let Some(volume) = device.volume()
            && vm.spec.device_of(volume).as_ref() != Some(device)
        {
            let why = format!("it is attached to VM {} as a different device", vm.spec.name);
            return Err(Refusal::wrong_volume_state(self.volume(volume)?, why));
        }

        let without = vm.spec.without_device(device);
        without.validate()?;
        let next = vm.next_spec.as_deref().map(|next| next.without_device(device));
        let text = format!("VM {} no longer has {}", vm.spec.name, self.describe_device(device));
        // This also detaches a removed volume, and makes an unfinished lockstep copy start over.
        self.commit_devices(id, device, without, next, text)
    }

    /// The VM, if it is stopped and not about to start, or if the proposer runs it and hotplug is possible.
    fn hotpluggable_vm(
        &self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        device: &HotpluggableDevice,
    ) -> Result<&Vm, Refusal> {
        let vm = self.vm_at_generation(id, expect)?;
        let name = &vm.spec.name;
        // Unlike `phase`, this also shows a migration in lockstep. The target of a migration has the old devices.
        match vm.display_phase() {
            VmOwnershipPhase::Running { owner } => self.check_proposed_by(vm, owner, incarnation)?,
            VmOwnershipPhase::Stopped { .. } => return self.stopped_vm(id),
            VmOwnershipPhase::Migrating { .. } | VmOwnershipPhase::SwitchedOver { .. } => {
                return Err(Refusal::wrong_phase(vm, "it is migrating; wait for that to finish"));
            }
        }

        if vm.pair.is_some() && self.state.level < LOCKSTEP_HOTPLUG_SINCE {
            let reason = format!(
                "it is in lockstep, and the copy on its secondary would have different devices; run `pollux vm \
                 protect {name} none`, try again, and protect it again"
            );
            return Err(Refusal::wrong_phase(vm, reason));
        }
        // Until the takeover is confirmed, the previous owner may still resume its guest, which has the old devices.
        if vm.takeover.is_some() {
            let reason = "its secondary has just taken over and not yet confirmed that it runs; try again in a moment";
            return Err(Refusal::wrong_phase(vm, reason));
        }
        if vm.spec.ports.is_none() && matches!(device, HotpluggableDevice::Disk(_) | HotpluggableDevice::Nic(_)) {
            let reason = format!(
                "it has no hotplug ports; stop it first, or run `pollux vm set {name} --hotplug yes` and restart it"
            );
            return Err(Refusal::wrong_phase(vm, reason));
        }
        vm.spec.check_hotpluggable(device)?;
        Ok(vm)
    }

    /// Stores the VM's new devices: `spec` for this run, and `next` for the one after a restart.
    fn commit_devices(
        &mut self,
        id: VmId,
        device: &HotpluggableDevice,
        spec: VmSpec,
        next: Option<VmSpec>,
        text: String,
    ) -> ApplyResult {
        // A lockstep copy that is still being made has the old devices, so it starts over.
        self.abort_initial_copies(id)?;
        self.reassign_disks(id, &spec.disks);

        let vm = self.vm_mut(id)?;
        if spec.memory_mib != vm.spec.memory_mib {
            // Only the first growth of a run sees the size that the guest booted with.
            vm.boot_memory_mib.get_or_insert(vm.spec.memory_mib);
        }
        // `next` is kept only while it differs from the running configuration.
        vm.next_spec = next.filter(|next| *next != spec).map(Box::new);
        vm.spec = spec;

        let volume = device.volume();
        let outcome = match volume {
            Some(volume) => ApplyOutcome::NewGeneration(self.volume(volume)?.generation),
            None => ApplyOutcome::Done,
        };
        self.record_event(EventSubject { vm: Some(id), volume, ..EventSubject::default() }, text);
        Ok(outcome)
    }

    /// Aborts copies that do not protect the VM yet, since their standbys have the old devices.
    fn abort_initial_copies(&mut self, id: VmId) -> Result<(), Refusal> {
        let vm = self.vm(id)?;
        let reason = "its devices have changed";
        if let Some(successor) = vm.pending_successor() {
            self.end_succession(id, successor, reason);
        } else if let Some(pair) = vm.pair.clone().filter(|pair| !pair.is_protecting) {
            let text = format!("VM {} will be copied again for lockstep: {reason}", vm.spec.name);
            self.drop_pair(id, &pair, text)?;
        }
        Ok(())
    }

    fn describe_device(&self, device: &HotpluggableDevice) -> String {
        let name = |volume| self.state.volumes.get(volume).map_or("", |volume| volume.name.as_str());
        match device {
            HotpluggableDevice::Disk(volume) => format!("volume {}", name(volume)),
            HotpluggableDevice::Iso(volume, _) => format!("ISO {}", name(volume)),
            HotpluggableDevice::Nic(nic) => format!("NIC {} on {}", nic.mac, nic.bridge),
            HotpluggableDevice::Growth { to, .. } => format!("{} vCPUs and {} MiB of memory", to.vcpus, to.memory_mib),
        }
    }
}

/// The number of disk ports is fixed while a guest runs.
fn check_free_disk_port(vm: &Vm, new_spec: &VmSpec) -> Result<(), Refusal> {
    if vm.phase.owner().is_none() || new_spec.disk_slot_count() == vm.spec.disk_slot_count() {
        return Ok(());
    }
    let name = &vm.spec.name;
    let ports = vm.spec.disk_slot_count();
    let reason = format!(
        "all of its {ports} disk ports are in use; attach the volume while {name} is stopped, which adds more ports"
    );
    Err(Refusal::wrong_phase(vm, reason))
}

/// Checks that a running VM can grow to the vCPUs and memory in `to`. Its upper limits were fixed when QEMU started.
fn check_growth(vm: &Vm, from: VmSize, to: VmSize) -> Result<(), Refusal> {
    let name = &vm.spec.name;
    let slots = vm.dimm_slots();
    if vm.phase.owner().is_none() {
        return Err(Refusal::wrong_phase(vm, format!("it is not running; change it with `pollux vm set {name}`")));
    }
    // The proposer planned from a size that another entry has changed since.
    if from != vm.spec.size() {
        return Err(Refusal::VmModified(name.clone()));
    }

    let advice = "anything else needs `pollux vm set` and a restart";
    let refuse_vcpus = |why: &str| Err(Refusal::invalid("vcpus", format!("{}; VM {name} {why}; {advice}", to.vcpus)));
    let max_vcpus = vm.spec.max_vcpus.unwrap_or(from.vcpus);
    if to.vcpus < from.vcpus {
        return refuse_vcpus(&format!("has {} and cannot shrink while it runs", from.vcpus));
    }
    if to.vcpus > max_vcpus {
        return refuse_vcpus(&format!("started with a --max-vcpus of {max_vcpus}"));
    }

    let refuse_memory =
        |why: &str| Err(Refusal::invalid("memory", format!("{} MiB; VM {name} {why}; {advice}", to.memory_mib)));
    if to.memory_mib < from.memory_mib {
        return refuse_memory(&format!("has {} MiB and cannot shrink while it runs", from.memory_mib));
    }
    if slots.count == 0 && to.memory_mib != from.memory_mib {
        return refuse_memory("started without room for more (--max-memory)");
    }
    // Memory is added as whole modules (DIMMs) of one size, into a fixed number of slots.
    if slots.dimms_for(to.memory_mib).is_none() {
        let step = slots.dimm_mib;
        let full = slots.full_mib();
        return refuse_memory(&format!("grows from {} MiB in steps of {step} MiB, up to {full} MiB", from.memory_mib));
    }
    Ok(())
}

/// Changes the vCPUs and the memory from `from` to `to`. One that has another value is a pending change, and stays.
fn resize(spec: &mut VmSpec, from: VmSize, to: VmSize) {
    if spec.vcpus == from.vcpus {
        spec.vcpus = to.vcpus;
    }
    if spec.memory_mib == from.memory_mib {
        spec.memory_mib = to.memory_mib;
    }
}

fn has_nic(spec: &VmSpec, device: &HotpluggableDevice) -> bool {
    matches!(device, HotpluggableDevice::Nic(nic) if spec.nics.iter().any(|other| other.mac == nic.mac))
}

fn with_device(spec: &VmSpec, device: &HotpluggableDevice) -> VmSpec {
    let mut spec = spec.clone();
    match device {
        HotpluggableDevice::Disk(volume) => spec.disks.push(AttachedDisk::data(*volume)),
        HotpluggableDevice::Iso(volume, drive) => spec.disks.push(AttachedDisk::iso(*volume, *drive)),
        HotpluggableDevice::Nic(nic) => spec.nics.push(nic.clone()),
        HotpluggableDevice::Growth { from, to } => resize(&mut spec, *from, *to),
    }
    spec.assign_ports()
}

/// The specification for the next start. There the device has the port that it has `now`, if that is free.
fn next_with_device(next: &VmSpec, device: &HotpluggableDevice, now: &VmSpec) -> VmSpec {
    let mut next = next.clone();
    if let (Some(ports), Some(now)) = (&mut next.ports, &now.ports) {
        match device {
            HotpluggableDevice::Disk(volume) => keep_port(&mut ports.disks, &now.disks, *volume),
            HotpluggableDevice::Nic(nic) => keep_port(&mut ports.nics, &now.nics, nic.mac),
            HotpluggableDevice::Iso(..) | HotpluggableDevice::Growth { .. } => {}
        }
    }
    with_device(&next, device)
}

fn keep_port<D: Ord + Copy>(next: &mut BTreeMap<D, u8>, now: &BTreeMap<D, u8>, device: D) {
    if let Some(port) = now.get(&device)
        && !next.values().any(|taken| taken == port)
    {
        next.insert(device, *port);
    }
}

impl VmSpec {
    /// The disk or CD-ROM that a volume of this VM backs.
    #[must_use]
    pub fn device_of(&self, volume: VolumeId) -> Option<HotpluggableDevice> {
        match self.disks.iter().find(|disk| disk.volume == volume)?.role {
            DiskRole::Data => Some(HotpluggableDevice::Disk(volume)),
            DiskRole::Iso(drive) => Some(HotpluggableDevice::Iso(volume, drive)),
            DiskRole::Firmware | DiskRole::Tpm => None,
        }
    }

    /// This specification without `device`. The others keep their ports and their bus.
    #[must_use]
    pub fn without_device(&self, device: &HotpluggableDevice) -> Self {
        let mut spec = self.clone();
        match device {
            HotpluggableDevice::Disk(volume) | HotpluggableDevice::Iso(volume, _) => spec.remove_volume(*volume),
            HotpluggableDevice::Nic(nic) => spec.nics.retain(|other| other.mac != nic.mac),
            HotpluggableDevice::Growth { from, to } => resize(&mut spec, *to, *from),
        }
        spec.assign_ports()
    }
}
