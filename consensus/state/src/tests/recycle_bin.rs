//! Deleted VMs and volumes.

use super::*;
use crate::RecycleBinCommand;

/// VM `web` and its volume `data`, which is in `P1` and `P2`, are deleted.
fn with_web_deleted() -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, RecycleBinCommand::RecycleVm { vm: WEB });
    cluster.accept(N1, RecycleBinCommand::RecycleVolume { volume: DATA, expect: cluster.data().generation });
    cluster
}

#[test]
fn names_are_free_at_once() {
    let mut cluster = with_web_deleted();
    cluster.accept(N1, create_volume("data", &[P1]));
    cluster.accept(N1, create("web", N1, STOP));

    let volume = |name: &str| RecycleBinCommand::UndeleteVolume { volume: DATA, name: name.into() };
    let spare_macs = || vec![MacAddr([0x52, 0x54, 0, 9, 9, 9])];
    let vm =
        |name: &str| RecycleBinCommand::UndeleteVm { vm: WEB, name: name.into(), home: N2, spare_macs: spare_macs() };
    assert!(matches!(cluster.refuse(N1, vm("old")), Refusal::NoSuchVolume(_)));
    assert!(matches!(cluster.refuse(N1, volume("data")), Refusal::NameTaken(_)));
    cluster.accept(N1, volume("old"));
    assert!(matches!(cluster.refuse(N1, vm("web")), Refusal::NameTaken(_)));
    cluster.accept(N1, vm("old"));
    assert_eq!((cluster.data().attached_vm, cluster.state.recycle_bin.is_empty()), (Some(WEB), true));
}

#[test]
fn pools_are_removed_regardless() {
    let mut cluster = with_web_deleted();
    cluster.accept(N1, Command::RemovePool { pool: P1 });
    assert_eq!([R1, R2].map(|replica| cluster.state.recycle_bin.has_replica(replica)), [false, true]);
    cluster.accept(N1, Command::RemovePool { pool: P2 });
    assert!(cluster.state.recycle_bin.is_empty(), "the VM goes with its last replica");
}

#[test]
fn pool_that_needs_space_drops_only_its_own_replica() {
    let mut cluster = with_web_deleted();
    let free = |pool| RecycleBinCommand::DropDeletedReplicas { pool, volumes: vec![DATA] };
    cluster.accept(N1, free(P1));
    cluster.accept(N1, free(P1));
    assert_eq!([R1, R2].map(|replica| cluster.state.recycle_bin.has_replica(replica)), [false, true]);
    assert_eq!(cluster.state.wanted_replicas(&cluster.state.recycle_bin.volumes[&DATA].object), 2);

    cluster.accept(N2, free(P2));
    assert!(cluster.state.recycle_bin.is_empty());
    cluster.assert_event("deleted VM web was purged with one of its disks");
}
