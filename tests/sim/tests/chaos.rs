//! The fault injection simulation on fixed seeds, and its negative controls.

use pollux_sim::chaos::{ChaosSimNegativeControl, ChaosSimSettings, run};
use pollux_state::ApplySafetyChecks;

use crate::sum_seeds;

/// Seeds of the daily run; `pollux-sim` runs more.
const SEEDS: u64 = 100;

#[test]
fn only_one_fault_is_active_despite_late_replies() {
    let total = sum_seeds(SEEDS, |seed| run(seed, &ChaosSimSettings::default()));
    let busy =
        total.faults.total() > SEEDS && total.refused > SEEDS && total.late > SEEDS / 10 && total.aborted > SEEDS / 10;
    assert!(busy, "too little happened: {total:?}");
}

/// Asserts that the defect is detected by the expected rule.
fn assert_detected(settings: &ChaosSimSettings) {
    let failure = (0..ChaosSimNegativeControl::SEEDS).find_map(|seed| run(seed, settings).err());
    let failure = failure.expect("the simulation did not detect the defect");
    assert!(failure.what.contains("have injected faults at once"), "detected by the wrong rule: {failure}");
}

#[test]
fn without_the_check_two_faults_run_at_once() {
    let rules = ApplySafetyChecks::without_one_fault_at_a_time();
    assert_detected(&ChaosSimSettings { rules, check_state: false, ..Default::default() });
}

#[test]
fn detects_fault_started_after_late_reply() {
    assert_detected(&ChaosSimSettings { control: Some(ChaosSimNegativeControl::HeardLate), ..Default::default() });
}
