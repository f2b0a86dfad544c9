//! `pollux node`: commands for cluster members.

mod check;
mod drain;
mod link;
mod peer_check;
mod readdress;
mod remove;
mod run;

use std::{
    io::{self, Read},
    net::SocketAddr,
    path::PathBuf,
};

use clap::{Args, Subcommand};
use pollux_api::{
    NodeHealthView, NodeRole, NodeView, RaftLogHealthView, RejectionCounts, SetMemoryBudget, SetNodeLabelsRequest,
    SetNodeRack, size::memory_mib,
};
use pollux_display::natural_order::naturally_sorted;
use pollux_link::ClusterJoinError;
use pollux_state_dir::{
    DEFAULT_DIR,
    bootstrap::{self, NodeJoinError, NodeJoinReport},
};

use super::{
    CliContext,
    exit::{CliError, CliExit},
    output::{OutputFormat, format_ms, list, mib, show, table},
    suggest,
};

pub(crate) use check::{DEFAULT_FIRMWARE, DEFAULT_QEMU, NodeCheckArgs};
pub use run::{LogFormat, NodeRunArgs};

/// Longest token read from standard input, in bytes.
const TOKEN_BYTES_MAX: u64 = 4096;

/// Node commands.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeSubcommand {
    /// Check this host against the requirements for a node, or measure it with another node.
    #[command(after_help = check::AFTER_HELP)]
    Check(check::NodeCheckArgs),
    /// Join a cluster with a token from `pollux cluster token`. Then start the daemon with `pollux node run`.
    #[command(after_help = "Example:\n  pollux node join --token pollux1.eyJ... --listen 192.0.2.12:7700")]
    Join(NodeJoinArgs),
    /// Run the daemon in the foreground, until SIGTERM or Ctrl-C. By default its VMs stop with it.
    Run(Box<NodeRunArgs>),
    /// Change the address of this host's node. Its daemon must be stopped.
    #[command(after_help = readdress::EXAMPLES)]
    Readdress(readdress::ReaddressArgs),
    /// List all nodes.
    List,
    /// Show one node.
    Show {
        /// Name of the node.
        name: String,
    },
    /// Drain a node: migrate its VMs to other nodes, and keep VMs away until `pollux node undrain`.
    #[command(after_help = drain::EXAMPLES)]
    Drain(drain::DrainArgs),
    /// Let a drained node take VMs again.
    Undrain {
        /// Name of the node.
        name: String,
    },
    /// Set the rack of a node, its memory budget, or its labels, by which `pollux vm place --label` selects nodes.
    Set(NodeSetArgs),
    /// Additional network links, for redundancy and to separate kinds of traffic.
    #[command(subcommand, arg_required_else_help = true, after_help = link::EXAMPLES)]
    Link(link::LinkSubcommand),
    /// Remove a node permanently; its identity cannot be used again. With --lost, release the VMs of a dead host.
    #[command(long_about = remove::LONG_HELP)]
    Remove(remove::NodeRemoveArgs),
}

/// Arguments of `node set`.
#[derive(Debug, Args)]
pub(crate) struct NodeSetArgs {
    /// Name of the node.
    name: String,
    /// A label such as `ssd`; repeatable. Replaces all labels that the node had.
    #[arg(long = "label", value_name = "LABEL", required_unless_present_any = ["no_labels", "rack", "no_rack", "memory_budget", "default_memory_budget"])]
    labels: Vec<String>,
    /// Remove all labels.
    #[arg(long, conflicts_with = "labels")]
    no_labels: bool,
    /// The rack, or any other group of nodes that may fail together. Voters, replicas, secondaries and VMs with
    /// anti-affinity are spread over the racks.
    #[arg(long, value_name = "RACK")]
    rack: Option<String>,
    /// Take the node out of its rack.
    #[arg(long, conflicts_with = "rack")]
    no_rack: bool,
    /// The memory that its daemon may reserve, mostly for lockstep pairs. Existing pairs stay if they exceed it.
    #[arg(long, value_name = "SIZE", value_parser = memory_mib)]
    memory_budget: Option<u64>,
    /// Return to the default budget: a quarter of the host's memory or 4G, but no more than its guests leave.
    #[arg(long, conflicts_with = "memory_budget")]
    default_memory_budget: bool,
}

/// Arguments of `node join`.
#[derive(Debug, Args)]
pub(crate) struct NodeJoinArgs {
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

pub(crate) async fn run(context: &CliContext, verb: NodeSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    match verb {
        NodeSubcommand::Check(verb) => check::run(context, verb).await,
        NodeSubcommand::Join(verb) => join(context.format, verb).await,
        NodeSubcommand::Run(verb) => Ok(context.daemon.run(client.socket(), *verb).await?),
        NodeSubcommand::Readdress(verb) => readdress::run(context.format, verb),
        NodeSubcommand::List => context.show_read(&client.nodes().await?, |nodes| {
            node_table(&naturally_sorted(nodes.as_slice(), |node| &node.name))
        }),
        NodeSubcommand::Show { name } => {
            context.show_read(&suggest::or_similar_node(client, &name, client.node(&name).await).await?, node_details)
        }
        NodeSubcommand::Drain(verb) => drain::run(context, verb).await,
        NodeSubcommand::Undrain { name } => {
            let node = suggest::or_similar_node(client, &name, client.undrain_node(&name).await).await?;
            show(context.format, &node, |node| format!("{} takes VMs again\n", node.name))
        }
        NodeSubcommand::Set(verb) => set(context, verb).await,
        NodeSubcommand::Link(verb) => link::run(context, verb).await,
        NodeSubcommand::Remove(verb) => remove::run(context, verb).await,
    }
}

/// Joins a cluster, without a daemon.
async fn join(format: OutputFormat, verb: NodeJoinArgs) -> Result<(), CliError> {
    let token = if verb.token == "-" { token_from_stdin()? } else { verb.token };
    let report = bootstrap::join(&verb.dir, &token, verb.listen).await.map_err(|error| {
        let exit = match error {
            NodeJoinError::AlreadyInitialized(_) => CliExit::Conflict,
            NodeJoinError::Listen(_) | NodeJoinError::Token(_) => CliExit::Usage,
            NodeJoinError::Join(ref refused) => join_error_exit(refused),
            NodeJoinError::Dir(_) | NodeJoinError::Identity(_) => CliExit::Internal,
        };
        CliError::from_error(exit, &error)
    })?;

    show(format, &report, |report: &NodeJoinReport| {
        let summary = list([
            ("cluster", report.cluster.clone()),
            ("node", format!("{} (number {})", report.node, report.id)),
            ("listens on", report.listen.to_string()),
            ("directory", report.dir.display().to_string()),
        ]);
        let witness = if report.witness {
            "This node is a witness: it votes, and needs no QEMU, bridges or pools. Its disk must keep its vote \
             through a power failure, and it should share no power supply or switch with the hosts: `pollux node \
             check --witness`\n\n"
        } else {
            ""
        };
        format!("{summary}\n{witness}next: start the daemon with `pollux node run`\n")
    })
}

fn join_error_exit(error: &ClusterJoinError) -> CliExit {
    match error {
        ClusterJoinError::Unreachable { .. } => CliExit::Unavailable,
        ClusterJoinError::Unknown => CliExit::Unknown,
        ClusterJoinError::WrongName { .. } => CliExit::Usage,
        ClusterJoinError::WrongCa { .. }
        | ClusterJoinError::Version { .. }
        | ClusterJoinError::TokenUnknown
        | ClusterJoinError::TokenExpired
        | ClusterJoinError::TokenUsed
        | ClusterJoinError::Refused(_) => CliExit::Conflict,
        ClusterJoinError::BadReply(_) | ClusterJoinError::Identity(_) | ClusterJoinError::Key(_) => CliExit::Internal,
    }
}

fn token_from_stdin() -> Result<String, CliError> {
    let token = io::read_to_string(io::stdin().take(TOKEN_BYTES_MAX))
        .map_err(|error| CliError::usage(format!("cannot read the token from standard input: {error}")))?;
    Ok(token.trim().to_owned())
}

async fn set(context: &CliContext, verb: NodeSetArgs) -> Result<(), CliError> {
    let client = &context.client;
    let name = &verb.name;
    let mut node = suggest::or_similar_node(client, name, client.node(name).await).await?;
    let sets_budget = verb.default_memory_budget || verb.memory_budget.is_some();
    if sets_budget {
        node = client.set_memory_budget(name, &SetMemoryBudget { mib: verb.memory_budget }).await?;
    }
    let sets_rack = verb.no_rack || verb.rack.is_some();
    let sets_labels = verb.no_labels || !verb.labels.is_empty();
    let sets_only_budget = sets_budget && !sets_rack && !sets_labels;
    if sets_rack {
        node = client.set_rack(name, &SetNodeRack { rack: verb.rack }).await?;
    }
    if sets_labels {
        node = client.label_node(name, &SetNodeLabelsRequest { labels: verb.labels }).await?;
    }

    show(context.format, &node, |node| {
        if sets_only_budget {
            return format!("the memory budget of {} is {}\n", node.name, memory_budget(node));
        }
        let labels =
            if node.labels.is_empty() { "no labels".to_owned() } else { format!("labels {}", node.labels.join(", ")) };
        let rack = node.rack.as_ref().map(|rack| format!(", and is in rack {rack}")).unwrap_or_default();
        let budget =
            if sets_budget { format!("; its memory budget is {}", memory_budget(node)) } else { String::new() };
        format!("{} has {labels}{rack}{budget}\n", node.name)
    })
}

/// The memory budget of the node's daemon, as text.
fn memory_budget(node: &NodeView) -> String {
    let Some(budget) = node.memory_budget else { return "none".to_owned() };
    let origin = if budget.is_default { " (default)" } else { "" };
    let excess = if budget.reserved_mib > budget.total_mib { "; pairs that end may not form again" } else { "" };
    format!("{}{origin}, with {} reserved{excess}", mib(budget.total_mib), mib(budget.reserved_mib))
}

/// Whether the node accepts VMs, as text.
fn takes_vms(node: &NodeView) -> String {
    match &node.drain {
        _ if node.witness => "never, it is a witness".to_owned(),
        None => "yes".to_owned(),
        Some(drain) if drain.reason.is_empty() => "no, it is drained".to_owned(),
        Some(drain) => format!("no, it is drained: {}", drain.reason),
    }
}

pub(crate) fn health(health: NodeHealthView) -> &'static str {
    match health {
        NodeHealthView::Alive => "alive",
        NodeHealthView::Suspect => "suspect",
        NodeHealthView::Down => "down",
        NodeHealthView::Unknown => "unknown",
    }
}

fn log(node: &NodeView) -> String {
    match node.log {
        RaftLogHealthView::Ok => "ok".to_owned(),
        RaftLogHealthView::Low => format!("low on space: {}", node.log_trouble),
        RaftLogHealthView::Failed => format!("cannot be written: {}", node.log_trouble),
        RaftLogHealthView::Unknown => "unknown".to_owned(),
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

fn last_seen(node: &NodeView) -> String {
    node.silent_ms.map(|ms| format!("{} ago", format_ms(ms))).unwrap_or_default()
}

/// Extracts the first number like `10.0.2` from QEMU's version line, which varies by distribution.
fn qemu_version(node: &NodeView) -> &str {
    let numbers = node.qemu.split(|c: char| !c.is_ascii_digit() && c != '.');
    let version = numbers.map(|text| text.trim_matches('.')).find(|text| text.contains('.'));
    version.unwrap_or(if node.qemu.is_empty() { "none" } else { &node.qemu })
}

/// All nodes, one per line.
pub(crate) fn node_table(nodes: &[NodeView]) -> String {
    let rows = nodes.iter().map(|node| {
        let can_migrate = if node.tracking == "ok" { "yes" } else { "no" };
        // A daemon that never started has reported no host info, and a witness runs no VMs.
        let if_reported = |text: String| if node.incarnation == 0 || node.witness { String::new() } else { text };
        let condition = match (node.log, &node.drain) {
            (RaftLogHealthView::Failed, _) => "log failed".to_owned(),
            (_, Some(_)) => format!("{}, drained", health(node.health)),
            (_, None) => health(node.health).to_owned(),
        };
        [
            node.name.clone(),
            condition,
            role(node).to_owned(),
            last_seen(node),
            node.address.clone(),
            if_reported(qemu_version(node).to_owned()),
            if_reported(node.accelerator.clone()),
            if_reported(node.processors.to_string()),
            if_reported(mib(node.memory_mib)),
            if_reported(can_migrate.to_owned()),
        ]
    });
    table(
        ["NAME", "HEALTH", "ROLE", "HEARTBEAT", "ADDRESS", "QEMU", "ACCEL", "CPUS", "MEMORY", "MIGRATION"],
        &[7, 8],
        rows,
    )
}

/// Refusals of a daemon with their counts: `wrong cluster 2, garbage 7`.
fn refusal_counts(refused: &RejectionCounts) -> String {
    let each = refused.iter().map(|(why, times)| format!("{} {times}", why.replace('_', " ")));
    let all = each.collect::<Vec<_>>().join(", ");
    if all.is_empty() { "nothing".to_owned() } else { all }
}

fn node_details(node: &NodeView) -> String {
    let build = |build: &str| if build.is_empty() { "none".to_owned() } else { format!("build {build}") };
    let migration = if node.tracking == "ok" { "possible".into() } else { format!("impossible: {}", node.tracking) };
    let refused = node.refused.as_ref().map(refusal_counts);
    let mut addresses = node.address.clone();
    for link in &node.links {
        addresses.push_str(&format!(", {} (link {})", link.address, link.number));
    }

    list([
        ("name", node.name.clone()),
        ("id", node.id.to_string()),
        ("health", health(node.health).to_owned()),
        ("heartbeat", last_seen(node)),
        ("role", role(node).to_owned()),
        ("address", addresses),
        ("incarnation", node.incarnation.to_string()),
        ("log", log(node)),
        ("version", format!("{} (level {})", node.version, node.level)),
        ("kernel", node.kernel.clone()),
        ("qemu", node.qemu.clone()),
        ("accelerator", node.accelerator.clone()),
        ("cpus", node.processors.to_string()),
        ("memory", mib(node.memory_mib)),
        ("memory budget", memory_budget(node)),
        ("bridges", node.bridges.join(", ")),
        ("uefi firmware", build(&node.uefi)),
        ("secure boot", build(&node.secure_boot)),
        ("tpm", if node.tpm { "swtpm" } else { "none" }.to_owned()),
        ("migration", migration),
        ("takes vms", takes_vms(node)),
        ("rack", node.rack.clone().unwrap_or_else(|| "none".to_owned())),
        ("labels", if node.labels.is_empty() { "none".to_owned() } else { node.labels.join(", ") }),
        ("lacks", if node.lacks.is_empty() { "nothing".to_owned() } else { node.lacks.join("; ") }),
        ("refused", refused.unwrap_or_else(|| "unknown: the node does not respond".to_owned())),
    ])
}
