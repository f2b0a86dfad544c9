//! RPC calls: one request and one response on a dedicated stream. Without a response, the caller has to know whether
//! the call may have run. A receiver executes only complete requests, so a failure before the last byte is handed to
//! the transport means *definitely not executed*; after that the outcome is *unknown* (safety rule 2).

use std::time::Duration;

use bytes::Bytes;
use pollux_wire::{
    limits,
    rpc_headers::{RpcRequestHeader, RpcStreamKind},
    rpc_method_numbers as methods,
};
use tokio::time::{Instant, timeout_at};

use crate::{
    dial::{self, PeerAddress},
    endpoint::QuicEndpoint,
    error::{RpcCallError, RpcNotSentReason, RpcUnknownOutcomeReason},
    framing::{self, RpcResponse, RpcResponseReadError},
    service_trait::TrafficClass,
    stream::{self, DEADLINE, PeerLinkStreamError, RecvStream, SendStream},
};

impl QuicEndpoint {
    /// Calls a peer and waits for the answer, for at most `deadline` (and never longer than [`limits::DEADLINE_MAX`]),
    /// including the time to open a connection. The peer stops serving the call at the deadline. Dropping the future
    /// abandons the call, whose outcome is then unknown.
    ///
    /// # Errors
    /// The error shows whether the call may have been executed: [`RpcCallError::is_unknown`].
    pub async fn call(
        &self,
        to: &PeerAddress,
        class: TrafficClass,
        method: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RpcCallError> {
        let deadline = deadline.min(limits::DEADLINE_MAX);
        let until = Instant::now() + deadline;
        let limit_bytes = methods::limit(method).bytes();
        if body.len() > limit_bytes {
            return Err(RpcCallError::TooLarge { method, size_bytes: body.len(), limit_bytes });
        }

        let node = to.node;
        let sent = self.connect_and_send(to, class, method, body, deadline, until).await;
        let (mut send, recv) = sent.map_err(|reason| RpcCallError::NotSent { node, method, reason })?;

        // The receiver may have the whole request, so no failure from here on shows that it was not executed.
        let answer = await_response(&mut send, recv, deadline, until, limit_bytes).await;
        match answer.map_err(|reason| RpcCallError::Unknown { node, method, reason })? {
            RpcResponse::Done(body) => Ok(body),
            RpcResponse::Fault(fault) => Err(RpcCallError::Fault { node, method, fault }),
            RpcResponse::Refused(fault) => Err(RpcCallError::Refused { node, method, fault }),
        }
    }

    /// Sends the whole request. If the connection turns out to be dead it is replaced once; nothing was executed, so
    /// sending again is safe.
    async fn connect_and_send(
        &self,
        to: &PeerAddress,
        class: TrafficClass,
        method: u16,
        body: Bytes,
        deadline: Duration,
        until: Instant,
    ) -> Result<(SendStream, RecvStream), RpcNotSentReason> {
        let mut lost = PeerLinkStreamError::Closed;
        for _ in 0..2 {
            let key = self.connection_key(to.node, class);
            let connection = dial::connection(self.shared(), to, key, until).await?;
            let header = framing::request_header(RpcStreamKind::Call, method, &body, until);
            match timeout_at(until, send_request(&connection.quinn, header, body.clone())).await {
                Ok(Ok(streams)) => return Ok(streams),
                Ok(Err(error)) => lost = error,
                Err(_) => return Err(RpcNotSentReason::Deadline(deadline)),
            }
        }
        Err(RpcNotSentReason::Lost(lost))
    }
}

async fn send_request(
    connection: &quinn::Connection,
    header: RpcRequestHeader,
    body: Bytes,
) -> Result<(SendStream, RecvStream), PeerLinkStreamError> {
    let (mut send, recv) = stream::wrap(connection.open_bi().await?);
    match framing::write_request(&mut send, header, body).await {
        // The receiver does not want the rest; its answer has the reason.
        Ok(()) | Err(PeerLinkStreamError::Abandoned(_)) => {}
        Err(error) => return Err(error),
    }
    // Fails only if the receiver has stopped the stream, as above.
    let _ = send.finish();
    Ok((send, recv))
}

async fn await_response(
    send: &mut SendStream,
    mut recv: RecvStream,
    deadline: Duration,
    until: Instant,
    limit_bytes: usize,
) -> Result<RpcResponse, RpcUnknownOutcomeReason> {
    match timeout_at(until, framing::read_response(&mut recv, limit_bytes)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(RpcResponseReadError::Stream(error))) => Err(RpcUnknownOutcomeReason::Lost(error)),
        Ok(Err(RpcResponseReadError::Malformed)) => Err(RpcUnknownOutcomeReason::Malformed),
        Ok(Err(RpcResponseReadError::TooLarge { size_bytes })) => {
            Err(RpcUnknownOutcomeReason::TooLarge { size_bytes, limit_bytes })
        }
        Err(_) => {
            send.reset(DEADLINE);
            recv.stop(DEADLINE);
            Err(RpcUnknownOutcomeReason::Deadline(deadline))
        }
    }
}
