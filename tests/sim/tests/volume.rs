//! The volume simulation on fixed seeds, and its negative controls.

use VolumeNegativeControl::*;
use pollux_sim::volume::{VolumeNegativeControl, VolumeSimOutcome, VolumeSimSettings, run};

use crate::sum_seeds;

/// Seeds of `deploy/test --all`; `pollux-sim` runs more.
const SEEDS: u64 = 400;

/// Asserts that one of `rules` detects the defect.
fn assert_detected(control: VolumeNegativeControl, rules: &[&str]) {
    let settings = VolumeSimSettings { control: Some(control), ..Default::default() };
    let first = control.first_seed();
    let failure = (first..first + VolumeNegativeControl::SEEDS).find_map(|seed| run(seed, &settings).err());
    let failure = failure.expect("the simulation did not detect the defect");
    assert!(rules.iter().any(|rule| failure.what.contains(rule)), "detected by the wrong rule: {failure}");
}

#[test]
fn an_eighth_of_the_fixed_seeds_break_no_rule() {
    sum_seeds(SEEDS / 8, |seed| run(seed, &VolumeSimSettings::default()));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn fixed_seeds_break_no_rule_and_converge() {
    let total = sum_seeds(SEEDS, |seed| run(seed, &VolumeSimSettings::default()));
    // A simulation in which nothing happens proves nothing either.
    let VolumeSimOutcome { acknowledged, parked, hosts, left, joined, added, removed, compared, .. } = total;
    let VolumeSimOutcome { migrated, sealed, returned, stopped, backups, .. } = total;
    let busy =
        acknowledged > SEEDS * 100 && parked > SEEDS * 10 && hosts > SEEDS * 2 && left > SEEDS && joined > SEEDS / 3;
    let busy = busy && compared > SEEDS * 10 && added > SEEDS / 4 && removed > SEEDS / 4 && backups > SEEDS * 2;
    let busy = busy && migrated > SEEDS / 2 && sealed > SEEDS / 2 && returned > SEEDS / 4 && stopped > SEEDS / 20;
    assert!(busy, "too little happened: {total:?}");
}

#[test]
fn a_seed_gives_the_same_trace_every_time() {
    let hash = |seed| {
        run(seed, &VolumeSimSettings::default()).map(|outcome| outcome.trace_hash).map_err(|failure| failure.what)
    };
    assert_eq!(hash(77), hash(77));
    assert_ne!(hash(1), hash(2));
}

#[test]
fn acknowledging_before_the_replica_has_it_is_found() {
    assert_detected(AcknowledgeEarly, &["rule 12"]);
}

#[test]
fn leaving_the_set_without_an_entry_is_found() {
    assert_detected(LeaveWithoutEntry, &["rule 12"]);
}

#[test]
fn taking_writes_of_an_older_generation_is_found() {
    assert_detected(AcceptOlder, &["which it may not", "the replicas differ", "rule 12", "rule 14", "when compared"]);
}

#[test]
fn taking_back_a_mark_that_a_write_has_used_is_found() {
    assert_detected(UsedMarkTakenBack, &["which it may not", "the replicas differ", "rule 14"]);
}

#[test]
fn writing_without_the_activity_log_is_found() {
    assert_detected(NoActivityLog, &["which it may not", "the replicas differ", "rule 14"]);
}

#[test]
fn losing_one_dirty_chunk_is_found() {
    assert_detected(ForgetOneGrain, &["which it may not", "the replicas differ", "rule 14"]);
}

#[test]
fn a_skipped_flush_is_found() {
    assert_detected(FlushInVain, &["which it may not", "rule 14"]);
}

#[test]
fn sealing_with_outstanding_requests_is_found() {
    assert_detected(SealOpen, &["which it may not", "the replicas differ", "rule 12", "rule 14"]);
}

#[test]
fn incomplete_bitmap_for_new_replica_is_found() {
    assert_detected(NoteTooLittle, &["which it may not", "the replicas differ", "rule 14", "differ before"]);
}

#[test]
fn a_faked_digest_is_found() {
    assert_detected(DigestInVain, &["is corrupt; found: false"]);
}

#[test]
fn holding_a_request_for_ever_is_found() {
    assert_detected(HoldForEver, &["rule 16"]);
}

#[test]
fn detects_changed_blocks_missing_from_the_log() {
    assert_detected(UnloggedChanges, &["rule 31"]);
}

#[test]
fn detects_untracked_resync_writes() {
    assert_detected(UntrackedResync, &["rule 31"]);
}
