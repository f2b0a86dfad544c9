//! `pollux cluster upgrade`: a rolling upgrade of the hosts.

mod hosts;
mod journal;
mod preflight;

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use pollux_api::{
    ApiError, ClusterView, DrainNode, DrainPlan, ErrorCode, FailoverDrillRequest, NodeHealthView, NodeView,
    OperationResult, Problem, ProblemCode, VmView,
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

On one host after the other, it waits until the cluster is healthy, drains the host if asked, runs the command as root \
by ssh, and restarts the daemon or the host. Without a drain, guests are paused for about a second. It stops at the \
first problem; run it again within a day to continue.";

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
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "via",
        num_args = 0..=1,
        default_missing_value = pollux_lab::DEFAULT_LAB
    )]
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
    /// VMs that may be down during a reboot of the only host that has one of their disks, separated by commas.
    #[arg(long, value_name = "VM", value_delimiter = ',', requires = "reboot")]
    interrupt: Vec<String>,
    /// Upgrade all hosts, even those that an unfinished run has done.
    #[arg(long)]
    start_over: bool,
    /// The longest wait for a drain, a restart or a healthy cluster.
    #[arg(long, default_value = "30m", value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Check the hosts and the cluster, and show the order, but change nothing.
    #[arg(long)]
    dry_run: bool,
}

fn problem_code(text: &str) -> Result<ProblemCode, CliError> {
    match serde_json::from_value(text.into()) {
        Ok(code) if code != ProblemCode::Unknown => Ok(code),
        Ok(_) | Err(_) => {
            Err(CliError::usage("this is not the code of a problem; see `pollux cluster status -o json`"))
        }
    }
}

pub(crate) async fn run(context: &CliContext, verb: UpgradeArgs) -> Result<(), CliError> {
    let hosts = match &verb.lab {
        Some(lab) => UpgradeHosts::of_lab(lab)?,
        None => UpgradeHosts::over_ssh(&verb.via),
    };
    let lab_client = hosts.lab_client()?;
    let client = lab_client.as_ref().unwrap_or(&context.client);
    let cluster = client.cluster().await?;
    let mut left = hosts.identify(&cluster.id).await?;

    let mut journal = UpgradeJournal::open(&cluster.id, &verb.run, verb.reboot)?;
    if verb.start_over {
        journal.start_over();
    }
    left.retain(|node, _| !journal.done().contains(node));
    if !journal.done().is_empty() {
        let done = Vec::from_iter(journal.done().clone()).join(", ");
        note(&format!("continuing an earlier run, which has upgraded {done}; --start-over includes them"));
    }

    let own_node = if verb.reboot { Some(cluster.answered_by.clone()) } else { None };
    let upgrade = RollingUpgrade { client, verb: &verb, hosts: &hosts, own_node };
    let nodes: Vec<&NodeView> = cluster.nodes.iter().filter(|node| left.contains_key(&node.name)).collect();
    upgrade.prepare(&nodes).await?;

    let mut order = Vec::new();
    while let Some(node) = upgrade.next(&left.keys().cloned().collect()).await? {
        let Some(host) = left.remove(&node.name) else { break };
        if !verb.dry_run {
            let later = left.keys().cloned().collect();
            upgrade.upgrade_host(&node, &host, &later, &mut journal).await?;
        }
        order.push(node.name);
    }

    let mut nodes = client.nodes().await?;
    nodes.retain(|node| order.contains(&node.name));
    nodes.sort_by_key(|node| order.iter().position(|name| *name == node.name));
    if !verb.dry_run {
        journal.remove()?;
    }
    let heading =
        if verb.dry_run { "these hosts would be upgraded, in this order" } else { "these hosts are upgraded" };
    show(context.format, &nodes, |nodes| format!("{heading}:\n{}", node_table(nodes)))
}

/// Adds to an error where the upgrade stopped, and how to resume it.
fn stopped_at(node: &str, error: CliError) -> CliError {
    let cause = if error.todo.is_empty() { "see the output above" } else { &error.todo };
    let todo = format!("{cause}; fix that, and run this command again to continue");
    error.context(format_args!("the upgrade stopped at {node}")).hint(todo)
}

fn unhealthy_error(problem: Problem) -> ApiError {
    let Problem { code, subjects, what, todo, .. } = problem;
    let code = serde_json::json!(code);
    let todo = format!("{todo}. To continue despite it, add --accept {}", code.as_str().unwrap_or_default());
    ApiError::new(ErrorCode::FailedPrecondition, format!("the cluster is not healthy: {what}"))
        .about(subjects)
        .hint(todo)
}

/// Prints what the cluster will lack while a host is away.
fn print_notes(plan: &DrainPlan) {
    for text in &plan.notes {
        note(&format!("{}: note: {text}", plan.node));
    }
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
    /// The node whose reboot may end this command.
    own_node: Option<String>,
}

impl RollingUpgrade<'_> {
    fn is_own(&self, node: &str) -> bool {
        self.own_node.as_deref() == Some(node)
    }

    /// True if this command drains the host. One that an operator has drained stays drained.
    fn drains(&self, node: &NodeView) -> bool {
        let is_drained_by_operator = node.drain.is_some() && !is_drained_for_upgrade(node);
        (self.verb.drain || self.verb.reboot) && !node.witness && !is_drained_by_operator
    }

    /// Checks the cluster and all these hosts, so that a foreseeable problem does not stop the upgrade halfway.
    async fn prepare(&self, nodes: &[&NodeView]) -> Result<(), CliError> {
        // A host that is still drained for an upgrade shows that an earlier run stopped there.
        let mut is_interrupted = false;
        for node in nodes.iter().filter(|node| is_drained_for_upgrade(node)) {
            if self.is_own(&node.name) && nodes.len() > 1 && !self.verb.dry_run {
                // It comes last, and has to take the VMs of the others until then.
                note(&format!("{}: still drained from the last upgrade; undraining it", node.name));
                self.client.undrain_node(&node.name).await?;
            } else {
                is_interrupted = true;
            }
        }
        if !is_interrupted {
            self.wait_healthy(FIRST_CHECK_TIMEOUT).await?;
        }

        if !self.verb.drain && !self.verb.reboot {
            return Ok(());
        }
        // While one host is drained, the plans of the others lack it as a target.
        for node in nodes.iter().filter(|node| !is_interrupted || is_drained_for_upgrade(node)) {
            let plan = self.client.drain_plan(&node.name).await?;
            if self.drains(node) {
                preflight::check_drainable(&plan)?;
            }
            if self.verb.reboot {
                preflight::check_rebootable(&plan, &self.verb.interrupt)?;
            }
            if self.verb.dry_run {
                print_notes(&plan);
            }
        }
        Ok(())
    }

    /// The next host: this command's own last, an interrupted one first, secondaries before their primaries, and the
    /// leader after its equals.
    async fn next(&self, left: &BTreeSet<String>) -> Result<Option<NodeView>, CliError> {
        let cluster = self.client.cluster().await?;
        let vms = self.client.vms().await?;
        let nodes = cluster.nodes.into_iter().filter(|node| left.contains(&node.name));
        Ok(nodes.min_by_key(|node| {
            let primaries = vms.iter().filter(|vm| outruns_secondary(vm, &node.name, left)).count();
            (self.is_own(&node.name), !is_drained_for_upgrade(node), primaries, node.leader)
        }))
    }

    /// Upgrades one host, and waits until the cluster is healthy again. `left` are the hosts that come later.
    async fn upgrade_host(
        &self,
        node: &NodeView,
        host: &str,
        left: &BTreeSet<String>,
        journal: &mut UpgradeJournal,
    ) -> Result<(), CliError> {
        let stopped = |error| stopped_at(&node.name, error);
        self.evacuate(node, left).await.map_err(stopped)?;

        note(&format!("{}: running the command", node.name));
        self.hosts.run(host, &self.verb.run).await.map_err(stopped)?;
        self.restart(&node.name, host, journal).await.map_err(stopped)?;

        journal.record(&node.name)?;
        self.wait_healthy(self.verb.timeout).await.map_err(stopped)
    }

    /// Moves away the VMs that must not be on a host during its upgrade. `left` are the hosts that come later.
    async fn evacuate(&self, node: &NodeView, left: &BTreeSet<String>) -> Result<(), CliError> {
        let client = self.client;
        let name = &node.name;
        if self.drains(node) {
            note(&format!("{name}: draining"));
            print_notes(&client.drain_plan(name).await?);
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
            let has_swapped = async || {
                let current = client.vm(&vm.name).await.ok()?;
                (current.operation.is_none() && current.node != vm.node).then_some(())
            };
            self.wait("the role swap", self.verb.timeout, has_swapped).await?;
        }
        Ok(())
    }

    /// Restarts the daemon or reboots the host, and waits until it is back.
    async fn restart(&self, name: &str, host: &str, journal: &UpgradeJournal) -> Result<(), CliError> {
        let client = self.client;
        let node_before = self.wait("a quorum", self.verb.timeout, async || client.node(name).await.ok()).await?;
        if self.verb.reboot {
            // A replica may have failed since the first check.
            preflight::check_rebootable(&client.drain_plan(name).await?, &self.verb.interrupt)?;
        }

        note(&format!("{name}: {}", if self.verb.reboot { "rebooting" } else { "restarting the daemon" }));
        if self.is_own(name) {
            // There may be no later chance, and a journal that stays would make the next upgrade skip its hosts.
            journal.remove()?;
            note(&format!(
                "{name} is the last host. If its reboot ends this command, run `pollux node undrain {name}` afterwards"
            ));
        }
        if let Err(error) = self.hosts.restart(host, self.verb.reboot).await {
            // The upgrade is unfinished after all, and the journal may have been removed above.
            journal.save()?;
            return Err(error);
        }

        // The old daemon may still count as alive, so only a higher incarnation proves the restart.
        let is_back =
            |node: &NodeView| node.incarnation > node_before.incarnation && node.health == NodeHealthView::Alive;
        let check = async || client.node(name).await.ok().filter(is_back);
        let back = self.wait("the daemon to start", self.verb.timeout, check).await?;
        if is_drained_for_upgrade(&back) {
            client.undrain_node(name).await?;
        }
        Ok(())
    }

    /// Waits until there is no problem but those that are accepted, in several samples in a row.
    async fn wait_healthy(&self, limit: Duration) -> Result<(), CliError> {
        const SAMPLES: u32 = 3;
        // Versions differ until the last host is upgraded. Guards that only count do not endanger a restart.
        const HARMLESS: [ProblemCode; 2] = [ProblemCode::VersionSkew, ProblemCode::GuardUndecided];
        let is_blocking =
            |problem: &Problem| !HARMLESS.iter().chain(&self.verb.accept).any(|code| *code == problem.code);
        let mut last_problem = None::<Problem>;
        let mut healthy_samples = 0;
        let check = async || {
            let ClusterView { problems, .. } = self.client.cluster().await.ok()?;
            last_problem = problems.into_iter().find(is_blocking);
            healthy_samples = if last_problem.is_none() { healthy_samples + 1 } else { 0 };
            (healthy_samples >= SAMPLES).then_some(())
        };

        self.wait("a healthy cluster", limit, check).await.map_err(|timeout| match last_problem {
            Some(problem) => unhealthy_error(problem).into(),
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
