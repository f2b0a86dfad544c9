//! The addresses of the other nodes, and openraft's connections to them.

use std::{future::Future, net::SocketAddr, sync::Arc, time::Duration};

use openraft::{
    EntryPayload,
    error::{NetworkError, RPCError, RaftError, RemoteError, Unreachable},
    network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use pollux_state::{AppliedState, id::NodeId};
use pollux_wire::limits::ENTRIES_PER_APPEND_MAX;
use tokio::{sync::watch, time::Instant};

use crate::{
    last_replies::LastReplies,
    learner_pacing::LearnerPacing,
    lost_entry_detection::{AppendEntriesRange, FollowerAcks, FollowerLastAckedEntry},
    openraft_types::{RaftMember, TypeConfig},
    rpc_messages::{
        Append, ConsensusNetwork, RaftRpc, RaftRpcError, ReportLostEntries, RequestVote, SnapshotChunk, call_rpc,
    },
    store::log::REPLICATION_BYTES_MAX,
};

/// The network, with the known addresses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RaftPeers {
    network: Arc<dyn ConsensusNetwork>,
    view: watch::Receiver<AppliedState>,
    /// How long openraft waits before retrying an unreachable node.
    backoff: Duration,
    /// The message of a peer that no longer admits this node.
    removal_notice: Arc<watch::Sender<Option<String>>>,
    acks: Arc<FollowerAcks>,
    pacing: Arc<LearnerPacing>,
    replies: Arc<LastReplies>,
    /// The term in which this leader sends nothing, and until when.
    muted: Arc<watch::Sender<Option<(u64, Instant)>>>,
}

impl RaftPeers {
    pub(crate) fn new(
        network: Arc<dyn ConsensusNetwork>,
        view: watch::Receiver<AppliedState>,
        backoff: Duration,
    ) -> Self {
        Self {
            network,
            view,
            backoff,
            removal_notice: Arc::default(),
            acks: Arc::default(),
            pacing: Arc::default(),
            replies: Arc::default(),
            muted: Arc::default(),
        }
    }

    pub(crate) fn pacing(&self) -> &LearnerPacing {
        &self.pacing
    }

    pub(crate) fn replies(&self) -> &LastReplies {
        &self.replies
    }

    /// No entry and no heartbeat of `term` is sent until then.
    pub(crate) fn mute(&self, term: u64, until: Instant) {
        self.muted.send_replace(Some((term, until)));
    }

    pub(crate) fn is_muted(&self, term: u64) -> bool {
        self.muted.borrow().is_some_and(|(muted, until)| muted == term && Instant::now() < until)
    }

    /// The message of a peer that does not admit this node: according to the peer's log, this node was removed.
    pub(crate) fn removal_notice(&self) -> watch::Receiver<Option<String>> {
        self.removal_notice.subscribe()
    }

    /// Sends a request to `node`, at its address in the applied state, or else at `known`.
    pub(crate) fn call<E: RaftRpc>(
        &self,
        node: NodeId,
        known: Option<SocketAddr>,
        request: &E::Request,
        deadline: Duration,
    ) -> impl Future<Output = Result<E::Reply, RaftRpcError>> + Send {
        let address = self.view.borrow().state.nodes.get(&node).map(|node| node.address).or(known);
        self.call_at::<E>(node, address, request, deadline)
    }

    /// Sends a request to `node` at `address`, regardless of the applied state.
    pub(crate) fn call_at<E: RaftRpc>(
        &self,
        node: NodeId,
        address: Option<SocketAddr>,
        request: &E::Request,
        deadline: Duration,
    ) -> impl Future<Output = Result<E::Reply, RaftRpcError>> + Send {
        let removal_notice = Arc::clone(&self.removal_notice);
        let replies = Arc::clone(&self.replies);
        async move {
            let address =
                address.ok_or_else(|| RaftRpcError::NotSent(format!("the address of {node} is not known")))?;
            let response = call_rpc::<E>(&*self.network, node, address, request, deadline).await;
            if response.is_ok() {
                replies.record(node);
            }
            if let Err(RaftRpcError::NotAdmitted(why)) = &response {
                // Only the first notice is kept.
                removal_notice.send_if_modified(|known| {
                    if known.is_some() {
                        return false;
                    }
                    *known = Some(why.clone());
                    true
                });
            }
            response
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for RaftPeers {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, target: u64, node: &RaftMember) -> RaftPeerClient {
        RaftPeerClient { peers: self.clone(), target, address: node.address }
    }
}

/// openraft's connection to one node.
pub(crate) struct RaftPeerClient {
    peers: RaftPeers,
    target: u64,
    address: SocketAddr,
}

type PeerRpcError<E> = RPCError<u64, RaftMember, RaftError<u64, E>>;

impl RaftPeerClient {
    async fn call<E: RaftRpc, F: std::error::Error>(
        &self,
        request: &E::Request,
        option: &RPCOption,
    ) -> Result<E::Reply, PeerRpcError<F>> {
        let started = Instant::now();
        let asked = self.peers.call::<E>(NodeId(self.target), Some(self.address), request, option.hard_ttl());
        asked.await.map_err(|error| match error {
            RaftRpcError::NotSent(_) | RaftRpcError::NotAdmitted(_) => RPCError::Unreachable(Unreachable::new(&error)),
            // openraft retries these immediately. A node that fails fast because its log has failed would be flooded.
            RaftRpcError::Unknown(_) | RaftRpcError::Fault(_) if started.elapsed() < self.peers.backoff => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
            RaftRpcError::Unknown(_) | RaftRpcError::Fault(_) => RPCError::Network(NetworkError::new(&error)),
        })
    }

    /// Tells the node that it lacks entries that it had acknowledged. It then stops; until it does, openraft sees it as
    /// unreachable.
    async fn report_lost_entries<F: std::error::Error>(
        &self,
        lost: FollowerLastAckedEntry,
        option: &RPCOption,
    ) -> PeerRpcError<F> {
        let node = NodeId(self.target);
        tracing::error!(
            %node,
            last = lost.last.index,
            "a node lacks log entries that it had acknowledged: it must stop"
        );
        let sent = self.peers.call::<ReportLostEntries>(node, Some(self.address), &lost, option.hard_ttl()).await;
        if let Err(error) = sent {
            tracing::warn!(%node, %error, "cannot tell the node that it lacks entries");
        }
        RPCError::Unreachable(Unreachable::new(&LostEntriesError))
    }
}

/// True if the message may have had no room for all entries, so that its receiver is catching up.
fn is_full(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(data) => data.batch_bytes(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    request.entries.len() >= ENTRIES_PER_APPEND_MAX || bytes.sum::<usize>() >= REPLICATION_BYTES_MAX / 2
}

/// A follower has lost entries.
#[derive(Debug, thiserror::Error)]
#[error("it lacks entries that it had acknowledged")]
struct LostEntriesError;

impl RaftNetwork<TypeConfig> for RaftPeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, PeerRpcError<openraft::error::Infallible>> {
        if self.peers.is_muted(rpc.vote.leader_id.term) {
            let error = RaftRpcError::NotSent("this leader is waiting for the others to elect a new one".to_owned());
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        }

        let range = AppendEntriesRange::from_request(&rpc);
        let started = Instant::now();
        let response = self.call::<Append, _>(&rpc, &option).await?;
        // openraft panics on a response that contradicts an earlier acknowledgement, so it must not see one.
        if let Some(lost) = self.peers.acks.check_response(self.target, &range, &response) {
            return Err(self.report_lost_entries(lost, &option).await);
        }

        // openraft collects entries for the next message until this one is answered, so delaying the response paces a
        // learner. One that is catching up is not delayed.
        if let Some(last) = rpc.entries.last()
            && response.is_success()
            && !is_full(&rpc)
        {
            // A learner can apply only entries that it knows to be committed.
            let delivered = last.log_id.index.min(rpc.leader_commit.map_or(0, |id| id.index));
            // The delay counts against openraft's timeout for this call, so it must end well before that.
            self.peers.pacing.wait(self.target, delivered, started + option.hard_ttl() / 2).await;
        }
        Ok(response)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, PeerRpcError<openraft::error::InstallSnapshotError>> {
        let reply = self.call::<SnapshotChunk, _>(&rpc, &option).await?;
        let response =
            reply.map_err(|error| RPCError::RemoteError(RemoteError::new(self.target, RaftError::APIError(error))))?;
        // An installed snapshot acknowledges all of its entries.
        if rpc.done && response.vote == rpc.vote {
            self.peers.acks.record(self.target, rpc.vote, rpc.meta.last_log_id);
        }
        Ok(response)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, PeerRpcError<openraft::error::Infallible>> {
        self.call::<RequestVote, _>(&rpc, &option).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.peers.backoff))
    }
}
