//! Consensus RPCs. Each is one request and one reply in the link's consensus traffic class.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft::{
    error::InstallSnapshotError,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use pollux_state::{
    AppliedEntry, Proposal,
    failure_detector::{NodeHealth, RaftLogHealth},
    id::{Generation, Incarnation, NodeId, VmId},
};
use pollux_wire::{rpc_error_codes::RemoteError, rpc_method_numbers};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    lost_entry_detection::FollowerLastAckedEntry,
    openraft_types::{Entry, LogId, TypeConfig},
    poisonous_entry::{DropVerdict, EntryDrop},
};

/// An RPC: its method number and its request and reply types.
pub(crate) trait RaftRpc {
    const METHOD: u16;
    type Request: Serialize + DeserializeOwned + Send + Sync;
    type Reply: Serialize + DeserializeOwned + Send + Sync;
}

macro_rules! exchange {
    ($(#[$doc:meta])* $name:ident = $method:expr, $request:ty => $reply:ty) => {
        $(#[$doc])*
        pub(crate) enum $name {}
        impl RaftRpc for $name {
            const METHOD: u16 = $method;
            type Request = $request;
            type Reply = $reply;
        }
    };
}

exchange!(
    /// openraft: entries, or a leader's heartbeat.
    Append = rpc_method_numbers::APPEND, AppendEntriesRequest<TypeConfig> => AppendEntriesResponse<u64>
);
exchange!(
    /// openraft: a candidate asks for a vote.
    RequestVote = rpc_method_numbers::VOTE, VoteRequest<u64> => VoteResponse<u64>
);
exchange!(
    /// openraft: a chunk of a snapshot.
    SnapshotChunk = rpc_method_numbers::SNAPSHOT,
    InstallSnapshotRequest<TypeConfig> => Result<InstallSnapshotResponse<u64>, InstallSnapshotError>
);
exchange!(
    /// The receiver acknowledged these entries to the sender, and lacks them.
    ReportLostEntries = rpc_method_numbers::LOG_LOST, FollowerLastAckedEntry => ()
);
exchange!(
    /// A pre-vote, requested before openraft may start an election.
    PreVote = rpc_method_numbers::PRE_VOTE, PreVoteRequest => bool
);
exchange!(
    /// Append this proposal, if the receiver leads.
    Propose = rpc_method_numbers::PROPOSE, ProposeRequest => ProposeReply
);
exchange!(
    /// The index that a read must have applied if it begins now.
    ReadIndex = rpc_method_numbers::READ_INDEX, () => ReadIndexReply
);
exchange!(
    /// The sender is alive; with the health of its log.
    Heartbeat = rpc_method_numbers::HEARTBEAT, HeartbeatRequest => ()
);
exchange!(
    /// The leader's list of live nodes.
    Liveness = rpc_method_numbers::LIVENESS, () => AllNodesLivenessReply
);

exchange!(
    /// Renew the leases of these guests.
    Lease = rpc_method_numbers::LEASE, GuestLeaseRequest => LeaseReply
);

exchange!(
    /// The committed entries after this index. The receiver waits a moment if it has none.
    Committed = rpc_method_numbers::COMMITTED, u64 => CommittedReply
);

exchange!(
    /// Whether a poisonous entry may be dropped.
    DropEntry = rpc_method_numbers::DROP_ENTRY, DropEntryRequest => DropVerdict
);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DropEntryRequest {
    pub(crate) drop: EntryDrop,
    /// If the receiver agrees, it must never apply the entry.
    pub(crate) promise: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CommittedReply {
    /// The leader with which the receiver is in contact.
    pub(crate) leader: Option<NodeId>,
    pub(crate) entries: Vec<Entry>,
}

/// The guests of one node that need a lease, each with the generation at which it runs them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct GuestLeaseRequest {
    pub(crate) vms: Vec<(VmId, Generation)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum LeaseReply {
    /// Confirmed by a majority after the request arrived: the node still runs these VMs.
    Granted(Vec<VmId>),
    /// Ask another node, or try again.
    NotNow { why: String },
}

/// The last log ID of a would-be candidate.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PreVoteRequest {
    pub(crate) last_log: Option<LogId>,
}

/// The content of a heartbeat.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HeartbeatRequest {
    /// The incarnation of its daemon.
    pub(crate) incarnation: Incarnation,
    pub(crate) log: RaftLogHealth,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProposeRequest {
    pub(crate) proposal: Proposal,
    /// The time for which the caller waits, in milliseconds.
    pub(crate) wait_ms: u64,
    /// Append only while this node is lost. Older leaders ignore this field. A level would not help, because the lost
    /// node itself may block the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lost: Option<NodeId>,
    /// See [`pollux_state::ClusterState::apply_attempt`]. Older proposers do not send it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) absent_until: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ProposeReply {
    /// The proposal is in the log, and applied.
    Applied(AppliedEntry),
    /// This request definitely did not append it.
    NotAppended {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
        why: String,
    },
    /// It may be in the log.
    Unknown {
        /// The reason why that is unknown.
        why: String,
    },
    /// The leader rejected it; this request definitely did not append it.
    Refused { why: String },
    /// This attempt came too late to be deduplicated, and had no effect.
    Skipped {
        /// Its entry.
        index: u64,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    /// Confirmed by a majority after the request arrived.
    Index(u64),
    /// Ask another node, or try again.
    NotNow { why: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum AllNodesLivenessReply {
    /// The leader's verdict on every member.
    Nodes {
        nodes: Vec<NodeHealth>,
        /// The term in which it leads and to which the list belongs. A majority confirmed it after the request arrived.
        term: u64,
    },
    NotNow {
        why: String,
    },
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftRpcError {
    /// The peer definitely did not receive it.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The peer did not process it: as far as it knows, this node was removed from the cluster.
    #[error("not admitted: {0}")]
    NotAdmitted(String),
    /// The peer may have acted on it.
    #[error("no response: {0}")]
    Unknown(String),
    /// The peer refused it.
    #[error("refused: {0}")]
    Fault(String),
}

/// A failed request to the leader.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaderRpcError {
    #[error("no leader is known")]
    NoLeader,
    #[error("{0}: {1}")]
    Call(NodeId, #[source] RaftRpcError),
    #[error("{0}: {1}")]
    Declined(NodeId, #[source] RemoteError),
}

/// The interface of the network for the consensus layer.
#[async_trait]
pub(crate) trait ConsensusNetwork: Send + Sync + 'static {
    async fn call(
        &self,
        node: NodeId,
        address: SocketAddr,
        method: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RaftRpcError>;
}

/// Sends a request over `network` and decodes the answer.
pub(crate) async fn call_rpc<E: RaftRpc>(
    network: &dyn ConsensusNetwork,
    node: NodeId,
    address: SocketAddr,
    request: &E::Request,
    deadline: Duration,
) -> Result<E::Reply, RaftRpcError> {
    let body = crate::encoding::encode(request).map_err(|error| RaftRpcError::NotSent(error.to_string()))?;
    let reply = network.call(node, address, E::METHOD, body, deadline).await?;
    // The peer has handled the request, so an unreadable reply leaves the outcome unknown (safety rule 2).
    crate::encoding::decode(&reply).map_err(|reason| RaftRpcError::Unknown(format!("malformed response: {reason}")))
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;
    use pollux_state::{ApplyOutcome, Command, failure_detector::LivenessVerdict, id::OpId};
    use serde_json::{Value, json};

    use super::*;

    /// Checks compatibility with other versions: `then` is a message in its original format, written as JSON, which has
    /// the same structure. Covers our messages, not openraft's.
    fn assert_decodes_as<T: Serialize + DeserializeOwned>(then: &Value, now: &T) {
        let read = crate::encoding::encode(then).and_then(|bytes| crate::encoding::decode::<T>(&bytes));
        let read = read.and_then(|read| crate::encoding::encode(&read));
        let now = crate::encoding::encode(now);
        let today = now.as_ref().map(|bytes| crate::encoding::decode::<Value>(bytes));
        assert_eq!(read, now, "{then}, and today {today:?}");
    }

    #[test]
    fn consensus_message_format_is_stable() {
        let last_log = Some(LogId::new(CommittedLeaderId::new(3, 1), 9));
        let entry = json!({ "leader_id": { "term": 3, "node_id": 1 }, "index": 9 });
        assert_decodes_as(&json!({ "last_log": entry }), &PreVoteRequest { last_log });
        let command = Command::Cancel { op: OpId([4; 16]) };
        let proposal = Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: OpId([9; 16]),
            proposer: NodeId(2),
            at: 1_000,
            command,
        };
        let cancel = json!({ "id": vec![9; 16], "by": 2, "at": 1000, "command": { "Cancel": { "op": vec![4; 16] } } });
        let pinned = json!({ "proposal": cancel, "wait_ms": 2000 });
        assert_decodes_as(
            &pinned,
            &ProposeRequest { absent_until: None, proposal: proposal.clone(), wait_ms: 2_000, lost: None },
        );
        let pinned = json!({ "proposal": cancel, "wait_ms": 2000, "lost": 3 });
        assert_decodes_as(
            &pinned,
            &ProposeRequest { absent_until: None, proposal, wait_ms: 2_000, lost: Some(NodeId(3)) },
        );
        let done = ProposeReply::Applied(AppliedEntry { index: 9, outcome: ApplyOutcome::Done });
        assert_decodes_as(&json!({ "Applied": { "index": 9, "outcome": "Done" } }), &done);
        let elsewhere = ProposeReply::NotAppended { leader: Some(NodeId(1)), why: "no".into() };
        assert_decodes_as(&json!({ "NotAppended": { "leader": 1, "why": "no" } }), &elsewhere);
        assert_decodes_as(&json!({ "Unknown": { "why": "no" } }), &ProposeReply::Unknown { why: "no".into() });
        assert_decodes_as(&json!({ "Refused": { "why": "no" } }), &ProposeReply::Refused { why: "no".into() });
        assert_decodes_as(&json!({ "Index": 9 }), &ReadIndexReply::Index(9));
        assert_decodes_as(&json!({ "NotNow": { "why": "no" } }), &ReadIndexReply::NotNow { why: "no".into() });
        let log = RaftLogHealth::Failed { why: "full".into() };
        let verdict = LivenessVerdict::Suspect;
        let health = NodeHealth { node: NodeId(1), verdict, silent_ms: 700, incarnation: None, log: log.clone() };
        let failed = json!({ "Failed": { "why": "full" } });
        let node = json!({ "node": 1, "verdict": "suspect", "silent_ms": 700, "log": failed });
        let pinned = json!({ "Nodes": { "nodes": [node], "term": 3 } });
        assert_decodes_as(&pinned, &AllNodesLivenessReply::Nodes { nodes: vec![health], term: 3 });
        assert_decodes_as(&json!({ "vms": [[3, 7]] }), &GuestLeaseRequest { vms: vec![(VmId(3), Generation(7))] });
        assert_decodes_as(&json!({ "Granted": [3] }), &LeaseReply::Granted(vec![VmId(3)]));
        assert_decodes_as(&json!({ "NotNow": { "why": "no" } }), &LeaseReply::NotNow { why: "no".into() });
        assert_decodes_as(&json!({ "NotNow": { "why": "no" } }), &AllNodesLivenessReply::NotNow { why: "no".into() });
        let pinned = json!({ "incarnation": 3, "log": failed });
        assert_decodes_as(&pinned, &HeartbeatRequest { incarnation: Incarnation(3), log });
    }
}
