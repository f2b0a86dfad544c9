use std::{
    net::SocketAddr,
    sync::atomic::Ordering,
    time::{Duration, SystemTime},
};

use pollux_link::{
    ClusterCa, ClusterJoinError, JoinToken, NodeKeyPair, NodeTlsIdentity, PeerMembershipRole, QuicEndpointOptions, join,
};
use pollux_wire::{VERSION, id::NodeId};

use crate::harness::*;

fn token(authority: &ClusterCa, addresses: Vec<SocketAddr>, valid: Duration) -> JoinToken {
    JoinToken::create(authority.cluster(), authority.fingerprint(), "leda", addresses, SystemTime::now() + valid)
        .unwrap()
}

/// A member that admits whoever holds this token.
fn admitting_node(number: u8, valid: Duration) -> (LinkTestNode, JoinToken) {
    let authority = authority(number);
    let node = start(&authority, 1, PeerMembershipRole::Member);
    let token = token(&authority, vec![node.endpoint.local_address()], valid);
    assert!(node.service.admits_with.set((authority, token.clone())).is_ok());
    (node, token)
}

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn node_joins_with_token_and_becomes_member() {
    let (member, token) = admitting_node(1, HOUR);
    let pasted: JoinToken = token.to_string().parse().unwrap();
    let key = NodeKeyPair::generate().unwrap();
    let listen: SocketAddr = "127.0.0.1:7321".parse().unwrap();

    let joined = join(&pasted, "leda", listen, &key, TIMEOUT).await.unwrap();
    assert_eq!((joined.identity.node(), joined.identity.name()), (NodeId(9), "leda"));
    assert_eq!(joined.members, [(NodeId(1), listen)]);
    assert_eq!(member.endpoint.counters().joins_served, 1);

    // The identity can be saved, reloaded and used to authenticate.
    let directory = tempfile::tempdir().unwrap();
    joined.identity.save(directory.path()).unwrap();
    let leda = start_with(QuicEndpointOptions::new(loopback(), NodeTlsIdentity::load(directory.path()).unwrap()));
    leda.call(&member, MEMBERS).await.unwrap();
    assert_eq!(member.service.calls.lock().unwrap()[0].0.node, NodeId(9));

    // The token cannot be reused.
    let again = join(&pasted, "leda", listen, &key, TIMEOUT).await.unwrap_err();
    assert!(matches!(again, ClusterJoinError::TokenUsed), "{again}");
    assert_eq!(member.endpoint.counters().bad_token, 1);
}

#[tokio::test]
async fn an_expired_or_foreign_token_is_refused_and_counted() {
    let (member, token) = admitting_node(1, Duration::ZERO);
    let key = NodeKeyPair::generate().unwrap();

    let mut forged = token.clone();
    forged.0.secret[0] ^= 1;
    let error = join(&forged, "leda", loopback(), &key, TIMEOUT).await.unwrap_err();
    assert!(matches!(error, ClusterJoinError::TokenUnknown), "{error}");

    member.service.joins.store(0, Ordering::SeqCst);
    let error = join(&token, "leda", loopback(), &key, TIMEOUT).await.unwrap_err();
    assert!(matches!(error, ClusterJoinError::TokenExpired), "{error}");
    let counters = member.endpoint.counters();
    assert_eq!((counters.bad_token, counters.joins_refused, counters.joins_served), (2, 2, 0));

    let error = join(&token, "castor", loopback(), &key, TIMEOUT).await.unwrap_err();
    assert!(matches!(error, ClusterJoinError::WrongName { .. }), "{error}");
}

#[tokio::test]
async fn secret_is_not_sent_to_another_ca() {
    let (impostor, _) = admitting_node(2, HOUR);
    let ours = authority(1);
    let token = token(&ours, vec![impostor.endpoint.local_address()], HOUR);

    let error = join(&token, "leda", loopback(), &NodeKeyPair::generate().unwrap(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, ClusterJoinError::WrongCa { .. }), "{error}");
    eventually("it is counted", || impostor.endpoint.counters().wrong_cluster == 1).await;
    // No connection was established over which the secret could have been sent.
    assert_eq!(impostor.service.joins.load(Ordering::SeqCst), 0);
    assert_eq!(impostor.endpoint.counters().connections_accepted, 0);
}

#[tokio::test]
async fn impostor_without_ca_signature_learns_nothing() {
    let ours = authority(1);
    let genuine = identity(&ours, 1, PeerMembershipRole::Member);
    // The chain of a genuine node is public; its key is not.
    let crypto = rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth();
    let fake = authority(1).identity(NodeId(1), "n1", PeerMembershipRole::Member).unwrap();
    // The impostor's own leaf, chained to the genuine CA certificate.
    let chain = vec![fake.certificate().to_vec().into(), genuine.ca().to_vec().into()];
    let mut crypto = crypto.with_single_cert(chain, private_key(&fake)).unwrap();
    crypto.alpn_protocols = vec![b"pollux-join".to_vec()];
    let crypto = quinn::crypto::rustls::QuicServerConfig::try_from(crypto).unwrap();
    let impostor =
        quinn::Endpoint::server(quinn::ServerConfig::with_crypto(std::sync::Arc::new(crypto)), loopback()).unwrap();
    let token = token(&ours, vec![impostor.local_addr().unwrap()], HOUR);

    let key = NodeKeyPair::generate().unwrap();
    let (joined, met) = tokio::join!(join(&token, "leda", loopback(), &key, TIMEOUT), async {
        impostor.accept().await.unwrap().await.map(drop)
    });
    let error = joined.unwrap_err();
    assert!(matches!(error, ClusterJoinError::Unreachable { .. } | ClusterJoinError::WrongCa { .. }), "{error:?}");
    assert!(met.is_err(), "the handshake must not complete");
}

#[tokio::test]
async fn next_address_is_tried_when_one_is_unreachable() {
    let (member, mut token) = admitting_node(1, HOUR);
    let silent = std::net::UdpSocket::bind(loopback()).unwrap();
    token.0.addresses.insert(0, silent.local_addr().unwrap());
    let joined =
        join(&token, "leda", loopback(), &NodeKeyPair::generate().unwrap(), Duration::from_secs(4)).await.unwrap();
    assert_eq!(joined.identity.node(), NodeId(9));
    assert_eq!(member.endpoint.counters().joins_served, 1);
}

#[tokio::test]
async fn version_mismatch_is_reported_before_secret_is_sent() {
    let authority = authority(1);
    let mut options = QuicEndpointOptions::new(loopback(), identity(&authority, 1, PeerMembershipRole::Member));
    options.version = VERSION + 1;
    let member = start_with(options);
    let token = token(&authority, vec![member.endpoint.local_address()], HOUR);
    let error = join(&token, "leda", loopback(), &NodeKeyPair::generate().unwrap(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, ClusterJoinError::Version { ours: VERSION, theirs } if theirs == VERSION + 1), "{error}");
    assert_eq!(member.service.joins.load(Ordering::SeqCst), 0);
}
