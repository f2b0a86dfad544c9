//! `pollux vm nic`: NIC hotplug, and the guard of a NIC.

use clap::{Args, Subcommand};
use pollux_api::{ApiError, CreateNic, ErrorCode, GuardMode, NicView, PlanDevices, SetNicGuard, VmView};
use pollux_display::vm::{bridge_and_vlans, describe_nic};

use super::nic_arg;
use crate::{CliContext, dry_run::preview_devices, exit::CliError, output::show, suggest};

/// NIC commands.
#[derive(Debug, Subcommand)]
pub(crate) enum NicSubcommand {
    /// Add a NIC. It is hotplugged if the VM is running.
    Add(AddNicArgs),
    /// Remove a NIC. It is unplugged immediately if the VM is running.
    Remove(RemoveNicArgs),
    /// Change the guard of a NIC, which keeps its guest from posing as others. Takes effect immediately.
    #[command(after_help = SET_EXAMPLES)]
    Set(SetNicArgs),
}

const SET_EXAMPLES: &str = "Examples:
  pollux vm nic set gw br0 --allow dhcp-server,router
  pollux vm nic set web br0 --ip 192.0.2.5
  pollux vm nic set docker br0 --allow any-mac

Whatever is not named stays as it is. `pollux vm why VM` lists the frames that were dropped, with the commands that \
allow them.";

/// Arguments of `vm nic set`.
#[derive(Debug, Args)]
pub(crate) struct SetNicArgs {
    /// Name of the VM.
    vm: String,
    /// MAC address or bridge of the NIC.
    #[arg(value_name = "MAC|BRIDGE")]
    nic: String,
    #[command(flatten)]
    changes: GuardChangeArgs,
}

/// The changes to a guard.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct GuardChangeArgs {
    /// Whether forbidden frames are dropped, only counted, or ignored.
    #[arg(long, value_name = "on|count|off", value_parser = nic_arg::guard_mode)]
    guard: Option<GuardMode>,
    /// Add exceptions: dhcp-server, router, tags, stp, any-mac, mac=ADDRESS or ip=ADDRESS.
    #[arg(long, value_name = "WHAT", value_delimiter = ',')]
    allow: Vec<String>,
    /// Remove exceptions.
    #[arg(long, value_name = "WHAT", value_delimiter = ',')]
    deny: Vec<String>,
    /// Declare IP addresses or prefixes. Other NICs can then not use them, and this one no others of their family.
    #[arg(long = "ip", value_name = "ADDRESS", value_delimiter = ',')]
    add_ips: Vec<String>,
    /// Remove declared addresses or prefixes.
    #[arg(long = "remove-ip", value_name = "ADDRESS", value_delimiter = ',')]
    remove_ips: Vec<String>,
}

/// Arguments of `vm nic add`.
#[derive(Debug, Args)]
pub(crate) struct AddNicArgs {
    /// Name of the VM.
    vm: String,
    /// Bridge of the NIC, with options such as vlan=20, as for `pollux vm create --nic`.
    #[arg(value_name = "BRIDGE", value_parser = nic_arg::nic)]
    nic: CreateNic,
    /// Validate the change and show its effect, but change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `vm nic remove`.
#[derive(Debug, Args)]
pub(crate) struct RemoveNicArgs {
    /// Name of the VM.
    vm: String,
    /// MAC address or bridge of the NIC.
    #[arg(value_name = "MAC|BRIDGE")]
    nic: String,
    /// Validate the change and show its effect, but change nothing.
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(context: &CliContext, verb: NicSubcommand) -> Result<(), CliError> {
    match verb {
        NicSubcommand::Add(verb) => add(context, verb).await,
        NicSubcommand::Remove(verb) => remove(context, verb).await,
        NicSubcommand::Set(verb) => set(context, verb).await,
    }
}

async fn add(context: &CliContext, AddNicArgs { vm: name, nic, dry_run }: AddNicArgs) -> Result<(), CliError> {
    if dry_run {
        return preview_devices(context, &name, PlanDevices { add_nic: Some(nic), ..Default::default() }).await;
    }

    let response = context.client.add_nic(&name, &nic).await;
    let vm = context.or_suggest_vm(&name, response).await?;
    let network = bridge_and_vlans(&nic.bridge, nic.vlan, nic.trunk.as_deref());
    show(context.format, &vm, |vm| format!("VM {} now has a NIC on {network}\n", vm.name))
}

async fn remove(context: &CliContext, RemoveNicArgs { vm: name, nic, dry_run }: RemoveNicArgs) -> Result<(), CliError> {
    let before = suggest::find_vm(&context.client, &name).await?;
    let mac = resolve_mac(&before, &nic)?;
    if dry_run {
        return preview_devices(context, &name, PlanDevices { remove_nic: Some(mac), ..Default::default() }).await;
    }

    let response = context.client.remove_nic(&name, &mac).await;
    let vm = context.or_suggest_vm(&name, response).await?;
    show(context.format, &vm, |vm| format!("VM {} no longer has NIC {mac}\n", vm.name))
}

async fn set(context: &CliContext, SetNicArgs { vm: name, nic, changes }: SetNicArgs) -> Result<(), CliError> {
    let mac = resolve_mac(&suggest::find_vm(&context.client, &name).await?, &nic)?;
    let GuardChangeArgs { guard, allow, deny, add_ips, remove_ips } = changes;
    let vm =
        context.client.set_nic_guard(&name, &mac, &SetNicGuard { guard, allow, deny, add_ips, remove_ips }).await?;
    show(context.format, &vm, |vm| {
        let changed = vm.nics.iter().filter(|nic| nic.mac == mac);
        changed.map(|nic| format!("VM {} has NIC {}\n", vm.name, describe_nic(nic))).collect()
    })
}

/// The MAC address of the NIC given by address or bridge.
fn resolve_mac(vm: &VmView, wanted: &str) -> Result<String, CliError> {
    let is_match = |nic: &&NicView| nic.mac.eq_ignore_ascii_case(wanted) || nic.bridge == wanted;
    let matching: Vec<&str> = vm.nics.iter().filter(is_match).map(|nic| nic.mac.as_str()).collect();
    match matching[..] {
        [mac] => Ok(mac.to_owned()),
        [] => {
            let nics: Vec<String> = vm.nics.iter().map(|nic| format!("{} on {}", nic.mac, nic.bridge)).collect();
            let has = if nics.is_empty() { "none".to_owned() } else { nics.join(", ") };
            let why = format!("VM {} has no NIC {wanted}; its NICs are: {has}", vm.name);
            Err(ApiError::new(ErrorCode::DeviceNotFound, why).vm(&vm.name).into())
        }
        _ => {
            let why =
                format!("VM {} has several NICs on {wanted}; give a MAC address: {}", vm.name, matching.join(", "));
            Err(CliError::usage(why))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::view::tests::web, *};

    #[test]
    fn nic_is_selected_by_mac_or_bridge() {
        let mut vm = web();
        let nic = |(last, bridge): (char, &str)| NicView {
            mac: format!("52:54:00:00:00:0{last}"),
            bridge: bridge.into(),
            ..web().nics.remove(0)
        };
        vm.nics = [('a', "br0"), ('b', "br1"), ('c', "br1")].map(nic).into();
        assert_eq!(resolve_mac(&vm, "br0").ok().as_deref(), Some("52:54:00:00:00:0a"));
        assert_eq!(resolve_mac(&vm, "52:54:00:00:00:0B").ok().as_deref(), Some("52:54:00:00:00:0b"));
        assert!(resolve_mac(&vm, "br1").unwrap_err().to_string().contains("several NICs on br1"));
        assert!(resolve_mac(&vm, "br9").unwrap_err().to_string().contains("52:54:00:00:00:0a on br0"));
    }
}
