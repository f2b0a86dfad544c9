//! The reasons for which the guard rejects a frame.

use core::net::IpAddr;

use pollux_wire::id::MacAddr;

/// Something in a frame that its NIC's policy forbids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    /// This MAC address is the frame's source, or the sender in ARP or neighbour discovery.
    Mac(MacAddr),
    /// A DHCP or DHCPv6 reply, to a client or to a relay.
    DhcpServer,
    /// A router advertisement or a redirect, in ICMP or ICMPv6.
    Router,
    /// A tag of this VLAN that the bridge does not check against a trunk.
    Tag(u16),
    /// A frame of the spanning tree protocol.
    Stp,
    /// An IP address that somebody else has claimed.
    ForeignIp(IpUse),
    /// An IP address beside those of its family that the NIC declares.
    UndeclaredIp(IpUse),
    /// A frame that a receiver might read differently from the guard.
    Malformed(Malformation),
}

/// A guest's use of an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpUse {
    pub address: IpAddr,
    pub vlan: u16,
    /// True in ARP and neighbour discovery, which attract the address's traffic. False for the source of any other
    /// packet, which a router may merely be forwarding.
    pub is_announced: bool,
}

/// Why a frame cannot be checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Malformation {
    /// A header is invalid, or incomplete. That includes a first fragment without its transport header (RFC 7112).
    Header,
    /// It has more tags or extension headers than any protocol needs.
    Nesting,
    /// Neighbour discovery in fragments, whose options the guard cannot see (RFC 6980).
    FragmentedDiscovery,
    /// Its offloads would rewrite a field after the guard has checked it.
    Offload,
}
