//! Starts and stops VMs.

use pollux_api::{ApiError, ErrorCode, StartVm, StopVm, VmView};
use pollux_state::{
    ClusterState, Command, VmCommand,
    placement::VmScheduler,
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase},
};

use crate::{
    monitoring::problems::lost_host,
    name_lookup::{find_schedulable_host, find_vm},
    services::VmService,
};

impl VmService {
    /// Commits that a VM should run, on the requested node or else at its home. That node then starts it.
    pub(crate) async fn start_vm(&self, name: &str, request: StartVm) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        let wanted = request.node.as_deref().map(|name| find_schedulable_host(&state, name)).transpose()?;

        // A VM whose owner is down may still run there, so it cannot simply start elsewhere. The error has the remedy.
        if wanted.is_some_and(|node| node != vm.home) {
            let down = self.cluster.down_nodes().await;
            if let Some(problem) = lost_host(&state, vm, &down) {
                return Err(ApiError::new(ErrorCode::NodeDown, problem.what)
                    .about(problem.subjects)
                    .hint(problem.todo));
            }
        }
        // A shutdown of the cluster, or of hosts that the VM needs, keeps it off.
        crate::nodes::cluster_shutdown::check_startable(&state, vm)?;
        let starts_at_home = wanted.is_none() && vm.phase.owner().is_none();
        // A drained node accepts no VMs, so the VM gets a new home.
        // `None` leaves the home as it is.
        let home_is_drained = state.nodes.get(&vm.home).is_some_and(|node| node.drain.is_some());
        let mut home = wanted;
        if starts_at_home && (home_is_drained || request.any_node) {
            let down = self.cluster.down_nodes().await;
            if home_is_drained || down.contains(&vm.home) {
                home = VmScheduler::new(&state, down).best_node(vm.into(), None);
            }
        }
        // An unprotected VM would wait until its home is back. The leader finds another host for a protected one.
        let has_other_home = request.any_node && home.is_some();
        if starts_at_home && vm.protection == Protection::None && !has_other_home {
            self.check_home_is_up(&state, vm).await?;
        }

        // Refuses a node that lacks something for which a start does not wait, such as memory or the CPU model. A VM
        // that is not stopped has no start to check.
        if matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) {
            crate::vms::migration_preflight::check_startable(self, &vm.spec, home.unwrap_or(vm.home)).await?;
        }

        let start = VmCommand::SetDesired { vm: vm.id, desired: DesiredVmState::Running, home };
        self.healing.propose_if_safe(start.into()).await?;
        self.vm_view_by_name(name).await
    }

    pub(crate) async fn stop_vm(&self, name: &str, request: StopVm) -> Result<VmView, ApiError> {
        let vm = find_vm(&*self.cluster.current_state().await, name)?.id;
        let desired = DesiredVmState::Stopped { force: request.force };
        self.cluster.propose(Command::Vm(VmCommand::SetDesired { vm, desired, home: None })).await?;
        self.vm_view_by_name(name).await
    }

    /// Refuses to start a stopped VM on a home that is down, and suggests another node.
    async fn check_home_is_up(&self, state: &ClusterState, vm: &Vm) -> Result<(), ApiError> {
        let down = self.cluster.down_nodes().await;
        if !down.contains(&vm.home) {
            return Ok(());
        }

        let name = &vm.spec.name;
        let home = state.name_of(vm.home).unwrap_or_default();
        let best = VmScheduler::new(state, down).best_node(vm.into(), None);
        let best = best.and_then(|node| state.name_of(node)).unwrap_or("NODE");
        Err(ApiError::new(ErrorCode::NodeDown, format!("VM {name} would start on {home}, which is down"))
            .vm(name)
            .node(home)
            .hint(format!("start it on another node: `pollux vm start {name} --node {best}`")))
    }
}
