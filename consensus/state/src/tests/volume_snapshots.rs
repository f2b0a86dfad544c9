//! Snapshots, clones and rollbacks; pool adoption.

use super::*;
use crate::disk_layout::{BootDevice, DiskLayoutChange};

const MONDAY: VolumeId = VolumeId(2);

fn take(expect: u64, sources: &[ReplicaId]) -> Command {
    let expect = Generation(expect);
    let sources = sources.iter().copied().collect();
    VolumeCommand::Snapshot { volume: DATA, expect, label: "monday".to_string(), sources, moment: NOON }.into()
}

fn keep(made: &[ReplicaId]) -> Command {
    VolumeCommand::FinishSnapshot { volume: MONDAY, created_replicas: made.iter().copied().collect() }.into()
}

fn copy_created(volume: VolumeId, replica: ReplicaId) -> Command {
    VolumeCommand::ReplicaMade { volume, replica }.into()
}

fn rollback(cluster: &ClusterStateFixture, sources: &[ReplicaId]) -> Command {
    let expect = cluster.data().generation;
    let version = cluster.data().set_version;
    let sources = sources.iter().copied().collect();
    Command::RollBack { volumes: vec![VolumeRollback { volume: DATA, expect, version, snapshot: MONDAY, sources }] }
}

fn clone(name: &str) -> Command {
    let sources = [R3, ReplicaId(4)].into();
    VolumeCommand::CloneVolume { volume: MONDAY, name: name.to_string(), sources }.into()
}

/// `web` runs on n1 and writes to `data`, of which there is the snapshot `monday`.
fn with_monday() -> ClusterStateFixture {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    let taken = cluster.accept(N1, take(2, &[R1, R2]));
    assert_eq!(taken, ApplyOutcome::VolumeCreated(MONDAY));
    cluster.accept(N1, copy_created(MONDAY, R3));
    cluster.accept(N2, copy_created(MONDAY, ReplicaId(4)));
    cluster.accept(N1, keep(&[R3, ReplicaId(4)]));
    cluster
}

#[test]
fn only_the_writer_takes_a_snapshot_and_only_copies_made_in_time_count() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.refuse_with(N2, take(2, &[R1]), "n1 is its writer");
    cluster.refuse_with(N1, take(2, &[R3]), "changed since");
    cluster.accept(N1, take(2, &[R1, R2]));
    assert_eq!(cluster.state.volumes[&MONDAY].name, "data@monday");
    assert!(matches!(cluster.refuse(N1, take(2, &[R1])), Refusal::NameTaken(_)));

    let delete = "`pollux snapshot delete --volume data monday`";
    cluster.refuse_with(N1, clone("copy"), delete);
    // Its pending copies need these replicas as sources.
    let version = cluster.data().set_version;
    let remove = VolumeCommand::RemoveReplica { volume: DATA, replica: R1, version };
    cluster.refuse_with(N1, remove, delete);
    cluster.refuse_with(N1, keep(&[R3]), "in time");
    cluster.accept(N1, copy_created(MONDAY, R3));
    cluster.accept(N1, keep(&[R3]));
    // n2's was made too late, and n2 deletes it.
    assert!(cluster.state.volumes[&MONDAY].replicas.keys().eq(&[R3]));
    assert!(matches!(cluster.refuse(N2, copy_created(MONDAY, ReplicaId(4))), Refusal::NoSuchReplica { .. }));
    cluster.refuse_with(N1, keep(&[R3]), "not a pending snapshot");
}

#[test]
fn only_clones_of_a_snapshot_can_be_attached() {
    let mut cluster = with_monday();
    let attach = |volume| VolumeCommand::AttachVolume { vm: WEB, volume, expect: Generation(0), boot: false };
    cluster.stop_web(DesiredVmState::Stopped { force: true });
    cluster.refuse_with(N1, attach(MONDAY), "clone it");
    cluster.refuse_with(N1, VolumeCommand::GrowVolume { volume: MONDAY, size: 99 * GIB }, "and read-only");
    let expect = Generation(0);
    let incarnation = FIRST_RUN;
    let hold = |purpose| VolumeCommand::HoldVolume { volume: MONDAY, expect, incarnation, purpose };
    cluster.refuse_with(N1, hold(VolumeHoldPurpose::Import), "and read-only");

    let ApplyOutcome::VolumeCreated(copy) = cluster.accept(N1, clone("copy")) else { panic!("it is a volume") };
    let replicas = &cluster.state.volumes[&copy].replicas;
    let copies: BTreeSet<_> = replicas.values().map(|replica| (replica.cloned_from, replica.pool)).collect();
    assert_eq!(copies, [(Some(R3), P1), (Some(ReplicaId(4)), P2)].into());
    let delete = |volume| -> Command { VolumeCommand::DeleteVolume { volume, expect: Generation(0) }.into() };
    cluster.refuse_with(N1, delete(MONDAY), "being copied from it");
    cluster.accept(N1, copy_created(copy, ReplicaId(5)));
    cluster.accept(N2, copy_created(copy, ReplicaId(6)));
    cluster.accept(N1, attach(copy));

    // The clone no longer needs it, and snapshots must be deleted before their volume.
    let expect = cluster.data().generation;
    cluster.accept(N1, VolumeCommand::DetachVolume { vm: WEB, volume: DATA, expect });
    let data = VolumeCommand::DeleteVolume { volume: DATA, expect: expect.next() };
    let delete_first = "has snapshots, such as data@monday; delete them first, this one with `pollux snapshot delete";
    cluster.refuse_with(N1, data.clone(), delete_first);
    cluster.accept(N1, delete(MONDAY));
    cluster.accept(N1, data);
}

#[test]
fn rollback_needs_a_stopped_vm() {
    let mut cluster = with_monday();
    cluster.refuse_with(N1, rollback(&cluster, &[R3, ReplicaId(4)]), "is using it");
    cluster.stop_web(DesiredVmState::Stopped { force: true });
    let asked = rollback(&cluster, &[R3, ReplicaId(4)]);
    cluster.accept(N1, asked.clone());
    assert!(cluster.data().replicas.values().all(|replica| !replica.is_created && replica.cloned_from.is_some()));
    cluster.refuse_with(N1, asked, "changed in the meantime");

    // The VM cannot start before all copies exist.
    let ready = cluster.web().generation.0;
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.refuse(N1, claim(ready, FIRST_RUN));
    cluster.accept(N1, copy_created(DATA, ReplicaId(5)));
    cluster.accept(N2, copy_created(DATA, ReplicaId(6)));
    cluster.accept(N1, claim(ready, FIRST_RUN));
}

#[test]
fn rollback_needs_a_source_and_keeps_replica_count() {
    let mut cluster = with_monday();
    cluster.stop_web(DesiredVmState::Stopped { force: true });
    cluster.refuse_with(N1, rollback(&cluster, &[]), "copied now");
    let broken = VolumeCommand::ReplicaFailed { volume: MONDAY, replica: R3, reason: "torn".to_string() };
    cluster.accept(N1, broken);
    cluster.refuse_with(N1, rollback(&cluster, &[R3]), "copied now");

    cluster.accept(N1, rollback(&cluster, &[R3, ReplicaId(4)]));
    let replicas: Vec<_> = cluster
        .data()
        .replicas
        .values()
        .map(|replica| (replica.pool, replica.cloned_from, replica.is_filling))
        .collect();
    assert_eq!(replicas, [(P2, Some(ReplicaId(4)), false), (P1, None, true)], "n1's replica is resynced");
    assert_eq!(cluster.data().in_sync.len(), 1);
}

/// The pools of `data` after a rollback to `monday`, each with true if it gets a clone. Since that snapshot in n1:fast
/// and n2:fast, the replicas have moved to `pools`.
fn pools_after_rollback(level: u32, pools: &[PoolId]) -> Vec<(PoolId, bool)> {
    let mut cluster = with_monday();
    cluster.stop_web(DesiredVmState::Stopped { force: true });
    cluster.state.level = level;
    let data = cluster.state.volumes.get_mut(&DATA).unwrap();
    data.remove_replicas(|replica| replica == R2 && pools.len() == 1);
    for (replica, pool) in data.replicas.values_mut().zip(pools) {
        replica.pool = *pool;
    }

    cluster.accept(N1, rollback(&cluster, &[R3, ReplicaId(4)]));
    cluster.data().replicas.values().map(|replica| (replica.pool, replica.cloned_from.is_some())).collect()
}

#[test]
fn rollback_after_a_rebuild_keeps_the_number_of_replicas() {
    assert_eq!(pools_after_rollback(8, &[P1, P3]), [(P1, true), (P3, false)]);
    assert_eq!(pools_after_rollback(8, &[P2]), [(P2, true)], "a removed replica does not come back");
    assert_eq!(pools_after_rollback(8, &[P3]), [(P1, true)], "only the snapshot's pools have the data");

    // Nodes of release 0.4.0 apply the same entry.
    assert_eq!(pools_after_rollback(7, &[P1, P3]), [(P1, true), (P2, true), (P3, false)]);
}

#[test]
fn writer_change_invalidates_a_pending_snapshot() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N1, take(2, &[R1, R2]));
    cluster.accept(N1, copy_created(MONDAY, R3));
    // The VM ends, and starts again before the last copy.
    cluster.stop_web(DesiredVmState::Stopped { force: true });
    cluster.accept(N2, copy_created(MONDAY, ReplicaId(4)));
    cluster.refuse_with(N1, keep(&[R3, ReplicaId(4)]), "changed in the meantime");
}

#[test]
fn renaming_a_volume_renames_its_snapshots() {
    let mut cluster = with_monday();
    cluster.accept(N1, VolumeCommand::RenameVolume { volume: DATA, name: "files".to_string() });
    assert_eq!(cluster.state.volumes[&MONDAY].name, "files@monday");
    cluster.refuse_with(N1, VolumeCommand::RenameVolume { volume: MONDAY, name: "x".to_string() }, "and read-only");
}

#[test]
fn another_host_adopts_a_pool() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    let adopt = |path: &str| Command::AdoptPool { pool: P2, path: path.to_string() };
    cluster.refuse_with(N2, adopt("/srv/fast"), "belongs to this node already");
    cluster.refuse_with(N3, adopt("/srv/fast"), "it conflicts with");
    cluster.refuse_with(N3, adopt("srv"), "absolute path");
    cluster.accept(N3, Command::RemovePool { pool: P3 });
    assert_eq!(cluster.accept(N3, adopt("/srv/fast")), ApplyOutcome::PoolAdded(P2));
    assert_eq!(cluster.state.node_of_replica(cluster.data(), R2), Some(N3), "with all that is in it");
}

#[test]
fn a_rollback_changes_the_generation_id_and_a_restart_does_not() {
    let mut cluster = with_monday();
    let start = |cluster: &mut ClusterStateFixture| {
        cluster.accept(N1, set_desired(DesiredVmState::Running));
        cluster.accept(N1, claim(cluster.web().generation.0, FIRST_RUN));
        let id = cluster.web().generation_id.expect("it has the device");
        cluster.accept(N1, set_desired(STOP));
        cluster.accept(N1, release(cluster.web().generation.0, FIRST_RUN, VmStopCause::Operator));
        id
    };
    cluster.stop_web(STOP);
    cluster.accept(N1, change_web(VmSpecChange { vmgenid: Some(true), ..VmSpecChange::default() }));
    let first = start(&mut cluster);
    assert_eq!(start(&mut cluster), first);

    // A boot order that names another disk gives it another boot volume.
    let second = cluster.add_volume("second", &[P1, P2]);
    let change = VmSpecChange {
        kernel: Some("".into()),
        initrd: Some("".into()),
        append: Some("".into()),
        disks: Some([DATA, second].map(AttachedDisk::data).into()),
        disk_layout: DiskLayoutChange { buses: None, boot_order: Some(vec![BootDevice::Disk(1)]) }.boxed(),
        ..VmSpecChange::default()
    };
    cluster.accept(N1, change_web(change));
    assert_ne!(start(&mut cluster).guid, first.guid);

    cluster.accept(N1, rollback(&cluster, &[R3, ReplicaId(4)]));
    assert_eq!(cluster.web().generation_id, None);
}
