//! Snapshots and log compaction.

use super::*;

const SHORT: RaftLogRetention = RaftLogRetention { snapshot_after: 100, entries_kept: 10 };

/// Appends `count` entries with little effect: repeated bootstraps, each refused.
async fn fill(cluster: &InMemoryRaftCluster, first: u64, count: u64) {
    for number in first..first + count {
        let outcome = cluster.node(1).propose(bootstrap(number), SOON).await.unwrap().outcome;
        assert!(matches!(outcome, ApplyOutcome::Refused(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_node_catches_up_through_a_snapshot() {
    let mut cluster = InMemoryRaftCluster::bootstrap(SHORT).await;
    cluster.add_token(1, 42).await;
    fill(&cluster, 10_000, 400).await;
    let mut metrics = cluster.node(1).raft().metrics();
    let purged = metrics.wait_for(|now| now.purged.is_some_and(|purged| purged.index > 200));
    timeout(LONG, purged).await.expect("the log was never compacted").unwrap();

    let second = cluster.join().await;
    second.linearizable_read(SOON).await.unwrap();

    assert!(second.status().snapshot.is_some(), "it has all entries from a snapshot: the log's beginning is gone");
    let one = cluster.node(1).watch().borrow().clone();
    let two = second.watch().borrow().clone();
    assert!(two.state.tokens.contains_key(&hash(42)));
    wait_for_view(&second, |view| view.applied >= one.applied).await;
    assert_eq!(second.watch().borrow().state.last_event, one.state.last_event);
}

#[tokio::test(start_paused = true)]
async fn restart_loads_snapshot_and_replays_log() {
    let cluster = InMemoryRaftCluster::bootstrap(SHORT).await;
    fill(&cluster, 10_000, 350).await;
    cluster.add_token(1, 42).await;
    let before = cluster.node(1).watch().borrow().clone();
    assert!(cluster.node(1).status().snapshot.is_some());
    cluster.kill(1).await;

    let again = cluster.start(1).await;

    again.linearizable_read(SOON).await.unwrap();
    let after = again.watch().borrow().clone();
    assert_eq!(after.state, before.state, "the same log gives the same state, snapshot or not");
}

#[tokio::test(start_paused = true)]
async fn leader_partitioned_during_removal_can_remove_again() {
    let mut cluster = InMemoryRaftCluster::bootstrap(SHORT).await;
    for _ in 0..4 {
        cluster.join().await;
    }
    cluster.wait_for_voters(5).await;
    assert!(is_leader(&cluster.node(1)));
    let remove = |node: u64| Command::RemoveNode {
        node: NodeId(node),
        expected_incarnation: Incarnation(1),
        new_home: NodeId(1),
        lost: false,
    };

    // It appends the removal, but cannot replicate it.
    cluster.network.isolate(NodeId(1));
    let uncommitted = cluster.node(1).propose(proposal(900, NodeId(1), remove(5)), Duration::from_secs(1)).await;
    assert!(uncommitted.is_err(), "{uncommitted:?}");
    cluster.wait_for_leader_among(&[2, 3, 4, 5]).await;
    for number in 10_000..10_400 {
        let refused = Command::Cancel { op: id(number) };
        cluster.node(2).propose(proposal(number, NodeId(2), refused), SOON).await.unwrap();
    }
    cluster.network.heal();
    cluster.node(1).linearizable_read(LONG).await.unwrap();
    assert!(cluster.node(1).status().snapshot.is_some(), "it caught up by a snapshot");

    // Make it the leader again: the others may elect it once the leader's lease has expired.
    let leader = cluster.wait_for_leader_among(&[2, 3, 4, 5]).await;
    cluster.network.isolate(leader);
    tokio::time::sleep(cluster.node(1).timing().lease()).await;
    cluster.node(1).raft().trigger().elect().await.unwrap();
    assert_eq!(cluster.wait_for_leader_among(&[1]).await, NodeId(1));
    cluster.network.heal();
    let removed = cluster.node(1).propose(proposal(901, NodeId(1), remove(5)), SOON).await;
    assert_eq!(removed.map(|applied| applied.outcome), Ok(ApplyOutcome::Done));
}
