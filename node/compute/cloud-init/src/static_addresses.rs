//! The cloud-init network configuration (version 2) for addresses as users write them:
//! `192.0.2.20/24,gw=192.0.2.1,dns=192.0.2.53`.

use std::net::IpAddr;

use pollux_wire::id::MacAddr;
use serde_json::{Map, Value, json};

/// The addresses of a NIC are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("{0:?} is not valid; write it as 192.0.2.20/24,gw=192.0.2.1,dns=192.0.2.53,search=example.com, or as dhcp")]
    Syntax(String),
    #[error("{0} has no prefix length; write it as {0}/24")]
    NoPrefix(IpAddr),
    #[error("there are addresses for {given} NICs, but the VM has {nics}; add a NIC, or give one list for each")]
    TooMany { given: usize, nics: usize },
}

/// The configuration in which each NIC has the addresses at its position. The others stay unconfigured.
///
/// # Errors
/// See [`AddressError`].
pub fn network_config(macs: &[MacAddr], addresses: &[String]) -> Result<String, AddressError> {
    if addresses.len() > macs.len() {
        return Err(AddressError::TooMany { given: addresses.len(), nics: macs.len() });
    }
    let mut nics = Map::new();
    for (index, (mac, text)) in macs.iter().zip(addresses).enumerate() {
        nics.insert(format!("nic{index}"), interface(*mac, text)?);
    }
    Ok(json!({ "version": 2, "ethernets": nics }).to_string())
}

/// The addresses that `text` gives a NIC, in each family in which it gets no others. With DHCP, its IPv4 addresses are
/// not all known.
///
/// # Errors
/// See [`AddressError`].
pub fn fixed_addresses(text: &str) -> Result<Vec<IpAddr>, AddressError> {
    let nic = interface(MacAddr([0; 6]), text)?;
    let with_prefixes = nic["addresses"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let addresses = with_prefixes.filter_map(|address| address.split_once('/')?.0.parse().ok());
    Ok(addresses.filter(|address: &IpAddr| address.is_ipv6() || nic["dhcp4"] != true).collect())
}

fn interface(mac: MacAddr, text: &str) -> Result<Value, AddressError> {
    let mut nic = json!({ "match": { "macaddress": mac.to_string() } });
    for part in text.split(',').map(str::trim) {
        let invalid = || AddressError::Syntax(part.chars().take(80).collect());
        let ip = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| invalid());
        let lower = part.to_ascii_lowercase();
        // A part without a key is an address.
        match lower.split_once('=').unwrap_or(("ip", &lower)) {
            ("ip", "dhcp") => {
                nic["dhcp4"] = true.into();
                nic["dhcp-identifier"] = "mac".into();
            }
            ("ip" | "ip6", value) => {
                let Some((address, prefix)) = value.split_once('/') else {
                    return Err(AddressError::NoPrefix(ip(value)?));
                };
                let address = ip(address)?;
                let prefix: u8 = prefix.parse().map_err(|_| invalid())?;
                let prefix_max = if address.is_ipv4() { 32 } else { 128 };
                if prefix > prefix_max {
                    return Err(invalid());
                }
                push(&mut nic["addresses"], format!("{address}/{prefix}").into());
            }
            // Older versions of cloud-init do not know `to: default`.
            ("gw" | "gw6", gateway) => {
                let gateway = ip(gateway)?;
                let everywhere = if gateway.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
                push(&mut nic["routes"], json!({ "to": everywhere, "via": gateway.to_string() }));
            }
            ("dns", server) => push(&mut nic["nameservers"]["addresses"], ip(server)?.to_string().into()),
            ("search", domain) if !domain.is_empty() && !domain.contains(char::is_whitespace) => {
                push(&mut nic["nameservers"]["search"], domain.into());
            }
            _ => return Err(invalid()),
        }
    }
    Ok(nic)
}

/// Appends to a JSON array, which is created if the field has none yet.
fn push(list: &mut Value, item: Value) {
    match list.as_array_mut() {
        Some(items) => items.push(item),
        None => *list = Value::Array(vec![item]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 1]);

    #[test]
    fn addresses_routes_and_name_servers_belong_to_the_nic() {
        let text = "192.0.2.20/24, 2001:DB8::20/64, GW=192.0.2.1,dns=192.0.2.53,search=example.com";
        let expected = json!({
            "match": { "macaddress": "52:54:00:00:00:01" },
            "addresses": ["192.0.2.20/24", "2001:db8::20/64"],
            "routes": [{ "to": "0.0.0.0/0", "via": "192.0.2.1" }],
            "nameservers": { "addresses": ["192.0.2.53"], "search": ["example.com"] },
        });
        assert_eq!(interface(MAC, text), Ok(expected));
        assert_eq!(interface(MAC, "dhcp").unwrap()["dhcp4"], true);
    }

    #[test]
    fn addresses_beside_dhcp_are_not_fixed() {
        let fixed = |text| Vec::from_iter(fixed_addresses(text).unwrap().iter().map(ToString::to_string));
        assert_eq!(fixed("192.0.2.20/24,gw=192.0.2.1,2001:db8::20/64"), ["192.0.2.20", "2001:db8::20"]);
        assert_eq!(fixed("dhcp,192.0.2.20/24,2001:db8::20/64"), ["2001:db8::20"]);
    }

    #[test]
    fn mistakes_are_named() {
        assert!(matches!(interface(MAC, "192.0.2.20"), Err(AddressError::NoPrefix(_))));
        for wrong in ["", "192.0.2.20/33", "gw=router", "mtu=9000", "192.0.2.300/24"] {
            assert_eq!(interface(MAC, wrong), Err(AddressError::Syntax(wrong.into())));
        }
        assert_eq!(network_config(&[], &["dhcp".into()]), Err(AddressError::TooMany { given: 1, nics: 0 }));
    }
}
