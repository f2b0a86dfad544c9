//! Devices that come and go while a VM runs. The log has a device whenever the guest may have it: it learns of a new
//! one before the owner plugs it in, and of one that goes after the guest has let go of it. A guest without a device
//! that the log has gets that at its next start. In lockstep the owner has the secondary's standby follow (safety rule 27); a copy that
//! protects nothing yet begins anew.

use alloc::{boxed::Box, collections::BTreeMap, format, string::String};

use super::{About, Step};
use crate::{
    command::{Outcome, Refusal},
    id::{Generation, Incarnation, Owner, VmId, VolumeId},
    level::PLUGS_IN_LOCKSTEP_SINCE,
    vm::{Device, Disk, DiskRole, Phase, Protection, Vm, VmSpec},
};

impl Step<'_> {
    pub(super) fn plug(
        &mut self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        device: &Device,
    ) -> Result<Outcome, Refusal> {
        let vm = self.in_one_place(id, expect, incarnation, device)?;
        let name = &vm.spec.name;
        match device {
            Device::Disc(..) if !vm.spec.screen => {
                let why = format!(
                    "it has no drive for discs, which come with a screen; run `pollux vm set {name} --screen yes`, and restart it if it runs"
                );
                return Err(Refusal::wrong_phase(vm, why));
            }
            Device::Disk(volume) | Device::Disc(volume, _) => {
                self.attachable_to(id, self.volume(*volume)?)?;
                if let Some(why) = self.state.why_not_ready(*volume) {
                    return Err(Refusal::wrong_phase(vm, why));
                }
            }
            Device::Nic(nic) => {
                if has_card(&vm.spec, device) || vm.next.as_ref().is_some_and(|next| has_card(next, device)) {
                    return Err(Refusal::invalid("nics", format!("VM {name} has a card {} already", nic.mac)));
                }
            }
        }
        let with = with(&vm.spec, device);
        with.validate()?;
        if let Some(secondary) = vm.rights().1
            && let Some(volume) = self.state.lacks_in_sync_on(&with, secondary.node)
        {
            let (volume, there) = (&volume.name, self.node_name(secondary.node));
            let why = format!(
                "its second node {there} has no replica of volume {volume} that is in sync; `pollux volume replica add {volume} {there}:POOL` \
                 makes one"
            );
            return Err(Refusal::wrong_phase(vm, why));
        }
        match vm.protection {
            Protection::None => {}
            Protection::Lockstep => self.state.can_be_protected(&with)?,
            Protection::Restart => self.state.can_be_restarted(&with)?,
        }
        let next = vm.next.as_deref().map(|next| also_with(next, device, &with));
        next.as_ref().map_or(Ok(()), VmSpec::validate)?;
        self.is_unlike_others(&with, Some(id))?;
        self.serials_differ(&with)?;
        let text = format!("VM {name} has {} now", self.called(device));
        self.exchange_devices(id, device, with, next, text)
    }

    pub(super) fn unplug(
        &mut self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        device: &Device,
    ) -> Result<Outcome, Refusal> {
        let vm = self.in_one_place(id, expect, incarnation, device)?;
        match device {
            Device::Disk(volume) => {
                let volume = self.volume(*volume)?;
                self.can_leave(vm, volume)?;
                let name = &vm.spec.name;
                if vm.spec.kernel.is_empty() && vm.spec.data_disks().next().is_some_and(|disk| disk.volume == volume.id)
                {
                    return Err(Refusal::volume(volume, format!("VM {name} boots from it; stop {name} first")));
                }
            }
            Device::Disc(volume, _) => self.can_leave(vm, self.volume(*volume)?)?,
            Device::Nic(nic) if !has_card(&vm.spec, device) => {
                return Err(Refusal::invalid("nics", format!("VM {} has no card {}", vm.spec.name, nic.mac)));
            }
            Device::Nic(_) => {}
        }
        // The guest has let go of what this entry names, and of nothing else.
        if let Some(volume) = device.volume()
            && vm.spec.device_of(volume).as_ref() != Some(device)
        {
            return Err(Refusal::volume(self.volume(volume)?, format!("VM {} has it in another place", vm.spec.name)));
        }
        let without = vm.spec.without(device);
        without.validate()?;
        let next = vm.next.as_deref().map(|next| next.without(device));
        let text = format!("VM {} has {} no more", vm.spec.name, self.called(device));
        self.exchange_devices(id, device, without, next, text)
    }

    /// The VM, if it is stopped, or if the proposer runs it and devices can come and go.
    fn in_one_place(
        &self,
        id: VmId,
        expect: Generation,
        incarnation: Incarnation,
        device: &Device,
    ) -> Result<&Vm, Refusal> {
        let (vm, by) = (self.vm_at(id, expect)?, self.proposal.by);
        let claimed = Owner { node: by, incarnation };
        let name = &vm.spec.name;
        match vm.shown_phase() {
            Phase::Running { owner } if owner.node != by => {
                return Err(Refusal::not_yours(vm, by, format!("it runs on {}", self.node_name(owner.node))));
            }
            Phase::Running { owner } if owner != claimed => return Err(Refusal::stale(vm, claimed, owner.incarnation)),
            Phase::Running { .. } => self.current_life(vm, claimed)?,
            Phase::Stopped { .. } => return self.stopped(id),
            Phase::Moving { .. } | Phase::Arriving { .. } => {
                return Err(Refusal::wrong_phase(vm, "it is moving; wait until it has arrived"));
            }
        }
        if vm.pair.is_some() && self.state.level < PLUGS_IN_LOCKSTEP_SINCE {
            let why = format!(
                "it is in lockstep, and the copy on its second node would have other devices; run `pollux vm protect {name} none`, try \
                 again, and protect it again"
            );
            return Err(Refusal::wrong_phase(vm, why));
        }
        if vm.taken.is_some() {
            let why = "its second node has just taken it over, and has yet to say that it runs; try again in a moment";
            return Err(Refusal::wrong_phase(vm, why));
        }
        if vm.spec.ports.is_none() && !matches!(device, Device::Disc(..)) {
            let why = format!(
                "its machine has no ports for devices that come and go while it runs; stop it first, or run `pollux vm set {name} \
                 --hotplug yes` and restart it"
            );
            return Err(Refusal::wrong_phase(vm, why));
        }
        Ok(vm)
    }

    fn exchange_devices(
        &mut self,
        id: VmId,
        device: &Device,
        spec: VmSpec,
        next: Option<VmSpec>,
        text: String,
    ) -> Result<Outcome, Refusal> {
        self.end_first_copies(id)?;
        self.exchange(id, &spec.disks);
        let vm = self.vm_mut(id)?;
        vm.next = next.filter(|next| *next != spec).map(Box::new);
        vm.spec = spec;
        let volume = device.volume();
        let outcome = match volume {
            Some(volume) => Outcome::Owned(self.volume(volume)?.generation),
            None => Outcome::Done,
        };
        self.event(About { vm: Some(id), volume, ..About::default() }, text);
        Ok(outcome)
    }

    /// Ends the copies whose standbys have the devices until now, and which protect nothing.
    fn end_first_copies(&mut self, id: VmId) -> Result<(), Refusal> {
        let vm = self.vm(id)?;
        let why = "its devices have changed";
        if let Some(successor) = vm.waiting_successor() {
            self.end_succession(id, successor, why);
        } else if let Some(pair) = vm.pair.clone().filter(|pair| !pair.protects) {
            let text = format!("VM {} is to be copied for lockstep anew: {why}", vm.spec.name);
            self.drop_pair(id, &pair, text)?;
        }
        Ok(())
    }

    fn called(&self, device: &Device) -> String {
        let name = |volume| self.state.volumes.get(volume).map_or("", |volume| volume.name.as_str());
        match device {
            Device::Disk(volume) => format!("volume {}", name(volume)),
            Device::Disc(volume, _) => format!("disc {}", name(volume)),
            Device::Nic(nic) => format!("network card {} on {}", nic.mac, nic.bridge),
        }
    }
}

fn has_card(spec: &VmSpec, device: &Device) -> bool {
    matches!(device, Device::Nic(nic) if spec.nics.iter().any(|its| its.mac == nic.mac))
}

fn with(spec: &VmSpec, device: &Device) -> VmSpec {
    let mut spec = spec.clone();
    match device {
        Device::Disk(volume) => spec.disks.push(Disk::data(*volume)),
        Device::Disc(volume, drive) => spec.disks.push(Disk::disc(*volume, *drive)),
        Device::Nic(nic) => spec.nics.push(nic.clone()),
    }
    spec.seated()
}

/// The specification for the next start. There the device has the port that it has `now`, if that is free.
fn also_with(next: &VmSpec, device: &Device, now: &VmSpec) -> VmSpec {
    let mut next = next.clone();
    if let (Some(ports), Some(now)) = (&mut next.ports, &now.ports) {
        match device {
            Device::Disk(volume) => keep_port(&mut ports.disks, &now.disks, *volume),
            Device::Nic(nic) => keep_port(&mut ports.nics, &now.nics, nic.mac),
            Device::Disc(..) => {}
        }
    }
    with(&next, device)
}

fn keep_port<D: Ord + Copy>(next: &mut BTreeMap<D, u8>, now: &BTreeMap<D, u8>, device: D) {
    if let Some(port) = now.get(&device).filter(|port| !next.values().any(|taken| taken == *port)) {
        next.insert(device, *port);
    }
}

impl VmSpec {
    /// The disk or the disc that a volume of this VM is.
    #[must_use]
    pub fn device_of(&self, volume: VolumeId) -> Option<Device> {
        match self.disks.iter().find(|disk| disk.volume == volume)?.role {
            DiskRole::Data => Some(Device::Disk(volume)),
            DiskRole::Disc(drive) => Some(Device::Disc(volume, drive)),
            DiskRole::Firmware | DiskRole::Tpm => None,
        }
    }

    /// The same without a device. The others keep their ports.
    #[must_use]
    pub fn without(&self, device: &Device) -> Self {
        let mut spec = self.clone();
        match device {
            Device::Disk(volume) | Device::Disc(volume, _) => spec.disks.retain(|disk| disk.volume != *volume),
            Device::Nic(nic) => spec.nics.retain(|its| its.mac != nic.mac),
        }
        spec.seated()
    }
}
