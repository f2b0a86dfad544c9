//! Starts the VMs again after a shutdown of the cluster: once the hosts are back, and one priority after the other.

use std::time::Duration;

use pollux_raft::NodeHealth;
use pollux_state::{
    ClusterState, Command,
    id::{NodeId, OpId},
    shutdown::{QuorumOutlook, ShutdownPhase},
    vm::{DesiredVmState, Protection, Vm, VmPlacementPriority},
};
use tokio::time::Instant;

use crate::{LeaderContext, ha_restart::down_nodes};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for the other hosts once half of them are back. Servers differ by minutes in their boot time.
const LATE_HOSTS_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest wait for the VMs of one priority: whatever blocks them must not block the others.
const PRIORITY_TIMEOUT: Duration = Duration::from_secs(30);

/// Advances the cluster's shutdown whenever this node leads. Never returns.
pub(crate) async fn run(daemon: &dyn LeaderContext) {
    let consensus = daemon.consensus();
    // The phase that is waiting for its timeout, and since when.
    let mut waiting: Option<(OpId, Instant)> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let state = consensus.watch().borrow().state.clone();
        let leads = *consensus.leader().borrow() == Some(daemon.node());
        let shutdown = match &state.shutdowns.cluster {
            Some(shutdown) if leads => shutdown,
            _ => {
                waiting = None;
                continue;
            }
        };
        let Ok(health) = consensus.liveness(HEALTH_TIMEOUT).await else { continue };

        let Some(delay) = delay_of_next_phase(&state, &shutdown.phase, &consensus.status().voters, &health) else {
            waiting = None;
            continue;
        };
        // Each phase has its own ID, and its own timeout.
        waiting.take_if(|(id, _)| *id != shutdown.id);
        let (_, since) = waiting.get_or_insert((shutdown.id, Instant::now()));
        if since.elapsed() < delay {
            continue;
        }

        let command = Command::ResumeVms { expected_phase_id: shutdown.id, priority: next_priority(&shutdown.phase) };
        if let Err(error) = daemon.change(command).await {
            tracing::info!(%error, "cannot start the VMs after the shutdown yet");
        }
    }
}

/// How long to wait before the next phase, if nothing changes. `None`: indefinitely.
fn delay_of_next_phase(
    state: &ClusterState,
    phase: &ShutdownPhase,
    voters: &[NodeId],
    health: &[NodeHealth],
) -> Option<Duration> {
    if state.shutdowns.quorum_outlook(voters, health) != QuorumOutlook::Holds {
        return None;
    }

    let down = down_nodes(health);
    match phase {
        ShutdownPhase::Requested { hosts, restarted } => {
            let is_back = |host: &&NodeId| !state.shutdowns.exiting.contains(host) && !down.contains(host);
            delay_for_late_hosts(hosts.intersection(restarted).filter(is_back).count(), hosts.len())
        }
        ShutdownPhase::QuorumEnding => Some(Duration::ZERO),
        ShutdownPhase::Starting { .. } => {
            // A protected VM gets another home if its own is down.
            let has_host = |vm: &Vm| vm.protection != Protection::None || !down.contains(&vm.home);
            let is_due = |vm: &Vm| {
                vm.desired == DesiredVmState::Running
                    && vm.phase.owner().is_none()
                    && vm.failed_starts == 0
                    && !state.is_start_deferred(vm)
            };
            let any_due = state.vms.values().any(|vm| is_due(vm) && has_host(vm));
            Some(if any_due { PRIORITY_TIMEOUT } else { Duration::ZERO })
        }
    }
}

/// With fewer than half of the hosts back, the maintenance is probably not over.
fn delay_for_late_hosts(back: usize, hosts: usize) -> Option<Duration> {
    if back == 0 || back * 2 < hosts {
        None
    } else if back < hosts {
        Some(LATE_HOSTS_TIMEOUT)
    } else {
        Some(Duration::ZERO)
    }
}

fn next_priority(phase: &ShutdownPhase) -> Option<VmPlacementPriority> {
    match phase {
        ShutdownPhase::Requested { .. } | ShutdownPhase::QuorumEnding => Some(VmPlacementPriority::High),
        ShutdownPhase::Starting { priority: VmPlacementPriority::High } => Some(VmPlacementPriority::Normal),
        ShutdownPhase::Starting { priority: VmPlacementPriority::Normal | VmPlacementPriority::Low } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vms_wait_for_late_hosts_only_once_half_are_back() {
        let delays = [0, 1, 2, 3, 4].map(|back| delay_for_late_hosts(back, 4));
        assert_eq!(delays, [None, None, Some(LATE_HOSTS_TIMEOUT), Some(LATE_HOSTS_TIMEOUT), Some(Duration::ZERO)]);
    }
}
