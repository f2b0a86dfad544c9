//! Replacing a node of a pair while the VM stays protected (safety rule 25).

use super::{
    lockstep_pairs::{disable_successors, protected},
    *,
};
use crate::ReplaceSecondaryReason;

fn regroup(op: OpId, expect: u64) -> Command {
    VmCommand::PromoteSuccessor { vm: WEB, op, expect: Generation(expect) }.into()
}

fn call_off(op: OpId, expect: u64) -> Command {
    VmCommand::AbortSuccession { vm: WEB, op, expect: Generation(expect), reason: "no answer".into() }.into()
}

fn drain(node: NodeId) -> Command {
    Command::DrainNode { node, drain: Some(DrainSpec::default()) }
}

/// Protected at generation 2 by n2, with the successor that `command` gives it. Returns the pair and the succession.
fn with_successor(command: Command) -> (ClusterStateFixture, OpId, OpId) {
    let (mut cluster, pair) = protected();
    cluster.accept(N3, command);
    let op = cluster.web().successor.expect("a successor").op;
    assert_eq!(cluster.web_state(), (Generation(2), running(daemon(N1, 2))), "a successor has no right");
    (cluster, pair, op)
}

/// The nodes of the owner and of the secondary that protects.
fn nodes(cluster: &ClusterStateFixture) -> (Option<NodeId>, Option<NodeId>) {
    let (owner, secondary) = cluster.web().owner_and_secondary();
    (owner.map(|owner| owner.node), secondary.map(|secondary| secondary.node))
}

#[test]
fn migrating_vm_is_protected_after_every_entry() {
    for (to, second) in [(N2, N1), (N3, N2)] {
        let (mut cluster, _, op) = with_successor(begin_migration(2, to));
        let exposure = cluster.web().unprotected_time;
        assert!(
            matches!(cluster.web().display_phase(), VmOwnershipPhase::Migrating { .. })
                && !cluster.state.awaits_unpairing(WEB)
        );
        cluster.refuse(to, regroup(op, 2));
        cluster.refuse(to, arrived(op, 2));

        assert_eq!(cluster.accept(N1, regroup(op, 2)), ApplyOutcome::NewGeneration(Generation(3)));
        assert_eq!((nodes(&cluster), cluster.web().home), ((Some(to), Some(second)), to));
        cluster.refuse(N1, Command::Cancel { op });
        cluster.refuse(N1, begin_migration(3, N1));
        cluster.refuse(N1, arrived(op, 3));

        assert_eq!(cluster.accept(to, arrived(op, 3)), ApplyOutcome::NewGeneration(Generation(3)));
        assert_eq!(cluster.result(op), Some(&OperationResult::Succeeded(report())));
        assert_eq!((cluster.web().successor, cluster.web().unprotected_time), (None, exposure));
    }
}

#[test]
fn a_secondary_stays_until_its_successor_takes_its_place() {
    let (mut cluster, pair, op) = with_successor(begin_pair(2, N3));
    assert_eq!(nodes(&cluster), (Some(N1), Some(N2)));
    cluster.refuse(N3, take_over(op, 2, SECOND_RUN));
    cluster.refuse(N3, begin_pair(2, N3));

    cluster.accept(N1, regroup(op, 2));
    assert_eq!((nodes(&cluster), cluster.web().successor), ((Some(N1), Some(N3)), None));
    cluster.refuse(N2, take_over(pair, 3, SECOND_RUN));
    assert_eq!(cluster.last_event(), "n3 has replaced n2 as the secondary of VM web");
}

#[test]
fn first_of_regroup_and_abort_wins() {
    let restart = start_upgraded(N3, SECOND_RUN);
    let (_, pair, op) = with_successor(begin_migration(2, N3));
    let ends = [
        (N2, take_over(pair, 2, SECOND_RUN), "n2 has taken the VM over"),
        (N1, end_pair(pair, 2), "its pair has ended"),
        (N3, call_off(op, 2), "no answer"),
        (N3, restart, "the daemon of n3 was restarted"),
        (N2, set_desired(STOP), "is being stopped"),
    ];
    for (by, end, why) in ends {
        let (mut cluster, ..) = with_successor(begin_migration(2, N3));
        cluster.accept(by, end.clone());
        assert_failed(&cluster, op, &[why]);
        let generation = cluster.web().generation.0;
        cluster.refuse(N1, regroup(op, generation));

        if end.expected_generation().is_some() {
            let (mut cluster, ..) = with_successor(begin_migration(2, N3));
            cluster.accept(N1, regroup(op, 2));
            cluster.refuse(by, end);
        }
    }
}

#[test]
fn cancelled_lockstep_migration_keeps_the_pair() {
    let (mut cluster, pair, op) = with_successor(begin_migration(2, N2));
    cluster.accept(N3, Command::Cancel { op });
    assert_eq!(cluster.result(op), Some(&OperationResult::Cancelled));
    assert_eq!(cluster.web().pair.as_ref().map(|pair| pair.op), Some(pair));
    cluster.refuse(N1, regroup(op, 2));
}

#[test]
fn the_former_owner_takes_over_from_a_successor_that_does_not_run_the_guest() {
    let (mut cluster, _, op) = with_successor(begin_migration(2, N2));
    cluster.accept(N1, regroup(op, 2));
    let pair = cluster.pair_op();
    cluster.accept(N1, take_over(pair, 3, SECOND_RUN));
    assert_eq!(cluster.web_state(), (Generation(4), running(daemon(N1, 2))));
    assert_failed(&cluster, op, &["n1 has taken the VM over"]);
}

#[test]
fn successor_that_ends_its_pair_early_is_leased() {
    let (mut cluster, _, op) = with_successor(begin_migration(2, N2));
    cluster.accept(N1, regroup(op, 2));
    let pair = cluster.pair_op();
    cluster.accept(N2, end_pair(pair, 3));
    assert!(cluster.web().committed_to_lease, "if its host dies now, the VM is started elsewhere");
    cluster.accept(N2, arrived(op, 4));
}

#[test]
fn migration_waits_for_a_new_secondary() {
    let (mut cluster, _, first) = with_successor(begin_pair(2, N3));
    let op = cluster.begin(N2, begin_migration(2, N3));
    assert!(cluster.state.operations[&op].is_queued() && !cluster.state.awaits_unpairing(WEB));
    cluster.accept(N1, regroup(first, 2));
    cluster.accept(N1, regroup(op, 3));
    assert_eq!(nodes(&cluster), (Some(N3), Some(N1)));
}

#[test]
fn drained_secondary_stays_until_dismissed() {
    let (mut cluster, pair) = protected();
    let dismiss = || Command::from(VmCommand::DismissSecondary { vm: WEB, expect: Generation(2) });
    cluster.refuse_with(N3, dismiss(), "may stay");

    cluster.accept(N3, drain(N2));
    assert_eq!(cluster.state.reason_to_replace_secondary(cluster.web()), Some(ReplaceSecondaryReason::Drained));
    assert_eq!(cluster.state.unwanted_pair(cluster.web()), None);
    cluster.accept(N3, dismiss());
    assert_eq!(cluster.state.unwanted_pair(cluster.web()), Some(pair));
    assert_eq!(nodes(&cluster), (Some(N1), Some(N2)), "only the owner knows that it is alive");
}

#[test]
fn secondary_stays_until_preferred_one_is_synced() {
    let (mut cluster, _) = protected();
    let policy = LockstepPolicy { preferred_secondary: Some(N3), ..LockstepPolicy::default() };
    cluster.accept(N3, VmCommand::SetProtection { vm: WEB, protection: Protection::Lockstep, policy });
    assert_eq!(cluster.state.reason_to_replace_secondary(cluster.web()), Some(ReplaceSecondaryReason::Prefers(N3)));
    assert_eq!(cluster.state.unwanted_pair(cluster.web()), None);
}

#[test]
fn older_level_ends_the_pair_before_migration() {
    let (mut cluster, _) = protected();
    disable_successors(&mut cluster);
    cluster.refuse(N3, begin_pair(2, N3));
    cluster.accept(N3, begin_migration(2, N2));
    assert!(cluster.web().successor.is_none() && cluster.state.awaits_unpairing(WEB));
}

#[test]
fn the_time_without_a_secondary_is_counted() {
    let (mut cluster, pair) = protected();
    cluster.now += 9_000;
    cluster.accept(N1, end_pair(pair, 2));
    cluster.now += 500;
    let op = cluster.pair_with(3, N3);
    cluster.now += 2_000;
    cluster.accept(N1, paired(op, 3));
    assert_eq!(cluster.web().unprotected_time.total_ms(cluster.now + 60_000), 2_500);
}
