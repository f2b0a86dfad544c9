//! Three consensus layers with real stores, over real QUIC on loopback, in real time.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_link::{
    AllowedPeerRoles, ClusterCa, JoinReply, JoinRequest, NodeTlsIdentity, PeerMembershipRole, PeerRequestHandler,
    QuicEndpoint, QuicEndpointOptions, RecvStream, RpcErrorReply, SendStream, TrafficClass, VerifiedPeer,
};
use pollux_raft::{Consensus, ConsensusConfig, RaftStoreLocation};
use pollux_state::{
    ApplyOutcome, Command, Proposal,
    id::{ClusterId, Incarnation, NodeId, OpId},
    node::HostCapabilities,
};
use pollux_wire::rpc_error_codes;
use tempfile::TempDir;

const LONG: Duration = Duration::from_secs(60);

/// A daemon's service for calls of the consensus class.
#[derive(Default)]
struct TestRaftRpcService(OnceLock<Consensus>);

impl PeerRequestHandler for TestRaftRpcService {
    fn allowed(&self, _method: u16) -> AllowedPeerRoles {
        AllowedPeerRoles::All
    }

    fn allowed_session(&self, _: u16) -> AllowedPeerRoles {
        AllowedPeerRoles::None
    }

    fn call(
        &self,
        peer: VerifiedPeer,
        _: TrafficClass,
        method: u16,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, RpcErrorReply>> {
        Box::pin(async move {
            match self.0.get() {
                Some(consensus) => consensus.serve(peer, method, body).await,
                None => Err(RpcErrorReply::new(rpc_error_codes::CLOSING, "starting")),
            }
        })
    }

    fn session(&self, _: VerifiedPeer, _: u16, _: Bytes, _: SendStream, _: RecvStream) -> BoxFuture<'_, ()> {
        Box::pin(async move {})
    }

    fn join(&self, _from: SocketAddr, _request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async move { Err(RpcErrorReply::internal("not here")) })
    }
}

/// Binds a node's previous address, which a task of its last incarnation may still hold briefly.
async fn bind(address: SocketAddr, identity: NodeTlsIdentity, service: &Arc<TestRaftRpcService>) -> QuicEndpoint {
    let until = tokio::time::Instant::now() + LONG;
    loop {
        match QuicEndpoint::bind(QuicEndpointOptions::new(address, identity.clone()), service.clone()) {
            Ok(endpoint) => return endpoint,
            Err(error) => assert!(tokio::time::Instant::now() < until, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

struct QuicRaftTestNode {
    consensus: Consensus,
    endpoint: QuicEndpoint,
}

impl QuicRaftTestNode {
    async fn start(identity: NodeTlsIdentity, address: SocketAddr, directory: PathBuf) -> Self {
        let service = Arc::new(TestRaftRpcService::default());
        let node = identity.node();
        let endpoint = bind(address, identity, &service).await;
        let config = ConsensusConfig::new(node, RaftStoreLocation::Dir { path: directory, known: None });
        let consensus = Consensus::start(config, endpoint.clone()).await.unwrap();
        consensus.announce_incarnation(Incarnation(1));
        assert!(service.0.set(consensus.clone()).is_ok());
        Self { consensus, endpoint }
    }

    async fn stop(self) {
        self.consensus.shutdown().await;
        self.endpoint.close().await;
    }
}

struct QuicRaftTestCluster {
    directory: TempDir,
    identities: Vec<NodeTlsIdentity>,
    addresses: Vec<SocketAddr>,
    nodes: Vec<Option<QuicRaftTestNode>>,
    proposals: u128,
}

impl QuicRaftTestCluster {
    async fn bootstrapped() -> Self {
        let authority = ClusterCa::create(ClusterId([7; 16])).unwrap();
        let identity = |id| authority.identity(NodeId(id), &format!("n{id}"), PeerMembershipRole::Member).unwrap();
        let identities = (1..=3).map(identity).collect();
        let directory = TempDir::new().unwrap();
        let mut cluster = Self { directory, identities, addresses: Vec::new(), nodes: Vec::new(), proposals: 0 };
        for id in 1..=3 {
            // Each node keeps the address that it bound first, as with a configured port.
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            let node = QuicRaftTestNode::start(cluster.identities[id - 1].clone(), any, cluster.store_dir(id)).await;
            cluster.addresses.push(node.endpoint.local_address());
            cluster.nodes.push(Some(node));
        }
        let address = cluster.addresses[0];
        let found = Command::Bootstrap { cluster: ClusterId([7; 16]), name: "n1".to_owned(), address, key: [1; 32] };
        let found = cluster.proposal(1, found);
        let applied = cluster.node(1).bootstrap(found, LONG).await.unwrap();
        assert_eq!(applied.outcome, ApplyOutcome::Joined(NodeId(1)));
        for id in 2..=3_u8 {
            let secret_hash = [id; 32];
            let name = format!("n{id}");
            let address = cluster.addresses[usize::from(id) - 1];
            let add = Command::AddToken { secret_hash, node_name: name.clone(), expires: 1 << 40, witness: false };
            cluster.propose(1, add).await;
            let join = Command::Join { secret_hash, name, address, key: [id; 32] };
            assert_eq!(cluster.propose(1, join).await, ApplyOutcome::Joined(NodeId(u64::from(id))));
            let start = Command::StartIncarnation {
                previous_incarnation: Incarnation(0),
                address,
                capabilities: HostCapabilities::default(),
            };
            assert_eq!(cluster.propose(usize::from(id), start).await, ApplyOutcome::Incarnation(Incarnation(1)));
        }
        cluster.wait_until_all_vote().await;
        cluster
    }

    fn store_dir(&self, id: usize) -> PathBuf {
        self.directory.path().join(format!("n{id}"))
    }

    fn node(&self, id: usize) -> &Consensus {
        &self.nodes[id - 1].as_ref().unwrap().consensus
    }

    async fn start(&mut self, id: usize) {
        let identity = self.identities[id - 1].clone();
        self.nodes[id - 1] = Some(QuicRaftTestNode::start(identity, self.addresses[id - 1], self.store_dir(id)).await);
    }

    async fn stop(&mut self, id: usize) {
        self.nodes[id - 1].take().unwrap().stop().await;
    }

    fn proposal(&mut self, by: u64, command: Command) -> Proposal {
        self.proposals += 1;
        Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: OpId(self.proposals.to_be_bytes()),
            proposer: NodeId(by),
            at: 1,
            command,
        }
    }

    async fn propose(&mut self, by: usize, command: Command) -> ApplyOutcome {
        let proposal = self.proposal(by as u64, command);
        self.node(by).propose(proposal, LONG).await.unwrap().outcome
    }

    async fn add_token(&mut self, by: usize, number: u8) {
        let secret_hash = [number; 32];
        let node_name = format!("x{number}");
        let add = Command::AddToken { secret_hash, node_name, expires: 1 << 40, witness: false };
        assert_eq!(self.propose(by, add).await, ApplyOutcome::Done);
    }

    /// Membership is not in the state, so this polls each node's status.
    async fn wait_until_all_vote(&self) {
        let all_vote = async {
            for id in 1..=3 {
                while self.node(id).status().voters.len() < 3 {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        };
        tokio::time::timeout(LONG, all_vote).await.expect("the joined nodes never voted");
    }

    async fn has_tokens(&self, id: usize, numbers: impl IntoIterator<Item = u8>) -> bool {
        self.node(id).linearizable_read(LONG).await.unwrap();
        let state = self.node(id).watch().borrow().state.clone();
        numbers.into_iter().all(|number| state.tokens.contains_key(&[number; 32]))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_survives_leader_loss_and_full_restart() {
    let mut cluster = QuicRaftTestCluster::bootstrapped().await;

    // Any node proposes, any node reads what was written before.
    for number in 100..110 {
        cluster.add_token(usize::from(number % 3) + 1, number).await;
        assert!(cluster.has_tokens(usize::from((number + 1) % 3) + 1, [number]).await);
    }

    // The leader stops; the other two continue.
    let leader = usize::try_from(cluster.node(2).status().leader.unwrap().0).unwrap();
    cluster.stop(leader).await;
    let (one, other) = if leader == 1 { (2, 3) } else { (1, 5 - leader) };
    cluster.add_token(one, 110).await;
    assert!(cluster.has_tokens(other, 100..=110).await);

    // It comes back and catches up.
    cluster.start(leader).await;
    assert!(cluster.has_tokens(leader, 100..=110).await);

    // All are switched off and on; nothing is lost.
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }
    for id in 1..=3 {
        assert!(cluster.has_tokens(id, 100..=110).await, "node {id} lost something");
    }
    for id in 1..=3 {
        cluster.stop(id).await;
    }
}
