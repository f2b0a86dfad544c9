//! Followers that apply entries later than the leader.

use super::*;

const DELAY: Duration = Duration::from_millis(300);

async fn cluster_with_late_follower(delay: Duration) -> (InMemoryRaftCluster, Consensus) {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let follower = cluster.node(3);
    follower.delay_applying(delay);
    (cluster, follower)
}

fn has_token(node: &Consensus, number: u64) -> bool {
    node.watch().borrow().state.tokens.contains_key(&hash(number))
}

#[tokio::test(start_paused = true)]
async fn a_proposer_sees_its_own_entry() {
    let (_cluster, follower) = cluster_with_late_follower(DELAY).await;

    follower.propose(token(41, NodeId(3)), SOON).await.unwrap();
    assert!(has_token(&follower, 41));

    follower.propose_until_applied(token(42, NodeId(3))).await;
    assert!(has_token(&follower, 42));
}

/// Negative control.
#[tokio::test(start_paused = true)]
async fn without_the_wait_a_proposer_misses_its_own_entry() {
    let (_cluster, follower) = cluster_with_late_follower(DELAY).await;

    let entry = follower.propose_until_committed(token(41, NodeId(3))).await;

    assert_eq!(entry.outcome, ApplyOutcome::Done);
    assert!(!has_token(&follower, 41));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_is_too_far_behind_reports_no_success() {
    let (cluster, follower) = cluster_with_late_follower(LONG).await;

    let result = follower.propose(token(41, NodeId(3)), SOON).await;

    assert!(matches!(&result, Err(error @ ProposeError::Behind { .. }) if error.is_unknown()), "{result:?}");
    assert!(has_token(&cluster.node(1), 41));
}
