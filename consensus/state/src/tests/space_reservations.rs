//! Space that is set aside for volumes that are being filled.

use super::*;

#[test]
fn job_counts_the_unwritten_data_of_earlier_jobs_until_they_end() {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.restart_all_at(LEVEL);
    let [first, second] = ["first", "second"].map(|name| {
        let ApplyOutcome::VolumeCreated(volume) = cluster.accept(N1, create_volume(name, &[P1])) else {
            panic!("no volume")
        };
        volume
    });
    cluster.accept(N1, VolumeCommand::ReserveSpace { volume: first, bytes: 300 });
    cluster.accept(N1, VolumeCommand::ReserveSpace { volume: second, bytes: 5_000 });
    let reserved = |state: &ClusterState, pool, ahead_of| state.reserved_bytes(pool, ahead_of, false, |_| Some(100));

    let ahead = [Some(first), Some(second), Some(DATA), None].map(|volume| reserved(&cluster.state, P1, volume));
    assert_eq!(ahead, [0, 200, 5_100, 5_100]);
    assert_eq!(reserved(&cluster.state, P2, None), 0);

    let replica = cluster.state.volumes[&first].authoritative_replica;
    cluster.accept(N1, VolumeCommand::ReplicaMade { volume: first, replica });
    assert_eq!(reserved(&cluster.state, P1, Some(second)), 0, "nobody fills it");
    cluster.accept(N1, VolumeCommand::ReserveSpace { volume: second, bytes: 1 });
    assert!(cluster.state.space_reservations.keys().eq(&[second]));
}
