//! The effects of a fault on this node: each ends by itself at its deadline, or with the process.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use pollux_api::{ApiError, ErrorCode, FaultWay, FaultyStorage};
use pollux_disk::Harm as PoolHarm;
use pollux_link::{Disturbance, Harm as LinkHarm, Way};
use pollux_raft::LogHarm;
use pollux_state::{
    chaos::{Fault, FaultKind},
    node::Node,
};
use tokio::time::Instant;

use super::{away, process, reset};
use crate::{daemon::Daemon, question::FaultOrder, systemd};

/// Longest delay of a datagram or of a disk operation, in milliseconds: anything slower counts as dead.
const DELAY_MS_MAX: u32 = 10_000;
/// Greatest difference between the daemon's clock and that of the host, in milliseconds: one day.
const APART_MS_MAX: u64 = 86_400_000;

/// The reason why an accepted fault did not take effect.
#[derive(Debug, thiserror::Error)]
pub(super) enum InjectError {
    #[error("no VM was named")]
    NoVm,
    #[error(transparent)]
    Vm(#[from] pollux_agent::VmError),
    #[error(transparent)]
    Reset(#[from] reset::ResetError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Refuses what cannot take hold on this node, before the log is asked.
pub(crate) async fn check(daemon: &Daemon, order: &FaultOrder) -> Result<(), ApiError> {
    let name = daemon.identity.name();
    let invalid = |why: String| Err(ApiError::invalid(why).todo("nothing was done; correct the request"));
    let is_slow = matches!(order.kind, FaultKind::Slow | FaultKind::IoSlow);
    if is_slow && !(1..=DELAY_MS_MAX).contains(&order.delay_ms) {
        return invalid(format!("the delay has to be between 1 and {DELAY_MS_MAX} ms"));
    }
    if order.kind == FaultKind::Lose && !(1..=100).contains(&order.loss_percent) {
        return invalid("the share of lost packets has to be between 1 and 100 percent".to_owned());
    }
    if order.kind == FaultKind::Clock && !(1..=APART_MS_MAX).contains(&order.ahead_ms.unsigned_abs()) {
        return invalid("the clock has to be wrong by a millisecond to a day".to_owned());
    }
    if let Some(vm) = order.vm
        && !daemon.vms().is_some_and(|vms| vms.has_machine(vm))
    {
        let todo = "nothing was done; see `pollux vm list` for where it is now";
        return Err(ApiError::new(ErrorCode::FaultRejected, format!("the VM has no process on {name}"))
            .node(name)
            .todo(todo));
    }
    if order.kind == FaultKind::Reset {
        return reset::check(name, daemon.reset_by.as_deref()).await;
    }
    if order.kind.is_of_storage() && order.storage == FaultyStorage::Pools && !has_pools(daemon) {
        let todo = "nothing was done; choose another node, or this node's log";
        return Err(ApiError::new(ErrorCode::FaultRejected, format!("{name} has no pools")).node(name).todo(todo));
    }
    let ends = matches!(order.kind, FaultKind::Kill | FaultKind::Restart);
    if ends && !order.restarted_by_caller && systemd::reviver().await.is_none() {
        let why = format!("nothing would start the daemon of {name} again: it is no service that systemd restarts");
        let todo = "nothing was done; run it as the package's `pollux.service`, which has `Restart=on-failure`";
        return Err(ApiError::new(ErrorCode::FaultRejected, why).node(name).todo(todo));
    }
    Ok(())
}

fn has_pools(daemon: &Daemon) -> bool {
    daemon.applied().pools.values().any(|pool| pool.node == daemon.identity.node())
}

/// Has the fault take hold, until a deadline.
pub(super) async fn begin(daemon: &Daemon, order: &FaultOrder, until: Instant) -> Result<(), InjectError> {
    let left = until.saturating_duration_since(Instant::now());
    let delay = Duration::from_millis(order.delay_ms.into());
    match order.kind {
        FaultKind::Kill => {
            let state = daemon.applied().chaos.fault.as_ref().map_or_else(String::new, Fault::told);
            // Without its note it would come back at once.
            away::leave_note(&daemon.dir, left, state).map_err(io::Error::other)?;
            process::kill()?;
        }
        FaultKind::KillVm => {
            let (vm, vms) = order.vm.zip(daemon.vms()).ok_or(InjectError::NoVm)?;
            vms.kill(vm)?;
        }
        FaultKind::Pause => {
            tokio::task::spawn_blocking(move || process::pause(left)).await.map_err(io::Error::from)??
        }
        FaultKind::Restart => process::restart().await?,
        FaultKind::Cut => disturb_network(daemon, order, LinkHarm::Cut, until),
        FaultKind::Slow => disturb_network(daemon, order, LinkHarm::Slow(delay), until),
        FaultKind::Lose => disturb_network(daemon, order, LinkHarm::Lose(order.loss_percent), until),
        FaultKind::Full => disturb_storage(daemon, order.storage, PoolHarm::Full, LogHarm::Full, until),
        FaultKind::IoError => disturb_storage(daemon, order.storage, PoolHarm::Fails, LogHarm::Fails, until),
        FaultKind::IoSlow => {
            disturb_storage(daemon, order.storage, PoolHarm::Slow(delay), LogHarm::Slow(delay), until);
        }
        FaultKind::Clock => daemon.wall.disturb(order.ahead_ms, until),
        FaultKind::Reset => return Err(reset::reset(daemon.reset_by.as_deref()).await.into()),
    }
    Ok(())
}

fn disturb_network(daemon: &Daemon, order: &FaultOrder, harm: LinkHarm, until: Instant) {
    let state = daemon.applied();
    let concerns =
        |node: &&Node| node.id != daemon.identity.node() && (order.peers.is_empty() || order.peers.contains(&node.id));
    let peers: BTreeSet<SocketAddr> = state.nodes.values().filter(concerns).map(|node| node.address).collect();
    let way = match order.way {
        FaultWay::Both => Way::Both,
        FaultWay::In => Way::In,
        FaultWay::Out => Way::Out,
    };
    daemon.endpoint.disturb(Disturbance { harm, peers, way, until });
}

fn disturb_storage(daemon: &Daemon, storage: FaultyStorage, of_pools: PoolHarm, of_log: LogHarm, until: Instant) {
    match storage {
        FaultyStorage::Log => daemon.consensus.disturb_log(of_log, until),
        FaultyStorage::Pools => {
            let pools = daemon.volumes().map_or(0, |volumes| volumes.disturb(of_pools, until));
            tracing::info!(pools, "these pools of this node have a fault on purpose");
        }
    }
}

/// Ends whatever is in force before its time.
pub(super) fn end(daemon: &Daemon) {
    daemon.endpoint.calm();
    daemon.consensus.calm_log();
    daemon.wall.calm();
    if let Some(volumes) = daemon.volumes() {
        volumes.calm();
    }
}
