//! `pollux cluster upgrade`: a rolling upgrade of the hosts.

mod hosts;
mod journal;

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use pollux_api::{
    ApiError, ClusterView, DrainNode, ErrorCode, FailoverDrillRequest, NodeHealthView, NodeView, OperationResult,
    Problem, ProblemCode, VmView,
};
use pollux_http::client::ApiClient;
use pollux_lab::LabName;
use tokio::time::{Instant, sleep};

use self::{hosts::UpgradeHosts, journal::UpgradeJournal};
use crate::{
    CliContext,
    exit::{CliError, CliExit},
    node::node_table,
    operation_progress::{follow, report_result},
    output::{OutputFormat, format_duration, note, show},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux cluster upgrade --run 'apt-get install -y pollux' --via n1,n2,n3
  pollux cluster upgrade --run 'apt-get -y full-upgrade' --via n1,n2,n3 --reboot

On one host after the other, it waits until the cluster is healthy, drains the host if asked, runs the command as root by ssh, and restarts
the daemon or the host. Without a drain, guests are paused for about a second. It stops at the first problem; run it again to continue.";

/// The reason of the drains that this command starts, by which it recognizes them later.
const DRAIN_REASON: &str = "pollux cluster upgrade";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for a problem that exists before anything was done.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `cluster upgrade`.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// The shell command that upgrades one host. It may run twice on a host if the upgrade is interrupted.
    #[arg(long, value_name = "COMMAND")]
    run: String,
    /// The hosts to upgrade, as `ssh` names them, separated by commas. It must log in as root without a prompt.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', required_unless_present = "lab")]
    via: Vec<String>,
    /// Upgrade the nodes of this lab instead.
    #[arg(long, value_name = "NAME", conflicts_with = "via", num_args = 0..=1, default_missing_value = pollux_lab::DEFAULT_LAB)]
    lab: Option<LabName>,
    /// Drain each host first.
    #[arg(long)]
    drain: bool,
    /// Drain each host first, and reboot it afterwards.
    #[arg(long)]
    reboot: bool,
    /// Continue despite problems with this code, such as memory_overcommitted; repeatable.
    #[arg(long, value_name = "CODE", value_parser = problem_code)]
    accept: Vec<ProblemCode>,
    /// The longest wait for a drain, a restart or a healthy cluster.
    #[arg(long, default_value = "30m", value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Check the hosts and the cluster, and show the order, but change nothing.
    #[arg(long)]
    dry_run: bool,
}

fn problem_code(text: &str) -> Result<ProblemCode, CliError> {
    let code = serde_json::from_value(text.into()).ok().filter(|code| *code != ProblemCode::Unknown);
    code.ok_or_else(|| CliError::usage("this is not the code of a problem; see `pollux cluster status -o json`"))
}

pub(crate) async fn run(context: &CliContext, verb: UpgradeArgs) -> Result<(), CliError> {
    let hosts = verb.lab.as_ref().map_or_else(|| Ok(UpgradeHosts::over_ssh(&verb.via)), UpgradeHosts::of_lab)?;
    let lab_client = hosts.lab_client()?;
    let client = lab_client.as_ref().unwrap_or(&context.client);
    let cluster = client.cluster().await?;
    let mut left = hosts.identify(&cluster.id).await?;
    let mut journal = UpgradeJournal::open(&cluster.id, &verb.run)?;
    left.retain(|node, _| !journal.done().contains(node));
    if !journal.done().is_empty() {
        note(&format!(
            "continuing an earlier run, which has upgraded {}",
            Vec::from_iter(journal.done().clone()).join(", ")
        ));
    }
    let upgrade = RollingUpgrade { client, verb: &verb, hosts: &hosts };
    if !cluster.nodes.iter().any(|node| left.contains_key(&node.name) && is_drained_for_upgrade(node)) {
        upgrade.wait_healthy(FIRST_CHECK_TIMEOUT).await?;
    }
    let mut order = Vec::new();
    while let Some(node) = upgrade.next(&left.keys().cloned().collect()).await? {
        let Some(host) = left.remove(&node.name) else { break };
        if !verb.dry_run {
            let resume = |error: CliError| {
                let todo = format!(
                    "{}; fix that, and run this command again to continue",
                    if error.todo.is_empty() { "see the output above" } else { &error.todo }
                );
                error.context(format_args!("the upgrade stopped at {}", node.name)).todo(todo)
            };
            upgrade.upgrade(&node, &host, &left.keys().cloned().collect()).await.map_err(resume)?;
            journal.record(&node.name)?;
            upgrade.wait_healthy(verb.timeout).await.map_err(resume)?;
        }
        order.push(node.name);
    }
    let mut nodes = client.nodes().await?;
    nodes.retain(|node| order.contains(&node.name));
    nodes.sort_by_key(|node| order.iter().position(|name| *name == node.name));
    if !verb.dry_run {
        journal.finish()?;
    }
    let heading =
        if verb.dry_run { "these hosts would be upgraded, in this order" } else { "these hosts are upgraded" };
    show(context.format, &nodes, |nodes| format!("{heading}:\n{}", node_table(nodes)))
}

fn is_drained_for_upgrade(node: &NodeView) -> bool {
    node.drain.as_ref().is_some_and(|drain| drain.reason == DRAIN_REASON)
}

/// True if upgrading `node` now would make the VM's primary newer than its secondary.
fn outruns_secondary(vm: &VmView, node: &str, left: &BTreeSet<String>) -> bool {
    vm.node.as_deref() == Some(node) && vm.secondary.as_ref().is_some_and(|secondary| left.contains(&secondary.node))
}

struct RollingUpgrade<'a> {
    client: &'a ApiClient,
    verb: &'a UpgradeArgs,
    hosts: &'a UpgradeHosts,
}

impl RollingUpgrade<'_> {
    /// The next host: an interrupted one first, this command's own last, and secondaries before their primaries.
    async fn next(&self, left: &BTreeSet<String>) -> Result<Option<NodeView>, CliError> {
        let (cluster, vms) = (self.client.cluster().await?, self.client.vms().await?);
        let nodes = cluster.nodes.into_iter().filter(|node| left.contains(&node.name));
        Ok(nodes.min_by_key(|node| {
            let primaries = vms.iter().filter(|vm| outruns_secondary(vm, &node.name, left)).count();
            (
                !is_drained_for_upgrade(node),
                self.verb.reboot && node.name == cluster.answered_by,
                primaries,
                node.leader,
            )
        }))
    }

    /// Upgrades one host. `left` are those that come later.
    async fn upgrade(&self, node: &NodeView, host: &str, left: &BTreeSet<String>) -> Result<(), CliError> {
        let (client, name) = (self.client, &node.name);
        // A host that an operator has drained stays drained.
        let drains = (self.verb.drain || self.verb.reboot)
            && !node.witness
            && (node.drain.is_none() || is_drained_for_upgrade(node));
        if drains {
            note(&format!("{name}: draining"));
            let request = DrainNode {
                reason: DRAIN_REASON.into(),
                within_s: Some(self.verb.timeout.as_secs().max(1)),
                ..DrainNode::default()
            };
            if let Some(drain) = client.drain_node(name, &request).await?.drain {
                let end = follow(client, client.operation(&drain.operation).await?).await?;
                if end.result != Some(OperationResult::Succeeded) {
                    return report_result(OutputFormat::Table, &end);
                }
            }
        }
        for vm in client.vms().await?.iter().filter(|vm| outruns_secondary(vm, name, left)) {
            note(&format!("{name}: VM {} swaps roles with its secondary", vm.name));
            client.fail_over_vm(&vm.name, &FailoverDrillRequest::default()).await?;
            self.wait("the role swap", self.verb.timeout, async || {
                let now = client.vm(&vm.name).await.ok()?;
                (now.operation.is_none() && now.node != vm.node).then_some(())
            })
            .await?;
        }
        note(&format!("{name}: running the command"));
        self.hosts.run(host, &self.verb.run).await?;
        let before = self.wait("a quorum", self.verb.timeout, async || client.node(name).await.ok()).await?.incarnation;
        note(&format!("{name}: {}", if self.verb.reboot { "rebooting" } else { "restarting the daemon" }));
        self.hosts.restart(host, self.verb.reboot).await?;
        let is_back = |node: &NodeView| node.incarnation > before && node.health == NodeHealthView::Alive;
        let back = self
            .wait("the daemon to start", self.verb.timeout, async || client.node(name).await.ok().filter(is_back))
            .await?;
        if is_drained_for_upgrade(&back) {
            client.undrain_node(name).await?;
        }
        Ok(())
    }

    /// Waits until there is no problem but those that are accepted, in several samples in a row.
    async fn wait_healthy(&self, limit: Duration) -> Result<(), CliError> {
        const SAMPLES: u32 = 3;
        let counts = |it: &Problem| it.code != ProblemCode::VersionSkew && !self.verb.accept.contains(&it.code);
        let (mut last, mut healthy) = (None::<Problem>, 0);
        let check = async || {
            let ClusterView { problems, .. } = self.client.cluster().await.ok()?;
            last = problems.into_iter().find(counts);
            healthy = if last.is_none() { healthy + 1 } else { 0 };
            (healthy >= SAMPLES).then_some(())
        };
        self.wait("a healthy cluster", limit, check).await.map_err(|timeout| match last {
            Some(Problem { code, subjects, what, todo }) => {
                let todo = format!(
                    "{todo}. To continue despite it, add --accept {}",
                    serde_json::json!(code).as_str().unwrap_or_default()
                );
                ApiError::new(ErrorCode::FailedPrecondition, format!("the cluster is not healthy: {what}"))
                    .about(subjects)
                    .todo(todo)
                    .into()
            }
            None => timeout,
        })
    }

    /// Polls until `check` returns a value. The daemon that it asks may be restarting.
    async fn wait<T>(
        &self,
        what: &str,
        limit: Duration,
        mut check: impl AsyncFnMut() -> Option<T>,
    ) -> Result<T, CliError> {
        let started = Instant::now();
        loop {
            if let Some(found) = check().await {
                return Ok(found);
            }
            if started.elapsed() > limit {
                return Err(CliError::new(CliExit::TimedOut, format!("waited {} for {what}", format_duration(limit))));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
