//! The content of disks on its way from a client into new volumes.
//!
//! ```text
//!   01 <offset 8> <length 4> <data>    whole sectors; the rest of the disk is zeros
//!   02 <digest 8>                      the end of a disk; the next one follows
//!   03                                 keepalive
//! ```
//!
//! Numbers are big-endian. The digest is the wrapping sum, over all sectors that are not zeros, of XXH3(offset,
//! XXH3(sector)), with both arguments as 8 bytes. The receiver computes it from the volume, so it covers the whole path
//! to the replicas.

use std::{
    collections::VecDeque,
    io,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{BufMut as _, Bytes};
use pollux_disk::{
    BlockBackend, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag, TRANSFER_BYTES_MAX, perform,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    sync::{mpsc, watch},
};
use tokio_util::sync::PollSender;
use twox_hash::XxHash3_64;

use crate::{
    convert::{ImageConvertError, ImageConvertProgress, read_next_extent},
    header::SECTOR,
    layered::LayeredImage,
    writeback_limit::WritebackLimiter,
};

const DATA: u8 = 1;
const END: u8 = 2;
const KEEPALIVE: u8 = 3;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for each frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(120);
/// Pieces that wait for the connection. A write of `qemu-img` has up to 2 MiB.
const QUEUED_MAX: usize = 8;

/// The digest of a disk's content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskDigest {
    sum: u64,
}

impl DiskDigest {
    fn add(&mut self, offset: u64, data: &[u8]) {
        for (sector, offset) in data.chunks(512).zip((offset..).step_by(512)) {
            // Zeros do not count, so it does not matter whether they are sent, stored, or left as holes.
            if sector == [0; 512] {
                continue;
            }
            let located = [offset, XxHash3_64::oneshot(sector)].map(u64::to_be_bytes);
            self.sum = self.sum.wrapping_add(XxHash3_64::oneshot(located.as_flattened()));
        }
    }

    /// Adds pieces of data outside the runtime.
    async fn with(mut self, pieces: Vec<(u64, Bytes)>) -> Result<Self, ImageConvertError> {
        let added = pollux_panics::spawn_blocking(move || {
            for (offset, data) in &pieces {
                self.add(*offset, data);
            }
            self
        });
        added.await.map_err(ImageConvertError::io("computing the digest"))
    }
}

/// A disk was not received.
#[derive(Debug, thiserror::Error)]
pub enum DiskStreamError {
    /// The stream ended or stalled.
    #[error("the client stopped sending")]
    Interrupted(#[from] io::Error),
    /// It is not a stream of disks, or exceeds the disk.
    #[error("the client sent an invalid frame")]
    Malformed,
    /// The volume failed or is full.
    #[error(transparent)]
    Volume(#[from] ImageConvertError),
}

/// Encodes disks, one after the other.
#[derive(Debug)]
pub struct DiskStreamSender {
    frames: mpsc::Sender<Bytes>,
}

impl DiskStreamSender {
    /// A sender, and the bytes of its stream.
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<Bytes>) {
        let (frames, receiver) = mpsc::channel(QUEUED_MAX);
        (Self { frames }, receiver)
    }

    /// Sends the data of a disk, and returns the digest that [ends](Self::end) it.
    ///
    /// # Errors
    /// The image cannot be read, or the receiver is gone.
    pub async fn send(&self, image: &LayeredImage) -> Result<DiskDigest, ImageConvertError> {
        let sender = PollSender::new(self.frames.clone());
        let waiting = VecDeque::new();
        let mut sink = StreamSink { size: image.size(), sender, waiting, digest: DiskDigest::default() };
        // The receiver reports the progress.
        let unreported = watch::Sender::default();
        let mut copying = Box::pin(image.copy_to(&mut sink, &unreported));
        loop {
            if let Ok(copied) = tokio::time::timeout(KEEPALIVE_INTERVAL, &mut copying).await {
                copied?;
                break;
            }
            // A disk may have hours of zeros. If the queue is full, that keeps the connection busy, too.
            let _ = self.frames.try_send(Bytes::from_static(&[KEEPALIVE]));
        }
        drop(copying);
        Ok(sink.digest)
    }

    /// Ends a disk. A blank one has the default digest.
    ///
    /// # Errors
    /// The receiver is gone.
    pub async fn end(&self, digest: DiskDigest) -> Result<(), ImageConvertError> {
        let frame = [&[END], digest.sum.to_be_bytes().as_slice()].concat();
        self.frames.send(frame.into()).await.map_err(|_| DiskError::Closed.into())
    }
}

/// A disk that turns each write into a frame.
struct StreamSink {
    size: u64,
    sender: PollSender<Bytes>,
    waiting: VecDeque<(DiskOpTag, DiskOp)>,
    digest: DiskDigest,
}

impl StreamSink {
    fn send(&mut self, operation: DiskOp) -> Result<DiskOpOutput, DiskError> {
        let frame = match operation {
            DiskOp::Write { offset, data, .. } => {
                self.digest.add(offset, &data);
                let mut frame = vec![DATA];
                frame.put_u64(offset);
                frame.put_u32(u32::try_from(data.len()).unwrap_or(u32::MAX));
                frame.put(data);
                frame
            }
            // The volume is new, and nothing is written twice.
            DiskOp::WriteZeroes { .. } | DiskOp::Trim { .. } | DiskOp::Flush => vec![KEEPALIVE],
            DiskOp::Read { .. } | DiskOp::BlockStatus { .. } => return Err(DiskError::Closed),
        };
        self.sender.send_item(frame.into()).map_err(|_| DiskError::Closed)?;
        Ok(DiskOpOutput::Done)
    }
}

impl BlockBackend for StreamSink {
    fn size(&self) -> u64 {
        self.size
    }

    fn fast_zeroes(&self) -> bool {
        true
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        self.waiting.push_back((tag, operation));
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        let before = done.len();
        while !self.waiting.is_empty()
            && let Poll::Ready(reserved) = self.sender.poll_reserve(cx)
            && let Some((tag, operation)) = self.waiting.pop_front()
        {
            let result = match reserved {
                Ok(()) => self.send(operation),
                Err(_) => Err(DiskError::Closed),
            };
            done.push(DiskOpCompletion { tag, result });
        }
        if done.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}

enum Frame {
    Data(u64, Vec<u8>),
    End(DiskDigest),
    Keepalive,
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin), size: u64) -> Result<Frame, DiskStreamError> {
    match stream.read_u8().await? {
        DATA => {
            let offset = stream.read_u64().await?;
            let bytes = stream.read_u32().await?;
            // The length comes from the client, so it is checked before the buffer is allocated.
            let fits = (1..=TRANSFER_BYTES_MAX).contains(&bytes) && offset.saturating_add(bytes.into()) <= size;
            let is_aligned = offset.is_multiple_of(SECTOR) && u64::from(bytes).is_multiple_of(SECTOR);
            if !fits || !is_aligned {
                return Err(DiskStreamError::Malformed);
            }
            let mut data = vec![0; bytes as usize];
            stream.read_exact(&mut data).await?;
            Ok(Frame::Data(offset, data))
        }
        END => Ok(Frame::End(DiskDigest { sum: stream.read_u64().await? })),
        KEEPALIVE => Ok(Frame::Keepalive),
        _ => Err(DiskStreamError::Malformed),
    }
}

/// Writes the next disk of the stream to `volume`, all of which must be holes, and returns the sender's digest. At most
/// `data_max` bytes are written. The progress advances by `size`, the size of the disk.
///
/// # Errors
/// See [`DiskStreamError`].
pub async fn receive_disk(
    stream: &mut (impl AsyncRead + Unpin),
    (volume, size): (&mut impl BlockBackend, u64),
    data_max: u64,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<DiskDigest, DiskStreamError> {
    let mut writeback = WritebackLimiter::default();
    let mut left = data_max;
    let base = progress.borrow().read_bytes;
    loop {
        let frame = tokio::time::timeout(FRAME_TIMEOUT, read_frame(stream, size)).await.map_err(io::Error::from)??;
        match frame {
            Frame::Keepalive => {}
            Frame::Data(offset, data) => {
                let bytes = data.len() as u64;
                let data = Bytes::from(data);
                left = left.checked_sub(bytes).ok_or(ImageConvertError::TooMuchData { max: data_max })?;
                let durable = writeback.needs_sync(&data);
                perform(volume, DiskOp::Write { offset, data, durable }).await.map_err(ImageConvertError::from)?;
                progress.send_modify(|now| {
                    now.read_bytes = base + offset;
                    now.written_bytes += bytes;
                });
            }
            Frame::End(digest) => {
                perform(volume, DiskOp::Flush).await.map_err(ImageConvertError::from)?;
                progress.send_modify(|now| now.read_bytes = base + size);
                return Ok(digest);
            }
        }
    }
}

/// Reads a volume back, and compares it with the digest of its sender.
///
/// # Errors
/// [`ImageConvertError::Mismatch`], or the volume cannot be read.
pub async fn verify_received(
    volume: &mut impl BlockBackend,
    expected: DiskDigest,
    progress: &watch::Sender<ImageConvertProgress>,
) -> Result<(), ImageConvertError> {
    let mut digest = DiskDigest::default();
    let mut at = 0;
    while at < volume.size() {
        let (bytes, pieces) = read_next_extent(volume, at).await?;
        digest = digest.with(pieces).await?;
        progress.send_modify(|now| now.read_bytes += bytes);
        at += bytes;
    }
    if digest == expected { Ok(()) } else { Err(ImageConvertError::Mismatch) }
}

/// Writes the data of a copy to a volume that is all holes, and computes the digest for [`verify_received`].
#[derive(Debug)]
pub struct DiskCopyWriter {
    digest: DiskDigest,
    writeback: WritebackLimiter,
    data_max: u64,
    written: u64,
}

impl DiskCopyWriter {
    /// It writes at most `data_max` bytes.
    #[must_use]
    pub fn new(data_max: u64) -> Self {
        Self { digest: DiskDigest::default(), writeback: WritebackLimiter::default(), data_max, written: 0 }
    }

    /// Writes pieces of data, each at its offset.
    ///
    /// # Errors
    /// The volume has failed, or the data exceeds the limit.
    pub async fn write(
        &mut self,
        target: &mut impl BlockBackend,
        pieces: Vec<(u64, Bytes)>,
    ) -> Result<(), ImageConvertError> {
        if pieces.is_empty() {
            return Ok(());
        }
        self.digest = self.digest.with(pieces.clone()).await?;
        for (offset, data) in pieces {
            self.written += data.len() as u64;
            if self.written > self.data_max {
                return Err(ImageConvertError::TooMuchData { max: self.data_max });
            }
            let durable = self.writeback.needs_sync(&data);
            perform(target, DiskOp::Write { offset, data, durable }).await?;
        }
        Ok(())
    }

    /// Flushes the volume.
    ///
    /// # Errors
    /// The volume has failed.
    pub async fn finish(self, target: &mut impl BlockBackend) -> Result<DiskDigest, ImageConvertError> {
        perform(target, DiskOp::Flush).await?;
        Ok(self.digest)
    }
}

/// Copies a disk to `target`, all of which must be holes, and reads that back. At most `data_max` bytes are written.
///
/// # Errors
/// See [`ImageConvertError`].
pub async fn copy_disk(
    source: &mut impl BlockBackend,
    target: &mut impl BlockBackend,
    data_max: u64,
) -> Result<(), ImageConvertError> {
    let mut writer = DiskCopyWriter::new(data_max);
    let mut at = 0;
    while at < source.size() {
        let (bytes, pieces) = read_next_extent(source, at).await?;
        writer.write(target, pieces).await?;
        at += bytes;
    }
    let digest = writer.finish(target).await?;
    verify_received(target, digest, &watch::Sender::default()).await
}
