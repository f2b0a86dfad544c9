//! The volume's end of a session.

use std::{
    collections::HashMap,
    task::{Context, Poll},
};

use bytes::Bytes;
use pollux_disk::Buffers;
use pollux_link::{Endpoint, OpenError, RecvStream, SendStream, StreamError, To};
use pollux_mirror::{Part, Tag};
use pollux_wire::{
    codec::DecodeError,
    fault::{self, in_words},
    id::{NodeId, ReplicaId},
    limits::Limit,
    method::REPLICA,
    record,
};
use tokio::time::{Instant, timeout_at};

use super::{
    Answer, INBOX_BYTES, OPEN_MAX, Open, PRIORITY,
    frames::{Decoder, Encoder, End, EndHeader, Malformed, Outgoing, length},
    outbox,
};
use crate::{
    claim::{Claim, Opened},
    client::{Ask, Broken, Done, ReplicaClient},
    digest::DIGEST_BYTES,
    refusal::Refusal,
};

/// The session with a replica on another node was not opened.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    /// The node refuses it.
    #[error("{node}: {refusal}")]
    Refused {
        /// The node.
        node: NodeId,
        /// The refusal.
        refusal: Refusal,
    },
    /// The node cannot be reached, or does not serve replicas.
    #[error("no session with {replica} on {node}")]
    Open {
        /// The replica.
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
        /// The cause.
        #[source]
        source: OpenError,
    },
    /// The connection broke before the answer.
    #[error("lost the connection to {node} while opening a session with {replica}")]
    Lost {
        /// The replica.
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
        /// The cause.
        #[source]
        source: StreamError,
    },
    /// The node did not answer in time.
    #[error("{node} did not open a session with {replica} within {} s", OPEN_MAX.as_secs())]
    Silent {
        /// The replica.
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
    },
    /// The answer cannot be decoded.
    #[error("{node} sent an invalid answer to the request for {replica}")]
    Malformed {
        /// The replica.
        replica: ReplicaId,
        /// The node that has it.
        node: NodeId,
        /// The cause.
        #[source]
        source: DecodeError,
    },
}

/// The reason why an open session has ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("{}", in_words(.0))]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Remote(fault::RemoteError),
    #[error("the session was ended")]
    Closed,
    #[error("it answered an unknown request")]
    UnknownTag,
    #[error("it read {0} bytes of {1}")]
    WrongLength(u64, u64),
}

/// A replica on another node. It makes progress only while it is polled, on the task that polls it.
pub struct Remote {
    node: NodeId,
    replica: ReplicaId,
    send: SendStream,
    recv: RecvStream,
    decoder: Decoder<EndHeader>,
    encoder: Encoder,
    out: Outgoing,
    /// Asks in flight, with the number of bytes that each will read.
    open: HashMap<Tag, u64>,
    /// Asks that could not be sent.
    failed: Vec<Done>,
    /// The reason why the session has ended, until it is reported.
    broken: Option<SessionError>,
    over: bool,
    blake3: bool,
}

impl Remote {
    /// Begins a session with the claim's replica, on the node at `to`. Takes at most [`OPEN_MAX`].
    ///
    /// # Errors
    /// See [`RemoteError`].
    pub async fn open(endpoint: &Endpoint, to: &To, claim: &Claim) -> Result<Opened<Self>, RemoteError> {
        let (node, replica) = (to.node, claim.replica);
        let Claim { volume, generation, session, size, .. } = *claim;
        let open = Open { volume, replica, generation, incarnation: claim.owner.incarnation, session, size };
        let header = record::encode(&open, Limit::Small).expect("numbers fit");
        let until = Instant::now() + OPEN_MAX;
        let streams = endpoint.open(to, REPLICA, Bytes::from(header), PRIORITY, OPEN_MAX).await;
        let (send, mut recv) = streams.map_err(|source| RemoteError::Open { replica, node, source })?;
        let answer = timeout_at(until, hear(&mut recv)).await.map_err(|_| RemoteError::Silent { replica, node })?;
        let answer = answer.map_err(|source| RemoteError::Lost { replica, node, source })?;
        let answer = record::decode::<Answer>(&answer, Limit::State);
        match answer.map_err(|source| RemoteError::Malformed { replica, node, source })? {
            Answer::Refused(refusal) => Err(RemoteError::Refused { node, refusal }),
            Answer::Opened { report, boot, written, blake3 } => {
                let client = Self {
                    node,
                    replica,
                    send,
                    recv,
                    decoder: Decoder::new(Buffers::default()),
                    encoder: Encoder::default(),
                    out: Outgoing::default(),
                    open: HashMap::new(),
                    failed: Vec::new(),
                    broken: None,
                    over: false,
                    blake3,
                };
                Ok(Opened { client, report, boot, written })
            }
        }
    }

    /// Reads received frames.
    fn take(&mut self, cx: &mut Context<'_>, done: &mut Vec<Done>) -> Result<(), SessionError> {
        loop {
            match self.decoder.next()? {
                Some(End::Of(end)) => done.push(self.ended(end)?),
                Some(End::Over(why)) => return Err(SessionError::Remote(fault::RemoteError(why))),
                None => match self.recv.poll_read_chunk(cx, INBOX_BYTES) {
                    Poll::Pending => return Ok(()),
                    Poll::Ready(Ok(Some(chunk))) => self.decoder.feed(chunk),
                    Poll::Ready(Ok(None)) => return Err(SessionError::Closed),
                    Poll::Ready(Err(error)) => return Err(error.into()),
                },
            }
        }
    }

    fn ended(&mut self, end: Done) -> Result<Done, SessionError> {
        let Some(bytes) = self.open.remove(&end.tag) else { return Err(SessionError::UnknownTag) };
        match &end.outcome {
            Ok(pieces) if length(pieces) != bytes => Err(SessionError::WrongLength(length(pieces), bytes)),
            Ok(_) | Err(_) => Ok(end),
        }
    }
}

impl ReplicaClient for Remote {
    fn is_far(&self) -> bool {
        true
    }

    fn knows_blake3(&self) -> bool {
        self.blake3
    }

    fn submit(&mut self, ask: Ask) {
        let (tag, range) = (ask.tag, ask.range.clone());
        let bytes = match ask.part {
            Part::Read => range.end.saturating_sub(range.start),
            Part::Digest(_) => DIGEST_BYTES as u64,
            Part::Change { .. } | Part::Copy { .. } | Part::Flush => 0,
            Part::Miss(_) | Part::Regained(_) | Part::Returned(_) => 0,
            Part::Welcome(_) | Part::Settled(_) | Part::Lacks(..) | Part::Epoch(_) => 0,
        };
        match self.encoder.ask(ask, &mut self.out) {
            Ok(()) => drop(self.open.insert(tag, bytes)),
            Err(failure) => self.failed.push(Done { tag, outcome: Err(failure) }),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Done>) -> Poll<Result<(), Broken>> {
        if self.over {
            self.out.clear();
            return Poll::Pending;
        }
        let before = done.len();
        done.append(&mut self.failed);
        if self.broken.is_none() {
            let sent = outbox::send(&mut self.out, cx, &mut self.send).map_err(SessionError::Stream);
            // Answers that have arrived still count, even if the stream accepts nothing more.
            self.broken = self.take(cx, done).and(sent.map(drop)).err();
        }
        if done.len() > before {
            if self.broken.is_some() {
                cx.waker().wake_by_ref();
            }
            return Poll::Ready(Ok(()));
        }
        let Some(why) = self.broken.take() else { return Poll::Pending };
        self.over = true;
        self.out.clear();
        Poll::Ready(Err(Broken { why: format!("{} on {}: {why}", self.replica, self.node) }))
    }
}

async fn hear(recv: &mut RecvStream) -> Result<Vec<u8>, StreamError> {
    let mut bytes = [0; 4];
    recv.read_exact(&mut bytes).await?;
    let bytes = u32::from_le_bytes(bytes) as usize;
    // Read as it arrives: the announced length reserves no memory.
    let mut body = Vec::new();
    while body.len() < bytes.min(Limit::State.bytes()) {
        let chunk = recv.read_chunk(bytes - body.len()).await?.ok_or(StreamError::Ended)?;
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

impl std::fmt::Debug for Remote {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Remote").field("node", &self.node).field("replica", &self.replica).finish_non_exhaustive()
    }
}
