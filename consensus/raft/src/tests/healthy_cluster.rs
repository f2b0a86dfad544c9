//! A cluster without faults.

use pollux_state::{
    VmCommand,
    failure_detector::LivenessVerdict,
    id::Generation,
    vm::{VmOwnershipPhase, VmStopCause},
};

use super::{membership::run_a_vm, *};
use crate::{entry_data::Attempt, rpc_messages::ProposeReply};

#[tokio::test(start_paused = true)]
async fn joined_nodes_replicate_and_can_propose() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;

    let applied = cluster.add_token(3, 42).await;

    assert_eq!(applied.outcome, ApplyOutcome::Done);
    for node in 1..=3 {
        wait_for_view(&cluster.node(node), |view| view.applied >= applied.index).await;
        assert!(cluster.node(node).watch().borrow().state.tokens.contains_key(&hash(42)));
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_three_vote_and_the_fourth_learns() {
    let cluster = InMemoryRaftCluster::with_nodes(4).await;
    let fourth = cluster.node(4);

    let applied = fourth.propose(token(42, NodeId(4)), SOON).await.unwrap();

    wait_for_view(&fourth, |view| view.applied >= applied.index).await;
    let status = fourth.status();
    assert_eq!(status.role, RaftRole::Learner);
    assert_eq!(status.voters, [NodeId(1), NodeId(2), NodeId(3)]);
    assert_eq!(status.learners, [NodeId(4)]);
}

#[tokio::test(start_paused = true)]
async fn a_read_on_a_follower_sees_the_write_before_it() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let follower = cluster.node(3);
    for number in 100..120 {
        let written = cluster.add_token(2, number).await;

        let index = follower.linearizable_read(SOON).await.unwrap();

        assert!(index >= written.index);
        let view = follower.watch().borrow().clone();
        assert!(view.applied >= index && view.state.tokens.contains_key(&hash(number)));
        assert!(view.state.tokens.len() <= 40, "tokens pile up");
    }
}

#[tokio::test(start_paused = true)]
async fn proposals_are_idempotent_by_id() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;

    let first = cluster.add_token(2, 42).await;
    let again = cluster.add_token(2, 42).await;

    assert_eq!(first.outcome, ApplyOutcome::Done);
    assert_eq!(again.outcome, ApplyOutcome::Done, "a second token with this hash would be refused");
    assert!(again.index == first.index);
}

#[tokio::test(start_paused = true)]
async fn bootstrap_repeats_only_with_the_same_proposal() {
    let cluster = InMemoryRaftCluster::bootstrap(RaftLogRetention::default()).await;
    let first = cluster.node(1);

    assert_eq!(first.bootstrap(bootstrap(1), SOON).await.unwrap().outcome, ApplyOutcome::Joined(NodeId(1)));
    assert!(matches!(first.bootstrap(bootstrap(2), SOON).await.unwrap().outcome, ApplyOutcome::Refused(_)));
}

#[tokio::test(start_paused = true)]
async fn forged_proposer_is_rejected() {
    let cluster = InMemoryRaftCluster::with_nodes(2).await;

    let own = cluster.node(2).propose(token(42, NodeId(1)), SOON).await;
    let request = crate::rpc_messages::ProposeRequest {
        proposal: token(43, NodeId(1)),
        wait_ms: 1000,
        lost: None,
        absent_until: None,
    };
    let body = crate::encoding::encode(&request).unwrap();
    let forged = cluster.node(1).handle_rpc(NodeId(2), pollux_wire::rpc_method_numbers::PROPOSE, &body).await;

    assert!(matches!(own, Err(crate::ProposeError::Refused { .. })), "{own:?}");
    assert!(matches!(forged, Err(crate::rpc_server::RaftRpcRefusal::NotAllowed(_))), "{forged:?}");
    assert!(!cluster.node(1).watch().borrow().state.tokens.contains_key(&hash(43)));
}

/// Negative control: past the sender check, the log trusts the proposer named in a proposal.
#[tokio::test(start_paused = true)]
async fn without_sender_check_forged_proposal_stops_a_vm() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    let vm = run_a_vm(&mut cluster, 3).await;
    let expect = Generation(1);
    let incarnation = Incarnation(1);
    let release = VmCommand::Release { vm, expect, incarnation, cause: VmStopCause::Operator };
    let forged = proposal(900, NodeId(3), release.into());
    let checked = cluster.node(1).propose(forged.clone(), SOON).await;
    assert!(matches!(checked, Err(crate::ProposeError::Refused { .. })), "{checked:?}");

    let appended = cluster.node(1).append_as_leader(Attempt { proposal: forged, absent_until: 0 }, None, SOON).await;

    assert!(matches!(appended, ProposeReply::Applied(_)), "{appended:?}");
    wait_for_view(&cluster.node(1), |view| matches!(view.state.vms[&vm].phase, VmOwnershipPhase::Stopped { .. })).await;
}

#[tokio::test(start_paused = true)]
async fn leader_reports_liveness_to_any_node() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let verdict_on_3 = async |asked: u64| {
        let nodes = cluster.node(asked).liveness(SOON).await.unwrap();
        nodes.into_iter().find(|health| health.node == NodeId(3)).unwrap().verdict
    };
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(verdict_on_3(2).await, LivenessVerdict::Alive);

    cluster.network.isolate(NodeId(3));
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(verdict_on_3(2).await, LivenessVerdict::Suspect);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(verdict_on_3(1).await, LivenessVerdict::Down);
    assert!(cluster.node(3).liveness(SOON).await.is_err(), "a partitioned node declares no node dead");

    cluster.network.heal();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(verdict_on_3(3).await, LivenessVerdict::Alive);
}

#[tokio::test(start_paused = true)]
async fn garbage_is_refused_and_changes_nothing() {
    let cluster = InMemoryRaftCluster::with_nodes(2).await;
    let term = cluster.node(1).status().term;

    for method in 0..40 {
        for length in [0, 1, 7, 64, 1000] {
            let garbage: Vec<u8> = (0..length).map(|i: u32| (i * 37 + u32::from(method)).to_le_bytes()[0]).collect();
            let _ = cluster.node(1).handle_rpc(NodeId(2), method, &garbage).await;
        }
    }

    cluster.add_token(2, 42).await;
    assert_eq!(cluster.node(1).status().term, term);
}
