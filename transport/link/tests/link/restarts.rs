use std::time::{Duration, Instant};

use bytes::Bytes;
use pollux_link::{CONSENSUS_IDLE, COPY_CONNECTIONS, PeerMembershipRole, QuicEndpointOptions, TrafficClass};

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

#[test]
fn a_peer_that_crashed_and_came_back_is_reached_before_the_idle_timeout() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let here = runtime();
    let there = runtime();
    let authority = authority(1);
    let a = here.block_on(async { start(&authority, 1, PeerMembershipRole::Member) });
    let b = there.block_on(async { start(&authority, 2, PeerMembershipRole::Member) });
    let to = b.peer_address();
    let identity = b.endpoint.identity().clone();
    let call = || here.block_on(a.endpoint.call(&to, TrafficClass::Consensus, ECHO, Bytes::new(), TIMEOUT));
    call().unwrap();

    // Simulates a crash: all tasks are dropped, and no close reaches the peer.
    there.shutdown_timeout(Duration::from_secs(1));
    drop(b);
    let again = here.block_on(async { start_with(QuicEndpointOptions::new(to.address, identity)) });

    let begun = Instant::now();
    while let Err(error) = call() {
        assert!(begun.elapsed() < CONSENSUS_IDLE * 3 / 4, "{error:?}");
    }
    println!("reached again after {:?}", begun.elapsed());
    assert!(begun.elapsed() < CONSENSUS_IDLE / 2, "the restarted node resets its old connections");
    assert_eq!(again.endpoint.counters().garbage, 0, "packets of an earlier incarnation are not garbage");
    here.block_on(async { tokio::join!(a.endpoint.close(), again.endpoint.close()) });
}

#[test]
fn copy_streams_open_at_once_after_the_peer_has_crashed() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let here = runtime();
    let there = runtime();
    let authority = authority(1);
    let a = here.block_on(async { start(&authority, 1, PeerMembershipRole::Member) });
    let b = there.block_on(async { start(&authority, 2, PeerMembershipRole::Member) });
    let to = b.peer_address();
    let identity = b.endpoint.identity().clone();
    let open_copies = || here.block_on(a.endpoint.open_copy_streams(&to, MIRROR, Bytes::new(), 0, TIMEOUT));
    let _before = open_copies().unwrap();

    there.shutdown_timeout(Duration::from_secs(1));
    drop(b);
    let again = here.block_on(async { start_with(QuicEndpointOptions::new(to.address, identity)) });

    assert_eq!(open_copies().unwrap().len(), usize::from(COPY_CONNECTIONS));
    here.block_on(async { tokio::join!(a.endpoint.close(), again.endpoint.close()) });
}
