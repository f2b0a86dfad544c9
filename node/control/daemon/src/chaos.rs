//! The fault injection API: permission, requests to nodes, and abort.
//!
//! A fault begins only once it is committed ([`pollux_state::chaos`]), and the affected node proposes that itself. So
//! no RPC can inject a fault without a permission.

mod apply_fault;
mod daemon_process_faults;
mod forecast;
mod injector;
mod restart_delay;
mod safety_check;
mod sysrq_host_reset;
mod target;

use std::collections::BTreeSet;

use pollux_api::{
    AbortChaosRequest, AllowFaults, ApiError, ChaosPermissionView, ChaosView, ErrorCode, FaultForecast, FaultKind,
    FaultView, InjectFault, Problem, ProblemCode,
};
use pollux_http::Chaos;
use pollux_stamps::host_ms;
use pollux_state::{
    ChaosCommand, ClusterState, Refusal, UnixMs,
    chaos::{self, FaultInjectionPermission, FaultRefusal, InjectedFault},
    id::{NodeId, OpId},
    node::Node,
};

use self::target::FaultTarget;
use crate::{
    api_errors::refusal_error,
    name_lookup::find_node,
    peers::rpc::{InjectFaultRpcRequest, ask},
    services::ChaosService,
};

pub(crate) use apply_fault::check_injectable;
pub(crate) use injector::{inject_local, run_injector};
pub(crate) use restart_delay::delay_startup;

impl Chaos for ChaosService {
    async fn chaos(&self) -> Result<ChaosView, ApiError> {
        let state = self.cluster.current_state().await;
        Ok(view(&state, host_ms()))
    }

    /// Commits a time-limited permission to inject faults. Without one, the log accepts no fault.
    async fn allow_faults(&self, request: AllowFaults) -> Result<ChaosView, ApiError> {
        let state = self.cluster.current_state().await;
        let nodes = permitted_nodes(&state, &request)?;
        let kinds: BTreeSet<chaos::FaultKind> = match &*request.faults {
            [] => chaos::FaultKind::ALL.into_iter().filter(|kind| !kind.is_opt_in()).collect(),
            faults => faults.iter().copied().map(kind_from_api).collect(),
        };
        // This is the host's clock, because an injected clock fault shifts the daemon's.
        let until = host_ms().saturating_add(request.for_s.saturating_mul(1_000));
        let AllowFaults { at_most: count, operator, .. } = request;
        self.cluster.propose(ChaosCommand::AllowFaults { until, nodes, kinds, count, operator }.into()).await?;
        Ok(view(&self.cluster.applied(), host_ms()))
    }

    /// Predicts what a fault would do to each VM, and reports what would prevent it. Injects nothing.
    async fn forecast_fault(&self, request: InjectFault) -> Result<FaultForecast, ApiError> {
        let state = self.cluster.current_state().await;
        let target = FaultTarget::resolve(&state, &request)?;
        let mut prediction = self.assess_fault(&state, target, &request).await?;

        // A missing permission would mask the other reasons, which are the ones wanted here.
        let permission = state.chaos.permission_at(host_ms()).map_or(OpId([0; 16]), |permission| permission.id);
        // An unresponsive node is already reported as a cluster problem.
        let rpc = ask::CheckFault(fault_request(&state, target, &request, permission)?);
        let response = self.peers.query(target.node.id, rpc).await;
        prediction.impossible = response.and_then(Result::err).map(|error| Problem {
            subjects: *error.subjects,
            ..Problem::new(ProblemCode::FaultImpossible, error.message, error.todo)
        });
        Ok(prediction)
    }

    /// Injects a fault, if a permission is in force and the user has accepted every problem that it meets or causes.
    async fn inject_fault(&self, request: InjectFault) -> Result<FaultView, ApiError> {
        let state = self.cluster.current_state().await;
        let target = FaultTarget::resolve(&state, &request)?;
        let Some(permission) = state.chaos.permission_at(host_ms()) else {
            return Err(refusal_error(&Refusal::Fault(FaultRefusal::NotAllowed)));
        };
        let forecast = self.assess_fault(&state, target, &request).await?;
        safety_check::check_safety(forecast)?;

        let order = fault_request(&state, target, &request, permission.id)?;
        // The affected node proposes the fault itself, so no RPC can cause one that the log has not accepted.
        self.peers.inject_fault(target.node.id, order).await
    }

    async fn abort_faults(&self, request: AbortChaosRequest) -> Result<ChaosView, ApiError> {
        // The fault itself may make the log unreachable.
        self.active_fault.abort();
        self.cluster.propose(ChaosCommand::AbortFaults { operator: request.operator }.into()).await?;
        Ok(view(&self.cluster.applied(), host_ms()))
    }
}

/// Builds the request for the target node.
fn fault_request(
    state: &ClusterState,
    target: FaultTarget<'_>,
    request: &InjectFault,
    permission: OpId,
) -> Result<InjectFaultRpcRequest, ApiError> {
    let peers = request.peers.iter().map(|name| find_node(state, name).map(|node| node.id));
    let kind = kind_from_api(request.fault);
    Ok(InjectFaultRpcRequest {
        permission,
        kind,
        // A one-shot fault, such as a restart, has no duration to choose. It gets the longest time that it may take.
        ms: kind.one_shot_ms_max().unwrap_or(request.for_ms),
        vm: target.vm.map(|vm| vm.id),
        peers: peers.collect::<Result<_, _>>()?,
        way: request.way,
        delay_ms: request.delay_ms,
        loss_percent: request.loss_percent,
        storage: request.storage,
        ahead_ms: request.ahead_ms,
        restarted_by_caller: request.restarted_by_caller,
    })
}

/// The nodes that a permission is for.
fn permitted_nodes(state: &ClusterState, request: &AllowFaults) -> Result<BTreeSet<NodeId>, ApiError> {
    let AllowFaults { nodes, labels, .. } = request;
    // A request that selects nothing covers all nodes. Otherwise it covers the named ones, and those with all labels.
    if nodes.is_empty() && labels.is_empty() {
        return Ok(state.nodes.keys().copied().collect());
    }

    let mut permitted = BTreeSet::new();
    if !labels.is_empty() {
        let has_labels = |node: &&Node| labels.iter().all(|label| node.labels.contains(label));
        permitted.extend(state.nodes.values().filter(has_labels).map(|node| node.id));
        if permitted.is_empty() {
            let message = format!("no node is labelled {}", labels.join(" and "));
            return Err(ApiError::new(ErrorCode::NodeNotFound, message)
                .hint("see `pollux node show`; label one with `pollux node set NODE --label LABEL`"));
        }
    }
    for name in nodes {
        permitted.insert(find_node(state, name)?.id);
    }
    Ok(permitted)
}

/// The permission that is in force at `now`, and the fault that still blocks new ones.
fn view(state: &ClusterState, now: UnixMs) -> ChaosView {
    let permission = |permission: &FaultInjectionPermission| ChaosPermissionView {
        operator: permission.operator.clone(),
        since: permission.since,
        until: permission.until,
        nodes: permission.nodes.iter().map(|node| state.node_name(*node)).collect(),
        faults: permission.kinds.iter().copied().map(kind_to_api).collect(),
        left: permission.faults_left,
    };
    ChaosView {
        permission: state.chaos.permission_at(now).map(permission),
        fault: state.chaos.blocking_fault(now).map(|fault| fault_view(state, fault)),
    }
}

fn fault_view(state: &ClusterState, fault: &InjectedFault) -> FaultView {
    FaultView {
        node: state.node_name(fault.node),
        fault: kind_to_api(fault.kind),
        vm: fault.vm.and_then(|vm| state.vms.get(&vm)).map(|vm| vm.spec.name.clone()),
        since: fault.since,
        until: fault.until,
        operator: fault.operator.clone(),
        aborted: fault.aborted,
        text: fault.describe(),
    }
}

fn kind_from_api(value: FaultKind) -> chaos::FaultKind {
    match value {
        FaultKind::Kill => chaos::FaultKind::Kill,
        FaultKind::KillVm => chaos::FaultKind::KillVm,
        FaultKind::Pause => chaos::FaultKind::Pause,
        FaultKind::Restart => chaos::FaultKind::Restart,
        FaultKind::Cut => chaos::FaultKind::Cut,
        FaultKind::Slow => chaos::FaultKind::Slow,
        FaultKind::Lose => chaos::FaultKind::Lose,
        FaultKind::Full => chaos::FaultKind::Full,
        FaultKind::IoError => chaos::FaultKind::IoError,
        FaultKind::IoSlow => chaos::FaultKind::IoSlow,
        FaultKind::Clock => chaos::FaultKind::Clock,
        FaultKind::Reset => chaos::FaultKind::Reset,
        FaultKind::Crash => chaos::FaultKind::Crash,
    }
}

fn kind_to_api(value: chaos::FaultKind) -> FaultKind {
    match value {
        chaos::FaultKind::Kill => FaultKind::Kill,
        chaos::FaultKind::KillVm => FaultKind::KillVm,
        chaos::FaultKind::Pause => FaultKind::Pause,
        chaos::FaultKind::Restart => FaultKind::Restart,
        chaos::FaultKind::Cut => FaultKind::Cut,
        chaos::FaultKind::Slow => FaultKind::Slow,
        chaos::FaultKind::Lose => FaultKind::Lose,
        chaos::FaultKind::Full => FaultKind::Full,
        chaos::FaultKind::IoError => FaultKind::IoError,
        chaos::FaultKind::IoSlow => FaultKind::IoSlow,
        chaos::FaultKind::Clock => FaultKind::Clock,
        chaos::FaultKind::Reset => FaultKind::Reset,
        chaos::FaultKind::Crash => FaultKind::Crash,
    }
}
