use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use pollux_link::{LinkFault, LinkFaultDirection, LinkFaultKind, TrafficClass};
use pollux_wire::id::NodeId;
use tokio::time::Instant;

use crate::harness::*;

/// Length of a fault: longer than any call takes without one.
const FAULT_DURATION: Duration = Duration::from_millis(600);

/// Injects a fault at `a` into its traffic with `b`.
fn inject_fault(a: &LinkTestNode, b: &LinkTestNode, kind: LinkFaultKind, direction: LinkFaultDirection) -> Instant {
    let until = Instant::now() + FAULT_DURATION;
    a.endpoint.inject_fault(LinkFault { kind, peers: BTreeSet::from([b.peer_address().address]), direction, until });
    until
}

/// Returns the time that a call from `a` to `b` takes.
async fn call(a: &LinkTestNode, b: &LinkTestNode) -> Duration {
    let begun = Instant::now();
    a.endpoint.call(&b.peer_address(), TrafficClass::Bulk, ECHO, Bytes::from_static(b"hello"), TIMEOUT).await.unwrap();
    begun.elapsed()
}

#[tokio::test]
async fn cut_link_drops_everything_until_the_deadline() {
    for direction in [LinkFaultDirection::Both, LinkFaultDirection::In, LinkFaultDirection::Out] {
        let (a, b) = pair();
        call(&a, &b).await;

        let until = inject_fault(&a, &b, LinkFaultKind::Cut, direction);
        call(&a, &b).await;

        assert!(Instant::now() >= until, "{direction:?}: something came through before the deadline");
    }
}

#[tokio::test]
async fn cut_affects_only_named_peers_and_can_end_early() {
    let authority = authority(1);
    let [a, b, c] = [1, 2, 3].map(|node| start(&authority, node, pollux_link::PeerMembershipRole::Member));
    call(&a, &b).await;
    let until = inject_fault(&a, &b, LinkFaultKind::Cut, LinkFaultDirection::Both);
    call(&a, &c).await;
    assert!(Instant::now() < until, "the link to another peer works");

    let timeout = Duration::from_millis(50);
    a.endpoint.call(&b.peer_address(), TrafficClass::Bulk, ECHO, Bytes::new(), timeout).await.unwrap_err();
    a.endpoint.clear_fault();
    call(&a, &b).await;
}

#[tokio::test]
async fn slow_link_delays_responses_until_the_deadline() {
    let (a, b) = pair();
    call(&a, &b).await;
    let delay = Duration::from_millis(100);

    let until = inject_fault(&a, &b, LinkFaultKind::Slow(delay), LinkFaultDirection::Both);
    assert!(call(&a, &b).await >= delay);

    tokio::time::sleep_until(until + delay).await;
    // Delayed packets may still await acknowledgement.
    let deadline = Instant::now() + TIMEOUT;
    while call(&a, &b).await >= delay {
        assert!(Instant::now() < deadline, "it stays slow");
    }
}

#[tokio::test]
async fn calls_succeed_on_a_lossy_link() {
    let (a, b) = pair();
    call(&a, &b).await;
    let lost = || a.endpoint.path_stats(NodeId(2), TrafficClass::Bulk).map_or(0, |path| path.lost_packets);
    let before = lost();

    let until = inject_fault(&a, &b, LinkFaultKind::Lose(30), LinkFaultDirection::Both);
    while Instant::now() < until {
        call(&a, &b).await;
    }

    eventually("losses are noticed", || lost() > before).await;
}
