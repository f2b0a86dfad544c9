//! Frames that honest guests send, frames that pose as others, and the ways in which those could hide.

use alloc::{sync::Arc, vec, vec::Vec};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use pollux_wire::id::MacAddr;
use proptest::{collection::vec as some, prelude::*, sample::select};

use crate::{GuardPolicy, IpClaims, IpUse, Malformation, Offloads, Violation, check};

const OWN: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 1]);
const OTHER: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 2]);
const ARP: u16 = 0x0806;
const IPV4: u16 = 0x0800;
const IPV6: u16 = 0x86dd;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;

/// An EtherType, and the bytes behind it.
type Packet = (u16, Vec<u8>);

/// A NIC in VLAN 20. Others have claimed 192.0.2.1 and 2001:db8::1 there, and 198.51.100.1 everywhere.
#[expect(clippy::single_range_in_vec_init, reason = "VLANs are a list of ranges")]
fn policy() -> GuardPolicy {
    let mut claims = IpClaims::default();
    for ip in ["192.0.2.1/32", "2001:db8::1/128"] {
        claims.insert(ip.parse().unwrap(), Some(("br0", vec![20..=20])));
    }
    claims.insert("192.0.2.2/32".parse().unwrap(), Some(("br1", vec![20..=20])));
    claims.insert("203.0.113.0/24".parse().unwrap(), Some(("br0", vec![20..=30])));
    claims.insert("198.51.100.1/32".parse().unwrap(), None);
    let claims = Arc::new(claims);
    GuardPolicy { macs: vec![OWN], bridge: "br0".into(), untagged_vlan: 20, claims, ..GuardPolicy::default() }
}

fn declaring(ips: &[&str]) -> GuardPolicy {
    GuardPolicy { ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(), ..policy() }
}

fn frame((ether_type, payload): Packet) -> Vec<u8> {
    [&[0xff; 6][..], &OWN.0, &ether_type.to_be_bytes(), &payload].concat()
}

fn verdict(policy: &GuardPolicy, packet: Packet) -> Result<(), Violation> {
    check(policy, &frame(packet), Offloads::default())
}

fn length(bytes: usize) -> [u8; 2] {
    u16::try_from(bytes).unwrap().to_be_bytes()
}

fn tagged(tag_type: u16, vlan: u16, (ether_type, payload): Packet) -> Packet {
    (tag_type, [&vlan.to_be_bytes()[..], &ether_type.to_be_bytes(), &payload].concat())
}

fn snap((ether_type, payload): Packet) -> Packet {
    let bytes = [&[0xaa, 0xaa, 3, 0, 0, 0][..], &ether_type.to_be_bytes(), &payload].concat();
    (bytes.len().try_into().unwrap(), bytes)
}

fn arp(mac: MacAddr, sender: &str) -> Packet {
    let sender = sender.parse::<Ipv4Addr>().unwrap().octets();
    (ARP, [&[0, 1, 8, 0, 6, 4, 0, 2][..], &mac.0, &sender, &[0; 10]].concat())
}

fn ipv4(source: &str, protocol: u8, payload: &[u8]) -> Packet {
    let source = source.parse::<Ipv4Addr>().unwrap().octets();
    let total = length(20 + payload.len());
    (IPV4, [&[0x45, 0][..], &total, &[0, 0, 0, 0, 64, protocol, 0, 0], &source, &[255; 4], payload].concat())
}

fn ipv6(source: &str, next: u8, payload: &[u8]) -> Packet {
    let source = source.parse::<Ipv6Addr>().unwrap().octets();
    (IPV6, [&[0x60, 0, 0, 0][..], &length(payload.len()), &[next, 255], &source, &[0xff; 16], payload].concat())
}

fn udp(from: u16, to: u16, first_byte: u8) -> Vec<u8> {
    [&from.to_be_bytes()[..], &to.to_be_bytes(), &[0, 12, 0, 0, first_byte, 0, 0, 0]].concat()
}

fn router_advertisement() -> Vec<u8> {
    [&[134][..], &[0; 15]].concat()
}

fn neighbor_advertisement(target: &str, mac: MacAddr) -> Packet {
    let target = target.parse::<Ipv6Addr>().unwrap().octets();
    ipv6("fe80::5", ICMPV6, &[&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &target, &[2, 1], &mac.0].concat())
}

/// An IPv6 fragment header. `offset` counts units of eight bytes.
fn fragment(next: u8, offset: u8, has_more: bool) -> Vec<u8> {
    vec![next, 0, 0, offset << 3 | u8::from(has_more), 0, 0, 0, 1]
}

fn used(address: &str, is_announced: bool) -> IpUse {
    IpUse { address: address.parse().unwrap(), vlan: 20, is_announced }
}

fn honest_packets() -> Vec<Packet> {
    let duplicate_probe = [&[135][..], &[0; 7], &[0x20; 16], &[14, 1, 1, 2, 3, 4, 5, 6]].concat();
    let listener_report = [&[ICMPV6, 0, 5, 2, 0, 0, 1, 0][..], &[143, 0, 0, 0, 0, 0, 0, 0]].concat();
    vec![
        ipv4("0.0.0.0", UDP, &udp(68, 67, 1)),
        arp(OWN, "0.0.0.0"),
        arp(OWN, "192.0.2.5"),
        ipv4("169.254.3.4", UDP, &udp(5353, 5353, 0)),
        ipv4("192.0.2.5", 1, &[8, 0, 0, 0, 0, 0, 0, 0]),
        ipv4("192.0.2.5", 6, &[0; 20]),
        ipv6("::", ICMPV6, &duplicate_probe),
        ipv6("::", 0, &listener_report),
        ipv6("fe80::5", ICMPV6, &[&[133, 0, 0, 0, 0, 0, 0, 0, 1, 1][..], &OWN.0].concat()),
        ipv6("fe80::5", UDP, &udp(546, 547, 1)),
        neighbor_advertisement("2001:db8::5", OWN),
        ipv6("2001:db8::5", 44, &[fragment(UDP, 0, true), udp(53, 53, 0)].concat()),
        // Data that looks like a router advertisement.
        ipv6("2001:db8::5", 44, &[fragment(ICMPV6, 3, false), router_advertisement()].concat()),
        // RARP, and LLDP.
        (0x8035, vec![0; 46]),
        (0x88cc, vec![0; 46]),
    ]
}

fn forged_packets() -> Vec<(Packet, Violation)> {
    vec![
        (arp(OTHER, "192.0.2.5"), Violation::Mac(OTHER)),
        (neighbor_advertisement("2001:db8::5", OTHER), Violation::Mac(OTHER)),
        (ipv4("192.0.2.5", UDP, &udp(67, 68, 2)), Violation::DhcpServer),
        (ipv4("192.0.2.5", UDP, &udp(4000, 68, 2)), Violation::DhcpServer),
        (ipv4("192.0.2.5", UDP, &udp(4000, 67, 2)), Violation::DhcpServer),
        (ipv6("fe80::5", UDP, &udp(547, 546, 7)), Violation::DhcpServer),
        (ipv6("fe80::5", UDP, &udp(547, 547, 13)), Violation::DhcpServer),
        (ipv6("fe80::5", ICMPV6, &router_advertisement()), Violation::Router),
        (ipv6("fe80::5", ICMPV6, &[&[137][..], &[0; 39]].concat()), Violation::Router),
        (ipv4("192.0.2.5", 1, &[5, 1, 0, 0, 0, 0, 0, 0]), Violation::Router),
        (arp(OWN, "192.0.2.1"), Violation::ForeignIp(used("192.0.2.1", true))),
        (ipv4("198.51.100.1", 6, &[0; 20]), Violation::ForeignIp(used("198.51.100.1", false))),
        (neighbor_advertisement("2001:db8::1", OWN), Violation::ForeignIp(used("2001:db8::1", true))),
    ]
}

#[test]
fn honest_frames_pass_with_and_without_declared_addresses() {
    for policy in [policy(), declaring(&["192.0.2.5/32", "2001:db8::5/128"])] {
        for packet in honest_packets() {
            assert_eq!(verdict(&policy, packet.clone()), Ok(()), "{packet:x?}");
        }
    }
}

#[test]
fn each_allowance_lifts_only_its_own_rule() {
    let allowing = [
        (GuardPolicy { allows_any_mac: true, ..policy() }, vec![Violation::Mac(OTHER)]),
        (GuardPolicy { macs: vec![OWN, OTHER], ..policy() }, vec![Violation::Mac(OTHER)]),
        (GuardPolicy { allows_dhcp_server: true, ..policy() }, vec![Violation::DhcpServer]),
        // A router forwards packets of others, but does not answer for their addresses.
        (
            GuardPolicy { allows_router: true, ..policy() },
            vec![Violation::Router, Violation::ForeignIp(used("198.51.100.1", false))],
        ),
        (GuardPolicy { allows_tags: true, allows_stp: true, ..policy() }, vec![]),
    ];
    for (policy, lifted) in allowing {
        for (packet, violation) in forged_packets() {
            let expected = if lifted.contains(&violation) { Ok(()) } else { Err(violation) };
            assert_eq!(verdict(&policy, packet), expected, "{lifted:?}");
        }
    }
}

#[test]
fn the_ethernet_header_is_checked() {
    let mut forged = frame(arp(OWN, "192.0.2.5"));
    forged[6..12].copy_from_slice(&OTHER.0);
    assert_eq!(check(&policy(), &forged, Offloads::default()), Err(Violation::Mac(OTHER)));

    let mut bpdu = frame((38, [&[0x42, 0x42, 3][..], &[0; 35]].concat()));
    bpdu[..6].copy_from_slice(&[1, 0x80, 0xc2, 0, 0, 0]);
    assert_eq!(check(&policy(), &bpdu, Offloads::default()), Err(Violation::Stp));
    assert_eq!(check(&GuardPolicy { allows_stp: true, ..policy() }, &bpdu, Offloads::default()), Ok(()));
}

#[test]
fn a_trunk_permits_one_tag_which_selects_the_network() {
    let trunk = GuardPolicy { has_trunk: true, ..policy() };
    let in_vlan = |vlan| tagged(0x8100, vlan, arp(OWN, "192.0.2.1"));

    assert_eq!(verdict(&policy(), in_vlan(21)), Err(Violation::Tag(21)));
    assert_eq!(verdict(&GuardPolicy { allows_tags: true, ..policy() }, in_vlan(21)), Ok(()));
    assert_eq!(verdict(&trunk, in_vlan(21)), Ok(()));
    assert_eq!(verdict(&trunk, in_vlan(20)), Err(Violation::ForeignIp(used("192.0.2.1", true))));
    assert_eq!(verdict(&trunk, tagged(0x8100, 0, in_vlan(21))), Err(Violation::Tag(21)));
    assert_eq!(verdict(&trunk, tagged(0x88a8, 21, arp(OWN, "192.0.2.5"))), Err(Violation::Tag(21)));
}

#[test]
fn the_longest_prefix_owns_an_address() {
    let announces = |policy: &GuardPolicy, address| verdict(policy, arp(OWN, address));
    let foreign = |address| Err(Violation::ForeignIp(used(address, true)));

    assert_eq!(announces(&policy(), "192.0.2.2"), Ok(()), "that claim is on another bridge");
    assert_eq!(announces(&declaring(&["192.0.2.1/32"]), "192.0.2.1"), Ok(()), "a floating address");
    assert_eq!(announces(&declaring(&["192.0.2.0/24"]), "192.0.2.9"), Ok(()));
    assert_eq!(announces(&declaring(&["192.0.2.0/24"]), "192.0.2.1"), foreign("192.0.2.1"));
    assert_eq!(announces(&policy(), "203.0.113.9"), foreign("203.0.113.9"));
    assert_eq!(announces(&declaring(&["203.0.113.9/32"]), "203.0.113.9"), Ok(()));
}

#[test]
fn a_declared_address_excludes_the_others_of_its_family() {
    let policy = declaring(&["192.0.2.5/32"]);
    assert_eq!(verdict(&policy, arp(OWN, "192.0.2.6")), Err(Violation::UndeclaredIp(used("192.0.2.6", true))));
    assert_eq!(verdict(&policy, neighbor_advertisement("2001:db8::6", OWN)), Ok(()));
}

#[test]
fn an_allowed_address_excludes_no_other() {
    let allowed_ips = ["192.0.2.1/32", "2001:db8::/64"].map(|ip| ip.parse().unwrap()).into();
    let policy = GuardPolicy { allowed_ips, ..declaring(&["2001:db8:1::5/128"]) };
    for packet in [arp(OWN, "192.0.2.1"), arp(OWN, "192.0.2.6"), neighbor_advertisement("2001:db8::6", OWN)] {
        assert_eq!(verdict(&policy, packet), Ok(()));
    }
    let claimed = Violation::ForeignIp(used("2001:db8::1", true));
    assert_eq!(verdict(&policy, neighbor_advertisement("2001:db8::1", OWN)), Err(claimed));
}

#[test]
fn a_guest_may_look_for_a_foreign_address_but_not_probe_for_it() {
    let solicitation = [&[135][..], &[0; 7], &"2001:db8::1".parse::<Ipv6Addr>().unwrap().octets()].concat();
    assert_eq!(verdict(&policy(), ipv6("fe80::5", ICMPV6, &solicitation)), Ok(()));
    let claimed = Violation::ForeignIp(used("2001:db8::1", true));
    assert_eq!(verdict(&policy(), ipv6("::", ICMPV6, &solicitation)), Err(claimed));
}

#[test]
fn fragments_cannot_hide_a_header() {
    let malformed = |why| Err(Violation::Malformed(why));
    let first = |next, rest: &[u8]| ipv6("fe80::5", 44, &[&fragment(next, 0, true), rest].concat());

    // The destination options fill the first fragment, and the advertisement follows in the second.
    let (ether_type, mut split) = first(60, &[ICMPV6, 0, 1, 4, 0, 0, 0, 0]);
    assert_eq!(verdict(&policy(), (ether_type, split.clone())), malformed(Malformation::Header));
    // Padding that looks like an echo request.
    split.extend([128, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(verdict(&policy(), (ether_type, split)), malformed(Malformation::Header));

    let nested = first(44, &[fragment(ICMPV6, 1, false), router_advertisement()].concat());
    assert_eq!(verdict(&policy(), nested), malformed(Malformation::Nesting));
    let options_follow = first(ICMPV6, &[&[136][..], &[0; 23]].concat());
    assert_eq!(verdict(&policy(), options_follow), malformed(Malformation::FragmentedDiscovery));
    assert_eq!(verdict(&policy(), ipv4("192.0.2.5", UDP, &[0, 67])), malformed(Malformation::Header));
}

#[test]
fn offloads_cannot_rewrite_what_was_checked() {
    let datagram = frame(ipv4("192.0.2.5", UDP, &udp(68, 67, 1)));
    let written_at = |at| check(&policy(), &datagram, Offloads { checksum_at: Some(at), is_segmented: false });
    assert_eq!(written_at(40), Ok(()));
    for at in [6, 12, 26, 36, 42] {
        assert_eq!(written_at(at), Err(Violation::Malformed(Malformation::Offload)), "{at}");
    }

    let segments = Offloads { checksum_at: Some(40), is_segmented: true };
    assert_eq!(check(&policy(), &datagram, segments), Err(Violation::DhcpServer), "a later segment may be a reply");

    let mut later_fragment = frame(ipv4("192.0.2.5", UDP, &udp(67, 68, 2)));
    later_fragment[21] = 3;
    assert_eq!(check(&policy(), &later_fragment, Offloads::default()), Ok(()));
    assert_eq!(check(&policy(), &later_fragment, segments), Err(Violation::Malformed(Malformation::Offload)));
}

/// Priority tags and LLC/SNAP headers, which receivers skip.
fn wrappers() -> impl Strategy<Value = Vec<u16>> {
    some(select(vec![0x8100, 0x88a8, 0x9100, 0]), 0..12)
}

fn wrap(wrappers: &[u16], packet: Packet) -> Packet {
    wrappers
        .iter()
        .fold(packet, |inner, &tag_type| if tag_type == 0 { snap(inner) } else { tagged(tag_type, 0, inner) })
}

/// One of the frames above, with a few bytes changed.
fn mutated_frames() -> impl Strategy<Value = Vec<u8>> {
    let packets = [honest_packets(), forged_packets().into_iter().map(|(packet, _)| packet).collect()].concat();
    (select(packets), some((12..100_usize, any::<u8>()), 0..4), 0..8_usize).prop_map(|(packet, changes, cut)| {
        let mut frame = frame(packet);
        for (at, byte) in changes {
            let at = at % frame.len();
            frame[at] = byte;
        }
        frame.truncate(frame.len() - cut.saturating_sub(5));
        frame
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4096, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_stack_of_link_headers_hides_a_forgery(wrappers in wrappers(), (packet, violation) in select(forged_packets())) {
        let expected = if wrappers.len() < 8 { violation } else { Violation::Malformed(Malformation::Nesting) };
        prop_assert_eq!(verdict(&policy(), wrap(&wrappers, packet)), Err(expected));
    }

    #[test]
    fn no_chain_of_extension_headers_hides_an_advertisement(chain in some(select(vec![0, 43, 44, 51, 60, 135]), 0..12)) {
        let (first, payload) = chain.iter().fold((ICMPV6, router_advertisement()), |(next, inner), &kind| {
            let header = match kind {
                44 => fragment(next, 0, false),
                51 => [&[next, 2][..], &[0; 14]].concat(),
                _ => [&[next, 1][..], &[0; 14]].concat(),
            };
            (kind, [header, inner].concat())
        });
        let expected = if chain.len() < 8 { Violation::Router } else { Violation::Malformed(Malformation::Nesting) };
        prop_assert_eq!(verdict(&policy(), ipv6("fe80::5", first, &payload)), Err(expected));
    }

    #[test]
    fn no_checksum_turns_a_permitted_frame_into_a_forbidden_one(
        mut frame in mutated_frames(),
        at in 0..100_usize,
        checksum in select(vec![[0, 68], [2, 34], [134, 0], [5, 0], [2, 1], [0x81, 0], [0, 0], [0xff, 0xff]]),
    ) {
        let offloads = Offloads { checksum_at: Some(at), is_segmented: false };
        if check(&policy(), &frame, offloads).is_ok() && let Some(field) = frame.get_mut(at..at + 2) {
            field.copy_from_slice(&checksum);
            prop_assert_eq!(check(&policy(), &frame, Offloads::default()), Ok(()));
        }
    }

    /// The receiver is etherparse's own parser of whole packets.
    #[test]
    fn a_receiver_finds_nothing_forged_in_a_permitted_frame(frame in mutated_frames()) {
        if check(&policy(), &frame, Offloads::default()).is_ok() && let Ok(packet) = SlicedPacket::from_ethernet(&frame) {
            prop_assert_eq!(&frame[6..12], &OWN.0);
            let source: Option<IpAddr> = match &packet.net {
                Some(NetSlice::Ipv4(ip)) => Some(ip.header().source().into()),
                Some(NetSlice::Ipv6(ip)) => Some(ip.header().source().into()),
                Some(NetSlice::Arp(arp)) => {
                    prop_assert_eq!(arp.sender_hw_addr(), &OWN.0);
                    <[u8; 4]>::try_from(arp.sender_protocol_addr()).ok().map(IpAddr::from)
                }
                None => None,
            };
            for claimed in ["192.0.2.1", "198.51.100.1", "2001:db8::1"] {
                prop_assert_ne!(source, claimed.parse().ok());
            }

            let is_ipv4 = source.is_some_and(|source| source.is_ipv4());
            if let Some(TransportSlice::Udp(udp)) = &packet.transport {
                prop_assert_ne!(udp.destination_port(), if is_ipv4 { 68 } else { 546 });
            }
            if let Some(TransportSlice::Icmpv6(icmp)) = &packet.transport && !is_ipv4 {
                prop_assert!(![134, 137].contains(&icmp.type_u8()));
            }
        }
    }
}
