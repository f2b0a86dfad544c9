//! Guests that a daemon leaves to its next incarnation (safety rule 22): for each a file with everything except its
//! memory, which a separate process holds.
//!
//! They are valid only during this boot of the host, and at the generation at which the guest was left. Every new owner
//! raises the generation, so a guest is continued once or never. The files need no sync, since they have to outlive a
//! process, not the host.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    os::{fd::OwnedFd, unix::fs::OpenOptionsExt},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pollux_cgroup::{Groups, Holder};
use pollux_memory::GuestMemory;
use pollux_replication::{ConsoleLog, GuestError};
use pollux_state::id::{Generation, VmId, VolumeId};
use pollux_wire::{limits::Limit, record};
use serde::{Deserialize, Serialize};

use super::{
    super::host::{Left, Order},
    blocking,
    drives::{cut_off, pack, still_sealed, unpack},
    failed,
};

/// The guests that are kept for the next incarnation. Cheap to clone.
#[derive(Clone)]
pub(super) struct KeptGuests(Arc<Inner>);

struct Inner {
    dir: PathBuf,
    boot: String,
    groups: Groups,
    holder: Holder,
}

/// The header of a guest's file.
#[derive(Serialize, Deserialize)]
struct Record {
    /// The boot id of the host when it was left.
    boot: String,
    generation: Generation,
    /// Position of the first kept byte of its console output.
    console_start: u64,
    console: Vec<u8>,
    /// Console output after that which waited for a secondary.
    #[serde(default)]
    held: Vec<u8>,
    /// The time since which it stands still, by the host's monotonic clock.
    #[serde(default)]
    since: Option<Duration>,
}

impl KeptGuests {
    /// Guests in `dir` (made if missing), on a host with the current boot id `boot`.
    pub(super) fn open(dir: PathBuf, boot: String, groups: Groups, holder: Holder) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        Ok(Self(Arc::new(Inner { dir, boot, groups, holder })))
    }

    /// The guest that an earlier incarnation left here, if its next owner can continue with it.
    pub(super) fn left(&self, vm: VmId) -> Option<Left> {
        self.read(vm).ok().map(|(left, _)| left)
    }

    /// Called when an incarnation begins. It may continue with the guests that earlier ones left if `left_at` permits
    /// it; that function returns the generation at which the guest counts as left now. Discards all others. `written`: the
    /// current generations of volumes.
    pub(super) fn look(
        &self,
        left_at: impl Fn(VmId, Generation) -> Option<Generation>,
        written: impl Fn(VolumeId) -> Option<Generation>,
    ) -> Result<(), GuestError> {
        let Inner { dir, groups, .. } = &*self.0;
        let files = fs::read_dir(dir).map_err(failed("the guests that an earlier daemon left"))?;
        let names = files.flatten().filter_map(|file| file.file_name().into_string().ok());
        let names: BTreeSet<String> = names.chain(groups.all_held()).collect();
        for name in names {
            let Some(vm) = name.strip_prefix("vm-").and_then(|number| number.parse().ok()).map(VmId) else {
                // An incomplete file from an incarnation that was killed.
                let _ = fs::remove_file(dir.join(name));
                continue;
            };
            if let Err(why) = self.count_as_now(vm, &left_at, &written) {
                tracing::warn!(%vm, %why, "discarding the guest that an earlier daemon left");
                self.forget(vm)?;
            }
        }
        Ok(())
    }

    fn count_as_now(
        &self,
        vm: VmId,
        left_at: impl Fn(VmId, Generation) -> Option<Generation>,
        written: impl Fn(VolumeId) -> Option<Generation>,
    ) -> Result<(), GuestError> {
        let (left, state) = self.read(vm)?;
        let over = || GuestError("it is over, or went on elsewhere".into());
        let generation = left_at(vm, left.generation).ok_or_else(over)?;
        self.0.groups.held(&vm.to_string()).map_err(failed("its memory, which is kept for a limited time"))?;
        if generation == left.generation {
            return Ok(());
        }
        // Its pair has ended, or an incarnation had the right to continue with it and did not, perhaps after a takeover in
        // vain: nobody has written since.
        self.write(vm, Left { generation, ..left }, &still_sealed(&state, written)?)
    }

    /// Leaves a paused guest. Until this has returned the next incarnation finds nothing.
    pub(super) async fn leave(&self, vm: VmId, left: Left, memory: OwnedFd, state: Bytes) -> Result<(), GuestError> {
        let kept = self.clone();
        blocking(move || {
            kept.0.groups.hold(&vm.to_string(), memory, &kept.0.holder).map_err(failed("its memory"))?;
            let written = kept.write(vm, left, &state);
            if written.is_err() {
                kept.forget(vm)?;
            }
            written
        })
        .await
    }

    fn write(&self, vm: VmId, left: Left, state: &Bytes) -> Result<(), GuestError> {
        let Left { generation, log, held, since } = left;
        let (boot, console_start, console) = (self.0.boot.clone(), log.start, log.bytes);
        let record = Record { boot, generation, console_start, console, held, since };
        let (path, unfinished) = (self.path(vm), self.0.dir.join("unfinished").with_extension(vm.to_string()));
        let bytes = pack(&record, state)?;
        let written = || {
            let mut file =
                fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
            file.write_all(&bytes)?;
            fs::rename(&unfinished, &path)
        };
        written().map_err(failed("the state for the next daemon"))
    }

    /// Takes a guest with which this incarnation has the right to continue: its memory, its device state, and the time since which
    /// it stands still.
    pub(super) async fn take(&self, order: &Order) -> Result<(GuestMemory, Bytes, Option<Duration>), GuestError> {
        let (kept, vm) = (self.clone(), order.vm);
        let (called, bytes) = (order.spec.name.clone(), super::video::file_bytes(&order.spec));
        blocking(move || {
            let (left, state) = kept.read(vm)?;
            let file = kept.0.groups.held(&vm.to_string()).map_err(failed("its memory"))?;
            let memory = GuestMemory::of(&called, bytes, file.into()).map_err(failed("its memory"))?;
            Ok((memory, state, left.since))
        })
        .await
    }

    fn read(&self, vm: VmId) -> Result<(Left, Bytes), GuestError> {
        let packed = Bytes::from(fs::read(self.path(vm)).map_err(failed("the state that the previous daemon left"))?);
        let (head, state) = unpack(&packed).ok_or_else(cut_off)?;
        let Record { boot, generation, console_start: start, console: bytes, held, since } =
            record::decode(head, Limit::State).map_err(failed("the state that the previous daemon left"))?;
        if boot != self.0.boot {
            return Err(GuestError("the host has rebooted since its guest was left".into()));
        }
        Ok((Left { generation, log: ConsoleLog { start, bytes }, held, since }, packed.slice_ref(state)))
    }

    /// Frees the memory of a guest with which nobody will continue. Blocks. After an error somebody still could.
    pub(super) fn forget(&self, vm: VmId) -> Result<(), GuestError> {
        match fs::remove_file(self.path(vm)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(failed("the guest that an earlier daemon left")(error));
            }
            _ => {}
        }
        if let Err(error) = self.0.groups.let_go(&vm.to_string()) {
            tracing::error!(%vm, %error, "cannot free the memory of a guest that an earlier daemon left");
        }
        Ok(())
    }

    fn path(&self, vm: VmId) -> PathBuf {
        self.0.dir.join(vm.to_string())
    }
}
