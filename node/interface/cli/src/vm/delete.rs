//! `pollux vm delete`: a VM alone, or with its volumes.

use clap::Args;
use pollux_api::{ApiError, DeleteVm, Desired, ErrorCode, VmOwnershipPhaseView, VmView};
use pollux_display::vm::volumes;

use crate::{CliContext, exit::CliError, output::show, suggest, undelete};

/// Arguments of `vm delete`.
#[derive(Debug, Args)]
pub(crate) struct DeleteVmArgs {
    /// Name of the VM.
    name: String,
    /// Also delete its volumes with all their data: disks, ISOs, the cloud-init disk and the firmware variables.
    #[arg(long)]
    volumes: bool,
    /// Delete permanently, without a day for `pollux vm undelete`.
    #[arg(long)]
    now: bool,
    /// Skip the confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(context: &CliContext, verb: DeleteVmArgs) -> Result<(), CliError> {
    let client = &context.client;
    let name = verb.name.as_str();
    if !verb.volumes {
        let deleted = client.delete_vm_with(name, &DeleteVm { volumes: None, now: verb.now }).await;
        return show(context.format, &context.or_suggest_vm(name, deleted).await?, deleted_text);
    }

    let vm = suggest::find_vm(client, name).await?;
    if vm.phase != VmOwnershipPhaseView::Stopped || vm.desired != Desired::Stopped {
        // A request that must fail is refused before the confirmation.
        let hint = format!("stop it first: `pollux vm stop {name}`");
        return Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} is not stopped"))
            .vm(&vm.name)
            .hint(hint)
            .into());
    }

    let volumes = volumes(&vm);
    let with = if volumes.is_empty() { "no volumes".to_owned() } else { volumes.join(", ") };
    let what = format!("VM {name} and all data on its volumes will be deleted ({with}).");
    undelete::Outlook::of(context, &volumes, verb.now).await.confirm(&what, "VM", name, verb.yes)?;

    let request = DeleteVm { volumes: Some(volumes.join(",")), now: verb.now };
    let vm = context.or_suggest_vm(name, client.delete_vm_with(name, &request).await).await?;
    show(context.format, &vm, |vm| format!("VM {} is deleted with its volumes ({with})\n", vm.name))
}

/// The message about a deleted VM whose volumes stay.
fn deleted_text(vm: &VmView) -> String {
    let delete: Vec<String> = volumes(vm).iter().map(|name| format!("  pollux volume delete {name}\n")).collect();
    if delete.is_empty() {
        return format!("VM {} is deleted\n", vm.name);
    }
    format!("VM {} is deleted. Its volumes stay; to delete them as well:\n{}", vm.name, delete.concat())
}
