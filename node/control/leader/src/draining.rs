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
        let in_time = |deadline: Option<u64>| deadline.is_none_or(|deadline| now < deadline);
        let drained =
            state.nodes.values().filter(|node| node.drain.as_ref().is_some_and(|drain| in_time(drain.spec.deadline)));
        let drained: Vec<NodeId> = drained.map(|node| node.id).collect();
        if *daemon.consensus().leader().borrow() != Some(daemon.node()) {
            attempts.clear();
            continue;
        }
        if drained.is_empty() {
            attempts.clear();
        }
        for node in state.nodes.values().filter(|node| is_overdue(&state, node, now)) {
            let request = DrainSpec { over: node.drain.as_ref().map(|drain| drain.op), ..DrainSpec::default() };
            if let Err(error) = daemon.change(Command::DrainNode { node: node.id, drain: Some(request) }).await {
                tracing::info!(node = node.name, %error, "could not commit the drain's timeout yet");
            }
        }
        for node in drained {
            drain_step(daemon, &state, node, vms_to_evacuate(&state, node), &mut attempts).await;
        }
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
        if vms.iter().all(|vm| attempts.get(&vm.id).is_some_and(|attempt| attempt.failures > 0)) {
            return;
        }
        drain_step(daemon, &state, me, vms, &mut attempts).await;
    }
}

/// The VMs that have to leave a node that is being drained, in the order in which they do.
fn vms_to_evacuate(state: &ClusterState, node: NodeId) -> Vec<&Vm> {
    by_priority(state.vms_blocking_drain(node).filter(|vm| vm.is_on(node)))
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
    let is_migrating = |vm: &&&Vm| {
        matches!(vm.display_phase(), VmOwnershipPhase::Moving { .. }) || state.queued_migration(vm.id).is_some()
    };
    let slots = MIGRATIONS_PER_NODE_MAX.saturating_sub(vms.iter().filter(is_migrating).count());
    let now = Instant::now();
    for vm in vms.iter().filter(|vm| !is_migrating(vm)) {
        if let Some(attempt) = attempts.get_mut(&vm.id).filter(|attempt| attempt.requested) {
            // The VM is still there, and no longer migrating.
            attempt.record_failure(vm, &last_failure(state, vm).unwrap_or_default());
        }
    }
    let due = |vm: &&Vm| attempts.get(&vm.id).is_none_or(|attempt| attempt.retry_at <= now);
    let next: Vec<&Vm> = vms.iter().copied().filter(|vm| !is_migrating(&vm)).filter(due).take(slots).collect();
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

/// The reason why the last migration of `vm` did not succeed.
fn last_failure(state: &ClusterState, vm: &Vm) -> Option<String> {
    let (_, result) = state.last_migration(vm.id)?.ended.clone()?;
    Some(if let OperationResult::Failed { reason } = result { reason } else { "its migration was cancelled".into() })
}

async fn relocate(daemon: &dyn LeaderContext, state: &ClusterState, vm: &Vm, to: NodeId) -> Result<(), BoxError> {
    if vm.phase.owner().is_none() {
        // Somebody may have stopped it meanwhile.
        let state = daemon.read_state().await;
        let wanted = |vm: &&Vm| vm.phase.owner().is_none() && vm.desired == DesiredVmState::Running;
        let Some(vm) = state.vms.get(&vm.id).filter(wanted) else { return Ok(()) };
        let command = VmCommand::SetDesired { vm: vm.id, desired: vm.desired, home: Some(to) };
        return daemon.change(command.into()).await;
    }
    daemon.migrate(&vm.spec.name, state.name_of(to).unwrap_or_default()).await
}
