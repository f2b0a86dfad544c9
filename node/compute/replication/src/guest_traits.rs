//! The interface through which replication uses a guest.

use std::{error::Error, fmt::Display, ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_memory::{GuestMemory, PageSet};
use pollux_state::id::OpId;
use pollux_vm::migration_messages::GuestClockTarget;
use pollux_wire::{id::NodeId, limits::PAGE_BYTES, rpc_error_codes::error_chain};

use super::{
    MemoryVerifyProgress,
    dirty_page_readers::{DirtyPageReader, FormerPairDirtyPages},
    epoch_stats::EpochSample,
};

/// An operation on a guest or a machine failed, for this reason.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct ReplicatedGuestError(pub String);

/// The result of an operation on a guest or a machine.
pub type GuestResult<T> = Result<T, ReplicatedGuestError>;

impl ReplicatedGuestError {
    /// An error with this message.
    pub fn new(message: impl Display) -> Self {
        Self(message.to_string())
    }

    /// An error with the messages of `error` and all its causes.
    pub fn with_causes(error: impl Error) -> Self {
        Self(error_chain(&error))
    }
}

fn epochs_unsupported() -> ReplicatedGuestError {
    ReplicatedGuestError::new("this guest cannot be paused for an epoch")
}

/// The role in the next pair of the node that receives a guest's final state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextPairRole {
    /// It resumes the guest.
    Primary,
    /// It may have to take over from the new primary, and undo its writes.
    Secondary,
}

/// Describes the memory that a standby inherited from an earlier machine of its VM on this node (safety rule 26).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetainedMemoryInfo {
    /// Its last pair, and the pages written on this node since that pair's last epoch. `None`: unknown.
    pub trace: Option<(OpId, PageSet)>,
}

/// The state of one guest, as far as a secondary or a target needs it.
#[async_trait]
pub trait ReplicableGuest: Send + Sync + 'static {
    /// The guest's memory.
    fn memory(&self) -> Arc<dyn PagedMemory>;

    /// Pages of its memory that were ever written; all others are zero.
    async fn populated(&self) -> GuestResult<PageSet>;

    /// A new reader: from here on [`ReplicableGuest::scan`] with it finds every write of the guest, whoever else scans.
    async fn track(&self) -> GuestResult<DirtyPageReader>;

    /// Write-protects the pages again, then adds those written since the reader's last scan (or since it began) to
    /// `dirty`.
    async fn scan(&self, reader: &DirtyPageReader, dirty: &mut PageSet) -> GuestResult<()>;

    /// The traces of its last pairs.
    fn traces(&self) -> FormerPairDirtyPages {
        FormerPairDirtyPages::default()
    }

    /// Primary: the epochs of `pair` begin, tracked by this reader, which is kept as the pair's trace.
    fn begin_epochs(&self, _pair: OpId, _reader: &DirtyPageReader) {}

    /// Standby: the retained memory that it started with, if any.
    fn retained_memory(&self) -> Option<RetainedMemoryInfo> {
        None
    }

    /// Standby: declares that, until the next call, its memory holds every epoch that it acknowledges in this pair.
    /// `None`: in no pair.
    fn mark_synced(&self, _pair: Option<OpId>) {}

    /// Standby: these consecutive pages are about to be written for the first time, so it may allocate huge pages for
    /// them. That changes no content.
    async fn allocate(&self, _pages: Range<u64>) {}

    /// The device state of a paused guest, without its memory.
    async fn save(&self) -> GuestResult<Bytes>;

    /// Returns the number for a new secondary. Whoever releases output held for secondaries names the highest number
    /// that it covers.
    fn next_secondary_number(&self) -> u64 {
        0
    }

    /// Holds the guest's output from here on, epoch by epoch, until `secondary`, the `number`th, has it. Fails if the
    /// output for that number has been released already.
    ///
    /// `after`: the number by which the guest's volumes know the epoch that the secondary has already; 0: it has none.
    async fn hold_output(&self, _number: u64, _secondary: NodeId, _after: u64) -> GuestResult<()> {
        Err(epochs_unsupported())
    }

    /// For a guest still paused at the end of the epoch with this `state`: the state for the given role in a new pair,
    /// whose secondary is on the node `secondary`. For a primary, the guest's volumes are handed over until
    /// [`Self::reclaim_volumes`].
    async fn state_for(&self, _role: NextPairRole, _secondary: NodeId, _state: Bytes) -> GuestResult<Bytes> {
        Err(epochs_unsupported())
    }

    /// The guest stays here after all: reclaims its volumes, if it may run. Call this before resuming it.
    async fn reclaim_volumes(&self) {}

    /// Primary: the time that the guest's clock should show now, if that is known.
    fn clock_target(&self) -> Option<GuestClockTarget> {
        None
    }

    /// Standby: the primary's [`Self::clock_target`], for a complete epoch, and when it arrived.
    fn inherit_clock_target(&self, _target: Option<GuestClockTarget>, _arrived: tokio::time::Instant) {}

    /// CPU time used by each vCPU so far. Empty if unknown.
    fn vcpu_times(&self) -> Vec<Duration> {
        Vec::new()
    }

    /// Waits at most this long until its vCPUs are idle.
    async fn wait_until_idle(&self, _timeout: Duration) {}

    /// For a copy: waits until its host's network would let its frames pass, at most for as long as a source waits.
    async fn wait_until_reachable(&self) {}

    /// Prepares for the next pause while the guest runs, so that it is shorter.
    async fn prepare_pause(&self) {}

    /// Pauses the guest briefly.
    async fn pause_briefly(&self) -> GuestResult<()> {
        Err(epochs_unsupported())
    }

    /// Like [`Self::pause_briefly`], for a guest whose device state is needed next.
    async fn pause_to_save(&self) -> GuestResult<()> {
        self.pause_briefly().await
    }

    /// Ends this epoch of a paused guest and returns its device state. Output so far belongs to the epoch; later disk
    /// writes belong to the next.
    async fn checkpoint(&self, _epoch: u64) -> GuestResult<Bytes> {
        Err(epochs_unsupported())
    }

    /// False if a guest driver was initializing a device at that checkpoint, so that the device would be dead after a
    /// resume from it (safety rule 24). Becomes true again after a limited time.
    fn can_resume_from(&self, _state: &[u8]) -> bool {
        true
    }

    /// True if its machine exists, and responds or may be waiting for a disk. A machine's exit is reported elsewhere.
    async fn is_responsive(&self) -> bool {
        true
    }

    /// Resumes a briefly paused guest.
    async fn unpause(&self) -> GuestResult<()> {
        Err(epochs_unsupported())
    }

    /// The device state of a guest paused for a trial load; this ends no epoch.
    async fn sample_state(&self) -> GuestResult<Bytes> {
        Err(epochs_unsupported())
    }

    /// For a complete copy: loads this device state into a machine that is then discarded, without changing the copy
    /// (safety rule 8).
    async fn try_state(&self, _state: Bytes) -> GuestResult<()> {
        Err(epochs_unsupported())
    }

    /// The same for the state of an epoch.
    async fn try_epoch(&self, state: Bytes) -> GuestResult<()> {
        self.try_state(state).await
    }

    /// Standby: checks that the device state has the same layout as in the trial load.
    ///
    /// # Errors
    /// A readable reason why it would not load.
    fn check_state(&self, _state: &[u8]) -> GuestResult<()> {
        Ok(())
    }

    /// True if these bytes are a complete device state of any machine.
    fn is_complete_state(&self, _state: &[u8]) -> bool {
        true
    }

    /// Tells the kernel that this epoch is about to be sent; see [`ReplicableGuest::release`].
    fn note_epoch(&self, _epoch: u64) {}

    /// The secondary has everything up to this epoch: releases the guest's output until then. `false`: the
    /// acknowledgement came too late for the kernel, and the output waits for the next one (safety rule 11).
    async fn release(&self, _epoch: u64) -> bool {
        false
    }

    /// Records an epoch's cost for display; the guest measures its output delay itself.
    fn record_epoch(&self, _epoch: EpochSample) {}

    /// Records verification progress for display.
    fn record_verify(&self, _: MemoryVerifyProgress) {}

    /// True if so much output is held that the guest must not send more.
    fn output_is_full(&self) -> bool {
        false
    }

    /// Waits until output is held.
    async fn wait_for_output(&self) {
        std::future::pending().await
    }

    /// Output of the guest on its serial console, as far as it may be shown.
    fn log(&self) -> ConsoleLog;

    /// The output from position `from` on, including output that is held for the secondary.
    fn console_since(&self, from: u64) -> ConsoleLog {
        self.log().since(from)
    }

    /// Puts console output from another node or an earlier run before the output of this one. Only before the guest
    /// runs.
    fn prepend_console(&self, log: &ConsoleLog);
}

/// The last 64 KiB that a guest wrote to its serial console.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsoleLog {
    /// Position of the first byte in everything that the VM ever wrote.
    pub start: u64,
    pub bytes: Vec<u8>,
}

impl ConsoleLog {
    /// Position after the last byte.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// The part from position `from` on, as far as it is kept. If the position is beyond the end it belongs to another
    /// log, and everything is returned.
    #[must_use]
    pub fn since(mut self, from: u64) -> Self {
        if from <= self.end() {
            let skip = usize::try_from(from.saturating_sub(self.start)).unwrap_or(usize::MAX);
            self.bytes.drain(..skip.min(self.bytes.len()));
            self.start = self.start.max(from);
        }
        self
    }
}

/// A guest's memory, in pages.
pub trait PagedMemory: Send + Sync + 'static {
    /// Number of pages.
    fn pages(&self) -> u64;

    /// Copies a page out. The guest may be writing it at the same time: tracking then finds it again.
    fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]);

    /// True if [`Self::read`] returns the difference to the receiver's copy of the page.
    fn is_delta(&self, _page: u64) -> bool {
        false
    }

    /// The first page from this one on that is not a hole; `pages()` if there is none. A hole reads as zeros, and
    /// reading it fills it.
    fn next_data(&self, page: u64) -> u64 {
        page
    }

    /// Writes consecutive pages, beginning with `page`. Only before the guest runs.
    fn write(&self, page: u64, content: &[u8]) -> GuestResult<()>;

    /// Makes consecutive pages zero. Only before the guest runs.
    fn zero(&self, pages: Range<u64>) -> GuestResult<()>;

    /// Applies a difference (XOR) to consecutive pages, beginning with `page`. Only before the guest runs.
    fn apply_delta(&self, page: u64, delta: &[u8]) -> GuestResult<()> {
        let mut content = [0; PAGE_BYTES];
        for (page, delta) in (page..).zip(delta.as_chunks::<PAGE_BYTES>().0) {
            self.read(page, &mut content);
            pollux_memory::xor_into(&mut content, delta);
            self.write(page, &content)?;
        }
        Ok(())
    }
}

impl PagedMemory for GuestMemory {
    fn pages(&self) -> u64 {
        Self::pages(self)
    }

    fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]) {
        self.read_page(page, into);
    }

    fn next_data(&self, page: u64) -> u64 {
        Self::next_data(self, page)
    }

    fn write(&self, page: u64, content: &[u8]) -> GuestResult<()> {
        self.write_pages(page, content)
            .map_err(|error| ReplicatedGuestError(format!("guest memory: {}", error_chain(&error))))
    }

    fn zero(&self, pages: Range<u64>) -> GuestResult<()> {
        self.write_zeros(pages).map_err(|error| ReplicatedGuestError(format!("guest memory: {}", error_chain(&error))))
    }
}
