//! The flash device that holds a VM's firmware variables, as served to QEMU. Its client cannot wait.
//!
//! QEMU stalls the whole guest while it writes through to flash; it neither retries a failed write nor reports it to
//! the guest. So no write is held for long (safety rule 16): if the backing disk rejects it or has not completed it
//! within [`ACK_MS_MAX`], it is acknowledged anyway. The newest content is then only in memory, which
//! [`NvramSaveObserver::unsaved`] reports, and is written as soon as the disk accepts it. Writes go to the disk one at
//! a time and in guest order, because firmware relies on that: the disk always holds a state that the guest had written
//! at some point. One exception: when the queue outgrows the variables themselves, the whole content goes in a single
//! write.
//!
//! ```text
//!   QEMU -- write --> flash: content and queue -- one at a time --> Drive --> Volume
//!        <-- done --- on completion or timeout <--- done or error --
//! ```
//!
//! A standby is not shown the volume, which its node may not use yet; loading the state discards whatever it has read.
//! Once it runs, it writes the whole content, which is part of that state; nothing waits for that write.
//!
//! The serving task polls the device, which ends with the machine. The backing [`QemuFacingDrive`] knows the
//! generation: after another writer has taken over, the replicas reject its writes as usual.

mod init;
mod tpm_state_saver;
mod tpm_state_slots;
mod write_queue;

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use pollux_disk::{
    BlockBackend, DataOrHoleExtent, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag, ReadSegment,
    check_range,
};
use tokio::{
    sync::watch,
    time::{Instant, Sleep},
};

use self::write_queue::{NvramOp, NvramWriteQueue};
use crate::qemu_drive::QemuFacingDrive;

pub use init::{NvramInitError, prepare};
pub use tpm_state_saver::{TpmSaveTask, TpmSaver};
pub use tpm_state_slots::{TpmStateError, load};

/// A guest's write is acknowledged within this time, in milliseconds. The whole guest is stalled until then.
const ACK_MS_MAX: u64 = 100;
/// Delay before a refused write is repeated, in milliseconds.
const RETRY_MS: u64 = 500;
/// Time without a write after which everything is put on stable storage, in milliseconds: a flash device has no flush,
/// and firmware writes byte by byte.
const IDLE_FLUSH_MS: u64 = 200;
/// Time for which unsaved content is not reported, in milliseconds.
const REPORT_AFTER_MS: u64 = 1_000;

/// In-memory firmware variables, written through to a disk with a bounded wait.
pub struct FirmwareNvram<D = QemuFacingDrive> {
    disk: D,
    /// The content that the guest sees.
    content: Vec<u8>,
    queue: NvramWriteQueue,
    /// The disk's current operation, which is the front of the queue.
    in_flight: Option<DiskOpTag>,
    last_tag: u64,
    retry_at: Option<Instant>,
    flush_at: Option<Instant>,
    unsaved: watch::Sender<Option<UnsavedNvramWrites>>,
    done: Vec<DiskOpCompletion>,
    timer: Pin<Box<Sleep>>,
}

/// Acknowledged writes that are only in memory.
#[derive(Debug, Clone)]
struct UnsavedNvramWrites {
    since: Instant,
    /// The disk's error.
    reason: Option<String>,
}

/// Observes a [`FirmwareNvram`] or a [`TpmSaver`].
#[derive(Debug, Clone)]
pub struct NvramSaveObserver {
    unsaved: watch::Receiver<Option<UnsavedNvramWrites>>,
}

impl NvramSaveObserver {
    /// The time for which acknowledged writes have been only in memory, and the reason; `None`: there are none, or only
    /// recent ones.
    #[must_use]
    pub fn unsaved(&self) -> Option<(Duration, String)> {
        let unsaved = self.unsaved.borrow().clone()?;
        let elapsed = unsaved.since.elapsed();
        if elapsed < Duration::from_millis(REPORT_AFTER_MS) {
            return None;
        }
        let reason = unsaved.reason.unwrap_or_else(|| "its volume is not responding".to_owned());
        Some((elapsed, reason))
    }

    /// Waits until no acknowledged write is only in memory. `true` if that was so within this time.
    pub async fn wait_saved(&mut self, within: Duration) -> bool {
        let saved = self.unsaved.wait_for(Option::is_none);
        tokio::time::timeout(within, saved).await.is_ok_and(|saved| saved.is_ok())
    }
}

impl<D: BlockBackend> FirmwareNvram<D> {
    /// The flash of a machine that sees `content`: that of `disk`, or anything for a machine that will load its state.
    pub fn new(disk: D, content: Vec<u8>) -> (Self, NvramSaveObserver) {
        let (unsaved, receiver) = watch::channel(None);
        let flash = Self {
            disk,
            content,
            queue: NvramWriteQueue::default(),
            in_flight: None,
            last_tag: 0,
            retry_at: None,
            flush_at: None,
            unsaved,
            done: Vec::new(),
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        };
        (flash, NvramSaveObserver { unsaved: receiver })
    }

    fn complete(&mut self, tag: DiskOpTag, result: Result<DiskOpOutput, DiskError>) {
        self.done.push(DiskOpCompletion { tag, result });
    }

    fn write(&mut self, tag: DiskOpTag, offset: u64, data: Bytes) {
        let size = self.content.len() as u64;
        if let Err(error) = check_range(size, offset, data.len() as u64) {
            return self.complete(tag, Err(error));
        }
        let at = usize::try_from(offset).expect("within the content");
        self.content[at..at + data.len()].copy_from_slice(&data);

        // A write of everything comes from the machine, which has loaded this state. No guest waits for it.
        let is_loaded_state = data.len() as u64 == size;
        let outgrows_content = self.queue.bytes() + data.len() > self.content.len();
        if is_loaded_state || outgrows_content {
            self.queue.replace(Bytes::copy_from_slice(&self.content));
        } else {
            self.queue.push(offset, data);
        }
        self.acknowledge(tag, is_loaded_state);
    }

    /// Answers the newest entry of the queue when it is done, or at once.
    fn acknowledge(&mut self, tag: DiskOpTag, at_once: bool) {
        // While the disk is behind, waiting for it would stall the guest at every write.
        let is_behind = self.unsaved.borrow().is_some();
        if at_once || is_behind {
            self.mark_unsaved(None);
            self.complete(tag, Ok(DiskOpOutput::Done));
        } else {
            self.queue.wait(tag, Instant::now() + Duration::from_millis(ACK_MS_MAX));
        }
    }

    /// An acknowledged write is not on the disk; `reason` is the reason, if known.
    fn mark_unsaved(&mut self, reason: Option<String>) {
        self.unsaved.send_modify(|unsaved| {
            let unsaved = unsaved.get_or_insert_with(|| UnsavedNvramWrites { since: Instant::now(), reason: None });
            if reason.is_some() {
                unsaved.reason = reason;
            }
        });
    }

    /// Acknowledges all waiting requests, although the queue is not written yet.
    fn acknowledge_waiting(&mut self, reason: Option<String>) {
        let waiting = self.queue.take_waiting();
        if !waiting.is_empty() {
            self.mark_unsaved(reason);
            self.complete_all(waiting);
        }
    }

    fn complete_all(&mut self, tags: Vec<DiskOpTag>) {
        self.done.extend(tags.into_iter().map(|tag| DiskOpCompletion { tag, result: Ok(DiskOpOutput::Done) }));
    }

    /// Passes the front of the queue to the disk. `true` if there was something to pass.
    fn start(&mut self) -> bool {
        // Later writes wait behind a failed one, because firmware relies on their order.
        if self.in_flight.is_some() || self.retry_at.is_some() {
            return false;
        }
        let Some(op) = self.queue.begin() else { return false };
        self.last_tag += 1;
        let tag = DiskOpTag(self.last_tag);
        self.in_flight = Some(tag);
        let operation = match op {
            NvramOp::Write { offset, data } => DiskOp::Write { offset, data, durable: false },
            NvramOp::Flush => DiskOp::Flush,
        };
        self.disk.submit(tag, operation);
        true
    }

    /// Takes results from the disk. `true` if there were any.
    fn poll_disk(&mut self, cx: &mut Context<'_>) -> bool {
        let mut ended = Vec::new();
        if self.disk.poll(cx, &mut ended).is_pending() {
            return false;
        }
        for DiskOpCompletion { tag, result } in ended {
            if self.in_flight != Some(tag) {
                continue;
            }
            self.in_flight = None;
            match result {
                Ok(_) => self.on_disk_done(),
                Err(error) => self.on_disk_error(&error),
            }
        }
        true
    }

    fn on_disk_done(&mut self) {
        let (op, waiting) = self.queue.finish();
        self.complete_all(waiting);
        match op {
            NvramOp::Write { .. } => self.flush_at = Some(Instant::now() + Duration::from_millis(IDLE_FLUSH_MS)),
            NvramOp::Flush if self.queue.is_empty() => self.flush_at = None,
            NvramOp::Flush => {}
        }
        if self.queue.is_empty() {
            self.unsaved.send_if_modified(|unsaved| unsaved.take().is_some());
        }
    }

    fn on_disk_error(&mut self, error: &DiskError) {
        self.queue.retry_front();
        self.retry_at = Some(Instant::now() + Duration::from_millis(RETRY_MS));
        // Even if nobody waits, as for a flush of its own: the written data is not safe.
        self.mark_unsaved(Some(error.to_string()));
        self.acknowledge_waiting(None);
    }

    /// Handles expired timers. `true` if there were any.
    fn poll_timers(&mut self, cx: &mut Context<'_>) -> bool {
        let wake = [self.queue.deadline(), self.retry_at, self.flush_at].into_iter().flatten().min();
        let Some(wake) = wake else { return false };
        if self.timer.deadline() != wake {
            self.timer.as_mut().reset(wake);
        }
        if self.timer.as_mut().poll(cx).is_pending() {
            return false;
        }

        let now = Instant::now();
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
        }
        if self.flush_at.is_some_and(|at| at <= now) {
            self.flush_at = None;
            self.queue.flush();
        }
        if self.queue.deadline().is_some_and(|until| until <= now) {
            self.acknowledge_waiting(None);
        }
        true
    }

    fn read(&self, offset: u64, bytes: u32) -> Result<DiskOpOutput, DiskError> {
        check_range(self.content.len() as u64, offset, bytes.into())?;
        let at = usize::try_from(offset).expect("within the content");
        let data = Bytes::copy_from_slice(&self.content[at..at + bytes as usize]);
        Ok(DiskOpOutput::Read(vec![ReadSegment::Data(data)]))
    }
}

impl FirmwareNvram {
    /// Call this when QEMU is gone. Writes everything and puts it on stable storage. `true` if that was done within the
    /// time, or was not necessary.
    pub async fn finish(&mut self, within: Duration) -> bool {
        let mut nothing = Vec::new();
        let saved = std::future::poll_fn(|cx| {
            // Nobody is left to get the answers.
            let _ = self.poll(cx, &mut nothing);
            if self.queue.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        let saved = tokio::time::timeout(within, saved).await.is_ok();
        // This runs even after a timeout, so that the writes that did reach the volume are flushed.
        let finished = self.disk.finish(within).await;
        saved && finished
    }
}

impl<D: BlockBackend> BlockBackend for FirmwareNvram<D> {
    fn size(&self) -> u64 {
        self.content.len() as u64
    }

    fn fast_zeroes(&self) -> bool {
        false
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        match operation {
            DiskOp::Read { offset, bytes } => self.complete(tag, self.read(offset, bytes)),
            DiskOp::Write { offset, data, .. } => self.write(tag, offset, data),
            // The range is checked before `write` does so, because its length decides the size of the buffer.
            DiskOp::WriteZeroes { offset, bytes, .. } => match check_range(self.content.len() as u64, offset, bytes) {
                Ok(()) => {
                    let zeroes = vec![0; usize::try_from(bytes).expect("within the content")];
                    self.write(tag, offset, zeroes.into());
                }
                Err(error) => self.complete(tag, Err(error)),
            },
            // Flash has no holes.
            DiskOp::Trim { .. } => self.complete(tag, Ok(DiskOpOutput::Done)),
            DiskOp::Flush => {
                self.queue.flush();
                self.acknowledge(tag, false);
            }
            DiskOp::BlockStatus { bytes, .. } => {
                self.complete(tag, Ok(DiskOpOutput::Extents(vec![DataOrHoleExtent { bytes, data: true }])));
            }
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        // No short circuit: each round polls all three.
        while self.start() | self.poll_disk(cx) | self.poll_timers(cx) {}
        if self.done.is_empty() {
            return Poll::Pending;
        }
        done.append(&mut self.done);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests;
