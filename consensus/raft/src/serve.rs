//! Answers requests of other nodes' consensus layers.

use std::time::Duration;

use bytes::Bytes;
use openraft::error::RaftError;
use pollux_state::id::NodeId;

use crate::{
    consensus::Consensus,
    elections,
    encoding::{STORED, decode, encode},
    message::{
        Append, Beat, Exchange, Forgot, Heartbeat, Lease, Liveness, MayStand, Propose, ProposeRequest, ReadIndex,
        RequestVote, SnapshotPiece,
    },
    types::{Raft, Vote},
};

/// Maximum time for which a peer can make this node wait for its proposal.
const PROPOSE_WAIT_MAX: Duration = Duration::from_secs(10);

/// The reason why a request was refused. It has changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("{0} is no method of the consensus layer")]
    NoSuchMethod(u16),
    #[error("the request cannot be read: {0}")]
    Garbled(String),
    #[error("{0}")]
    NotAllowed(String),
    #[error("this node's consensus layer has stopped: {0}")]
    Stopped(String),
}

impl Consensus {
    /// Answers a request of `from`, which its certificate identifies.
    pub(crate) async fn answer(&self, from: NodeId, method: u16, body: &[u8]) -> Result<Bytes, Refusal> {
        // Its statements about its log are not true, and its vote could help to lose acknowledged entries.
        if method != Forgot::METHOD && self.forgotten().borrow().is_some() {
            return Err(Refusal::Stopped("it lost entries that it had acknowledged".into()));
        }
        let raft = self.raft();
        match method {
            Append::METHOD => {
                let request = read::<Append>(body)?;
                own_vote(from, &request.vote)?;
                reply::<Append>(&raft.append_entries(request).await.map_err(stopped)?)
            }
            RequestVote::METHOD => {
                let request = read::<RequestVote>(body)?;
                own_vote(from, &request.vote)?;
                reply::<RequestVote>(&raft.vote(request).await.map_err(stopped)?)
            }
            SnapshotPiece::METHOD => {
                let request = read::<SnapshotPiece>(body)?;
                own_vote(from, &request.vote)?;
                reply::<SnapshotPiece>(&install(&raft, request).await?)
            }
            Forgot::METHOD => {
                let promise = read::<Forgot>(body)?;
                own_vote(from, &promise.vote)?;
                self.was_told_to_have_forgotten(&promise)
                    .await
                    .map_err(|error| Refusal::NotAllowed(error.to_string()))?;
                reply::<Forgot>(&())
            }
            MayStand::METHOD => {
                let request = read::<MayStand>(body)?;
                let answer = elections::may_stand(&raft, &self.log(), self.timing(), &request).await;
                reply::<MayStand>(&answer.map_err(stopped)?)
            }
            Propose::METHOD => {
                let ProposeRequest { proposal, wait_ms, lost } = read::<Propose>(body)?;
                self.admissible(from, &proposal).map_err(|error| Refusal::NotAllowed(error.to_string()))?;
                let wait = Duration::from_millis(wait_ms).min(PROPOSE_WAIT_MAX);
                reply::<Propose>(&self.append_here(proposal, lost, wait).await)
            }
            ReadIndex::METHOD => {
                read::<ReadIndex>(body)?;
                reply::<ReadIndex>(&self.index_for(from, self.timing().election_max).await)
            }
            Heartbeat::METHOD => {
                let Beat { incarnation, log } = read::<Heartbeat>(body)?;
                self.heartbeats().heard(from, incarnation, log);
                reply::<Heartbeat>(&())
            }
            Lease::METHOD => {
                let request = read::<Lease>(body)?;
                reply::<Lease>(&self.lease_here(from, &request, self.timing().election_max).await)
            }
            Liveness::METHOD => {
                read::<Liveness>(body)?;
                reply::<Liveness>(&self.liveness_here(self.timing().election_max).await)
            }
            other => Err(Refusal::NoSuchMethod(other)),
        }
    }
}

/// Takes a piece of a snapshot, unless that gets too large by it.
async fn install(
    raft: &Raft,
    piece: <SnapshotPiece as Exchange>::Request,
) -> Result<<SnapshotPiece as Exchange>::Reply, Refusal> {
    let end = usize::try_from(piece.offset).ok().and_then(|start| start.checked_add(piece.data.len()));
    if end.is_none_or(|end| end > STORED.bytes()) {
        return Err(Refusal::NotAllowed(format!("the snapshot is larger than {} bytes", STORED.bytes())));
    }
    match raft.install_snapshot(piece).await {
        Ok(answer) => Ok(Ok(answer)),
        Err(RaftError::APIError(error)) => Ok(Err(error)),
        Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
    }
}

fn read<E: Exchange>(body: &[u8]) -> Result<E::Request, Refusal> {
    decode(body).map_err(|error| Refusal::Garbled(error.to_string()))
}

fn reply<E: Exchange>(reply: &E::Reply) -> Result<Bytes, Refusal> {
    encode(reply).map_err(|error| Refusal::Stopped(error.to_string()))
}

fn stopped(error: impl std::fmt::Display) -> Refusal {
    Refusal::Stopped(error.to_string())
}

/// Checks that a node leads, or asks for votes, only in its own name.
fn own_vote(from: NodeId, vote: &Vote) -> Result<(), Refusal> {
    let named = vote.leader_id().node_id;
    if named == from.0 {
        Ok(())
    } else {
        Err(Refusal::NotAllowed(format!("{from} speaks in the name of {}", NodeId(named))))
    }
}
