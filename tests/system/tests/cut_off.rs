//! A host whose network is set up anew under its VMs: their network cards come back by themselves, and until then it is told.

use pollux_system_tests::{
    World, census,
    views::{Problem, Vm},
    waiting::{SETTLE, until},
};

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_network_card_is_connected_again_after_its_tap_or_its_bridge_went_away() {
    let world = World::start(1);
    let (guest, boot) = world.boot("n1");
    let tap = census::taps(&world.host("n1")).expect("they can be seen").pop().expect("the guest has one");

    ip(&world, &["link", "delete", &tap]);
    assert_eq!(guest.boot(), boot, "it is the same guest, and heard again");

    // The bridge is away for a while, as when it is made anew.
    ip(&world, &["link", "set", "br0", "down"]);
    ip(&world, &["link", "set", "br0", "name", "aside"]);
    ip(&world, &["link", "set", &tap, "nomaster"]);
    let names = |why: &str| why.contains("br0") && why.contains("not on this host");
    until("it to be told", SETTLE, || {
        let (vm, problems): (Vm, Vec<Problem>) = (world.vm("n1", "web"), world.cluster("n1").problems);
        let told = vm.cut_off.as_deref().is_some_and(names) && problems.iter().any(|it| names(&it.what));
        if told && vm.runtime == "running" { Ok(()) } else { Err(format!("{vm:?} {problems:?}")) }
    });
    ip(&world, &["link", "set", "aside", "name", "br0"]);
    ip(&world, &["link", "set", "br0", "up"]);
    assert_eq!(guest.boot(), boot);
    until("nothing to be told any more", SETTLE, || world.vm("n1", "web").cut_off.map_or(Ok(()), Err));
}

fn ip(world: &World, words: &[&str]) {
    let done = world.host("n1").command(&[&["ip"], words].concat()).status();
    assert!(done.as_ref().is_ok_and(std::process::ExitStatus::success), "ip {words:?}: {done:?}");
}
