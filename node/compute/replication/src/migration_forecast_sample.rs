//! Takes a short sample for a migration forecast: the guest's dirty rate, its page contents, and the speed of link and
//! target.
//!
//! The guest is tracked for half a second with a reader of its own, so a concurrent migration is not disturbed. Some of
//! its pages are compressed, sent on the same kind of streams as in a migration, decompressed on the target and
//! dropped.

use std::{sync::Arc, time::Duration};

use pollux_link::{PeerAddress, RecvStream, SendStream};
use pollux_memory::PageSet;
use pollux_state::{
    id::{Generation, OpId, Owner, VmId},
    whole_ms,
};
use pollux_vm::{
    Millis,
    convergence::MigrationForecastSample,
    events_and_effects::PrecopyRoundReport,
    migration_messages::{BandwidthProbeHeader, ControlStreamHeader},
};
use pollux_wire::{
    cbor_record,
    limits::{EncodedSizeLimit, PAGE_BYTES},
    page::{self, HEADER_BYTES, PageFrameHeader},
    rpc_method_numbers::VM_PROBE,
};
use tokio::{
    sync::{Mutex, Semaphore},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    ReplicableGuest, ReplicationError, ReplicationServices, Result, STREAMS,
    page_stream::{self, CHUNK_PAGES, PageSendLimiter, PageStream, PrecopyRoundCounters},
};

/// Times of the two scans for written pages, in milliseconds after the beginning.
const SCAN_TIMES_MS: [u64; 2] = [100, 500];
/// The pieces of memory that are sent to measure the speed: 16 MiB, in no more than [`FRAMES_MAX`] frames.
const SAMPLE_PIECES: u64 = 64;
const PIECE_PAGES: u64 = 64;
/// Maximum time to open a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for sending the pieces, in milliseconds: links below 40 Mbit/s exceed it.
const SEND_TIMEOUT_MS: u64 = 4_000;
/// Maximum number of frames on one stream.
const FRAMES_MAX: u32 = 64;
/// Maximum number of probe streams that a node serves at once. Further ones wait, and time out.
const PROBES_MAX: usize = 8;
/// The lowest priority of all bulk traffic.
const PRIORITY: i32 = -20;

/// Limits the probe streams on this node.
static PROBE_SLOTS: Semaphore = Semaphore::const_new(PROBES_MAX);

/// Samples the guest of the VM `vm`, owned by `me`, and the link to another node. `commit_ms` is the commit latency.
///
/// # Errors
/// A readable reason why sampling failed.
pub async fn take(
    services: &ReplicationServices,
    guest: Arc<dyn ReplicableGuest>,
    vm: VmId,
    me: Owner,
    to: &PeerAddress,
    commit_ms: Millis,
) -> Result<MigrationForecastSample, ReplicationError> {
    // Only pages that were ever written count: a migration does not send the others.
    let populated = guest.populated().await?;
    let WriteSample { dirty_pages_per_s, dirty_pages_max, scan_ms } = measure_writes(&*guest, populated.len()).await?;
    let sent = send(services, &*guest, vm, me, to, &populated).await?;

    let nonzero_bytes = sent.pages.saturating_sub(sent.zero_pages) * PAGE_BYTES as u64;
    let per_thousand = |part: u64, whole: u64| part.saturating_mul(1000).checked_div(whole);
    Ok(MigrationForecastSample {
        pages: populated.len(),
        zero_permille: per_thousand(sent.zero_pages, sent.pages).unwrap_or(0),
        // Without any data to measure, assume that compression saves nothing.
        wire_permille: per_thousand(sent.wire_bytes, nonzero_bytes).unwrap_or(1000),
        dirty_pages_per_s,
        dirty_pages_max,
        // A guest that is all zeros reveals nothing about the speed, and does not need any.
        bytes_per_s: per_thousand(nonzero_bytes.max(PAGE_BYTES as u64), sent.took_ms.max(1)).unwrap_or(0),
        commit_ms,
        scan_ms,
    })
}

/// The fields of [`MigrationForecastSample`] that dirty page tracking yields.
struct WriteSample {
    dirty_pages_per_s: u64,
    dirty_pages_max: u64,
    scan_ms: u64,
}

async fn measure_writes(guest: &dyn ReplicableGuest, populated: u64) -> Result<WriteSample> {
    let reader = guest.track().await.map_err(ReplicationError::Tracking)?;
    let mut dirty = PageSet::empty(guest.memory().pages());
    let began = Instant::now();
    // `dirty` accumulates, so each scan yields the distinct pages written since the start. The slower that number grows
    // from the first scan to the second, the smaller the working set.
    let mut scans = [(0.0, 0); SCAN_TIMES_MS.len()];
    let mut fastest_scan = Duration::MAX;
    for (scan, at_ms) in scans.iter_mut().zip(SCAN_TIMES_MS) {
        tokio::time::sleep_until(began + Duration::from_millis(at_ms)).await;
        let at = began.elapsed();
        guest.scan(&reader, &mut dirty).await?;
        fastest_scan = fastest_scan.min(began.elapsed() - at);
        *scan = (at.as_secs_f64(), dirty.len());
    }
    let [first, second] = scans;
    let (dirty_pages_per_s, dirty_pages_max) = fit_working_set(first, second, populated);
    Ok(WriteSample { dirty_pages_per_s, dirty_pages_max, scan_ms: whole_ms(fastest_scan) })
}

/// Estimates the initial write rate, in pages per second, and the size of the working set from the number of distinct
/// pages written at two moments (seconds, pages).
///
/// A guest that writes at random in a working set of `w` pages has touched `w * (1 - exp(-r t / w))` of them after a
/// time `t` (coupon collecting). `w` is found by bisection; if the second scan shows no saturation, it is the whole
/// memory.
fn fit_working_set(first: (f64, u64), second: (f64, u64), populated: u64) -> (u64, u64) {
    #[expect(clippy::cast_precision_loss, reason = "pages of a guest are far below 2^52")]
    let float = |pages: u64| pages as f64;
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates, and is never negative")]
    let whole = |pages: f64| pages as u64;
    let (first_s, first_pages) = first;
    let (second_s, second_pages) = second;
    let first_pages = float(first_pages);
    let second_pages = float(second_pages);

    if first_pages < 1.0 || second_pages <= first_pages {
        // No writes, or no new pages: the working set is what was seen.
        let seen = second_pages.max(first_pages);
        return (whole(seen / first_s.max(f64::EPSILON)), whole(seen).max(1));
    }
    // Within 10 % of linear growth, the guest has hardly written a page twice, so the sample shows no limit.
    let grows_linearly = second_pages >= 0.9 * first_pages * second_s / first_s;
    if grows_linearly {
        return (whole(second_pages / second_s.max(f64::EPSILON)), populated.max(whole(second_pages)));
    }

    // The rate that the first scan implies for a working set, and the pages that the second scan would then have shown.
    let rate_for = |set: f64| -set * (-first_pages / set).ln_1p() / first_s;
    let second_scan_for = |set: f64| distinct_pages(rate_for(set), set, second_s);
    let mut low = second_pages;
    let mut high = float(populated).max(second_pages * 2.0);
    // Sixty halvings narrow any memory size to far less than a page.
    for _ in 0..60 {
        let middle = f64::midpoint(low, high);
        if second_scan_for(middle) < second_pages { low = middle } else { high = middle }
    }
    (whole(rate_for(high)), whole(high))
}

/// Distinct pages written after `seconds`, at random in a working set of `set` pages, at `rate` writes per second.
pub(crate) fn distinct_pages(rate: f64, set: f64, seconds: f64) -> f64 {
    set * -(-rate * seconds / set).exp_m1()
}

/// At most [`SAMPLE_PIECES`] pieces, spread evenly over the populated pages. Many small ones are more typical of the
/// whole memory than a few large ones, and on a slow link the forecast depends on how well they compress.
fn sample_pages(populated: &PageSet) -> PageSet {
    let distance = populated.len().div_ceil(SAMPLE_PIECES).max(PIECE_PAGES);
    let mut set = PageSet::empty(populated.pages());
    // The number of populated pages before the next piece.
    let mut to_skip = 0;
    for run in populated.runs() {
        let mut start = run.start + to_skip;
        while start < run.end {
            // Within one chunk, a piece takes one frame.
            let chunk_end = (start + 1).next_multiple_of(CHUNK_PAGES).min(populated.pages());
            for page in (start..chunk_end.min(start + PIECE_PAGES)).filter(|page| populated.contains(*page)) {
                set.insert(page);
            }
            start += distance;
        }
        to_skip = start - run.end;
    }
    set
}

/// Sends some of the guest's pages to `to`, which drops them.
async fn send(
    services: &ReplicationServices,
    guest: &dyn ReplicableGuest,
    vm: VmId,
    me: Owner,
    to: &PeerAddress,
    populated: &PageSet,
) -> Result<PrecopyRoundReport> {
    let set = sample_pages(populated);
    // A probe belongs to no operation, and its receiver checks none of these values.
    let session = ControlStreamHeader {
        vm,
        op: OpId([0; 16]),
        generation: Generation::default(),
        from: me,
        index: 0,
        pages: populated.pages(),
        streams: STREAMS,
        traced_pairs: None,
    };

    let header = cbor_record::encode(&BandwidthProbeHeader { pages: populated.pages() }, EncodedSizeLimit::Control)?;
    let opened = services.endpoint.open_copy_streams(to, VM_PROBE, header.into(), PRIORITY, OPEN_TIMEOUT).await;
    let mut streams = Vec::new();
    let mut replies = Vec::new();
    for (send, recv) in opened.map_err(ReplicationError::TargetUnreachable)? {
        streams.push(Arc::new(Mutex::new(PageStream::new(send, &session))));
        replies.push(recv);
    }

    let counters = Arc::new(PrecopyRoundCounters::default());
    let began = Instant::now();
    let cancel = CancellationToken::new();
    // The streams' tasks would otherwise outlive a timeout.
    let _cancel_on_return = cancel.clone().drop_guard();
    // No bandwidth limit applies, since the link's speed is being measured. The round number 1 below is only a label.
    let limiter = PageSendLimiter::urgent(services, *to);
    let sending = async {
        page_stream::send(&services.tasks, &cancel, &streams, 1, set, guest.memory(), &counters, &limiter).await?;
        for stream in &streams {
            stream.lock().await.finish();
        }
        // The target sends one byte per stream once it has decoded everything. Stopping the clock earlier would measure
        // only the local send buffers.
        for reply in &mut replies {
            let mut done = [0];
            reply.read_exact(&mut done).await.map_err(ReplicationError::SampleRefused)?;
        }
        Ok::<_, ReplicationError>(whole_ms(began.elapsed()))
    };
    let took_ms = tokio::time::timeout(Duration::from_millis(SEND_TIMEOUT_MS), sending).await;
    let took_ms = took_ms.map_err(|_| ReplicationError::SampleTimeout { ms: SEND_TIMEOUT_MS })??;
    Ok(PrecopyRoundReport { took_ms, ..counters.sent() })
}

/// The target's side of a probe stream: decompresses as in a migration, discards the data, and acknowledges the end.
pub async fn serve_probe(session: BandwidthProbeHeader, mut send: SendStream, mut recv: RecvStream) {
    // A probe only serves a forecast, so its cost is bounded: in concurrent streams, in frames and in time.
    let Ok(_permit) = PROBE_SLOTS.acquire().await else { return };
    let receiving = async {
        let mut header = [0; HEADER_BYTES];
        let mut body = Vec::new();
        let mut scratch = Vec::new();
        let mut frames = 0;
        while page_stream::read_or_end(&mut recv, &mut header).await? {
            frames += 1;
            if frames > FRAMES_MAX {
                return Err(ReplicationError::SampleTooLarge(FRAMES_MAX));
            }
            let length = PageFrameHeader::parse(&header)?.body_bytes();
            body.resize(length, 0);
            recv.read_exact(&mut body).await?;
            page::decode(&header, &body, session.pages, &mut scratch)?;
        }
        // The sender stops its clock when this byte arrives. Its value means nothing.
        send.write_all(&[1]).await?;
        let _ = send.finish();
        Ok(())
    };
    match tokio::time::timeout(Duration::from_millis(SEND_TIMEOUT_MS), receiving).await {
        Ok(Ok(())) => {}
        Ok(Err(why)) => tracing::debug!(%why, "dropped a probe stream"),
        Err(_) => tracing::debug!("a probe stream took too long"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sample of a guest with that working set after so many seconds of random writes.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a test's own numbers")]
    fn sample_at(rate: f64, set: f64, seconds: f64) -> (f64, u64) {
        (seconds, distinct_pages(rate, set, seconds) as u64)
    }

    #[test]
    fn sample_represents_each_part_of_the_memory_by_its_populated_pages() {
        let mut populated = PageSet::empty(1 << 20);
        populated.insert_range(0..48 << 10);
        // A quarter of the pages, but most of the chunks.
        for start in (1 << 19..).step_by(256).take(256) {
            populated.insert_range(start..start + 64);
        }

        let sample = sample_pages(&populated);

        assert_eq!(sample.len(), SAMPLE_PIECES * PIECE_PAGES);
        assert_eq!(sample.iter().filter(|page| *page >= 1 << 19).count(), 1024);
        assert_eq!(sample_pages(&PageSet::empty(100)).len(), 0);
    }

    #[test]
    fn steady_writer_shows_no_saturation() {
        let (rate, most) = fit_working_set((0.1, 1_000), (0.5, 5_000), 100_000);
        assert_eq!((rate, most), (10_000, 100_000));
    }

    #[test]
    fn saturation_reveals_the_working_set() {
        let rate = 40_000.0;
        let set = 8_000.0;
        let (found_rate, found_set) = fit_working_set(sample_at(rate, set, 0.1), sample_at(rate, set, 0.5), 100_000);
        assert!((39_000..41_000).contains(&found_rate), "{found_rate}");
        assert!((7_800..8_200).contains(&found_set), "{found_set}");
    }

    #[test]
    fn small_working_set_is_found_by_the_first_scan() {
        assert_eq!(fit_working_set((0.1, 200), (0.5, 200), 100_000), (2_000, 200));
    }

    #[test]
    fn an_idle_guest_is_idle() {
        assert_eq!(fit_working_set((0.1, 0), (0.5, 0), 100_000), (0, 1));
    }
}
