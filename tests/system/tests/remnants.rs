//! A node that returns after a short loss gets only what has changed (safety rule 26).

use pollux_system_tests::{
    World,
    client::Client,
    faults::{Hold, Place},
    waiting::{SETTLE, until},
};

const GOES_ON: &str = "goes on from its remnant";
const COPIED: &str = "its first copy was sent";
const SURPRISE: &str = "differ that nobody has written";

/// A guest in lockstep on n1 and n2, the only nodes with its volume. Returns its boot, too.
fn at_work(world: &World) -> (Client, String) {
    world.have_pools();
    world.make_volume("data", "16M", &["n1", "n2"]);
    let guest = world.create("web", "n1", std::net::Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let boot = guest.boot();
    guest.ask("FILL 2 random");
    guest.ask("DIRTY 2 1");
    world.protects("n1");
    (guest, boot)
}

/// The lines of a node's log with these words.
fn said(world: &World, node: &str, words: &str) -> Vec<String> {
    world.host(node).log_tail(usize::MAX).lines().filter(|line| line.contains(words)).map(str::to_owned).collect()
}

/// The number of pages of the last first copy that `owner` has sent.
fn copied(world: &World, owner: &str) -> u64 {
    let line = said(world, owner, COPIED).pop().expect("it has sent one");
    let pages = line.split_once("pages=").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    pages.unwrap_or_else(|| panic!("{line}"))
}

/// Does a `fault` to the owner and the secondary, and waits for the next pair, whose copy must be right. Returns its owner, and its words
/// about the remnant.
fn after(world: &World, fault: impl FnOnce(&str, &str)) -> (String, String) {
    // Asked for again, it is tried at once: the faults before cost pair after pair.
    let (owner, second) = world.protects("n3");
    let pairs = || ["n1", "n2"].map(|node| said(world, node, COPIED).len());
    let before = pairs();
    fault(&owner, &second);
    let owner = until("the next pair", SETTLE, || {
        let vm = world.vm("n3", "web");
        let protects = vm.secondary.as_ref().is_some_and(|second| second.protects);
        if protects && pairs() != before { Ok(vm.on().to_owned()) } else { Err(format!("{vm:?}")) }
    });
    world.copy_is_right("n3");
    let words = said(world, &owner, GOES_ON).pop().unwrap_or_default();
    eprintln!("{words}; {} pages", copied(world, &owner));
    (owner, words)
}

/// Cuts a cable until `web` is without its secondary.
fn cut(world: &World, cable: &str) {
    world.cut(cable);
    until("the pair to end", SETTLE, || match world.vm("n3", "web") {
        vm if vm.secondary.as_ref().is_some_and(|second| second.protects) => Err(format!("{vm:?}")),
        _ => Ok(()),
    });
    world.heal();
}

#[test]
fn a_node_that_returns_soon_gets_only_what_has_changed() {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    let (whole, watch) = (copied(&world, "n1"), world.watch(&guest));
    watch.is_under_way();

    type Fault = fn(&World, &str, &str);
    let faults: [(&str, bool, Fault); 5] = [
        ("the secondary is cut off", true, |world, _, second| cut(world, second)),
        ("the owner is cut off", true, |world, owner, _| cut(world, owner)),
        ("the secondary's daemon is killed", true, |world, _, second| world.restart(second)),
        ("the owner's daemon is restarted", true, |world, owner, _| world.restart_under_guests(owner)),
        // The marks of written pages end with its QEMU.
        ("the owner's daemon is killed", false, |world, owner, _| world.restart(owner)),
    ];
    for (name, is_traced, fault) in faults {
        eprintln!("=== {name}");
        let (owner, words) = after(&world, |owner, second| fault(&world, owner, second));
        assert!(words.contains(&format!("is_traced={is_traced}")), "{words}");
        assert!(copied(&world, &owner) < whole / 2, "of {whole}");
    }
    assert_eq!(["n1", "n2"].map(|node| said(&world, node, SURPRISE).len()), [0, 0]);

    let (owner, second) = world.protects("n3");
    world.kill(&owner);
    world.runs_on(&second);
    assert_eq!(guest.boot(), boot);
    guest.check_memory();
    watch.finish().nothing_lost(&boot);
}

#[test]
fn the_first_copy_of_a_large_guest_is_given_up_for_the_node_that_returns() {
    let world = World::start(3);
    let guest = world.create("web", "n1", std::net::Ipv4Addr::new(10, 78, 0, 10), &["--memory", "1G"]);
    let boot = guest.boot();
    let (owner, second) = world.protects("n1");
    let third = world.third(&owner, &second);

    let copying = Hold::make(&world, &owner, Place::Trial);
    world.kill(&second);
    copying.is_reached_soon();
    let copied_to = || world.vm(&owner, "web").secondary.map(|it| it.node);
    assert_eq!(copied_to(), Some(third));
    world.start_again(&second);
    until("the copy to go to the node that has returned", SETTLE, || match copied_to() {
        Some(node) if node == second => Ok(()),
        other => Err(format!("{other:?}")),
    });
    drop(copying);

    world.is_protected_by(&owner, &second);
    assert!(said(&world, &owner, GOES_ON).pop().is_some_and(|words| words.contains("is_traced=true")));
    world.copy_is_right(&owner);
    world.kill(&owner);
    world.runs_on(&second);
    assert_eq!(guest.boot(), boot);
}

/// The control of the traces, and the test of the comparison.
#[test]
fn pages_that_an_owner_has_forgotten_are_found_before_the_copy_counts() {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    let (_, words) = after(&world, |owner, second| {
        let _forgets = Hold::make(&world, owner, Place::ForgetTrace);
        world.kill(second);
        // Nothing writes most of these pages again.
        guest.ask("DIRTY 2 0");
        guest.ask("FILL 16 random");
        world.start_again(second);
        until("the remnant to be used", SETTLE, || said(&world, owner, GOES_ON).pop().ok_or_else(String::new));
    });
    assert!(words.contains("is_traced=false") && !said(&world, "n1", SURPRISE).is_empty(), "{words}");
    world.kill("n1");
    world.runs_on("n2");
    assert_eq!(guest.boot(), boot);
    guest.check_memory();
}

/// After a late epoch, as in a large one, the owner waits for its pages to land before it waits for an acknowledgement.
#[test]
#[ignore = "slow: deploy/test --all"]
fn an_owner_does_not_wait_for_a_cut_link_to_time_out() {
    let world = World::start(3);
    let _guest = at_work(&world);
    let ended =
        |node| said(&world, node, "the session with another node has ended").into_iter().next().ok_or_else(String::new);
    let late = Hold::make(&world, "n1", Place::EpochAcknowledged);
    late.is_reached_soon();
    world.cut("n2");
    until("the secondary to miss its owner", SETTLE, || ended("n2"));
    drop(late);
    let why = until("the owner to give up", SETTLE, || ended("n1"));
    assert!(why.contains("has not acknowledged"), "{why}");
}
