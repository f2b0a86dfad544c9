//! The replicas in a pool that another host adopts, which may be an older copy.

use super::*;

/// `data` is in `P1` and `P2`, and `N3` adopts `P2` while these nodes are down.
fn adopted(level: u32, down: &[NodeId]) -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.restart_all_at(level);
    cluster.state.recorded_availability.down.extend(down);
    cluster.accept(N3, Command::RemovePool { pool: P3 });
    cluster.accept(N3, Command::AdoptPool { pool: P2, path: "/srv/fast".into() });
    cluster
}

#[test]
fn adopted_replica_is_rebuilt_from_one_that_is_known_to_be_current() {
    let cluster = adopted(LEVEL, &[N2]);
    assert!(cluster.data().replicas.keys().eq(&[R1]));
    assert_eq!(cluster.state.wanted_replicas(cluster.data()), 2);

    assert_eq!(adopted(8, &[N2]).data().in_sync, [R1, R2].into(), "older nodes apply the same entry");
}

#[test]
fn adopted_replica_that_is_needed_stays_but_is_not_copied_unverified() {
    let mut cluster = adopted(LEVEL, &[N1, N2]);
    assert_eq!((&cluster.data().in_sync, &cluster.data().mismatched), (&[R1, R2].into(), &[R1, R2].into()));

    let ApplyOutcome::PoolAdded(pool) = cluster.accept(N3, add_pool("slow")) else { panic!("no pool") };
    let version = cluster.data().set_version;
    cluster.refuse_with(N3, VolumeCommand::AddReplica { volume: DATA, pool, version }, "volume verify data");
    let count = VolumeCommand::SetReplicaCount { volume: DATA, pools: [pool].into(), version };
    cluster.refuse_with(N3, count, "volume verify data");
}
