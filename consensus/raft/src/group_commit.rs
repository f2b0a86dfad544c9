//! Commits the proposals that wait on the leader together, as one log entry (ADR 0051).
//!
//! openraft writes each entry to disk before it handles its next message, so a burst of entries would delay heartbeats
//! and leases. Proposals therefore wait here, and openraft never has more than [`ENTRIES_IN_FLIGHT_MAX`] entries of
//! them.
//!
//! One task per node, from start to shutdown.

use std::sync::Arc;

use futures::{StreamExt as _, stream::FuturesUnordered};
use openraft::{
    ServerState,
    error::{ClientWriteError, RaftError},
};
use pollux_state::{AppliedState, ApplySafetyChecks, LogEntryPosition, id::NodeId, limits::LARGE_CLUSTERS_SINCE};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use crate::{
    entry_data::{Attempt, EntryData, EntryOutcomes},
    openraft_types::{Leadership, Raft},
    panic_boundary::PanicLocation,
    poison_guard::PoisonGuard,
    poisonous_entry::command_kind,
    rpc_messages::ProposeReply,
    store::activity::StoreActivity,
};

/// Proposals that may wait. Beyond that, proposers are told to retry.
pub(crate) const QUEUED_PROPOSALS_MAX: usize = 8192;
/// One entry can be replicated while the leader writes the next.
const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// An entry takes no further proposal once it has this many, or this many bytes. It is applied within milliseconds.
const BATCH_PROPOSALS_MAX: usize = 256;
const BATCH_BYTES: usize = 64 << 10;

/// A proposal that waits for its entry.
pub(crate) struct QueuedProposal {
    pub(crate) attempt: Attempt,
    /// Its encoded size.
    pub(crate) bytes: usize,
    pub(crate) waiter: ProposalWaiter,
}

/// The recipient of an outcome, and the guards that are held until the outcome is known.
pub(crate) struct ProposalWaiter {
    pub(crate) reply: oneshot::Sender<ProposeReply>,
    pub(crate) _guards: Box<dyn Send>,
}

/// The writer of batches.
pub(crate) struct GroupCommit<F> {
    /// Returns the current openraft instance.
    pub(crate) raft: F,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) view: watch::Receiver<AppliedState>,
    pub(crate) activity: Arc<StoreActivity>,
    pub(crate) guard: Arc<PoisonGuard>,
    pub(crate) rules: ApplySafetyChecks,
}

impl<F: Fn() -> Raft> GroupCommit<F> {
    /// Writes queued proposals until it is dropped.
    pub(crate) async fn run(self, mut queue: mpsc::Receiver<QueuedProposal>) {
        let slots = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT_MAX));
        let mut writes = FuturesUnordered::new();
        loop {
            // The slot comes first, so that proposals gather in the queue while none is free.
            let slot_and_proposal = async {
                let slot = slots.clone().acquire_owned().await;
                let first = queue.recv().await;
                (slot, first)
            };
            let next = tokio::select! {
                biased;
                // The writes make progress, and free their slots, only while they are polled here.
                Some(()) = writes.next() => continue,
                next = slot_and_proposal => next,
            };
            let (Ok(slot), Some(first)) = next else { return };

            // Older versions cannot decode a batch.
            let may_batch = self.view.borrow().state.level >= LARGE_CLUSTERS_SINCE;
            let proposals_max = if may_batch { BATCH_PROPOSALS_MAX } else { 1 };
            let waiting = std::iter::once(first).chain(std::iter::from_fn(|| queue.try_recv().ok()));
            let (mut attempts, mut waiters) = take_batch(waiting, proposals_max);
            self.refuse_poisonous(&mut attempts, &mut waiters);
            let data = match &attempts[..] {
                [] => continue,
                [only] if !may_batch => Ok(EntryData::Single(Box::new(only.proposal.clone()))),
                all => EntryData::batch(all),
            };

            match data {
                Ok(data) => {
                    let raft = (self.raft)();
                    writes.push(write(raft, self.leadership.clone(), &self.activity, data, waiters, slot));
                }
                Err(error) => reply_to_all(waiters, &ProposeReply::Refused { why: error.to_string() }),
            }
        }
    }

    /// Refuses the proposals that panic in a dry run, since in the log they would abort every daemon (safety rule 38).
    /// The run cannot see the entries in flight, so it misses a panic that depends on them.
    fn refuse_poisonous(&self, attempts: &mut Vec<Attempt>, waiters: &mut Vec<ProposalWaiter>) {
        let AppliedState { applied, state } = self.view.borrow().clone();
        let position = LogEntryPosition { index: applied + 1, term: self.leadership.borrow().vote.leader_id.term };
        while let Some((place, PanicLocation(location))) = self.guard.dry_run(attempts, &state, &self.rules, position) {
            let kind = command_kind(&attempts.remove(place).proposal.command);
            let why = format!("the leader refuses this change because of a bug in Pollux: {kind} panics at {location}");
            // The proposer may have stopped waiting.
            let _ = waiters.remove(place).reply.send(ProposeReply::Refused { why });
        }
    }
}

/// Takes the proposals for one entry, at most `max`. The two lists have the same order.
fn take_batch(waiting: impl Iterator<Item = QueuedProposal>, max: usize) -> (Vec<Attempt>, Vec<ProposalWaiter>) {
    let mut attempts = Vec::new();
    let mut waiters = Vec::new();
    let mut bytes = 0;
    // A proposer that has given up retries by itself, and must not find its earlier attempts in the way.
    for queued in waiting.filter(|queued| !queued.waiter.reply.is_closed()) {
        bytes += queued.bytes;
        attempts.push(queued.attempt);
        waiters.push(queued.waiter);
        if attempts.len() == max || bytes >= BATCH_BYTES {
            break;
        }
    }
    (attempts, waiters)
}

/// Writes an entry, even if nobody waits for its outcome any more.
async fn write(
    raft: Raft,
    mut leadership: watch::Receiver<Leadership>,
    activity: &StoreActivity,
    data: EntryData,
    waiters: Vec<ProposalWaiter>,
    slot: OwnedSemaphorePermit,
) {
    let vote = leadership.borrow().vote;
    let appends_before = activity.own_appends();

    // openraft may never report the outcome to a deposed leader, and the slot would then be lost.
    let release_slot = async move {
        let _ = leadership.wait_for(|now| now.vote != vote || now.state == ServerState::Shutdown).await;
        drop(slot);
        // Only the slot is given up. The write keeps its waiters, and their guards, until the outcome is known.
        std::future::pending().await
    };
    let written = tokio::select! {
        written = raft.client_write(data) => written,
        never = release_slot => never,
    };

    let (leader, why) = match written {
        Ok(written) => return reply_with_outcomes(waiters, written.data, written.log_id.index),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            (forward.leader_id.map(NodeId), "this node is not the leader".to_owned())
        }
        Err(error) => (None, error.to_string()),
    };

    // openraft gives the same answer whether it refused the entry at once or removed it after it was in the log, where
    // another node may have it, and win with it.
    let may_be_appended = activity.own_appends() != appends_before;
    let reply = if may_be_appended { ProposeReply::Unknown { why } } else { ProposeReply::NotAppended { leader, why } };
    reply_to_all(waiters, &reply);
}

/// Gives each waiter the outcome of its proposal in the entry at `index`.
fn reply_with_outcomes(waiters: Vec<ProposalWaiter>, outcomes: EntryOutcomes, index: u64) {
    for (waiter, outcome) in waiters.into_iter().zip(outcomes) {
        let reply = match outcome {
            Some(applied) => ProposeReply::Applied(applied),
            None => ProposeReply::Skipped { index },
        };
        // The proposer may have stopped waiting.
        let _ = waiter.reply.send(reply);
    }
}

fn reply_to_all(waiters: Vec<ProposalWaiter>, reply: &ProposeReply) {
    for waiter in waiters {
        // The proposer may have stopped waiting.
        let _ = waiter.reply.send(reply.clone());
    }
}
