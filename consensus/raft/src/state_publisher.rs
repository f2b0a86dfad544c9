//! Publishes the applied state to the rest of the daemon.
//!
//! Tests can delay that, because on one machine a follower applies an entry so soon after the leader that code which
//! reads too early usually gets away with it.

use std::time::Duration;

use parking_lot::Mutex;
use pollux_state::{AppliedState, id::NodeId, limits::PAIR_NODES_MIN};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// The writing end of [`Consensus::watch`](crate::Consensus::watch). It outlives a node's successive stores.
#[derive(Debug, Default)]
pub(crate) struct StatePublisher {
    node: NodeId,
    view: watch::Sender<AppliedState>,
    /// Zero, except in tests.
    delay: Mutex<Duration>,
}

impl StatePublisher {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, ..Self::default() }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<AppliedState> {
        self.view.subscribe()
    }

    pub(crate) fn set_delay(&self, delay: Duration) {
        *self.delay.lock() = delay;
    }

    /// Publishes `state` at once.
    pub(crate) fn publish(&self, state: AppliedState) {
        publish_unless_older(&self.view, state);
    }

    /// Publishes the state after an entry that `leader` has appended.
    pub(crate) fn publish_entry_of(&self, leader: NodeId, state: AppliedState) {
        // A leader must see its own entries before it grants the next lease. In a cluster too small to fail over,
        // it plays the late follower itself.
        let grants_leases = leader == self.node && state.state.nodes.len() >= PAIR_NODES_MIN;
        let delay = *self.delay.lock();
        if delay.is_zero() || grants_leases {
            return self.publish(state);
        }

        // A task per entry delays each by the same time, however fast they come.
        let view = self.view.clone();
        TaskTracker::new().spawn(async move {
            tokio::time::sleep(delay).await;
            publish_unless_older(&view, state);
        });
    }
}

/// A node that reopens its store replays entries, and observers must not see those as changes.
fn publish_unless_older(view: &watch::Sender<AppliedState>, state: AppliedState) {
    view.send_if_modified(|published| {
        if state.applied < published.applied {
            return false;
        }
        *published = state;
        true
    });
}
