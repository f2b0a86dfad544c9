//! The server side of a replica session.

use std::{
    collections::{BTreeMap, HashMap},
    future::poll_fn,
    task::{Context, Poll},
};

use bytes::Bytes;
use pollux_disk::{BufferPool, ReadSegment};
use pollux_link::{COPY_CONNECTIONS, PeerLinkStreamError, RecvStream, SendStream, VerifiedPeer};
use pollux_mirror::{ReplicaOp, ReplicaOpTag};
use pollux_wire::{cbor_record, codec, id::Owner, limits::EncodedSizeLimit};
use tokio::time::{Instant, timeout};

use super::{
    BYTES_IN_FLIGHT_MAX, OPEN_TIMEOUT, REQUESTS_IN_FLIGHT_MAX, ReplicaOpenRequest, ReplicaOpenResponse,
    frame_stream::{FrameStream, FrameStreamEnd},
    frames::{ReplicaFrameEncoder, ReplicaRequestHeader},
    service_time::ServiceTime,
};
use crate::{
    copy_stream_inbox::CopyStreamInbox,
    local::LocalReplica,
    registry::ReplicaRegistry,
    replica_client::{ReplicaClient, ReplicaReply, ReplicaRequest, ReplicaSessionLost},
    replica_storage::ReplicaSessionAuthorizer,
    session_claim::{OpenedReplicaSession, ReplicaClaim},
    session_refusal::SessionRefusal,
};

/// Maximum number of runs of each changed block bitmap in the first response. A run takes at most eleven bytes.
const CHANGE_RUNS_MAX: usize = 1 << 18;
/// The number of a session's own stream. Those for copies follow.
const OWN_STREAM: u64 = 0;
/// Maximum number of streams of a session: its own, those for copies, and earlier ones whose end has not arrived yet.
const STREAMS_MAX: usize = 1 + 2 * COPY_CONNECTIONS as usize;

/// The reason why a session has ended.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaSessionEndReason {
    /// The other side left.
    #[error("the peer disconnected")]
    Disconnected,
    /// It was refused.
    #[error("refused: {0}")]
    Refused(SessionRefusal),
    /// Its first message cannot be decoded.
    #[error("cannot decode the session header")]
    Handshake(#[source] codec::WireDecodeError),
    /// A later message violates the protocol.
    #[error("{0}")]
    Malformed(String),
    /// The connection broke.
    #[error("lost the connection")]
    Stream(#[from] PeerLinkStreamError),
    /// A newer session took the replica.
    #[error("{0}")]
    Revoked(ReplicaSessionLost),
}

/// Serves a session that `peer` has opened with this `header`, until it ends. Runs on the stream's task.
pub async fn serve(
    registry: &ReplicaRegistry,
    authorizer: &dyn ReplicaSessionAuthorizer,
    peer: &VerifiedPeer,
    header: &Bytes,
    mut send: SendStream,
    recv: RecvStream,
) -> ReplicaSessionEndReason {
    let request = match decode_request(header) {
        Ok(request) => request,
        Err(error) => return ReplicaSessionEndReason::Handshake(error),
    };
    let claim = claim_of(peer, &request);

    let opened = timeout(OPEN_TIMEOUT, open(registry, authorizer, peer, &claim)).await.unwrap_or_else(|_| {
        let why = format!("requests of the previous session are still in flight after {} s", OPEN_TIMEOUT.as_secs());
        Err(SessionRefusal::Unavailable { replica: claim.replica, why })
    });
    match opened {
        Ok(OpenedReplicaSession { client, dirty_map, boot_id, written_generation: written, .. }) => {
            // A coarser bitmap keeps the response small, and still has every change.
            let changes = dirty_map.changes().map(|chunks| chunks.coarsen(CHANGE_RUNS_MAX));
            let inbox = registry.copy_streams().open(claim);
            let response = ReplicaOpenResponse::Opened {
                report: dirty_map,
                boot: boot_id,
                written,
                blake3: true,
                changes,
                copy_streams: true,
            };
            if let Err(error) = send_response(&mut send, &response).await {
                return ReplicaSessionEndReason::Stream(error);
            }
            let mut session = ReplicaServerSession::new(client, inbox, (send, recv), request.wants_service_times);
            let end = poll_fn(|cx| session.poll_io(cx)).await;
            session.send_close(&end).await;
            end
        }
        Err(refusal) => {
            tracing::info!(peer = %peer.node, replica = %claim.replica, %refusal, "refused a session with a replica");
            let sending = async {
                send_response(&mut send, &ReplicaOpenResponse::Refused(refusal.clone())).await?;
                send.finish()?;
                // Dropping the stream would discard the answer.
                send.wait_delivered().await
            };
            // A peer that does not listen notices when the stream closes.
            let _ = timeout(OPEN_TIMEOUT, sending).await;
            ReplicaSessionEndReason::Refused(refusal)
        }
    }
}

/// Adds a stream for copies to the session that `peer` has opened with the same `header`.
pub fn accept_copy_stream(
    registry: &ReplicaRegistry,
    peer: &VerifiedPeer,
    header: &Bytes,
    send: SendStream,
    recv: RecvStream,
) {
    match decode_request(header) {
        Ok(request) => registry.copy_streams().deliver(&claim_of(peer, &request), (send, recv)),
        Err(error) => tracing::warn!(peer = %peer.node, %error, "another daemon sent a malformed header for a copy"),
    }
}

fn decode_request(header: &Bytes) -> Result<ReplicaOpenRequest, codec::WireDecodeError> {
    cbor_record::decode(header, EncodedSizeLimit::Small)
}

fn claim_of(peer: &VerifiedPeer, request: &ReplicaOpenRequest) -> ReplicaClaim {
    let ReplicaOpenRequest { volume, replica, generation, incarnation, session, size, gateway, .. } = *request;
    ReplicaClaim { volume, replica, generation, owner: Owner { node: peer.node, incarnation }, session, size, gateway }
}

async fn open(
    registry: &ReplicaRegistry,
    authorizer: &dyn ReplicaSessionAuthorizer,
    peer: &VerifiedPeer,
    claim: &ReplicaClaim,
) -> Result<OpenedReplicaSession<LocalReplica>, SessionRefusal> {
    let location =
        authorizer.admit(peer.node, claim).await.map_err(|why| SessionRefusal::NotAdmitted { why: why.to_string() })?;
    registry.open(claim, &*location).await
}

async fn send_response(send: &mut SendStream, response: &ReplicaOpenResponse) -> Result<(), PeerLinkStreamError> {
    let body = cbor_record::encode(response, EncodedSizeLimit::State).map_err(|_| PeerLinkStreamError::Closed)?;
    let bytes = u32::try_from(body.len()).map_err(|_| PeerLinkStreamError::Closed)?;
    send.send(Bytes::copy_from_slice(&bytes.to_le_bytes())).await?;
    send.send(Bytes::from(body)).await
}

struct ReplicaServerSession {
    replica: LocalReplica,
    /// By number, from [`OWN_STREAM`].
    streams: BTreeMap<u64, FrameStream<ReplicaRequestHeader>>,
    last_stream: u64,
    inbox: CopyStreamInbox,
    buffers: BufferPool,
    encoder: ReplicaFrameEncoder,
    in_flight: HashMap<ReplicaOpTag, RequestInFlight>,
    /// The bytes of `in_flight`.
    bytes: usize,
    done: Vec<ReplicaReply>,
    sends_service_times: bool,
}

struct RequestInFlight {
    /// The stream for its reply.
    stream: u64,
    /// Its data, or that which it reads.
    bytes: usize,
    received_at: Instant,
}

impl ReplicaServerSession {
    fn new(
        replica: LocalReplica,
        inbox: CopyStreamInbox,
        (send, recv): (SendStream, RecvStream),
        sends_service_times: bool,
    ) -> Self {
        let buffers = BufferPool::default();
        Self {
            replica,
            streams: BTreeMap::from([(OWN_STREAM, FrameStream::new(send, recv, buffers.clone()))]),
            last_stream: OWN_STREAM,
            inbox,
            buffers,
            encoder: ReplicaFrameEncoder::default(),
            in_flight: HashMap::new(),
            bytes: 0,
            done: Vec::new(),
            sends_service_times,
        }
    }

    /// Does everything that can be done now.
    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<ReplicaSessionEndReason> {
        loop {
            match self.poll_once(cx) {
                Ok(true) => {}
                Ok(false) => return Poll::Pending,
                Err(end) => return Poll::Ready(end),
            }
        }
    }

    /// Reads requests, completes them and sends replies. `true` if any of these made progress.
    fn poll_once(&mut self, cx: &mut Context<'_>) -> Result<bool, ReplicaSessionEndReason> {
        while let Some((send, recv)) = self.inbox.poll_next(cx) {
            if self.streams.len() < STREAMS_MAX {
                send.treat_as_copy();
                self.last_stream += 1;
                self.streams.insert(self.last_stream, FrameStream::new(send, recv, self.buffers.clone()));
            }
        }

        let mut progress = false;
        let mut next = OWN_STREAM;
        while let Some((&number, _)) = self.streams.range(next..).next() {
            progress |= self.read_requests(number, cx)?;
            next = number + 1;
        }
        progress |= self.complete(cx)?;
        Ok(self.send_replies(cx)? || progress)
    }

    fn has_capacity(&self) -> bool {
        // Unsent replies count too, or a peer that never reads them could exhaust the memory (safety rule 20).
        let unsent: usize = self.streams.values().map(|stream| stream.out.bytes()).sum();
        self.in_flight.len() < REQUESTS_IN_FLIGHT_MAX && self.bytes + unsent < BYTES_IN_FLIGHT_MAX
    }

    /// Submits the complete requests of a stream. `true` if there were any.
    fn read_requests(&mut self, number: u64, cx: &mut Context<'_>) -> Result<bool, ReplicaSessionEndReason> {
        let mut progress = false;
        while self.has_capacity()
            && let Some(stream) = self.streams.get_mut(&number)
        {
            match stream.next_frame(cx) {
                Ok(None) => break,
                Ok(Some(request)) => {
                    if number == OWN_STREAM && request.op.is_read_or_write() {
                        stream.send.keep_link_queue_short();
                    }
                    self.submit(number, request)?;
                    progress = true;
                }
                Err(FrameStreamEnd::Malformed(error)) => {
                    return Err(ReplicaSessionEndReason::Malformed(error.to_string()));
                }
                // The client drops its streams for copies when they are idle, and ends the session if one breaks.
                Err(_) if number != OWN_STREAM => drop(self.streams.remove(&number)),
                Err(FrameStreamEnd::Finished) => return Err(ReplicaSessionEndReason::Disconnected),
                Err(FrameStreamEnd::Broken(error)) => return Err(error.into()),
            }
        }
        Ok(progress)
    }

    /// `true` if anything was sent.
    fn send_replies(&mut self, cx: &mut Context<'_>) -> Result<bool, ReplicaSessionEndReason> {
        let mut progress = false;
        for (number, stream) in &mut self.streams {
            match stream.flush(cx) {
                Ok(sent) => progress |= sent,
                Err(error) if *number == OWN_STREAM => return Err(error.into()),
                // Its receiving half ends, too.
                Err(_) => {
                    stream.out.clear();
                    progress = true;
                }
            }
        }
        Ok(progress)
    }

    fn submit(&mut self, stream: u64, request: ReplicaRequest) -> Result<(), ReplicaSessionEndReason> {
        // A read counts with the memory that its data will take.
        let is_read = matches!(request.op, ReplicaOp::Read | ReplicaOp::Digest(_));
        let read_bytes = if is_read { request.range.end - request.range.start } else { 0 };
        let written_bytes = ReadSegment::total_bytes(&request.data);
        let bytes = usize::try_from(written_bytes + read_bytes).unwrap_or(BYTES_IN_FLIGHT_MAX);
        // Two requests with one tag would get ambiguous replies, and count as one against the limit.
        if self.in_flight.insert(request.tag, RequestInFlight { stream, bytes, received_at: Instant::now() }).is_some()
        {
            return Err(ReplicaSessionEndReason::Malformed(format!("duplicate request tag {}", request.tag.0)));
        }
        self.bytes += bytes;
        self.replica.submit(request);
        Ok(())
    }

    /// Polls the replica and queues its replies. `true` if there were any.
    fn complete(&mut self, cx: &mut Context<'_>) -> Result<bool, ReplicaSessionEndReason> {
        match self.replica.poll(cx, &mut self.done) {
            Poll::Pending => return Ok(false),
            Poll::Ready(Ok(())) => {}
            Poll::Ready(Err(broken)) => return Err(ReplicaSessionEndReason::Revoked(broken)),
        }
        for reply in self.done.drain(..) {
            let Some(RequestInFlight { stream, bytes, received_at }) = self.in_flight.remove(&reply.tag) else {
                continue;
            };
            self.bytes -= bytes;
            if let Some(stream) = self.streams.get_mut(&stream) {
                let time = self.sends_service_times.then(|| ServiceTime::at_least(received_at.elapsed()));
                self.encoder.reply(reply, time.unwrap_or_default(), &mut stream.out);
            }
        }
        Ok(true)
    }

    /// Tells the other side the reason, unless it knows.
    async fn send_close(&mut self, end: &ReplicaSessionEndReason) {
        use ReplicaSessionEndReason::{Disconnected, Handshake, Malformed, Refused, Revoked, Stream};
        let reason = match end {
            Revoked(ReplicaSessionLost { reason }) | Malformed(reason) => reason,
            Disconnected | Refused(_) | Handshake(_) | Stream(_) => return,
        };
        let Some(stream) = self.streams.get_mut(&OWN_STREAM) else { return };
        self.encoder.close(reason, &mut stream.out);
        let closing = async {
            let sent = poll_fn(|cx| match stream.flush(cx) {
                Ok(_) if stream.out.bytes() == 0 => Poll::Ready(Ok(())),
                Ok(_) => Poll::Pending,
                Err(error) => Poll::Ready(Err(error)),
            });
            sent.await?;
            stream.send.finish()?;
            stream.send.wait_delivered().await
        };
        // A peer that does not listen notices when the stream closes.
        let _ = timeout(OPEN_TIMEOUT, closing).await;
    }
}
