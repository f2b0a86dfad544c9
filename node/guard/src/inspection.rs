//! Walks through a frame's headers, and tests each thing that they assert against the policy.
//!
//! The walk must see what the most lenient receiver would. So it looks behind priority tags, LLC/SNAP headers
//! (CVE-2021-27853) and IPv6 extension headers (RFC 7113), and rejects a frame whose headers it cannot finish reading.

use core::net::IpAddr;

use etherparse::{
    ArpPacketSlice, EtherType, Ethernet2HeaderSlice, IpAuthHeaderSlice, IpNumber, Ipv4HeaderSlice,
    Ipv6FragmentHeaderSlice, Ipv6HeaderSlice, Ipv6RawExtHeaderSlice, SingleVlanHeaderSlice, UdpHeaderSlice,
};
use pollux_wire::id::MacAddr;

use crate::{GuardPolicy, IpUse, Malformation, Violation};

/// The most tags and LLC/SNAP headers in one frame, and the most extension headers. It bounds the work per frame.
const NESTING_MAX: usize = 8;
/// A smaller value in place of an EtherType is the length of an IEEE 802.3 frame, which continues with an LLC header.
const ETHER_TYPE_MIN: u16 = 0x0600;
/// Marks an LLC frame that is too long for a length field.
const JUMBO_LLC: EtherType = EtherType(0x8870);
/// The destinations of the standard spanning tree protocol, of its provider variant, and of Cisco's PVST+.
const STP_GROUPS: [[u8; 6]; 3] = [[1, 0x80, 0xc2, 0, 0, 0], [1, 0x80, 0xc2, 0, 0, 8], [1, 0, 0x0c, 0xcc, 0xcc, 0xcd]];

const ICMP_REDIRECT: u8 = 5;
const ICMP_ROUTER_ADVERTISEMENT: u8 = 9;
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
const SOURCE_LINK_ADDRESS: u8 = 1;
const TARGET_LINK_ADDRESS: u8 = 2;

/// The offsets of the checksums in their headers.
const ICMP_CHECKSUM_AT: usize = 2;
const UDP_CHECKSUM_AT: usize = 6;
const UDP_HEADER_BYTES: usize = 8;

const BAD_HEADER: Violation = Violation::Malformed(Malformation::Header);
const BAD_OFFLOAD: Violation = Violation::Malformed(Malformation::Offload);

type Verdict = Result<(), Violation>;

/// The work that a guest leaves to the last interface on the path, which does it after the guard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Offloads {
    /// The offset in the frame at which two bytes of checksum will be written. The guest controls their value.
    pub checksum_at: Option<usize>,
    /// The frame will be cut into segments.
    pub is_segmented: bool,
}

/// Checks an Ethernet frame of a guest.
///
/// # Errors
/// The first thing in it that `policy` forbids.
pub fn check(policy: &GuardPolicy, frame: &[u8], offloads: Offloads) -> Result<(), Violation> {
    Inspection { policy, frame, offloads, at: 0, vlan: policy.untagged_vlan }.ethernet()
}

/// The part of its packet that a frame carries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Whole,
    FirstFragment,
    LaterFragment,
}

impl Part {
    fn of(offset: u16, has_more: bool) -> Self {
        match (offset, has_more) {
            (0, false) => Self::Whole,
            (0, true) => Self::FirstFragment,
            _ => Self::LaterFragment,
        }
    }
}

/// The ports of DHCP in one IP version, and the message that a server sends to a relay's server port.
struct Dhcp {
    client_port: u16,
    server_port: u16,
    is_reply: fn(u8) -> bool,
}

const DHCP_V4: Dhcp = Dhcp { client_port: 68, server_port: 67, is_reply: |op| op != 1 };
const DHCP_V6: Dhcp = Dhcp { client_port: 546, server_port: 547, is_reply: |kind| kind == 13 };

struct Inspection<'a> {
    policy: &'a GuardPolicy,
    /// The frame; without its padding once the IP header has given its length.
    frame: &'a [u8],
    offloads: Offloads,
    /// The offset of the next header.
    at: usize,
    vlan: u16,
}

impl<'a> Inspection<'a> {
    fn ethernet(&mut self) -> Verdict {
        let header = Ethernet2HeaderSlice::from_slice(self.frame).map_err(|_| BAD_HEADER)?;
        self.at = header.slice().len();
        // A bridge in the guest sends these from the address of a port, so this comes first and names the real cause.
        if STP_GROUPS.contains(&header.destination()) {
            self.test(Violation::Stp)?;
        }
        self.test(Violation::Mac(MacAddr(header.source())))?;

        let mut ether_type = header.ether_type();
        for depth in 0..NESTING_MAX {
            ether_type = match ether_type {
                EtherType::IPV4 => return self.ipv4(),
                EtherType::IPV6 => return self.ipv6(),
                EtherType::ARP => return self.arp(),
                EtherType::VLAN_TAGGED_FRAME => self.tag(depth == 0)?,
                EtherType::PROVIDER_BRIDGING | EtherType::VLAN_DOUBLE_TAGGED_FRAME => self.tag(false)?,
                EtherType(..ETHER_TYPE_MIN) | JUMBO_LLC => match *self.rest() {
                    // The two organisation codes that stand for an EtherType: RFC 1042 and IEEE 802.1H.
                    [0xaa, 0xaa, 3, 0, 0, 0 | 0xf8, high, low, ..] => {
                        self.at += 8;
                        EtherType(u16::from_be_bytes([high, low]))
                    }
                    _ => return self.keep_intact(8, None),
                },
                _ => return self.keep_intact(0, None),
            };
        }
        Err(Violation::Malformed(Malformation::Nesting))
    }

    /// Returns the type behind a tag. The bridge looks only at an outer 802.1Q tag.
    fn tag(&mut self, is_seen_by_bridge: bool) -> Result<EtherType, Violation> {
        let tag = SingleVlanHeaderSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?;
        self.at += tag.slice().len();
        // VLAN 0 only gives a frame its priority.
        let vlan = tag.vlan_identifier().value();
        if vlan != 0 {
            if !(is_seen_by_bridge && self.policy.has_trunk) {
                self.test(Violation::Tag(vlan))?;
            }
            if is_seen_by_bridge {
                self.vlan = vlan;
            }
        }
        Ok(tag.ether_type())
    }

    fn arp(&self) -> Verdict {
        let packet = ArpPacketSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?;
        let mac = packet.sender_hw_addr().try_into().map_err(|_| BAD_HEADER)?;
        let address: [u8; 4] = packet.sender_protocol_addr().try_into().map_err(|_| BAD_HEADER)?;
        self.test(Violation::Mac(MacAddr(mac)))?;
        self.test_ip(address.into(), true)?;
        self.keep_intact(packet.slice().len(), None)
    }

    fn ipv4(&mut self) -> Verdict {
        let header = Ipv4HeaderSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?;
        let part = Part::of(header.fragments_offset().value(), header.more_fragments());
        self.check_segmentable(part)?;
        self.drop_padding(header.total_len())?;
        self.at += header.slice().len();

        match header.protocol() {
            _ if part == Part::LaterFragment => self.keep_intact(0, None)?,
            IpNumber::UDP => self.udp(&DHCP_V4)?,
            IpNumber::ICMP => {
                if matches!(self.icmp_type()?, ICMP_REDIRECT | ICMP_ROUTER_ADVERTISEMENT) {
                    self.test(Violation::Router)?;
                }
            }
            _ => self.keep_intact(0, None)?,
        }
        self.test_ip(header.source().into(), false)
    }

    fn ipv6(&mut self) -> Verdict {
        let header = Ipv6HeaderSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?;
        self.at += header.slice().len();
        self.drop_padding(header.payload_length())?;
        let source = header.source().into();
        let (protocol, part) = self.skip_extensions(header.next_header())?;
        self.check_segmentable(part)?;

        match protocol {
            _ if part == Part::LaterFragment => self.keep_intact(0, None)?,
            IpNumber::UDP => self.udp(&DHCP_V6)?,
            IpNumber::IPV6_ICMP => {
                let kind = self.icmp_type()?;
                if (ROUTER_SOLICITATION..=REDIRECT).contains(&kind) {
                    self.neighbor_discovery(kind, part, source)?;
                    // Its receivers record the source in their neighbour caches.
                    return self.test_ip(source, true);
                }
            }
            _ => self.keep_intact(0, None)?,
        }
        self.test_ip(source, false)
    }

    /// Returns the protocol behind the extension headers, of which `next` may be the first.
    fn skip_extensions(&mut self, mut next: IpNumber) -> Result<(IpNumber, Part), Violation> {
        let mut part = Part::Whole;
        for _ in 0..NESTING_MAX {
            let (following, bytes) = match next {
                _ if part == Part::LaterFragment => return Ok((next, part)),
                IpNumber::IPV6_HEADER_HOP_BY_HOP
                | IpNumber::IPV6_ROUTE_HEADER
                | IpNumber::IPV6_DESTINATION_OPTIONS
                | IpNumber::MOBILITY_HEADER
                | IpNumber::HIP
                | IpNumber::SHIM6 => {
                    let header = Ipv6RawExtHeaderSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?;
                    (header.next_header(), header.slice().len())
                }
                IpNumber::AUTHENTICATION_HEADER => {
                    let header = IpAuthHeaderSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?;
                    (header.next_header(), header.slice().len())
                }
                // A fragment inside a fragment could pass for a later one, which has no header to check.
                IpNumber::IPV6_FRAGMENTATION_HEADER if part != Part::Whole => {
                    return Err(Violation::Malformed(Malformation::Nesting));
                }
                IpNumber::IPV6_FRAGMENTATION_HEADER => {
                    let header = Ipv6FragmentHeaderSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?;
                    part = Part::of(header.fragment_offset().value(), header.more_fragments());
                    (header.next_header(), header.slice().len())
                }
                _ => return Ok((next, part)),
            };
            next = following;
            self.at += bytes;
        }
        Err(Violation::Malformed(Malformation::Nesting))
    }

    fn udp(&self, dhcp: &Dhcp) -> Verdict {
        let port = UdpHeaderSlice::from_slice(self.rest()).map_err(|_| BAD_HEADER)?.destination_port();
        // A relay listens on the server's port, where only the message type tells a reply from a request. Each segment
        // would have a type of its own.
        let may_be_reply = || {
            self.offloads.is_segmented || self.rest().get(UDP_HEADER_BYTES).is_none_or(|kind| (dhcp.is_reply)(*kind))
        };
        if port == dhcp.client_port || (port == dhcp.server_port && may_be_reply()) {
            self.test(Violation::DhcpServer)?;
        }
        self.keep_intact(UDP_HEADER_BYTES + 1, Some(UDP_CHECKSUM_AT))
    }

    fn icmp_type(&self) -> Result<u8, Violation> {
        if self.offloads.is_segmented {
            return Err(BAD_OFFLOAD);
        }
        self.keep_intact(1, None)?;
        self.rest().first().copied().ok_or(BAD_HEADER)
    }

    /// RFC 4861, section 4.
    fn neighbor_discovery(&self, kind: u8, part: Part, source: IpAddr) -> Verdict {
        if matches!(kind, ROUTER_ADVERTISEMENT | REDIRECT) {
            self.test(Violation::Router)?;
        }
        if part != Part::Whole {
            return Err(Violation::Malformed(Malformation::FragmentedDiscovery));
        }

        let options_at = match kind {
            ROUTER_SOLICITATION => 8,
            ROUTER_ADVERTISEMENT => 16,
            NEIGHBOR_SOLICITATION | NEIGHBOR_ADVERTISEMENT => 24,
            _ => 40,
        };
        let (message, mut options) = self.rest().split_at_checked(options_at).ok_or(BAD_HEADER)?;
        while let [option, words, ..] = *options {
            let bytes = Some(8 * usize::from(words)).filter(|bytes| *bytes > 0).ok_or(BAD_HEADER)?;
            let (this, others) = options.split_at_checked(bytes).ok_or(BAD_HEADER)?;
            // The target of a redirect is another router.
            if (option == SOURCE_LINK_ADDRESS || (option == TARGET_LINK_ADDRESS && kind != REDIRECT))
                && let Some(mac) = this[2..].first_chunk()
            {
                self.test(Violation::Mac(MacAddr(*mac)))?;
            }
            options = others;
        }

        match message.last_chunk::<16>().map(|target| IpAddr::from(*target)) {
            Some(target) if kind == NEIGHBOR_ADVERTISEMENT => self.test_ip(target, true)?,
            // A probe for a duplicate makes the address's owner give it up, if that is still probing too.
            Some(address) if kind == NEIGHBOR_SOLICITATION && source.is_unspecified() => {
                self.test(Violation::ForeignIp(IpUse { address, vlan: self.vlan, is_announced: true }))?;
            }
            Some(_) | None => {}
        }
        self.keep_intact(self.rest().len(), Some(ICMP_CHECKSUM_AT))
    }

    /// UDP fragmentation offload numbers its fragments from zero, which would turn a later fragment into a first one.
    fn check_segmentable(&self, part: Part) -> Verdict {
        if self.offloads.is_segmented && part != Part::Whole { Err(BAD_OFFLOAD) } else { Ok(()) }
    }

    /// Cuts the frame after `length` more bytes, where a receiver ends the packet. Otherwise harmless padding could
    /// stand in for a header whose real bytes follow in the next fragment.
    fn drop_padding(&mut self, length: u16) -> Verdict {
        // Segments get their lengths when they are cut.
        if length == 0 && self.offloads.is_segmented {
            return Ok(());
        }
        self.frame = self.frame.get(..self.at + usize::from(length)).ok_or(BAD_HEADER)?;
        Ok(())
    }

    /// Rejects a checksum that would be written into the headers so far, or into the next `checked_bytes`, other than
    /// at the offset that the protocol has for it.
    fn keep_intact(&self, checked_bytes: usize, checksum_field: Option<usize>) -> Verdict {
        let Some(written_at) = self.offloads.checksum_at else { return Ok(()) };
        let is_in_field = checksum_field.is_some_and(|offset| written_at == self.at + offset);
        if is_in_field || written_at >= self.at + checked_bytes { Ok(()) } else { Err(BAD_OFFLOAD) }
    }

    fn test_ip(&self, address: IpAddr, is_announced: bool) -> Verdict {
        let used = IpUse { address, vlan: self.vlan, is_announced };
        self.test(Violation::ForeignIp(used))?;
        self.test(Violation::UndeclaredIp(used))
    }

    fn test(&self, candidate: Violation) -> Verdict {
        if self.policy.forbids(candidate) { Err(candidate) } else { Ok(()) }
    }

    fn rest(&self) -> &'a [u8] {
        self.frame.get(self.at..).unwrap_or_default()
    }
}
