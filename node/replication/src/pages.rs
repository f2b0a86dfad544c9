//! Transfers pages: from a set of page numbers to frames on several streams, and from frames into memory.
//!
//! Memory is divided into pieces of [`PIECE_PAGES`] pages. The number of a piece modulo the number of streams selects
//! its stream, always. Only frames of the same stream stay in order, so this keeps an older copy of a page from
//! arriving after a newer one.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex as StdMutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_hooks::fault_points::{self, Place};
use pollux_link::{RecvStream, SendStream, StreamError};
use pollux_memory::PageSet;
use pollux_state::id::{Generation, OpId, VmId};
use pollux_vm::{event::RoundReport, message::Greeting};
use pollux_wire::page::{self, Batch, Encoder, Frame, Gathered, HEADER_BYTES, Header, Run, Stamp};
use tokio::sync::Mutex;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

use super::{Memory, ReplicationError, Result};

/// Pages in a piece: one frame has room for the content of all of them.
pub(crate) const PIECE_PAGES: u64 = 256;

/// Time without progress after which a target has stalled, in milliseconds: its daemon answers, but does not read. A
/// link of 0.5 Mbit/s delivers a part of each stream in half of this time.
const STALL_MS_MAX: u64 = 10_000;
/// Length of the parts in which a frame is sent, in bytes. One part counts as progress.
const PART_BYTES: usize = 64 * 1024;
/// If the connection has sent this many bytes in that time, it was busy with traffic of higher priority, such as
/// replicas of volumes, and the target has not stalled. 0.5 Mbit/s is more than twice as much; the keep-alive traffic
/// of an idle connection is a hundredth.
pub(crate) const BUSY_BYTES: u64 = 4 * PART_BYTES as u64;

/// Maximum number of frame buffers that a stream keeps for reuse. The connection releases them in bursts of about this
/// many.
const BUFFERS_MAX: usize = 8;

/// Sends a short piece of data, unless the target stalls.
pub(crate) async fn unless_stalled<E: Into<ReplicationError>>(
    way: &dyn Way,
    sending: impl Future<Output = Result<(), E>>,
) -> Result<()> {
    let mut sending = pin!(sending);
    let mut waited_ms = 0;
    loop {
        let before = way.sent_bytes();
        match tokio::time::timeout(Duration::from_millis(STALL_MS_MAX), &mut sending).await {
            Ok(sent) => return sent.map_err(Into::into),
            Err(_) if way.sent_bytes().saturating_sub(before) < BUSY_BYTES => {
                return Err(ReplicationError::Stalled { ms: STALL_MS_MAX });
            }
            Err(_) => waited_ms += STALL_MS_MAX,
        }
        if waited_ms >= way.starved_ms_max() {
            return Err(ReplicationError::Starved { ms: waited_ms });
        }
    }
}

/// Splits a frame into parts.
fn parts(mut frame: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!frame.is_empty()).then(|| frame.split_to(frame.len().min(PART_BYTES))))
}

/// Rate limit and stall detection of the link to the target.
#[async_trait]
pub(crate) trait Way: Send + Sync {
    /// Waits until this many bytes may be sent.
    async fn may_send(&self, bytes: u64);

    /// Bytes that the connection has sent so far, for all users.
    fn sent_bytes(&self) -> u64;

    /// Maximum time for which traffic of higher priority may block this one, in milliseconds.
    fn starved_ms_max(&self) -> u64;
}

/// One page stream of the source.
pub(crate) struct PageStream {
    send: SendStream,
    encoder: Encoder,
    buffers: Buffers,
    vm: VmId,
    op: OpId,
    generation: Generation,
    frames: u64,
    pages: u64,
}

impl PageStream {
    pub(crate) fn new(send: SendStream, greeting: &Greeting) -> Self {
        let Greeting { vm, op, generation, .. } = *greeting;
        Self { send, encoder: Encoder::new(), buffers: Buffers::default(), vm, op, generation, frames: 0, pages: 0 }
    }

    /// Frames sent so far.
    pub(crate) fn frames(&self) -> u64 {
        self.frames
    }

    /// Ends the stream: no more pages will come.
    pub(crate) fn finish(&mut self) {
        // A broken stream has reported its error already.
        let _ = self.send.finish();
    }

    /// Sends those pages of `set` that belong to this stream.
    async fn send(
        &mut self,
        lot: Lot,
        round: u32,
        set: &PageSet,
        memory: &dyn Memory,
        tally: &Tally,
        way: &dyn Way,
    ) -> Result<()> {
        let (mut pages, mut zero_pages) = (0, 0);
        for number in set.iter().filter(|number| lot.has(*number)) {
            // So many pages fit into a frame, whatever their kinds and places, since a page is at most one run.
            if pages == PIECE_PAGES {
                self.flush(round, std::mem::take(&mut zero_pages), tally, way).await?;
                pages = 0;
            }
            pages += 1;
            let read = |content: &mut _| memory.read(number, content);
            let gathered = if memory.is_difference(number) {
                self.encoder.difference(number, read).map(|()| Gathered::Content)
            } else {
                self.encoder.gather(number, read)
            };
            match gathered {
                Ok(Gathered::Zero) => zero_pages += 1,
                Ok(Gathered::Content) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.flush(round, zero_pages, tally, way).await
    }

    async fn flush(&mut self, round: u32, zero_pages: u64, tally: &Tally, way: &dyn Way) -> Result<()> {
        if self.encoder.is_empty() {
            return Ok(());
        }
        let pages = self.encoder.pages();
        let Self { vm, op: operation, generation, .. } = *self;
        let stamp = Stamp { vm, operation, generation, round, first_sequence: self.pages };
        if let Some(buffer) = self.buffers.take() {
            self.encoder.reuse(buffer);
        }
        let frame = self.buffers.lend(self.encoder.finish(&stamp, true));
        let wire_bytes = frame.len() as u64;
        way.may_send(wire_bytes).await;
        // However long the whole frame takes, a target that reads makes progress.
        for part in parts(frame) {
            unless_stalled(way, self.send.send(part)).await?;
        }
        self.frames += 1;
        self.pages += pages;
        tally.add(pages, zero_pages, wire_bytes);
        fault_points::at(Place::Pages).await;
        // Compressing a frame takes long enough to let other tasks run.
        tokio::task::yield_now().await;
        Ok(())
    }
}

/// Reuses the buffers of frames that have been acknowledged: allocating new memory costs the kernel as much as filling
/// it.
#[derive(Debug, Clone, Default)]
struct Buffers(Arc<StdMutex<Vec<Vec<u8>>>>);

/// A buffer that the connection holds; dropped when all of it has been acknowledged.
struct Lent {
    buffer: Vec<u8>,
    home: Buffers,
}

impl Buffers {
    fn take(&self) -> Option<Vec<u8>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop()
    }

    fn lend(&self, frame: Frame) -> Bytes {
        let (buffer, range) = frame.into_parts();
        // The connection's window counts the bytes of frames, so small frames could hold a great many buffers.
        let small = range.len() < buffer.len() / 2;
        let copy = small.then(|| Bytes::copy_from_slice(&buffer[range.clone()]));
        let lent = Lent { buffer, home: self.clone() };
        copy.unwrap_or_else(|| Bytes::from_owner(lent).slice(range))
    }
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let mut home = self.home.0.lock().unwrap_or_else(PoisonError::into_inner);
        if home.len() < BUFFERS_MAX {
            home.push(std::mem::take(&mut self.buffer));
        }
    }
}

/// The progress of a round over all of its streams.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    due: AtomicU64,
    pages: AtomicU64,
    zero_pages: AtomicU64,
    wire_bytes: AtomicU64,
}

impl Tally {
    fn add(&self, pages: u64, zero_pages: u64, wire_bytes: u64) {
        self.pages.fetch_add(pages, Ordering::Relaxed);
        self.zero_pages.fetch_add(zero_pages, Ordering::Relaxed);
        self.wire_bytes.fetch_add(wire_bytes, Ordering::Relaxed);
    }

    /// The totals so far, without the duration.
    pub(crate) fn sent(&self) -> RoundReport {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        RoundReport {
            pages: read(&self.pages),
            zero_pages: read(&self.zero_pages),
            wire_bytes: read(&self.wire_bytes),
            took_ms: 0,
        }
    }

    /// The number of pages still to be sent.
    pub(crate) fn left_pages(&self) -> u64 {
        self.due.load(Ordering::Relaxed).saturating_sub(self.pages.load(Ordering::Relaxed))
    }
}

/// Selects the pages that belong to a stream.
#[derive(Debug, Clone, Copy)]
struct Lot {
    stream: u64,
    streams: u64,
}

impl Lot {
    fn has(self, page: u64) -> bool {
        (page / PIECE_PAGES) % self.streams == self.stream
    }
}

/// Sends the pages of `set` over all streams in parallel, and counts them in `tally`. Waits for `way` before each
/// frame.
#[expect(clippy::too_many_arguments, reason = "one caller, which has each of them")]
pub(crate) async fn send(
    tasks: &TaskTracker,
    cancel: &CancellationToken,
    streams: &[Arc<Mutex<PageStream>>],
    round: u32,
    set: PageSet,
    memory: Arc<dyn Memory>,
    tally: &Arc<Tally>,
    way: Arc<dyn Way>,
) -> Result<()> {
    tally.due.fetch_add(set.len(), Ordering::Relaxed);
    let set = Arc::new(set);
    let count = streams.len() as u64;
    let sending = streams.iter().zip(0u64..).map(|(stream, number)| {
        let (stream, set, memory, tally) = (stream.clone(), set.clone(), memory.clone(), tally.clone());
        let lot = Lot { stream: number, streams: count };
        let (cancel, way) = (cancel.clone(), way.clone());
        let sending = async move {
            let sent = async { stream.lock().await.send(lot, round, &set, &*memory, &tally, &*way).await };
            cancel.run_until_cancelled(sent).await.unwrap_or(Err(ReplicationError::Cancelled))
        };
        tasks.spawn(sending.in_current_span())
    });
    let sending: Vec<_> = sending.collect();
    for sent in sending {
        sent.await??;
    }
    Ok(())
}

/// The values that a frame must have to be accepted (safety rule 4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fence {
    pub(crate) vm: VmId,
    pub(crate) op: OpId,
    pub(crate) generation: Generation,
}

impl Fence {
    fn admits(&self, stamp: &Stamp) -> bool {
        (self.vm, self.op, self.generation) == (stamp.vm, stamp.operation, stamp.generation)
    }
}

/// Writes the pages of one stream into memory until the stream ends in an orderly way. `arrived` is called after the
/// pages of each frame are in memory, `heard` whenever data arrives.
pub(crate) async fn receive(
    mut recv: RecvStream,
    fence: Fence,
    memory: Arc<dyn Memory>,
    heard: impl Fn(),
    arrived: impl Fn(),
) -> Result<()> {
    let mut header = [0; HEADER_BYTES];
    let (mut body, mut scratch) = (Vec::new(), Vec::new());
    let mut sequence = 0;
    while read_or_end(&mut recv, &mut header).await? {
        let length = Header::parse(&header)?.body_bytes();
        body.resize(length, 0);
        if length > 0 && !fill(&mut recv, &mut body, &heard).await? {
            return Err(StreamError::Ended.into());
        }
        let batch = page::decode(&header, &body, memory.pages(), &mut scratch)?;
        take(&batch, fence, &mut sequence, &*memory)?;
        arrived();
    }
    Ok(())
}

/// Writes the pages of one frame into memory. `sequence`: number of pages that its stream carried before.
fn take(batch: &Batch<'_>, fence: Fence, sequence: &mut u64, memory: &dyn Memory) -> Result<()> {
    let stamp = batch.stamp();
    if !fence.admits(stamp) {
        return Err(ReplicationError::FrameFenced { stamp: *stamp });
    }
    if stamp.first_sequence != *sequence {
        return Err(ReplicationError::FrameOutOfOrder { found: stamp.first_sequence, expected: *sequence });
    }
    *sequence += batch.pages();
    batch.runs().try_for_each(|run| put(memory, run))
}

fn put(memory: &dyn Memory, run: Run<'_>) -> Result<()> {
    let put = match run {
        Run::Zero { first, pages } => memory.zero(first..first + u64::from(pages)),
        Run::Sent { first, content } => memory.write(first, content),
        Run::Changed { first, difference } => memory.amend(first, difference),
    };
    Ok(put?)
}

/// Fills `buffer`; `false` at the orderly end of the stream.
pub(crate) async fn read_or_end(recv: &mut RecvStream, buffer: &mut [u8]) -> Result<bool> {
    fill(recv, buffer, &|| {}).await
}

/// Like [`read_or_end`]; calls `heard` for each part.
pub(crate) async fn fill(recv: &mut RecvStream, buffer: &mut [u8], heard: &impl Fn()) -> Result<bool> {
    let mut filled = 0;
    while filled < buffer.len() {
        match recv.read_chunk(buffer.len() - filled).await {
            Ok(Some(chunk)) => {
                buffer[filled..filled + chunk.len()].copy_from_slice(&chunk);
                filled += chunk.len();
                heard();
            }
            Ok(None) if filled == 0 => return Ok(false),
            Ok(None) => return Err(StreamError::Ended.into()),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use pollux_memory::GuestMemory;
    use pollux_wire::limits::PAGE_BYTES;

    use super::*;

    #[test]
    fn a_page_always_travels_on_the_same_stream() {
        let streams = 4;
        for page in [0, 255, 256, 1023, 1024, 99_999] {
            let carriers = (0..streams).filter(|stream| Lot { stream: *stream, streams }.has(page));
            assert_eq!(carriers.count(), 1, "page {page}");
        }
        assert!(Lot { stream: 0, streams }.has(255) && Lot { stream: 1, streams }.has(256));
    }

    /// A connection on which so much is sent each second; others go before for a minute at most.
    struct Busy(u64, tokio::time::Instant);

    #[async_trait]
    impl Way for Busy {
        async fn may_send(&self, _: u64) {}

        fn sent_bytes(&self) -> u64 {
            self.1.elapsed().as_secs() * self.0
        }

        fn starved_ms_max(&self) -> u64 {
            60_000
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_target_is_not_blamed_for_a_link_that_is_busy_with_what_goes_first() {
        let (busy, idle) = (Busy(62_500, tokio::time::Instant::now()), Busy(100, tokio::time::Instant::now()));
        let sends = |after_ms| async move {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            Ok::<(), StreamError>(())
        };
        unless_stalled(&busy, sends(55_000)).await.expect("half a megabit per second of replicas");
        let stalled = unless_stalled(&idle, sends(55_000)).await;
        assert!(matches!(stalled, Err(ReplicationError::Stalled { .. })), "signs of life");

        let began = tokio::time::Instant::now();
        let starved = unless_stalled(&busy, sends(100_000)).await.expect_err("it has an end");
        assert!(matches!(starved, ReplicationError::Starved { ms: 60_000 }), "{starved}");
        assert_eq!(began.elapsed().as_secs(), 60);
        assert!(starved.to_string().ends_with("carried nothing of this guest for 60 s"), "{starved}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_target_that_reads_slowly_is_waited_for_and_one_that_does_not_read_is_not() {
        let frame = Bytes::from((0..5 * PART_BYTES + 1).map(|at| at.to_le_bytes()[0]).collect::<Vec<u8>>());
        let idle = Busy(0, tokio::time::Instant::now());
        let mut taken = Vec::new();
        for part in parts(frame.clone()) {
            let slowly = async {
                tokio::time::sleep(Duration::from_millis(STALL_MS_MAX - 1)).await;
                taken.push(part);
                Ok::<(), StreamError>(())
            };
            unless_stalled(&idle, slowly).await.unwrap();
        }
        assert_eq!((taken.len(), taken.concat()), (6, frame.to_vec()));

        let stalled = unless_stalled(&idle, std::future::pending::<Result<()>>()).await;
        let stalled = stalled.expect_err("it does not read");
        assert_eq!(stalled.to_string(), "the target took nothing of what was sent to it for 10 s");
    }

    #[test]
    fn a_fence_admits_exactly_its_own() {
        let fence = Fence { vm: VmId(1), op: OpId([1; 16]), generation: Generation(5) };
        let stamp =
            Stamp { vm: VmId(1), operation: OpId([1; 16]), generation: Generation(5), round: 9, first_sequence: 77 };
        assert!(fence.admits(&stamp));
        assert!(!fence.admits(&Stamp { generation: Generation(4), ..stamp }));
        assert!(!fence.admits(&Stamp { operation: OpId([2; 16]), ..stamp }));
        assert!(!fence.admits(&Stamp { vm: VmId(2), ..stamp }));
    }

    /// A move was called off, and another one has brought the guest's memory. Then a frame of the first arrives. Returns the content of its
    /// page, and whether the frame was refused. `fence`: the values that the target asks for, given those of that frame.
    fn after_a_late_frame(fence: fn(&Stamp) -> Fence) -> (u8, bool) {
        let memory = GuestMemory::create("pollux-test", 4 * PAGE_BYTES as u64).unwrap();
        Memory::write(&memory, 0, &[2; PAGE_BYTES]).unwrap();
        let (vm, operation, generation) = (VmId(1), OpId([1; 16]), Generation(5));
        let late = Stamp { vm, operation, generation, round: 0, first_sequence: 0 };
        let mut encoder = Encoder::new();
        encoder.page(0, &[1; PAGE_BYTES]).unwrap();
        let frame = encoder.finish(&late, false);
        let (header, body) = frame.split_first_chunk().unwrap();
        let mut scratch = Vec::new();
        let batch = page::decode(header, body, 4, &mut scratch).unwrap();
        let taken = take(&batch, fence(&late), &mut 0, &memory);
        let mut content = [0; PAGE_BYTES];
        Memory::read(&memory, 0, &mut content);
        (content[0], taken.is_err())
    }

    #[test]
    fn a_late_page_of_an_earlier_move_lands_nowhere() {
        let next = |late: &Stamp| Fence { vm: late.vm, op: OpId([2; 16]), generation: late.generation };
        assert_eq!(after_a_late_frame(next), (2, true));
    }

    /// Negative control: a target that takes whatever comes.
    #[test]
    fn without_the_fence_a_late_page_lands_on_newer_memory() {
        let any = |late: &Stamp| Fence { vm: late.vm, op: late.operation, generation: late.generation };
        assert_eq!(after_a_late_frame(any), (1, false));
    }

    #[test]
    fn a_buffer_comes_back_when_the_last_part_of_its_frame_is_gone() {
        let buffers = Buffers::default();
        let mut encoder = Encoder::new();
        let mut frame = |pages: u64, spare: Option<Vec<u8>>| {
            spare.into_iter().for_each(|spare| encoder.reuse(spare));
            (0..pages).for_each(|page| encoder.page(page, &[7; PAGE_BYTES]).unwrap());
            let (vm, operation, generation) = (VmId(1), OpId([1; 16]), Generation(5));
            encoder.finish(&Stamp { vm, operation, generation, round: 0, first_sequence: 0 }, false)
        };
        let sent = buffers.lend(frame(PIECE_PAGES, None));
        let part = sent.slice(10..20);
        drop(sent);
        assert!(buffers.take().is_none(), "a part of it is not acknowledged");
        drop(part);
        let spare = buffers.take();
        assert!(spare.is_some() && buffers.take().is_none());

        let small = buffers.lend(frame(1, spare));
        assert!(buffers.take().is_some(), "a small frame holds no large buffer");
        assert!(small.len() > PAGE_BYTES);

        let sent: Vec<Bytes> = (0..2 * BUFFERS_MAX).map(|_| buffers.lend(frame(PIECE_PAGES, None))).collect();
        drop(sent);
        assert_eq!(std::iter::from_fn(|| buffers.take()).count(), BUFFERS_MAX, "no more are kept");
    }
}
