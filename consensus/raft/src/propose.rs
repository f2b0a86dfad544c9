//! Proposes entries to the log.
//!
//! The same proposal, with the same id, is sent to the current leader until there is an answer or the time is up. An
//! attempt without an answer may still succeed, so it is never reported as a "no" (safety rule 2). Applying an id twice
//! changes the state once and gives the same answer, so repeating a proposal is safe.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{EntryPayload, ServerState, error::ClientWriteError, error::RaftError};
use pollux_state::{
    Applied, Proposal, Refusal,
    id::{NodeId, OpId},
};
use tokio::{
    sync::{OwnedMutexGuard, oneshot},
    task::JoinHandle,
    time::{Instant, sleep_until, timeout},
};

use crate::{
    consensus::Consensus,
    encoding::{CodecError, check_proposal},
    leader,
    leases::Bar,
    message::{CallError, Propose, ProposeReply, ProposeRequest},
    removal::Objection,
    types::{Entry, Raft, Vote},
};

/// Delay before the next attempt if nothing has changed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time for one attempt. A leader that is silent for longer is asked again; it may be another one by then.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// The reason why the outcome of a proposal is missing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// It may be in the log now or later. Do only what both outcomes allow, or repeat it with the same id.
    #[error(
        "the outcome of proposal {id} is unknown after {waited_ms} ms ({last}); read the state before acting on it"
    )]
    Unknown {
        /// The proposal's id.
        id: OpId,
        /// The time spent on attempts, in milliseconds.
        waited_ms: u128,
        /// The result of the last attempt.
        last: String,
    },
    /// No node accepted it: it will surely not take effect.
    #[error("no leader took proposal {id} within {waited_ms} ms ({last}); nothing has changed, try again")]
    NoLeader {
        /// The proposal's id.
        id: OpId,
        /// The time spent on attempts, in milliseconds.
        waited_ms: u128,
        /// The result of the last attempt.
        last: String,
    },
    /// It was refused before it reached the log: it will surely not take effect, and repeating it would not help.
    #[error("proposal {id} is refused: {why}")]
    Refused {
        /// The proposal's id.
        id: OpId,
        /// The reason.
        why: String,
    },
}

impl ProposeError {
    /// True if it may have taken effect, or may still do so.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

/// The reason why a proposal must not reach the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Inadmissible {
    #[error("it says it is by {0}, but {1} proposes it")]
    WrongProposer(NodeId, NodeId),
    #[error(transparent)]
    Level(#[from] Refusal),
    #[error(transparent)]
    Encoding(#[from] CodecError),
}

/// The result of one attempt.
enum Attempt {
    Applied(Applied),
    NotAppended(String),
    Unknown(String),
    Refused(String),
}

impl Consensus {
    /// Proposes until the log has decided, however long that takes, and returns the outcome. If the future is dropped,
    /// the outcome is unknown.
    pub async fn insist(&self, proposal: Proposal) -> Applied {
        loop {
            match self.propose(proposal.clone(), ATTEMPT_MAX).await {
                Ok(applied) => return applied,
                Err(error @ ProposeError::Refused { .. }) => {
                    tracing::error!(%error, command = ?proposal.command, "a proposal is refused before it reaches the log");
                    tokio::time::sleep(ATTEMPT_MAX).await;
                }
                Err(error @ (ProposeError::Unknown { .. } | ProposeError::NoLeader { .. })) => {
                    tracing::debug!(%error, "the proposal's outcome is unknown; proposing again");
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Proposes to the current leader, and returns the outcome. The [`Applied`] may come from an earlier attempt with
    /// the same id.
    ///
    /// # Errors
    /// [`ProposeError`]; note the difference between `Unknown` and the others.
    pub fn propose(
        &self,
        proposal: Proposal,
        deadline: Duration,
    ) -> impl Future<Output = Result<Applied, ProposeError>> {
        self.propose_while_lost(proposal, None, deadline)
    }

    /// Like [`Self::propose`], for a step that gives up what only the node `lost` has. The leader appends it only while that node counts as lost, by
    /// its own list of the current term; so a node that returns keeps the rest.
    ///
    /// # Errors
    /// [`ProposeError`]; `Refused` if the leader hears that node, or heard it a moment ago.
    pub async fn propose_while_lost(
        &self,
        mut proposal: Proposal,
        lost: Option<NodeId>,
        deadline: Duration,
    ) -> Result<Applied, ProposeError> {
        let started = Instant::now();
        let end = started + deadline;
        let id = proposal.id;
        if let Err(why) = self.admissible(self.node(), &proposal) {
            return Err(ProposeError::Refused { id, why: why.to_string() });
        }
        let mut perhaps = false;
        let mut last = "no leader is known".to_owned();
        let mut leadership = self.leadership();
        loop {
            let leader = leadership.borrow_and_update().current_leader;
            if let Some(leader) = leader {
                let left = end.saturating_duration_since(Instant::now());
                proposal.command.has_waited(u32::try_from(started.elapsed().as_millis()).unwrap_or(u32::MAX));
                let attempt = tokio::select! {
                    attempt = self.attempt(NodeId(leader), (&proposal, lost), left.min(ATTEMPT_MAX)) => attempt,
                    // Another node leads: waiting for this one is useless, although it may have appended the entry.
                    Ok(_) = leadership.wait_for(|now| now.current_leader.is_some_and(|now| now != leader)) => {
                        Attempt::Unknown(format!("{} leads no more", NodeId(leader)))
                    }
                };
                match attempt {
                    Attempt::Applied(applied) => return Ok(applied),
                    Attempt::NotAppended(why) => last = why,
                    Attempt::Unknown(why) => {
                        perhaps = true;
                        last = why;
                    }
                    Attempt::Refused(why) if perhaps => last = why,
                    Attempt::Refused(why) => return Err(ProposeError::Refused { id, why }),
                }
            }
            let now = Instant::now();
            if now >= end || self.is_stopping() {
                let waited_ms = (now - started).as_millis();
                return Err(if perhaps {
                    ProposeError::Unknown { id, waited_ms, last }
                } else {
                    ProposeError::NoLeader { id, waited_ms, last }
                });
            }
            tokio::select! {
                () = sleep_until(end.min(now + RETRY_PAUSE)) => {}
                Ok(_) = leadership.wait_for(|now| now.current_leader != leader) => {}
                () = self.stopping() => {}
            }
        }
    }

    /// Checks a proposal of `by` before it gets near the log.
    pub(crate) fn admissible(&self, by: NodeId, proposal: &Proposal) -> Result<(), Inadmissible> {
        if proposal.by != by {
            return Err(Inadmissible::WrongProposer(proposal.by, by));
        }
        // A node that does not know the command could no longer read its log.
        let state = self.watch().borrow().state.clone();
        state.understands(&self.shared().config.rules, &proposal.command)?;
        Ok(check_proposal(proposal)?)
    }

    async fn attempt(&self, leader: NodeId, (proposal, lost): (&Proposal, Option<NodeId>), wait: Duration) -> Attempt {
        if leader == self.node() {
            return match self.append_here(proposal.clone(), lost, wait).await {
                ProposeReply::Applied(applied) => Attempt::Applied(applied),
                ProposeReply::NotAppended { why, .. } => Attempt::NotAppended(why),
                ProposeReply::Unknown { why } => Attempt::Unknown(why),
                ProposeReply::Refused { why } => Attempt::Refused(why),
            };
        }
        // A tenth of the time is reserved for the network.
        let wait_ms = u64::try_from((wait * 9 / 10).as_millis()).unwrap_or(u64::MAX);
        let request = ProposeRequest { proposal: proposal.clone(), wait_ms, lost };
        let asked = self.peers().ask::<Propose>(leader, self.known_address(leader), &request, wait);
        match asked.await {
            Ok(ProposeReply::Applied(applied)) => Attempt::Applied(applied),
            Ok(ProposeReply::NotAppended { why, .. }) | Err(CallError::NotSent(why) | CallError::NotAdmitted(why)) => {
                Attempt::NotAppended(format!("{leader}: {why}"))
            }
            Ok(ProposeReply::Unknown { why }) | Err(CallError::Unknown(why)) => {
                Attempt::Unknown(format!("{leader}: {why}"))
            }
            Ok(ProposeReply::Refused { why }) => Attempt::Refused(why),
            Err(CallError::Fault(why)) => Attempt::Refused(format!("{leader} says: {why}")),
        }
    }

    /// Appends `proposal` to this node's own log, if it leads, and if the node `lost` is.
    pub(crate) async fn append_here(
        &self,
        mut proposal: Proposal,
        lost: Option<NodeId>,
        wait: Duration,
    ) -> ProposeReply {
        let reserved = match self.reserve(&mut proposal, lost, wait).await {
            Ok(reserved) => reserved,
            Err(Objection::NotNow(why)) => return ProposeReply::NotAppended { leader: None, why },
            Err(Objection::No(why)) => return ProposeReply::Refused { why },
        };
        let (by, in_flight) = (proposal.by, self.in_flight().watch(proposal.id));
        self.leases().speaks(self.leadership().borrow().vote.leader_id.term, by);
        match timeout(wait, self.start_writing(proposal, reserved)).await {
            Ok(Ok(Some(Ok(applied)))) => {
                let term = self.leadership().borrow().vote.leader_id.term;
                if self.leases().answers(term, by) {
                    ProposeReply::Applied(applied)
                } else {
                    ProposeReply::Unknown { why: "its guests are being started elsewhere".to_owned() }
                }
            }
            // openraft gives the same answer whether it refused the entry at once or removed it after it was in the log
            // (where another node may have it, and win with it). The store knows the difference.
            Ok(Ok(Some(Err(refused)))) if in_flight.was_appended() => ProposeReply::Unknown { why: refused.why },
            Ok(Ok(Some(Err(refused)))) => ProposeReply::NotAppended { leader: refused.leader, why: refused.why },
            Ok(Ok(None)) => ProposeReply::Unknown { why: "this node stops".to_owned() },
            Ok(Err(failed)) => ProposeReply::Unknown { why: failed.to_string() },
            // openraft may still have it in its queue.
            Err(_) => ProposeReply::Unknown { why: format!("not applied within {} ms", wait.as_millis()) },
        }
    }

    /// Checks that nothing speaks against appending `proposal`, and reserves what keeps that true.
    async fn reserve(
        &self,
        proposal: &mut Proposal,
        lost: Option<NodeId>,
        wait: Duration,
    ) -> Result<Reserved, Objection> {
        // openraft's leader continues to lead when nobody hears it, and would keep proposals for as long as that lasts.
        if !leader::hears_a_majority(self) {
            return Err(Objection::NotNow("it does not hear a majority".to_owned()));
        }
        let (mut turn, mut led_in, mut bar) = (None, 0, None);
        if proposal.command.costs_a_node() {
            let locked = timeout(wait, self.removing().clone().lock_owned()).await;
            turn = Some(locked.map_err(|_| Objection::NotNow("another node is being removed".to_owned()))?);
        }
        if proposal.command.declares_dead() || proposal.command.costs_a_node() || lost.is_some() {
            led_in = self.caught_up(wait).await?;
            let keeps = lost.and_then(|lost| self.keeps_its_data(led_in, lost));
            if let Some(objection) = keeps.or_else(|| self.objection(led_in, proposal)) {
                return Err(objection);
            }
        }
        if proposal.command.waits_for_lease().is_some() {
            let term = self.caught_up(wait).await?;
            bar = self.end_lease(term, proposal)?;
        }
        Ok(Reserved { removal: turn.map(|turn| (turn, led_in)), bar })
    }

    /// Writes an entry, even if nobody waits for its outcome any more. The reservations last until that is known.
    fn start_writing(
        &self,
        proposal: Proposal,
        Reserved { removal, bar }: Reserved,
    ) -> JoinHandle<Option<Result<Applied, NotWritten>>> {
        let raft = self.raft();
        let (ended, end) = oneshot::channel::<()>();
        if let Some((turn, led_in)) = removal {
            self.hold_turn(turn, led_in, end);
        }
        self.spawn(async move {
            let written = write(&raft, proposal).await;
            drop((ended, bar));
            written
        })
    }

    /// Holds the turn of a removal until its outcome is known, or this node no longer leads: openraft may never tell a
    /// replaced leader the fate of its entry, but before the node leads again it has applied the entry if that was
    /// committed.
    fn hold_turn(&self, turn: OwnedMutexGuard<()>, term: u64, end: oneshot::Receiver<()>) {
        let mut leadership = self.leadership();
        let mine = Vote::new_committed(term, self.node().0);
        self.spawn(async move {
            tokio::select! {
                // The other end is dropped, never used.
                _ = end => {}
                _ = leadership.wait_for(|now| now.vote > mine || now.state == ServerState::Shutdown) => {}
            }
            drop(turn);
        });
    }
}

/// The reservations for an entry, until its outcome is known.
struct Reserved {
    /// The turn of a removal, so that no other is judged meanwhile, and the term in which this one was.
    removal: Option<(OwnedMutexGuard<()>, u64)>,
    bar: Option<Bar>,
}

struct NotWritten {
    leader: Option<NodeId>,
    why: String,
}

async fn write(raft: &Raft, proposal: Proposal) -> Result<Applied, NotWritten> {
    match raft.client_write(proposal).await {
        Ok(written) => written
            .data
            .ok_or_else(|| NotWritten { leader: None, why: "the entry was applied without an outcome".to_owned() }),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            Err(NotWritten { leader: forward.leader_id.map(NodeId), why: "this node does not lead".to_owned() })
        }
        Err(error) => Err(NotWritten { leader: None, why: error.to_string() }),
    }
}

/// Tracks which of the proposals in progress have reached the store.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    watched: Mutex<BTreeMap<OpId, Watched>>,
}

#[derive(Debug, Default)]
struct Watched {
    watchers: usize,
    appended: Arc<AtomicBool>,
}

impl InFlight {
    fn watch(self: &Arc<Self>, id: OpId) -> Watch {
        let mut watched = self.watched.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = watched.entry(id).or_default();
        entry.watchers += 1;
        Watch { all: Arc::clone(self), id, appended: Arc::clone(&entry.appended) }
    }

    /// Records that the store got `entry`.
    pub(crate) fn appended(&self, entry: &Entry) {
        if let EntryPayload::Normal(proposal) = &entry.payload {
            let watched = self.watched.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(watched) = watched.get(&proposal.id) {
                watched.appended.store(true, Ordering::Release);
            }
        }
    }
}

/// One attempt for one proposal, from before openraft gets it until its outcome is known.
struct Watch {
    all: Arc<InFlight>,
    id: OpId,
    appended: Arc<AtomicBool>,
}

impl Watch {
    fn was_appended(&self) -> bool {
        self.appended.load(Ordering::Acquire)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut watched = self.all.watched.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = watched.get_mut(&self.id) {
            entry.watchers -= 1;
            if entry.watchers == 0 {
                watched.remove(&self.id);
            }
        }
    }
}
