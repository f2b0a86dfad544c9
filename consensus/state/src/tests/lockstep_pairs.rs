//! Lockstep pairs: who may take over, and who continues alone.

use super::*;
use crate::{feature_level::SUCCESSORS_SINCE, limits::MIGRATIONS_PER_NODE_MAX};

/// Three daemons of this version; web runs on n1 at generation 1 and is to be protected.
fn lockstep_requested() -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_web();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, claim(0, SECOND_RUN));
    cluster.accept(N3, protect(Protection::Lockstep));
    cluster
}

/// Lowers the level below successors, so that a pair ends before its VM migrates.
pub(super) fn disable_successors(cluster: &mut ClusterStateFixture) {
    cluster.state.level = SUCCESSORS_SINCE - 1;
}

/// The same with n2 as its secondary, at generation 2.
pub(super) fn protected() -> (ClusterStateFixture, OpId) {
    let mut cluster = lockstep_requested();
    let op = cluster.pair_with(1, N2);
    assert_eq!(cluster.accept(N1, paired(op, 1)), ApplyOutcome::NewGeneration(Generation(2)));
    (cluster, op)
}

#[test]
fn a_secondary_takes_over_once_it_protects_and_not_before() {
    let mut cluster = lockstep_requested();
    let op = cluster.pair_with(1, N2);
    assert_eq!(cluster.web().generation, Generation(1), "the owner alone may run it, as before");
    cluster.refuse_with(N2, take_over(op, 1, SECOND_RUN), "has no complete copy yet");
    cluster.refuse(N2, paired(op, 1));

    cluster.accept(N1, paired(op, 1));
    cluster.refuse(N3, take_over(op, 2, SECOND_RUN));
    cluster.refuse(N2, take_over(op, 2, FIRST_RUN));
    assert_eq!(cluster.accept(N2, take_over(op, 2, SECOND_RUN)), ApplyOutcome::NewGeneration(Generation(3)));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N2, 2))));
    assert_eq!((cluster.web().home, &cluster.web().pair), (N2, &None));
    assert_eq!(cluster.last_event(), "n2 takes VM web over from n1: no answer");
}

#[test]
fn first_of_end_pair_and_takeover_wins() {
    let (mut cluster, op) = protected();
    assert_eq!(cluster.accept(N1, end_pair(op, 2)), ApplyOutcome::NewGeneration(Generation(3)));
    assert!(matches!(cluster.refuse(N2, take_over(op, 2, SECOND_RUN)), Refusal::StaleGeneration { .. }));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N1, 2))));

    let (mut cluster, op) = protected();
    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    assert!(matches!(cluster.refuse(N1, end_pair(op, 2)), Refusal::StaleGeneration { .. }));
    assert_eq!(cluster.web_state(), (Generation(3), running(daemon(N2, 2))));
}

#[test]
fn restarted_secondary_has_no_copy() {
    let mut cluster = lockstep_requested();
    let op = cluster.pair_with(1, N2);
    cluster.accept(N2, start_upgraded(N2, SECOND_RUN));
    cluster.refuse_with(N1, paired(op, 1), "the copy is gone");
    cluster.accept(N2, end_pair(op, 1));

    let op = cluster.pair_with(1, N2);
    cluster.accept(N1, paired(op, 1));
    cluster.accept(N2, start_upgraded(N2, Incarnation(3)));
    cluster.refuse(N2, take_over(op, 2, Incarnation(4)));
    cluster.accept(N2, end_pair(op, 2));
}

#[test]
fn lockstep_needs_three_nodes_and_a_vm_that_runs() {
    let mut cluster = lockstep_requested();
    assert!(matches!(cluster.refuse(N3, begin_pair(1, N1)), Refusal::Invalid { .. }), "its own owner");
    cluster.pair_with(1, N2);
    cluster.refuse(N3, begin_pair(1, N3));
    let remove = Command::RemoveNode { node: N2, expected_incarnation: SECOND_RUN, new_home: N1, lost: false };
    cluster.refuse_with(N3, remove, "secondary of VM web");

    let mut cluster = ClusterStateFixture::with_web();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, Command::RemoveNode { node: N3, expected_incarnation: SECOND_RUN, new_home: N1, lost: false });
    cluster.refuse_with(N1, protect(Protection::Lockstep), "lockstep needs 3");
}

#[test]
fn without_successors_pair_ends_before_migration() {
    let (mut cluster, op) = protected();
    disable_successors(&mut cluster);
    let migration = cluster.begin(N1, begin_migration(2, N2));
    assert!(
        cluster.state.awaits_unpairing(WEB) && cluster.web().pair.is_some(),
        "its owner may be dead, and the copy all there is"
    );
    cluster.accept(N1, end_pair(op, 2));
    let under_way = VmOwnershipPhase::Migrating { op: migration, from: daemon(N1, 2), to: daemon(N2, 2) };
    assert_eq!((cluster.web_state(), &cluster.web().pair), ((Generation(3), under_way), &None));
    cluster.refuse(N3, begin_pair(3, N3));

    let (mut cluster, op) = protected();
    disable_successors(&mut cluster);
    let migration = cluster.begin(N1, begin_migration(2, N3));
    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    assert_failed(&cluster, migration, &["n2 took the VM over"]);
}

#[test]
fn queued_migration_survives_pairing() {
    let mut cluster = lockstep_requested_with_data();
    disable_successors(&mut cluster);
    let migration = cluster.begin(N2, migrate_with_data(1, R1, 1));
    cluster.accept(N3, replica_created(R3));
    let op = cluster.pair_with(1, N2);
    cluster.accept(N1, paired(op, 1));
    assert_eq!((cluster.web().generation, cluster.state.queued_migration(WEB)), (Generation(2), Some(migration)));

    cluster.accept(N1, join_set(R3, 2, 2));
    assert!(!cluster.state.awaits_unpairing(WEB));
    cluster.accept(N1, equal(migration, 2, 3));
    assert!(cluster.state.awaits_unpairing(WEB), "everything else is there");
    cluster.accept(N1, end_pair(op, 2));
    let under_way = VmOwnershipPhase::Migrating { op: migration, from: daemon(N1, 2), to: daemon(N3, 2) };
    assert_eq!((cluster.web_state(), &cluster.web().pair), ((Generation(3), under_way), &None));
    assert_eq!(cluster.set().0, 2, "who writes to the volume has not changed");
    cluster.accept(N3, switchover(migration, 3, SECOND_RUN));
}

/// The same as [`lockstep_requested`], and web has the volume `data`, of which n1 and n2 have replicas.
fn lockstep_requested_with_data() -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    cluster.restart_all_at(LEVEL);
    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.accept(N1, claim(0, SECOND_RUN));
    cluster.accept(N3, protect(Protection::Lockstep));
    cluster
}

#[test]
fn replica_stays_until_the_guest_has_resumed_from_it() {
    let mut cluster = lockstep_requested_with_data();
    let op = cluster.pair_with(1, N2);
    cluster.accept(N1, paired(op, 1));
    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    let (_, version, _) = cluster.set();
    let remove = |replica| VolumeCommand::RemoveReplica { volume: DATA, replica, version };
    cluster.refuse_with(N3, remove(R2), "is failing over");
    cluster.clone().accept(N3, remove(R1));
    cluster.accept(N2, leased(3, SECOND_RUN));
    cluster.accept(N3, remove(R2));
}

#[test]
fn secondary_needs_every_volume_in_sync() {
    let mut cluster = lockstep_requested_with_data();
    cluster.refuse_with(N3, begin_pair(1, N3), "n3 has no in-sync replica of volume data");

    let op = cluster.pair_with(1, N2);
    cluster.accept(N1, paired(op, 1));
    let (generation, version, _) = cluster.set();
    cluster.accept(N1, leave(R2, generation, version));
    assert_eq!((cluster.web().generation, &cluster.web().pair), (Generation(3), &None));
    assert_eq!(cluster.last_event(), "VM web continues without protection: volume data is no longer in sync on n2");
    cluster.refuse(N2, take_over(op, 2, SECOND_RUN));
    cluster.refuse(N3, begin_pair(3, N2));

    let (generation, version, _) = cluster.set();
    cluster.accept(N1, join_set(R2, generation, version));
    let op = cluster.pair_with(3, N2);
    cluster.accept(N1, paired(op, 3));
    cluster.accept(N2, take_over(op, 4, SECOND_RUN));
    assert_eq!(cluster.writer(), Some(daemon(N2, 2)), "the writer changed with the owner");
    assert_eq!(cluster.set().0, generation + 1);
}

#[test]
fn a_disk_keeps_its_size_while_a_copy_of_its_guest_may_be_needed() {
    let mut cluster = lockstep_requested_with_data();
    let grow = || Command::from(VolumeCommand::GrowVolume { volume: DATA, size: 20 * GIB });
    let op = cluster.pair_with(1, N2);
    cluster.accept(N1, paired(op, 1));
    cluster.accept(N3, VolumeCommand::GrowVolume { volume: DATA, size: 19 * GIB });
    disable_successors(&mut cluster);
    cluster.refuse_with(N3, grow(), "VM web is in lockstep");

    cluster.accept(N2, take_over(op, 2, SECOND_RUN));
    cluster.refuse_with(N3, grow(), "has just taken over");
    cluster.accept(N2, leased(3, SECOND_RUN));
    assert_eq!(cluster.accept(N3, grow()), ApplyOutcome::Done);
}

#[test]
fn a_vm_whose_volumes_are_on_one_node_cannot_be_in_lockstep() {
    let mut cluster = lockstep_requested_with_data();
    let (_, version, _) = cluster.set();
    cluster.accept(N3, VolumeCommand::RemoveReplica { volume: DATA, replica: R2, version });
    cluster.refuse_with(N3, protect(Protection::Lockstep), "but found data in n1:fast; `pollux volume replica add");
}

#[test]
fn only_due_migrations_end_their_pairs() {
    let (mut cluster, _) = protected();
    disable_successors(&mut cluster);
    let mut names = vec![WEB];
    for name in ["a", "b", "c"] {
        let vm = cluster.run_vm(spec(name), N1);
        cluster.accept(
            N3,
            VmCommand::SetProtection { vm, protection: Protection::Lockstep, policy: LockstepPolicy::default() },
        );
        cluster.accept(N3, VmCommand::BeginPair { vm, expect: Generation(1), to: N2 });
        names.push(vm);
    }
    for vm in &names {
        cluster.accept(N1, migrate_vm(*vm, cluster.state.vms[vm].generation.0, N3, migration_options(300)));
    }
    let departing: Vec<_> = names.iter().copied().filter(|vm| cluster.state.awaits_unpairing(*vm)).collect();
    assert_eq!(departing, names[..MIGRATIONS_PER_NODE_MAX], "the others keep their protection until their turn comes");
}

#[test]
fn lockstep_options_are_validated() {
    let mut cluster = lockstep_requested();
    let request = |max_latency_ms, max_throttle_percent| {
        let policy = LockstepPolicy { max_latency_ms, max_throttle_percent, preferred_secondary: None };
        Command::from(VmCommand::SetProtection { vm: WEB, protection: Protection::Lockstep, policy })
    };
    for (bad, why) in [
        (request(Some(0), None), "1 to 10000 ms"),
        (request(Some(10_001), None), "not 10001"),
        (request(None, Some(0)), "1 to 99 %"),
        (request(None, Some(100)), "not 100 %"),
    ] {
        cluster.refuse_with(N3, bad, why);
    }
    cluster.accept(N3, request(Some(20), Some(50)));
    let kept = cluster.state.vms[&WEB].lockstep_policy;
    assert_eq!(
        kept,
        LockstepPolicy { max_latency_ms: Some(20), max_throttle_percent: Some(50), preferred_secondary: None }
    );
    cluster.accept(N3, request(None, None));
    assert_eq!(cluster.state.vms[&WEB].lockstep_policy, LockstepPolicy::default(), "the last request wins");
}

#[test]
fn preferred_secondary_makes_other_pair_unwanted() {
    let mut cluster = lockstep_requested();
    let prefer = |node| {
        let policy = LockstepPolicy { preferred_secondary: Some(node), ..LockstepPolicy::default() };
        Command::from(VmCommand::SetProtection { vm: WEB, protection: Protection::Lockstep, policy })
    };
    cluster.refuse_with(N3, prefer(N1), "choose another node");

    let expect = cluster.state.vms[&WEB].generation;
    cluster.accept(N1, VmCommand::BeginPair { vm: WEB, expect, to: N2 });
    cluster.accept(N3, prefer(N2));
    assert_eq!(cluster.web().unwanted_pair, None);
    cluster.accept(N3, prefer(N3));
    assert_eq!(cluster.web().unwanted_pair, cluster.web().pair.as_ref().map(|pair| pair.op));
}

#[test]
fn leader_dismisses_only_an_initial_copy() {
    let dismiss = || Command::from(VmCommand::DismissSecondary { vm: WEB, expect: Generation(1) });
    let mut cluster = lockstep_requested();
    let op = cluster.pair_with(1, N2);
    cluster.accept(N3, dismiss());
    cluster.refuse(N1, paired(op, 1));
    cluster.pair_with(1, N3);

    let (mut cluster, _) = protected();
    cluster.refuse(N3, dismiss());
}
