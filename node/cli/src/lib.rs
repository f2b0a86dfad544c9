//! The command line: `pollux NOUN VERB`.
//!
//! A noun has a file, and its larger verbs have files in a folder of its name. The tree of verbs is the type [`Cli`]. A new verb
//! is a variant of its noun with its arguments, its function, and a line in the noun's `run`. It asks the local daemon through
//! [`pollux_http::client`], prints the answer as a table or as JSON, and ends with an exit code that tells the kind of failure
//! ([`exit`]).
//!
//! Some verbs work without a daemon: `cluster init`, `node join` and `node readdress` change a state directory
//! ([`pollux_home`]), `lab` makes nodes of its own ([`pollux_lab`]), `chaos run --lab` breaks them ([`pollux_chaos`]), and `node run`,
//! `node check` and `cluster recover` ask the daemon's code ([`Daemon`]).
//!
//! **In:** the words of a command, files that it names. **Out:** text or JSON on standard output, everything else on standard
//! error, and the exit code.
//!
//! It must never depend on the daemon's packages, such as VMs, the log or QEMU: whatever a person can do, a program can do by
//! the API, too.

mod afar;
mod candidates;
mod chaos;
mod choosing;
mod cluster;
mod completions;
mod confirm;
mod daemon;
mod debug;
mod events;
mod exit;
mod exposed;
mod follow;
mod lab;
mod looking;
mod man;
mod metrics;
mod nobody;
mod node;
mod op;
mod output;
mod parse;
mod pool;
mod rate;
mod screen;
mod snapshot;
mod stale;
mod suggest;
mod terminal;
#[cfg(test)]
mod tests;
mod text;
mod top;
mod user;
mod vm;
mod volume;

use std::{env, path::PathBuf, process::ExitCode, time::Duration};

use clap::{Parser, Subcommand};
use pollux_http::{DEFAULT_SOCKET, client::Client};
use serde::Serialize;

use exit::{Exit, Failure};
use output::Format;

pub use daemon::Daemon;
pub use node::{LogFormat, Run};

const STORY: &str = "\
A first cluster:
  n1# pollux cluster init --name n1 --listen 192.0.2.11:7700
  n1# pollux node run                   # or: systemctl start pollux
  n1# pollux cluster token --node n2    # prints a join token for one use
  n2# pollux node join --token pollux1... --listen 192.0.2.12:7700
  n2# pollux node run
  n1# pollux cluster status

A first VM, and its first move:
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

/// Heading of the options that every verb takes.
const GLOBAL: &str = "Global options";

/// Longest wait for blocked threads at the end of the process, in milliseconds.
const THREADS_MS_MAX: u64 = 2_000;

/// Virtual machines that move between hosts without stopping.
#[derive(Debug, Parser)]
#[command(name = "pollux", version, after_help = STORY, subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    /// Path of the daemon's socket.
    #[arg(long, global = true, env = "POLLUX_SOCKET", default_value = DEFAULT_SOCKET, value_name = "PATH", help_heading = GLOBAL)]
    socket: PathBuf,
    /// Output format.
    #[arg(long, short, global = true, value_enum, default_value_t, value_name = "FORMAT", help_heading = GLOBAL)]
    output: Format,
    /// Show the last state that the node knew, even without a quorum; the output gives its age.
    #[arg(long, global = true, help_heading = GLOBAL)]
    stale: bool,
    #[command(flatten)]
    afar: afar::Afar,
    #[command(subcommand)]
    noun: Noun,
}

#[derive(Debug, Subcommand)]
enum Noun {
    /// The cluster: create it, admit nodes, check its health.
    #[command(subcommand, arg_required_else_help = true)]
    Cluster(cluster::Cluster),
    /// Nodes: join, run the daemon, list, drain, remove.
    #[command(subcommand, arg_required_else_help = true)]
    Node(node::Node),
    /// Virtual machines: create, start, stop, move, protect.
    #[command(subcommand, arg_required_else_help = true)]
    Vm(vm::Vm),
    /// Pools: storage on the nodes for the replicas of volumes.
    #[command(subcommand, arg_required_else_help = true)]
    Pool(pool::Pool),
    /// Volumes: virtual disks with up to three replicas.
    #[command(subcommand, arg_required_else_help = true)]
    Volume(volume::Volume),
    /// Snapshots of disks: take, list, roll back, clone.
    #[command(subcommand, arg_required_else_help = true)]
    Snapshot(snapshot::Snapshot),
    /// Users: keys and roles for other machines.
    #[command(subcommand, arg_required_else_help = true, after_help = user::EXAMPLES)]
    User(user::User),
    /// Operations: long-running changes such as moves.
    #[command(subcommand, arg_required_else_help = true)]
    Op(op::Op),
    /// Show the cluster's events, and follow new ones.
    #[command(after_help = events::EXAMPLES)]
    Events(events::Events),
    /// Live view of the cluster: nodes, VMs and their protection, moves, replicas out of sync.
    #[command(after_help = top::NOTE)]
    Top(top::Top),
    /// Collect data for a support request.
    #[command(subcommand, arg_required_else_help = true)]
    Debug(debug::Debug),
    /// Faults on purpose, to see whether VMs survive them.
    #[command(subcommand, arg_required_else_help = true)]
    Chaos(chaos::Chaos),
    /// A test cluster on this machine, with failures on demand.
    #[command(subcommand, arg_required_else_help = true, after_help = lab::STORY)]
    Lab(lab::Lab),
    /// Print this node's metrics in the Prometheus text format.
    #[command(after_help = metrics::EXAMPLES)]
    Metrics,
    /// List the exit codes and their meaning.
    #[command(name = "exit-codes", long_about = Exit::table())]
    ExitCodes,
    /// Print the completions of `pollux` for a shell.
    #[command(after_help = completions::INSTALL)]
    Completions(completions::Completions),
    /// Write the manual pages, one for each verb.
    #[command(after_help = man::INSTALL)]
    Man(man::Man),
}

impl Noun {
    /// True if it asks a daemon. Refuses a verb that works on this machine, which somebody with `--cluster` does not mean.
    fn asks_from_afar(&self) -> Result<bool, Failure> {
        use {chaos::Chaos, cluster::Cluster, node::Node};
        let is_local = matches!(
            self,
            Self::Cluster(Cluster::Init(_) | Cluster::Recover(_))
                | Self::Node(Node::Check(_) | Node::Join(_) | Node::Run(_) | Node::Readdress(_))
                | Self::Chaos(Chaos::Run(_))
                | Self::Debug(_)
                | Self::Lab(_)
        );
        if is_local {
            return Err(Failure::usage("this command works on the machine on which it runs, and not with --cluster")
                .todo("run it on the host, without --cluster and POLLUX_CLUSTER"));
        }
        Ok(!matches!(self, Self::ExitCodes | Self::Man(_))
            && !matches!(self, Self::Completions(verb) if verb.shell.is_some()))
    }
}

/// Services for a verb: whom it asks, and how it prints the answer.
struct Context {
    client: Client,
    format: Format,
    daemon: &'static dyn Daemon,
}

impl Context {
    /// Print an answer. If it may be old, JSON and YAML get a field `age_ms`, and a table gets a line above it with the age.
    fn show_read<T: Serialize>(&self, value: &T, text: impl FnOnce(&T) -> String) -> Result<(), Failure> {
        let Some(age) = self.client.age() else { return output::show(self.format, value, text) };
        let aged = stale::with_age(value, age)?;
        if self.format != Format::Table && aged.as_array().is_some_and(Vec::is_empty) {
            // There is no object to say it.
            output::note(&stale::alone(age));
        }
        output::show(self.format, &aged, |_| format!("{}\n{}", stale::headline(age), text(value)))
    }
}

/// Parse the command line, run the verb, report its failure, and return the exit code.
#[must_use]
pub fn main(daemon: &'static dyn Daemon) -> ExitCode {
    let words: Vec<_> = env::args_os().collect();
    let cli = match parse::parse(&words) {
        Ok(cli) => cli,
        Err(error) => return ExitCode::from(parse::answer(&words, &error)),
    };
    let format = cli.output;
    match run(cli, daemon) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::complain(format, &failure);
            ExitCode::from(failure.exit.code())
        }
    }
}

fn run(cli: Cli, daemon: &'static dyn Daemon) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Exit::Internal, format!("cannot start the runtime's threads: {error}")))?;
    let done = runtime.block_on(dispatch(cli, daemon));
    // A thread that hangs in storage, say in `blkid`, keeps nothing from ending.
    runtime.shutdown_timeout(Duration::from_millis(THREADS_MS_MAX));
    done
}

async fn dispatch(cli: Cli, daemon: &'static dyn Daemon) -> Result<(), Failure> {
    let format = cli.output;
    if cli.stale {
        stale::check(&cli.noun)?;
    }
    let mut client = Client::new(&cli.socket).advising(nobody::todo);
    if cli.afar.is_wanted() && cli.noun.asks_from_afar()? {
        client = client.from_afar(Box::pin(cli.afar.remote()).await?);
    }
    let context = Context { client: if cli.stale { client.stale() } else { client }, format, daemon };
    match cli.noun {
        Noun::Cluster(verb) => Box::pin(cluster::run(&context, verb)).await,
        Noun::Node(verb) => Box::pin(node::run(&context, verb)).await,
        Noun::Vm(verb) => Box::pin(vm::run(&context, verb)).await,
        Noun::Pool(verb) => pool::run(&context, verb).await,
        Noun::Volume(verb) => Box::pin(volume::run(&context, verb)).await,
        Noun::Snapshot(verb) => snapshot::run(&context, verb).await,
        Noun::User(verb) => Box::pin(user::run(&context, verb)).await,
        Noun::Op(verb) => op::run(&context, verb).await,
        Noun::Events(verb) => events::run(&context, &verb).await,
        Noun::Top(verb) => top::run(&context, verb).await,
        Noun::Debug(verb) => Box::pin(debug::run(&context, verb)).await,
        Noun::Chaos(verb) => chaos::run(&context, verb).await,
        Noun::Lab(verb) => lab::run(format, verb).await,
        Noun::Metrics => metrics::run(&context).await,
        Noun::ExitCodes => output::show(format, &Exit::listed(), |_| Exit::table()),
        Noun::Completions(verb) => completions::run(&context, &verb).await,
        Noun::Man(verb) => man::run(format, &verb),
    }
}
