//! Pending and failed takeovers: the secondary may be lost before the guest runs there.

use super::{ha_restart::restart, lockstep_pairs::protected, *};
use crate::{feature_level::FAILED_TAKEOVERS_SINCE, limits::TAKEOVER_MS_MAX, vm::TakeoverAwaitingLease};

fn resume(expect: u64, incarnation: Incarnation) -> Command {
    VmCommand::ResumeKeptGuest { vm: WEB, expect: Generation(expect), incarnation }.into()
}

/// n2 has taken web over from n1, at generation 3, and has yet to let it run.
pub(super) fn taken_over() -> (ClusterStateFixture, OpId) {
    let (mut cluster, op) = protected();
    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    assert_eq!(
        cluster.web().takeover,
        Some(TakeoverAwaitingLease { op, previous_owner: daemon(N1, 2), guest_never_ran: false })
    );
    (cluster, op)
}

/// The same, and n2's daemon exited before the guest ran.
fn failed_takeover() -> (ClusterStateFixture, OpId) {
    let (mut cluster, op) = taken_over();
    cluster.accept(N2, start_upgraded(N2, SECOND_RUN));
    assert_eq!(cluster.accept(N2, give_back(op, 3)), ApplyOutcome::NewGeneration(Generation(3)));
    (cluster, op)
}

#[test]
fn former_primary_resumes_after_failed_takeover() {
    let (mut cluster, op) = taken_over();
    let refusal = cluster.refuse(N1, resume(3, SECOND_RUN));
    assert!(matches!(refusal, Refusal::NotPermitted { .. }), "it may run at n2: {refusal}");

    cluster.accept(N2, start_upgraded(N2, SECOND_RUN));
    for non_owner in [N1, N3] {
        assert!(matches!(cluster.refuse(non_owner, give_back(op, 3)), Refusal::NotPermitted { .. }));
    }
    cluster.accept(N2, give_back(op, 3));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N2, 2))), "n2 boots it if n1 has no copy");
    assert!(cluster.last_event().starts_with("n2 failed to take over VM web, and n1 may resume it: "));
    cluster.refuse(N2, give_back(op, 3));
    cluster.refuse(N3, resume(3, SECOND_RUN));

    assert_eq!(cluster.accept(N1, resume(3, SECOND_RUN)), ApplyOutcome::NewGeneration(Generation(4)));
    assert_eq!((cluster.web_state(), cluster.web().home), ((Generation(4), running(daemon(N1, 2))), N1));
    assert_eq!(cluster.last_event(), "VM web resumes from its paused state on n1");
    assert!(matches!(cluster.refuse(N2, claim(3, THIRD_RUN)), Refusal::StaleGeneration { .. }), "never both");
    cluster.accept(N1, leased(4, SECOND_RUN));
    assert_eq!(cluster.web().takeover, None);
}

#[test]
fn next_incarnation_completes_an_interrupted_resume() {
    let (mut cluster, _) = failed_takeover();
    cluster.accept(N1, resume(3, SECOND_RUN));
    cluster.accept(N1, start_upgraded(N1, SECOND_RUN));
    assert!(cluster.web().takeover.is_some(), "by this the next one knows that nobody else had the guest");
    assert_eq!(cluster.accept(N1, resume(4, THIRD_RUN)), ApplyOutcome::NewGeneration(Generation(5)));
}

#[test]
fn guest_that_ran_on_secondary_is_not_handed_back() {
    let (mut cluster, op) = taken_over();
    cluster.refuse(N1, leased(3, SECOND_RUN));
    cluster.accept(N2, leased(3, SECOND_RUN));
    assert_eq!((cluster.web().takeover, cluster.web().committed_to_lease), (None, true));
    cluster.accept(N2, start_upgraded(N2, SECOND_RUN));
    assert!(matches!(cluster.refuse(N2, give_back(op, 3)), Refusal::WrongPhase { .. }));
    assert!(matches!(cluster.refuse(N1, resume(3, SECOND_RUN)), Refusal::NotPermitted { .. }));
}

/// Its host failed permanently just after the takeover, so it is unknown whether the guest ran there.
#[test]
fn vm_restarts_if_new_owner_never_reports() {
    let (mut cluster, _) = taken_over();
    assert_eq!(cluster.web().lost_after_ms(), TAKEOVER_MS_MAX, "it may return and report a failed takeover");
    assert_eq!(cluster.accept(N3, restart(3, N3)), ApplyOutcome::NewGeneration(Generation(4)));
    assert_eq!((cluster.web().takeover, cluster.web().home), (None, N3));
    assert!(matches!(cluster.refuse(N1, resume(3, SECOND_RUN)), Refusal::StaleGeneration { .. }));

    let (mut cluster, _) = taken_over();
    cluster.accept(N2, leased(3, SECOND_RUN));
    assert!(cluster.web().lost_after_ms() < TAKEOVER_MS_MAX);
}

#[test]
fn vm_boots_if_former_primary_lost_its_copy() {
    let (mut cluster, _) = failed_takeover();
    cluster.refuse(N2, leased(3, THIRD_RUN));
    cluster.accept(N2, claim(3, THIRD_RUN));
    assert_eq!((cluster.web().takeover, cluster.web_state()), (None, (Generation(4), running(daemon(N2, 3)))));
    assert!(matches!(cluster.refuse(N1, resume(3, SECOND_RUN)), Refusal::StaleGeneration { .. }));
}

#[test]
fn pending_takeover_blocks_pairing_and_migration() {
    let (mut cluster, _) = taken_over();
    cluster.refuse_with(N3, begin_pair(3, N3), "not yet confirmed that it runs");
    let op = cluster.begin(N1, begin_migration(3, N3));
    assert_eq!(cluster.last_event(), "the migration of VM web from n2 to n3 is waiting for its takeover to finish");
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N2, 2))));

    // Also if nobody wants it protected any more.
    cluster.accept(N3, protect(Protection::None));
    cluster.accept(N2, leased(3, SECOND_RUN));
    assert!(!cluster.web().committed_to_lease);
    assert_eq!(cluster.web().phase, VmOwnershipPhase::Migrating { op, from: daemon(N2, 2), to: daemon(N3, 2) });
}

#[test]
fn pending_takeover_blocks_node_removal_and_hotplug() {
    let (mut cluster, _) = taken_over();
    let remove = Command::RemoveNode { node: N1, expected_incarnation: SECOND_RUN, new_home: N3, lost: false };
    cluster.refuse_with(N3, remove, "was just taken over from it");

    let device = HotpluggableDevice::Nic(Nic::new(MacAddr([2, 0, 0, 0, 0, 9]), "lan1".to_string(), 1500));
    let plug = VmCommand::Plug { vm: WEB, expect: Generation(3), incarnation: SECOND_RUN, device };
    let refusal = cluster.refuse(N2, plug);
    assert!(refusal.to_string().contains("has just taken over"), "the copy would lack it: {refusal}");
}

#[test]
fn older_level_records_no_pending_takeover() {
    let (mut cluster, op) = protected();
    cluster.state.level = FAILED_TAKEOVERS_SINCE - 1;
    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    assert_eq!(cluster.web().takeover, None);
    cluster.accept(N3, begin_pair(3, N3));
}
