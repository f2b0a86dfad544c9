//! A node is drained by one operation, which ends when the node is empty.

use super::*;

fn drain(node: NodeId, request: DrainSpec) -> Command {
    Command::DrainNode { node, drain: Some(request) }
}

/// Three daemons of this version. `web` runs on n1, which is being drained.
fn draining(request: DrainSpec) -> (ClusterStateFixture, OpId) {
    let mut cluster = ClusterStateFixture::with_web();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, claim(0, SECOND_RUN));
    let op = cluster.begin(N3, drain(N1, request));
    assert_eq!(cluster.result(op), None);
    (cluster, op)
}

#[test]
fn drain_ends_when_last_vm_leaves() {
    let (mut cluster, op) = draining(DrainSpec::default());
    // A repeated request continues the same operation, with a new reason.
    let request = DrainSpec { reason: "a new disk".to_string(), ..DrainSpec::default() };
    assert_eq!(cluster.accept(N2, drain(N1, request)), ApplyOutcome::OperationAccepted(op));

    let moving = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N2, switchover(moving, 1, SECOND_RUN));
    assert_eq!(cluster.result(op), None, "it may still come back");
    cluster.accept(
        N2,
        VmCommand::CompleteMigration { vm: WEB, op: moving, expect: cluster.web_state().0, report: report() },
    );
    assert_eq!(cluster.result(op), Some(&OperationResult::Drained));
    assert_eq!(cluster.last_event(), "n1 is empty");

    // It stays drained, and the next request is a new operation with nothing to do.
    assert!(cluster.state.nodes[&N1].drain.is_some());
    let next = cluster.begin(N2, drain(N1, DrainSpec::default()));
    assert_ne!(next, op);
    assert_eq!(cluster.result(next), Some(&OperationResult::Drained));
}

#[test]
fn new_pair_on_draining_secondary_is_unwanted() {
    let (mut cluster, _) = draining(DrainSpec::default());
    cluster.accept(N3, Command::DrainNode { node: N1, drain: None });
    cluster.accept(N3, protect(Protection::Lockstep));
    cluster.accept(N3, drain(N2, DrainSpec::default()));

    // The leader chose n2 before it saw the drain.
    cluster.accept(N3, begin_pair(1, N2));
    let pair = cluster.web().pair.clone().expect("a pair");
    assert_eq!(cluster.state.unwanted_pair(cluster.web()), Some(pair.op));
    cluster.accept(N1, end_pair(pair.op, 1));
    assert_eq!(cluster.state.unwanted_pair(cluster.web()), None);

    cluster.accept(N3, begin_pair(1, N3));
    assert_eq!(cluster.state.unwanted_pair(cluster.web()), None, "nobody drains that one");
}

#[test]
fn cancelling_a_drain_undrains_the_node() {
    for command in [|op| Command::Cancel { op }, |_| Command::DrainNode { node: N1, drain: None }] {
        let (mut cluster, op) = draining(DrainSpec::default());
        cluster.accept(N2, command(op));
        assert_eq!(cluster.result(op), Some(&OperationResult::Cancelled));
        assert_eq!((&cluster.state.nodes[&N1].drain, cluster.last_event()), (&None, "n1 accepts VMs again"));
    }
}

#[test]
fn drain_times_out_and_lists_remaining_vms() {
    let (mut cluster, op) = draining(DrainSpec { deadline: Some(NOON), ..DrainSpec::default() });
    let over = |op| drain(N1, DrainSpec { timed_out_op: Some(op), ..DrainSpec::default() });
    cluster.refuse(N2, over(op_id(99)));
    cluster.accept(N2, over(op));
    assert_failed(&cluster, op, &["timed out", "web"]);
    assert!(cluster.state.nodes[&N1].drain.is_some(), "it accepts no VMs until it is undrained");

    // A late timeout does not drain an undrained node again.
    cluster.accept(N2, Command::DrainNode { node: N1, drain: None });
    cluster.refuse(N2, over(op));
    assert!(cluster.state.nodes[&N1].drain.is_none());
}

#[test]
fn drain_ignores_exempt_and_stopped_vms() {
    let (mut cluster, op) = draining(DrainSpec::default());
    cluster.accept(N2, drain(N1, DrainSpec { exempt_vms: [WEB].into(), ..DrainSpec::default() }));
    assert_eq!(cluster.result(op), Some(&OperationResult::Drained));
    assert_eq!(cluster.last_event(), "n1 is empty except for web");

    let (mut cluster, op) = draining(DrainSpec::default());
    cluster.accept(N2, set_desired(STOP));
    assert_eq!(cluster.result(op), None, "it still runs");
    cluster.accept(N1, release(1, SECOND_RUN, VmStopCause::Operator));
    assert_eq!(cluster.result(op), Some(&OperationResult::Drained));

    let too_many = (1..200).map(VmId).collect();
    cluster.refuse(N2, drain(N1, DrainSpec { exempt_vms: too_many, ..DrainSpec::default() }));
}
