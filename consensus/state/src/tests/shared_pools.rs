//! Shared pools, and the choice of gateways.

use super::{ha_restart::restart, *};
use crate::{outage_event_dedup::NodeOrQuorumChange, placement::VmScheduler, shared_pool::Gateway};

const CEPH: PoolId = PoolId(1);

/// n3 has created `data` in the shared pool, and `web` runs with it on n1, at generation 1.
fn web_on_ceph() -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_web();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N2, add_ceph_pool("ceph"));
    cluster.accept(N3, create_volume("data", &[CEPH]));
    assert_eq!(gateway(&cluster).node, N3);
    cluster.refuse(N1, replica_created(R1));
    cluster.accept(N3, replica_created(R1));

    cluster.accept(N1, set_desired(STOP));
    cluster.accept(N1, attach(0));
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.accept(N1, claim(0, SECOND_RUN));
    cluster
}

fn gateway(cluster: &ClusterStateFixture) -> Gateway {
    cluster.data().replicas[&R1].gateway.expect("it is shared")
}

fn node_and_generation(cluster: &ClusterStateFixture) -> (NodeId, u64) {
    (gateway(cluster).node, gateway(cluster).generation.0)
}

fn path(is_lost: bool) -> Command {
    Command::ReportPoolPath { pool: CEPH, is_lost }
}

fn grace_period(is_active: bool) -> Command {
    Command::ReportGracePeriod { pool: CEPH, is_active }
}

fn down(node: NodeId) -> Command {
    Command::RecordAvailability { what: NodeOrQuorumChange::Down(node) }
}

#[test]
fn name_of_a_shared_pool_is_unique_in_the_cluster() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.refuse(N1, add_ceph_pool("ceph"));
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, add_pool("fast"));
    assert_eq!(cluster.refuse(N2, add_ceph_pool("fast")), Refusal::NameTaken("n1:fast".into()));
    cluster.accept(N2, add_ceph_pool("ceph"));
    assert_eq!(cluster.refuse(N3, add_pool("ceph")), Refusal::NameTaken("ceph".into()));
    cluster.refuse_with(N2, add_ceph_pool("twin"), "is pool ceph already");
    cluster.accept(N2, add_nfs_pool("nas"));
    cluster.refuse_with(N2, add_nfs_pool("twin"), "nfs://192.0.2.7/vms?uid=107&gid=108 is pool nas already");
    cluster.refuse_with(N3, Command::AdoptPool { pool: PoolId(2), path: "/srv".into() }, "belongs to no node");
}

#[test]
fn source_stays_the_gateway_until_the_guest_runs_on_the_target() {
    let mut cluster = web_on_ceph();
    assert_eq!(node_and_generation(&cluster), (N1, 2));
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N2, switchover(op, 1, SECOND_RUN));
    assert_eq!(node_and_generation(&cluster), (N1, 2));
    cluster.accept(N2, arrived(op, 2));
    assert_eq!(node_and_generation(&cluster), (N2, 3));
    assert!(gateway(&cluster).expects_release);
}

#[test]
fn restart_moves_the_gateway_and_does_not_wait_for_the_failed_host() {
    let mut cluster = web_on_ceph();
    cluster.accept(N3, protect(Protection::Restart));
    cluster.accept(N1, leased(1, SECOND_RUN));
    assert!(cluster.state.restart_blocker(cluster.web()).is_none());

    cluster.accept(N2, restart(1, N2));
    assert_eq!(node_and_generation(&cluster), (N2, 3));
    assert!(!gateway(&cluster).expects_release);
    assert_eq!(cluster.data().in_sync, [R1].into());
    cluster.accept(N2, claim(2, SECOND_RUN));
    assert_eq!(node_and_generation(&cluster), (N2, 3));
}

#[test]
fn host_that_is_only_cut_off_from_the_cluster_stays_the_gateway_of_its_guest() {
    let mut cluster = web_on_ceph();
    cluster.accept(N2, down(N1));
    assert_eq!(node_and_generation(&cluster), (N1, 2));
}

#[test]
fn host_without_a_path_gets_a_stand_in() {
    let mut cluster = web_on_ceph();
    cluster.accept(N1, path(true));
    assert_eq!(cluster.last_event(), "n1 cannot reach pool ceph, and uses it through other hosts");
    assert_eq!(node_and_generation(&cluster), (N3, 3));
    assert!(!gateway(&cluster).expects_release);

    cluster.accept(N1, release(1, SECOND_RUN, VmStopCause::StartFailed("no disk".into())));
    cluster.accept(N1, claim(2, SECOND_RUN));
    assert_eq!(node_and_generation(&cluster), (N3, 3), "the next start needs it just as much");

    cluster.accept(N2, down(N3));
    assert_eq!(node_and_generation(&cluster), (N2, 4));
    cluster.accept(N1, path(false));
    assert_eq!(node_and_generation(&cluster), (N1, 5));
    assert!(gateway(&cluster).expects_release);
}

#[test]
fn host_without_a_path_is_the_last_choice_for_a_vm() {
    let mut cluster = web_on_ceph();
    for node in [N2, N3] {
        let host = HostCapabilities { qemu: "QEMU emulator version 10.0.2".into(), ..HostCapabilities::default() };
        cluster.accept(node, start_with(node, SECOND_RUN, host.with_level(LEVEL)));
    }
    let targets = |cluster: &ClusterStateFixture| {
        VmScheduler::new(&cluster.state, BTreeSet::new()).ranked(cluster.web().into(), Some(N1))
    };
    assert_eq!(targets(&cluster), [N2, N3]);
    cluster.accept(N2, path(true));
    assert_eq!(targets(&cluster), [N3, N2]);
}

#[test]
fn replica_that_is_yet_to_be_created_leaves_a_failed_gateway() {
    let mut cluster = ClusterStateFixture::three_nodes();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N2, add_ceph_pool("ceph"));
    cluster.accept(N3, create_volume("data", &[CEPH]));
    cluster.accept(N2, down(N3));
    assert_eq!(node_and_generation(&cluster), (N2, 2));
    cluster.refuse(N3, replica_created(R1));
    cluster.accept(N2, replica_created(R1));
}

#[test]
fn image_is_adopted_once_and_only_in_a_shared_pool() {
    let mut cluster = web_on_ceph();
    cluster.accept(N1, add_pool("fast"));
    cluster.refuse_with(N2, adopt_image("old", PoolId(2)), "n1:fast is not shared");

    cluster.accept(N2, adopt_image("old", CEPH));

    assert_eq!(cluster.state.volume_named("old").unwrap().has_booted, Some(true));
    cluster.refuse_with(N3, adopt_image("twin", CEPH), "it is adopting vm-100-disk-0 already");

    let volume = cluster.state.volume_named("old").unwrap().id;
    let fail = VolumeCommand::ReplicaFailed { volume, replica: R2, reason: "it is in use".into() };
    cluster.accept(N2, fail.clone());
    assert_eq!(cluster.accept(N3, adopt_image("old", CEPH)), ApplyOutcome::VolumeCreated(volume));
    assert_eq!(cluster.state.volumes[&volume].replicas[&R2].failure, None, "its gateway tries again");

    cluster.accept(N2, fail);
    cluster.accept(N3, crate::RecycleBinCommand::RecycleVolume { volume, expect: Generation(0) });
    assert!(!cluster.state.was_replica_removed(R2), "the image may have been renamed, and stays in the recycle bin");
}

/// `web` on n1 is protected by n2, at generation 2.
fn web_in_lockstep() -> (ClusterStateFixture, OpId) {
    let mut cluster = web_on_ceph();
    cluster.accept(N3, protect(Protection::Lockstep));
    let op = cluster.pair_with(1, N2);
    assert_eq!(gateway(&cluster).node, N2, "from the start of the copy");
    cluster.accept(N1, paired(op, 1));
    (cluster, op)
}

#[test]
fn secondary_stays_the_gateway_until_its_guest_runs() {
    let (mut cluster, op) = web_in_lockstep();
    let before = gateway(&cluster);
    cluster.accept(N3, down(N2));
    cluster.accept(N1, path(true));

    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    cluster.accept(N2, path(true));
    assert_eq!(gateway(&cluster), before, "only n2 can undo the last writes");

    cluster.accept(N2, leased(3, SECOND_RUN));
    assert_eq!(gateway(&cluster).node, N3);
}

#[test]
fn pair_ends_in_the_entry_that_moves_its_gateway() {
    let (mut cluster, op) = web_in_lockstep();

    cluster.accept(N2, path(true));

    assert_eq!((gateway(&cluster).node, &cluster.web().pair), (N1, &None));
    cluster.assert_event("VM web continues without protection: n2 cannot reach the shared pool of volume data");
    cluster.refuse(N2, take_over(op, 2, SECOND_RUN));
    cluster.refuse(N1, begin_pair(3, N2));
    cluster.pair_with(3, N3);
}

#[test]
fn owner_does_not_wait_for_a_lost_secondary_to_release() {
    let (mut cluster, op) = web_in_lockstep();

    cluster.accept(N1, end_pair(op, 2));

    assert_eq!((gateway(&cluster).node, gateway(&cluster).expects_release), (N1, false));
}

#[test]
fn shared_replica_beside_a_local_one_does_not_make_a_secondary() {
    let mut cluster = web_on_ceph();
    cluster.accept(N1, add_pool("fast"));
    let (generation, version, _) = cluster.set();
    cluster.accept(N1, VolumeCommand::AddReplica { volume: DATA, pool: PoolId(2), version });
    cluster.accept(N1, replica_created(R2));
    cluster.accept(N1, join_set(R2, generation, cluster.data().set_version));

    // It would leave the set as soon as the secondary had become its gateway.
    cluster.refuse_with(N3, protect(Protection::Lockstep), "A shared replica is enough if it is the only one");
}

#[test]
fn gateway_follows_a_migrated_guest_only_after_the_grace_period() {
    let mut cluster = web_on_ceph();
    cluster.accept(N3, grace_period(true));
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N2, switchover(op, 1, SECOND_RUN));
    cluster.accept(N2, arrived(op, 2));
    assert_eq!(node_and_generation(&cluster), (N1, 2));

    cluster.accept(N3, grace_period(false));
    assert_eq!(node_and_generation(&cluster), (N2, 3));
}

#[test]
fn failed_gateway_is_replaced_during_the_grace_period() {
    let mut cluster = web_on_ceph();
    cluster.accept(N3, protect(Protection::Restart));
    cluster.accept(N1, leased(1, SECOND_RUN));
    cluster.accept(N3, grace_period(true));

    cluster.accept(N2, restart(1, N2));
    cluster.accept(N3, down(N1));

    assert_eq!(node_and_generation(&cluster), (N2, 3));
    assert!(!gateway(&cluster).expects_release);
}

#[test]
fn former_secondary_stays_the_gateway_during_the_grace_period_unless_it_is_down() {
    let (mut cluster, op) = web_in_lockstep();
    let before = gateway(&cluster);
    cluster.accept(N3, grace_period(true));

    cluster.accept(N1, end_pair(op, 2));
    assert_eq!(gateway(&cluster), before);

    cluster.accept(N3, down(N2));
    assert_eq!((gateway(&cluster).node, gateway(&cluster).expects_release), (N1, false));
}

#[test]
fn secondary_changes_only_by_a_takeover_during_the_grace_period() {
    let (mut cluster, op) = web_in_lockstep();
    let before = gateway(&cluster);
    cluster.accept(N3, grace_period(true));

    cluster.refuse_with(N3, begin_migration(2, N2), "until the grace period ends");
    cluster.refuse_with(N3, begin_pair(2, N3), "until the grace period ends");
    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    cluster.accept(N2, leased(3, SECOND_RUN));
    cluster.refuse_with(N3, begin_pair(3, N3), "until the grace period ends");
    assert_eq!(gateway(&cluster), before);

    cluster.accept(N3, grace_period(false));
    cluster.pair_with(3, N3);
}

#[test]
fn failed_gateway_is_not_replaced_while_the_hosts_reach_different_servers() {
    let mut cluster = web_on_ceph();
    cluster.accept(N3, protect(Protection::Restart));
    cluster.accept(N1, leased(1, SECOND_RUN));
    cluster.accept(N3, Command::ReportServerSplit { pool: CEPH, is_split: true });

    cluster.accept(N2, restart(1, N2));
    cluster.accept(N3, down(N1));
    assert_eq!(node_and_generation(&cluster), (N1, 2));

    cluster.accept(N3, Command::ReportServerSplit { pool: CEPH, is_split: false });
    assert_eq!(node_and_generation(&cluster), (N2, 3));
}
