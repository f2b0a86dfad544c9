//! API handlers for drains, affinity rules, balancing and settings. [`pollux_state::placement`] makes the decisions.

use std::collections::BTreeSet;

use pollux_api::{
    ApiError, BalanceVmsRequest, DrainPlan, ErrorCode, LoadBalancePlanView, MigrateVm, PlannedBalanceMigration,
    SetVmAffinity, Subjects, VmDrainPlanView, VmView,
};
use pollux_healing::balance::{BalanceMode, BalanceStep, Balancer};
use pollux_state::{
    ApplyOutcome, ClusterState, Command, VmCommand,
    feature_level::{HEALING_SINCE, SUCCESSORS_SINCE},
    id::{NodeId, VmId},
    node::Node,
    operation::VolumeMigratingWithVm,
    placement::{PlacementBlocker, PlacementBlockerKind, VmScheduler, VmToPlace, by_priority, candidate_has_replicas},
    vm::{AffinityRules, Vm},
    volume::Volume,
};

use crate::{
    cluster_handle::down_nodes,
    name_list_format::format_names,
    name_lookup::{find_host, find_node, find_vm},
    nodes::dead_host_problems,
    services::VmService,
    storage,
    vms::{
        migration_preflight::{MigrationPreflightChecker, TARGETS_MAX},
        secondary_candidates,
    },
};

/// Maximum migrations that one balance request lists or starts.
const BALANCE_MAX: usize = 32;

/// Chooses the home of a new VM: the node `preferred` or, if the VM does not fit there, the best other one.
pub(crate) fn initial_home(
    state: &ClusterState,
    down: BTreeSet<NodeId>,
    guest: VmToPlace<'_>,
    preferred: NodeId,
) -> Result<NodeId, ApiError> {
    let scheduler = VmScheduler::new(state, down);
    // The preferred node must also keep the VM out of racks that it should avoid, and reach its networks and storage.
    let suits = |node: &Node| {
        scheduler.blockers(guest, node).is_empty()
            && scheduler.rack_conflicts(guest, node) == 0
            && node.lost_uplink_of(guest.spec).is_none()
            && !state.lacks_storage_path(guest.spec, node.id)
    };
    if state.nodes.get(&preferred).is_some_and(suits) {
        return Ok(preferred);
    }
    if let Some(best) = scheduler.best_node(guest, None) {
        return Ok(best);
    }
    if *guest.placement != AffinityRules::default() {
        let message = format!("no node matches the affinity rules: {}", scheduler.explain_no_fit(guest, None));
        return Err(ApiError::new(ErrorCode::NoEligibleNode, message)
            .hint("nothing was created; relax the rules, or label a node to match them (`pollux node set`)"));
    }

    // No host has the memory now. A VM that is created stopped needs none yet, and the log refuses any other.
    if state.hosts().any(|node| node.id == preferred) {
        return Ok(preferred);
    }

    // `preferred` is a witness, which runs no VMs: pick the healthy, undrained host with the most free memory.
    let rules_out = |blocker: &PlacementBlocker| {
        [PlacementBlockerKind::Peer, PlacementBlockerKind::Drain, PlacementBlockerKind::Qemu].contains(&blocker.kind)
    };
    let usable = state.hosts().filter(|node| !scheduler.blockers(guest, node).iter().any(rules_out));
    let Some(home) = usable.max_by_key(|node| scheduler.free_mib(node)) else {
        let message = "no node can take the VM: all that run VMs are down, drained or without QEMU";
        return Err(ApiError::new(ErrorCode::NoEligibleNode, message)
            .hint("see `pollux node list`, and start a node or undrain one: `pollux node undrain NODE`"));
    };
    Ok(home.id)
}

/// Replaces the names in a request by the ids in the state.
pub(crate) fn placement(state: &ClusterState, request: SetVmAffinity) -> Result<AffinityRules, ApiError> {
    let vms = |names: &[String]| -> Result<BTreeSet<VmId>, ApiError> {
        names.iter().map(|name| find_vm(state, name).map(|vm| vm.id)).collect()
    };
    Ok(AffinityRules {
        nodes: request.nodes.iter().map(|name| find_host(state, name).map(|node| node.id)).collect::<Result<_, _>>()?,
        labels: request.labels.into_iter().collect(),
        apart_from: vms(&request.apart_from)?,
        together_with: vms(&request.together_with)?,
    })
}

impl MigrationPreflightChecker<'_> {
    /// The node to which `vm` would migrate, or the blocker.
    pub(crate) async fn choose_target(
        self,
        scheduler: &VmScheduler<'_>,
        vm: &Vm,
        from: NodeId,
    ) -> Result<NodeId, ApiError> {
        let no_target = |reason: String| ApiError::new(ErrorCode::NoEligibleNode, reason).vm(&vm.spec.name);
        // A VM that is not running has no guest to migrate, so the checks for live migration do not apply.
        if vm.phase.owner().is_none() {
            let best = scheduler.best_node(vm.into(), Some(from));
            return best.ok_or_else(|| no_target(scheduler.explain_no_fit(vm.into(), Some(from))));
        }

        // The scheduler knows only the cluster state, so its best nodes are asked in turn. If none fits, the blocker of
        // the best one is reported.
        let mut first_reason = None;
        let nodes = scheduler.ranked_live(vm, from).into_iter().filter_map(|to| self.state.nodes.get(&to));
        for node in nodes.take(TARGETS_MAX) {
            let checked = self.check_target(vm, node, &storage::StorageMigrationOptions::default(), None).await;
            let Some(blocker) = checked.obstacles.into_iter().next() else { return Ok(node.id) };
            first_reason.get_or_insert(blocker.what);
        }
        Err(no_target(first_reason.unwrap_or_else(|| scheduler.explain_no_live_fit(vm, from))))
    }

    /// How draining `node` affects `vm`, whose secondary it is or becomes by a role swap, and the storage migrations
    /// needed.
    async fn drain_effect_on_pair(self, vm: &Vm, node: &Node) -> (String, Vec<VolumeMigratingWithVm>) {
        let state = self.state;
        let name = &vm.spec.name;
        // From this level on, the old secondary stays until its replacement has a complete copy.
        let stays_protected = state.level >= SUCCESSORS_SINCE;
        // A secondary needs replicas of all the VM's volumes. If no other node has them, they must migrate first.
        let has_candidate = candidate_has_replicas(state, vm);
        let replacement = if stays_protected && !has_candidate {
            secondary_candidates::plan_replacement(self, vm, node.id).await
        } else {
            None
        };

        let effect = match &replacement {
            Some((other, _)) => {
                format!("its replicas migrate to {}, and it stays until that node has a complete copy", other.name)
            }
            None if !has_candidate => {
                "no other node has its volumes or can take them, so the VM will be unprotected".into()
            }
            None if let Err(refusal) = state.check_any_pair_fits(vm) => {
                format!("the VM will be unprotected, because {refusal}")
            }
            None if stays_protected => "it stays until another node has a complete copy".into(),
            None => "the VM gets another one, and is unprotected until then".into(),
        };
        let verb = if vm.is_located_on(node.id) { "becomes" } else { "is" };
        let migrations = replacement.map(|(_, migrations)| migrations).unwrap_or_default();
        (format!("{} {verb} the secondary of VM {name}: {effect}", node.name), migrations)
    }
}

impl VmService {
    /// Checks that all VMs of a node except `without` could leave it now.
    pub(crate) async fn check_drainable(&self, name: &str, without: &[String]) -> Result<(), ApiError> {
        let plan = self.drain_plan(name).await?;
        let mut vms = Vec::new();
        let mut reasons = Vec::new();
        for step in &plan.steps {
            if let Some(reason) = &step.why_not
                && !without.contains(&step.vm)
            {
                vms.push(step.vm.clone());
                reasons.push(format!("VM {}: {reason}", step.vm));
            }
        }
        if vms.is_empty() {
            return Ok(());
        }

        let subjects = Subjects { nodes: vec![name.to_owned()], vms: vms.clone(), ..Subjects::default() };
        // A plan has advice only if the node is down.
        if !plan.todo.is_empty() {
            let vms = format_names("VM", vms.iter().map(String::as_str));
            return Err(ApiError::new(ErrorCode::NodeDown, format!("{name} is down, and cannot migrate {vms} away"))
                .about(subjects)
                .hint(plan.todo));
        }

        let flags: Vec<String> = vms.iter().map(|vm| format!("--without {vm}")).collect();
        let what = format!("{name} cannot be drained now: {}", reasons.join("; "));
        Err(ApiError::new(ErrorCode::MigrationBlocked, what).about(subjects).hint(format!(
            "nothing was started; remove the cause, stop the VM, or drain only the others: \
             `pollux node drain {name} {}`",
            flags.join(" ")
        )))
    }

    /// Plans where each VM of a node would go, and what its absence would cost. Changes nothing.
    pub(crate) async fn drain_plan(&self, name: &str) -> Result<DrainPlan, ApiError> {
        let state = self.cluster.current_state().await;
        let health = self.cluster.health().await;
        let node = find_node(&state, name)?;

        let mut scheduler = VmScheduler::new(&state, down_nodes(health.as_ref()));
        let mut steps = Vec::new();
        let is_secondary = |vm: &&Vm| vm.pair.as_ref().is_some_and(|pair| pair.secondary.node == node.id);
        let mut paired: Vec<&Vm> = state.vms.values().filter(is_secondary).collect();
        // VMs of high priority get the free memory first.
        for vm in by_priority(state.vms.values().filter(|vm| vm.is_located_on(node.id))) {
            // A VM that is already migrating, or queued for it, keeps its target.
            let to = match scheduler.destination(vm.id) {
                Some(to) => Ok(to),
                None => self.preflight_checker(&state, &health).choose_target(&scheduler, vm, node.id).await,
            };
            if let Ok(to) = to {
                // The next VMs are placed as if this one had migrated.
                scheduler.assign(vm, to);
                // Migrating to its secondary makes this node the secondary, and that role has to leave too.
                if state.migration_swaps_roles(vm, to) {
                    paired.push(vm);
                }
            }
            let (to, why_not) = match to {
                Ok(to) => (state.name_of(to).map(str::to_owned), None),
                Err(error) => (None, Some(error.message)),
            };
            let live = vm.phase.owner().is_some();
            steps.push(VmDrainPlanView { vm: vm.spec.name.clone(), to, live, why_not });
        }

        let fits = steps.iter().all(|step| step.why_not.is_none());
        let dead = !fits && down_nodes(health.as_ref()).contains(&node.id);
        let todo = if dead {
            let lost = dead_host_problems::removal_advice(&state, node.id, &node.name);
            format!("nothing was started; bring {name} back, and drain it then. {lost}")
        } else {
            String::new()
        };

        let mut pairs = Vec::new();
        for vm in paired {
            pairs.push(self.preflight_checker(&state, &health).drain_effect_on_pair(vm, node).await);
        }
        let mut notes = drain_warnings(&state, node, pairs);
        let interrupted = interrupted_vms(&state, node.id);
        if !interrupted.is_empty() {
            let vms = format_names("VM", interrupted.iter().map(String::as_str));
            notes.push(format!("{vms} cannot run while {name} is away, for lack of a disk"));
        }
        Ok(DrainPlan { node: node.name.clone(), fits, steps, notes, interrupted, todo })
    }

    pub(crate) async fn place_vm(&self, name: &str, request: SetVmAffinity) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?.id;
        let placement = placement(&state, request)?;
        self.healing.propose_if_safe(VmCommand::SetAffinity { vm, placement }.into()).await?;
        self.vm_view_by_name(name).await
    }

    /// Plans migrations that even out the load, and starts the first `request.begin` of them.
    pub(crate) async fn balance(&self, request: BalanceVmsRequest) -> Result<LoadBalancePlanView, ApiError> {
        let state = self.cluster.current_state().await;
        let health = self.cluster.health().await;
        let mut seen = self.healing.observations(&health);
        self.healing.add_storage_observations(&state, &self.healing.pool_reports(&state, &seen).await, &mut seen).await;
        let load = self.healing.measure_cpu(&state, &seen).await;
        let steps: Vec<BalanceStep> =
            Balancer::new(&state, &seen, &load, BalanceMode::Requested).take(BALANCE_MAX).collect();

        let node_name = |node| state.name_of(node).unwrap_or_default().to_owned();
        let mut steps_to_begin = request.begin as usize;
        let mut moves = Vec::new();
        for (position, step) in steps.into_iter().enumerate() {
            let Some(vm) = state.vms.get(&step.vm) else { continue };
            let mut planned = PlannedBalanceMigration {
                vm: vm.spec.name.clone(),
                from: node_name(step.from),
                to: node_name(step.to),
                operation: None,
                why: step.why,
                why_not: None,
            };
            if position < steps_to_begin {
                match self.migrate_vm(&planned.vm, MigrateVm::to(&planned.to)).await {
                    Ok(operation) => planned.operation = Some(operation.id),
                    Err(error) => {
                        planned.why_not = Some(error.message);
                        // The next migration may replace one that failed to start.
                        steps_to_begin += 1;
                    }
                }
            }
            moves.push(planned);
        }

        let mut operation = None;
        // With `finish`, the leader keeps balancing until no migration would help. Older nodes lack that entry.
        if request.finish
            && !moves.is_empty()
            && state.level >= HEALING_SINCE
            && let (_, ApplyOutcome::OperationAccepted(op)) = self.cluster.propose(Command::BeginBalance {}).await?
        {
            operation = Some(op.to_string());
        }
        Ok(LoadBalancePlanView { moves, operation })
    }
}

/// The VMs that run on other nodes, but need a disk that only `node` has.
fn interrupted_vms(state: &ClusterState, node: NodeId) -> Vec<String> {
    let elsewhere = state.vms.values().filter(|vm| vm.phase.owner().is_some() && !vm.is_located_on(node));
    elsewhere.filter(|vm| state.has_only_copy_of_a_disk(node, vm)).map(|vm| vm.spec.name.clone()).collect()
}

/// Warnings about the cluster while a node is offline, besides those for its VMs.
fn drain_warnings(state: &ClusterState, node: &Node, pairs: Vec<(String, Vec<VolumeMigratingWithVm>)>) -> Vec<String> {
    let name = &node.name;
    let mut warnings = Vec::new();
    for volume in state.volumes.values() {
        let mut in_sync_on = volume.in_sync.iter().filter_map(|id| state.node_of_replica(volume, *id));
        if state.shared_pool_of(volume).is_none() && in_sync_on.all(|host| host == node.id) {
            warnings.push(format!(
                "volume {} is in sync on {name} only: while {name} is away it cannot be used, unless it migrates \
                 with its VM",
                volume.name
            ));
        }
    }

    let mut migrations = Vec::new();
    for (effect, of_pair) in pairs {
        warnings.push(effect);
        migrations.extend(of_pair);
    }

    let loses_replica = |volume: &&Volume| {
        // A volume with one in-sync replica was reported above, and a replica that migrates away is not missed.
        volume.in_sync.len() > 1
            && volume.in_sync.iter().any(|id| state.node_of_replica(volume, *id) == Some(node.id))
            && migrations.iter().all(|migration| migration.volume != volume.id)
    };
    let degraded: Vec<&str> = state.volumes.values().filter(loses_replica).map(|volume| volume.name.as_str()).collect();
    if !degraded.is_empty() {
        let volumes = degraded.join(", ");
        warnings.push(format!(
            "while {name} is away, these volumes have one replica less; it catches up afterwards: {volumes}"
        ));
    }

    // Three voters are the fewest that survive a failure. Incarnation 0 means that a daemon has never started.
    let remains = |other: &&Node| other.id != node.id && other.drain.is_none() && other.incarnation.0 > 0;
    if state.nodes.values().filter(remains).count() < 3 {
        warnings.push(format!("while {name} is away, the loss of one more node makes changes impossible"));
    }
    warnings
}
