//! VM migration with volumes: all volumes migrate first, or everything stays where it was.

use super::*;
use crate::volume::StorageMigrationStage;

/// `web` runs on n1 and is queued to migrate to n3; the new replica was just created. Volume generation 2, version 2.
fn mirroring() -> (ClusterStateFixture, OpId) {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let op = cluster.begin(N2, migrate_with_data(1, R1, 1));
    cluster.accept(N3, replica_created(R3));
    (cluster, op)
}

/// The new replica is complete, at version 3, and the VM is migrating.
fn migrating() -> (ClusterStateFixture, OpId) {
    let (mut cluster, op) = mirroring();
    cluster.accept(N1, join_set(R3, 2, 2));
    cluster.accept(N1, equal(op, 2, 3));
    (cluster, op)
}

/// `web` is stopped on n1, with a cold migration to n3 pending.
fn cold() -> (ClusterStateFixture, OpId) {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    let op = cluster.begin(N2, migrate_with_data(0, R1, 1));
    cluster.accept(N3, replica_created(R3));
    (cluster, op)
}

#[test]
fn volume_migrates_first_and_old_replica_is_removed_last() {
    let (mut cluster, op) = mirroring();
    assert!(cluster.state.operations[&op].is_queued());
    assert_eq!(cluster.web_state().1, running(daemon(N1, 1)));
    assert_eq!(cluster.data().migration_stage(), Some(StorageMigrationStage::Copying));

    cluster.accept(N1, join_set(R3, 2, 2));
    assert!(cluster.state.operations[&op].is_queued(), "nobody has compared them yet");
    cluster.accept(N1, equal(op, 2, 3));
    assert_eq!(cluster.web_state().1, VmOwnershipPhase::Migrating { op, from: daemon(N1, 1), to: daemon(N3, 1) });

    let early = |refusal: Refusal| assert!(refusal.to_string().contains("has not arrived yet"), "{refusal}");
    early(cluster.refuse(N1, end_migration(op, 3)));
    cluster.accept(N3, switchover(op, 1, FIRST_RUN));
    early(cluster.refuse(N3, end_migration(op, 3)));
    cluster.accept(N3, arrived(op, 2));
    assert!(matches!(cluster.result(op), Some(OperationResult::Succeeded(_))));
    assert_eq!(cluster.set(), (3, 3, vec![R1, R2, R3]));

    assert_eq!(cluster.accept(N3, end_migration(op, 3)), ApplyOutcome::NewSetVersion(4));
    assert_eq!((cluster.set(), cluster.data().migration), ((3, 4, vec![R2, R3]), None));
    assert!(matches!(cluster.result(op), Some(OperationResult::Succeeded(_))), "the report is kept");
    assert_eq!(cluster.last_event(), "volume data is now in n3:fast; the replica in n1:fast was removed");
}

#[test]
fn failed_migration_rolls_back_its_volume() {
    type Failure = fn(&mut ClusterStateFixture, OpId) -> ApplyOutcome;
    let while_copying: [Failure; 4] = [
        |cluster, op| cluster.accept(N2, Command::Cancel { op }),
        |cluster, _| cluster.accept(N2, set_desired(STOP)),
        |cluster, _| cluster.accept(N1, start_incarnation(N1, FIRST_RUN)),
        |cluster, _| cluster.accept(N1, release(1, FIRST_RUN, VmStopCause::QemuEnded("signal 9".into()))),
    ];
    let abort: Failure = |cluster, op| cluster.accept(N1, abort_migration(op, 1));
    let give_back: Failure = |cluster, op| {
        cluster.accept(N3, switchover(op, 1, FIRST_RUN));
        cluster.accept(N3, give_back(op, 2))
    };
    for (at, end) in while_copying.into_iter().enumerate() {
        let (mut cluster, op) = mirroring();
        end(&mut cluster, op);
        let expected = "volume data stays in n1:fast; the replica in n3:fast was removed";
        assert!(cluster.state.events.iter().any(|event| event.text == expected), "scenario {at}");
        assert!(!cluster.data().replicas.contains_key(&R3), "scenario {at}");
        assert_eq!((cluster.set().2, cluster.data().migration), (vec![R1, R2], None), "scenario {at}");
        assert!(!cluster.state.operations[&op].has_succeeded() && cluster.result(op).is_some(), "scenario {at}");
    }

    // A complete copy is migrated back: the aborting node does not know which other replicas survive.
    for (at, end) in [abort, give_back].into_iter().enumerate() {
        let (mut cluster, op) = migrating();
        end(&mut cluster, op);
        let back = cluster.data().migration.expect("it is reversed");
        assert_eq!((back.op, back.from, back.to, back.verified.is_some()), (op, R3, R1, true), "scenario {at}");
        assert_eq!(cluster.set().2, [R1, R2, R3], "nothing is removed yet: scenario {at}");
        cluster.accept(N1, end_migration(op, 3));
        assert_eq!((cluster.set().2, cluster.data().migration), (vec![R1, R2], None), "scenario {at}");
        assert!(matches!(cluster.result(op), Some(OperationResult::Failed { .. })), "scenario {at}");
    }
}

#[test]
fn possibly_last_replica_is_never_removed() {
    // The target aborts because the source's host, which has the only other replica, is dead.
    let (mut cluster, op) = mirroring();
    cluster.accept(N1, leave(R2, 2, 2));
    cluster.accept(N1, join_set(R3, 2, 3));
    cluster.accept(N1, equal(op, 2, 4));
    cluster.accept(N3, abort_migration(op, 1));
    assert_eq!(cluster.set().2, [R1, R3]);
    // Declaring the host lost keeps both permanently.
    cluster.accept(N2, release_lost(1));
    assert_eq!((cluster.set().2, cluster.data().migration), (vec![R1, R3], None));
    let kept =
        cluster.state.events.iter().filter(|event| event.text.contains("keeps its replicas in n3:fast and n1:fast"));
    assert_eq!(kept.count(), 1);

    // The host is declared lost during the migration.
    let (mut cluster, op) = migrating();
    cluster.accept(N2, release_lost(1));
    assert_eq!((cluster.set().2, cluster.data().migration), (vec![R1, R2, R3], None));
    assert_failed(&cluster, op, &["was released"]);

    // The others left: the one that stays has to be in sync before the new one goes.
    let (mut cluster, op) = migrating();
    cluster.accept(N1, leave(R1, 2, 3));
    cluster.accept(N1, leave(R2, 2, 4));
    cluster.accept(N1, abort_migration(op, 1));
    assert_eq!(cluster.set().2, [R3]);
    let why = cluster.refuse(N1, end_migration(op, 5)).to_string();
    assert!(why.contains("not been verified"), "{why}");
    cluster.accept(N1, join_set(R1, 2, 5));
    cluster.accept(N1, equal(op, 2, 6));
    cluster.accept(N1, end_migration(op, 6));
    assert_eq!(cluster.set().2, [R1]);
}

#[test]
fn ha_restart_during_migration_keeps_both_replicas() {
    let (cluster, op) = migrating();
    let mut cluster = upgraded(cluster);
    cluster.accept(N3, protect(Protection::Restart));
    cluster.accept(N1, leased(1, FIRST_RUN));
    cluster.accept(N2, super::ha_restart::restart(1, N2));
    assert!(cluster.data().migration.is_none() && [R1, R3].iter().all(|id| cluster.data().replicas.contains_key(id)));
    assert_failed(&cluster, op, &["n1 stopped responding"]);
}

#[test]
fn leftover_storage_migration_can_be_cancelled() {
    // The VM has arrived, but the copy fell behind and never recovers.
    let (mut cluster, op) = migrating();
    cluster.accept(N1, leave(R3, 2, 3));
    cluster.accept(N3, switchover(op, 1, FIRST_RUN));
    cluster.accept(N3, arrived(op, 2));
    let remove = Command::Volume(VolumeCommand::RemoveReplica { volume: DATA, replica: R3, version: 4 });
    cluster.refuse_with(N3, remove.clone(), "is migrating that replica");
    cluster.accept(N3, Command::Cancel { op });
    assert_eq!((cluster.data().replicas.len(), cluster.data().migration), (3, None));
    cluster.accept(N3, remove);
    assert_eq!(cluster.refuse(N3, Command::Cancel { op }), Refusal::OperationEnded(op));
    assert!(matches!(cluster.result(op), Some(OperationResult::Succeeded(_))));
}

#[test]
fn copy_mismatch_fails_only_a_queued_migration() {
    let (mut cluster, op) = mirroring();
    cluster.accept(N1, join_set(R3, 2, 2));
    cluster.accept(N1, different(op, 2, 3));
    assert_failed(&cluster, op, &["n3:fast"]);
    assert_eq!((cluster.web_state().1, cluster.set().2), (running(daemon(N1, 1)), vec![R1, R2]));

    // It fell behind on the way, was copied again, and then something was wrong.
    let (mut cluster, op) = migrating();
    cluster.accept(N1, leave(R3, 2, 3));
    cluster.accept(N1, join_set(R3, 2, 4));
    cluster.accept(N1, different(op, 2, 5));
    assert!(cluster.result(op).is_none(), "the VM goes on to n3 and uses what its volume has left");
    assert_eq!((cluster.set().2, cluster.data().migration), (vec![R1, R2], None));
}

#[test]
fn cold_migration_includes_volume_and_leaves_vm_stopped() {
    let (mut cluster, op) = cold();
    let purpose = VolumeHoldPurpose::Copy;
    cluster.accept(N1, hold(1, 1, purpose));
    cluster.accept(N1, join_set(R3, 2, 2));
    assert_eq!(cluster.web().home, N1);
    cluster.accept(N1, equal(op, 2, 3));
    assert_eq!((cluster.web().home, cluster.web().desired), (N3, STOP));
    assert_eq!(cluster.result(op), Some(&OperationResult::ColdMigrated));
    assert_eq!(cluster.web_state().0, Generation(0), "nobody ran it");
    cluster.accept(N1, end_migration(op, 3));
    assert_eq!(cluster.set().2, [R2, R3]);

    // Without volumes there is nothing to wait for.
    let mut cluster = ClusterStateFixture::with_web();
    cluster.accept(N1, set_desired(STOP));
    let op = cluster.begin(N2, begin_migration(0, N2));
    assert_eq!((cluster.web().home, cluster.result(op)), (N2, Some(&OperationResult::ColdMigrated)));
    assert_eq!(cluster.last_event(), "the home of VM web changed from n1 to n2");
}

#[test]
fn starting_the_vm_fails_its_cold_migration() {
    let (mut cluster, op) = cold();
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    assert_failed(&cluster, op, &["is to be started"]);
    assert_eq!((cluster.web().home, cluster.set().2), (N1, vec![R1, R2]));
    cluster.accept(N1, claim(0, FIRST_RUN));
}

#[test]
fn invalid_volumes_are_refused_up_front() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let options = migration_options(300);
    let with = |migrating_volumes| VmCommand::BeginMigration {
        vm: WEB,
        expect: Generation(1),
        to: N3,
        options,
        migrating_volumes,
    };
    let data = VolumeMigratingWithVm { volume: DATA, from: R1, pool: P3, version: 1 };
    for (migrating_volumes, expected) in [
        (vec![VolumeMigratingWithVm { pool: SLOW, ..data }], "is not on n3"),
        (vec![VolumeMigratingWithVm { pool: P2, ..data }], "it has a replica in n2:fast already"),
        (vec![data, data], "it is listed twice"),
        (vec![VolumeMigratingWithVm { from: R3, ..data }], "replica-3"),
        (vec![VolumeMigratingWithVm { version: 7, ..data }], "version"),
        (vec![data; 29], "at most 28"),
    ] {
        cluster.refuse_with(N1, with(migrating_volumes), expected);
    }
    let ApplyOutcome::VolumeCreated(volume) = cluster.accept(N1, create_volume("other", &[P1])) else {
        panic!("created")
    };
    let unattached = VolumeMigratingWithVm { volume, version: 1, ..data };
    cluster.refuse_with(N1, with(vec![unattached]), "it is not attached to this VM");
    assert!(cluster.state.operations.is_empty() && cluster.data().migration.is_none());

    cluster.accept(N1, with(vec![data]));
    let version = cluster.data().set_version;
    cluster.refuse_with(N1, with(vec![VolumeMigratingWithVm { version, ..data }]), "cancel that first");
    cluster.refuse_with(N1, migrate_data(SLOW, version), "is already migrating one of its replicas");
}

#[test]
fn operation_is_kept_while_its_volume_migrates() {
    let (mut cluster, op) = migrating();
    cluster.accept(N3, switchover(op, 1, FIRST_RUN));
    cluster.accept(N3, arrived(op, 2));
    for _ in 0..=crate::limits::OPERATIONS_MAX {
        let generation = cluster.web_state().0.0;
        let other = cluster.begin(N1, begin_migration(generation, N2));
        cluster.accept(N3, abort_migration(other, generation));
    }
    assert!(cluster.state.operations.contains_key(&op));
    cluster.accept(N3, end_migration(op, 3));
}

#[test]
fn losing_a_replica_node_does_not_fail_the_migration() {
    // `data` goes from n2 to n3 while `web` goes from n1 to n3.
    let mut cluster = ClusterStateFixture::with_web_writing();
    let op = cluster.begin(N1, migrate_with_data(1, R2, 1));
    cluster.accept(N3, replica_created(R3));
    cluster.accept(N1, join_set(R3, 2, 2));
    cluster.accept(N1, equal(op, 2, 3));
    cluster
        .accept(N1, Command::RemoveNode { node: N2, expected_incarnation: Incarnation(1), new_home: N1, lost: true });
    assert!(cluster.result(op).is_none() && cluster.web().phase.migration().is_some());
    assert_eq!((cluster.set().2, cluster.data().migration), (vec![R1, R3], None));
}
