//! A minimal rtnetlink client: finds interfaces, lists bridges, attaches interfaces to them, and sets their VLANs.
//!
//! A netlink socket always belongs to the network namespace of the thread that opened it. The files under /sys do not:
//! they show the namespace in which /sys was mounted, which is a different one for a process that was moved by `setns`.
//! Only the kernel answers on these sockets, at once; a receive timeout guards against a missing answer.

use std::{io, ops::RangeInclusive, os::fd::OwnedFd, time::Duration};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
    sockopt::{Timeout, set_socket_timeout},
};

use crate::bridge::BRIDGE;

const REPLY_BYTES_MAX: usize = 64 * 1024;
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of attempts for a dump that changes while it is being read.
const DUMP_TRIES_MAX: usize = 5;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const RTM_NEWLINK: u16 = 16;
const RTM_GETLINK: u16 = 18;
const RTM_NEWQDISC: u16 = 36;
const RTM_NEWVLAN: u16 = 112;
const RTM_DELVLAN: u16 = 113;
const RTM_GETVLAN: u16 = 114;
const NFT_MSG_NEWCHAIN: u16 = 10 << 8 | 3;
const NFT_MSG_GETCHAIN: u16 = 10 << 8 | 4;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NF_INET_FORWARD: [u8; 4] = 2_u32.to_be_bytes();
/// Size of `struct nfgenmsg`.
const NETFILTER_BYTES: usize = 4;

const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_DUMP_INTR: u16 = 0x10;
const NLM_F_DUMP: u16 = 0x300;
const NLM_F_REPLACE: u16 = 0x100;
const NLM_F_CREATE: u16 = 0x400;

const TCA_KIND: u16 = 1;
const TC_H_ROOT: u32 = u32::MAX;

const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_STATS64: u16 = 23;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_EXT_MASK: u16 = 29;
const IFLA_CARRIER: u16 = 33;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_INFO_SLAVE_KIND: u16 = 4;
const IFLA_INFO_SLAVE_DATA: u16 = 5;
const IFLA_BR_FORWARD_DELAY: u16 = 1;
const IFLA_BR_STP_STATE: u16 = 5;
const IFLA_BR_VLAN_FILTERING: u16 = 7;
const IFLA_BR_VLAN_DEFAULT_PVID: u16 = 39;
const IFLA_BRPORT_STATE: u16 = 1;
const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
const BRIDGE_VLANDB_ENTRY: u16 = 1;
const BRIDGE_VLANDB_ENTRY_INFO: u16 = 1;
const BRIDGE_VLANDB_ENTRY_RANGE: u16 = 2;
/// Frames that a port receives without a tag belong to this VLAN.
const VLAN_PVID: u16 = 1 << 1;
/// Frames of this VLAN leave a port without a tag.
const VLAN_UNTAGGED: u16 = 1 << 2;
const VLAN_RANGE_END: u16 = 1 << 4;
/// Asks for the VLANs of each port, those that follow each other as a range.
const RTEXT_FILTER_BRVLAN_COMPRESSED: u32 = 1 << 2;
const AF_BRIDGE: u8 = 7;
/// State of a bridge's port that lets everything pass.
const FORWARDING: u8 = 3;
/// Bridges report times in hundredths of a second.
const TICK_MS: u64 = 10;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;
const AF_INET6: u16 = 10;
const IFF_UP: u32 = 1;
/// The top bits of an attribute's type are flags.
const NLA_TYPE_MASK: u16 = 0x3fff;
const NLA_F_NESTED: u16 = 0x8000;

/// The eighth field of `struct rtnl_link_stats64`.
const TX_DROPPED_AT: usize = 7 * size_of::<u64>();

const HEADER_BYTES: usize = 16;
const LINK_BYTES: usize = 16;
/// Size of `struct br_vlan_msg`.
const VLAN_MESSAGE_BYTES: usize = 8;

/// An interface as the kernel describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LinkInfo {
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
    /// Outgoing frames that the kernel dropped.
    pub(crate) tx_dropped: u64,
    /// Its settings, if it is a bridge.
    pub(crate) bridge: Option<BridgeSettings>,
    /// True if it is a port through which its bridge passes no frames, yet or at all.
    pub(crate) blocked: bool,
}

impl LinkInfo {
    /// True for a bridge that filters VLANs.
    pub(crate) fn filters_vlans(&self) -> bool {
        self.bridge.is_some_and(|bridge| bridge.vlan.is_some())
    }
}

/// Settings of a bridge.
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
pub(crate) struct LinkChange {
    pub(crate) address: Option<[u8; 6]>,
    pub(crate) mtu: Option<u32>,
    pub(crate) bridge: Option<u32>,
    pub(crate) no_ipv6_address: bool,
    pub(crate) up: bool,
}

/// The interface called `name`, if there is one.
pub(crate) fn link(name: &str) -> io::Result<Option<LinkInfo>> {
    let mut request = NetlinkRequest::new(RTM_GETLINK, NLM_F_REQUEST | NLM_F_ACK, 0, 0);
    request.attribute(IFLA_IFNAME, &zero_terminated(name));
    match request.execute() {
        Ok(reply) => Ok(reply.links.into_iter().find(|link| link.name == name)),
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Every interface there is.
pub(crate) fn links() -> io::Result<Vec<LinkInfo>> {
    for _ in 0..DUMP_TRIES_MAX {
        let reply = NetlinkRequest::new(RTM_GETLINK, NLM_F_REQUEST | NLM_F_DUMP, 0, 0).execute()?;
        if !reply.interrupted {
            return Ok(reply.links);
        }
    }
    Err(io::Error::other("the interfaces changed faster than they could be listed"))
}

/// The VLANs of the ports of all bridges, by the port's number.
pub(crate) fn vlans() -> io::Result<Vec<(u32, PortVlans)>> {
    let mut request = NetlinkRequest::new(RTM_GETLINK, NLM_F_REQUEST | NLM_F_DUMP, 0, 0);
    request.bytes[HEADER_BYTES] = AF_BRIDGE;
    request.attribute(IFLA_EXT_MASK, &RTEXT_FILTER_BRVLAN_COMPRESSED.to_ne_bytes());
    Ok(request.execute()?.vlans)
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
    flags: u16,
}

impl VlanEntry {
    /// An entry for the port's untagged VLAN.
    pub(crate) const fn untagged(vlan: u16) -> Self {
        Self { vlans: vlan..=vlan, flags: VLAN_PVID | VLAN_UNTAGGED }
    }

    /// An entry for tagged VLANs.
    pub(crate) const fn tagged(vlans: RangeInclusive<u16>) -> Self {
        Self { vlans, flags: 0 }
    }

    /// Each of its VLANs, with the flags.
    pub(crate) fn each(&self) -> impl Iterator<Item = (u16, u16)> {
        self.vlans.clone().map(|vlan| (vlan, self.flags))
    }
}

/// The entries of port `index`.
pub(crate) fn vlan_entries(index: u32) -> io::Result<Vec<VlanEntry>> {
    Ok(NetlinkRequest::for_vlans(RTM_GETVLAN, NLM_F_DUMP, index).execute()?.vlan_entries)
}

/// Replaces the entries of port `index`. That takes several steps, so the port should be down.
pub(crate) fn set_vlan_entries(index: u32, new: &[VlanEntry]) -> io::Result<()> {
    let old = vlan_entries(index)?;
    let steps = old.iter().map(|member| (RTM_DELVLAN, member)).chain(new.iter().map(|member| (RTM_NEWVLAN, member)));
    for (kind, VlanEntry { vlans, flags }) in steps {
        let info = [*flags, *vlans.start()].map(u16::to_ne_bytes);
        let mut entry = attribute(BRIDGE_VLANDB_ENTRY_INFO, info.as_flattened());
        if vlans.end() > vlans.start() {
            entry.extend(attribute(BRIDGE_VLANDB_ENTRY_RANGE, &vlans.end().to_ne_bytes()));
        }
        let mut request = NetlinkRequest::for_vlans(kind, NLM_F_ACK, index);
        request.attribute(BRIDGE_VLANDB_ENTRY | NLA_F_NESTED, &entry);
        request.execute()?;
    }
    Ok(())
}

/// Brings interface `index` down and removes it from its bridge.
pub(crate) fn detach(index: u32) -> io::Result<()> {
    let mut request = NetlinkRequest::new(RTM_NEWLINK, NLM_F_REQUEST | NLM_F_ACK, index, IFF_UP);
    // The flag stays among those to change, and is cleared.
    request.bytes[HEADER_BYTES + 8..HEADER_BYTES + 12].fill(0);
    request.attribute(IFLA_MASTER, &0_u32.to_ne_bytes());
    request.execute().map(drop)
}

/// Changes interface `index`.
pub(crate) fn set_link(index: u32, change: LinkChange) -> io::Result<()> {
    let flags = if change.up { IFF_UP } else { 0 };
    let mut request = NetlinkRequest::new(RTM_NEWLINK, NLM_F_REQUEST | NLM_F_ACK, index, flags);
    if let Some(address) = change.address {
        request.attribute(IFLA_ADDRESS, &address);
    }
    if let Some(mtu) = change.mtu {
        request.attribute(IFLA_MTU, &mtu.to_ne_bytes());
    }
    if let Some(bridge) = change.bridge {
        request.attribute(IFLA_MASTER, &bridge.to_ne_bytes());
    }
    if change.no_ipv6_address {
        let mode = attribute(IFLA_INET6_ADDR_GEN_MODE, &[IN6_ADDR_GEN_MODE_NONE]);
        request.attribute(IFLA_AF_SPEC, &attribute(AF_INET6, &mode));
    }
    request.execute().map(drop)
}

/// Removes the queueing discipline of interface `index`, so that senders see every drop by its driver.
pub(crate) fn remove_qdisc(index: u32) -> io::Result<()> {
    let mut request =
        NetlinkRequest::new(RTM_NEWQDISC, NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, index, 0);
    // `struct tcmsg` has a handle and its parent where an interface has its flags, and one number more.
    request.bytes.truncate(HEADER_BYTES + LINK_BYTES - 4);
    request.bytes.extend([TC_H_ROOT, 0].map(u32::to_ne_bytes).as_flattened());
    request.attribute(TCA_KIND, &zero_terminated("noqueue"));
    request.execute().map(drop)
}

/// True if nftables has a chain at the forward hook. Unlike the other requests, this one goes to netfilter.
pub(crate) fn has_forward_chain() -> io::Result<bool> {
    let mut request = NetlinkRequest::new(NFT_MSG_GETCHAIN, NLM_F_REQUEST | NLM_F_DUMP, 0, 0);
    request.bytes.truncate(HEADER_BYTES + NETFILTER_BYTES);
    Ok(request.execute_on(Some(rustix::net::netlink::NETFILTER))?.has_forward_chain)
}

fn zero_terminated(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.push(0);
    bytes
}

/// One attribute: its length, its type, its value, padded to four bytes.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("attributes here are a few bytes long");
    let mut bytes = Vec::with_capacity(usize::from(length) + 3);
    bytes.extend_from_slice(&length.to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

struct NetlinkRequest {
    bytes: Vec<u8>,
}

#[derive(Default)]
struct NetlinkReply {
    links: Vec<LinkInfo>,
    vlans: Vec<(u32, PortVlans)>,
    vlan_entries: Vec<VlanEntry>,
    has_forward_chain: bool,
    interrupted: bool,
}

impl NetlinkRequest {
    /// Interface `index` (0: none in particular), with `up_flags` to be set.
    fn new(kind: u16, flags: u16, index: u32, up_flags: u32) -> Self {
        let mut bytes = Vec::with_capacity(128);
        bytes.extend_from_slice(&[0; 4]); // the length, once it is known
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.extend_from_slice(&flags.to_ne_bytes());
        bytes.extend_from_slice(&[0; 8]); // sequence and port: one request a socket needs neither
        bytes.extend_from_slice(&[0; 4]); // family and device type: any
        bytes.extend_from_slice(&index.to_ne_bytes());
        bytes.extend_from_slice(&up_flags.to_ne_bytes());
        bytes.extend_from_slice(&up_flags.to_ne_bytes()); // which flags to change: those that are set
        Self { bytes }
    }

    /// About the VLANs of port `index`.
    fn for_vlans(kind: u16, flags: u16, index: u32) -> Self {
        let mut request = Self::new(kind, NLM_F_REQUEST | flags, index, 0);
        request.bytes.truncate(HEADER_BYTES + VLAN_MESSAGE_BYTES);
        request.bytes[HEADER_BYTES] = AF_BRIDGE;
        request
    }

    fn attribute(&mut self, kind: u16, value: &[u8]) {
        self.bytes.extend_from_slice(&attribute(kind, value));
    }

    /// Sends it and reads the whole answer.
    fn execute(self) -> io::Result<NetlinkReply> {
        self.execute_on(None)
    }

    fn execute_on(mut self, protocol: Option<rustix::net::Protocol>) -> io::Result<NetlinkReply> {
        let length = u32::try_from(self.bytes.len()).expect("requests here are a few dozen bytes long");
        self.bytes[..4].copy_from_slice(&length.to_ne_bytes());
        crate::rtnl::assert_may_block();
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(REPLY_TIMEOUT))?;
        send(&socket, &self.bytes, SendFlags::empty())?;
        read_reply(&socket)
    }
}

fn read_reply(socket: &OwnedFd) -> io::Result<NetlinkReply> {
    let mut buffer = vec![0; REPLY_BYTES_MAX];
    let mut reply = NetlinkReply::default();
    loop {
        let (count, _) = recv(socket, &mut buffer, RecvFlags::empty())?;
        if parse_datagram(&buffer[..count], &mut reply)? {
            return Ok(reply);
        }
    }
}

/// Takes one datagram of messages into `reply`; true when the answer is complete.
fn parse_datagram(mut bytes: &[u8], reply: &mut NetlinkReply) -> io::Result<bool> {
    while bytes.len() >= HEADER_BYTES {
        let length = usize::try_from(u32_at(bytes, 0)).unwrap_or(usize::MAX);
        if length < HEADER_BYTES || length > bytes.len() {
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        let body = &bytes[HEADER_BYTES..length];
        reply.interrupted |= u16_at(bytes, 6) & NLM_F_DUMP_INTR != 0;
        match u16_at(bytes, 4) {
            NLMSG_DONE => return Ok(true),
            NLMSG_ERROR if body.len() >= 4 => {
                let error = u32_at(body, 0).cast_signed();
                return if error == 0 { Ok(true) } else { Err(io::Error::from_raw_os_error(error.saturating_neg())) };
            }
            RTM_NEWLINK if body.len() >= LINK_BYTES && body[0] == AF_BRIDGE => {
                reply.vlans.push((u32_at(body, 4), parse_vlans(body)));
            }
            RTM_NEWLINK if body.len() >= LINK_BYTES => reply.links.extend(parse_link(body)),
            NFT_MSG_NEWCHAIN if body.len() >= NETFILTER_BYTES => {
                let hooks = attributes(&body[NETFILTER_BYTES..]).filter(|(kind, _)| *kind == NFTA_CHAIN_HOOK);
                let mut fields = hooks.flat_map(|(_, hook)| attributes(hook));
                reply.has_forward_chain |= fields.any(|field| field == (NFTA_HOOK_HOOKNUM, &NF_INET_FORWARD[..]));
            }
            RTM_NEWVLAN if body.len() >= VLAN_MESSAGE_BYTES => {
                let entries = attributes(&body[VLAN_MESSAGE_BYTES..]).filter(|(kind, _)| *kind == BRIDGE_VLANDB_ENTRY);
                reply.vlan_entries.extend(entries.filter_map(|(_, entry)| parse_vlan_entry(entry)));
            }
            _ => {}
        }
        bytes = &bytes[length.next_multiple_of(4).min(bytes.len())..];
    }
    Ok(false)
}

fn parse_link(body: &[u8]) -> Option<LinkInfo> {
    let (index, up) = (u32_at(body, 4), u32_at(body, 8) & IFF_UP != 0);
    let mut link = LinkInfo { index, up, carrier: true, ..LinkInfo::default() };
    for (kind, value) in attributes(&body[LINK_BYTES..]) {
        match kind {
            IFLA_IFNAME => link.name = text(value),
            IFLA_MTU if value.len() >= 4 => link.mtu = u32_at(value, 0),
            IFLA_STATS64 => {
                let counter = value.get(TX_DROPPED_AT..).and_then(<[u8]>::first_chunk);
                link.tx_dropped = counter.map_or(0, |counter| u64::from_ne_bytes(*counter));
            }
            IFLA_MASTER if value.len() >= 4 => link.master = Some(u32_at(value, 0)),
            IFLA_CARRIER => link.carrier = value.first() != Some(&0),
            IFLA_LINKINFO => {
                let info = |wanted| attributes(value).find(|(kind, _)| *kind == wanted).map(|(_, value)| value);
                link.kind = info(IFLA_INFO_KIND).map(text);
                if link.kind.as_deref() == Some(BRIDGE) {
                    link.bridge = info(IFLA_INFO_DATA).map(parse_bridge);
                }
                let of_bridge = info(IFLA_INFO_SLAVE_KIND).map(text).as_deref() == Some(BRIDGE);
                let mut port = info(IFLA_INFO_SLAVE_DATA).filter(|_| of_bridge).into_iter().flat_map(attributes);
                let state = port.find(|(kind, _)| *kind == IFLA_BRPORT_STATE).and_then(|(_, value)| value.first());
                link.blocked = state.is_some_and(|state| *state != FORWARDING);
            }
            _ => {}
        }
    }
    (!link.name.is_empty()).then_some(link)
}

fn parse_bridge(value: &[u8]) -> BridgeSettings {
    let (mut bridge, mut filters, mut vlan) = (BridgeSettings::default(), false, 0);
    for (kind, value) in attributes(value) {
        match kind {
            IFLA_BR_FORWARD_DELAY if value.len() >= 4 => {
                bridge.forward_delay_ms = u64::from(u32_at(value, 0)).saturating_mul(TICK_MS);
            }
            IFLA_BR_STP_STATE if value.len() >= 4 => bridge.stp = u32_at(value, 0) != 0,
            IFLA_BR_VLAN_FILTERING => filters = value.first() == Some(&1),
            IFLA_BR_VLAN_DEFAULT_PVID if value.len() >= 2 => vlan = u16_at(value, 0),
            _ => {}
        }
    }
    bridge.vlan = filters.then_some(vlan);
    bridge
}

fn parse_vlans(body: &[u8]) -> PortVlans {
    let mut vlans: Vec<RangeInclusive<u16>> = Vec::new();
    let specs = attributes(&body[LINK_BYTES..]).filter(|(kind, _)| *kind == IFLA_AF_SPEC);
    for (_, info) in specs.flat_map(|(_, value)| attributes(value)).filter(|(kind, _)| *kind == IFLA_BRIDGE_VLAN_INFO) {
        if info.len() < 4 {
            continue;
        }
        let (flags, vlan) = (u16_at(info, 0), u16_at(info, 2));
        match vlans.last_mut() {
            Some(range) if flags & VLAN_RANGE_END != 0 => *range = *range.start()..=vlan,
            _ => vlans.push(vlan..=vlan),
        }
    }
    PortVlans(vlans)
}

fn parse_vlan_entry(entry: &[u8]) -> Option<VlanEntry> {
    let of = |wanted, bytes| attributes(entry).find(|(kind, value)| *kind == wanted && value.len() >= bytes);
    let (_, info) = of(BRIDGE_VLANDB_ENTRY_INFO, 4)?;
    let first = u16_at(info, 2);
    let last = of(BRIDGE_VLANDB_ENTRY_RANGE, 2).map_or(first, |(_, last)| u16_at(last, 0));
    Some(VlanEntry { vlans: first..=last, flags: u16_at(info, 0) & (VLAN_PVID | VLAN_UNTAGGED) })
}

/// The attributes in `bytes`, up to the first that does not fit.
fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        if bytes.len() < 4 {
            return None;
        }
        let length = usize::from(u16_at(bytes, 0));
        let kind = u16_at(bytes, 2) & NLA_TYPE_MASK;
        let value = bytes.get(4..length)?;
        bytes = &bytes[length.next_multiple_of(4).min(bytes.len())..];
        Some((kind, value))
    })
}

fn text(value: &[u8]) -> String {
    let end = value.iter().position(|byte| *byte == 0).unwrap_or(value.len());
    String::from_utf8_lossy(&value[..end]).into_owned()
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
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

    /// A port in VLANs 1 and 20 to 30, and a bridge that filters, as `include/uapi/linux/if_bridge.h` and `if_link.h` have them.
    #[test]
    fn vlans_and_settings_of_bridges_are_read() {
        let info = |flags: u16, vlan: u16| {
            attribute(IFLA_BRIDGE_VLAN_INFO, &[flags.to_ne_bytes(), vlan.to_ne_bytes()].concat())
        };
        let spec = attribute(IFLA_AF_SPEC, &[info(6, 1), info(1 << 3, 20), info(1 << 4, 30)].concat());
        let body = [&[AF_BRIDGE][..], &[0; LINK_BYTES - 1], &spec].concat();
        assert_eq!(parse_vlans(&body), PortVlans(vec![1..=1, 20..=30]));

        let number = |kind, value: u32| attribute(kind, &value.to_ne_bytes());
        let vlan = |value: u16| attribute(39, &value.to_ne_bytes());
        let settings = |filters| [number(1, 1500), number(5, 1), attribute(7, &[filters]), vlan(1)].concat();
        let bridge = BridgeSettings { stp: true, forward_delay_ms: 15_000, vlan: Some(1) };
        assert_eq!(parse_bridge(&settings(1)), bridge);
        assert_eq!(parse_bridge(&settings(0)), BridgeSettings { vlan: None, ..bridge });
    }

    proptest! {
        #[test]
        fn garbage_is_never_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..512)) {
            let _ = parse_datagram(&bytes, &mut NetlinkReply::default());
        }
    }
}
