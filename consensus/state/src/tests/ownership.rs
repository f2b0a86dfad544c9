//! VM ownership across starts, stops and daemon restarts.

use super::*;
use crate::limits::STEADY_RUN_MS;

#[test]
fn home_claims_a_vm_that_should_run() {
    let mut cluster = ClusterStateFixture::with_web();
    assert_eq!(cluster.accept(N1, claim(0, FIRST_RUN)), ApplyOutcome::NewGeneration(Generation(1)));
    assert_eq!(cluster.web_state(), (Generation(1), running(daemon(N1, 1))));
    assert_eq!(cluster.last_event(), "VM web starts on n1");
}

#[test]
fn second_claim_is_refused_with_current_state() {
    let mut cluster = ClusterStateFixture::with_web_running();
    let refusal = cluster.refuse(N1, claim(0, FIRST_RUN));
    let expected = Refusal::StaleGeneration {
        vm: "web".to_string(),
        expected: Generation(0),
        current: Generation(1),
        phase: running(daemon(N1, 1)),
    };
    assert_eq!(refusal, expected);
    assert_eq!(
        refusal.to_string(),
        "VM web has generation g1 (running on node-1/i1), not g0: it was changed in the meantime"
    );
    assert!(matches!(cluster.refuse(N1, claim(1, FIRST_RUN)), Refusal::WrongPhase { .. }), "it owns it already");
}

#[test]
fn only_current_incarnation_of_home_claims() {
    let mut cluster = ClusterStateFixture::with_web();
    let refusal = cluster.refuse(N2, claim(0, FIRST_RUN));
    assert!(matches!(&refusal, Refusal::NotPermitted { by: N2, why, .. } if why == "its home is n1"));
    assert_eq!(vm_state(&refusal), Some((Generation(0), &stopped(VmStopCause::NeverStarted))));

    let future = cluster.refuse(N1, claim(0, SECOND_RUN));
    assert!(matches!(future, Refusal::StaleIncarnation { current: FIRST_RUN, .. }));
    cluster.restart(N1);
    let past = cluster.refuse(N1, claim(0, FIRST_RUN));
    assert!(matches!(&past, Refusal::StaleIncarnation { current: SECOND_RUN, .. }));
    assert_eq!(vm_state(&past), Some((Generation(0), &stopped(VmStopCause::NeverStarted))));

    cluster.accept(N1, set_desired(STOP));
    assert!(matches!(cluster.refuse(N1, claim(0, SECOND_RUN)), Refusal::WrongPhase { .. }));
    let nothing = Command::Vm(VmCommand::Claim { vm: VmId(9), expect: Generation(0), incarnation: SECOND_RUN });
    assert_eq!(cluster.refuse(N1, nothing), Refusal::NoSuchVm("vm-9".to_string()));
}

#[test]
fn a_node_whose_daemon_never_started_owns_nothing() {
    let mut cluster = ClusterStateFixture::with_web();
    let n4 = NodeId(4);
    cluster.admit(n4);
    cluster.accept(N1, start_on(n4));
    assert!(matches!(cluster.refuse(n4, claim(0, Incarnation(0))), Refusal::NotPermitted { .. }));
    let first = cluster.restart(n4);
    cluster.accept(n4, claim(0, first));
}

#[test]
fn restarted_daemon_must_claim_again() {
    let mut cluster = ClusterStateFixture::with_web_running();
    cluster.restart(N1);
    assert_eq!(cluster.web_state(), (Generation(1), running(daemon(N1, 1))), "only the node itself may tell");

    // A proposal of the earlier incarnation arrives late.
    assert!(matches!(
        cluster.refuse(N1, release(1, FIRST_RUN, VmStopCause::Operator)),
        Refusal::StaleIncarnation { .. }
    ));
    // The new incarnation boots it again.
    assert_eq!(cluster.accept(N1, claim(1, SECOND_RUN)), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(cluster.web_state(), (Generation(2), running(daemon(N1, 2))));
    assert_eq!(cluster.last_event(), "VM web starts again after a restart of the daemon on n1");
}

#[test]
fn source_restart_fails_the_migration() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    cluster.restart(N1);
    cluster.accept(N1, claim(1, SECOND_RUN));
    assert_eq!(cluster.web_state(), (Generation(2), running(daemon(N1, 2))));
    assert_failed(&cluster, op, &["n1", "source", "restarted"]);
    assert!(matches!(cluster.refuse(N2, switchover(op, 1, FIRST_RUN)), Refusal::StaleGeneration { .. }));
}

#[test]
fn owner_cannot_claim_a_migrating_vm() {
    let (mut cluster, _) = ClusterStateFixture::with_web_migrating();
    assert!(matches!(cluster.refuse(N1, claim(1, FIRST_RUN)), Refusal::WrongPhase { .. }));
}

#[test]
fn operator_stop_is_recorded_once() {
    let mut cluster = ClusterStateFixture::with_web_running();
    cluster.accept(N2, set_desired(DesiredVmState::Stopped { force: true }));
    assert_eq!(
        cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator)),
        ApplyOutcome::NewGeneration(Generation(2))
    );
    assert_eq!(cluster.web_state(), (Generation(2), stopped(VmStopCause::Operator)));
    assert_eq!(cluster.web().desired, STOP);
    assert_eq!(cluster.last_event(), "VM web stopped on n1: a user asked for it");
    let refusal = cluster.refuse(N1, release(2, FIRST_RUN, VmStopCause::Operator));
    assert!(matches!(refusal, Refusal::WrongPhase { why, .. } if why == "it is stopped already"));
}

#[test]
fn guest_power_off_is_not_a_failure() {
    let mut cluster = ClusterStateFixture::with_web_running();
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::GuestPowerOff));
    assert_eq!(cluster.web().desired, STOP);
    cluster.restart(N1);
    assert!(matches!(cluster.refuse(N1, claim(2, SECOND_RUN)), Refusal::WrongPhase { .. }), "nothing starts it again");
}

#[test]
fn autostart_decides_after_daemon_exit() {
    for (autostart, desired) in [(true, DesiredVmState::Running), (false, STOP)] {
        let mut cluster = ClusterStateFixture::three_nodes();
        let mut spec = spec("web");
        spec.autostart = autostart;
        cluster.accept(N1, Command::CreateVm { spec, home: N1, desired: DesiredVmState::Running });
        cluster.accept(N1, claim(0, FIRST_RUN));
        cluster.restart(N1);
        cluster.accept(N1, release(1, SECOND_RUN, VmStopCause::DaemonEnded));
        assert_eq!(cluster.web().desired, desired, "autostart: {autostart}");
    }
}

#[test]
fn only_its_owners_node_releases_a_vm() {
    let mut cluster = ClusterStateFixture::with_web_running();
    let refusal = cluster.refuse(N2, release(1, FIRST_RUN, VmStopCause::Operator));
    assert!(matches!(&refusal, Refusal::NotPermitted { why, .. } if why == "it runs on n1"));
    assert_eq!(vm_state(&refusal), Some((Generation(1), &running(daemon(N1, 1)))));
    assert!(matches!(
        cluster.refuse(N1, release(0, FIRST_RUN, VmStopCause::Operator)),
        Refusal::StaleGeneration { .. }
    ));
    assert!(matches!(cluster.refuse(N1, release(1, FIRST_RUN, VmStopCause::NeverStarted)), Refusal::Invalid { .. }));
}

#[test]
fn stopping_the_vm_fails_its_migration() {
    let (mut cluster, op) = ClusterStateFixture::with_web_migrating();
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::GuestPowerOff));
    assert_eq!(cluster.web_state(), (Generation(2), stopped(VmStopCause::GuestPowerOff)));
    assert_failed(&cluster, op, &["stopped on n1", "the guest powered itself off"]);
}

#[test]
fn arriving_vm_refuses_claims_and_source_release() {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    let arriving = VmOwnershipPhase::SwitchedOver { op, from: daemon(N1, 1), to: daemon(N2, 1) };
    let refusal = cluster.refuse(N1, release(2, FIRST_RUN, VmStopCause::Operator));
    assert!(matches!(&refusal, Refusal::NotPermitted { .. }));
    assert_eq!(vm_state(&refusal), Some((Generation(2), &arriving)));
    cluster.restart(N1);
    let refusal = cluster.refuse(N1, claim(2, SECOND_RUN));
    assert!(matches!(refusal, Refusal::WrongPhase { why, .. } if why.contains("switched over to n2")));
    cluster.restart(N2);
    assert!(matches!(cluster.refuse(N2, claim(2, SECOND_RUN)), Refusal::NotPermitted { .. }));
    assert_eq!(cluster.web_state(), (Generation(2), arriving));
}

#[test]
fn source_boots_vm_after_target_releases_it() {
    let (mut cluster, op) = ClusterStateFixture::with_web_arriving();
    cluster.restart(N2);
    cluster.accept(N2, release(2, SECOND_RUN, VmStopCause::DaemonEnded));
    assert_eq!(cluster.web_state(), (Generation(3), stopped(VmStopCause::DaemonEnded)));
    assert_failed(&cluster, op, &["stopped on n2, the target"]);
    // Its home is still the source, and it is still wanted: a fresh boot, never the older copy.
    cluster.accept(N1, claim(3, FIRST_RUN));
    assert_eq!(cluster.web_state(), (Generation(4), running(daemon(N1, 1))));
}

#[test]
fn a_start_that_came_after_the_stop_counts() {
    let mut cluster = ClusterStateFixture::with_web_running();
    cluster.accept(N2, set_desired(DesiredVmState::Stopped { force: true }));
    cluster.accept(N2, set_desired(DesiredVmState::Running));
    cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::Operator));
    assert_eq!(cluster.web().desired, DesiredVmState::Running);
}

#[test]
fn failed_starts_are_counted_until_a_steady_run() {
    let mut cluster = ClusterStateFixture::with_web();
    let failed = || VmStopCause::StartFailed("no such kernel".to_string());
    let died = || VmStopCause::QemuEnded("killed by signal 11".to_string());
    let mut generation = 0;
    let mut run = |cluster: &mut ClusterStateFixture, cause: VmStopCause, lasted: u64| {
        cluster.accept(N1, claim(generation, FIRST_RUN));
        cluster.now += lasted;
        cluster.accept(N1, release(generation + 1, FIRST_RUN, cause));
        generation += 2;
        cluster.web().failed_starts
    };
    assert_eq!(run(&mut cluster, failed(), 10), 1);
    assert_eq!(run(&mut cluster, failed(), 10), 2);
    assert_eq!(run(&mut cluster, died(), STEADY_RUN_MS - 1), 3, "it hardly ran");
    assert_eq!(cluster.web().desired, DesiredVmState::Running, "it is to be tried again");
    assert_eq!(run(&mut cluster, died(), STEADY_RUN_MS), 1, "it had run well before");

    cluster.accept(N3, set_desired(DesiredVmState::Running));
    assert_eq!(cluster.web().failed_starts, 0, "a user's start resets the count");
}
