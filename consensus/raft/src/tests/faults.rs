//! Crashes, partitions, delays and lost messages.

use super::*;
use crate::LinearizableReadError;

#[tokio::test(start_paused = true)]
async fn cluster_survives_leader_failure() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let before = cluster.add_token(2, 41).await;
    cluster.kill(1).await;

    let applied = cluster.add_token(2, 42).await;

    let leader = cluster.wait_for_leader_among(&[2, 3]).await;
    assert_ne!(leader, NodeId(1));
    assert!(applied.index > before.index);
    wait_for_view(&cluster.node(3), |view| view.applied >= applied.index).await;
    let view = cluster.node(3).watch().borrow().clone();
    assert!(view.state.tokens.contains_key(&hash(41)) && view.state.tokens.contains_key(&hash(42)));
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_replaced_within_two_leases() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.node(3).linearizable_read(SOON).await.unwrap();
    let begun = tokio::time::Instant::now();
    cluster.kill(1).await;

    cluster.wait_for_leader_among(&[2, 3]).await;

    let took = begun.elapsed();
    assert!(took <= Duration::from_millis(2_500), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn leader_with_slow_network_commits_or_yields() {
    for (delay_ms, stays) in [(200, true), (700, false)] {
        let cluster = InMemoryRaftCluster::with_nodes(3).await;
        cluster.network.slow_down(NodeId(1), Duration::from_millis(delay_ms));

        let decided = cluster.node(2).propose(token(41, NodeId(2)), SOON).await;

        assert!(decided.is_ok(), "{delay_ms} ms: {decided:?}");
        cluster.node(3).linearizable_read(Duration::from_secs(1)).await.unwrap();
        assert_eq!(*cluster.node(2).leader().borrow() == Some(NodeId(1)), stays, "{delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_yield_for_slow_follower_disks() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let leader = cluster.node(1);
    let until = tokio::time::Instant::now() + Duration::from_secs(3);
    let term = leader.leadership().borrow().vote.leader_id.term;
    for follower in [2, 3] {
        cluster.node(follower).inject_log_fault(crate::InjectedRaftLogFault::Slow(Duration::from_secs(3)), until);
    }

    let waits = leader.propose(token(41, NodeId(1)), Duration::from_millis(2_500)).await;

    assert!(waits.is_err(), "{waits:?}");
    assert!(!leader.peers().is_muted(term));
}

#[tokio::test(start_paused = true)]
async fn total_power_loss_keeps_acknowledged_entries() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    for number in 100..120 {
        cluster.add_token(number % 3 + 1, number).await;
    }
    for node in 1..=3 {
        cluster.kill(node).await;
    }

    for node in 1..=3 {
        cluster.start(node).await;
    }

    for node in 1..=3 {
        cluster.node(node).linearizable_read(SOON).await.unwrap();
        let state = cluster.node(node).watch().borrow().state.clone();
        assert!((100..120).all(|number| state.tokens.contains_key(&hash(number))), "node {node} lost something");
    }
}

#[tokio::test(start_paused = true)]
async fn minority_never_commits_and_reports_unknown_outcomes() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let leader = NodeId(1);
    assert!(is_leader(&cluster.node(1)));

    // The isolated leader has the entry in its log, so the outcome is unknown.
    cluster.network.isolate(leader);
    let alone = cluster.node(1).propose(token(42, leader), Duration::from_secs(3)).await;
    assert!(matches!(alone, Err(ProposeError::Unknown { .. })), "{alone:?}");
    assert!(matches!(
        cluster.node(1).linearizable_read(Duration::from_secs(2)).await,
        Err(LinearizableReadError::NoLeader { .. })
    ));

    // After the partition heals, all agree on one outcome.
    let new_leader = cluster.wait_for_leader_among(&[2, 3]).await;
    assert_ne!(new_leader, leader);
    cluster.network.heal();
    let settled = cluster.node(1).propose(token(42, leader), SOON).await.unwrap();
    assert_eq!(settled.outcome, ApplyOutcome::Done);

    // A follower whose requests were never sent reports a definite failure.
    let new_leader = cluster.wait_for_leader_among(&[2, 3]).await;
    let follower = if new_leader == NodeId(2) { NodeId(3) } else { NodeId(2) };
    for node in [leader, new_leader] {
        cluster.network.detach(node).shutdown().await;
    }
    let nowhere = cluster.node(follower.0).propose(token(43, follower), Duration::from_secs(1)).await;
    assert!(matches!(nowhere, Err(ProposeError::NoLeader { .. })), "{nowhere:?}");
}

#[tokio::test(start_paused = true)]
async fn partitioned_node_reports_no_leader() {
    for (cut_off, led_before) in [(NodeId(1), true), (NodeId(3), false)] {
        let cluster = InMemoryRaftCluster::with_nodes(3).await;
        assert_eq!(is_leader(&cluster.node(cut_off.0)), led_before);
        let mut known_leader = cluster.node(cut_off.0).leader();
        tokio::time::timeout(SOON, known_leader.wait_for(Option::is_some)).await.unwrap().unwrap();

        cluster.network.isolate(cut_off);
        let leaderless = tokio::time::timeout(Duration::from_secs(3), known_leader.wait_for(Option::is_none)).await;
        assert!(leaderless.is_ok(), "{cut_off} still reports a leader that it cannot reach");
        drop(leaderless);

        cluster.network.heal();
        tokio::time::timeout(SOON, known_leader.wait_for(Option::is_some)).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn proposal_is_retried_after_lost_reply() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    assert!(is_leader(&cluster.node(1)));
    cluster.network.drop_replies(pollux_wire::rpc_method_numbers::PROPOSE, 2);

    let applied = cluster.add_token(2, 42).await;

    assert_eq!(applied.outcome, ApplyOutcome::Done, "a retry does not conflict with its earlier attempt");
}

#[tokio::test(start_paused = true)]
async fn lost_reply_at_deadline_gives_unknown_outcome() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.network.drop_replies(pollux_wire::rpc_method_numbers::PROPOSE, usize::MAX);

    let outcome = cluster.node(2).propose(token(42, NodeId(2)), Duration::from_secs(3)).await;

    assert!(matches!(outcome, Err(ProposeError::Unknown { .. })), "{outcome:?}");
    cluster.node(2).linearizable_read(SOON).await.unwrap();
    assert!(cluster.node(2).watch().borrow().state.tokens.contains_key(&hash(42)), "the proposal did take effect");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_does_not_depose_the_leader_when_it_returns() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let before = cluster.node(1).status();
    assert_eq!(before.role, RaftRole::Leader);

    cluster.network.isolate(NodeId(3));
    tokio::time::sleep(Duration::from_secs(30)).await;
    cluster.network.heal();
    let applied = cluster.add_token(2, 42).await;
    wait_for_view(&cluster.node(3), |view| view.applied >= applied.index).await;

    let after = cluster.node(1).status();
    assert_eq!((after.role, after.term), (RaftRole::Leader, before.term));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lost_only_the_leader_does_not_depose_it_either() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let before = cluster.node(1).status();

    cluster.network.cut(NodeId(1), NodeId(3));
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(cluster.node(3).status().term == before.term, "it campaigned although node 2 reaches the leader");
    cluster.network.heal();
    cluster.node(3).linearizable_read(SOON).await.unwrap();

    let after = cluster.node(1).status();
    assert_eq!((after.role, after.term), (RaftRole::Leader, before.term));
}

#[tokio::test(start_paused = true)]
async fn a_single_node_leads_again_after_a_power_cut() {
    let cluster = InMemoryRaftCluster::bootstrap(RaftLogRetention::default()).await;
    cluster.add_token(1, 42).await;
    cluster.kill(1).await;

    let again = cluster.start(1).await;

    again.linearizable_read(SOON).await.unwrap();
    assert!(again.watch().borrow().state.tokens.contains_key(&hash(42)));
}

/// The leader is killed before it persists its last commit index, and restarts.
#[tokio::test(start_paused = true)]
async fn a_leader_that_was_killed_forgets_nothing_that_was_committed() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let before = cluster.node(1).status();
    assert_eq!(before.role, RaftRole::Leader);
    cluster.add_token(1, 42).await;
    let committed = cluster.node(1).watch().borrow().applied;
    cluster.kill(1).await;

    let again = cluster.start(1).await;
    let index = again.linearizable_read(LONG).await.unwrap();

    assert!(index >= committed, "a read that begins after entry {committed} was committed needs only {index}");
}

#[tokio::test(start_paused = true)]
async fn forged_vote_request_is_rejected() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let request = openraft::raft::VoteRequest::<u64>::new(openraft::Vote::new(99, 3), None);
    let body = crate::encoding::encode(&request).unwrap();

    let forged = cluster.node(1).handle_rpc(NodeId(2), pollux_wire::rpc_method_numbers::VOTE, &body).await;

    assert!(matches!(forged, Err(crate::rpc_server::RaftRpcRefusal::NotAllowed(_))), "{forged:?}");
}
