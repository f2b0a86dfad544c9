//! HA restart: starts VMs on other nodes if their host is unresponsive or their home fails to start them.
//!
//! The leader chooses a node and proposes one entry for each VM. The log accepts the entry once the old guest can no
//! longer act ([safety rule 7](pollux_raft)); the chosen node sees it and starts the VM.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pollux_raft::{LivenessVerdict, NodeHealth};
use pollux_state::{
    ClusterState, VmCommand,
    failover_history::MeasuredHaRestartDelays,
    id::{NodeId, VmId},
    limits::LEASE_MS,
    placement::{HostFacts, VmScheduler, VmToPlace, by_priority},
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase, VmStopCause},
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, MissedTickBehavior},
};

use crate::{LeaderContext, last_contact::LastLeader};

/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for the leader to report the health of the nodes.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an unresponsive host's leases to expire and the entry to commit.
const RESTART_TIMEOUT: Duration = Duration::from_millis(2 * LEASE_MS);
/// Pause before the next attempt for a VM that no node could start.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Failed starts at home before another node tries.
const STARTS_MAX: u32 = 2;
/// Maximum number of VMs with concurrent host checks, and with concurrent proposals, which share log entries.
const CHECKS_MAX: usize = 64;
const PROPOSALS_MAX: usize = 256;
/// Timeout for placing higher-priority VMs. Those still undecided by then keep the capacity reserved for them.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Nodes on which a VM did not start, until it does.
type FailedNodes = BTreeMap<VmId, BTreeSet<NodeId>>;
/// The time of this node's last contact with each of the others.
type LastContacts = BTreeMap<NodeId, Instant>;

/// Restarts VMs for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn LeaderContext) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut tried = FailedNodes::new();
    let mut suspended = None;
    // VMs that no node could start, with the time of the next attempt.
    let mut retry_at = BTreeMap::<VmId, Instant>::new();
    let mut last_leader = LastLeader::default();
    loop {
        ticks.tick().await;
        let me = daemon.node();
        let state = daemon.consensus().watch().borrow().state.clone();
        let leader = *daemon.consensus().leader().borrow();
        if let Some(other) = leader.filter(|leader| *leader != me) {
            last_leader.record(other, daemon.consensus().since_leader_contact().unwrap_or_default());
        }
        if leader != Some(me) || !state.vms.values().any(is_eligible) {
            tried.clear();
            continue;
        }

        let Ok(health) = daemon.consensus().liveness(HEALTH_TIMEOUT).await else { continue };
        let down = down_nodes(&health);
        tried.retain(|vm, _| state.vms.get(vm).is_some_and(|vm| vm.failed_starts > 0));
        retry_at.retain(|vm, at| state.vms.contains_key(vm) && *at > Instant::now());

        let needs_restart = |vm: &&Vm| {
            is_eligible(vm)
                && needs_new_host(vm, &down, &tried)
                && !is_in_grace_period(vm, &health)
                && !retry_at.contains_key(&vm.id)
        };
        let lost = by_priority(state.vms.values().filter(needs_restart));

        let halt = if lost.is_empty() { None } else { state.healing_suspension(&down, daemon.now()) };
        // Each suspension is logged once.
        if halt != suspended
            && let Some(halt) = halt
        {
            tracing::warn!(?halt, vms = lost.len(), "HA restarts of VMs on unresponsive hosts are suspended");
        }
        suspended = halt;
        if halt.is_some() || lost.is_empty() {
            continue;
        }

        let last_contact = last_contacts(&health, &last_leader);
        let outcomes = restart(daemon, &state, &down, &last_contact, &lost, &tried).await;
        for HaRestartOutcome { vm, from, to } in outcomes {
            if to.is_some() {
                tried.entry(vm).or_default().insert(from);
            } else {
                retry_at.insert(vm, Instant::now() + RETRY_DELAY);
            }
        }
    }
}

fn last_contacts(health: &[NodeHealth], last_leader: &LastLeader) -> LastContacts {
    let now = Instant::now();
    let last_contact = |node: &NodeHealth| Some((node.node, now.checked_sub(last_leader.since_contact(node))?));
    health.iter().filter_map(last_contact).collect()
}

/// Nodes that have been unresponsive long enough to count as down.
#[must_use]
pub fn down_nodes<'a>(health: impl IntoIterator<Item = &'a NodeHealth>) -> BTreeSet<NodeId> {
    health.into_iter().filter(|node| node.verdict == LivenessVerdict::Down).map(|node| node.node).collect()
}

/// True if the VM should run, and depends on a restart for that: it is protected, and has no secondary that could take
/// over.
fn is_eligible(vm: &Vm) -> bool {
    vm.protection != Protection::None && vm.desired == DesiredVmState::Running && !vm.has_synced_secondary()
}

/// True if the VM's host is down, or its home failed to start it.
fn needs_new_host(vm: &Vm, down: &BTreeSet<NodeId>, tried: &FailedNodes) -> bool {
    match &vm.phase {
        VmOwnershipPhase::Stopped { cause: VmStopCause::StartFailed(_) } if vm.failed_starts >= STARTS_MAX => {
            let has_left_this_home = tried.get(&vm.id).is_some_and(|tried| tried.contains(&vm.home));
            down.contains(&vm.home) || !has_left_this_home
        }
        VmOwnershipPhase::Stopped { .. } => down.contains(&vm.home),
        // Without a lease, nobody knows when an unresponsive owner has stopped acting (safety rule 6).
        VmOwnershipPhase::Running { owner }
        | VmOwnershipPhase::Migrating { from: owner, .. }
        | VmOwnershipPhase::SwitchedOver { to: owner, .. } => vm.committed_to_lease && down.contains(&owner.node),
    }
}

/// True if the VM's owner has been unresponsive for less than the VM's timeout.
fn is_in_grace_period(vm: &Vm, health: &[NodeHealth]) -> bool {
    let owner = vm.phase.owner().map(|owner| owner.node);
    health.iter().any(|node| Some(node.node) == owner && node.silent_ms < vm.lost_after_ms())
}

/// The outcome of an attempt to restart a VM.
struct HaRestartOutcome {
    vm: VmId,
    /// Its old home.
    from: NodeId,
    /// Its new home, if it has one.
    to: Option<NodeId>,
}

/// The context that the concurrent restarts of one poll share.
struct HaRestartPollContext<'a> {
    daemon: &'a dyn LeaderContext,
    state: &'a ClusterState,
    last_contact: &'a LastContacts,
    /// Concurrency limits for host checks and for proposals. They are separate, so that neither blocks the other.
    checks: Semaphore,
    proposals: Semaphore,
}

/// Proposes a new home for each of `lost`, concurrently within one priority. The next priority follows once these are
/// placed, because a host may refuse a VM, which then needs capacity elsewhere. No VM waits for another's entry, which
/// takes as long as its lease.
async fn restart(
    daemon: &dyn LeaderContext,
    state: &ClusterState,
    down: &BTreeSet<NodeId>,
    last_contact: &LastContacts,
    lost: &[&Vm],
    tried: &FailedNodes,
) -> Vec<HaRestartOutcome> {
    // With the same facts, this is the plan that the status has rehearsed.
    let facts = daemon.host_facts(state, down).await;
    let mut scheduler = VmScheduler::new(state, down.clone()).with_facts(&facts);
    let checks = Semaphore::new(CHECKS_MAX);
    let proposals = Semaphore::new(PROPOSALS_MAX);
    let round = HaRestartPollContext { daemon, state, last_contact, checks, proposals };
    let (notify, mut placed) = mpsc::channel(lost.len().max(1));
    let mut restarts = FuturesUnordered::new();
    let mut restarted = Vec::new();

    for group in lost.chunk_by(|one, next| one.spec.priority == next.spec.priority) {
        let chosen = choose(&mut scheduler, group, tried);
        restarts.extend(chosen.into_iter().map(|(vm, candidates)| restart_one(&round, vm, candidates, notify.clone())));

        let mut unplaced: BTreeSet<VmId> = group.iter().map(|vm| vm.id).collect();
        let until = Instant::now() + PLACEMENT_TIMEOUT;
        while !unplaced.is_empty() {
            tokio::select! {
                Some(ended) = restarts.next() => restarted.push(ended),
                Some((vm, to)) = placed.recv() => {
                    unplaced.remove(&vm);
                    // It may not be the node that was the best choice.
                    if let (Some(vm), Some(to)) = (state.vms.get(&vm), to) {
                        scheduler.assign(vm, to);
                    }
                }
                () = tokio::time::sleep_until(until) => break,
            }
        }
    }

    restarted.extend(restarts.collect::<Vec<_>>().await);
    restarted
}

/// Ranks the nodes that could start each of these VMs, and reserves capacity on the best.
fn choose<'a>(scheduler: &mut VmScheduler<'_>, vms: &[&'a Vm], tried: &FailedNodes) -> Vec<(&'a Vm, Vec<NodeId>)> {
    let mut chosen = Vec::new();
    for vm in vms.iter().copied() {
        let from = vm.location();
        let guest = VmToPlace { spec: vm.next_start_spec(), ..vm.into() };
        let mut candidates = scheduler.ranked(guest, Some(from));
        if candidates.is_empty() {
            // A host that was slow to report, or is short of memory only for all of them, may still take this one.
            candidates = scheduler.clone().with_facts(HostFacts::NONE).ranked(guest, Some(from));
        }
        // Nodes on which it has not failed yet come first.
        let failed = tried.get(&vm.id);
        candidates.sort_by_key(|node| failed.is_some_and(|failed| failed.contains(node)));
        match candidates.first() {
            Some(first) => scheduler.assign(vm, *first),
            None => tracing::warn!(
                vm = vm.spec.name,
                why = scheduler.explain_no_fit(vm.into(), Some(from)),
                "no node can start the VM"
            ),
        }
        chosen.push((vm, candidates));
    }
    chosen
}

/// Restarts a VM on the first of these nodes that can start it. Reports the choice, or that there is none, as soon as
/// it is known.
async fn restart_one(
    round: &HaRestartPollContext<'_>,
    vm: &Vm,
    candidates: Vec<NodeId>,
    placed: mpsc::Sender<(VmId, Option<NodeId>)>,
) -> HaRestartOutcome {
    let permit = round.checks.acquire().await;
    let target = first_fit(round, vm, candidates).await;
    drop(permit);
    // The channel has capacity for every VM, and a closed receiver no longer needs the result.
    let _ = placed.send((vm.id, target)).await;

    let mut outcome = HaRestartOutcome { vm: vm.id, from: vm.home, to: None };
    let Some(to) = target else { return outcome };
    let _permit = round.proposals.acquire().await;
    if propose_restart(round, vm, to).await {
        outcome.to = Some(to);
    }
    outcome
}

/// The first of these nodes that can start the VM. Only the host itself knows its files, its free memory and its QEMU.
async fn first_fit(round: &HaRestartPollContext<'_>, vm: &Vm, candidates: Vec<NodeId>) -> Option<NodeId> {
    // If this many hosts are isolated, the VM's network is probably meant to be.
    const ISOLATED_MAX: usize = 8;
    let HaRestartPollContext { daemon, state, .. } = round;
    let mut isolated = Vec::new();
    for to in candidates {
        if let Some(why) = daemon.start_blocker(to, vm.next_start_spec()).await {
            tracing::info!(vm = vm.spec.name, node = state.name_of(to), why, "the node cannot start the VM");
        } else if !daemon.cut_off_bridges(to, vm.next_start_spec()).await.is_empty() {
            isolated.push(to);
            if isolated.len() == ISOLATED_MAX {
                break;
            }
        } else {
            return Some(to);
        }
    }

    // No connected host can start the VM, so it starts on one that is cut off.
    isolated.first().copied()
}

/// Gives the VM its new home, once nothing can act at the old one any more. `false`: it has none yet.
async fn propose_restart(round: &HaRestartPollContext<'_>, vm: &Vm, to: NodeId) -> bool {
    let HaRestartPollContext { daemon, state, last_contact, .. } = round;
    tracing::info!(
        vm = vm.spec.name,
        to = state.name_of(to),
        "the VM's host is unresponsive or cannot start it; restarting it on another node"
    );

    let last_seen = vm.phase.owner().and_then(|owner| last_contact.get(&owner.node));
    let detection_ms = last_seen.map_or(0, |at| u32::try_from(at.elapsed().as_millis()).unwrap_or(u32::MAX));
    let delays = MeasuredHaRestartDelays { detection_ms, ..MeasuredHaRestartDelays::default() };

    let command = VmCommand::RestartElsewhere { vm: vm.id, expect: vm.generation, to, term: 0, delays }.into();
    let proposed = daemon.consensus().propose(daemon.proposal(command), RESTART_TIMEOUT).await;
    let why = match proposed.map(|applied| applied.outcome.into_result()) {
        Ok(Ok(_)) => return true,
        Ok(Err(refusal)) => refusal.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::info!(vm = vm.spec.name, why, "the VM could not restart on another node yet");
    false
}
