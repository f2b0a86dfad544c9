//! Cards in VLANs, on bridges that filter them. Not every kernel can do that, so these stories run on Debian's, in QEMU.

use std::{os::fd::OwnedFd, path::Path, process::Command};

use crate::world::*;
use pollux_net::{CutOff, NoVlans, Tap, TapError, Vlans, lacks_vlans, outlook};
use pollux_wire::id::{Generation, MacAddr};
use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, netlink::SocketAddrNetlink, socket_with,
    sockopt::set_socket_recv_buffer_size_force,
};

const G1: Generation = Generation(1);
const EVERYBODY: MacAddr = MacAddr([0xff; 6]);
const CARD: &str = "px1n0";

#[test]
fn a_bridge_that_does_not_filter_is_refused_and_left_as_it_is() {
    in_a_namespace(|| async {
        let before = interfaces();
        assert!(matches!(Tap::open_in(CARD, BRIDGE, MTU, access(20)), Err(TapError::NoFiltering { .. })));
        assert_eq!(lacks_vlans(BRIDGE, &access(20)).unwrap(), Some(NoVlans::NoFiltering { bridge: BRIDGE.into() }));
        assert_eq!((lacks_vlans(BRIDGE, &Vlans::default()).unwrap(), interfaces()), (None, before));
    });
}

#[test]
fn cards_keep_to_their_vlans_on_debians_kernel() {
    // The guest runs this very test, and is the only place where the program has this name.
    let program = std::env::current_exe().unwrap();
    if program == Path::new("/bin/program") {
        in_a_namespace(a_card_speaks_and_hears_in_its_vlan_alone);
        in_a_namespace(a_card_without_a_vlan_is_in_the_default_one);
        in_a_namespace(a_trunk_passes_its_own_tags_alone);
        in_a_namespace(async || assert_eq!(after_two_tags(access(1)).await, (2, None)));
        // The control: the bridge alone lets that frame into VLAN 30.
        in_a_namespace(async || assert_eq!(after_two_tags(Vlans::default()).await, (1, Some(30))));
        in_a_namespace(each_vlan_hears_the_announcement_in_lockstep_too);
        in_a_namespace(a_card_gets_its_vlan_back_and_is_never_up_in_another);
        return in_a_namespace(an_uplink_must_carry_the_vlans);
    }
    let mut guest = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/guest/run"));
    let ran = guest.arg(program).args(["on_debians_kernel", "--nocapture"]).output().unwrap();
    let said = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
    assert!(ran.status.success() && said.contains("1 passed"), "{said}");
}

async fn a_card_speaks_and_hears_in_its_vlan_alone() {
    let (world, guest) = network(access(20)).await;

    for (number, vlan) in [(1, Some(1)), (2, Some(30)), (3, None)] {
        guest.hands_over(&plain(&tagged(GUEST, number, vlan)));
    }
    assert_eq!(heard(async || world.sees().await).await, (3, Some(20)));

    for (number, vlan) in [(4, None), (5, Some(30)), (6, Some(20))] {
        world.hands_over(&tagged(WORLD, number, vlan)).await;
    }
    assert_eq!(heard(async || guest.sees().await).await, (6, None));
}

/// The control: the world does hear the default VLAN, and a card is in that unless something takes it out.
async fn a_card_without_a_vlan_is_in_the_default_one() {
    let (world, guest) = network(Vlans::default()).await;
    guest.hands_over(&plain(&tagged(GUEST, 1, None)));
    assert_eq!(heard(async || world.sees().await).await, (1, None));
    world.hands_over(&tagged(WORLD, 2, None)).await;
    assert_eq!(heard(async || guest.sees().await).await, (2, None));
}

async fn a_trunk_passes_its_own_tags_alone() {
    let (world, guest) = network(Vlans { untagged: None, tagged: vec![10..=12, 30..=30] }).await;

    for (number, vlan) in [(1, None), (2, Some(1)), (3, Some(20)), (4, Some(11))] {
        guest.hands_over(&plain(&tagged(GUEST, number, vlan)));
    }
    assert_eq!(heard(async || world.sees().await).await, (4, Some(11)));

    for (number, vlan) in [(5, None), (6, Some(13)), (7, Some(30))] {
        world.hands_over(&tagged(WORLD, number, vlan)).await;
    }
    assert_eq!(heard(async || guest.sees().await).await, (7, Some(30)));
}

/// The first that the world hears of a frame with its own tag around another, and of a plain one.
async fn after_two_tags(vlans: Vlans) -> (u32, Option<u16>) {
    let (world, guest) = network(vlans).await;
    let mut doubled = tagged(GUEST, 1, Some(30));
    doubled.splice(12..12, [0x81, 0, 0, 1]);
    guest.hands_over(&plain(&doubled));
    guest.hands_over(&plain(&tagged(GUEST, 2, None)));
    heard(async || world.sees().await).await
}

async fn each_vlan_hears_the_announcement_in_lockstep_too() {
    let (world, guest) = network(Vlans { untagged: Some(20), tagged: vec![10..=11] }).await;
    let three = async || [tag(&world.sees().await), tag(&world.sees().await), tag(&world.sees().await)];
    guest.port.announce(GUEST).await.unwrap();
    for _ in 0..3 {
        assert_eq!(three().await, [Some(20), Some(10), Some(11)]);
    }
    let asked = [tag(&guest.sees().await), tag(&guest.sees().await), tag(&guest.sees().await)];
    assert_eq!(asked, [None, Some(10), Some(11)], "the guest is asked for its groups in each");

    guest.port.hold(1, 1).await.unwrap();
    guest.port.announce(GUEST).await.unwrap();
    guest.port.release(guest.port.seal().await.unwrap()).await;
    assert_eq!(three().await, [Some(20), Some(10), Some(11)]);
    assert_eq!(guest.port.counters().frames_out, 0, "none of them is the guest's");
}

async fn a_card_gets_its_vlan_back_and_is_never_up_in_another() {
    let (_world, guest) = network(access(20)).await;
    let is_back = || {
        let shown = Command::new("bridge").args(["vlan", "show", "dev", CARD]).output().unwrap().stdout;
        String::from_utf8_lossy(&shown).split_whitespace().skip(2).eq([CARD, "20", "PVID", "Egress", "Untagged"])
    };
    let is_up = || !Command::new("ip").args(["link", "show", "dev", CARD, "up"]).output().unwrap().stdout.is_empty();
    let monitor = Monitor::start();

    ip(&["link", "set", CARD, "nomaster"]);
    until("it is back on its bridge", is_back).await;
    ip(&["link", "delete", CARD]);
    until("it is made again", || is_back() && is_up()).await;
    assert!(!monitor.saw_it_up_in_the_default_vlan());

    // The control of that monitor: somebody attaches it anew while it is up.
    let monitor = Monitor::start();
    ip(&["link", "set", CARD, "nomaster"]);
    ip(&["link", "set", CARD, "master", BRIDGE]);
    until("it has its own VLAN alone again", is_back).await;
    assert!(monitor.saw_it_up_in_the_default_vlan());

    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "0"]);
    until("it is cut off", || guest.port.trouble().is_some_and(|why| why.contains("does not filter VLANs"))).await;
    assert!(!is_back());
    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "1"]);
    until("it is back", || guest.port.trouble().is_none() && is_back()).await;
}

async fn an_uplink_must_carry_the_vlans() {
    let lacks = |vlans| lacks_vlans(BRIDGE, &vlans).unwrap().map(|why| why.to_string());
    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "1"]);
    assert_eq!(lacks(access(50)), None, "a bridge for guests alone");

    let (_world, _guest) = network(access(50)).await;
    assert_eq!(lacks(Vlans { untagged: Some(20), tagged: vec![10..=12, 30..=30] }), None);
    assert_eq!(
        lacks(Vlans { untagged: Some(50), tagged: vec![28..=33, 40..=40] }).unwrap(),
        "no port of its bridge br0 that leads out of the host (world) carries VLAN 50, 31-33, 40"
    );

    // The default VLAN is nothing to a card with its own.
    bridge(&["vlan", "delete", "dev", "world", "vid", "1"]);
    assert_eq!(outlook(BRIDGE, &access(20)).unwrap().cut_off, None);
    assert!(matches!(outlook(BRIDGE, &Vlans::default()).unwrap().cut_off, Some(CutOff::Vlan { vlan: 1, .. })));
}

/// The kernel's notices about the ports of bridges, each with the port's flags and VLANs at that moment.
struct Monitor(OwnedFd);

impl Monitor {
    fn start() -> Self {
        const RTMGRP_LINK: u32 = 1;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::NONBLOCK, None).unwrap();
        set_socket_recv_buffer_size_force(&socket, 4 << 20).unwrap();
        bind(&socket, &SocketAddrNetlink::new(0, RTMGRP_LINK)).unwrap();
        Self(socket)
    }

    fn saw_it_up_in_the_default_vlan(self) -> bool {
        // A header of RTM_NEWLINK for AF_BRIDGE, IFF_UP, and `struct bridge_vlan_info` for VLAN 1 without a tag.
        let is_it = |notice: &[u8]| {
            let has = |part: &[u8]| notice.windows(part.len()).any(|window| window == part);
            notice[4] == 16
                && notice[16] == 7
                && notice[24] & 1 == 1
                && has(CARD.as_bytes())
                && has(&[8, 0, 2, 0, 6, 0, 1, 0])
        };
        let mut notice = [0; 8192];
        std::iter::from_fn(|| rustix::io::read(&self.0, &mut notice).ok().map(|bytes| is_it(&notice[..bytes])))
            .any(|it| it)
    }
}

fn access(vlan: u16) -> Vlans {
    Vlans { untagged: Some(vlan), tagged: Vec::new() }
}

/// The bridge filters. The world has the default VLAN without a tag, and 10 to 30 with theirs.
async fn network(vlans: Vlans) -> (World, Guest) {
    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "1"]);
    let world = World::join();
    bridge(&["vlan", "add", "dev", "world", "vid", "10-30"]);
    let guest = Guest::behind(Tap::open_in(CARD, BRIDGE, MTU, vlans).unwrap(), None, G1).await;
    guest.port.open_gate(G1).await.unwrap();
    (world, guest)
}

fn bridge(arguments: &[&str]) {
    assert!(Command::new("bridge").args(arguments).status().unwrap().success(), "bridge {arguments:?}");
}

/// A broadcast with a number.
fn tagged(from: MacAddr, number: u32, vlan: Option<u16>) -> Vec<u8> {
    let mut frame = frame(EVERYBODY, from, number, 60);
    frame.splice(12..12, vlan.into_iter().flat_map(|vlan| [[0x81, 0], vlan.to_be_bytes()]).flatten());
    frame
}

fn tag(frame: &[u8]) -> Option<u16> {
    (frame[12..14] == [0x81, 0]).then(|| u16::from_be_bytes([frame[14], frame[15]]))
}

/// The number and the tag of the next frame of the test's own.
async fn heard(sees: impl AsyncFn() -> Vec<u8>) -> (u32, Option<u16>) {
    loop {
        let frame = sees().await;
        let vlan = tag(&frame);
        if let Some(number) = number(&frame[if vlan.is_some() { 4 } else { 0 }..]) {
            return (number, vlan);
        }
    }
}
