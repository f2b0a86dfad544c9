//! `pollux node link`: additional network links between the nodes.

use clap::{Subcommand, ValueEnum};
use pollux_api::{AddNodeLink, LinkTraffic, NodeView};

use crate::{
    CliContext,
    exit::CliError,
    output::{show, table},
    suggest,
};

pub(super) const EXAMPLES: &str = "Examples:
  pollux node link add n1 10.1.0.1 --for storage,migration
  pollux node link add n2 10.1.0.2 --for storage,migration

Link 0 is a node's main address, and carries whatever prefers no other link. Links with the same number must reach \
each other. When a link fails, its traffic continues on another, without losing a connection.";

/// Link commands.
#[derive(Debug, Subcommand)]
pub(crate) enum LinkSubcommand {
    /// Add a link to a node, or change the traffic of the link that has this address.
    #[command(after_help = EXAMPLES)]
    Add {
        /// Name of the node.
        name: String,
        /// An IP address of that host, with a UDP port; by default that of its main address.
        address: String,
        /// The traffic that prefers this link, separated by commas. Without any, it is only a fallback.
        #[arg(long = "for", value_enum, value_name = "TRAFFIC", value_delimiter = ',', ignore_case = true)]
        traffic: Vec<LinkTrafficArg>,
        /// The link's number, 1 to 3 [default: the lowest that is free].
        #[arg(long, value_name = "N")]
        number: Option<u8>,
    },
    /// List the links of all nodes.
    List,
    /// Remove a link of a node. Its traffic continues on the others.
    Remove {
        /// Name of the node.
        name: String,
        /// The link's number, 1 to 3, as `node link list` shows it.
        number: u8,
    },
}

/// A kind of traffic.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum LinkTrafficArg {
    /// Raft, heartbeats, leases and management.
    Consensus,
    /// Guests' disk writes, and copies of replicas.
    Storage,
    /// The memory of migrating guests.
    Migration,
    /// The epochs of guests in lockstep.
    Lockstep,
}

impl From<LinkTrafficArg> for LinkTraffic {
    fn from(traffic: LinkTrafficArg) -> Self {
        match traffic {
            LinkTrafficArg::Consensus => Self::Consensus,
            LinkTrafficArg::Storage => Self::Storage,
            LinkTrafficArg::Migration => Self::Migration,
            LinkTrafficArg::Lockstep => Self::Lockstep,
        }
    }
}

pub(super) async fn run(context: &CliContext, verb: LinkSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let (changed, name) = match verb {
        LinkSubcommand::List => return show(context.format, &client.nodes().await?, |nodes| link_table(nodes)),
        LinkSubcommand::Add { name, address, traffic, number } => {
            let request = AddNodeLink { address, number, traffic: traffic.into_iter().map(Into::into).collect() };
            (client.add_link(&name, &request).await, name)
        }
        LinkSubcommand::Remove { name, number } => (client.remove_link(&name, &number.to_string()).await, name),
    };
    let node = suggest::or_similar_node(client, &name, changed).await?;
    show(context.format, &node, |node| link_table(std::slice::from_ref(node)))
}

fn link_table(nodes: &[NodeView]) -> String {
    let rows = nodes.iter().flat_map(|node| {
        let main = [node.name.clone(), "0".to_owned(), node.address.clone(), "all other traffic".to_owned()];
        let others = node.links.iter().map(|link| {
            let traffic: Vec<String> = link.traffic.iter().map(|kind| format!("{kind:?}").to_lowercase()).collect();
            [node.name.clone(), link.number.to_string(), link.address.clone(), traffic.join(", ")]
        });
        [main].into_iter().chain(others)
    });
    table(["NODE", "LINK", "ADDRESS", "FOR"], &[1], rows)
}
