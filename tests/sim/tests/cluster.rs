//! The cluster simulation on fixed seeds, and its negative controls.

use std::time::Duration;

use ClusterSimNegativeControl::*;
use pollux_sim::cluster::{ClusterSimNegativeControl, ClusterSimOutcome, ClusterSimSettings, SimChaosScenario, run};

use crate::sum_seeds;

/// Seeds of the daily run; `pollux-sim` runs more.
const SEEDS: u64 = 8;

#[test]
fn fixed_seeds_break_no_rule_and_converge() {
    let settings = ClusterSimSettings { faults: Duration::from_secs(15), ..Default::default() };
    let total = sum_seeds(SEEDS, |seed| run(seed, &settings));
    // A simulation in which nothing happens proves nothing.
    let ClusterSimOutcome { migrations, restarts, takeovers, crashes, frames, .. } = total;
    let failovers = restarts >= SEEDS / 4 && takeovers >= SEEDS / 2;
    let busy = migrations >= SEEDS && crashes >= SEEDS && total.faults.total() > 3 * SEEDS && frames > 1_000 * SEEDS;
    assert!(busy && failovers && total.writes > 50 * SEEDS, "too little happened: {total:?}");
}

/// The secondary's QEMU fails while it takes over, and the owner gives up on it long after both failures.
#[test]
#[ignore = "slow: deploy/test --all"]
fn pair_that_loses_both_copies_reboots_without_breaking_a_rule() {
    run(10_249, &ClusterSimSettings::default()).unwrap();
}

/// Asserts that one of `rules` detects the defect. Other seeds may fail differently, for example by not converging.
fn assert_detected(control: ClusterSimNegativeControl, rules: &[&str]) {
    let faults = ClusterSimNegativeControl::FAULT_TIME;
    let settings = ClusterSimSettings { faults, control: Some(control), ..Default::default() };
    let mut failures =
        (0..ClusterSimNegativeControl::SEEDS).filter_map(|seed| run(control.first_seed() + seed, &settings).err());
    let failure = failures.find(|failure| rules.iter().any(|rule| failure.what.contains(rule)));
    let failure = failure.expect("none of the expected rules detected the defect");
    let report = failure.to_string();
    let replay = format!("-- cluster --seed {} --trace --seconds 10 --control {}", failure.seed, control.name());
    assert!(report.contains(&replay), "the report lacks the replay command: {report}");
}

#[test]
fn detects_state_loaded_over_stale_memory() {
    assert_detected(ForgetOnePage, &["over other memory"]);
}

#[test]
fn detects_guest_running_while_paused() {
    assert_detected(PauseInVain, &["was saved while it ran", "rule 1", "memory went back"]);
}

#[test]
fn detects_lost_log_disk() {
    assert_detected(ForgetfulDisk, &["diverges from other nodes", "is not in the state", "earlier incarnation"]);
}

#[test]
fn detects_self_granted_leases() {
    assert_detected(LeaseUnasked, &["rule 1"]);
}

#[test]
fn detects_unheld_lockstep_output() {
    assert_detected(OutputNotHeld, &["memory went back"]);
}

#[test]
fn detects_a_cloned_host() {
    assert_detected(ClonedHost, &["rule 1", "diverges from other nodes", "earlier incarnation"]);
}

#[test]
fn detects_ignored_node_with_failed_log() {
    assert_detected(FailedLogUnheard, &["though nothing has happened to"]);
}

#[test]
fn detects_wall_clock_leases() {
    assert_detected(LeaseByWallClock, &["rule 1"]);
}

#[test]
fn detects_an_overstated_level() {
    assert_detected(LevelOverstated, &["understands level"]);
}

#[test]
fn detects_ignored_kept_guests() {
    assert_detected(LeftGuestForgotten, &["rebooted after a single disruption"]);
}

#[test]
fn detects_in_sync_replica_missing_a_write() {
    assert_detected(ReplicaLeftBehind, &["rule 12"]);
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

fn scenario(text: &str) -> Result<SimChaosScenario, String> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), text).expect("written");
    SimChaosScenario::read(file.path())
}

fn run_scenario(text: &str) -> ClusterSimOutcome {
    let scenario = Some(scenario(text).expect("it can be simulated"));
    run(0, &ClusterSimSettings { scenario, ..Default::default() }).unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn scenario_runs_within_its_limits() {
    let outcome = run_scenario(SCENARIO);
    assert_eq!(outcome.faults.total(), 5, "{outcome:?}");
    assert_eq!(outcome.migrations + outcome.failed, 1, "the scenario's migration: {outcome:?}");
    assert!(outcome.restarts >= 1 && outcome.takeovers >= 2, "{outcome:?}");
}

#[test]
fn lockstep_guest_stays_reachable_when_latency_exceeds_fence() {
    let faults = ["second", "owner"].map(|part| format!("{{ do = 'slow', on = '{part}:c-lockstep', for = '15s' }}"));
    let outcome = run_scenario(&format!("fault = [{}]", faults.join(", ")));
    assert_eq!((outcome.faults.total(), outcome.restarts), (2, 0), "{outcome:?}");
}

/// With this seed the secondary is the leader, so each exchange with the log takes two slow round trips. The limit, in
/// simulated time, has room for one exchange but not for two.
#[test]
fn ending_a_pair_needs_one_exchange_with_a_slow_leader() {
    let fault = "{ do = 'slow', on = 'second:c-lockstep', for = '3s' }";
    let outcome = run_scenario(&format!("within = {{ lockstep = '1500ms' }}\nfault = [{fault}]"));
    assert_eq!((outcome.faults.total(), outcome.takeovers, outcome.restarts), (1, 0, 0), "{outcome:?}");
}

/// Whichever roles the leader has, and whichever node no longer hears it.
#[test]
#[ignore = "slow: deploy/test --all"]
fn a_one_way_cut_stalls_a_lockstep_guest_only_briefly() {
    let links = ["n1>n2", "n2>n1", "n1>n3", "n3>n1", "n2>n3", "n3>n2"];
    let cut = |link: &str| format!("{{ do = 'cut', on = '{link}', for = '8s' }}");
    // The pair's members swap roles in a failover, so each link is also cut after one.
    for first in ["", "{ do = 'kill-vm', on = 'owner:c-lockstep' }, "] {
        for link in links {
            let outcome = run_scenario(&format!("within = {{ lockstep = '2s' }}\nfault = [{first}{}]", cut(link)));
            assert!(outcome.faults.total() >= 1, "{link}: {outcome:?}");
        }
    }
}

#[test]
fn unsupported_scenarios_are_refused_with_reason() {
    let refused = |fault: &str| scenario(&format!("[[fault]]\n{fault}")).expect_err("it cannot be simulated");
    assert!(refused("do = \"kill\"\non = \"n9\"").contains("there is no node n9"));
    assert!(refused("do = \"kill\"\nwhile = \"vm stop c-none1\"").contains("vm migrate VM --to NODE"));
    assert!(refused("do = \"pause\"\nwith-vms = true").contains("cannot be paused"));
    assert!(refused("do = \"dance\"").contains("line 2"));
}

#[test]
fn detects_stale_retained_memory() {
    assert_detected(StaleRetainedMemory, &["rule 26"]);
}
