//! `pollux lab`: a test cluster on this machine. The package `pollux-lab` does the work.
//!
//! Blocking but for `lab web`, as nothing else happens in the meantime; `lab exec` becomes the command that it was given.

mod shell;
mod tour;
mod web;

use std::{ffi::OsString, os::unix::process::CommandExt, path::PathBuf};

use clap::{Args, Subcommand};
use pollux_lab::{
    Cable, DEFAULT_LAB, Daemon, DaemonState, Lab as Made, LabConfig, LabError, LabName, LabStatus, NODES_MAX, names,
};

use super::{
    exit::{Exit, Failure},
    output::{Format, list, show, table},
};

pub(crate) use tour::{PACKAGED, guest};

pub(crate) const STORY: &str = "\
A cluster of three nodes on this machine, as root; the host's own network is not touched:
  pollux lab up              # and how to protect a VM and kill its host
  eval $(pollux lab env n1)  # from here on, `pollux` asks n1's daemon
  pollux cluster status
  pollux lab web             # its web page, for a browser on this machine
  pollux lab exec n1 -- ip address
  pollux lab exec lan -- ping -c 3 10.78.0.10   # `lan`: the clients' network
Cause failures:
  pollux lab cut n1          # cut n1 off the cluster's network
  pollux lab cut n1:n2       # only the two from each other; 'n1>n2': one way
  pollux lab heal            # repair all cables, or one
  pollux lab kill n2         # kill its daemon; its VMs end with it
  pollux lab stop n2         # stop its daemon in good order
  pollux lab start n2
  pollux lab restart n1      # restart its daemon; its VMs go on
  pollux lab down";

/// Verbs about labs.
#[derive(Debug, Subcommand)]
pub(crate) enum Lab {
    /// Start a lab: a cluster of nodes n1, n2, ... and a host `lan` for clients.
    Up(Up),
    /// Run a command on a node or on `lan`, and return its exit code. `pollux` uses that node's daemon there.
    #[command(after_help = "Example:\n  pollux lab exec n1 -- pollux vm list")]
    Exec(Exec),
    /// Print shell commands after which `pollux` asks a node's daemon.
    #[command(after_help = shell::EXAMPLES)]
    Env(OneNode),
    /// Serve the lab's web page to browsers on this machine, and print a key for it. A lab without pools gets some.
    Web(web::Web),
    /// Cut cables of the cluster's network. The guests' network is not affected.
    Cut(CutCable),
    /// Repair cut cables.
    Heal(HealCable),
    /// Kill a node's daemon.
    Kill(OneNode),
    /// Stop a node's daemon in good order, as a shutdown of its host does.
    Stop(OneNode),
    /// Freeze a node's daemon.
    Pause(Pause),
    /// Resume a paused daemon.
    Resume(OneNode),
    /// Start a node's daemon again.
    Start(OneNode),
    /// Restart a node's daemon under its VMs, as `systemctl restart pollux` does: they are paused meanwhile, and go on.
    Restart(OneNode),
    /// Show the nodes and cut cables of a lab.
    Status(Named),
    /// Stop a lab and remove all its parts. Also cleans up after a start that failed.
    Down(Named),
}

/// The lab to use.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The lab's name: a letter, then up to 11 letters or digits.
    #[arg(long, default_value = DEFAULT_LAB)]
    name: LabName,
}

/// Arguments of `lab up`.
#[derive(Debug, Args)]
pub(crate) struct Up {
    #[command(flatten)]
    lab: Named,
    /// Number of nodes, 1 to 30.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Directory for its files [default: /run/pollux-lab/NAME].
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Arguments of `lab exec`.
#[derive(Debug, Args)]
pub(crate) struct Exec {
    #[command(flatten)]
    lab: Named,
    /// A node, or `lan`.
    host: String,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Arguments of `lab cut`.
#[derive(Debug, Args)]
pub(crate) struct CutCable {
    #[command(flatten)]
    lab: Named,
    /// `n1` (all its cables), `n1:n2` (both directions) or `n1>n2` (one direction).
    cable: Cable,
}

/// Arguments of `lab heal`.
#[derive(Debug, Args)]
pub(crate) struct HealCable {
    #[command(flatten)]
    lab: Named,
    /// The cable, as for `cut` [default: all].
    cable: Option<Cable>,
}

/// One node of a lab.
#[derive(Debug, Args)]
pub(crate) struct OneNode {
    #[command(flatten)]
    lab: Named,
    /// The node's name.
    node: String,
}

/// Arguments of `lab pause`.
#[derive(Debug, Args)]
pub(crate) struct Pause {
    #[command(flatten)]
    node: OneNode,
    /// Freeze its VMs too, as if the whole host stopped.
    #[arg(long)]
    with_vms: bool,
}

pub(crate) async fn run(format: Format, verb: Lab) -> Result<(), Failure> {
    match verb {
        Lab::Up(verb) => up(format, verb),
        Lab::Exec(verb) => exec(&verb),
        Lab::Env(verb) => shell::export(format, &verb),
        Lab::Web(verb) => web::run(format, verb).await,
        Lab::Cut(verb) => told(format, &Made::open(&verb.lab.name)?.cut(verb.cable)?),
        Lab::Heal(verb) => told(format, &Made::open(&verb.lab.name)?.heal(verb.cable)?),
        Lab::Kill(verb) => on_node(format, &verb, |lab, node| lab.kill(node)),
        Lab::Stop(verb) => on_node(format, &verb, |lab, node| lab.stop(node)),
        Lab::Pause(verb) => on_node(format, &verb.node, |lab, node| lab.pause(node, verb.with_vms)),
        Lab::Resume(verb) => on_node(format, &verb, |lab, node| lab.resume(node)),
        Lab::Start(verb) => on_node(format, &verb, |lab, node| lab.start(node)),
        Lab::Restart(verb) => on_node(format, &verb, |lab, node| lab.restart(node)),
        Lab::Status(verb) => told(format, &Made::open(&verb.name)?.status()?),
        Lab::Down(verb) => down(format, &verb.name),
    }
}

/// The path of this program, which other processes are to run.
pub(super) fn program() -> Result<PathBuf, Failure> {
    std::env::current_exe()
        .map_err(|error| Failure::new(Exit::Internal, format!("cannot find the path of this program: {error}")))
}

fn up(format: Format, verb: Up) -> Result<(), Failure> {
    let program = program()?;
    let daemon = Daemon::Pollux(program.clone());
    let status = Made::up(&LabConfig { name: verb.lab.name, nodes: verb.nodes, daemon, dir: verb.dir })?.status()?;
    show(format, &status, |status| {
        let tour = tour::text(status, &shell::called(&program), tour::guest(&program).as_deref());
        format!("{}{tour}", status_text(status))
    })
}

/// Becomes the command: its signals, its terminal and its exit code are this process's.
fn exec(verb: &Exec) -> Result<(), Failure> {
    let mut command = Made::open(&verb.lab.name)?.host(&verb.host)?.command(&verb.command);
    let error = command.exec();
    Err(Failure::new(Exit::Internal, format!("cannot run `ip netns exec`: {error}"))
        .todo("install the package iproute2"))
}

fn on_node(
    format: Format,
    verb: &OneNode,
    act: impl FnOnce(&Made, &str) -> Result<(), LabError>,
) -> Result<(), Failure> {
    let lab = Made::open(&verb.lab.name)?;
    act(&lab, &verb.node)?;
    told(format, &lab.status()?)
}

fn down(format: Format, name: &LabName) -> Result<(), Failure> {
    // Taking down what is not there succeeds, so that cleaning up twice is no failure; a typo should not pass for that.
    let known = names().contains(name);
    Made::down(name)?;
    show(format, &serde_json::json!({ "name": name, "was_up": known }), |_| match known {
        true => format!("lab {name} is down\n"),
        false => format!("lab {name} does not exist\n"),
    })
}

fn told(format: Format, status: &LabStatus) -> Result<(), Failure> {
    show(format, status, status_text)
}

fn status_text(status: &LabStatus) -> String {
    let mut text = list([
        ("lab", status.name.to_string()),
        ("files", status.dir.display().to_string()),
        ("cut", if status.cuts.is_empty() { "nothing".to_owned() } else { status.cuts.join(", ") }),
    ]);
    text.push('\n');
    text.push_str(&table(
        ["NODE", "DAEMON", "PROCESS", "ADDRESS", "NAMESPACE"],
        &[2],
        status.nodes.iter().map(|node| {
            let (daemon, process) = match node.daemon {
                DaemonState::Running { pid } => ("running", pid.to_string()),
                DaemonState::Paused { pid } => ("paused", pid.to_string()),
                DaemonState::Stopped => ("stopped", String::new()),
            };
            [node.name.clone(), daemon.to_owned(), process, node.address.to_string(), node.namespace.clone()]
        }),
    ));
    text
}

impl From<LabError> for Failure {
    fn from(error: LabError) -> Self {
        let exit = match &error {
            LabError::BadName(_) | LabError::BadSize(_) | LabError::BadDir { .. } | LabError::BadCable(_) => {
                Exit::Usage
            }
            LabError::NotUp { .. } | LabError::NoHost { .. } => Exit::NotFound,
            LabError::Exists(_)
            | LabError::Locked { .. }
            | LabError::Running { .. }
            | LabError::NotRunning { .. }
            | LabError::Mounted { .. } => Exit::Conflict,
            LabError::DaemonEnded { .. } => Exit::Failed,
            LabError::Deadline { .. } => Exit::TimedOut,
            LabError::Stubborn(_)
            | LabError::Missing { .. }
            | LabError::Command { .. }
            | LabError::Answer { .. }
            | LabError::BadState { .. }
            | LabError::Io { .. } => Exit::Internal,
        };
        Self::from_error(exit, &error)
    }
}

#[cfg(test)]
mod tests {
    use pollux_lab::NodeStatus;

    use super::*;

    #[test]
    fn the_status_of_a_lab_tells_what_was_done_to_it() {
        let node = |number: u8, daemon| NodeStatus {
            name: format!("n{number}"),
            address: format!("10.77.0.{number}:7700").parse().unwrap(),
            namespace: format!("plx-lab-n{number}"),
            dir: format!("/run/pollux-lab/lab/n{number}").into(),
            daemon,
        };
        let status = LabStatus {
            name: "lab".parse().unwrap(),
            dir: "/run/pollux-lab/lab".into(),
            nodes: vec![node(1, DaemonState::Running { pid: 4711 }), node(2, DaemonState::Stopped)],
            cuts: vec!["n1>n2".into()],
        };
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
