//! Disk serial numbers, by which guests identify their disks.

use alloc::format;

use super::{ApplyResult, EventSubject, LogEntryApplier, volume_snapshots::check_writable};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::VolumeId,
    vm::VmSpec,
    volume::Volume,
};

/// The limit of virtio-blk, in bytes.
const SERIAL_MAX: usize = 20;

impl LogEntryApplier<'_> {
    pub(super) fn set_serial(&mut self, id: VolumeId, serial: &str) -> ApplyResult {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=SERIAL_MAX).contains(&serial.len()) || !serial.bytes().all(is_allowed) {
            return Err(Refusal::invalid("serial", format!("use 1 to {SERIAL_MAX} letters, digits, `-`, `_` and `.`")));
        }

        let volume = self.volume(id)?;
        check_writable(volume)?;
        self.check_vm_stopped(volume)?;
        if let Some(vm) = volume.attached_vm {
            self.check_serial_free(&self.vm(vm)?.spec, volume, serial)?;
        }

        // Readers would see the name of a volume in place of a serial number that is its ID.
        let is_id = serial.strip_prefix("volume-").is_some_and(|number| number.parse::<u64>().is_ok());
        let text = format!(
            "volume {} now has the serial number {}{serial}",
            volume.name,
            if is_id { "of volume " } else { "" }
        );
        self.volume_mut(id)?.serial = Some(serial.into());
        self.record_event(EventSubject::volume(id), text);
        Ok(ApplyOutcome::Done)
    }

    /// Checks that no two disks of this VM share a serial number.
    pub(super) fn check_serials_unique(&self, spec: &VmSpec) -> Result<(), Refusal> {
        for volume in spec.data_disks().filter_map(|disk| self.state.volumes.get(&disk.volume)) {
            self.check_serial_free(spec, volume, &volume.serial())?;
        }
        Ok(())
    }

    /// Checks that no disk of this VM has `serial`, apart from `volume`.
    pub(super) fn check_serial_free(&self, spec: &VmSpec, volume: &Volume, serial: &str) -> Result<(), Refusal> {
        let mut disks = spec.data_disks().filter_map(|disk| self.state.volumes.get(&disk.volume));
        let Some(other) = disks.find(|other| other.id != volume.id && other.serial() == serial) else { return Ok(()) };
        // The serial is not quoted: a default one looks like an ID, which users are shown as a volume's name.
        let reason = format!(
            "it would share the serial number of volume {} in VM {}; change one of them: `pollux volume set \
             NAME --serial SERIAL`",
            other.name, spec.name
        );
        Err(Refusal::wrong_volume_state(volume, reason))
    }
}
