//! `pollux backup restore`: a VM from a backup.

use std::time::Duration;

use clap::Args;
use pollux_api::{ApiError, ErrorCode, RestoreBackup, RestoredVmView, VolumeView};
use pollux_http::client::{ApiClient, ETagged};

use super::{choice::BackupChoice, describe};
use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::{bytes, note, show},
    polling::unless_interrupted,
    volume::progress::{Polled, VolumeJobProgressView, wait_for_job},
};

pub(super) const EXAMPLES: &str = "Examples:
  pollux backup restore web --start         # a deleted VM
  pollux backup restore web --at 2026-12-20 --as web2 --new-identity

With --start the guest boots at once, and gets the data that it reads first. Its writes are kept through any failure. \
If the repository is lost meanwhile, it pauses until that is back. Lockstep, snapshots and backups begin when the data \
is complete. To restore over a VM that exists, use `pollux backup rollback`.";

/// Arguments of `backup restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    choice: BackupChoice,
    /// The name of the new VM; by default the old one.
    #[arg(long = "as", value_name = "NEW")]
    name: Option<String>,
    /// Give it new MAC addresses, a new UUID and a new cloud-init instance ID, so that it can exist beside its
    /// original.
    #[arg(long)]
    new_identity: bool,
    /// Start it at once, and return while its data arrives.
    #[arg(long)]
    start: bool,
    /// Node that is to run the restored VM.
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// A pool for its volumes; repeat it for more replicas. By default their earlier pools, or else the two with the
    /// most room.
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
    /// Return while its data arrives, also without --start.
    #[arg(long)]
    no_wait: bool,
}

pub(super) async fn run(context: &CliContext, verb: RestoreArgs) -> Result<(), CliError> {
    let client = &context.client;
    let RestoreArgs { choice, name, new_identity, start, node, pools, no_wait } = verb;
    let backup = choice.find(client).await?;
    // The backup may be from before a rename.
    let name = name.or(Some(choice.vm).filter(|given| *given != backup.vm));
    let request = RestoreBackup { name, node, pools, start, new_identity };
    let restored = client.restore_backup(&backup.repository, &backup.id, &request).await?;
    for warning in &restored.warnings {
        note(&format!("warning: {warning}"));
    }

    let name = restored.vm.name.clone();
    let source = describe(&backup);
    if start || no_wait {
        let state = if start { "starting" } else { "created" };
        return show(context.format, &restored, |_| {
            format!("VM {name} is {state}, from the {source}; `pollux volume list` shows its data arrive\n")
        });
    }

    let interrupted =
        || CliError::new(CliExit::Interrupted, format!("the restore of VM {name} continues; see `pollux volume list`"));
    unless_interrupted(wait_for_data(client, &restored), interrupted).await?;
    show(context.format, &restored, |_| {
        format!("VM {name} is restored from the {source}; start it with `pollux vm start {name}`\n")
    })
}

async fn wait_for_data(client: &ApiClient, restored: &RestoredVmView) -> Result<(), CliError> {
    for name in &restored.volumes {
        let volume = wait_for_job(client, client.volume(name).await?).await?;
        if let Some(reason) = volume.restore.and_then(|restore| restore.failure) {
            let error =
                ApiError::new(ErrorCode::OperationFailed, format!("the restore of volume {name} is stalled: {reason}"));
            let hint = format!(
                "it continues once the cause is fixed; or give up: `pollux vm delete {} --volumes`",
                restored.vm.name
            );
            return Err(CliError { exit: CliExit::Failed, ..error.volume(name).hint(hint).into() });
        }
    }
    Ok(())
}

/// A volume, while it is being restored.
impl VolumeJobProgressView for VolumeView {
    fn is_finished(&self) -> bool {
        self.restore.as_ref().is_none_or(|restore| restore.failure.is_some())
    }

    fn phase(&self) -> &str {
        "restoring"
    }

    fn progress(&self) -> (u64, u64) {
        let missing = self.restore.as_ref().map_or(0, |restore| restore.missing_bytes);
        (self.size_bytes.saturating_sub(missing), self.size_bytes)
    }

    fn status_line(&self) -> String {
        let (done, total) = self.progress();
        format!("restoring volume {}: {} to go", self.name, bytes(total - done))
    }

    async fn poll_status(&self, client: &ApiClient, seen: Option<&ETagged<Self>>, wait: Duration) -> Polled<Self> {
        client.volume_after(&self.name, seen, wait).await
    }

    fn lost_error(&self, error: ApiError) -> CliError {
        CliError::wrap(CliExit::Unknown, format!("cannot follow the restore of volume {}", self.name), error)
            .hint("see `pollux volume list`")
    }
}
