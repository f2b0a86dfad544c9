//! Nodes, and the tokens with which they join.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::net::SocketAddr;

pub use pollux_wire::links::{LINKS_MAX, LinkPurpose, NodeLink};
use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    id::{Incarnation, NodeId, OpId, VmId},
    limits::HOST_INFO_MAX,
    vm::VmSpec,
};

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Minted when it joined, never reused.
    pub id: NodeId,
    /// Unique; chosen by the user who made the token.
    pub name: String,
    /// The address at which its daemon listens (QUIC over UDP).
    pub address: SocketAddr,
    /// SHA-256 of the public key (SPKI) in its certificate.
    #[serde(rename = "key")]
    pub key_hash: [u8; 32],
    /// The current incarnation of its daemon; 0 until its first start.
    pub incarnation: Incarnation,
    /// Host info that its daemon detected at startup.
    #[serde(rename = "facts")]
    pub capabilities: HostCapabilities,
    /// The time at which it joined.
    #[serde(rename = "joined")]
    pub joined_at: UnixMs,
    /// True if it holds the cluster's CA key, so that it can admit others.
    #[serde(rename = "authority")]
    pub holds_ca_key: bool,
    /// Labels by which users choose nodes for VMs.
    #[serde(default)]
    pub labels: BTreeSet<String>,
    /// Present while the node is being drained and afterwards: no VM is placed on it.
    #[serde(default)]
    pub drain: Option<NodeDrain>,
    /// True if it only votes: it has neither VMs nor volumes, and never the cluster's CA key.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub witness: bool,
    /// Its failure domain. Nodes without one are taken to fail independently of all others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// Its bridges whose uplink is down, or came back too recently to be trusted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_uplinks: BTreeSet<String>,
    /// The bridges in use by VMs that have an uplink here, with or without carrier. They tell a host that boots without
    /// its NIC that its bridge of the same name is not host-only.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub uplinked_bridges: BTreeSet<String>,
    /// Its additional network links, by number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<u8, NodeLink>,
    /// The memory budget of its daemon, in MiB; `None`: the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_budget_mib: Option<u64>,
}

impl Node {
    /// True if both nodes would be lost with one rack.
    #[must_use]
    pub fn shares_rack_with(&self, other: &Self) -> bool {
        self.rack.is_some() && self.rack == other.rack
    }

    /// The first bridge of such a VM that has lost its uplink here.
    #[must_use]
    pub fn lost_uplink_of<'a>(&self, spec: &'a VmSpec) -> Option<&'a str> {
        spec.connected_nics().map(|nic| nic.bridge.as_str()).find(|bridge| self.lost_uplinks.contains(*bridge))
    }
}

/// A user's request to drain a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainSpec {
    /// A human-readable reason; may be empty.
    pub reason: String,
    /// The time at which the drain gives up and the remaining VMs stay; `None`: no limit.
    pub deadline: Option<UnixMs>,
    /// VMs that may stay.
    #[serde(rename = "without", default)]
    pub exempt_vms: BTreeSet<VmId>,
    /// Not a user's request: the leader reports that the deadline of this operation has passed. Never stored.
    #[serde(rename = "over", default)]
    pub timed_out_op: Option<OpId>,
    /// True if the replicas in its pools migrate away, too.
    #[serde(rename = "replicas", default, skip_serializing_if = "core::ops::Not::not")]
    pub evacuates_replicas: bool,
}

/// A node that is being drained, or has been.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrain {
    pub op: OpId,
    /// The time at which the drain began.
    pub since: UnixMs,
    /// The user's request.
    #[serde(rename = "wish")]
    pub spec: DrainSpec,
}

/// A removed node. Its id, certificate and key are never accepted again, not even from the same host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    /// Its name. A new node may have it.
    pub name: String,
    /// SHA-256 of its public key, which cannot join again.
    #[serde(rename = "key")]
    pub key_hash: [u8; 32],
    /// The time of its removal.
    pub at: UnixMs,
    /// The position in the log at which it was removed.
    pub index: u64,
}

/// Capabilities of a host, as its daemon found them when it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostCapabilities {
    /// `pollux` version.
    pub version: String,
    /// `uname -r`.
    pub kernel: String,
    /// QEMU's full version line, which two nodes compare to see whether they run the same build; empty: no QEMU.
    pub qemu: String,
    /// `tcg` or `kvm`.
    pub accelerator: String,
    /// Memory of the host in MiB.
    pub memory_mib: u64,
    /// Logical CPUs.
    pub processors: u32,
    /// Names of the bridges to which VMs can be attached.
    pub bridges: Vec<String>,
    /// The reason why dirty pages cannot be tracked, which prevents live migration from here; empty: they can.
    #[serde(rename = "tracking_refused")]
    pub dirty_tracking_error: String,
    /// Entries added by newer versions.
    pub extra: BTreeMap<String, String>,
}

/// Key in `extra`: whether the node holds the CA key.
const HOLDS_CA_KEY: &str = "authority";
/// Key prefix for missing capabilities.
const MISSING_PREFIX: &str = "lacks ";

/// Key for the highest level that the daemon supports.
const LEVEL: &str = "level";

/// Key for the UEFI firmware build for guests.
const UEFI: &str = "uefi";
/// The same with Secure Boot.
const SECURE_BOOT: &str = "secure-boot";
/// Key for TPM support.
const TPM: &str = "tpm";

/// Key for the MTUs of the bridges.
const MTUS: &str = "mtus";
/// Key for the host's gateways and own addresses on its bridges.
const BRIDGE_ADDRESSES: &str = "bridge_addresses";

/// Key for the CPUs' x86-64 level.
const X86_64: &str = "x86-64";

/// Keys for the CPUs' time stamp counter.
const TSC_KHZ: &str = "tsc-khz";
const TSC_SCALES: &str = "tsc-scales";

/// Keys for the CPUs' vendor, model and mitigations.
const CPU_VENDOR: &str = "cpu-vendor";
const CPU_MODEL: &str = "cpu-model";
const CPU_MITIGATIONS: &str = "cpu-guards";
/// Key for other CPU flags beyond the x86-64 level.
const CPU_FEATURES: &str = "cpu-features";
/// Key for the named CPU models that guests can get.
const GUEST_CPU_MODELS: &str = "guest-cpus";

/// Key for the newest q35 machine type of its QEMU.
const Q35: &str = "q35";

/// The time stamp counter (TSC) of a host's CPUs, if guests use it directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostTscInfo {
    /// Its frequency in kHz.
    pub khz: u32,
    /// The CPUs can present another frequency to a guest (TSC scaling).
    pub scales: bool,
}

impl HostTscInfo {
    /// True if a guest whose counter runs at `khz` keeps correct time here. The tolerance of 250 parts in a million is
    /// KVM's own (`tsc_tolerance_ppm`).
    #[must_use]
    pub fn supports(self, khz: u32) -> bool {
        self.scales || u64::from(self.khz.abs_diff(khz)) * 1_000_000 <= u64::from(khz) * 250
    }
}

impl HostCapabilities {
    /// The version of its QEMU: 10.0 for `10.0.2 (Debian 1:10.0.2+ds-2)`.
    #[must_use]
    pub fn qemu_version(&self) -> Option<(u32, u32)> {
        let mut numbers = self.qemu.split(|letter: char| !letter.is_ascii_digit());
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some((major, minor))
    }

    /// True if its QEMU can load a guest that the QEMU of `other` has saved.
    #[must_use]
    pub fn loads_state_of(&self, other: &Self) -> bool {
        if self.qemu == other.qemu {
            return true;
        }
        // QEMU loads the state of its own version and of older ones.
        match (self.qemu_version(), other.qemu_version()) {
            (Some(own), Some(other)) => own >= other,
            _ => false,
        }
    }

    /// Records whether the host holds the cluster's CA key.
    #[must_use]
    pub fn with_ca_key(mut self, held: bool) -> Self {
        self.extra.insert(HOLDS_CA_KEY.into(), if held { "yes" } else { "no" }.into());
        self
    }

    /// Records the CPUs' time stamp counter.
    #[must_use]
    pub fn with_tsc(mut self, tsc: HostTscInfo) -> Self {
        self.extra.insert(TSC_KHZ.into(), alloc::format!("{}", tsc.khz));
        self.extra.insert(TSC_SCALES.into(), if tsc.scales { "yes" } else { "no" }.into());
        self
    }

    /// The processors' time stamp counter; `None`: QEMU emulates it, or nothing is known.
    #[must_use]
    pub fn tsc(&self) -> Option<HostTscInfo> {
        let khz = self.extra.get(TSC_KHZ)?.parse().ok()?;
        Some(HostTscInfo { khz, scales: self.extra.get(TSC_SCALES).is_some_and(|scales| scales == "yes") })
    }

    /// Adds the level of x86-64 that the host can give to guests.
    #[must_use]
    pub fn with_x86_64_level(mut self, level: u8) -> Self {
        self.extra.insert(X86_64.into(), alloc::format!("{level}"));
        self
    }

    /// The level of x86-64 that it can give to guests; 2 if the host does not report one.
    #[must_use]
    pub fn x86_64_level(&self) -> u8 {
        self.extra.get(X86_64).and_then(|level| level.parse().ok()).unwrap_or(2)
    }

    /// Records the vendor and model of the CPUs that guests use directly, and their mitigation flags.
    #[must_use]
    pub fn with_cpu(mut self, vendor: &str, model: &str, mitigations: &[&str]) -> Self {
        self.extra.insert(CPU_VENDOR.into(), vendor.into());
        self.extra.insert(CPU_MODEL.into(), model.into());
        self.extra.insert(CPU_MITIGATIONS.into(), mitigations.join(" "));
        self
    }

    /// The CPU vendor and model; `None`: QEMU emulates the CPU, or they are unknown.
    #[must_use]
    pub fn cpu(&self) -> Option<(&str, &str)> {
        Some((self.extra.get(CPU_VENDOR)?, self.extra.get(CPU_MODEL)?))
    }

    /// CPU flags with which guests can mitigate hardware vulnerabilities.
    pub fn cpu_mitigations(&self) -> impl Iterator<Item = &str> {
        self.extra.get(CPU_MITIGATIONS).into_iter().flat_map(|mitigations| mitigations.split_whitespace())
    }

    /// Records the CPU flags beyond its x86-64 level that guests can get, other than mitigations.
    #[must_use]
    pub fn with_cpu_features(mut self, flags: &[&str]) -> Self {
        self.extra.insert(CPU_FEATURES.into(), flags.join(" "));
        self
    }

    /// The CPU flags beyond its x86-64 level that guests can get, other than mitigations.
    pub fn cpu_features(&self) -> impl Iterator<Item = &str> {
        self.extra.get(CPU_FEATURES).into_iter().flat_map(|flags| flags.split_whitespace())
    }

    /// Records the named CPU models that guests can get, the oldest first.
    #[must_use]
    pub fn with_guest_cpu_models(mut self, models: &[&str]) -> Self {
        self.extra.insert(GUEST_CPU_MODELS.into(), models.join(" "));
        self
    }

    /// The named CPU models that guests can get, the oldest first; none without KVM.
    pub fn guest_cpu_models(&self) -> impl Iterator<Item = &str> {
        self.extra.get(GUEST_CPU_MODELS).into_iter().flat_map(|models| models.split_whitespace())
    }

    /// Records the machine type that its QEMU means by `q35`.
    #[must_use]
    pub fn with_q35(mut self, machine: &str) -> Self {
        self.extra.insert(Q35.into(), machine.into());
        self
    }

    /// The machine type that its QEMU means by `q35`; `None`: its daemon is too old to report it.
    #[must_use]
    pub fn q35(&self) -> Option<&str> {
        self.extra.get(Q35).map(String::as_str)
    }

    /// Adds the MTUs of the bridges, in bytes. Bridges for which there is no room are left out.
    #[must_use]
    pub fn with_mtus<'a>(self, bridges: impl IntoIterator<Item = (&'a str, u32)>) -> Self {
        self.with_bridge_values(MTUS, bridges)
    }

    /// Adds the host's gateways and own addresses, each with its bridge and its VLAN, as many as fit.
    #[must_use]
    pub fn with_bridge_addresses(self, addresses: &[(String, Option<u16>, core::net::IpAddr)]) -> Self {
        let values = addresses.iter().map(|(bridge, vlan, address)| {
            (bridge.as_str(), alloc::format!("{address}@{}", vlan.unwrap_or(crate::ip_claims::DEFAULT_VLAN)))
        });
        self.with_bridge_values(BRIDGE_ADDRESSES, values)
    }

    /// Those addresses, as they were when the daemon started.
    pub fn bridge_addresses(&self) -> impl Iterator<Item = (&str, u16, core::net::IpAddr)> {
        self.bridge_values(BRIDGE_ADDRESSES).filter_map(|(bridge, value)| {
            let (address, vlan) = value.split_once('@')?;
            Some((bridge, vlan.parse().ok()?, address.parse().ok()?))
        })
    }

    fn with_bridge_values<'a>(
        mut self,
        key: &str,
        values: impl IntoIterator<Item = (&'a str, impl core::fmt::Display)>,
    ) -> Self {
        let mut text = String::new();
        for (bridge, value) in values {
            let entry = alloc::format!("{bridge}={value} ");
            if text.len() + entry.len() <= HOST_INFO_MAX {
                text.push_str(&entry);
            }
        }
        if !text.is_empty() {
            self.extra.insert(key.into(), text);
        }
        self
    }

    fn bridge_values(&self, key: &str) -> impl Iterator<Item = (&str, &str)> {
        self.extra.get(key).into_iter().flat_map(|text| text.split(' ')).filter_map(|entry| entry.split_once('='))
    }

    /// The MTU of a bridge when the daemon started, in bytes; `None`: unknown.
    #[must_use]
    pub fn mtu_of(&self, bridge: &str) -> Option<u32> {
        let (_, mtu) = self.bridge_values(MTUS).find(|(name, _)| *name == bridge)?;
        mtu.parse().ok()
    }

    /// Adds the build of UEFI firmware by which guests can boot.
    #[must_use]
    pub fn with_uefi(mut self, build: &str) -> Self {
        self.extra.insert(UEFI.into(), build.into());
        self
    }

    /// The build of UEFI firmware by which guests can boot; `None`: there is none.
    #[must_use]
    pub fn uefi(&self) -> Option<&str> {
        self.extra.get(UEFI).map(String::as_str)
    }

    /// Adds the build of UEFI firmware with Secure Boot.
    #[must_use]
    pub fn with_secure_boot(mut self, build: &str) -> Self {
        self.extra.insert(SECURE_BOOT.into(), build.into());
        self
    }

    /// The build of UEFI firmware by which guests boot, with Secure Boot or without; `None`: there is none.
    #[must_use]
    pub fn firmware(&self, secure_boot: bool) -> Option<&str> {
        self.extra.get(if secure_boot { SECURE_BOOT } else { UEFI }).map(String::as_str)
    }

    /// Records that the host can give guests a TPM.
    #[must_use]
    pub fn with_tpm(mut self) -> Self {
        self.extra.insert(TPM.into(), "yes".into());
        self
    }

    /// True if the host could give guests a TPM when its daemon started.
    #[must_use]
    pub fn has_tpm(&self) -> bool {
        self.extra.contains_key(TPM)
    }

    /// Records a missing capability: `what` is a keyword, with a human-readable reason.
    #[must_use]
    pub fn with_missing(mut self, what: &str, reason: &str) -> Self {
        self.extra.insert([MISSING_PREFIX, what].concat(), reason.into());
        self
    }

    /// Drops missing capabilities other than `essential` while there are more entries than the log keeps.
    #[must_use]
    pub fn within_limit(mut self, essential: &str) -> Self {
        let mut excess = self.extra.len().saturating_sub(crate::limits::EXTRA_HOST_INFO_MAX);
        self.extra.retain(|key, _| {
            // These entries only explain to users why the host lacks something, so they are the ones to give up.
            let is_optional = key.strip_prefix(MISSING_PREFIX).is_some_and(|what| what != essential);
            if is_optional && excess > 0 {
                excess -= 1;
                return false;
            }
            true
        });
        self
    }

    /// The reason why it lacks `what`, if it does.
    #[must_use]
    pub fn missing_reason(&self, what: &str) -> Option<&str> {
        self.extra.get(&[MISSING_PREFIX, what].concat()).map(String::as_str)
    }

    /// The reason for each missing capability.
    pub fn missing_reasons(&self) -> impl Iterator<Item = &str> {
        self.extra.iter().filter(|(name, _)| name.starts_with(MISSING_PREFIX)).map(|(_, reason)| reason.as_str())
    }

    /// Adds the highest level that the daemon understands.
    #[must_use]
    pub fn with_level(mut self, level: u32) -> Self {
        self.extra.insert(LEVEL.into(), alloc::format!("{level}"));
        self
    }

    /// The highest level that its daemon understands: see [`crate::feature_level`].
    #[must_use]
    pub fn level(&self) -> u32 {
        self.extra.get(LEVEL).and_then(|level| level.parse().ok()).unwrap_or_default()
    }

    /// True if it holds the cluster's CA key; `None`: its daemon is too old to report it.
    #[must_use]
    pub fn holds_ca_key(&self) -> Option<bool> {
        self.extra.get(HOLDS_CA_KEY).map(|held| held == "yes")
    }
}

/// A single-use, name-bound permission to join. The secret itself is never stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    /// The name of the node that it admits.
    pub node_name: String,
    /// Refused from this moment on.
    #[serde(rename = "expires")]
    pub expires_at: UnixMs,
    /// The user of the token: the SHA-256 of the joiner's public key, and the id that it got. The same key may ask
    /// again, since its first answer may have been lost; any other is refused.
    #[serde(rename = "used")]
    pub used_by: Option<([u8; 32], NodeId)>,
    /// The node that created it. The token expires by that node's clock.
    #[serde(rename = "by", default)]
    pub created_by: Option<NodeId>,
    /// True if it admits a witness.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub witness: bool,
}
