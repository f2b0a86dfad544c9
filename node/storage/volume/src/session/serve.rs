//! The server side of a replica session.

use std::{
    collections::HashMap,
    future::poll_fn,
    task::{Context, Poll},
};

use bytes::Bytes;
use pollux_disk::{BufferPool, ReadSegment};
use pollux_link::{PeerLinkStreamError, RecvStream, SendStream, VerifiedPeer};
use pollux_mirror::{ReplicaOp, ReplicaOpTag};
use pollux_wire::{cbor_record, codec, id::Owner, limits::EncodedSizeLimit};
use tokio::time::timeout;

use super::{
    BYTES_IN_FLIGHT_MAX, INBOX_BYTES, OPEN_TIMEOUT, REQUESTS_IN_FLIGHT_MAX, ReplicaOpenRequest, ReplicaOpenResponse,
    frame_writer,
    frames::{MalformedReplicaFrame, ReplicaFrameDecoder, ReplicaFrameEncoder, ReplicaRequestHeader, ReplicaSendQueue},
};
use crate::{
    local::LocalReplica,
    registry::ReplicaRegistry,
    replica_client::{ReplicaClient, ReplicaReply, ReplicaRequest, ReplicaSessionLost},
    session_claim::{OpenedReplicaSession, ReplicaClaim, ReplicaSessionAuthorizer},
    session_refusal::SessionRefusal,
};

/// Maximum number of runs of each changed block bitmap in the first response. A run takes at most eleven bytes.
const CHANGE_RUNS_MAX: usize = 1 << 18;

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
    let claim = match cbor_record::decode::<ReplicaOpenRequest>(header, EncodedSizeLimit::Small) {
        Ok(ReplicaOpenRequest { volume, replica, generation, incarnation, session, size }) => {
            ReplicaClaim { volume, replica, generation, owner: Owner { node: peer.node, incarnation }, session, size }
        }
        Err(error) => return ReplicaSessionEndReason::Handshake(error),
    };

    let opened = timeout(OPEN_TIMEOUT, open(registry, authorizer, peer, &claim)).await.unwrap_or_else(|_| {
        let why = format!("requests of the previous session are still in flight after {} s", OPEN_TIMEOUT.as_secs());
        Err(SessionRefusal::Unavailable { replica: claim.replica, why })
    });
    match opened {
        Ok(OpenedReplicaSession { client, dirty_map, boot_id, written_generation: written }) => {
            // A coarser bitmap keeps the response small, and still has every change.
            let changes = dirty_map.changes().map(|chunks| chunks.coarsen(CHANGE_RUNS_MAX));
            let response =
                ReplicaOpenResponse::Opened { report: dirty_map, boot: boot_id, written, blake3: true, changes };
            if let Err(error) = send_response(&mut send, &response).await {
                return ReplicaSessionEndReason::Stream(error);
            }
            let mut session = ReplicaServerSession::new(client, send, recv);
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

async fn open(
    registry: &ReplicaRegistry,
    authorizer: &dyn ReplicaSessionAuthorizer,
    peer: &VerifiedPeer,
    claim: &ReplicaClaim,
) -> Result<OpenedReplicaSession<LocalReplica>, SessionRefusal> {
    let location =
        authorizer.admit(peer.node, claim).await.map_err(|why| SessionRefusal::NotAdmitted { why: why.to_string() })?;
    registry.open(claim, &location).await
}

async fn send_response(send: &mut SendStream, response: &ReplicaOpenResponse) -> Result<(), PeerLinkStreamError> {
    let body = cbor_record::encode(response, EncodedSizeLimit::State).map_err(|_| PeerLinkStreamError::Closed)?;
    let bytes = u32::try_from(body.len()).map_err(|_| PeerLinkStreamError::Closed)?;
    send.send(Bytes::copy_from_slice(&bytes.to_le_bytes())).await?;
    send.send(Bytes::from(body)).await
}

struct ReplicaServerSession {
    replica: LocalReplica,
    send: SendStream,
    recv: RecvStream,
    decoder: ReplicaFrameDecoder<ReplicaRequestHeader>,
    encoder: ReplicaFrameEncoder,
    out: ReplicaSendQueue,
    /// Bytes of data of each request in flight.
    in_flight: HashMap<ReplicaOpTag, usize>,
    /// The sum of `in_flight`.
    bytes: usize,
    done: Vec<ReplicaReply>,
}

impl ReplicaServerSession {
    fn new(replica: LocalReplica, send: SendStream, recv: RecvStream) -> Self {
        Self {
            replica,
            send,
            recv,
            decoder: ReplicaFrameDecoder::new(BufferPool::default()),
            encoder: ReplicaFrameEncoder::default(),
            out: ReplicaSendQueue::default(),
            in_flight: HashMap::new(),
            bytes: 0,
            done: Vec::new(),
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
        let received = self.read_requests(cx)?;
        let completed = self.complete(cx)?;
        let sent = frame_writer::send(&mut self.out, cx, &mut self.send)?;
        Ok(received || completed || sent)
    }

    fn has_capacity(&self) -> bool {
        // Unsent replies count too, or a peer that never reads them could exhaust the memory (safety rule 20).
        self.in_flight.len() < REQUESTS_IN_FLIGHT_MAX && self.bytes + self.out.bytes() < BYTES_IN_FLIGHT_MAX
    }

    /// Reads received bytes and submits complete requests. `true` if there were any.
    fn read_requests(&mut self, cx: &mut Context<'_>) -> Result<bool, ReplicaSessionEndReason> {
        let mut progress = false;
        while self.has_capacity() {
            if let Some(request) = self.decoder.next().map_err(malformed)? {
                self.submit(request)?;
                progress = true;
                continue;
            }
            match self.recv.poll_read_chunk(cx, INBOX_BYTES) {
                Poll::Pending => break,
                Poll::Ready(Ok(Some(chunk))) => self.decoder.feed(chunk),
                Poll::Ready(Ok(None)) => return Err(ReplicaSessionEndReason::Disconnected),
                Poll::Ready(Err(error)) => return Err(error.into()),
            }
        }
        Ok(progress)
    }

    fn submit(&mut self, request: ReplicaRequest) -> Result<(), ReplicaSessionEndReason> {
        // A read counts with the memory that its data will take.
        let is_read = matches!(request.op, ReplicaOp::Read | ReplicaOp::Digest(_));
        let read_bytes = if is_read { request.range.end - request.range.start } else { 0 };
        let written_bytes = ReadSegment::total_bytes(&request.data);
        let bytes = usize::try_from(written_bytes + read_bytes).unwrap_or(BYTES_IN_FLIGHT_MAX);
        // Two requests with one tag would get ambiguous replies, and count as one against the limit.
        if self.in_flight.insert(request.tag, bytes).is_some() {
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
            self.bytes -= self.in_flight.remove(&reply.tag).unwrap_or(0);
            self.encoder.reply(reply, &mut self.out);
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
        self.encoder.close(reason, &mut self.out);
        let closing = async {
            let sent = poll_fn(|cx| match frame_writer::send(&mut self.out, cx, &mut self.send) {
                Ok(_) if self.out.bytes() == 0 => Poll::Ready(Ok(())),
                Ok(_) => Poll::Pending,
                Err(error) => Poll::Ready(Err(error)),
            });
            sent.await?;
            self.send.finish()?;
            self.send.wait_delivered().await
        };
        // A peer that does not listen notices when the stream closes.
        let _ = timeout(OPEN_TIMEOUT, closing).await;
    }
}

fn malformed(error: MalformedReplicaFrame) -> ReplicaSessionEndReason {
    ReplicaSessionEndReason::Malformed(error.to_string())
}
