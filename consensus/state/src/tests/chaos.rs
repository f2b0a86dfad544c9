//! Injected faults: permitted beforehand, and one at a time.

use super::*;
use crate::{
    chaos::{CLOCK_SKEW_MS, FaultRefusal},
    feature_level::{CHAOS_SINCE, CRASH_RESCUE_SINCE},
};

/// Three nodes, of which n1 and n2 may be killed or cut off, `count` times in all; with the permission.
fn permitted(count: u32) -> (ClusterStateFixture, OpId) {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    cluster.accept(N3, allow_faults(&[N1, N2], &[FaultKind::Kill, FaultKind::Cut], count));
    let permission = cluster.state.chaos.permission.as_ref().expect("it was given").id;
    (cluster, permission)
}

fn abort(operator: &str) -> Command {
    ChaosCommand::AbortFaults { operator: operator.to_string() }.into()
}

/// The active fault, with its node.
fn active_fault(cluster: &ClusterStateFixture) -> Option<(OpId, NodeId)> {
    cluster.state.chaos.fault_at(cluster.now).map(|fault| (fault.id, fault.node))
}

#[track_caller]
fn refused(cluster: &mut ClusterStateFixture, by: NodeId, command: impl Into<Command>) -> FaultRefusal {
    let refusal = cluster.refuse(by, command);
    let Refusal::Fault(why) = refusal else { panic!("refused, but for another reason: {refusal}") };
    why
}

#[test]
fn crash_fault_waits_for_its_level() {
    let levels = |kind| [allow_faults(&[N1], &[kind], 1).level(), begin_fault(op_id(1), kind).level()];
    assert_eq!(levels(FaultKind::Crash), [CRASH_RESCUE_SINCE; 2]);
    assert_eq!(levels(FaultKind::Kill), [CHAOS_SINCE; 2]);
}

#[test]
fn fault_needs_a_matching_permission() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    assert_eq!(refused(&mut cluster, N1, begin_fault(op_id(99), FaultKind::Kill)), FaultRefusal::NotAllowed);

    let (mut cluster, permission) = permitted(1);
    cluster.assert_event("ada allowed fault injection for 60 min: kill and cut on n1 and n2, 1 at most");
    let slow = refused(&mut cluster, N1, begin_fault(permission, FaultKind::Slow));
    assert_eq!(slow, FaultRefusal::OtherKinds { kind: FaultKind::Slow });
    assert_eq!(
        refused(&mut cluster, N3, begin_fault(permission, FaultKind::Kill)),
        FaultRefusal::OtherNodes { node: N3 }
    );
    assert_eq!(refused(&mut cluster, N1, begin_fault(op_id(99), FaultKind::Kill)), FaultRefusal::PermissionReplaced);
    cluster.now = NOON + 3_600_000 - 59_999;
    let late = refused(&mut cluster, N1, begin_fault(permission, FaultKind::Kill));
    assert_eq!(late, FaultRefusal::OutlastsPermission { until: NOON + 3_600_000 });

    cluster.now = NOON;
    cluster.accept(N1, begin_fault(permission, FaultKind::Kill));
    let (fault, node) = active_fault(&cluster).expect("it began");
    assert_eq!(node, N1);
    assert!(cluster.last_event().starts_with("n1 is down due to an injected fault until "), "{}", cluster.last_event());
    cluster.accept(N1, end_fault(fault));
    let refusal = refused(&mut cluster, N1, begin_fault(permission, FaultKind::Kill));
    assert_eq!(refusal, FaultRefusal::PermissionUsedUp { operator: "ada".to_string() });
    cluster.now = NOON + 3_600_000;
    assert_eq!(refused(&mut cluster, N1, begin_fault(permission, FaultKind::Kill)), FaultRefusal::NotAllowed);
}

#[test]
fn only_kill_vm_takes_a_vm() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_running());
    cluster.accept(N3, allow_faults(&[N1], &[FaultKind::Kill, FaultKind::KillVm], 9));
    let permission = cluster.state.chaos.permission.as_ref().expect("it was given").id;
    let begin = |kind, vm| -> Command { ChaosCommand::BeginFault { permission, kind, ms: 1_000, vm }.into() };
    let web = cluster.web().id;
    for wrong in [begin(FaultKind::KillVm, None), begin(FaultKind::Kill, Some(web))] {
        assert!(matches!(cluster.refuse(N1, wrong), Refusal::Invalid { .. }));
    }
    assert!(matches!(cluster.refuse(N1, begin(FaultKind::KillVm, Some(VmId(99)))), Refusal::NoSuchVm(_)));
    cluster.accept(N1, begin(FaultKind::KillVm, Some(web)));
    assert_eq!(cluster.last_event(), "VM web is killed by fault injection on n1 (ada)");
}

#[test]
fn permission_fields_are_validated() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    let until = |hours: u64| NOON + hours * 3_600_000;
    let allow = |until, nodes: &[NodeId], kinds: &[FaultKind], count, operator: &str| -> Command {
        let nodes = nodes.iter().copied().collect();
        let kinds = kinds.iter().copied().collect();
        ChaosCommand::AllowFaults { until, nodes, kinds, count, operator: operator.to_string() }.into()
    };
    let kill = [FaultKind::Kill];
    for wrong in [
        allow(NOON, &[N1], &kill, 1, "ada"),
        allow(until(25), &[N1], &kill, 1, "ada"),
        allow(until(1), &[], &kill, 1, "ada"),
        allow(until(1), &[N1], &[], 1, "ada"),
        allow(until(1), &[N1], &kill, 0, "ada"),
        allow(until(1), &[N1], &kill, 1, " "),
    ] {
        let refusal = cluster.refuse(N1, wrong);
        assert!(matches!(refusal, Refusal::Invalid { .. }), "{refusal}");
    }
    assert!(matches!(cluster.refuse(N1, allow(until(1), &[NodeId(9)], &kill, 1, "ada")), Refusal::NoSuchNode(_)));

    cluster.accept(N1, allow(until(2), &[N1], &kill, 1, "ada"));
    let again = refused(&mut cluster, N2, allow(until(3), &[N1], &kill, 1, "bob"));
    assert!(again.to_string().contains("ada has allowed faults until "), "{again}");
    cluster.now = until(2);
    cluster.accept(N2, allow(until(3), &[N1], &kill, 1, "bob"));
}

#[test]
fn next_fault_waits_until_previous_ends_or_expires() {
    let (mut cluster, permission) = permitted(9);
    let cut = || begin_fault(permission, FaultKind::Cut);
    cluster.accept(N1, cut());
    let (fault, _) = active_fault(&cluster).expect("it began");
    let refusal = refused(&mut cluster, N2, cut());
    assert!(matches!(refusal, FaultRefusal::AnotherFaultActive { node: N1, .. }), "{refusal}");
    assert_eq!(refused(&mut cluster, N2, end_fault(fault)), FaultRefusal::NotInForce, "it is not n2's");

    // Clocks differ.
    cluster.now += 60_000 + CLOCK_SKEW_MS - 1;
    assert_eq!(active_fault(&cluster), None);
    assert!(matches!(refused(&mut cluster, N2, cut()), FaultRefusal::AnotherFaultActive { .. }));
    cluster.now += 1;
    cluster.accept(N2, cut());

    let (fault, _) = active_fault(&cluster).expect("the second one began");
    cluster.accept(N2, ChaosCommand::EndFault { fault, failure: "no timer".to_string() });
    assert_eq!(cluster.last_event(), "fault injection failed, n2 was not cut off: no timer");
    cluster.accept(N1, cut());
}

#[test]
fn abort_revokes_permission_and_fault_blocks_until_ended() {
    let (mut cluster, permission) = permitted(9);
    cluster.accept(N1, abort("bob"));
    assert_eq!(refused(&mut cluster, N1, begin_fault(permission, FaultKind::Cut)), FaultRefusal::NotAllowed);
    cluster.accept(N1, abort(""));
    assert_eq!(cluster.last_event(), "a user aborted all injected faults", "an abort needs no name");

    let (mut cluster, permission) = permitted(9);
    cluster.accept(N1, begin_fault(permission, FaultKind::Cut));
    cluster.accept(N3, abort("bob"));
    let fault = cluster.state.chaos.fault.clone().expect("its node has not ended it yet");
    assert!(fault.aborted);
    cluster.accept(N3, allow_faults(&[N2], &[FaultKind::Kill], 1));
    let permission = cluster.state.chaos.permission.as_ref().expect("another one").id;
    let kill = || begin_fault(permission, FaultKind::Kill);
    assert!(matches!(refused(&mut cluster, N2, kill()), FaultRefusal::AnotherFaultActive { .. }));
    cluster.accept(N1, end_fault(fault.id));
    cluster.accept(N2, kill());
}

/// n1 and n2 are asked to fail at the same moment. Returns those that do.
fn concurrent_faults(rules: ApplySafetyChecks) -> Vec<NodeId> {
    let (mut cluster, permission) = permitted(9);
    cluster.rules = rules;
    let begins = |node: &NodeId| cluster.propose(*node, begin_fault(permission, FaultKind::Kill)) == ApplyOutcome::Done;
    [N1, N2].into_iter().filter(begins).collect()
}

#[test]
fn only_one_of_two_concurrent_faults_starts() {
    assert_eq!(concurrent_faults(ApplySafetyChecks::default()), [N1]);
    assert_eq!(
        concurrent_faults(ApplySafetyChecks::without_one_fault_at_a_time()),
        [N1, N2],
        "without the check both do"
    );
}
