//! The protocol simulation on fixed seeds, and its negative controls.

use ProtocolNegativeControl::*;
use pollux_sim::{
    SimFailure,
    protocol::{ProtocolNegativeControl, ProtocolSimOutcome, ProtocolSimSettings, run},
};
use pollux_state::ApplySafetyChecks;

use crate::sum_seeds;

/// Seeds of `deploy/test --all`; `pollux-sim` runs more.
const SEEDS: u64 = 500;

fn with_defect(control: ProtocolNegativeControl) -> ProtocolSimSettings {
    ProtocolSimSettings { control: Some(control), ..Default::default() }
}

fn first_failure(settings: &ProtocolSimSettings) -> Box<SimFailure> {
    let first = settings.control.map_or(0, ProtocolNegativeControl::first_seed);
    let failure = (first..first + ProtocolNegativeControl::SEEDS).find_map(|seed| run(seed, settings).err());
    failure.expect("the simulation did not detect the defect")
}

/// Asserts that one of `rules` detects the defect.
fn assert_detected(settings: &ProtocolSimSettings, rules: &[&str]) {
    let failure = first_failure(settings);
    assert!(rules.iter().any(|rule| failure.what.contains(rule)), "detected by the wrong rule: {failure}");
}

#[test]
fn an_eighth_of_the_fixed_seeds_break_no_rule() {
    sum_seeds(SEEDS / 8, |seed| run(seed, &ProtocolSimSettings::default()));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn fixed_seeds_break_no_rule_and_converge() {
    let total = sum_seeds(SEEDS, |seed| run(seed, &ProtocolSimSettings::default()));
    // A simulation in which nothing happens proves nothing either.
    let ProtocolSimOutcome { migrations, aborted, handed_back, revived, shutdowns, .. } = total;
    let ProtocolSimOutcome { taken_back, released_lost, fenced, lost_frozen, .. } = total;
    assert!(total.protected > SEEDS / 5 && total.taken_over > SEEDS / 25, "too little lockstep: {total:?}");
    assert!(total.regrouped > SEEDS / 10, "too few pairs changed their nodes: {total:?}");
    assert!(total.restarted > SEEDS / 40, "too few VMs were started elsewhere: {total:?}");
    assert!(total.kept_resumed > SEEDS / 10, "too few guests were kept across daemon restarts: {total:?}");
    assert!(total.rescued > SEEDS / 10, "too few guests were rescued after crashes: {total:?}");
    let overridden = taken_back > 0 && released_lost > SEEDS / 20 && lost_frozen > SEEDS / 20 && fenced > SEEDS;
    let busy = migrations > SEEDS && aborted > SEEDS && handed_back > SEEDS / 10 && overridden && revived > SEEDS / 10;
    assert!(busy && shutdowns > SEEDS / 10, "too little happened: {total:?}");
    // The check proves nothing if the exceptions are common, or never needed.
    let given_up = |exception: &str| total.given_up.get(exception).copied().unwrap_or_default();
    let rare = given_up("silent") + given_up("called_off") < SEEDS / 50 && given_up("may_have_acted") < SEEDS / 5;
    assert!(given_up("pair_ended") < SEEDS / 50, "too many copies are lost by ending pairs: {total:?}");
    assert!(rare && total.given_up.len() > 1, "complete copies are given up too often: {total:?}");
}

#[test]
fn a_seed_gives_the_same_trace_every_time() {
    let settings = ProtocolSimSettings::default();
    for seed in [1, 77, 4_242] {
        let first = run(seed, &settings).map_err(|failure| failure.what);
        let second = run(seed, &settings).map_err(|failure| failure.what);
        assert_eq!(first, second);
    }
    let hash = |seed| run(seed, &settings).map(|outcome| outcome.trace_hash).map_err(|failure| failure.what);
    assert_ne!(hash(1), hash(2));
}

#[test]
fn failure_includes_replay_command() {
    let failure = first_failure(&with_defect(ResumeBeforeCommit)).to_string();
    assert!(failure.contains("cargo run -p pollux-sim -- protocol --seed "), "{failure}");
    assert!(failure.contains("--control resume-before-commit"), "{failure}");
    assert!(failure.lines().count() > 50, "{failure}");
}

#[test]
fn detects_missing_generation_check() {
    let rules = ApplySafetyChecks::without_generation_check();
    let settings = ProtocolSimSettings { rules, check_state: false, ..Default::default() };
    assert_detected(&settings, &["rule 1)", "rule 2)", "rule 17)"]);
}

#[test]
fn detects_resume_on_timeout() {
    assert_detected(&with_defect(ResumeOnTimeout), &["rule 1)", "rule 17)"]);
}

#[test]
fn detects_missed_dirty_page() {
    assert_detected(&with_defect(ForgetOnePage), &["other memory or device state"]);
}

#[test]
fn detects_resume_before_commit() {
    assert_detected(&with_defect(ResumeBeforeCommit), &["rule 1)"]);
}

#[test]
fn detects_live_host_declared_lost() {
    assert_detected(&with_defect(CarelessOperator), &["rule 1)"]);
}

#[test]
fn detects_target_handing_back_guest_that_ran() {
    assert_detected(&with_defect(AlwaysUntouched), &["its guest had acted", "memory went back"]);
}

#[test]
fn detects_confirmations_that_never_expire() {
    assert_detected(&with_defect(AnswersNeverAge), &["(rule 2)", "(rule 3)"]);
}

#[test]
fn detects_clock_stopping_during_suspend() {
    assert_detected(&with_defect(CoresClockStandsStill), &["(rule 2)"]);
}

#[test]
fn detects_host_declared_lost_too_early() {
    assert_detected(&with_defect(HastyOperator), &["rule 1)"]);
}

#[test]
fn detects_a_missing_fence() {
    assert_detected(&with_defect(NoFence), &["rule 1)"]);
}

#[test]
fn detects_fence_ignoring_suspend() {
    assert_detected(&with_defect(FenceSleepsToo), &["rule 1)"]);
}

/// Asserts that the defect loses a guest although a complete copy survives.
fn assert_loses_last_copy(control: ProtocolNegativeControl) {
    assert_detected(&with_defect(control), &["a complete copy of it survived"]);
}

#[test]
fn detects_restarted_source_not_awaiting_target() {
    assert_loses_last_copy(HastySource);
}

#[test]
fn detects_exit_overtaking_resume_result() {
    assert_loses_last_copy(EndsOutrunResumes);
}

#[test]
fn detects_exit_overtaking_handover_result() {
    assert_loses_last_copy(EndsOutrunHandOvers);
}

#[test]
fn detects_shutdown_without_final_report() {
    assert_loses_last_copy(SilentLeaving);
}

#[test]
fn detects_target_never_handing_back() {
    assert_loses_last_copy(NeverUntouched);
}

#[test]
fn detects_unheld_lockstep_output() {
    assert_detected(&with_defect(NothingHeld), &["memory went back"]);
}

#[test]
fn detects_output_released_before_ack() {
    assert_detected(&with_defect(ReleaseBeforeAcknowledged), &["memory went back", "rule 1)"]);
}

#[test]
fn detects_unpairing_without_commit() {
    assert_detected(&with_defect(AloneUnasked), &["rule 1)", "memory went back"]);
}

#[test]
fn detects_takeover_before_fence_expires() {
    assert_detected(&with_defect(HastySecondary), &["rule 1)"]);
}

#[test]
fn detects_guest_exit_mistaken_for_secondary_loss() {
    assert_loses_last_copy(LostWithItsGuest);
}

#[test]
fn detects_protection_without_complete_copy() {
    assert_detected(&with_defect(CopyUnawaited), &["(rule 8)"]);
}

#[test]
fn detects_secondary_handing_back_guest_that_ran() {
    assert_detected(&with_defect(AlwaysInVain), &["its guest had acted", "memory went back"]);
}

#[test]
fn detects_secondary_never_handing_back() {
    assert_loses_last_copy(NeverInVain);
}

#[test]
fn detects_restart_before_lease_expires() {
    assert_detected(&with_defect(HastyRestart), &["(rule 1)"]);
}

#[test]
fn detects_lease_granted_during_restart() {
    assert_detected(&with_defect(AnswersWhileRestarting), &["(rule 1)"]);
}

#[test]
fn detects_restart_from_earlier_term() {
    assert_detected(&with_defect(RestartOfAnEarlierTerm), &["(rule 1)"]);
}

#[test]
fn detects_owner_running_without_lease() {
    assert_detected(&with_defect(LeaseUnasked), &["(rule 1)"]);
}

#[test]
fn detects_resume_of_stale_kept_guest() {
    assert_detected(&with_defect(OldGuestsGoOn), &["other memory or device state", "its memory went back"]);
}

#[test]
fn detects_effects_of_a_guest_without_its_daemon() {
    assert_detected(&with_defect(RescuedGuestActs), &["its memory went back", "sent a frame of"]);
}

#[test]
fn detects_resume_of_stale_rescued_guest() {
    assert_detected(&with_defect(StaleRescuedGuestResumes), &["other memory or device state", "its memory went back"]);
}

#[test]
fn detects_ignored_rescued_guests() {
    assert_detected(&with_defect(RescuedGuestsForgotten), &["although a complete copy of it survived"]);
}

#[test]
fn detects_ignored_kept_guests() {
    assert_loses_last_copy(GuestsForgotten);
}

#[test]
fn detects_guest_killed_before_commit() {
    assert_detected(&with_defect(EndBeforeCommit), &["(rule 1)", "(rule 17)"]);
}

#[test]
fn detects_unreported_leader_loss() {
    assert_detected(&with_defect(LeaderLossUntold), &["(rule 2)", "(rule 3)", "(rule 17)"]);
}

#[test]
fn detects_output_released_when_hold_is_full() {
    assert_detected(&with_defect(ReleaseWhenFull), &["memory went back", "(rule 1)"]);
}

/// An owner resumes its guest after a late `ActivatePair`, under a fence grant that outlasts the takeover.
#[test]
fn detects_unheld_lockstep_announcement() {
    let failure = first_failure(&with_defect(AnnouncementNotHeld));
    assert!(failure.what.contains("is announced where it is not"), "{failure}");
    run(failure.seed, &ProtocolSimSettings::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

/// An owner unfreezes while its VM is being restarted elsewhere, aborts a migration just before that entry, and gets
/// the reply after it.
#[test]
fn reply_overtaken_by_restart_grants_no_lease() {
    run(36_416, &ProtocolSimSettings::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn detects_resume_before_regroup_commits() {
    assert_detected(&with_defect(GoesOnUndecided), &["rule 1)", "rule 17)", "rule 25)"]);
}

#[test]
fn detects_regroup_before_successor_has_guest() {
    assert_detected(&with_defect(LastUnawaited), &["rule 25)"]);
}

#[test]
fn detects_new_owner_not_holding_output() {
    assert_detected(&with_defect(NewOwnerHoldsNothing), &["rule 1)", "rule 17)"]);
}
