//! `pollux vm failover`: tests the failover of a VM in lockstep.

use std::time::Duration;

use clap::Args;
use pollux_api::{ApiError, ErrorCode, FailoverDrillRequest, Protection};

use super::{protect::show_protection, wait};
use crate::{
    CliContext,
    confirm::confirm,
    exit::CliError,
    output::{note, show},
    suggest,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm failover web          # hand it over to its secondary
  pollux vm failover web --hard   # kill its QEMU, as a failure would

In a planned handover the two nodes swap roles, and the VM stays protected; if that fails, it stays on its node. After \
--hard the secondary must take over. Users notice a pause of about half a second, and no connection breaks. Then the \
VM gets a new secondary automatically, and the command waits for that, too.";

/// Arguments of `vm failover`.
#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// Name of the VM.
    name: String,
    /// Perform a planned handover; this is the default.
    #[arg(long, conflicts_with = "hard")]
    test: bool,
    /// Kill the guest's QEMU. If the secondary then fails to take over, the VM reboots.
    #[arg(long)]
    hard: bool,
    /// Skip the confirmation.
    #[arg(long, requires = "hard")]
    yes: bool,
    /// Do not wait until it is protected again.
    #[arg(long)]
    detach: bool,
    /// Maximum time to wait.
    #[arg(long, default_value = "120s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub(crate) async fn run(context: &CliContext, verb: FailoverArgs) -> Result<(), CliError> {
    let client = &context.client;
    let name = &verb.name;
    let before = suggest::find_vm(client, name).await?;
    if before.protection == Protection::None {
        let why = format!("VM {name} is not protected: no other node can take it over");
        let hint = format!("protect it first: `pollux vm protect {name} lockstep`");
        return Err(ApiError::new(ErrorCode::VmUnprotected, why).vm(name).hint(hint).into());
    }
    if verb.hard && !verb.yes {
        let from = before.node.as_deref().unwrap_or("its node");
        confirm(&format!("The QEMU of VM {name} on {from} will be killed."), "VM", name, "if you are sure")?;
    }

    let from = before.node.clone().unwrap_or_default();
    let accepted = client.fail_over_vm(name, &FailoverDrillRequest { hard: verb.hard }).await?;
    let vm = wait::until_taken_over(client, accepted, &before, verb.hard, verb.timeout).await?;
    let to = vm.node.clone().unwrap_or_default();
    if verb.detach {
        return show(context.format, &vm, |vm| format!("VM {} has failed over from {from} to {to}\n", vm.name));
    }

    let next = if vm.at_risk && !vm.fails_rehearsal { "; waiting for its new secondary" } else { "" };
    note(&format!("VM {} has failed over from {from} to {to}{next}", vm.name));
    let vm = wait::until_protected(client, vm, verb.timeout).await?;
    show_protection(context, &vm)
}
