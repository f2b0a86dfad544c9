//! Applies a fault to this node. Each effect expires at its deadline, or when the process exits.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use pollux_api::{ApiError, ErrorCode, FaultWay, StorageFaultTarget};
use pollux_disk::InjectedIoFault;
use pollux_link::{LinkFault, LinkFaultDirection, LinkFaultKind};
use pollux_raft::InjectedRaftLogFault;
use pollux_state::{
    chaos::{FaultKind, InjectedFault},
    node::Node,
};
use tokio::time::Instant;

use super::{daemon_process_faults, restart_delay, sysrq_host_reset};
use crate::{
    cluster_handle::ClusterHandle, lifecycle::systemd_restart_query, peers::rpc::InjectFaultRpcRequest,
    services::ChaosService,
};

/// Longest delay of a datagram or of a disk operation, in milliseconds: anything slower counts as dead.
const DELAY_MS_MAX: u32 = 10_000;
/// Greatest difference between the daemon's clock and that of the host, in milliseconds: one day.
const SKEW_MS_MAX: u64 = 86_400_000;

/// The reason why an accepted fault did not take effect.
#[derive(Debug, thiserror::Error)]
pub(super) enum FaultApplyError {
    #[error("no VM was named")]
    NoVm,
    #[error(transparent)]
    Vm(#[from] pollux_agent::VmRequestError),
    #[error(transparent)]
    Reset(#[from] sysrq_host_reset::HostResetError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Rejects a fault that cannot be injected on this node, before it is proposed.
pub(crate) async fn check_injectable(service: &ChaosService, order: &InjectFaultRpcRequest) -> Result<(), ApiError> {
    let name = service.cluster.identity.name();
    let invalid = |message: String| Err(ApiError::invalid(message).hint("nothing was done; correct the request"));
    let rejected = |why: String, hint: &str| Err(ApiError::new(ErrorCode::FaultRejected, why).node(name).hint(hint));

    // Values below these ranges would have no effect. A delay above them is no different from a dead node or disk.
    let is_slow = matches!(order.kind, FaultKind::Slow | FaultKind::IoSlow);
    if is_slow && !(1..=DELAY_MS_MAX).contains(&order.delay_ms) {
        return invalid(format!("the delay has to be between 1 and {DELAY_MS_MAX} ms"));
    }
    if order.kind == FaultKind::Lose && !(1..=100).contains(&order.loss_percent) {
        return invalid("the packet loss must be between 1 and 100 percent".to_owned());
    }
    if order.kind == FaultKind::Clock && !(1..=SKEW_MS_MAX).contains(&order.ahead_ms.unsigned_abs()) {
        return invalid("the clock offset must be between a millisecond and a day".to_owned());
    }

    // Only the fault that kills a VM's QEMU names a VM. That may have migrated or stopped since the request.
    if let Some(vm) = order.vm
        && !service.local.vms().is_some_and(|vms| vms.has_machine(vm))
    {
        let hint = "nothing was done; see `pollux vm list` for where it is now";
        return rejected(format!("the VM has no process on {name}"), hint);
    }
    // A reset reboots the whole host, so it has its own checks.
    if order.kind == FaultKind::Reset {
        return sysrq_host_reset::check(name, service.sysrq_trigger.as_deref()).await;
    }
    if order.kind.is_storage_fault() && order.storage == StorageFaultTarget::Pools && !has_pools(&service.cluster) {
        let hint = "nothing was done; choose another node, or this node's log";
        return rejected(format!("{name} has no pools"), hint);
    }
    // These faults end the daemon. Unless systemd or the caller starts the next one, the node would stay down for good.
    let exits = matches!(order.kind, FaultKind::Kill | FaultKind::Restart | FaultKind::Crash);
    if exits && !order.restarted_by_caller && systemd_restart_query::auto_restart_unit().await.is_none() {
        let message = format!("nothing would restart the daemon of {name}: it is not a service that systemd restarts");
        let hint = "nothing was done; run it as the package's `pollux.service`, which has `Restart=on-failure`";
        return rejected(message, hint);
    }
    Ok(())
}

fn has_pools(cluster: &ClusterHandle) -> bool {
    cluster.applied().pools.values().any(|pool| pool.is_on(cluster.identity.node()))
}

/// Applies the fault until a deadline.
pub(super) async fn begin(
    service: &ChaosService,
    order: &InjectFaultRpcRequest,
    until: Instant,
) -> Result<(), FaultApplyError> {
    let left = until.saturating_duration_since(Instant::now());
    let delay = Duration::from_millis(order.delay_ms.into());
    // A disk fault hits either the Raft log or the pools, as the request says.
    let inject_storage_fault = |pool_fault, log_fault| match order.storage {
        StorageFaultTarget::Log => service.cluster.consensus.inject_log_fault(log_fault, until),
        StorageFaultTarget::Pools => {
            let pools = service.local.volumes().map_or(0, |volumes| volumes.inject_fault(pool_fault, until));
            tracing::info!(pools, "injected a fault into this node's pools");
        }
    };
    match order.kind {
        FaultKind::Kill => {
            let state =
                service.cluster.applied().chaos.fault.as_ref().map_or_else(String::new, InjectedFault::describe);
            // Without the marker, the daemon would restart immediately.
            restart_delay::write_marker(&service.dir, left, state).map_err(io::Error::other)?;
            // This fault stands for the death of the host.
            service.local.hypervisor.disable_rescues();
            daemon_process_faults::kill()?;
        }
        FaultKind::KillVm => {
            let vm = order.vm.ok_or(FaultApplyError::NoVm)?;
            let vms = service.local.vms().ok_or(FaultApplyError::NoVm)?;
            vms.kill(vm)?;
        }
        FaultKind::Pause => {
            // This freezes the whole process, and blocks its thread until the kernel wakes it.
            tokio::task::spawn_blocking(move || daemon_process_faults::pause(left)).await.map_err(io::Error::from)??
        }
        FaultKind::Restart => daemon_process_faults::restart().await?,
        FaultKind::Crash => daemon_process_faults::kill()?,
        FaultKind::Cut => inject_network_fault(service, order, LinkFaultKind::Cut, until),
        FaultKind::Slow => inject_network_fault(service, order, LinkFaultKind::Slow(delay), until),
        FaultKind::Lose => inject_network_fault(service, order, LinkFaultKind::Lose(order.loss_percent), until),
        FaultKind::Full => inject_storage_fault(InjectedIoFault::Full, InjectedRaftLogFault::Full),
        FaultKind::IoError => inject_storage_fault(InjectedIoFault::IoError, InjectedRaftLogFault::Fails),
        FaultKind::IoSlow => inject_storage_fault(InjectedIoFault::Slow(delay), InjectedRaftLogFault::Slow(delay)),
        FaultKind::Clock => service.cluster.wall.inject_skew(order.ahead_ms, until),
        // `reset` returns only if the host was not reset.
        FaultKind::Reset => return Err(sysrq_host_reset::reset(service.sysrq_trigger.as_deref()).await.into()),
    }
    Ok(())
}

/// Disturbs this node's traffic with the peers that `order` names, or with all other nodes if it names none.
fn inject_network_fault(service: &ChaosService, order: &InjectFaultRpcRequest, kind: LinkFaultKind, until: Instant) {
    let state = service.cluster.applied();
    let is_affected = |node: &&Node| {
        node.id != service.cluster.identity.node() && (order.peers.is_empty() || order.peers.contains(&node.id))
    };
    let peers: BTreeSet<SocketAddr> = state.nodes.values().filter(is_affected).map(|node| node.address).collect();
    let direction = match order.way {
        FaultWay::Both => LinkFaultDirection::Both,
        FaultWay::In => LinkFaultDirection::In,
        FaultWay::Out => LinkFaultDirection::Out,
    };
    service.peers.endpoint.inject_fault(LinkFault { kind, peers, direction, until });
}

/// Ends all active effects early.
pub(super) fn end(service: &ChaosService) {
    service.peers.endpoint.clear_fault();
    service.cluster.consensus.clear_log_fault();
    service.cluster.wall.clear_skew();
    if let Some(volumes) = service.local.volumes() {
        volumes.clear_fault();
    }
}
