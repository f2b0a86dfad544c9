//! Takeovers that are not over yet: the secondary may be lost before the guest runs there.

use alloc::string::ToString;

use super::{
    pairs::{SECOND_LIFE, begin_pair, protected},
    world::*,
};
use crate::{
    Command, Outcome, Refusal, VmCommand,
    failover::Silence,
    id::{Generation, Incarnation, MacAddr, NodeId, OpId},
    level::{IN_VAIN_SINCE, LEVEL},
    limits::TAKEOVER_MS_MAX,
    node::Facts,
    vm::{Device, Nic, Phase, Protection, Taken, Terms},
};

const THIRD_LIFE: Incarnation = Incarnation(3);

fn go_on(expect: u64, incarnation: Incarnation) -> Command {
    VmCommand::Continue { vm: WEB, expect: Generation(expect), incarnation }.into()
}

fn leased(expect: u64, incarnation: Incarnation) -> Command {
    VmCommand::Leased { vm: WEB, expect: Generation(expect), incarnation }.into()
}

fn start_again(world: &mut World, node: NodeId) {
    world.accept(node, start_with(node, SECOND_LIFE, Facts::default().with_level(LEVEL)));
}

/// n2 has taken web over from n1, at generation 3, and has yet to let it run.
pub(super) fn taken_over() -> (World, OpId) {
    let (mut world, op) = protected();
    world.accept(N2, take_over(op, 2, SECOND_LIFE));
    assert_eq!(world.web().taken, Some(Taken { op, from: life(N1, 2), in_vain: false }));
    (world, op)
}

/// The same, and n2's daemon ended before the guest ran.
fn in_vain() -> (World, OpId) {
    let (mut world, op) = taken_over();
    start_again(&mut world, N2);
    assert_eq!(world.accept(N2, give_back(op, 3)), Outcome::Owned(Generation(3)));
    (world, op)
}

#[test]
fn an_owner_whose_guest_was_taken_over_in_vain_goes_on_with_its_copy() {
    let (mut world, op) = taken_over();
    let refusal = world.refuse(N1, go_on(3, SECOND_LIFE));
    assert!(matches!(refusal, Refusal::NotYours { .. }), "it may run at n2: {refusal}");

    start_again(&mut world, N2);
    for stranger in [N1, N3] {
        assert!(matches!(world.refuse(stranger, give_back(op, 3)), Refusal::NotYours { .. }));
    }
    world.accept(N2, give_back(op, 3));
    assert_eq!(world.standing(), (Generation(3), running(life(N2, 2))), "n2 starts it anew if n1 has nothing");
    assert!(world.last_event().starts_with("n2 took VM web over in vain, and n1 may go on with it: "));
    world.refuse(N2, give_back(op, 3));
    world.refuse(N3, go_on(3, SECOND_LIFE));

    assert_eq!(world.accept(N1, go_on(3, SECOND_LIFE)), Outcome::Owned(Generation(4)));
    assert_eq!((world.standing(), world.web().home), ((Generation(4), running(life(N1, 2))), N1));
    assert_eq!(world.last_event(), "VM web goes on as it was left on n1");
    assert!(matches!(world.refuse(N2, claim(3, THIRD_LIFE)), Refusal::Generation { .. }), "never both");
    world.accept(N1, leased(4, SECOND_LIFE));
    assert_eq!(world.web().taken, None);
}

#[test]
fn a_daemon_that_ends_before_it_has_gone_on_leaves_that_to_the_next() {
    let (mut world, _) = in_vain();
    world.accept(N1, go_on(3, SECOND_LIFE));
    start_again(&mut world, N1);
    assert!(world.web().taken.is_some(), "by this the next one knows that nobody else had the guest");
    assert_eq!(world.accept(N1, go_on(4, THIRD_LIFE)), Outcome::Owned(Generation(5)));
}

#[test]
fn what_ran_at_the_secondary_is_not_given_back() {
    let (mut world, op) = taken_over();
    world.refuse(N1, leased(3, SECOND_LIFE));
    world.accept(N2, leased(3, SECOND_LIFE));
    assert_eq!((world.web().taken, world.web().leased), (None, true));
    start_again(&mut world, N2);
    assert!(matches!(world.refuse(N2, give_back(op, 3)), Refusal::WrongPhase { .. }));
    assert!(matches!(world.refuse(N1, go_on(3, SECOND_LIFE)), Refusal::NotYours { .. }));
}

/// Its host died for good a moment after it had taken the VM over, and nobody can know whether the guest ran there.
#[test]
fn a_new_owner_that_is_lost_before_it_has_said_anything_is_not_waited_for_for_ever() {
    let (mut world, _) = taken_over();
    assert_eq!(world.web().lost_after_ms(), TAKEOVER_MS_MAX, "it may come back, and say that it was in vain");
    let restart = VmCommand::Restart { vm: WEB, expect: Generation(3), to: N3, term: 0, silence: Silence::default() };
    assert_eq!(world.accept(N3, restart.into()), Outcome::Owned(Generation(4)));
    assert_eq!((world.web().taken, world.web().home), (None, N3));
    assert!(matches!(world.refuse(N1, go_on(3, SECOND_LIFE)), Refusal::Generation { .. }));

    let (mut world, _) = taken_over();
    world.accept(N2, leased(3, SECOND_LIFE));
    assert!(world.web().lost_after_ms() < TAKEOVER_MS_MAX);
}

#[test]
fn who_has_no_copy_any_more_is_not_waited_for_for_ever() {
    let (mut world, _) = in_vain();
    world.refuse(N2, leased(3, THIRD_LIFE));
    world.accept(N2, claim(3, THIRD_LIFE));
    assert_eq!((world.web().taken, world.standing()), (None, (Generation(4), running(life(N2, 3)))));
    assert!(matches!(world.refuse(N1, go_on(3, SECOND_LIFE)), Refusal::Generation { .. }));
}

#[test]
fn a_takeover_is_over_before_the_next_pair_or_move_begins() {
    let (mut world, _) = taken_over();
    let refusal = world.refuse(N3, begin_pair(3, N3));
    assert!(refusal.to_string().contains("has yet to say that it runs"), "{refusal}");
    let Outcome::Accepted(op) = world.accept(N1, begin_move(3, N3)) else { panic!("accepted") };
    assert_eq!(world.last_event(), "the move of VM web from n2 to n3 waits for its takeover to end");
    assert_eq!(world.standing(), (Generation(3), running(life(N2, 2))));

    // Also if nobody wants it protected any more.
    world.accept(N3, VmCommand::Protect { vm: WEB, protection: Protection::None, terms: Terms::default() }.into());
    world.accept(N2, leased(3, SECOND_LIFE));
    assert!(!world.web().leased);
    assert_eq!(world.web().phase, Phase::Moving { op, from: life(N2, 2), to: life(N3, 2) });
}

#[test]
fn a_copy_that_may_be_needed_keeps_its_node_and_its_devices() {
    let (mut world, _) = taken_over();
    let remove = Command::RemoveNode { node: N1, after: SECOND_LIFE, heir: N3, lost: false };
    let refusal = world.refuse(N3, remove);
    assert!(refusal.to_string().contains("was just taken over from it"), "{refusal}");

    let device = Device::Nic(Nic::new(MacAddr([2, 0, 0, 0, 0, 9]), "lan1".to_string(), 1500));
    let plug = VmCommand::Plug { vm: WEB, expect: Generation(3), incarnation: SECOND_LIFE, device };
    let refusal = world.refuse(N2, plug.into());
    assert!(refusal.to_string().contains("has just taken it over"), "the copy would lack it: {refusal}");
}

#[test]
fn older_nodes_hear_nothing_of_it() {
    let (mut world, op) = protected();
    world.state.level = IN_VAIN_SINCE - 1;
    world.accept(N2, take_over(op, 2, SECOND_LIFE));
    assert_eq!(world.web().taken, None);
    world.accept(N3, begin_pair(3, N3));
}
