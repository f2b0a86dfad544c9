//! Incoming connections: accepts them, runs the handshake, and passes their streams to the service. One task per
//! connection and one per stream, all under the endpoint's tracker; they end with the connection or the endpoint.

use std::{sync::Arc, time::Duration};

use quinn::{ConnectionError, TransportErrorCode, crypto::rustls::HandshakeData};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::{
    dial::verified_claims,
    dial_errors::{HandshakeCloseReason, classify_close},
    endpoint::EndpointState,
    hello::{self, ExpectedPeer},
    join_server,
    service_trait::{TrafficClass, VerifiedPeer},
    stream_dispatch,
    tls::{ALPN_JOIN, ALPN_NODE},
};

/// Timeout for a peer to complete TLS and the hello. Longer than any dial, so that the dialling side gives up first.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Accepts connections until the endpoint closes.
pub(crate) async fn accept(shared: Arc<EndpointState>, quinn: quinn::Endpoint) {
    let handshakes = Arc::new(Semaphore::new(shared.limits.handshakes));
    let connections = Arc::new(Semaphore::new(shared.limits.connections));
    let joins = Arc::new(Semaphore::new(shared.limits.joins));
    loop {
        let incoming = tokio::select! {
            () = shared.stop.cancelled() => return,
            incoming = quinn.accept() => incoming,
        };
        let Some(incoming) = incoming else { return };
        let from = shared.links.real_address(incoming.remote_address());
        let permits = (handshakes.clone().try_acquire_owned(), connections.clone().try_acquire_owned());
        let (Ok(handshake), Ok(connection)) = permits else {
            shared.counters.busy.increment();
            tracing::warn!(%from, "refused a connection: the limit is reached");
            incoming.refuse();
            continue;
        };
        // Under load, an address has to be validated before it costs a handshake.
        if handshakes.available_permits() < shared.limits.handshakes / 2 && !incoming.remote_address_validated() {
            if let Err(error) = incoming.retry() {
                error.into_incoming().refuse();
            }
            continue;
        }
        match incoming.accept() {
            Ok(connecting) => {
                let served = serve(shared.clone(), connecting, handshake, joins.clone());
                let stop = shared.stop.clone();
                shared.tasks.spawn(async move {
                    let _connection = connection;
                    stop.run_until_cancelled(served).await;
                });
            }
            Err(error) => {
                shared.counters.garbage.increment();
                tracing::debug!(%from, %error, "a first datagram did not start a connection");
            }
        }
    }
}

async fn serve(
    shared: Arc<EndpointState>,
    connecting: quinn::Connecting,
    handshake: OwnedSemaphorePermit,
    joins: Arc<Semaphore>,
) {
    let from = shared.links.real_address(connecting.remote_address());
    let connection = match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            count_failure(&shared, &error);
            if shared.rejection_log.is_due(from.ip()) {
                tracing::warn!(%from, %error, "a connection failed during setup; logged once a minute per host");
            }
            return;
        }
        Err(_) => {
            shared.counters.handshakes_failed.increment();
            return;
        }
    };
    let Some(mut expected) = identify(&shared, &connection) else {
        connection.close(1_u32.into(), b"not identified");
        return;
    };
    let mut join_permit = None;
    if let ExpectedPeer::Joiner { busy } = &mut expected {
        join_permit = joins.try_acquire().ok();
        *busy = join_permit.is_none();
    }
    let purpose = match timeout(HANDSHAKE_TIMEOUT, hello::receive(&shared, &connection, &expected)).await {
        Ok(Ok(Some(purpose))) => purpose,
        Ok(Ok(None)) => {
            connection.close(1_u32.into(), b"refused");
            return;
        }
        Ok(Err(error)) => {
            shared.counters.handshakes_failed.increment();
            tracing::debug!(%from, ?error, "a connection failed during the handshake");
            return;
        }
        Err(_) => {
            shared.counters.handshakes_failed.increment();
            connection.close(1_u32.into(), b"no greeting");
            return;
        }
    };
    drop(handshake);
    shared.counters.connections_accepted.increment();
    let class = hello::class(purpose).unwrap_or(TrafficClass::Bulk);
    match expected {
        ExpectedPeer::Joiner { .. } => join_server::serve(&shared, &connection).await,
        ExpectedPeer::Peer(peer) => stream_dispatch::serve(shared, connection, peer, class).await,
    }
    drop(join_permit);
}

/// Identifies the peer, by protocol and certificate.
fn identify(shared: &EndpointState, connection: &quinn::Connection) -> Option<ExpectedPeer> {
    let protocol = connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol?;
    if protocol == ALPN_JOIN {
        return Some(ExpectedPeer::Joiner { busy: false });
    }
    let claims = verified_claims(connection).filter(|_| protocol == ALPN_NODE);
    let Some(claims) = claims.filter(|claims| claims.cluster == shared.identity.cluster()) else {
        shared.counters.unauthenticated.increment();
        tracing::warn!(from = %connection.remote_address(), "refused a connection without a node's certificate");
        return None;
    };
    let address = shared.links.real_address(connection.remote_address());
    Some(ExpectedPeer::Peer(VerifiedPeer { node: claims.node, role: claims.role, address }))
}

fn count_failure(shared: &EndpointState, error: &ConnectionError) {
    // If this side rejects a certificate the code is an alert from 42 to 48, and the verifier has counted it.
    let rejected_here = |code| (42..=48).any(|alert| code == TransportErrorCode::crypto(alert));
    match error {
        ConnectionError::TransportError(error) if rejected_here(error.code) => {}
        ConnectionError::ConnectionClosed(close) => match classify_close(close.error_code) {
            HandshakeCloseReason::UnknownCa => shared.counters.wrong_cluster.increment(),
            HandshakeCloseReason::WrongName => shared.counters.wrong_identity.increment(),
            HandshakeCloseReason::Busy | HandshakeCloseReason::NoProtocol | HandshakeCloseReason::Other => {
                shared.counters.handshakes_failed.increment()
            }
        },
        ConnectionError::VersionMismatch
        | ConnectionError::TransportError(_)
        | ConnectionError::ApplicationClosed(_)
        | ConnectionError::Reset
        | ConnectionError::TimedOut
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => shared.counters.handshakes_failed.increment(),
    }
}
