//! The in-sync set: who may change it, and which replicas cannot be removed.

use super::*;
use crate::limits::REPLICAS_MAX;

#[track_caller]
fn assert_not_the_writer(refusal: &Refusal, expected: &str) {
    let matches = matches!(refusal, Refusal::NotTheWriter { why, .. } if why.contains(expected));
    assert!(matches, "{refusal} says {expected:?}");
}

#[test]
fn replica_leaves_and_rejoins_the_set() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    assert_eq!(cluster.set(), (2, 1, vec![R1, R2]));
    assert_eq!(cluster.accept(N1, leave(R2, 2, 1)), ApplyOutcome::NewSetVersion(2));
    let event = "the replica of volume data in n2:fast is not in sync any more: it does not answer";
    assert_eq!((cluster.set(), cluster.last_event()), ((2, 2, vec![R1]), event));
    assert_eq!(cluster.accept(N1, join_set(R2, 2, 2)), ApplyOutcome::NewSetVersion(3));
    assert_eq!(cluster.set(), (2, 3, vec![R1, R2]));
    assert_eq!(cluster.last_event(), "the replica of volume data in n2:fast is in sync");
    assert_volume(&cluster.refuse(N1, join_set(R2, 2, 3)), "is in sync already");
}

#[test]
fn authority_is_always_in_the_set() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    cluster.accept(N1, leave(R1, 2, 1));
    assert_eq!(cluster.data().authoritative_replica, R2);
    cluster.accept(N1, join_set(R1, 2, 2));
    assert_eq!(cluster.data().authoritative_replica, R2, "the authority stays while it is in sync");
    cluster.accept(N1, leave(R2, 2, 3));
    assert_eq!(cluster.data().authoritative_replica, R1);
}

#[test]
fn last_replica_cannot_leave_the_set() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    cluster.accept(N1, leave(R2, 2, 1));
    assert_volume(&cluster.refuse(N1, leave(R1, 2, 2)), "the last in sync");
    assert_eq!(cluster.set(), (2, 2, vec![R1]));
}

#[test]
fn repeated_leave_voids_a_pending_join() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    cluster.accept(N1, leave(R2, 2, 1));
    let unknown = cluster.proposal(N1, join_set(R2, 2, 2));
    assert_eq!(cluster.accept(N1, leave(R2, 2, 2)), ApplyOutcome::NewSetVersion(3));
    let expected = Refusal::StaleSetVersion { volume: "data".to_string(), expected: 2, current: 3 };
    assert_eq!(cluster.apply(&unknown).outcome, ApplyOutcome::Refused(expected));
    assert_eq!(cluster.set(), (2, 3, vec![R1]));
}

#[test]
fn only_the_current_writer_changes_the_set() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    assert_not_the_writer(&cluster.refuse(N2, leave(R1, 2, 1)), "n1 is its writer");
    assert!(
        matches!(cluster.refuse(N1, leave(R2, 1, 1)), Refusal::StaleVolumeGeneration { .. }),
        "before it was started"
    );
    assert!(matches!(cluster.refuse(N1, leave(R2, 2, 0)), Refusal::StaleSetVersion { .. }));
    assert!(matches!(cluster.refuse(N1, leave(R3, 2, 1)), Refusal::NoSuchReplica { .. }));

    cluster.restart(N1);
    assert_not_the_writer(&cluster.refuse(N1, leave(R2, 2, 1)), "has exited");

    let mut cluster = ClusterStateFixture::with_web_on_data();
    assert_not_the_writer(&cluster.refuse(N1, leave(R2, 1, 1)), "it currently has no writer");
}

#[test]
fn control_of_the_set_migrates_with_the_vm() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let op = cluster.begin(N3, begin_migration(1, N2));
    cluster.accept(N1, leave(R2, 2, 1));
    cluster.accept(N1, join_set(R2, 2, 2));
    let late = cluster.proposal(N1, leave(R2, 2, 3));
    cluster.accept(N2, switchover(op, 1, FIRST_RUN));
    assert!(matches!(cluster.apply(&late).outcome, ApplyOutcome::Refused(Refusal::StaleVolumeGeneration { .. })));
    assert_not_the_writer(&cluster.refuse(N1, leave(R2, 3, 3)), "n2 is its writer");
    cluster.accept(N2, leave(R1, 3, 3));
    assert_eq!(cluster.set(), (3, 4, vec![R2]));
}

#[test]
fn only_healthy_replicas_join_the_set() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let added = Command::Volume(VolumeCommand::AddReplica { volume: DATA, pool: P3, version: 1 });
    assert_eq!(cluster.accept(N2, added), ApplyOutcome::ReplicaAdded(R3));
    assert_eq!((cluster.set(), cluster.last_event()), ((2, 2, vec![R1, R2]), "volume data gets a replica in n3:fast"));
    assert_volume(&cluster.refuse(N1, join_set(R3, 2, 2)), "does not exist yet");
    cluster.accept(N3, failed(R3, "no room"));
    assert_volume(&cluster.refuse(N1, join_set(R3, 2, 2)), "cannot be used: no room");
    cluster.accept(N3, replica_created(R3));
    cluster.accept(N1, join_set(R3, 2, 2));
    assert_eq!(cluster.set(), (2, 3, vec![R1, R2, R3]));
}

#[test]
fn replicas_need_distinct_pools_and_are_limited() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let add = |pool, version| Command::Volume(VolumeCommand::AddReplica { volume: DATA, pool, version });
    assert_volume(&cluster.refuse(N1, add(P2, 1)), "it has a replica in n2:fast already");
    cluster.accept(N1, add(P3, 1));
    assert!(matches!(cluster.refuse(N1, add(SLOW, 1)), Refusal::StaleSetVersion { .. }), "somebody else added one");
    cluster.accept(N1, add(SLOW, 2));
    assert_eq!(cluster.data().replicas.len(), REPLICAS_MAX);
    let ApplyOutcome::PoolAdded(pool) = cluster.accept(N2, add_pool("more")) else { panic!("added") };
    assert_volume(&cluster.refuse(N1, add(pool, 3)), "already has the maximum");
}

#[test]
fn the_last_replica_that_can_be_used_is_not_removed() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    let remove = |replica, version| Command::Volume(VolumeCommand::RemoveReplica { volume: DATA, replica, version });
    cluster.accept(N1, leave(R2, 2, 1));
    assert_volume(&cluster.refuse(N3, remove(R1, 2)), "the last usable one in sync");
    assert!(matches!(cluster.refuse(N3, remove(R2, 1)), Refusal::StaleSetVersion { .. }));
    cluster.accept(N1, join_set(R2, 2, 2));

    // Its node has reported it failed, but the writer has not removed it from the set yet.
    cluster.accept(N2, failed(R2, "its log is torn"));
    assert_volume(&cluster.refuse(N3, remove(R1, 3)), "the last usable one in sync");
    assert_eq!(cluster.accept(N3, remove(R2, 3)), ApplyOutcome::NewSetVersion(4));
    assert_eq!(cluster.set(), (2, 4, vec![R1]));
    assert_eq!(cluster.last_event(), "the replica of volume data in n2:fast was removed");
}

#[test]
fn removed_replica_leaves_the_set() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    assert_eq!(
        cluster.accept(N3, VolumeCommand::RemoveReplica { volume: DATA, replica: R1, version: 1 }),
        ApplyOutcome::NewSetVersion(2)
    );
    assert_eq!((cluster.set(), cluster.data().authoritative_replica), ((2, 2, vec![R2]), R2));
    assert!(matches!(cluster.refuse(N1, leave(R1, 2, 2)), Refusal::NoSuchReplica { .. }));
}

#[test]
fn operator_can_accept_a_stale_replica() {
    let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
    let accept = |replica, expect, version, operator: &str| {
        let expect = Generation(expect);
        let operator = operator.into();
        VolumeCommand::ForceStaleReplica { volume: DATA, replica, expect, version, operator }
    };
    cluster.accept(N1, leave(R2, 2, 1));
    assert_volume(&cluster.refuse(N2, accept(R2, 2, 2, "ada")), "VM web is using it");
    cluster.accept(N3, VmCommand::ReleaseFromLostHost { vm: WEB, expect: Generation(1), operator: "ada".into() });
    let generation = cluster.data().generation.0;
    assert_volume(&cluster.refuse(N2, accept(R1, generation, 2, "ada")), "nothing to accept");
    assert!(matches!(cluster.refuse(N2, accept(R2, generation, 2, " ")), Refusal::Invalid { .. }));
    assert!(matches!(cluster.refuse(N2, accept(R2, generation, 1, "ada")), Refusal::StaleSetVersion { .. }));

    assert_eq!(cluster.accept(N2, accept(R2, generation, 2, "ada")), ApplyOutcome::NewSetVersion(3));
    assert_eq!((cluster.set(), cluster.data().authoritative_replica), ((generation, 3, vec![R2]), R2));
    assert!(!cluster.data().replicas.contains_key(&R1), "the old replica is an orphan if it returns");
    cluster.assert_event("ada declared the in-sync replicas of volume data lost; the replica in n2:fast is used");
}

fn remove_lost(node: NodeId, incarnation: u64) -> Command {
    let new_home = if node == N1 { N2 } else { N1 };
    Command::RemoveNode { node, expected_incarnation: Incarnation(incarnation), new_home, lost: true }
}

#[test]
fn a_node_with_replicas_leaves_only_when_it_is_lost() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    assert_in_use(&cluster.refuse(N1, remove(N2)), "its pools hold replicas of data; migrate them first");
    cluster.accept(N1, remove_lost(N2, 1));
    assert_eq!((cluster.set(), cluster.data().replicas.len()), ((2, 2, vec![R1]), 1));
    assert!(!cluster.state.pools.contains_key(&P2));
    assert_eq!(cluster.last_event(), "n2 was removed from the cluster; one volume lost a replica with it");

    // n3 has a pool and nothing in it.
    cluster.accept(N1, remove(N3));
    assert!(!cluster.state.pools.contains_key(&P3));
}

#[test]
fn a_node_with_the_last_replica_in_sync_stays_even_if_it_is_lost() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    cluster.accept(N1, leave(R2, 2, 1));
    cluster.stop_web(STOP);
    assert_in_use(&cluster.refuse(N2, remove_lost(N1, 1)), "the last in-sync replica of data");

    cluster.accept(N2, detach(3));
    cluster.accept(N2, VolumeCommand::DeleteVolume { volume: DATA, expect: Generation(4) });
    cluster.accept(N2, remove_lost(N1, 1));
    assert_eq!(cluster.state.last_replica_id, ReplicaId(2), "IDs are not reused");
}
