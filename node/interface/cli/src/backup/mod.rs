//! `pollux backup`: copies of whole VMs in a repository.

mod choice;
pub(crate) mod get;
mod job;
mod restore;
mod rollback;
pub(crate) mod tasks;
pub(crate) mod times;

use clap::{Args, Subcommand};
use pollux_api::{BackupDetailView, BackupTaskKind, BackupView, CreateBackup, MissingBackupView, ProveBackup};

use self::{
    choice::BackupChoice,
    tasks::{NoWait, follow},
    times::duration_ms,
};
use super::{
    CliContext,
    confirm::confirm,
    exit::CliError,
    output::{age, bytes, format_time, list, now_ms, show, table},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux backup create web --to vault
  pollux backup job create nightly --vms all --at 02:00 --keep 7d,4w --prove
  pollux backup list web
  pollux backup restore web --at 2026-12-20 --as web2 --new-identity --start
  pollux backup rollback web --at 2026-12-20 --start
  pollux backup get web /etc/fstab --to .

A backup has a VM's definition, all of its disks from one moment, its firmware variables and its TPM, but no memory \
and no ISOs. See `pollux repo` for the place.";

/// Backup commands.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupSubcommand {
    /// Back up a VM, running or stopped. Only what has changed since its last backup is read.
    Create {
        /// Name of the VM.
        #[arg(value_name = "VM")]
        vm: String,
        /// The repository; by default the only writable one.
        #[arg(long, value_name = "REPOSITORY")]
        to: Option<String>,
        /// Read the unchanged blocks, too. The repository still stores only what is new.
        #[arg(long)]
        full: bool,
        /// Test the restore afterwards, as `pollux backup prove` does.
        #[arg(long)]
        prove: bool,
        #[command(flatten)]
        proof: ProofArgs,
        #[command(flatten)]
        wait: NoWait,
    },
    /// List backups, oldest first.
    List {
        /// Only those of the VMs that have or had this name.
        #[arg(value_name = "VM")]
        vm: Option<String>,
        /// Only those in this repository.
        #[arg(long, value_name = "REPOSITORY")]
        from: Option<String>,
    },
    /// Show a backup's disks and its VM's definition.
    Show(BackupChoice),
    /// Create a VM from a backup.
    #[command(after_help = restore::EXAMPLES)]
    Restore(restore::RestoreArgs),
    /// Restore a backup over its stopped VM, which changes only after all data has arrived.
    #[command(after_help = rollback::EXAMPLES)]
    Rollback(rollback::RollbackArgs),
    /// Copy files or a whole disk out of a backup.
    #[command(after_help = get::EXAMPLES)]
    Get(get::GetArgs),
    /// Test a restore: boot the backup as a temporary VM with disconnected NICs, and ask its guest agent.
    Prove {
        #[command(flatten)]
        choice: BackupChoice,
        #[command(flatten)]
        proof: ProofArgs,
        #[command(flatten)]
        wait: NoWait,
    },
    /// Delete a backup.
    Delete {
        #[command(flatten)]
        choice: BackupChoice,
        /// Skip the confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// List the pending backup tasks, and the latest results.
    Tasks,
    /// Cancel a backup task.
    Cancel {
        /// Number of the task.
        task: u64,
    },
    /// Jobs: backups on a schedule, with retention.
    #[command(subcommand, arg_required_else_help = true, after_help = job::EXAMPLES)]
    Job(job::JobSubcommand),
}

/// The conditions of a restore test.
#[derive(Debug, Args)]
pub(crate) struct ProofArgs {
    /// A shell command that must succeed in the restored guest, such as `pg_isready`. It is repeated until it does.
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// The time that the restored guest has to pass; by default 10m.
    #[arg(long, value_name = "TIME", value_parser = duration_ms)]
    prove_timeout: Option<u64>,
}

impl From<ProofArgs> for ProveBackup {
    fn from(ProofArgs { check, prove_timeout }: ProofArgs) -> Self {
        Self { check, timeout_ms: prove_timeout }
    }
}

pub(crate) async fn run(context: &CliContext, verb: BackupSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let format = context.format;
    match verb {
        BackupSubcommand::Create { vm, to, full, prove, proof, wait } => {
            // `--check` and `--prove-timeout` imply `--prove`.
            let proof = ProveBackup::from(proof);
            let prove = if prove || proof != ProveBackup::default() { Some(proof) } else { None };
            create(context, &CreateBackup { vm, repository: to, full, prove }, wait).await
        }
        BackupSubcommand::List { vm, from } => {
            show(format, &choice::list(client, vm.as_deref(), from.clone()).await?, |all| backup_table(all))?;
            choice::warn_of_losses(client, vm.as_deref(), from).await
        }
        BackupSubcommand::Show(choice) => {
            let backup = choice.find(client).await?;
            show(format, &client.backup(&backup.repository, &backup.id).await?, detail_text)
        }
        BackupSubcommand::Restore(verb) => Box::pin(restore::run(context, verb)).await,
        BackupSubcommand::Rollback(verb) => Box::pin(rollback::run(context, verb)).await,
        BackupSubcommand::Get(verb) => Box::pin(get::run(context, verb)).await,
        BackupSubcommand::Prove { choice, proof, wait } => {
            let backup = choice.find(client).await?;
            let task = client.prove_backup(&backup.repository, &backup.id, &proof.into()).await?;
            follow(context, task, wait).await
        }
        BackupSubcommand::Delete { choice, yes } => delete(context, &choice, yes).await,
        BackupSubcommand::Tasks => show(format, &client.backup_tasks().await?, |all| tasks::task_table(all)),
        BackupSubcommand::Cancel { task } => {
            let cancelled = client.cancel_backup_task(&task.to_string()).await?;
            show(format, &cancelled, |task| format!("{} is cancelled\n", task.what))
        }
        BackupSubcommand::Job(verb) => job::run(context, verb).await,
    }
}

async fn create(context: &CliContext, request: &CreateBackup, wait: NoWait) -> Result<(), CliError> {
    let task = context.or_suggest_vm(&request.vm, context.client.create_backup(request).await).await?;
    if request.prove.is_none() || wait.no_wait {
        return follow(context, task, wait).await;
    }

    let finished = tasks::wait_for(context, task).await?;
    crate::output::note(tasks::result_text(&finished).trim_end());

    // The restore test is a task of its own.
    let all = context.client.backup_tasks().await?;
    let test = all.into_iter().find(|task| task.kind == BackupTaskKind::Prove && task.backup == finished.backup);
    let test = test.ok_or_else(|| CliError::cannot("find the restore test", "run `pollux backup prove`"))?;
    follow(context, test, wait).await
}

async fn delete(context: &CliContext, choice: &BackupChoice, yes: bool) -> Result<(), CliError> {
    let backup = choice.find_exactly(&context.client).await?;
    if !yes {
        let what = format!("The {} will be deleted permanently.", describe(&backup));
        confirm(&what, "VM", &backup.vm, "if you are sure")?;
    }
    let deleted = context.client.delete_backup(&backup.repository, &backup.id).await?;
    show(context.format, &deleted, |backup| format!("the {} is deleted\n", describe(backup)))
}

/// The digits of a backup's ID that tables show.
fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// `backup 3fa1c2d4 of VM web from 2026-12-20T02:00:00Z`.
fn describe(backup: &BackupView) -> String {
    format!("backup {} of VM {} from {}", short(&backup.id), printable(&backup.vm), format_time(backup.time))
}

/// The same for one that is gone.
pub(crate) fn describe_missing(backup: &MissingBackupView) -> String {
    format!("backup {} of VM {} from {}", short(&backup.id), printable(&backup.vm), format_time(backup.time))
}

/// Text from a repository, which another program may have written.
fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', "?")
}

/// The VM's name in the backup, and what has become of that VM.
fn vm_label(backup: &BackupView) -> String {
    let name = printable(&backup.vm);
    match &backup.current_vm {
        Some(current) if *current == backup.vm => name,
        Some(current) => format!("{name} (now {current})"),
        None => format!("{name} (gone)"),
    }
}

fn notes(backup: &BackupView) -> String {
    let notes = [(backup.damaged, "DAMAGED"), (backup.quiesced, "quiesced"), (backup.proven, "proven")];
    notes.iter().filter(|(applies, _)| *applies).map(|(_, note)| *note).collect::<Vec<_>>().join(", ")
}

fn backup_table(all: &[BackupView]) -> String {
    let now = now_ms();
    let row = |backup: &BackupView| {
        let id = short(&backup.id).to_owned();
        let job = printable(backup.job.as_deref().unwrap_or("-"));
        [
            id,
            vm_label(backup),
            format_time(backup.time),
            age(now, backup.time),
            backup.repository.clone(),
            job,
            bytes(backup.disk_bytes),
            bytes(backup.added_bytes),
            notes(backup),
        ]
    };
    table(["ID", "VM", "TIME", "AGE", "REPOSITORY", "JOB", "SIZE", "ADDED", "NOTES"], &[6, 7], all.iter().map(row))
}

fn detail_text(BackupDetailView { backup, definition, disks }: &BackupDetailView) -> String {
    let about = [
        ("id", backup.id.clone()),
        ("vm", printable(&backup.vm)),
        ("time", format_time(backup.time)),
        ("repository", backup.repository.clone()),
        ("job", printable(backup.job.as_deref().unwrap_or_default())),
        ("notes", notes(backup)),
    ];
    let rows = disks
        .iter()
        .map(|disk| [disk.name.clone(), bytes(disk.size_bytes), bytes(disk.data_bytes), bytes(disk.lost_bytes)]);
    format!("{}\n{}\n{}", list(about), table(["DISK", "SIZE", "DATA", "LOST"], &[1, 2, 3], rows), printable(definition))
}
