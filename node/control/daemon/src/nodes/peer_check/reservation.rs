//! Keeps checks apart. Each reserves both of its nodes, since two checks of one node would share its link and disks.

use std::time::Duration;

use bytes::Bytes;
use pollux_api::{ApiError, ErrorCode};
use pollux_link::{PeerAddress, QuicEndpoint, RecvStream, SendStream};
use pollux_state::node::Node;
use pollux_wire::rpc_method_numbers::CHECK_RESERVATION;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

/// Maximum time for each step of reserving or releasing a peer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// The peer's reply if it is reserved now. A busy one replies with any other byte.
const RESERVED: u8 = 1;

static MEASURING: Semaphore = Semaphore::const_new(1);

/// This node and a peer. Dropping it releases both, the peer a moment later.
pub(super) struct Reservation {
    _own: SemaphorePermit<'static>,
    send: SendStream,
    recv: RecvStream,
}

impl Reservation {
    pub(super) async fn acquire(endpoint: &QuicEndpoint, peer: &Node) -> Result<Self, ApiError> {
        let own = MEASURING.try_acquire().map_err(|_| busy(endpoint.identity().name()))?;
        let to = PeerAddress { node: peer.id, address: peer.address };
        let opened = endpoint.open_with_retry(&to, CHECK_RESERVATION, Bytes::new(), 0, REPLY_TIMEOUT).await;
        let (send, mut recv) = opened.map_err(|_| no_response(&peer.name))?;

        let mut reply = [0];
        match timeout(REPLY_TIMEOUT, recv.read_exact(&mut reply)).await {
            Ok(Ok(())) if reply == [RESERVED] => Ok(Self { _own: own, send, recv }),
            Ok(Ok(())) => Err(busy(&peer.name)),
            Ok(Err(_)) | Err(_) => Err(no_response(&peer.name)),
        }
    }

    /// Waits until the peer is free, so that a script can start its next check at once.
    pub(super) async fn release(mut self) {
        // If either fails, the peer is released with the connection.
        let _ = self.send.finish();
        let _ = timeout(REPLY_TIMEOUT, self.recv.read_chunk(1)).await;
    }
}

/// Reserves this node until the stream ends. The peer reports any failure.
pub(crate) async fn serve_reservation(mut send: SendStream, mut recv: RecvStream) {
    let permit = MEASURING.try_acquire();
    let reply = if permit.is_ok() { RESERVED } else { 0 };
    if send.write_all(&[reply]).await.is_ok() {
        let _ = recv.read_chunk(1).await;
    }
    drop(permit);
    let _ = send.finish();
}

fn busy(name: &str) -> ApiError {
    ApiError::new(ErrorCode::OperationInProgress, format!("another check is measuring {name}"))
        .node(name)
        .hint("try again in a few seconds")
}

pub(super) fn no_response(name: &str) -> ApiError {
    ApiError::new(ErrorCode::NodeUnreachable, format!("{name} does not respond")).node(name)
}
