//! The client side of a replica session.

use std::{
    collections::HashMap,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use pollux_disk::{BufferPool, ReadSegment};
use pollux_link::{PeerAddress, PeerLinkStreamError, PeerSessionOpenError, QuicEndpoint, RecvStream};
use pollux_mirror::{ReplicaOp, ReplicaOpTag};
use pollux_wire::{
    cbor_record,
    codec::WireDecodeError,
    id::{NodeId, ReplicaId},
    limits::EncodedSizeLimit,
    rpc_error_codes::{self, error_chain},
    rpc_method_numbers::REPLICA,
};
use tokio::time::{Instant, timeout_at};

use super::{
    OPEN_TIMEOUT, PRIORITY, ReplicaOpenRequest, ReplicaOpenResponse,
    copy_streams::CopyStreams,
    frame_stream::{FrameStream, FrameStreamEnd},
    frames::{MalformedReplicaFrame, ReplicaFrameEncoder, ReplicaReplyFrame, ReplicaReplyHeader},
    service_time::ServiceTime,
};
use crate::{
    range_digest::DIGEST_BYTES,
    replica_client::{ReplicaClient, ReplicaReply, ReplicaRequest, ReplicaSessionLost},
    session_claim::{OpenedReplicaSession, ReplicaClaim},
    session_refusal::SessionRefusal,
};

/// The session with a replica on another node was not opened.
#[derive(Debug, thiserror::Error)]
pub enum RemoteReplicaOpenError {
    /// The node refuses it.
    #[error("{node}: {refusal}")]
    Refused { node: NodeId, refusal: SessionRefusal },
    /// The node cannot be reached, or does not serve replicas.
    // Volumes keep only the text of this error for their status, so it includes the cause.
    #[error("cannot open a session with {replica} on {node}: {}", error_chain(.cause))]
    Open {
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
        cause: PeerSessionOpenError,
    },
    /// The connection broke before the answer.
    #[error("lost the connection to {node} while opening a session with {replica}")]
    ConnectionLost {
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
        source: PeerLinkStreamError,
    },
    /// The node did not answer in time.
    #[error("{node} did not open a session with {replica} within {} s", OPEN_TIMEOUT.as_secs())]
    Timeout {
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
    },
    /// The answer cannot be decoded.
    #[error("{node} sent an invalid response to the request for {replica}")]
    Malformed {
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
        source: WireDecodeError,
    },
}

/// The reason why an open session has ended.
#[derive(Debug, thiserror::Error)]
enum ReplicaSessionError {
    #[error("{}", error_chain(.0))]
    Stream(#[from] PeerLinkStreamError),
    #[error(transparent)]
    Malformed(#[from] MalformedReplicaFrame),
    #[error(transparent)]
    Peer(rpc_error_codes::RemoteError),
    #[error("the session was closed")]
    Closed,
    #[error("it replied to an unknown request")]
    UnknownTag,
    #[error("it read {0} bytes of {1}")]
    WrongLength(u64, u64),
}

impl From<FrameStreamEnd> for ReplicaSessionError {
    fn from(end: FrameStreamEnd) -> Self {
        match end {
            FrameStreamEnd::Finished => Self::Closed,
            FrameStreamEnd::Broken(error) => Self::Stream(error),
            FrameStreamEnd::Malformed(error) => Self::Malformed(error),
        }
    }
}

/// A replica on another node. It makes progress only while it is polled, on the task that polls it.
pub struct RemoteReplica {
    node: NodeId,
    replica: ReplicaId,
    stream: FrameStream<ReplicaReplyHeader>,
    /// `None` if the replica's node has an older version, or the session has ended.
    copy_streams: Option<CopyStreams>,
    encoder: ReplicaFrameEncoder,
    requests: SentRequests,
    /// Requests that could not be sent.
    failed: Vec<ReplicaReply>,
    /// The reason why the session has ended, until it is reported.
    error: Option<ReplicaSessionError>,
    closed: bool,
    blake3: bool,
}

/// The requests of a session that await their replies.
#[derive(Default)]
struct SentRequests {
    /// Each with the number of bytes that it will read, and the time of its submission.
    open: HashMap<ReplicaOpTag, (u64, Instant)>,
    /// The time on the link of those that the last poll completed.
    link_times: Vec<(ReplicaOpTag, Duration)>,
}

impl RemoteReplica {
    /// Begins a session with the claim's replica, on the node at `to`. Takes at most [`OPEN_TIMEOUT`].
    ///
    /// # Errors
    /// See [`RemoteReplicaOpenError`].
    pub async fn open(
        endpoint: &QuicEndpoint,
        to: &PeerAddress,
        claim: &ReplicaClaim,
    ) -> Result<OpenedReplicaSession<Self>, RemoteReplicaOpenError> {
        let node = to.node;
        let ReplicaClaim { volume, replica, generation, owner, session, size, gateway } = *claim;
        // The owner's node is left out: the server takes it from the link, which authenticates the sender.
        let request = ReplicaOpenRequest {
            volume,
            replica,
            generation,
            incarnation: owner.incarnation,
            session,
            size,
            wants_service_times: true,
            gateway,
        };
        let header = Bytes::from(cbor_record::encode(&request, EncodedSizeLimit::Small).expect("numbers fit"));

        // Opening the stream and waiting for the response share one time limit.
        let until = Instant::now() + OPEN_TIMEOUT;
        let streams = endpoint.open(to, REPLICA, header.clone(), PRIORITY, OPEN_TIMEOUT).await;
        let (send, mut recv) = streams.map_err(|cause| RemoteReplicaOpenError::Open { replica, node, cause })?;
        let encoded = match timeout_at(until, read_response(&mut recv)).await {
            Ok(Ok(encoded)) => encoded,
            Ok(Err(source)) => return Err(RemoteReplicaOpenError::ConnectionLost { replica, node, source }),
            Err(_) => return Err(RemoteReplicaOpenError::Timeout { replica, node }),
        };
        // The response carries the replica's whole dirty map, so it has a larger limit than the request.
        let response = cbor_record::decode::<ReplicaOpenResponse>(&encoded, EncodedSizeLimit::State)
            .map_err(|source| RemoteReplicaOpenError::Malformed { replica, node, source })?;

        match response {
            ReplicaOpenResponse::Refused(refusal) => Err(RemoteReplicaOpenError::Refused { node, refusal }),
            ReplicaOpenResponse::Opened { report, boot: boot_id, written, blake3, changes, copy_streams } => {
                let client = Self {
                    node,
                    replica,
                    stream: FrameStream::new(send, recv, BufferPool::default()),
                    copy_streams: copy_streams.then(|| CopyStreams::new(endpoint.clone(), *to, header)),
                    encoder: ReplicaFrameEncoder::default(),
                    requests: SentRequests::default(),
                    failed: Vec::new(),
                    error: None,
                    closed: false,
                    blake3,
                };
                Ok(OpenedReplicaSession {
                    gateway,
                    client,
                    // Changed blocks travel in their own field, so that older versions can decode the rest.
                    dirty_map: report.with_changes(changes),
                    boot_id,
                    written_generation: written,
                })
            }
        }
    }

    fn enqueue(&mut self, request: ReplicaRequest, is_copy: bool) {
        let tag = request.tag;
        let reply_bytes = match request.op {
            ReplicaOp::Read => request.range.end.saturating_sub(request.range.start),
            ReplicaOp::Digest(_) => DIGEST_BYTES as u64,
            ReplicaOp::Modify { .. } | ReplicaOp::Copy { .. } | ReplicaOp::Flush | ReplicaOp::TrackChanges(_) => 0,
            ReplicaOp::RecordLeave(_) | ReplicaOp::Resynced(_) | ReplicaOp::RemoveBitmap(_) => 0,
            ReplicaOp::Joined(_) | ReplicaOp::Settled(_) | ReplicaOp::RecordMissing(..) | ReplicaOp::Epoch(_) => 0,
        };
        let copy_stream = self.copy_streams.as_mut().filter(|_| is_copy).and_then(|streams| streams.choose(tag));
        let stream = copy_stream.unwrap_or(&mut self.stream);
        match self.encoder.request(request, &mut stream.out) {
            Ok(()) => {
                self.requests.open.insert(tag, (reply_bytes, Instant::now()));
            }
            Err(failure) => self.failed.push(ReplicaReply { tag, outcome: Err(failure) }),
        }
    }

    /// Sends and receives on all streams. The session ends with any of them, since its requests would get no reply.
    fn poll_streams(&mut self, cx: &mut Context<'_>, done: &mut Vec<ReplicaReply>) -> Result<(), ReplicaSessionError> {
        exchange(&mut self.stream, cx, &mut self.requests, done)?;
        let Some(copy_streams) = &mut self.copy_streams else { return Ok(()) };
        for stream in copy_streams.poll(cx) {
            exchange(stream, cx, &mut self.requests, done)?;
        }
        Ok(())
    }
}

/// Sends a stream's requests, and appends its replies to `done`.
fn exchange(
    stream: &mut FrameStream<ReplicaReplyHeader>,
    cx: &mut Context<'_>,
    requests: &mut SentRequests,
    done: &mut Vec<ReplicaReply>,
) -> Result<(), ReplicaSessionError> {
    let sent = stream.flush(cx);
    // Replies that have arrived still count, even if the stream accepts nothing more. An error here comes first, because
    // it may carry the peer's reason for closing the session.
    while let Some(frame) = stream.next_frame(cx)? {
        match frame {
            ReplicaReplyFrame::Reply(reply, service_time) => done.push(requests.complete(reply, service_time)?),
            ReplicaReplyFrame::Closed(reason) => {
                return Err(ReplicaSessionError::Peer(rpc_error_codes::RemoteError(reason)));
            }
        }
    }
    sent?;
    Ok(())
}

impl SentRequests {
    fn complete(
        &mut self,
        reply: ReplicaReply,
        service_time: ServiceTime,
    ) -> Result<ReplicaReply, ReplicaSessionError> {
        let Some((expected, sent_at)) = self.open.remove(&reply.tag) else {
            return Err(ReplicaSessionError::UnknownTag);
        };
        if let Ok(pieces) = &reply.outcome {
            let read = ReadSegment::total_bytes(pieces);
            // The volume passes this data on unchecked, to the guest or to another replica.
            if read != expected {
                return Err(ReplicaSessionError::WrongLength(read, expected));
            }
        }
        if let Some(service_time) = service_time.duration() {
            self.link_times.push((reply.tag, sent_at.elapsed().saturating_sub(service_time)));
        }
        Ok(reply)
    }
}

impl ReplicaClient for RemoteReplica {
    fn is_remote(&self) -> bool {
        true
    }

    fn link_time(&self, tag: ReplicaOpTag) -> Duration {
        let found = self.requests.link_times.iter().find(|(answered, _)| *answered == tag);
        found.map_or(Duration::ZERO, |(_, time)| *time)
    }

    fn supports_blake3(&self) -> bool {
        self.blake3
    }

    fn submit(&mut self, request: ReplicaRequest) {
        if request.op.is_read_or_write() {
            self.stream.send.keep_link_queue_short();
        }
        self.enqueue(request, false);
    }

    fn submit_copy(&mut self, request: ReplicaRequest) {
        self.enqueue(request, true);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<ReplicaReply>) -> Poll<Result<(), ReplicaSessionLost>> {
        if self.closed {
            self.stream.out.clear();
            return Poll::Pending;
        }

        let before = done.len();
        self.requests.link_times.clear();
        done.append(&mut self.failed);
        if self.error.is_none() {
            self.error = self.poll_streams(cx, done).err();
        }
        if let Some(copy_streams) = &mut self.copy_streams {
            done[before..].iter().for_each(|reply| copy_streams.on_reply(reply.tag));
        }

        // Replies go first. The end of the session is reported by the next poll.
        if done.len() > before {
            if self.error.is_some() {
                cx.waker().wake_by_ref();
            }
            return Poll::Ready(Ok(()));
        }
        let Some(reason) = self.error.take() else { return Poll::Pending };
        self.closed = true;
        self.stream.out.clear();
        self.copy_streams = None;
        Poll::Ready(Err(ReplicaSessionLost { reason: format!("{} on {}: {reason}", self.replica, self.node) }))
    }
}

async fn read_response(recv: &mut RecvStream) -> Result<Vec<u8>, PeerLinkStreamError> {
    let mut length = [0; 4];
    recv.read_exact(&mut length).await?;
    let bytes = u32::from_le_bytes(length) as usize;

    // Read as it arrives: the announced length reserves no memory.
    let mut body = Vec::new();
    // A response above the limit is cut short here and fails to decode (safety rule 20).
    while body.len() < bytes.min(EncodedSizeLimit::State.bytes()) {
        let chunk = recv.read_chunk(bytes - body.len()).await?.ok_or(PeerLinkStreamError::Ended)?;
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

impl std::fmt::Debug for RemoteReplica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RemoteReplica")
            .field("node", &self.node)
            .field("replica", &self.replica)
            .finish_non_exhaustive()
    }
}
