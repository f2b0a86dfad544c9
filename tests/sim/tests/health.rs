//! The careless operator on fixed seeds, and its negative controls.

use pollux_sim::health::{HealthNegativeControl, HealthSimSettings, run};

use crate::sum_seeds;

/// Seeds of the daily run; `pollux-sim` runs more.
const SEEDS: u64 = 30;

#[test]
fn healthy_cluster_survives_each_loss_and_remedies_help() {
    let total = sum_seeds(SEEDS, |seed| run(seed, &HealthSimSettings::default()));
    assert!(total.milestones.by_name().values().all(|times| *times > 0), "too little happened: {total:?}");
}

#[test]
fn detects_false_health_and_missing_refusals() {
    for (control, rule) in [
        (HealthNegativeControl::NoHostFacts, "the cluster was healthy"),
        (HealthNegativeControl::FlagsOnly, "the cluster was healthy"),
        (HealthNegativeControl::NoRefusal, "was not refused"),
        (HealthNegativeControl::NoMemoryAdmission, "more memory than it has"),
    ] {
        let settings = HealthSimSettings { control: Some(control), print: false };
        let mut failures = (0..HealthNegativeControl::SEEDS).filter_map(|seed| run(seed, &settings).err());
        assert!(failures.any(|failure| failure.what.contains(rule)), "{control:?} was not detected");
    }
}
