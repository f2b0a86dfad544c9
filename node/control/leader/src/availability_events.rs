//! Records events when a host goes down or comes back, and when a lost quorum is restored.

use std::time::Duration;

use pollux_raft::{LivenessVerdict, NodeHealth};
use pollux_state::{
    ClusterState, Command, feature_level::AVAILABILITY_SINCE, id::Incarnation, outage_event_dedup::NodeOrQuorumChange,
    whole_ms,
};
use tokio::time::Instant;

use crate::LeaderContext;

const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter gaps are not recorded. In this time the others can elect a leader, and record that an isolated node is down.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(6);

/// Reports the changes in the leader's view of the nodes.
pub(crate) async fn watch_hosts(daemon: &dyn LeaderContext) {
    let consensus = daemon.consensus();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let leads = *consensus.leader().borrow() == Some(daemon.node());
        // To an isolated leader all others seem down.
        if !leads || consensus.since_leader_contact().is_none_or(|ago| ago > 2 * INTERVAL) {
            continue;
        }

        let Ok(health) = consensus.liveness(TIMEOUT).await else { continue };
        let state = consensus.watch().borrow().state.clone();
        let changes = health.iter().filter_map(|seen| unrecorded_change(&state, seen));
        futures::future::join_all(changes.map(|what| report(daemon, what))).await;
    }
}

/// The change in a node's liveness that the log does not have yet, if any.
fn unrecorded_change(state: &ClusterState, seen: &NodeHealth) -> Option<NodeOrQuorumChange> {
    let has_ever_started = state.nodes.get(&seen.node)?.incarnation != Incarnation::default();
    if !has_ever_started {
        return None;
    }

    let is_recorded_down = state.recorded_availability.down.contains(&seen.node);
    match seen.verdict {
        LivenessVerdict::Down if !is_recorded_down => Some(NodeOrQuorumChange::Down(seen.node)),
        // A new leader considers every node alive before its first heartbeat.
        LivenessVerdict::Alive if is_recorded_down && seen.incarnation.is_some() => {
            Some(NodeOrQuorumChange::Up(seen.node))
        }
        LivenessVerdict::Down | LivenessVerdict::Suspect | LivenessVerdict::Alive => None,
    }
}

/// Reports gaps in this node's contact with a quorum. Every voter does, because the next leader may have been off.
pub(crate) async fn watch_quorum(daemon: &dyn LeaderContext) {
    let consensus = daemon.consensus();
    // The last contact, and the last entry that was applied by then.
    let mut last: Option<(Instant, u64)> = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(contact) = consensus.since_leader_contact().and_then(|ago| Instant::now().checked_sub(ago)) else {
            continue;
        };
        if contact.elapsed() > TIMEOUT {
            // A node whose log has failed cannot tell whether the others have a quorum.
            if last.is_some() && consensus.status().failure.is_some() {
                last = None;
            }
            continue;
        }

        let applied = consensus.watch().borrow().applied;
        let Some((before, applied_before)) = last.replace((contact, applied)) else { continue };
        let lost = contact.saturating_duration_since(before);
        if lost >= QUORUM_LOST_AFTER && consensus.status().voters.contains(&daemon.node()) {
            let lost_ms = whole_ms(lost);
            report(daemon, NodeOrQuorumChange::QuorumRestored { lost_ms, applied: applied_before }).await;
        }
    }
}

async fn report(daemon: &dyn LeaderContext, what: NodeOrQuorumChange) {
    let level = daemon.consensus().watch().borrow().state.level;
    if level >= AVAILABILITY_SINCE
        && let Err(error) =
            daemon.consensus().propose(daemon.proposal(Command::RecordAvailability { what }), TIMEOUT).await
    {
        tracing::debug!(?what, %error, "cannot record an event");
    }
}
