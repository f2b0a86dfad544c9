//! Live migration: it either completes or leaves the VM where it was.

use super::*;

#[test]
fn migration_completes_on_the_target() {
    let mut cluster = ClusterStateFixture::with_web_running();
    let op = cluster.begin(N3, begin_migration(1, N2));
    let from = daemon(N1, 1);
    let to = daemon(N2, 1);
    assert_eq!(
        cluster.web_state(),
        (Generation(1), VmOwnershipPhase::Migrating { op, from, to }),
        "the source lost nothing yet"
    );
    assert_eq!(cluster.last_event(), "VM web is migrating from n1 to n2");

    assert_eq!(cluster.accept(N2, switchover(op, 1, FIRST_RUN)), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(cluster.web_state(), (Generation(2), VmOwnershipPhase::SwitchedOver { op, from, to }));
    assert_eq!((cluster.web().home, cluster.result(op)), (N1, None));

    assert_eq!(cluster.accept(N2, arrived(op, 2)), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(cluster.web_state(), (Generation(2), running(to)));
    assert_eq!(cluster.web().home, N2);
    assert_eq!(cluster.result(op), Some(&OperationResult::Succeeded(report())));
    assert_eq!(cluster.last_event(), "VM web runs on n2 after a pause of 35 ms");
}

#[test]
fn invalid_migrations_are_refused() {
    let mut cluster = ClusterStateFixture::with_web();
    assert!(matches!(cluster.refuse(N1, begin_migration(0, N2)), Refusal::WrongPhase { .. }), "it does not run");
    cluster.accept(N1, claim(0, FIRST_RUN));
    assert!(matches!(cluster.refuse(N1, begin_migration(0, N2)), Refusal::StaleGeneration { .. }));
    assert_eq!(cluster.refuse(N1, begin_migration(1, NodeId(9))), Refusal::NoSuchNode("node-9".to_string()));
    assert!(matches!(cluster.refuse(N1, begin_migration(1, N1)), Refusal::Invalid { what, .. } if what == "to"));

    let n4 = NodeId(4);
    cluster.admit(n4);
    let refusal = cluster.refuse(N1, begin_migration(1, n4));
    assert!(matches!(refusal, Refusal::Invalid { why, .. } if why.contains("n4 never started")));

    cluster.accept(N1, set_desired(STOP));
    assert!(matches!(cluster.refuse(N1, begin_migration(1, N2)), Refusal::WrongPhase { .. }), "it is being stopped");
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.restart(N1);
    let refusal = cluster.refuse(N3, begin_migration(1, N2));
    assert!(matches!(refusal, Refusal::StaleIncarnation { .. }), "its guest is gone");
    assert!(cluster.state.operations.is_empty());
}

#[test]
fn vm_has_one_migration_at_a_time() {
    let (mut cluster, _) = ClusterStateFixture::with_web_migrating();
    assert!(matches!(cluster.refuse(N1, begin_migration(1, N3)), Refusal::WrongPhase { .. }));
}

#[test]
fn only_the_target_incarnation_switches_over() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    for node in [N1, N3] {
        assert!(matches!(cluster.refuse(node, switchover(op, 1, FIRST_RUN)), Refusal::NotPermitted { .. }));
    }
    assert!(matches!(cluster.refuse(N2, switchover(op_id(77), 1, FIRST_RUN)), Refusal::WrongPhase { .. }));
    assert!(matches!(cluster.refuse(N2, switchover(op, 0, FIRST_RUN)), Refusal::StaleGeneration { .. }));
    assert!(matches!(cluster.refuse(N2, switchover(op, 1, SECOND_RUN)), Refusal::StaleIncarnation { .. }));
    cluster.restart(N2);
    for claimed in [FIRST_RUN, SECOND_RUN] {
        let refusal = cluster.refuse(N2, switchover(op, 1, claimed));
        assert!(matches!(&refusal, Refusal::StaleIncarnation { .. }), "incarnation {claimed} has no copy: {refusal}");
    }
    // The new incarnation knows that its copy is gone.
    cluster.accept(N2, abort_migration(op, 1));
    assert_eq!(cluster.web_state(), (Generation(1), running(daemon(N1, 1))));
}

#[test]
fn switchover_succeeds_after_source_crash() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    cluster.restart(N1);
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    cluster.accept(N2, arrived(op, 2));
    assert_eq!(cluster.web_state(), (Generation(2), running(daemon(N2, 1))));
}

#[test]
fn first_of_switchover_and_abort_wins() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    assert_eq!(cluster.accept(N1, abort_migration(op, 1)), ApplyOutcome::NewGeneration(Generation(1)));
    assert_eq!(cluster.web_state(), (Generation(1), running(daemon(N1, 1))));
    assert_eq!(cluster.result(op), Some(&OperationResult::Failed { reason: "the link broke".to_string() }));
    assert_eq!(cluster.last_event(), "the migration of VM web to n2 failed, it stays on n1: the link broke");
    assert!(matches!(cluster.refuse(N2, switchover(op, 1, FIRST_RUN)), Refusal::WrongPhase { .. }));

    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    assert!(matches!(cluster.refuse(N1, abort_migration(op, 1)), Refusal::StaleGeneration { .. }));
    let refusal = cluster.refuse(N1, abort_migration(op, 2));
    assert!(matches!(refusal, Refusal::WrongPhase { why, .. } if why == "its switchover was committed first"));
}

#[test]
fn only_source_or_target_node_can_abort() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    assert!(matches!(cluster.refuse(N3, abort_migration(op, 1)), Refusal::NotPermitted { .. }));
    assert!(matches!(cluster.refuse(N1, abort_migration(op, 2)), Refusal::StaleGeneration { .. }));
    cluster.restart(N1);
    cluster.accept(N1, abort_migration(op, 1));
    assert_eq!(
        cluster.web_state(),
        (Generation(1), running(daemon(N1, 1))),
        "a dead incarnation, until the new one claims it"
    );
    cluster.accept(N1, claim(1, SECOND_RUN));
}

#[test]
fn stale_proposals_do_not_affect_a_later_migration() {
    let (mut cluster, first) = ClusterStateFixture::with_web_migrating();
    cluster.accept(N1, abort_migration(first, 1));
    let second = cluster.begin(N1, begin_migration(1, N2));
    assert!(matches!(cluster.refuse(N2, switchover(first, 1, FIRST_RUN)), Refusal::WrongPhase { .. }));
    assert!(matches!(cluster.refuse(N2, abort_migration(first, 1)), Refusal::WrongPhase { .. }));
    cluster.accept(N2, switchover(second, 1, FIRST_RUN));
}

#[test]
fn only_the_target_that_switched_over_arrives() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    assert!(matches!(cluster.refuse(N2, arrived(op, 1)), Refusal::WrongPhase { .. }), "not before the switchover");
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    for node in [N1, N3] {
        assert!(matches!(cluster.refuse(node, arrived(op, 2)), Refusal::NotPermitted { .. }));
    }
    assert!(matches!(cluster.refuse(N2, arrived(op, 1)), Refusal::StaleGeneration { .. }));
    assert!(matches!(cluster.refuse(N2, arrived(op_id(77), 2)), Refusal::WrongPhase { .. }));
    cluster.restart(N2);
    assert!(matches!(cluster.refuse(N2, arrived(op, 2)), Refusal::StaleIncarnation { .. }), "that copy is gone");
}

#[test]
fn next_daemon_of_the_target_completes_the_migration_with_a_rescued_guest() {
    let resume = |incarnation| VmCommand::ResumeKeptGuest { vm: WEB, expect: Generation(2), incarnation };
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    cluster.restart_all_at(7);
    assert!(matches!(cluster.refuse(N2, resume(SECOND_RUN)), Refusal::WrongPhase { .. }), "older nodes refuse it");

    cluster.restart_all_at(8);
    let third_run = crate::id::Incarnation(3);
    assert!(matches!(cluster.refuse(N1, resume(third_run)), Refusal::WrongPhase { .. }), "the source's copy is old");
    assert_eq!(cluster.accept(N2, resume(third_run)), ApplyOutcome::NewGeneration(Generation(3)));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N2, 3))));
    assert!(matches!(cluster.state.operations[&op].ended, Some((_, OperationResult::Succeeded(_)))));
}

#[test]
fn target_hands_back_a_vm_it_cannot_run() {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    for node in [N1, N3] {
        assert!(matches!(cluster.refuse(node, give_back(op, 2)), Refusal::NotPermitted { .. }));
    }
    assert!(matches!(cluster.refuse(N2, give_back(op, 1)), Refusal::StaleGeneration { .. }));
    assert_eq!(cluster.accept(N2, give_back(op, 2)), ApplyOutcome::NewGeneration(Generation(3)));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N1, 1))));
    assert_eq!(cluster.web().home, N1);
    assert_failed(&cluster, op, &["QEMU refused the device state"]);
    assert!(matches!(cluster.refuse(N2, arrived(op, 2)), Refusal::StaleGeneration { .. }), "it cannot change its mind");
}

#[test]
fn restarted_target_hands_the_vm_back() {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    cluster.restart(N2);
    cluster.accept(N2, give_back(op, 2));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N1, 1))));
}

#[test]
fn source_boots_vm_after_both_daemons_crash() {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    cluster.restart(N1);
    cluster.restart(N2);
    cluster.accept(N2, give_back(op, 2));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N1, 1))), "a dead incarnation");
    assert_eq!(cluster.accept(N1, claim(3, SECOND_RUN)), ApplyOutcome::NewGeneration(Generation(4)));
}

#[test]
fn take_back_needs_a_named_operator() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    assert!(matches!(cluster.refuse(N3, take_back(1)), Refusal::WrongPhase { .. }), "the source has it still");
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    let nameless = Command::Vm(VmCommand::TakeBack { vm: WEB, expect: Generation(2), operator: " ".to_string() });
    assert!(matches!(cluster.refuse(N3, nameless), Refusal::Invalid { what, .. } if what == "operator"));
    assert!(matches!(cluster.refuse(N3, take_back(1)), Refusal::StaleGeneration { .. }));

    assert_eq!(cluster.accept(N3, take_back(2)), ApplyOutcome::NewGeneration(Generation(3)));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N1, 1))));
    assert_failed(&cluster, op, &["carol", "n2"]);
    assert_eq!(cluster.last_event(), "carol declared n2 dead and took VM web back to n1");
    let refusal = cluster.refuse(N2, arrived(op, 2));
    assert!(matches!(refusal, Refusal::StaleGeneration { .. }), "the target was not dead: too late");
}

#[test]
fn source_executes_a_stop_during_migration() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    cluster.accept(N3, set_desired(STOP));
    assert_eq!(cluster.result(op), None);
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    assert_failed(&cluster, op, &["a user asked for it"]);
}

#[test]
fn vm_migrates_back_and_forth() {
    let mut cluster = ClusterStateFixture::with_web_running();
    for generation in 1..=20 {
        let (from, to) = if generation % 2 == 1 { (N1, N2) } else { (N2, N1) };
        let op = cluster.begin(N3, begin_migration(generation, to));
        cluster.accept(to, switchover(op, generation, FIRST_RUN));
        cluster.accept(to, arrived(op, generation + 1));
        assert_eq!(cluster.web_state(), (Generation(generation + 1), running(daemon(to, 1))), "from {from}");
    }
    assert_eq!(cluster.state.operations.len(), 20);
    assert_eq!(format!("{}", cluster.web().generation), "g21");
}
