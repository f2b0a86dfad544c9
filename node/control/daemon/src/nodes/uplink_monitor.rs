//! Watches the uplinks of the bridges that VMs use, and reports lost ones to the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use pollux_api::{Problem, ProblemCode};
use pollux_healing::uplinks::{PeerUplinks, UplinkSample};
use pollux_net::{BridgeUplink, rtnl_lock_offload};
use pollux_state::{
    ClusterState, Command,
    feature_level::{HEALING_SINCE, UPLINK_INVENTORY_SINCE},
    limits::BRIDGES_MAX,
    vm::Nic,
    whole_ms,
};
use tokio::{sync::watch, time::Instant};

use crate::{
    cluster_handle::{ClusterHandle, DownNodes},
    services::UplinkMonitor,
};

/// Longest interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks of the uplinks' VLANs.
const VLAN_INTERVAL: Duration = Duration::from_secs(5);

/// The content of [`Command::ReportUplinks`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct UplinkReport {
    lost: BTreeSet<String>,
    present: BTreeSet<String>,
}

/// Never returns, except on a witness.
pub(crate) async fn run(service: &UplinkMonitor) {
    if !service.cluster.is_witness() {
        // A report may wait for a quorum, and sampling must not.
        let (sender, receiver) = watch::channel(UplinkReport::default());
        tokio::join!(sample(service, sender), report(&service.cluster, receiver), watch_vlans(service));
    }
}

fn last_report(cluster: &ClusterHandle) -> UplinkReport {
    let state = cluster.applied();
    let Some(node) = state.nodes.get(&cluster.identity.node()) else { return UplinkReport::default() };
    UplinkReport { lost: node.lost_uplinks.clone(), present: node.uplinked_bridges.clone() }
}

/// Polls the uplinks of the bridges that any VM uses, and publishes the lost and the present ones to `reports`.
async fn sample(service: &UplinkMonitor, reports: watch::Sender<UplinkReport>) {
    let started = Instant::now();
    let mut in_use = BTreeSet::new();
    let mut peers = PeerUplinks::default();
    let mut applied = service.cluster.consensus.watch();
    applied.mark_changed();
    loop {
        if applied.has_changed().unwrap_or_default() {
            let state = applied.borrow_and_update().state.clone();
            // VMs on other hosts count too, since they may migrate or restart here.
            in_use = distinct(state.vms.values().flat_map(|vm| vm.spec.connected_nics()).map(|nic| &nic.bridge));
            peers = PeerUplinks::of(&state, service.cluster.identity.node());
        }

        let mut pause = SAMPLE_INTERVAL;
        match sample_bridges(&in_use).await {
            Ok(samples) => {
                let now = whole_ms(started.elapsed());
                let mut uplinks = service.tracker.lock();
                // The other hosts' uplinks tell a missing uplink from a host-only bridge. Those that the log has as
                // lost matter after a restart of this daemon.
                uplinks.update(now, &samples, &peers, &last_report(&service.cluster).lost);
                // An entry with too many bridges would be refused, and the lost ones with it.
                let present = uplinks.present().into_iter().take(BRIDGES_MAX).collect();
                reports.send_replace(UplinkReport { lost: uplinks.lost(), present });
                // Wake up early if an uplink is due to count as lost before the next sample.
                if let Some(deadline) = uplinks.next_deadline() {
                    pause = pause.min(Duration::from_millis(deadline.saturating_sub(now)));
                }
            }
            Err(error) => tracing::debug!(%error, "cannot determine the uplinks of the bridges"),
        }
        tokio::time::sleep(pause).await;
    }
}

/// Copies each name only once: there are thousands of NICs on a few bridges.
fn distinct<'a>(names: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    names.collect::<BTreeSet<_>>().into_iter().cloned().collect()
}

async fn sample_bridges(names: &BTreeSet<String>) -> io::Result<BTreeMap<String, UplinkSample>> {
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }
    let bridges = rtnl_lock_offload::run(pollux_net::all_bridge_uplinks).await?;
    let sample = |name: &String| match bridges.get(name) {
        Some(&Some(BridgeUplink { connected, mtu })) => UplinkSample::Port { connected, mtu },
        Some(None) => UplinkSample::NoPort,
        None => UplinkSample::NoBridge,
    };
    Ok(names.iter().map(|name| (name.clone(), sample(name))).collect())
}

/// Commits each sample that differs from the log's. After a failed proposal, the next sample is the retry.
async fn report(cluster: &ClusterHandle, mut reports: watch::Receiver<UplinkReport>) {
    while reports.changed().await.is_ok() {
        let mut report = reports.borrow_and_update().clone();
        let level = cluster.applied().level;
        // Older nodes do not know `present`, and below `HEALING_SINCE` they do not know the entry at all.
        if level < UPLINK_INVENTORY_SINCE {
            report.present.clear();
        }
        if level < HEALING_SINCE || report == last_report(cluster) {
            continue;
        }

        let command = Command::ReportUplinks { lost: report.lost, present: report.present };
        if let Err(error) = cluster.propose_for_index(command).await {
            tracing::debug!(%error, "cannot report the state of the uplinks");
        }
    }
}

/// Finds the local guests' NICs whose VLANs no uplink carries. A port loses its VLANs when it is attached again.
async fn watch_vlans(service: &UplinkMonitor) {
    loop {
        tokio::time::sleep(VLAN_INTERVAL).await;
        let state = service.cluster.applied();
        let nics = state.vms_owned_by(service.cluster.identity.node()).flat_map(|vm| vm.spec.connected_nics());
        let nics: Vec<Nic> = nics.cloned().collect();
        drop(state);
        *service.nics_without_vlans.lock() = pollux_agent::find_missing_vlans(nics).await;
    }
}

/// The lost uplinks of the hosts that are up.
pub(crate) fn problems(state: &ClusterState, down: &DownNodes) -> Vec<Problem> {
    let affected = state.hosts().filter(|node| !node.lost_uplinks.is_empty() && !down.contains(&node.id));
    let problems = affected.map(|node| {
        let bridges = Vec::from_iter(node.lost_uplinks.iter().map(String::as_str)).join(", ");
        let what = format!("node {} has lost the uplink of bridge {bridges}", node.name);
        let hint = "check its cable, NIC and switch port, and that the NIC is in the bridge (`bridge link`). Protected \
                    VMs migrate to a host that has the uplink; the problem ends 30 s after the link is back";
        Problem::new(ProblemCode::UplinkLost, what, hint).nodes([&node.name])
    });
    problems.collect()
}
