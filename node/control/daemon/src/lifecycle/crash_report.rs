//! Reports the crash of this node's previous daemon, and the guests that did not survive it.

use pollux_agent::platform::DaemonCrashReport;
use pollux_state::{Command, feature_level::CRASH_RESCUE_SINCE, id::VmId};

use crate::cluster_handle::ClusterHandle;

/// Logs the crash, and returns the entry that records it as events. Call this before any VM is started again.
pub(super) fn to_command(
    cluster: &ClusterHandle,
    DaemonCrashReport { mut lost }: DaemonCrashReport,
) -> Option<Command> {
    let state = cluster.applied();
    // The other machines were standbys, or their guests have continued on another node.
    let is_owned_here = |vm: &VmId| {
        let owner = state.vms.get(vm).and_then(|vm| vm.phase.owner());
        owner.is_some_and(|owner| owner.node == cluster.identity.node())
    };
    lost.retain(|vm, _| is_owned_here(vm));

    tracing::warn!(lost_guests = lost.len(), "the previous daemon of this node has crashed");
    for (vm, why) in &lost {
        tracing::error!(%vm, why, "the guest could not be saved when the previous daemon crashed");
    }
    (state.level >= CRASH_RESCUE_SINCE).then_some(Command::ReportCrash { lost })
}

/// Proposes that entry, if there is one.
pub(super) async fn propose(cluster: &ClusterHandle, report: Option<Command>) {
    if let Some(report) = report
        && let Err(error) = cluster.propose_for_index(report).await
    {
        tracing::warn!(error = %error.message, "cannot record the crash of the previous daemon as an event");
    }
}
