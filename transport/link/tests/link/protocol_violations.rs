//! Peers with a valid certificate that violate the protocol. They write raw bytes instead of using an endpoint.

use futures::FutureExt as _;
use pollux_link::PeerMembershipRole;
use pollux_wire::{
    VERSION,
    handshake::{ConnectionPurpose, HELLO_REPLY_BYTES, HandshakeVerdict, HelloReply, PeerHandshakeHello},
    id::{ClusterId, NodeId},
    limits, rpc_error_codes,
    rpc_headers::{RESPONSE_HEADER_BYTES, RpcRequestHeader, RpcResponseHeader, RpcResponseStatus, RpcStreamKind},
};

use crate::harness::*;

fn hello() -> PeerHandshakeHello {
    let cluster = ClusterId([1; 16]);
    PeerHandshakeHello { version: VERSION, purpose: ConnectionPurpose::Bulk, cluster, node: NodeId(2) }
}

async fn send_hello(connection: &quinn::Connection, hello: &[u8]) -> HelloReply {
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(hello).await.unwrap();
    send.finish().unwrap();
    let mut answer = [0; HELLO_REPLY_BYTES];
    recv.read_exact(&mut answer).await.unwrap();
    HelloReply::parse(answer, VERSION).unwrap()
}

async fn send_raw(connection: &quinn::Connection, bytes: &[u8]) -> Option<RpcResponseHeader> {
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    send.finish().unwrap();
    let mut response = [0; RESPONSE_HEADER_BYTES];
    recv.read_exact(&mut response).await.ok()?;
    Some(RpcResponseHeader::parse(response).unwrap())
}

#[tokio::test]
async fn hello_that_contradicts_its_certificate_is_refused() {
    let authority = authority(1);
    let node = start(&authority, 1, PeerMembershipRole::Member);
    let own = identity(&authority, 2, PeerMembershipRole::Member);
    let try_hello = async |bytes: &[u8]| {
        let (_endpoint, connecting) = connect(Some(&own), &node);
        let connection = connecting.await.unwrap();
        let answer = send_hello(&connection, bytes).await;
        connection.closed().await;
        answer.verdict
    };

    for (hello, verdict) in [
        (PeerHandshakeHello { node: NodeId(3), ..hello() }, HandshakeVerdict::WrongIdentity),
        (PeerHandshakeHello { purpose: ConnectionPurpose::Join, ..hello() }, HandshakeVerdict::WrongIdentity),
        (PeerHandshakeHello { cluster: ClusterId([9; 16]), ..hello() }, HandshakeVerdict::WrongCluster),
    ] {
        assert_eq!(try_hello(&hello.to_bytes()).await, verdict, "{hello:?}");
    }
    assert_eq!(try_hello(b"GET / HTTP/1.1\r\nHost: example\r\n\r\n").await, HandshakeVerdict::WrongIdentity);

    let counters = node.endpoint.counters();
    assert_eq!((counters.wrong_identity, counters.wrong_cluster, counters.malformed), (2, 1, 1));
    assert_eq!(counters.connections_accepted, 0);
}

#[tokio::test]
async fn sizes_and_kinds_are_checked_by_the_receiver_too() {
    let authority = authority(1);
    let node = start(&authority, 1, PeerMembershipRole::Member);
    let (_endpoint, connecting) = connect(Some(&identity(&authority, 2, PeerMembershipRole::Member)), &node);
    let connection = connecting.await.unwrap();
    assert_eq!(send_hello(&connection, &hello().to_bytes()).await.verdict, HandshakeVerdict::Accepted);
    let header = RpcRequestHeader { kind: RpcStreamKind::Call, method: ECHO, body_bytes: 0, timeout_ms: 1000 };
    let over = |limit_bytes: usize| u32::try_from(limit_bytes + 1).unwrap();

    // Declaring an oversized body is enough; it need not be sent.
    for (kind, method, body_bytes, code) in [
        (RpcStreamKind::Call, ECHO, over(limits::CONTROL_BYTES_MAX), rpc_error_codes::TOO_LARGE),
        (RpcStreamKind::Session, MIRROR, over(limits::SESSION_HEADER_BYTES_MAX), rpc_error_codes::TOO_LARGE),
        (RpcStreamKind::Join, ECHO, 0, rpc_error_codes::METHOD),
    ] {
        let response = send_raw(&connection, &RpcRequestHeader { kind, method, body_bytes, ..header }.to_bytes()).await;
        assert_eq!(response.unwrap().status, RpcResponseStatus::Refused(code), "{kind:?}");
    }
    assert!(send_raw(&connection, &[0xff; 40]).await.is_none(), "no header, no answer");
    assert!(send_raw(&connection, &[1]).await.is_none(), "half a header, no answer");
    let cut = RpcRequestHeader { body_bytes: 100, ..header };
    assert!(send_raw(&connection, &cut.to_bytes()).await.is_none(), "a body that ends early is never served");

    let counters = node.endpoint.counters();
    assert_eq!((counters.oversize, counters.unknown_method, counters.malformed), (2, 1, 2));
    assert_eq!((counters.calls_served, counters.sessions_served), (0, 0));
    // The connection still serves valid requests.
    assert_eq!(send_raw(&connection, &header.to_bytes()).await.unwrap().status, RpcResponseStatus::Done);
}

#[tokio::test]
async fn peer_gets_few_streams_until_it_makes_calls() {
    let authority = authority(1);
    let node = start(&authority, 1, PeerMembershipRole::Member);
    let (_endpoint, connecting) = connect(Some(&identity(&authority, 2, PeerMembershipRole::Member)), &node);
    let connection = connecting.await.unwrap();
    assert_eq!(send_hello(&connection, &hello().to_bytes()).await.verdict, HandshakeVerdict::Accepted);
    // The node learns of a stream only when something is sent on it.
    let open_all = || Vec::from_iter(std::iter::from_fn(|| connection.open_bi().now_or_never()?.ok()));

    let mut streams = open_all();
    assert!((1..=16).contains(&streams.len()), "{}", streams.len());

    let call = RpcRequestHeader { kind: RpcStreamKind::Call, method: ECHO, body_bytes: 0, timeout_ms: 1000 };
    streams[0].0.write_all(&call.to_bytes()).await.unwrap();
    eventually("streams for all calls", || {
        streams.extend(open_all());
        streams.len() > limits::CALLS_PER_CONNECTION_MAX
    })
    .await;
}
