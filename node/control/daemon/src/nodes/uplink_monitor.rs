//! Watches the uplinks of the bridges that VMs use, and reports lost ones to the cluster.

use std::{collections::BTreeSet, time::Duration};

use pollux_api::{Problem, ProblemCode};
use pollux_net::rtnl_lock_offload;
use pollux_state::{ClusterState, Command, feature_level::HEALING_SINCE};
use tokio::{sync::watch, time::Instant};

use crate::{
    api_helpers::{DownNodes, propose},
    daemon_context::DaemonContext,
};

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Never returns, except on a witness.
pub(crate) async fn run(daemon: &DaemonContext) {
    if !daemon.is_witness() {
        // A report may wait for a quorum, and sampling must not.
        let (sender, receiver) = watch::channel(BTreeSet::new());
        tokio::join!(sample(daemon, sender), report(daemon, receiver));
    }
}

fn reported(daemon: &DaemonContext) -> BTreeSet<String> {
    daemon.applied().nodes.get(&daemon.identity.node()).map(|node| node.lost_uplinks.clone()).unwrap_or_default()
}

async fn sample(daemon: &DaemonContext, lost: watch::Sender<BTreeSet<String>>) {
    let (started, mut applied, mut in_use) = (Instant::now(), daemon.consensus.watch(), BTreeSet::new());
    applied.mark_changed();
    loop {
        if applied.has_changed().unwrap_or_default() {
            let state = applied.borrow_and_update().state.clone();
            let bridges: BTreeSet<&String> =
                state.vms.values().flat_map(|vm| vm.spec.connected_nics()).map(|nic| &nic.bridge).collect();
            in_use = bridges.into_iter().cloned().collect();
        }
        let sample =
            if in_use.is_empty() { Ok([].into()) } else { rtnl_lock_offload::run(pollux_net::connected_bridges).await };
        match sample {
            Ok(sample) => {
                let now = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                let mut uplinks = daemon.uplinks.lock();
                uplinks.update(now, &sample, &in_use, &reported(daemon));
                lost.send_replace(uplinks.lost());
            }
            Err(error) => tracing::debug!(%error, "cannot determine the uplinks of the bridges"),
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

async fn report(daemon: &DaemonContext, mut samples: watch::Receiver<BTreeSet<String>>) {
    while samples.changed().await.is_ok() {
        let lost = samples.borrow_and_update().clone();
        if daemon.applied().level >= HEALING_SINCE && lost != reported(daemon) {
            let reported = propose(daemon, daemon.minter().next_id(), Command::ReportUplinks { lost }).await;
            if let Err(error) = reported {
                tracing::debug!(%error, "cannot report the state of the uplinks");
            }
        }
    }
}

/// The lost uplinks of the hosts that are up.
pub(crate) fn problems(state: &ClusterState, down: &DownNodes) -> Vec<Problem> {
    let affected = state.hosts().filter(|node| !node.lost_uplinks.is_empty() && !down.contains(&node.id));
    let problems = affected.map(|node| {
        let bridges = Vec::from_iter(node.lost_uplinks.iter().map(String::as_str)).join(", ");
        let what = format!("node {} has lost the uplink of bridge {bridges}", node.name);
        let todo = "check its cable, NIC and switch port. Protected VMs migrate to a host that has the uplink; the \
                    problem ends 30 s after the link is back";
        Problem::new(ProblemCode::UplinkLost, what, todo).nodes([&node.name])
    });
    problems.collect()
}
