//! Limits of a role: the VMs with certain tags, and certain networks.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};
use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    annotations::check_tags,
    invalid_setting::InvalidSetting,
    limits::{BRIDGE_MAX, NAME_MAX, SCOPE_ITEMS_MAX},
    text_sanitizing::clip,
    vlan::VlanTrunk,
    vm::Nic,
};

/// The VMs and networks to which a role applies. The two limits are independent of each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessScope {
    /// Only VMs and volumes with one of these tags. New ones that have none get the first. Empty: all.
    pub tags: Vec<String>,
    /// NICs may be connected only to these networks. Empty: to all.
    pub networks: Vec<AllowedNetwork>,
}

/// A bridge, or some of its VLANs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowedNetwork {
    /// Name of the bridge.
    pub bridge: String,
    /// Empty: NICs without a VLAN.
    pub vlans: VlanTrunk,
}

impl AccessScope {
    /// True if the role applies to the whole cluster.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        self.tags.is_empty() && self.networks.is_empty()
    }

    /// True if an object with these tags is within the scope.
    #[must_use]
    pub fn covers(&self, tags: &BTreeSet<String>) -> bool {
        self.tags.is_empty() || self.tags.iter().any(|tag| tags.contains(tag))
    }

    /// True if all networks that the NIC reaches are within the scope. Unless `is_exact`, a trunk also
    /// needs the untagged network, as in version 0.4.0.
    #[must_use]
    pub fn allows_nic(&self, nic: &Nic, is_exact: bool) -> bool {
        // A scope that lists no networks allows all.
        if self.networks.is_empty() {
            return true;
        }
        let on_bridge = || self.networks.iter().filter(|network| network.bridge == nic.bridge);
        let allows_vlan =
            |vlan: u16| on_bridge().any(|network| network.vlans.ranges().any(|range| range.contains(&vlan)));

        let allows_untagged_frames = match nic.vlan {
            Some(vlan) => allows_vlan(vlan),
            // A trunk without a VLAN drops frames without a tag.
            None if is_exact && !nic.trunk.is_empty() => true,
            // The bridge decides the VLAN. A network that lists no VLANs stands for that case.
            None => on_bridge().any(|network| network.vlans.is_empty()),
        };
        allows_untagged_frames && nic.trunk.ranges().flatten().all(allows_vlan)
    }

    pub(crate) fn validate(&self) -> Result<(), InvalidSetting> {
        if self.tags.len().max(self.networks.len()) > SCOPE_ITEMS_MAX {
            return Err(InvalidSetting("limits", format!("give at most {SCOPE_ITEMS_MAX} tags, and as many networks")));
        }
        check_tags(&self.tags.iter().cloned().collect())?;
        self.networks.iter().try_for_each(AllowedNetwork::validate)
    }
}

impl AllowedNetwork {
    fn validate(&self) -> Result<(), InvalidSetting> {
        let is_plain = self.bridge.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter));
        if !is_plain || !(1..=BRIDGE_MAX).contains(&self.bridge.len()) {
            let why =
                format!("{:?}; give BRIDGE, or BRIDGE,vlan=20, or BRIDGE,vlan=20-29", clip(&self.bridge, NAME_MAX));
            return Err(InvalidSetting("network", why));
        }
        self.vlans.check().map_err(|error| InvalidSetting("network", format!("{error}")))
    }
}

impl FromStr for AllowedNetwork {
    type Err = InvalidSetting;

    fn from_str(text: &str) -> Result<Self, InvalidSetting> {
        let network = match text.split_once(",vlan=") {
            Some((bridge, vlans)) => {
                let vlans =
                    VlanTrunk::from_str(vlans).map_err(|error| InvalidSetting("network", format!("{error}")))?;
                Self { bridge: bridge.into(), vlans }
            }
            None => Self { bridge: text.into(), vlans: VlanTrunk::default() },
        };
        network.validate()?;
        Ok(network)
    }
}

impl fmt::Display for AllowedNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.vlans.is_empty() { f.write_str(&self.bridge) } else { write!(f, "{},vlan={}", self.bridge, self.vlans) }
    }
}

/// Continues a sentence about a role; empty without limits.
impl fmt::Display for AccessScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.tags.is_empty() {
            write!(f, " for VMs with the tag {}", self.tags.join(" or "))?;
        }
        if let Some((first, others)) = self.networks.split_first() {
            write!(f, " on the network {first}")?;
            for network in others {
                write!(f, " or {network}")?;
            }
        }
        Ok(())
    }
}
