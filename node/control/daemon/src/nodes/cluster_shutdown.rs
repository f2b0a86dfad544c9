//! The shutdown of the whole cluster as users see it: its API and its problems.

use pollux_api::{ApiError, Blocker, ClusterShutdownView, ErrorCode, Problem, ProblemCode};
use pollux_state::{
    ClusterState, Command,
    shutdown::{ShutdownPhase, ShutdownReason},
    vm::{Vm, VmPlacementPriority},
};

use crate::{name_list_format::format_names, services::NodeService};

const REQUESTED_ADVICE: &str = "the VMs start when all hosts have restarted, or five minutes after half of them have. To \
    start them now: `pollux cluster start`";
const QUORUM_ADVICE: &str = "start the hosts again; the VMs start when a majority of the voters is back";

impl NodeService {
    pub(crate) async fn cluster_shutdown(&self) -> Result<ClusterShutdownView, ApiError> {
        Ok(self.shutdown_view().await)
    }

    pub(crate) async fn shut_down_cluster(&self) -> Result<ClusterShutdownView, ApiError> {
        self.cluster.propose(Command::ShutDownCluster {}).await?;
        Ok(self.shutdown_view().await)
    }

    pub(crate) async fn start_cluster(&self) -> Result<ClusterShutdownView, ApiError> {
        self.end_shutdown().await?;
        Ok(self.shutdown_view().await)
    }

    /// The progress of a cluster shutdown: the VMs that still have an owner, and the hosts that have yet to restart.
    pub(crate) async fn shutdown_view(&self) -> ClusterShutdownView {
        let down = self.cluster.down_nodes().await;
        let state = self.cluster.applied();

        let mut running = Vec::new();
        let mut unreachable = Vec::new();
        for vm in state.vms.values() {
            match vm.phase.owner() {
                Some(owner) if down.contains(&owner.node) => unreachable.push(vm.spec.name.clone()),
                Some(_) => running.push(vm.spec.name.clone()),
                None => {}
            }
        }
        ClusterShutdownView {
            shut_down: state.shutdowns.is_cluster_stopping(),
            starting: matches!(state.shutdowns.phase(), Some(ShutdownPhase::Starting { .. })),
            running,
            unreachable,
            awaited_hosts: awaited_hosts(&state).into_iter().map(str::to_owned).collect(),
        }
    }

    /// Ends a shutdown that a user has requested, if there is one.
    pub(crate) async fn end_shutdown(&self) -> Result<(), ApiError> {
        let state = self.cluster.current_state().await;
        let Some(shutdown) = &state.shutdowns.cluster else { return Ok(()) };
        match shutdown.phase {
            ShutdownPhase::Requested { .. } => {
                // VMs of high priority start first, and the leader continues with the others. `expected_phase_id` makes
                // the log refuse this if the shutdown has changed meanwhile.
                let command =
                    Command::ResumeVms { expected_phase_id: shutdown.id, priority: Some(VmPlacementPriority::High) };
                self.cluster.propose(command).await.map(drop)
            }
            // No user asked for this one: voters are exiting, and the VMs would lose the quorum that they need.
            ShutdownPhase::QuorumEnding => {
                let message = "the VMs cannot start: a majority of the voters is down or shutting down";
                Err(ApiError::new(ErrorCode::FailedPrecondition, message).hint(QUORUM_ADVICE))
            }
            ShutdownPhase::Starting { .. } => Ok(()),
        }
    }
}

fn awaited_hosts(state: &ClusterState) -> Vec<&str> {
    let Some(ShutdownPhase::Requested { hosts, restarted }) = state.shutdowns.phase() else { return Vec::new() };
    hosts.difference(restarted).filter_map(|host| state.name_of(*host)).collect()
}

/// The problem of a cluster that is shut down.
pub(crate) fn problem(state: &ClusterState) -> Option<Problem> {
    match state.shutdowns.phase()? {
        ShutdownPhase::Requested { .. } => {
            let awaited = awaited_hosts(state);
            let mut what = "a user has shut down the cluster".to_owned();
            if !awaited.is_empty() {
                what += &format!("; not restarted yet: {}", format_names("host", awaited));
            }
            Some(Problem::new(ProblemCode::ShutDown, what, REQUESTED_ADVICE))
        }
        ShutdownPhase::QuorumEnding => {
            let what = "the VMs that need a quorum are shut down, because too many voters are down or shutting down";
            Some(Problem::new(ProblemCode::ShutDown, what, QUORUM_ADVICE))
        }
        ShutdownPhase::Starting { .. } => None,
    }
}

/// The problem of a VM that a shutdown keeps off.
pub(crate) fn vm_problem(state: &ClusterState, vm: &Vm) -> Option<Problem> {
    let (why, todo) = match state.shutdown_reason(vm)? {
        ShutdownReason::Requested => ("a user has shut down the cluster".to_owned(), REQUESTED_ADVICE.to_owned()),
        ShutdownReason::QuorumEnding => {
            ("too many voters are down or shutting down".to_owned(), QUORUM_ADVICE.to_owned())
        }
        ShutdownReason::PairExiting => {
            ("its primary and its secondary are shutting down".to_owned(), "none: it then starts again".to_owned())
        }
        ShutdownReason::DiskExiting(node) => {
            let host = state.node_name(node);
            let todo = format!("start {host} again. If it is permanently lost, see `pollux cluster status`");
            (format!("it needs a disk on {host}, which was shut down"), todo)
        }
    };
    let name = &vm.spec.name;
    Some(Problem::new(ProblemCode::ShutDown, format!("VM {name} has to stay off: {why}"), todo).vms([name]))
}

/// The shutdown that a new VM waits for.
pub(crate) fn blocker(state: &ClusterState, name: &str) -> Option<Blocker> {
    let problem = vm_problem(state, state.vm_named(name)?)?;
    Some(Blocker::new("phase", format!("{}; {}", problem.what, problem.todo)))
}

/// Refuses to start a VM that a shutdown keeps off.
pub(crate) fn check_startable(state: &ClusterState, vm: &Vm) -> Result<(), ApiError> {
    match vm_problem(state, vm) {
        Some(Problem { what, todo, subjects, .. }) => {
            Err(ApiError::new(ErrorCode::FailedPrecondition, what).about(subjects).hint(todo))
        }
        None => Ok(()),
    }
}
