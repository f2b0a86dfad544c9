//! Evaluates candidate secondaries for a lockstep VM: blockers and expected overhead.

use std::time::Duration;

use pollux_api::{ApiError, Blocker, ErrorCode, LockstepForecast, LockstepPreflight, SecondaryCandidateView};
use pollux_replication::{lockstep_forecast::EpochForecast, micros};
use pollux_state::{
    ClusterState, VmCommand,
    id::{NodeId, VmId},
    node::Node,
    operation::VolumeMigratingWithVm,
    placement,
    vm::{PairRole, Vm},
};

use crate::{
    name_lookup::find_vm,
    peers::rpc::ask,
    services::VmService,
    storage,
    vms::migration_preflight::{MigrationPreflightChecker, TARGETS_MAX},
};

/// How long to wait for a pair to end after lockstep is disabled, in milliseconds.
const UNPAIR_TIMEOUT_MS: u64 = 2_000;

/// Everything that prevents `on` from being the secondary of `vm`.
pub(crate) async fn secondary_blockers(checker: MigrationPreflightChecker<'_>, vm: &Vm, on: &Node) -> Vec<Blocker> {
    if vm.pair.as_ref().is_some_and(|pair| pair.secondary.node == on.id) {
        // It is the secondary already.
        return Vec::new();
    }
    let mut found = checker.host_blockers(vm, on).await;
    // After a takeover, the guest continues on the secondary's own replicas.
    if let Some(volume) = checker.state.unsynced_volume_on(&vm.spec, on.id) {
        found.push(Blocker::new("volume", format!("{} has no in-sync replica of volume {}", on.name, volume.name)));
    }
    if let Err(refusal) = checker.state.check_pair_shares(vm, on.id) {
        found.push(Blocker::new("memory", refusal.to_string()));
    }
    found
}

/// The best node, if any, to replace `from` as the secondary of `vm`, with the storage migrations that this needs.
pub(crate) async fn plan_replacement<'a>(
    checker: MigrationPreflightChecker<'a>,
    vm: &Vm,
    from: NodeId,
) -> Option<(&'a Node, Vec<VolumeMigratingWithVm>)> {
    let MigrationPreflightChecker { peers, state, .. } = checker;
    // This plan is for nodes that lack the VM's volumes, so the replicas on `from` migrate there.
    let lacking =
        placement::secondary_candidates(state, vm).into_iter().filter(|node| !state.has_replicas_on(&vm.spec, node.id));
    for node in lacking.take(TARGETS_MAX).collect::<Vec<_>>() {
        if state.check_pair_shares(vm, node.id).is_ok() && checker.host_blockers(vm, node).await.is_empty() {
            let plan = storage::plan_for_secondary(peers, state, vm, from, node.id).await;
            if plan.blockers.is_empty() {
                return Some((node, plan.migrations));
            }
        }
    }
    None
}

impl VmService {
    /// Starts copying `vm` to the best other node, to replace its secondary. Does nothing if that is already under way.
    pub(crate) async fn begin_successor(&self, state: &ClusterState, vm: &Vm) -> Result<(), ApiError> {
        if vm.successor.is_some_and(|successor| successor.role == PairRole::Secondary) {
            return Ok(());
        }

        let health = self.cluster.health().await;
        let mut first_reason = None;
        for node in placement::secondary_candidates(state, vm).into_iter().take(TARGETS_MAX) {
            let blockers = secondary_blockers(self.preflight_checker(state, &health), vm, node).await;
            let Some(blocker) = blockers.into_iter().next() else {
                // If the VM has an established secondary, that one protects it until this node replaces it.
                let begin = VmCommand::BeginPair { vm: vm.id, expect: vm.generation, to: node.id };
                return self.cluster.propose(begin.into()).await.map(drop);
            };
            first_reason.get_or_insert(blocker.what);
        }

        let name = &vm.spec.name;
        let reason = first_reason.unwrap_or_else(|| "no third node accepts VMs".into());
        let message = format!("no other secondary is available for VM {name}: {reason}");
        Err(ApiError::new(ErrorCode::NoEligibleNode, message).vm(name).hint(format!(
            "nothing was done; `pollux vm protect {name} lockstep --dry-run` has the reasons for each node"
        )))
    }

    /// Waits until `vm` has no secondary, so that the next request does not race with the end of the pair. If the owner
    /// is gone, the pair remains: the secondary takes over first.
    pub(crate) async fn wait_unpaired(&self, vm: VmId) {
        let mut applied = self.cluster.consensus.watch();
        let alone = applied.wait_for(|view| view.state.vms.get(&vm).is_none_or(|vm| vm.pair.is_none()));
        // The requested protection is committed either way.
        let _ = tokio::time::timeout(Duration::from_millis(UNPAIR_TIMEOUT_MS), alone).await;
    }

    /// Performs a lockstep dry run.
    pub(crate) async fn lockstep_dry_run(&self, name: &str) -> Result<LockstepPreflight, ApiError> {
        let state = self.cluster.current_state().await;
        let health = self.cluster.health().await;
        let vm = find_vm(&state, name)?;
        let refused = state.check_lockstep(&vm.spec).err();
        let obstacles: Vec<Blocker> =
            refused.map(|refusal| Blocker::new("cluster", refusal.to_string())).into_iter().collect();

        let candidates = placement::secondary_candidates(&state, vm);
        let checker = self.preflight_checker(&state, &health);
        let checks = candidates.iter().map(|node| self::secondary_blockers(checker, vm, node));
        let blockers = futures::future::join_all(checks).await;
        let mut best = None;
        let mut nodes = Vec::new();
        for (node, blockers) in candidates.iter().zip(blockers) {
            let fits = blockers.is_empty();
            // The candidates are ranked, so the first that fits is the best. `obstacles` rule out lockstep on any node.
            if fits && obstacles.is_empty() && best.is_none() {
                best = Some(*node);
            }
            nodes.push(SecondaryCandidateView { node: node.name.clone(), fits, obstacles: blockers });
        }
        nodes.sort_by(|left, right| left.node.cmp(&right.node));

        let owner = vm.phase.owner().map(|owner| owner.node);
        let (forecast, no_forecast) = match (owner, best) {
            // The overhead is already measured, and a forecast would consume the dirty bitmap that the secondary
            // depends on.
            _ if vm.pair.is_some() => (None, Some(already_paired_note(&state, vm))),
            (Some(owner), Some(node)) => {
                match self.peers.query_owner(owner, ask::ForecastLockstep(vm.id, node.id)).await {
                    Ok(epochs) => (Some(forecast(vm, node, epochs)), None),
                    Err(error) => (None, Some(error.to_string())),
                }
            }
            (None, Some(_)) => (None, Some("the VM is not running".to_owned())),
            (_, None) => (None, None),
        };
        let node = owner.and_then(|owner| state.name_of(owner)).map(str::to_owned);
        Ok(LockstepPreflight { vm: name.into(), node, fits: best.is_some(), obstacles, nodes, forecast, no_forecast })
    }
}

fn already_paired_note(state: &ClusterState, vm: &Vm) -> String {
    let secondary = vm.pair.as_ref().and_then(|pair| state.name_of(pair.secondary.node)).unwrap_or("another node");
    format!("{secondary} is already its secondary; `pollux vm show {}` shows the measured cost", vm.spec.name)
}

fn forecast(vm: &Vm, node: &Node, epochs: EpochForecast) -> LockstepForecast {
    LockstepForecast {
        node: node.name.clone(),
        pause_us: micros(epochs.pause).into(),
        delay_us: micros(epochs.delay).into(),
        speed_percent: epochs.speed_percent,
        wire_bytes_per_s: epochs.wire_bytes_per_s,
        copy_ms: epochs.copy_ms,
        warning: epochs.warning(vm.spec.max_memory_mib.unwrap_or(vm.spec.memory_mib)),
        why_not: epochs.failure_reason,
    }
}
