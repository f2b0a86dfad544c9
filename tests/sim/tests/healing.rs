//! The rebuild simulation on fixed seeds, and its negative controls.

use pollux_sim::healing::{HealingNegativeControl, HealingSimSettings, run};
use pollux_state::ApplySafetyChecks;

use crate::sum_seeds;

/// Seeds of the daily run; `pollux-sim` runs more.
const SEEDS: u64 = 30;

#[test]
fn rebuilds_restore_redundancy_and_come_to_rest() {
    let total = sum_seeds(SEEDS, |seed| run(seed, &HealingSimSettings::default()));
    assert!(total.milestones.by_name().values().all(|times| *times > 0), "too little happened: {total:?}");
}

/// The source of a waiting copy returns while the leader's plan, which has given its place to another, is on its way.
#[test]
fn waiting_copy_resumes_beside_those_that_took_its_place() {
    run(11_140, &HealingSimSettings::default()).unwrap();
}

fn assert_detected(settings: &HealingSimSettings, rule: &str) {
    let failure = (0..HealingNegativeControl::SEEDS).find_map(|seed| run(seed, settings).err());
    let failure = failure.expect("the simulation did not detect the defect");
    assert!(failure.what.contains(rule), "detected by the wrong rule: {failure}");
}

#[test]
fn detects_lost_replica_removed_before_the_new_one_is_in_sync() {
    let rules = Some(ApplySafetyChecks::without_rebuild_wait());
    assert_detected(&HealingSimSettings { rules, ..Default::default() }, "redundancy was lowered");
}

#[test]
fn detects_rebuilds_beyond_their_limits() {
    for (control, rule) in [
        (HealingNegativeControl::NoDelay, "before the delay"),
        (HealingNegativeControl::NoReservations, "warning mark"),
        (HealingNegativeControl::NoSuspension, "suspended"),
        (HealingNegativeControl::NoBudget, "too many copies"),
    ] {
        assert_detected(&HealingSimSettings { control: Some(control), ..Default::default() }, rule);
    }
}

#[test]
fn detects_rebuilds_that_keep_failing_in_the_same_pool() {
    let control = Some(HealingNegativeControl::NoFailureMemory);
    assert_detected(&HealingSimSettings { control, ..Default::default() }, "has not regained its replicas");
}
