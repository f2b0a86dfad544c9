//! Whole nodes over fixed seeds, and the proof that the simulation would notice if something were wrong.

use std::time::Duration;

use pollux_sim::cluster::{Control, Outcome, Scenario, Settings, run};

/// Seeds of the daily run; `pollux-sim` runs more.
const SEEDS: u64 = 8;

#[test]
fn fixed_seeds_break_no_rule_and_converge() {
    let settings = Settings { faults: Duration::from_secs(15), ..Settings::default() };
    let mut total = Outcome::default();
    for seed in 0..SEEDS {
        match run(seed, &settings) {
            Ok(outcome) => total.add(&outcome),
            Err(failure) => panic!("{failure}"),
        }
    }
    // A simulation in which nothing happens proves nothing.
    let Outcome { moves, restarts, takeovers, crashes, frames, .. } = total;
    let failovers = restarts >= SEEDS / 4 && takeovers >= SEEDS / 2;
    let busy = moves >= SEEDS && crashes >= SEEDS && total.faults.total() > 3 * SEEDS && frames > 1_000 * SEEDS;
    assert!(busy && failovers && total.writes > 50 * SEEDS, "too little happened: {total:?}");
}

/// The defect is found by a rule that it breaks. Other seeds may show it otherwise, such as by a cluster that does not come to rest.
fn must_break(control: Control, rules: &[&str]) {
    let settings = Settings { faults: Control::FAULTS, control: Some(control), ..Settings::default() };
    let mut failures = (0..Control::SEEDS).filter_map(|seed| run(control.first_seed() + seed, &settings).err());
    let failure = failures.find(|failure| rules.iter().any(|rule| failure.what.contains(rule)));
    let failure = failure.expect("a defect that breaks no such rule: the simulation proves nothing");
    let story = failure.to_string();
    let replay = format!("-- cluster --seed {} --trace --seconds 10 --control {}", failure.seed, control.name());
    assert!(story.contains(&replay), "it does not tell how to replay it: {story}");
}

#[test]
fn with_one_page_forgotten_per_scan_a_rule_breaks() {
    must_break(Control::ForgetOnePage, &["over other memory"]);
}

#[test]
fn with_a_guest_that_goes_on_in_its_pause_a_rule_breaks() {
    must_break(Control::PauseInVain, &["was saved while it ran", "rule 1", "memory went back"]);
}

#[test]
fn with_disks_that_forget_a_rule_breaks() {
    must_break(Control::ForgetfulDisk, &["another state than others", "is not in the state", "earlier life"]);
}

#[test]
fn with_a_node_that_takes_its_leases_for_granted_a_rule_breaks() {
    must_break(Control::LeaseUnasked, &["rule 1"]);
}

#[test]
fn with_output_that_does_not_wait_for_the_second_node_a_rule_breaks() {
    must_break(Control::OutputNotHeld, &["memory went back"]);
}

#[test]
fn with_a_host_that_was_cloned_a_rule_breaks() {
    must_break(Control::ClonedHost, &["rule 1", "another state than others", "earlier life"]);
}

#[test]
fn with_a_failed_log_that_nobody_hears_of_a_rule_breaks() {
    must_break(Control::FailedLogUnheard, &["though nothing has happened to"]);
}

#[test]
fn with_leases_by_the_wall_clock_a_rule_breaks() {
    must_break(Control::LeaseByWallClock, &["rule 1"]);
}

#[test]
fn with_a_daemon_that_overstates_its_level_a_rule_breaks() {
    must_break(Control::LevelOverstated, &["understands level"]);
}

#[test]
fn with_a_daemon_that_forgets_the_guests_it_was_left_a_rule_breaks() {
    must_break(Control::LeftGuestForgotten, &["boot anew"]);
}

#[test]
fn with_a_replica_that_stays_in_sync_without_a_write_a_rule_breaks() {
    must_break(Control::ReplicaLeftBehind, &["rule 12"]);
}

/// One of each fault that a scenario has.
const SCENARIO: &str = r#"
seed = 7
[[fault]]
do = "kill"
on = "leader"
for = "6s"
while = "vm migrate c-none1 --to n2"
[[fault]]
do = "cut"
on = "owner:c-restart1"
for = "8s"
[[fault]]
do = "pause"
on = "second:c-lockstep"
for = "2s"
[[fault]]
do = "restart"
on = "owner:c-lockstep"
[[fault]]
do = "kill-vm"
on = "owner:web"
"#;

fn scenario(text: &str) -> Result<Scenario, String> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), text).expect("written");
    Scenario::read(file.path())
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_scenario_of_real_faults_is_played_within_its_limits() {
    let scenario = scenario(SCENARIO).expect("it can be simulated");
    let settings = Settings { scenario: Some(scenario), ..Settings::default() };
    let outcome = run(0, &settings).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(outcome.faults.total(), 5, "{outcome:?}");
    assert_eq!(outcome.moves + outcome.failed, 1, "the operator's work: {outcome:?}");
    assert!(outcome.restarts >= 1 && outcome.takeovers >= 2, "{outcome:?}");
}

#[test]
fn a_guest_in_lockstep_is_heard_while_a_round_trip_is_too_long_for_the_fence() {
    let faults = ["second", "owner"].map(|part| format!("{{ do = 'slow', on = '{part}:c-lockstep', for = '15s' }}"));
    let scenario = scenario(&format!("fault = [{}]", faults.join(", "))).expect("it can be simulated");
    let settings = Settings { scenario: Some(scenario), ..Settings::default() };
    let outcome = run(0, &settings).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!((outcome.faults.total(), outcome.restarts), (2, 0), "{outcome:?}");
}

#[test]
fn what_cannot_be_simulated_is_refused_by_name() {
    let refused = |fault: &str| scenario(&format!("[[fault]]\n{fault}")).expect_err("it cannot be simulated");
    assert!(refused("do = \"kill\"\non = \"n9\"").contains("there is no node n9"));
    assert!(refused("do = \"kill\"\nwhile = \"vm stop c-none1\"").contains("vm migrate VM --to NODE"));
    assert!(refused("do = \"pause\"\nwith-vms = true").contains("do not stand still"));
    assert!(refused("do = \"dance\"").contains("line 2"));
}

#[test]
fn with_a_remnant_that_forgets_its_last_writes_a_rule_breaks() {
    must_break(Control::StaleRemnant, &["rule 26"]);
}
