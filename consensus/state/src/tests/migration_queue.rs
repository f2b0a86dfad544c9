//! Concurrent migrations: a few per node, the rest queued in request order.

use alloc::{format, vec, vec::Vec};

use super::fixture::*;
use crate::{
    Command, Outcome, Refusal, VmCommand,
    id::{Generation, NodeId, OpId, VmId},
    limits::MIGRATIONS_PER_NODE_MAX,
    operation::OperationResult,
    vm::{DesiredState, StopCause},
};

/// A cluster with this many VMs running on n1.
fn with_running(vms: usize) -> (ClusterStateFixture, Vec<VmId>) {
    let mut cluster = ClusterStateFixture::three_nodes();
    let vms = (0..vms).map(|number| running_on(&mut cluster, &format!("v{number}"), N1)).collect();
    (cluster, vms)
}

fn running_on(cluster: &mut ClusterStateFixture, name: &str, home: NodeId) -> VmId {
    let Outcome::Created(vm) = cluster.accept(N1, create(name, home, DesiredState::Running)) else { panic!("created") };
    cluster.accept(home, Command::Vm(VmCommand::Claim { vm, expect: Generation(0), incarnation: FIRST_RUN }));
    vm
}

fn begin(cluster: &mut ClusterStateFixture, vm: VmId, to: NodeId) -> OpId {
    let command = Command::Vm(VmCommand::BeginMove {
        vm,
        expect: Generation(1),
        to,
        wishes: migration_options(300),
        along: vec![],
    });
    let Outcome::Accepted(op) = cluster.accept(N3, command) else { panic!("accepted") };
    op
}

fn abort(cluster: &mut ClusterStateFixture, vm: VmId, op: OpId) {
    cluster.accept(
        N1,
        Command::Vm(VmCommand::AbortMove { vm, op, expect: Generation(1), reason: "the link broke".into() }),
    );
}

fn is_queued(cluster: &ClusterStateFixture, op: OpId) -> bool {
    cluster.state.operations[&op].is_queued()
}

#[test]
fn excess_migrations_are_queued_in_order() {
    let (mut cluster, vms) = with_running(MIGRATIONS_PER_NODE_MAX + 2);
    let ops: Vec<OpId> = vms.iter().map(|vm| begin(&mut cluster, *vm, N2)).collect();

    let (first, rest) = ops.split_at(MIGRATIONS_PER_NODE_MAX);
    assert!(first.iter().all(|op| !is_queued(&cluster, *op)) && rest.iter().all(|op| is_queued(&cluster, *op)));
    assert!(cluster.last_event().contains("is waiting for others to finish"), "{}", cluster.last_event());

    abort(&mut cluster, vms[0], ops[0]);
    assert!(
        !is_queued(&cluster, rest[0]) && is_queued(&cluster, rest[1]),
        "one slot was free, for the earlier of the two"
    );
    assert!(cluster.last_event().contains("is migrating from"), "{}", cluster.last_event());
}

#[test]
fn switchover_frees_a_slot() {
    let (mut cluster, vms) = with_running(MIGRATIONS_PER_NODE_MAX + 1);
    let ops: Vec<OpId> = vms.iter().map(|vm| begin(&mut cluster, *vm, N2)).collect();
    let (vm, op) = (vms[0], ops[0]);
    cluster.accept(N2, Command::Vm(VmCommand::Switchover { vm, op, expect: Generation(1), incarnation: FIRST_RUN }));
    assert!(!is_queued(&cluster, ops[MIGRATIONS_PER_NODE_MAX]));
}

#[test]
fn oldest_queued_migration_reserves_its_slots() {
    let (mut cluster, vms) = with_running(3);
    let two = running_on(&mut cluster, "two", N2);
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
    let (mut cluster, vms) = with_running(MIGRATIONS_PER_NODE_MAX + 1);
    let ops: Vec<OpId> = vms.iter().map(|vm| begin(&mut cluster, *vm, N2)).collect();
    let vm = vms[MIGRATIONS_PER_NODE_MAX];
    let refusal = cluster.refuse(
        N3,
        Command::Vm(VmCommand::BeginMove {
            vm,
            expect: Generation(1),
            to: N3,
            wishes: migration_options(300),
            along: vec![],
        }),
    );
    let op = ops[MIGRATIONS_PER_NODE_MAX];
    assert!(matches!(&refusal, Refusal::WrongPhase { why, .. } if why.contains(&format!("{op}"))), "{refusal}");
}

#[test]
fn queued_migration_is_cancelled_immediately() {
    let (mut cluster, vms) = with_running(MIGRATIONS_PER_NODE_MAX + 1);
    let ops: Vec<OpId> = vms.iter().map(|vm| begin(&mut cluster, *vm, N2)).collect();
    let op = ops[MIGRATIONS_PER_NODE_MAX];
    cluster.accept(N3, Command::Cancel { op });
    assert_eq!(cluster.result(op), Some(&OperationResult::Cancelled));
    abort(&mut cluster, vms[0], ops[0]);
    assert_eq!(cluster.state.vms[&vms[MIGRATIONS_PER_NODE_MAX]].phase, running(daemon(N1, 1)), "it stays where it is");
}

#[test]
fn owner_change_fails_a_queued_migration() {
    let (mut cluster, vms) = with_running(MIGRATIONS_PER_NODE_MAX + 1);
    let ops: Vec<OpId> = vms.iter().map(|vm| begin(&mut cluster, *vm, N2)).collect();
    let (vm, op) = (vms[MIGRATIONS_PER_NODE_MAX], ops[MIGRATIONS_PER_NODE_MAX]);
    let cause = StopCause::QemuEnded("signal 9".into());
    cluster.accept(N1, Command::Vm(VmCommand::Release { vm, expect: Generation(1), incarnation: FIRST_RUN, cause }));
    assert_failed(&cluster, op, &["before the move began", "signal 9"]);
}

#[test]
fn source_restart_fails_queued_migrations() {
    let (mut cluster, vms) = with_running(MIGRATIONS_PER_NODE_MAX + 1);
    let ops: Vec<OpId> = vms.iter().map(|vm| begin(&mut cluster, *vm, N2)).collect();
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
    let downtime = |silence_ms| Command::HeardAgain { op, silence_ms };
    cluster.refuse(N2, downtime(120));
    cluster.accept(N2, arrived(op, 2));
    cluster.refuse(N1, downtime(1));
    cluster.accept(N2, downtime(120));
    cluster.refuse(N2, downtime(130));
    let Some(OperationResult::Succeeded(report)) = cluster.result(op) else { panic!("succeeded") };
    assert_eq!(report.silence_ms, Some(120));
}

#[test]
fn a_bandwidth_outside_its_bounds_is_refused_by_name() {
    let mut cluster = ClusterStateFixture::with_web_running();
    let mut slow = migration_options(300);
    slow.bandwidth = Some(10);
    let refusal = cluster.refuse(
        N3,
        Command::Vm(VmCommand::BeginMove { vm: WEB, expect: Generation(1), to: N2, wishes: slow, along: vec![] }),
    );
    assert!(matches!(&refusal, Refusal::Invalid { what, .. } if what == "bandwidth"), "{refusal}");
}
