//! Page transfer: encodes a page set into frames on several streams, and writes frames into memory.
//!
//! The streams take turns by huge page, so that each can allocate its own on the receiver, and a page always uses the
//! same stream. Frames are ordered only within a stream, so this keeps an older copy of a page from arriving after a
//! newer one.

use std::{
    ops::Range,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex as SyncMutex;
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_link::{BandwidthBudget, PeerAddress, PeerLinkStreamError, RecvStream, SendStream};
use pollux_memory::PageSet;
use pollux_state::id::{Generation, OpId, VmId};
use pollux_vm::{events_and_effects::PrecopyRoundReport, migration_messages::ControlStreamHeader};
use pollux_wire::{
    limits::PAGE_BYTES,
    page::{
        self, DecodedPageBatch, EncodedPageKind, HEADER_BYTES, PageEncoder, PageFrame, PageFrameHeader, PageRun,
        PageStreamPosition,
    },
};
use tokio::sync::{Mutex, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

use super::{PagedMemory, ReplicableGuest, ReplicationError, ReplicationServices, Result};

/// Pages per chunk: all of them fit into one frame.
pub(crate) const CHUNK_PAGES: u64 = 256;
/// Consecutive pages that use the same stream.
const SHARD_PAGES: u64 = (pollux_memory::HUGE_PAGE_BYTES / PAGE_BYTES) as u64;

/// Time without progress after which a target has stalled, in milliseconds: its daemon answers, but does not read. A
/// link of 0.5 Mbit/s delivers a part of each stream in half of this time.
const STALL_TIMEOUT_MS: u64 = 10_000;
/// Maximum time for the content of the send buffers (16 MiB) to reach the target, in milliseconds: enough for 0.5
/// Mbit/s.
pub(crate) const DELIVERY_TIMEOUT_MS: u64 = 300_000;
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
pub(crate) async fn with_stall_timeout<E: Into<ReplicationError>>(
    limiter: &PageSendLimiter,
    sending: impl Future<Output = Result<(), E>>,
) -> Result<()> {
    let mut sending = pin!(sending);
    let mut waited_ms = 0;
    loop {
        let before = (limiter.sent_bytes)();
        if let Ok(sent) = tokio::time::timeout(Duration::from_millis(STALL_TIMEOUT_MS), &mut sending).await {
            return sent.map_err(Into::into);
        }

        // The target has stalled only if the connection has carried no other traffic meanwhile either.
        if (limiter.sent_bytes)().saturating_sub(before) < BUSY_BYTES {
            return Err(ReplicationError::Stalled { ms: STALL_TIMEOUT_MS });
        }
        // Traffic of higher priority, such as volume replication, is using the link. That may go on only for a limited
        // time; for urgent data the limit is zero.
        waited_ms += STALL_TIMEOUT_MS;
        if waited_ms >= limiter.starved_ms_max {
            return Err(ReplicationError::Starved { ms: waited_ms });
        }
    }
}

/// Splits a frame into parts.
fn parts(mut frame: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        if frame.is_empty() {
            return None;
        }
        Some(frame.split_to(frame.len().min(PART_BYTES)))
    })
}

/// Rate limit and stall detection of the link to the target.
#[derive(Clone)]
pub(crate) struct PageSendLimiter {
    /// Each frame waits for all of these, in order.
    budgets: Vec<Arc<BandwidthBudget>>,
    /// Bytes that the connections have sent so far, for all users.
    sent_bytes: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Maximum time for which traffic of higher priority may block this one, in milliseconds.
    starved_ms_max: u64,
}

impl PageSendLimiter {
    /// For data that a guest or a user waits for: no rate limit, and starvation is tolerated no longer than a stall.
    pub(crate) fn urgent(services: &ReplicationServices, to: PeerAddress) -> Self {
        let services = services.clone();
        let sent_bytes = Arc::new(move || services.sent_bytes(&to) + services.copied_bytes(&to));
        Self { budgets: Vec::new(), sent_bytes, starved_ms_max: 0 }
    }

    /// For the memory of a running guest: within a user's `bandwidth`, in bytes per second, and the node's limit.
    pub(crate) fn background(services: &ReplicationServices, to: PeerAddress, bandwidth: Option<u64>) -> Self {
        let budgets = vec![Arc::new(BandwidthBudget::new(bandwidth)), services.bulk_bandwidth.clone()];
        Self { budgets, starved_ms_max: DELIVERY_TIMEOUT_MS, ..Self::urgent(services, to) }
    }
}

/// One page stream of the source.
pub(crate) struct PageStream {
    send: SendStream,
    encoder: PageEncoder,
    buffers: PageFrameBufferPool,
    fencing_token: PageFrameFencingToken,
    frames: u64,
    pages: u64,
}

impl PageStream {
    pub(crate) fn new(send: SendStream, session: &ControlStreamHeader) -> Self {
        let fencing_token = PageFrameFencingToken { vm: session.vm, op: session.op, generation: session.generation };
        Self {
            send,
            encoder: PageEncoder::new(),
            buffers: PageFrameBufferPool::default(),
            fencing_token,
            frames: 0,
            pages: 0,
        }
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
        shard: PageStreamShard,
        round: u32,
        set: &PageSet,
        memory: &dyn PagedMemory,
        counters: &PrecopyRoundCounters,
        limiter: &PageSendLimiter,
    ) -> Result<()> {
        let mut pages = 0;
        let mut zero_pages = 0;
        for number in set.iter().filter(|number| shard.contains(*number)) {
            // This many pages always fit into a frame, since each page is at most one run.
            if pages == CHUNK_PAGES {
                self.flush(round, zero_pages, counters, limiter).await?;
                pages = 0;
                zero_pages = 0;
            }

            pages += 1;
            let read = |content: &mut _| memory.read(number, content);
            // A delta is the XOR with the receiver's copy, so the frame must mark it as one. A page of zeros is sent
            // without content, and counted for the statistics.
            if memory.is_delta(number) {
                self.encoder.add_delta(number, read)?;
            } else if let EncodedPageKind::Zero = self.encoder.gather(number, read)? {
                zero_pages += 1;
            }
        }
        self.flush(round, zero_pages, counters, limiter).await
    }

    /// Sends the encoder's pages, of which `zero_pages` are zero, as one frame.
    async fn flush(
        &mut self,
        round: u32,
        zero_pages: u64,
        counters: &PrecopyRoundCounters,
        limiter: &PageSendLimiter,
    ) -> Result<()> {
        if self.encoder.is_empty() {
            return Ok(());
        }

        let pages = self.encoder.pages();
        let PageFrameFencingToken { vm, op: operation, generation } = self.fencing_token;
        // The receiver checks the stamp, to reject a frame of another session or one out of order (safety rule 4).
        let stamp = PageStreamPosition { vm, operation, generation, round, first_sequence: self.pages };
        if let Some(buffer) = self.buffers.take() {
            self.encoder.reuse(buffer);
        }
        // `true` compresses the frame if that helps. Its buffer returns to the pool when the connection is done with
        // it.
        let frame = self.buffers.lend(self.encoder.finish(&stamp, true));
        let wire_bytes = frame.len() as u64;

        // The user's and the node's bandwidth limits. Urgent data has none.
        for budget in &limiter.budgets {
            budget.acquire(wire_bytes).await;
        }
        // However long the whole frame takes, a target that reads makes progress.
        for part in parts(frame) {
            with_stall_timeout(limiter, self.send.send(part)).await?;
        }

        self.frames += 1;
        self.pages += pages;
        counters.add(pages, zero_pages, wire_bytes);
        failpoints::at(Failpoint::Pages).await;
        // Compressing a frame takes long enough to let other tasks run.
        tokio::task::yield_now().await;
        Ok(())
    }
}

/// Reuses the buffers of frames that have been acknowledged: allocating new memory costs the kernel as much as filling
/// it.
#[derive(Debug, Clone, Default)]
struct PageFrameBufferPool {
    spare: Arc<SyncMutex<Vec<Vec<u8>>>>,
}

/// A buffer that the connection holds; dropped when all of it has been acknowledged.
struct PooledPageFrameBuffer {
    buffer: Vec<u8>,
    pool: PageFrameBufferPool,
}

impl PageFrameBufferPool {
    fn take(&self) -> Option<Vec<u8>> {
        self.spare.lock().pop()
    }

    /// Turns a frame into bytes for the connection. Its buffer returns to the pool when those are dropped.
    fn lend(&self, frame: PageFrame) -> Bytes {
        let (buffer, range) = frame.into_parts();
        let pooled = PooledPageFrameBuffer { buffer, pool: self.clone() };
        // The connection's window counts the bytes of frames, so small frames could hold a great many buffers. They
        // are copied, and their buffer returns to the pool at once.
        if range.len() < pooled.buffer.len() / 2 {
            return Bytes::copy_from_slice(&pooled.buffer[range]);
        }
        Bytes::from_owner(pooled).slice(range)
    }
}

impl AsRef<[u8]> for PooledPageFrameBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for PooledPageFrameBuffer {
    fn drop(&mut self) {
        let mut pool = self.pool.spare.lock();
        if pool.len() < BUFFERS_MAX {
            pool.push(std::mem::take(&mut self.buffer));
        }
    }
}

/// The progress of a round over all of its streams.
#[derive(Debug, Default)]
pub(crate) struct PrecopyRoundCounters {
    total_pages: AtomicU64,
    pages: AtomicU64,
    zero_pages: AtomicU64,
    wire_bytes: AtomicU64,
}

impl PrecopyRoundCounters {
    fn add(&self, pages: u64, zero_pages: u64, wire_bytes: u64) {
        self.pages.fetch_add(pages, Ordering::Relaxed);
        self.zero_pages.fetch_add(zero_pages, Ordering::Relaxed);
        self.wire_bytes.fetch_add(wire_bytes, Ordering::Relaxed);
    }

    /// The totals so far, without the duration.
    pub(crate) fn sent(&self) -> PrecopyRoundReport {
        PrecopyRoundReport {
            pages: self.pages.load(Ordering::Relaxed),
            zero_pages: self.zero_pages.load(Ordering::Relaxed),
            wire_bytes: self.wire_bytes.load(Ordering::Relaxed),
            took_ms: 0,
        }
    }

    /// The number of pages still to be sent.
    pub(crate) fn left_pages(&self) -> u64 {
        self.total_pages.load(Ordering::Relaxed).saturating_sub(self.pages.load(Ordering::Relaxed))
    }
}

/// Selects the pages that belong to a stream.
#[derive(Debug, Clone, Copy)]
struct PageStreamShard {
    stream: u64,
    streams: u64,
}

impl PageStreamShard {
    fn contains(self, page: u64) -> bool {
        (page / SHARD_PAGES) % self.streams == self.stream
    }
}

/// Sends the pages of `set` over all streams in parallel, and counts them in `counters`. Waits for `limiter` before
/// each frame.
#[expect(clippy::too_many_arguments, reason = "the only caller has all of them")]
pub(crate) async fn send(
    tasks: &TaskTracker,
    cancel: &CancellationToken,
    streams: &[Arc<Mutex<PageStream>>],
    round: u32,
    set: PageSet,
    memory: Arc<dyn PagedMemory>,
    counters: &Arc<PrecopyRoundCounters>,
    limiter: &PageSendLimiter,
) -> Result<()> {
    counters.total_pages.fetch_add(set.len(), Ordering::Relaxed);
    let set = Arc::new(set);
    let count = streams.len() as u64;

    // One task per stream, so that the streams compress in parallel.
    let mut senders = Vec::with_capacity(streams.len());
    for (stream, number) in streams.iter().zip(0u64..) {
        let stream = stream.clone();
        let set = set.clone();
        let memory = memory.clone();
        let counters = counters.clone();
        // A page always uses the same stream, so that an older copy of it cannot arrive after a newer one.
        let shard = PageStreamShard { stream: number, streams: count };
        let cancel = cancel.clone();
        let limiter = limiter.clone();
        let sending = async move {
            let sent = async { stream.lock().await.send(shard, round, &set, &*memory, &counters, &limiter).await };
            cancel.run_until_cancelled(sent).await.unwrap_or(Err(ReplicationError::Cancelled))
        };
        senders.push(tasks.spawn(sending.in_current_span()));
    }

    for sender in senders {
        sender.await??;
    }
    Ok(())
}

/// The values that a frame must have to be accepted (safety rule 4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageFrameFencingToken {
    pub(crate) vm: VmId,
    pub(crate) op: OpId,
    pub(crate) generation: Generation,
}

impl PageFrameFencingToken {
    fn admits(&self, stamp: &PageStreamPosition) -> bool {
        self.vm == stamp.vm && self.op == stamp.operation && self.generation == stamp.generation
    }
}

/// Writes the pages of one stream into memory until the stream ends in an orderly way. `on_frame` is called after the
/// pages of each frame are in memory, `on_data` whenever data arrives. The `standby` allocates the memory for them.
pub(crate) async fn receive(
    mut recv: RecvStream,
    fence: PageFrameFencingToken,
    memory: Arc<dyn PagedMemory>,
    standby: watch::Receiver<Option<Arc<dyn ReplicableGuest>>>,
    on_data: impl Fn(),
    on_frame: impl Fn(),
) -> Result<()> {
    let mut header = [0; HEADER_BYTES];
    let mut buffer = Vec::new();
    let mut scratch = Vec::new();
    let mut sequence = 0;
    while read_or_end(&mut recv, &mut header).await? {
        let length = PageFrameHeader::parse(&header)?.body_bytes();
        if buffer.len() < length {
            buffer = vec![0; length];
        }
        let body = &mut buffer[..length];
        // The stream may end between frames, but not between a header and its body.
        if length > 0 && !fill(&mut recv, body, &on_data).await? {
            return Err(PeerLinkStreamError::Ended.into());
        }

        // Decoding rejects pages beyond the guest's memory. `write_frame` rejects a frame whose VM, operation or
        // generation is not that of `fence` (safety rule 4).
        let batch = page::decode(&header, body, memory.pages(), &mut scratch)?;
        // Later rounds mostly replace pages, and the guest may be paused for them.
        if batch.stamp().round == 1 {
            let standby = standby.borrow().clone();
            if let Some(standby) = standby {
                for extent in dense_extents(batch.runs()) {
                    standby.allocate(extent).await;
                }
            }
        }
        write_frame(&batch, fence, &mut sequence, &*memory)?;
        on_frame();
    }
    Ok(())
}

/// The ranges of consecutive pages among `runs` that are worth a huge page: long ones that are not all zero.
fn dense_extents<'a>(runs: impl Iterator<Item = PageRun<'a>>) -> Vec<Range<u64>> {
    struct Extent {
        pages: Range<u64>,
        has_content: bool,
    }

    let mut extents: Vec<Extent> = Vec::new();
    for run in runs {
        let (first, count, has_content) = match run {
            PageRun::Zero { first, pages } => (first, u64::from(pages), false),
            PageRun::Sent { first, content } => (first, (content.len() / PAGE_BYTES) as u64, true),
            PageRun::Delta { .. } => continue,
        };
        match extents.last_mut() {
            Some(last) if last.pages.end == first => {
                last.pages.end += count;
                last.has_content |= has_content;
            }
            _ => extents.push(Extent { pages: first..first + count, has_content }),
        }
    }

    extents.retain(|extent| extent.has_content && extent.pages.end - extent.pages.start >= CHUNK_PAGES / 2);
    extents.into_iter().map(|extent| extent.pages).collect()
}

/// Writes the pages of one frame into memory. `sequence`: number of pages that its stream carried before.
fn write_frame(
    batch: &DecodedPageBatch,
    fence: PageFrameFencingToken,
    sequence: &mut u64,
    memory: &dyn PagedMemory,
) -> Result<()> {
    let stamp = batch.stamp();
    // A late frame of another migration or a former owner would overwrite newer memory (safety rule 4).
    if !fence.admits(stamp) {
        return Err(ReplicationError::FrameFenced { stamp: *stamp });
    }
    // A missing or repeated frame would corrupt the copy unnoticed: a delta applies only to the content before it.
    if stamp.first_sequence != *sequence {
        return Err(ReplicationError::FrameOutOfOrder { found: stamp.first_sequence, expected: *sequence });
    }

    *sequence += batch.pages();
    for run in batch.runs() {
        match run {
            PageRun::Zero { first, pages } => memory.zero(first..first + u64::from(pages))?,
            PageRun::Sent { first, content } => memory.write(first, content)?,
            PageRun::Delta { first, difference } => memory.apply_delta(first, difference)?,
        }
    }
    Ok(())
}

/// Fills `buffer`; `false` at the orderly end of the stream.
pub(crate) async fn read_or_end(recv: &mut RecvStream, buffer: &mut [u8]) -> Result<bool> {
    fill(recv, buffer, &|| {}).await
}

/// Like [`read_or_end`]; calls `on_data` for each part.
pub(crate) async fn fill(recv: &mut RecvStream, buffer: &mut [u8], on_data: &impl Fn()) -> Result<bool> {
    let mut filled = 0;
    while filled < buffer.len() {
        let Some(chunk) = recv.read_chunk(buffer.len() - filled).await? else {
            // The end of the stream is orderly only before the first byte. Later, the data is truncated.
            return if filled == 0 { Ok(false) } else { Err(PeerLinkStreamError::Ended.into()) };
        };
        buffer[filled..filled + chunk.len()].copy_from_slice(&chunk);
        filled += chunk.len();
        on_data();
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use pollux_memory::GuestMemory;

    use super::*;

    const FENCE: PageFrameFencingToken =
        PageFrameFencingToken { vm: VmId(1), op: OpId([1; 16]), generation: Generation(5) };
    const STAMP: PageStreamPosition = PageStreamPosition {
        vm: FENCE.vm,
        operation: FENCE.op,
        generation: FENCE.generation,
        round: 9,
        first_sequence: 0,
    };

    #[test]
    fn a_page_always_travels_on_the_same_stream() {
        let streams = 4;
        for page in [0, 255, 256, 1023, 1024, 99_999] {
            let carriers = (0..streams).filter(|stream| PageStreamShard { stream: *stream, streams }.contains(page));
            assert_eq!(carriers.count(), 1, "page {page}");
        }
        assert!(PageStreamShard { stream: 0, streams }.contains(511));
        assert!(PageStreamShard { stream: 1, streams }.contains(512));
    }

    #[test]
    fn only_long_extents_with_content_get_huge_pages() {
        let zero = |first, pages| PageRun::Zero { first, pages };
        let sent = |first| PageRun::Sent { first, content: &[1; PAGE_BYTES] };

        assert_eq!(dense_extents([zero(256, 100), sent(356), zero(357, 155)].into_iter()), vec![256..512]);
        assert_eq!(dense_extents([zero(0, 256)].into_iter()), []);
        assert_eq!(dense_extents((0..256).map(|number| sent(2 * number))), []);
    }

    /// A link that sends this many bytes per second, with a starvation limit of one minute.
    fn link(bytes_per_s: u64) -> PageSendLimiter {
        let began = tokio::time::Instant::now();
        let sent_bytes = Arc::new(move || began.elapsed().as_secs() * bytes_per_s);
        PageSendLimiter { budgets: Vec::new(), sent_bytes, starved_ms_max: 60_000 }
    }

    #[tokio::test(start_paused = true)]
    async fn priority_traffic_is_not_mistaken_for_a_stall() {
        let busy = link(62_500);
        let idle = link(100);
        let sends = |after_ms| async move {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            Ok::<(), PeerLinkStreamError>(())
        };
        with_stall_timeout(&busy, sends(55_000)).await.expect("half a megabit per second of replicas");
        let stalled = with_stall_timeout(&idle, sends(55_000)).await;
        assert!(matches!(stalled, Err(ReplicationError::Stalled { .. })), "only keep-alive traffic");

        let began = tokio::time::Instant::now();
        let starved = with_stall_timeout(&busy, sends(100_000)).await.expect_err("it times out");
        assert!(matches!(starved, ReplicationError::Starved { ms: 60_000 }), "{starved}");
        assert_eq!(began.elapsed().as_secs(), 60);
        assert!(starved.to_string().ends_with("carried no data of this guest for 60 s"), "{starved}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_target_is_tolerated_but_stalled_one_times_out() {
        let frame = Bytes::from((0..5 * PART_BYTES + 1).map(|at| at.to_le_bytes()[0]).collect::<Vec<u8>>());
        let idle = link(0);
        let mut taken = Vec::new();
        for part in parts(frame.clone()) {
            let slowly = async {
                tokio::time::sleep(Duration::from_millis(STALL_TIMEOUT_MS - 1)).await;
                taken.push(part);
                Ok::<(), PeerLinkStreamError>(())
            };
            with_stall_timeout(&idle, slowly).await.unwrap();
        }
        assert_eq!((taken.len(), taken.concat()), (6, frame.to_vec()));

        let stalled = with_stall_timeout(&idle, std::future::pending::<Result<()>>()).await;
        let stalled = stalled.expect_err("it does not read");
        assert_eq!(stalled.to_string(), "the target accepted no data for 10 s");
    }

    #[test]
    fn fence_admits_only_matching_stamps() {
        let stamp = PageStreamPosition { first_sequence: 77, ..STAMP };
        assert!(FENCE.admits(&stamp));
        assert!(!FENCE.admits(&PageStreamPosition { generation: Generation(4), ..stamp }));
        assert!(!FENCE.admits(&PageStreamPosition { operation: OpId([2; 16]), ..stamp }));
        assert!(!FENCE.admits(&PageStreamPosition { vm: VmId(2), ..stamp }));
    }

    /// Delivers a frame of an aborted migration after another one has filled the memory. Returns the page's content,
    /// and whether the frame was rejected.
    fn after_a_late_frame(fence: PageFrameFencingToken) -> (u8, bool) {
        let memory = GuestMemory::create("pollux-test", 4 * PAGE_BYTES as u64).unwrap();
        PagedMemory::write(&memory, 0, &[2; PAGE_BYTES]).unwrap();
        let mut encoder = PageEncoder::new();
        encoder.page(0, &[1; PAGE_BYTES]).unwrap();
        let frame = encoder.finish(&STAMP, false);
        let (header, body) = frame.split_first_chunk().unwrap();
        let mut scratch = Vec::new();
        let batch = page::decode(header, body, 4, &mut scratch).unwrap();
        let taken = write_frame(&batch, fence, &mut 0, &memory);
        let mut content = [0; PAGE_BYTES];
        PagedMemory::read(&memory, 0, &mut content);
        (content[0], taken.is_err())
    }

    #[test]
    fn late_page_of_earlier_migration_is_rejected() {
        assert_eq!(after_a_late_frame(PageFrameFencingToken { op: OpId([2; 16]), ..FENCE }), (2, true));
    }

    /// Negative control: a fence that admits the late frame.
    #[test]
    fn without_the_fence_a_late_page_overwrites_newer_memory() {
        assert_eq!(after_a_late_frame(FENCE), (1, false));
    }

    #[test]
    fn buffer_returns_to_pool_when_its_frame_is_dropped() {
        let buffers = PageFrameBufferPool::default();
        let mut encoder = PageEncoder::new();
        let mut frame = |pages: u64, spare: Option<Vec<u8>>| {
            if let Some(spare) = spare {
                encoder.reuse(spare);
            }
            (0..pages).for_each(|page| encoder.page(page, &[7; PAGE_BYTES]).unwrap());
            encoder.finish(&STAMP, false)
        };
        let sent = buffers.lend(frame(CHUNK_PAGES, None));
        let part = sent.slice(10..20);
        drop(sent);
        assert!(buffers.take().is_none(), "a part of it is not acknowledged");
        drop(part);
        let spare = buffers.take();
        assert!(spare.is_some() && buffers.take().is_none());

        let small = buffers.lend(frame(1, spare));
        assert!(buffers.take().is_some(), "a small frame holds no large buffer");
        assert!(small.len() > PAGE_BYTES);

        let sent: Vec<Bytes> = (0..2 * BUFFERS_MAX).map(|_| buffers.lend(frame(CHUNK_PAGES, None))).collect();
        drop(sent);
        assert_eq!(std::iter::from_fn(|| buffers.take()).count(), BUFFERS_MAX, "no more are kept");
    }
}
