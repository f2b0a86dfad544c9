//! `pollux lab`: a test cluster on this machine, implemented by `pollux-lab`.
//!
//! All commands but `lab web` block, as nothing else runs meanwhile; `lab exec` replaces this process with the given
//! command.

mod shell_env;
mod tour;
mod web_ui_proxy;

use std::{ffi::OsString, os::unix::process::CommandExt, path::PathBuf};

use clap::{Args, Subcommand};
use pollux_lab::{
    DEFAULT_LAB, Lab, LabConfig, LabDaemonProgram, LabDaemonState, LabError, LabLinkSelector, LabName, LabPort,
    LabStatus, LabStorage, LabStorageKind, NODES_MAX, names,
};

use super::{
    exit::{CliError, CliExit},
    output::{OutputFormat, list, show, table},
};

pub(crate) use tour::{PACKAGED_GUEST_DIR, find_guest};

pub(crate) const EXAMPLES: &str =
    "A cluster of three nodes on this machine, as root; the host's own network is not touched:
  pollux lab up              # and how to protect a VM and kill its host
  eval $(pollux lab env n1)  # from here on, `pollux` uses n1's daemon
  pollux cluster status
  pollux lab web             # its web UI, for a browser on this machine
  pollux lab exec n1 -- ip address
  pollux lab exec lan -- ping -c 3 10.78.0.10   # `lan`: the clients' network
Cause failures:
  pollux lab cut n1          # cut n1 off the cluster's network
  pollux lab cut n1:n2       # only the two from each other; 'n1>n2': one way
  pollux lab unplug n1 uplink  # n1's guests lose their network; or link0, link1
  pollux lab heal            # restore all links, or one
  pollux lab kill n2         # kill its daemon; its VMs end with it
  pollux lab crash n2        # kill only its daemon; its VMs pause
  pollux lab stop n2         # stop its daemon gracefully
  pollux lab start n2
  pollux lab restart n1      # restart its daemon; its VMs survive
  pollux lab down";

/// Lab commands.
#[derive(Debug, Subcommand)]
pub(crate) enum LabSubcommand {
    /// Start a lab: a cluster of nodes n1, n2, ... and a host `lan` for clients.
    Up(LabUpArgs),
    /// Add a node, which joins the cluster.
    Add(LabNameArgs),
    /// Run a command on a node or on `lan`, and return its exit code. `pollux` uses that node's daemon there.
    #[command(after_help = "Example:\n  pollux lab exec n1 -- pollux vm list")]
    Exec(LabExecArgs),
    /// Print shell commands that point `pollux` at a node's daemon.
    #[command(after_help = shell_env::EXAMPLES)]
    Env(LabNodeArgs),
    /// Serve the lab's web UI on this machine, and print a key for it. Adds pools if the lab has none.
    Web(web_ui_proxy::LabWebProxyArgs),
    /// Cut links of the cluster's network. The guests' network is not affected.
    Cut(LabPartitionArgs),
    /// Restore cut links; without an argument, also plug in all ports.
    Heal(LabHealArgs),
    /// Unplug one network port of a node.
    Unplug(LabPortArgs),
    /// Plug a port in again.
    Plug(LabPortArgs),
    /// Kill a node's daemon and its VMs, as if their host had died.
    Kill(LabNodeArgs),
    /// Kill only a node's daemon, as a bug would. Its VMs are paused, and resume after `lab start`.
    Crash(LabNodeArgs),
    /// Stop a node's daemon gracefully, as in a host shutdown.
    Stop(LabNodeArgs),
    /// Freeze a node's daemon.
    Pause(LabPauseArgs),
    /// Resume a paused daemon.
    Resume(LabNodeArgs),
    /// Start a node's daemon again.
    Start(LabNodeArgs),
    /// Restart a node's daemon, like `systemctl restart pollux`. Its VMs are paused meanwhile, then resume.
    Restart(LabNodeArgs),
    /// Show the nodes and cut links of a lab.
    Status(LabNameArgs),
    /// Stop a lab and remove all its parts. Also cleans up after a start that failed.
    Down(LabNameArgs),
}

/// The lab to use.
#[derive(Debug, Args)]
pub(crate) struct LabNameArgs {
    /// The lab's name: a letter, then up to 11 letters or digits.
    #[arg(long, default_value = DEFAULT_LAB)]
    name: LabName,
}

/// Arguments of `lab up`.
#[derive(Debug, Args)]
pub(crate) struct LabUpArgs {
    #[command(flatten)]
    lab: LabNameArgs,
    /// Number of nodes, 1 to 30.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Number of networks between the nodes. A second one carries storage, migration and lockstep.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    links: u8,
    /// Directory for its files [default: /run/pollux-lab/NAME].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Also start a Ceph with one OSD, and add it as the default pool, `ceph`. Needs ceph-mon, ceph-mgr and ceph-osd.
    #[arg(long)]
    ceph: bool,
    /// Also start an NFS server, and add it as the pool `nfs`, which is the default unless there is Ceph. Needs
    /// nfs-ganesha-vfs.
    #[arg(long)]
    nfs: bool,
}

/// Arguments of `lab exec`.
#[derive(Debug, Args)]
pub(crate) struct LabExecArgs {
    #[command(flatten)]
    lab: LabNameArgs,
    /// A node, or `lan`.
    host: String,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Arguments of `lab cut`.
#[derive(Debug, Args)]
pub(crate) struct LabPartitionArgs {
    #[command(flatten)]
    lab: LabNameArgs,
    /// `n1` (all its links), `n1:n2` (both directions) or `n1>n2` (one direction).
    cable: LabLinkSelector,
}

/// Arguments of `lab heal`.
#[derive(Debug, Args)]
pub(crate) struct LabHealArgs {
    #[command(flatten)]
    lab: LabNameArgs,
    /// The link, as for `cut` [default: all].
    cable: Option<LabLinkSelector>,
}

/// One node of a lab.
#[derive(Debug, Args)]
pub(crate) struct LabNodeArgs {
    #[command(flatten)]
    lab: LabNameArgs,
    /// A node of the lab, such as `n1`.
    node: String,
}

/// One network port of a node.
#[derive(Debug, Args)]
pub(crate) struct LabPortArgs {
    #[command(flatten)]
    node: LabNodeArgs,
    /// One of that node's network ports.
    #[arg(value_enum)]
    port: LabPortArg,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum LabPortArg {
    /// That of the node's main address.
    Link0,
    /// That of its second link.
    Link1,
    /// The uplink of its guests' bridge.
    Uplink,
}

/// Arguments of `lab pause`.
#[derive(Debug, Args)]
pub(crate) struct LabPauseArgs {
    #[command(flatten)]
    node: LabNodeArgs,
    /// Freeze its VMs too, as if the whole host stopped.
    #[arg(long)]
    with_vms: bool,
}

pub(crate) async fn run(format: OutputFormat, verb: LabSubcommand) -> Result<(), CliError> {
    match verb {
        LabSubcommand::Up(verb) => up(format, verb),
        LabSubcommand::Exec(verb) => exec(&verb),
        LabSubcommand::Env(verb) => shell_env::export(format, &verb),
        LabSubcommand::Web(verb) => web_ui_proxy::run(format, verb).await,
        LabSubcommand::Cut(verb) => show_status(format, &Lab::open(&verb.lab.name)?.cut(verb.cable)?),
        LabSubcommand::Heal(verb) => show_status(format, &Lab::open(&verb.lab.name)?.heal(verb.cable)?),
        LabSubcommand::Add(verb) => {
            let lab = Lab::open(&verb.name)?;
            lab.add_node()?;
            show_status(format, &lab.status()?)
        }
        LabSubcommand::Unplug(verb) => set_plugged(format, &verb, false),
        LabSubcommand::Plug(verb) => set_plugged(format, &verb, true),
        LabSubcommand::Kill(verb) => on_node(format, &verb, |lab, node| lab.kill(node)),
        LabSubcommand::Crash(verb) => on_node(format, &verb, |lab, node| lab.crash(node)),
        LabSubcommand::Stop(verb) => on_node(format, &verb, |lab, node| lab.stop(node)),
        LabSubcommand::Pause(verb) => on_node(format, &verb.node, |lab, node| lab.pause(node, verb.with_vms)),
        LabSubcommand::Resume(verb) => on_node(format, &verb, |lab, node| lab.resume(node)),
        LabSubcommand::Start(verb) => on_node(format, &verb, |lab, node| lab.start(node)),
        LabSubcommand::Restart(verb) => on_node(format, &verb, |lab, node| lab.restart(node)),
        LabSubcommand::Status(verb) => show_status(format, &Lab::open(&verb.name)?.status()?),
        LabSubcommand::Down(verb) => down(format, &verb.name),
    }
}

/// The path of this executable, for other processes to run.
pub(super) fn program() -> Result<PathBuf, CliError> {
    std::env::current_exe().map_err(|error| CliError::cannot("find the path of this program", error))
}

fn up(format: OutputFormat, verb: LabUpArgs) -> Result<(), CliError> {
    let program = program()?;
    let daemon = LabDaemonProgram::Pollux(program.clone());
    let config = LabConfig { name: verb.lab.name, nodes: verb.nodes, links: verb.links, daemon, dir: verb.dir };
    let lab = Lab::up(&config)?;
    let added = if verb.nfs { add_default_pool(&lab, "nfs", LabStorageKind::Nfs) } else { Ok(()) };
    if let Err(error) = added.and_then(|()| {
        if verb.ceph { add_default_pool(&lab, "ceph", LabStorageKind::Ceph { osds: 1 }) } else { Ok(()) }
    }) {
        Lab::down(lab.name())?;
        return Err(error);
    }
    let status = lab.status()?;
    show(format, &status, |status| {
        let tour = tour::text(status, &shell_env::command_name(&program), tour::find_guest(&program).as_deref());
        let pools = [(verb.nfs, "nfs"), (verb.ceph, "ceph")].into_iter().filter(|(is_added, _)| *is_added);
        let pools: Vec<_> = pools
            .map(|(_, name)| {
                format!("\nPool {name} is shared; its server's files are in {}\n", lab.dir().join(name).display())
            })
            .collect();
        format!("{}{}{tour}", status_text(status), pools.concat())
    })
}

fn add_default_pool(lab: &Lab, name: &str, kind: LabStorageKind) -> Result<(), CliError> {
    let program = program()?.display().to_string();
    let arguments = LabStorage::start(lab, kind)?.add_command(name);
    let add: Vec<&str> = std::iter::once(&program).chain(&arguments).map(String::as_str).collect();
    let make_default = [&program, "cluster", "set", "--default-pool", name];
    for command in [&add[..], &make_default] {
        let output = lab.host("n1")?.exec(command)?;
        if output.code != Some(0) {
            return Err(CliError::new(
                CliExit::Failed,
                format!("cannot add the pool {name}: {}", output.stderr.trim()),
            ));
        }
    }
    Ok(())
}

/// Replaces this process with the command, so signals, terminal and exit code pass through.
fn exec(verb: &LabExecArgs) -> Result<(), CliError> {
    let mut command = Lab::open(&verb.lab.name)?.host(&verb.host)?.command(&verb.command);
    Err(CliError::cannot("run `ip netns exec`", command.exec()).hint("install the package iproute2"))
}

fn on_node(
    format: OutputFormat,
    verb: &LabNodeArgs,
    act: impl FnOnce(&Lab, &str) -> Result<(), LabError>,
) -> Result<(), CliError> {
    let lab = Lab::open(&verb.lab.name)?;
    act(&lab, &verb.node)?;
    show_status(format, &lab.status()?)
}

fn set_plugged(format: OutputFormat, verb: &LabPortArgs, plugged: bool) -> Result<(), CliError> {
    let port = match verb.port {
        LabPortArg::Link0 => LabPort::Link0,
        LabPortArg::Link1 => LabPort::Link1,
        LabPortArg::Uplink => LabPort::Uplink,
    };
    on_node(format, &verb.node, |lab, node| lab.set_plugged(node, port, plugged).map(drop))
}

fn down(format: OutputFormat, name: &LabName) -> Result<(), CliError> {
    // Removing a missing lab succeeds, so that cleanup is idempotent, but the message should reveal a typo.
    let known = names().contains(name);
    Lab::down(name)?;
    let text = if known { format!("lab {name} is down\n") } else { format!("lab {name} does not exist\n") };
    show(format, &serde_json::json!({ "name": name, "was_up": known }), |_| text)
}

fn show_status(format: OutputFormat, status: &LabStatus) -> Result<(), CliError> {
    show(format, status, status_text)
}

fn status_text(status: &LabStatus) -> String {
    let summary = list([
        ("lab", status.name.to_string()),
        ("files", status.dir.display().to_string()),
        ("cut", if status.cuts.is_empty() { "nothing".to_owned() } else { status.cuts.join(", ") }),
    ]);
    let rows = status.nodes.iter().map(|node| {
        let (daemon, process) = match node.daemon {
            LabDaemonState::Running { pid } => ("running", pid.to_string()),
            LabDaemonState::Paused { pid } => ("paused", pid.to_string()),
            LabDaemonState::Stopped => ("stopped", String::new()),
        };
        [node.name.clone(), daemon.to_owned(), process, node.address.to_string(), node.namespace.clone()]
    });
    format!("{summary}\n{}", table(["NODE", "DAEMON", "PROCESS", "ADDRESS", "NAMESPACE"], &[2], rows))
}

impl From<LabError> for CliError {
    fn from(error: LabError) -> Self {
        let exit = match &error {
            LabError::BadName(_) | LabError::BadSize(_) | LabError::BadDir { .. } | LabError::BadCable(_) => {
                CliExit::Usage
            }
            LabError::NotUp { .. } | LabError::NoHost { .. } | LabError::NoSecondLink => CliExit::NotFound,
            LabError::Exists(_)
            | LabError::Locked { .. }
            | LabError::Running { .. }
            | LabError::NotRunning { .. }
            | LabError::Mounted { .. } => CliExit::Conflict,
            LabError::DaemonExited { .. } => CliExit::Failed,
            LabError::Timeout { .. } => CliExit::TimedOut,
            LabError::Unkillable(_)
            | LabError::MissingProgram { .. }
            | LabError::Command { .. }
            | LabError::BadOutput { .. }
            | LabError::BadState { .. }
            | LabError::Io { .. } => CliExit::Internal,
        };
        Self::from_error(exit, &error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_a_lab_tells_what_was_done_to_it() {
        let mut status = LabStatus { cuts: vec!["n1>n2".into()], ..tour::tests::lab("lab", 2) };
        status.nodes[1].daemon = LabDaemonState::Stopped;
        insta::assert_snapshot!(status_text(&status), @r"
        lab    lab
        files  /run/pollux-lab/lab
        cut    n1>n2

        NODE  DAEMON   PROCESS  ADDRESS         NAMESPACE
        n1    running     4711  10.77.0.1:7700  plx-lab-n1
        n2    stopped        -  10.77.0.2:7700  plx-lab-n2
        ");
    }
}
