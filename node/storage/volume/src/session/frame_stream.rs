//! One stream of a replica session. It sends and receives frames without blocking.

use std::task::{Context, Poll};

use pollux_disk::BufferPool;
use pollux_link::{PeerLinkStreamError, RecvStream, SendStream};

use super::frames::{MalformedReplicaFrame, ReplicaFrameDecoder, ReplicaFrameHeader, ReplicaSendQueue};

/// Bytes that are read from a stream before they are decoded.
const INBOX_BYTES: usize = 1 << 20;

/// The reason why no more frames arrive.
#[derive(Debug)]
pub(super) enum FrameStreamEnd {
    /// The other side has finished the stream.
    Finished,
    Broken(PeerLinkStreamError),
    Malformed(MalformedReplicaFrame),
}

/// `H` is the header of the frames that it receives.
pub(super) struct FrameStream<H> {
    pub(super) send: SendStream,
    pub(super) out: ReplicaSendQueue,
    recv: RecvStream,
    decoder: ReplicaFrameDecoder<H>,
}

impl<H: ReplicaFrameHeader> FrameStream<H> {
    pub(super) fn new(send: SendStream, recv: RecvStream, buffers: BufferPool) -> Self {
        Self { send, out: ReplicaSendQueue::default(), recv, decoder: ReplicaFrameDecoder::new(buffers) }
    }

    /// Sends as much of the queue as the stream accepts now. `true` if that was anything.
    pub(super) fn flush(&mut self, cx: &mut Context<'_>) -> Result<bool, PeerLinkStreamError> {
        let mut progress = false;
        let mut pending = false;
        while self.out.bytes() > 0 && !pending {
            self.out.send(|chunks| match self.send.poll_send(cx, chunks) {
                Poll::Pending => {
                    pending = true;
                    Ok(0)
                }
                Poll::Ready(sent) => {
                    progress = true;
                    sent
                }
            })?;
        }
        Ok(progress)
    }

    /// The next frame, if all of it has arrived. Otherwise the task is woken when there is more.
    pub(super) fn next_frame(&mut self, cx: &mut Context<'_>) -> Result<Option<H::Frame>, FrameStreamEnd> {
        loop {
            if let Some(frame) = self.decoder.next().map_err(FrameStreamEnd::Malformed)? {
                return Ok(Some(frame));
            }
            match self.recv.poll_read_chunk(cx, INBOX_BYTES) {
                Poll::Pending => return Ok(None),
                Poll::Ready(Ok(Some(chunk))) => self.decoder.feed(chunk),
                Poll::Ready(Ok(None)) => return Err(FrameStreamEnd::Finished),
                Poll::Ready(Err(error)) => return Err(FrameStreamEnd::Broken(error)),
            }
        }
    }
}
