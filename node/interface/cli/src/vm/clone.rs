//! `pollux vm clone`.

use clap::Args;
use pollux_api::{CloneVm, ErrorKind, ImportExportJobView};

use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::show,
    volume::import_export::follow,
};

pub(super) const HELP: &str = "\
Examples:
  pollux vm clone web web-test
  pollux vm clone web web-test --pool slow

The clone has the settings of the original, new MAC addresses, and its disks as they are now. A running guest pauses \
briefly. On XFS and btrfs the two share their data, and cloning takes a moment; elsewhere, and with --pool, it is copied.

The clone is not started. If Pollux has set the original up with cloud-init, the clone gets a host name, SSH host keys \
and an address of its own. Otherwise its guest keeps those of the original until you change them.";

/// Arguments of `vm clone`.
#[derive(Debug, Args)]
pub(crate) struct CloneVmArgs {
    /// Name of the VM.
    name: String,
    /// Name of the new VM.
    #[arg(value_name = "NEW")]
    to: String,
    /// Pool for a replica of its disks, as NODE:POOL or as a pool's name; may be repeated [default: those of the
    /// original].
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
    /// Rerun the original's entire cloud-init configuration in the new VM.
    #[arg(long)]
    with_cloud_init: bool,
    /// Return once the clone has begun.
    #[arg(long)]
    detach: bool,
}

pub(super) async fn run(context: &CliContext, verb: CloneVmArgs) -> Result<(), CliError> {
    let client = &context.client;
    let request = CloneVm { to: verb.to, pools: verb.pools, with_cloud_init: verb.with_cloud_init };
    let started = context.or_suggest_vm(&verb.name, client.clone_vm(&verb.name, &request).await).await?;

    let end = if verb.detach { started } else { follow(client, started).await? };
    match end.error.clone() {
        // The clone may exist, so this must not be reported as a failure.
        Some(error) if error.kind == ErrorKind::Unknown => Err(error.into()),
        Some(error) => Err(CliError::wrap(CliExit::Failed, format!("VM {} was not cloned", verb.name), error)),
        None => show(context.format, &end, result_text),
    }
}

fn result_text(job: &ImportExportJobView) -> String {
    let ImportExportJobView { path: original, volume: clone, .. } = job;
    if !job.ended() {
        return format!("VM {original} is being cloned to {clone}; see `pollux events`\n");
    }
    let omitted = match &job.left_out[..] {
        [] => String::new(),
        keys => format!("Omitted from the cloud-init configuration of {original}: {}\n", keys.join(", ")),
    };
    format!("VM {clone} is a clone of {original}; start it with `pollux vm start {clone}`\n{omitted}")
}
