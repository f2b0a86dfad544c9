//! What one NIC may send.

use alloc::{string::String, sync::Arc, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;
use pollux_wire::id::MacAddr;

use crate::{IpClaims, IpUse, Violation};

/// The rules for one NIC. The default permits nothing, since it knows no MAC address.
#[derive(Debug, Clone, Default)]
pub struct GuardPolicy {
    /// The MAC addresses that it may use.
    pub macs: Vec<MacAddr>,
    /// It may use all others, too.
    pub allows_any_mac: bool,
    pub allows_dhcp_server: bool,
    /// It may advertise routes, and forward packets with any source address.
    pub allows_router: bool,
    pub allows_tags: bool,
    pub allows_stp: bool,
    pub bridge: String,
    /// The VLAN of its untagged frames.
    pub untagged_vlan: u16,
    /// The bridge checks a frame's outer tag.
    pub has_trunk: bool,
    /// Its declared addresses and prefixes.
    pub ips: Vec<IpNet>,
    /// Further ones that it may use.
    pub allowed_ips: Vec<IpNet>,
    /// The claims of everybody, which may include its own.
    pub claims: Arc<IpClaims>,
}

impl GuardPolicy {
    /// False if a frame may contain this. A violation that an earlier policy found can be tested again.
    #[must_use]
    pub fn forbids(&self, violation: Violation) -> bool {
        match violation {
            Violation::Mac(mac) => !self.allows_any_mac && !self.macs.contains(&mac),
            Violation::DhcpServer => !self.allows_dhcp_server,
            Violation::Router => !self.allows_router,
            Violation::Tag(_) => !self.allows_tags,
            Violation::Stp => !self.allows_stp,
            Violation::ForeignIp(used) => !self.is_exempt(used) && self.is_foreign(used),
            Violation::UndeclaredIp(used) => !self.is_exempt(used) && self.is_undeclared(used.address),
            Violation::Malformed(_) => true,
        }
    }

    /// A guest without an address needs the unspecified one to get one, and to probe for duplicates.
    fn is_exempt(&self, used: IpUse) -> bool {
        used.address.is_unspecified() || (self.allows_router && !used.is_announced)
    }

    /// The longest prefix wins, as in routing, and the NIC wins a tie. So its own address holds inside a reserved
    /// subnet, and its own subnet does not cover another's address in it.
    fn is_foreign(&self, IpUse { address, vlan, .. }: IpUse) -> bool {
        self.claims.covers(address, self.own_length(address).map_or(0, |length| length + 1), &self.bridge, vlan)
    }

    /// The length of its longest prefix that contains `address`.
    fn own_length(&self, address: IpAddr) -> Option<u8> {
        self.ips.iter().chain(&self.allowed_ips).filter(|ip| ip.contains(&address)).map(IpNet::prefix_len).max()
    }

    fn is_undeclared(&self, address: IpAddr) -> bool {
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let declares_family = self.ips.iter().any(|ip| ip.addr().is_ipv4() == address.is_ipv4());
        declares_family && !is_link_local && self.own_length(address).is_none()
    }
}
