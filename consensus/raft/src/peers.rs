//! The addresses of the other nodes, and openraft's connections to them.

use std::{future::Future, net::SocketAddr, sync::Arc, time::Duration};

use openraft::{
    error::{NetworkError, RPCError, RaftError, RemoteError, Unreachable},
    network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use pollux_state::{View, id::NodeId};
use tokio::{sync::watch, time::Instant};

use crate::{
    message::{Append, CallError, Exchange, Forgot, Network, RequestVote, SnapshotPiece, ask},
    promises::{Asked, Promise, Promises},
    types::{Member, TypeConfig},
};

/// The network, with the known addresses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Peers {
    network: Arc<dyn Network>,
    view: watch::Receiver<View>,
    /// Time for which openraft leaves an unreachable node alone.
    backoff: Duration,
    /// The message of a peer that no longer admits this node.
    outcast: Arc<watch::Sender<Option<String>>>,
    promises: Arc<Promises>,
    /// The term in which this leader sends nothing, and the end of that.
    hushed: Arc<watch::Sender<Option<(u64, Instant)>>>,
}

impl Peers {
    pub(crate) fn new(network: Arc<dyn Network>, view: watch::Receiver<View>, backoff: Duration) -> Self {
        Self { network, view, backoff, outcast: Arc::default(), promises: Arc::default(), hushed: Arc::default() }
    }

    /// No entry and no heartbeat of `term` is sent until then.
    pub(crate) fn hush(&self, term: u64, until: Instant) {
        self.hushed.send_replace(Some((term, until)));
    }

    pub(crate) fn is_hushed(&self, term: u64) -> bool {
        self.hushed.borrow().is_some_and(|(hushed, until)| hushed == term && Instant::now() < until)
    }

    /// The message of a peer that does not admit this node: according to the peer's log, this node was removed.
    pub(crate) fn outcast(&self) -> watch::Receiver<Option<String>> {
        self.outcast.subscribe()
    }

    /// Sends a request to `node`, at its address in the applied state, or else at `known`.
    pub(crate) fn ask<E: Exchange>(
        &self,
        node: NodeId,
        known: Option<SocketAddr>,
        request: &E::Request,
        deadline: Duration,
    ) -> impl Future<Output = Result<E::Reply, CallError>> + Send {
        let address = self.view.borrow().state.nodes.get(&node).map(|node| node.address).or(known);
        self.ask_at::<E>(node, address, request, deadline)
    }

    /// Sends a request to `node` at `address`, regardless of the applied state.
    pub(crate) fn ask_at<E: Exchange>(
        &self,
        node: NodeId,
        address: Option<SocketAddr>,
        request: &E::Request,
        deadline: Duration,
    ) -> impl Future<Output = Result<E::Reply, CallError>> + Send {
        let outcast = Arc::clone(&self.outcast);
        async move {
            let address = address.ok_or_else(|| CallError::NotSent(format!("the address of {node} is not known")))?;
            let answer = ask::<E>(&*self.network, node, address, request, deadline).await;
            if let Err(CallError::NotAdmitted(why)) = &answer {
                outcast.send_if_modified(|known| known.is_none() && known.replace(why.clone()).is_none());
            }
            answer
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &Member) -> Peer {
        Peer { peers: self.clone(), target, address: node.address }
    }
}

/// openraft's connection to one node.
pub(crate) struct Peer {
    peers: Peers,
    target: u64,
    address: SocketAddr,
}

type Failed<E> = RPCError<u64, Member, RaftError<u64, E>>;

impl Peer {
    async fn ask<E: Exchange, F: std::error::Error>(
        &self,
        request: &E::Request,
        option: &RPCOption,
    ) -> Result<E::Reply, Failed<F>> {
        let begun = Instant::now();
        let asked = self.peers.ask::<E>(NodeId(self.target), Some(self.address), request, option.hard_ttl());
        asked.await.map_err(|error| match error {
            CallError::NotSent(_) | CallError::NotAdmitted(_) => RPCError::Unreachable(Unreachable::new(&error)),
            // openraft repeats these at once. A node that fails immediately, because its log has failed, would get
            // requests without a pause.
            CallError::Unknown(_) | CallError::Fault(_) if begun.elapsed() < self.peers.backoff => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
            CallError::Unknown(_) | CallError::Fault(_) => RPCError::Network(NetworkError::new(&error)),
        })
    }

    /// Tells the node that it lacks entries that it had acknowledged. It then stops; until it does, openraft sees it as
    /// unreachable.
    async fn object<F: std::error::Error>(&self, broken: Promise, option: &RPCOption) -> Failed<F> {
        let node = NodeId(self.target);
        tracing::error!(%node, last = broken.last.index, "a node lacks log entries that it had acknowledged: it has to stop");
        let told = self.peers.ask::<Forgot>(node, Some(self.address), &broken, option.hard_ttl()).await;
        if let Err(error) = told {
            tracing::warn!(%node, %error, "cannot tell the node that it lacks entries");
        }
        RPCError::Unreachable(Unreachable::new(&BrokenPromise))
    }
}

/// A follower has lost entries.
#[derive(Debug, thiserror::Error)]
#[error("it lacks entries that it had acknowledged")]
struct BrokenPromise;

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failed<openraft::error::Infallible>> {
        if self.peers.is_hushed(rpc.vote.leader_id.term) {
            let error = CallError::NotSent("this leader waits for the others to elect another one".to_owned());
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        }
        let asked = Asked::by(&rpc);
        let answer = self.ask::<Append, _>(&rpc, &option).await?;
        match self.peers.promises.heard(self.target, &asked, &answer) {
            Some(broken) => Err(self.object(broken, &option).await),
            None => Ok(answer),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failed<openraft::error::InstallSnapshotError>> {
        let reply = self.ask::<SnapshotPiece, _>(&rpc, &option).await?;
        let answer =
            reply.map_err(|error| RPCError::RemoteError(RemoteError::new(self.target, RaftError::APIError(error))))?;
        if rpc.done && answer.vote == rpc.vote {
            self.peers.promises.made(self.target, rpc.vote, rpc.meta.last_log_id);
        }
        Ok(answer)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, Failed<openraft::error::Infallible>> {
        self.ask::<RequestVote, _>(&rpc, &option).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.peers.backoff))
    }
}
