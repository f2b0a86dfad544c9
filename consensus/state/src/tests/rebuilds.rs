//! Replica rebuilds, replica counts and the settings for them (safety rule 29).

use super::*;
use crate::{event::Notice, outage_event_dedup::NodeOrQuorumChange, settings::REBUILD_AFTER_MS_DEFAULT};

/// `web` runs on n1. The replica of `data` on n2 has left the set, and is being rebuilt on n3. The version is 3.
fn rebuilding() -> (ClusterStateFixture, OpId) {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N1, leave(R2, 2, 1));
    let proposal =
        Proposal { automatic_reason: Some("n2 is down".into()), ..cluster.proposal(N1, rebuild(Some(R2), 2)) };
    assert_eq!(cluster.apply(&proposal).outcome, ApplyOutcome::OperationAccepted(proposal.id));
    cluster.assert_event("rebuilding a replica of volume data in n3:fast, because n2 is down");
    cluster.accept(N3, replica_created(R3));
    (cluster, proposal.id)
}

fn replicas(cluster: &ClusterStateFixture) -> (Vec<ReplicaId>, usize) {
    (cluster.data().replicas.keys().copied().collect(), cluster.state.wanted_replicas(cluster.data()))
}

fn remove_lost(node: NodeId) -> Command {
    Command::RemoveNode { node, expected_incarnation: FIRST_RUN, new_home: N1, lost: true }
}

#[test]
fn lost_replica_is_removed_only_when_the_new_one_is_in_sync() {
    let (mut cluster, op) = rebuilding();
    assert_eq!(replicas(&cluster), (vec![R1, R2, R3], 2));
    assert_eq!(cluster.data().replicas[&R2].degraded_since, Some(NOON));
    cluster.accept(N1, join_set(R3, 2, 3));
    assert_eq!((replicas(&cluster), cluster.result(op)), ((vec![R1, R3], 2), Some(&OperationResult::Rebuilt)));
    assert_eq!(cluster.data().replicas[&R3].degraded_since, None);
    assert_eq!(cluster.state.events.back().unwrap().notice, Some(Notice::Action));
}

#[test]
fn failed_replica_is_stale_only_from_when_it_leaves_the_set() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N2, failed(R2, "its disk is full"));
    assert_eq!(cluster.data().replicas[&R2].degraded_since, Some(NOON));
    cluster.now += 1_000;
    cluster.accept(N1, leave(R2, 2, 1));
    cluster.now += 1_000;
    cluster.accept(N1, leave(R2, 2, 2));
    assert_eq!(cluster.data().replicas[&R2].degraded_since, Some(NOON + 1_000));
}

#[test]
fn replica_that_catches_up_first_ends_the_rebuild() {
    let (mut cluster, op) = rebuilding();
    cluster.accept(N1, join_set(R2, 2, 3));
    assert_eq!((replicas(&cluster), cluster.result(op)), ((vec![R1, R2], 2), Some(&OperationResult::Cancelled)));
    cluster.refuse(N1, join_set(R3, 2, 3));
}

#[test]
fn rebuild_never_removes_an_in_sync_replica() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.begin(N1, rebuild(Some(R2), 1));
    cluster.accept(N3, replica_created(R3));
    cluster.accept(N1, join_set(R3, 2, 2));
    assert_eq!(cluster.set().2, [R1, R2]);
    assert_eq!(replicas(&cluster), (vec![R1, R2], 2), "the new one is not needed");
}

#[test]
fn users_can_cancel_a_rebuild_but_not_take_its_replica() {
    let (mut cluster, op) = rebuilding();
    let remove = VolumeCommand::RemoveReplica { volume: DATA, replica: R3, version: 3 };
    cluster.refuse_with(N1, remove, "is rebuilding that replica");
    cluster.refuse_with(
        N1,
        VolumeCommand::BeginRebuild { volume: DATA, from: Some(R2), pool: SLOW, version: 3 },
        "already",
    );
    cluster.accept(N1, Command::Cancel { op });
    assert_eq!(replicas(&cluster), (vec![R1, R2], 2));
}

#[test]
fn removing_lost_nodes_keeps_the_wanted_count() {
    let (mut cluster, op) = rebuilding();
    cluster.accept(N1, remove_lost(N2));
    assert_eq!((replicas(&cluster), cluster.result(op)), ((vec![R1, R3], 2), None));
    cluster.accept(N1, remove_lost(N3));
    assert_eq!(replicas(&cluster), (vec![R1], 2));
    assert_failed(&cluster, op, &["removed"]);

    let version = cluster.data().set_version;
    cluster.accept(N1, VolumeCommand::SetReplicaCount { volume: DATA, pools: BTreeSet::new(), version });
    assert_eq!(replicas(&cluster), (vec![R1], 1));
}

#[test]
fn replicas_that_differ_are_not_rebuilt_until_that_is_resolved() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    let report = |replicas: &[ReplicaId], version| VolumeCommand::ReportMismatch {
        volume: DATA,
        generation: Generation(2),
        version,
        replicas: replicas.iter().copied().collect(),
        outvoted: BTreeSet::new(),
    };
    cluster.accept(N1, report(&[R1, R2], 1));
    cluster.accept(N1, leave(R2, 2, 1));
    cluster.refuse_with(N1, rebuild(Some(R2), 2), "known to differ");
    cluster.refuse_with(N1, report(&[], 2), "did not cover");
    cluster.accept(N1, VolumeCommand::RemoveReplica { volume: DATA, replica: R2, version: 2 });
    assert!(!cluster.data().has_mismatch());
}

#[test]
fn rebuild_stops_when_its_sources_turn_out_to_differ() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    cluster.accept(N1, VolumeCommand::WantReplicas { volume: DATA, count: 3 });
    cluster.accept(N1, rebuild(None, cluster.data().set_version));

    let version = cluster.data().set_version;
    let differing = [R1, R2].into();
    cluster.accept(
        N1,
        VolumeCommand::ReportMismatch {
            volume: DATA,
            generation: Generation(2),
            version,
            replicas: differing,
            outvoted: [R1].into(),
        },
    );
    assert_eq!(replicas(&cluster), (vec![R1, R2], 3));
    assert_eq!(cluster.data().authoritative_replica, R2, "the first was outvoted");
}

#[test]
fn another_node_maintains_an_idle_volume_whose_holder_is_down() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    cluster.accept(N1, hold(0, 1, VolumeHoldPurpose::Copy));
    cluster.refuse(N2, hold(1, 1, VolumeHoldPurpose::Copy));
    assert_eq!(cluster.state.idle_volume_maintainer(cluster.data()), Some(N1));
    cluster.accept(N3, Command::RecordAvailability { what: NodeOrQuorumChange::Down(N1) });
    assert_eq!(cluster.state.idle_volume_maintainer(cluster.data()), Some(N2));
    cluster.accept(N2, hold(1, 1, VolumeHoldPurpose::Copy));
}

#[test]
fn new_and_upgraded_clusters_rebuild_unless_a_user_has_said_no() {
    let mut new = ClusterStateFixture::bootstrapped();
    new.accept(N1, start_upgraded(N1, Incarnation(0)));
    assert_eq!(new.state.settings.rebuild_after_ms(), Some(REBUILD_AFTER_MS_DEFAULT));

    let mut old = ClusterStateFixture::three_nodes();
    old.restart_all_at(8);
    assert_eq!(old.state.settings.rebuild, RebuildPolicy::Unset);
    old.restart_all_at(LEVEL);
    assert_eq!(old.state.settings.rebuild_after_ms(), Some(REBUILD_AFTER_MS_DEFAULT));

    let mut off = ClusterStateFixture::three_nodes();
    off.restart_all_at(8);
    off.accept(N1, Command::ChangeSettings { rebuild: Some(RebuildPolicy::Off), auto_balance: None });
    off.restart_all_at(LEVEL);
    assert_eq!(off.state.settings.rebuild, RebuildPolicy::Off);

    let set = |ms| Command::ChangeSettings { rebuild: Some(RebuildPolicy::After(ms)), auto_balance: None };
    old.refuse_with(N1, set(1_000), "1 s; give 10 s to 30 days, or `off`");
    old.accept(N1, set(90_000));
    old.assert_event("rebuilt after 1 min 30 s");
}

#[test]
fn drain_with_replicas_ends_when_the_pools_are_empty() {
    let mut cluster = upgraded(ClusterStateFixture::with_data());
    let drain = Some(DrainSpec { evacuates_replicas: true, ..DrainSpec::default() });
    let op = cluster.begin(N1, Command::DrainNode { node: N2, drain });
    assert_eq!(cluster.result(op), None);
    cluster.accept(N1, VolumeCommand::RemoveReplica { volume: DATA, replica: R2, version: 1 });
    assert_eq!(cluster.result(op), Some(&OperationResult::Drained));
}

#[test]
fn wanted_replicas_only_rise_and_are_rebuilt() {
    let mut cluster = ClusterStateFixture::with_data();
    cluster.restart_all_at(LEVEL);
    let want = |count| VolumeCommand::WantReplicas { volume: DATA, count };
    cluster.refuse_with(N1, want(4), "give 1 to 3");
    cluster.accept(N1, want(3));
    cluster.accept(N1, want(1));
    assert_eq!(cluster.state.wanted_replicas(cluster.data()), 3);

    let version = cluster.data().set_version;
    cluster.begin(N1, VolumeCommand::BeginRebuild { volume: DATA, from: None, pool: P3, version });
    assert_eq!((cluster.data().replicas.len(), cluster.data().missing_replica_count), (3, 0));
}
