//! The gateway simulation on fixed seeds, and its negative controls.

use pollux_sim::gateway::{GatewayNegativeControl, GatewaySimSettings, run};

use crate::sum_seeds;

/// Seeds of the daily run; `pollux-sim` runs more.
const SEEDS: u64 = 1_000;
const STALE_WRITE: &str = "a stale write";

#[test]
fn no_write_of_a_former_gateway_lands() {
    let total = sum_seeds(SEEDS, |seed| run(seed, &GatewaySimSettings::default()));

    assert!(total.milestones.by_name().values().all(|times| *times > SEEDS / 20), "too little happened: {total:?}");
}

/// Asserts that some seed finds this violation.
fn assert_detected(control: GatewayNegativeControl, violation: &str) {
    let settings = GatewaySimSettings { control: Some(control), print: false };
    let mut failures = (0..GatewayNegativeControl::SEEDS).filter_map(|seed| run(seed, &settings).err());
    assert!(failures.any(|failure| failure.what.contains(violation)), "the simulation did not detect {control:?}");
}

#[test]
fn detects_takeover_without_blocklisting() {
    assert_detected(GatewayNegativeControl::NoBlocklist, STALE_WRITE);
}

#[test]
fn detects_blocklist_entries_that_expire() {
    assert_detected(GatewayNegativeControl::BlocklistExpires, STALE_WRITE);
}

#[test]
fn detects_gateway_with_stale_blocklist() {
    assert_detected(GatewayNegativeControl::StaleBlocklist, STALE_WRITE);
}

#[test]
fn detects_gateway_that_ignores_a_newer_one() {
    assert_detected(GatewayNegativeControl::NoGatewayGenerationCheck, "has blocklisted the newer gateway");
}

#[test]
fn detects_gateway_record_overwritten_in_a_race() {
    assert_detected(GatewayNegativeControl::NoRecordVersionCheck, STALE_WRITE);
}

#[test]
fn detects_release_with_writes_in_flight() {
    assert_detected(GatewayNegativeControl::ReleaseBeforeDrain, STALE_WRITE);
}

#[test]
fn detects_nfs_client_name_per_host() {
    assert_detected(GatewayNegativeControl::ClientNamePerHost, STALE_WRITE);
}

#[test]
fn detects_claim_checked_only_before_the_session() {
    assert_detected(GatewayNegativeControl::ClaimOnlyPeeked, "has replaced the newer gateway");
}

#[test]
fn detects_nfs_server_that_does_not_wait_for_writes() {
    assert_detected(GatewayNegativeControl::ServerDoesNotWait, STALE_WRITE);
}
