//! Finds a secondary for every VM that should be in lockstep and has none: at first, and again after each failover. Finds a successor for
//! a secondary that has to go, or is not the one that a user prefers.
//!
//! The leader proposes one entry; the two nodes see it in the log and form the pair. After a pair has failed, the leader
//! tries again later, and with another node if there is a choice. A [node with a remnant](crate::formers) of the guest comes first, and at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pollux_raft::Verdict;
use pollux_state::{
    ClusterState, Replace, UnixMs, VmCommand,
    id::{NodeId, OpId, VmId},
    node::Node,
    placement,
    vm::{Desired, Part, Phase, Protection, Vm},
};
use tokio::time::{Instant, MissedTickBehavior};

use crate::{
    Daemon, Health,
    dismissing::{Irreplaceable, is_left},
    formers::{Former, Formers},
};

/// Interval between checks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The same while a node with a remnant is about to be fit for its place.
const LOOK_SOON: Duration = Duration::from_millis(100);
/// Number of pairs in a row with such a node that may fail before it counts as any other.
const HURRIED_MAX: u32 = 3;
/// Memory from which a first copy is given up for a node with a remnant, in MiB. A smaller one ends as soon.
const WORTH_A_CHANGE_MIB: u64 = 1_024;
/// Time limit for the leader to report the health of the nodes, or to accept a proposal, in milliseconds.
const ANSWER_MS_MAX: u64 = 2_000;
/// Pause after a pair has failed, doubled after each further failure, in milliseconds.
const AGAIN_MS: u64 = 1_000;
const AGAIN_MS_MAX: u64 = 60_000;
/// Pause after no node could take the copy, in milliseconds.
const NONE_MS: u64 = 5_000;
/// Time after which a pair no longer counts as a failure when it ends, in milliseconds.
const STEADY_MS: u64 = 30_000;

/// Outcome of the attempts to protect one VM.
#[derive(Debug, Default)]
struct Attempts {
    /// The last pair that was seen, and the time at which it was first seen.
    pair: Option<(OpId, NodeId, Instant)>,
    /// The node that was last seen to be the secondary's successor.
    successor: Option<NodeId>,
    /// Present while no node can be that.
    irreplaceable: Option<Irreplaceable>,
    failures: u32,
    not_before: Option<Instant>,
    /// The secondary of the last pair that ended.
    avoid: Option<NodeId>,
    /// Number of times that a node was chosen for its remnant since the last steady pair.
    hurried: u32,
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
            if let Some(waiting) = self.irreplaceable.as_mut().filter(|_| successor.is_some()) {
                waiting.renew(now);
            }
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
            self.hurried = if steady { 0 } else { self.hurried };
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
    let mut formers = Formers::default();
    loop {
        looks.tick().await;
        let (me, state) = (daemon.node(), daemon.consensus().watch().borrow().state.clone());
        formers.see(&state, Instant::now());
        if *daemon.consensus().leader().borrow() != Some(me) {
            attempts.clear();
            continue;
        }
        let returned = formers.ask(daemon, &state).await;
        let now = Instant::now();
        attempts.retain(|vm, _| state.vms.contains_key(vm));
        for vm in state.vms.values().filter(|vm| vm.protection == Protection::Lockstep) {
            let tried = attempts.entry(vm.id).or_default();
            tried.see(vm, now);
            let former = returned.get(&vm.id).copied();
            if let Some(former) = former.filter(|_| tried.hurried < HURRIED_MAX) {
                looks.reset_after(LOOK_SOON);
                if let Some(has_begun) = hurry(daemon, &state, vm, former).await {
                    tried.hurried += u32::from(has_begun);
                    continue;
                }
            }
            let due = tried.not_before.is_none_or(|at| now >= at);
            let replace = wants_successor(&state, vm);
            if state.why_replace(vm).is_none() {
                tried.irreplaceable = None;
            }
            if !due
                || !(wants_pair(&state, vm) || replace.is_some())
                || pair(daemon, &state, vm, (tried.avoid, former), replace).await
            {
                continue;
            }
            if replace.is_some_and(Replace::is_forced) {
                let waiting = tried.irreplaceable.get_or_insert(Irreplaceable::since(now));
                if !waiting.has_hope(daemon, vm).await {
                    propose(daemon, vm, VmCommand::DismissSecondary { vm: vm.id, expect: vm.generation }).await;
                }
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

/// Has a node with a remnant become the secondary, and tells whether the log has agreed. `None`: it cannot be that now.
async fn hurry(daemon: &dyn Daemon, state: &ClusterState, vm: &Vm, former: Former) -> Option<bool> {
    let is_wanted =
        vm.terms.second_node.is_none_or(|wish| wish == former.node || Some(wish) == vm.phase.owner().map(|it| it.node));
    let changes = vm.pair.is_some() && vm.spec.memory_mib >= WORTH_A_CHANGE_MIB;
    if !(former.reaches_owner && is_wanted && (wants_pair(state, vm) || changes)) {
        return None;
    }
    let (candidates, health) = candidates(daemon, state, vm).await?;
    let node = candidates.into_iter().find(|node| node.id == former.node)?;
    if daemon.against_copy(state, vm, node, &health).await.is_some() {
        return None;
    }
    let (id, expect) = (vm.id, vm.generation);
    if changes && !propose(daemon, vm, VmCommand::DismissSecondary { vm: id, expect }).await {
        return Some(false);
    }
    Some(propose(daemon, vm, VmCommand::BeginPair { vm: id, expect, to: node.id }).await)
}

/// The nodes that could be the secondary as far as the log knows, the best first. `None`: their health is unknown.
async fn candidates<'a>(daemon: &dyn Daemon, state: &'a ClusterState, vm: &'a Vm) -> Option<(Vec<&'a Node>, Health)> {
    let health = daemon.consensus().liveness(Duration::from_millis(ANSWER_MS_MAX)).await.ok()?;
    let well: BTreeSet<NodeId> = health.iter().filter(|it| it.verdict == Verdict::Alive).map(|it| it.node).collect();
    let mut candidates = placement::beside(state, vm);
    candidates.retain(|node| well.contains(&node.id) && state.lacks_in_sync_on(&vm.spec, node.id).is_none());
    candidates.retain(|node| !state.loses_replica_on(vm, node.id));
    Some((candidates, Some(health.into_iter().map(|health| (health.node, health)).collect())))
}

/// Proposes a secondary, or one to `replace` the current one. `false`: no node can be one.
async fn pair(
    daemon: &dyn Daemon,
    state: &ClusterState,
    vm: &Vm,
    (avoid, former): (Option<NodeId>, Option<Former>),
    replace: Option<Replace>,
) -> bool {
    let Some((mut candidates, health)) = candidates(daemon, state, vm).await else { return true };
    // The owner would try to reach it for a long time.
    candidates.retain(|node| former != Some(Former { node: node.id, reaches_owner: false }));
    if replace.is_some() {
        candidates.retain(|node| !is_left(state, vm, node.id));
    }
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
        propose(daemon, vm, VmCommand::BeginPair { vm: vm.id, expect: vm.generation, to: node.id }).await;
        return true;
    }
    false
}

/// `false`: the log has refused, or not decided in time. The next look tells.
async fn propose(daemon: &dyn Daemon, vm: &Vm, command: VmCommand) -> bool {
    let proposal = daemon.proposal(command.into());
    let proposed = daemon.consensus().propose(proposal, Duration::from_millis(ANSWER_MS_MAX)).await;
    let proposed =
        proposed.inspect_err(|error| tracing::debug!(vm = vm.spec.name, %error, "its pair stays as it is for now"));
    proposed.is_ok_and(|applied| applied.outcome.done().is_ok())
}
