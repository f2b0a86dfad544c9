//! Handles consensus RPCs from peers.

use std::time::Duration;

use bytes::Bytes;
use openraft::error::RaftError;
use pollux_state::id::NodeId;

use crate::{
    consensus::Consensus,
    election_state::LeaderAndVoters,
    encoding::{STORED, decode, encode},
    entry_data::Attempt,
    openraft_types::{LogId, Raft, Vote},
    rpc_messages::{
        Append, Committed, Heartbeat, HeartbeatRequest, Lease, Liveness, PreVote, Propose, ProposeReply,
        ProposeRequest, RaftRpc, ReadIndex, ReportLostEntries, RequestVote, SnapshotChunk,
    },
};

/// Maximum time for which a peer can make this node wait for its proposal.
const PROPOSE_WAIT_MAX: Duration = Duration::from_secs(10);

/// The reason why a request was refused. It has changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RaftRpcRefusal {
    #[error("{0} is not a consensus method")]
    NoSuchMethod(u16),
    #[error("malformed request: {0}")]
    Malformed(String),
    #[error("{0}")]
    NotAllowed(String),
    #[error("this node's consensus layer has stopped: {0}")]
    Stopped(String),
}

impl Consensus {
    /// Handles a request from the peer `from`, as identified by its certificate.
    pub(crate) async fn handle_rpc(&self, from: NodeId, method: u16, body: &[u8]) -> Result<Bytes, RaftRpcRefusal> {
        // Its statements about its log are not true, and its vote could help to lose acknowledged entries.
        if method != ReportLostEntries::METHOD && self.lost_entries().borrow().is_some() {
            return Err(RaftRpcRefusal::Stopped("it lost entries that it had acknowledged".into()));
        }

        let raft = self.raft();
        match method {
            Append::METHOD => {
                let request = decode_request::<Append>(body)?;
                check_vote_sender(from, &request.vote)?;
                reply::<Append>(&raft.append_entries(request).await.map_err(stopped)?)
            }
            RequestVote::METHOD => {
                let request = decode_request::<RequestVote>(body)?;
                check_vote_sender(from, &request.vote)?;
                self.check_candidate(request.last_log_id)?;
                reply::<RequestVote>(&raft.vote(request).await.map_err(stopped)?)
            }
            SnapshotChunk::METHOD => {
                let request = decode_request::<SnapshotChunk>(body)?;
                check_vote_sender(from, &request.vote)?;
                reply::<SnapshotChunk>(&install_chunk(&raft, request).await?)
            }
            ReportLostEntries::METHOD => {
                let ack = decode_request::<ReportLostEntries>(body)?;
                check_vote_sender(from, &ack.vote)?;
                self.handle_lost_entries(&ack).await.map_err(|error| RaftRpcRefusal::NotAllowed(error.to_string()))?;
                reply::<ReportLostEntries>(&())
            }
            PreVote::METHOD => {
                let request = decode_request::<PreVote>(body)?;
                self.check_candidate(request.last_log)?;
                let state = LeaderAndVoters::query(&raft, &self.log(), self.timing().lease()).await;
                reply::<PreVote>(&state.map_err(stopped)?.grants_pre_vote(&request))
            }
            Propose::METHOD => {
                let request = decode_request::<Propose>(body)?;
                reply::<Propose>(&self.handle_propose(from, request).await?)
            }
            ReadIndex::METHOD => {
                decode_request::<ReadIndex>(body)?;
                reply::<ReadIndex>(&self.read_index_for(from, self.timing().election_max).await)
            }
            Heartbeat::METHOD => {
                let HeartbeatRequest { incarnation, log } = decode_request::<Heartbeat>(body)?;
                self.heartbeats().record(from, incarnation, log);
                reply::<Heartbeat>(&())
            }
            Lease::METHOD => {
                let request = decode_request::<Lease>(body)?;
                reply::<Lease>(&self.grant_leases(from, &request, self.timing().election_max).await)
            }
            Liveness::METHOD => {
                decode_request::<Liveness>(body)?;
                reply::<Liveness>(&self.local_liveness(self.timing().election_max).await)
            }
            Committed::METHOD => {
                let index = decode_request::<Committed>(body)?;
                reply::<Committed>(&self.committed_after(index).await.map_err(stopped)?)
            }
            other => Err(RaftRpcRefusal::NoSuchMethod(other)),
        }
    }

    /// Refuses a candidate that would bring back a dropped entry (safety rule 38).
    fn check_candidate(&self, last_log: Option<LogId>) -> Result<(), RaftRpcRefusal> {
        if self.shared().config.poison_guard.may_vote_for(last_log) {
            return Ok(());
        }
        Err(RaftRpcRefusal::NotAllowed("the candidate's log predates the drop of a poisonous entry".to_owned()))
    }

    async fn handle_propose(&self, from: NodeId, request: ProposeRequest) -> Result<ProposeReply, RaftRpcRefusal> {
        let ProposeRequest { proposal, wait_ms, lost, absent_until } = request;
        // The state machine trusts the proposer's ID, so it must match the sender's certificate (safety rule 19).
        self.validate_proposal(from, &proposal).map_err(|error| RaftRpcRefusal::NotAllowed(error.to_string()))?;

        let wait = Duration::from_millis(wait_ms).min(PROPOSE_WAIT_MAX);
        // An older proposer names no index, and its attempts are never skipped.
        let attempt = Attempt { proposal, absent_until: absent_until.unwrap_or(u64::MAX) };
        Ok(self.append_as_leader(attempt, lost, wait).await)
    }
}

/// Installs a snapshot chunk, unless it exceeds the snapshot size limit.
async fn install_chunk(
    raft: &Raft,
    chunk: <SnapshotChunk as RaftRpc>::Request,
) -> Result<<SnapshotChunk as RaftRpc>::Reply, RaftRpcRefusal> {
    // The snapshot is assembled in memory, at offsets that the peer chooses (safety rule 20).
    let end = usize::try_from(chunk.offset).ok().and_then(|start| start.checked_add(chunk.data.len()));
    if end.is_none_or(|end| end > STORED.bytes()) {
        return Err(RaftRpcRefusal::NotAllowed(format!("the snapshot is larger than {} bytes", STORED.bytes())));
    }
    match raft.install_snapshot(chunk).await {
        Ok(response) => Ok(Ok(response)),
        Err(RaftError::APIError(error)) => Ok(Err(error)),
        Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
    }
}

pub(crate) fn decode_request<E: RaftRpc>(body: &[u8]) -> Result<E::Request, RaftRpcRefusal> {
    decode(body).map_err(|error| RaftRpcRefusal::Malformed(error.to_string()))
}

pub(crate) fn reply<E: RaftRpc>(reply: &E::Reply) -> Result<Bytes, RaftRpcRefusal> {
    encode(reply).map_err(stopped)
}

fn stopped(error: impl std::fmt::Display) -> RaftRpcRefusal {
    RaftRpcRefusal::Stopped(error.to_string())
}

/// Checks that a node leads, or asks for votes, only in its own name.
fn check_vote_sender(from: NodeId, vote: &Vote) -> Result<(), RaftRpcRefusal> {
    let named = vote.leader_id().node_id;
    if named == from.0 {
        Ok(())
    } else {
        Err(RaftRpcRefusal::NotAllowed(format!("{from} claims to be {}", NodeId(named))))
    }
}
