//! Tests the flash over a mock disk that accepts, stalls or rejects requests.

use std::{future::poll_fn, sync::Arc, task::Waker};

use parking_lot::{Mutex, MutexGuard};
use pollux_disk::perform;

use super::*;

/// Size of the variables, in bytes.
const BYTES: usize = 64 * 512;
const SECTOR: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MockNvramDiskMode {
    Accept,
    Stall,
    Reject,
}

#[derive(Debug)]
struct MockNvramDiskState {
    mode: MockNvramDiskMode,
    content: Vec<u8>,
    /// The requests that it received: offset and first byte of each write; `None`: a flush.
    log: Vec<Option<(u64, u8)>>,
    pending: Option<(DiskOpTag, DiskOp)>,
    waker: Option<Waker>,
}

/// The backing disk. Clones share it.
#[derive(Clone)]
struct MockNvramDisk(Arc<Mutex<MockNvramDiskState>>);

impl MockNvramDisk {
    fn lock(&self) -> MutexGuard<'_, MockNvramDiskState> {
        self.0.lock()
    }

    fn set_mode(&self, mode: MockNvramDiskMode) {
        let mut state = self.lock();
        state.mode = mode;
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    /// The writes it took.
    fn writes(&self) -> Vec<(u64, u8)> {
        self.lock().log.iter().flatten().copied().collect()
    }
}

fn disk(content: Vec<u8>) -> (MockNvramDisk, MockNvramDisk) {
    let state =
        MockNvramDiskState { mode: MockNvramDiskMode::Accept, content, log: Vec::new(), pending: None, waker: None };
    let disk = MockNvramDisk(Arc::new(Mutex::new(state)));
    (disk.clone(), disk)
}

impl BlockBackend for MockNvramDisk {
    fn size(&self) -> u64 {
        self.lock().content.len() as u64
    }

    fn fast_zeroes(&self) -> bool {
        false
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        assert!(self.lock().pending.replace((tag, operation)).is_none(), "one at a time: the order is the guest's");
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        let mut state = self.lock();
        state.waker = Some(cx.waker().clone());
        if state.mode == MockNvramDiskMode::Stall {
            return Poll::Pending;
        }
        let Some((tag, operation)) = state.pending.take() else { return Poll::Pending };
        let result = match operation {
            _ if state.mode == MockNvramDiskMode::Reject => Err(DiskError::Fenced),
            DiskOp::Write { offset, data, .. } => {
                let at = usize::try_from(offset).unwrap();
                state.content[at..at + data.len()].copy_from_slice(&data);
                state.log.push(Some((offset, data[0])));
                Ok(DiskOpOutput::Done)
            }
            DiskOp::Flush => {
                state.log.push(None);
                Ok(DiskOpOutput::Done)
            }
            DiskOp::Read { offset, bytes } => {
                let at = usize::try_from(offset).unwrap();
                Ok(DiskOpOutput::Read(vec![ReadSegment::Data(state.content[at..at + bytes as usize].to_vec().into())]))
            }
            DiskOp::WriteZeroes { .. } | DiskOp::Trim { .. } | DiskOp::BlockStatus { .. } => {
                panic!("unexpected operation")
            }
        };
        done.push(DiskOpCompletion { tag, result });
        Poll::Ready(())
    }
}

fn flash(mode: MockNvramDiskMode) -> (FirmwareNvram<MockNvramDisk>, NvramSaveObserver, MockNvramDisk) {
    let (disk, mock) = disk(vec![0; BYTES]);
    let (flash, handle) = FirmwareNvram::new(disk, vec![0; BYTES]);
    mock.set_mode(mode);
    (flash, handle, mock)
}

/// Writes a sector as the guest does. Returns the time that it took.
async fn timed_write(flash: &mut FirmwareNvram<MockNvramDisk>, sector: usize, byte: u8) -> Duration {
    let began = Instant::now();
    let write = DiskOp::Write { offset: (sector * SECTOR) as u64, data: vec![byte; SECTOR].into(), durable: false };
    perform(flash, write).await.expect("a flash takes everything");
    began.elapsed()
}

/// Serves the flash for this time.
async fn run_for(flash: &mut FirmwareNvram<MockNvramDisk>, time: Duration) {
    let mut nothing = Vec::new();
    let served = poll_fn(|cx| -> Poll<()> {
        let _ = flash.poll(cx, &mut nothing);
        Poll::Pending
    });
    assert!(tokio::time::timeout(time, served).await.is_err());
    assert!(nothing.is_empty(), "nobody waits");
}

const LATE: Duration = Duration::from_millis(ACK_MS_MAX);
const LONG: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn a_write_is_answered_when_the_disk_has_it() {
    let (mut flash, handle, mock) = flash(MockNvramDiskMode::Accept);
    assert_eq!(timed_write(&mut flash, 3, 7).await, Duration::ZERO);
    assert_eq!(mock.writes(), [(3 * 512, 7)]);
    assert!(handle.unsaved().is_none());

    // It is put on stable storage after the guest has written nothing for a while, and only once.
    assert_eq!(mock.lock().log.len(), 1, "no flush for each byte");
    run_for(&mut flash, LONG).await;
    assert_eq!(mock.lock().log, [Some((3 * 512, 7)), None]);
}

#[tokio::test(start_paused = true)]
async fn stalled_disk_delays_the_guest_once_and_briefly() {
    let (mut flash, handle, mock) = flash(MockNvramDiskMode::Stall);
    let first = timed_write(&mut flash, 0, 1).await;
    assert!((LATE..2 * LATE).contains(&first), "{first:?}");
    assert_eq!(timed_write(&mut flash, 1, 2).await, Duration::ZERO, "it is late already");
    assert!(handle.unsaved().is_none(), "it may be over in a moment");
    assert!(!handle.clone().wait_saved(LATE).await, "but it is not yet");

    run_for(&mut flash, LONG).await;
    let (elapsed, error) = handle.unsaved().expect("it is reported");
    assert!(elapsed >= LONG && error.contains("is not responding"), "{elapsed:?} {error}");
    assert_eq!(mock.writes(), []);

    mock.set_mode(MockNvramDiskMode::Accept);
    run_for(&mut flash, LONG).await;
    assert_eq!(mock.writes(), [(0, 1), (512, 2)]);
    assert!(handle.unsaved().is_none() && handle.clone().wait_saved(LATE).await, "it is over");
    mock.set_mode(MockNvramDiskMode::Stall);
    assert!(timed_write(&mut flash, 0, 1).await >= LATE, "the next one is waited for again");
}

#[tokio::test(start_paused = true)]
async fn rejected_write_is_acknowledged_and_retried() {
    let (mut flash, handle, mock) = flash(MockNvramDiskMode::Reject);
    assert_eq!(timed_write(&mut flash, 0, 1).await, Duration::ZERO);
    run_for(&mut flash, LONG).await;
    assert!(handle.unsaved().expect("it is reported").1.contains("runs on another node"));
    assert_eq!(mock.writes(), []);

    mock.set_mode(MockNvramDiskMode::Accept);
    run_for(&mut flash, Duration::from_millis(RETRY_MS)).await;
    assert_eq!(mock.writes(), [(0, 1)]);
    assert!(handle.unsaved().is_none());
}

#[tokio::test(start_paused = true)]
async fn disk_always_holds_a_past_guest_state() {
    let (mut flash, _, mock) = flash(MockNvramDiskMode::Stall);
    let writes = [(0, 1), (0, 2), (0, 3), (1, 4), (1, 5), (0, 6), (2, 7), (2, 8), (0, 9)];
    let mut states = vec![vec![0; BYTES]];
    for (sector, byte) in writes {
        timed_write(&mut flash, sector, byte).await;
        let mut next = states.last().expect("one").clone();
        next[sector * SECTOR..(sector + 1) * SECTOR].fill(byte);
        states.push(next);
    }
    mock.set_mode(MockNvramDiskMode::Accept);
    run_for(&mut flash, LONG).await;
    // Of successive writes to one sector the disk gets only the last, and the first, which was in flight.
    let written = mock.writes();
    assert_eq!(written, [(0, 1), (0, 3), (512, 5), (0, 6), (1024, 8), (0, 9)]);
    let mut disk = vec![0; BYTES];
    for (offset, byte) in written {
        let at = usize::try_from(offset).unwrap();
        disk[at..at + SECTOR].fill(byte);
        assert!(states.contains(&disk), "after {byte}: the guest never saw that");
    }
    assert_eq!(&disk, states.last().expect("one"));
}

#[tokio::test(start_paused = true)]
async fn queue_is_bounded_by_the_flash_size() {
    let (mut flash, _, mock) = flash(MockNvramDiskMode::Stall);
    for round in 0..100 {
        for sector in 0..4 {
            timed_write(&mut flash, sector, round).await;
            assert!(flash.queue.bytes() <= BYTES + SECTOR, "{} bytes wait", flash.queue.bytes());
        }
    }
    mock.set_mode(MockNvramDiskMode::Accept);
    run_for(&mut flash, LONG).await;
    assert_eq!(mock.lock().content, flash.content);
    assert_eq!(flash.content[..4 * SECTOR], [99; 4 * SECTOR]);
}

#[tokio::test(start_paused = true)]
async fn writing_loaded_state_does_not_block() {
    let (mut flash, handle, mock) = flash(MockNvramDiskMode::Stall);
    let whole = DiskOp::Write { offset: 0, data: vec![5; BYTES].into(), durable: false };
    let began = Instant::now();
    perform(&mut flash, whole).await.expect("taken");
    assert_eq!(began.elapsed(), Duration::ZERO);
    mock.set_mode(MockNvramDiskMode::Accept);
    run_for(&mut flash, LONG).await;
    assert_eq!(mock.lock().content, vec![5; BYTES]);
    assert!(handle.unsaved().is_none());
}

#[tokio::test(start_paused = true)]
async fn flush_is_ordered_and_time_bounded() {
    let (mut flash, _, mock) = flash(MockNvramDiskMode::Accept);
    timed_write(&mut flash, 0, 1).await;
    perform(&mut flash, DiskOp::Flush).await.expect("flushed");
    assert_eq!(mock.lock().log, [Some((0, 1)), None]);

    mock.set_mode(MockNvramDiskMode::Stall);
    let began = Instant::now();
    perform(&mut flash, DiskOp::Flush).await.expect("not held");
    assert!((LATE..2 * LATE).contains(&began.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn reads_see_unsaved_writes() {
    let (mut flash, _, _mock) = flash(MockNvramDiskMode::Stall);
    timed_write(&mut flash, 2, 9).await;
    let read = perform(&mut flash, DiskOp::Read { offset: 1024, bytes: 512 }).await.expect("read");
    assert_eq!(read, DiskOpOutput::Read(vec![ReadSegment::Data(vec![9; 512].into())]));
    let outside = perform(&mut flash, DiskOp::Read { offset: BYTES as u64, bytes: 512 }).await;
    assert!(matches!(outside, Err(DiskError::OutOfRange { .. })));
}

/// Recognises variables of a firmware: they begin with a 1.
fn is_valid(bytes: &[u8]) -> bool {
    bytes.first() == Some(&1)
}

fn template() -> Bytes {
    let mut template = vec![0xff; BYTES];
    template[0] = 1;
    template.into()
}

#[tokio::test]
async fn empty_volume_is_initialised_once() {
    let (mut volume, mock) = disk(vec![0; 2 * BYTES]);
    assert_eq!(prepare(&mut volume, &template(), is_valid).await.expect("filled"), template());
    assert_eq!(mock.lock().content[..BYTES], template());
    assert_eq!(mock.lock().content[BYTES..], [0; BYTES], "and no byte more");

    mock.lock().content[600] = 42;
    let content = prepare(&mut volume, &template(), is_valid).await.expect("as it is");
    assert_eq!((content[600], mock.writes().len()), (42, 2), "nothing was written");
}

#[tokio::test]
async fn partial_initialisation_is_completed() {
    let mut half = vec![0; BYTES];
    half[4096..12_288].fill(0xff);
    let (mut volume, mock) = disk(half);
    prepare(&mut volume, &template(), is_valid).await.expect("filled");
    assert_eq!(mock.lock().content, template());
    assert_eq!(mock.writes().last(), Some(&(0, 1)), "its beginning comes last");
}

#[tokio::test]
async fn foreign_data_is_not_overwritten() {
    for at in [0, 1024, 4096, BYTES - 1] {
        let mut other = vec![0; BYTES];
        other[at] = 7;
        let (mut volume, mock) = disk(other);
        let error = prepare(&mut volume, &template(), is_valid).await.expect_err("not that one");
        assert!(matches!(error, NvramInitError::ForeignData), "{error}");
        assert_eq!(mock.writes(), [], "{at}");
    }
    let (mut small, _) = disk(vec![0; BYTES / 2]);
    let error = prepare(&mut small, &template(), is_valid).await.expect_err("too small").to_string();
    assert!(error.contains("16384 bytes") && error.contains("32768"), "{error}");
}
