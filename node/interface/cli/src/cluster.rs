//! `pollux cluster`: cluster-wide commands.

mod drop_entry;
mod ha_and_balancing;
mod recover;
mod settings;
mod shutdown;
mod upgrade;

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pollux_api::{ClusterView, FailoverView, JoinTokenRequest, JoinTokenView, LastFailoversView, RackView};
use pollux_display::natural_order::naturally_sorted;
use pollux_display::vm::unprotected;
use pollux_state_dir::{
    DEFAULT_DIR,
    bootstrap::{self, ClusterInitError, ClusterInitReport},
};

use super::{
    CliContext,
    exit::{CliError, CliExit},
    healing_table::healing_text,
    node,
    output::{OutputFormat, age, format_ms, format_outage, list, note, now_ms, show},
    suggest,
};

/// Cluster commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterSubcommand {
    /// Create a cluster with this host as its first node. Needs no daemon; start it afterwards with `pollux node run`.
    #[command(after_help = "Example:\n  pollux cluster init --name n1 --listen 192.0.2.11:7700 && pollux node run")]
    Init(ClusterInitArgs),
    /// Create a single-use join token for one host and node name.
    #[command(
        after_help = "Examples:\n  pollux cluster token --node n2 --ttl 1h\n  pollux cluster token --node w1 --witness"
    )]
    Token(JoinTokenArgs),
    /// Show the cluster's health, its problems, and the remedy for each.
    Status(StatusArgs),
    /// Show the cluster's settings.
    Show,
    /// Change the cluster's settings: rebuilds, balancing, memory overcommit, and the defaults of new VMs.
    #[command(after_help = settings::EXAMPLES)]
    Set(settings::ClusterSetArgs),
    /// Copy the cluster's CA key to another node. Hosts can only join while a node with the key is up.
    #[command(after_help = "While automatic rebuilds are on, the cluster keeps the key on two nodes by itself.")]
    ShareKey {
        /// Node that gets the key.
        #[arg(long, value_name = "NODE")]
        with: String,
    },
    /// Form a new cluster from the survivors after a permanent loss of quorum. Needs no daemon.
    #[command(long_about = recover::LONG_HELP)]
    Recover(recover::ClusterRecoverArgs),
    /// Drop a log entry that crashes the daemons. This host's daemon must be stopped.
    #[command(long_about = drop_entry::LONG_HELP)]
    DropEntry(drop_entry::DropEntryArgs),
    /// Pause HA restarts, rebuilds and automatic migrations.
    #[command(after_help = ha_and_balancing::PAUSE_HELP)]
    PauseHealing(ha_and_balancing::PauseHealingArgs),
    /// Resume HA restarts, rebuilds and automatic migrations.
    #[command(after_help = ha_and_balancing::RESUME_HELP)]
    ResumeHealing(ha_and_balancing::ResumeHealingArgs),
    /// Even out the hosts' memory and CPU load, and restore affinity rules, by live migrations.
    Balance(ha_and_balancing::BalanceArgs),
    /// Upgrade the hosts one after the other, while their VMs keep running.
    #[command(after_help = upgrade::EXAMPLES)]
    Upgrade(upgrade::UpgradeArgs),
    /// Shut down all guests before the hosts are powered off. The VMs start again when the hosts are back.
    #[command(after_help = shutdown::HELP)]
    Shutdown(shutdown::ShutdownArgs),
    /// Start the VMs again after `cluster shutdown`, without waiting for the hosts to restart.
    Start,
}

/// Arguments of `cluster status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Add the cluster's ID and level, and the state of its Raft log.
    #[arg(long, short)]
    verbose: bool,
}

/// Arguments of `cluster init`.
#[derive(Debug, Args)]
pub(crate) struct ClusterInitArgs {
    /// Name of the first node: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
    #[arg(long)]
    pub(crate) name: String,
    /// Address on which this node's daemon listens (UDP); the other nodes must reach it.
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) listen: SocketAddr,
    /// The node's state directory: identity, log and keys.
    #[arg(long, env = "POLLUX_DIR", default_value = DEFAULT_DIR)]
    pub(crate) dir: PathBuf,
}

/// Arguments of `cluster token`.
#[derive(Debug, Args)]
pub(crate) struct JoinTokenArgs {
    /// Name of the node that joins with this token.
    #[arg(long, value_name = "NAME")]
    node: String,
    /// Lifetime of the token.
    #[arg(long, default_value = "1h", value_parser = humantime::parse_duration)]
    ttl: Duration,
    /// Join as a witness, which votes but runs no VMs, and needs no QEMU and few resources. A cluster of two hosts and
    /// a witness survives the loss of one node.
    #[arg(long)]
    witness: bool,
}

pub(crate) async fn run(context: &CliContext, verb: ClusterSubcommand) -> Result<(), CliError> {
    match verb {
        ClusterSubcommand::Init(verb) => init(context.format, &verb),
        ClusterSubcommand::Token(verb) => token(context, verb).await,
        ClusterSubcommand::Status(StatusArgs { verbose }) => {
            context.show_read(&context.client.cluster().await?, |cluster| status_text(cluster, verbose))
        }
        ClusterSubcommand::Show => context.show_read(&context.client.settings().await?, settings::text),
        ClusterSubcommand::Set(verb) => settings::set(context, &verb).await,
        ClusterSubcommand::ShareKey { with } => share_key(context, &with).await,
        ClusterSubcommand::Recover(verb) => Box::pin(recover::run(context, verb)).await,
        ClusterSubcommand::DropEntry(verb) => Box::pin(drop_entry::run(context, verb)).await,
        ClusterSubcommand::PauseHealing(verb) => ha_and_balancing::pause(context, &verb).await,
        ClusterSubcommand::ResumeHealing(verb) => ha_and_balancing::resume(context, &verb).await,
        ClusterSubcommand::Upgrade(verb) => Box::pin(upgrade::run(context, verb)).await,
        ClusterSubcommand::Shutdown(verb) => shutdown::shut_down(context, &verb).await,
        ClusterSubcommand::Start => shutdown::start(context).await,
        ClusterSubcommand::Balance(verb) => ha_and_balancing::balance(context, &verb).await,
    }
}

/// Creates a cluster, without a daemon.
fn init(format: OutputFormat, verb: &ClusterInitArgs) -> Result<(), CliError> {
    let report = bootstrap::init(&verb.dir, &verb.name, verb.listen).map_err(|error| {
        let exit = match error {
            ClusterInitError::AlreadyInitialized(_) => CliExit::Conflict,
            ClusterInitError::Listen(_) => CliExit::Usage,
            ClusterInitError::Dir(_) | ClusterInitError::Authority(_) | ClusterInitError::Identity(_) => {
                CliExit::Internal
            }
        };
        CliError::from_error(exit, &error)
    })?;
    show(format, &report, |report: &ClusterInitReport| {
        let summary = list([
            ("cluster", report.cluster.clone()),
            ("ca", report.ca.clone()),
            ("node", report.node.clone()),
            ("listens on", report.listen.to_string()),
            ("directory", report.dir.display().to_string()),
        ]);
        format!(
            "{summary}\nnext: start the daemon with `pollux node run`; create a token for each further host with \
             `pollux cluster token --node NAME`\n"
        )
    })
}

async fn token(context: &CliContext, verb: JoinTokenArgs) -> Result<(), CliError> {
    let request = JoinTokenRequest { node: verb.node, ttl_s: verb.ttl.as_secs(), witness: verb.witness };
    let token = context.client.create_token(&request).await?;
    if context.format == OutputFormat::Table {
        // Standard output holds only the token, so that `$(pollux cluster token --node n2)` works.
        let role = if token.witness { "witness" } else { "node" };
        let ttl = request.ttl_s.saturating_mul(1000);
        note(&format!("join token for {role} {}, one use within {}:", token.node, format_ms(ttl)));
    }
    show(context.format, &token, |token: &JoinTokenView| format!("{}\n", token.token))
}

async fn share_key(context: &CliContext, with: &str) -> Result<(), CliError> {
    let node = suggest::or_similar_node(&context.client, with, context.client.give_key(with).await).await?;
    let next = if node.ca_key {
        ""
    } else {
        ". Restart its daemon so that hosts can join through it: `systemctl restart pollux`"
    };
    show(context.format, &node, |node| format!("{} has the cluster's CA key{next}\n", node.name))
}

fn status_text(cluster: &ClusterView, verbose: bool) -> String {
    let mut text = format!(
        "{}\n{}",
        summary_text(cluster, verbose),
        node::node_table(&naturally_sorted(cluster.nodes.clone(), |node| &node.name))
    );
    text.push_str(&healing_text(&cluster.healing));

    for problem in &cluster.problems {
        text.push_str(&format!("\nproblem: {}\n  to do: {}\n", problem.what, problem.todo));
    }
    if !cluster.problems.is_empty() {
        text.push_str("\nsee also docs/trouble.md (on hosts /usr/share/doc/pollux/docs/trouble.md)\n");
    }

    for note in status_notes(cluster) {
        text.push_str(&format!("\nnote: {note}\n"));
    }
    text
}

fn summary_text(cluster: &ClusterView, verbose: bool) -> String {
    let state = match cluster.problems.len() {
        0 => "healthy".to_owned(),
        1 => "1 problem, see below".to_owned(),
        count => format!("{count} problems, see below"),
    };
    let leader = cluster.leader.as_deref().unwrap_or("none");
    let quorum = match (cluster.quorum, cluster.may_lose) {
        (true, Some(0)) => "quorum; none may be lost".to_owned(),
        (true, Some(many)) => format!("quorum; {many} more may be lost"),
        (true, None) => "quorum".to_owned(),
        (false, _) => "NO quorum: nothing can be changed".to_owned(),
    };
    let as_of = match (cluster.quorum, cluster.touched_ms) {
        (true, _) => String::new(),
        (false, Some(ms)) => format!(", as of {} ago", format_ms(ms)),
        (false, None) => ", of unknown age".to_owned(),
    };

    let mut rows = vec![
        ("state", state),
        ("vms", format!("{}, {} of them running", cluster.vms, cluster.vms_running)),
        ("leader", leader.to_owned()),
        ("voters", format!("{} ({quorum})", cluster.voters.join(", "))),
        ("failover", last_failovers(&cluster.failovers, now_ms())),
    ];
    if let Some(time) = cluster.unprotected {
        rows.push(("unprotected", format!("{}, of all VMs", unprotected(time))));
    }
    if !cluster.racks.is_empty() {
        rows.push(("racks", racks_text(&cluster.racks)));
    }
    // Without a quorum, other nodes may know better.
    if verbose || !cluster.quorum {
        rows.push(("answered by", format!("{}{as_of}", cluster.answered_by)));
    }
    if verbose {
        rows.push(("cluster", cluster.id.clone()));
        rows.push(("level", cluster.level.to_string()));
        rows.push(("raft log", format!("term {}, applied up to {}", cluster.term, cluster.applied)));
    }
    list(rows)
}

/// Risks and limitations that do not count as problems.
fn status_notes(cluster: &ClusterView) -> Vec<String> {
    let mut notes = Vec::new();
    for rack in cluster.racks.iter().filter(|rack| !rack.risks.is_empty()) {
        notes.push(format!("if rack {} is lost, {}", rack.name, rack.risks.join("; ")));
    }
    notes.extend_from_slice(&cluster.notes);
    notes.extend(cluster.transfers.iter().map(|transfer| format!("{} is running on {}", transfer.what, transfer.node)));

    // Most limitations are the same on all hosts, so each is listed once.
    let mut nodes_by_lack: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in &cluster.nodes {
        for lack in &node.lacks {
            nodes_by_lack.entry(lack).or_default().push(&node.name);
        }
    }
    for (lack, nodes) in nodes_by_lack {
        notes.push(format!("{}: {lack}", nodes.join(", ")));
    }

    if cluster.nodes.len() == 2 && cluster.may_lose == Some(0) {
        notes.push(
            "a two-node cluster cannot survive a node failure. Add a third node, or a small machine as witness: \
             `pollux cluster token --node NAME --witness`"
                .to_owned(),
        );
    }
    if let Some(witness) = cluster.nodes.iter().find(|node| node.witness && node.leader) {
        notes.push(format!(
            "witness {0} is the leader, so every change waits for its disk and network. `systemctl restart pollux` on \
             {0} transfers leadership without interrupting any VM",
            witness.name
        ));
    }

    let hosts = cluster.nodes.iter().filter(|node| !node.witness).count();
    let key_holders: Vec<_> = cluster.nodes.iter().filter(|node| node.ca_key).collect();
    if let [only] = key_holders[..]
        && hosts >= 2
    {
        notes.push(format!(
            "only {} has the cluster's CA key; if that node is lost, no host can join. Copy the key: `pollux cluster \
             share-key --with NODE`",
            only.name
        ));
    }
    notes
}

fn racks_text(racks: &[RackView]) -> String {
    let at_risk: Vec<&str> =
        racks.iter().filter(|rack| !rack.risks.is_empty()).map(|rack| rack.name.as_str()).collect();
    let verdict = match &at_risk[..] {
        [] => "the loss of any one is survived".to_owned(),
        names => format!("the loss of {} is NOT survived, see below", names.join(" or ")),
    };
    format!("{} ({verdict})", racks.len())
}

/// The last failover of each kind, with its age and the length of the outage.
fn last_failovers(LastFailoversView { lockstep, restart }: &LastFailoversView, now: u64) -> String {
    let describe = |last: &Option<FailoverView>| match last {
        Some(last) => format!("{} ago, {} ({})", age(now, last.at), format_outage(last.outage_ms), last.vm),
        None => "never".to_owned(),
    };
    format!("last proven: lockstep {}; restart {}", describe(lockstep), describe(restart))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use pollux_api::{NodeHealthView, NodeView, Problem};

    fn node(name: &str, health: NodeHealthView, silent_ms: u64) -> NodeView {
        NodeView {
            name: name.into(),
            address: format!("192.0.2.1{}:7700", name.trim_start_matches('n')),
            leader: name == "n1",
            health,
            silent_ms: Some(silent_ms),
            qemu: "Debian 1:10.0.2+ds-2+deb13u1~bpo12+1".into(),
            ..pollux_fixtures::api_views::node()
        }
    }

    #[test]
    fn status_warns_about_witness_as_leader() {
        let witness = |leader| NodeView { witness: true, leader, ..node("w3", NodeHealthView::Alive, 90) };
        let cluster = |nodes| ClusterView { nodes, problems: Vec::new(), ..degraded_cluster() };
        let text = status_text(&cluster(vec![node("n1", NodeHealthView::Alive, 0), witness(false)]), false);
        assert!(text.contains("  witness  ") && !text.contains("w3 is the leader"), "{text}");
        assert!(text.contains("a two-node cluster cannot survive a node failure"), "{text}");
        let text = status_text(&cluster(vec![node("n2", NodeHealthView::Alive, 0), witness(true)]), false);
        assert!(text.contains("witness w3 is the leader"), "{text}");
    }

    pub(crate) fn degraded_cluster() -> ClusterView {
        ClusterView {
            id: "4f".repeat(16),
            healthy: false,
            answered_by: "n1".into(),
            leader: Some("n1".into()),
            term: 3,
            quorum: true,
            voters: vec!["n1".into(), "n2".into(), "n3".into()],
            may_lose: Some(0),
            touched_ms: Some(80),
            level: 1,
            applied: 512,
            nodes: vec![
                node("n1", NodeHealthView::Alive, 0),
                node("n2", NodeHealthView::Alive, 120),
                node("n3", NodeHealthView::Down, 95_000),
            ],
            vms: 2,
            vms_running: 1,
            cannot_restart: Vec::new(),
            problems: vec![Problem::new(
                pollux_api::ProblemCode::NodeDown,
                "node n3 has been silent for 1m35s",
                "see whether its host and its daemon run",
            )],
            failovers: LastFailoversView::default(),
            unprotected: None,
            healing: Vec::new(),
            racks: Vec::new(),
            notes: Vec::new(),
            transfers: Vec::new(),
        }
    }

    #[test]
    fn verbose_status_adds_the_internals() {
        let text = status_text(&degraded_cluster(), true);
        assert!(text.contains("level        1\nraft log     term 3, applied up to 512\n"), "{text}");
    }

    #[test]
    fn status_shows_the_last_failovers() {
        let lockstep = FailoverView {
            vm: "web".into(),
            from: "n1".into(),
            to: "n2".into(),
            at: 1_000,
            outage_ms: 1_258,
            noticed_ms: 400,
            decided_ms: 679,
            started_ms: 5,
            heard_ms: Some(174),
        };
        let failovers = LastFailoversView { lockstep: Some(lockstep), restart: None };
        let text = last_failovers(&failovers, 3 * 86_400_000 + 1_000);
        assert_eq!(text, "last proven: lockstep 3d00h ago, 1.2s (web); restart never");
        assert_eq!([586, 59_999, 94_000].map(format_outage), ["586ms", "59.9s", "1m34s"]);
    }

    #[test]
    fn the_status_of_a_cluster_that_lost_a_node_says_what_to_do() {
        insta::assert_snapshot!(status_text(&degraded_cluster(), false), @r"
        state     1 problem, see below
        vms       2, 1 of them running
        leader    n1
        voters    n1, n2, n3 (quorum; none may be lost)
        failover  last proven: lockstep never; restart never

        NAME  HEALTH  ROLE    HEARTBEAT  ADDRESS          QEMU    ACCEL  CPUS   MEMORY  MIGRATION
        n1    alive   leader  0ms ago    192.0.2.11:7700  10.0.2  tcg       4  8.0 GiB  yes
        n2    alive   voter   120ms ago  192.0.2.12:7700  10.0.2  tcg       4  8.0 GiB  yes
        n3    down    voter   1m35s ago  192.0.2.13:7700  10.0.2  tcg       4  8.0 GiB  yes

        problem: node n3 has been silent for 1m35s
          to do: see whether its host and its daemon run

        see also docs/trouble.md (on hosts /usr/share/doc/pollux/docs/trouble.md)
        ");
    }
}
