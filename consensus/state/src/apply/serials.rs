//! The serial numbers by which guests tell their disks apart.

use alloc::format;

use super::{About, Step, snapshots::writable};
use crate::{
    command::{Outcome, Refusal},
    id::VolumeId,
    vm::VmSpec,
    volume::Volume,
};

/// virtio-blk has no room for more bytes.
const SERIAL_MAX: usize = 20;

impl Step<'_> {
    pub(super) fn set_serial(&mut self, id: VolumeId, serial: &str) -> Result<Outcome, Refusal> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=SERIAL_MAX).contains(&serial.len()) || !serial.bytes().all(is_allowed) {
            return Err(Refusal::invalid("serial", format!("use 1 to {SERIAL_MAX} letters, digits, `-`, `_` and `.`")));
        }
        let volume = self.volume(id)?;
        writable(volume)?;
        self.user_rests(volume)?;
        if let Some(vm) = volume.user {
            self.serial_is_free(&self.vm(vm)?.spec, volume, serial)?;
        }
        let text = format!("volume {} has the serial number {serial} now", volume.name);
        self.volume_mut(id)?.serial = Some(serial.into());
        self.event(About { volume: Some(id), ..About::default() }, text);
        Ok(Outcome::Done)
    }

    /// Checks that no two disks of this VM share a serial number.
    pub(super) fn serials_differ(&self, spec: &VmSpec) -> Result<(), Refusal> {
        let mut disks = spec.data_disks().filter_map(|disk| self.state.volumes.get(&disk.volume));
        disks.try_for_each(|volume| self.serial_is_free(spec, volume, &volume.serial()))
    }

    /// Checks that no disk of this VM has `serial`, apart from `volume`.
    pub(super) fn serial_is_free(&self, spec: &VmSpec, volume: &Volume, serial: &str) -> Result<(), Refusal> {
        let mut disks = spec.data_disks().filter_map(|disk| self.state.volumes.get(&disk.volume));
        let Some(other) = disks.find(|other| other.id != volume.id && other.serial() == serial) else { return Ok(()) };
        let why = format!(
            "it would share the serial number {serial} with volume {} in VM {}; give one of them another: `pollux volume set NAME \
             --serial SERIAL`",
            other.name, spec.name
        );
        Err(Refusal::volume(volume, why))
    }
}
