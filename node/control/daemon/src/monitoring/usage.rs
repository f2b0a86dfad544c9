//! Samples this host's resource usage, and gathers that of all hosts for the API.

use std::{collections::BTreeMap, fs};

use futures::future::join_all;
use pollux_agent::{HostMemory, hypervisor_traits::GuestResourceUsage};
use pollux_api::{ApiError, ErrorCode, ResourceUsageSample, UsageHistoryView, UsageView};
use pollux_failpoints::injected_panics::PanicPoint;
use pollux_http::ResourceUsage;
use pollux_state::{ClusterState, id::VmId};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::{
    monitoring::usage_history::{ResourceCountersSample, SAMPLE_INTERVAL},
    name_lookup::{find_host, find_vm},
    peers::rpc::ask,
    services::MonitoringService,
};

/// Samples this host and its guests. Never returns.
pub(crate) async fn watch(service: &MonitoringService) {
    // Rates are computed from the time since this instant, because the wall clock may jump.
    let first = Instant::now();
    let mut every = interval(SAMPLE_INTERVAL);
    // After a stall, samples in quick succession would cover almost no time.
    every.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        PanicPoint::UsageSample.reach();
        let vms = guests(service, &service.cluster.applied()).await;
        let ticks = ticks(&fs::read_to_string("/proc/stat").unwrap_or_default()).unwrap_or_default();
        let memory_bytes = HostMemory::read().map_or(0, HostMemory::used_bytes);
        let reading = ResourceCountersSample {
            at: service.cluster.wall.now(),
            elapsed: first.elapsed(),
            ticks,
            memory_bytes,
            vms,
        };
        let interval = service.usage_history.lock().add(reading);
        if let Some(interval) = interval {
            service.record_history(&interval).await;
        }
    }
}

/// The guests that this node runs, each with its vCPU count. Standbys are excluded, and so is a guest that a disk
/// error has paused: its charts show a gap, where zeros would look idle.
async fn guests(service: &MonitoringService, state: &ClusterState) -> BTreeMap<VmId, (GuestResourceUsage, u32)> {
    let mut guests = BTreeMap::new();
    let Some(vms) = service.local.vms() else { return guests };
    for vm in state.vms_owned_by(service.cluster.identity.node()).collect::<Vec<_>>() {
        if vms.stalled_volumes(vm.id).is_empty()
            && let Some(used) = vms.usage(vm.id).await
        {
            guests.insert(vm.id, (used, vm.spec.vcpus));
        }
    }
    guests
}

/// Busy ticks, and all, of the first line: user, nice, system, idle, iowait, irq, softirq, steal.
fn ticks(stat: &str) -> Option<(u64, u64)> {
    let ticks = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
    let ticks: Vec<u64> = ticks.map(|ticks| ticks.parse().ok()).collect::<Option<_>>()?;
    let all: u64 = ticks.iter().sum();
    let idle = ticks.get(3)?;
    let iowait = ticks.get(4)?;
    Some((all - idle - iowait, all))
}

impl ResourceUsage for MonitoringService {
    /// The latest usage of each host that responds, and of the VMs on it that the caller may see.
    async fn usage(&self) -> Result<UsageView, ApiError> {
        let state = self.cluster.applied();
        let hosts = self.responsive_hosts(&state).await;
        let responses = join_all(hosts.iter().map(|node| self.peers.query(node.id, ask::Usage))).await;

        let mut view = UsageView::default();
        for (node, response) in hosts.iter().zip(responses) {
            let Some(latest) = response.flatten() else { continue };
            view.nodes.insert(node.name.clone(), latest.host);
            for (id, usage) in latest.vms {
                let Some(vm) = state.vms.get(&id) else { continue };
                // The VM may have left the node since its last sample.
                let is_on_node = vm.phase.owner().is_some_and(|owner| owner.node == node.id);
                if is_on_node && crate::visibility::vm(vm) {
                    view.vms.insert(vm.spec.name.clone(), usage);
                }
            }
        }
        Ok(view)
    }

    async fn node_usage(&self, name: &str) -> Result<Vec<ResourceUsageSample>, ApiError> {
        let node = find_host(&self.cluster.applied(), name)?.id;
        let response = self.peers.query(node, ask::UsageHistory(None)).await;
        response.ok_or_else(|| {
            let message = format!("{name} does not report its usage: it is down, or runs an older version");
            ApiError::new(ErrorCode::NodeUnreachable, message).node(name).hint(format!("see `pollux node show {name}`"))
        })
    }

    async fn vm_usage(&self, name: &str) -> Result<Vec<ResourceUsageSample>, ApiError> {
        let state = self.cluster.applied();
        Ok(self.recent_vm_samples(&state, find_vm(&state, name)?.id).await)
    }

    async fn node_history(&self, name: &str, range: &str) -> Result<UsageHistoryView, ApiError> {
        self.host_history_view(name, range.parse()?).await
    }

    async fn vm_history(&self, name: &str, range: &str) -> Result<UsageHistoryView, ApiError> {
        self.vm_history_view(name, range.parse()?).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iowait_is_not_usage() {
        assert_eq!(ticks("cpu  10 1 5 80 4 0 0 0 3 0\ncpu0 10 1 5 80 4 0 0 0 3 0\n"), Some((16, 100)));
        assert_eq!(ticks("cpu 1 2"), None);
    }
}
