//! Drains nodes: migrates their VMs away, two at a time, until none is left or the deadline passes.
//!
//! The cluster state lists the nodes to drain. A VM that cannot leave is retried later, because capacity may have freed
//! up.

use std::{collections::BTreeMap, time::Duration};

use pollux_state::{
    ClusterState, Command, UnixMs, VmCommand,
    id::{NodeId, VmId},
    limits::MIGRATIONS_PER_NODE_MAX,
    node::{DrainSpec, Node},
    operation::OperationResult,
    placement::{VmScheduler, by_priority},
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase},
};
use pollux_wire::rpc_error_codes::BoxError;
use tokio::time::{Instant, MissedTickBehavior};

use crate::{LeaderContext, ha_restart};

/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff after a VM could not leave, in seconds, doubled after each further failure.
const RETRY_S: u64 = 4;
const RETRY_S_MAX: u64 = 64;

/// The migration attempts of the VMs that have to leave.
type DrainAttempts = BTreeMap<VmId, DrainAttempt>;

/// The last attempt to migrate a VM away.
#[derive(Debug, Clone, Copy)]
struct DrainAttempt {
    /// Failures so far.
    failures: u32,
    /// Earliest time of the next attempt.
    retry_at: Instant,
    /// The migration was requested, and its result has not been checked yet.
    requested: bool,
}

impl DrainAttempt {
    fn record_failure(&mut self, vm: &Vm, why: &str) {
        let pause = (RETRY_S << self.failures.min(8)).min(RETRY_S_MAX);
        tracing::info!(vm = vm.spec.name, why, pause, "the VM cannot leave the drained node yet");
        let retry_at = Instant::now() + Duration::from_secs(pause);
        *self = Self { failures: self.failures + 1, retry_at, requested: false };
    }
}

/// Drains nodes for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn LeaderContext) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut attempts = DrainAttempts::new();
    loop {
        ticks.tick().await;
        let state = daemon.consensus().watch().borrow().state.clone();
        let now = daemon.now();
        if *daemon.consensus().leader().borrow() != Some(daemon.node()) {
            attempts.clear();
            continue;
        }

        let drained: Vec<NodeId> =
            state.nodes.values().filter(|node| is_draining(node, now)).map(|node| node.id).collect();
        if drained.is_empty() {
            attempts.clear();
        }

        for node in state.nodes.values().filter(|node| is_overdue(&state, node, now)) {
            commit_timeout(daemon, node).await;
        }
        for node in drained {
            drain_step(daemon, &state, node, vms_to_evacuate(&state, node), &mut attempts).await;
        }
    }
}

/// True if the node has a drain whose deadline, if any, has not passed.
fn is_draining(node: &Node, now: UnixMs) -> bool {
    node.drain.as_ref().is_some_and(|drain| drain.spec.deadline.is_none_or(|deadline| now < deadline))
}

/// Records in the log that the node's drain has passed its deadline.
async fn commit_timeout(daemon: &dyn LeaderContext, node: &Node) {
    let request = DrainSpec { timed_out_op: node.drain.as_ref().map(|drain| drain.op), ..DrainSpec::default() };
    if let Err(error) = daemon.change(Command::DrainNode { node: node.id, drain: Some(request) }).await {
        tracing::info!(node = node.name, %error, "could not commit the drain's timeout yet");
    }
}

/// True if the node's drain has passed its deadline, and that is not committed yet.
fn is_overdue(state: &ClusterState, node: &Node, now: UnixMs) -> bool {
    let Some(drain) = &node.drain else { return false };
    let runs = state.operations.get(&drain.op).is_some_and(|operation| operation.ended.is_none());
    runs && drain.spec.deadline.is_some_and(|deadline| deadline <= now)
}

/// Migrates VMs with restart protection off this node before it shuts down. Returns when all that can leave have left.
pub async fn evacuate(daemon: &dyn LeaderContext) {
    let me = daemon.node();
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    let mut attempts = DrainAttempts::new();
    loop {
        ticks.tick().await;
        let state = daemon.consensus().watch().borrow().state.clone();
        let mut vms = vms_to_evacuate(&state, me);
        // A VM with a secondary continues there.
        vms.retain(|vm| vm.protection == Protection::Restart && vm.phase.owner().is_some_and(|owner| owner.node == me));
        vms.retain(|vm| state.shutdown_reason(vm).is_none());

        // This is also true when no VM is left.
        if vms.iter().all(|vm| attempts.get(&vm.id).is_some_and(|attempt| attempt.failures > 0)) {
            return;
        }
        drain_step(daemon, &state, me, vms, &mut attempts).await;
    }
}

/// The VMs that have to leave a node that is being drained, in the order in which they do.
fn vms_to_evacuate(state: &ClusterState, node: NodeId) -> Vec<&Vm> {
    by_priority(state.vms_blocking_drain(node).filter(|vm| vm.is_located_on(node)))
}

/// Takes the next steps for one node and the VMs that are to leave it.
async fn drain_step(
    daemon: &dyn LeaderContext,
    state: &ClusterState,
    node: NodeId,
    vms: Vec<&Vm>,
    attempts: &mut DrainAttempts,
) {
    attempts.retain(|vm, _| state.vms.contains_key(vm));
    let (migrating, waiting): (Vec<&Vm>, Vec<&Vm>) = vms.into_iter().partition(|vm| is_migrating(state, vm));
    let slots = MIGRATIONS_PER_NODE_MAX.saturating_sub(migrating.len());
    let now = Instant::now();

    for vm in &waiting {
        // If a VM was asked to leave, but is still there and no longer migrating, its migration has failed.
        if let Some(attempt) = attempts.get_mut(&vm.id)
            && attempt.requested
        {
            attempt.record_failure(vm, &last_failure(state, vm).unwrap_or_default());
        }
    }

    let is_due = |vm: &&Vm| attempts.get(&vm.id).is_none_or(|attempt| attempt.retry_at <= now);
    let next: Vec<&Vm> = waiting.into_iter().filter(is_due).take(slots).collect();
    if next.is_empty() {
        return;
    }

    let health = daemon.read_health().await;
    let mut down = ha_restart::down_nodes(health.iter().flat_map(BTreeMap::values));
    // A host that is shutting down would refuse the VM.
    down.extend(state.shutdowns.exiting.iter().filter(|exiting| **exiting != node));
    let mut scheduler = VmScheduler::new(state, down);

    for vm in next {
        let requested = match daemon.migration_target(state, &health, &scheduler, vm, node).await {
            Ok(to) => {
                scheduler.assign(vm, to);
                relocate(daemon, state, vm, to).await
            }
            Err(why) => Err(why),
        };
        let attempt = attempts.entry(vm.id).or_insert(DrainAttempt { failures: 0, retry_at: now, requested: false });
        match requested {
            Ok(()) => attempt.requested = true,
            Err(why) => attempt.record_failure(vm, &why.to_string()),
        }
    }
}

fn is_migrating(state: &ClusterState, vm: &Vm) -> bool {
    matches!(vm.display_phase(), VmOwnershipPhase::Migrating { .. }) || state.queued_migration(vm.id).is_some()
}

/// The reason why the last migration of `vm` did not succeed.
fn last_failure(state: &ClusterState, vm: &Vm) -> Option<String> {
    let (_, result) = state.last_migration(vm.id)?.ended.clone()?;
    Some(if let OperationResult::Failed { reason } = result { reason } else { "its migration was cancelled".into() })
}

/// Begins to migrate a running VM, or gives one that is about to start another home.
async fn relocate(daemon: &dyn LeaderContext, state: &ClusterState, vm: &Vm, to: NodeId) -> Result<(), BoxError> {
    if vm.phase.owner().is_some() {
        return daemon.migrate(&vm.spec.name, state.name_of(to).unwrap_or_default()).await;
    }

    // Somebody may have stopped it meanwhile, and the command would start it again.
    let state = daemon.read_state().await;
    let Some(vm) = state.vms.get(&vm.id) else { return Ok(()) };
    if vm.phase.owner().is_some() || vm.desired != DesiredVmState::Running {
        return Ok(());
    }
    let command = VmCommand::SetDesired { vm: vm.id, desired: vm.desired, home: Some(to) };
    daemon.change(command.into()).await
}
