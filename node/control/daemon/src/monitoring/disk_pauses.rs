//! Records an event when a disk error pauses one of this host's guests, and another when that is over.

use std::{collections::BTreeSet, time::Duration};

use pollux_state::{VmCommand, feature_level::OUTAGE_EVENTS_SINCE, id::VmId};

use crate::{peers::rpc_handlers::disk_errors, services::MonitoringService};

const INTERVAL: Duration = Duration::from_secs(1);

/// Never returns.
pub(crate) async fn watch(service: &MonitoringService) {
    let mut recorded = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let state = service.cluster.applied();
        if state.level < OUTAGE_EVENTS_SINCE {
            continue;
        }

        let owned: BTreeSet<VmId> = state.vms_owned_by(service.cluster.identity.node()).map(|vm| vm.id).collect();
        // A guest that has stopped or left has an event for that.
        recorded.retain(|vm| owned.contains(vm));
        for vm in owned {
            let reason = disk_errors(&service.guests, vm);
            let is_paused = reason.is_some();
            if is_paused == recorded.contains(&vm) {
                continue;
            }
            // Without a quorum, the next round tries again.
            if service.cluster.propose(VmCommand::ReportDiskPause { vm, reason }.into()).await.is_err() {
                break;
            }
            if is_paused {
                recorded.insert(vm);
            } else {
                recorded.remove(&vm);
            }
        }
    }
}
