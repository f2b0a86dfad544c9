//! `pollux backup job`: backups on a schedule.

use clap::{ArgAction, Args, Subcommand, builder::BoolishValueParser};
use pollux_api::{BackupJobView, BackupJobVms, CreateBackupJob, SetBackupJob};

use super::{ProofArgs, times::duration_ms};
use crate::{
    CliContext,
    exit::CliError,
    output::{age, format_time, now_ms, show, table},
};

pub(super) const EXAMPLES: &str = "Examples:
  pollux backup job create nightly --vms all --except scratch --at 02:00 \\
      --zone Europe/Berlin --keep 7d,4w,12m --prove
  pollux backup job create db --vms db1,db2 --every 1h --check pg_isready
  pollux backup job set nightly --at \"mon-fri 22:30\"

A failed backup is tried again after 1, 5 and 20 minutes. Failed and overdue backups are problems of `pollux cluster \
status`.";

/// Backup job commands.
#[derive(Debug, Subcommand)]
pub(crate) enum JobSubcommand {
    /// Create a job.
    #[command(after_help = EXAMPLES)]
    Create(JobArgs),
    /// List all jobs.
    List,
    /// Change a job.
    Set(JobArgs),
    /// Run a job now, without waiting for its end.
    Run(JobName),
    /// Stop following the schedule.
    Pause(JobName),
    /// Follow the schedule again.
    Resume(JobName),
    /// Delete a job. Its backups stay, and expire only under a new job of the same name.
    Delete(JobName),
}

#[derive(Debug, Args)]
pub(crate) struct JobName {
    /// Name of the job.
    #[arg(value_name = "JOB")]
    name: String,
}

/// A job with its settings.
#[derive(Debug, Args)]
pub(crate) struct JobArgs {
    #[command(flatten)]
    job: JobName,
    /// Its VMs, separated by commas, or `all`, which includes future ones.
    #[arg(long, value_name = "VM", value_delimiter = ',')]
    vms: Vec<String>,
    /// VMs that `all` leaves out.
    #[arg(long, value_name = "VM", value_delimiter = ',', requires = "vms")]
    except: Vec<String>,
    /// The repository; by default the only writable one.
    #[arg(long, value_name = "REPOSITORY")]
    to: Option<String>,
    /// Times of day, optionally after days: `02:00`, `sun 03:00` or `mon-fri 12:00,22:30`.
    #[arg(long, value_name = "SCHEDULE", conflicts_with = "every")]
    at: Option<String>,
    /// An interval instead, such as 4h.
    #[arg(long, value_name = "TIME")]
    every: Option<String>,
    /// The time zone, such as Europe/Berlin; for a new job by default that of this machine.
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// The backups of each VM to keep: the last N, and one for each of the last Nh, Nd, Nw, Nm (months) and Ny; by
    /// default 7d,4w,12m.
    #[arg(long, value_name = "POLICY")]
    keep: Option<String>,
    /// Test the restore of each backup, as `pollux backup prove` does.
    #[arg(
        long,
        value_name = "YES|NO",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "yes",
        action = ArgAction::Set,
        value_parser = BoolishValueParser::new(),
        hide_possible_values = true
    )]
    prove: Option<bool>,
    #[command(flatten)]
    proof: ProofArgs,
    /// The time after which an unfinished backup is reported; by default 6h.
    #[arg(long, value_name = "TIME", value_parser = duration_ms)]
    overdue_after: Option<u64>,
    /// Let only admins without limits delete its backups; by default yes.
    #[arg(
        long,
        value_name = "YES|NO",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "yes",
        action = ArgAction::Set,
        value_parser = BoolishValueParser::new(),
        hide_possible_values = true
    )]
    protect_backups: Option<bool>,
}

impl JobArgs {
    fn request(self) -> Result<(String, SetBackupJob), CliError> {
        let names = |all: Vec<String>| {
            all.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect::<Vec<_>>()
        };
        let vms = match (&names(self.vms)[..], names(self.except)) {
            ([all], names) if all.eq_ignore_ascii_case("all") => Some(BackupJobVms { all: true, names }),
            (_, except) if !except.is_empty() => return Err(CliError::usage("--except works only with `--vms all`")),
            ([], _) => None,
            (names, _) => Some(BackupJobVms { all: false, names: names.to_vec() }),
        };
        let settings = SetBackupJob {
            managed_by: None,
            repository: self.to,
            vms,
            schedule: self.at.or(self.every.map(|interval| format!("every {interval}"))),
            zone: self.zone,
            keep: self.keep,
            prove: self.prove,
            check: self.proof.check,
            prove_timeout_ms: self.proof.prove_timeout,
            paused: None,
            overdue_after_ms: self.overdue_after,
            protect_backups: self.protect_backups,
        };
        Ok((self.job.name, settings))
    }
}

pub(super) async fn run(context: &CliContext, verb: JobSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let pause = |paused| SetBackupJob { paused: Some(paused), ..SetBackupJob::default() };
    let (job, done) = match verb {
        JobSubcommand::List => return show(context.format, &client.backup_jobs().await?, |all| job_table(all)),
        JobSubcommand::Create(arguments) => {
            let (name, mut settings) = arguments.request()?;
            settings.zone = settings.zone.or_else(|| jiff::tz::TimeZone::system().iana_name().map(Into::into));
            (client.create_backup_job(&CreateBackupJob { name, settings }).await?, "created")
        }
        JobSubcommand::Set(arguments) => {
            let (name, settings) = arguments.request()?;
            (client.set_backup_job(&name, &settings).await?, "changed")
        }
        JobSubcommand::Pause(job) => (client.set_backup_job(&job.name, &pause(true)).await?, "paused"),
        JobSubcommand::Resume(job) => (client.set_backup_job(&job.name, &pause(false)).await?, "resumed"),
        JobSubcommand::Run(job) => {
            let started = client.run_backup_job(&job.name).await?;
            (BackupJobView { next_run: None, ..started }, "running; see `pollux backup tasks`")
        }
        JobSubcommand::Delete(job) => {
            let deleted = client.delete_backup_job(&job.name).await?;
            (BackupJobView { next_run: None, ..deleted }, "deleted; its backups stay")
        }
    };
    show(context.format, &job, |job| {
        let next =
            job.next_run.map(|time| format!("; its next run is at {}, in {}", format_time(time), age(time, now_ms())));
        format!("backup job {} is {done}{}\n", job.name, next.unwrap_or_default())
    })
}

fn job_table(all: &[BackupJobView]) -> String {
    let now = now_ms();
    let row = |job: &BackupJobView| {
        let next = job.next_run.map_or("-".into(), |time| format!("in {}", age(time, now)));
        let last = job.last_success.map_or("never".into(), |time| format!("{} ago", age(now, time)));
        let vms = pollux_display::backup::job_vms(job);
        let state = pollux_display::backup::job_state(job);
        [
            job.name.clone(),
            vms,
            job.repository.clone(),
            pollux_display::backup::job_schedule(job),
            if job.protect_backups { job.keep.clone() } else { format!("{} (unprotected)", job.keep) },
            next,
            last,
            state,
        ]
    };
    table(["NAME", "VMS", "REPOSITORY", "SCHEDULE", "KEEP", "NEXT", "LAST SUCCESS", "STATE"], &[], all.iter().map(row))
}
