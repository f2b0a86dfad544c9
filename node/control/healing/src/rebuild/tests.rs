//! Single decisions of the rebuild planner. `tests/sim/src/healing.rs` checks its behaviour over time.

use alloc::string::ToString as _;

use pollux_state::{
    Command,
    failure_detector::LivenessVerdict,
    id::PoolId,
    node::DrainSpec,
    settings::{REBUILD_AFTER_MS_DEFAULT as DELAY_MS, RebuildPolicy},
    vm::{Protection, VmPlacementPriority},
    volume::VolumeSnapshot,
};

use super::*;
use crate::test_cluster::{GIB, TestCluster, node};

fn wait(cluster: &TestCluster, volume: VolumeId) -> String {
    plan(&cluster.state, &cluster.seen).waiting.get(&volume).map(|wait| wait.to_string()).unwrap_or_default()
}

/// A volume on n1 and n2, of which n2 has been down for the whole delay.
fn after_loss(hosts: u64) -> (TestCluster, VolumeId) {
    let mut cluster = TestCluster::new(hosts);
    let data = cluster.add_volume(&[1, 2]);
    cluster.kill(2, DELAY_MS);
    (cluster, data)
}

#[test]
fn rebuild_waits_for_the_delay_and_longer_for_a_drained_node() {
    let (mut cluster, data) = after_loss(3);
    cluster.kill(2, DELAY_MS - 90_000);
    assert_eq!(wait(&cluster, data), "n2 is down; the rebuild starts in 1 min 30 s");
    cluster.kill(2, DELAY_MS);
    cluster.apply(Command::DrainNode { node: node(2), drain: Some(DrainSpec::default()) });
    assert_eq!(wait(&cluster, data), "n2 is down; the rebuild starts in 1 h");
    cluster.apply(Command::DrainNode { node: node(2), drain: None });
    cluster.state.settings.rebuild = RebuildPolicy::Unset;
    assert_eq!(wait(&cluster, data), "n2 is down, and automatic rebuilds are off");
    cluster.state.settings.rebuild = RebuildPolicy::After(DELAY_MS);
    assert_eq!(cluster.start_rebuilds(), [(data, 3)]);
}

#[test]
fn volumes_of_a_vm_go_to_one_node_even_if_it_is_busy() {
    let mut cluster = TestCluster::new(5);
    let volumes = [(); 3].map(|()| cluster.add_volume(&[1, 2]));
    cluster.run_vm(1, &volumes, Protection::Restart);
    cluster.kill(2, DELAY_MS);
    volumes.iter().for_each(|volume| cluster.evict(*volume, 2));
    assert_eq!(cluster.start_rebuilds(), [(volumes[0], 3), (volumes[1], 3)]);
    assert_eq!(wait(&cluster, volumes[2]), "queued behind other copies");
    cluster.finish_rebuilds();
    assert_eq!(cluster.start_rebuilds(), [(volumes[2], 3)]);
}

#[test]
fn last_copies_come_first_then_priorities() {
    let mut cluster = TestCluster::new(5);
    let [three, normal, high] = [&[1, 2, 3][..], &[1, 2], &[1, 2]].map(|nodes| cluster.add_volume(nodes));
    for (volume, priority) in
        [(three, VmPlacementPriority::High), (normal, VmPlacementPriority::Normal), (high, VmPlacementPriority::High)]
    {
        let vm = cluster.run_vm(1, &[volume], Protection::None);
        cluster.state.vms.get_mut(&vm).unwrap().spec.priority = priority;
    }
    cluster.kill(2, DELAY_MS);
    assert_eq!(cluster.start_rebuilds(), [(high, 4), (normal, 5)], "spread by provisioned space");
}

#[test]
fn new_replica_goes_to_another_rack() {
    let (mut cluster, data) = after_loss(4);
    cluster.set_racks(&["a", "b", "a", "b"]);
    assert_eq!(cluster.start_rebuilds(), [(data, 4)]);
}

#[test]
fn unsuitable_pools_are_explained() {
    let (mut cluster, data) = after_loss(3);
    cluster.seen.pools.get_mut(&PoolId(3)).unwrap().free = 20 * GIB;
    assert_eq!(wait(&cluster, data), "pool n3:fast would be more than 90 % full");

    let snapshot = cluster.add_volume(&[1, 2]);
    let of = VolumeSnapshot {
        source_volume: data,
        label: "monday".into(),
        is_finished: true,
        generation: Default::default(),
        taken_at: 0,
    };
    cluster.state.volumes.get_mut(&snapshot).unwrap().snapshot = Some(of);
    cluster.seen.pools.get_mut(&PoolId(3)).unwrap().has_snapshots = false;
    assert_eq!(wait(&cluster, data), "the volume has snapshots, and pool n3:fast does not support them");
    assert_eq!(wait(&cluster, snapshot), "", "snapshots are not rebuilt");

    cluster.seen.pools.get_mut(&PoolId(3)).unwrap().in_memory = true;
    assert_eq!(wait(&cluster, data), "no other healthy node has a usable pool");
}

#[test]
fn rebuild_moves_on_when_its_target_dies() {
    let (mut cluster, data) = after_loss(7);
    assert_eq!(cluster.start_rebuilds(), [(data, 3)]);
    cluster.kill(3, 60_000);
    assert_eq!(cluster.start_rebuilds(), []);
    assert_eq!(wait(&cluster, data), "the last attempt failed; the next starts in 30 s");
    cluster.seen.now += RETRY_MS;
    assert_eq!(cluster.start_rebuilds(), [(data, 4)]);
}

/// The node cannot create the new replica of the volume's rebuild, until the planner gives that up.
fn fail_rebuild(cluster: &mut TestCluster, volume: VolumeId, on: u64) {
    let replica = cluster.replica(volume, on);
    cluster.apply_by(node(on), VolumeCommand::ReplicaFailed { volume, replica, reason: "I/O error".into() });
    cluster.seen.now += 60_000;
    assert_eq!(cluster.start_rebuilds(), []);
    assert_eq!(cluster.state.rebuild_of(volume), None);
}

#[test]
fn rebuild_avoids_the_pool_in_which_it_has_failed() {
    let (mut cluster, data) = after_loss(4);
    assert_eq!(cluster.start_rebuilds(), [(data, 3)]);
    fail_rebuild(&mut cluster, data, 3);
    cluster.seen.now += RETRY_MS;

    let other = cluster.add_volume(&[1, 2]);
    assert_eq!(cluster.start_rebuilds(), [(data, 4), (other, 4)], "other volumes need not find out again");
}

#[test]
fn only_pool_is_tried_less_and_less_often() {
    let (mut cluster, data) = after_loss(3);
    for (delay, delay_ms) in [("30 s", RETRY_MS), ("1 min", 2 * RETRY_MS), ("2 min", 4 * RETRY_MS)] {
        assert_eq!(cluster.start_rebuilds(), [(data, 3)]);
        fail_rebuild(&mut cluster, data, 3);
        assert_eq!(wait(&cluster, data), format!("the last attempt failed; the next starts in {delay}"));
        cluster.seen.now += delay_ms;
    }
}

#[test]
fn rebuild_moves_on_when_its_replica_is_never_created() {
    let (mut cluster, data) = after_loss(4);
    assert_eq!(cluster.start_rebuilds(), [(data, 3)]);
    cluster.seen.now += 60_000;
    assert_eq!(plan(&cluster.state, &cluster.seen).steps[0].1, "pool n3:fast does not respond");

    cluster.start_rebuilds();
    cluster.seen.now += RETRY_MS;
    assert_eq!(cluster.start_rebuilds(), [(data, 4)]);
}

#[test]
fn replica_follows_an_evacuated_vm_unless_a_user_has_taken_it_away() {
    let mut cluster = TestCluster::new(4);
    let left_behind = cluster.add_volume(&[1, 3]);
    let removed = cluster.add_volume(&[1, 2]);
    let vm = cluster.run_vm(1, &[left_behind, removed], Protection::Restart);
    cluster.record_migration(vm, 2, Some("n1 has lost an uplink"), OperationResult::ColdMigrated);

    let replica = cluster.replica(removed, 2);
    let version = cluster.state.volumes[&removed].set_version;
    cluster.apply_as_user(VolumeCommand::RemoveReplica { volume: removed, replica, version });
    assert_eq!(cluster.start_rebuilds(), [(left_behind, 2)]);
}

#[test]
fn cancelled_rebuild_is_not_repeated_at_once() {
    let (mut cluster, data) = after_loss(3);
    cluster.start_rebuilds();
    cluster.apply(Command::Cancel { op: cluster.state.rebuild_of(data).unwrap().op });
    assert_eq!(wait(&cluster, data), "the last attempt was cancelled; the next starts in 1 h");
}

#[test]
fn rebuild_stops_when_an_in_sync_replica_returns() {
    let (mut cluster, data) = after_loss(3);
    cluster.start_rebuilds();
    cluster.set_health(2, LivenessVerdict::Alive, 0);
    cluster.start_rebuilds();
    assert_eq!(cluster.state.volumes[&data].replicas.len(), 2);
    assert_eq!(plan(&cluster.state, &cluster.seen), RebuildPlan::default());
}

#[test]
fn replica_that_stays_in_sync_in_a_failed_pool_is_copied_only_once() {
    let mut cluster = TestCluster::new(4);
    let volume = cluster.add_volume(&[1, 2]);
    cluster.run_vm(1, &[volume], Protection::Restart);
    cluster.seen.pools.remove(&PoolId(2));
    cluster.seen.failed_pools.insert(PoolId(2), DELAY_MS);
    assert_eq!(cluster.start_rebuilds(), [(volume, 3)]);
    cluster.finish_rebuilds();
    assert_eq!((cluster.start_rebuilds(), cluster.state.volumes[&volume].replicas.len()), ([].into(), 2));
    cluster.kill(2, DELAY_MS);
    assert_eq!(cluster.start_rebuilds(), [(volume, 3)]);
}

#[test]
fn replica_that_cannot_be_written_is_lost_although_its_host_is_up() {
    let mut cluster = TestCluster::new(3);
    let data = cluster.add_volume(&[1, 2]);
    cluster.run_vm(1, &[data], Protection::None);
    cluster.evict(data, 2);
    cluster.seen.now += DELAY_MS;
    assert_eq!(cluster.start_rebuilds(), [], "it is catching up");
    cluster.seen.stalled.insert(cluster.replica(data, 2));
    assert_eq!(cluster.start_rebuilds(), [(data, 3)]);
}

#[test]
fn drain_migrates_replicas_even_if_rebuilds_are_off() {
    let mut cluster = TestCluster::new(3);
    let data = cluster.add_volume(&[1, 2]);
    cluster.state.settings.rebuild = RebuildPolicy::Off;
    cluster.apply(Command::DrainNode {
        node: node(2),
        drain: Some(DrainSpec { evacuates_replicas: true, ..DrainSpec::default() }),
    });
    assert_eq!(cluster.start_rebuilds(), [(data, 3)]);
    assert!(cluster.state.volumes[&data].migration.is_some(), "a working replica is compared before it is removed");
    assert_eq!(cluster.start_rebuilds(), []);
}
