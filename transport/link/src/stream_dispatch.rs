//! Dispatches the streams of an incoming connection. Each is one exchange on its own task: the header is read, role,
//! membership and size are checked, and only then is the service called.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use pollux_wire::{
    limits, rpc_error_codes,
    rpc_headers::{RpcRequestHeader, RpcStreamKind},
    rpc_method_numbers as methods,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout, timeout_at},
};

use crate::{
    congestion::CongestionHandle,
    endpoint::EndpointState,
    framing::{self, RpcResponse},
    peer_role::AllowedPeerRoles,
    service_trait::{RpcErrorReply, TrafficClass, VerifiedPeer},
    stream::{self, DEADLINE, PeerLinkStreamError, RecvStream, SendStream},
    stream_allowance::StreamAllowance,
};

/// Timeout for a stream's header, which should arrive immediately.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a call continues after its caller's deadline, so that the caller's own deadline expires first and is
/// reported.
const GRACE: Duration = Duration::from_millis(100);
/// Timeout for writing a response, which the peer may no longer want.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// One connection of a peer.
struct InboundConnection {
    shared: Arc<EndpointState>,
    peer: VerifiedPeer,
    class: TrafficClass,
    calls: Semaphore,
    sessions: Semaphore,
    allowance: Mutex<StreamAllowance>,
    congestion: Option<CongestionHandle>,
}

/// Serves a connection until it ends.
pub(crate) async fn serve(
    shared: Arc<EndpointState>,
    connection: quinn::Connection,
    peer: VerifiedPeer,
    class: TrafficClass,
) {
    let calls = Semaphore::new(shared.limits.calls_per_connection);
    let sessions = Semaphore::new(shared.limits.sessions_per_connection);
    let congestion = CongestionHandle::of(connection.congestion_state());
    let allowance = Mutex::new(StreamAllowance::new(connection.clone()));
    let inbound = Arc::new(InboundConnection { shared, peer, class, calls, sessions, allowance, congestion });
    tracing::debug!(node = %peer.node, address = %peer.address, ?class, "a peer connected");

    // The transport limits the number of these tasks, since a peer has a limited number of streams.
    while let Ok((send, recv)) = connection.accept_bi().await.map(stream::wrap) {
        // Only a bulk connection has sessions. Each open stream's task holds one reference.
        if class == TrafficClass::Bulk {
            inbound.allowance.lock().grow_for(Arc::strong_count(&inbound));
        }
        let task_inbound = inbound.clone();
        let stop = inbound.shared.stop.clone();
        let task = async move { stop.run_until_cancelled(task_inbound.serve_stream(send, recv)).await };
        inbound.shared.tasks.spawn(task);
    }
}

impl InboundConnection {
    async fn serve_stream(&self, mut send: SendStream, mut recv: RecvStream) {
        let request = match timeout(HEADER_TIMEOUT, framing::read_request_header(&mut recv)).await {
            Ok(Ok(Some(request))) => request,
            // A peer that is gone or has given up does not violate the protocol.
            Ok(Err(PeerLinkStreamError::Lost(_) | PeerLinkStreamError::Abandoned(_))) => return,
            Ok(Ok(None) | Err(PeerLinkStreamError::Ended | PeerLinkStreamError::Closed)) | Err(_) => {
                self.shared.counters.malformed.increment();
                tracing::warn!(node = %self.peer.node, "a stream does not begin with a header");
                return;
            }
        };
        if let Err(fault) = self.check(request) {
            tracing::warn!(node = %self.peer.node, opening = ?request, %fault, "refused");
            self.respond(&mut send, RpcResponse::Refused(fault)).await;
            return;
        }
        match request.kind {
            RpcStreamKind::Call => self.serve_call(request, send, recv).await,
            RpcStreamKind::Session => self.serve_session(request, send, recv).await,
            RpcStreamKind::Join => unreachable!("a join was refused by the check"),
        }
    }

    /// Checks whether the service may get the exchange.
    fn check(&self, request: RpcRequestHeader) -> Result<(), RpcErrorReply> {
        let VerifiedPeer { node, role, .. } = self.peer;
        let counters = &self.shared.counters;
        let method = request.method;
        // Checked for each stream, because a node may be removed while its connection is open.
        if !self.shared.service.admits(node) {
            counters.not_admitted.increment();
            let text = format!("{node} is no longer part of the cluster");
            return Err(RpcErrorReply::new(rpc_error_codes::NOT_ADMITTED, text));
        }

        let (what, roles, limit_bytes) = match request.kind {
            RpcStreamKind::Call => ("call", self.shared.service.allowed(method), methods::limit(method).bytes()),
            RpcStreamKind::Session if self.class == TrafficClass::Bulk => {
                ("session", self.shared.service.allowed_session(method), limits::SESSION_HEADER_BYTES_MAX)
            }
            RpcStreamKind::Session | RpcStreamKind::Join => ("exchange on this connection", AllowedPeerRoles::None, 0),
        };
        if roles == AllowedPeerRoles::None {
            counters.unknown_method.increment();
            return Err(RpcErrorReply::new(rpc_error_codes::METHOD, format!("there is no {what} {method}")));
        }
        if !roles.allows(role) {
            counters.wrong_role.increment();
            let text = format!("{what} {method} is not allowed for {node}, which is a {role}");
            return Err(RpcErrorReply::new(rpc_error_codes::ROLE, text));
        }

        let fits = usize::try_from(request.body_bytes).is_ok_and(|size_bytes| size_bytes <= limit_bytes);
        if !fits {
            counters.oversize.increment();
            let size_bytes = request.body_bytes;
            let text = format!("{what} {method} has {size_bytes} bytes, the limit is {limit_bytes}");
            return Err(RpcErrorReply::new(rpc_error_codes::TOO_LARGE, text));
        }
        Ok(())
    }

    async fn serve_call(&self, request: RpcRequestHeader, mut send: SendStream, mut recv: RecvStream) {
        self.allowance.lock().grow_for_calls();
        let until = Instant::now() + caller_timeout(request);
        let Some((body, permit)) = self.admit(request, &self.calls, &mut send, &mut recv, until).await else { return };

        self.shared.counters.calls_served.increment();
        let served = self.shared.service.call(self.peer, self.class, request.method, body);
        let response = match timeout_at(until + GRACE, served).await {
            Ok(Ok(body)) => self.check_response_size(request.method, body),
            Ok(Err(fault)) => RpcResponse::Fault(fault),
            Err(_) => {
                self.shared.counters.overdue.increment();
                tracing::warn!(node = %self.peer.node, method = request.method, "aborted a call: deadline exceeded");
                // The call may have had an effect, so the caller gets no refusal: its outcome stays unknown.
                send.reset(DEADLINE);
                return;
            }
        };
        drop(permit);
        self.respond(&mut send, response).await;
    }

    async fn serve_session(&self, request: RpcRequestHeader, mut send: SendStream, mut recv: RecvStream) {
        let until = Instant::now() + caller_timeout(request);
        let Some((header, _permit)) = self.admit(request, &self.sessions, &mut send, &mut recv, until).await else {
            return;
        };
        if framing::write_response(&mut send, RpcResponse::Done(Bytes::new())).await.is_err() {
            return; // The peer has given up already.
        }
        self.shared.counters.sessions_served.increment();
        send.congestion = self.congestion.clone();
        self.shared.service.session(self.peer, request.method, header, send, recv).await;
    }

    /// Reads the body and waits for a free slot. `None`: refused or abandoned.
    async fn admit<'a>(
        &self,
        request: RpcRequestHeader,
        slots: &'a Semaphore,
        send: &mut SendStream,
        recv: &mut RecvStream,
        until: Instant,
    ) -> Option<(Bytes, SemaphorePermit<'a>)> {
        let size_bytes = usize::try_from(request.body_bytes).ok()?;
        // Abandoned, lost, or too slow: nobody waits for an answer.
        let Ok(Ok(body)) = timeout_at(until, framing::read_body(recv, size_bytes)).await else { return None };

        // Half of the time that is left: a refusal that arrives before the deadline tells the caller that nothing was
        // done.
        let left = until.saturating_duration_since(Instant::now());
        match timeout(left / 2, slots.acquire()).await {
            Ok(permit) => Some((body, permit.ok()?)),
            Err(_) => {
                self.shared.counters.busy.increment();
                let text = format!("{} has reached its limit of concurrent requests here", self.peer.node);
                let refusal = RpcErrorReply::new(rpc_error_codes::BUSY, text);
                self.respond(send, RpcResponse::Refused(refusal)).await;
                None
            }
        }
    }

    fn check_response_size(&self, method: u16, body: Bytes) -> RpcResponse {
        let limit_bytes = methods::limit(method).bytes();
        if body.len() <= limit_bytes {
            return RpcResponse::Done(body);
        }

        // A fault and not a refusal, since a refusal promises that the call was not executed.
        self.shared.counters.oversize.increment();
        let size_bytes = body.len();
        let text =
            format!("call {method} was executed, but its response has {size_bytes} bytes, the limit is {limit_bytes}");
        RpcResponse::Fault(RpcErrorReply::new(rpc_error_codes::ANSWER_TOO_LARGE, text))
    }

    async fn respond(&self, send: &mut SendStream, response: RpcResponse) {
        let written = timeout(RESPONSE_TIMEOUT, framing::write_response(send, response)).await;
        if matches!(written, Ok(Ok(()))) {
            // Fails only if the caller has stopped the stream, and then it does not want the answer.
            let _ = send.finish();
        }
    }
}

fn caller_timeout(request: RpcRequestHeader) -> Duration {
    Duration::from_millis(request.timeout_ms.into()).min(limits::DEADLINE_MAX)
}
