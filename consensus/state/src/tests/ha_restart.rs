//! HA restart after a host failure: the required order of entries.

use super::*;
use crate::{
    failover_history::MeasuredHaRestartDelays,
    feature_level::{FAILED_TAKEOVERS_SINCE, MIGRATION_LEASES_SINCE},
};

pub(super) fn restart(expect: u64, to: NodeId) -> Command {
    VmCommand::RestartElsewhere {
        vm: WEB,
        expect: Generation(expect),
        to,
        term: 0,
        delays: MeasuredHaRestartDelays::default(),
    }
    .into()
}

/// Three daemons of this version; web runs on n1 at generation 1 with restart protection.
pub(super) fn restart_requested() -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_web();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, claim(0, SECOND_RUN));
    cluster.accept(N3, protect(Protection::Restart));
    cluster
}

#[test]
fn restart_needs_the_owners_lease_commitment() {
    let mut cluster = restart_requested();
    assert!(cluster.web().is_at_risk());
    cluster.refuse_with(N2, restart(1, N2), "has not committed to a lease");
    cluster.refuse(N2, leased(1, SECOND_RUN));
    cluster.refuse(N1, leased(1, FIRST_RUN));
    assert_eq!(cluster.accept(N1, leased(1, SECOND_RUN)), ApplyOutcome::NewGeneration(Generation(1)));
    assert!(!cluster.web().is_at_risk());

    cluster.refuse(N2, restart(1, N1));
    assert_eq!(cluster.accept(N2, restart(1, N2)), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(
        cluster.web_state(),
        (Generation(2), stopped(VmStopCause::HostLost("n1 stopped responding".to_string())))
    );
    assert_eq!((cluster.web().home, cluster.web().desired), (N2, DesiredVmState::Running));
    assert_eq!(cluster.last_event(), "n1 stopped responding: VM web is started on n2");
    assert!(matches!(cluster.refuse(N1, claim(1, SECOND_RUN)), Refusal::StaleGeneration { .. }), "n1 comes back");
    cluster.accept(N2, claim(2, SECOND_RUN));

    // The new owner knows that it needs a lease, or it would not have known of the generation it claimed.
    assert_eq!(cluster.accept(N1, restart(3, N3)), ApplyOutcome::NewGeneration(Generation(4)));
}

#[test]
fn migrating_vm_restarts_after_lease_commitment() {
    let moving = |level| {
        let mut cluster = restart_requested();
        cluster.state.level = level;
        let op = cluster.begin(N3, begin_migration(1, N2));
        (cluster, op)
    };
    let (mut cluster, op) = moving(LEVEL);
    cluster.refuse(N3, restart(1, N3));
    cluster.refuse(N2, leased(1, SECOND_RUN));
    cluster.accept(N1, leased(1, SECOND_RUN));
    cluster.accept(N3, restart(1, N3));
    assert_failed(&cluster, op, &["n1 stopped responding"]);
    assert_eq!(cluster.web().home, N3);

    let (mut cluster, _) = moving(MIGRATION_LEASES_SINCE - 1);
    cluster.refuse(N1, leased(1, SECOND_RUN));
}

#[test]
fn lease_wait_from_another_term_is_refused() {
    let mut cluster = restart_requested();
    cluster.accept(N1, leased(1, SECOND_RUN));
    let proposal = cluster.proposal(N2, restart(1, N2));
    let applied = cluster.state.apply(LogEntryPosition { index: 1_000, term: 5 }, &proposal);
    let ApplyOutcome::Refused(refusal) = applied.outcome else { panic!("{applied:?}") };
    assert!(refusal.to_string().contains("was in term 0, but the current term is 5"), "{refusal}");
}

#[test]
fn unprotected_or_stopping_vm_is_not_restarted() {
    let mut cluster = restart_requested();
    cluster.accept(N1, leased(1, SECOND_RUN));
    cluster.accept(N3, protect(Protection::None));
    cluster.refuse(N2, restart(1, N2));
    // Its owner has run it without a lease since, and must commit to one again.
    cluster.accept(N3, protect(Protection::Restart));
    cluster.refuse(N2, restart(1, N2));
    cluster.accept(N1, leased(1, SECOND_RUN));
    cluster.accept(N3, set_desired(STOP));
    cluster.refuse(N2, restart(1, N2));
}

#[test]
fn owner_recommits_to_lease_after_pair_ends() {
    let mut cluster = restart_requested();
    cluster.accept(N1, leased(1, SECOND_RUN));
    cluster.accept(N3, protect(Protection::Lockstep));
    let op = cluster.pair_with(1, N2);
    cluster.accept(N1, paired(op, 1));
    cluster.refuse_with(N3, restart(2, N3), "its secondary has a complete copy");
    cluster.refuse(N1, leased(2, SECOND_RUN));

    cluster.accept(N1, end_pair(op, 2));
    cluster.refuse(N3, restart(3, N3));
    cluster.accept(N1, leased(3, SECOND_RUN));
    cluster.accept(N3, restart(3, N3));
}

/// Its host is dead, and its secondary was restarted just before.
#[test]
fn a_vm_that_nobody_can_take_over_is_started_elsewhere() {
    let in_lockstep = || {
        let mut cluster = restart_requested();
        cluster.accept(N3, protect(Protection::Lockstep));
        let op = cluster.pair_with(1, N2);
        cluster.accept(N1, paired(op, 1));
        (cluster, op)
    };
    let (mut cluster, op) = in_lockstep();
    cluster.refuse(N3, end_pair(op, 2));
    assert_eq!(cluster.accept(N2, end_pair(op, 2)), ApplyOutcome::NewGeneration(Generation(3)));
    assert_eq!(cluster.last_event(), "VM web no longer has a secondary: no answer");
    assert_eq!(cluster.accept(N3, restart(3, N3)), ApplyOutcome::NewGeneration(Generation(4)));

    // The owner's daemon was restarted, too, and its host died before it reported on the guest.
    let (mut cluster, op) = in_lockstep();
    cluster.accept(N1, start_upgraded(N1, SECOND_RUN));
    assert_eq!(cluster.accept(N2, end_pair(op, 2)), ApplyOutcome::NewGeneration(Generation(3)));
    assert_eq!(cluster.accept(N3, restart(3, N3)), ApplyOutcome::NewGeneration(Generation(4)));

    let (mut cluster, op) = in_lockstep();
    cluster.state.level = FAILED_TAKEOVERS_SINCE - 1;
    cluster.refuse(N2, end_pair(op, 2));
}

#[test]
fn vm_that_fails_to_start_gets_another_home() {
    let mut cluster = restart_requested();
    let cause = VmStopCause::StartFailed("no kernel".to_string());
    cluster.accept(N1, release(1, SECOND_RUN, cause.clone()));
    assert_eq!(cluster.accept(N2, restart(2, N2)), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!((cluster.web().home, cluster.web_state()), (N2, (Generation(2), stopped(cause))));
    assert_eq!(cluster.web().failed_starts, 1, "its backoff keeps growing");
    assert_eq!(cluster.last_event(), "n1 did not start it: VM web is started on n2");
}

#[test]
fn restart_protection_needs_two_replicas() {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N3, protect(Protection::Restart));
    cluster.accept(N3, VolumeCommand::RemoveReplica { volume: DATA, replica: R2, version: 1 });
    cluster.refuse_with(N3, protect(Protection::Restart), "only one node has data");
    let unmirrored = cluster.state.single_node_volumes(&cluster.web().spec).map(|volume| volume.id);
    assert_eq!(unmirrored.collect::<Vec<_>>(), vec![DATA]);
}

#[test]
fn replicas_of_failed_host_leave_the_set() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, claim(1, SECOND_RUN));
    cluster.accept(N3, protect(Protection::Restart));
    cluster.accept(N1, leased(2, SECOND_RUN));
    assert_eq!(cluster.set().2, [R1, R2]);
    cluster.accept(N3, restart(2, N2));
    assert_eq!((cluster.set().2, cluster.data().authoritative_replica), (vec![R2], R2));
    cluster.accept(N2, claim(3, SECOND_RUN));

    // The last one in sync stays: nobody else has everything.
    cluster.accept(N2, leased(4, SECOND_RUN));
    cluster.accept(N3, restart(4, N3));
    assert_eq!(cluster.set().2, [R2]);
}

#[test]
fn next_incarnation_resumes_the_kept_guest() {
    let mut cluster = restart_requested();
    let resume = |expect, incarnation| VmCommand::ResumeKeptGuest { vm: WEB, expect: Generation(expect), incarnation };
    assert!(matches!(cluster.refuse(N1, resume(1, SECOND_RUN)), Refusal::WrongPhase { .. }), "it owns it already");
    let restart = |after| start_upgraded(N1, after);
    cluster.accept(N1, restart(SECOND_RUN));
    // Even if a stop was requested meanwhile, it must resume to shut down gracefully.
    cluster.accept(N1, set_desired(STOP));
    assert!(matches!(cluster.refuse(N2, resume(1, SECOND_RUN)), Refusal::NotPermitted { .. }));
    assert!(matches!(cluster.refuse(N1, resume(0, Incarnation(3))), Refusal::StaleGeneration { .. }));

    assert_eq!(cluster.accept(N1, resume(1, Incarnation(3))), ApplyOutcome::NewGeneration(Generation(2)));
    assert_eq!(cluster.web_state(), (Generation(2), running(daemon(N1, 3))));
    assert_eq!(cluster.last_event(), "VM web resumes after a restart of the daemon on n1");
    assert!(matches!(cluster.refuse(N1, claim(1, Incarnation(3))), Refusal::StaleGeneration { .. }), "never both");

    cluster.accept(N1, release(2, Incarnation(3), VmStopCause::Operator));
    cluster.accept(N1, restart(Incarnation(3)));
    cluster.refuse_with(N1, resume(3, Incarnation(4)), "its guest has already stopped");
}

#[test]
fn a_vm_is_unprotected_while_only_its_own_host_has_its_volume_in_sync() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N1, protect(Protection::Restart));
    cluster.accept(N1, VmCommand::CommitToLease { vm: WEB, expect: cluster.web().generation, incarnation: FIRST_RUN });
    let unprotected = |cluster: &ClusterStateFixture| {
        (cluster.state.is_unprotected(cluster.web()), cluster.web().unprotected_time.since.is_some())
    };
    assert_eq!(unprotected(&cluster), (false, false));

    cluster.accept(N1, leave(R2, cluster.data().generation.0, cluster.data().set_version));
    assert_eq!(unprotected(&cluster), (true, true));
}
