//! Checks before a move: they find all obstacles at once, before anything starts, and forecast the costs where
//! possible.
//!
//! The log answers some checks. Those that depend on the target's host are answered by its daemon, as of now.

use pollux_agent::{FIRMWARE, MTU, TPM, VLAN};
use pollux_api::{ApiError, BLACKOUT_MS_DEFAULT, ErrorCode, ForecastView, Obstacle, TargetView};
use pollux_leader::Health;
use pollux_raft::{LogHealth, Verdict};
use pollux_state::{
    ClusterState,
    id::NodeId,
    node::Node,
    operation::{Along, MoveWishes},
    placement::{About, Misfit, Scheduler, live_misfits},
    vm::{Desired, Phase, Vm, VmSpec},
};
use pollux_vm::convergence::{Sample, plan};
use pollux_wire::limits::PAGE_BYTES;

use super::{
    forward,
    storage::{self, Wish},
};
use crate::{
    api::{Api, Down, down_in},
    daemon::Daemon,
    problems::lost_host,
    question::ask,
};

/// Most targets that are checked for one VM.
pub(super) const TARGETS_MAX: usize = 8;
/// Additions to the pause of a migration, in milliseconds, as measured on two cores.
const SCREEN_MS: u64 = 18;
const TPM_MS: u64 = 15;

/// Checks of VMs on nodes, by the state of the cluster and the health of its nodes at one time.
#[derive(Clone, Copy)]
pub(super) struct Checker<'a> {
    pub(super) daemon: &'a Daemon,
    pub(super) state: &'a ClusterState,
    pub(super) health: &'a Health,
}

impl Api {
    pub(super) fn checker<'a>(&'a self, state: &'a ClusterState, health: &'a Health) -> Checker<'a> {
        Checker { daemon: &self.0, state, health }
    }
}

impl Checker<'_> {
    /// Refuses a move that cannot work. Otherwise returns the volumes that move along.
    pub(super) async fn may_move(self, vm: &Vm, to: &Node, wish: &Wish) -> Result<Vec<Along>, ApiError> {
        let planning = storage::plan(self.daemon, self.state, vm, to.id, wish);
        let (mut obstacles, plan) = futures::future::join(self.obstacles(vm, to), planning).await;
        obstacles.extend(plan.obstacles);
        if obstacles.is_empty() {
            return Ok(plan.along);
        }
        let reasons: Vec<String> = obstacles.into_iter().map(|obstacle| obstacle.what).collect();
        let message = format!("VM {} cannot move to {}: {}", vm.spec.name, to.name, reasons.join("; "));
        let name = &vm.spec.name;
        let lost = lost_host(self.state, vm, &down_in(self.health.as_ref()));
        Err(ApiError::new(ErrorCode::MigrationBlocked, message).vm(name).node(&to.name).todo(match lost {
            Some(lost) => lost.todo,
            None => format!("nothing was started; list the possible targets with `pollux vm migrate {name} --dry-run`"),
        }))
    }

    /// All obstacles to a move of `vm` to `to` now.
    async fn obstacles(self, vm: &Vm, to: &Node) -> Vec<Obstacle> {
        let mut found: Vec<Obstacle> = of_phase(self.state, vm, to).into_iter().collect();
        let of_hosts = self.of_hosts(vm, to).await;
        // A VM that stays stopped needs no memory now, and its secondary has it already.
        let needs_none = vm.phase.owner().is_none() || self.state.changes_places(vm, to.id);
        found.extend(of_hosts.into_iter().filter(|it| !needs_none || it.about != "memory"));
        found
    }

    /// Obstacles of the two hosts to a guest of `vm` on `to`.
    pub(super) async fn of_hosts(self, vm: &Vm, to: &Node) -> Vec<Obstacle> {
        let Self { daemon, state, health } = self;
        let mut found = Vec::new();
        let reachable = of_peer(to, health);
        let silent = reachable.is_some();
        found.extend(reachable);
        let owner = vm.phase.owner().and_then(|owner| state.nodes.get(&owner.node));
        if owner.is_none_or(|from| from.id != to.id) {
            found.extend(wishes_against(state, vm, to));
        }
        if let Some(from) = owner.filter(|from| from.id != to.id) {
            found.extend(of_source(from, health));
            let live = live_misfits(&vm.spec, from, to).into_iter();
            found.extend(live.map(|misfit| Obstacle::new(misfit.about.into(), misfit.what)));
        }
        // The VM already fits on its owner's host.
        if !silent && owner.is_none_or(|from| from.id != to.id) {
            match forward::ask(daemon, to.id, ask::CanRun(vm.spec.clone())).await {
                Some(there) => found.extend(there),
                None => found.push(Obstacle::new("peer", format!("the daemon of {} does not answer", to.name))),
            }
            if let Some(from) = owner {
                found.extend(unheard(daemon, &vm.spec, from, to).await);
            }
        }
        found
    }

    /// Checks one possible target of a move. The forecast needs `wishes`, the parameters of the move.
    pub(super) async fn target(self, vm: &Vm, to: &Node, wish: &Wish, wishes: Option<&MoveWishes>) -> TargetView {
        let planning = storage::plan(self.daemon, self.state, vm, to.id, wish);
        let (mut obstacles, plan) = futures::future::join(self.obstacles(vm, to), planning).await;
        obstacles.extend(plan.obstacles);
        let (node, fits, disks) = (to.name.clone(), obstacles.is_empty(), plan.disks);
        let mut view =
            TargetView { node, fits, obstacles, notes: Vec::new(), forecast: None, no_forecast: None, disks };
        if fits && vm.has_heir() && !self.state.stays_protected(vm, to.id) {
            view.notes.push(Obstacle::new(
                "protection",
                "it leaves lockstep for this migration, and is unprotected until it has a new secondary".to_owned(),
            ));
        }
        let (Some(wishes), Phase::Running { owner }) = (wishes, &vm.phase) else { return view };
        if !view.fits {
            return view;
        }
        if self.state.changes_places(vm, to.id) {
            view.no_forecast = Some("it is the second node and has the guest already, so nothing is copied".into());
            return view;
        }
        let held_back_ms = forward::reach(self.daemon, to.id, &vm.spec).await.held_back_ms;
        if held_back_ms > 0 {
            let what = format!(
                "its bridge blocks new ports for {} s (spanning tree protocol); the move waits for that, and the guest keeps running meanwhile",
                held_back_ms.div_ceil(1000)
            );
            view.notes.push(Obstacle::new("network", what));
        }
        let mut wishes = *wishes;
        if self.state.stays_protected(vm, to.id) {
            let blackout_ms_max = wishes.blackout_ms_max.max(BLACKOUT_MS_DEFAULT);
            wishes = MoveWishes { blackout_ms_max, throttle: true, warm: false, ..wishes };
            let what = "it stays protected; it is slowed down if it must be, and paused for as short as lockstep allows, whatever was asked for";
            view.notes.push(Obstacle::new("lockstep", what.to_owned()));
        }
        match forward::ask_owner(self.daemon, owner.node, ask::Sample(vm.id, to.id)).await {
            Ok(sample) => {
                let mut forecast = forecast(sample, &wishes);
                let devices_ms = u64::from(vm.spec.screen) * SCREEN_MS + vm.spec.tpm().map_or(0, |_| TPM_MS);
                forecast.blackout_ms += devices_ms;
                forecast.total_ms += held_back_ms + devices_ms;
                view.forecast = Some(forecast);
            }
            Err(why) => view.no_forecast = Some(why.to_string()),
        }
        view
    }
}

/// Obstacles to a start, by their keywords, each with its remedy.
type Remedies = [(&'static str, &'static str)];

/// Obstacles that no further attempt to start a VM overcomes: the VM would be retried for ever, or would run and lose its
/// large frames. Other missing things, such as a bridge, may appear later, and the start waits for them.
const HOPELESS: &Remedies = &[
    ("cpu", "give another CPU model (`--cpu x86-64-v2` works on every host), or another node"),
    ("machine", "give a machine type that its QEMU supports (`qemu-system-x86_64 -machine help`), or none"),
    ("memory", "stop another VM there, or give a node with more memory (`pollux node list`)"),
    (FIRMWARE, "give a node with UEFI firmware (`pollux node show NODE`), or install Debian's package ovmf there"),
    (TPM, "install Debian's package swtpm there, or give another node"),
    (
        VLAN,
        "set the bridge and its uplink up for these VLANs (docs/hosts.md, \"VLANs\"), or use one bridge for each VLAN",
    ),
    (MTU, "raise the MTU there, or create the VM with a smaller --mtu"),
];

/// Obstacles that may go away by themselves. Before the long copy of an image they are taken for mistakes.
const MISSING: &Remedies = &[
    (
        "files",
        "copy the file to the same path there, or give another path or node; --no-start creates the VM all the same",
    ),
    (
        "network",
        "create the bridge there, or give one that it has (`pollux node show NODE`), or another node; --no-start creates the VM all the same",
    ),
];

/// Refuses a start on a node that can never run such a VM.
pub(super) async fn startable(daemon: &Daemon, spec: &VmSpec, on: NodeId) -> Result<(), ApiError> {
    lacking(daemon, spec, on).await.map(drop)
}

/// The things that a node lacks now for a VM that is to start there. Refuses one that the node can never run.
pub(super) async fn lacking(daemon: &Daemon, spec: &VmSpec, on: NodeId) -> Result<Vec<Obstacle>, ApiError> {
    let found = forward::ask(daemon, on, ask::CanRun(spec.clone())).await.unwrap_or_default();
    unless(daemon, spec, on, &found, &[HOPELESS])?;
    Ok(found)
}

/// Refuses a new VM that is to start on a node that lacks something for it now.
pub(super) async fn creatable(daemon: &Daemon, spec: &VmSpec, on: NodeId) -> Result<(), ApiError> {
    let found = forward::ask(daemon, on, ask::CanRun(spec.clone())).await.unwrap_or_default();
    unless(daemon, spec, on, &found, &[HOPELESS, MISSING])
}

/// Refuses a VM on a node if one of the obstacles that were `found` there is among those that `count`.
fn unless(daemon: &Daemon, spec: &VmSpec, on: NodeId, found: &[Obstacle], count: &[&Remedies]) -> Result<(), ApiError> {
    let todo =
        |of: &Obstacle| count.iter().copied().flatten().find(|(about, _)| *about == of.about).map(|(_, todo)| *todo);
    let against: Vec<(&str, &str)> = found.iter().filter_map(|of| Some((of.what.as_str(), todo(of)?))).collect();
    let Some((_, todo)) = against.first() else { return Ok(()) };
    let why = against.iter().map(|(what, _)| *what).collect::<Vec<_>>().join("; ");
    let (name, node) = (&spec.name, daemon.name_of(on));
    Err(ApiError::new(ErrorCode::HostIncompatible, format!("VM {name} cannot run on {node}: {why}"))
        .vm(name)
        .node(node)
        .todo(format!("nothing was changed; {todo}")))
}

/// The user's wishes that a move of `vm` to `to` would violate. Memory that is promised but not used does not prevent a
/// manual move. Nor does a VM that `vm` has to be with, because one of them has to move first.
fn wishes_against(state: &ClusterState, vm: &Vm, to: &Node) -> Vec<Obstacle> {
    let about = [About::Witness, About::Drain, About::Wish, About::Label, About::Apart];
    misfits_about(state, &Down::new(), vm, to, &about)
}

/// The scheduler's reasons of the kinds `about` against `vm` on `to`, while the nodes in `away` are silent.
pub(super) fn misfits_about(state: &ClusterState, away: &Down, vm: &Vm, to: &Node, about: &[About]) -> Vec<Obstacle> {
    let wish = |misfit: &Misfit| about.contains(&misfit.about);
    let misfits = Scheduler::new(state, away.clone()).misfits(vm.into(), to);
    misfits.into_iter().filter(wish).map(|misfit| Obstacle::new(misfit.about.into(), misfit.what)).collect()
}

/// Bridges of `to` that would cut the guest off from the network outside of the host, although it is connected on
/// `from`. A guest that is connected on neither is so by intent.
async fn unheard(daemon: &Daemon, spec: &VmSpec, from: &Node, to: &Node) -> Vec<Obstacle> {
    let there = forward::reach(daemon, to.id, spec).await.cut_off;
    if there.is_empty() {
        return Vec::new();
    }
    let here = forward::reach(daemon, from.id, spec).await.cut_off;
    let lost = there.into_iter().filter(|(bridge, _)| !here.contains_key(bridge));
    lost.map(|(_, why)| Obstacle::new("network", why)).collect()
}

pub(super) fn of_phase(state: &ClusterState, vm: &Vm, to: &Node) -> Option<Obstacle> {
    let what = match (&vm.shown_phase(), state.waiting_move_of(vm.id)) {
        (_, Some(waiting)) => format!("operation {waiting} waits to move it"),
        (Phase::Stopped { .. }, None) if vm.desired == Desired::Running => "it is starting".into(),
        (Phase::Stopped { .. }, None) if vm.home == to.id => "it is there already, stopped".into(),
        (Phase::Stopped { .. }, None) => return None,
        (Phase::Moving { op, .. } | Phase::Arriving { op, .. }, None) => format!("operation {op} is moving it already"),
        (Phase::Running { owner }, None) if owner.node == to.id => "it is there already".into(),
        (Phase::Running { owner }, None) => {
            if !state.lives(*owner) {
                "its node's daemon has restarted, and has not started it yet".into()
            } else if vm.desired != Desired::Running {
                "it is stopping".into()
            } else {
                return None;
            }
        }
    };
    Some(Obstacle::new("phase", what))
}

fn of_peer(to: &Node, health: &Health) -> Option<Obstacle> {
    if to.incarnation.0 == 0 {
        return Some(Obstacle::new("peer", format!("the daemon of {} has never been started", to.name)));
    }
    let health = health.as_ref()?.get(&to.id)?;
    if let LogHealth::Failed { why } = &health.log {
        return Some(Obstacle::new("peer", format!("{} cannot write its log: {why}", to.name)));
    }
    (health.verdict == Verdict::Down)
        .then(|| Obstacle::new("peer", format!("{} is down: no heartbeat for {} s", to.name, health.silent_ms / 1000)))
}

/// The obstacle to a move on the node that runs the VM: it must learn of the move, and log its own steps.
fn of_source(from: &Node, health: &Health) -> Option<Obstacle> {
    let health = health.as_ref()?.get(&from.id)?;
    let why = match (&health.log, health.verdict) {
        (LogHealth::Failed { .. }, _) => "cannot write its log".to_owned(),
        (_, Verdict::Down) => format!("is down: no heartbeat for {} s", health.silent_ms / 1000),
        (LogHealth::Well | LogHealth::Low { .. }, Verdict::Alive | Verdict::Suspect) => return None,
    };
    Some(Obstacle::new("source", format!("{}, which runs the VM, {why}", from.name)))
}

fn forecast(mut sample: Sample, wishes: &MoveWishes) -> ForecastView {
    if let Some(bandwidth) = wishes.bandwidth {
        let copied = bandwidth.saturating_mul(1000) / sample.wire_permille.max(1);
        sample.bytes_per_s = sample.bytes_per_s.min(copied);
    }
    if wishes.warm {
        // The guest is paused: it writes nothing, and the whole copy is blackout.
        sample.dirty_pages_per_s = 0;
    }
    let mut plan = plan(&sample, u64::from(wishes.blackout_ms_max), wishes.throttle);
    if wishes.warm {
        plan.blackout_ms = plan.total_ms;
    }
    let page = PAGE_BYTES as u64;
    ForecastView {
        converges: plan.stalls.is_none(),
        why_not: plan.stalls,
        rounds: plan.rounds,
        total_ms: plan.total_ms,
        wire_bytes: plan.wire_bytes,
        blackout_ms: plan.blackout_ms,
        throttle_percent: plan.throttle_percent,
        memory_bytes: sample.pages * page,
        dirty_bytes_per_s: sample.dirty_pages_per_s * page,
        working_set_bytes: if sample.dirty_pages_per_s == 0 { 0 } else { sample.dirty_pages_max * page },
        copy_bytes_per_s: sample.bytes_per_s,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pollux_raft::NodeHealth;
    use pollux_state::{UnixMs, id::Incarnation, node::Facts};

    use super::*;

    fn node(id: u64) -> Node {
        Node {
            id: NodeId(id),
            name: format!("n{id}"),
            address: "192.0.2.1:7700".parse().unwrap(),
            key: [0; 32],
            incarnation: Incarnation(1),
            facts: Facts::default(),
            joined: UnixMs::default(),
            authority: false,
            labels: Default::default(),
            drain: None,
            witness: false,
        }
    }

    #[test]
    fn a_node_that_cannot_hear_of_a_move_is_in_its_way() {
        let health = |verdict, log| {
            let seen = NodeHealth { node: NodeId(1), verdict, silent_ms: 9000, incarnation: Some(Incarnation(1)), log };
            Some(BTreeMap::from([(NodeId(1), seen)]))
        };
        let failed = || LogHealth::Failed { why: "no space left".into() };
        assert!(of_source(&node(1), &health(Verdict::Alive, LogHealth::Well)).is_none());
        assert!(of_source(&node(1), &health(Verdict::Alive, failed())).unwrap().what.contains("cannot write its log"));
        assert!(of_source(&node(1), &health(Verdict::Down, LogHealth::Well)).unwrap().what.contains("is down"));
        assert!(of_peer(&node(1), &health(Verdict::Alive, failed())).unwrap().what.contains("no space left"));
        assert!(of_source(&node(2), &health(Verdict::Down, LogHealth::Well)).is_none(), "nothing is known of it");
    }
}
