//! Records events when a host goes down or comes back, and when a lost quorum is restored.

use std::time::Duration;

use pollux_raft::LivenessVerdict;
use pollux_state::{
    Command, feature_level::AVAILABILITY_SINCE, id::Incarnation, outage_event_dedup::NodeOrQuorumChange,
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
        let changes = health.iter().filter_map(|seen| {
            state.nodes.get(&seen.node).filter(|node| node.incarnation != Incarnation::default())?;
            match (seen.verdict, state.availability.down.contains(&seen.node)) {
                (LivenessVerdict::Down, false) => Some(NodeOrQuorumChange::Down(seen.node)),
                // A new leader considers every node alive before its first heartbeat.
                (LivenessVerdict::Alive, true) if seen.incarnation.is_some() => Some(NodeOrQuorumChange::Up(seen.node)),
                _ => None,
            }
        });
        futures::future::join_all(changes.map(|what| report(daemon, what))).await;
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
            last = last.filter(|_| consensus.status().failure.is_none());
            continue;
        }
        let applied = consensus.watch().borrow().applied;
        let Some((before, applied)) = last.replace((contact, applied)) else { continue };
        let lost = contact.saturating_duration_since(before);
        if lost >= QUORUM_LOST_AFTER && consensus.status().voters.contains(&daemon.node()) {
            let lost_ms = u64::try_from(lost.as_millis()).unwrap_or(u64::MAX);
            report(daemon, NodeOrQuorumChange::QuorumRestored { lost_ms, applied }).await;
        }
    }
}

async fn report(daemon: &dyn LeaderContext, what: NodeOrQuorumChange) {
    let level = daemon.consensus().watch().borrow().state.level;
    if level >= AVAILABILITY_SINCE
        && let Err(error) = daemon.consensus().propose(daemon.proposal(Command::Observed { what }), TIMEOUT).await
    {
        tracing::debug!(?what, %error, "cannot record an event");
    }
}
