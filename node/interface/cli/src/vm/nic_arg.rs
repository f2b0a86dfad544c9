//! Parses a NIC argument: `BRIDGE[,OPTION=VALUE]...`.

use std::str::FromStr;

use pollux_api::{CreateNic, GuardMode, NicModel};
use pollux_state::vlan::{self, VlanTrunk};
use pollux_wire::id::MacAddr;

use crate::exit::CliError;

/// The syntax, for error messages.
const SYNTAX: &str = "BRIDGE[,vlan=ID][,trunk=IDS][,mac=ADDRESS][,mtu=BYTES][,model=virtio|e1000e]\
    [,guard=on|count|off][,allow=WHAT]...[,ip=ADDRESS]...";
/// The value that removes a setting.
const NONE: &str = "none";

/// Parses a NIC in that syntax.
pub(super) fn nic(text: &str) -> Result<CreateNic, CliError> {
    let mut parts = text.split(',').peekable();
    let bridge = parts.next().unwrap_or_default();
    if bridge.is_empty() || bridge.contains('=') {
        return Err(CliError::usage(format!("the bridge comes first: {SYNTAX}")));
    }

    let mut nic = CreateNic { bridge: bridge.to_owned(), ..CreateNic::default() };
    while let Some(part) = parts.next() {
        match part.split_once('=') {
            Some(("mac", mac)) if nic.mac.is_none() => {
                MacAddr::from_str(mac).map_err(|_| {
                    CliError::usage(format!("{mac} is not an Ethernet address such as 52:54:00:12:34:56"))
                })?;
                nic.mac = Some(mac.to_owned());
            }
            Some(("mtu", bytes)) if nic.mtu.is_none() => nic.mtu = Some(mtu(bytes)?),
            Some(("model", name)) if nic.model.is_none() => nic.model = Some(model(name)?),
            Some(("guard", mode)) if nic.guard.is_none() => nic.guard = Some(guard_mode(mode)?),
            // The daemon checks the values of these two.
            Some(("allow", what)) => add_unless_none(&mut nic.allow, what),
            Some(("ip", address)) => add_unless_none(&mut nic.ips, address),
            Some(("vlan", NONE)) if nic.vlan.is_none() => nic.vlan = Some(0),
            Some(("trunk", NONE)) if nic.trunk.is_none() => nic.trunk = Some(String::new()),
            Some(("vlan", number)) if nic.vlan.is_none() => {
                nic.vlan = Some(vlan::parse(number).map_err(CliError::invalid)?);
            }
            Some(("trunk", first)) if nic.trunk.is_none() => {
                // Its ranges are separated by commas, too.
                let mut ranges = vec![first];
                while let Some(range) = parts.next_if(|part| !part.contains('=')) {
                    ranges.push(range);
                }
                nic.trunk = Some(VlanTrunk::from_str(&ranges.join(",")).map_err(CliError::invalid)?.to_string());
            }
            Some((word @ ("mac" | "mtu" | "model" | "vlan" | "trunk" | "guard"), _)) => {
                return Err(CliError::usage(format!("{word} is given twice")));
            }
            _ => return Err(CliError::usage(format!("{part} is not an option of a NIC; give {SYNTAX}"))),
        }
    }
    Ok(nic)
}

/// `none` gives an empty list, which unlike an omitted one replaces the current list.
fn add_unless_none(list: &mut Option<Vec<String>>, item: &str) {
    let list = list.get_or_insert_default();
    if item != NONE {
        list.push(item.to_owned());
    }
}

/// Parses the mode of a guard.
pub(super) fn guard_mode(text: &str) -> Result<GuardMode, CliError> {
    match text.to_ascii_lowercase().as_str() {
        "on" => Ok(GuardMode::On),
        "count" => Ok(GuardMode::Count),
        "off" => Ok(GuardMode::Off),
        _ => Err(CliError::usage(format!("{text} is not a mode of the guard; give on, count or off"))),
    }
}

fn model(text: &str) -> Result<NicModel, CliError> {
    match text.to_ascii_lowercase().as_str() {
        "virtio" => Ok(NicModel::Virtio),
        "e1000e" => Ok(NicModel::E1000e),
        _ => Err(CliError::usage(format!("model={text} is not supported; give virtio or e1000e"))),
    }
}

/// Parses the MTU of a NIC, in bytes. The daemon checks its range.
pub(super) fn mtu(text: &str) -> Result<u32, CliError> {
    text.parse().map_err(|_| CliError::usage(format!("{text} is not an MTU; give a number of bytes, such as 9000")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nic_accepts_vlan_and_trunk() {
        let both = nic("br0,trunk=40,10-30,vlan=5,mtu=9000").unwrap();
        assert_eq!((both.vlan, both.trunk.as_deref(), both.mtu), (Some(5), Some("10-30,40"), Some(9000)));
        for (wrong, words) in [
            ("br0,vlan=0", "give 1 to 4094"),
            ("br0,vlan=10,20", "20 is not an option"),
            ("br0,vlan=1,vlan=2", "twice"),
            ("br0,trunk=", "is no VLAN"),
            ("br0,trunk=30-10", "the lower VLAN first"),
        ] {
            assert!(nic(wrong).unwrap_err().message.contains(words), "{wrong}: {:?}", nic(wrong));
        }
    }
}
