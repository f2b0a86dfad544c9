//! This node's own faults: asked of the log, carried out, and reported as over.
//!
//! ```text
//!   another daemon --Inject--> begin_here --BeginFault--> log          the answer in time: the fault begins
//!                              suffer ---- effects until the deadline, or until the log says that it was aborted
//!                                '-------- EndFault ----> log          also what an earlier daemon of this node has left
//! ```

use std::time::Duration;

use pollux_agent::Clock;
use pollux_api::{ApiError, ErrorCode, FaultView};
use pollux_state::{
    ChaosCommand, View,
    chaos::{FaultKind, left_of},
    id::OpId,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::{effects, fault_view};
use crate::{
    api::{caught_up, propose},
    daemon::Daemon,
    jobs::Suffered,
    question::FaultOrder,
};

/// Time for the answer to leave before the fault begins, in milliseconds: whoever asked hears that it does.
const ANSWER_LEAVES_MS: u64 = 200;
/// Pause before the log is told again that a fault is over, in milliseconds.
const AGAIN_MS: u64 = 1_000;

/// Begins a fault of this node once the log has accepted it.
pub(crate) async fn begin_here(daemon: &Daemon, order: FaultOrder) -> Result<FaultView, ApiError> {
    effects::check(daemon, &order).await?;
    let (id, clock) = (daemon.minter().mint(), Clock::start());
    let FaultOrder { permission, kind, ms, vm, .. } = order;
    let reserved = daemon.faults.reserve(id, order).ok_or_else(|| {
        ApiError::new(ErrorCode::FaultRejected, format!("{} has a fault on purpose already", daemon.identity.name()))
            .node(daemon.identity.name())
            .todo("wait until it is over, or end it with `pollux chaos abort`")
    })?;
    let asked = clock.now();
    let (_, index) = propose(daemon, id, ChaosCommand::BeginFault { permission, kind, ms, vm }.into()).await?;
    caught_up(daemon, index).await;
    let state = daemon.applied();
    let accepted = state.chaos.fault.as_ref().filter(|fault| fault.id == id);
    let Some((left, accepted)) = left_of(ms, asked, clock.now()).zip(accepted) else {
        return Err(ApiError::new(
            ErrorCode::FaultRejected,
            "the log accepted the fault too late, so nothing was broken",
        )
        .node(daemon.identity.name())
        .todo("see `pollux cluster status` for the reason why the log is slow, and repeat the request"));
    };
    reserved.begin(Instant::now() + Duration::from_millis(left));
    Ok(fault_view(&state, accepted))
}

/// Carries out the faults of this node, for as long as the daemon runs.
pub(crate) async fn suffer(daemon: &Daemon) {
    let (mut own, mut applied) = (daemon.faults.watch(), daemon.consensus.watch());
    let mut failure = String::new();
    loop {
        // The log first: this daemon knows of its fault before the log does.
        let known = applied.borrow_and_update().state.chaos.fault.clone();
        let fault = own.borrow_and_update().clone();
        if let Some(fault) = &fault
            && let Some(until) = fault.until
        {
            failure = carry_out(daemon, fault, until).await.err().map_or_else(String::new, |error| error.to_string());
            daemon.faults.over();
            continue;
        }
        // An earlier daemon of this node had it, or the log accepted it too late.
        let left = known.filter(|known| fault.is_none() && known.node == daemon.identity.node());
        if let Some(left) = left {
            let over = ChaosCommand::EndFault { fault: left.id, failure: failure.clone() };
            match propose(daemon, daemon.minter().mint(), over.into()).await {
                Ok((_, index)) => {
                    failure.clear();
                    caught_up(daemon, index).await;
                }
                Err(error) => {
                    tracing::debug!(error = %error.message, "the log does not know yet that a fault on purpose is over");
                    sleep(Duration::from_millis(AGAIN_MS)).await;
                }
            }
            continue;
        }
        tokio::select! {
            Ok(()) = own.changed() => {}
            Ok(()) = applied.changed() => {}
            else => return,
        }
    }
}

/// Returns when the fault is over.
///
/// # Errors
/// It did not take hold.
async fn carry_out(daemon: &Daemon, fault: &Suffered, until: Instant) -> Result<(), effects::InjectError> {
    tokio::select! {
        () = sleep(Duration::from_millis(ANSWER_LEAVES_MS)) => {}
        () = aborted(daemon, fault.id) => return Ok(()),
    }
    let kind = fault.order.kind.name();
    tracing::warn!(kind, left = ?until.saturating_duration_since(Instant::now()), "this node has a fault on purpose");
    effects::begin(daemon, &fault.order, until).await?;
    if fault.order.kind == FaultKind::KillVm {
        return Ok(());
    }
    tokio::select! {
        () = sleep_until(until) => {}
        () = aborted(daemon, fault.id) => {}
    }
    effects::end(daemon);
    tracing::info!(kind, "the fault on purpose is over");
    Ok(())
}

/// Waits until a fault, of which this node knows, is to end: the log says so, or a user of this daemon does.
async fn aborted(daemon: &Daemon, id: OpId) {
    let goes_on = |view: &View| view.state.chaos.fault.as_ref().is_some_and(|fault| fault.id == id && !fault.aborted);
    let has_time = |own: &Option<Suffered>| {
        own.as_ref().is_some_and(|own| own.id == id && own.until.is_some_and(|until| until > Instant::now()))
    };
    let (mut applied, mut own) = (daemon.consensus.watch(), daemon.faults.watch());
    tokio::select! {
        Ok(_) = applied.wait_for(|view| !goes_on(view)) => {}
        Ok(_) = own.wait_for(|own| !has_time(own)) => {}
        // The daemon ends, and the fault with it.
        else => std::future::pending().await,
    }
}
