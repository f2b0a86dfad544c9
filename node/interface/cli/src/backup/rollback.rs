//! `pollux backup rollback`: a backup in place of a VM's present disks.

use clap::Args;
use pollux_api::{RollBackToBackup, StartVm};

use super::{
    choice::BackupChoice,
    describe,
    tasks::{NoWait, follow},
};
use crate::{CliContext, exit::CliError, undelete::Outlook};

pub(super) const EXAMPLES: &str = "Examples:
  pollux vm stop web && pollux backup rollback web --at 2026-12-20 --start

The backup is restored into new volumes, which need space beside the present ones. The VM then gets them, and the \
hardware in the backup. It keeps its name, tags, notes, limits, NICs, protection and affinity rules. For a day, `pollux vm \
undelete web --as NAME` brings back what it was before.";

/// Arguments of `backup rollback`.
#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    choice: BackupChoice,
    /// A pool for its new volumes; repeat it for more replicas. By default their pools in the backup.
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
    /// Start it afterwards.
    #[arg(long, conflicts_with = "no_wait")]
    start: bool,
    /// Skip the confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: NoWait,
}

pub(super) async fn run(context: &CliContext, verb: RollbackArgs) -> Result<(), CliError> {
    let client = &context.client;
    let RollbackArgs { choice, pools, start, yes, wait } = verb;
    let vm = &choice.vm;
    let present = context.or_suggest_vm(vm, client.vm(vm).await).await?;
    let backup = choice.find(client).await?;
    let what = format!("VM {vm} will return to the {}. Its present disks will be deleted.", describe(&backup));
    Outlook::of(context, &pollux_display::vm::volumes(&present), false).await.confirm(&what, "VM", vm, yes)?;

    let request = RollBackToBackup { vm: vm.clone(), pools };
    follow(context, client.roll_back_to_backup(&backup.repository, &backup.id, &request).await?, wait).await?;
    if start {
        client.start_vm(vm, &StartVm::default()).await?;
    }
    Ok(())
}
