//! A VM becomes another one: at once, or once nobody runs it as it was.

use alloc::{boxed::Box, string::ToString, vec};

use super::world::*;
use crate::{
    Command, Refusal, VmCommand, VolumeCommand,
    id::{Generation, Incarnation, NodeId},
    level::LEVEL,
    node::Facts,
    vm::{Change, Desired, Disk, Nic, Placement, Priority, Protection, StopCause, VmSpec, Watchdog},
};

/// The second life of a daemon.
fn start(node: NodeId) -> Command {
    start_with(node, FIRST_LIFE, Facts::default().with_level(LEVEL))
}

fn change(change: Change) -> Command {
    VmCommand::ChangeVm { vm: WEB, change }.into()
}

fn memory(mib: u64) -> Command {
    change(Change { memory_mib: Some(mib), ..Change::default() })
}

fn reboot(force: bool) -> Command {
    VmCommand::Reboot { vm: WEB, force }.into()
}

#[test]
fn a_stopped_vm_is_another_one_at_once() {
    let mut world = upgraded(World::with_web());
    let before = world.web().spec.clone();
    world.accept(N2, memory(1024));
    assert_eq!(world.web().spec, VmSpec { memory_mib: 1024, ..before });
    assert_eq!(world.last_event(), "VM web was changed: memory");
    let events = world.state.last_event;
    world.accept(N2, memory(1024));
    assert_eq!(world.state.last_event, events, "no news");

    assert!(matches!(world.refuse(N2, memory(1)), Refusal::Invalid { what, .. } if what == "memory"));
}

#[test]
fn one_that_runs_stays_what_it_is_until_that_is_over() {
    let mut world = upgraded(World::with_web_running());
    let before = world.web().spec.clone();
    world.accept(N2, memory(1024));
    world.accept(N2, change(Change { name: Some("www".into()), vcpus: Some(4), ..Change::default() }));
    assert_eq!(world.web().spec, VmSpec { name: "www".into(), ..before.clone() }, "only its name is new");
    assert_eq!(world.last_event(), "VM web was changed, in part from its next start on: name, memory and vcpus");

    // It moves as it is, and what the earlier life of a daemon left goes on as it was.
    let crate::Outcome::Accepted(op) = world.accept(N3, begin_move(1, N2)) else { panic!("accepted") };
    world.accept(N2, switchover(op, 1, FIRST_LIFE));
    world.accept(N2, arrived(op, 2));
    world.accept(N2, start(N2));
    world.accept(N2, VmCommand::Continue { vm: WEB, expect: Generation(2), incarnation: Incarnation(2) }.into());
    assert_eq!(world.web().spec.memory_mib, before.memory_mib);

    world.accept(N2, release(3, Incarnation(2), StopCause::Operator));
    let after = VmSpec { name: "www".into(), memory_mib: 1024, vcpus: 4, ..before };
    assert_eq!((&world.web().spec, &world.web().next), (&after, &None));
}

#[test]
fn a_guest_that_died_with_its_daemon_starts_as_what_it_was_to_become() {
    let mut world = upgraded(World::with_web_running());
    world.accept(N2, memory(1024));
    world.accept(N1, start(N1));
    world.accept(N1, claim(1, Incarnation(2)));
    assert_eq!((world.web().spec.memory_mib, world.web().next.is_none()), (1024, true));
}

#[test]
fn who_thinks_better_of_it_leaves_nothing_waiting() {
    let mut world = upgraded(World::with_web_running());
    let now = world.web().spec.memory_mib;
    world.accept(N2, memory(1024));
    world.accept(N2, memory(now));
    assert_eq!(world.web().next, None);
}

#[test]
fn an_address_that_waits_is_taken() {
    let mut world = upgraded(World::with_web_running());
    let nics = spec("db").nics;
    world.accept(N2, change(Change { nics: Some(nics.clone()), ..Change::default() }));
    let refusal = world.refuse(N1, create("db", N1, Desired::Running));
    assert!(matches!(refusal, Refusal::Invalid { why, .. } if why.contains("is VM web's")));
    let twice: vec::Vec<Nic> = [&nics[..], &nics].concat();
    assert!(matches!(
        world.refuse(N2, change(Change { nics: Some(twice), ..Change::default() })),
        Refusal::Invalid { .. }
    ));
}

#[test]
fn volumes_are_exchanged_while_the_vm_is_stopped() {
    let mut world = upgraded(World::with_web_on_data());
    let (generation, disks) = (world.state.volumes[&DATA].generation, world.web().spec.disks.clone());
    let none = || change(Change { disks: Some(vec![]), ..Change::default() });
    world.accept(N1, none());
    assert_eq!((world.state.volumes[&DATA].user, world.state.volumes[&DATA].generation), (None, generation.next()));
    let back = || change(Change { disks: Some(disks.clone()), ..Change::default() });
    world.accept(N1, back());
    assert_eq!(world.state.volumes[&DATA].user, Some(WEB));
    let other = Change { disks: Some(vec![Disk::firmware(DATA)]), ..Change::default() };
    assert!(matches!(world.refuse(N1, change(other)), Refusal::Invalid { what, .. } if what == "firmware"));

    world.accept(N1, set_desired(Desired::Running));
    assert!(matches!(world.refuse(N1, none()), Refusal::WrongPhase { .. }));
    world.accept(N1, back());
}

#[test]
fn a_restart_ends_one_run_and_begins_the_next() {
    let mut world = upgraded(World::with_web_running());
    for cause in [StopCause::GuestPowerOff, StopCause::Operator, StopCause::DaemonEnded] {
        let generation = world.web().generation.0;
        world.accept(N3, reboot(false));
        assert_eq!(world.web().wanted(), Desired::Stopped { force: false });
        world.accept(N1, release(generation, FIRST_LIFE, cause));
        assert_eq!((world.web().wanted(), world.web().reboot), (Desired::Running, None));
        world.accept(N1, claim(generation + 1, FIRST_LIFE));
    }

    // Whoever wants it stopped after that wants it stopped.
    world.accept(N3, reboot(true));
    world.accept(N3, set_desired(Desired::Stopped { force: false }));
    assert_eq!(world.web().wanted(), Desired::Stopped { force: false });
    assert!(matches!(world.refuse(N3, reboot(false)), Refusal::WrongPhase { .. }));
    let generation = world.web().generation.0;
    world.accept(N1, release(generation, FIRST_LIFE, StopCause::GuestPowerOff));
    assert_eq!(world.web().desired, Desired::Stopped { force: false });
    assert!(matches!(world.refuse(N3, reboot(false)), Refusal::WrongPhase { .. }));
    assert_eq!(world.web().protection, Protection::None);
}

/// Somebody who is waiting for room cannot wait for a next start.
#[test]
fn a_priority_counts_at_once_and_a_watchdog_from_the_next_start_on() {
    let mut world = upgraded(World::with_web_running());
    let wish = Change { priority: Some(Priority::High), watchdog: Some(Watchdog::Restart), ..Change::default() };
    world.accept(N2, change(wish));
    assert_eq!((world.web().spec.priority, world.web().spec.watchdog), (Priority::High, Watchdog::None));
    assert_eq!(world.last_event(), "VM web was changed, in part from its next start on: watchdog and priority");
    world.accept(N1, release(1, FIRST_LIFE, StopCause::Operator));
    assert_eq!((world.web().spec.priority, world.web().spec.watchdog), (Priority::High, Watchdog::Restart));
}

#[test]
fn a_guest_that_hangs_is_restarted_by_its_owners_word_alone() {
    let mut world = upgraded(World::with_web_running());
    let hung = |expect, incarnation| VmCommand::Hung { vm: WEB, expect: Generation(expect), incarnation }.into();
    assert!(matches!(world.refuse(N2, hung(1, FIRST_LIFE)), Refusal::NotYours { .. }));
    assert!(matches!(world.refuse(N1, hung(0, FIRST_LIFE)), Refusal::Generation { .. }));
    assert!(matches!(world.refuse(N1, hung(1, Incarnation(2))), Refusal::StaleIncarnation { .. }));

    world.accept(N1, hung(1, FIRST_LIFE));
    assert_eq!(world.last_event(), "VM web hangs on n1: its watchdog has expired; it restarts");
    assert_eq!(world.web().wanted(), Desired::Stopped { force: true });
    world.accept(N1, release(1, FIRST_LIFE, StopCause::Operator));
    assert_eq!(world.last_event(), "VM web stopped on n1: it restarts", "nobody asked for it");
    assert_eq!(world.web().wanted(), Desired::Running);
    assert!(matches!(world.refuse(N1, hung(2, FIRST_LIFE)), Refusal::WrongPhase { .. }));

    // One that is to stop cannot do that by itself any more, and stays off.
    world.accept(N1, claim(2, FIRST_LIFE));
    world.accept(N3, set_desired(Desired::Stopped { force: false }));
    world.accept(N1, hung(3, FIRST_LIFE));
    assert_eq!(world.last_event(), "VM web hangs on n1: its watchdog has expired; it is stopped at once");
    world.accept(N1, release(3, FIRST_LIFE, StopCause::Operator));
    assert_eq!(world.web().wanted(), Desired::Stopped { force: false });
}

#[test]
fn names_of_volumes_are_their_own() {
    let mut world = upgraded(World::with_web_on_data());
    let rename = |name: &str| Command::Volume(VolumeCommand::RenameVolume { volume: DATA, name: name.to_string() });
    world.accept(N1, create_volume("logs", &[P1]));
    assert_eq!(world.refuse(N1, rename("logs")), Refusal::NameTaken("logs".into()));
    assert!(matches!(world.refuse(N1, rename("Logs")), Refusal::Invalid { .. }));
    world.accept(N1, rename("root"));
    assert_eq!(
        (world.state.volumes[&DATA].name.as_str(), world.last_event()),
        ("root", "volume data is called root now")
    );
}

#[test]
fn conditional_change_is_atomic_and_detects_other_writers() {
    let mut world = World::with_web();
    let conditional = Change {
        vcpus: Some(4),
        protection: Some(Protection::Restart),
        expect: Some(Box::new(world.web().into())),
        ..Change::default()
    };
    assert_eq!(change(conditional.clone()).level(), 7);
    assert!(matches!(world.refuse(N2, change(conditional.clone())), Refusal::NotYet { .. }));

    let mut world = upgraded(world);
    let before = world.web().clone();
    let placement = Some(Box::new(Placement { apart_from: [WEB].into(), ..Placement::default() }));
    world.refuse(N2, change(Change { placement, ..conditional.clone() }));
    assert_eq!(*world.web(), before);

    world.accept(N2, change(conditional.clone()));
    assert_eq!((world.web().spec.vcpus, world.web().protection), (4, Protection::Restart));
    let stale = Change { vcpus: Some(2), ..conditional };
    assert_eq!(world.refuse(N3, change(stale.clone())), Refusal::VmModified("web".into()));
    // Negative control: without the comparison, the other writer's change is lost.
    world.accept(N3, change(Change { expect: None, ..stale }));
    assert_eq!(world.web().spec.vcpus, 2);
}
