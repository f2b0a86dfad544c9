//! The several connections to one peer, and the ports of those for copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use pollux_link::{
    COPY_CONNECTIONS, LinkFault, LinkFaultDirection, LinkFaultKind, LinkPurpose, NodeAddresses, PeerMembershipRole,
    QuicEndpoint, QuicEndpointOptions, TrafficClass,
};
use pollux_wire::links::NodeLink;
use tokio::time::{Instant, timeout};

use crate::harness::*;

/// Two members at these loopback addresses that know each other, and may use copy ports.
fn hosts(last_bytes: [u8; 2]) -> (LinkTestNode, LinkTestNode) {
    let authority = authority(1);
    let start = |node: u8| {
        let address = (Ipv4Addr::new(127, 0, 0, last_bytes[usize::from(node)]), 0).into();
        let identity = identity(&authority, u64::from(node) + 1, PeerMembershipRole::Member);
        start_with(QuicEndpointOptions::new(address, identity))
    };
    let nodes = [start(0), start(1)];
    let addresses = nodes.iter().map(LinkTestNode::peer_address);
    let addresses =
        addresses.map(|peer| (peer.node, NodeAddresses { main: peer.address, links: BTreeMap::new() })).collect();
    for node in &nodes {
        node.endpoint.set_links(&addresses).unwrap();
        node.endpoint.use_copy_ports();
    }
    nodes.into()
}

async fn call(from: &QuicEndpoint, to: &LinkTestNode, limit: Duration) -> bool {
    from.call(&to.peer_address(), TrafficClass::Bulk, ECHO, Bytes::new(), limit).await.is_ok()
}

/// The addresses from which the connections for copies arrive.
async fn copy_sources(from: &LinkTestNode, to: &LinkTestNode) -> BTreeSet<SocketAddr> {
    for stream in 0..COPY_CONNECTIONS {
        assert!(call(&from.endpoint.for_copy(stream), to, TIMEOUT).await);
    }
    to.service.calls.lock().unwrap().iter().map(|(peer, ..)| peer.address).collect()
}

#[tokio::test]
async fn each_connection_for_copies_has_its_own_port() {
    let (a, b) = hosts([2, 3]);
    let sources = copy_sources(&a, &b).await;
    assert_eq!(sources.len(), usize::from(COPY_CONNECTIONS));
    let main = a.endpoint.local_address();
    assert!(sources.iter().all(|source| source.ip() == main.ip() && *source != main), "{sources:?}");

    a.endpoint.close().await;
    for source in sources {
        std::net::UdpSocket::bind(source).expect("closing has freed the port");
    }
}

#[tokio::test]
async fn nodes_that_share_an_address_copy_from_their_main_ports() {
    let (a, b) = hosts([1, 1]);
    assert_eq!(copy_sources(&a, &b).await, [a.endpoint.local_address()].into());
}

#[tokio::test]
async fn fault_at_the_receiver_cuts_copies_too() {
    let (a, b) = hosts([2, 3]);
    let copy = a.endpoint.for_copy(0);
    assert!(call(&copy, &b, TIMEOUT).await);

    let peers = [a.endpoint.local_address()].into();
    let until = Instant::now() + TIMEOUT;
    b.endpoint.inject_fault(LinkFault { kind: LinkFaultKind::Cut, peers, direction: LinkFaultDirection::In, until });

    assert!(!call(&copy, &b, Duration::from_millis(200)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_copies_stop_neither_guests_nor_epochs() {
    let (a, b) = hosts([2, 3]);
    // Nobody reads the echoes, so these streams fill the windows of their connection.
    let copy = a.endpoint.for_copy(0);
    let mut blocked = Vec::new();
    for _ in 0..5 {
        let opened = copy.open(&b.peer_address(), MIRROR, Bytes::new(), 0, Duration::from_secs(1)).await;
        let Ok((mut send, recv)) = opened else { break };
        let chunk = Bytes::from(vec![0; 1 << 20]);
        while timeout(Duration::from_millis(200), send.send(chunk.clone())).await.is_ok() {}
        blocked.push((send, recv));
    }
    assert!(!call(&copy, &b, Duration::from_millis(200)).await, "the control: their own connection is blocked");

    for purpose in [LinkPurpose::Storage, LinkPurpose::Lockstep, LinkPurpose::Migration, LinkPurpose::Consensus] {
        assert!(call(&a.endpoint.for_purpose(purpose), &b, TIMEOUT).await, "{purpose:?}");
    }
}

#[tokio::test]
async fn unused_connection_is_closed_and_one_with_a_session_stays() {
    let (a, b) = pair();
    let unused = a.endpoint.for_copy(0);
    let used = a.endpoint.for_copy(1);
    assert!(call(&unused, &b, TIMEOUT).await);
    let _session = used.open(&b.peer_address(), MIRROR, Bytes::new(), 0, TIMEOUT).await.unwrap();

    // The clock jumps in steps that keep-alives can follow.
    tokio::time::pause();
    let is_open = |endpoint: &QuicEndpoint| endpoint.path_stats(b.peer_address().node, TrafficClass::Bulk).is_some();
    for _ in 0..700 {
        tokio::time::advance(Duration::from_millis(100)).await;
        tokio::task::yield_now().await;
    }

    assert_eq!([is_open(&unused), is_open(&used)], [false, true]);
}

#[tokio::test]
async fn rerouted_bytes_count_only_for_the_failed_link() {
    let (a, b) = hosts([2, 3]);
    // Each node listens on its second link, but its peer sends to a socket that never answers.
    let silent = std::net::UdpSocket::bind("127.0.0.4:0").unwrap();
    let with_second_link = |node: &LinkTestNode, address| {
        let link = NodeLink { address, purposes: [LinkPurpose::Storage].into() };
        let peer = node.peer_address();
        (peer.node, NodeAddresses { main: peer.address, links: [(1, link)].into() })
    };
    for (node, peer) in [(&a, &b), (&b, &a)] {
        let own = with_second_link(node, "127.0.0.5:0".parse().unwrap());
        node.endpoint.set_links(&[own, with_second_link(peer, silent.local_addr().unwrap())].into()).unwrap();
    }

    assert!(call(&a.endpoint.for_purpose(LinkPurpose::Storage), &b, TIMEOUT).await);
    assert!(call(&a.endpoint.for_purpose(LinkPurpose::Consensus), &b, TIMEOUT).await);

    let was_rerouted = |link| a.endpoint.rerouted_bytes(b.peer_address().node, link) > 0;
    assert_eq!([0, 1].map(was_rerouted), [false, true]);
}
