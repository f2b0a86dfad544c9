//! VMs that are started elsewhere when their host dies: who says what first.

use alloc::{string::ToString, vec};

use super::world::*;
use crate::{
    Command, Outcome, Place, Refusal, VmCommand,
    failover::Silence,
    id::{Generation, Incarnation, NodeId},
    level::{IN_VAIN_SINCE, LEASES_IN_MOVES_SINCE, LEVEL},
    node::Facts,
    vm::{Desired, Protection, StopCause, Terms},
};

const SECOND_LIFE: Incarnation = Incarnation(2);

fn protect(protection: Protection) -> Command {
    VmCommand::Protect { vm: WEB, protection, terms: Terms::default() }.into()
}

pub(super) fn leased(expect: u64, incarnation: Incarnation) -> Command {
    VmCommand::Leased { vm: WEB, expect: Generation(expect), incarnation }.into()
}

pub(super) fn restart(expect: u64, to: NodeId) -> Command {
    VmCommand::Restart { vm: WEB, expect: Generation(expect), to, term: 0, silence: Silence::default() }.into()
}

/// Three daemons of this version; web runs on n1 at generation 1 and is to survive that.
pub(super) fn wanted() -> World {
    let mut world = World::with_web();
    for node in [N1, N2, N3] {
        world.accept(node, start_with(node, FIRST_LIFE, Facts::default().with_level(LEVEL)));
    }
    world.accept(N1, claim(0, SECOND_LIFE));
    world.accept(N3, protect(Protection::Restart));
    world
}

#[test]
fn a_vm_is_started_elsewhere_only_once_its_owner_said_that_it_keeps_to_a_lease() {
    let mut world = wanted();
    assert!(world.web().is_at_risk());
    let refusal = world.refuse(N2, restart(1, N2));
    assert!(refusal.to_string().contains("without a lease"), "{refusal}");
    world.refuse(N2, leased(1, SECOND_LIFE));
    world.refuse(N1, leased(1, FIRST_LIFE));
    assert_eq!(world.accept(N1, leased(1, SECOND_LIFE)), Outcome::Owned(Generation(1)));
    assert!(!world.web().is_at_risk());

    world.refuse(N2, restart(1, N1));
    assert_eq!(world.accept(N2, restart(1, N2)), Outcome::Owned(Generation(2)));
    assert_eq!(world.standing(), (Generation(2), stopped(StopCause::HostLost("n1 fell silent".to_string()))));
    assert_eq!((world.web().home, world.web().desired), (N2, Desired::Running));
    assert_eq!(world.last_event(), "n1 fell silent: VM web is started on n2");
    assert!(matches!(world.refuse(N1, claim(1, SECOND_LIFE)), Refusal::Generation { .. }), "n1 comes back");
    world.accept(N2, claim(2, SECOND_LIFE));

    // The new owner knows that it needs a lease, or it would not have known of the generation it claimed.
    assert_eq!(world.accept(N1, restart(3, N3)), Outcome::Owned(Generation(4)));
}

#[test]
fn a_vm_that_moves_is_started_elsewhere_once_its_owner_keeps_to_a_lease() {
    let moving = |level| {
        let mut world = wanted();
        world.state.level = level;
        let Outcome::Accepted(op) = world.accept(N3, begin_move(1, N2)) else { panic!("a move has an operation") };
        (world, op)
    };
    let (mut world, op) = moving(LEVEL);
    world.refuse(N3, restart(1, N3));
    world.refuse(N2, leased(1, SECOND_LIFE));
    world.accept(N1, leased(1, SECOND_LIFE));
    world.accept(N3, restart(1, N3));
    assert_failed(&world, op, &["n1 fell silent"]);
    assert_eq!(world.web().home, N3);

    let (mut world, _) = moving(LEASES_IN_MOVES_SINCE - 1);
    world.refuse(N1, leased(1, SECOND_LIFE));
}

#[test]
fn a_lease_counted_in_another_term_starts_nothing() {
    let mut world = wanted();
    world.accept(N1, leased(1, SECOND_LIFE));
    let proposal = world.proposal(N2, restart(1, N2));
    let applied = world.state.apply(Place { index: 1_000, term: 5 }, &proposal);
    let Outcome::Refused(refusal) = applied.outcome else { panic!("{applied:?}") };
    assert!(refusal.to_string().contains("waited for in term 0, and this is term 5"), "{refusal}");
}

#[test]
fn a_vm_without_protection_or_wanted_stopped_stays_where_it_is() {
    let mut world = wanted();
    world.accept(N1, leased(1, SECOND_LIFE));
    world.accept(N3, protect(Protection::None));
    world.refuse(N2, restart(1, N2));
    // Its owner runs it without a lease since, and has to say anew that it keeps to one.
    world.accept(N3, protect(Protection::Restart));
    world.refuse(N2, restart(1, N2));
    world.accept(N1, leased(1, SECOND_LIFE));
    world.accept(N3, set_desired(Desired::Stopped { force: false }));
    world.refuse(N2, restart(1, N2));
}

#[test]
fn an_owner_whose_secondary_went_on_without_a_lease_says_it_anew() {
    let mut world = wanted();
    world.accept(N1, leased(1, SECOND_LIFE));
    world.accept(N3, protect(Protection::Lockstep));
    world.accept(N3, VmCommand::BeginPair { vm: WEB, expect: Generation(1), to: N2 }.into());
    let op = world.web().pair.as_ref().expect("a pair").op;
    world.accept(N1, VmCommand::Paired { vm: WEB, op, expect: Generation(1) }.into());
    let refusal = world.refuse(N3, restart(2, N3));
    assert!(refusal.to_string().contains("a second node has all of it"), "{refusal}");
    world.refuse(N1, leased(2, SECOND_LIFE));

    world.accept(N1, end_pair(op, 2));
    world.refuse(N3, restart(3, N3));
    world.accept(N1, leased(3, SECOND_LIFE));
    world.accept(N3, restart(3, N3));
}

/// Its host is dead, and its second node was restarted a moment before.
#[test]
fn a_vm_that_nobody_can_take_over_is_started_elsewhere() {
    let paired = || {
        let mut world = wanted();
        world.accept(N3, protect(Protection::Lockstep));
        world.accept(N3, VmCommand::BeginPair { vm: WEB, expect: Generation(1), to: N2 }.into());
        let op = world.web().pair.as_ref().expect("a pair").op;
        world.accept(N1, VmCommand::Paired { vm: WEB, op, expect: Generation(1) }.into());
        (world, op)
    };
    let (mut world, op) = paired();
    world.refuse(N3, end_pair(op, 2));
    assert_eq!(world.accept(N2, end_pair(op, 2)), Outcome::Owned(Generation(3)));
    assert_eq!(world.last_event(), "VM web has no second node any more: no answer");
    assert_eq!(world.accept(N3, restart(3, N3)), Outcome::Owned(Generation(4)));

    // The owner's daemon was restarted, too, and its host died before that said anything of the guest.
    let (mut world, op) = paired();
    world.accept(N1, start_with(N1, SECOND_LIFE, Facts::default().with_level(LEVEL)));
    assert_eq!(world.accept(N2, end_pair(op, 2)), Outcome::Owned(Generation(3)));
    assert_eq!(world.accept(N3, restart(3, N3)), Outcome::Owned(Generation(4)));

    let (mut world, op) = paired();
    world.state.level = IN_VAIN_SINCE - 1;
    world.refuse(N2, end_pair(op, 2));
}

#[test]
fn one_that_does_not_start_gets_another_home() {
    let mut world = wanted();
    let cause = StopCause::StartFailed("no kernel".to_string());
    world.accept(N1, release(1, SECOND_LIFE, cause.clone()));
    assert_eq!(world.accept(N2, restart(2, N2)), Outcome::Owned(Generation(2)));
    assert_eq!((world.web().home, world.standing()), (N2, (Generation(2), stopped(cause))));
    assert_eq!(world.web().failed_starts, 1, "its pauses go on to grow");
    assert_eq!(world.last_event(), "n1 does not start it: VM web is started on n2");
}

#[test]
fn it_needs_three_nodes_and_two_replicas() {
    let mut world = World::with_web_on_data();
    for node in [N1, N2, N3] {
        world.accept(node, start_with(node, FIRST_LIFE, Facts::default().with_level(LEVEL)));
    }
    world.accept(N3, protect(Protection::Restart));
    world.accept(N3, Command::Volume(crate::VolumeCommand::RemoveReplica { volume: DATA, replica: R2, version: 1 }));
    let refusal = world.refuse(N3, protect(Protection::Restart));
    assert!(refusal.to_string().contains("there is one of data only"), "{refusal}");
    let lonely = world.state.on_one_node_only(&world.web().spec).map(|volume| volume.id);
    assert_eq!(lonely.collect::<vec::Vec<_>>(), vec![DATA]);
}

#[test]
fn what_a_silent_host_has_of_the_volumes_is_not_waited_for() {
    let mut world = World::with_web_writing();
    for node in [N1, N2, N3] {
        world.accept(node, start_with(node, FIRST_LIFE, Facts::default().with_level(LEVEL)));
    }
    world.accept(N1, claim(1, SECOND_LIFE));
    world.accept(N3, protect(Protection::Restart));
    world.accept(N1, leased(2, SECOND_LIFE));
    assert_eq!(world.set().2, [R1, R2]);
    world.accept(N3, restart(2, N2));
    assert_eq!((world.set().2, world.data().authority), (vec![R2], R2));
    world.accept(N2, claim(3, SECOND_LIFE));

    // The last one in sync stays: nobody else has everything.
    world.accept(N2, leased(4, SECOND_LIFE));
    world.accept(N3, restart(4, N3));
    assert_eq!(world.set().2, [R2]);
}

#[test]
fn the_next_life_of_an_owner_goes_on_with_the_guest_that_it_left() {
    let mut world = wanted();
    let go_on = |expect, incarnation| VmCommand::Continue { vm: WEB, expect: Generation(expect), incarnation }.into();
    assert!(matches!(world.refuse(N1, go_on(1, SECOND_LIFE)), Refusal::WrongPhase { .. }), "it owns it already");
    let restart = |after| start_with(N1, after, Facts::default().with_level(LEVEL));
    world.accept(N1, restart(SECOND_LIFE));
    // Wanted stopped meanwhile, it still needs its power button.
    world.accept(N1, set_desired(Desired::Stopped { force: false }));
    assert!(matches!(world.refuse(N2, go_on(1, SECOND_LIFE)), Refusal::NotYours { .. }));
    assert!(matches!(world.refuse(N1, go_on(0, Incarnation(3))), Refusal::Generation { .. }));

    assert_eq!(world.accept(N1, go_on(1, Incarnation(3))), Outcome::Owned(Generation(2)));
    assert_eq!(world.standing(), (Generation(2), running(life(N1, 3))));
    assert_eq!(world.last_event(), "VM web goes on after a restart of the daemon on n1");
    assert!(matches!(world.refuse(N1, claim(1, Incarnation(3))), Refusal::Generation { .. }), "never both");

    world.accept(N1, release(2, Incarnation(3), StopCause::Operator));
    world.accept(N1, restart(Incarnation(3)));
    let refusal = world.refuse(N1, go_on(3, Incarnation(4)));
    assert!(refusal.to_string().contains("its guest had ended"), "{refusal}");
}

#[test]
fn a_vm_is_unprotected_while_only_its_own_host_has_its_volume_in_sync() {
    let mut world = upgraded(World::with_web_writing());
    world.accept(N1, VmCommand::Protect { vm: WEB, protection: Protection::Restart, terms: Default::default() }.into());
    world.accept(N1, VmCommand::Leased { vm: WEB, expect: world.web().generation, incarnation: FIRST_LIFE }.into());
    let unprotected = |world: &World| (world.state.is_unprotected(world.web()), world.web().exposure.since.is_some());
    assert_eq!(unprotected(&world), (false, false));

    world.accept(N1, leave(R2, world.data().generation.0, world.data().version));
    assert_eq!(unprotected(&world), (true, true));
}
