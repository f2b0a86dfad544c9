//! A follower whose messages reach the leader, but which hears nothing from it.

use pollux_state::{
    VmCommand,
    id::{Generation, VmId},
};

use super::*;
use crate::InjectedRaftLogFault;

/// The time after a link's failure at which a secondary proposes its takeover, at the earliest.
const SUSPICION: Duration = Duration::from_millis(350);

/// The state refuses it, as there is no such VM. These tests only ask whether it reaches the log.
fn takeover(number: u64) -> Proposal {
    let command = VmCommand::TakeOver {
        vm: VmId(1),
        op: id(1),
        expect: Generation(1),
        incarnation: Incarnation(1),
        reason: "the primary is silent".to_owned(),
    };
    proposal(number, NodeId(3), command.into())
}

fn is_in_log(cluster: &InMemoryRaftCluster, number: u64) -> bool {
    cluster.node(1).watch().borrow().state.outcomes.get(&id(number)).is_some()
}

async fn upgraded_cluster() -> InMemoryRaftCluster {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.upgrade().await;
    cluster.node(3).linearizable_read(SOON).await.unwrap();
    cluster
}

async fn cluster_with_deaf_follower() -> InMemoryRaftCluster {
    let cluster = upgraded_cluster().await;
    cluster.network.cut_one_way(NodeId(1), NodeId(3));
    tokio::time::sleep(SUSPICION).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn takeover_is_appended_only_once_its_proposer_hears_the_leader() {
    let cluster = cluster_with_deaf_follower().await;

    let error = cluster.node(3).propose(takeover(41), SOON).await.unwrap_err();
    assert!(error.is_unknown(), "{error}");
    assert!(!is_in_log(&cluster, 41));

    cluster.network.heal();
    cluster.node(3).propose(takeover(41), SOON).await.unwrap();
    assert!(is_in_log(&cluster, 41));
}

/// Negative control: an entry that the leader does not check.
#[tokio::test(start_paused = true)]
async fn other_entries_are_appended_although_their_proposer_never_learns_it() {
    let cluster = cluster_with_deaf_follower().await;

    cluster.node(3).propose(token(41, NodeId(3)), SOON).await.unwrap_err();

    assert!(is_in_log(&cluster, 41));
}

#[tokio::test(start_paused = true)]
async fn a_follower_with_a_failed_log_can_take_over() {
    let cluster = upgraded_cluster().await;
    cluster.node(3).inject_log_fault(InjectedRaftLogFault::Fails, tokio::time::Instant::now() + 2 * LONG);
    cluster.add_token(1, 40).await;
    tokio::time::sleep(SOON).await;

    cluster.node(3).propose(takeover(41), SOON).await.unwrap();

    assert!(is_in_log(&cluster, 41));
}
