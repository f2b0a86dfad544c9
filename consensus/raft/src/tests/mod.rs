//! Complete consensus layers on an in-memory network with tokio's paused clock: hours pass in milliseconds, and a stuck
//! test fails at its deadline.

mod bursts;
mod failed_logs;
mod fake_network;
mod faults;
mod healthy_cluster;
mod late_followers;
mod leases;
mod membership;
mod one_way_cuts;
mod rolling_upgrades;
mod snapshots;

use std::{sync::Arc, time::Duration};

use pollux_state::{
    AppliedEntry, ApplyOutcome, Command, Proposal,
    id::{ClusterId, Incarnation, NodeId, OpId},
    node::HostCapabilities,
};
use tokio::time::{error::Elapsed, timeout};

use self::fake_network::FakeRaftNetwork;
use crate::{
    AppliedState, Consensus, ConsensusConfig, ProposeError, RaftLogRetention, RaftRole, RaftStoreLocation,
    SimulatedLogDisk,
};

/// Longer than any operation here, in simulated time.
const LONG: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(10);

fn id(number: u64) -> OpId {
    OpId(u128::from(number).to_be_bytes())
}

fn proposal(number: u64, proposer: NodeId, command: Command) -> Proposal {
    Proposal { user: None, scope: None, automatic_reason: None, id: id(number), proposer, at: 1_000, command }
}

fn address(node: u64) -> std::net::SocketAddr {
    std::net::SocketAddr::from(([127, 0, 0, 1], u16::try_from(7000 + node).unwrap()))
}

fn hash(number: u64) -> [u8; 32] {
    let mut hash = [0; 32];
    hash[..8].copy_from_slice(&number.to_be_bytes());
    hash
}

fn bootstrap(number: u64) -> Proposal {
    let command =
        Command::Bootstrap { cluster: ClusterId([7; 16]), name: "n1".to_owned(), address: address(1), key: hash(1) };
    proposal(number, NodeId(1), command)
}

/// A change that shows in the state and never fails: a token for a node that will not come.
fn token(number: u64, by: NodeId) -> Proposal {
    let secret_hash = hash(number);
    let node_name = format!("x{number}");
    proposal(number, by, Command::AddToken { secret_hash, node_name, expires: 1 << 40, witness: false })
}

/// A cluster of consensus layers; node ids begin with 1.
struct InMemoryRaftCluster {
    network: Arc<FakeRaftNetwork>,
    disks: Vec<Arc<SimulatedLogDisk>>,
    retention: RaftLogRetention,
    rules: pollux_state::ApplySafetyChecks,
    proposals: u64,
}

impl InMemoryRaftCluster {
    /// Bootstraps a single node.
    async fn bootstrap(retention: RaftLogRetention) -> Self {
        Self::bootstrap_with(retention, pollux_state::ApplySafetyChecks::default()).await
    }

    async fn bootstrap_with(retention: RaftLogRetention, rules: pollux_state::ApplySafetyChecks) -> Self {
        let mut cluster = Self { network: Arc::default(), disks: Vec::new(), retention, rules, proposals: 1_000_000 };
        cluster.disks.push(Arc::default());
        let first = cluster.start(1).await;
        let applied = first.bootstrap(bootstrap(1), SOON).await.unwrap();
        assert_eq!(applied.outcome, ApplyOutcome::Joined(NodeId(1)));
        cluster
    }

    /// A cluster of `size` joined nodes with its final number of voters.
    async fn with_nodes(size: u64) -> Self {
        let mut cluster = Self::bootstrap(RaftLogRetention::default()).await;
        for _ in 1..size {
            cluster.join().await;
        }
        cluster.wait_for_voters(u64::try_from(crate::voter_count(usize::try_from(size).unwrap())).unwrap()).await;
        cluster
    }

    /// Restarts the first three nodes with this version, which raises the level if there are no others.
    async fn upgrade(&mut self) {
        for node in 1..=3 {
            let previous_incarnation = Incarnation(u64::from(node != 1));
            let capabilities = HostCapabilities::default().with_level(pollux_state::feature_level::LEVEL);
            self.propose(
                node,
                Command::StartIncarnation { previous_incarnation, address: address(node), capabilities },
            )
            .await;
        }
    }

    fn disk(&self, node: u64) -> &SimulatedLogDisk {
        &self.disks[usize::try_from(node).unwrap() - 1]
    }

    fn config(&self, node: u64) -> ConsensusConfig {
        let disk = &self.disks[usize::try_from(node).unwrap() - 1];
        let store = RaftStoreLocation::Memory(Arc::clone(disk));
        ConsensusConfig {
            retention: self.retention,
            safety_checks: self.rules.clone(),
            seed: Some(node),
            ..ConsensusConfig::new(NodeId(node), store)
        }
    }

    async fn start(&self, node: u64) -> Consensus {
        self.start_with(node, self.config(node)).await
    }

    async fn start_with(&self, node: u64, config: ConsensusConfig) -> Consensus {
        let port = self.network.endpoint(NodeId(node));
        let consensus = Consensus::start_on(config, port).await.unwrap();
        self.network.attach(consensus.clone());
        consensus.announce_incarnation(Incarnation(1));
        consensus
    }

    /// Admits the next node, as a daemon would, and starts it.
    async fn join(&mut self) -> Consensus {
        self.disks.push(Arc::default());
        let node = u64::try_from(self.disks.len()).unwrap();
        let name = format!("n{node}");
        let secret_hash = hash(500 + node);
        let add = Command::AddToken { secret_hash, node_name: name.clone(), expires: 1 << 40, witness: false };
        self.propose(1, add).await;
        let join = Command::Join { secret_hash, name, address: address(node), key: hash(node) };
        assert_eq!(self.propose(1, join).await.outcome, ApplyOutcome::Joined(NodeId(node)));
        let consensus = self.start(node).await;
        let previous_incarnation = Incarnation(0);
        let start = Command::StartIncarnation {
            previous_incarnation,
            address: address(node),
            capabilities: HostCapabilities::default(),
        };
        assert_eq!(self.propose(node, start).await.outcome, ApplyOutcome::Incarnation(Incarnation(1)));
        consensus
    }

    async fn propose(&mut self, by: u64, command: Command) -> AppliedEntry {
        self.proposals += 1;
        let consensus = self.node(by);
        consensus.propose(proposal(self.proposals, NodeId(by), command), SOON).await.unwrap()
    }

    async fn try_propose(&self, by: u64, number: u64, command: Command) -> Result<ApplyOutcome, ProposeError> {
        Ok(self.node(by).propose(proposal(number, NodeId(by), command), SOON).await?.outcome)
    }

    async fn add_token(&self, by: u64, number: u64) -> AppliedEntry {
        self.node(by).propose(token(number, NodeId(by)), SOON).await.unwrap()
    }

    fn node(&self, node: u64) -> Consensus {
        self.network.attached(NodeId(node)).unwrap()
    }

    /// As if its process was killed: what it had not synced is lost.
    async fn kill(&self, node: u64) {
        let consensus = self.network.detach(NodeId(node));
        self.disks[usize::try_from(node).unwrap() - 1].power_loss();
        consensus.shutdown().await;
    }

    /// Waits until every node sees this many voters. A change known to only some still needs the old majority.
    async fn wait_for_voters(&self, voters: u64) {
        let enough = |now: &openraft::metrics::RaftServerMetrics<u64, crate::openraft_types::RaftMember>| {
            let membership = now.membership_config.membership();
            membership.get_joint_config().len() == 1 && membership.voter_ids().count() as u64 == voters
        };
        for node in 1..=self.disks.len() as u64 {
            let mut waiting = self.node(node).leadership();
            timeout(LONG, waiting.wait_for(enough)).await.expect("timed out waiting for the membership").unwrap();
        }
    }

    /// Waits until one of `nodes` leads, and all of them know.
    async fn wait_for_leader_among(&self, nodes: &[u64]) -> NodeId {
        let mut leader = None;
        for node in nodes {
            let mut waiting = self.node(*node).leadership();
            let known = waiting.wait_for(|now| now.current_leader.is_some_and(|leader| nodes.contains(&leader)));
            leader = timeout(LONG, known).await.expect("no leader was elected").unwrap().current_leader;
        }
        NodeId(leader.unwrap())
    }
}

async fn wait_for_view(consensus: &Consensus, wanted: impl FnMut(&AppliedState) -> bool) {
    let mut view = consensus.watch();
    timeout(LONG, view.wait_for(wanted)).await.expect("timed out waiting for the state").unwrap();
}

fn is_leader(consensus: &Consensus) -> bool {
    consensus.status().role == RaftRole::Leader
}

async fn poll_until(limit: Duration, interval_ms: u64, reached: impl AsyncFn() -> bool) -> Result<(), Elapsed> {
    let polling = async {
        while !reached().await {
            tokio::time::sleep(Duration::from_millis(interval_ms)).await;
        }
    };
    timeout(limit, polling).await
}

#[track_caller]
fn assert_refused(result: &Result<impl std::fmt::Debug, ProposeError>, expected: &str) {
    assert!(matches!(result, Err(ProposeError::Refused { why, .. }) if why.contains(expected)), "{result:?}");
}
