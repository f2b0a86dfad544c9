//! The entries of the log with which a daemon begins: that of a new cluster, and its incarnation (safety rules 1 and 3).
//!
//! They need the consensus layer alone. So simulated nodes begin like real ones.

use std::{net::SocketAddr, time::Duration};

use pollux_raft::{Consensus, FoundError};
use pollux_state::{
    Command, Outcome, Proposal, Refusal,
    id::{Incarnation, NodeId},
    node::Facts,
};

use crate::error::RunError;

/// Time limit for one attempt to commit an entry or to read the log; the next attempt follows.
const ATTEMPT: Duration = Duration::from_secs(3);
/// Pause between attempts.
const AGAIN: Duration = Duration::from_millis(200);

/// Commits the first log entry of a cluster. A restart may repeat this without effect: the proposal is the same.
///
/// # Errors
/// [`FoundError`].
pub async fn found(consensus: &Consensus, founding: &Proposal) -> Result<(), FoundError> {
    while consensus.watch().borrow().state.cluster.is_none() {
        match consensus.found(founding.clone(), ATTEMPT).await {
            Ok(_) => return Ok(()),
            // After a restart of all nodes, the log is available before it has a leader.
            Err(FoundError::Propose(error)) => tracing::warn!(%error, "the cluster has no leader yet"),
            Err(error) => return Err(error),
        }
        tokio::time::sleep(AGAIN).await;
    }
    Ok(())
}

/// Commits a start of the daemon of `node` as the successor of the incarnation that a linearizable read shows. `proposal` makes its proposals.
///
/// Never returns if the node was removed: [`Consensus::removed`] says so, and a removed node has to stay for as long as its vote is needed.
///
/// # Errors
/// The cluster refuses this daemon.
pub async fn begin_incarnation(
    consensus: &Consensus,
    node: NodeId,
    (address, facts): (SocketAddr, Facts),
    proposal: impl Fn(Command) -> Proposal,
) -> Result<Incarnation, RunError> {
    loop {
        confirm(consensus).await;
        let state = consensus.watch().borrow().state.clone();
        if state.is_removed(node) {
            return std::future::pending().await;
        }
        let known = state.nodes.get(&node).map(|node| node.incarnation);
        let after = known.ok_or_else(|| RunError::Refused(format!("{node} is not in the cluster")))?;
        let proposal = proposal(Command::StartIncarnation { after, address, facts: facts.clone() });
        let applied = again("the start of this daemon is not in the cluster's log yet", || {
            consensus.propose(proposal.clone(), ATTEMPT)
        })
        .await;
        let refusal = match applied.outcome.done() {
            Ok(Outcome::Incarnation(incarnation)) => return Ok(incarnation),
            Ok(outcome) => return Err(RunError::Refused(format!("unexpected answer: {outcome:?}"))),
            Err(refusal) => refusal,
        };
        // Between the read and this one, a delayed proposal of an earlier process of this node may have been committed, or its removal.
        if !matches!(refusal, Refusal::AnotherLife { .. } | Refusal::Removed(_)) {
            return Err(RunError::Refused(refusal.to_string()));
        }
    }
}

/// Waits until a quorum confirms that the state applied on this node is current.
pub async fn confirm(consensus: &Consensus) {
    again("no quorum yet; waiting for the current state of the cluster", || consensus.linearizable(ATTEMPT)).await;
}

/// Retries until it succeeds. The caller is dropped when the daemon is to end.
async fn again<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(trouble: &str, attempt: impl Fn() -> F) -> T {
    let mut tries = 0u64;
    loop {
        match attempt().await {
            Ok(done) => return done,
            // Warns at first and then from time to time: a cluster can be without a quorum for hours.
            Err(error) if tries.is_multiple_of(20) => tracing::warn!(%error, tries, "{trouble}"),
            Err(error) => tracing::debug!(%error, tries, "{trouble}"),
        }
        tries += 1;
        tokio::time::sleep(AGAIN).await;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::{Ipv4Addr, UdpSocket},
        sync::Arc,
    };

    use pollux_agent::Minter;
    use pollux_link::{Authority, Binding, Endpoint, Role};
    use pollux_raft::{Config, Store};
    use pollux_state::id::ClusterId;

    use super::*;
    use crate::service::Reception;

    const CLUSTER: ClusterId = ClusterId([7; 16]);
    const FIRST: NodeId = NodeId(1);

    /// The log of a new cluster, with its first node at this address.
    async fn founded(minter: &Minter) -> (Consensus, SocketAddr) {
        let authority = Authority::create(CLUSTER).unwrap();
        let identity = authority.identity(FIRST, "n1", Role::Member).unwrap();
        let any = (Ipv4Addr::LOCALHOST, 0).into();
        let endpoint = Endpoint::bind(Binding::new(any, identity), Arc::new(Reception::default())).unwrap();
        let address = endpoint.local_address();
        let consensus = Consensus::start(Config::new(FIRST, Store::Memory(Arc::default())), endpoint).await.unwrap();
        let command = Command::Found { cluster: CLUSTER, name: "n1".to_owned(), address, key: [1; 32] };
        found(&consensus, &Proposal { user: None, id: minter.mint(), by: FIRST, at: 1, command }).await.unwrap();
        (consensus, address)
    }

    /// It would end before its vote is no longer needed otherwise, and leave the others without a quorum.
    #[tokio::test]
    async fn the_start_of_a_removed_node_neither_succeeds_nor_fails() {
        let minter = Minter::random();
        let (consensus, address) = founded(&minter).await;
        let proposal = |command| Proposal { user: None, id: minter.mint(), by: FIRST, at: 1, command };
        let begin = |node| begin_incarnation(&consensus, node, (address, Facts::default()), proposal);
        assert_eq!(begin(FIRST).await.unwrap(), Incarnation(1));
        assert!(matches!(begin(NodeId(2)).await, Err(RunError::Refused(_))), "a node that never was");

        let (secret_hash, node_name) = ([2; 32], "n2".to_owned());
        // Nobody answers there.
        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = silent.local_addr().unwrap();
        for command in [
            Command::AddToken { secret_hash, node_name: node_name.clone(), expires: 9, witness: false },
            Command::Join { secret_hash, name: node_name, address, key: [2; 32] },
            Command::RemoveNode { node: NodeId(2), after: Incarnation(0), heir: FIRST, lost: false },
        ] {
            consensus.propose(proposal(command), ATTEMPT).await.unwrap().outcome.done().unwrap();
        }

        let ended = tokio::time::timeout(AGAIN * 2, begin(NodeId(2))).await;
        assert!(ended.is_err(), "{ended:?}");
        consensus.shutdown().await;
    }
}
