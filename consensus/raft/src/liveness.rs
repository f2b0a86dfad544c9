//! Heartbeats: every node reports to the leader that it is alive, and the leader keeps the list.
//!
//! A node whose log has failed, or whose disk does not answer, cannot know the leader. It reports to all members, so
//! that it does not count as dead while its guests run.
//!
//! The verdicts come from [`pollux_state::detector`], which is pure and tested there; this module adds the clock, the
//! messages, and the validity of a list. A list belongs to one term of one leader: a new leader begins with an empty
//! one and counts every silence from its election. The task that begins the list may be late, so its readers name the
//! term that a majority has just confirmed. A list from an earlier term at the head would declare everybody dead who
//! has reported to another leader since.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use openraft::ServerState;
use pollux_state::{
    detector::{Detector, LogHealth, NodeHealth},
    id::{Incarnation, NodeId},
};
use pollux_wire::fault::RemoteError;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::{
    consensus::Consensus,
    message::{self, Beat, LivenessReply},
    read::LeaderError,
};

/// Interval between a node's heartbeats to the leader.
pub const HEARTBEAT_EVERY: Duration = Duration::from_millis(HEARTBEAT_EVERY_MS);
pub(crate) const HEARTBEAT_EVERY_MS: u64 = 250;
/// Delay before the next attempt if nothing has changed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The reason why there is no list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LivenessError {
    /// No leader confirmed by a majority answered in time.
    #[error(
        "no leader reported the live nodes within {waited_ms} ms ({last}); a majority of the voters must run and reach each other"
    )]
    NoLeader {
        /// The time spent on attempts, in milliseconds.
        waited_ms: u128,
        /// The result of the last attempt.
        last: String,
    },
}

/// If the list was not read for this long, in milliseconds, the process was not awake to hear anybody: four times
/// [`HEARTBEAT_EVERY`], the maximum interval between reads, so that a busy moment does not count.
const ASLEEP_AFTER_MS: u64 = 4 * HEARTBEAT_EVERY_MS;

/// The heartbeats that this node has received as the leader; none on other nodes.
#[derive(Debug)]
pub(crate) struct Heartbeats {
    received: Mutex<Received>,
    /// [`ASLEEP_AFTER_MS`], except in negative controls.
    asleep_after_ms: u64,
}

/// The leader's list, with a clock that runs only while this process is awake. Heartbeats missed while it slept do not
/// count as silence.
#[derive(Debug)]
struct Received {
    awake_ms: u64,
    looked: Instant,
    list: Option<List>,
}

#[derive(Debug)]
struct List {
    term: u64,
    detector: Detector,
}

impl Heartbeats {
    pub(crate) fn new() -> Self {
        let received = Received { awake_ms: 0, looked: Instant::now(), list: None };
        Self { received: Mutex::new(received), asleep_after_ms: ASLEEP_AFTER_MS }
    }

    /// The list and its current time.
    fn look(&self) -> (MutexGuard<'_, Received>, u64) {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let passed_ms = u64::try_from(now.duration_since(received.looked).as_millis()).unwrap_or(u64::MAX);
        if passed_ms < self.asleep_after_ms {
            // Fractions of a millisecond are left for the next reading.
            received.looked += Duration::from_millis(passed_ms);
            received.awake_ms += passed_ms;
        } else {
            tracing::debug!(passed_ms, "this process slept; nobody's silence grew by that");
            received.looked = now;
        }
        let awake_ms = received.awake_ms;
        (received, awake_ms)
    }

    /// Records that this node leads in `term`, or (`None`) does not, with the current members.
    fn leads(&self, term: Option<u64>, members: impl IntoIterator<Item = NodeId>) {
        let (mut received, now_ms) = self.look();
        match (&mut received.list, term) {
            (Some(list), Some(term)) if list.term == term => list.detector.set_nodes(members, now_ms),
            (list, Some(term)) => *list = Some(List { term, detector: Detector::new(now_ms, members) }),
            (list, None) => *list = None,
        }
    }

    pub(crate) fn heard(&self, node: NodeId, incarnation: Incarnation, log: LogHealth) {
        let (mut received, now_ms) = self.look();
        if let Some(list) = &mut received.list {
            list.detector.heard(node, incarnation, log, now_ms);
        }
    }

    /// The health of every member, if this is the list of `term`, in which this node leads.
    pub(crate) fn health(&self, term: u64) -> Option<Vec<NodeHealth>> {
        let (received, now_ms) = self.look();
        let list = received.list.as_ref().filter(|list| list.term == term)?;
        Some(list.detector.health(now_ms))
    }

    /// Simulates a list that was kept from an earlier term at the head, in which nobody was heard since this node
    /// started.
    #[cfg(test)]
    pub(crate) fn keep_list_of(&self, term: u64, members: impl IntoIterator<Item = NodeId>) {
        self.look().0.list = Some(List { term, detector: Detector::new(0, members) });
    }
}

/// Sends this node's heartbeats, and keeps the list while this node leads, until the consensus stops.
pub(crate) async fn run(consensus: Consensus) {
    let mut beats = interval(HEARTBEAT_EVERY);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut view = consensus.watch();
    let mut leadership = consensus.leadership();
    loop {
        tokio::select! {
            () = consensus.stopping() => return,
            _ = beats.tick() => beat(&consensus).await,
            Ok(()) = view.changed() => {}
            Ok(()) = leadership.changed() => {}
        }
        let term = {
            let now = leadership.borrow_and_update();
            (now.state == ServerState::Leader).then_some(now.vote.leader_id.term)
        };
        if let Some(term) = term {
            consensus.leases().leads(term);
        }
        let state = view.borrow_and_update().state.clone();
        consensus.heartbeats().leads(term, state.nodes.keys().copied());
    }
}

async fn beat(consensus: &Consensus) {
    let Some(incarnation) = consensus.incarnation() else { return };
    let beat = Beat { incarnation, log: consensus.log_health() };
    let me = consensus.node();
    let deaf = consensus.is_deaf();
    let told = consensus.who_listens().into_iter().map(|node| {
        let beat = beat.clone();
        async move {
            if node == me {
                return consensus.heartbeats().heard(node, beat.incarnation, beat.log);
            }
            let address = consensus.known_address(node);
            let sent = consensus.peers().ask::<message::Heartbeat>(node, address, &beat, HEARTBEAT_EVERY);
            if let Err(error) = sent.await {
                tracing::debug!(%node, %error, "a heartbeat got no answer");
            }
        }
    });
    // Its own log does not tell it about new or moved nodes, but a leader keeps calling it.
    let told_caller = async {
        let Some((node, address)) = consensus.caller().filter(|_| deaf) else { return };
        let sent = consensus.peers().ask_at::<message::Heartbeat>(node, Some(address), &beat, HEARTBEAT_EVERY);
        if let Err(error) = sent.await {
            tracing::debug!(%node, %error, "a heartbeat to the calling leader got no answer");
        }
    };
    tokio::join!(join_all(told), told_caller);
}

impl Consensus {
    /// True if its log has failed or its disk does not answer: it cannot know the leader.
    fn is_deaf(&self) -> bool {
        self.log_health().failure().is_some() || self.engine().writer.stuck_for() >= self.timing().lease()
    }

    /// The receivers of heartbeats: the leader, or all members if this node cannot know the leader.
    pub(crate) fn who_listens(&self) -> Vec<NodeId> {
        if self.is_deaf() {
            return self.watch().borrow().state.nodes.keys().copied().collect();
        }
        let leader = self.leadership().borrow().current_leader;
        leader.map(NodeId).into_iter().collect()
    }

    /// The leader's verdict on every member, itself included.
    ///
    /// # Errors
    /// [`LivenessError`]: no confirmed leader answered.
    pub async fn liveness(&self, deadline: Duration) -> Result<Vec<NodeHealth>, LivenessError> {
        let started = Instant::now();
        let end = started + deadline;
        let mut leadership = self.leadership();
        let mut last = "no leader is known".to_owned();
        loop {
            let leader = leadership.borrow_and_update().current_leader.map(NodeId);
            if let Some(leader) = leader {
                let wait = end.saturating_duration_since(Instant::now()).min(self.timing().election_max);
                let reply = if leader == self.node() {
                    Ok(self.liveness_here(wait).await)
                } else {
                    self.peers().ask::<message::Liveness>(leader, self.known_address(leader), &(), wait).await
                };
                let term = leadership.borrow().vote.leader_id.term;
                match reply {
                    Ok(reply) => match current(reply, term) {
                        Ok(nodes) => return Ok(nodes),
                        Err(why) => last = format!("{leader}: {why}"),
                    },
                    Err(error) => last = format!("{leader}: {error}"),
                }
            }
            let now = Instant::now();
            if now >= end || self.is_stopping() {
                return Err(LivenessError::NoLeader { waited_ms: (now - started).as_millis(), last });
            }
            tokio::select! {
                () = sleep_until(end.min(now + RETRY_PAUSE)) => {}
                Ok(_) = leadership.wait_for(|now| now.current_leader.map(NodeId) != leader) => {}
                () = self.stopping() => {}
            }
        }
    }

    /// This node's list, if it certainly leads: a leader that was replaced without knowing it would declare everybody
    /// else dead.
    pub(crate) async fn liveness_here(&self, wait: Duration) -> LivenessReply {
        let term = match self.leads_here(wait).await {
            Ok(leads) => leads.term,
            Err(why) => return LivenessReply::NotNow { why: why.to_string() },
        };
        match self.heartbeats().health(term) {
            Some(nodes) => LivenessReply::Nodes { nodes, term },
            None => LivenessReply::NotNow { why: "newly elected".to_owned() },
        }
    }
}

/// Accepts a leader's list if, as far as this node knows in `term`, the leader still leads. A list of a later term is
/// newer than this node's knowledge.
fn current(reply: LivenessReply, term: u64) -> Result<Vec<NodeHealth>, LeaderError> {
    match reply {
        LivenessReply::Nodes { nodes, term: of } if of >= term => Ok(nodes),
        LivenessReply::Nodes { term: of, .. } => Err(LeaderError::StaleTerm(of, term)),
        LivenessReply::NotNow { why } => Err(LeaderError::Remote(RemoteError(why))),
    }
}

#[cfg(test)]
mod tests {
    use pollux_state::detector::{DOWN_AFTER_MS, Verdict};
    use tokio::time::advance;

    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const TERM: u64 = 4;

    /// The heartbeats of a leader that has just heard everybody.
    fn heartbeats() -> Heartbeats {
        just_heard(Heartbeats::new())
    }

    /// The same, but all time counts as awake.
    fn heartbeats_without_the_look() -> Heartbeats {
        just_heard(Heartbeats { asleep_after_ms: u64::MAX, ..Heartbeats::new() })
    }

    fn just_heard(heartbeats: Heartbeats) -> Heartbeats {
        heartbeats.leads(Some(TERM), [ME, OTHER]);
        heartbeats.heard(OTHER, Incarnation(1), LogHealth::Well);
        heartbeats
    }

    fn verdict(heartbeats: &Heartbeats) -> Verdict {
        let health = heartbeats.health(TERM).unwrap();
        health.iter().find(|health| health.node == OTHER).unwrap().verdict
    }

    async fn awake(heartbeats: &Heartbeats, time: Duration) {
        for _ in 0..time.as_millis() / HEARTBEAT_EVERY.as_millis() {
            advance(HEARTBEAT_EVERY).await;
            heartbeats.heard(ME, Incarnation(1), LogHealth::Well);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_what_was_not_heard_by_somebody_awake() {
        let heartbeats = heartbeats();
        awake(&heartbeats, Duration::from_millis(DOWN_AFTER_MS - 250)).await;
        assert_eq!(verdict(&heartbeats), Verdict::Suspect);
        awake(&heartbeats, Duration::from_millis(250)).await;
        assert_eq!(verdict(&heartbeats), Verdict::Down);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_slept_counts_nobody_dead() {
        let heartbeats = heartbeats();
        advance(Duration::from_secs(60)).await;
        assert_eq!(verdict(&heartbeats), Verdict::Alive, "whoever asks first when it wakes");
        awake(&heartbeats, Duration::from_millis(DOWN_AFTER_MS)).await;
        assert_eq!(verdict(&heartbeats), Verdict::Down, "and somebody dead is found dead in the usual time");
    }

    /// Negative control: the same story without checking the clock.
    #[tokio::test(start_paused = true)]
    async fn without_the_look_a_leader_that_slept_counts_everybody_dead() {
        let heartbeats = heartbeats_without_the_look();
        advance(Duration::from_secs(60)).await;
        assert_eq!(verdict(&heartbeats), Verdict::Down, "the control itself is broken");
    }

    #[tokio::test(start_paused = true)]
    async fn looking_often_makes_no_silence_shorter() {
        let heartbeats = heartbeats();
        for _ in 0..DOWN_AFTER_MS * 10 {
            advance(Duration::from_micros(100)).await;
            heartbeats.heard(ME, Incarnation(1), LogHealth::Well);
        }
        assert_eq!(verdict(&heartbeats), Verdict::Down);
    }

    #[tokio::test(start_paused = true)]
    async fn the_list_of_another_term_is_none() {
        let heartbeats = heartbeats();
        awake(&heartbeats, Duration::from_millis(DOWN_AFTER_MS)).await;
        assert_eq!(verdict(&heartbeats), Verdict::Down);

        // Another node led meanwhile and received the heartbeats; this one leads again, and its task does not know of
        // either yet.
        assert_eq!(heartbeats.health(TERM + 2), None);

        heartbeats.leads(Some(TERM + 2), [ME, OTHER]);
        assert_eq!(heartbeats.health(TERM), None, "nor is a term asked for that is over");
        let health = heartbeats.health(TERM + 2).unwrap();
        assert!(health.iter().all(|health| health.silent_ms == 0), "{health:?}");
    }

    #[test]
    fn who_led_in_an_earlier_term_is_not_believed() {
        let list = |term| LivenessReply::Nodes { nodes: Vec::new(), term };
        assert!(current(list(4), 4).is_ok());
        assert!(current(list(5), 4).is_ok(), "the news of it is on its way here");
        assert!(current(list(3), 4).is_err_and(|why| why.to_string().contains("term 3")));
    }
}
