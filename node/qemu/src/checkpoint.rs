//! Saves device state many times a second, for the epochs of lockstep.
//!
//! `migrate` writes everything but the guest's shared memory, and spends more than half of its time on preparing a
//! migration of memory. `xen-save-devices-state` writes the devices alone, in the same form and for any guest, but
//! omits QEMU's own blocks of memory: firmware, ACPI tables, flash. In a whole state these blocks stand before the
//! devices, and they hardly ever change. So the first checkpoint is a whole state. A later one joins the beginning of
//! that state and the current devices, as long as the blocks in QEMU's memory are unchanged. [Video memory](crate::video) is
//! left out of both.
//!
//! If QEMU does not report the addresses of the blocks (before 8.0), or its memory cannot be read, each checkpoint is a
//! whole state.
//!
//! The guest would stand still while QEMU reads the commands, so all three are sent ahead ([`crate::Qmp::expect`]): `stop`
//! and the save while it runs, `cont` during the save. A monitor reads one command at a time, so the save has its own.

use std::{
    fs::File,
    io::{self, Seek, SeekFrom},
    os::{fd::AsRawFd, unix::fs::FileExt},
    sync::atomic::Ordering,
};

use bytes::{BufMut, Bytes, BytesMut};
use pollux_wire::limits::DEVICE_STATE_BYTES_MAX;
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};

use crate::{
    Machine, QmpError, RamBlockError, SaveError, blocks::Blocks, launch::MEMORY_ID, places, qmp::Pending,
    state::STATE_DEADLINE, virtio,
};

/// QEMU's command for the devices alone.
const SAVE_DEVICES: &str = "xen-save-devices-state";
/// Length of the magic and the version at the beginning of every state.
const HEADER_BYTES: usize = 8;
/// Maximum number of bytes in which two saves of a paused guest differ: the time of day, and the reason for the pause.
const DIFFERENT_BYTES_MAX: usize = 64;
/// Maximum size of QEMU's own blocks of memory, all together. Beyond it each checkpoint is a whole state.
const BLOCKS_BYTES_MAX: u64 = 64 << 20;

/// The devices of a machine could not be saved alone.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum CheckpointError {
    #[error("they are larger than {DEVICE_STATE_BYTES_MAX} bytes")]
    DevicesTooLarge,
    #[error("QEMU has more than {BLOCKS_BYTES_MAX} bytes of memory of its own")]
    BlocksTooLarge,
    #[error("QEMU saves the devices alone in another form")]
    Format,
    #[error("QEMU did not take a file")]
    FileRejected,
    #[error(transparent)]
    RamBlock(#[from] RamBlockError),
    #[error(transparent)]
    Qmp(#[from] QmpError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The means to save the devices of one machine alone.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// QEMU writes the devices there. `None`: it did not have to yet.
    file: Option<SharedFile>,
    way: Way,
    /// The guest was stopped for a checkpoint, so its next stop will probably be for another.
    goes_on: bool,
}

/// The way in which a machine saves its next checkpoint.
#[derive(Debug, Default)]
enum Way {
    /// A whole state, to learn from it whether a checkpoint can consist of the devices alone.
    #[default]
    New,
    /// A whole state each time: the rest of it is not known.
    Whole,
    /// The devices alone.
    Devices(Rest),
}

/// All of a whole state but its devices.
#[derive(Debug)]
struct Rest {
    /// QEMU's memory.
    memory: File,
    blocks: Vec<Block>,
    /// The whole state up to its devices.
    beginning: Bytes,
}

/// A block of QEMU's own memory, as the last whole state had it.
#[derive(Debug, PartialEq, Eq)]
struct Block {
    address: u64,
    content: Vec<u8>,
}

/// A file that QEMU writes; both sides share its position.
#[derive(Debug)]
struct SharedFile {
    file: File,
    /// QEMU has a duplicate, which shares the position.
    place: File,
    /// Its name in QEMU.
    name: String,
    /// A command to write to the file whose reply nobody has awaited.
    asked: Option<Pending>,
}

impl Machine {
    /// Pauses the guest like [`stop`](Self::stop), and has QEMU begin with a [`checkpoint`](Self::checkpoint) that
    /// follows.
    ///
    /// # Errors
    /// See [`stop`](Self::stop).
    pub async fn stop_to_save(&self) -> Result<(), QmpError> {
        let mut checkpoints = self.checkpoints.lock().await;
        let Checkpoints { file: Some(file), way: Way::Devices(_), goes_on } = &mut *checkpoints else {
            return self.stop().await;
        };
        if file.is_ready().await.is_err() {
            // QEMU may still write to it.
            checkpoints.file = None;
            return self.stop().await;
        }
        // Monitors have no order among them, and QEMU lets a guest go on after a save that came first.
        self.stop().await?;
        if !self.unsettled.load(Ordering::Relaxed) {
            // If this fails, `checkpoint` sends the command.
            file.asked = self.saves.begin(SAVE_DEVICES, file.order(), None).ok();
            self.qmp().expect("cont", json!({}));
            *goes_on = true;
        }
        Ok(())
    }

    /// Sends the commands of the next checkpoint ahead, if the guest goes on after one.
    pub(crate) fn expect_checkpoint(&self) {
        let Ok(mut checkpoints) = self.checkpoints.try_lock() else { return };
        if std::mem::take(&mut checkpoints.goes_on)
            && let Some(file) = &checkpoints.file
        {
            self.qmp().expect("stop", json!({}));
            self.saves.expect(SAVE_DEVICES, file.order());
        }
    }

    /// Saves the device state of a stopped machine like [`save_state`](Self::save_state); repeated saves take half the
    /// time.
    ///
    /// # Errors
    /// See [`SaveError`]; the machine remains as it was.
    pub async fn checkpoint(&self) -> Result<Bytes, SaveError> {
        let mut checkpoints = self.checkpoints.lock().await;
        let Checkpoints { file, way, .. } = &mut *checkpoints;
        // Take it out: after a cancelled save the next one starts from [`Way::New`].
        match std::mem::take(way) {
            Way::New => {}
            Way::Whole => {
                *way = Way::Whole;
                return self.save_state().await;
            }
            Way::Devices(rest) => match self.save_again(file, &rest).await {
                Ok(Some(state)) => {
                    *way = Way::Devices(rest);
                    return Ok(state);
                }
                // QEMU's own memory has changed.
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(vm = self.name(), %error, "each checkpoint now saves the whole device state");
                    *way = Way::Whole;
                    return self.save_state().await;
                }
            },
        }
        let whole = self.save_state().await?;
        *way = match self.learn(&whole, file).await {
            Ok(rest) => Way::Devices(rest),
            Err(why) => {
                tracing::info!(vm = self.name(), %why, "each checkpoint saves the whole device state");
                Way::Whole
            }
        };
        Ok(whole)
    }

    /// Names the devices of a stopped machine that a driver is setting up ([`virtio::being_set_up`]).
    ///
    /// # Errors
    /// QEMU cannot save its devices alone.
    pub async fn being_set_up(&self) -> Result<Vec<String>, CheckpointError> {
        let mut checkpoints = self.checkpoints.lock().await;
        let _one_at_a_time = self.state_lock.lock().await;
        Ok(virtio::being_set_up(&self.save_devices_anew(&mut checkpoints.file).await?))
    }

    /// Joins the beginning of the last whole state and the current devices. `None`: QEMU's own memory has changed too.
    async fn save_again(&self, file: &mut Option<SharedFile>, rest: &Rest) -> Result<Option<Bytes>, CheckpointError> {
        let _one_at_a_time = self.state_lock.lock().await;
        let saving = self.save_devices(file);
        // Compare while QEMU saves.
        let same = async { rest.blocks.iter().all(|block| block.is_in(&rest.memory)) };
        let (saved, same) = tokio::join!(saving, same);
        let saved = saved?;
        Ok(same.then(|| {
            let mut state = BytesMut::with_capacity(rest.beginning.len() + saved.len());
            state.put_slice(&rest.beginning);
            state.put_slice(&saved[HEADER_BYTES.min(saved.len())..]);
            state.freeze()
        }))
    }

    /// Lets QEMU save the state of its devices, even if it was asked to in an earlier pause.
    async fn save_devices_anew(&self, file: &mut Option<SharedFile>) -> Result<Vec<u8>, CheckpointError> {
        if let Some(file) = file {
            file.is_ready().await?;
        }
        self.save_devices(file).await
    }

    /// Lets QEMU save the state of its devices, unless [`Self::stop_to_save`] has asked for that.
    async fn save_devices(&self, file: &mut Option<SharedFile>) -> Result<Vec<u8>, CheckpointError> {
        let into = match file {
            Some(file) => file,
            None => file.insert(self.lend_file().await?),
        };
        if into.asked.is_none() {
            self.settle().await?;
            into.place.seek(SeekFrom::Start(0))?;
            into.asked = Some(self.saves.begin(SAVE_DEVICES, into.order(), None)?);
        }
        into.answered().await?;
        let length = usize::try_from(into.place.stream_position()?).unwrap_or(usize::MAX);
        if length > DEVICE_STATE_BYTES_MAX {
            return Err(CheckpointError::DevicesTooLarge);
        }
        let mut saved = vec![0; length];
        into.file.read_exact_at(&mut saved, 0)?;
        Ok(saved)
    }

    /// Compares a whole state that was just saved with a save of the devices alone, to learn whether the next
    /// checkpoint needs only those.
    async fn learn(&self, whole: &Bytes, file: &mut Option<SharedFile>) -> Result<Rest, CheckpointError> {
        let _one_at_a_time = self.state_lock.lock().await;
        let (memory, mut places) = places::of(self.qmp(), self.child().pid()).await?;
        // A state in an unknown form has kept its picture.
        let video = self.video().filter(|_| Blocks::of(whole).is_some());
        places.retain(|place| place.name != MEMORY_ID && video.is_none_or(|it| it.address() != place.address));
        if places.iter().map(|place| place.bytes as u64).fold(0, u64::saturating_add) > BLOCKS_BYTES_MAX {
            return Err(CheckpointError::BlocksTooLarge);
        }
        let blocks = places.into_iter().map(|place| Block::read(&memory, place.address, place.bytes));
        let blocks = blocks.collect::<Result<_, _>>().map_err(RamBlockError::Read)?;
        let devices = self.save_devices_anew(file).await?;
        let beginning = beginning(whole, &devices).ok_or(CheckpointError::Format)?;
        Ok(Rest { memory, blocks, beginning: whole.slice(..beginning) })
    }

    /// Gives QEMU a file to write to, for good.
    async fn lend_file(&self) -> Result<SharedFile, CheckpointError> {
        let file = File::from(memfd_create("pollux-checkpoint", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);
        // QEMU accepts only a descriptor with exactly the access it needs.
        let own = format!("/proc/self/fd/{}", file.as_raw_fd());
        let place = File::options().write(true).open(own)?;
        let lent = place.try_clone()?.into();
        let mut pending = self.qmp().begin("add-fd", json!({}), Some(lent))?;
        let set = pending.wait(STATE_DEADLINE).await?;
        let set = set["fdset-id"].as_u64().ok_or(CheckpointError::FileRejected)?;
        Ok(SharedFile { file, place, name: format!("/dev/fdset/{set}"), asked: None })
    }
}

impl SharedFile {
    /// Waits for an outstanding write, and makes QEMU write from the beginning.
    async fn is_ready(&mut self) -> Result<(), CheckpointError> {
        self.answered().await?;
        Ok(self.place.rewind()?)
    }

    /// Waits until QEMU has written what it was asked for. A write whose caller has gone stays outstanding.
    async fn answered(&mut self) -> Result<(), CheckpointError> {
        let Some(asked) = &mut self.asked else { return Ok(()) };
        let answer = asked.wait(STATE_DEADLINE).await;
        if !matches!(answer, Err(QmpError::Slow { .. })) {
            self.asked = None;
        }
        Ok(answer.map(drop)?)
    }

    /// The arguments of the command to write to it.
    fn order(&self) -> Value {
        // `live` would also give up the disks.
        json!({ "filename": self.name, "live": false })
    }
}

impl Block {
    fn read(memory: &File, address: u64, bytes: usize) -> io::Result<Self> {
        let mut content = vec![0; bytes];
        memory.read_exact_at(&mut content, address)?;
        Ok(Self { address, content })
    }

    fn is_in(&self, memory: &File) -> bool {
        Self::read(memory, self.address, self.content.len()).is_ok_and(|now| now == *self)
    }
}

/// Length of the part of a whole state before its devices. `None` unless the rest equals `devices`, which was saved in
/// the same pause.
fn beginning(whole: &[u8], devices: &[u8]) -> Option<usize> {
    let (header, devices) = devices.split_at_checked(HEADER_BYTES)?;
    let beginning = whole.len().checked_sub(devices.len())?;
    let different = whole[beginning..].iter().zip(devices).filter(|(one, other)| one != other).count();
    (whole.starts_with(header) && beginning >= HEADER_BYTES && different <= DIFFERENT_BYTES_MAX).then_some(beginning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_beginning_of_a_state_is_found_by_its_end() {
        let whole = b"QEVM\0\0\0\x03memory and more|devices 1\0".to_vec();
        assert_eq!(beginning(&whole, b"QEVM\0\0\0\x03|devices 2\0"), Some(23));
        assert_eq!(beginning(&whole, b"QEVM"), None);
        assert_eq!(beginning(b"QEVM\0\0\0\x03", b"QEVM\0\0\0\x03a device"), None);
        let long = |fill: u8| [b"QEVM\0\0\0\x03".as_slice(), &[fill; 100]].concat();
        assert_eq!(beginning(&long(1), &long(2)), None, "these are other devices");
    }
}
