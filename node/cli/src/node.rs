//! `pollux node`: hosts.

mod check;
mod drain;
mod readdress;
mod remove;
mod run;

use std::{
    io::{self, Read},
    net::SocketAddr,
    path::PathBuf,
};

use clap::{Args, Subcommand};
use pollux_api::{Health, LabelNode, LogState, NodeRole, NodeView, Refused};
use pollux_home::{
    DEFAULT_DIR,
    founding::{self, JoinRefused, JoinReport},
};
use pollux_link::JoinError;

use super::{
    Context,
    exit::{Exit, Failure},
    output::{Format, list, mib, show, span, table},
    suggest,
};

pub(crate) use check::{DEFAULT_FIRMWARE, DEFAULT_QEMU};
pub use run::{LogFormat, Run};

/// Longest token read from standard input, in bytes.
const TOKEN_BYTES_MAX: u64 = 4096;

/// Verbs about nodes.
#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// Check this host against the requirements for a node.
    #[command(after_help = check::NOTE)]
    Check(check::Check),
    /// Join a cluster with a token from `pollux cluster token`. Then start the daemon with `pollux node run`.
    #[command(after_help = "Example:\n  pollux node join --token pollux1.eyJ... --listen 192.0.2.12:7700")]
    Join(Join),
    /// Run the daemon in the foreground, until SIGTERM or Ctrl-C. By default its VMs end with it.
    Run(Box<Run>),
    /// Change the address of this host's node. Its daemon must be stopped.
    #[command(after_help = readdress::EXAMPLES)]
    Readdress(readdress::Readdress),
    /// List all nodes.
    List,
    /// Show one node.
    Show {
        /// Name of the node.
        name: String,
    },
    /// Drain a node: move its VMs to other nodes, and keep VMs away until `pollux node undrain`.
    #[command(after_help = drain::EXAMPLES)]
    Drain(drain::Drain),
    /// Let a drained node take VMs again.
    Undrain {
        /// Name of the node.
        name: String,
    },
    /// Set the labels of a node; `pollux vm place --label` selects nodes by them.
    Set(Set),
    /// Remove a node permanently; its identity cannot be used again. With --lost, release the VMs of a dead host.
    #[command(long_about = remove::STORY)]
    Remove(remove::Remove),
}

/// Arguments of `node set`.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// Name of the node.
    name: String,
    /// A label such as `rack1`; repeatable. Replaces all labels that the node had.
    #[arg(long = "label", value_name = "LABEL", required_unless_present = "no_labels")]
    labels: Vec<String>,
    /// Remove all labels.
    #[arg(long, conflicts_with = "labels")]
    no_labels: bool,
}

/// Arguments of `node join`.
#[derive(Debug, Args)]
pub(crate) struct Join {
    /// Token printed by `pollux cluster token --node NAME`. `-` reads it from standard input, hidden from `ps`.
    #[arg(long)]
    pub(crate) token: String,
    /// Address on which this node's daemon listens (UDP); the other nodes must reach it.
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) listen: SocketAddr,
    /// The node's state directory: identity, log and keys.
    #[arg(long, env = "POLLUX_DIR", default_value = DEFAULT_DIR)]
    pub(crate) dir: PathBuf,
}

pub(crate) async fn run(context: &Context, verb: Node) -> Result<(), Failure> {
    match verb {
        Node::Check(verb) => check::run(context, verb).await,
        Node::Join(verb) => join(context.format, verb).await,
        Node::Run(verb) => Ok(context.daemon.run(context.client.socket(), *verb).await?),
        Node::Readdress(verb) => readdress::run(context.format, verb),
        Node::List => all(context).await,
        Node::Show { name } => one(context, &name).await,
        Node::Drain(verb) => drain::run(context, verb).await,
        Node::Undrain { name } => undrain(context, &name).await,
        Node::Set(verb) => set(context, verb).await,
        Node::Remove(verb) => remove::run(context, verb).await,
    }
}

/// Joins a cluster, without a daemon.
async fn join(format: Format, verb: Join) -> Result<(), Failure> {
    let token = if verb.token == "-" { token_from_stdin()? } else { verb.token };
    let report = founding::join(&verb.dir, &token, verb.listen).await.map_err(|error| {
        let exit = match error {
            JoinRefused::Used(_) => Exit::Conflict,
            JoinRefused::Listen(_) | JoinRefused::Token(_) => Exit::Usage,
            JoinRefused::Join(ref refused) => of_refused_join(refused),
            JoinRefused::Dir(_) | JoinRefused::Identity(_) => Exit::Internal,
        };
        Failure::from_error(exit, &error)
    })?;
    show(format, &report, |report: &JoinReport| {
        let kept = list([
            ("cluster", report.cluster.clone()),
            ("node", format!("{} (number {})", report.node, report.id)),
            ("listens on", report.listen.to_string()),
            ("directory", report.dir.display().to_string()),
        ]);
        let witness = if report.witness {
            "This node is a witness: it votes, and needs neither QEMU nor bridges nor pools. What matters is its disk, for its vote must survive a \
             power failure, and that it shares no power or switch with the hosts: `pollux node check --witness`\n\n"
        } else {
            ""
        };
        format!("{kept}\n{witness}next: start the daemon with `pollux node run`\n")
    })
}

fn of_refused_join(error: &JoinError) -> Exit {
    match error {
        JoinError::Unreachable { .. } => Exit::Unavailable,
        JoinError::Unknown => Exit::Unknown,
        JoinError::WrongName { .. } => Exit::Usage,
        JoinError::WrongAuthority { .. }
        | JoinError::Version { .. }
        | JoinError::TokenUnknown
        | JoinError::TokenExpired
        | JoinError::TokenUsed
        | JoinError::Refused(_) => Exit::Conflict,
        JoinError::BadReply(_) | JoinError::Identity(_) | JoinError::Key(_) => Exit::Internal,
    }
}

fn token_from_stdin() -> Result<String, Failure> {
    let mut token = String::new();
    io::stdin()
        .lock()
        .take(TOKEN_BYTES_MAX)
        .read_to_string(&mut token)
        .map_err(|error| Failure::usage(format!("cannot read the token from standard input: {error}")))?;
    Ok(token.trim().to_owned())
}

async fn all(context: &Context) -> Result<(), Failure> {
    context.show_read(&context.client.nodes().await?, |nodes| many(nodes))
}

async fn one(context: &Context, name: &str) -> Result<(), Failure> {
    match context.client.node(name).await {
        Ok(node) => context.show_read(&node, single),
        Err(error) => Err(suggest::for_node(&context.client, name, error).await),
    }
}

async fn undrain(context: &Context, name: &str) -> Result<(), Failure> {
    match context.client.undrain_node(name).await {
        Ok(node) => show(context.format, &node, |node| format!("{} takes VMs again\n", node.name)),
        Err(error) => Err(suggest::for_node(&context.client, name, error).await),
    }
}

async fn set(context: &Context, verb: Set) -> Result<(), Failure> {
    crate::vm::place::warn_of_labels(context, &verb.name, &verb.labels).await;
    match context.client.label_node(&verb.name, &LabelNode { labels: verb.labels }).await {
        Ok(node) => show(context.format, &node, |node| format!("{} has {}\n", node.name, labels(node))),
        Err(error) => Err(suggest::for_node(&context.client, &verb.name, error).await),
    }
}

fn labels(node: &NodeView) -> String {
    if node.labels.is_empty() { "no labels".to_owned() } else { format!("labels {}", node.labels.join(", ")) }
}

/// Text that says whether VMs may go to the node.
fn takes_vms(node: &NodeView) -> String {
    match &node.drain {
        _ if node.witness => "never, it is a witness".to_owned(),
        None => "yes".to_owned(),
        Some(drain) if drain.reason.is_empty() => "no, it is drained".to_owned(),
        Some(drain) => format!("no, it is drained: {}", drain.reason),
    }
}

pub(crate) fn health(health: Health) -> &'static str {
    match health {
        Health::Alive => "alive",
        Health::Suspect => "suspect",
        Health::Down => "down",
        Health::Unknown => "unknown",
    }
}

fn log(node: &NodeView) -> String {
    match node.log {
        LogState::Ok => "ok".to_owned(),
        LogState::Low => format!("low on space: {}", node.log_trouble),
        LogState::Failed => format!("cannot be written: {}", node.log_trouble),
        LogState::Unknown => "unknown".to_owned(),
    }
}

fn role(node: &NodeView) -> &'static str {
    match node.role {
        _ if node.leader => "leader",
        _ if node.witness => "witness",
        NodeRole::Voter => "voter",
        NodeRole::Learner => "learner",
    }
}

fn heard(node: &NodeView) -> String {
    node.silent_ms.map(|ms| format!("{} ago", span(ms))).unwrap_or_default()
}

/// QEMU's version out of its version line, which distributions write in their own ways: the first thing like `10.0.2`.
fn qemu(node: &NodeView) -> &str {
    let numbers = node.qemu.split(|c: char| !c.is_ascii_digit() && c != '.');
    let version = numbers.map(|text| text.trim_matches('.')).find(|text| text.contains('.'));
    version.unwrap_or(if node.qemu.is_empty() { "none" } else { &node.qemu })
}

/// All nodes, one a line.
pub(crate) fn many(nodes: &[NodeView]) -> String {
    table(
        ["NAME", "HEALTH", "ROLE", "HEARD", "ADDRESS", "QEMU", "ACCEL", "CPUS", "MEMORY", "MOVES"],
        &[7, 8],
        nodes.iter().map(|node| {
            let moves = if node.tracking == "ok" { "yes" } else { "no" };
            // A daemon that never started has not said yet what its host is like, and a witness's host runs no VMs.
            let said = |text: String| if node.incarnation == 0 || node.witness { String::new() } else { text };
            [
                node.name.clone(),
                match (node.log, &node.drain) {
                    (LogState::Failed, _) => "log failed".to_owned(),
                    (_, Some(_)) => format!("{}, drained", health(node.health)),
                    (_, None) => health(node.health).to_owned(),
                },
                role(node).to_owned(),
                heard(node),
                node.address.clone(),
                said(qemu(node).to_owned()),
                said(node.accelerator.clone()),
                said(node.processors.to_string()),
                said(mib(node.memory_mib)),
                said(moves.to_owned()),
            ]
        }),
    )
}

/// Refusals of a daemon with their counts: `wrong cluster 2, garbage 7`.
fn refused(refused: &Refused) -> String {
    let each = refused.iter().map(|(why, times)| format!("{} {times}", why.replace('_', " ")));
    let all = each.collect::<Vec<_>>().join(", ");
    if all.is_empty() { "nothing".to_owned() } else { all }
}

fn single(node: &NodeView) -> String {
    list([
        ("name", node.name.clone()),
        ("id", node.id.to_string()),
        ("health", health(node.health).to_owned()),
        ("heard", heard(node)),
        ("role", role(node).to_owned()),
        ("address", node.address.clone()),
        ("incarnation", node.incarnation.to_string()),
        ("log", log(node)),
        ("version", format!("{} (level {})", node.version, node.level)),
        ("kernel", node.kernel.clone()),
        ("qemu", node.qemu.clone()),
        ("accelerator", node.accelerator.clone()),
        ("processors", node.processors.to_string()),
        ("memory", mib(node.memory_mib)),
        ("bridges", node.bridges.join(", ")),
        ("uefi firmware", if node.uefi.is_empty() { "none".to_owned() } else { format!("build {}", node.uefi) }),
        (
            "secure boot",
            if node.secure_boot.is_empty() { "none".to_owned() } else { format!("build {}", node.secure_boot) },
        ),
        ("tpm", if node.tpm { "swtpm" } else { "none" }.to_owned()),
        ("moves", if node.tracking == "ok" { "possible".to_owned() } else { format!("impossible: {}", node.tracking) }),
        ("takes vms", takes_vms(node)),
        ("labels", if node.labels.is_empty() { "none".to_owned() } else { node.labels.join(", ") }),
        ("lacks", if node.lacks.is_empty() { "nothing".to_owned() } else { node.lacks.join("; ") }),
        ("refused", node.refused.as_ref().map_or_else(|| "unknown: the node does not answer".to_owned(), refused)),
    ])
}
