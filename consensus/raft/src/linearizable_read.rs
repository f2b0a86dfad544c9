//! Linearizable reads: they see every write that ended before they began.
//!
//! The leader notes the committed index, and then asks a majority whether it still leads; a leader that was replaced
//! learns it there. It always asks after the request has arrived, and never answers from memory. The requesting node
//! then waits until it has applied that index itself.
//!
//! Requests that arrive during one round of asking share the next. One task per node runs the rounds, until shutdown.

use std::time::Duration;

use openraft::error::{CheckIsLeaderError, RaftError};
use pollux_state::id::NodeId;
use pollux_wire::rpc_error_codes::RemoteError;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until, timeout, timeout_at},
};

use crate::{
    consensus::Consensus,
    openraft_types::RaftMember,
    rpc_messages::{LeaderRpcError, ReadIndex, ReadIndexReply},
};

/// Delay before the next attempt if nothing has changed.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Requests that may wait for the next round. Further ones wait for room.
pub(crate) const QUEUED_CONFIRMATIONS_MAX: usize = 8192;

/// A request to confirm this node's leadership.
pub(crate) type ConfirmationRequest = oneshot::Sender<Result<ConfirmedLeader, LeadershipCheckError>>;

/// The reason why a read may be outdated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LinearizableReadError {
    /// No majority confirmed a leader in time.
    #[error("cannot confirm the current state: no leader confirmed by a majority within {waited_ms} ms ({last})")]
    NoLeader {
        /// The time spent on attempts, in milliseconds.
        waited_ms: u128,
        /// The result of the last attempt.
        last: LeaderRpcError,
    },
    /// A leader answered, but this node has not applied enough entries yet.
    #[error("this node has applied entry {applied} of {wanted} within {waited_ms} ms; it is catching up, try again")]
    Behind {
        /// The last index that it has applied.
        applied: u64,
        /// The index that the read needs.
        wanted: u64,
        /// The time spent on attempts, in milliseconds.
        waited_ms: u128,
    },
}

/// The reason why a node cannot serve a request as leader now.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum LeadershipCheckError {
    #[error(transparent)]
    Raft(#[from] Box<RaftError<u64, CheckIsLeaderError<u64, RaftMember>>>),
    #[error(transparent)]
    Remote(RemoteError),
    #[error("the leader's log is empty")]
    EmptyLog,
    #[error("this node is shutting down")]
    Stopping,
    #[error("not confirmed within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("the leader has not applied up to {0} yet")]
    Behind(u64),
    #[error("it was the leader in term {0}, but the current term is {1}")]
    StaleTerm(u64, u64),
    #[error("its lease is valid for another {} ms", .0.as_millis())]
    LeaseValid(Duration),
}

/// A leader's position, confirmed by a majority after the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConfirmedLeader {
    /// The term in which it leads.
    pub(crate) term: u64,
    /// The index that a read needs if it began then.
    pub(crate) index: u64,
}

impl Consensus {
    /// Waits until this node's [`AppliedState`](crate::AppliedState) has everything that was committed before the call.
    /// Returns the index up to which that is; any view with at least this `applied` is current enough.
    ///
    /// # Errors
    /// [`LinearizableReadError`]: the view may be old. Old state may stop things, never start them (safety rule 3).
    pub async fn linearizable_read(&self, deadline: Duration) -> Result<u64, LinearizableReadError> {
        let started = Instant::now();
        let end = started + deadline;
        let wanted = self.confirmed_index(started, end).await?;

        let mut view = self.watch();
        let applied = timeout_at(end, view.wait_for(|view| view.applied >= wanted)).await;
        match applied {
            Ok(Ok(_)) => Ok(wanted),
            Ok(Err(_)) | Err(_) => {
                let applied = self.watch().borrow().applied;
                Err(LinearizableReadError::Behind { applied, wanted, waited_ms: started.elapsed().as_millis() })
            }
        }
    }

    /// Asks the current leader for the index that a read needs, until one answers or it is `end`.
    async fn confirmed_index(&self, started: Instant, end: Instant) -> Result<u64, LinearizableReadError> {
        let mut leadership = self.leadership();
        let mut last = LeaderRpcError::NoLeader;
        loop {
            let leader = leadership.borrow_and_update().current_leader;
            if let Some(leader) = leader {
                let left = end.saturating_duration_since(Instant::now());
                match self.request_read_index(NodeId(leader), left).await {
                    Ok(index) => return Ok(index),
                    Err(why) => last = why,
                }
            }

            let now = Instant::now();
            if now >= end || self.is_stopping() {
                return Err(LinearizableReadError::NoLeader { waited_ms: (now - started).as_millis(), last });
            }
            tokio::select! {
                () = sleep_until(end.min(now + RETRY_DELAY)) => {}
                Ok(_) = leadership.wait_for(|now| now.current_leader != leader) => {}
                () = self.stopping() => {}
            }
        }
    }

    async fn request_read_index(&self, leader: NodeId, left: Duration) -> Result<u64, LeaderRpcError> {
        // Repeating a read is harmless, so do not wait for a lost leader for longer than an election takes.
        let wait = left.min(self.timing().election_max);
        let reply = if leader == self.node() {
            self.read_index_for(leader, wait).await
        } else {
            let call = self.peers().call::<ReadIndex>(leader, self.known_address(leader), &(), wait);
            call.await.map_err(|error| LeaderRpcError::Call(leader, error))?
        };
        match reply {
            ReadIndexReply::Index(index) => Ok(index),
            ReadIndexReply::NotNow { why } => Err(LeaderRpcError::Declined(leader, RemoteError(why))),
        }
    }

    /// The index for a read of `node` that begins now, if this node leads and a majority confirms that.
    pub(crate) async fn read_index_for(&self, node: NodeId, wait: Duration) -> ReadIndexReply {
        let confirmed = match self.confirm_leadership(wait).await {
            Ok(confirmed) => confirmed,
            Err(why) => return ReadIndexReply::NotNow { why: why.to_string() },
        };
        // This reply may let the node's guests run, so it counts as a lease (safety rule 7).
        if !self.leases().try_grant(confirmed.term, node) {
            return ReadIndexReply::NotNow { why: "its guests are being started elsewhere".to_owned() };
        }

        // Include entries applied during the quorum check: one of them may have restarted the node's guests elsewhere.
        let index = confirmed.index.max(self.watch().borrow().applied);
        self.peers().pacing().expedite(node.0, index);
        ReadIndexReply::Index(index)
    }

    /// Checks that this node leads, by asking a majority now.
    pub(crate) async fn confirm_leadership(&self, wait: Duration) -> Result<ConfirmedLeader, LeadershipCheckError> {
        let (reply, replied) = oneshot::channel();
        let confirmed = timeout(wait, async {
            self.confirmation_queue().send(reply).await.ok()?;
            replied.await.ok()
        });
        match confirmed.await {
            Ok(Some(result)) => result,
            Ok(None) => Err(LeadershipCheckError::Stopping),
            Err(_) => Err(LeadershipCheckError::Timeout(wait)),
        }
    }
}

/// Confirms this node's leadership for those who ask, until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus, mut queue: mpsc::Receiver<ConfirmationRequest>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, QUEUED_CONFIRMATIONS_MAX).await > 0 {
        let raft = consensus.raft();
        let waiting = std::mem::take(&mut waiting);
        let round = consensus.spawn(async move {
            let confirmed = match raft.get_read_log_id().await {
                // This is at least the first entry of the leader's own term, so nothing of a later term is committed.
                Ok((Some(last), _applied)) => Ok(ConfirmedLeader { term: last.leader_id.term, index: last.index }),
                Ok((None, _applied)) => Err(LeadershipCheckError::EmptyLog),
                Err(error) => Err(Box::new(error).into()),
            };
            for reply in waiting {
                // Some may have stopped waiting.
                let _ = reply.send(confirmed.clone());
            }
        });
        // A round that has lost a message continues beside the next one.
        let _ = timeout(consensus.timing().heartbeat, round).await;
    }
}
