//! Proposes entries to the log.
//!
//! The same proposal, with the same id, is sent to the current leader until there is an answer or the time is up. An
//! attempt without an answer may still succeed, so it is never reported as a "no" (safety rule 2). Applying an id twice
//! changes the state once and gives the same answer, so repeating a proposal is safe ([`crate::retry_history`]).
//!
//! The leader's reply usually arrives before a follower has applied the entry. A proposal therefore returns only once
//! [`Consensus::watch`] shows it, so its proposer cannot read an older state. The one exception is
//! [`Consensus::propose_until_committed`].

use std::time::Duration;

use openraft::ServerState;
use pollux_state::{
    AppliedEntry, ApplyOutcome, Command, Proposal, Refusal,
    id::{NodeId, OpId},
    whole_ms,
};
use tokio::{
    sync::{OwnedMutexGuard, oneshot},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    consensus::Consensus,
    encoding::{RaftCodecError, check_proposal},
    entry_data::Attempt,
    group_commit::{ProposalWaiter, QueuedProposal},
    ha_lease_grants::LeaseRenewalDenialGuard,
    leader_tracking,
    node_removal::LeaderProposalVeto,
    openraft_types::{Leadership, Vote},
    retry_history::{RetryHistory, RetryVerdict},
    rpc_messages::{Propose, ProposeReply, ProposeRequest, RaftRpcError},
};

/// Delay before the next attempt if nothing has changed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for one attempt. The retry may go to a new leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time for this node to apply an entry, even if committing it has used up the proposal's deadline.
const APPLY_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Proposals that a node has in flight to the leader. The connection's other calls stay free for heartbeats and leases.
pub(crate) const PROPOSAL_CALLS_MAX: usize = pollux_wire::limits::CALLS_PER_CONNECTION_MAX / 2;

/// The reason why the outcome of a proposal is missing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// It may be in the log now or later. Do only what both outcomes allow. Repeat it only if its command names the
    /// generation or version that it changes.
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
    /// It may have taken effect, so long ago that the log has forgotten. It will not take effect any more.
    #[error("the outcome of proposal {id} is no longer known; read the state before acting on it")]
    Forgotten {
        /// The proposal's id.
        id: OpId,
    },
    /// It has taken effect, but this node's state does not show it yet. Treat it like `Unknown`.
    #[error("proposal {id} was committed as entry {index}, but this node is still catching up with the log")]
    Behind {
        /// The proposal's id.
        id: OpId,
        /// Its position in the log.
        index: u64,
    },
    /// No node accepted it: it will definitely not take effect.
    #[error("no leader accepted proposal {id} within {waited_ms} ms ({last}); nothing has changed, try again")]
    NoLeader {
        /// The proposal's id.
        id: OpId,
        /// The time spent on attempts, in milliseconds.
        waited_ms: u128,
        /// The result of the last attempt.
        last: String,
    },
    /// Refused before it reached the log: it will definitely not take effect, and retrying would not help.
    #[error("proposal {id} was refused: {why}")]
    Refused {
        /// The proposal's id.
        id: OpId,
        why: String,
    },
}

impl ProposeError {
    /// True if it may have taken effect, or may still do so.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. } | Self::Forgotten { .. } | Self::Behind { .. })
    }
}

/// The reason why a proposal must not reach the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidProposal {
    #[error("it claims to be from {0}, but was sent by {1}")]
    WrongProposer(NodeId, NodeId),
    #[error(transparent)]
    Level(#[from] Refusal),
    #[error(transparent)]
    Encoding(#[from] RaftCodecError),
}

impl Consensus {
    /// Retries indefinitely until this node has applied the proposal, and returns the outcome. If the future is
    /// dropped, the outcome is unknown.
    ///
    /// The command must name the generation or version that it changes. If this node misses so many entries that the
    /// outcome is forgotten, it is proposed afresh, and that comparison refuses a repetition.
    pub async fn propose_until_applied(&self, proposal: Proposal) -> AppliedEntry {
        let entry = self.propose_until_committed(proposal).await;
        self.wait_applied(entry.index).await;
        entry
    }

    /// Like [`Self::propose_until_applied`], but returns with the leader's reply, when this node's state may still be
    /// older. Only for the VM state machine: its guest is paused meanwhile, and it compares indexes itself.
    pub async fn propose_until_committed(&self, proposal: Proposal) -> AppliedEntry {
        let mut history = RetryHistory::default();
        loop {
            match self.propose_again(&mut history, proposal.clone(), None, ATTEMPT_TIMEOUT).await {
                Ok(applied) => return applied,
                Err(error @ ProposeError::Forgotten { .. }) => {
                    tracing::warn!(%error, command = ?proposal.command, "proposing it afresh");
                    history = RetryHistory::default();
                }
                Err(error @ ProposeError::Refused { .. }) => {
                    tracing::error!(
                        %error,
                        command = ?proposal.command,
                        "a proposal was refused before it reached the log"
                    );
                    tokio::time::sleep(ATTEMPT_TIMEOUT).await;
                }
                Err(
                    error
                    @ (ProposeError::Unknown { .. } | ProposeError::NoLeader { .. } | ProposeError::Behind { .. }),
                ) => {
                    tracing::debug!(%error, "the proposal's outcome is unknown; proposing again");
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Proposes to the current leader, waits until this node has applied the entry, and returns the outcome. That may
    /// come from an earlier attempt with the same id.
    ///
    /// # Errors
    /// [`ProposeError`]; note the difference between `Unknown` and the others.
    pub fn propose(
        &self,
        proposal: Proposal,
        deadline: Duration,
    ) -> impl Future<Output = Result<AppliedEntry, ProposeError>> {
        self.propose_while_lost(proposal, None, deadline)
    }

    /// Like [`Self::propose`], for a step that abandons data held only by the node `lost`. The leader appends it only
    /// while its failure detector of the current term considers that node lost, so a returning node keeps the rest.
    ///
    /// # Errors
    /// [`ProposeError`]; `Refused` if that node is alive or was very recently.
    pub async fn propose_while_lost(
        &self,
        proposal: Proposal,
        lost: Option<NodeId>,
        deadline: Duration,
    ) -> Result<AppliedEntry, ProposeError> {
        let end = Instant::now() + deadline;
        let id = proposal.id;
        let removes_this_node = matches!(proposal.command, Command::RemoveNode { node, .. } if node == self.node());
        // Boxed, because this future is part of nearly every API handler's.
        let entry = Box::pin(self.propose_again(&mut RetryHistory::default(), proposal, lost, deadline)).await?;
        // The leader may never send a removed node another message.
        if removes_this_node {
            return Ok(entry);
        }

        let is_applied = tokio::select! {
            biased;
            () = self.wait_applied(entry.index) => true,
            () = sleep_until(end.max(Instant::now() + APPLY_TIMEOUT_MIN)) => false,
            () = self.stopping() => false,
        };
        // A refusal has changed nothing that the proposer could miss.
        if is_applied || matches!(entry.outcome, ApplyOutcome::Refused(_)) {
            Ok(entry)
        } else {
            Err(ProposeError::Behind { id, index: entry.index })
        }
    }

    /// Waits until this node has applied the log up to `index`, however long that takes.
    pub async fn wait_applied(&self, index: u64) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.watch().wait_for(|view| view.applied >= index).await;
    }

    /// Makes attempts until one has an outcome or `deadline` has passed. `history` has the earlier attempts.
    async fn propose_again(
        &self,
        history: &mut RetryHistory,
        mut proposal: Proposal,
        lost: Option<NodeId>,
        deadline: Duration,
    ) -> Result<AppliedEntry, ProposeError> {
        let started = Instant::now();
        let end = started + deadline;
        let id = proposal.id;
        if let Err(why) = self.validate_proposal(self.node(), &proposal) {
            return Err(ProposeError::Refused { id, why: why.to_string() });
        }

        let mut last = "no leader is known".to_owned();
        let mut leadership = self.leadership();
        loop {
            let verdict = history.review(id, &self.watch().borrow());
            match verdict {
                Some(RetryVerdict::Applied(applied)) => return Ok(applied),
                Some(RetryVerdict::Forgotten) => return Err(ProposeError::Forgotten { id }),
                None => {}
            }

            let leader = leadership.borrow_and_update().current_leader;
            if let Some(leader) = leader {
                let left = end.saturating_duration_since(Instant::now());
                let waited_ms = u32::try_from(started.elapsed().as_millis()).unwrap_or(u32::MAX);
                proposal.command.record_lease_wait(waited_ms);
                let attempt = Attempt { proposal: proposal.clone(), absent_until: history.absent_until };
                let is_replaced = |now: &Leadership| now.current_leader.is_some_and(|current| current != leader);
                let reply = tokio::select! {
                    reply = self.attempt(NodeId(leader), attempt, lost, left.min(ATTEMPT_TIMEOUT)) => reply,
                    // Another node leads: waiting for this one is useless, although it may have appended the entry.
                    Ok(_) = leadership.wait_for(is_replaced) => {
                        ProposeReply::Unknown { why: format!("{} is no longer the leader", NodeId(leader)) }
                    }
                };
                match reply {
                    ProposeReply::Applied(applied) => return Ok(applied),
                    ProposeReply::NotAppended { why, .. } => last = why,
                    ProposeReply::Unknown { why } => {
                        history.may_be_appended = true;
                        last = why;
                    }
                    ProposeReply::Skipped { index } => {
                        history.record_skip(index);
                        last = "this node is far behind the leader".to_owned();
                    }
                    // An earlier attempt may still take effect, so this is no definite "no" (safety rule 2).
                    ProposeReply::Refused { why } if history.may_be_appended => last = why,
                    ProposeReply::Refused { why } => return Err(ProposeError::Refused { id, why }),
                }
            }

            let now = Instant::now();
            if now >= end || self.is_stopping() {
                let waited_ms = (now - started).as_millis();
                return Err(if history.may_be_appended {
                    ProposeError::Unknown { id, waited_ms, last }
                } else {
                    ProposeError::NoLeader { id, waited_ms, last }
                });
            }
            tokio::select! {
                () = sleep_until(end.min(now + RETRY_DELAY)) => {}
                Ok(_) = leadership.wait_for(|now| now.current_leader != leader) => {}
                () = self.stopping() => {}
            }
        }
    }

    /// Validates a proposal from `by` before it is appended.
    pub(crate) fn validate_proposal(&self, by: NodeId, proposal: &Proposal) -> Result<(), InvalidProposal> {
        if proposal.proposer != by {
            return Err(InvalidProposal::WrongProposer(proposal.proposer, by));
        }
        // A node that does not know the command could no longer read its log.
        let state = self.watch().borrow().state.clone();
        state.check_level(&self.shared().config.safety_checks, &proposal.command)?;
        check_proposal(proposal)?;
        Ok(())
    }

    /// Sends one attempt to `leader`. The reply is `NotAppended` only if the attempt is certainly not in the log.
    async fn attempt(&self, leader: NodeId, attempt: Attempt, lost: Option<NodeId>, wait: Duration) -> ProposeReply {
        if leader == self.node() {
            return self.append_as_leader(attempt, lost, wait).await;
        }

        let started = Instant::now();
        let Ok(_permit) = timeout(wait, self.proposal_calls().acquire()).await else {
            return ProposeReply::NotAppended { leader: None, why: "earlier proposals are still waiting".to_owned() };
        };
        let wait = wait.saturating_sub(started.elapsed());

        // A tenth of the time is reserved for the network.
        let wait_ms = whole_ms(wait * 9 / 10);
        let request =
            ProposeRequest { proposal: attempt.proposal, wait_ms, lost, absent_until: Some(attempt.absent_until) };
        let reply = self.peers().call::<Propose>(leader, self.known_address(leader), &request, wait);
        match reply.await {
            Ok(reply @ (ProposeReply::Applied(_) | ProposeReply::Refused { .. } | ProposeReply::Skipped { .. })) => {
                reply
            }
            Ok(ProposeReply::NotAppended { why, .. })
            | Err(RaftRpcError::NotSent(why) | RaftRpcError::NotAdmitted(why)) => {
                ProposeReply::NotAppended { leader: None, why: format!("{leader}: {why}") }
            }
            Ok(ProposeReply::Unknown { why }) | Err(RaftRpcError::Unknown(why)) => {
                ProposeReply::Unknown { why: format!("{leader}: {why}") }
            }
            Err(RaftRpcError::Fault(why)) => ProposeReply::Refused { why: format!("{leader} replied: {why}") },
        }
    }

    /// Appends a proposal to the local log, if this node leads and the node `lost` is indeed lost.
    pub(crate) async fn append_as_leader(
        &self,
        mut attempt: Attempt,
        lost: Option<NodeId>,
        wait: Duration,
    ) -> ProposeReply {
        let guards = match self.reserve(&mut attempt.proposal, lost, wait).await {
            Ok(guards) => guards,
            Err(LeaderProposalVeto::Retry(why)) => return ProposeReply::NotAppended { leader: None, why },
            Err(LeaderProposalVeto::Reject(why)) => return ProposeReply::Refused { why },
        };

        let proposer = attempt.proposal.proposer;
        let current_term = || self.leadership().borrow().vote.leader_id.term;
        self.leases().record_proposal(current_term(), proposer);
        let reply = match timeout(wait, self.commit(attempt, guards)).await {
            Ok(reply) => reply,
            // It may still be in openraft's queue.
            Err(_) => ProposeReply::Unknown { why: format!("not applied within {} ms", wait.as_millis()) },
        };

        if let ProposeReply::Applied(AppliedEntry { index, .. }) | ProposeReply::Skipped { index } = reply {
            // This reply may let the proposer's guests run, so it counts as a lease (safety rule 7).
            if !self.leases().try_grant(current_term(), proposer) {
                return ProposeReply::Unknown { why: "its guests are being started elsewhere".to_owned() };
            }
            self.peers().pacing().expedite(proposer.0, index);
        }
        reply
    }

    /// Checks the preconditions for appending `proposal`, and takes the guards that keep them true.
    async fn reserve(
        &self,
        proposal: &mut Proposal,
        lost: Option<NodeId>,
        wait: Duration,
    ) -> Result<GuardsHeldUntilOutcome, LeaderProposalVeto> {
        // A partitioned openraft leader keeps leading, and would queue proposals for as long as that lasts.
        if !leader_tracking::has_quorum_contact(self) {
            return Err(LeaderProposalVeto::Retry("it cannot reach a majority".to_owned()));
        }
        self.check_proposer_is_reachable(proposal, wait).await?;

        // Removals are checked one at a time: two that each leave a quorum may not do so together.
        let mut removal_lock = None;
        if proposal.command.removes_node() {
            let Ok(lock) = timeout(wait, self.removal_lock().clone().lock_owned()).await else {
                return Err(LeaderProposalVeto::Retry("another node is being removed".to_owned()));
            };
            removal_lock = Some(lock);
        }

        // The state machine has no clock, so only the leader can check whether a node is dead.
        let mut checked_in_term = 0;
        if proposal.command.declares_dead() || proposal.command.removes_node() || lost.is_some() {
            checked_in_term = self.catch_up_as_leader(wait).await?;
            if let Some(lost) = lost
                && let Some(veto) = self.veto_data_loss(checked_in_term, lost)
            {
                return Err(veto);
            }
            if let Some(veto) = self.veto(checked_in_term, proposal) {
                return Err(veto);
            }
        }

        // A VM restarts elsewhere only once its owner's lease has expired and cannot be renewed (safety rule 7).
        let mut lease_denial = None;
        if proposal.command.restart_awaiting_lease().is_some() {
            let term = self.catch_up_as_leader(wait).await?;
            lease_denial = self.revoke_lease(term, proposal)?;
        }

        let removal = removal_lock.map(|lock| (lock, checked_in_term));
        Ok(GuardsHeldUntilOutcome { removal, lease_denial })
    }

    /// Queues a proposal for the next entry. The guards are held until its outcome is known, even if this is dropped.
    async fn commit(&self, attempt: Attempt, guards: GuardsHeldUntilOutcome) -> ProposeReply {
        let bytes = match check_proposal(&attempt.proposal) {
            Ok(bytes) => bytes,
            Err(error) => return ProposeReply::Refused { why: error.to_string() },
        };

        // The waiter is dropped with the outcome. That ends the denial of leases, and releases the removal lock.
        let (outcome_pending, outcome_known) = oneshot::channel();
        let (reply, replied) = oneshot::channel();
        if let Some((lock, term)) = guards.removal {
            self.hold_removal_lock(lock, term, outcome_known);
        }
        let waiter = ProposalWaiter { reply, _guards: Box::new((outcome_pending, guards.lease_denial)) };

        // The proposal never entered the queue if this fails, so the proposer gets a definite answer (safety rule 2).
        if self.proposal_queue().try_send(QueuedProposal { attempt, bytes, waiter }).is_err() {
            let why = "it is overloaded or shutting down".to_owned();
            return ProposeReply::NotAppended { leader: None, why };
        }
        replied.await.unwrap_or_else(|_| ProposeReply::Unknown { why: "this node is shutting down".to_owned() })
    }

    /// Holds the removal lock until the outcome is known or this node no longer leads. openraft may never report the
    /// outcome to a deposed leader, but the node applies the entry, if committed, before it leads again.
    fn hold_removal_lock(&self, lock: OwnedMutexGuard<()>, term: u64, outcome_known: oneshot::Receiver<()>) {
        let mut leadership = self.leadership();
        let own_vote = Vote::new_committed(term, self.node().0);
        self.spawn(async move {
            tokio::select! {
                // The other end is dropped, never used.
                _ = outcome_known => {}
                _ = leadership.wait_for(|now| now.vote > own_vote || now.state == ServerState::Shutdown) => {}
            }
            drop(lock);
        });
    }
}

/// Guards held until an entry's outcome is known.
struct GuardsHeldUntilOutcome {
    /// The lock that serializes removals, and the term in which this one was checked.
    removal: Option<(OwnedMutexGuard<()>, u64)>,
    /// Keeps the owner of a VM that restarts elsewhere from renewing its lease.
    lease_denial: Option<LeaseRenewalDenialGuard>,
}
