//! Sessions with a remote replica, over a link between two endpoints.

use crate::fixture::*;
use pollux_disk::ReadSegment;
use pollux_link::{COPY_CONNECTIONS, TrafficClass};
use pollux_mirror::{
    ChangeId, ChangedBlocksUpdate, EXTENT_BYTES, ExtentSet, RangeDigestAlgorithm, ReplicaOp, ReplicaOpError,
    ReplicaOpTag, VolumeChunkSet, WriteKind,
};
use pollux_volume::{RemoteReplica, RemoteReplicaOpenError, ReplicaClient as _, ReplicaRequest, SessionRefusal};
use pollux_wire::id::ReplicaId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_session_sees_writes_and_active_extents() {
    let (a, b) = pair();
    let opened = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap();
    assert!(opened.dirty_map.active().is_empty() && opened.boot_id == "a boot");
    let mut client = opened.client;
    let data = pattern(8192, 3);
    request(&mut client, write(&data, true), 4096..12288).await.unwrap();
    request(&mut client, (ReplicaOp::Flush, Vec::new()), 0..0).await.unwrap();
    assert_eq!(read(&mut client, 4096..12288).await, data);
    drop(client);

    let opened = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap();
    assert_eq!(opened.dirty_map.active(), &ExtentSet::covering(&(0..1)));
    let mut client = opened.client;
    let mut expected = vec![0; 16384];
    expected[4096..12288].copy_from_slice(&data);
    assert_eq!(read(&mut client, 0..16384).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_works_remotely() {
    let (a, b) = pair();
    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().client;
    let none = |op| (op, Vec::new());
    let modify = |change, durable| none(ReplicaOp::Modify { change, durable });
    request(&mut client, write(&pattern(65536, 1), false), 0..65536).await.unwrap();
    request(&mut client, modify(WriteKind::Zero { punch: true }, true), 0..4096).await.unwrap();
    request(&mut client, modify(WriteKind::Zero { punch: false }, false), 4096..8192).await.unwrap();
    request(&mut client, modify(WriteKind::Trim, false), 8192..16384).await.unwrap();
    let copied = vec![ReadSegment::Zeroes(4096), ReadSegment::Data(pattern(512, 9).into()), ReadSegment::Zeroes(3584)];
    request(&mut client, (ReplicaOp::Copy { read: ReplicaOpTag(5) }, copied), 16384..24576).await.unwrap();
    let mut expected = pattern(65536, 1);
    expected[..24576].fill(0);
    expected[20480..20992].copy_from_slice(&pattern(512, 9));
    assert_eq!(read(&mut client, 0..65536).await, expected);

    let mut digests = Vec::new();
    for range in [0..4096, 4096..8192, 8192..16384, 0..16384, 16384..24576] {
        digests.push(request(&mut client, none(ReplicaOp::Digest(RangeDigestAlgorithm::Blake3)), range).await.unwrap());
    }
    assert_eq!(digests[0], digests[1], "a hole and zeros");
    assert!(digests[1..].windows(2).all(|pair| pair[0] != pair[1]), "{digests:?}");

    request(&mut client, none(ReplicaOp::RecordLeave(ReplicaId(8))), 0..0).await.unwrap();
    request(&mut client, write(&pattern(512, 1), false), EXTENT_BYTES..EXTENT_BYTES + 512).await.unwrap();
    request(&mut client, none(ReplicaOp::Flush), 0..0).await.unwrap();
    request(&mut client, none(ReplicaOp::Resynced(ReplicaId(8))), 0..65536).await.unwrap();
    request(&mut client, none(ReplicaOp::Settled(ExtentSet::covering(&(0..1)))), 0..0).await.unwrap();
    let dirty_map = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().dirty_map;
    assert_eq!(dirty_map.active(), &ExtentSet::covering(&(EXTENT_BYTES..EXTENT_BYTES + 1)));
    let missing = &dirty_map.missing()[&ReplicaId(8)];
    assert!(missing.overlaps(&(65536..131072)) && missing.overlaps(&(EXTENT_BYTES..EXTENT_BYTES + 1)));
    assert!(!missing.overlaps(&(0..65536)), "regained");

    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().client;
    request(&mut client, none(ReplicaOp::RemoveBitmap(ReplicaId(8))), 0..0).await.unwrap();
    request(&mut client, none(ReplicaOp::Joined(ExtentSet::default())), 0..0).await.unwrap();
    let dirty_map = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().dirty_map;
    assert!(dirty_map.active().is_empty() && dirty_map.missing().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_session_gets_the_changed_blocks() {
    let (a, b) = pair();
    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().client;
    let id = ChangeId { target: 1, nonce: 2 };
    let track = ReplicaOp::TrackChanges(ChangedBlocksUpdate::Set(id, VolumeChunkSet::default()));
    request(&mut client, (track, Vec::new()), 0..0).await.unwrap();
    request(&mut client, write(&pattern(512, 1), true), MIB..MIB + 512).await.unwrap();
    request(&mut client, (ReplicaOp::Settled(ExtentSet::covering(&(0..1))), Vec::new()), 0..0).await.unwrap();

    let dirty_map = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 2)).await.unwrap().dirty_map;
    assert_eq!(dirty_map.changes().since(id), Some(&VolumeChunkSet::covering(&(MIB..MIB + 512))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_request_fails_without_ending_the_session() {
    let (a, b) = pair();
    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().client;
    let failed = request(&mut client, (ReplicaOp::Read, Vec::new()), SIZE..SIZE + 512).await.unwrap_err();
    assert!(matches!(&failed, ReplicaOpError::Io(reason) if reason.contains("outside a replica")), "{failed}");
    let failed = request(&mut client, write(&pattern(512, 1), false), SIZE - 256..SIZE + 256).await.unwrap_err();
    assert!(matches!(&failed, ReplicaOpError::Io(reason) if reason.contains("outside a replica")), "{failed}");
    assert_eq!(read(&mut client, 0..512).await, vec![0; 512]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_complete_exactly_once() {
    let (a, b) = pair();
    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().client;
    let large = pattern(32 << 20, 5);
    request(&mut client, write(&large, false), 32 * MIB..64 * MIB).await.unwrap();
    // More than the replica's in-flight limit: the rest waits in the stream.
    for number in 0..400_u64 {
        let (op, data) = write(&pattern(4096, u8::try_from(number % 200).unwrap()), number % 50 == 0);
        let range = number * 4096..(number + 1) * 4096;
        client.submit(ReplicaRequest { tag: ReplicaOpTag(number), op, range, data });
    }
    let mut tags: Vec<u64> = wait_for_replies(&mut client, 400).await.unwrap().iter().map(|done| done.tag.0).collect();
    tags.sort_unstable();
    assert!(tags.into_iter().eq(0..400));
    for number in [0, 17, 399_u64] {
        let expected = pattern(4096, u8::try_from(number % 200).unwrap());
        assert_eq!(read(&mut client, number * 4096..(number + 1) * 4096).await, expected);
    }
    assert!(read(&mut client, 32 * MIB..64 * MIB).await == large);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_generation_is_refused_also_in_the_middle_of_its_session() {
    let (a, b) = pair();
    let mut older = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap().client;
    request(&mut older, write(&pattern(4096, 1), false), 0..4096).await.unwrap();

    // The right to write goes to the node of the replica itself.
    let mut newer = b.service.registry.open(&claim(2, 6), &b.service.location).await.unwrap().client;
    request(&mut newer, write(&pattern(4096, 2), false), 0..4096).await.unwrap();

    for _ in 0..2 {
        let fenced = request(&mut older, write(&pattern(4096, 3), false), 0..4096).await;
        assert_eq!(fenced, Err(ReplicaOpError::Fenced));
    }
    assert_eq!(request(&mut older, (ReplicaOp::Flush, Vec::new()), 0..0).await, Err(ReplicaOpError::Fenced));
    assert_eq!(read(&mut newer, 0..4096).await, pattern(4096, 2));

    let refused = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap_err();
    assert!(
        matches!(refused, RemoteReplicaOpenError::Refused { refusal: SessionRefusal::Fenced { .. }, .. }),
        "{refused}"
    );
    // The fence survives a daemon restart.
    drop(newer);
    b.service.registry.close().await;
    let next = pollux_volume::ReplicaRegistry::new("a boot".to_owned());
    let refused = next.open(&claim(1, 5), &b.service.location).await.unwrap_err();
    assert!(matches!(refused, SessionRefusal::Fenced { .. }), "{refused}");
    next.open(&claim(2, 6), &b.service.location).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_session_of_the_same_owner_ends_the_older_one() {
    let (a, b) = pair();
    let before = claim(1, 5);
    let mut older = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap().client;
    let mut newer = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap().client;
    let reason = wait_for_close(&mut older).await;
    assert!(reason.contains("a newer session") && reason.contains("node-2"), "{reason}");
    assert_eq!(read(&mut newer, 0..512).await, vec![0; 512]);

    // An older request that was delayed.
    let refused = RemoteReplica::open(&a.endpoint, &b.to(), &before).await.unwrap_err();
    assert!(
        matches!(refused, RemoteReplicaOpenError::Refused { refusal: SessionRefusal::Overtaken { .. }, .. }),
        "{refused}"
    );
    let refused = b.service.registry.open(&claim(2, 5), &b.service.location).await.unwrap_err();
    assert!(matches!(refused, SessionRefusal::NotTheOwner { .. }), "{refused}");
    assert_eq!(read(&mut newer, 0..512).await, vec![0; 512]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_peer_gets_the_reason() {
    let (a, b) = pair();
    *b.service.denial.lock().unwrap() = Some("volume-3 is attached to vm-1, which runs on node-9");
    let refused = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap_err();
    assert_eq!(refused.to_string(), "node-2: volume-3 is attached to vm-1, which runs on node-9");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_ends_with_its_link_or_either_side() {
    let (a, b) = pair();
    let client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap().client;
    drop(client);
    eventually("the session's end at the replica", || !b.service.ended_sessions.lock().unwrap().is_empty()).await;

    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap().client;
    b.service.registry.end_session(TEST_REPLICA, "the replica is being removed").await;
    assert!(wait_for_close(&mut client).await.ends_with("the replica is being removed"));

    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 5)).await.unwrap().client;
    client.submit(ReplicaRequest { tag: ReplicaOpTag(1), op: ReplicaOp::Flush, range: 0..0, data: Vec::new() });
    b.endpoint.close().await;
    let reason = wait_for_close(&mut client).await;
    assert!(reason.starts_with("replica-7 on node-2: "), "{reason}");
}

/// Sends one request of a copy for each of the first sixteen blocks, and returns their results.
async fn copy_blocks(
    client: &mut RemoteReplica,
    op: ReplicaOp,
    seed: u8,
) -> Vec<Result<Vec<ReadSegment>, ReplicaOpError>> {
    for block in 0..16 {
        let data =
            if op == ReplicaOp::Read { Vec::new() } else { vec![ReadSegment::Data(pattern(BLOCK, seed).into())] };
        let range = block * BLOCK as u64..(block + 1) * BLOCK as u64;
        client.submit_copy(ReplicaRequest { tag: ReplicaOpTag(block), op: op.clone(), range, data });
    }
    wait_for_replies(client, 16).await.unwrap().into_iter().map(|reply| reply.outcome).collect()
}

const BLOCK: usize = 64 << 10;
const COPY: ReplicaOp = ReplicaOp::Copy { read: ReplicaOpTag(0) };

/// Copies until every connection for copies has carried a block.
async fn open_copy_streams(client: &mut RemoteReplica, from: &TestReplicaNode, to: &TestReplicaNode) {
    let has_copied = |stream| {
        let path = from.endpoint.for_copy(stream).path_stats(to.to().node, TrafficClass::Bulk);
        path.is_some_and(|path| path.sent_bytes > BLOCK as u64)
    };
    let copying = async {
        while !(0..COPY_CONNECTIONS).all(has_copied) {
            assert!(copy_blocks(client, COPY, 1).await.iter().all(Result::is_ok));
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, copying).await.expect("the streams for copies open");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_in_both_directions_leave_the_connection_of_guests_alone() {
    let (a, b) = pair();
    let mut client = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().client;
    open_copy_streams(&mut client, &a, &b).await;
    let traffic =
        || a.endpoint.path_stats(b.to().node, TrafficClass::Bulk).map(|path| path.sent_bytes + path.received_bytes);
    let before = traffic().unwrap();

    assert!(copy_blocks(&mut client, COPY, 7).await.iter().all(Result::is_ok));
    let blocks = copy_blocks(&mut client, ReplicaOp::Read, 0).await;

    assert!(blocks.into_iter().all(|block| ReadSegment::concat(&block.unwrap()) == pattern(BLOCK, 7)));
    assert!(traffic().unwrap() - before < BLOCK as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_a_former_writer_are_fenced() {
    let (a, b) = pair();
    let mut former = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 1)).await.unwrap().client;
    open_copy_streams(&mut former, &a, &b).await;
    let mut current = RemoteReplica::open(&a.endpoint, &b.to(), &claim(1, 2)).await.unwrap().client;

    let outcomes = copy_blocks(&mut former, COPY, 9).await;

    assert!(outcomes.iter().all(|outcome| *outcome == Err(ReplicaOpError::Fenced)), "{outcomes:?}");
    assert_eq!(read(&mut current, 0..BLOCK as u64).await, pattern(BLOCK, 1));
}
