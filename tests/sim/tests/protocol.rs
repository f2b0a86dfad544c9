//! The migration protocol over fixed seeds, and the proof that the simulation would notice if it were wrong.

use pollux_sim::{
    Failure,
    protocol::{Control, Outcome, Settings, run},
};
use pollux_state::Rules;

/// Seeds of `deploy/test --all`; `pollux-sim` runs more.
const SEEDS: u64 = 500;

fn first_failure(settings: &Settings) -> Option<Box<Failure>> {
    let first = settings.control.map_or(0, Control::first_seed);
    (first..first + Control::SEEDS).find_map(|seed| run(seed, settings).err())
}

/// The defect is found, and by a rule that it breaks.
fn must_break(settings: &Settings, rules: &[&str]) {
    let failure = first_failure(settings).expect("a defect that nobody notices: the simulation proves nothing");
    let told = rules.iter().any(|rule| failure.what.contains(rule));
    assert!(told, "found, but not by what it breaks: {failure}");
}

#[test]
fn a_quarter_of_the_fixed_seeds_break_no_rule() {
    for seed in 0..SEEDS / 4 {
        run(seed, &Settings::default()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn fixed_seeds_break_no_rule_and_converge() {
    let settings = Settings::default();
    let mut total = Outcome::default();
    for seed in 0..SEEDS {
        match run(seed, &settings) {
            Ok(outcome) => total.add(&outcome),
            Err(failure) => panic!("{failure}"),
        }
    }
    // A simulation in which nothing happens proves nothing either.
    let Outcome { moves, aborted, given_back, taken_back, released_lost, revived, fenced, lost_asleep, left, .. } =
        total;
    assert!(total.protected > SEEDS / 5 && total.taken_over > SEEDS / 25, "too little lockstep: {total:?}");
    assert!(total.regrouped > SEEDS / 10, "too few pairs changed their nodes: {total:?}");
    assert!(total.restarted > SEEDS / 40, "too few VMs were started elsewhere: {total:?}");
    assert!(total.went_on > SEEDS / 10, "too few guests were left to the next daemon: {total:?}");
    let overridden = taken_back > 0 && released_lost > SEEDS / 20 && lost_asleep > SEEDS / 20 && fenced > SEEDS;
    let busy = moves > SEEDS && aborted > SEEDS && given_back > SEEDS / 10 && overridden && revived > SEEDS / 10;
    assert!(busy && left > SEEDS / 10, "too little happened: {total:?}");
    // Exceptions that are the rule would prove nothing, nor would a whole copy that nobody ever needed.
    let given_up = |exception: &str| total.given_up.get(exception).copied().unwrap_or_default();
    let rare = given_up("silent") + given_up("called_off") < SEEDS / 50 && given_up("may_have_acted") < SEEDS / 5;
    assert!(given_up("pair_ended") < SEEDS / 50, "pairs end lightly: {total:?}");
    assert!(rare && total.given_up.len() > 1, "whole copies are given up lightly: {total:?}");
}

#[test]
fn a_seed_gives_the_same_trace_every_time() {
    let settings = Settings::default();
    for seed in [1, 77, 4_242] {
        let (first, second) = (run(seed, &settings).map_err(|it| it.what), run(seed, &settings).map_err(|it| it.what));
        assert_eq!(first, second);
    }
    let hash = |seed| run(seed, &settings).map(|outcome| outcome.trace_hash).map_err(|it| it.what);
    assert_ne!(hash(1), hash(2));
}

#[test]
fn a_failure_tells_how_to_replay_it() {
    let settings = Settings { control: Some(Control::ResumeBeforeCommit), ..Settings::default() };
    let failure = first_failure(&settings).expect("a defect that shows").to_string();
    assert!(failure.contains("cargo run -p pollux-sim -- protocol --seed "), "{failure}");
    assert!(failure.contains("--control resume-before-commit"), "{failure}");
    assert!(failure.lines().count() > 50, "{failure}");
}

#[test]
fn without_the_generation_check_a_rule_breaks() {
    let rules = Rules::without_generation_check();
    must_break(&Settings { rules, check_state: false, ..Settings::default() }, &["rule 1)", "rule 2)", "rule 17)"]);
}

#[test]
fn with_resume_on_timeout_a_rule_breaks() {
    let settings = Settings { control: Some(Control::ResumeOnTimeout), ..Settings::default() };
    must_break(&settings, &["rule 1)", "rule 17)"]);
}

#[test]
fn with_one_page_forgotten_per_round_a_rule_breaks() {
    let settings = Settings { control: Some(Control::ForgetOnePage), ..Settings::default() };
    must_break(&settings, &["other memory or device state"]);
}

#[test]
fn with_a_target_that_does_not_wait_for_the_log_a_rule_breaks() {
    let settings = Settings { control: Some(Control::ResumeBeforeCommit), ..Settings::default() };
    must_break(&settings, &["rule 1)"]);
}

#[test]
fn with_an_operator_who_does_not_look_a_rule_breaks() {
    let settings = Settings { control: Some(Control::CarelessOperator), ..Settings::default() };
    must_break(&settings, &["rule 1)"]);
}

#[test]
fn with_a_target_that_gives_back_what_has_acted_a_rule_breaks() {
    let settings = Settings { control: Some(Control::AlwaysUntouched), ..Settings::default() };
    must_break(&settings, &["its guest had acted", "memory went back"]);
}

#[test]
fn with_answers_that_never_age_a_rule_breaks() {
    let settings = Settings { control: Some(Control::AnswersNeverAge), ..Settings::default() };
    must_break(&settings, &["(rule 2)", "(rule 3)"]);
}

#[test]
fn with_a_clock_that_stands_still_while_the_host_is_suspended_a_rule_breaks() {
    let settings = Settings { control: Some(Control::CoresClockStandsStill), ..Settings::default() };
    must_break(&settings, &["(rule 2)"]);
}

#[test]
fn with_an_operator_who_does_not_wait_a_rule_breaks() {
    let settings = Settings { control: Some(Control::HastyOperator), ..Settings::default() };
    must_break(&settings, &["rule 1)"]);
}

#[test]
fn without_the_fence_a_rule_breaks() {
    let settings = Settings { control: Some(Control::NoFence), ..Settings::default() };
    must_break(&settings, &["rule 1)"]);
}

#[test]
fn with_a_fence_that_sleeps_with_its_host_a_rule_breaks() {
    let settings = Settings { control: Some(Control::FenceSleepsToo), ..Settings::default() };
    must_break(&settings, &["rule 1)"]);
}

/// Each of these gives up a guest whose memory is whole somewhere.
fn must_give_up_a_whole_copy(control: Control) {
    let settings = Settings { control: Some(control), ..Settings::default() };
    must_break(&settings, &["a whole copy of it survived"]);
}

#[test]
fn with_a_restarted_source_that_does_not_wait_for_its_target_a_rule_breaks() {
    must_give_up_a_whole_copy(Control::HastySource);
}

#[test]
fn with_ends_that_outrun_what_became_of_a_resume_a_rule_breaks() {
    must_give_up_a_whole_copy(Control::EndsOutrunResumes);
}

#[test]
fn with_ends_that_outrun_what_became_of_handing_over_a_rule_breaks() {
    must_give_up_a_whole_copy(Control::EndsOutrunHandOvers);
}

#[test]
fn with_daemons_that_end_without_a_word_a_rule_breaks() {
    must_give_up_a_whole_copy(Control::SilentLeaving);
}

#[test]
fn with_a_target_that_never_gives_back_what_did_not_act_a_rule_breaks() {
    must_give_up_a_whole_copy(Control::NeverUntouched);
}

#[test]
fn with_output_that_is_not_held_in_lockstep_a_rule_breaks() {
    let settings = Settings { control: Some(Control::NothingHeld), ..Settings::default() };
    must_break(&settings, &["memory went back"]);
}

#[test]
fn with_output_that_leaves_before_the_secondary_has_it_a_rule_breaks() {
    let settings = Settings { control: Some(Control::ReleaseBeforeAcknowledged), ..Settings::default() };
    must_break(&settings, &["memory went back", "rule 1)"]);
}

#[test]
fn with_an_owner_that_goes_on_alone_without_the_log_a_rule_breaks() {
    let settings = Settings { control: Some(Control::AloneUnasked), ..Settings::default() };
    must_break(&settings, &["rule 1)", "memory went back"]);
}

#[test]
fn with_a_secondary_that_does_not_wait_for_the_owners_kernel_a_rule_breaks() {
    let settings = Settings { control: Some(Control::HastySecondary), ..Settings::default() };
    must_break(&settings, &["rule 1)"]);
}

#[test]
fn with_an_owner_that_takes_its_guests_end_for_the_secondarys_a_rule_breaks() {
    let settings = Settings { control: Some(Control::LostWithItsGuest), ..Settings::default() };
    must_break(&settings, &["a whole copy of it survived"]);
}

#[test]
fn with_an_owner_that_does_not_wait_for_a_whole_copy_a_rule_breaks() {
    let settings = Settings { control: Some(Control::CopyUnawaited), ..Settings::default() };
    must_break(&settings, &["(rule 8)"]);
}

#[test]
fn with_a_secondary_that_gives_back_what_has_acted_a_rule_breaks() {
    let settings = Settings { control: Some(Control::AlwaysInVain), ..Settings::default() };
    must_break(&settings, &["its guest had acted", "memory went back"]);
}

#[test]
fn with_a_secondary_that_never_gives_back_what_did_not_act_a_rule_breaks() {
    must_give_up_a_whole_copy(Control::NeverInVain);
}

#[test]
fn with_a_leader_that_does_not_wait_for_leases_a_rule_breaks() {
    let settings = Settings { control: Some(Control::HastyRestart), ..Settings::default() };
    must_break(&settings, &["(rule 1)"]);
}

#[test]
fn with_answers_to_a_node_whose_guests_are_started_elsewhere_a_rule_breaks() {
    let settings = Settings { control: Some(Control::AnswersWhileRestarting), ..Settings::default() };
    must_break(&settings, &["(rule 1)"]);
}

#[test]
fn with_a_wait_that_another_leader_counted_a_rule_breaks() {
    let settings = Settings { control: Some(Control::RestartOfAnEarlierTerm), ..Settings::default() };
    must_break(&settings, &["(rule 1)"]);
}

#[test]
fn with_an_owner_that_does_not_ask_for_its_lease_a_rule_breaks() {
    let settings = Settings { control: Some(Control::LeaseUnasked), ..Settings::default() };
    must_break(&settings, &["(rule 1)"]);
}

#[test]
fn with_a_daemon_that_goes_on_with_guests_that_ran_elsewhere_since_a_rule_breaks() {
    let settings = Settings { control: Some(Control::OldGuestsGoOn), ..Settings::default() };
    must_break(&settings, &["other memory or device state", "its memory went back"]);
}

#[test]
fn with_a_daemon_that_does_not_look_for_the_guests_it_was_left_a_rule_breaks() {
    must_give_up_a_whole_copy(Control::GuestsForgotten);
}

#[test]
fn with_a_guest_that_ends_before_the_log_agrees_a_rule_breaks() {
    let settings = Settings { control: Some(Control::EndBeforeCommit), ..Settings::default() };
    must_break(&settings, &["(rule 1)", "(rule 17)"]);
}

#[test]
fn with_cores_that_do_not_hear_of_a_lost_leader_a_rule_breaks() {
    let settings = Settings { control: Some(Control::LeaderLossUntold), ..Settings::default() };
    must_break(&settings, &["(rule 2)", "(rule 3)", "(rule 17)"]);
}

#[test]
fn with_output_that_leaves_when_there_is_too_much_a_rule_breaks() {
    let settings = Settings { control: Some(Control::ReleaseWhenFull), ..Settings::default() };
    must_break(&settings, &["memory went back", "(rule 1)"]);
}

/// An owner resumes its guest after a late `Paired`, by a permission of its kernel that outlasts the takeover.
#[test]
fn with_an_announcement_that_is_not_held_in_lockstep_a_rule_breaks() {
    let control = Control::AnnouncementNotHeld;
    let failure = first_failure(&Settings { control: Some(control), ..Settings::default() }).expect("it shows");
    assert!(failure.what.contains("is announced where it is not"), "{failure}");
    run(failure.seed, &Settings::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

/// An owner wakes while its VM is being started elsewhere, aborts a move just before that entry, and is answered after it.
#[test]
fn an_answer_that_a_restart_has_overtaken_is_no_lease() {
    run(36_416, &Settings::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn with_a_guest_that_goes_on_while_the_log_decides_on_its_pair_a_rule_breaks() {
    must_break(
        &Settings { control: Some(Control::GoesOnUndecided), ..Settings::default() },
        &["rule 1)", "rule 17)", "rule 25)"],
    );
}

#[test]
fn with_a_new_pair_before_the_successor_has_the_guest_a_rule_breaks() {
    must_break(&Settings { control: Some(Control::LastUnawaited), ..Settings::default() }, &["rule 25)"]);
}

#[test]
fn with_a_new_owner_that_holds_no_output_a_rule_breaks() {
    must_break(
        &Settings { control: Some(Control::NewOwnerHoldsNothing), ..Settings::default() },
        &["rule 1)", "rule 17)"],
    );
}
