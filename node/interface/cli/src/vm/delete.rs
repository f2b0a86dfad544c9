//! `pollux vm delete`: a VM alone, or with its volumes.

use clap::Args;
use pollux_api::{ApiError, Desired, ErrorCode, VmOwnershipPhaseView, VmView};
use pollux_display::vm::volumes;

use crate::{CliContext, confirm::confirm, exit::CliError, output::show, suggest};

/// Arguments of `vm delete`.
#[derive(Debug, Args)]
pub(crate) struct DeleteVmArgs {
    /// Name of the VM.
    name: String,
    /// Also delete its volumes with all their data: disks, ISOs, the cloud-init disk and the firmware variables.
    #[arg(long)]
    volumes: bool,
    /// Skip the confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(context: &CliContext, verb: DeleteVmArgs) -> Result<(), CliError> {
    let (client, name) = (&context.client, verb.name.as_str());
    if !verb.volumes {
        return show(context.format, &context.or_suggest_vm(name, client.delete_vm(name).await).await?, deleted_text);
    }
    let vm = suggest::find_vm(client, name).await?;
    if (vm.phase, vm.desired) != (VmOwnershipPhaseView::Stopped, Desired::Stopped) {
        // A request that must fail is refused before the confirmation.
        let todo = format!("stop it first: `pollux vm stop {name}`");
        return Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} is not stopped"))
            .vm(&vm.name)
            .todo(todo)
            .into());
    }
    let volumes = volumes(&vm);
    let with = if volumes.is_empty() { "no volumes".to_owned() } else { volumes.join(", ") };
    if !verb.yes {
        let what = format!("VM {name} and all data on its volumes will be deleted ({with}). This cannot be undone.");
        confirm(&what, "VM", name, "if you are sure")?;
    }
    let vm = context.or_suggest_vm(name, client.delete_vm_and_volumes(name, &volumes).await).await?;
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
