//! The interface through which replication uses a guest.

use std::{ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_memory::{GuestMemory, PageSet};
use pollux_state::id::OpId;
use pollux_wire::{fault::in_words, id::NodeId, limits::PAGE_BYTES};

use super::{
    Compared,
    cost::Took,
    readers::{Reader, Traces},
};

/// An operation on a guest or a machine failed, for this reason.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct GuestError(pub String);

fn no_epochs() -> GuestError {
    GuestError("this guest cannot be stopped for an epoch".into())
}

/// The receiver of a guest's last state in a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heir {
    /// It goes on with the guest.
    Owner,
    /// It may have to take over from that, and to undo its writes.
    Secondary,
}

/// The memory with which a standby began, if that was left of an earlier machine of its VM on this node (safety rule 26).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Remnant {
    /// The pair in which it was last, and the pages that were written on this node since the last epoch of that. `None`: unknown.
    pub of: Option<(OpId, PageSet)>,
}

/// The state of one guest, as far as a secondary or a target needs it.
#[async_trait]
pub trait GuestState: Send + Sync + 'static {
    /// The guest's memory.
    fn memory(&self) -> Arc<dyn Memory>;

    /// Pages of its memory that were ever written; all others are zero.
    async fn populated(&self) -> Result<PageSet, GuestError>;

    /// A new reader: from here on [`GuestState::scan`] with it finds every write of the guest, whoever else scans.
    async fn track(&self) -> Result<Reader, GuestError>;

    /// Write-protects the pages again, then adds those written since the reader's last scan (or since it began) to
    /// `dirty`.
    async fn scan(&self, reader: &Reader, dirty: &mut PageSet) -> Result<(), GuestError>;

    /// The traces of its last pairs.
    fn traces(&self) -> Traces {
        Traces::default()
    }

    /// For an owner: the epochs of `pair` begin, by this reader. That stays as its trace.
    fn begins_epochs(&self, _pair: OpId, _reader: &Reader) {}

    /// For a copy: the memory with which it began, unless that was empty.
    fn remnant(&self) -> Option<Remnant> {
        None
    }

    /// For a copy: its memory has every epoch of this pair that it has acknowledged, and will until the next call. `None`: of no pair.
    fn vouch(&self, _pair: Option<OpId>) {}

    /// The device state of a paused guest, without its memory.
    async fn save(&self) -> Result<Bytes, GuestError>;

    /// Returns the number for a new secondary. Whoever releases output held for secondaries names the highest number
    /// that it covers.
    fn next_number(&self) -> u64 {
        0
    }

    /// Holds the guest's output from here on, epoch by epoch, until `secondary`, the `number`th, has it. Fails if the
    /// output for that number has been released already.
    ///
    /// `after`: the number by which the guest's volumes know the epoch that the secondary has already; 0: it has none.
    async fn hold_output(&self, _number: u64, _secondary: NodeId, _after: u64) -> Result<(), GuestError> {
        Err(no_epochs())
    }

    /// For a guest that is still halted at the end of the epoch with this `state`: the state with which `heir` takes its place in a new pair,
    /// whose secondary is on the node `secondary`. For an owner the guest's volumes are handed over, until [`Self::take_back`].
    async fn state_for(&self, _heir: Heir, _secondary: NodeId, _state: Bytes) -> Result<Bytes, GuestError> {
        Err(no_epochs())
    }

    /// The guest stays here after all: takes its volumes back, if it may run. Call this before it goes on.
    async fn take_back(&self) {}

    /// CPU time that each virtual processor has used so far. Empty: unknown.
    fn worked(&self) -> Vec<Duration> {
        Vec::new()
    }

    /// Waits until its processors are idle, at most for this long.
    async fn until_idle(&self, _most: Duration) {}

    /// For a copy: waits until its host's network would let its frames pass, at most for as long as a source waits.
    async fn until_reachable(&self) {}

    /// Prepares for the next pause while the guest runs, so that it is shorter.
    async fn before_halt(&self) {}

    /// Pauses the guest briefly.
    async fn halt(&self) -> Result<(), GuestError> {
        Err(no_epochs())
    }

    /// Like [`Self::halt`], for a guest whose device state is needed next.
    async fn halt_to_save(&self) -> Result<(), GuestError> {
        self.halt().await
    }

    /// Ends this epoch of a halted guest and returns its device state. Output until now belongs to the epoch; later
    /// writes to its disks belong to the next one.
    async fn checkpoint(&self, _epoch: u64) -> Result<Bytes, GuestError> {
        Err(no_epochs())
    }

    /// `false`: a driver in the guest was setting up a device at that checkpoint, and the device would be dead where the guest
    /// goes on from there (safety rule 24). It is `true` again after a limited time.
    fn can_go_on_from(&self, _state: &[u8]) -> bool {
        true
    }

    /// True if its machine exists and responds. The end of a machine is reported elsewhere.
    async fn is_well(&self) -> bool {
        true
    }

    /// Resumes a halted guest.
    async fn go_on(&self) -> Result<(), GuestError> {
        Err(no_epochs())
    }

    /// The device state of a guest that was halted for a trial; this ends no epoch.
    async fn sample_state(&self) -> Result<Bytes, GuestError> {
        Err(no_epochs())
    }

    /// For a complete copy: loads this device state into a machine that is then discarded, without changing the copy
    /// (safety rule 8).
    async fn try_state(&self, _state: Bytes) -> Result<(), GuestError> {
        Err(no_epochs())
    }

    /// The same for the state of an epoch.
    async fn try_epoch(&self, state: Bytes) -> Result<(), GuestError> {
        self.try_state(state).await
    }

    /// For a copy: checks that the device state has the same form as the one that was tried.
    ///
    /// # Errors
    /// The reason why it would not load, for people.
    fn check_state(&self, _state: &[u8]) -> Result<(), GuestError> {
        Ok(())
    }

    /// True if these bytes are a whole device state, of whatever machine.
    fn is_state(&self, _state: &[u8]) -> bool {
        true
    }

    /// Tells the kernel that this epoch is about to be sent; see [`GuestState::release`].
    fn note_epoch(&self, _epoch: u64) {}

    /// The secondary has everything up to this epoch: releases the guest's output until then. `false`: the
    /// acknowledgement came too late for the kernel, and the output waits for the next one (safety rule 11).
    async fn release(&self, _epoch: u64) -> bool {
        false
    }

    /// Records the cost of an epoch, for people; the guest measures the delay of its frames itself.
    fn took(&self, _epoch: Took) {}

    /// Records the progress of a comparison, for people.
    fn compared(&self, _: Compared) {}

    /// True if so much output is held that the guest must not send more.
    fn output_is_full(&self) -> bool {
        false
    }

    /// Waits until output is held.
    async fn output_waits(&self) {
        std::future::pending().await
    }

    /// Output of the guest on its serial console, as far as it may be shown.
    fn log(&self) -> ConsoleLog;

    /// The output from position `from` on, including output that is held for the secondary.
    fn said_since(&self, from: u64) -> ConsoleLog {
        self.log().since(from)
    }

    /// Puts console output from another node or an earlier run before the output of this one. Only before the guest
    /// runs.
    fn remember(&self, log: &ConsoleLog);
}

/// The last 64 KiB that a guest wrote to its serial console.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsoleLog {
    /// Position of the first byte in everything that the VM ever wrote.
    pub start: u64,
    /// The bytes.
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
pub trait Memory: Send + Sync + 'static {
    /// Number of pages.
    fn pages(&self) -> u64;

    /// Copies a page out. The guest may be writing it at the same time: tracking then finds it again.
    fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]);

    /// True if [`Self::read`] returns the difference to the receiver's copy of the page.
    fn is_difference(&self, _page: u64) -> bool {
        false
    }

    /// The first page from this one on that is not a hole; `pages()` if there is none. A hole reads as zeros, and
    /// reading it fills it.
    fn next_data(&self, page: u64) -> u64 {
        page
    }

    /// Writes consecutive pages, beginning with `page`. Only before the guest runs.
    fn write(&self, page: u64, content: &[u8]) -> Result<(), GuestError>;

    /// Makes consecutive pages zero. Only before the guest runs.
    fn zero(&self, pages: Range<u64>) -> Result<(), GuestError>;

    /// Applies a difference (XOR) to consecutive pages, beginning with `page`. Only before the guest runs.
    fn amend(&self, page: u64, difference: &[u8]) -> Result<(), GuestError> {
        let mut content = [0; PAGE_BYTES];
        (page..).zip(difference.as_chunks::<PAGE_BYTES>().0).try_for_each(|(page, difference)| {
            self.read(page, &mut content);
            apply(difference, &mut content);
            self.write(page, &content)
        })
    }
}

/// Not in [`Memory::amend`] itself, which is compiled with each implementation: there a debug build would go byte by byte.
#[inline(never)]
fn apply(difference: &[u8; PAGE_BYTES], content: &mut [u8; PAGE_BYTES]) {
    content.iter_mut().zip(difference).for_each(|(byte, change)| *byte ^= change);
}

impl Memory for GuestMemory {
    fn pages(&self) -> u64 {
        Self::pages(self)
    }

    fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]) {
        self.read_page(page, into);
    }

    fn next_data(&self, page: u64) -> u64 {
        Self::next_data(self, page)
    }

    fn write(&self, page: u64, content: &[u8]) -> Result<(), GuestError> {
        self.put_pages(page, content).map_err(|error| GuestError(format!("the memory: {}", in_words(&error))))
    }

    fn zero(&self, pages: Range<u64>) -> Result<(), GuestError> {
        self.zero_range(pages).map_err(|error| GuestError(format!("the memory: {}", in_words(&error))))
    }
}
