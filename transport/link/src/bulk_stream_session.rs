//! Sessions: long-lived streams in both directions on a bulk connection. The receiver accepts or refuses first, so
//! that a refusal is an error with a reason; from then on the session defines its own protocol.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use pollux_wire::{
    limits::{self, SESSION_HEADER_BYTES_MAX},
    rpc_headers::{RpcRequestHeader, RpcStreamKind},
};
use tokio::time::{Instant, timeout_at};

use crate::{
    congestion::CongestionHandle,
    dial::{self, PeerAddress, PeerConnection},
    endpoint::QuicEndpoint,
    error::PeerSessionOpenError,
    framing::{self, RpcResponse, RpcResponseReadError},
    lane::COPY_CONNECTIONS,
    service_trait::TrafficClass,
    stream::{self, PeerLinkStreamError, RecvStream, SendStream},
};

impl QuicEndpoint {
    /// Opens a session of this kind. Streams with a higher `priority` go first on their connection: control sessions
    /// above page sessions. `deadline` limits the opening, not the session.
    ///
    /// # Errors
    /// If the peer cannot be reached in time or refuses.
    pub async fn open(
        &self,
        to: &PeerAddress,
        kind: u16,
        header: Bytes,
        priority: i32,
        deadline: Duration,
    ) -> Result<(SendStream, RecvStream), PeerSessionOpenError> {
        let node = to.node;
        if header.len() > SESSION_HEADER_BYTES_MAX {
            let limit_bytes = SESSION_HEADER_BYTES_MAX;
            return Err(PeerSessionOpenError::TooLarge { kind, size_bytes: header.len(), limit_bytes });
        }
        let deadline = deadline.min(limits::DEADLINE_MAX);
        let until = Instant::now() + deadline;

        // A connection that was dead before anything was sent is replaced once.
        let mut lost = PeerLinkStreamError::Closed;
        for _ in 0..2 {
            let key = self.connection_key(node, TrafficClass::Bulk);
            let connection = dial::connection(self.shared(), to, key, until)
                .await
                .map_err(|source| PeerSessionOpenError::Dial { node, kind, source })?;
            let request = framing::request_header(RpcStreamKind::Session, kind, &header, until);
            let opened = timeout_at(until, request_session(&connection, request, header.clone(), priority)).await;
            match opened.map_err(|_| PeerSessionOpenError::Deadline { node, kind, deadline })? {
                Ok((mut send, recv, RpcResponse::Done(_))) => {
                    send.congestion = CongestionHandle::of(connection.quinn.congestion_state());
                    return Ok((send, recv));
                }
                Ok((_, _, RpcResponse::Fault(fault) | RpcResponse::Refused(fault))) => {
                    return Err(PeerSessionOpenError::Refused { node, kind, fault });
                }
                Err(PeerSessionRequestError::NotOpened(error)) => lost = error,
                Err(PeerSessionRequestError::Response(RpcResponseReadError::Stream(source))) => {
                    return Err(PeerSessionOpenError::Lost { node, kind, source });
                }
                Err(PeerSessionRequestError::Response(
                    RpcResponseReadError::Malformed | RpcResponseReadError::TooLarge { .. },
                )) => {
                    return Err(PeerSessionOpenError::Malformed { node, kind });
                }
            }
        }
        Err(PeerSessionOpenError::Lost { node, kind, source: lost })
    }

    /// Like [`Self::open`], but tries once more if the connection is lost, as that to a restarted daemon is at its
    /// first use. The peer may see both requests.
    ///
    /// # Errors
    /// If the peer cannot be reached in time or refuses.
    pub async fn open_with_retry(
        &self,
        to: &PeerAddress,
        kind: u16,
        header: Bytes,
        priority: i32,
        deadline: Duration,
    ) -> Result<(SendStream, RecvStream), PeerSessionOpenError> {
        match self.open(to, kind, header.clone(), priority, deadline).await {
            Err(PeerSessionOpenError::Lost { .. }) => self.open(to, kind, header, priority, deadline).await,
            opened => opened,
        }
    }

    /// Opens the same session on each of the [`COPY_CONNECTIONS`], like [`Self::open_with_retry`].
    ///
    /// # Errors
    /// If any of them cannot be opened.
    pub async fn open_copy_streams(
        &self,
        to: &PeerAddress,
        kind: u16,
        header: Bytes,
        priority: i32,
        deadline: Duration,
    ) -> Result<Vec<(SendStream, RecvStream)>, PeerSessionOpenError> {
        let open =
            async |stream| self.for_copy(stream).open_with_retry(to, kind, header.clone(), priority, deadline).await;
        try_join_all((0..COPY_CONNECTIONS).map(open)).await
    }
}

enum PeerSessionRequestError {
    /// The connection gave no stream, so nothing was sent.
    NotOpened(PeerLinkStreamError),
    Response(RpcResponseReadError),
}

async fn request_session(
    connection: &PeerConnection,
    request: RpcRequestHeader,
    header: Bytes,
    priority: i32,
) -> Result<(SendStream, RecvStream, RpcResponse), PeerSessionRequestError> {
    let streams = connection.quinn.open_bi().await.map_err(|error| PeerSessionRequestError::NotOpened(error.into()))?;
    let (mut send, mut recv) = stream::wrap_session(streams, &connection.in_use);
    send.set_priority(priority);

    match framing::write_request(&mut send, request, header).await {
        // The receiver does not want the rest; its answer has the reason.
        Ok(()) | Err(PeerLinkStreamError::Abandoned(_)) => {}
        Err(error) => return Err(PeerSessionRequestError::Response(RpcResponseReadError::Stream(error))),
    }

    // An acceptance has no body.
    let answer = framing::read_response(&mut recv, 0).await.map_err(PeerSessionRequestError::Response)?;
    Ok((send, recv, answer))
}
