//! The lockstep fault table: failpoints x faults. A few cases always run; `deploy/test --all` runs them all.

use pollux_system_tests::{
    Failpoint,
    lockstep_faults::{FAILPOINTS, LockstepFault, LockstepFaultHarness, at_owner},
};

fn run_cases(cases: impl IntoIterator<Item = (Failpoint, LockstepFault)>) {
    let table = LockstepFaultHarness::start();
    for (point, fault) in cases {
        table.run_case(point, fault);
    }
}

/// A different fault at each failpoint.
#[test]
#[ignore = "slow: deploy/test --all"]
fn long_lockstep_survives_faults_at_owner_failpoints() {
    run_cases(FAILPOINTS.into_iter().zip(LockstepFault::ALL).filter(|(point, _)| at_owner(*point)));
}

/// The secondary wins the takeover but loses its copy before running it. The former primary resumes.
#[test]
#[ignore = "slow: deploy/test --all"]
fn long_guest_survives_a_failed_takeover() {
    run_cases([LockstepFault::SecondaryDaemon, LockstepFault::SecondaryQemu].map(|fault| (Failpoint::Run, fault)));
}

/// The faults that a not yet protected guest survives, at one failpoint.
fn early_cases(point: Failpoint) -> impl Iterator<Item = (Failpoint, LockstepFault)> {
    LockstepFault::ALL.into_iter().filter(|fault| fault.spares_owner()).map(move |fault| (point, fault))
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_before_lockstep_trial() {
    run_cases(early_cases(Failpoint::Trial));
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_before_lockstep_begins() {
    run_cases(early_cases(Failpoint::BeginEpochs));
}

/// The faults that a guest survives after a takeover, before it is protected again.
fn late_cases(point: Failpoint) -> impl Iterator<Item = (Failpoint, LockstepFault)> {
    LockstepFault::ALL.into_iter().filter(|fault| fault.spares_new_owner()).map(move |fault| (point, fault))
}

/// An owner frozen here writes to its TAP on resuming, and the kernel drops the frames. This test would count them as
/// sent, so `pollux-net` covers that case.
#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_epoch_releasing() {
    let faults = LockstepFault::ALL.into_iter().filter(|fault| *fault != LockstepFault::OwnerFreezes);
    run_cases(faults.map(|fault| (Failpoint::Releasing, fault)));
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_takeover_won() {
    run_cases(late_cases(Failpoint::Resume));
}

#[test]
#[ignore = "part of the whole table: deploy/test --all"]
fn table_takeover_announce() {
    run_cases(late_cases(Failpoint::Announce));
}

/// Defines a test of every fault at one failpoint.
macro_rules! row {
    ($($name:ident: $point:ident),* $(,)?) => {
        $(
            #[test]
            #[ignore = "part of the whole table: deploy/test --all"]
            fn $name() {
                run_cases(LockstepFault::ALL.map(|fault| (Failpoint::$point, fault)));
            }
        )*
    };
}

row! {
    table_epoch_halted: EpochHalted,
    table_epoch_pages: Pages,
    table_epoch_sent: EpochSent,
    table_epoch_taken: EpochTaken,
    table_epoch_applied: EpochApplied,
    table_epoch_acknowledged: EpochAcknowledged,
    table_takeover_load: Load,
    table_takeover_asked: TakeOver,
}
