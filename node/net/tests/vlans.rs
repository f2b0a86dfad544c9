//! NICs in VLANs, on filtering bridges. Not every kernel supports that, so these tests run on Debian's, in QEMU.

use std::{os::fd::OwnedFd, path::Path, process::Command};

use crate::fixture::*;
use pollux_net::{Tap, TapCreateError, UplinkProblem, VlanConfig, VlanProblem, check_uplink, check_vlans};
use pollux_wire::id::MacAddr;
use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, netlink::SocketAddrNetlink, socket_with,
    sockopt::set_socket_recv_buffer_size_force,
};

const BROADCAST: MacAddr = MacAddr([0xff; 6]);
const NIC: &str = "px1n0";

#[test]
fn a_bridge_that_does_not_filter_is_refused_and_left_as_it_is() {
    in_namespace(|| async {
        let before = interfaces();
        assert!(matches!(Tap::open_with_vlans(NIC, BRIDGE, MTU, access(20)), Err(TapCreateError::NoFiltering { .. })));
        assert_eq!(check_vlans(BRIDGE, &access(20)).unwrap(), Some(VlanProblem::NoFiltering { bridge: BRIDGE.into() }));
        assert_eq!((check_vlans(BRIDGE, &VlanConfig::default()).unwrap(), interfaces()), (None, before));
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn nics_stay_in_their_vlans_on_debians_kernel() {
    // The guest runs this very test, and is the only place where the program has this name.
    let program = std::env::current_exe().unwrap();
    if program == Path::new("/bin/program") {
        in_namespace(nic_is_confined_to_its_vlan);
        in_namespace(nic_without_vlan_uses_the_default);
        in_namespace(trunk_passes_only_its_tags);
        in_namespace(async || assert_eq!(after_two_tags(access(1)).await, (2, None)));
        // The control: the bridge alone lets that frame into VLAN 30.
        in_namespace(async || assert_eq!(after_two_tags(VlanConfig::default()).await, (1, Some(30))));
        in_namespace(each_vlan_gets_the_announcement);
        in_namespace(vlan_is_restored_without_leaking);
        return in_namespace(an_uplink_must_carry_the_vlans);
    }
    let mut guest = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/guest/run"));
    let ran = guest.arg(program).args(["vlans_on_debians_kernel", "--ignored", "--nocapture"]).output().unwrap();
    let output = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
    assert!(ran.status.success() && output.contains("1 passed"), "{output}");
}

async fn nic_is_confined_to_its_vlan() {
    let (peer, guest) = network(access(20)).await;

    for (number, vlan) in [(1, Some(1)), (2, Some(30)), (3, None)] {
        guest.send_raw(&plain(&tagged(GUEST, number, vlan)));
    }
    assert_eq!(next_test_frame(async || peer.recv().await).await, (3, Some(20)));

    for (number, vlan) in [(4, None), (5, Some(30)), (6, Some(20))] {
        peer.send_raw(&tagged(PEER, number, vlan)).await;
    }
    assert_eq!(next_test_frame(async || guest.recv().await).await, (6, None));
}

/// The control: the peer does receive the default VLAN, and a NIC is in it unless removed.
async fn nic_without_vlan_uses_the_default() {
    let (peer, guest) = network(VlanConfig::default()).await;
    guest.send_raw(&plain(&tagged(GUEST, 1, None)));
    assert_eq!(next_test_frame(async || peer.recv().await).await, (1, None));
    peer.send_raw(&tagged(PEER, 2, None)).await;
    assert_eq!(next_test_frame(async || guest.recv().await).await, (2, None));
}

async fn trunk_passes_only_its_tags() {
    let (peer, guest) = network(VlanConfig { untagged: None, tagged: vec![10..=12, 30..=30] }).await;

    for (number, vlan) in [(1, None), (2, Some(1)), (3, Some(20)), (4, Some(11))] {
        guest.send_raw(&plain(&tagged(GUEST, number, vlan)));
    }
    assert_eq!(next_test_frame(async || peer.recv().await).await, (4, Some(11)));

    for (number, vlan) in [(5, None), (6, Some(13)), (7, Some(30))] {
        peer.send_raw(&tagged(PEER, number, vlan)).await;
    }
    assert_eq!(next_test_frame(async || guest.recv().await).await, (7, Some(30)));
}

/// Sends a double-tagged frame and a plain one. Returns the first that the peer receives.
async fn after_two_tags(vlans: VlanConfig) -> (u32, Option<u16>) {
    let (peer, guest) = network(vlans).await;
    let mut doubled = tagged(GUEST, 1, Some(30));
    doubled.splice(12..12, [0x81, 0, 0, 1]);
    guest.send_raw(&plain(&doubled));
    guest.send_raw(&plain(&tagged(GUEST, 2, None)));
    next_test_frame(async || peer.recv().await).await
}

#[expect(clippy::single_range_in_vec_init, reason = "VLANs are a list of ranges")]
async fn each_vlan_gets_the_announcement() {
    let (peer, guest) = network(VlanConfig { untagged: Some(20), tagged: vec![10..=11] }).await;
    let three = async || [tag(&peer.recv().await), tag(&peer.recv().await), tag(&peer.recv().await)];
    guest.port.announce().await.unwrap();
    for _ in 0..3 {
        assert_eq!(three().await, [Some(20), Some(10), Some(11)]);
    }
    let asked = [tag(&guest.recv().await), tag(&guest.recv().await), tag(&guest.recv().await)];
    assert_eq!(asked, [None, Some(10), Some(11)], "the guest is asked for its groups in each");

    guest.port.hold_output(1, 1).await.unwrap();
    guest.port.announce().await.unwrap();
    guest.port.release_output(guest.port.end_epoch().await.unwrap()).await;
    assert_eq!(three().await, [Some(20), Some(10), Some(11)]);
    assert_eq!(guest.port.counters().frames_out, 0, "none of them is the guest's");
}

async fn vlan_is_restored_without_leaking() {
    let (_peer, guest) = network(access(20)).await;
    let is_back = || {
        let shown = Command::new("bridge").args(["vlan", "show", "dev", NIC]).output().unwrap().stdout;
        String::from_utf8_lossy(&shown).split_whitespace().skip(2).eq([NIC, "20", "PVID", "Egress", "Untagged"])
    };
    let is_up = || !Command::new("ip").args(["link", "show", "dev", NIC, "up"]).output().unwrap().stdout.is_empty();
    let monitor = BridgePortMonitor::start();

    ip(&["link", "set", NIC, "nomaster"]);
    wait_until("it is back on its bridge", is_back).await;
    ip(&["link", "delete", NIC]);
    wait_until("it is made again", || is_back() && is_up()).await;
    assert!(!monitor.saw_it_up_in_the_default_vlan());

    // The control for the monitor: reattach the TAP while it is up.
    let monitor = BridgePortMonitor::start();
    ip(&["link", "set", NIC, "nomaster"]);
    ip(&["link", "set", NIC, "master", BRIDGE]);
    wait_until("it has its own VLAN alone again", is_back).await;
    assert!(monitor.saw_it_up_in_the_default_vlan());

    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "0"]);
    wait_until("it is cut off", || guest.port.problem().is_some_and(|why| why.contains("does not filter VLANs"))).await;
    assert!(!is_back());
    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "1"]);
    wait_until("it is back", || guest.port.problem().is_none() && is_back()).await;
}

async fn an_uplink_must_carry_the_vlans() {
    let problem = |vlans| check_vlans(BRIDGE, &vlans).unwrap().map(|why| why.to_string());
    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "1"]);
    assert_eq!(problem(access(50)), None, "a bridge for guests alone");

    let (_peer, _guest) = network(access(50)).await;
    assert_eq!(problem(VlanConfig { untagged: Some(20), tagged: vec![10..=12, 30..=30] }), None);
    assert_eq!(
        problem(VlanConfig { untagged: Some(50), tagged: vec![28..=33, 40..=40] }).unwrap(),
        "no uplink of its bridge br0 (world) carries VLAN 50, 31-33, 40"
    );

    // The default VLAN is irrelevant to a NIC with its own.
    run("bridge", &["vlan", "delete", "dev", "world", "vid", "1"]);
    assert_eq!(check_uplink(BRIDGE, &access(20)).unwrap().problem, None);
    let problem = check_uplink(BRIDGE, &VlanConfig::default()).unwrap().problem;
    assert!(matches!(problem, Some(UplinkProblem::Vlan { vlan: 1, .. })));
}

/// The kernel's notices about the ports of bridges, each with the port's flags and VLANs at that moment.
struct BridgePortMonitor(OwnedFd);

impl BridgePortMonitor {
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
            let is_up_bridge_port = notice[4] == 16 && notice[16] == 7 && notice[24] & 1 == 1;
            is_up_bridge_port && has(NIC.as_bytes()) && has(&[8, 0, 2, 0, 6, 0, 1, 0])
        };
        let mut notice = [0; 8192];
        std::iter::from_fn(|| rustix::io::read(&self.0, &mut notice).ok().map(|bytes| is_it(&notice[..bytes])))
            .any(|matches| matches)
    }
}

fn access(vlan: u16) -> VlanConfig {
    VlanConfig { untagged: Some(vlan), tagged: Vec::new() }
}

/// A filtering bridge. The peer has the default VLAN untagged, and 10 to 30 tagged.
async fn network(vlans: VlanConfig) -> (BridgePeer, NicPortWithFakeQemu) {
    ip(&["link", "set", BRIDGE, "type", "bridge", "vlan_filtering", "1"]);
    let peer = BridgePeer::join();
    run("bridge", &["vlan", "add", "dev", "world", "vid", "10-30"]);
    let guest = NicPortWithFakeQemu::with_tap(Tap::open_with_vlans(NIC, BRIDGE, MTU, vlans).unwrap(), None, G1).await;
    guest.port.open_gate(G1).await.unwrap();
    (peer, guest)
}

/// A broadcast with a number.
fn tagged(from: MacAddr, number: u32, vlan: Option<u16>) -> Vec<u8> {
    let mut frame = frame(BROADCAST, from, number, 60);
    frame.splice(12..12, vlan.into_iter().flat_map(|vlan| [[0x81, 0], vlan.to_be_bytes()]).flatten());
    frame
}

fn tag(frame: &[u8]) -> Option<u16> {
    (frame[12..14] == [0x81, 0]).then(|| u16::from_be_bytes([frame[14], frame[15]]))
}

/// The number and the tag of the next frame of the test's own.
async fn next_test_frame(recv: impl AsyncFn() -> Vec<u8>) -> (u32, Option<u16>) {
    loop {
        let frame = recv().await;
        let vlan = tag(&frame);
        if let Some(number) = number(&frame[if vlan.is_some() { 4 } else { 0 }..]) {
            return (number, vlan);
        }
    }
}
