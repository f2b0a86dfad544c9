//! Restarts VMs on other nodes if their host is silent or their home fails to start them.
//!
//! The leader chooses a node and proposes one entry for each VM. The log accepts the entry once the old guest can no longer
//! act ([safety rule 7](pollux_raft)); the chosen node sees it in the log and starts the VM.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pollux_raft::{NodeHealth, Verdict};
use pollux_state::{
    ClusterState, UnixMs, VmCommand,
    failover::Silence,
    healing::Halt,
    id::{Incarnation, NodeId, VmId},
    limits::LEASE_MS,
    placement::{Scheduler, in_order},
    vm::{Desired, Phase, Protection, StopCause, Vm},
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, MissedTickBehavior},
};

use crate::{Daemon, silence::LastLeader};

/// Interval between checks.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Time limit for the leader to report the health of the nodes.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Longest wait for the leases of a silent host to end, and for the entry.
const RESTART_MAX: Duration = Duration::from_millis(2 * LEASE_MS);
/// Pause before the next attempt for a VM that no node could start.
const AGAIN: Duration = Duration::from_secs(2);
/// Failed starts at home before another node tries.
const STARTS_MAX: u32 = 2;
/// Most VMs for which hosts are asked at once, and for which entries are under way.
const AT_ONCE: usize = 16;
/// Longest wait for the places of more important VMs. Those without an answer by then keep the room that was chosen for them.
const PLACED_MAX: Duration = Duration::from_secs(1);

/// Nodes on which a VM did not start, until it does.
type Tried = BTreeMap<VmId, BTreeSet<NodeId>>;
/// The times at which this node last heard the others.
type Heard = BTreeMap<NodeId, Instant>;

/// Restarts VMs for as long as the daemon lives.
pub(crate) async fn run(daemon: &dyn Daemon) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut tried, mut halted) = (Tried::new(), None);
    // VMs that no node could start, with the time of the next attempt.
    let mut later = BTreeMap::<VmId, Instant>::new();
    let mut last_leader = LastLeader::default();
    loop {
        looks.tick().await;
        let me = daemon.node();
        let state = daemon.consensus().watch().borrow().state.clone();
        let leader = *daemon.consensus().leader().borrow();
        if let Some(other) = leader.filter(|leader| *leader != me) {
            last_leader.is(other, daemon.consensus().touched().unwrap_or_default());
        }
        if leader != Some(me) || !state.vms.values().any(is_meant) {
            tried.clear();
            continue;
        }
        let Ok(health) = daemon.consensus().liveness(ANSWER_MAX).await else { continue };
        let silent = silent(&health);
        tried.retain(|vm, _| state.vms.get(vm).is_some_and(|vm| vm.failed_starts > 0));
        later.retain(|vm, at| state.vms.contains_key(vm) && *at > Instant::now());
        let lost = state.vms.values().filter(|vm| is_meant(vm) && needs_place(vm, &silent, &tried));
        let lost = lost.filter(|vm| !may_be_heard_again(vm, &health));
        let lost = in_order(lost.filter(|vm| !later.contains_key(&vm.id)));
        let halt = if lost.is_empty() { None } else { halts(&state, &silent, daemon.now()) };
        if halt != halted {
            if let Some(halt) = halt {
                tracing::warn!(?halt, vms = lost.len(), "VMs of silent hosts do not restart on other nodes");
            }
            halted = halt;
        }
        if halt.is_none() && !lost.is_empty() {
            let now = Instant::now();
            let heard = |node: &NodeHealth| Some((node.node, now.checked_sub(last_leader.silence(node))?));
            let heard: Heard = health.iter().filter_map(heard).collect();
            let restarted = restart(daemon, &state, &silent, &heard, &lost, &tried).await;
            for Restarted { vm, from, to } in restarted {
                if to.is_some() {
                    tried.entry(vm).or_default().insert(from);
                } else {
                    later.insert(vm, Instant::now() + AGAIN);
                }
            }
        }
    }
}

/// Nodes that have been silent for so long that they count as down.
#[must_use]
pub fn silent<'a>(health: impl IntoIterator<Item = &'a NodeHealth>) -> BTreeSet<NodeId> {
    health.into_iter().filter(|node| node.verdict == Verdict::Down).map(|node| node.node).collect()
}

/// The reason why VMs of the silent hosts are not started elsewhere `now`, if there is one.
#[must_use]
pub fn halts(state: &ClusterState, silent: &BTreeSet<NodeId>, now: UnixMs) -> Option<Halt> {
    // A drained host that is silent is being upgraded, not dead.
    let started =
        state.nodes.values().filter(|node| node.incarnation != Incarnation::default() && node.drain.is_none());
    let started: Vec<NodeId> = started.map(|node| node.id).collect();
    let silent = started.iter().filter(|node| silent.contains(node)).count();
    state.healing.halts(now, silent, started.len())
}

fn is_meant(vm: &Vm) -> bool {
    vm.protection != Protection::None && vm.desired == Desired::Running && !vm.has_heir()
}

/// True if the VM's host is silent, or its home failed to start it.
fn needs_place(vm: &Vm, silent: &BTreeSet<NodeId>, tried: &Tried) -> bool {
    match &vm.phase {
        Phase::Stopped { cause: StopCause::StartFailed(_) } if vm.failed_starts >= STARTS_MAX => {
            silent.contains(&vm.home) || !tried.get(&vm.id).is_some_and(|tried| tried.contains(&vm.home))
        }
        Phase::Stopped { .. } => silent.contains(&vm.home),
        Phase::Running { owner } | Phase::Moving { from: owner, .. } | Phase::Arriving { to: owner, .. } => {
            vm.leased && silent.contains(&owner.node)
        }
    }
}

/// True if the VM's owner has been silent for less than the VM waits for it.
fn may_be_heard_again(vm: &Vm, health: &[NodeHealth]) -> bool {
    let owner = vm.phase.owner().map(|owner| owner.node);
    health.iter().any(|node| Some(node.node) == owner && node.silent_ms < vm.lost_after_ms())
}

/// The outcome of an attempt to restart a VM.
struct Restarted {
    vm: VmId,
    /// Its old home.
    from: NodeId,
    /// Its new home, if it has one.
    to: Option<NodeId>,
}

/// Turns of VMs whose restarts are under way. Who waits for one thing keeps nobody from the other.
struct Turns {
    asking: Semaphore,
    moving: Semaphore,
}

/// Proposes a new home for each of `lost`, for VMs of one priority at the same time. Those of the next follow once these have their places, because
/// a host may refuse a VM, which then needs the room elsewhere. Nobody waits for another VM's entry: that takes as long as its lease.
async fn restart(
    daemon: &dyn Daemon,
    state: &ClusterState,
    silent: &BTreeSet<NodeId>,
    heard: &Heard,
    lost: &[&Vm],
    tried: &Tried,
) -> Vec<Restarted> {
    let mut scheduler = Scheduler::new(state, silent.clone());
    let turns = Turns { asking: Semaphore::new(AT_ONCE), moving: Semaphore::new(AT_ONCE) };
    let (tell, mut placed) = mpsc::channel(lost.len().max(1));
    let (mut restarts, mut restarted) = (FuturesUnordered::new(), Vec::new());
    for equals in lost.chunk_by(|one, next| one.spec.priority == next.spec.priority) {
        let chosen = choose(&mut scheduler, equals, tried);
        restarts.extend(
            chosen.into_iter().map(|(vm, places)| restart_one(daemon, state, vm, places, heard, &turns, tell.clone())),
        );
        let mut without: BTreeSet<VmId> = equals.iter().map(|vm| vm.id).collect();
        let until = Instant::now() + PLACED_MAX;
        while !without.is_empty() {
            tokio::select! {
                Some(ended) = restarts.next() => restarted.push(ended),
                Some((vm, to)) = placed.recv() => {
                    without.remove(&vm);
                    // It may not be the node that was the best choice.
                    if let (Some(vm), Some(to)) = (state.vms.get(&vm), to) {
                        scheduler.put(vm, to);
                    }
                }
                () = tokio::time::sleep_until(until) => break,
            }
        }
    }
    while let Some(ended) = restarts.next().await {
        restarted.push(ended);
    }
    restarted
}

/// Finds the nodes that could start each of these VMs, the best first. The room on that one is taken from here on.
fn choose<'a>(scheduler: &mut Scheduler<'_>, vms: &[&'a Vm], tried: &Tried) -> Vec<(&'a Vm, Vec<NodeId>)> {
    let mut chosen = Vec::new();
    for vm in vms.iter().copied() {
        let from = vm.phase.owner().map_or(vm.home, |owner| owner.node);
        let mut places = scheduler.ranked(vm.into(), Some(from));
        // Nodes on which it has not failed yet come first.
        let failed = tried.get(&vm.id);
        places.sort_by_key(|node| failed.is_some_and(|failed| failed.contains(node)));
        match places.first() {
            Some(first) => scheduler.put(vm, *first),
            None => tracing::warn!(
                vm = vm.spec.name,
                why = scheduler.why_nowhere(vm.into(), Some(from)),
                "no node can start the VM"
            ),
        }
        chosen.push((vm, places));
    }
    chosen
}

/// Restarts a VM on the first of these nodes that can start it. Tells its place as soon as there is one, or certainly none.
async fn restart_one(
    daemon: &dyn Daemon,
    state: &ClusterState,
    vm: &Vm,
    places: Vec<NodeId>,
    heard: &Heard,
    turns: &Turns,
    placed: mpsc::Sender<(VmId, Option<NodeId>)>,
) -> Restarted {
    let asking = turns.asking.acquire().await;
    let place = first_fit(daemon, state, vm, places).await;
    drop(asking);
    // There is room for each VM's word, and nobody needs it who does not wait for it any more.
    let _ = placed.send((vm.id, place)).await;
    let without = Restarted { vm: vm.id, from: vm.home, to: None };
    let Some(to) = place else { return without };
    let _moving = turns.moving.acquire().await;
    if put_on(daemon, state, vm, heard, to).await { Restarted { to: place, ..without } } else { without }
}

/// The first of these nodes that can start the VM. Only the host itself knows its files, its free memory and its QEMU.
async fn first_fit(daemon: &dyn Daemon, state: &ClusterState, vm: &Vm, places: Vec<NodeId>) -> Option<NodeId> {
    // If so many are cut off, its network is probably meant to be isolated.
    const CUT_OFF_MAX: usize = 8;
    let mut cut_off = Vec::new();
    for to in places {
        if let Some(why) = daemon.against_start(to, &vm.spec).await {
            tracing::info!(vm = vm.spec.name, node = state.name_of(to), why, "the node cannot start the VM");
        } else if daemon.is_cut_off(to, &vm.spec).await {
            cut_off.push(to);
            if cut_off.len() == CUT_OFF_MAX {
                break;
            }
        } else {
            return Some(to);
        }
    }
    cut_off.first().copied()
}

/// Gives the VM its new home, once nothing can act at the old one any more. `false`: it has none yet.
async fn put_on(daemon: &dyn Daemon, state: &ClusterState, vm: &Vm, heard: &Heard, to: NodeId) -> bool {
    tracing::info!(
        vm = vm.spec.name,
        to = state.name_of(to),
        "the VM's host is silent or cannot start it; restarting it on another node"
    );
    let silent_since = vm.phase.owner().and_then(|owner| heard.get(&owner.node));
    let noticed_ms = silent_since.map_or(0, |at| u32::try_from(at.elapsed().as_millis()).unwrap_or(u32::MAX));
    let silence = Silence { noticed_ms, ..Silence::default() };
    let command = VmCommand::Restart { vm: vm.id, expect: vm.generation, to, term: 0, silence }.into();
    let why = match daemon.consensus().propose(daemon.proposal(command), RESTART_MAX).await.map(|it| it.outcome.done())
    {
        Ok(Ok(_)) => return true,
        Ok(Err(refusal)) => refusal.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::info!(vm = vm.spec.name, why, "the VM could not restart on another node yet");
    false
}
