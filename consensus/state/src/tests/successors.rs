//! Pairs that change their nodes, and protect the VM all the time (safety rule 25).

use alloc::string::ToString;

use super::{
    pairs::{SECOND_LIFE, begin_pair, beside_older_nodes, protected},
    world::*,
};
use crate::{
    Command, Outcome, Replace, VmCommand,
    id::{Generation, NodeId, OpId},
    level::LEVEL,
    node::{DrainWish, Facts},
    operation::OperationResult,
    vm::{Desired, Phase, Protection, Terms},
};

fn regroup(op: OpId, expect: u64) -> Command {
    VmCommand::Regroup { vm: WEB, op, expect: Generation(expect) }.into()
}

fn call_off(op: OpId, expect: u64) -> Command {
    VmCommand::CallOff { vm: WEB, op, expect: Generation(expect), reason: "no answer".into() }.into()
}

fn drain(node: NodeId) -> Command {
    Command::DrainNode { node, drain: Some(DrainWish::default()) }
}

/// Protected at generation 2 by n2, with the successor that `command` gives it. Returns the pair and the succession.
fn succeeding(command: Command) -> (World, OpId, OpId) {
    let (mut world, pair) = protected();
    world.accept(N3, command);
    let op = world.web().successor.expect("a successor").op;
    assert_eq!(world.standing(), (Generation(2), running(life(N1, 2))), "a successor has no right");
    (world, pair, op)
}

/// The nodes of the owner and of the secondary that protects.
fn nodes(world: &World) -> (Option<NodeId>, Option<NodeId>) {
    let (owner, secondary) = world.web().rights();
    (owner.map(|it| it.node), secondary.map(|it| it.node))
}

#[test]
fn a_vm_that_moves_is_protected_after_every_entry() {
    for (to, second) in [(N2, N1), (N3, N2)] {
        let (mut world, _, op) = succeeding(begin_move(2, to));
        let exposure = world.web().exposure;
        assert!(matches!(world.web().shown_phase(), Phase::Moving { .. }) && !world.state.departs(WEB));
        world.refuse(to, regroup(op, 2));
        world.refuse(to, arrived(op, 2));

        assert_eq!(world.accept(N1, regroup(op, 2)), Outcome::Owned(Generation(3)));
        assert_eq!((nodes(&world), world.web().home), ((Some(to), Some(second)), to));
        world.refuse(N1, Command::Cancel { op });
        world.refuse(N1, begin_move(3, N1));
        world.refuse(N1, arrived(op, 3));

        assert_eq!(world.accept(to, arrived(op, 3)), Outcome::Owned(Generation(3)));
        assert_eq!(world.result(op), Some(&OperationResult::Succeeded(report())));
        assert_eq!((world.web().successor, world.web().exposure), (None, exposure));
    }
}

#[test]
fn a_secondary_stays_until_its_successor_takes_its_place() {
    let (mut world, pair, op) = succeeding(begin_pair(2, N3));
    assert_eq!(nodes(&world), (Some(N1), Some(N2)));
    world.refuse(N3, take_over(op, 2, SECOND_LIFE));
    world.refuse(N3, begin_pair(2, N3));

    world.accept(N1, regroup(op, 2));
    assert_eq!((nodes(&world), world.web().successor), ((Some(N1), Some(N3)), None));
    world.refuse(N2, take_over(pair, 3, SECOND_LIFE));
    assert_eq!(world.last_event(), "n3 has replaced n2 as the second node of VM web");
}

#[test]
fn of_a_new_pair_and_whatever_ends_the_succession_the_first_counts() {
    let restart = start_with(N3, SECOND_LIFE, Facts::default().with_level(LEVEL));
    let (_, pair, op) = succeeding(begin_move(2, N3));
    let ends = [
        (N2, take_over(pair, 2, SECOND_LIFE), "n2 has taken the VM over"),
        (N1, end_pair(pair, 2), "its pair has ended"),
        (N3, call_off(op, 2), "no answer"),
        (N3, restart, "the daemon of n3 was restarted"),
        (N2, set_desired(Desired::Stopped { force: false }), "to be stopped"),
    ];
    for (by, end, why) in ends {
        let (mut world, ..) = succeeding(begin_move(2, N3));
        world.accept(by, end.clone());
        assert_failed(&world, op, &[why]);
        let generation = world.web().generation.0;
        world.refuse(N1, regroup(op, generation));

        if end.compares().is_some() {
            let (mut world, ..) = succeeding(begin_move(2, N3));
            world.accept(N1, regroup(op, 2));
            world.refuse(by, end);
        }
    }
}

#[test]
fn a_cancelled_move_in_lockstep_ends_at_once_and_leaves_the_pair() {
    let (mut world, pair, op) = succeeding(begin_move(2, N2));
    world.accept(N3, Command::Cancel { op });
    assert_eq!(world.result(op), Some(&OperationResult::Cancelled));
    assert_eq!(world.web().pair.as_ref().map(|it| it.op), Some(pair));
    world.refuse(N1, regroup(op, 2));
}

#[test]
fn the_former_owner_takes_over_from_a_successor_that_does_not_run_the_guest() {
    let (mut world, _, op) = succeeding(begin_move(2, N2));
    world.accept(N1, regroup(op, 2));
    let pair = world.web().pair.as_ref().expect("a pair").op;
    world.accept(N1, take_over(pair, 3, SECOND_LIFE));
    assert_eq!(world.standing(), (Generation(4), running(life(N1, 2))));
    assert_failed(&world, op, &["n1 has taken the VM over"]);
}

#[test]
fn a_successor_that_ends_its_pair_before_the_guest_runs_keeps_to_a_lease() {
    let (mut world, _, op) = succeeding(begin_move(2, N2));
    world.accept(N1, regroup(op, 2));
    let pair = world.web().pair.as_ref().expect("a pair").op;
    world.accept(N2, end_pair(pair, 3));
    assert!(world.web().leased, "if its host dies now, the VM is started elsewhere");
    world.accept(N2, arrived(op, 4));
}

#[test]
fn a_move_waits_for_a_new_secondary() {
    let (mut world, _, first) = succeeding(begin_pair(2, N3));
    let Outcome::Accepted(op) = world.accept(N2, begin_move(2, N3)) else { panic!("a move") };
    assert!(world.state.operations[&op].waits() && !world.state.departs(WEB));
    world.accept(N1, regroup(first, 2));
    world.accept(N1, regroup(op, 3));
    assert_eq!(nodes(&world), (Some(N3), Some(N1)));
}

#[test]
fn a_drained_secondary_goes_without_a_successor_only_when_the_leader_says_so() {
    let (mut world, pair) = protected();
    let dismiss = || Command::from(VmCommand::DismissSecondary { vm: WEB, expect: Generation(2) });
    let refusal = world.refuse(N3, dismiss());
    assert!(refusal.to_string().contains("may stay"), "{refusal}");

    world.accept(N3, drain(N2));
    assert_eq!(world.state.why_replace(world.web()), Some(Replace::Drained));
    assert_eq!(world.state.unwanted_pair(world.web()), None);
    world.accept(N3, dismiss());
    assert_eq!(world.state.unwanted_pair(world.web()), Some(pair));
    assert_eq!(nodes(&world), (Some(N1), Some(N2)), "only the owner knows that it lives");
}

#[test]
fn a_secondary_that_is_not_preferred_stays_until_the_other_one_is_whole() {
    let (mut world, _) = protected();
    let terms = Terms { second_node: Some(N3), ..Terms::default() };
    world.accept(N3, VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms }.into());
    assert_eq!(world.state.why_replace(world.web()), Some(Replace::Prefers(N3)));
    assert_eq!(world.state.unwanted_pair(world.web()), None);
}

#[test]
fn beside_older_nodes_a_pair_ends_before_its_vm_moves() {
    let (mut world, _) = protected();
    beside_older_nodes(&mut world);
    world.refuse(N3, begin_pair(2, N3));
    world.accept(N3, begin_move(2, N2));
    assert!(world.web().successor.is_none() && world.state.departs(WEB));
}

#[test]
fn the_time_without_a_secondary_is_counted() {
    let (mut world, pair) = protected();
    world.now += 9_000;
    world.accept(N1, end_pair(pair, 2));
    world.now += 500;
    world.accept(N3, begin_pair(3, N3));
    let op = world.web().pair.as_ref().expect("a pair").op;
    world.now += 2_000;
    world.accept(N1, VmCommand::Paired { vm: WEB, op, expect: Generation(3) }.into());
    assert_eq!(world.web().exposure.total_ms(world.now + 60_000), 2_500);
}
