//! RPC calls: one request and one response on a dedicated stream. Without a response, the caller has to know whether
//! the call may have run. A receiver executes only complete requests, so a failure before the last byte is handed to
//! the transport means *definitely not executed*; after that the outcome is *unknown* (safety rule 2).

use std::time::Duration;

use bytes::Bytes;
use pollux_wire::{
    frame::{RequestHeader, StreamKind},
    limits, method as methods,
};
use tokio::time::{Instant, timeout_at};

use crate::{
    dial::{self, PeerAddress},
    endpoint::Endpoint,
    error::{CallError, NotSent, Unknown},
    framing::{self, ResponseError, RpcResponse},
    service::TrafficClass,
    stream::{DEADLINE, RecvStream, SendStream, StreamError},
};

impl Endpoint {
    /// Calls a peer and waits for the answer, for at most `deadline` (and never longer than [`limits::DEADLINE_MAX`]),
    /// including the time to open a connection. The peer stops serving the call at the deadline. Dropping the future
    /// abandons the call, whose outcome is then unknown.
    ///
    /// # Errors
    /// The error shows whether the call may have been executed: [`CallError::is_unknown`].
    pub async fn call(
        &self,
        to: &PeerAddress,
        class: TrafficClass,
        method: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let deadline = deadline.min(limits::DEADLINE_MAX);
        let until = Instant::now() + deadline;
        let limit_bytes = methods::limit(method).bytes();
        if body.len() > limit_bytes {
            return Err(CallError::TooLarge { method, size_bytes: body.len(), limit_bytes });
        }
        let (mut send, recv) = self
            .send(to, class, method, body, deadline, until)
            .await
            .map_err(|reason| CallError::NotSent { node: to.node, method, reason })?;
        let answer = await_response(&mut send, recv, deadline, until, limit_bytes).await;
        let node = to.node;
        match answer.map_err(|reason| CallError::Unknown { node, method, reason })? {
            RpcResponse::Done(body) => Ok(body),
            RpcResponse::Fault(fault) => Err(CallError::Fault { node, method, fault }),
            RpcResponse::Refused(fault) => Err(CallError::Refused { node, method, fault }),
        }
    }

    /// Sends the whole request. If the connection turns out to be dead it is replaced once; nothing was executed, so
    /// sending again is safe.
    async fn send(
        &self,
        to: &PeerAddress,
        class: TrafficClass,
        method: u16,
        body: Bytes,
        deadline: Duration,
        until: Instant,
    ) -> Result<(SendStream, RecvStream), NotSent> {
        let mut lost = None;
        for _ in 0..2 {
            let connection = dial::connection(self.shared(), to, class, until).await?;
            let left = until.saturating_duration_since(Instant::now());
            let opening = RequestHeader {
                kind: StreamKind::Call,
                method,
                body_bytes: u32::try_from(body.len()).unwrap_or(u32::MAX),
                timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            };
            match timeout_at(until, request(&connection, opening, body.clone())).await {
                Ok(Ok(streams)) => return Ok(streams),
                Ok(Err(error)) => lost = Some(error),
                Err(_) => return Err(NotSent::Deadline(deadline)),
            }
        }
        Err(NotSent::Lost(lost.unwrap_or(StreamError::Closed)))
    }
}

async fn request(
    connection: &quinn::Connection,
    opening: RequestHeader,
    body: Bytes,
) -> Result<(SendStream, RecvStream), StreamError> {
    let (send, recv) = connection.open_bi().await.map_err(|error| StreamError::Lost(error.to_string()))?;
    let (mut send, recv) = (SendStream::new(send), RecvStream::new(recv));
    match framing::write_request(&mut send, opening, body).await {
        // The receiver does not want the rest; its answer has the reason.
        Ok(()) | Err(StreamError::Abandoned(_)) => {}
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
) -> Result<RpcResponse, Unknown> {
    match timeout_at(until, framing::read_response(&mut recv, limit_bytes)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(ResponseError::Stream(error))) => Err(Unknown::Lost(error)),
        Ok(Err(ResponseError::Malformed)) => Err(Unknown::Malformed),
        Ok(Err(ResponseError::TooLarge { size_bytes })) => Err(Unknown::TooLarge { size_bytes, limit_bytes }),
        Err(_) => {
            send.reset(DEADLINE);
            recv.stop(DEADLINE);
            Err(Unknown::Deadline(deadline))
        }
    }
}
