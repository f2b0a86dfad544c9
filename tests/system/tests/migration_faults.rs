//! The migration fault table: failpoints x faults. A few cases always run; `deploy/test --all` runs them all.

use pollux_system_tests::migration_faults::{
    FAILPOINTS,
    Failpoint::{self, *},
    MigrationFault::{self, *},
    MigrationFaultTestCluster,
    MigrationRaftLeaderRole::{self, Source, Target, Third},
};

/// Faults of the source, of the leader and of all nodes.
const SOURCE: [(Failpoint, MigrationFault, MigrationRaftLeaderRole); 8] = [
    (Switchover, SourceDaemon, Third),
    (Paused, SourceQemu, Third),
    (Complete, SourceIsolated, Source),
    (Switchover, SourceAndLeader, Third),
    (Complete, LinkToTarget, Third),
    (Round, Leader, Third),
    (Round, Cancel, Third),
    (Paused, AllDaemons, Third),
];
/// Faults of the target and of its link to the source.
const TARGET: [(Failpoint, MigrationFault, MigrationRaftLeaderRole); 8] = [
    (Round, TargetDaemon, Target),
    (Run, TargetDaemon, Third),
    (Load, TargetQemu, Third),
    (Connect, TargetReboots, Third),
    (Run, TargetAndLeader, Third),
    (Switchover, TargetIsolated, Third),
    (Round, Link, Third),
    (Arrived, LinkToSource, Third),
];

fn run_cases(cases: impl IntoIterator<Item = (Failpoint, MigrationFault, MigrationRaftLeaderRole)>) {
    let mut table = MigrationFaultTestCluster::start();
    for (point, fault, leads) in cases {
        table.run_case(point, fault, leads);
    }
}

#[test]
fn a_migration_survives_a_crash_or_partition_at_switchover() {
    run_cases([(Switchover, SourceDaemon, Third), (Switchover, TargetIsolated, Third), (Load, TargetQemu, Third)]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_migration_survives_source_faults() {
    run_cases(SOURCE);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_migration_survives_target_faults() {
    run_cases(TARGET);
}

#[test]
fn sample_covers_every_failpoint_and_quick_fault() {
    let sample = || SOURCE.iter().chain(&TARGET);
    for point in FAILPOINTS {
        assert!(sample().any(|case| case.0 == point), "{point:?}");
    }
    for fault in MigrationFault::QUICK {
        assert!(sample().any(|case| case.1 == fault), "{fault:?}");
    }
}

/// Defines a test of one fault at every failpoint.
macro_rules! row {
    ($($name:ident: $fault:ident),* $(,)?) => {
        $(
            #[test]
            #[ignore = "part of the whole table: deploy/test --all"]
            fn $name() {
                run_cases(FAILPOINTS.map(|point| (point, MigrationFault::$fault, Third)));
            }
        )*
    };
}

row! {
    table_source_daemon: SourceDaemon,
    table_source_qemu: SourceQemu,
    table_target_daemon: TargetDaemon,
    table_target_qemu: TargetQemu,
    table_target_reboots: TargetReboots,
    table_leader: Leader,
    table_link_there: LinkToTarget,
    table_link_back: LinkToSource,
    table_link: Link,
    table_source_and_leader: SourceAndLeader,
    table_target_and_leader: TargetAndLeader,
    table_source_alone: SourceIsolated,
    table_target_alone: TargetIsolated,
    table_source_sleeps: SourceFreezes,
    table_target_sleeps: TargetFreezes,
    table_cancel: Cancel,
    table_everything: AllDaemons,
}
