//! The settings of a NIC's guard, which lets a guest speak only for itself (safety rule 40). They are a log format.
//!
//! The filter itself is `pollux-guard`.

use alloc::{collections::BTreeSet, format, string::String};
use core::{fmt, net::IpAddr, str::FromStr};

pub use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{id::MacAddr, invalid_setting::InvalidSetting, text_sanitizing::clip};

/// How much of an invalid value an error quotes, in bytes.
const QUOTED_MAX: usize = 64;

/// The guard of one NIC. The default is that of a NIC from before there were guards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NicGuard {
    pub mode: GuardMode,
    /// The exceptions to its rules.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub allow: BTreeSet<Allowance>,
    /// The declared IP addresses. No other NIC on its network may use them, and this one no others of their family.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ips: BTreeSet<IpNet>,
}

/// The fate of a frame that breaks the guard's rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GuardMode {
    /// It is dropped.
    On,
    /// It is counted, and passes: nobody has decided yet, and the guest may be a router.
    #[default]
    Count,
    /// It passes, by a user's choice.
    Off,
}

/// Something that the guard forbids unless a NIC is allowed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Allowance {
    /// Every source MAC address.
    AnyMac,
    /// One more source MAC address.
    Mac(MacAddr),
    /// DHCP and DHCPv6 replies.
    DhcpServer,
    /// Router advertisements, redirects, and forwarded packets with any source address.
    Router,
    /// VLAN tags without a trunk.
    Tags,
    /// The frames of the spanning tree protocol.
    Stp,
    /// An IP address or a prefix that it uses without declaring it, which would take it from others and exclude the rest.
    Ip(IpNet),
}

/// A change of one NIC's guard. It names single entries, so that it keeps those that others add meanwhile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NicGuardChange {
    /// `None`: it stays.
    pub mode: Option<GuardMode>,
    pub allow: BTreeSet<Allowance>,
    pub deny: BTreeSet<Allowance>,
    pub add_ips: BTreeSet<IpNet>,
    pub remove_ips: BTreeSet<IpNet>,
}

impl NicGuard {
    /// The guard of a new NIC.
    pub const ON: Self = Self { mode: GuardMode::On, allow: BTreeSet::new(), ips: BTreeSet::new() };

    /// True for the default, the only guard that older versions can represent.
    #[must_use]
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn apply(&mut self, change: &NicGuardChange) {
        self.mode = change.mode.unwrap_or(self.mode);
        self.allow = &(&self.allow - &change.deny) | &change.allow;
        self.ips = &(&self.ips - &change.remove_ips) | &change.add_ips;
    }

    /// The number of its IP and MAC addresses.
    pub(crate) fn address_count(&self) -> usize {
        self.named_ips().count() + self.allow.iter().filter(|allowance| matches!(allowance, Allowance::Mac(_))).count()
    }

    /// The IP addresses and prefixes that it declares or allows.
    pub(crate) fn named_ips(&self) -> impl Iterator<Item = IpNet> {
        let allowed = |allowance: &Allowance| if let Allowance::Ip(ip) = allowance { Some(*ip) } else { None };
        self.ips.iter().copied().chain(self.allow.iter().filter_map(allowed))
    }
}

/// Parses an IP address, or a prefix such as `192.0.2.0/24`.
///
/// # Errors
/// It is neither, or no guest can have it.
pub fn parse_ip(text: &str) -> Result<IpNet, InvalidSetting> {
    let text = text.trim();
    let Ok(ip) = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse()) else {
        let why = format!("{:?}; give one such as 192.0.2.5, or a prefix such as 192.0.2.0/24", clip(text, QUOTED_MAX));
        return Err(InvalidSetting("IP address", why));
    };
    check_ip(ip)?;
    Ok(ip)
}

/// Checks an address or a prefix that was not parsed from text.
pub(crate) fn check_ip(ip: IpNet) -> Result<(), InvalidSetting> {
    // `192.0.2.5/24` is how an interface's address is written, and would claim its whole subnet.
    if ip != ip.trunc() {
        let why = format!("{ip}; give {} for that address, or {} for the whole prefix", ip.addr(), ip.trunc());
        return Err(InvalidSetting("IP address", why));
    }
    if ip.addr().is_multicast() || ip.addr().is_unspecified() {
        return Err(InvalidSetting("IP address", format!("{}; give a unicast address or prefix", format_ip(ip))));
    }
    Ok(())
}

/// True for one address, as opposed to a prefix.
#[must_use]
pub fn is_single(ip: IpNet) -> bool {
    ip.prefix_len() == ip.max_prefix_len()
}

/// The reverse of [`parse_ip`].
#[must_use]
pub fn format_ip(ip: IpNet) -> String {
    if is_single(ip) { format!("{}", ip.addr()) } else { format!("{ip}") }
}

impl FromStr for Allowance {
    type Err = InvalidSetting;

    fn from_str(text: &str) -> Result<Self, InvalidSetting> {
        let invalid = || {
            let words =
                "dhcp-server, router, tags, stp, any-mac, ip=ADDRESS, or mac=ADDRESS such as mac=00:00:5e:00:01:01";
            InvalidSetting("allowance", format!("{:?}; give {words}", clip(text, QUOTED_MAX)))
        };
        match text.trim() {
            "any-mac" => Ok(Self::AnyMac),
            "dhcp-server" => Ok(Self::DhcpServer),
            "router" => Ok(Self::Router),
            "tags" => Ok(Self::Tags),
            "stp" => Ok(Self::Stp),
            other if let Some(ip) = other.strip_prefix("ip=") => parse_ip(ip).map(Self::Ip),
            other => other.strip_prefix("mac=").and_then(|mac| mac.parse().ok()).map(Self::Mac).ok_or_else(invalid),
        }
    }
}

impl fmt::Display for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AnyMac => f.write_str("any-mac"),
            Self::Mac(mac) => write!(f, "mac={mac}"),
            Self::DhcpServer => f.write_str("dhcp-server"),
            Self::Router => f.write_str("router"),
            Self::Tags => f.write_str("tags"),
            Self::Stp => f.write_str("stp"),
            Self::Ip(ip) => write!(f, "ip={}", format_ip(*ip)),
        }
    }
}

impl fmt::Display for GuardMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::On => "on",
            Self::Count => "count",
            Self::Off => "off",
        })
    }
}

/// As in `on, allows router, addresses 192.0.2.1`.
impl fmt::Display for NicGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.mode)?;
        for (index, allowance) in self.allow.iter().enumerate() {
            write!(f, "{} {allowance}", if index == 0 { ", allows" } else { "" })?;
        }
        for (index, ip) in self.ips.iter().enumerate() {
            write!(f, "{} {}", if index == 0 { ", addresses" } else { "" }, format_ip(*ip))?;
        }
        Ok(())
    }
}
