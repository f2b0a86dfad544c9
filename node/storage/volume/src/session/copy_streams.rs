//! The streams on which the client of a session sends copies: one on each of the node's connections for copies, so
//! that guests' requests do not queue behind them (ADR 0077). They are open only while there are copies.

use std::{
    collections::HashSet,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_disk::BufferPool;
use pollux_link::{PeerAddress, PeerSessionOpenError, QuicEndpoint, RecvStream, SendStream};
use pollux_mirror::ReplicaOpTag;
use pollux_wire::rpc_method_numbers::REPLICA_COPY;
use tokio::time::Instant;

use super::{OPEN_TIMEOUT, PRIORITY, frame_stream::FrameStream, frames::ReplicaReplyHeader};

/// The streams are closed, and a failure to open them is forgotten, after this time without a copy.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

type Opening = BoxFuture<'static, Result<Vec<(SendStream, RecvStream)>, PeerSessionOpenError>>;

pub(super) struct CopyStreams {
    endpoint: QuicEndpoint,
    to: PeerAddress,
    /// The header of the session, by which the streams name it.
    header: Bytes,
    state: State,
    /// The requests that these streams have sent, and that have no reply yet.
    in_flight: HashSet<ReplicaOpTag>,
    used_at: Instant,
    /// Counts requests, so that the streams take turns.
    turn: usize,
}

enum State {
    Closed,
    Opening(Opening),
    /// Empty if they could not be opened.
    Open(Vec<FrameStream<ReplicaReplyHeader>>),
}

impl CopyStreams {
    pub(super) fn new(endpoint: QuicEndpoint, to: PeerAddress, header: Bytes) -> Self {
        let in_flight = HashSet::new();
        Self { endpoint, to, header, state: State::Closed, in_flight, used_at: Instant::now(), turn: 0 }
    }

    /// The stream for a request. `None` until they are open: the session's own stream carries copies meanwhile.
    pub(super) fn choose(&mut self, tag: ReplicaOpTag) -> Option<&mut FrameStream<ReplicaReplyHeader>> {
        self.used_at = Instant::now();
        if matches!(self.state, State::Closed) {
            self.state = State::Opening(self.open());
        }
        let State::Open(streams) = &mut self.state else { return None };
        self.turn = (self.turn + 1).checked_rem(streams.len())?;
        self.in_flight.insert(tag);
        streams.get_mut(self.turn)
    }

    fn open(&self) -> Opening {
        let endpoint = self.endpoint.clone();
        let to = self.to;
        let header = self.header.clone();
        Box::pin(async move { endpoint.open_copy_streams(&to, REPLICA_COPY, header, PRIORITY, OPEN_TIMEOUT).await })
    }

    /// A request of the session has ended, whichever stream it took.
    pub(super) fn on_reply(&mut self, tag: ReplicaOpTag) {
        self.in_flight.remove(&tag);
    }

    /// Continues to open the streams, or closes idle ones. Returns those that are open.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> &mut [FrameStream<ReplicaReplyHeader>] {
        if let State::Opening(opening) = &mut self.state
            && let Poll::Ready(opened) = opening.as_mut().poll(cx)
        {
            let opened = opened.inspect_err(|error| tracing::warn!(%error, "copies share the connection of guests"));
            let buffers = BufferPool::default();
            let streams = opened.unwrap_or_default().into_iter();
            self.state =
                State::Open(streams.map(|(send, recv)| FrameStream::new(send, recv, buffers.clone())).collect());
        }
        if matches!(self.state, State::Open(_)) && self.in_flight.is_empty() && self.used_at.elapsed() > IDLE_TIMEOUT {
            self.state = State::Closed;
        }
        match &mut self.state {
            State::Open(streams) => streams,
            State::Closed | State::Opening(_) => &mut [],
        }
    }
}
