//! Faults on purpose in the API: permission, orders to nodes, and the end of all.
//!
//! The log decides whether a fault may begin ([`pollux_state::chaos`]); its node asks for that itself ([`breaking`]). So no
//! message between daemons can break a node that nobody has given free.

mod away;
mod breaking;
mod effects;
mod forecast;
mod guard;
mod process;
mod reset;
mod target;

use std::collections::BTreeSet;

use pollux_agent::host_ms;
use pollux_api::{
    AbortFaults, AllowFaults, ApiError, ChaosView, ErrorCode, FaultForecast, FaultKind, FaultView, InjectFault,
    PermissionView, Problem, ProblemCode,
};
use pollux_http::Chaos;
use pollux_state::{
    ChaosCommand, ClusterState, Refusal, UnixMs,
    chaos::{self, Fault, FaultRefusal, Permission},
    id::{NodeId, OpId},
    node::Node,
};

use self::target::Target;
use super::forward;
use crate::{
    api::{Api, refused},
    lookup::node_named,
    question::{FaultOrder, ask},
};

pub(crate) use away::stay_away;
pub(crate) use breaking::{begin_here, suffer};
pub(crate) use effects::check as can_break;

impl Chaos for Api {
    async fn chaos(&self) -> Result<ChaosView, ApiError> {
        let state = self.state().await;
        Ok(view(&state, host_ms()))
    }

    async fn allow_faults(&self, request: AllowFaults) -> Result<ChaosView, ApiError> {
        let state = self.state().await;
        let nodes = nodes(&state, &request)?;
        let kinds: BTreeSet<chaos::FaultKind> = match &*request.faults {
            [] => chaos::FaultKind::ALL.into_iter().filter(|kind| !kind.is_only_by_name()).collect(),
            faults => faults.iter().copied().map(kind).collect(),
        };
        let until = host_ms().saturating_add(request.for_s.saturating_mul(1_000));
        let AllowFaults { at_most: count, operator, .. } = request;
        self.propose(ChaosCommand::AllowFaults { until, nodes, kinds, count, operator }.into()).await?;
        Ok(view(&self.applied(), host_ms()))
    }

    async fn forecast_fault(&self, request: InjectFault) -> Result<FaultForecast, ApiError> {
        let state = self.state().await;
        let target = Target::of(&state, &request)?;
        let mut told = self.weigh(&state, target, &request).await?;
        // Without a permission it would be refused for that reason first; here the others are asked for.
        let permission = state.chaos.permission_at(host_ms()).map_or(OpId([0; 16]), |permission| permission.id);
        // A node that does not answer is a problem of the cluster already.
        let asked = ask::CanBreak(order(&state, target, &request, permission)?);
        let answer = forward::ask(&self.0, target.node.id, asked).await;
        told.impossible = answer.and_then(Result::err).map(|why| Problem {
            subjects: *why.subjects,
            ..Problem::new(ProblemCode::FaultImpossible, why.message, why.todo)
        });
        Ok(told)
    }

    async fn inject_fault(&self, request: InjectFault) -> Result<FaultView, ApiError> {
        let state = self.state().await;
        let target = Target::of(&state, &request)?;
        let permission = state.chaos.permission_at(host_ms());
        let permission = permission.ok_or_else(|| refused(&Refusal::Fault(FaultRefusal::NotAllowed)))?.id;
        self.may_break(&state, target, &request).await?;
        let order = order(&state, target, &request, permission)?;
        forward::inject(&self.0, target.node.id, order).await
    }

    async fn abort_faults(&self, request: AbortFaults) -> Result<ChaosView, ApiError> {
        // The log may be out of reach because of that very fault.
        self.0.faults.abort();
        self.propose(ChaosCommand::AbortFaults { operator: request.operator }.into()).await?;
        Ok(view(&self.applied(), host_ms()))
    }
}

/// The order to the node that is to break.
fn order(
    state: &ClusterState,
    target: Target<'_>,
    request: &InjectFault,
    permission: OpId,
) -> Result<FaultOrder, ApiError> {
    let peers = request.peers.iter().map(|name| node_named(state, name).map(|node| node.id));
    let kind = kind(request.fault);
    Ok(FaultOrder {
        permission,
        kind,
        ms: kind.takes_ms_max().unwrap_or(request.for_ms),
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
fn nodes(state: &ClusterState, request: &AllowFaults) -> Result<BTreeSet<NodeId>, ApiError> {
    let AllowFaults { nodes, labels, .. } = request;
    if nodes.is_empty() && labels.is_empty() {
        return Ok(state.nodes.keys().copied().collect());
    }
    let labelled = |node: &&Node| !labels.is_empty() && labels.iter().all(|label| node.labels.contains(label));
    let labelled: BTreeSet<NodeId> = state.nodes.values().filter(labelled).map(|node| node.id).collect();
    if labelled.is_empty() && !labels.is_empty() {
        return Err(ApiError::new(ErrorCode::NodeNotFound, format!("no node is labelled {}", labels.join(" and ")))
            .todo("see `pollux node show`; label one with `pollux node set NODE --label LABEL`"));
    }
    let named = nodes.iter().map(|name| node_named(state, name).map(|node| node.id));
    named.chain(labelled.into_iter().map(Ok)).collect()
}

fn view(state: &ClusterState, now: UnixMs) -> ChaosView {
    let permission = |permission: &Permission| PermissionView {
        operator: permission.operator.clone(),
        since: permission.since,
        until: permission.until,
        nodes: permission.nodes.iter().map(|node| state.node_name(*node)).collect(),
        faults: permission.kinds.iter().copied().map(shown).collect(),
        left: permission.left,
    };
    ChaosView {
        permission: state.chaos.permission_at(now).map(permission),
        fault: state.chaos.keeps_away(now).map(|fault| fault_view(state, fault)),
    }
}

fn fault_view(state: &ClusterState, fault: &Fault) -> FaultView {
    FaultView {
        node: state.node_name(fault.node),
        fault: shown(fault.kind),
        vm: fault.vm.and_then(|vm| state.vms.get(&vm)).map(|vm| vm.spec.name.clone()),
        since: fault.since,
        until: fault.until,
        operator: fault.operator.clone(),
        aborted: fault.aborted,
        text: fault.told(),
    }
}

/// A kind of fault, for the log.
fn kind(of_api: FaultKind) -> chaos::FaultKind {
    match of_api {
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
    }
}

/// The same for the API.
fn shown(of_log: chaos::FaultKind) -> FaultKind {
    match of_log {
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
    }
}
