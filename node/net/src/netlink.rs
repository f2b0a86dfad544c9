//! A minimal rtnetlink client: finds interfaces, lists bridges, attaches interfaces to them, and sets their VLANs.
//!
//! A netlink socket always belongs to the network namespace of the thread that opened it. The files under /sys do not:
//! they show the namespace in which /sys was mounted, which is a different one for a process that was moved by `setns`.
//! Only the kernel answers on these sockets, at once; a receive timeout guards against a missing answer.
//!
//! Replies are decoded one attribute at a time. `netlink-packet-route` rejects a whole message for a single attribute
//! that it cannot parse, such as one that a newer kernel has extended.

use std::{io, net::IpAddr, ops::RangeInclusive, time::Duration};

use netlink_packet_core::{
    DecodeError, DefaultNla, Emitable, ErrorBuffer, NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR,
    NLM_F_REPLACE, NLM_F_REQUEST, NetlinkBuffer, NetlinkHeader, Nla as _, NlaBuffer, NlasIterator, Parseable,
    parse_u16, parse_u32,
};
use netlink_packet_route::{
    link::{
        AfSpecBridge, AfSpecInet6, AfSpecUnspec, BridgePortState, BridgeStpState, BridgeVlanInfo,
        BridgeVlanInfoFlags as VlanFlags, In6AddrGenMode, InfoBridge, InfoBridgePort, LinkAttribute, LinkExtMask,
        LinkFlags, LinkHeader, LinkMessage, Stats64,
    },
    tc::{TcAttribute, TcHandle, TcMessage},
};
use nix::libc::{self, NLMSG_DONE, NLMSG_ERROR, RTM_GETLINK, RTM_NEWLINK, RTM_NEWQDISC};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
    sockopt::{Timeout, set_socket_timeout},
};

use crate::bridge_mtu::BRIDGE;

const REPLY_BYTES_MAX: usize = 64 * 1024;
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of attempts for a dump that changes while it is being read.
const DUMP_TRIES_MAX: usize = 5;
/// Bridges report times in hundredths of a second.
const TICK_MS: u64 = 10;
/// Frames of this VLAN enter and leave a port without a tag.
const UNTAGGED: VlanFlags = VlanFlags::Pvid.union(VlanFlags::Untagged);

// The library covers neither the bridge's VLAN database nor nftables.
const RTM_NEWVLAN: u16 = 112;
const RTM_DELVLAN: u16 = 113;
const RTM_GETVLAN: u16 = 114;
const BRIDGE_VLANDB_ENTRY: u16 = 1;
const BRIDGE_VLANDB_ENTRY_INFO: u16 = 1;
const BRIDGE_VLANDB_ENTRY_RANGE: u16 = 2;
const NFT_MSG_GETCHAIN: u16 = 10 << 8 | 4;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_HOOK_HOOKNUM: u16 = 1;
/// Size of `struct nfgenmsg`.
const NETFILTER_BYTES: usize = 4;
/// Size of `struct br_vlan_msg`.
const VLAN_MESSAGE_BYTES: usize = 8;
/// The size of `struct bridge_vlan_info`.
const VLAN_INFO_BYTES: usize = 4;
/// The size of `struct ifinfomsg`.
const LINK_HEADER_BYTES: usize = 16;
/// The size of `struct rtmsg`.
const ROUTE_HEADER_BYTES: usize = 12;
/// The size of `struct ifaddrmsg`.
const ADDRESS_HEADER_BYTES: usize = 8;
const IFLA_VLAN_ID: u16 = 1;

/// An interface as the kernel describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NetInterfaceInfo {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// "bridge", "veth", "tun"; none for physical ones.
    pub(crate) kind: Option<String>,
    /// Largest frame, without its header, in bytes.
    pub(crate) mtu: u32,
    /// True if it is administratively up.
    pub(crate) up: bool,
    /// True if it has a link.
    pub(crate) carrier: bool,
    /// The bridge (or whatever else) it is a port of.
    pub(crate) master: Option<u32>,
    /// The index of the other end, if it is a veth; of its parent, if it is a VLAN.
    pub(crate) peer: Option<u32>,
    /// Its VLAN ID, if it is a VLAN.
    pub(crate) vlan: Option<u16>,
    /// The ID of the namespace of that end, if it is not this one.
    pub(crate) peer_namespace: Option<u32>,
    /// Outgoing frames that the kernel dropped.
    pub(crate) tx_dropped: u64,
    /// Its settings, if it is a bridge.
    pub(crate) bridge: Option<BridgeSettings>,
    /// True if it is a port through which its bridge passes no frames, yet or at all.
    pub(crate) blocked: bool,
}

impl NetInterfaceInfo {
    pub(crate) fn is_bridge(&self) -> bool {
        self.kind.as_deref() == Some(BRIDGE)
    }

    /// Most container runtimes choose such names, which saves a request for each container.
    pub(crate) fn is_named_like_a_container(&self) -> bool {
        self.name.starts_with("veth")
    }

    /// True for a bridge that filters VLANs.
    pub(crate) fn filters_vlans(&self) -> bool {
        self.bridge.is_some_and(|bridge| bridge.vlan.is_some())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BridgeSettings {
    /// It speaks the spanning tree protocol.
    pub(crate) stp: bool,
    /// Duration of each of the two steps before a new port passes frames, in milliseconds.
    pub(crate) forward_delay_ms: u64,
    /// The VLAN of new ports, if it filters VLANs; 0: none.
    pub(crate) vlan: Option<u16>,
}

/// Changes of an interface; `None` leaves a setting as it is.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NetInterfaceSettingsPatch {
    pub(crate) address: Option<[u8; 6]>,
    pub(crate) mtu: Option<u32>,
    pub(crate) bridge: Option<u32>,
    pub(crate) no_ipv6_address: bool,
    pub(crate) up: bool,
}

/// The interface called `name`, if there is one.
pub(crate) fn link(name: &str) -> io::Result<Option<NetInterfaceInfo>> {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.to_owned()));
    match request(RTM_GETLINK, NLM_F_ACK, &encode(&message)) {
        Ok(reply) => Ok(reply.bodies().filter_map(parse_link).find(|link| link.name == name)),
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The other end of a veth, in whichever namespace it is. `None`: it is being deleted.
///
/// Fails with [`io::ErrorKind::PermissionDenied`] if this process has no rights in that namespace.
pub(crate) fn veth_peer(veth: &NetInterfaceInfo) -> io::Result<Option<NetInterfaceInfo>> {
    let Some(index) = veth.peer else { return Ok(None) };
    let mut message = LinkMessage::default();
    message.header.index = index;
    let mut body = encode(&message);
    if let Some(namespace) = veth.peer_namespace {
        body.extend(attribute(libc::IFLA_TARGET_NETNSID, &namespace.to_ne_bytes()));
    }
    match request(RTM_GETLINK, NLM_F_ACK, &body) {
        Ok(reply) => Ok(reply.bodies().find_map(parse_link)),
        // The interface is gone, or its namespace.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EINVAL)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The index of an interface that must exist.
pub(crate) fn index_of(name: &str) -> io::Result<u32> {
    Ok(link(name)?.ok_or(io::ErrorKind::NotFound)?.index)
}

/// Lists all interfaces.
pub(crate) fn links() -> io::Result<Vec<NetInterfaceInfo>> {
    for _ in 0..DUMP_TRIES_MAX {
        let reply = request(RTM_GETLINK, NLM_F_DUMP, &encode(&LinkMessage::default()))?;
        if !reply.interrupted {
            return Ok(reply.bodies().filter_map(parse_link).collect());
        }
    }
    Err(io::Error::other("the interfaces changed faster than they could be listed"))
}

/// The gateways of all routes, each with the index of its interface.
pub(crate) fn gateways() -> io::Result<Vec<(u32, IpAddr)>> {
    let reply = request(libc::RTM_GETROUTE, NLM_F_DUMP, &[0; ROUTE_HEADER_BYTES])?;
    let gateway = |body: &[u8]| {
        let attributes = body.get(ROUTE_HEADER_BYTES..)?;
        let index = parse_u32(values(attributes, libc::RTA_OIF).next()?).ok()?;
        Some((index, netlink_packet_core::parse_ip(values(attributes, libc::RTA_GATEWAY).next()?).ok()?))
    };
    Ok(reply.bodies().filter_map(gateway).collect())
}

/// The fixed addresses of all interfaces beyond the link-local ones, each with the index of its interface. One with a
/// lease may be another machine's tomorrow.
pub(crate) fn fixed_addresses() -> io::Result<Vec<(u32, IpAddr)>> {
    let reply = request(libc::RTM_GETADDR, NLM_F_DUMP, &[0; ADDRESS_HEADER_BYTES])?;
    let address = |body: &[u8]| {
        let (&[_, _, flags, scope, index @ ..], attributes) = body.split_first_chunk::<ADDRESS_HEADER_BYTES>()?;
        let is_fixed = u32::from(flags) & libc::IFA_F_PERMANENT != 0 && scope == libc::RT_SCOPE_UNIVERSE;
        let address = netlink_packet_core::parse_ip(value(attributes, libc::IFA_ADDRESS)?).ok()?;
        is_fixed.then_some((u32::from_ne_bytes(index), address))
    };
    Ok(reply.bodies().filter_map(address).collect())
}

/// The VLANs of the ports of all bridges, by the port's number.
pub(crate) fn vlans() -> io::Result<Vec<(u32, PortVlans)>> {
    let mut message = LinkMessage::default();
    message.header = bridge_header(0);
    message.attributes.push(LinkAttribute::ExtMask(LinkExtMask::BrVlanCompressed));
    let reply = request(RTM_GETLINK, NLM_F_DUMP, &encode(&message))?;
    Ok(reply.bodies().filter_map(parse_vlans).collect())
}

/// VLANs that a port carries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PortVlans(pub(crate) Vec<RangeInclusive<u16>>);

impl PortVlans {
    pub(crate) fn contains(&self, vlan: u16) -> bool {
        self.0.iter().any(|range| range.contains(&vlan))
    }
}

/// An entry of a bridge's port for some VLANs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VlanEntry {
    vlans: RangeInclusive<u16>,
    flags: VlanFlags,
}

impl VlanEntry {
    /// An entry for the port's untagged VLAN.
    pub(crate) const fn untagged(vlan: u16) -> Self {
        Self { vlans: vlan..=vlan, flags: UNTAGGED }
    }

    /// An entry for tagged VLANs.
    pub(crate) const fn tagged(vlans: RangeInclusive<u16>) -> Self {
        Self { vlans, flags: VlanFlags::empty() }
    }

    /// Each of its VLANs, with the flags.
    pub(crate) fn each(&self) -> impl Iterator<Item = (u16, u16)> {
        self.vlans.clone().map(|vlan| (vlan, self.flags.bits()))
    }
}

/// The entries of port `index`.
pub(crate) fn vlan_entries(index: u32) -> io::Result<Vec<VlanEntry>> {
    let reply = request(RTM_GETVLAN, NLM_F_DUMP, &vlan_message(index, &[]))?;
    let lists = reply.bodies().filter_map(|body| body.get(VLAN_MESSAGE_BYTES..));
    Ok(lists.flat_map(|list| values(list, BRIDGE_VLANDB_ENTRY)).filter_map(parse_vlan_entry).collect())
}

/// Replaces the entries of port `index`. That takes several steps, so the port should be down.
pub(crate) fn set_vlan_entries(index: u32, new: &[VlanEntry]) -> io::Result<()> {
    let old = vlan_entries(index)?;
    for entry in &old {
        change_vlan_entry(RTM_DELVLAN, index, entry)?;
    }
    for entry in new {
        change_vlan_entry(RTM_NEWVLAN, index, entry)?;
    }
    Ok(())
}

/// Adds an entry to port `index` or removes one, depending on the `kind` of request.
fn change_vlan_entry(kind: u16, index: u32, entry: &VlanEntry) -> io::Result<()> {
    let VlanEntry { vlans, flags } = entry;
    let info = encode(&BridgeVlanInfo::new(*flags, *vlans.start()));
    let mut attributes = attribute(BRIDGE_VLANDB_ENTRY_INFO, &info);
    if vlans.end() > vlans.start() {
        attributes.extend(attribute(BRIDGE_VLANDB_ENTRY_RANGE, &vlans.end().to_ne_bytes()));
    }
    let nested = attribute(BRIDGE_VLANDB_ENTRY | NLA_F_NESTED, &attributes);
    request(kind, NLM_F_ACK, &vlan_message(index, &nested)).map(drop)
}

/// Brings interface `index` down and removes it from its bridge.
pub(crate) fn detach(index: u32) -> io::Result<()> {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.change_mask = LinkFlags::Up;
    message.attributes.push(LinkAttribute::Controller(0));
    request(RTM_NEWLINK, NLM_F_ACK, &encode(&message)).map(drop)
}

/// Changes interface `index`.
pub(crate) fn set_link(index: u32, change: NetInterfaceSettingsPatch) -> io::Result<()> {
    let flags = if change.up { LinkFlags::Up } else { LinkFlags::empty() };
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.flags = flags;
    message.header.change_mask = flags;
    message.attributes.extend(change.address.map(|address| LinkAttribute::Address(address.into())));
    message.attributes.extend(change.mtu.map(LinkAttribute::Mtu));
    message.attributes.extend(change.bridge.map(LinkAttribute::Controller));
    if change.no_ipv6_address {
        let ipv6 = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
        message.attributes.push(LinkAttribute::AfSpecUnspec(vec![ipv6]));
    }
    request(RTM_NEWLINK, NLM_F_ACK, &encode(&message)).map(drop)
}

/// Removes the queueing discipline of interface `index`, so that senders see every drop by its driver.
pub(crate) fn remove_qdisc(index: u32) -> io::Result<()> {
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.parent = TcHandle::ROOT;
    message.attributes.push(TcAttribute::Kind("noqueue".to_owned()));
    request(RTM_NEWQDISC, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, &encode(&message)).map(drop)
}

/// True if nftables has a chain at the forward hook. Unlike the other requests, this one goes to netfilter.
pub(crate) fn has_forward_chain() -> io::Result<bool> {
    let reply = request_on(Some(rustix::net::netlink::NETFILTER), NFT_MSG_GETCHAIN, NLM_F_DUMP, &[0; NETFILTER_BYTES])?;
    let mut hooks = reply.bodies().filter_map(|chain| value(chain.get(NETFILTER_BYTES..)?, NFTA_CHAIN_HOOK));
    Ok(hooks.any(|hook| value(hook, NFTA_HOOK_HOOKNUM) == Some(&libc::NF_INET_FORWARD.to_be_bytes())))
}

fn encode(item: &impl Emitable) -> Vec<u8> {
    let mut bytes = Vec::new();
    item.emit(&mut bytes).expect("requests here are a few dozen bytes long");
    bytes
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    DefaultNla::new(kind, value.to_vec()).emit(&mut bytes).expect("attributes here are a few bytes long");
    bytes
}

fn bridge_header(index: u32) -> LinkHeader {
    let mut header = LinkHeader::default();
    header.interface_family = netlink_packet_route::AddressFamily::Bridge;
    header.index = index;
    header
}

/// `struct br_vlan_msg` has the same layout as the start of a link header.
fn vlan_message(index: u32, attributes: &[u8]) -> Vec<u8> {
    [&encode(&bridge_header(index))[..VLAN_MESSAGE_BYTES], attributes].concat()
}

#[derive(Default)]
struct NetlinkReply {
    bodies: Vec<Vec<u8>>,
    /// The list changed during the dump, so the reply may be inconsistent.
    interrupted: bool,
}

impl NetlinkReply {
    fn bodies(&self) -> impl Iterator<Item = &[u8]> {
        self.bodies.iter().map(Vec::as_slice)
    }
}

/// Sends an rtnetlink request and reads the complete reply.
fn request(kind: u16, flags: u16, body: &[u8]) -> io::Result<NetlinkReply> {
    request_on(None, kind, flags, body)
}

fn request_on(protocol: Option<Protocol>, kind: u16, flags: u16, body: &[u8]) -> io::Result<NetlinkReply> {
    // Each request has its own socket, so it needs no sequence number.
    let mut header = NetlinkHeader::default();
    header.message_type = kind;
    header.flags = NLM_F_REQUEST | flags;
    header.length = u32::try_from(NetlinkHeader::LEN + body.len()).expect("requests here are a few dozen bytes long");

    crate::rtnl_lock_offload::assert_may_block();
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(REPLY_TIMEOUT))?;
    send(&socket, &[&encode(&header), body].concat(), SendFlags::empty())?;

    let mut buffer = vec![0; REPLY_BYTES_MAX];
    let mut reply = NetlinkReply::default();
    loop {
        let (count, _) = recv(&socket, &mut buffer, RecvFlags::empty())?;
        if parse_datagram(&buffer[..count], &mut reply)? {
            return Ok(reply);
        }
    }
}

/// Adds the messages of one datagram to `reply`; true when the reply is complete.
fn parse_datagram(mut bytes: &[u8], reply: &mut NetlinkReply) -> io::Result<bool> {
    let invalid = |error: DecodeError| io::Error::new(io::ErrorKind::InvalidData, error);
    while !bytes.is_empty() {
        let message = NetlinkBuffer::new(bytes).map_err(invalid)?;
        reply.interrupted |= message.flags() & NLM_F_DUMP_INTR != 0;
        match i32::from(message.message_type()) {
            NLMSG_DONE => return Ok(true),
            NLMSG_ERROR => {
                let code = ErrorBuffer::new(message.payload(), message.flags()).map_err(invalid)?.code();
                return match code {
                    // An error message without a code is the acknowledgement.
                    0 => Ok(true),
                    code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                };
            }
            _ => reply.bodies.push(message.payload().to_vec()),
        }
        let padded_length = (message.length() as usize).next_multiple_of(4);
        bytes = bytes.get(padded_length..).unwrap_or_default();
    }
    Ok(false)
}

fn parse_link(body: &[u8]) -> Option<NetInterfaceInfo> {
    let header = LinkHeader::parse(body).ok()?;
    let field = |kind| value(&body[LINK_HEADER_BYTES..], kind);
    let number = |kind| parse_u32(field(kind)?.get(..4)?).ok();
    let info = |kind| value(field(libc::IFLA_LINKINFO)?, kind);
    // The data of another kind of interface, such as a bond, uses the same numbers for other attributes.
    let bridge_data = |kind, data| if text(info(kind)?) == BRIDGE { info(data) } else { None };

    let port_settings = bridge_data(libc::IFLA_INFO_SLAVE_KIND, libc::IFLA_INFO_SLAVE_DATA).unwrap_or_default();
    let blocked = decode(port_settings)
        .any(|setting| matches!(setting, InfoBridgePort::State(state) if state != BridgePortState::Forwarding));
    let vlan_id = || {
        let data =
            info(libc::IFLA_INFO_DATA).filter(|_| info(libc::IFLA_INFO_KIND).map(text).as_deref() == Some("vlan"))?;
        parse_u16(value(data, IFLA_VLAN_ID)?).ok()
    };
    let stats = field(libc::IFLA_STATS64).and_then(|bytes| Stats64::parse(bytes).ok());
    Some(NetInterfaceInfo {
        index: header.index,
        name: text(field(libc::IFLA_IFNAME)?),
        kind: info(libc::IFLA_INFO_KIND).map(text),
        mtu: number(libc::IFLA_MTU).unwrap_or(0),
        up: header.flags.contains(LinkFlags::Up),
        carrier: !matches!(field(libc::IFLA_CARRIER), Some([0, ..])),
        master: number(libc::IFLA_MASTER),
        peer: number(libc::IFLA_LINK),
        vlan: vlan_id(),
        peer_namespace: number(libc::IFLA_LINK_NETNSID),
        tx_dropped: stats.map_or(0, |stats| stats.tx_dropped),
        bridge: bridge_data(libc::IFLA_INFO_KIND, libc::IFLA_INFO_DATA).map(parse_bridge),
        blocked,
    })
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a bridge has dozens of other settings")]
fn parse_bridge(settings: &[u8]) -> BridgeSettings {
    let mut bridge = BridgeSettings::default();
    let mut filters = false;
    let mut vlan = 0;
    for setting in decode(settings) {
        match setting {
            InfoBridge::ForwardDelay(ticks) => bridge.forward_delay_ms = u64::from(ticks) * TICK_MS,
            InfoBridge::StpState(state) => bridge.stp = state != BridgeStpState::Disabled,
            InfoBridge::VlanFiltering(enabled) => filters = enabled,
            InfoBridge::VlanDefaultPvid(id) => vlan = id,
            _ => {}
        }
    }
    BridgeSettings { vlan: filters.then_some(vlan), ..bridge }
}

fn parse_vlans(body: &[u8]) -> Option<(u32, PortVlans)> {
    let header = LinkHeader::parse(body).ok()?;
    let mut vlans: Vec<RangeInclusive<u16>> = Vec::new();
    for spec in values(&body[LINK_HEADER_BYTES..], libc::IFLA_AF_SPEC).flat_map(decode) {
        let AfSpecBridge::VlanInfo(BridgeVlanInfo { flags, vid, .. }) = spec else { continue };
        match vlans.last_mut() {
            Some(range) if flags.contains(VlanFlags::RangeEnd) => *range = *range.start()..=vid,
            _ => vlans.push(vid..=vid),
        }
    }
    Some((header.index, PortVlans(vlans)))
}

fn parse_vlan_entry(entry: &[u8]) -> Option<VlanEntry> {
    let info = BridgeVlanInfo::parse(value(entry, BRIDGE_VLANDB_ENTRY_INFO)?.get(..VLAN_INFO_BYTES)?).ok()?;
    // Only an entry for several VLANs has this attribute.
    let last = value(entry, BRIDGE_VLANDB_ENTRY_RANGE).and_then(|last| parse_u16(last.get(..2)?).ok());
    Some(VlanEntry { vlans: info.vid..=last.unwrap_or(info.vid), flags: info.flags & UNTAGGED })
}

/// The attributes in `bytes` that the library can parse. It requires exact sizes, so a value that has grown is retried
/// at each size that this module reads.
fn decode<T: for<'a> Parseable<NlaBuffer<'a>>>(bytes: &[u8]) -> impl Iterator<Item = T> {
    NlasIterator::new(bytes).into_iter().flatten().filter_map(|nla| {
        if let Ok(parsed) = T::parse(&nla) {
            return Some(parsed);
        }
        [4, 2, 1].into_iter().find_map(|size| {
            let shortened = attribute(nla.kind(), nla.value().get(..size)?);
            T::parse(&NlaBuffer::new(&shortened).ok()?).ok()
        })
    })
}

/// The raw values of the attributes of one type.
fn values(bytes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    let found = NlasIterator::new(bytes).into_iter().flatten().filter(move |nla| nla.kind_bare() == kind);
    found.map(|nla| nla.value())
}

fn value(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    values(bytes, kind).next()
}

/// Unlike the library, accepts names that are not UTF-8.
fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn loopback_interface_is_listed() {
        let loopback = link("lo").unwrap().expect("every namespace has lo");

        assert_eq!((loopback.index, loopback.kind, loopback.mtu, loopback.master), (1, None, 65_536, None));
        assert!(links().unwrap().iter().any(|link| link.name == "lo"));
    }

    #[test]
    fn missing_interface_is_not_an_error() {
        assert_eq!(link("no-such-thing").unwrap(), None);
    }

    /// A port in VLANs 1 and 20 to 30, and a bridge that filters, as `include/uapi/linux/if_bridge.h` and `if_link.h`
    /// have them.
    #[test]
    fn vlans_and_settings_of_bridges_are_read() {
        let info = |flags: u16, vlan: u16| attribute(2, &[flags.to_ne_bytes(), vlan.to_ne_bytes()].concat());
        let spec = attribute(libc::IFLA_AF_SPEC, &[info(6, 1), info(1 << 3, 20), info(1 << 4, 30)].concat());
        let body = [encode(&bridge_header(3)), spec].concat();
        assert_eq!(parse_vlans(&body), Some((3, PortVlans(vec![1..=1, 20..=30]))));

        let number = |kind, value: u32| attribute(kind, &value.to_ne_bytes());
        let vlan = |value: u16| attribute(39, &value.to_ne_bytes());
        let settings = |filters| [number(1, 1500), number(5, 1), attribute(7, &[filters]), vlan(1)].concat();
        let bridge = BridgeSettings { stp: true, forward_delay_ms: 15_000, vlan: Some(1) };
        assert_eq!(parse_bridge(&settings(1)), bridge);
        assert_eq!(parse_bridge(&settings(0)), BridgeSettings { vlan: None, ..bridge });
    }

    /// The bytes are from `include/uapi/linux/if_bridge.h`.
    #[test]
    fn vlan_database_layout_matches_the_kernel() {
        let entry = [8, 0, 1, 0, 0x20, 0, 20, 0, 6, 0, 2, 0, 30, 0, 0, 0];
        assert_eq!(parse_vlan_entry(&entry), Some(VlanEntry::tagged(20..=30)));
        assert_eq!(parse_vlan_entry(&[8, 0, 1, 0, 6, 0, 5, 0]), Some(VlanEntry::untagged(5)));
        let message = vlan_message(3, &attribute(BRIDGE_VLANDB_ENTRY | NLA_F_NESTED, &entry));
        assert_eq!(message, [&[7, 0, 0, 0, 3, 0, 0, 0, 20, 0, 1, 0x80][..], &entry].concat());
    }

    #[test]
    fn unknown_longer_and_malformed_attributes_hide_nothing() {
        let data = [attribute(999, &[1]), attribute(2, &[]), attribute(1, &2_u64.to_le_bytes())].concat();
        for (kind, is_bridge) in [(b"bridge\0", true), (b"future\0", false)] {
            let info = [attribute(1, kind), attribute(2, &data), attribute(4, kind), attribute(5, &data)];
            let body = [
                encode(&LinkHeader::default()),
                attribute(libc::IFLA_TXQLEN, &[1]),
                attribute(libc::IFLA_IFNAME, b"a\xff\0"),
                attribute(libc::IFLA_STATS64, &(0..99).flat_map(u64::to_ne_bytes).collect::<Vec<_>>()),
                attribute(libc::IFLA_LINKINFO, &info.concat()),
            ];
            let link = parse_link(&body.concat()).unwrap();
            assert_eq!((&*link.name, link.tx_dropped, link.blocked), ("a\u{fffd}", 7, is_bridge));
            assert_eq!(link.bridge.map(|bridge| bridge.forward_delay_ms), is_bridge.then_some(20));
        }
    }

    #[test]
    fn no_attribute_size_panics_the_library() {
        let all = (0..99).flat_map(|kind| (0..33).flat_map(move |size| attribute(kind, &vec![1; size])));
        let all: Vec<u8> = all.collect();
        decode::<InfoBridge>(&all).for_each(drop);
        decode::<InfoBridgePort>(&all).for_each(drop);
        decode::<AfSpecBridge>(&all).for_each(drop);
    }

    proptest! {
        #[test]
        fn garbage_is_never_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..512)) {
            let _ = parse_datagram(&bytes, &mut NetlinkReply::default());
            let _ = (parse_link(&bytes), parse_vlans(&bytes), parse_vlan_entry(&bytes));
        }
    }
}
