//! `pollux snapshot`: point-in-time copies of disks, for rollback or cloning.

use clap::{Args, Subcommand};
use pollux_api::{CloneSnapshot, ErrorKind, SnapshotCloneResultView, SnapshotRef, SnapshotView};

use super::{
    CliContext,
    confirm::confirm,
    exit::CliError,
    output::{age, bytes, default_snapshot_name, format_time, now_ms, show, table},
    suggest,
};

const EXAMPLES: &str = "Examples:
  pollux snapshot create web                # all disks of VM web, while it runs
  pollux snapshot create web before-upgrade
  pollux snapshot list web
  pollux vm stop web && pollux snapshot rollback web before-upgrade
  pollux snapshot clone web before-upgrade --to web-test
  pollux volume export data@before-upgrade --to /backup/data.qcow2

A snapshot takes no space at first, only for what changes afterwards, and stays in the pools of its volumes: it is not \
a backup. It needs pools on XFS or btrfs; whole devices as pools are XFS. The guest is paused for a moment; if it runs \
QEMU's guest agent, its file systems are flushed and frozen first. Otherwise its disks are only crash-consistent. The \
guest's memory is not in a snapshot.";

const CLONE_HELP: &str = "\
A cloned VM is a new machine, with its own name, NICs and UUID. If its original is from `pollux vm create --image` and \
still has its volume NAME-seed, cloud-init sets the clone up at its first start, with its own host name, SSH host keys \
and address.

cloud-init gets the original's login and machine settings. It does not repeat work whose result is on the clone's \
disks already: `packages`, `runcmd`, `write_files`, `fs_setup`, scripts and the like. With --with-cloud-init it \
repeats everything, which may format data disks again. If the original was never started there is nothing to repeat, \
and the clone gets the full configuration.";

/// Snapshot commands.
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum SnapshotSubcommand {
    /// Take a snapshot of all disks of a VM, or of one volume.
    #[command(after_help = EXAMPLES)]
    Create {
        #[command(flatten)]
        of: SnapshotOwnerArgs,
        /// Name of the snapshot; if omitted, the date and time.
        name: Option<String>,
    },
    /// List snapshots.
    List {
        /// Only those of this VM or volume.
        of: Option<String>,
    },
    /// Roll the disks of a stopped VM back to a snapshot. Their current content is lost.
    Rollback {
        #[command(flatten)]
        of: SnapshotOwnerArgs,
        /// Name of the snapshot.
        name: String,
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Create a VM, or a volume, with the content of a snapshot.
    #[command(after_help = CLONE_HELP)]
    Clone {
        #[command(flatten)]
        of: SnapshotOwnerArgs,
        /// Name of the snapshot.
        name: String,
        /// Name of the new VM or volume.
        #[arg(long, value_name = "NEW")]
        to: String,
        /// Rerun the original's entire cloud-init configuration in the new VM.
        #[arg(long, conflicts_with = "volume")]
        with_cloud_init: bool,
    },
    /// Delete a snapshot. Volumes and clones keep their content.
    Delete {
        #[command(flatten)]
        of: SnapshotOwnerArgs,
        /// Name of the snapshot.
        name: String,
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
    },
}

/// The owner of a snapshot.
#[derive(Debug, Args)]
pub(crate) struct SnapshotOwnerArgs {
    /// The VM; with `--volume`, the volume.
    #[arg(value_name = "VM")]
    of: String,
    /// The first argument names a volume, not a VM.
    #[arg(long)]
    volume: bool,
}

impl SnapshotOwnerArgs {
    fn snapshot_ref(&self, name: String) -> SnapshotRef {
        if self.volume {
            SnapshotRef { vm: None, volume: Some(self.of.clone()), name }
        } else {
            SnapshotRef { vm: Some(self.of.clone()), volume: None, name }
        }
    }

    fn describe(&self) -> String {
        format!("{} {}", if self.volume { "volume" } else { "VM" }, self.of)
    }
}

pub(crate) async fn run(context: &CliContext, verb: SnapshotSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        SnapshotSubcommand::Create { of, name } => {
            let request = of.snapshot_ref(name.unwrap_or_else(|| default_snapshot_name(now_ms())));
            let taken = with_suggestion(context, &of, client.take_snapshot(&request).await).await?;
            show(context.format, &taken, |taken| created_text(&of, taken))
        }
        SnapshotSubcommand::List { of } => list(context, of.as_deref()).await,
        SnapshotSubcommand::Rollback { of, name, yes } => roll_back(context, &of, name, yes).await,
        SnapshotSubcommand::Clone { of, name, to, with_cloud_init } => {
            let request = CloneSnapshot { of: of.snapshot_ref(name), to, with_cloud_init };
            let cloned = with_suggestion(context, &of, client.clone_snapshot(&request).await).await?;
            show(context.format, &cloned, |cloned| cloned_text(&of.of, cloned))
        }
        SnapshotSubcommand::Delete { of, name, yes } => delete(context, &of, name, yes).await,
    }
}

/// Lists all snapshots, or those of the VM or volume `owner`.
async fn list(context: &CliContext, owner: Option<&str>) -> Result<(), CliError> {
    let client = &context.client;
    let mut all = client.snapshots().await?;
    if let Some(owner) = owner {
        all.retain(|snapshot| {
            snapshot.vm.as_deref() == Some(owner) || snapshot.volumes.iter().any(|volume| volume.of == owner)
        });
        // An empty list would hide a misspelled name.
        if all.is_empty()
            && let Err(error) = client.vm(owner).await
            && client.volume(owner).await.is_err()
        {
            return Err(suggest::for_vm(client, owner, error).await);
        }
    }
    context.show_read(&all, |all| snapshot_table(all))
}

async fn roll_back(context: &CliContext, of: &SnapshotOwnerArgs, name: String, yes: bool) -> Result<(), CliError> {
    let owner = of.describe();
    if !yes {
        let what = format!(
            "The disks of {owner} will be rolled back to snapshot {name}. Everything written since then is lost."
        );
        confirm(&what, "snapshot", &name, "if you are sure")?;
    }

    let response = context.client.roll_back(&of.snapshot_ref(name)).await;
    let snapshot = with_suggestion(context, of, response).await?;
    show(context.format, &snapshot, |snapshot| {
        let next = if of.volume { String::new() } else { format!("; start it with `pollux vm start {}`", of.of) };
        let detached = detached_text(&snapshot.detached, "rolled back");
        format!("the disks of {owner} are as they were at {}{next}\n{detached}", format_time(snapshot.taken))
    })
}

async fn delete(context: &CliContext, of: &SnapshotOwnerArgs, name: String, yes: bool) -> Result<(), CliError> {
    let owner = of.describe();
    if !yes {
        let what = format!("Snapshot {name} of {owner} will be deleted permanently.");
        confirm(&what, "snapshot", &name, "if you are sure")?;
    }

    let response = context.client.delete_snapshot(&of.snapshot_ref(name)).await;
    let deleted = with_suggestion(context, of, response).await?;
    show(context.format, &deleted, |deleted| format!("snapshot {} of {owner} is deleted\n", deleted.name))
}

/// Adds a name suggestion to a failed response.
async fn with_suggestion<T>(
    context: &CliContext,
    of: &SnapshotOwnerArgs,
    response: Result<T, pollux_api::ApiError>,
) -> Result<T, CliError> {
    match response {
        Ok(response) => Ok(response),
        Err(error) if of.volume => Err(suggest::for_volume(&context.client, &of.of, error).await),
        Err(error) if error.kind == ErrorKind::NotFound && context.client.volume(&of.of).await.is_ok() => {
            Err(CliError::from(error).hint(format!("{} is a volume: add `--volume`", of.of)))
        }
        Err(error) => Err(suggest::for_vm(&context.client, &of.of, error).await),
    }
}

fn created_text(of: &SnapshotOwnerArgs, taken: &SnapshotView) -> String {
    let how = match (taken.frozen, taken.pause_ms) {
        (Some(true), Some(ms)) => format!("; the guest flushed its file systems and was paused for {ms} ms"),
        (_, Some(ms)) => format!(
            "; the guest was paused for {ms} ms. Its agent did not freeze its file systems, so the snapshot is only \
             crash-consistent"
        ),
        (_, None) => String::new(),
    };
    format!("snapshot {} of {} is taken{how}\n", taken.name, of.describe())
}

fn cloned_text(of: &str, cloned: &SnapshotCloneResultView) -> String {
    let volumes = cloned.volumes.join(", ");
    let Some(vm) = &cloned.vm else { return format!("volume {volumes} is created\n") };
    let guest = if cloned.own_identity {
        "cloud-init gives its guest a host name, SSH host keys and an address of its own at its first start".to_owned()
    } else {
        format!("its guest keeps the host name and addresses of {of} until you change them")
    };
    let without = match &cloned.left_out[..] {
        [] => String::new(),
        keys => format!(". Omitted from the cloud-init configuration of {of}: {}", keys.join(", ")),
    };
    let detached = detached_text(&cloned.detached, "cloned");
    format!("VM {vm} is created, with {volumes}; {guest}{without}\n{detached}")
}

fn detached_text(volumes: &[String], action: &str) -> String {
    if volumes.is_empty() {
        return String::new();
    }
    let volumes = volumes.join(", ");
    format!(
        "not {action}, because detached since the snapshot: {volumes}; repeat the command for each with `--volume`\n"
    )
}

fn snapshot_table(all: &[SnapshotView]) -> String {
    let now = now_ms();
    let rows = all.iter().map(|snapshot| {
        let volumes: Vec<&str> = snapshot.volumes.iter().map(|volume| volume.name.as_str()).collect();
        let size = snapshot.volumes.iter().map(|volume| volume.size_bytes).fold(0, u64::saturating_add);
        [
            snapshot.vm.clone().unwrap_or_else(|| "-".to_owned()),
            snapshot.name.clone(),
            format_time(snapshot.taken),
            age(now, snapshot.taken),
            bytes(size),
            volumes.join(", "),
            if snapshot.usable {
                snapshot.trouble.clone().unwrap_or_default()
            } else {
                "unfinished: delete it".to_owned()
            },
        ]
    });
    table(["VM", "SNAPSHOT", "TAKEN", "AGE", "SIZE", "VOLUMES", "WHY"], &[4], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clone_reports_whether_identity_is_new() {
        let cloned = |vm: Option<&str>, own_identity| {
            let volumes = vec!["copy".to_owned(), "copy-seed".to_owned()];
            let left_out = if own_identity { vec!["packages".to_owned(), "runcmd".to_owned()] } else { Vec::new() };
            cloned_text(
                "web",
                &SnapshotCloneResultView {
                    vm: vm.map(str::to_owned),
                    volumes,
                    own_identity,
                    left_out,
                    detached: Vec::new(),
                },
            )
        };
        let new = cloned(Some("copy"), true);
        assert!(new.ends_with("Omitted from the cloud-init configuration of web: packages, runcmd\n"));
        assert!(new.contains("an address of its own"));
        assert!(cloned(Some("copy"), false).contains("addresses of web until you change them"));
        assert_eq!(cloned(None, false), "volume copy, copy-seed is created\n");
    }

    #[test]
    fn default_snapshot_name_is_the_timestamp() {
        assert_eq!(default_snapshot_name(1_798_031_700_000), "s20261223-131500");
    }
}
