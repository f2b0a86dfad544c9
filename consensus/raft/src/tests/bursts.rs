//! Many proposals at once: they share entries, starve nothing, and take effect once.

use std::collections::BTreeSet;

use futures::future::join_all;
use pollux_state::{ApplySafetyChecks, limits::OUTCOMES_MAX};
use pollux_wire::rpc_method_numbers::PROPOSE;
use tokio::time::{Instant, sleep};

use super::*;
use crate::{
    encoding::{decode, encode},
    entry_data::{Attempt, EntryData},
};

/// Proposals that the leader makes at once.
const BURST: u64 = 1_024;

async fn upgraded() -> InMemoryRaftCluster {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.upgrade().await;
    cluster
}

/// Has the leader commit `count` proposals that change nothing, numbered from `first`. Returns their entries.
async fn burst(cluster: &InMemoryRaftCluster, first: u64, count: u64) -> BTreeSet<u64> {
    let leader = cluster.node(1);
    let one = |number| leader.propose(proposal(number, NodeId(1), Command::Cancel { op: id(0) }), SOON);
    join_all((first..first + count).map(one)).await.into_iter().map(|applied| applied.unwrap().index).collect()
}

/// Commits proposals until all earlier outcomes are forgotten, with a pause after each burst.
async fn forget_outcomes(cluster: &InMemoryRaftCluster, pause: Duration) {
    for first in (0..=OUTCOMES_MAX as u64 / BURST).map(|round| 2_000_000 + round * BURST) {
        burst(cluster, first, BURST).await;
        sleep(pause).await;
    }
}

fn label(text: &str) -> Command {
    Command::LabelNode { node: NodeId(1), labels: [text.to_owned()].into() }
}

fn has_label(view: &AppliedState, text: &str) -> bool {
    view.state.nodes[&NodeId(1)].labels.contains(text)
}

#[tokio::test(start_paused = true)]
async fn waiting_proposals_share_entries_once_all_nodes_can_read_them() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    assert_eq!(burst(&cluster, 100, 20).await.len(), 20);

    cluster.upgrade().await;
    let entries = burst(&cluster, 1_000, BURST).await;
    assert!(entries.len() <= 6, "{entries:?}");

    cluster.kill(2).await;
    let restarted = cluster.start(2).await;
    wait_for_view(&restarted, |view| Some(&view.applied) >= entries.last()).await;
    assert_eq!(restarted.watch().borrow().state, cluster.node(1).watch().borrow().state);
}

#[tokio::test(start_paused = true)]
async fn lease_renewal_does_not_wait_for_a_burst() {
    let cluster = upgraded().await;
    cluster.network.slow_down(NodeId(1), Duration::from_millis(40));
    let started = Instant::now();
    let term = cluster.node(1).status().term;
    let renewal = async {
        cluster.node(3).renew_leases(Vec::new(), SOON).await.unwrap();
        started.elapsed()
    };

    let (_, renewed) = tokio::join!(burst(&cluster, 1_000, 4 * BURST), renewal);

    assert!(renewed < started.elapsed() / 2, "{renewed:?} of {:?}", started.elapsed());
    assert_eq!(cluster.node(1).status().term, term);
}

#[test]
fn older_versions_read_a_single_proposal_and_refuse_a_batch() {
    let proposal = token(42, NodeId(1));
    let single = EntryData::Single(Box::new(proposal.clone()));
    assert_eq!(encode(&single).unwrap(), encode(&proposal).unwrap());

    let batch = EntryData::batch(&[Attempt { proposal, absent_until: 7 }]).unwrap();
    assert!(decode::<Proposal>(&encode(&batch).unwrap()).is_err());
    for data in [single, batch] {
        assert_eq!(decode::<EntryData>(&encode(&data).unwrap()).unwrap(), data);
    }
}

/// Node 3 sets a label, and loses the replies until the log has forgotten the outcome. Meanwhile node 1 sets another.
/// Returns the result for node 3, and whether its label is set in the end.
async fn late_retry(rules: ApplySafetyChecks, is_isolated: bool) -> (Result<AppliedEntry, ProposeError>, bool) {
    let mut cluster = InMemoryRaftCluster::bootstrap_with(RaftLogRetention::default(), rules).await;
    cluster.join().await;
    cluster.join().await;
    cluster.wait_for_voters(3).await;
    cluster.upgrade().await;
    cluster.node(3).linearizable_read(SOON).await.unwrap();
    cluster.network.drop_replies(PROPOSE, usize::MAX);
    let proposer = cluster.node(3);
    let others = async {
        wait_for_view(&cluster.node(1), |view| has_label(view, "first")).await;
        if is_isolated {
            cluster.network.isolate(NodeId(3));
        }
        cluster.try_propose(1, 901, label("second")).await.unwrap();
        forget_outcomes(&cluster, Duration::from_millis(200)).await;
        cluster.network.heal();
        cluster.network.drop_replies(PROPOSE, 0);
    };
    let (result, ()) = tokio::join!(proposer.propose(proposal(900, NodeId(3), label("first")), LONG), others);
    cluster.node(1).linearizable_read(SOON).await.unwrap();
    let is_set = has_label(&cluster.node(1).watch().borrow(), "first");
    (result, is_set)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: deploy/test --all"]
async fn late_retry_gets_the_first_outcome_from_the_state_of_its_node() {
    let (result, is_set) = late_retry(ApplySafetyChecks::default(), false).await;
    assert!(matches!(result, Ok(AppliedEntry { outcome: ApplyOutcome::Done, .. })) && !is_set, "{result:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: deploy/test --all"]
async fn late_retry_of_a_partitioned_node_has_no_effect() {
    let (result, is_set) = late_retry(ApplySafetyChecks::default(), true).await;
    assert!(matches!(result, Err(ProposeError::Forgotten { .. })) && !is_set, "{result:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: deploy/test --all"]
async fn without_late_retry_check_a_retry_undoes_a_later_change() {
    assert!(late_retry(ApplySafetyChecks::without_late_retry_check(), false).await.1);
}
