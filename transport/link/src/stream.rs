//! The two halves of a session's stream. A sending half that is dropped without [`SendStream::finish`] is reset, so
//! that a crash never looks like an orderly end to the other side.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::congestion::CongestionHandle;

/// The reset code of a sending half that was dropped unfinished.
pub(crate) const DROPPED: u32 = 1;
/// The reset code of an exchange whose caller gave up.
pub(crate) const DEADLINE: u32 = 2;

/// A stream failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerLinkStreamError {
    /// The other side reset its half, or told this side to stop.
    #[error("the peer aborted the stream (code {0})")]
    Abandoned(u64),
    /// The connection is lost.
    #[error("the connection was lost: {0}")]
    Lost(String),
    /// The stream ended where more was expected.
    #[error("the stream ended early")]
    Ended,
    /// This side has already finished or reset the stream.
    #[error("the stream is closed on this side")]
    Closed,
}

impl From<quinn::ConnectionError> for PeerLinkStreamError {
    fn from(error: quinn::ConnectionError) -> Self {
        Self::Lost(error.to_string())
    }
}

impl From<quinn::WriteError> for PeerLinkStreamError {
    fn from(error: quinn::WriteError) -> Self {
        match error {
            quinn::WriteError::Stopped(code) => Self::Abandoned(code.into_inner()),
            quinn::WriteError::ConnectionLost(reason) => Self::Lost(reason.to_string()),
            quinn::WriteError::ClosedStream | quinn::WriteError::ZeroRttRejected => Self::Closed,
        }
    }
}

impl From<quinn::ReadError> for PeerLinkStreamError {
    fn from(error: quinn::ReadError) -> Self {
        match error {
            quinn::ReadError::Reset(code) => Self::Abandoned(code.into_inner()),
            quinn::ReadError::ConnectionLost(reason) => Self::Lost(reason.to_string()),
            quinn::ReadError::ClosedStream
            | quinn::ReadError::IllegalOrderedRead
            | quinn::ReadError::ZeroRttRejected => Self::Closed,
        }
    }
}

impl From<quinn::ReadExactError> for PeerLinkStreamError {
    fn from(error: quinn::ReadExactError) -> Self {
        match error {
            quinn::ReadExactError::FinishedEarly(_) => Self::Ended,
            quinn::ReadExactError::ReadError(error) => error.into(),
        }
    }
}

/// Shows that an outgoing connection is used. Its streams hold clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionUse {
    was_used: Arc<AtomicBool>,
}

impl ConnectionUse {
    /// True if there is another clone, or has been one since the last call.
    pub(crate) fn take_recent_use(&self) -> bool {
        self.was_used.swap(false, Ordering::Relaxed) || Arc::strong_count(&self.was_used) > 1
    }
}

impl Drop for ConnectionUse {
    fn drop(&mut self) {
        // The data of a stream that has just ended may still be on its way.
        self.was_used.store(true, Ordering::Relaxed);
    }
}

/// Wraps both halves of a new QUIC stream.
pub(crate) fn wrap((send, recv): (quinn::SendStream, quinn::RecvStream)) -> (SendStream, RecvStream) {
    (
        SendStream { inner: send, ended: false, congestion: None, _in_use: None },
        RecvStream { inner: recv, _in_use: None },
    )
}

/// Like [`wrap`], for a session that keeps its connection open.
pub(crate) fn wrap_session(
    (send, recv): (quinn::SendStream, quinn::RecvStream),
    in_use: &ConnectionUse,
) -> (SendStream, RecvStream) {
    let send = SendStream { inner: send, ended: false, congestion: None, _in_use: Some(in_use.clone()) };
    (send, RecvStream { inner: recv, _in_use: Some(in_use.clone()) })
}

/// The sending half.
#[derive(Debug)]
pub struct SendStream {
    inner: quinn::SendStream,
    ended: bool,
    /// Set for a session.
    pub(crate) congestion: Option<CongestionHandle>,
    _in_use: Option<ConnectionUse>,
}

impl SendStream {
    /// Sends bytes without copying them; waits while the peer's window is full.
    ///
    /// # Errors
    /// If the peer abandoned the stream or the connection is lost.
    pub async fn send(&mut self, bytes: Bytes) -> Result<(), PeerLinkStreamError> {
        Ok(self.inner.write_chunk(bytes).await?)
    }

    /// Sends as many of the chunks as the peer's window takes now, without copying them, and returns the number that
    /// were sent completely; the next one is shortened to its unsent rest. Pending if nothing was sent.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, PeerLinkStreamError>> {
        // The future keeps its state in the stream and the chunks, so it can be recreated for each poll.
        let sending = std::pin::pin!(self.inner.write_chunks(chunks));
        sending.poll(context).map(|written| Ok(written?.chunks))
    }

    /// Sends a copy of these bytes; waits while the peer's window is full.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub async fn write_all(&mut self, bytes: &[u8]) -> Result<(), PeerLinkStreamError> {
        Ok(self.inner.write_all(bytes).await?)
    }

    /// Ends the stream. Data that was sent before is still delivered.
    ///
    /// # Errors
    /// If the stream is already closed on this side.
    pub fn finish(&mut self) -> Result<(), PeerLinkStreamError> {
        self.ended = true;
        self.inner.finish().map_err(|_| PeerLinkStreamError::Closed)
    }

    /// Waits until the peer's transport has received everything up to the end, or has abandoned the stream. It has no
    /// time limit of its own: the connection's idle timeout ends it.
    ///
    /// # Errors
    /// If the peer abandoned the stream or the connection is lost.
    pub async fn wait_delivered(&mut self) -> Result<(), PeerLinkStreamError> {
        match self.inner.stopped().await {
            Ok(None) => Ok(()),
            Ok(Some(code)) => Err(PeerLinkStreamError::Abandoned(code.into_inner())),
            Err(quinn::StoppedError::ConnectionLost(reason)) => Err(PeerLinkStreamError::Lost(reason.to_string())),
            Err(quinn::StoppedError::ZeroRttRejected) => Err(PeerLinkStreamError::Closed),
        }
    }

    /// Abandons the stream: the peer reads an error with this code, and unread data may be lost.
    pub fn reset(&mut self, code: u32) {
        self.ended = true;
        // Fails only if the stream is already closed.
        let _ = self.inner.reset(code.into());
    }

    /// Makes this node's copies keep the link's queue short for some seconds, as a guest that waits for this session
    /// needs.
    pub fn keep_link_queue_short(&self) {
        if let Some(congestion) = &self.congestion {
            congestion.endpoint.note_guest_traffic();
        }
    }

    /// For a session that the peer has opened on a connection for copies: the replies then yield to guests, too.
    pub fn treat_as_copy(&self) {
        if let Some(congestion) = &self.congestion {
            congestion.note_copies();
        }
    }

    /// Streams with a higher priority go first on their connection. The default is 0.
    pub fn set_priority(&mut self, priority: i32) {
        let _ = self.inner.set_priority(priority);
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        if !self.ended {
            let _ = self.inner.reset(DROPPED.into());
        }
    }
}

impl AsyncWrite for SendStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.inner), context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.inner), context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.ended = true;
        AsyncWrite::poll_shutdown(Pin::new(&mut self.inner), context)
    }
}

/// The receiving half. Dropping it tells the peer to stop sending.
#[derive(Debug)]
pub struct RecvStream {
    inner: quinn::RecvStream,
    _in_use: Option<ConnectionUse>,
}

impl RecvStream {
    /// Fills the buffer.
    ///
    /// # Errors
    /// [`PeerLinkStreamError::Ended`] when the stream ends first, also when it ends before the first byte.
    pub async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), PeerLinkStreamError> {
        Ok(self.inner.read_exact(buffer).await?)
    }

    /// The next bytes, at most `bytes_max`, without copying them. `None` at the orderly end.
    ///
    /// # Errors
    /// If the peer abandoned the stream or the connection is lost.
    pub async fn read_chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, PeerLinkStreamError> {
        Ok(self.inner.read_chunk(bytes_max, true).await?.map(|chunk| chunk.bytes))
    }

    /// Like [`Self::read_chunk`], for polling.
    ///
    /// # Errors
    /// As [`Self::read_chunk`].
    pub fn poll_read_chunk(
        &mut self,
        context: &mut Context<'_>,
        bytes_max: usize,
    ) -> Poll<Result<Option<Bytes>, PeerLinkStreamError>> {
        // The future keeps its state in the stream, so it can be recreated for each poll.
        let reading = std::pin::pin!(self.inner.read_chunk(bytes_max, true));
        reading.poll(context).map(|chunk| Ok(chunk?.map(|chunk| chunk.bytes)))
    }

    /// Tells the peer to stop sending.
    pub fn stop(&mut self, code: u32) {
        let _ = self.inner.stop(code.into());
    }
}

impl AsyncRead for RecvStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.inner), context, buffer)
    }
}
