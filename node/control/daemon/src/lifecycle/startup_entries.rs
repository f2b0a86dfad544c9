//! The log entries committed at startup: cluster bootstrap and the daemon's incarnation (safety rules 1 and 3).
//!
//! They need only the consensus layer, so simulated nodes start like real ones.

use std::{net::SocketAddr, time::Duration};

use pollux_raft::{ClusterBootstrapError, Consensus};
use pollux_state::{
    ApplyOutcome, Command, Proposal, Refusal,
    id::{Incarnation, NodeId},
    node::HostCapabilities,
};

use crate::error::DaemonRunError;

/// Time limit for one attempt to commit an entry or to read the log; the next attempt follows.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Commits the first log entry of a cluster. A restart may repeat this without effect: the proposal is the same.
///
/// # Errors
/// [`ClusterBootstrapError`].
pub async fn bootstrap_cluster(consensus: &Consensus, bootstrap: &Proposal) -> Result<(), ClusterBootstrapError> {
    while consensus.watch().borrow().state.cluster.is_none() {
        match consensus.bootstrap(bootstrap.clone(), ATTEMPT_TIMEOUT).await {
            Ok(_) => return Ok(()),
            // After a restart of all nodes, the log is available before it has a leader.
            Err(ClusterBootstrapError::Propose(error)) => tracing::warn!(%error, "the cluster has no leader yet"),
            Err(error) => return Err(error),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Commits a new incarnation of `node`, following the one that a linearizable read shows. `proposal` builds the
/// proposals.
///
/// Never returns if the node was removed: [`Consensus::wait_for_removal`] reports that, and a removed node must stay up
/// while its vote is needed.
///
/// # Errors
/// The cluster rejects this daemon.
pub async fn begin_incarnation(
    consensus: &Consensus,
    node: NodeId,
    (address, facts): (SocketAddr, HostCapabilities),
    proposal: impl Fn(Command) -> Proposal,
) -> Result<Incarnation, DaemonRunError> {
    loop {
        confirm_current(consensus).await;
        let state = consensus.watch().borrow().state.clone();
        if state.is_removed(node) {
            return std::future::pending().await;
        }
        // The entry names the incarnation that it replaces, so a delayed proposal cannot displace a newer daemon.
        let Some(previous_incarnation) = state.nodes.get(&node).map(|node| node.incarnation) else {
            return Err(DaemonRunError::Refused(format!("{node} is not in the cluster")));
        };

        let proposal =
            proposal(Command::StartIncarnation { previous_incarnation, address, capabilities: facts.clone() });
        // Every retry has the same proposal ID, so it takes effect once (safety rule 2).
        let propose = || consensus.propose(proposal.clone(), ATTEMPT_TIMEOUT);
        let applied = retry("the start of this daemon is not in the cluster's log yet", propose).await;
        let refusal = match applied.outcome.into_result() {
            Ok(ApplyOutcome::Incarnation(incarnation)) => return Ok(incarnation),
            Ok(outcome) => return Err(DaemonRunError::Refused(format!("unexpected outcome: {outcome:?}"))),
            Err(refusal) => refusal,
        };

        // Since the read, the log may have committed a delayed proposal of an earlier process of this node, or the
        // node's removal. The next round handles both.
        if !matches!(refusal, Refusal::IncarnationChanged { .. } | Refusal::NodeRemoved(_)) {
            return Err(DaemonRunError::Refused(refusal.to_string()));
        }
    }
}

/// Waits until a quorum confirms that the state applied on this node is current.
pub async fn confirm_current(consensus: &Consensus) {
    retry("no quorum yet; waiting for the current state of the cluster", || {
        consensus.linearizable_read(ATTEMPT_TIMEOUT)
    })
    .await;
}

/// Retries until it succeeds. The caller is dropped at shutdown.
async fn retry<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(warning: &str, attempt: impl Fn() -> F) -> T {
    let mut tries = 0u64;
    loop {
        match attempt().await {
            Ok(done) => return done,
            // Warns at first and then from time to time: a cluster can be without a quorum for hours.
            Err(error) if tries.is_multiple_of(20) => tracing::warn!(%error, tries, "{warning}"),
            Err(error) => tracing::debug!(%error, tries, "{warning}"),
        }
        tries += 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::{Ipv4Addr, UdpSocket},
        sync::Arc,
    };

    use pollux_link::{ClusterCa, PeerMembershipRole, QuicEndpoint, QuicEndpointOptions};
    use pollux_raft::{ConsensusConfig, RaftStoreLocation};
    use pollux_stamps::IdGenerator;
    use pollux_state::id::ClusterId;

    use super::*;
    use crate::peers::peer_service::PeerService;

    const CLUSTER: ClusterId = ClusterId([7; 16]);
    const FIRST: NodeId = NodeId(1);

    /// The log of a new cluster, with its first node at this address.
    async fn new_cluster(minter: &IdGenerator) -> (Consensus, SocketAddr) {
        let authority = ClusterCa::create(CLUSTER).unwrap();
        let identity = authority.identity(FIRST, "n1", PeerMembershipRole::Member).unwrap();
        let any = (Ipv4Addr::LOCALHOST, 0).into();
        let endpoint =
            QuicEndpoint::bind(QuicEndpointOptions::new(any, identity), Arc::new(PeerService::default())).unwrap();
        let address = endpoint.local_address();
        let config = ConsensusConfig::new(FIRST, RaftStoreLocation::Memory(Arc::default()));
        let consensus = Consensus::start(config, endpoint).await.unwrap();
        let command = Command::Bootstrap { cluster: CLUSTER, name: "n1".to_owned(), address, key: [1; 32] };
        let bootstrap = Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: minter.next_id(),
            proposer: FIRST,
            at: 1,
            command,
        };
        bootstrap_cluster(&consensus, &bootstrap).await.unwrap();
        (consensus, address)
    }

    /// Otherwise it would exit while its vote is still needed, and break the quorum.
    #[tokio::test]
    async fn the_start_of_a_removed_node_neither_succeeds_nor_fails() {
        let minter = IdGenerator::random();
        let (consensus, address) = new_cluster(&minter).await;
        let proposal = |command| Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id: minter.next_id(),
            proposer: FIRST,
            at: 1,
            command,
        };
        let begin = |node| begin_incarnation(&consensus, node, (address, HostCapabilities::default()), proposal);
        assert_eq!(begin(FIRST).await.unwrap(), Incarnation(1));
        assert!(matches!(begin(NodeId(2)).await, Err(DaemonRunError::Refused(_))), "a node that never existed");

        let secret_hash = [2; 32];
        let node_name = "n2".to_owned();
        // Nobody answers there.
        let unresponsive = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = unresponsive.local_addr().unwrap();
        for command in [
            Command::AddToken { secret_hash, node_name: node_name.clone(), expires: 9, witness: false },
            Command::Join { secret_hash, name: node_name, address, key: [2; 32] },
            Command::RemoveNode { node: NodeId(2), expected_incarnation: Incarnation(0), new_home: FIRST, lost: false },
        ] {
            consensus.propose(proposal(command), ATTEMPT_TIMEOUT).await.unwrap().outcome.into_result().unwrap();
        }

        let ended = tokio::time::timeout(RETRY_DELAY * 2, begin(NodeId(2))).await;
        assert!(ended.is_err(), "{ended:?}");
        consensus.shutdown().await;
    }
}
