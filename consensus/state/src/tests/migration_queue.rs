//! Concurrent migrations: a few per node, the rest queued in request order.

use super::*;
use crate::limits::MIGRATIONS_PER_NODE_MAX;

/// A cluster with this many VMs running on n1.
fn with_running(vms: usize) -> (ClusterStateFixture, Vec<VmId>) {
    let mut cluster = ClusterStateFixture::three_nodes();
    let vms = (0..vms).map(|number| cluster.run_vm(spec(&format!("v{number}")), N1)).collect();
    (cluster, vms)
}

/// All VMs migrate from n1 to n2, and the last `queued` of them wait for a slot.
fn with_queued(queued: usize) -> (ClusterStateFixture, Vec<VmId>, Vec<OpId>) {
    let (mut cluster, vms) = with_running(MIGRATIONS_PER_NODE_MAX + queued);
    let ops = vms.iter().map(|vm| begin(&mut cluster, *vm, N2)).collect();
    (cluster, vms, ops)
}

fn begin(cluster: &mut ClusterStateFixture, vm: VmId, to: NodeId) -> OpId {
    cluster.begin(N3, migrate_vm(vm, 1, to, migration_options(300)))
}

fn abort(cluster: &mut ClusterStateFixture, vm: VmId, op: OpId) {
    cluster.accept(N1, VmCommand::AbortMigration { vm, op, expect: Generation(1), reason: "the link broke".into() });
}

fn is_queued(cluster: &ClusterStateFixture, op: OpId) -> bool {
    cluster.state.operations[&op].is_queued()
}

#[test]
fn excess_migrations_are_queued_in_order() {
    let (mut cluster, vms, ops) = with_queued(2);

    let (first, rest) = ops.split_at(MIGRATIONS_PER_NODE_MAX);
    assert!(first.iter().all(|op| !is_queued(&cluster, *op)) && rest.iter().all(|op| is_queued(&cluster, *op)));
    cluster.assert_event("is waiting for others to finish");

    abort(&mut cluster, vms[0], ops[0]);
    assert!(
        !is_queued(&cluster, rest[0]) && is_queued(&cluster, rest[1]),
        "one slot was free, for the earlier of the two"
    );
    cluster.assert_event("is migrating from");
}

#[test]
fn switchover_frees_a_slot() {
    let (mut cluster, vms, ops) = with_queued(1);
    let vm = vms[0];
    let op = ops[0];
    cluster.accept(N2, VmCommand::Switchover { vm, op, expect: Generation(1), incarnation: FIRST_RUN });
    assert!(!is_queued(&cluster, ops[MIGRATIONS_PER_NODE_MAX]));
}

#[test]
fn oldest_queued_migration_reserves_its_slots() {
    let (mut cluster, vms) = with_running(3);
    let two = cluster.run_vm(spec("two"), N2);
    begin(&mut cluster, vms[0], N2);
    begin(&mut cluster, vms[1], N3);
    // n1 has no free slot. The first in the queue goes from there to n3, and reserves the free slot on n3.
    let first = begin(&mut cluster, vms[2], N3);
    let behind = begin(&mut cluster, two, N3);
    assert!(is_queued(&cluster, first) && is_queued(&cluster, behind));

    cluster.accept(N1, Command::Cancel { op: first });
    assert!(!is_queued(&cluster, behind), "the slot on n3 is no longer reserved");
}

#[test]
fn vm_has_one_queued_migration() {
    let (mut cluster, vms, ops) = with_queued(1);
    let vm = vms[MIGRATIONS_PER_NODE_MAX];
    let refusal = cluster.refuse(N3, migrate_vm(vm, 1, N3, migration_options(300)));
    let op = ops[MIGRATIONS_PER_NODE_MAX];
    assert!(matches!(&refusal, Refusal::WrongPhase { why, .. } if why.contains(&format!("{op}"))), "{refusal}");
}

#[test]
fn queued_migration_is_cancelled_immediately() {
    let (mut cluster, vms, ops) = with_queued(1);
    let op = ops[MIGRATIONS_PER_NODE_MAX];
    cluster.accept(N3, Command::Cancel { op });
    assert_eq!(cluster.result(op), Some(&OperationResult::Cancelled));
    abort(&mut cluster, vms[0], ops[0]);
    assert_eq!(cluster.state.vms[&vms[MIGRATIONS_PER_NODE_MAX]].phase, running(daemon(N1, 1)), "it stays where it is");
}

#[test]
fn owner_change_fails_a_queued_migration() {
    let (mut cluster, vms, ops) = with_queued(1);
    let vm = vms[MIGRATIONS_PER_NODE_MAX];
    let op = ops[MIGRATIONS_PER_NODE_MAX];
    let cause = VmStopCause::QemuEnded("signal 9".into());
    cluster.accept(N1, VmCommand::Release { vm, expect: Generation(1), incarnation: FIRST_RUN, cause });
    assert_failed(&cluster, op, &["before the move began", "signal 9"]);
}

#[test]
fn source_restart_fails_queued_migrations() {
    let (mut cluster, _, ops) = with_queued(1);
    cluster.restart(N1);
    assert_failed(&cluster, ops[MIGRATIONS_PER_NODE_MAX], &["n1", "started again"]);
}

#[test]
fn a_switchover_that_was_committed_is_not_cancelled() {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    let refusal = cluster.refuse(N3, Command::Cancel { op });
    assert!(
        matches!(&refusal, Refusal::WrongPhase { why, .. } if why.contains("can no longer be cancelled")),
        "{refusal}"
    );
}

#[test]
fn target_reports_downtime_once_after_success() {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    let downtime = |network_downtime_ms| Command::RecordDowntime { op, network_downtime_ms };
    cluster.refuse(N2, downtime(120));
    cluster.accept(N2, arrived(op, 2));
    cluster.refuse(N1, downtime(1));
    cluster.accept(N2, downtime(120));
    cluster.refuse(N2, downtime(130));
    let Some(OperationResult::Succeeded(report)) = cluster.result(op) else { panic!("succeeded") };
    assert_eq!(report.network_downtime_ms, Some(120));
}

#[test]
fn a_bandwidth_outside_its_bounds_is_refused_by_name() {
    let mut cluster = ClusterStateFixture::with_web_running();
    let mut slow = migration_options(300);
    slow.bandwidth = Some(10);
    let refusal = cluster.refuse(N3, migrate_vm(WEB, 1, N2, slow));
    assert!(matches!(&refusal, Refusal::Invalid { what, .. } if what == "bandwidth"), "{refusal}");
}
