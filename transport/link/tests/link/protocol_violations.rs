//! Peers with a valid certificate that violate the protocol. They write raw bytes instead of using an endpoint.

use std::sync::Arc;

use pollux_link::{NodeTlsIdentity, PeerRole};
use pollux_wire::{
    VERSION,
    handshake::{ConnectionPurpose, HELLO_REPLY_BYTES, HandshakeVerdict, HelloReply, PeerHandshakeHello},
    id::{ClusterId, NodeId},
    limits, rpc_error_codes,
    rpc_headers::{RESPONSE_HEADER_BYTES, RpcRequestHeader, RpcResponseHeader, RpcResponseStatus, RpcStreamKind},
};
use rustls::pki_types::pem::PemObject;

use crate::harness::*;

/// A TLS connection with this identity, before the hello.
async fn connect(identity: &NodeTlsIdentity, to: &LinkTestNode) -> (quinn::Endpoint, quinn::Connection) {
    let directory = tempfile::tempdir().unwrap();
    identity.save(directory.path()).unwrap();
    let pem = std::fs::read(directory.path().join(pollux_link::IDENTITY_FILE)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.ca().to_vec().into()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![identity.certificate().to_vec().into()],
            rustls::pki_types::PrivateKeyDer::from_pem_slice(&pem).unwrap(),
        )
        .unwrap();
    config.alpn_protocols = vec![b"pollux".to_vec()];
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
    let endpoint = quinn::Endpoint::client(loopback()).unwrap();
    let name = format!("node-{}.{}.pollux", to.peer_address().node.0, identity.cluster());
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    let connection = endpoint.connect_with(config, to.peer_address().address, &name).unwrap().await.unwrap();
    (endpoint, connection)
}

fn hello() -> PeerHandshakeHello {
    PeerHandshakeHello {
        version: VERSION,
        purpose: ConnectionPurpose::Bulk,
        cluster: ClusterId([1; 16]),
        node: NodeId(2),
    }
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
    let node = start(&authority, 1, PeerRole::Member);
    let own = identity(&authority, 2, PeerRole::Member);
    let try_hello = async |bytes: &[u8]| {
        let (_endpoint, connection) = connect(&own, &node).await;
        let answer = send_hello(&connection, bytes).await;
        connection.closed().await;
        answer.verdict
    };

    assert_eq!(
        try_hello(&PeerHandshakeHello { node: NodeId(3), ..hello() }.to_bytes()).await,
        HandshakeVerdict::WrongIdentity
    );
    assert_eq!(
        try_hello(&PeerHandshakeHello { purpose: ConnectionPurpose::Join, ..hello() }.to_bytes()).await,
        HandshakeVerdict::WrongIdentity
    );
    let elsewhere = PeerHandshakeHello { cluster: ClusterId([9; 16]), ..hello() };
    assert_eq!(try_hello(&elsewhere.to_bytes()).await, HandshakeVerdict::WrongCluster);
    assert_eq!(try_hello(b"GET / HTTP/1.1\r\nHost: example\r\n\r\n").await, HandshakeVerdict::WrongIdentity);

    let counters = node.endpoint.counters();
    assert_eq!((counters.wrong_identity, counters.wrong_cluster, counters.malformed), (2, 1, 1));
    assert_eq!(counters.connections_accepted, 0);
}

#[tokio::test]
async fn sizes_and_kinds_are_checked_by_the_receiver_too() {
    let authority = authority(1);
    let node = start(&authority, 1, PeerRole::Member);
    let (_endpoint, connection) = connect(&identity(&authority, 2, PeerRole::Member), &node).await;
    assert_eq!(send_hello(&connection, &hello().to_bytes()).await.verdict, HandshakeVerdict::Accepted);
    let header = RpcRequestHeader { kind: RpcStreamKind::Call, method: ECHO, body_bytes: 0, timeout_ms: 1000 };
    let over = |limit_bytes: usize| u32::try_from(limit_bytes + 1).unwrap();

    // Declaring an oversized body is enough; it need not be sent.
    let call = RpcRequestHeader { body_bytes: over(limits::CONTROL_BYTES_MAX), ..header };
    let response = send_raw(&connection, &call.to_bytes()).await.unwrap();
    assert_eq!(response.status, RpcResponseStatus::Refused(rpc_error_codes::TOO_LARGE));
    let session = RpcRequestHeader {
        kind: RpcStreamKind::Session,
        method: MIRROR,
        body_bytes: over(limits::SESSION_HEADER_BYTES_MAX),
        ..header
    };
    let response = send_raw(&connection, &session.to_bytes()).await.unwrap();
    assert_eq!(response.status, RpcResponseStatus::Refused(rpc_error_codes::TOO_LARGE));
    let join = RpcRequestHeader { kind: RpcStreamKind::Join, ..header };
    assert_eq!(
        send_raw(&connection, &join.to_bytes()).await.unwrap().status,
        RpcResponseStatus::Refused(rpc_error_codes::METHOD)
    );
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
