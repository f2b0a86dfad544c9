//! Finds a secondary for every VM that should be in lockstep and has none: at first, and again after each failover. Finds a successor for
//! a secondary that has to go, or is not the one that a user prefers.
//!
//! The leader proposes one entry; the two nodes see it in the log and form the pair. After a pair has failed, the leader
//! tries again later, and with another node if there is a choice.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pollux_raft::Verdict;
use pollux_state::{
    ClusterState, Replace, UnixMs, VmCommand,
    id::{NodeId, OpId, VmId},
    placement,
    vm::{Desired, Part, Phase, Protection, Vm},
};
use tokio::time::{Instant, MissedTickBehavior};

use crate::Daemon;

/// Interval between checks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time limit for the leader to report the health of the nodes, or to accept a proposal, in milliseconds.
const ANSWER_MS_MAX: u64 = 2_000;
/// Pause after a pair has failed, doubled after each further failure, in milliseconds.
const AGAIN_MS: u64 = 1_000;
const AGAIN_MS_MAX: u64 = 60_000;
/// Pause after no node could take the copy, in milliseconds.
const NONE_MS: u64 = 5_000;
/// Time for which a secondary that has to go stays while the nodes that could replace it are silent or catching up, in milliseconds.
const IRREPLACEABLE_MS: u64 = 15_000;
/// Time after which a pair no longer counts as a failure when it ends, in milliseconds.
const STEADY_MS: u64 = 30_000;

/// Outcome of the attempts to protect one VM.
#[derive(Debug, Default)]
struct Attempts {
    /// The last pair that was seen, and the time at which it was first seen.
    pair: Option<(OpId, NodeId, Instant)>,
    /// The node that was last seen to be the secondary's successor.
    successor: Option<NodeId>,
    /// The time since which no node can be that.
    irreplaceable: Option<Instant>,
    failures: u32,
    not_before: Option<Instant>,
    /// The secondary of the last pair that ended.
    avoid: Option<NodeId>,
    /// The last time at which a user asked for protection.
    asked: UnixMs,
}

impl Attempts {
    /// Records the VM's current pair, or the end of the last one.
    fn see(&mut self, vm: &Vm, now: Instant) {
        if self.asked != vm.protection_asked {
            // A user who asks again knows more than the earlier failures tell.
            *self = Self { asked: vm.protection_asked, pair: self.pair, ..Self::default() };
        }
        if let Some(pair) = &vm.pair {
            if self.pair.is_none_or(|(op, ..)| op != pair.op) {
                // A pair that follows another protects at once, and is as steady as that was.
                let since = self.pair.filter(|_| pair.protects).map_or(now, |(.., since)| since);
                self.pair = Some((pair.op, pair.secondary.node, since));
                self.irreplaceable = None;
            }
            let successor = vm.successor.filter(|it| it.of == Part::Secondary).map(|it| it.to.node);
            match std::mem::replace(&mut self.successor, successor).filter(|_| successor.is_none()) {
                Some(node) if node != pair.secondary.node => self.failed(node, self.failures + 1, now),
                Some(_) => self.failures = 0,
                None => {}
            }
            return;
        }
        (self.successor, self.irreplaceable) = (None, None);
        if self.pair.is_some() {
            // Pauses between successors do not hold up a VM that is alone.
            self.not_before = None;
        }
        if !matches!(vm.phase, Phase::Running { .. }) {
            // The pair ended with a move, or because the VM stopped: that is no failure.
            *self = Self { asked: self.asked, ..Self::default() };
            return;
        }
        if let Some((_, node, since)) = self.pair.take() {
            let steady = now - since >= Duration::from_millis(STEADY_MS);
            self.failed(node, if steady { 0 } else { self.failures + 1 }, now);
        }
    }

    fn failed(&mut self, node: NodeId, failures: u32, now: Instant) {
        let pause = if failures == 0 { 0 } else { AGAIN_MS << (failures - 1).min(10) };
        self.not_before = Some(now + Duration::from_millis(pause.min(AGAIN_MS_MAX)));
        (self.failures, self.avoid) = (failures, Some(node));
    }
}

/// Finds secondaries for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn Daemon) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut attempts = BTreeMap::<VmId, Attempts>::new();
    loop {
        looks.tick().await;
        let me = daemon.node();
        if *daemon.consensus().leader().borrow() != Some(me) {
            attempts.clear();
            continue;
        }
        let state = daemon.consensus().watch().borrow().state.clone();
        let now = Instant::now();
        attempts.retain(|vm, _| state.vms.contains_key(vm));
        for vm in state.vms.values().filter(|vm| vm.protection == Protection::Lockstep) {
            let tried = attempts.entry(vm.id).or_default();
            tried.see(vm, now);
            let due = tried.not_before.is_none_or(|at| now >= at);
            let replace = wants_successor(&state, vm);
            if !due
                || !(wants_pair(&state, vm) || replace.is_some())
                || pair(daemon, &state, vm, tried.avoid, replace).await
            {
                continue;
            }
            if replace.is_some_and(Replace::is_forced) {
                dismiss(daemon, &state, vm, now - *tried.irreplaceable.get_or_insert(now)).await;
            } else {
                tried.not_before = Some(now + Duration::from_millis(NONE_MS));
            }
        }
    }
}

fn wants_pair(state: &ClusterState, vm: &Vm) -> bool {
    let runs = matches!(vm.phase, Phase::Running { owner } if state.lives(owner));
    let alone = vm.pair.is_none() && vm.taken.is_none() && vm.successor.is_none();
    runs && alone && vm.desired == Desired::Running && !state.departs(vm.id)
}

fn wants_successor(state: &ClusterState, vm: &Vm) -> Option<Replace> {
    let is_free = vm.successor.is_none() && state.unwanted_pair(vm).is_none() && !state.departs(vm.id);
    let runs = vm.wanted() == Desired::Running && vm.phase.owner().is_some_and(|owner| state.lives(owner));
    state.why_replace(vm).filter(|_| is_free && runs)
}

/// Lets a secondary go that no node could replace for the time `waited`, unless one may be able to soon.
async fn dismiss(daemon: &dyn Daemon, state: &ClusterState, vm: &Vm, waited: Duration) {
    let may_come = placement::beside(state, vm).iter().any(|node| state.has_replicas_on(&vm.spec, node.id));
    if may_come && waited < Duration::from_millis(IRREPLACEABLE_MS) {
        return;
    }
    let proposal = daemon.proposal(VmCommand::DismissSecondary { vm: vm.id, expect: vm.generation }.into());
    if let Err(error) = daemon.consensus().propose(proposal, Duration::from_millis(ANSWER_MS_MAX)).await {
        tracing::debug!(vm = vm.spec.name, %error, "its second node stays for now");
    }
}

/// Proposes a secondary, or one to `replace` the current one. `false`: no node can be one.
async fn pair(
    daemon: &dyn Daemon,
    state: &ClusterState,
    vm: &Vm,
    avoid: Option<NodeId>,
    replace: Option<Replace>,
) -> bool {
    let deadline = Duration::from_millis(ANSWER_MS_MAX);
    let Ok(health) = daemon.consensus().liveness(deadline).await else { return true };
    let well: BTreeSet<NodeId> = health.iter().filter(|it| it.verdict == Verdict::Alive).map(|it| it.node).collect();
    let health = Some(health.into_iter().map(|health| (health.node, health)).collect());
    let mut candidates = placement::beside(state, vm);
    candidates.retain(|node| well.contains(&node.id) && state.lacks_in_sync_on(&vm.spec, node.id).is_none());
    candidates.retain(|node| !state.loses_replica_on(vm, node.id));
    if let Some(Replace::Prefers(wish)) = replace {
        candidates.retain(|node| node.id == wish);
    }
    // The node that the user prefers comes first, the one that failed last comes at the end.
    candidates.sort_by_key(|node| (vm.terms.second_node.is_some_and(|wish| wish != node.id), avoid == Some(node.id)));
    for node in candidates {
        if let Some(why) = daemon.against_copy(state, vm, node, &health).await {
            tracing::info!(vm = vm.spec.name, node = node.name, why, "the node cannot be the VM's second node");
            continue;
        }
        let command = VmCommand::BeginPair { vm: vm.id, expect: vm.generation, to: node.id }.into();
        if let Err(error) = daemon.consensus().propose(daemon.proposal(command), deadline).await {
            tracing::debug!(vm = vm.spec.name, %error, "no second node yet");
        }
        return true;
    }
    false
}
