use std::time::{Duration, Instant};

use bytes::Bytes;
use pollux_link::{
    CONSENSUS_IDLE, COPY_CONNECTIONS, PeerAddress, PeerMembershipRole, QuicEndpoint, QuicEndpointOptions, TrafficClass,
};
use tokio::runtime::{Builder, Runtime};

use crate::harness::*;

#[tokio::test]
async fn a_peer_that_was_closed_and_bound_again_is_reached_again() {
    let (a, b) = pair();
    let to = b.peer_address();
    let identity = b.endpoint.identity().clone();
    a.endpoint.call(&to, TrafficClass::Bulk, ECHO, Bytes::new(), TIMEOUT).await.unwrap();

    b.endpoint.close().await;
    // The address is free again although `b` still exists.
    let again = start_with(QuicEndpointOptions::new(to.address, identity));
    let mut attempts = 0;
    while a.endpoint.call(&to, TrafficClass::Bulk, ECHO, Bytes::new(), TIMEOUT).await.is_err() {
        attempts += 1;
        assert!(attempts < 5);
    }
    assert_eq!(again.endpoint.counters().calls_served, 1);
}

/// Runs `before`, crashes the second endpoint of a pair and starts it again. Returns the runtime of both.
fn crash_peer_after(before: impl AsyncFnOnce(&QuicEndpoint, &PeerAddress)) -> (Runtime, LinkTestNode, LinkTestNode) {
    let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let here = runtime();
    let there = runtime();
    let authority = authority(1);
    let a = here.block_on(async { start(&authority, 1, PeerMembershipRole::Member) });
    let b = there.block_on(async { start(&authority, 2, PeerMembershipRole::Member) });
    let to = b.peer_address();
    let identity = b.endpoint.identity().clone();
    here.block_on(before(&a.endpoint, &to));

    // All tasks are dropped, and no close reaches the peer.
    there.shutdown_timeout(Duration::from_secs(1));
    drop(b);
    let again = here.block_on(async { start_with(QuicEndpointOptions::new(to.address, identity)) });
    (here, a, again)
}

#[test]
fn a_peer_that_crashed_and_came_back_is_reached_before_the_idle_timeout() {
    let call = async |from: &QuicEndpoint, to: &PeerAddress| {
        from.call(to, TrafficClass::Consensus, ECHO, Bytes::new(), TIMEOUT).await
    };
    let (runtime, a, again) = crash_peer_after(async |from, to| drop(call(from, to).await.unwrap()));

    let begun = Instant::now();
    while let Err(error) = runtime.block_on(call(&a.endpoint, &again.peer_address())) {
        assert!(begun.elapsed() < CONSENSUS_IDLE * 3 / 4, "{error:?}");
    }
    println!("reached again after {:?}", begun.elapsed());
    assert!(begun.elapsed() < CONSENSUS_IDLE / 2, "the restarted node resets its old connections");
    assert_eq!(again.endpoint.counters().garbage, 0, "packets of an earlier incarnation are not garbage");
    runtime.block_on(async { tokio::join!(a.endpoint.close(), again.endpoint.close()) });
}

#[test]
fn copy_streams_open_at_once_after_the_peer_has_crashed() {
    let open_copies = async |from: &QuicEndpoint, to: &PeerAddress| {
        from.open_copy_streams(to, MIRROR, Bytes::new(), 0, TIMEOUT).await.unwrap()
    };
    let (runtime, a, again) = crash_peer_after(async |from, to| drop(open_copies(from, to).await));

    let streams = runtime.block_on(open_copies(&a.endpoint, &again.peer_address()));

    assert_eq!(streams.len(), usize::from(COPY_CONNECTIONS));
    runtime.block_on(async { tokio::join!(a.endpoint.close(), again.endpoint.close()) });
}
