//! The record from which a rescuer learns what only the daemon knew about its guest.
//!
//! ```text
//!   state (1 byte) | ... | slot 1: length, record | ... | slot 2: length, record
//! ```
//! The daemon may die during any write. So it writes the slot that is not current, and then the one byte that names it.
//! The file is in memory, where a write is neither torn by a power cut nor blocked by a disk.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::fs::FileExt,
    },
};

use parking_lot::Mutex;
use pollux_state::id::Generation;
use pollux_volume::VolumeHandover;
use pollux_wire::{cbor_record, limits::EncodedSizeLimit};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

/// Size of a slot, in bytes. The file is sparse, and a record has little more than the console's 64 KiB.
const SLOT_BYTES: u32 = 4 << 20;

/// The values of the first byte. `1` and `2` name the current slot.
const EMPTY: u8 = 0;
const WITHDRAWN: u8 = 3;

/// A guest's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::qemu) struct RescueRecord {
    /// The VM's generation at which this machine has the guest.
    pub(in crate::qemu) generation: Generation,
    /// `None`: a volume has lost writes, so the guest must not continue.
    pub(in crate::qemu) handovers: Option<Vec<VolumeHandover>>,
    /// Its recent console output, and the position of the first byte.
    pub(in crate::qemu) console: Vec<u8>,
    pub(in crate::qemu) console_start: u64,
}

/// The content of the file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RescueRecordState {
    /// The machine has no guest yet: it is a standby, or about to boot.
    Empty,
    Current(RescueRecord),
    /// The machine is being destroyed.
    Withdrawn,
}

/// The daemon's end of the file.
pub(in crate::qemu) struct RescueRecordFile {
    file: File,
    /// The file's first byte. Locked during each write.
    state: Mutex<u8>,
}

impl RescueRecordFile {
    pub(super) fn create() -> io::Result<Self> {
        let file = File::from(memfd_create("rescue-record", MemfdFlags::CLOEXEC)?);
        file.write_all_at(&[EMPTY], 0)?;
        Ok(Self { file, state: Mutex::new(EMPTY) })
    }

    /// Replaces the record, unless it was withdrawn.
    pub(in crate::qemu) fn write(&self, record: &RescueRecord) -> io::Result<()> {
        let bytes = cbor_record::encode(record, EncodedSizeLimit::State).map_err(io::Error::other)?;
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        if length > SLOT_BYTES - 4 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut state = self.state.lock();
        let slot = match *state {
            WITHDRAWN => return Ok(()),
            1 => 2,
            _ => 1,
        };
        self.file.write_all_at(&[&length.to_be_bytes(), &bytes[..]].concat(), slot_offset(slot))?;
        self.file.write_all_at(&[slot], 0)?;
        *state = slot;
        Ok(())
    }

    /// From here on the rescuer only kills the machine.
    pub(in crate::qemu) fn withdraw(&self) {
        let mut state = self.state.lock();
        *state = WITHDRAWN;
        self.file.write_all_at(&[WITHDRAWN], 0).expect("a page of a memory file that exists can be written");
    }
}

impl AsFd for RescueRecordFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn slot_offset(slot: u8) -> u64 {
    u64::from(slot) * u64::from(SLOT_BYTES)
}

/// Reads the file of a daemon that has died.
pub(super) fn read(file: &File) -> io::Result<RescueRecordState> {
    let mut state = [0];
    file.read_exact_at(&mut state, 0)?;
    let offset = match state {
        [EMPTY] => return Ok(RescueRecordState::Empty),
        [WITHDRAWN] => return Ok(RescueRecordState::Withdrawn),
        [slot] => slot_offset(slot),
    };

    let mut length = [0; 4];
    file.read_exact_at(&mut length, offset)?;
    let mut bytes = vec![0; u32::from_be_bytes(length).min(SLOT_BYTES) as usize];
    file.read_exact_at(&mut bytes, offset + 4)?;
    cbor_record::decode(&bytes, EncodedSizeLimit::State).map(RescueRecordState::Current).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(generation: u64) -> RescueRecord {
        let console = vec![b'.'; 64 << 10];
        RescueRecord { generation: Generation(generation), handovers: Some(Vec::new()), console, console_start: 0 }
    }

    #[test]
    fn unfinished_write_leaves_the_previous_record() {
        let file = RescueRecordFile::create().unwrap();
        assert_eq!(read(&file.file).unwrap(), RescueRecordState::Empty);

        for (generation, other_slot) in [(7, 2), (8, 1), (9, 2)] {
            file.write(&record(generation)).unwrap();
            file.file.write_all_at(b"half of the next record", slot_offset(other_slot)).unwrap();
            assert_eq!(read(&file.file).unwrap(), RescueRecordState::Current(record(generation)));
        }
    }

    #[test]
    fn late_write_does_not_undo_the_withdrawal() {
        let file = RescueRecordFile::create().unwrap();
        file.write(&record(7)).unwrap();
        file.withdraw();
        file.write(&record(8)).unwrap();
        assert_eq!(read(&file.file).unwrap(), RescueRecordState::Withdrawn);
    }
}
