//! The guard, which drops the frames in which a guest speaks for others.

use serde::{Deserialize, Serialize};

/// The fate of a frame that breaks the guard's rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum GuardMode {
    /// It is dropped.
    On,
    /// It is counted, and passes. The cluster reports a problem until somebody decides.
    Count,
    /// It passes.
    Off,
}

/// The guard of a NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NicGuardView {
    pub mode: GuardMode,
    /// Exceptions to its rules.
    pub allow: Vec<String>,
    /// Declared IP addresses and prefixes.
    pub ips: Vec<String>,
}

/// Frames of one kind that a guard has dropped, or would drop, since the guest came to its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct GuardDropView {
    pub vm: String,
    /// MAC address of the NIC.
    pub nic: String,
    pub kind: GuardDropKind,
    /// False if the guard only counts them.
    pub dropped: bool,
    /// Their number.
    pub frames: u64,
    /// Time of the last one.
    pub last: u64,
    /// Description, such as `DHCP replies`. Its wording may change.
    pub what: String,
    /// How to allow them.
    pub todo: String,
}

/// The rule that a frame breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum GuardDropKind {
    /// It has another source MAC address.
    Mac,
    /// It is a DHCP or DHCPv6 reply.
    DhcpServer,
    /// It is a router advertisement or a redirect.
    Router,
    /// It has a VLAN tag, and the NIC has no trunk.
    Tag,
    /// It belongs to the spanning tree protocol.
    Stp,
    /// Its IP address is reserved, a host's, or declared by another NIC.
    ForeignIp,
    /// The NIC declares other IP addresses.
    UndeclaredIp,
    /// It cannot be checked.
    Malformed,
    /// A kind from a later version.
    #[serde(other)]
    Unknown,
}

/// Change the guard of a NIC. Whatever is not named stays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SetNicGuard {
    /// New mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guard: Option<GuardMode>,
    /// Exceptions to add: `dhcp-server`, `router`, `tags`, `stp`, `any-mac`, `mac=ADDRESS` or `ip=ADDRESS`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// Exceptions to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<String>,
    /// IP addresses and prefixes to declare.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add_ips: Vec<String>,
    /// Declared ones to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove_ips: Vec<String>,
}

/// The guards of the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct GuardView {
    /// The VMs with a guard that only counts.
    pub undecided: Vec<String>,
    /// The frames that the guards of running guests have dropped, or would drop.
    pub drops: Vec<GuardDropView>,
    /// The reserved addresses, by network.
    pub reserved: Vec<ReservedIps>,
}

/// Decide the mode of every guard that only counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DecideGuards {
    /// `on` or `off`.
    pub guard: GuardMode,
    /// Turn them on although running guests send frames that will be dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// IP addresses on one network that only NICs that declare them may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReservedIps {
    /// The network, as `br0` or `br0,vlan=20`.
    pub network: String,
    /// Addresses, and prefixes such as `192.0.2.0/28`.
    pub ips: Vec<String>,
}
