//! Drains nodes: moves their VMs away, two at a time, until none is left or the time limit expires.
//!
//! The log holds the nodes to drain. A VM that cannot leave is tried again later, because others may have made room.

use std::{collections::BTreeMap, time::Duration};

use pollux_state::{
    ClusterState, Command, UnixMs, VmCommand,
    id::{NodeId, VmId},
    limits::MOVES_PER_NODE_MAX,
    node::{DrainWish, Node},
    operation::OperationResult,
    placement::{Scheduler, in_order},
    vm::{Desired, Phase, Protection, Vm},
};
use pollux_wire::fault::BoxError;
use tokio::time::{Instant, MissedTickBehavior};

use crate::{Daemon, restarting};

/// Interval between checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Pause after a VM could not leave, in seconds, doubled after each further failure.
const AGAIN_S: u64 = 4;
const AGAIN_S_MAX: u64 = 64;

/// The attempts to move VMs that have to leave.
type Waiting = BTreeMap<VmId, Attempt>;

/// The last attempt to move a VM away.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    /// Failures so far.
    times: u32,
    /// Earliest time of the next attempt.
    again: Instant,
    /// The move was requested, and its result has not been checked yet.
    sent: bool,
}

impl Attempt {
    /// Records a failed attempt.
    fn failed(&mut self, vm: &Vm, why: &str) {
        let pause = (AGAIN_S << self.times.min(8)).min(AGAIN_S_MAX);
        tracing::info!(vm = vm.spec.name, why, pause, "the VM cannot leave the drained node yet");
        *self = Self { times: self.times + 1, again: Instant::now() + Duration::from_secs(pause), sent: false };
    }
}

/// Drains nodes for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn Daemon) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut waiting = Waiting::new();
    loop {
        looks.tick().await;
        let state = daemon.consensus().watch().borrow().state.clone();
        let now = daemon.now();
        let goes_on = |deadline: Option<u64>| deadline.is_none_or(|deadline| now < deadline);
        let drained =
            state.nodes.values().filter(|node| node.drain.as_ref().is_some_and(|drain| goes_on(drain.wish.deadline)));
        let drained: Vec<NodeId> = drained.map(|node| node.id).collect();
        if *daemon.consensus().leader().borrow() != Some(daemon.node()) {
            waiting.clear();
            continue;
        }
        if drained.is_empty() {
            waiting.clear();
        }
        for node in state.nodes.values().filter(|node| is_overdue(&state, node, now)) {
            let wish = DrainWish { over: node.drain.as_ref().map(|drain| drain.op), ..DrainWish::default() };
            if let Err(error) = daemon.change(Command::DrainNode { node: node.id, drain: Some(wish) }).await {
                tracing::info!(node = node.name, %error, "the end of the drain's time limit is not in the log yet");
            }
        }
        for node in drained {
            empty(daemon, &state, node, leaving(&state, node), &mut waiting).await;
        }
    }
}

/// True if the time limit for draining the node has expired, and the log does not say so yet.
fn is_overdue(state: &ClusterState, node: &Node, now: UnixMs) -> bool {
    let Some(drain) = &node.drain else { return false };
    let runs = state.operations.get(&drain.op).is_some_and(|operation| operation.ended.is_none());
    runs && drain.wish.deadline.is_some_and(|deadline| deadline <= now)
}

/// Moves VMs that are to outlive this node away from it, before the node itself ends. Returns when all VMs that can
/// leave have left.
pub async fn let_leave(daemon: &dyn Daemon) {
    let me = daemon.node();
    let mut looks = tokio::time::interval(LOOK_EVERY);
    let mut waiting = Waiting::new();
    loop {
        looks.tick().await;
        let state = daemon.consensus().watch().borrow().state.clone();
        let mut vms = leaving(&state, me);
        // A VM with a secondary continues there.
        vms.retain(|vm| vm.protection == Protection::Restart && vm.phase.owner().is_some_and(|owner| owner.node == me));
        if vms.iter().all(|vm| waiting.get(&vm.id).is_some_and(|attempt| attempt.times > 0)) {
            return;
        }
        empty(daemon, &state, me, vms, &mut waiting).await;
    }
}

/// The VMs that have to leave a node that is being drained, in the order in which they do.
fn leaving(state: &ClusterState, node: NodeId) -> Vec<&Vm> {
    in_order(state.still_on(node).filter(|vm| vm.is_on(node)))
}

/// Takes the next steps for one node and the VMs that are to leave it.
async fn empty(daemon: &dyn Daemon, state: &ClusterState, node: NodeId, vms: Vec<&Vm>, waiting: &mut Waiting) {
    waiting.retain(|vm, _| state.vms.contains_key(vm));
    let goes = |vm: &&&Vm| matches!(vm.shown_phase(), Phase::Moving { .. }) || state.waiting_move_of(vm.id).is_some();
    let room = MOVES_PER_NODE_MAX.saturating_sub(vms.iter().filter(goes).count());
    let now = Instant::now();
    for vm in vms.iter().filter(|vm| !goes(vm)) {
        if let Some(attempt) = waiting.get_mut(&vm.id).filter(|attempt| attempt.sent) {
            // The VM is still there, and no longer moves.
            attempt.failed(vm, &last_move(state, vm).unwrap_or_default());
        }
    }
    let due = |vm: &&Vm| waiting.get(&vm.id).is_none_or(|attempt| attempt.again <= now);
    let next: Vec<&Vm> = vms.iter().copied().filter(|vm| !goes(&vm)).filter(due).take(room).collect();
    if next.is_empty() {
        return;
    }
    let health = daemon.read_health().await;
    let down = restarting::silent(health.iter().flat_map(BTreeMap::values));
    let mut scheduler = Scheduler::new(state, down);
    for vm in next {
        let sent = match daemon.target_of(state, &health, &scheduler, vm, node).await {
            Ok(to) => {
                scheduler.put(vm, to);
                send(daemon, state, vm, to).await
            }
            Err(why) => Err(why),
        };
        let attempt = waiting.entry(vm.id).or_insert(Attempt { times: 0, again: now, sent: false });
        match sent {
            Ok(()) => attempt.sent = true,
            Err(why) => attempt.failed(vm, &why.to_string()),
        }
    }
}

/// The reason why the last move of `vm` did not succeed.
fn last_move(state: &ClusterState, vm: &Vm) -> Option<String> {
    let (_, result) = state.last_move_of(vm.id)?.ended.clone()?;
    if let OperationResult::Failed { reason } = result { Some(reason) } else { Some("its move was cancelled".into()) }
}

async fn send(daemon: &dyn Daemon, state: &ClusterState, vm: &Vm, to: NodeId) -> Result<(), BoxError> {
    if vm.phase.owner().is_none() {
        // Somebody may have stopped it meanwhile.
        let state = daemon.read_state().await;
        let wanted = |vm: &&Vm| vm.phase.owner().is_none() && vm.desired == Desired::Running;
        let Some(vm) = state.vms.get(&vm.id).filter(wanted) else { return Ok(()) };
        let command = VmCommand::SetDesired { vm: vm.id, desired: vm.desired, home: Some(to) };
        return daemon.change(command.into()).await;
    }
    daemon.migrate(&vm.spec.name, state.name_of(to).unwrap_or_default()).await
}
