//! A VM's current status, and the explanation of its placement.

use pollux_api::{ApiError, EventView, PlacementExplanationView, Problem, RECENT_EVENTS_MAX, VmView};
use pollux_pools::PoolUsage;
use pollux_state::{ClusterState, placement::Rehearsal, vm::Vm};

use crate::{
    cluster_handle::{DownNodes, down_nodes},
    healing::exposure::with_exposure,
    healing::rehearsal,
    monitoring::problems::{at_risk, lost_host_in, on_faulty_host},
    name_lookup::find_vm,
    peers::{rpc::VmRuntimeStatus, status_queries::StatusQuery},
    services::VmService,
    storage,
    views::ApiViewBuilder,
    visibility,
    vms::explain_placement,
};

impl VmService {
    /// Explains why a VM is where it is, where else it could run, and what is wrong with it (`pollux vm why`).
    pub(crate) async fn why_vm(&self, name: &str) -> Result<PlacementExplanationView, ApiError> {
        let state = self.cluster.current_state().await;
        let health = self.cluster.health().await;
        let vm = find_vm(&state, name)?;

        // `held` is a reason why the VM cannot migrate to any node now.
        let (nodes, held) = explain_placement::candidates(self.preflight_checker(&state, &health), vm).await;
        let last_move = match state.last_migration(vm.id) {
            Some(operation) => Some(self.operations.operation_view(&state, operation).await),
            None => None,
        };
        let status = self.cluster.consensus.status();
        let builder = ApiViewBuilder { state: &state, consensus: &status, health: None };
        let because = explain_placement::placement_event(&state, vm).map(|event| builder.event(event));
        let lately = recent_events(&builder, vm);

        let down = down_nodes(health.as_ref());
        // The leader's healing plans are not in the log, so they are computed again from the same observations.
        let mut seen = self.healing.observations(&health);
        let (rehearsal, pools) = self.healing.rehearse(&state, &seen).await?;
        self.healing.add_storage_observations(&state, &pools, &mut seen).await;
        let planned = state.clone();
        let mut healing =
            pollux_http::blocking(move || crate::healing::status::healing_status(&planned, &seen).tasks).await?;
        healing.retain(|task| task.vm.as_ref() == Some(&vm.spec.name));

        let mut troubles = vm_problems(&state, vm, &down, &pools, &rehearsal);
        if let Some(owner) = vm.phase.owner()
            && !vm.spec.disks.is_empty()
        {
            // A guest that cannot boot from its disks waits in its firmware. Only its console shows that.
            let output = self.peers.console_log(owner.node, vm.id, 0).await;
            troubles.extend(output.and_then(|log| explain_placement::boot_failure(&vm.spec.name, &log.bytes)));
        }

        let view = with_exposure(self.vm_view(&state, vm).await, rehearsal.exposed_vms().contains(&vm.id));
        troubles.extend(crate::vms::guard_drops::problems(&view.guard_drops));

        Ok(PlacementExplanationView {
            vm: view,
            because,
            last_move,
            held,
            nodes,
            troubles,
            healing,
            recent_wait: None,
            worst_wait: None,
            lately,
        })
    }

    async fn vm_view(&self, state: &ClusterState, vm: &Vm) -> VmView {
        let live = StatusQuery::of_vms([vm]).send(&self.peers).await.remove(&vm.id);
        let runtime = live.unwrap_or_else(|| VmRuntimeStatus::unreported(vm));
        let status = self.cluster.consensus.status();
        ApiViewBuilder { state, consensus: &status, health: None }.vm(vm, runtime)
    }

    /// A VM, with the outcome of the rehearsal.
    pub(crate) async fn show_vm(&self, name: &str) -> Result<VmView, ApiError> {
        let state = self.cluster.applied();
        let vm = find_vm(&state, name)?;
        let ids = [vm.id];
        let (view, exposed) = tokio::join!(self.vm_view(&state, vm), self.healing.exposed_vms(&state, &ids));
        Ok(with_exposure(view, exposed?.contains(&vm.id)))
    }

    /// A VM as the response to a change, which does not wait for all hosts.
    pub(crate) async fn vm_view_by_name(&self, name: &str) -> Result<VmView, ApiError> {
        let state = self.cluster.applied();
        Ok(self.vm_view(&state, find_vm(&state, name)?).await)
    }
}

/// The problems of a VM, of its volumes, of their pools and of its host that the caller may see.
fn vm_problems(
    state: &ClusterState,
    vm: &Vm,
    down: &DownNodes,
    reports: &[PoolUsage],
    rehearsal: &Rehearsal,
) -> Vec<Problem> {
    let pools = &storage::PoolReports::new(reports);
    let volumes = state.volumes_of(&vm.spec);
    let mut problems: Vec<Problem> =
        volumes.filter_map(|volume| storage::volume_problem(state, volume, down, pools)).collect();
    // Their advice may name any volume in the pool.
    if visibility::everything() {
        problems.extend(storage::pool_problems_of_vm(state, vm, reports));
    }

    // A host that is down or has an injected fault is the cause to report. Gaps in protection matter only otherwise.
    if let Some(of_host) = lost_host_in(state, vm, down, &rehearsal.present).or_else(|| on_faulty_host(state, vm, down))
    {
        problems.push(of_host);
    } else {
        problems.extend(at_risk(state, &[vm]));
        problems.extend(rehearsal::vm_problems(state, rehearsal, vm.id));
    }
    problems.extend(crate::nodes::cluster_shutdown::vm_problem(state, vm));

    // A user who is limited to tags must not learn of other VMs (safety rule 34).
    let names_no_other_vm = |problem: &Problem| problem.subjects.vms.iter().all(|name| *name == vm.spec.name);
    problems.retain(|problem| visibility::everything() || names_no_other_vm(problem));
    problems
}

/// The latest events about a VM that the caller may see, oldest first.
fn recent_events(builder: &ApiViewBuilder<'_>, vm: &Vm) -> Vec<EventView> {
    let visible = explain_placement::events(builder.state, vm).filter(|event| visibility::event(builder.state, event));
    let mut events: Vec<EventView> = visible.rev().take(RECENT_EVENTS_MAX).map(|event| builder.event(event)).collect();
    events.reverse();
    events
}
