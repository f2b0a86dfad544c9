//! The fault table: places in a move x faults. Some cells run always; `deploy/test --all` plays every cell.

use pollux_system_tests::faults::{
    Fault::{self, *},
    Leads::{self, Source, Target, Third},
    PLACES,
    Place::{self, *},
    Table,
};

/// Faults of the source, of the leader and of all nodes.
const SOURCE: [(Place, Fault, Leads); 8] = [
    (Switchover, SourceDaemon, Third),
    (Paused, SourceQemu, Third),
    (Complete, SourceAlone, Source),
    (Switchover, SourceAndLeader, Third),
    (Complete, LinkThere, Third),
    (Round, Leader, Third),
    (Round, Cancel, Third),
    (Paused, Everything, Third),
];
/// Faults of the target and of its link to the source.
const TARGET: [(Place, Fault, Leads); 8] = [
    (Round, TargetDaemon, Target),
    (Run, TargetDaemon, Third),
    (Load, TargetQemu, Third),
    (Connect, TargetReboots, Third),
    (Run, TargetAndLeader, Third),
    (Switchover, TargetAlone, Third),
    (Round, Link, Third),
    (Arrived, LinkBack, Third),
];

fn play(cells: impl IntoIterator<Item = (Place, Fault, Leads)>) {
    let mut table = Table::lay();
    for (place, fault, leads) in cells {
        table.play(place, fault, leads);
    }
}

#[test]
fn a_migration_survives_a_crash_or_partition_at_switchover() {
    play([(Switchover, SourceDaemon, Third), (Switchover, TargetAlone, Third), (Load, TargetQemu, Third)]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_a_move_survives_faults_of_its_source() {
    play(SOURCE);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_a_move_survives_faults_of_its_target() {
    play(TARGET);
}

#[test]
fn every_place_and_every_quick_fault_is_in_the_sample() {
    let played = || SOURCE.iter().chain(&TARGET);
    for place in PLACES {
        assert!(played().any(|cell| cell.0 == place), "{place:?}");
    }
    for fault in Fault::QUICK {
        assert!(played().any(|cell| cell.1 == fault), "{fault:?}");
    }
}

/// The whole row of one fault.
macro_rules! row {
    ($($name:ident: $fault:ident),* $(,)?) => {
        $(
            #[test]
            #[ignore = "part of the whole table: deploy/test --all"]
            fn $name() {
                play(PLACES.map(|place| (place, Fault::$fault, Third)));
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
    table_link_there: LinkThere,
    table_link_back: LinkBack,
    table_link: Link,
    table_source_and_leader: SourceAndLeader,
    table_target_and_leader: TargetAndLeader,
    table_source_alone: SourceAlone,
    table_target_alone: TargetAlone,
    table_source_sleeps: SourceSleeps,
    table_target_sleeps: TargetSleeps,
    table_cancel: Cancel,
    table_everything: Everything,
}
