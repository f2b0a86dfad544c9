//! Lockstep: who may take a VM over, and who goes on alone.

use alloc::{string::ToString, vec, vec::Vec};

use super::world::*;
use crate::{
    Command, Outcome, Refusal, VmCommand, VolumeCommand,
    id::{Generation, Incarnation, NodeId, OpId},
    level::{LEVEL, SUCCESSORS_SINCE},
    limits::MOVES_PER_NODE_MAX,
    node::Facts,
    vm::{Desired, Phase, Protection, Terms},
};

pub(super) const SECOND_LIFE: Incarnation = Incarnation(2);

/// Three daemons of this version; web runs on n1 at generation 1 and is to be protected.
fn wanted() -> World {
    let mut world = World::with_web();
    for node in [N1, N2, N3] {
        world.accept(node, start_with(node, FIRST_LIFE, Facts::default().with_level(LEVEL)));
    }
    world.accept(N1, claim(0, SECOND_LIFE));
    world.accept(N3, VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms: Terms::default() }.into());
    world
}

/// The cluster knows no successors: a pair ends before its VM moves.
pub(super) fn beside_older_nodes(world: &mut World) {
    world.state.level = SUCCESSORS_SINCE - 1;
}

fn begin(world: &mut World, expect: u64, to: NodeId) -> OpId {
    world.accept(N3, begin_pair(expect, to));
    world.web().pair.as_ref().expect("a pair").op
}

pub(super) fn begin_pair(expect: u64, to: NodeId) -> Command {
    VmCommand::BeginPair { vm: WEB, expect: Generation(expect), to }.into()
}

fn paired(op: OpId, expect: u64) -> Command {
    VmCommand::Paired { vm: WEB, op, expect: Generation(expect) }.into()
}

/// The same with n2 as its secondary, at generation 2.
pub(super) fn protected() -> (World, OpId) {
    let mut world = wanted();
    let op = begin(&mut world, 1, N2);
    assert_eq!(world.accept(N1, paired(op, 1)), Outcome::Owned(Generation(2)));
    (world, op)
}

#[test]
fn a_secondary_takes_over_once_it_protects_and_not_before() {
    let mut world = wanted();
    let op = begin(&mut world, 1, N2);
    assert_eq!(world.web().generation, Generation(1), "the owner alone may run it, as before");
    let refusal = world.refuse(N2, take_over(op, 1, SECOND_LIFE));
    assert!(refusal.to_string().contains("has no complete copy yet"), "{refusal}");
    world.refuse(N2, paired(op, 1));

    world.accept(N1, paired(op, 1));
    world.refuse(N3, take_over(op, 2, SECOND_LIFE));
    world.refuse(N2, take_over(op, 2, FIRST_LIFE));
    assert_eq!(world.accept(N2, take_over(op, 2, SECOND_LIFE)), Outcome::Owned(Generation(3)));
    assert_eq!(world.standing(), (Generation(3), running(life(N2, 2))));
    assert_eq!((world.web().home, &world.web().pair), (N2, &None));
    assert_eq!(world.last_event(), "n2 takes VM web over from n1: no answer");
}

#[test]
fn of_going_alone_and_a_takeover_the_first_counts() {
    let (mut world, op) = protected();
    assert_eq!(world.accept(N1, end_pair(op, 2)), Outcome::Owned(Generation(3)));
    assert!(matches!(world.refuse(N2, take_over(op, 2, SECOND_LIFE)), Refusal::Generation { .. }));
    assert_eq!(world.standing(), (Generation(3), running(life(N1, 2))));

    let (mut world, op) = protected();
    world.accept(N2, take_over(op, 2, SECOND_LIFE));
    assert!(matches!(world.refuse(N1, end_pair(op, 2)), Refusal::Generation { .. }));
    assert_eq!(world.standing(), (Generation(3), running(life(N2, 2))));
}

#[test]
fn a_secondary_that_was_restarted_holds_nothing() {
    let mut world = wanted();
    let op = begin(&mut world, 1, N2);
    world.accept(N2, start_with(N2, SECOND_LIFE, Facts::default().with_level(LEVEL)));
    let refusal = world.refuse(N1, paired(op, 1));
    assert!(refusal.to_string().contains("the copy is gone"), "{refusal}");
    world.accept(N2, end_pair(op, 1));

    let op = begin(&mut world, 1, N2);
    world.accept(N1, paired(op, 1));
    world.accept(N2, start_with(N2, Incarnation(3), Facts::default().with_level(LEVEL)));
    world.refuse(N2, take_over(op, 2, Incarnation(4)));
    world.accept(N2, end_pair(op, 2));
}

#[test]
fn lockstep_needs_three_nodes_and_a_vm_that_runs() {
    let mut world = wanted();
    assert!(matches!(world.refuse(N3, begin_pair(1, N1)), Refusal::Invalid { .. }), "its own owner");
    begin(&mut world, 1, N2);
    world.refuse(N3, begin_pair(1, N3));
    let remove = Command::RemoveNode { node: N2, after: SECOND_LIFE, heir: N1, lost: false };
    assert!(world.refuse(N3, remove).to_string().contains("secondary of VM web"));

    let mut world = World::with_web();
    for node in [N1, N2, N3] {
        world.accept(node, start_with(node, FIRST_LIFE, Facts::default().with_level(LEVEL)));
    }
    world.accept(N1, Command::RemoveNode { node: N3, after: SECOND_LIFE, heir: N1, lost: false });
    let refusal = world
        .refuse(N1, VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms: Terms::default() }.into());
    assert!(refusal.to_string().contains("lockstep needs 3"), "{refusal}");
}

#[test]
fn a_pair_and_a_move_never_meet() {
    let (mut world, op) = protected();
    beside_older_nodes(&mut world);
    let Outcome::Accepted(moves) = world.accept(N1, begin_move(2, N2)) else { panic!("accepted") };
    assert!(world.state.departs(WEB) && world.web().pair.is_some(), "its owner may be dead, and the copy all there is");
    world.accept(N1, end_pair(op, 2));
    let under_way = Phase::Moving { op: moves, from: life(N1, 2), to: life(N2, 2) };
    assert_eq!((world.standing(), &world.web().pair), ((Generation(3), under_way), &None));
    world.refuse(N3, begin_pair(3, N3));

    let (mut world, op) = protected();
    beside_older_nodes(&mut world);
    let Outcome::Accepted(moves) = world.accept(N1, begin_move(2, N3)) else { panic!("accepted") };
    world.accept(N2, take_over(op, 2, SECOND_LIFE));
    assert_failed(&world, moves, &["n2 took the VM over"]);
}

#[test]
fn a_move_that_waits_waits_for_the_same_guest_when_that_is_protected_meanwhile() {
    let mut world = wanted_on_data();
    beside_older_nodes(&mut world);
    let Outcome::Accepted(moves) = world.accept(N2, move_with_data(1, R1, 1)) else { panic!("accepted") };
    world.accept(N3, made(R3));
    let op = begin(&mut world, 1, N2);
    world.accept(N1, paired(op, 1));
    assert_eq!((world.web().generation, world.state.waiting_move_of(WEB)), (Generation(2), Some(moves)));

    world.accept(N1, join_set(R3, 2, 2));
    assert!(!world.state.departs(WEB));
    world.accept(N1, equal(moves, 2, 3));
    assert!(world.state.departs(WEB), "everything else is there");
    world.accept(N1, end_pair(op, 2));
    let under_way = Phase::Moving { op: moves, from: life(N1, 2), to: life(N3, 2) };
    assert_eq!((world.standing(), &world.web().pair), ((Generation(3), under_way), &None));
    assert_eq!(world.set().0, 2, "who writes to the volume has not changed");
    world.accept(N3, switchover(moves, 3, SECOND_LIFE));
}

/// The same as [`wanted`], and web has the volume `data`, of which n1 and n2 have replicas.
fn wanted_on_data() -> World {
    let mut world = World::with_web_on_data();
    for node in [N1, N2, N3] {
        world.accept(node, start_with(node, FIRST_LIFE, Facts::default().with_level(LEVEL)));
    }
    world.accept(N1, set_desired(Desired::Running));
    world.accept(N1, claim(0, SECOND_LIFE));
    world.accept(N3, VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms: Terms::default() }.into());
    world
}

#[test]
fn a_secondary_has_each_volume_in_sync_or_is_none_any_more() {
    let mut world = wanted_on_data();
    let refusal = world.refuse(N3, begin_pair(1, N3));
    assert!(refusal.to_string().contains("n3 has no replica of volume data that is in sync"), "{refusal}");

    let op = begin(&mut world, 1, N2);
    world.accept(N1, paired(op, 1));
    let (generation, version, _) = world.set();
    world.accept(N1, leave(R2, generation, version));
    assert_eq!((world.web().generation, &world.web().pair), (Generation(3), &None));
    assert_eq!(world.last_event(), "VM web goes on without protection: volume data is no longer in sync on n2");
    world.refuse(N2, take_over(op, 2, SECOND_LIFE));
    world.refuse(N3, begin_pair(3, N2));

    let (generation, version, _) = world.set();
    world.accept(N1, join_set(R2, generation, version));
    let op = begin(&mut world, 3, N2);
    world.accept(N1, paired(op, 3));
    world.accept(N2, take_over(op, 4, SECOND_LIFE));
    assert_eq!(world.writer(), Some(life(N2, 2)), "the right to write has gone over with the VM");
    assert_eq!(world.set().0, generation + 1);
}

#[test]
fn a_disk_keeps_its_size_while_a_copy_of_its_guest_may_be_needed() {
    let mut world = wanted_on_data();
    let grow = || Command::from(VolumeCommand::GrowVolume { volume: DATA, size: 20 * GIB });
    let op = begin(&mut world, 1, N2);
    world.accept(N1, paired(op, 1));
    world.accept(N3, VolumeCommand::GrowVolume { volume: DATA, size: 19 * GIB }.into());
    beside_older_nodes(&mut world);
    let refusal = world.refuse(N3, grow());
    assert!(refusal.to_string().contains("VM web is in lockstep"), "{refusal}");

    world.accept(N2, take_over(op, 2, SECOND_LIFE));
    let refusal = world.refuse(N3, grow());
    assert!(refusal.to_string().contains("has just taken it over"), "{refusal}");
    world.accept(N2, VmCommand::Leased { vm: WEB, expect: Generation(3), incarnation: SECOND_LIFE }.into());
    assert_eq!(world.accept(N3, grow()), Outcome::Done);
}

#[test]
fn a_vm_whose_volumes_are_on_one_node_cannot_be_in_lockstep() {
    let mut world = wanted_on_data();
    let (_, version, _) = world.set();
    world.accept(N3, VolumeCommand::RemoveReplica { volume: DATA, replica: R2, version }.into());
    let refusal = world
        .refuse(N3, VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms: Terms::default() }.into());
    assert!(refusal.to_string().contains("and there is data in n1:fast; `pollux volume replica add"), "{refusal}");
}

#[test]
fn no_more_vms_part_from_their_second_nodes_than_can_move() {
    let (mut world, _) = protected();
    beside_older_nodes(&mut world);
    let mut names = vec![WEB];
    for name in ["a", "b", "c"] {
        let Outcome::Created(vm) = world.accept(N1, create(name, N1, Desired::Running)) else { panic!("created") };
        let of = |command: VmCommand| Command::from(command);
        let expect = Generation(0);
        world.accept(N1, of(VmCommand::Claim { vm, expect, incarnation: SECOND_LIFE }));
        world.accept(N3, of(VmCommand::Protect { vm, protection: Protection::Lockstep, terms: Terms::default() }));
        world.accept(N3, of(VmCommand::BeginPair { vm, expect: Generation(1), to: N2 }));
        names.push(vm);
    }
    for vm in &names {
        let expect = world.state.vms[vm].generation;
        let (to, wishes, along) = (N3, wishes(300), vec![]);
        world.accept(N1, VmCommand::BeginMove { vm: *vm, expect, to, wishes, along }.into());
    }
    let departing: Vec<_> = names.iter().copied().filter(|vm| world.state.departs(*vm)).collect();
    assert_eq!(departing, names[..MOVES_PER_NODE_MAX], "the others keep their protection until their turn comes");
}

#[test]
fn what_lockstep_is_to_keep_to_is_held_against_its_limits() {
    let mut world = wanted();
    let wish = |max_latency_ms, max_held_back_percent| {
        let terms = Terms { max_latency_ms, max_held_back_percent, second_node: None };
        Command::from(VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms })
    };
    for (bad, why) in [
        (wish(Some(0), None), "1 to 10000 ms"),
        (wish(Some(10_001), None), "not 10001"),
        (wish(None, Some(0)), "1 to 99 %"),
        (wish(None, Some(100)), "not 100 %"),
    ] {
        let refusal = world.refuse(N3, bad).to_string();
        assert!(refusal.contains(why), "{refusal}");
    }
    world.accept(N3, wish(Some(20), Some(50)));
    let kept = world.state.vms[&WEB].terms;
    assert_eq!(kept, Terms { max_latency_ms: Some(20), max_held_back_percent: Some(50), second_node: None });
    world.accept(N3, wish(None, None));
    assert_eq!(world.state.vms[&WEB].terms, Terms::default(), "the last wish counts");
}

#[test]
fn a_user_chooses_the_second_node_and_the_pair_with_another_one_leaves() {
    let mut world = wanted();
    let beside = |node| {
        let terms = Terms { second_node: Some(node), ..Terms::default() };
        Command::from(VmCommand::Protect { vm: WEB, protection: Protection::Lockstep, terms })
    };
    let refusal = world.refuse(N3, beside(N1)).to_string();
    assert!(refusal.contains("choose another node"), "{refusal}");

    let expect = world.state.vms[&WEB].generation;
    world.accept(N1, VmCommand::BeginPair { vm: WEB, expect, to: N2 }.into());
    world.accept(N3, beside(N2));
    assert_eq!(world.web().unwanted_pair, None);
    world.accept(N3, beside(N3));
    assert_eq!(world.web().unwanted_pair, world.web().pair.as_ref().map(|pair| pair.op));
}

#[test]
fn the_leader_ends_a_first_copy_unless_it_has_come_to_protect() {
    let dismiss = || Command::from(VmCommand::DismissSecondary { vm: WEB, expect: Generation(1) });
    let mut world = wanted();
    let op = begin(&mut world, 1, N2);
    world.accept(N3, dismiss());
    world.refuse(N1, paired(op, 1));
    begin(&mut world, 1, N3);

    let (mut world, _) = protected();
    world.refuse(N3, dismiss());
}
