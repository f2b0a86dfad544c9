//! Proposes and applies this node's injected faults, and reports when they end.
//!
//! ```text
//!   peer --Inject--> inject_local --BeginFault--> log    the fault begins if this commits in time
//!                    run_injector -- effects until the deadline or a committed abort
//!                      '------------- EndFault -> log    also for a fault left by an earlier incarnation
//! ```

use std::time::Duration;

use pollux_agent::DaemonUptimeClock;
use pollux_api::{ApiError, ErrorCode, FaultView};
use pollux_state::{
    AppliedState, ChaosCommand,
    chaos::{FaultKind, remaining_ms},
    id::OpId,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    apply_fault::{self, FaultApplyError},
    fault_view,
};
use crate::{jobs::LocalInjectedFault, peers::rpc::InjectFaultRpcRequest, services::ChaosService};

/// Delay before the fault begins, so that the caller still gets the response, in milliseconds.
const RESPONSE_GRACE_MS: u64 = 200;
/// Retry interval for reporting the end of a fault, in milliseconds.
const RETRY_MS: u64 = 1_000;

/// Begins a fault of this node once the log has accepted it.
pub(crate) async fn inject_local(service: &ChaosService, order: InjectFaultRpcRequest) -> Result<FaultView, ApiError> {
    apply_fault::check_injectable(service, &order).await?;

    let id = service.cluster.ids.next_id();
    let clock = DaemonUptimeClock::start();
    let InjectFaultRpcRequest { permission, kind, ms, vm, .. } = order;
    // The slot is taken before the proposal. Otherwise `run_injector` could see the committed fault, find it not in
    // force here, and end it. An early return frees the slot.
    let reserved = service.active_fault.reserve(id, order).ok_or_else(|| {
        ApiError::new(
            ErrorCode::FaultRejected,
            format!("{} already has an injected fault", service.cluster.identity.name()),
        )
        .node(service.cluster.identity.name())
        .hint("wait until it is over, or end it with `pollux chaos abort`")
    })?;

    let proposed_at = clock.now();
    service.cluster.propose_with_id(id, ChaosCommand::BeginFault { permission, kind, ms, vm }.into()).await?;

    // The duration counts from the proposal, on this node's monotonic clock. After a late reply, the log may already
    // allow a fault on another node (ADR 0032).
    let state = service.cluster.applied();
    let accepted = state.chaos.fault.as_ref().filter(|fault| fault.id == id);
    let Some((left, accepted)) = remaining_ms(ms, proposed_at, clock.now()).zip(accepted) else {
        let message = "the fault was committed too late, so nothing was injected";
        let hint = "see `pollux cluster status` for the reason why the log is slow, and repeat the request";
        return Err(ApiError::new(ErrorCode::FaultRejected, message).node(service.cluster.identity.name()).hint(hint));
    };
    // This wakes `run_injector`, which applies the fault until that deadline.
    reserved.begin(Instant::now() + Duration::from_millis(left));
    Ok(fault_view(&state, accepted))
}

/// Carries out the faults of this node, for as long as the daemon runs.
pub(crate) async fn run_injector(service: &ChaosService) {
    let mut local = service.active_fault.watch();
    let mut applied = service.cluster.consensus.watch();
    // Why the last fault could not be applied, until the log has been told. Empty if it was applied.
    let mut failure = String::new();
    loop {
        // Read the cluster state first: a fault is recorded locally before it is committed.
        let known = applied.borrow_and_update().state.chaos.fault.clone();
        let fault = local.borrow_and_update().clone();
        // A local fault gets its deadline once the log has accepted it. Until then it is only a reservation.
        if let Some(fault) = &fault
            && let Some(until) = fault.until
        {
            failure = match run_fault(service, fault, until).await {
                Ok(()) => String::new(),
                Err(error) => error.to_string(),
            };
            service.active_fault.clear();
            continue;
        }

        // The log has a fault of this node that is not in force here: it is over, belongs to an earlier incarnation, or
        // was committed too late.
        if fault.is_none()
            && let Some(known) = known
            && known.node == service.cluster.identity.node()
        {
            let end = ChaosCommand::EndFault { fault: known.id, failure: failure.clone() };
            match service.cluster.propose_for_index(end.into()).await {
                Ok(_) => failure.clear(),
                Err(error) => {
                    tracing::debug!(error = %error.message, "cannot commit the end of an injected fault yet");
                    sleep(Duration::from_millis(RETRY_MS)).await;
                }
            }
            continue;
        }

        tokio::select! {
            Ok(()) = local.changed() => {}
            Ok(()) = applied.changed() => {}
            else => return,
        }
    }
}

/// Returns when the fault has ended.
///
/// # Errors
/// It could not be applied.
async fn run_fault(service: &ChaosService, fault: &LocalInjectedFault, until: Instant) -> Result<(), FaultApplyError> {
    tokio::select! {
        // The fault may kill or isolate this node, so the response to the request gets time to leave first.
        () = sleep(Duration::from_millis(RESPONSE_GRACE_MS)) => {}
        () = wait_aborted(service, fault.id) => return Ok(()),
    }

    let kind = fault.order.kind.name();
    tracing::warn!(kind, left = ?until.saturating_duration_since(Instant::now()), "this node has an injected fault");
    apply_fault::begin(service, &fault.order, until).await?;
    // Killing a VM's process leaves no effect to end.
    if fault.order.kind == FaultKind::KillVm {
        return Ok(());
    }

    tokio::select! {
        () = sleep_until(until) => {}
        () = wait_aborted(service, fault.id) => {}
    }
    apply_fault::end(service);
    tracing::info!(kind, "the injected fault has ended");
    Ok(())
}

/// Waits until a known fault is aborted, through the log or by a user of this daemon.
async fn wait_aborted(service: &ChaosService, id: OpId) {
    let is_active =
        |view: &AppliedState| view.state.chaos.fault.as_ref().is_some_and(|fault| fault.id == id && !fault.aborted);
    // A local abort moves the deadline to now. It works even if the fault cuts this node off from the log.
    let has_time = |local: &Option<LocalInjectedFault>| {
        local.as_ref().is_some_and(|local| local.id == id && local.until.is_some_and(|until| until > Instant::now()))
    };
    let mut applied = service.cluster.consensus.watch();
    let mut local = service.active_fault.watch();
    tokio::select! {
        Ok(_) = applied.wait_for(|view| !is_active(view)) => {}
        Ok(_) = local.wait_for(|local| !has_time(local)) => {}
        // The daemon is exiting, which ends the fault.
        else => std::future::pending().await,
    }
}
