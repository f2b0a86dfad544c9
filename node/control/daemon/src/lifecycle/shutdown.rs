//! Daemon shutdown on a signal. Guests are kept for the next daemon, or get time to shut down.

use std::time::Duration;

use pollux_agent::{KEEP_GUEST_TIMEOUT_MS, VmActorRegistry};
use pollux_leader::draining::evacuate;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::{
    cluster_handle::ClusterHandle,
    daemon::Daemon,
    error::DaemonRunError,
    lifecycle::{host_exit::HostExit, systemd_restart_query},
    name_list_format::format_names,
};

/// Time for guests that cannot wait for the next daemon to shut down, in milliseconds. It is short, because the others
/// are paused meanwhile.
const UNKEPT_STOP_MS_MAX: u64 = 10_000;

/// How long guests are kept across a daemon restart unless `--keep-guests` sets it, in milliseconds.
const KEEP_MS_DEFAULT: u64 = 600_000;

/// Shutdown requests to a daemon. A process receives them as SIGTERM, SIGINT or SIGUSR2.
#[derive(Debug, Clone, Default)]
pub struct ShutdownSignal {
    /// Cancelled by the first request.
    pub requested: CancellationToken,
    /// Cancelled by the second request, which means not to wait.
    pub forced: CancellationToken,
    /// Cancelled before the first request if the next daemon starts immediately (SIGUSR2): the guests wait for it.
    pub restarting: CancellationToken,
}

impl ShutdownSignal {
    /// Listens for the signals from here on.
    pub(crate) fn listen() -> Result<Self, DaemonRunError> {
        let handler = |kind| signal(kind).map_err(|source| DaemonRunError::Io { what: "a signal handler", source });
        let mut terminate = handler(SignalKind::terminate())?;
        let mut interrupt = handler(SignalKind::interrupt())?;
        let mut restart = handler(SignalKind::user_defined2())?;

        let shutdown = Self::default();
        let stages = [shutdown.requested.clone(), shutdown.forced.clone()];
        let restarting = shutdown.restarting.clone();
        #[expect(clippy::disallowed_methods, reason = "lives as long as the process: it shuts everything else down")]
        tokio::spawn(async move {
            // The first signal requests the shutdown, and the second forces it. Cancelling a token sets that flag.
            for stage in stages {
                tokio::select! {
                    _ = terminate.recv() => tracing::info!("stopping: received SIGTERM"),
                    _ = interrupt.recv() => tracing::info!("stopping: received SIGINT"),
                    _ = restart.recv() => {
                        tracing::info!("stopping: received SIGUSR2; the next daemon starts immediately");
                        restarting.cancel();
                    }
                }
                stage.cancel();
            }
        });
        Ok(shutdown)
    }
}

/// Guest timeouts during daemon shutdown.
pub(crate) struct DaemonShutdownTimeouts {
    /// For the guests to shut down.
    pub(crate) stop: Duration,
    /// For paused guests to wait for the next daemon.
    pub(crate) keep: Duration,
    /// The next daemon is known to start immediately.
    pub(crate) restarting: bool,
}

/// How long kept guests wait for the next daemon.
pub(crate) fn keep_timeout(keep: Duration) -> Duration {
    if keep.is_zero() { Duration::from_millis(KEEP_MS_DEFAULT) } else { keep }
}

/// Hands the guests over to the next daemon. Those that cannot be kept, or all if no daemon follows, get time to shut
/// down.
pub(crate) async fn keep_or_stop_guests(daemon: &Daemon, timeouts: DaemonShutdownTimeouts) {
    let Some(vms) = daemon.local.vms() else { return };
    // This node may be taking over lockstep guests, and have their last copy.
    // They run here afterwards, and are treated like the others.
    vms.finish_takeovers().await;

    // Guests are kept only if another daemon follows: SIGUSR2 has said so, or keeping is enabled and systemd is
    // restarting the service.
    let hands_over =
        timeouts.restarting || (!timeouts.keep.is_zero() && systemd_restart_query::restart_pending().await);
    if !hands_over {
        return shut_down_host(daemon, vms, timeouts.stop).await;
    }
    // A witness has no guests to hand over.
    if daemon.cluster.is_witness() {
        return;
    }
    if !daemon.local.hypervisor.can_keep_guests() {
        tracing::warn!("guests cannot wait for the next daemon without control groups");
        if !timeouts.stop.is_zero() {
            migrate_or_shut_down_guests(daemon, vms, timeouts.stop).await;
            report_guests_left(&daemon.cluster, vms);
        }
        return;
    }

    // The next daemon creates its machines with the devices in the log (safety rule 22).
    vms.finish_hotplugs().await;
    match tokio::time::timeout(Duration::from_millis(KEEP_GUEST_TIMEOUT_MS), vms.keep_guests()).await {
        Ok(true) => {
            tracing::info!("the guests are paused and wait for the next daemon");
            return;
        }
        Ok(false) => {
            tracing::warn!("some guests cannot wait for the next daemon; asking them to shut down")
        }
        Err(_) => tracing::warn!("some guests could not be paused in time; asking them to shut down"),
    }

    // The kept guests stay paused meanwhile, so the others get only a short time.
    let grace = timeouts.stop.min(Duration::from_millis(UNKEPT_STOP_MS_MAX));
    if tokio::time::timeout(grace, vms.stop_guests()).await.is_err() {
        tracing::warn!("some of these guests did not shut down in time; killing them");
    }
}

/// Shuts down this host's guests, and those on other hosts that cannot run without it. Takes at most `patience`.
async fn shut_down_host(daemon: &Daemon, vms: &VmActorRegistry, patience: Duration) {
    // Zero means that guests are not asked to shut down. They die with the daemon.
    if patience.is_zero() {
        return;
    }

    let deadline = Instant::now() + patience;
    let exit = HostExit::new(daemon.cluster.clone());
    let all_off = async {
        migrate_or_shut_down_guests(daemon, vms, patience).await;
        exit.wait_until_free().await;
        // A lockstep guest may have failed over to this node meanwhile, or have lost its secondary.
        if !vms.guests_left().is_empty() {
            vms.stop_guests().await;
        }
    };
    tokio::select! {
        // This announces the exit and keeps checking who needs this node. `wait_until_free` waits for its verdict.
        never = exit.coordinate() => match never {},
        // After a timeout, the guests that are left are reported below.
        _ = tokio::time::timeout_at(deadline, all_off) => {}
    }

    report_guests_left(&daemon.cluster, vms);
    let dependent = exit.dependent_vms();
    if !dependent.is_empty() {
        let vms = format_names("VM", dependent.iter().map(String::as_str));
        tracing::warn!(vms, "some guests that need this node did not shut down in time");
    }
}

/// Migrates protected VMs away, presses the other guests' power buttons, and waits until they are off. Takes at most
/// `patience`, half of it for the migrations.
async fn migrate_or_shut_down_guests(daemon: &Daemon, vms: &VmActorRegistry, patience: Duration) {
    let deadline = Instant::now() + patience;
    if tokio::time::timeout(patience / 2, evacuate(&daemon.leader)).await.is_err() {
        tracing::warn!("some protected VMs could not be migrated away in time");
    }
    tracing::info!(?patience, "asking the guests to shut down");
    // After a timeout, the caller reports the guests that are left.
    let _ = tokio::time::timeout_at(deadline, vms.stop_guests()).await;
}

/// Logs each guest that is about to lose its power.
fn report_guests_left(cluster: &ClusterHandle, vms: &VmActorRegistry) {
    let left = vms.guests_left();
    let state = cluster.applied();
    if state.vms_owned_by(cluster.identity.node()).any(|vm| vm.has_synced_secondary()) {
        tracing::info!("lockstep guests are still running here; their secondaries take over if there is a quorum");
    } else if left.is_empty() {
        tracing::info!("the guests are off");
    }

    for (id, activity) in left {
        let vm = state.vms.get(&id).map(|vm| vm.spec.name.as_str());
        tracing::warn!(vm, %activity, "the guest did not shut down in time; killing it");
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn signal_distinguishes_restart_from_stop() {
        let restarted = ShutdownSignal::listen().expect("signals");
        let ended = ShutdownSignal::listen().expect("signals");
        kill_process(getpid(), Signal::USR2).expect("it is this process");
        restarted.requested.cancelled().await;
        assert!(restarted.restarting.is_cancelled() && !restarted.forced.is_cancelled());

        // Both receive every signal, so this is the second one.
        kill_process(getpid(), Signal::TERM).expect("it is this process");
        ended.forced.cancelled().await;
    }
}
