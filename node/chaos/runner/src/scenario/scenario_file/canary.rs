//! Canaries: small VMs that a run creates on the user's hosts.

use std::{net::Ipv4Addr, str::FromStr};

use pollux_probe::guest_connection::TCP_PORT;
use pollux_state::limits::BRIDGE_MAX;

use super::{ProbeAddress, ScenarioWatchedVm, value_error::ScenarioValueError};
use crate::lab::guest_definitions::LabGuestProtection;

/// A test VM that the run creates on the user's hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CanaryVmSpec {
    /// Its protection. There is one canary of each at most.
    pub protection: LabGuestProtection,
    /// The bridge to which it is connected, on every node.
    pub bridge: String,
    /// Its address, which is free.
    pub address: CanaryAddress,
    /// Its default gateway.
    pub gateway: Option<Ipv4Addr>,
}

/// An address within its network, such as 192.0.2.30/24.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CanaryAddress {
    pub ip: Ipv4Addr,
    /// Length of the network's prefix in bits.
    pub prefix: u8,
}

impl CanaryVmSpec {
    /// The name of its VM.
    #[must_use]
    pub fn name(&self) -> String {
        format!("canary-{}", self.protection.as_str())
    }

    /// The probe that monitors it, in addition to its ledger.
    #[must_use]
    pub fn watch(&self) -> ScenarioWatchedVm {
        ScenarioWatchedVm { vm: self.name(), at: ProbeAddress::Tcp((self.address.ip, TCP_PORT).into()), stop: None }
    }
}

impl CanaryAddress {
    /// True for another host of the same network.
    #[must_use]
    pub fn is_neighbour(self, other: Ipv4Addr) -> bool {
        other != self.ip && (self.ip.to_bits() ^ other.to_bits()) >> (32 - u32::from(self.prefix)) == 0
    }
}

impl std::fmt::Display for CanaryAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

impl FromStr for CanaryAddress {
    type Err = ScenarioValueError;

    fn from_str(text: &str) -> Result<Self, ScenarioValueError> {
        let (ip, prefix) = text.split_once('/').ok_or(ScenarioValueError::Cidr)?;
        let ip: Ipv4Addr = ip.parse().map_err(|_| ScenarioValueError::Cidr)?;
        let prefix: u8 = prefix.parse().map_err(|_| ScenarioValueError::Cidr)?;
        if !(8..=30).contains(&prefix) {
            return Err(ScenarioValueError::Cidr);
        }

        // Exclude the network and broadcast addresses.
        let host_mask = u32::MAX >> prefix;
        let host = ip.to_bits() & host_mask;
        if host == 0 || host == host_mask {
            return Err(ScenarioValueError::Cidr);
        }
        Ok(Self { ip, prefix })
    }
}

/// A protection that canaries can have.
pub(super) fn protection(text: &str) -> Result<LabGuestProtection, ScenarioValueError> {
    let known = [LabGuestProtection::Lockstep, LabGuestProtection::Restart]
        .into_iter()
        .find(|known| known.as_str().eq_ignore_ascii_case(text));
    known.ok_or(ScenarioValueError::Protection)
}

/// The name of a bridge.
pub(super) fn bridge(text: &str) -> Result<String, ScenarioValueError> {
    let is_name = |letter: char| letter.is_ascii_graphic() && letter != '/' && letter != ',';
    let is_bridge = (1..=BRIDGE_MAX).contains(&text.len()) && text.chars().all(is_name);
    if is_bridge { Ok(text.to_owned()) } else { Err(ScenarioValueError::Bridge) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_address_is_a_host_in_cidr_form() {
        let address: CanaryAddress = "192.0.2.30/24".parse().unwrap();
        assert_eq!(address.to_string(), "192.0.2.30/24");
        let reaches = |other: [u8; 4]| address.is_neighbour(other.into());
        assert!(reaches([192, 0, 2, 1]) && !reaches([192, 0, 3, 1]) && !reaches([192, 0, 2, 30]));
        for text in ["192.0.2.30", "192.0.2.0/24", "192.0.2.255/24", "192.0.2.30/33", "192.0.2.30/0", "web/24", ""] {
            assert!(text.parse::<CanaryAddress>().is_err(), "{text}");
        }
    }
}
