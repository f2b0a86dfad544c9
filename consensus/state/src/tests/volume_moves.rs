//! Storage migration: it either completes or leaves the volume where it was.

use super::*;
use crate::{
    feature_level::LEVEL,
    limits::{BANDWIDTH, OLD_REPLICA_RETENTION_MS_MAX},
    volume::StorageMigrationStage,
};

/// Copied and in the set, at version 3.
fn comparing() -> (ClusterStateFixture, OpId) {
    let (mut cluster, op) = ClusterStateFixture::with_data_migrating();
    cluster.accept(N1, join_set(R3, 2, 2));
    (cluster, op)
}

/// The same, and verified.
fn verified() -> (ClusterStateFixture, OpId) {
    let (mut cluster, op) = comparing();
    cluster.accept(N1, equal(op, 2, 3));
    (cluster, op)
}

#[test]
fn old_replica_is_removed_last() {
    let (mut cluster, op) = ClusterStateFixture::with_data_migrating();
    assert_eq!(cluster.set(), (2, 2, vec![R1, R2]));
    assert_eq!(cluster.data().migration_stage(), Some(StorageMigrationStage::Copying));
    assert_volume(&cluster.refuse(N1, equal(op, 2, 2)), "not in sync");
    assert_volume(&cluster.refuse(N1, end_migration(op, 2)), "not been verified");

    cluster.accept(N1, join_set(R3, 2, 2));
    assert_eq!(cluster.set(), (2, 3, vec![R1, R2, R3]));
    assert_eq!(cluster.data().migration_stage(), Some(StorageMigrationStage::Comparing));
    assert_volume(&cluster.refuse(N1, end_migration(op, 3)), "not been verified");

    cluster.accept(N1, equal(op, 2, 3));
    assert_eq!(cluster.data().migration_stage(), Some(StorageMigrationStage::VerifiedCopy { since: NOON }));
    assert_eq!(
        cluster.last_event(),
        "the copy of volume data in n3:fast is verified, and identical to that in n1:fast"
    );
    assert_volume(&cluster.refuse(N1, equal(op, 2, 3)), "compared already");

    // The leader decides when the retention time is over.
    assert_eq!(cluster.accept(N2, end_migration(op, 3)), ApplyOutcome::NewSetVersion(4));
    assert_eq!((cluster.set(), cluster.data().authoritative_replica), ((2, 4, vec![R2, R3]), R2));
    assert_eq!(cluster.result(op), Some(&OperationResult::VolumeMoved(copy_report())));
    assert_eq!(cluster.last_event(), "volume data is now in n3:fast; the replica in n1:fast was removed");
    assert_volume(&cluster.refuse(N2, end_migration(op, 4)), "has ended, or is not a migration of this volume");
}

#[test]
fn only_an_unplanned_exit_of_the_old_replica_is_an_event() {
    let alarms = |(mut cluster, _): (ClusterStateFixture, OpId), replica, minutes_later: u64| {
        // A restart of the daemons would interrupt the migration.
        for node in [N1, N2, N3] {
            cluster.state.nodes.get_mut(&node).unwrap().capabilities = HostCapabilities::default().with_level(LEVEL);
        }
        cluster.state.level = LEVEL;
        cluster.now += minutes_later * 60_000;
        cluster.accept(N1, leave(replica, 2, 3));
        crate::frozen_reason_texts::is_replica_dropped(cluster.last_event())
    };
    assert!(!alarms(verified(), R1, 10));
    assert!(alarms(verified(), R1, 9), "the old replica is still kept");
    assert!(alarms(verified(), R2, 10));
    assert!(alarms(comparing(), R1, 10));
}

#[test]
fn migration_can_be_cancelled_while_old_replica_exists() {
    for setup in [ClusterStateFixture::with_data_migrating, comparing, verified] {
        let (mut cluster, op) = setup();
        let version = cluster.data().set_version;
        cluster.accept(N2, Command::Cancel { op });
        assert_eq!((cluster.set(), cluster.data().migration_stage()), ((2, version + 1, vec![R1, R2]), None));
        assert!(!cluster.data().replicas.contains_key(&R3));
        assert_eq!(cluster.result(op), Some(&OperationResult::Cancelled));
        assert!(cluster.state.operations[&op].cancel_requested);
        assert_eq!(
            cluster.last_event(),
            "a user cancelled the migration of volume data to n3:fast; it stays where it was"
        );
        assert_eq!(cluster.refuse(N2, Command::Cancel { op }), Refusal::OperationEnded(op));
        assert!(matches!(cluster.refuse(N1, join_set(R3, 2, version + 1)), Refusal::NoSuchReplica { .. }));
    }
}

#[test]
fn mismatching_copy_is_discarded() {
    let (mut cluster, op) = comparing();
    cluster.accept(N1, different(op, 2, 3));
    assert_eq!((cluster.set(), cluster.data().migration), ((2, 4, vec![R1, R2]), None));
    assert_failed(&cluster, op, &["n3:fast", "4 KiB at 12345"]);
}

#[test]
fn copy_that_falls_behind_is_compared_again() {
    let (mut cluster, op) = verified();
    let premature = cluster.proposal(N2, end_migration(op, 3));
    cluster.accept(N1, leave(R3, 2, 3));
    assert_eq!(cluster.data().migration_stage(), Some(StorageMigrationStage::Copying));
    assert!(matches!(cluster.apply(&premature).outcome, ApplyOutcome::Refused(Refusal::StaleSetVersion { .. })));
    cluster.accept(N1, join_set(R3, 2, 4));
    assert_eq!(cluster.data().migration_stage(), Some(StorageMigrationStage::Comparing));
    assert_volume(&cluster.refuse(N2, end_migration(op, 5)), "not been verified");
    assert!(matches!(cluster.refuse(N1, equal(op, 2, 3)), Refusal::StaleSetVersion { .. }), "of before it fell behind");
    cluster.accept(N1, equal(op, 2, 5));
    cluster.accept(N2, end_migration(op, 5));
}

#[test]
fn rollback_never_removes_the_last_synced_replica() {
    let (mut cluster, op) = comparing();
    cluster.accept(N1, leave(R1, 2, 3));
    cluster.accept(N1, leave(R2, 2, 4));
    assert_eq!(cluster.set(), (2, 5, vec![R3]));
    assert_volume(&cluster.refuse(N2, Command::Cancel { op }), "the last usable one in sync");
    assert_volume(&cluster.refuse(N1, different(op, 2, 5)), "the last usable one in sync");
    // No replica is left to compare it with.
    cluster.accept(N2, end_migration(op, 5));
    assert_eq!((cluster.set(), cluster.data().authoritative_replica), ((2, 6, vec![R3]), R3));
    assert!(matches!(cluster.result(op), Some(OperationResult::VolumeMoved(_))));
}

#[test]
fn the_old_replica_stays_while_the_new_one_cannot_be_used() {
    let (mut cluster, op) = verified();
    cluster.accept(N3, failed(R3, "its disk is gone"));
    assert_volume(&cluster.refuse(N2, end_migration(op, 3)), "its new replica cannot be used: its disk is gone");
    cluster.accept(N3, replica_created(R3));
    cluster.accept(N2, end_migration(op, 3));
}

#[test]
fn old_replica_may_leave_the_set_before_removal() {
    let (mut cluster, op) = verified();
    cluster.accept(N1, leave(R1, 2, 3));
    assert_eq!(
        cluster.data().migration_stage(),
        Some(StorageMigrationStage::VerifiedCopy { since: NOON }),
        "the new one is still complete"
    );
    cluster.accept(N1, end_migration(op, 4));
    assert_eq!(cluster.set(), (2, 5, vec![R2, R3]));
}

#[test]
fn only_the_writer_compares() {
    let (mut cluster, op) = comparing();
    assert!(matches!(cluster.refuse(N3, equal(op, 2, 3)), Refusal::NotTheWriter { .. }));
    assert!(matches!(cluster.refuse(N1, equal(op, 1, 3)), Refusal::StaleVolumeGeneration { .. }));
    assert_volume(&cluster.refuse(N1, equal(op_id(77), 2, 3)), "has ended, or is not a migration of this volume");
}

#[test]
fn volume_has_one_migration_at_a_time() {
    let (mut cluster, op) = ClusterStateFixture::with_data_migrating();
    let begin = |from, pool, retention_ms, version| {
        let bandwidth = None;
        VolumeCommand::BeginStorageMigration { volume: DATA, from, pool, retention_ms, version, bandwidth }
    };
    assert_volume(&cluster.refuse(N1, begin(R2, SLOW, 0, 2)), "is already migrating one of its replicas");
    for replica in [R1, R3] {
        let remove = Command::Volume(VolumeCommand::RemoveReplica { volume: DATA, replica, version: 2 });
        assert_volume(&cluster.refuse(N1, remove), "is migrating that replica");
    }
    let expect = cluster.data().generation;
    let mut cancelled = cluster.clone();
    cancelled.accept(N1, Command::Cancel { op });
    cancelled.refuse_with(N1, begin(R1, SLOW, OLD_REPLICA_RETENTION_MS_MAX + 1, 3), "at most 28 days");
    let bandwidth = Some(BANDWIDTH.start() - 1);
    let slow = VolumeCommand::BeginStorageMigration {
        volume: DATA,
        from: R1,
        pool: SLOW,
        retention_ms: 0,
        version: 3,
        bandwidth,
    };
    cancelled.refuse_with(N1, slow, "give 100000 to");
    assert_volume(&cancelled.refuse(N1, begin(R1, P2, 0, 3)), "it has a replica in n2:fast already");
    assert!(matches!(cancelled.refuse(N1, begin(R1, SLOW, 0, 2)), Refusal::StaleSetVersion { .. }));
    assert!(matches!(cancelled.refuse(N1, begin(R3, SLOW, 0, 3)), Refusal::NoSuchReplica { .. }));
    cancelled.accept(N1, begin(R1, SLOW, 0, 3));
    let refusal = cluster.refuse(N1, VolumeCommand::DeleteVolume { volume: DATA, expect });
    assert_volume(&refusal, "it is attached to VM web");
}

#[test]
fn migrating_volume_cannot_be_deleted_or_grown() {
    let mut cluster = ClusterStateFixture::with_data();
    let op = cluster.begin(N1, migrate_data(P3, 1));
    let delete = Command::Volume(VolumeCommand::DeleteVolume { volume: DATA, expect: cluster.data().generation });
    let grow = Command::Volume(VolumeCommand::GrowVolume { volume: DATA, size: 20 * GIB });
    for command in [delete, grow] {
        assert_volume(&cluster.refuse(N1, command.clone()), "is migrating one of its replicas");
        let mut free = cluster.clone();
        free.accept(N1, Command::Cancel { op });
        free.accept(N1, command);
    }
}

#[test]
fn volume_migrates_without_a_running_vm() {
    let mut cluster = ClusterStateFixture::with_data();
    let op = cluster.begin(N1, migrate_data(SLOW, 1));
    cluster.accept(N1, replica_created(R3));
    cluster.accept(N2, hold(0, 1, VolumeHoldPurpose::Copy));
    cluster.accept(N2, join_set(R3, 1, 2));
    cluster.accept(N2, equal(op, 1, 3));
    cluster.accept(N2, drop_hold(1));
    cluster.accept(N3, end_migration(op, 3));
    assert_eq!(cluster.set(), (2, 4, vec![R2, R3]));
}

#[test]
fn repeated_request_starts_one_migration() {
    let mut cluster = ClusterStateFixture::with_data();
    let begin = cluster.proposal(N1, migrate_data(P3, 1));
    cluster.apply(&begin);
    cluster.state.outcomes.remove(&begin.id);
    cluster.state.outcome_order = cluster.state.outcome_order.iter().copied().filter(|id| *id != begin.id).collect();
    let volumes = cluster.state.volumes.clone();
    assert_eq!(cluster.apply(&begin).outcome, ApplyOutcome::OperationAccepted(begin.id));
    assert_eq!(cluster.state.volumes, volumes);
}

#[test]
fn migration_fails_when_source_or_target_is_lost() {
    let lost =
        |node, new_home| Command::RemoveNode { node, expected_incarnation: Incarnation(1), new_home, lost: true };
    let (mut target, op) = ClusterStateFixture::with_data_migrating();
    target.accept(N1, lost(N3, N1));
    assert_eq!((target.set(), target.data().migration), ((2, 3, vec![R1, R2]), None));
    assert_failed(&target, op, &["n3", "removed"]);

    // If the source is lost, the new replica stays like any added one.
    let mut source = ClusterStateFixture::with_data();
    let begin = VolumeCommand::BeginStorageMigration {
        volume: DATA,
        from: R2,
        pool: P3,
        retention_ms: 0,
        version: 1,
        bandwidth: None,
    };
    let op = source.begin(N1, begin);
    source.accept(N1, lost(N2, N1));
    assert_eq!((source.set(), source.data().migration), ((0, 3, vec![R1]), None));
    assert!(source.data().replicas.contains_key(&R3));
    assert_failed(&source, op, &["n2", "removed"]);
}
