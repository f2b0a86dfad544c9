//! Reports the loss of the quorum, which no leader can.
//!
//! Among the nodes that still reach each other, the host with the lowest number sends the message, and later the one
//! that says that the quorum is back.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use pollux_api::{NotificationItem, NotificationKind};
use pollux_notify::message;
use pollux_panics::{RESTART_DELAY, WorkKind, contain};
use pollux_state::{ClusterState, id::NodeId};
use tokio::time::{Instant, sleep};

use crate::{cluster_handle::ClusterHandle, peers::rpc::ask, services::NotificationService};

/// Interval between checks, and between attempts after a failed delivery.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The time without a leader that is worth a message: much longer than an election.
const ALERT_AFTER: Duration = Duration::from_secs(15);

/// Alerts each channel when this node has had no leader for a while, and again when it has one. The delivery of events
/// needs a leader, so it cannot report this. Never returns.
pub(super) async fn run(service: &NotificationService) {
    let started = Instant::now();
    // It outlasts a panic, or an alert would never get its resolution.
    let mut alerted = BTreeSet::new();
    while contain(WorkKind::Service, watch_quorum(service, started, &mut alerted)).await.is_err() {
        sleep(RESTART_DELAY).await;
    }
}

/// `alerted` has the channels that have had the alert, and not yet its resolution.
async fn watch_quorum(service: &NotificationService, started: Instant, alerted: &mut BTreeSet<String>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let state = service.cluster.applied();
        let channels = &state.notifications.channels;
        alerted.retain(|name| channels.contains_key(name));
        // The leader reports a node that cannot write its log.
        if channels.is_empty() || service.cluster.consensus.status().failure.is_some() {
            continue;
        }

        // A daemon that has never heard from a leader counts from its start.
        let is_lost =
            service.cluster.consensus.since_leader_contact().unwrap_or_else(|| started.elapsed()) >= ALERT_AFTER;
        // An alert is due on the channels that have not had it, and its resolution on those that have.
        let due: Vec<_> = channels.iter().filter(|(name, _)| alerted.contains(*name) != is_lost).collect();
        // Of the nodes that still reach each other, only one sends the alert. The same node later sends its resolution.
        if due.is_empty() || (is_lost && !is_spokesman(service, &state).await) {
            continue;
        }

        let item = alert(&service.cluster, is_lost);
        let results = join_all(due.iter().map(|(_, channel)| service.send(channel, vec![item.clone()]))).await;
        for ((name, _), result) in due.iter().zip(&results) {
            match result {
                Ok(_) if is_lost => drop(alerted.insert((*name).clone())),
                Ok(_) => drop(alerted.remove(*name)),
                Err(error) => tracing::warn!(channel = name, %error, "cannot deliver a notification"),
            }
        }
        if results.iter().any(Result::is_err) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// True if no node before this one responds. Witnesses come last, because they have no secrets.
async fn is_spokesman(service: &NotificationService, state: &ClusterState) -> bool {
    let rank = |id: &NodeId| (state.nodes.get(id).is_some_and(|node| node.witness), *id);
    let lower = state.nodes.iter().filter(|(id, _)| rank(id) < rank(&service.cluster.identity.node()));
    // The query serves only as a ping. Its content does not matter.
    let pings = lower.map(|(node, _)| service.peers.query(*node, ask::RejectedRequests));
    join_all(pings).await.iter().all(Option::is_none)
}

/// The message that this node has lost the quorum, or has it back. Both carry the same problem ID.
fn alert(cluster: &ClusterHandle, is_lost: bool) -> NotificationItem {
    let node = cluster.identity.name();
    let (kind, text) = if is_lost {
        let hint = "see `pollux cluster status` on several nodes: unless the others have a quorum, nothing heals";
        (
            NotificationKind::Problem,
            format!("problem: node {node} has no contact with a majority of the voters. To do: {hint}"),
        )
    } else {
        (NotificationKind::Resolved, format!("resolved: node {node} has contact with a majority of the voters again"))
    };
    NotificationItem { problem: Some(format!("no_quorum/{node}")), ..message::item(kind, cluster.wall.now(), text) }
}
