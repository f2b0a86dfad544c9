//! The command line: `pollux NOUN VERB`.
//!
//! Each noun has a file; its larger subcommands have files in a folder of the same name. [`Cli`] is the command tree. A
//! new subcommand needs a variant with its arguments, a function, and a line in the noun's `run`. It calls the local
//! daemon through [`pollux_http::client`], prints the response as a table or JSON, and exits with a code for the kind
//! of failure ([`exit`]).
//!
//! Some commands need no daemon: `cluster init`, `node join` and `node readdress` change a state directory
//! ([`pollux_state_dir`]), `lab` creates its own nodes ([`pollux_lab`]), `chaos run --lab` injects faults into them
//! ([`pollux_chaos`]), and `node run`, `node check`, `cluster recover` and `cluster drop-entry` call the daemon's code
//! ([`InProcessDaemonCommands`]).
//!
//! **In:** arguments and the files they name. **Out:** text or JSON on standard output, everything else on standard
//! error, and the exit code.
//!
//! It must never depend on the daemon's packages, such as VMs, the log or QEMU: whatever a user can do must also be
//! possible through the API.

mod apply;
mod backup;
mod bandwidth_arg;
mod chaos;
mod cluster;
mod completions;
mod confirm;
mod disk_file;
mod dry_run;
mod events;
mod exit;
mod export;
mod fullscreen_detection;
mod guard;
mod healing_table;
mod image;
mod in_process_commands;
mod lab;
mod list_filter;
mod man;
mod metrics;
mod name_completion;
mod no_daemon_hint;
mod node;
mod notify;
mod op;
mod operation_progress;
mod output;
mod parse_command_line;
mod polling;
mod pool;
mod protection_loss;
mod quota;
mod remote;
mod repo;
mod snapshot;
mod sso;
mod stale_reads;
mod suggest;
mod support_bundle;
mod terminal;
#[cfg(test)]
mod tests;
mod text_file_encoding;
mod top;
mod undelete;
mod user;
mod vm;
mod volume;

use std::{env, path::PathBuf, process::ExitCode, time::Duration};

use clap::{Parser, Subcommand};
use pollux_http::{DEFAULT_SOCKET, client::ApiClient};
use serde::Serialize;
use tokio::runtime;

use exit::{CliError, CliExit};
use output::OutputFormat;

pub use in_process_commands::InProcessDaemonCommands;
pub use node::{LogFormat, NodeRunArgs};

const GETTING_STARTED: &str = "A first cluster:
  n1# pollux cluster init --name n1 --listen 192.0.2.11:7700
  n1# pollux node run                   # or: systemctl start pollux
  n1# pollux cluster token --node n2    # prints a single-use join token
  n2# pollux node join --token pollux1... --listen 192.0.2.12:7700
  n2# pollux node run
  n1# pollux cluster status

A first VM, and its first migration:
  n1# pollux vm create web --kernel /boot/vmlinuz --initrd /srv/web.img \\
          --append console=ttyS0 --nic br0
  n1# pollux vm migrate web --to n2

A volume that survives the loss of a host:
  n1# pollux pool add n1:fast /srv/fast && pollux pool add n2:fast /srv/fast
  n1# pollux volume create data --size 10G --pool n1:fast --pool n2:fast
  n1# pollux volume attach data --vm web    # also while web runs

Only one machine? `pollux lab --help`

Files and environment:
  POLLUX_SOCKET, --socket   the daemon's socket (for root and the group pollux)
  POLLUX_CLUSTER, --cluster nodes to use from another machine, with POLLUX_KEY
  POLLUX_DIR, --dir         the node's state directory: identity, log and keys
  POLLUX_QEMU, --qemu       the QEMU binary for its guests
  POLLUX_LOG                the daemon's log filter, such as info,pollux=debug
Exit codes: `pollux help exit-codes`";

/// Help heading of the options that every command takes.
const GLOBAL_HEADING: &str = "Global options";

/// How long to wait for blocked threads on exit.
const SHUTDOWN_TIMEOUT_MS: u64 = 2_000;
/// Maximum number of threads for blocking work; they start on demand. A pool that hangs blocks one for each of its open
/// replicas, and must leave some for the rest of the daemon, such as the scan of a paused guest.
const BLOCKING_THREADS_MAX: usize = pollux_state::limits::VOLUMES_MAX + 512;

/// Virtual machines that migrate between hosts without stopping.
#[derive(Debug, Parser)]
#[command(
    name = "pollux",
    version,
    after_help = GETTING_STARTED,
    subcommand_required = true,
    arg_required_else_help = true
)]
struct Cli {
    /// Path of the daemon's socket.
    #[arg(
        long,
        global = true,
        env = "POLLUX_SOCKET",
        default_value = DEFAULT_SOCKET,
        value_name = "PATH",
        help_heading = GLOBAL_HEADING
    )]
    socket: PathBuf,
    /// Output format.
    #[arg(
        long,
        short,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        help_heading = GLOBAL_HEADING
    )]
    output: OutputFormat,
    /// Show the node's last known state and its age, even without a quorum.
    #[arg(long, global = true, help_heading = GLOBAL_HEADING)]
    stale: bool,
    /// Make a change although a protected VM then cannot survive the loss of a host.
    #[arg(long, global = true, env = "POLLUX_ALLOW_UNPROTECTED", help_heading = GLOBAL_HEADING)]
    allow_unprotected: bool,
    #[command(flatten)]
    remote: remote::RemoteClusterArgs,
    #[command(subcommand)]
    noun: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// The cluster: create it, admit nodes, check its health.
    #[command(subcommand, arg_required_else_help = true)]
    Cluster(cluster::ClusterSubcommand),
    /// Show the cluster's health: short for `cluster status`.
    Status(cluster::StatusArgs),
    /// Nodes: join, run the daemon, list, drain, remove.
    #[command(subcommand, arg_required_else_help = true, alias = "host")]
    Node(node::NodeSubcommand),
    /// Virtual machines: create, start, stop, migrate, protect.
    #[command(subcommand, arg_required_else_help = true)]
    Vm(vm::VmSubcommand),
    /// Pools: storage on the nodes for the replicas of volumes.
    #[command(subcommand, arg_required_else_help = true)]
    Pool(pool::PoolSubcommand),
    /// Volumes: virtual disks with up to three replicas.
    #[command(subcommand, arg_required_else_help = true)]
    Volume(volume::VolumeSubcommand),
    /// Images: cloud images, ISOs and templates for new VMs.
    #[command(subcommand, arg_required_else_help = true, after_help = image::EXAMPLES)]
    Image(image::ImageSubcommand),
    /// Make VMs, volumes, images and backup jobs match a file or a directory.
    #[command(after_help = apply::EXAMPLES)]
    Apply(apply::ApplyArgs),
    /// Print all volumes, VMs and backup jobs as a file for `pollux apply`.
    #[command(after_help = export::EXAMPLES)]
    Export,
    /// Snapshots of disks: take, list, roll back, clone.
    #[command(subcommand, arg_required_else_help = true)]
    Snapshot(snapshot::SnapshotSubcommand),
    /// Backups: create, list, restore, test, and jobs with a schedule.
    #[command(subcommand, arg_required_else_help = true, after_help = backup::EXAMPLES)]
    Backup(backup::BackupSubcommand),
    /// Repositories for backups: directories and S3 buckets.
    #[command(subcommand, arg_required_else_help = true, after_help = repo::EXAMPLES)]
    Repo(repo::RepoSubcommand),
    /// Users: keys and roles for remote access.
    #[command(subcommand, arg_required_else_help = true, after_help = user::EXAMPLES)]
    User(user::UserSubcommand),
    /// The guard, which keeps guests from posing as others on the network.
    #[command(subcommand, arg_required_else_help = true, after_help = guard::EXAMPLES)]
    Guard(guard::GuardSubcommand),
    /// Quotas on the VMs and volumes that have a tag.
    #[command(subcommand, arg_required_else_help = true, after_help = quota::EXAMPLES)]
    Quota(quota::QuotaSubcommand),
    /// Single sign-on to the web UI, through an OpenID provider.
    #[command(subcommand, arg_required_else_help = true, after_help = sso::EXAMPLES)]
    Sso(sso::SsoSubcommand),
    /// Notifications by mail and webhook about problems and automatic actions.
    #[command(subcommand, arg_required_else_help = true, after_help = notify::EXAMPLES)]
    Notify(notify::NotifySubcommand),
    /// Operations: long-running tasks such as migrations.
    #[command(subcommand, arg_required_else_help = true)]
    Op(op::OperationSubcommand),
    /// Show the cluster's events, and follow new ones.
    #[command(after_help = events::EXAMPLES)]
    Events(events::EventsArgs),
    /// Live view of the cluster: nodes, VMs and their protection, migrations, out-of-sync replicas.
    #[command(after_help = top::AFTER_HELP)]
    Top(top::TopArgs),
    /// Collect data for a support request.
    #[command(subcommand, arg_required_else_help = true)]
    Debug(support_bundle::DebugSubcommand),
    /// Inject faults to test whether VMs survive them.
    #[command(subcommand, arg_required_else_help = true)]
    Chaos(chaos::ChaosSubcommand),
    /// A test cluster on this machine, with failures on demand.
    #[command(subcommand, arg_required_else_help = true, after_help = lab::EXAMPLES)]
    Lab(lab::LabSubcommand),
    /// Print this node's metrics in the Prometheus text format.
    #[command(after_help = metrics::EXAMPLES)]
    Metrics,
    /// List the exit codes and their meaning.
    #[command(name = "exit-codes", long_about = CliExit::table())]
    ExitCodes,
    /// Print shell completions for `pollux`.
    #[command(after_help = completions::INSTALL_HELP)]
    Completions(completions::CompletionsArgs),
    /// Write the manual pages, one per command.
    #[command(after_help = man::INSTALL_HELP)]
    Man(man::ManArgs),
}

impl CliCommand {
    /// True if the command calls a daemon. Rejects local-only commands, which make no sense with `--cluster`.
    fn needs_remote_client(&self) -> Result<bool, CliError> {
        use {chaos::ChaosSubcommand, cluster::ClusterSubcommand, node::NodeSubcommand};
        let is_local = matches!(
            self,
            Self::Cluster(ClusterSubcommand::Init(_) | ClusterSubcommand::Recover(_) | ClusterSubcommand::DropEntry(_))
                | Self::Node(
                    NodeSubcommand::Check(node::NodeCheckArgs { peer: None, .. })
                        | NodeSubcommand::Join(_)
                        | NodeSubcommand::Run(_)
                        | NodeSubcommand::Readdress(_)
                )
                | Self::Chaos(ChaosSubcommand::Run(_))
                | Self::Debug(_)
                | Self::Lab(_)
        );
        if is_local {
            return Err(CliError::usage("this command only works locally, not with --cluster")
                .hint("run it on the host, without --cluster and POLLUX_CLUSTER"));
        }
        let prints_script = matches!(self, Self::Completions(verb) if verb.shell.is_some());
        let needs_no_daemon = prints_script || matches!(self, Self::ExitCodes | Self::Man(_));
        Ok(!needs_no_daemon)
    }
}

/// The API client and the output format, which every command gets.
struct CliContext {
    client: ApiClient,
    format: OutputFormat,
    daemon: &'static dyn InProcessDaemonCommands,
}

impl CliContext {
    /// Prints a response. If it may be stale, JSON and YAML get an `age_ms` field, and a table gets a heading with the
    /// age.
    fn show_read<T: Serialize>(&self, value: &T, text: impl FnOnce(&T) -> String) -> Result<(), CliError> {
        let Some(age) = self.client.age() else { return output::show(self.format, value, text) };
        let aged = stale_reads::with_age(value, age)?;
        if self.format != OutputFormat::Table && aged.as_array().is_some_and(Vec::is_empty) {
            // No object to carry the age.
            output::note(&stale_reads::age_json(age));
        }
        output::show(self.format, &aged, |_| format!("{}\n{}", stale_reads::headline(age), text(value)))
    }
}

/// Parses the command line, runs the command, reports any failure and returns the exit code.
pub fn main(daemon: &'static dyn InProcessDaemonCommands) -> ExitCode {
    let words: Vec<_> = env::args_os().collect();
    let cli = match parse_command_line::parse(&words) {
        Ok(cli) => cli,
        Err(error) => return ExitCode::from(parse_command_line::report_error(&words, &error)),
    };
    let format = cli.output;
    match run(cli, daemon) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::print_error(format, &failure);
            ExitCode::from(failure.exit.code())
        }
    }
}

fn run(cli: Cli, daemon: &'static dyn InProcessDaemonCommands) -> Result<(), CliError> {
    let runtime = runtime::Builder::new_multi_thread().enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build();
    let runtime = runtime.map_err(|error| CliError::cannot("start the runtime's threads", error))?;
    let done = runtime.block_on(dispatch(cli, daemon));
    // A thread stuck in storage, such as in `blkid`, must not block the exit.
    runtime.shutdown_timeout(Duration::from_millis(SHUTDOWN_TIMEOUT_MS));
    done
}

async fn dispatch(cli: Cli, daemon: &'static dyn InProcessDaemonCommands) -> Result<(), CliError> {
    let format = cli.output;
    if cli.stale {
        stale_reads::check(&cli.noun)?;
    }
    let mut client =
        ApiClient::new(&cli.socket).with_advice(no_daemon_hint::hint).allow_unprotected(cli.allow_unprotected);
    if cli.remote.is_enabled() && cli.noun.needs_remote_client()? {
        client = client.with_remote(Box::pin(cli.remote.connect()).await?);
    }
    let context = CliContext { client: if cli.stale { client.stale() } else { client }, format, daemon };

    match cli.noun {
        CliCommand::Cluster(verb) => Box::pin(cluster::run(&context, verb)).await,
        CliCommand::Status(verb) => Box::pin(cluster::run(&context, cluster::ClusterSubcommand::Status(verb))).await,
        CliCommand::Node(verb) => Box::pin(node::run(&context, verb)).await,
        CliCommand::Vm(verb) => Box::pin(vm::run(&context, verb)).await,
        CliCommand::Pool(verb) => pool::run(&context, verb).await,
        CliCommand::Volume(verb) => Box::pin(volume::run(&context, verb)).await,
        CliCommand::Image(verb) => Box::pin(image::run(&context, verb)).await,
        CliCommand::Apply(verb) => Box::pin(apply::run(&context, verb)).await,
        CliCommand::Export => Box::pin(export::run(&context)).await,
        CliCommand::Snapshot(verb) => snapshot::run(&context, verb).await,
        CliCommand::Backup(verb) => Box::pin(backup::run(&context, verb)).await,
        CliCommand::Repo(verb) => Box::pin(repo::run(&context, verb)).await,
        CliCommand::Guard(verb) => Box::pin(guard::run(&context, verb)).await,
        CliCommand::Quota(verb) => Box::pin(quota::run(&context, verb)).await,
        CliCommand::Sso(verb) => Box::pin(sso::run(&context, verb)).await,
        CliCommand::User(verb) => Box::pin(user::run(&context, verb)).await,
        CliCommand::Notify(verb) => Box::pin(notify::run(&context, verb)).await,
        CliCommand::Op(verb) => op::run(&context, verb).await,
        CliCommand::Events(verb) => events::run(&context, &verb).await,
        CliCommand::Top(verb) => top::run(&context, verb).await,
        CliCommand::Debug(verb) => Box::pin(support_bundle::run(&context, verb)).await,
        CliCommand::Chaos(verb) => chaos::run(&context, verb).await,
        CliCommand::Lab(verb) => lab::run(format, verb).await,
        CliCommand::Metrics => metrics::run(&context).await,
        CliCommand::ExitCodes => output::show(format, &CliExit::json_list(), |_| CliExit::table()),
        CliCommand::Completions(verb) => completions::run(&context, &verb).await,
        CliCommand::Man(verb) => man::run(format, &verb),
    }
}
