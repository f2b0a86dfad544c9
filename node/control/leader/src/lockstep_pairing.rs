//! Finds a secondary for every lockstep VM that has none, initially and after each failover. Finds a successor for a
//! secondary that must leave, or is not the preferred one.
//!
//! The leader proposes one entry; the two nodes see it and form the pair. After a pair has failed, the leader retries
//! later, with another node if possible. A node with retained memory of the guest ([`FormerLockstepPeers`]) is tried
//! first, and immediately.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pollux_raft::LivenessVerdict;
use pollux_state::{
    ClusterState, ReplaceSecondaryReason, UnixMs, VmCommand,
    id::{NodeId, OpId, VmId},
    node::Node,
    placement,
    vm::{DesiredVmState, LockstepPair, PairRole, Protection, Vm, VmOwnershipPhase},
};
use tokio::time::{Instant, MissedTickBehavior};

use crate::{
    LeaderContext, NodeHealthMap,
    former_lockstep_peers::{FormerLockstepPeer, FormerLockstepPeers},
    secondary_replacement::{SecondaryReplacementWait, is_losing_replica},
};

/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same while a node with retained memory is about to become eligible.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Consecutive failed pairs with such a node after which it loses its preference.
const REJOINS_MAX: u32 = 3;
/// Maximum number of initial copies from one host. After the loss of a full host, thirty at once would share the link,
/// and all VMs would be unprotected until the last had arrived. Pairs that reuse retained memory do not wait.
const INITIAL_COPIES_MAX: usize = 4;
/// Guest memory from which an initial copy is abandoned for a node with retained memory, in MiB. A smaller copy
/// finishes just as soon.
const SWITCH_THRESHOLD_MIB: u64 = 1_024;
/// Time limit for the leader to report the health of the nodes, or to accept a proposal, in milliseconds.
const TIMEOUT_MS: u64 = 2_000;
/// Backoff after a pair has failed, doubled after each further failure, in milliseconds.
const RETRY_MS: u64 = 1_000;
const RETRY_MS_MAX: u64 = 60_000;
/// Backoff when no node could take the copy, in milliseconds.
const NO_CANDIDATE_RETRY_MS: u64 = 5_000;
/// The time for which a pair that has just changed is left alone. Its guest may have resumed on a new host, with cold
/// caches and clients that are waiting, and the copy to a successor would compete with it.
const WARM_UP: Duration = Duration::from_secs(2);
/// Time after which a pair no longer counts as a failure when it ends, in milliseconds.
const STEADY_MS: u64 = 30_000;

/// Outcome of the attempts to protect one VM.
#[derive(Debug, Default)]
struct LockstepPairingAttempts {
    /// The last pair that was seen, and the time at which it was first seen.
    pair: Option<(OpId, NodeId, Instant)>,
    /// The node that was last seen to be the secondary's successor.
    successor: Option<NodeId>,
    /// Present while no node can be the successor.
    replacement_wait: Option<SecondaryReplacementWait>,
    failures: u32,
    not_before: Option<Instant>,
    /// The secondary of the last pair that ended.
    avoid: Option<NodeId>,
    /// The node that has dropped out of the last pair. After a failover that is the old primary, which still counts as alive
    /// for some seconds, above all to a new leader.
    lost_peer: Option<NodeId>,
    /// Number of times that a node was chosen for its retained memory since the last steady pair.
    rejoins: u32,
    /// The last time at which a user asked for protection.
    requested_at: UnixMs,
}

impl LockstepPairingAttempts {
    /// Records the VM's current pair, or the end of the last one.
    fn update(&mut self, vm: &Vm, now: Instant) {
        if self.requested_at != vm.protection_requested_at {
            // A new request from a user resets the failure history.
            *self = Self { requested_at: vm.protection_requested_at, pair: self.pair, ..Self::default() };
        }

        match &vm.pair {
            Some(pair) => {
                self.track_pair(pair, now);
                self.track_successor(vm, pair, now);
            }
            None => self.on_unpaired(vm, now),
        }
    }

    /// Records a pair when it is seen for the first time.
    fn track_pair(&mut self, pair: &LockstepPair, now: Instant) {
        if self.pair.is_some_and(|(op, ..)| op == pair.op) {
            return;
        }

        let since = match self.pair {
            // A pair that succeeds another protects immediately, and inherits its age.
            Some((.., since)) if pair.is_protecting => since,
            _ => now,
        };
        self.pair = Some((pair.op, pair.secondary.node, since));
        self.replacement_wait = None;
        if pair.is_protecting {
            self.not_before = self.not_before.max(Some(now + WARM_UP));
        }
    }

    /// Records the secondary's successor or, once that is gone, whether it has become the secondary.
    fn track_successor(&mut self, vm: &Vm, pair: &LockstepPair, now: Instant) {
        if let Some(successor) = vm.successor
            && successor.role == PairRole::Secondary
        {
            self.successor = Some(successor.to.node);
            if let Some(waiting) = &mut self.replacement_wait {
                waiting.renew(now);
            }
            return;
        }

        match self.successor.take() {
            Some(node) if node == pair.secondary.node => self.failures = 0,
            Some(node) => self.record_failure(node, self.failures + 1, now),
            None => {}
        }
    }

    /// The VM has no pair. If it had one at the last check, this decides whether its end was a failure.
    fn on_unpaired(&mut self, vm: &Vm, now: Instant) {
        self.successor = None;
        self.replacement_wait = None;
        if self.pair.is_some() {
            // The backoff between successors does not delay an unprotected VM.
            self.not_before = None;
        }
        if !matches!(vm.phase, VmOwnershipPhase::Running { .. }) {
            // The pair ended with a migration, or because the VM stopped: that is not a failure.
            *self = Self { requested_at: self.requested_at, ..Self::default() };
            return;
        }

        let Some((_, node, since)) = self.pair.take() else { return };
        let was_steady = now - since >= Duration::from_millis(STEADY_MS);
        if was_steady {
            self.rejoins = 0;
            self.record_failure(node, 0, now);
        } else {
            self.record_failure(node, self.failures + 1, now);
        }
    }

    /// Avoids `node` in the next attempt. The delay before that grows with `failures`; there is none for 0.
    fn record_failure(&mut self, node: NodeId, failures: u32, now: Instant) {
        let pause = if failures == 0 { 0 } else { RETRY_MS << (failures - 1).min(10) };
        self.not_before = Some(now + Duration::from_millis(pause.min(RETRY_MS_MAX)));
        self.failures = failures;
        self.avoid = Some(node);
    }
}

/// Finds secondaries for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn LeaderContext) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut attempts = BTreeMap::<VmId, LockstepPairingAttempts>::new();
    let mut former_peers = FormerLockstepPeers::default();
    loop {
        ticks.tick().await;
        let me = daemon.node();
        let state = daemon.consensus().watch().borrow().state.clone();
        former_peers.update(&state, Instant::now());
        if *daemon.consensus().leader().borrow() != Some(me) {
            attempts.clear();
            continue;
        }

        let returned = former_peers.query(daemon, &state).await;
        let now = Instant::now();
        attempts.retain(|vm, _| state.vms.contains_key(vm));
        let mut initial_copies = initial_copies_by_owner(&state);
        for vm in state.vms.values().filter(|vm| vm.protection == Protection::Lockstep) {
            let tried = attempts.entry(vm.id).or_default();
            tried.update(vm, now);
            tried.lost_peer = former_peers.lost_peer(&state, vm.id);

            // A node with retained memory is tried regardless of the backoff.
            let former = returned.get(&vm.id).copied();
            if let Some(former) = former
                && tried.rejoins < REJOINS_MAX
            {
                ticks.reset_after(FAST_POLL_INTERVAL);
                if let Some(has_begun) = try_rejoin(daemon, &state, vm, former).await {
                    tried.rejoins += u32::from(has_begun);
                    continue;
                }
            }
            let wants_pair = wants_pair(&state, vm);
            let copies = initial_copies.entry(vm.phase.owner().map(|owner| owner.node)).or_default();
            if wants_pair && *copies >= INITIAL_COPIES_MAX {
                continue;
            }
            find_secondary(daemon, &state, vm, tried, former, now).await;
            if wants_pair && daemon.consensus().watch().borrow().state.vms.get(&vm.id).is_some_and(is_being_copied) {
                *copies += 1;
            }
        }
    }
}

/// True if the VM has a secondary that does not protect it yet.
fn is_being_copied(vm: &Vm) -> bool {
    vm.pair.is_some() && !vm.has_synced_secondary()
}

fn initial_copies_by_owner(state: &ClusterState) -> BTreeMap<Option<NodeId>, usize> {
    let mut copies = BTreeMap::new();
    for vm in state.vms.values().filter(|vm| is_being_copied(vm)) {
        *copies.entry(vm.phase.owner().map(|owner| owner.node)).or_default() += 1;
    }
    copies
}

/// Proposes a secondary or a successor, if the VM needs one and its backoff is over.
async fn find_secondary(
    daemon: &dyn LeaderContext,
    state: &ClusterState,
    vm: &Vm,
    tried: &mut LockstepPairingAttempts,
    former: Option<FormerLockstepPeer>,
    now: Instant,
) {
    if state.reason_to_replace_secondary(vm).is_none() {
        tried.replacement_wait = None;
    }

    let is_due = tried.not_before.is_none_or(|at| now >= at);
    let replace = wants_successor(state, vm);
    let needs_secondary = wants_pair(state, vm) || replace.is_some();
    if !is_due || !needs_secondary {
        return;
    }
    if propose_secondary(daemon, state, vm, tried, former, replace).await {
        return;
    }

    // No node qualifies. A secondary that must leave stays only as long as one may soon be able to replace it.
    if replace.is_some_and(ReplaceSecondaryReason::is_forced) {
        let waiting = tried.replacement_wait.get_or_insert(SecondaryReplacementWait::since(now));
        if !waiting.keep_waiting(daemon, vm).await {
            propose(daemon, vm, VmCommand::DismissSecondary { vm: vm.id, expect: vm.generation }).await;
        }
    } else {
        tried.not_before = Some(now + Duration::from_millis(NO_CANDIDATE_RETRY_MS));
    }
}

/// True if the VM runs without a secondary, and nothing keeps a pair from beginning.
fn wants_pair(state: &ClusterState, vm: &Vm) -> bool {
    let runs = matches!(vm.phase, VmOwnershipPhase::Running { owner } if state.is_current_incarnation(owner));
    let alone = vm.pair.is_none() && vm.takeover.is_none() && vm.successor.is_none();
    let is_ready = !state.awaits_unpairing(vm.id)
        && state.restoring_volume_of(&vm.spec).is_none()
        && state.reason_to_defer_pairing(&vm.spec).is_none();
    runs && alone && vm.desired == DesiredVmState::Running && is_ready
}

/// The reason to replace the VM's secondary, if there is one and a replacement can begin.
fn wants_successor(state: &ClusterState, vm: &Vm) -> Option<ReplaceSecondaryReason> {
    let is_free = vm.successor.is_none()
        && state.unwanted_pair(vm).is_none()
        && !state.awaits_unpairing(vm.id)
        && state.reason_to_defer_pairing(&vm.spec).is_none();
    let runs = vm.effective_desired() == DesiredVmState::Running
        && state.shutdown_reason(vm).is_none()
        && vm.phase.owner().is_some_and(|owner| state.is_current_incarnation(owner));
    if is_free && runs { state.reason_to_replace_secondary(vm) } else { None }
}

/// Proposes a node with retained memory as the secondary, and returns whether that was committed. `None`: it is not
/// eligible now.
async fn try_rejoin(
    daemon: &dyn LeaderContext,
    state: &ClusterState,
    vm: &Vm,
    former: FormerLockstepPeer,
) -> Option<bool> {
    let owner = vm.phase.owner().map(|owner| owner.node);
    let is_wanted = vm
        .lockstep_policy
        .preferred_secondary
        .is_none_or(|preferred| preferred == former.node || Some(preferred) == owner);
    // A pair that exists here does not protect yet. Its initial copy is abandoned only if it is large.
    let abandons_copy = vm.pair.is_some() && vm.spec.memory_mib >= SWITCH_THRESHOLD_MIB;
    let needs_secondary = wants_pair(state, vm) || abandons_copy;
    if !former.reaches_owner || !is_wanted || !needs_secondary {
        return None;
    }

    let (candidates, health) = candidates(daemon, state, vm).await?;
    let node = candidates.into_iter().find(|node| node.id == former.node)?;
    if daemon.secondary_blocker(state, vm, node, &health).await.is_some() {
        return None;
    }

    let id = vm.id;
    let expect = vm.generation;
    if abandons_copy && !propose(daemon, vm, VmCommand::DismissSecondary { vm: id, expect }).await {
        return Some(false);
    }
    Some(propose(daemon, vm, VmCommand::BeginPair { vm: id, expect, to: node.id }).await)
}

/// The nodes that could be the secondary as far as the log knows, the best first. `None`: their health is unknown.
async fn candidates<'a>(
    daemon: &dyn LeaderContext,
    state: &'a ClusterState,
    vm: &'a Vm,
) -> Option<(Vec<&'a Node>, NodeHealthMap)> {
    let health = daemon.consensus().liveness(Duration::from_millis(TIMEOUT_MS)).await.ok()?;
    let alive: BTreeSet<NodeId> =
        health.iter().filter(|node| node.verdict == LivenessVerdict::Alive).map(|node| node.node).collect();
    let mut candidates = placement::secondary_candidates(state, vm);
    candidates.retain(|node| alive.contains(&node.id) && state.unsynced_volume_on(&vm.spec, node.id).is_none());
    candidates.retain(|node| !state.loses_replica_on(vm, node.id));

    let health_by_node = health.into_iter().map(|health| (health.node, health)).collect();
    Some((candidates, Some(health_by_node)))
}

/// Proposes a secondary, or one to `replace` the current one. `false`: no node can be one.
async fn propose_secondary(
    daemon: &dyn LeaderContext,
    state: &ClusterState,
    vm: &Vm,
    tried: &LockstepPairingAttempts,
    former: Option<FormerLockstepPeer>,
    replace: Option<ReplaceSecondaryReason>,
) -> bool {
    // Without the nodes' health it is unknown whether any qualifies, so the next poll tries again.
    let Some((mut candidates, health)) = candidates(daemon, state, vm).await else { return true };

    // The owner would try for a long time to reach a former peer that cannot reach it.
    candidates.retain(|node| former != Some(FormerLockstepPeer { node: node.id, reaches_owner: false }));
    if replace.is_some() {
        candidates.retain(|node| !is_losing_replica(state, vm, node.id));
    }
    if let Some(ReplaceSecondaryReason::Prefers(preferred)) = replace {
        candidates.retain(|node| node.id == preferred);
    }
    if replace == Some(ReplaceSecondaryReason::SameRack) {
        let host = vm.phase.owner().and_then(|owner| state.nodes.get(&owner.node));
        candidates.retain(|node| host.is_some_and(|host| !host.shares_rack_with(node)));
    }

    // The node that the user prefers comes first, the one that failed last comes at the end.
    candidates.sort_by_key(|node| {
        let is_second_choice = vm.lockstep_policy.preferred_secondary.is_some_and(|preferred| preferred != node.id);
        let has_failed_last = tried.avoid == Some(node.id);
        let may_be_dead = tried.lost_peer == Some(node.id);
        (is_second_choice, has_failed_last, may_be_dead)
    });
    for node in candidates {
        if let Some(why) = daemon.secondary_blocker(state, vm, node, &health).await {
            tracing::info!(vm = vm.spec.name, node = node.name, why, "the node cannot be the VM's secondary");
            continue;
        }
        propose(daemon, vm, VmCommand::BeginPair { vm: vm.id, expect: vm.generation, to: node.id }).await;
        return true;
    }
    false
}

/// `false`: the proposal was refused or timed out. The next poll shows the result.
async fn propose(daemon: &dyn LeaderContext, vm: &Vm, command: VmCommand) -> bool {
    let proposal = daemon.proposal(command.into());
    match daemon.consensus().propose(proposal, Duration::from_millis(TIMEOUT_MS)).await {
        Ok(applied) => applied.outcome.into_result().is_ok(),
        Err(error) => {
            tracing::debug!(vm = vm.spec.name, %error, "could not change the VM's pair yet");
            false
        }
    }
}
