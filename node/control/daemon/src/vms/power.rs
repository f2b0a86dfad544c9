//! Starts and stops VMs.

use pollux_api::{ApiError, ErrorCode, StartVm, StopVm, VmView};
use pollux_state::{
    ClusterState, Command, VmCommand,
    id::NodeId,
    placement::{PlacementBlockerKind, VmScheduler},
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase},
};

use crate::{
    monitoring::problems::lost_host,
    name_lookup::{find_schedulable_host, find_vm},
    peers::rpc::ask,
    services::VmService,
    vms::migration_preflight::TARGETS_MAX,
};

/// The refusals of a start that another host might not meet with.
const LACKS_ROOM: [ErrorCode; 3] =
    [ErrorCode::InsufficientMemory, ErrorCode::ProtectionAtRisk, ErrorCode::HostIncompatible];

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

        if wanted.is_some() || vm.phase.owner().is_some() {
            self.start_on(vm, wanted).await?;
        } else {
            self.start_on_best_host(&state, vm, request.any_node).await?;
        }
        self.vm_view_by_name(name).await
    }

    /// Starts a stopped VM at its home, unless a drain or a partner keeps it from there. With `any_node`, it also
    /// leaves a home that is down or has no room for it.
    async fn start_on_best_host(&self, state: &ClusterState, vm: &Vm, any_node: bool) -> Result<(), ApiError> {
        let home = state.nodes.get(&vm.home);
        let is_drained = home.is_some_and(|home| home.drain.is_some());
        let is_partner = |other: &Vm| {
            let rules = &other.placement;
            let partners = || rules.apart_from.iter().chain(&rules.together_with);
            partners().any(|partner| other.id == vm.id || *partner == vm.id)
        };
        let mut others = Vec::new();
        let mut must_leave = false;
        if is_drained || any_node || state.vms.values().any(is_partner) {
            let scheduler = VmScheduler::new(state, self.cluster.down_nodes().await);
            others = scheduler.ranked(vm.into(), Some(vm.home));
            others.truncate(TARGETS_MAX);
            let blockers = home.map(|home| scheduler.blockers(vm.into(), home)).unwrap_or_default();
            must_leave = blockers.iter().any(|blocker| {
                use PlacementBlockerKind::{Apart, Drain, Peer, Together};
                matches!(blocker.kind, Drain | Apart | Together) || (any_node && blocker.kind == Peer)
            });
        }

        let mut others = others.into_iter();
        let first = if must_leave { others.next() } else { None };
        // An unprotected VM would wait until its home is back. The leader finds another host for a protected one.
        if vm.protection == Protection::None && !(any_node && first.is_some()) {
            self.check_home_is_up(state, vm).await?;
        }
        let started = self.start_on(vm, first).await;

        let lacks_room = |error: &ApiError| LACKS_ROOM.contains(&error.code);
        if any_node && started.as_ref().is_err_and(lacks_room) {
            for other in others {
                let started = self.start_on(vm, Some(other)).await;
                if !started.as_ref().is_err_and(lacks_room) {
                    return started;
                }
            }
        }
        started
    }

    /// Commits the start. `None` leaves the VM's home as it is.
    async fn start_on(&self, vm: &Vm, home: Option<NodeId>) -> Result<(), ApiError> {
        // Refuses a node that lacks something for which a start does not wait, such as memory or the CPU model. A VM
        // that is not stopped has no start to check.
        if matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) {
            crate::vms::migration_preflight::check_startable(self, &vm.spec, home.unwrap_or(vm.home)).await?;
        }
        let start = VmCommand::SetDesired { vm: vm.id, desired: DesiredVmState::Running, home };
        self.healing.propose_if_safe(start.into()).await.map(drop)
    }

    pub(crate) async fn stop_vm(&self, name: &str, request: StopVm) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        if !request.force {
            self.check_nvram_saved(vm).await?;
        }
        let desired = DesiredVmState::Stopped { force: request.force };
        self.cluster.propose(Command::Vm(VmCommand::SetDesired { vm: vm.id, desired, home: None })).await?;
        self.vm_view_by_name(name).await
    }

    /// Refuses to end a guest that has the only copy of changes to its UEFI variables or its TPM.
    pub(super) async fn check_nvram_saved(&self, vm: &Vm) -> Result<(), ApiError> {
        let has_nvram = vm.spec.firmware().is_some() || vm.spec.tpm().is_some();
        let Some(owner) = vm.phase.owner().filter(|_| has_nvram) else { return Ok(()) };
        let status = self.peers.query(owner.node, ask::VmStatus(vm.id)).await;
        let Some(why) = status.and_then(|status| status.unsaved) else { return Ok(()) };

        let name = &vm.spec.name;
        let message = format!("VM {name} would lose changes of its firmware variables or TPM state: {why}");
        let hint = "nothing was changed; fix the cause, or migrate the VM. To lose them, add --force";
        Err(ApiError::new(ErrorCode::DataLossRisk, message).vm(name).hint(hint))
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
