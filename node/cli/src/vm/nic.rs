//! `pollux vm nic`: network cards that come and go.

use clap::{Args, Subcommand};
use pollux_api::{ApiError, CreateNic, ErrorCode, VmView};
use pollux_words::vm::bridge_and_vlans;

use super::{
    super::{Context, exit::Failure, output::show, suggest},
    card::nic,
};

/// Verbs about network cards.
#[derive(Debug, Subcommand)]
pub(crate) enum Nic {
    /// Add a network card. A running VM gets it at once.
    Add(Add),
    /// Remove a network card. A running VM loses it at once.
    Remove(Remove),
}

/// Arguments of `vm nic add`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Name of the VM.
    vm: String,
    /// Bridge of the card, with its options such as vlan=20, as for `pollux vm create --nic`.
    #[arg(value_name = "BRIDGE", value_parser = nic)]
    card: CreateNic,
}

/// Arguments of `vm nic remove`.
#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// Name of the VM.
    vm: String,
    /// Ethernet address of the card, or its bridge.
    #[arg(value_name = "MAC|BRIDGE")]
    card: String,
}

pub(crate) async fn run(context: &Context, verb: Nic) -> Result<(), Failure> {
    let client = &context.client;
    let (name, changed, what) = match verb {
        Nic::Add(Add { vm, card }) => {
            let what = format!(
                "has a network card on {} now",
                bridge_and_vlans(&card.bridge, card.vlan, card.trunk.as_deref())
            );
            let changed = client.add_nic(&vm, &card).await;
            (vm, changed, what)
        }
        Nic::Remove(Remove { vm, card }) => {
            let now = suggest::vm_named(client, &vm).await?;
            let mac = address(&now, &card)?;
            let changed = client.remove_nic(&vm, &mac).await;
            (vm, changed, format!("has network card {mac} no more"))
        }
    };
    match changed {
        Ok(vm) => show(context.format, &vm, |vm| format!("VM {} {what}\n", vm.name)),
        Err(error) => Err(suggest::for_vm(client, &name, error).await),
    }
}

/// The address of the card that a user means.
fn address(vm: &VmView, card: &str) -> Result<String, Failure> {
    let is_it = |nic: &&pollux_api::NicView| nic.mac.eq_ignore_ascii_case(card) || nic.bridge == card;
    let meant: Vec<&str> = vm.nics.iter().filter(is_it).map(|nic| nic.mac.as_str()).collect();
    match meant[..] {
        [mac] => Ok(mac.to_owned()),
        [] => {
            let cards: Vec<String> = vm.nics.iter().map(|nic| format!("{} on {}", nic.mac, nic.bridge)).collect();
            let has = if cards.is_empty() { "none".to_owned() } else { cards.join(", ") };
            let why = format!("VM {} has no network card {card}; its cards are: {has}", vm.name);
            Err(ApiError::new(ErrorCode::DeviceNotFound, why).vm(&vm.name).into())
        }
        _ => {
            let why =
                format!("VM {} has several network cards on {card}; give an address: {}", vm.name, meant.join(", "));
            Err(Failure::usage(why))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::view::tests::web, *};

    #[test]
    fn a_card_is_meant_by_its_address_or_its_bridge() {
        let mut vm = web();
        let card = |mac: &str, bridge: &str| pollux_api::NicView {
            mac: mac.into(),
            bridge: bridge.into(),
            mtu: 1500,
            vlan: None,
            trunk: None,
        };
        vm.nics =
            vec![card("52:54:00:00:00:0a", "br0"), card("52:54:00:00:00:0b", "br1"), card("52:54:00:00:00:0c", "br1")];
        assert_eq!(address(&vm, "br0").ok().as_deref(), Some("52:54:00:00:00:0a"));
        assert_eq!(address(&vm, "52:54:00:00:00:0B").ok().as_deref(), Some("52:54:00:00:00:0b"));
        assert!(address(&vm, "br1").unwrap_err().to_string().contains("several network cards on br1"));
        assert!(address(&vm, "br9").unwrap_err().to_string().contains("52:54:00:00:00:0a on br0"));
    }
}
