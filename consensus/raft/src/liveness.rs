//! Node liveness: every node sends heartbeats to the leader, which runs the failure detector.
//!
//! A node whose log has failed or whose disk hangs cannot track the leader. It sends to all members, so that it is not
//! declared dead while its guests run.
//!
//! The verdicts come from the pure [`pollux_state::failure_detector`]; this module adds the clock, the messages and
//! term checks. A detector belongs to one term: a new leader starts with an empty one and counts from its election. The
//! task that resets it may lag, so readers pass the term that a majority has just confirmed. A detector from an earlier
//! term as leader would declare dead every node that has reported to another leader since.

use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use parking_lot::{Mutex, MutexGuard};
use pollux_state::{
    failure_detector::{FailureDetector, NodeHealth, RaftLogHealth},
    id::{Incarnation, NodeId},
    whole_ms,
};
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::{
    consensus::Consensus,
    linearizable_read::LeadershipCheckError,
    rpc_messages::{self, AllNodesLivenessReply, HeartbeatRequest},
};

/// Interval between a node's heartbeats to the leader.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(HEARTBEAT_INTERVAL_MS);
pub(crate) const HEARTBEAT_INTERVAL_MS: u64 = 250;
/// Delay before the next attempt if nothing has changed.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Why node liveness is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LivenessQueryError {
    /// No leader confirmed by a majority answered in time.
    #[error(
        "no leader reported the live nodes within {waited_ms} ms ({last}); a majority of the voters must run and \
         reach each other"
    )]
    NoLeader {
        /// The time spent on attempts, in milliseconds.
        waited_ms: u128,
        /// The result of the last attempt.
        last: String,
    },
}

/// A gap of this many milliseconds between reads means that the process was stalled and could not receive. It is four
/// times [`HEARTBEAT_INTERVAL`], the maximum interval between reads, to tolerate brief load.
const STALL_THRESHOLD_MS: u64 = 4 * HEARTBEAT_INTERVAL_MS;

/// The heartbeats that this node has received as the leader; none on other nodes.
#[derive(Debug)]
pub(crate) struct HeartbeatTracker {
    received: Mutex<HeartbeatTrackerState>,
    /// [`STALL_THRESHOLD_MS`], except in negative controls.
    stall_threshold_ms: u64,
}

/// The failure detector, with a clock that stops while this process is stalled, so that heartbeats missed then do not
/// count.
#[derive(Debug)]
struct HeartbeatTrackerState {
    awake_ms: u64,
    checked_at: Instant,
    /// `None` unless this node leads.
    leading: Option<TermFailureDetector>,
}

#[derive(Debug)]
struct TermFailureDetector {
    term: u64,
    detector: FailureDetector,
}

impl HeartbeatTracker {
    pub(crate) fn new() -> Self {
        let received = HeartbeatTrackerState { awake_ms: 0, checked_at: Instant::now(), leading: None };
        Self { received: Mutex::new(received), stall_threshold_ms: STALL_THRESHOLD_MS }
    }

    /// Locks the state and returns it with its advanced clock.
    fn lock_and_tick(&self) -> (MutexGuard<'_, HeartbeatTrackerState>, u64) {
        let mut received = self.received.lock();
        let now = Instant::now();
        let passed_ms = whole_ms(now.duration_since(received.checked_at));
        if passed_ms < self.stall_threshold_ms {
            // Fractions of a millisecond are left for the next reading.
            received.checked_at += Duration::from_millis(passed_ms);
            received.awake_ms += passed_ms;
        } else {
            tracing::debug!(passed_ms, "this process stalled; not counting that time against other nodes");
            received.checked_at = now;
        }
        let awake_ms = received.awake_ms;
        (received, awake_ms)
    }

    /// Records that this node leads in `term`, or (`None`) does not, with the current members.
    fn set_term(&self, term: Option<u64>, members: impl IntoIterator<Item = NodeId>) {
        let (mut received, now_ms) = self.lock_and_tick();
        let Some(term) = term else {
            received.leading = None;
            return;
        };
        match &mut received.leading {
            Some(leading) if leading.term == term => leading.detector.set_nodes(members, now_ms),
            // A new leader counts from its election (safety rule 7).
            Some(_) | None => {
                let detector = FailureDetector::new(now_ms, members);
                received.leading = Some(TermFailureDetector { term, detector });
            }
        }
    }

    pub(crate) fn record(&self, node: NodeId, incarnation: Incarnation, log: RaftLogHealth) {
        let (mut received, now_ms) = self.lock_and_tick();
        if let Some(leading) = &mut received.leading {
            leading.detector.record_heartbeat(node, incarnation, log, now_ms);
        }
    }

    /// The health of every member, if this node leads and its detector belongs to `term`.
    pub(crate) fn health(&self, term: u64) -> Option<Vec<NodeHealth>> {
        let (received, now_ms) = self.lock_and_tick();
        let leading = received.leading.as_ref()?;
        if leading.term != term {
            return None;
        }
        Some(leading.detector.health(now_ms))
    }

    /// Simulates a detector left from an earlier term as leader, with no heartbeats since this node started.
    #[cfg(test)]
    pub(crate) fn set_stale_detector(&self, term: u64, members: impl IntoIterator<Item = NodeId>) {
        let (mut received, _) = self.lock_and_tick();
        received.leading = Some(TermFailureDetector { term, detector: FailureDetector::new(0, members) });
    }
}

/// Sends this node's heartbeats and, on the leader, maintains the detector, until shutdown.
pub(crate) async fn run(consensus: Consensus) {
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut view = consensus.watch();
    let mut leadership = consensus.leadership();
    loop {
        tokio::select! {
            () = consensus.stopping() => return,
            _ = ticks.tick() => send_heartbeat(&consensus).await,
            Ok(()) = view.changed() => {}
            Ok(()) = leadership.changed() => {}
        }

        let term = {
            let now = leadership.borrow_and_update();
            (now.state == ServerState::Leader).then_some(now.vote.leader_id.term)
        };
        if let Some(term) = term {
            // The wait for an earlier leader's leases starts now, instead of at the first request (safety rule 7).
            consensus.leases().begin_term(term);
        }
        let state = view.borrow_and_update().state.clone();
        consensus.heartbeats().set_term(term, state.nodes.keys().copied());
    }
}

async fn send_heartbeat(consensus: &Consensus) {
    let Some(incarnation) = consensus.incarnation() else { return };
    let heartbeat = HeartbeatRequest { incarnation, log: consensus.log_health() };
    let leader_unknown = consensus.cannot_track_leader();
    let targets = consensus.heartbeat_targets();

    let to_targets = targets.into_iter().map(|node| send_heartbeat_to(consensus, node, heartbeat.clone()));
    let to_caller = async {
        // Its own log does not tell it about new or moved nodes, but a leader keeps calling it.
        if leader_unknown {
            send_heartbeat_to_calling_leader(consensus, &heartbeat).await;
        }
    };
    tokio::join!(join_all(to_targets), to_caller);
}

async fn send_heartbeat_to(consensus: &Consensus, node: NodeId, heartbeat: HeartbeatRequest) {
    if node == consensus.node() {
        consensus.heartbeats().record(node, heartbeat.incarnation, heartbeat.log);
        return;
    }
    let address = consensus.known_address(node);
    let sent = consensus.peers().call::<rpc_messages::Heartbeat>(node, address, &heartbeat, HEARTBEAT_INTERVAL);
    if let Err(error) = sent.await {
        tracing::debug!(%node, %error, "no reply to a heartbeat");
    }
}

async fn send_heartbeat_to_calling_leader(consensus: &Consensus, heartbeat: &HeartbeatRequest) {
    let Some((node, address)) = consensus.calling_leader() else { return };
    let sent = consensus.peers().call_at::<rpc_messages::Heartbeat>(node, Some(address), heartbeat, HEARTBEAT_INTERVAL);
    if let Err(error) = sent.await {
        tracing::debug!(%node, %error, "no reply to a heartbeat sent to the calling leader");
    }
}

impl Consensus {
    /// True if the log has failed or the disk hangs.
    fn cannot_track_leader(&self) -> bool {
        self.log_health().failure().is_some() || self.engine().writer.stuck_for() >= self.timing().lease()
    }

    /// The receivers of heartbeats: the leader, or all members if this node cannot know the leader.
    pub(crate) fn heartbeat_targets(&self) -> Vec<NodeId> {
        if self.cannot_track_leader() {
            return self.watch().borrow().state.nodes.keys().copied().collect();
        }
        let leader = self.leadership().borrow().current_leader;
        leader.map(NodeId).into_iter().collect()
    }

    /// The leader's verdict on every member, itself included.
    ///
    /// # Errors
    /// [`LivenessQueryError`]: no confirmed leader answered.
    pub async fn liveness(&self, deadline: Duration) -> Result<Vec<NodeHealth>, LivenessQueryError> {
        let started = Instant::now();
        let end = started + deadline;
        let mut leadership = self.leadership();
        let mut last = "no leader is known".to_owned();
        loop {
            let leader = leadership.borrow_and_update().current_leader.map(NodeId);
            if let Some(leader) = leader {
                let wait = end.saturating_duration_since(Instant::now()).min(self.timing().election_max);
                let reply = if leader == self.node() {
                    Ok(self.local_liveness(wait).await)
                } else {
                    self.peers().call::<rpc_messages::Liveness>(leader, self.known_address(leader), &(), wait).await
                };
                // Read after the call, during which another leader may have been elected.
                let term = leadership.borrow().vote.leader_id.term;
                match reply {
                    Ok(reply) => match check_term(reply, term) {
                        Ok(nodes) => return Ok(nodes),
                        Err(why) => last = format!("{leader}: {why}"),
                    },
                    Err(error) => last = format!("{leader}: {error}"),
                }
            }

            let now = Instant::now();
            if now >= end || self.is_stopping() {
                return Err(LivenessQueryError::NoLeader { waited_ms: (now - started).as_millis(), last });
            }
            tokio::select! {
                () = sleep_until(end.min(now + RETRY_DELAY)) => {}
                Ok(_) = leadership.wait_for(|now| now.current_leader.map(NodeId) != leader) => {}
                () = self.stopping() => {}
            }
        }
    }

    /// This node's verdicts, if its leadership is confirmed: an unknowingly deposed leader would declare all others
    /// dead.
    pub(crate) async fn local_liveness(&self, wait: Duration) -> AllNodesLivenessReply {
        let term = match self.confirm_leadership(wait).await {
            Ok(confirmed) => confirmed.term,
            Err(why) => return AllNodesLivenessReply::NotNow { why: why.to_string() },
        };
        match self.heartbeats().health(term) {
            Some(nodes) => AllNodesLivenessReply::Nodes { nodes, term },
            None => AllNodesLivenessReply::NotNow { why: "newly elected".to_owned() },
        }
    }
}

/// Accepts a leader's verdicts unless they are from a term before the latest that this node knows.
fn check_term(reply: AllNodesLivenessReply, latest_term: u64) -> Result<Vec<NodeHealth>, LeadershipCheckError> {
    match reply {
        AllNodesLivenessReply::Nodes { nodes, term } if term >= latest_term => Ok(nodes),
        AllNodesLivenessReply::Nodes { term, .. } => Err(LeadershipCheckError::StaleTerm(term, latest_term)),
        AllNodesLivenessReply::NotNow { why } => Err(LeadershipCheckError::Remote(RemoteError(why))),
    }
}

#[cfg(test)]
mod tests {
    use pollux_state::failure_detector::{DOWN_AFTER_MS, LivenessVerdict};
    use tokio::time::advance;

    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const TERM: u64 = 4;

    /// A leader that has just received all heartbeats.
    fn heartbeats() -> HeartbeatTracker {
        with_fresh_heartbeat(HeartbeatTracker::new())
    }

    /// The same, without stall detection.
    fn heartbeats_without_stall_check() -> HeartbeatTracker {
        with_fresh_heartbeat(HeartbeatTracker { stall_threshold_ms: u64::MAX, ..HeartbeatTracker::new() })
    }

    fn with_fresh_heartbeat(heartbeats: HeartbeatTracker) -> HeartbeatTracker {
        heartbeats.set_term(Some(TERM), [ME, OTHER]);
        heartbeats.record(OTHER, Incarnation(1), RaftLogHealth::Healthy);
        heartbeats
    }

    fn verdict(heartbeats: &HeartbeatTracker) -> LivenessVerdict {
        let health = heartbeats.health(TERM).unwrap();
        health.iter().find(|health| health.node == OTHER).unwrap().verdict
    }

    async fn run_for(heartbeats: &HeartbeatTracker, time: Duration) {
        for _ in 0..time.as_millis() / HEARTBEAT_INTERVAL.as_millis() {
            advance(HEARTBEAT_INTERVAL).await;
            heartbeats.record(ME, Incarnation(1), RaftLogHealth::Healthy);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn missed_heartbeats_make_a_node_suspect_then_down() {
        let heartbeats = heartbeats();
        run_for(&heartbeats, Duration::from_millis(DOWN_AFTER_MS - 250)).await;
        assert_eq!(verdict(&heartbeats), LivenessVerdict::Suspect);
        run_for(&heartbeats, Duration::from_millis(250)).await;
        assert_eq!(verdict(&heartbeats), LivenessVerdict::Down);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_leader_declares_no_node_down() {
        let heartbeats = heartbeats();
        advance(Duration::from_secs(60)).await;
        assert_eq!(verdict(&heartbeats), LivenessVerdict::Alive, "even on the first query after the stall");
        run_for(&heartbeats, Duration::from_millis(DOWN_AFTER_MS)).await;
        assert_eq!(verdict(&heartbeats), LivenessVerdict::Down, "a dead node is still detected in the usual time");
    }

    /// Negative control: the same test without stall detection.
    #[tokio::test(start_paused = true)]
    async fn without_stall_check_stalled_leader_declares_nodes_down() {
        let heartbeats = heartbeats_without_stall_check();
        advance(Duration::from_secs(60)).await;
        assert_eq!(verdict(&heartbeats), LivenessVerdict::Down, "the control itself is broken");
    }

    #[tokio::test(start_paused = true)]
    async fn frequent_polling_loses_no_time() {
        let heartbeats = heartbeats();
        for _ in 0..DOWN_AFTER_MS * 10 {
            advance(Duration::from_micros(100)).await;
            heartbeats.record(ME, Incarnation(1), RaftLogHealth::Healthy);
        }
        assert_eq!(verdict(&heartbeats), LivenessVerdict::Down);
    }

    #[tokio::test(start_paused = true)]
    async fn health_of_another_term_is_unavailable() {
        let heartbeats = heartbeats();
        run_for(&heartbeats, Duration::from_millis(DOWN_AFTER_MS)).await;
        assert_eq!(verdict(&heartbeats), LivenessVerdict::Down);

        // Another node led meanwhile and received the heartbeats; this one leads again, and its task does not know of
        // either yet.
        assert_eq!(heartbeats.health(TERM + 2), None);

        heartbeats.set_term(Some(TERM + 2), [ME, OTHER]);
        assert_eq!(heartbeats.health(TERM), None, "a past term is unavailable too");
        let health = heartbeats.health(TERM + 2).unwrap();
        assert!(health.iter().all(|health| health.silent_ms == 0), "{health:?}");
    }

    #[test]
    fn reply_from_an_earlier_term_is_rejected() {
        let list = |term| AllNodesLivenessReply::Nodes { nodes: Vec::new(), term };
        assert!(check_term(list(4), 4).is_ok());
        assert!(check_term(list(5), 4).is_ok(), "this node has yet to learn of the term");
        assert!(check_term(list(3), 4).is_err_and(|why| why.to_string().contains("term 3")));
    }
}
