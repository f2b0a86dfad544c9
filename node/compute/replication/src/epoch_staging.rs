//! A copy of guest memory that changes only by complete epochs.
//!
//! Until epochs begin, pages are written directly. From then on they are staged, and applied together once the epoch is
//! complete: a takeover in mid-epoch finds the memory of the previous one.

use std::{
    mem,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};
use pollux_state::limits::{STAGED_MIB_MAX, staged_mib_max};
use pollux_wire::limits::PAGE_BYTES;

use super::{GuestResult, PagedMemory, ReplicatedGuestError};

/// Maximum size of the staged pages of one epoch, in bytes. An owner sends less, and waits for the acknowledgement
/// before the next epoch; of epochs that it merges it sends few pages.
pub(crate) const STAGED_BYTES_MAX: u64 = STAGED_MIB_MAX << 20;

/// Wraps the standby's memory and buffers writes until their epoch is complete.
pub(crate) struct EpochStagedMemory {
    memory: Arc<dyn PagedMemory>,
    /// `None`: pages are written directly.
    staged: Mutex<Option<StagedEpoch>>,
    /// Size of the epochs that were taken and are not applied yet, in bytes. They pile up during a trial load.
    taken_bytes: AtomicU64,
    /// Limit on those and the current epoch together, in bytes: their part of the pair's share of the memory budget.
    bytes_max: u64,
    /// True once the memory may belong to another session. Locked for reading while that is written.
    is_closed: RwLock<bool>,
}

/// Changes of memory, in the order in which they arrived.
#[derive(Default)]
pub(crate) struct StagedEpoch {
    changes: Vec<StagedPageChange>,
    bytes: u64,
}

enum StagedPageChange {
    Write(u64, Vec<u8>),
    Delta(u64, Vec<u8>),
    Zero(Range<u64>),
}

impl EpochStagedMemory {
    pub(crate) fn new(memory: Arc<dyn PagedMemory>) -> Self {
        let guest_mib = (memory.pages() * PAGE_BYTES as u64) >> 20;
        let bytes_max = staged_mib_max(guest_mib) << 20;
        Self {
            memory,
            staged: Mutex::new(None),
            taken_bytes: AtomicU64::new(0),
            bytes_max,
            is_closed: RwLock::new(false),
        }
    }

    /// Stages pages from here on.
    pub(crate) fn begin_epochs(&self) {
        self.staged.lock().get_or_insert_default();
    }

    /// Takes the staged pages; later ones belong to the next epoch. They count against the limit until they are applied.
    pub(crate) fn take(&self) -> StagedEpoch {
        let mut staged = self.staged.lock();
        let epoch = staged.as_mut().map(mem::take).unwrap_or_default();
        self.taken_bytes.fetch_add(epoch.bytes, Ordering::Relaxed);
        epoch
    }

    /// Applies an epoch to the memory.
    pub(crate) fn apply(&self, epoch: StagedEpoch) -> GuestResult<()> {
        for change in epoch.changes {
            self.unless_closed(|memory| match change {
                StagedPageChange::Write(page, content) => memory.write(page, &content),
                StagedPageChange::Delta(page, delta) => memory.apply_delta(page, &delta),
                StagedPageChange::Zero(pages) => memory.zero(pages),
            })?;
        }
        self.taken_bytes.fetch_sub(epoch.bytes, Ordering::Relaxed);
        Ok(())
    }

    /// When this returns, nothing is written to the memory any more.
    pub(crate) fn close(&self) {
        *self.is_closed.write() = true;
    }

    fn unless_closed(&self, write: impl FnOnce(&dyn PagedMemory) -> GuestResult<()>) -> GuestResult<()> {
        // The lock is held during the write, so that `close` waits for it.
        let is_closed = self.is_closed.read();
        if *is_closed { Err(ReplicatedGuestError::new("the session has ended")) } else { write(&*self.memory) }
    }

    /// Adds a change to the current epoch. Returns `false` if epochs have not begun: the caller then writes directly.
    fn stage(&self, bytes: usize, change: impl FnOnce() -> StagedPageChange) -> GuestResult<bool> {
        let mut staged = self.staged.lock();
        let Some(epoch) = staged.as_mut() else { return Ok(false) };
        epoch.bytes += bytes as u64;
        // The changes stay in this node's RAM until the epoch is complete, so the sender must not add them without
        // limit.
        if epoch.bytes + self.taken_bytes.load(Ordering::Relaxed) > self.bytes_max {
            let mib = self.bytes_max >> 20;
            return Err(ReplicatedGuestError(format!("more than {mib} MiB of pages wait to be applied")));
        }
        epoch.changes.push(change());
        Ok(true)
    }
}

impl PagedMemory for EpochStagedMemory {
    fn pages(&self) -> u64 {
        self.memory.pages()
    }

    fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]) {
        self.memory.read(page, into);
    }

    fn next_data(&self, page: u64) -> u64 {
        self.memory.next_data(page)
    }

    fn write(&self, page: u64, content: &[u8]) -> GuestResult<()> {
        let staged = self.stage(content.len(), || StagedPageChange::Write(page, content.to_vec()))?;
        if staged { Ok(()) } else { self.unless_closed(|memory| memory.write(page, content)) }
    }

    fn apply_delta(&self, page: u64, delta: &[u8]) -> GuestResult<()> {
        let staged = self.stage(delta.len(), || StagedPageChange::Delta(page, delta.to_vec()))?;
        if staged { Ok(()) } else { self.unless_closed(|memory| memory.apply_delta(page, delta)) }
    }

    fn zero(&self, pages: Range<u64>) -> GuestResult<()> {
        let staged = self.stage(0, || StagedPageChange::Zero(pages.clone()))?;
        if staged { Ok(()) } else { self.unless_closed(|memory| memory.zero(pages)) }
    }
}

#[cfg(test)]
mod tests {
    use pollux_memory::GuestMemory;

    use super::*;
    use crate::memory_verification::page_checksums;

    #[test]
    fn memory_changes_only_by_complete_epochs() {
        let memory = Arc::new(GuestMemory::create("pollux-test", 8 * PAGE_BYTES as u64).unwrap());
        let staging = EpochStagedMemory::new(memory.clone());
        // Each page is filled with one value.
        let now = || page_checksums(&*memory, 0, 8, |page| page[0]);
        staging.write(0, &[1; 2 * PAGE_BYTES]).unwrap();
        assert_eq!(now(), [1, 1, 0, 0, 0, 0, 0, 0], "the initial copy is written directly");

        staging.begin_epochs();
        staging.write(1, &[2; PAGE_BYTES]).unwrap();
        staging.write(5, &[2; PAGE_BYTES]).unwrap();
        staging.zero(5..6).unwrap();
        let first = staging.take();
        staging.apply_delta(0, &[2; PAGE_BYTES]).unwrap();
        assert_eq!(now(), [1, 1, 0, 0, 0, 0, 0, 0]);

        staging.apply(first).unwrap();
        assert_eq!(now(), [1, 2, 0, 0, 0, 0, 0, 0], "in order, and nothing of the next");
        staging.apply(staging.take()).unwrap();
        assert_eq!(now(), [3, 2, 0, 0, 0, 0, 0, 0], "applied as a delta");

        staging.write(7, &[4; PAGE_BYTES]).unwrap();
        staging.close();
        assert!(staging.apply(staging.take()).is_err());
        assert_eq!(now()[7], 0, "the next session may have the memory");
    }

    /// Stages epochs of one page, none of which is applied, and returns the bytes that were accepted.
    fn defer_epochs(staging: &EpochStagedMemory, count: usize) -> (Vec<StagedEpoch>, u64) {
        staging.begin_epochs();
        let mut deferred = Vec::new();
        while deferred.len() < count && staging.write(0, &[1; PAGE_BYTES]).is_ok() {
            deferred.push(staging.take());
        }
        let bytes = deferred.iter().map(|epoch| epoch.bytes).sum();
        (deferred, bytes)
    }

    fn staging_for(pages: u64) -> EpochStagedMemory {
        let memory = Arc::new(GuestMemory::create("pollux-test", pages * PAGE_BYTES as u64).unwrap());
        EpochStagedMemory::new(memory)
    }

    #[test]
    fn deferred_epochs_share_one_limit_with_the_current_one() {
        assert_eq!(staging_for(65_536).bytes_max, 512 << 20);
        let staging = EpochStagedMemory { bytes_max: 4 * PAGE_BYTES as u64, ..staging_for(8) };
        let (deferred, bytes) = defer_epochs(&staging, 8);
        assert_eq!(bytes, staging.bytes_max);

        for epoch in deferred {
            staging.apply(epoch).unwrap();
        }
        staging.write(0, &[1; PAGE_BYTES]).expect("applied epochs no longer count");
    }

    #[test]
    fn without_counting_deferred_epochs_they_exceed_the_limit() {
        let staging = EpochStagedMemory { bytes_max: 4 * PAGE_BYTES as u64, ..staging_for(8) };
        let mut bytes = 0;
        for _ in 0..8 {
            bytes += defer_epochs(&staging, 1).1;
            staging.taken_bytes.store(0, Ordering::Relaxed);
        }
        assert!(bytes > staging.bytes_max);
    }
}
