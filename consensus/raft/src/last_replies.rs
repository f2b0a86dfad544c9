//! Records when each peer last replied to this node.

use std::{collections::BTreeMap, time::Duration};

use pollux_state::id::NodeId;
use tokio::{sync::watch, time::Instant};

/// The time of each node's latest reply to any consensus call.
#[derive(Debug, Default)]
pub(crate) struct LastReplies {
    times: watch::Sender<BTreeMap<NodeId, Instant>>,
}

impl LastReplies {
    pub(crate) fn record(&self, node: NodeId) {
        self.times.send_modify(|times| {
            times.insert(node, Instant::now());
        });
    }

    /// Returns as soon as the latest reply of `node` is no older than `age_max`.
    pub(crate) async fn wait_for_recent(&self, node: NodeId, age_max: Duration) {
        let is_recent = |times: &BTreeMap<NodeId, Instant>| times.get(&node).is_some_and(|at| at.elapsed() <= age_max);
        // This cannot fail, because `self` owns the sender.
        let _ = self.times.subscribe().wait_for(is_recent).await;
    }
}
