use std::time::{Duration, Instant};

use bytes::Bytes;
use pollux_link::{
    DialError, PeerAddress, PeerMembershipRole, QuicEndpointOptions, RpcCallError, RpcUnknownOutcomeReason,
    TrafficClass,
};
use pollux_wire::{id::NodeId, limits, rpc_error_codes};

use crate::harness::*;

#[tokio::test]
async fn call_returns_and_callee_identifies_caller() {
    let (a, b) = pair();
    let body = Bytes::from_static(b"who is there?");

    for class in [TrafficClass::Consensus, TrafficClass::Bulk] {
        let answer = a.endpoint.call(&b.peer_address(), class, ECHO, body.clone(), TIMEOUT).await.unwrap();
        assert_eq!(answer, body);
    }

    let calls = b.service.calls.lock().unwrap().clone();
    assert_eq!(calls.len(), 2);
    assert_eq!(
        (calls[0].0.node, calls[0].0.role, calls[0].1),
        (NodeId(1), PeerMembershipRole::Member, TrafficClass::Consensus)
    );
    assert_eq!(calls[0].0.address, a.endpoint.local_address(), "both directions use the one socket");
    assert_eq!(calls[1].1, TrafficClass::Bulk);
    assert_eq!(b.endpoint.counters().connections_accepted, 2, "one connection per class");
    let path = a.endpoint.path_stats(NodeId(2), TrafficClass::Bulk).unwrap();
    assert!(path.rtt_us > 0 && path.sent_bytes > 0, "{path:?}");
}

#[tokio::test]
async fn concurrent_calls_share_a_connection() {
    let (a, b) = pair();
    let call = async |number: u32| {
        let body = Bytes::copy_from_slice(&number.to_le_bytes());
        assert_eq!(a.echo(&b, body.clone()).await.unwrap(), body);
    };
    futures::future::join_all((0..200).map(call)).await;
    assert_eq!(a.endpoint.counters().connections_dialled, 1);
}

#[tokio::test]
async fn service_fault_is_a_known_outcome() {
    let (a, b) = pair();
    let error = a.call(&b, FAIL).await.unwrap_err();
    let RpcCallError::Fault { fault, .. } = &error else { panic!("{error}") };
    assert_eq!((fault.code, fault.text.as_str()), (rpc_error_codes::SERVICE_FIRST, "the roof is on fire"));
    assert!(!error.is_unknown() && !error.is_definitely_not_executed());
}

#[tokio::test]
async fn timeout_is_unknown_and_callee_aborts() {
    let (a, b) = pair();
    a.call(&b, ECHO).await.unwrap();
    let timeout = Duration::from_millis(500);
    let error = a.endpoint.call(&b.peer_address(), TrafficClass::Bulk, HANG, Bytes::new(), timeout).await.unwrap_err();
    assert!(matches!(error, RpcCallError::Unknown { reason: RpcUnknownOutcomeReason::Deadline(_), .. }), "{error}");
    assert!(error.is_unknown() && !error.is_definitely_not_executed());
    eventually("the callee gives up", || b.endpoint.counters().overdue == 1).await;
}

#[tokio::test]
async fn call_to_unreachable_peer_is_not_sent() {
    let (a, b) = pair();
    b.endpoint.close().await;
    let error =
        a.endpoint.call(&b.peer_address(), TrafficClass::Consensus, ECHO, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(error.is_definitely_not_executed(), "{error}");
    assert!(matches!(dial_reason(&error), DialError::Unreachable { .. }), "{error:?}");
    // During the backoff, callers whose deadline comes first fail immediately.
    let begun = Instant::now();
    let brief = Duration::from_millis(10);
    let error =
        a.endpoint.call(&b.peer_address(), TrafficClass::Consensus, ECHO, Bytes::new(), brief).await.unwrap_err();
    assert!(matches!(dial_reason(&error), DialError::BackingOff { .. }), "{error:?}");
    assert!(begun.elapsed() < Duration::from_millis(500));
}

#[tokio::test]
async fn a_lost_callee_leaves_the_outcome_unknown() {
    let (a, b) = pair();
    let to = b.peer_address();
    let call = a.endpoint.call(&to, TrafficClass::Bulk, HANG, Bytes::new(), TIMEOUT);
    let close = async {
        eventually("the call arrives", || b.endpoint.counters().calls_served == 1).await;
        b.endpoint.close().await;
    };
    let (answer, ()) = tokio::join!(call, close);
    let error = answer.unwrap_err();
    assert!(matches!(error, RpcCallError::Unknown { reason: RpcUnknownOutcomeReason::Lost(_), .. }), "{error:?}");
}

#[tokio::test]
async fn oversized_requests_and_responses_are_refused() {
    let (a, b) = pair();
    let body = Bytes::from(vec![0; limits::CONTROL_BYTES_MAX + 1]);
    let error = a.echo(&b, body.clone()).await.unwrap_err();
    assert!(matches!(error, RpcCallError::TooLarge { limit_bytes: limits::CONTROL_BYTES_MAX, .. }), "{error}");
    assert!(error.is_definitely_not_executed());

    let fits = body.slice(1..);
    assert_eq!(a.echo(&b, fits.clone()).await.unwrap(), fits);

    let error = a.call(&b, FLOOD).await.unwrap_err();
    assert!(
        matches!(&error, RpcCallError::Fault { fault, .. } if fault.code == rpc_error_codes::ANSWER_TOO_LARGE),
        "{error}"
    );
    assert_eq!(b.endpoint.counters().oversize, 1);
}

#[tokio::test]
async fn callee_limits_concurrent_calls() {
    let authority = authority(1);
    let a = start(&authority, 1, PeerMembershipRole::Member);
    let mut options = QuicEndpointOptions::new(loopback(), identity(&authority, 2, PeerMembershipRole::Member));
    options.limits.calls_per_connection = 1;
    let b = start_with(options);

    let to = b.peer_address();
    let first = a.endpoint.call(&to, TrafficClass::Bulk, HANG, Bytes::new(), Duration::from_secs(2));
    let second = async {
        eventually("the first call runs", || b.endpoint.counters().calls_served == 1).await;
        a.endpoint.call(&b.peer_address(), TrafficClass::Bulk, ECHO, Bytes::new(), Duration::from_millis(400)).await
    };
    let (_, second) = tokio::join!(first, second);
    let error = second.unwrap_err();
    assert!(matches!(&error, RpcCallError::Refused { fault, .. } if fault.code == rpc_error_codes::BUSY), "{error}");
    assert!(error.is_definitely_not_executed());
    assert_eq!(b.endpoint.counters().busy, 1);
}

#[tokio::test]
async fn closed_endpoint_returns_an_error() {
    let (a, b) = pair();
    a.call(&b, ECHO).await.unwrap();
    let begun = Instant::now();
    a.endpoint.close().await;
    a.endpoint.close().await;
    assert!(begun.elapsed() < Duration::from_secs(2), "closing is quick when nothing hangs: {:?}", begun.elapsed());
    let error = a.call(&b, ECHO).await.unwrap_err();
    assert!(matches!(dial_reason(&error), DialError::Closing), "{error:?}");
}

#[tokio::test]
async fn forgetting_a_peer_frees_its_slot() {
    let authority = authority(1);
    let mut options = QuicEndpointOptions::new(loopback(), identity(&authority, 1, PeerMembershipRole::Member));
    options.limits.peers = 1;
    let a = start_with(options);
    let b = start(&authority, 2, PeerMembershipRole::Member);
    let c = start(&authority, 3, PeerMembershipRole::Member);
    let call = async |to: PeerAddress, class| a.endpoint.call(&to, class, ECHO, Bytes::new(), TIMEOUT).await;

    call(b.peer_address(), TrafficClass::Bulk).await.unwrap();
    call(b.peer_address(), TrafficClass::Consensus).await.unwrap();
    let error = call(c.peer_address(), TrafficClass::Bulk).await.unwrap_err();
    assert!(matches!(dial_reason(&error), DialError::TooManyPeers { max: 1 }));

    a.endpoint.forget(NodeId(2));
    assert_eq!(a.endpoint.path_stats(NodeId(2), TrafficClass::Bulk), None);
    call(c.peer_address(), TrafficClass::Bulk).await.unwrap();
}

#[tokio::test]
async fn a_peer_that_is_gone_gives_up_its_slot() {
    let authority = authority(1);
    let mut options = QuicEndpointOptions::new(loopback(), identity(&authority, 1, PeerMembershipRole::Member));
    options.limits.peers = 1;
    let a = start_with(options);
    let removed = start(&authority, 2, PeerMembershipRole::Member);
    let replacement = start(&authority, 3, PeerMembershipRole::Member);
    let call = async |to: PeerAddress| a.endpoint.call(&to, TrafficClass::Bulk, ECHO, Bytes::new(), TIMEOUT).await;
    call(removed.peer_address()).await.unwrap();

    removed.endpoint.close().await;
    eventually("the connection ends", || a.endpoint.path_stats(NodeId(2), TrafficClass::Bulk).is_none()).await;

    call(replacement.peer_address()).await.unwrap();
}
