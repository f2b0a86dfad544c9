//! The obstacles on each candidate for the second node of a VM in lockstep, and a forecast of the costs.

use std::time::Duration;

use pollux_api::{ApiError, BesideView, ErrorCode, LockstepForecast, LockstepPreflight, Obstacle};
use pollux_replication::{forecast::Epochs, micros};
use pollux_state::{
    ClusterState, VmCommand,
    id::{NodeId, VmId},
    node::Node,
    operation::Along,
    placement,
    vm::{Part, Vm},
};

use super::{
    forward,
    preflight::{Checker, TARGETS_MAX},
    storage,
};
use crate::{api::Api, lookup::vm_named, question::ask};

/// Maximum time to wait for the end of a pair whose VM is not to be in lockstep any more, in milliseconds.
const PART_MS_MAX: u64 = 2_000;

/// All obstacles to `on` holding a copy of `vm`.
pub(super) async fn obstacles(checker: Checker<'_>, vm: &Vm, on: &Node) -> Vec<Obstacle> {
    if vm.pair.as_ref().is_some_and(|pair| pair.secondary.node == on.id) {
        // It already holds one.
        return Vec::new();
    }
    let mut found = checker.of_hosts(vm, on).await;
    if let Some(volume) = checker.state.lacks_in_sync_on(&vm.spec, on.id) {
        found.push(Obstacle::new("volume", format!("{} has no replica in sync of volume {}", on.name, volume.name)));
    }
    found
}

/// The best node that could replace `from` as the second node of `vm` once it has replicas of `from`, and the moves of those. `None`: there is none.
pub(super) async fn with_replicas<'a>(checker: Checker<'a>, vm: &Vm, from: NodeId) -> Option<(&'a Node, Vec<Along>)> {
    let Checker { daemon, state, .. } = checker;
    let lacking = placement::beside(state, vm).into_iter().filter(|node| !state.has_replicas_on(&vm.spec, node.id));
    for node in lacking.take(TARGETS_MAX).collect::<Vec<_>>() {
        if checker.of_hosts(vm, node).await.is_empty() {
            let plan = storage::plan_beside(daemon, state, vm, from, node.id).await;
            if plan.obstacles.is_empty() {
                return Some((node, plan.along));
            }
        }
    }
    None
}

impl Api {
    /// Has the best other node get a copy of `vm`, to replace its secondary. Does nothing if one gets that already.
    pub(super) async fn begin_successor(&self, state: &ClusterState, vm: &Vm) -> Result<(), ApiError> {
        if vm.successor.is_some_and(|successor| successor.of == Part::Secondary) {
            return Ok(());
        }
        let (health, mut why) = (self.health().await, None);
        for node in placement::beside(state, vm).into_iter().take(TARGETS_MAX) {
            let Some(obstacle) = obstacles(self.checker(state, &health), vm, node).await.into_iter().next() else {
                let begin = VmCommand::BeginPair { vm: vm.id, expect: vm.generation, to: node.id };
                return self.propose(begin.into()).await.map(drop);
            };
            why = why.or(Some(obstacle.what));
        }
        let (name, why) = (&vm.spec.name, why.unwrap_or_else(|| "no third node takes VMs".into()));
        Err(ApiError::new(ErrorCode::NoEligibleNode, format!("VM {name} can have no other second node: {why}"))
            .vm(name)
            .todo(format!(
                "nothing was done; `pollux vm protect {name} lockstep --dry-run` has the reasons for each node"
            )))
    }

    /// Waits until `vm` has no second node any more, so that the next request does not meet a pair that is ending. Without
    /// its owner the pair stays: the second node takes over first.
    pub(super) async fn until_alone(&self, vm: VmId) {
        let mut applied = self.0.consensus.watch();
        let alone = applied.wait_for(|view| view.state.vms.get(&vm).is_none_or(|vm| vm.pair.is_none()));
        // The log has the user's wish in any case.
        let _ = tokio::time::timeout(Duration::from_millis(PART_MS_MAX), alone).await;
    }

    /// Answers a dry run of lockstep.
    pub(super) async fn could_protect(&self, name: &str) -> Result<LockstepPreflight, ApiError> {
        let (state, health) = (self.state().await, self.health().await);
        let vm = vm_named(&state, name)?;
        let refused = state.can_be_protected(&vm.spec).err();
        let obstacles: Vec<Obstacle> =
            refused.map(|refusal| Obstacle::new("cluster", refusal.to_string())).into_iter().collect();
        let (candidates, checker) = (placement::beside(&state, vm), self.checker(&state, &health));
        let looks = candidates.iter().map(|node| self::obstacles(checker, vm, node));
        let found = futures::future::join_all(looks).await;
        let first = candidates.iter().zip(&found).find(|(_, found)| found.is_empty()).map(|(node, _)| *node);
        let first = first.filter(|_| obstacles.is_empty());
        let nodes = candidates.iter().zip(found);
        let nodes = nodes.map(|(node, obstacles)| BesideView {
            node: node.name.clone(),
            fits: obstacles.is_empty(),
            obstacles,
        });
        let mut nodes: Vec<BesideView> = nodes.collect();
        nodes.sort_by(|a, b| a.node.cmp(&b.node));

        let owner = vm.phase.owner().map(|owner| owner.node);
        let (forecast, no_forecast) = match (owner, first) {
            // It is measured, and a forecast would need the marks of written pages that its second node lives on.
            _ if vm.pair.is_some() => (None, Some(measured(&state, vm))),
            (Some(owner), Some(node)) => {
                let told = forward::ask_owner(&self.0, owner, ask::Rehearse(vm.id, node.id)).await;
                told.map_or_else(|error| (None, Some(error.to_string())), |epochs| (Some(forecast(node, epochs)), None))
            }
            (None, Some(_)) => (None, Some("the VM is not running".to_owned())),
            (_, None) => (None, None),
        };
        let node = owner.and_then(|owner| state.name_of(owner)).map(str::to_owned);
        Ok(LockstepPreflight { vm: name.into(), node, fits: first.is_some(), obstacles, nodes, forecast, no_forecast })
    }
}

fn measured(state: &ClusterState, vm: &Vm) -> String {
    let second = vm.pair.as_ref().and_then(|pair| state.name_of(pair.secondary.node)).unwrap_or("another node");
    format!("{second} is its second node already; `pollux vm show {}` has the measured cost", vm.spec.name)
}

fn forecast(node: &Node, epochs: Epochs) -> LockstepForecast {
    LockstepForecast {
        node: node.name.clone(),
        pause_us: micros(epochs.halted).into(),
        delay_us: micros(epochs.delay).into(),
        speed_percent: epochs.speed_percent,
        wire_bytes_per_s: epochs.wire_bytes_per_s,
        copy_ms: epochs.copy_ms,
        why_not: epochs.stalls,
    }
}
