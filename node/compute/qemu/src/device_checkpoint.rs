//! Saves device state many times a second, for lockstep checkpoints.
//!
//! `migrate` writes everything but the guest's shared memory, and spends over half its time preparing a memory
//! migration. `xen-save-devices-state` writes only the devices, in the same format and for any guest, but omits QEMU's
//! own RAM blocks: firmware, ACPI tables, flash. In a full state these precede the devices, and they rarely change. So
//! the first checkpoint is a full state, and later ones combine its prefix with the current devices as long as the
//! blocks are unchanged. Both omit [video memory](crate::video_memory). Hyper-V's message and event pages change with
//! every timer tick, so each checkpoint adds their current content.
//!
//! If QEMU does not report the block addresses (before 8.0), or its memory cannot be read, every checkpoint is a full
//! state.
//!
//! To keep command parsing out of the pause, all three commands are sent ahead ([`crate::QmpClient::send_ahead`]):
//! `stop` and the save while the guest runs, `cont` during the save. A monitor reads one command at a time, so the save
//! has its own.

use std::{
    fs::File,
    io::{self, Seek, SeekFrom},
    os::{fd::AsRawFd, unix::fs::FileExt},
    sync::atomic::Ordering,
};

use bytes::{BufMut, Bytes, BytesMut};
use pollux_wire::limits::{DEVICE_STATE_BYTES_MAX, PAGE_BYTES};
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};

use crate::{
    DeviceStateSaveError, QemuMachine, QmpClient, QmpError, RamBlockError,
    device_state::STATE_TIMEOUT,
    hot_add::DIMM_BACKEND,
    machine_config::MEMORY_ID,
    qmp::PendingQmpReply,
    ram_block_addresses::{self, RamBlock},
    ram_section::{RamSection, put_page},
    virtio_init_detection,
};

/// QEMU's command for the devices alone.
const SAVE_DEVICES: &str = "xen-save-devices-state";
/// Length of the magic and the version at the beginning of every state.
const HEADER_BYTES: usize = 8;
/// Maximum number of bytes in which two saves of a paused guest differ: the time of day, and the reason for the pause.
const DIFFERENT_BYTES_MAX: usize = 64;
/// Maximum size of QEMU's own blocks of memory, all together. Beyond it each checkpoint is a whole state.
const BLOCKS_BYTES_MAX: u64 = 64 << 20;

/// Part of the name of the two blocks per vCPU into which KVM delivers Hyper-V's synthetic interrupts.
const SYNIC: &str = "synic-";

/// A devices-only save failed.
#[derive(Debug, thiserror::Error)]
pub enum DeviceCheckpointError {
    #[error("the device state is larger than {DEVICE_STATE_BYTES_MAX} bytes")]
    DevicesTooLarge,
    #[error("QEMU's own RAM blocks exceed {BLOCKS_BYTES_MAX} bytes")]
    BlocksTooLarge,
    #[error("QEMU uses a different format for a devices-only save")]
    Format,
    #[error("QEMU did not accept a file descriptor")]
    FileRejected,
    #[error(transparent)]
    RamBlock(#[from] RamBlockError),
    #[error(transparent)]
    Qmp(#[from] QmpError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// One machine's state for devices-only saves.
#[derive(Debug, Default)]
pub(crate) struct DeviceCheckpointState {
    /// QEMU writes the devices there. `None`: it did not have to yet.
    file: Option<DeviceStateFile>,
    mode: CheckpointSaveMode,
    /// The guest was stopped for a checkpoint, so its next stop will probably be for another.
    expects_next: bool,
}

impl DeviceCheckpointState {
    /// The machine is about to get RAM blocks, so its next checkpoint is a full state.
    pub(crate) fn forget_prefix(&mut self) {
        self.mode = CheckpointSaveMode::Probe;
    }
}

/// The way in which a machine saves its next checkpoint.
#[derive(Debug, Default)]
enum CheckpointSaveMode {
    /// A full state, to find out whether devices-only saves will work.
    #[default]
    Probe,
    /// A full state every time: no prefix is known.
    Full,
    /// The devices alone.
    DevicesOnly(CachedDeviceStatePrefix),
}

/// The part of a full state that precedes the devices.
#[derive(Debug)]
struct CachedDeviceStatePrefix {
    /// QEMU's memory.
    memory: File,
    blocks: Vec<DeviceRamBlockBaseline>,
    /// The whole state up to its devices.
    prefix: Bytes,
    /// Blocks of one page that every checkpoint saves, and their place in the prefix.
    volatile: Vec<RamBlock>,
    volatile_at: usize,
}

impl CachedDeviceStatePrefix {
    /// The prefix of a paused guest's state. `None`: one of the other blocks has changed.
    fn current(&self) -> Option<BytesMut> {
        if !self.blocks.iter().all(|block| block.is_unchanged(&self.memory)) {
            return None;
        }

        let (before, after) = self.prefix.split_at(self.volatile_at);
        let mut prefix = BytesMut::from(before);
        let mut page = [0; PAGE_BYTES];
        for block in &self.volatile {
            self.memory.read_exact_at(&mut page, block.address).ok()?;
            put_page(&mut prefix, block.name.as_bytes(), 0, &page);
        }
        prefix.put_slice(after);
        Some(prefix)
    }
}

/// A block of QEMU's own memory, as the last whole state had it.
#[derive(Debug, PartialEq, Eq)]
struct DeviceRamBlockBaseline {
    address: u64,
    content: Vec<u8>,
}

/// A file that QEMU writes; both sides share its position.
#[derive(Debug)]
pub(crate) struct DeviceStateFile {
    file: File,
    /// QEMU has a duplicate, which shares the position.
    cursor: File,
    /// Its name in QEMU.
    name: String,
    /// A command to write to the file whose reply nobody has awaited.
    pending: Option<PendingQmpReply>,
}

impl QemuMachine {
    /// Pauses the guest like [`stop`](Self::stop), and has QEMU begin with a [`checkpoint`](Self::checkpoint) that
    /// follows.
    ///
    /// # Errors
    /// See [`stop`](Self::stop).
    pub async fn stop_to_save(&self) -> Result<(), QmpError> {
        let mut checkpoints = self.checkpoints.lock().await;
        let DeviceCheckpointState { file: Some(file), mode: CheckpointSaveMode::DevicesOnly(_), expects_next } =
            &mut *checkpoints
        else {
            return self.stop().await;
        };

        if file.reset().await.is_err() {
            // QEMU may still write to it.
            checkpoints.file = None;
            return self.stop().await;
        }

        // Monitors are not ordered, and QEMU resumes the guest after a save that overtook the stop.
        self.stop().await?;
        if !self.save_pending.load(Ordering::Relaxed) {
            // If this fails, `checkpoint` sends the command.
            file.pending = self.save_qmp.begin(SAVE_DEVICES, file.save_arguments(), None).ok();
            self.qmp().send_ahead("cont", json!({}));
            *expects_next = true;
        }
        Ok(())
    }

    /// Sends the next checkpoint's commands ahead, if the guest is resuming from one.
    pub(crate) fn presend_checkpoint(&self) {
        // Sending ahead only saves time, so it is not worth waiting for the lock.
        let Ok(mut checkpoints) = self.checkpoints.try_lock() else { return };
        let expects_next = std::mem::take(&mut checkpoints.expects_next);
        if expects_next && let Some(file) = &checkpoints.file {
            self.qmp().send_ahead("stop", json!({}));
            self.save_qmp.send_ahead(SAVE_DEVICES, file.save_arguments());
        }
    }

    /// Saves the device state of a stopped machine like [`save_state`](Self::save_state); repeated saves take half the
    /// time.
    ///
    /// # Errors
    /// See [`DeviceStateSaveError`]; the machine remains as it was.
    pub async fn checkpoint(&self) -> Result<Bytes, DeviceStateSaveError> {
        let mut checkpoints = self.checkpoints.lock().await;
        let DeviceCheckpointState { file, mode, .. } = &mut *checkpoints;
        // Take it out: after a cancelled save the next one starts from [`CheckpointSaveMode::Probe`].
        match std::mem::take(mode) {
            CheckpointSaveMode::Probe => {}
            CheckpointSaveMode::Full => {
                *mode = CheckpointSaveMode::Full;
                return self.save_state().await;
            }
            CheckpointSaveMode::DevicesOnly(cached) => match self.save_with_prefix(file, &cached).await {
                Ok(Some(state)) => {
                    *mode = CheckpointSaveMode::DevicesOnly(cached);
                    return Ok(state);
                }
                Ok(None) => tracing::debug!(vm = self.name(), "QEMU's own memory has changed; saving a whole state"),
                Err(error) => {
                    tracing::warn!(vm = self.name(), %error, "each checkpoint now saves the whole device state");
                    *mode = CheckpointSaveMode::Full;
                    return self.save_state().await;
                }
            },
        }

        // Save a full state, and find out whether the next checkpoint can reuse its prefix.
        let full = self.save_state().await?;
        *mode = match self.cache_prefix(&full, file).await {
            Ok(cached) => CheckpointSaveMode::DevicesOnly(cached),
            Err(why) => {
                tracing::info!(vm = self.name(), %why, "each checkpoint saves the whole device state");
                CheckpointSaveMode::Full
            }
        };
        Ok(full)
    }

    /// Names the devices of a stopped machine that a driver is setting up
    /// ([`virtio_init_detection::initializing_devices`]).
    ///
    /// # Errors
    /// QEMU cannot save its devices alone.
    pub async fn initializing_devices(&self) -> Result<Vec<String>, DeviceCheckpointError> {
        let mut checkpoints = self.checkpoints.lock().await;
        let _guard = self.state_lock.lock().await;
        let devices = self.save_devices_fresh(&mut checkpoints.file).await?;
        Ok(virtio_init_detection::initializing_devices(&devices))
    }

    /// Joins the beginning of the last whole state and the current devices. `None`: QEMU's own memory has changed too.
    async fn save_with_prefix(
        &self,
        file: &mut Option<DeviceStateFile>,
        cached: &CachedDeviceStatePrefix,
    ) -> Result<Option<Bytes>, DeviceCheckpointError> {
        let _guard = self.state_lock.lock().await;
        let saving = self.save_devices(file);
        // Compare while QEMU saves.
        let (saved, prefix) = tokio::join!(saving, async { cached.current() });
        let saved = saved?;

        let Some(mut state) = prefix else { return Ok(None) };
        // The prefix has the header already.
        state.put_slice(&saved[HEADER_BYTES.min(saved.len())..]);
        Ok(Some(state.freeze()))
    }

    /// Lets QEMU save the state of its devices, even if it was asked to in an earlier pause.
    async fn save_devices_fresh(&self, file: &mut Option<DeviceStateFile>) -> Result<Vec<u8>, DeviceCheckpointError> {
        if let Some(file) = file {
            file.reset().await?;
        }
        self.save_devices(file).await
    }

    /// Lets QEMU save the state of its devices, unless [`Self::stop_to_save`] has asked for that.
    async fn save_devices(&self, file: &mut Option<DeviceStateFile>) -> Result<Vec<u8>, DeviceCheckpointError> {
        let target = match file {
            Some(file) => file,
            None => file.insert(DeviceStateFile::share(self.qmp()).await?),
        };
        if target.pending.is_none() {
            self.wait_for_aborted_save().await?;
        }
        target.save(&self.save_qmp).await
    }

    /// Compares a whole state that was just saved with a save of the devices alone, to learn whether the next
    /// checkpoint needs only those.
    async fn cache_prefix(
        &self,
        full: &Bytes,
        file: &mut Option<DeviceStateFile>,
    ) -> Result<CachedDeviceStatePrefix, DeviceCheckpointError> {
        let _guard = self.state_lock.lock().await;
        let (memory, mut ram_blocks) = ram_block_addresses::query(self.qmp(), self.child().pid()).await?;
        // A state in an unknown format still contains its video memory.
        let pages_end = RamSection::parse(full).map(|section| section.pages_end());
        let omitted_video = if pages_end.is_some() { self.video() } else { None };

        // Only the blocks that the prefix contains have to be watched for changes.
        ram_blocks.retain(|block| {
            let is_guest_memory = block.name == MEMORY_ID || block.name.starts_with(DIMM_BACKEND);
            let is_omitted_video = omitted_video.is_some_and(|video| video.address() == block.address);
            !is_guest_memory && !is_omitted_video
        });
        let total_bytes = ram_blocks.iter().map(|block| block.bytes as u64).fold(0, u64::saturating_add);
        if total_bytes > BLOCKS_BYTES_MAX {
            return Err(DeviceCheckpointError::BlocksTooLarge);
        }

        // Hyper-V's pages change all the time. Each checkpoint inserts them anew, which needs a known format.
        let is_volatile =
            |block: &mut RamBlock| pages_end.is_some() && block.bytes == PAGE_BYTES && block.name.contains(SYNIC);
        let volatile = ram_blocks.extract_if(.., is_volatile).collect();
        let mut blocks = Vec::new();
        for block in ram_blocks {
            let baseline = DeviceRamBlockBaseline::read(&memory, block.address, block.bytes);
            blocks.push(baseline.map_err(RamBlockError::Read)?);
        }

        let devices = self.save_devices_fresh(file).await?;
        let prefix_bytes = prefix_length(full, &devices).ok_or(DeviceCheckpointError::Format)?;
        let volatile_at = pages_end.unwrap_or(prefix_bytes);
        if volatile_at > prefix_bytes {
            return Err(DeviceCheckpointError::Format);
        }
        Ok(CachedDeviceStatePrefix { memory, blocks, prefix: full.slice(..prefix_bytes), volatile, volatile_at })
    }
}

impl DeviceStateFile {
    /// Gives QEMU a permanent file to write to.
    pub(crate) async fn share(qmp: &QmpClient) -> Result<Self, DeviceCheckpointError> {
        let file = File::from(memfd_create("pollux-checkpoint", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);
        // QEMU accepts only a descriptor with exactly the access it needs.
        let own = format!("/proc/self/fd/{}", file.as_raw_fd());
        let cursor = File::options().write(true).open(own)?;
        let fd = cursor.try_clone()?.into();
        let mut pending = qmp.begin("add-fd", json!({}), Some(fd))?;
        let reply = pending.wait(STATE_TIMEOUT).await?;
        let set = reply["fdset-id"].as_u64().ok_or(DeviceCheckpointError::FileRejected)?;
        Ok(Self { file, cursor, name: format!("/dev/fdset/{set}"), pending: None })
    }

    /// Returns the state of a stopped machine's devices. Asks QEMU for it, unless such a command is outstanding.
    pub(crate) async fn save(&mut self, qmp: &QmpClient) -> Result<Vec<u8>, DeviceCheckpointError> {
        if self.pending.is_none() {
            self.cursor.seek(SeekFrom::Start(0))?;
            self.pending = Some(qmp.begin(SAVE_DEVICES, self.save_arguments(), None)?);
        }
        self.wait_pending().await?;

        // The file is reused, so its size may be that of an earlier save. QEMU's position tells where this one ends.
        let length = usize::try_from(self.cursor.stream_position()?).unwrap_or(usize::MAX);
        if length > DEVICE_STATE_BYTES_MAX {
            return Err(DeviceCheckpointError::DevicesTooLarge);
        }
        let mut saved = vec![0; length];
        self.file.read_exact_at(&mut saved, 0)?;
        Ok(saved)
    }

    /// Waits for an outstanding write, and makes QEMU write from the beginning.
    async fn reset(&mut self) -> Result<(), DeviceCheckpointError> {
        self.wait_pending().await?;
        Ok(self.cursor.rewind()?)
    }

    /// Waits until QEMU has written what it was asked for. A write whose caller has gone stays outstanding.
    async fn wait_pending(&mut self) -> Result<(), DeviceCheckpointError> {
        let Some(pending) = &mut self.pending else { return Ok(()) };
        let reply = pending.wait(STATE_TIMEOUT).await;
        // After a timeout QEMU may still write, so the next caller has to wait again.
        if !matches!(reply, Err(QmpError::Slow { .. })) {
            self.pending = None;
        }
        Ok(reply.map(drop)?)
    }

    /// The arguments of the command to write to it.
    fn save_arguments(&self) -> Value {
        // `live` would also give up the disks.
        json!({ "filename": self.name, "live": false })
    }
}

impl DeviceRamBlockBaseline {
    fn read(memory: &File, address: u64, bytes: usize) -> io::Result<Self> {
        let mut content = vec![0; bytes];
        memory.read_exact_at(&mut content, address)?;
        Ok(Self { address, content })
    }

    fn is_unchanged(&self, memory: &File) -> bool {
        Self::read(memory, self.address, self.content.len()).is_ok_and(|now| now == *self)
    }
}

/// Length of the part of a whole state before its devices. `None` unless the rest equals `devices`, which was saved in
/// the same pause.
fn prefix_length(full: &[u8], devices: &[u8]) -> Option<usize> {
    let (header, devices) = devices.split_at_checked(HEADER_BYTES)?;
    let length = full.len().checked_sub(devices.len())?;
    if !full.starts_with(header) || length < HEADER_BYTES {
        return None;
    }
    let different = full[length..].iter().zip(devices).filter(|(one, other)| one != other).count();
    if different <= DIFFERENT_BYTES_MAX { Some(length) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_length_follows_from_device_section() {
        let full = b"QEVM\0\0\0\x03memory and more|devices 1\0".to_vec();
        assert_eq!(prefix_length(&full, b"QEVM\0\0\0\x03|devices 2\0"), Some(23));
        assert_eq!(prefix_length(&full, b"QEVM"), None);
        assert_eq!(prefix_length(b"QEVM\0\0\0\x03", b"QEVM\0\0\0\x03a device"), None);
        let long = |fill: u8| [b"QEVM\0\0\0\x03".as_slice(), &[fill; 100]].concat();
        assert_eq!(prefix_length(&long(1), &long(2)), None, "these are other devices");
    }
}
