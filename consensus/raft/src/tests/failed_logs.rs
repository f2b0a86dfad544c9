//! Nodes with an unwritable or truncated log.

use pollux_state::{VmCommand, id::Generation};

use super::{membership::run_a_vm, *};
use crate::{InjectedRaftLogFault, LivenessVerdict, NodeHealth, RaftLogHealth};

/// The leader's opinion of `node`, asked through `via`.
async fn health(cluster: &InMemoryRaftCluster, via: u64, node: u64) -> NodeHealth {
    let all = cluster.node(via).liveness(SOON).await.unwrap();
    all.into_iter().find(|health| health.node == NodeId(node)).unwrap()
}

/// Appends an entry, so that a full disk is noticed.
async fn write(cluster: &InMemoryRaftCluster, via: u64, number: u64) {
    let _ = cluster.node(via).propose(token(number, NodeId(via)), SOON).await;
}

/// Waits until `node` reports its log as failed or healthy.
async fn wait_for_log_health(cluster: &InMemoryRaftCluster, node: u64, fails: bool) {
    let consensus = cluster.node(node);
    let reached = async || consensus.log_health().failure().is_some() == fails;
    poll_until(LONG, 50, reached).await.expect("the log health never changed");
}

#[tokio::test(start_paused = true)]
async fn leader_with_full_disk_is_replaced_but_not_declared_dead() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    assert!(is_leader(&cluster.node(1)));
    let start = Command::StartIncarnation {
        previous_incarnation: Incarnation(0),
        address: address(1),
        capabilities: HostCapabilities::default(),
    };
    cluster.propose(1, start).await;
    let vm = run_a_vm(&mut cluster, 1).await;

    cluster.disk(1).set_full(true);
    write(&cluster, 2, 41).await;
    wait_for_log_health(&cluster, 1, true).await;
    let leader = cluster.wait_for_leader_among(&[2, 3]).await;
    assert_eq!(cluster.node(1).status().role, RaftRole::Stopped);

    // Far longer than it takes to declare an unresponsive host lost.
    tokio::time::sleep(LONG).await;
    let seen = health(&cluster, leader.0, 1).await;
    assert_eq!(seen.verdict, LivenessVerdict::Alive, "{seen:?}");
    assert!(matches!(seen.log, RaftLogHealth::Failed { .. }), "{seen:?}");
    let release = Command::Vm(VmCommand::ReleaseFromLostHost { vm, expect: Generation(1), operator: "anna".into() });
    assert_refused(&cluster.node(2).propose(proposal(900, NodeId(2), release), SOON).await, "log");
}

#[tokio::test(start_paused = true)]
async fn node_with_failed_log_reads_and_proposes_but_makes_no_quorum() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.disk(1).set_full(true);
    write(&cluster, 2, 41).await;
    wait_for_log_health(&cluster, 1, true).await;

    let applied = cluster.node(1).propose(token(42, NodeId(1)), LONG).await.unwrap();
    assert!(cluster.node(1).linearizable_read(LONG).await.unwrap() >= applied.index);
    cluster.node(2).linearizable_read(LONG).await.unwrap();
    let [own, other] = [1, 2].map(|node| cluster.node(node).watch().borrow().state.clone());
    assert_eq!(own, other);

    cluster.disk(3).set_full(true);
    assert!(cluster.node(1).propose(token(43, NodeId(1)), LONG).await.is_err(), "only one disk has the entry");
}

#[tokio::test(start_paused = true)]
async fn node_rejoins_without_stale_views_once_space_is_free() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.add_token(1, 41).await;
    let incarnation = cluster.node(1).incarnation();
    let mut view = cluster.node(1).watch();
    let mut applied = view.borrow_and_update().applied;

    cluster.disk(1).set_full(true);
    write(&cluster, 2, 42).await;
    wait_for_log_health(&cluster, 1, true).await;
    let after = cluster.node(2).propose(token(43, NodeId(2)), LONG).await.unwrap();
    cluster.disk(1).set_full(false);

    while applied < after.index {
        timeout(LONG, view.changed()).await.expect("it never caught up").unwrap();
        let now = view.borrow_and_update().applied;
        assert!(now >= applied, "it went back from {applied} to {now}");
        applied = now;
    }
    wait_for_log_health(&cluster, 1, false).await;
    assert_eq!(cluster.node(1).incarnation(), incarnation);
    cluster.add_token(1, 44).await;
    cluster.node(1).linearizable_read(SOON).await.unwrap();
    let reported = async || health(&cluster, 2, 1).await.log == RaftLogHealth::Healthy;
    poll_until(SOON, 50, reported).await.expect("the leader never saw the recovery");
}

#[tokio::test(start_paused = true)]
async fn voter_with_failed_log_is_replaced_immediately() {
    let cluster = InMemoryRaftCluster::with_nodes(4).await;
    let voters = cluster.node(1).status().voters;
    let failing = voters.iter().copied().find(|node| *node != NodeId(1)).unwrap();
    let stays = voters.iter().copied().find(|node| ![NodeId(1), failing].contains(node)).unwrap();

    cluster.disk(failing.0).set_full(true);
    write(&cluster, 1, 41).await;

    let replaced = async || !cluster.node(1).status().voters.contains(&failing);
    poll_until(SOON, 100, replaced).await.expect("it still votes");
    assert_eq!(cluster.node(1).status().voters.len(), 3);
    // Now another may be lost.
    cluster.kill(stays.0).await;
    cluster.add_token(1, 42).await;
}

#[tokio::test(start_paused = true)]
async fn follower_that_lost_entries_stops_and_leader_survives() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let leader = NodeId(1);
    assert!(is_leader(&cluster.node(1)));
    // A copy of the directory of node 3 as it is now, put back later.
    let copy = cluster.disk(3).snapshot();
    for number in 100..110 {
        cluster.node(1).propose(token(number, leader), SOON).await.unwrap();
    }
    let last = cluster.node(1).watch().borrow().applied;
    wait_for_view(&cluster.node(3), |view| view.applied >= last).await;
    cluster.kill(3).await;
    cluster.disk(3).restore(copy);

    let again = cluster.start(3).await;

    let lost = timeout(SOON, again.wait_for_lost_entries()).await.expect("it was never notified");
    assert!(lost.last < lost.acknowledged, "{lost:?}");
    cluster.network.detach(NodeId(3)).shutdown().await;
    assert!(is_leader(&cluster.node(1)), "the leader that detected it still leads");
    cluster.add_token(2, 200).await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_lost_its_log_tail_steps_down() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    assert!(is_leader(&cluster.node(1)));
    let copy = cluster.disk(1).snapshot();
    for number in 100..105 {
        cluster.add_token(1, number).await;
    }
    // All at once: nobody else was elected meanwhile.
    for node in [2, 3, 1] {
        cluster.kill(node).await;
    }
    cluster.disk(1).restore(copy);
    for node in [1, 2, 3] {
        cluster.start(node).await;
    }

    let after = cluster.node(2).propose(token(200, NodeId(2)), LONG).await.unwrap();
    let mut states = Vec::new();
    for node in [1, 2, 3] {
        wait_for_view(&cluster.node(node), |view| view.applied >= after.index).await;
        states.push(cluster.node(node).watch().borrow().state.clone());
    }
    assert!(states.iter().all(|state| state == &states[0]), "the nodes' states have diverged");
    assert!(states[0].outcomes.contains_key(&token(104, NodeId(1)).id), "an acknowledged entry was lost");
}

#[tokio::test(start_paused = true)]
async fn new_leader_gets_heartbeats_from_node_with_failed_log() {
    let mut cluster = InMemoryRaftCluster::with_nodes(3).await;
    cluster.disk(3).set_full(true);
    write(&cluster, 1, 41).await;
    wait_for_log_health(&cluster, 3, true).await;
    let newcomer = cluster.join().await.node();
    let votes = async || cluster.node(1).status().voters.contains(&newcomer);
    poll_until(LONG, 100, votes).await.expect("it has no vote");
    let mut tries = 0;
    let leader = loop {
        let leader = cluster.wait_for_leader_among(&[1, 2, newcomer.0]).await;
        if leader == newcomer {
            break leader;
        }
        tries += 1;
        assert!(tries < 20, "{newcomer} is never elected");
        cluster.kill(leader.0).await;
        let others: Vec<u64> = [1, 2, newcomer.0].into_iter().filter(|node| *node != leader.0).collect();
        cluster.wait_for_leader_among(&others).await;
        cluster.start(leader.0).await;
    };

    tokio::time::sleep(LONG).await;
    let seen = health(&cluster, leader.0, 3).await;
    assert_eq!(seen.verdict, LivenessVerdict::Alive, "{seen:?}");
    assert!(matches!(seen.log, RaftLogHealth::Failed { .. }), "{seen:?}");
}

#[tokio::test(start_paused = true)]
async fn injected_log_failure_ends_at_its_deadline() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    for (fault, number) in [(InjectedRaftLogFault::Full, 41), (InjectedRaftLogFault::Fails, 51)] {
        let deadline = tokio::time::Instant::now() + SOON;
        cluster.node(2).inject_log_fault(fault, deadline);
        write(&cluster, 1, number).await;
        wait_for_log_health(&cluster, 2, true).await;
        let reported = cluster.node(2).log_health();
        assert!(reported.failure().is_some_and(|why| why.contains("injected fault")), "{reported:?}");

        wait_for_log_health(&cluster, 2, false).await;
        assert!(tokio::time::Instant::now() >= deadline, "the fault ended early");
        let after = cluster.node(2).propose(token(number + 1, NodeId(2)), LONG).await.unwrap();
        wait_for_view(&cluster.node(2), |view| view.applied >= after.index).await;
    }
}

#[tokio::test(start_paused = true)]
async fn hung_log_counts_as_failed_until_it_responds() {
    let cluster = InMemoryRaftCluster::with_nodes(3).await;
    let deadline = tokio::time::Instant::now() + SOON;
    cluster.node(2).inject_log_fault(InjectedRaftLogFault::Slow(SOON), deadline);
    write(&cluster, 1, 41).await;
    wait_for_log_health(&cluster, 2, true).await;
    let reported = cluster.node(2).log_health();
    assert!(reported.failure().is_some_and(|why| why.contains("has not responded")), "{reported:?}");
    cluster.node(1).propose(token(42, NodeId(1)), SOON).await.expect("the others have a quorum");

    wait_for_log_health(&cluster, 2, false).await;
    assert!(tokio::time::Instant::now() >= deadline, "the fault ended early");
    let after = cluster.node(2).propose(token(43, NodeId(2)), LONG).await.unwrap();
    wait_for_view(&cluster.node(2), |view| view.applied >= after.index).await;
}
