//! Voter selection, node removal and the leader's vetoes.

use pollux_state::{
    VmCommand,
    id::{Generation, VmId},
    limits::LOST_AFTER_MS,
    vm::{DesiredVmState, VmSpec},
};

use super::*;
use crate::{
    OwnNodeRemovalEvidence, node_removal::LeaderProposalVeto, openraft_types::RaftMember,
    rpc_messages::AllNodesLivenessReply,
};

/// Longer than the timeout after which an unresponsive voter is replaced.
const PAST_VOTER_TIMEOUT: Duration = Duration::from_secs(40);

/// In these clusters the bootstrap node never started an incarnation.
fn remove(node: u64, heir: u64) -> Command {
    let expected_incarnation = Incarnation(u64::from(node != 1));
    Command::RemoveNode { node: NodeId(node), expected_incarnation, new_home: NodeId(heir), lost: false }
}

/// Waits until `asked` knows that these, and nobody else, vote.
async fn wait_for_voter_set(cluster: &InMemoryRaftCluster, asked: u64, voters: &[u64]) {
    let exactly = |now: &openraft::metrics::RaftServerMetrics<u64, RaftMember>| {
        let membership = now.membership_config.membership();
        membership.get_joint_config().len() == 1 && membership.voter_ids().eq(voters.iter().copied())
    };
    let mut waiting = cluster.node(asked).leadership();
    let seen = timeout(LONG, waiting.wait_for(exactly)).await;
    assert!(seen.is_ok(), "{voters:?} never voted: {:?}", cluster.node(asked).status());
}

/// A VM that node `owner` runs, at generation 1.
pub(super) async fn run_a_vm(cluster: &mut InMemoryRaftCluster, owner: u64) -> VmId {
    let spec = VmSpec {
        name: "web".into(),
        memory_mib: 64,
        vcpus: 1,
        kernel: "/boot/vmlinuz".into(),
        machine: "pc-q35-7.2".into(),
        cpu: "qemu64".into(),
        autostart: true,
        ..VmSpec::default()
    };
    let create = Command::CreateVm { spec, home: NodeId(owner), desired: DesiredVmState::Running };
    let ApplyOutcome::VmCreated(vm) = cluster.propose(owner, create).await.outcome else { panic!("created") };
    let incarnation = cluster.node(owner).watch().borrow().state.nodes[&NodeId(owner)].incarnation;
    let claim = Command::Vm(VmCommand::Claim { vm, expect: Generation(0), incarnation });
    assert_eq!(cluster.propose(owner, claim).await.outcome, ApplyOutcome::NewGeneration(Generation(1)));
    vm
}

#[tokio::test(start_paused = true)]
async fn two_nodes_have_one_voter_and_five_have_five() {
    let two = InMemoryRaftCluster::with_nodes(2).await;
    tokio::time::sleep(SOON).await;
    assert_eq!(two.node(2).status().voters, [NodeId(1)]);
    two.kill(2).await;
    let alone = two.node(1).propose(token(42, NodeId(1)), SOON).await;
    assert!(alone.is_ok(), "the non-voter of two nodes may fail: {alone:?}");

    let five = InMemoryRaftCluster::with_nodes(5).await;
    five.kill(1).await;
    five.kill(2).await;
    five.node(4).propose(token(42, NodeId(4)), LONG).await.expect("two of five may be lost");
}

/// Negative control: why a VM is protected only where three nodes have started.
#[tokio::test(start_paused = true)]
async fn two_nodes_lose_quorum_with_their_only_voter() {
    let cluster = InMemoryRaftCluster::with_nodes(2).await;
    cluster.kill(1).await;
    let alone = cluster.node(2).propose(token(42, NodeId(2)), LONG).await;
    assert!(matches!(alone, Err(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })), "{alone:?}");
}

#[tokio::test(start_paused = true)]
async fn a_dead_voter_is_replaced_and_does_not_get_its_vote_back() {
    let cluster = InMemoryRaftCluster::with_nodes(4).await;
    let survivor = if is_leader(&cluster.node(2)) { 3 } else { 2 };
    let dead = if survivor == 2 { 3 } else { 2 };
    let stays = survivor;
    assert!(!is_leader(&cluster.node(dead)));
    cluster.kill(dead).await;

    tokio::time::sleep(SOON).await;
    let voters = cluster.node(stays).status().voters;
    assert!(voters.contains(&NodeId(dead)), "it may be back in a moment: {voters:?}");
    wait_for_voter_set(&cluster, stays, &[1, stays, 4]).await;

    // Now another one may be lost, which would have been one too many.
    cluster.start(dead).await;
    cluster.kill(stays).await;
    cluster.node(4).propose(token(42, NodeId(4)), LONG).await.expect("two of three voters live");
    // And so the one that came back gets that one's vote.
    wait_for_voter_set(&cluster, 4, &[1, dead.min(4), dead.max(4)]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: deploy/test --all"]
async fn flapping_hosts_cause_few_voter_changes() {
    let cluster = InMemoryRaftCluster::with_nodes(4).await;
    let terms = cluster.node(1).status().term;
    let mut changes = 0;
    for round in 0..12 {
        let voters = cluster.node(1).status().voters;
        let victim = voters.iter().find(|node| **node != NodeId(1)).copied().unwrap();
        cluster.kill(victim.0).await;
        tokio::time::sleep(PAST_VOTER_TIMEOUT).await;
        changes += usize::from(cluster.node(1).status().voters != voters);
        cluster.start(victim.0).await;
        tokio::time::sleep(SOON).await;
        assert!(cluster.node(1).status().voters.len() == 3, "round {round}");
    }
    assert!((1..8).contains(&changes), "{changes} changes in 12 rounds");
    assert_eq!(cluster.node(1).status().term, terms, "nobody stood for election meanwhile");
}

#[tokio::test(start_paused = true)]
async fn removed_node_is_notified_demoted_and_locked_out() {
    let mut cluster = InMemoryRaftCluster::with_nodes(4).await;
    let gone = cluster.node(3);
    let removed = async { (gone.wait_for_removal().await, gone.wait_for_demotion(LONG).await) };
    let (learned, demoted) = tokio::join!(removed, cluster.propose(2, remove(3, 1))).0;
    assert_eq!((learned, demoted), (OwnNodeRemovalEvidence::Committed, true));
    wait_for_voter_set(&cluster, 1, &[1, 2, 4]).await;
    let dropped = async || !cluster.node(1).status().learners.contains(&NodeId(3));
    poll_until(LONG, 100, dropped).await.expect("it was never dropped");
    assert!(!cluster.node(1).admits(NodeId(3)) && cluster.node(1).admits(NodeId(2)));

    // Its proposals are rejected on every path, even after all other nodes restart.
    for node in [1, 2, 4] {
        cluster.kill(node).await;
    }
    for node in [1, 2, 4] {
        cluster.start(node).await;
    }
    cluster.node(1).linearizable_read(LONG).await.unwrap();
    let start = Command::StartIncarnation {
        previous_incarnation: Incarnation(1),
        address: address(3),
        capabilities: HostCapabilities::default(),
    };
    let refused = cluster.try_propose(3, 900, start.clone()).await;
    assert!(matches!(refused, Err(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })), "{refused:?}");
    let forged = crate::rpc_messages::ProposeRequest {
        absent_until: None,
        proposal: proposal(901, NodeId(3), start),
        wait_ms: 1_000,
        lost: None,
    };
    let body = crate::encoding::encode(&forged).unwrap();
    for node in [1, 2, 4] {
        let _ = cluster.node(node).handle_rpc(NodeId(3), pollux_wire::rpc_method_numbers::PROPOSE, &body).await;
        assert!(!cluster.node(node).admits(NodeId(3)), "node {node} forgot it");
    }
    cluster.node(1).linearizable_read(SOON).await.unwrap();
    let state = cluster.node(1).watch().borrow().state.clone();
    assert!(state.is_removed(NodeId(3)) && !state.nodes.contains_key(&NodeId(3)));
}

#[tokio::test(start_paused = true)]
async fn node_removed_while_partitioned_learns_it_from_peers() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.network.isolate(NodeId(3));
    cluster.propose(1, remove(3, 1)).await;
    wait_for_voter_set(&cluster, 2, &[1]).await;
    tokio::time::sleep(SOON).await;
    let evicted = cluster.node(3);
    assert!(timeout(SOON, evicted.wait_for_removal()).await.is_err(), "it cannot know yet");

    cluster.network.heal();
    let notice = timeout(LONG, evicted.wait_for_removal()).await.expect("it was never notified");
    assert!(matches!(notice, OwnNodeRemovalEvidence::RejectedByPeer(_)), "{notice:?}");
    assert!(!evicted.watch().borrow().state.is_removed(NodeId(3)), "the log does not reach it any more");
}

#[tokio::test(start_paused = true)]
async fn cluster_survives_leader_removal() {
    for size in [2, 3, 4, 5] {
        let mut cluster = InMemoryRaftCluster::with_nodes(size).await;
        assert!(is_leader(&cluster.node(1)));
        // Until the others have the log.
        tokio::time::sleep(SOON).await;
        let removed = cluster.propose(1, remove(1, 2)).await;
        assert_eq!(removed.outcome, ApplyOutcome::Done);
        let demoted = cluster.node(1).wait_for_demotion(LONG).await;
        assert!(demoted, "of {size}, it still votes: {:?}", cluster.node(1).status());

        cluster.kill(1).await;
        let others: Vec<u64> = (2..=size).collect();
        cluster.wait_for_leader_among(&others).await;
        cluster.node(2).propose(token(42, NodeId(2)), LONG).await.expect("the others have a quorum");
        let wanted = crate::voter_count(others.len());
        wait_for_voter_set(&cluster, 2, &others[..wanted]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn next_leader_completes_an_interrupted_removal() {
    let mut cluster = InMemoryRaftCluster::with_nodes(4).await;
    cluster.propose(1, remove(1, 2)).await;
    cluster.kill(1).await;
    wait_for_voter_set(&cluster, 2, &[2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn removal_that_breaks_quorum_is_refused() {
    let cluster = InMemoryRaftCluster::with_nodes(2).await;
    cluster.kill(2).await;
    tokio::time::sleep(SOON).await;

    assert_refused(&cluster.try_propose(1, 900, remove(1, 2)).await, "would have no quorum");
    assert!(!cluster.node(1).watch().borrow().state.is_removed(NodeId(1)));

    assert_eq!(cluster.try_propose(1, 901, remove(2, 1)).await.unwrap(), ApplyOutcome::Done, "the dead one may go");
}

/// Either of the two may be removed, but not both.
#[tokio::test(start_paused = true)]
async fn concurrent_removals_cannot_break_quorum() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.kill(3).await;
    tokio::time::sleep(SOON).await;

    let both = tokio::join!(cluster.try_propose(1, 900, remove(1, 3)), cluster.try_propose(1, 901, remove(2, 3)));
    let done = [&both.0, &both.1].into_iter().filter(|outcome| matches!(outcome, Ok(ApplyOutcome::Done))).count();
    assert_eq!(done, 1, "{both:?}");
}

#[tokio::test(start_paused = true)]
async fn a_vm_is_released_only_while_the_leader_counts_its_host_dead() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    let vm = run_a_vm(&mut cluster, 3).await;
    let release = release_lost(vm);

    let alive = cluster.try_propose(2, 900, release.clone()).await;
    assert_refused(&alive, "n3");
    assert_refused(&alive, "is alive");
    let busy = cluster.propose(1, remove(3, 1)).await.outcome;
    assert!(matches!(&busy, ApplyOutcome::Refused(why) if why.to_string().contains("VM web")), "{busy:?}");

    let lost =
        Command::RemoveNode { node: NodeId(2), expected_incarnation: Incarnation(1), new_home: NodeId(1), lost: true };
    assert_refused(&cluster.try_propose(1, 899, lost).await, "is alive");

    cluster.kill(3).await;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let overdue = cluster.try_propose(2, 901, release.clone()).await;
    assert_refused(&overdue, "may still be on the network: try again in");

    // It is long since down, but the guests of a stalled host could still send.
    tokio::time::sleep(Duration::from_millis(LOST_AFTER_MS - 3_000)).await;
    assert_refused(&cluster.try_propose(2, 902, release.clone()).await, "try again in");

    tokio::time::sleep(Duration::from_millis(3_000)).await;
    assert_eq!(cluster.try_propose(2, 903, release).await.unwrap(), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(cluster.propose(1, remove(3, 1)).await.outcome, ApplyOutcome::Done);

    // The leader no longer monitors the node, which must not hold up a repeated request.
    tokio::time::sleep(Duration::from_millis(3_000)).await;
    let again =
        Command::RemoveNode { node: NodeId(3), expected_incarnation: Incarnation(1), new_home: NodeId(1), lost: true };
    let repeated = cluster.try_propose(1, 904, again).await;
    assert!(matches!(repeated, Ok(ApplyOutcome::Refused(_))), "{repeated:?}");
}

#[tokio::test(start_paused = true)]
async fn data_is_abandoned_only_while_its_host_is_lost() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    // Any command works: the leader only checks the node that must be lost.
    let give_up = async |number: u64| {
        let proposal = token(number, NodeId(2));
        cluster.node(2).propose_while_lost(proposal, Some(NodeId(3)), SOON).await
    };
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_refused(&give_up(900).await, "n3 is alive");

    cluster.kill(3).await;
    tokio::time::sleep(Duration::from_millis(LOST_AFTER_MS - 2_000)).await;
    assert_refused(&give_up(901).await, "try again in");
    tokio::time::sleep(Duration::from_millis(3_000)).await;
    assert_eq!(give_up(902).await.unwrap().outcome, ApplyOutcome::Done);

    // It returns between two steps.
    cluster.start(3).await.linearizable_read(LONG).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_refused(&give_up(903).await, "n3 is alive");
    let state = cluster.node(1).watch().borrow().state.clone();
    let given_up = [900, 901, 902, 903].map(|number| state.tokens.contains_key(&hash(number)));
    assert_eq!(given_up, [false, false, true, false]);
}

fn release_lost(vm: VmId) -> Command {
    Command::Vm(VmCommand::ReleaseFromLostHost { vm, expect: Generation(1), operator: "carol".into() })
}

/// The node leads again after another did, and its task has not yet reset the old failure detector.
#[tokio::test(start_paused = true)]
async fn detector_from_earlier_term_declares_no_node_lost() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    let vm = run_a_vm(&mut cluster, 3).await;
    tokio::time::sleep(Duration::from_millis(LOST_AFTER_MS)).await;
    let leader = cluster.node(1);
    let term = leader.status().term;
    leader.heartbeats().set_stale_detector(term - 1, (1..=3).map(NodeId));

    let reply = leader.local_liveness(SOON).await;
    assert!(matches!(&reply, AllNodesLivenessReply::NotNow { .. }), "{reply:?}");
    assert_refused(&cluster.try_propose(1, 900, release_lost(vm)).await, "is alive");

    // Control: the same detector in the current term.
    leader.heartbeats().set_stale_detector(term, (1..=3).map(NodeId));
    assert_eq!(
        cluster.try_propose(1, 901, release_lost(vm)).await.unwrap(),
        ApplyOutcome::NewGeneration(Generation(2))
    );
}

#[tokio::test(start_paused = true)]
async fn stalled_leader_declares_no_node_lost() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    let vm = run_a_vm(&mut cluster, 3).await;
    let leader = cluster.node(1);
    let term = leader.status().term;
    tokio::time::sleep(Duration::from_secs(1)).await;

    tokio::time::advance(Duration::from_secs(60)).await;

    let veto = leader.veto(term, &proposal(900, NodeId(1), release_lost(vm)));
    assert!(matches!(&veto, Some(LeaderProposalVeto::Reject(why)) if why.contains("is alive")), "{veto:?}");
}

#[tokio::test(start_paused = true)]
async fn elections_are_counted_and_a_quiet_cluster_has_none() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    tokio::time::sleep(LONG).await;
    let quiet = |node: u64| cluster.node(node).status().counts;
    let before = [quiet(2), quiet(3)];
    tokio::time::sleep(LONG).await;
    assert_eq!([quiet(2), quiet(3)], before);

    cluster.kill(1).await;
    let leader = cluster.wait_for_leader_among(&[2, 3]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let after = [quiet(2), quiet(3)];
    for (before, after) in before.iter().zip(&after) {
        assert_eq!(after.leader_changes, before.leader_changes + 1);
        assert!(after.terms > before.terms);
    }
    let winner = usize::from(leader == NodeId(3));
    assert!(after[winner].elections > before[winner].elections);
}

#[tokio::test(start_paused = true)]
async fn node_reports_time_since_leader_contact() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.node(3).linearizable_read(SOON).await.unwrap();
    tokio::time::sleep(SOON).await;
    for node in [1, 3] {
        let age = cluster.node(node).since_leader_contact().expect("it had leader contact");
        assert!(age < Duration::from_secs(1), "node {node}: {age:?}");
    }

    for node in [1, 3] {
        cluster.network.isolate(NodeId(node));
    }
    tokio::time::sleep(LONG).await;
    for node in [1, 3] {
        let age = cluster.node(node).since_leader_contact().expect("it had leader contact");
        assert!((LONG..LONG + SOON).contains(&age), "node {node}: {age:?}");
    }
}
