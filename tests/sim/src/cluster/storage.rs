//! A simulated daemon's storage: its pool, and access to remote [replicas](super::replicas).
//!
//! It also acts as administrator: each host gets a pool with a replica of every volume, and removes them when drained.

use std::{sync::Arc, time::Duration};

use pollux_agent::ReplicatedLog as _;
use pollux_daemon::ConsensusWithMetrics;
use pollux_link::{PeerAddress, QuicEndpoint, TrafficClass};
use pollux_raft::{Consensus, InjectedRaftLogFault as Harm};
use pollux_stamps::IdGenerator;
use pollux_state::{ClusterState, Command, Proposal, VolumeCommand, id::NodeId, volume::Volume};
use pollux_wire::rpc_method_numbers::REPLICA;
use tokio::time::{sleep, timeout};

use super::{host::SimHost, replicas::SimReplicaWrite};

/// Replica write timeout, the same as the real one in lockstep.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between pool reconciliations.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(super) struct SimDaemonStorage {
    pub(super) host: Arc<SimHost>,
    log: ConsensusWithMetrics,
    endpoint: QuicEndpoint,
    ids: IdGenerator,
}

impl SimDaemonStorage {
    pub(super) fn new(host: Arc<SimHost>, consensus: Consensus, endpoint: QuicEndpoint, seed: u64) -> Self {
        Self { host, log: ConsensusWithMetrics(consensus), endpoint, ids: IdGenerator::seeded(seed) }
    }

    /// The state that this node has applied.
    pub(super) fn state(&self) -> Arc<ClusterState> {
        self.log.watch().borrow().state.clone()
    }

    /// Proposes until the log has decided, and waits until [`Self::state`] shows the outcome.
    pub(super) async fn commit(&self, command: Command) {
        let id = self.ids.next_id();
        let proposer = self.host.id;
        let at = self.host.wall_ms();
        let applied = self
            .log
            .propose_until_decided(Proposal {
                user: None,
                scope: None,
                automatic_reason: None,
                id,
                proposer,
                at,
                command,
            })
            .await;
        // Without a log the daemon ends.
        let _ = self.log.watch().wait_for(|view| view.applied >= applied.index).await;
    }

    /// Returns `false` if the write failed or timed out.
    pub(super) async fn write(&self, state: &ClusterState, volume: &Volume, write: SimReplicaWrite) -> bool {
        let Some(node) = state.node_of_replica(volume, write.replica).and_then(|node| state.nodes.get(&node)) else {
            return false;
        };
        if node.id == self.host.id {
            return timeout(WRITE_TIMEOUT, write_local(&self.host, write)).await == Ok(true);
        }
        let to = PeerAddress { node: node.id, address: node.address };
        self.endpoint.call(&to, TrafficClass::Bulk, REPLICA, write.encode(), WRITE_TIMEOUT).await.is_ok()
    }

    /// Reconciles the pool until the daemon exits.
    pub(super) async fn reconcile(&self) {
        loop {
            match next_step(&self.state(), self.host.id) {
                // Sleep here too, so that a refused step does not spin.
                Some(command) => drop(tokio::join!(self.commit(command), sleep(POLL_INTERVAL))),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// Writes to a replica in the pool of this host, as far as that works.
pub(super) async fn write_local(host: &SimHost, write: SimReplicaWrite) -> bool {
    let fault = *host.pool_fault.lock();
    match fault {
        Some(Harm::Full | Harm::Fails) => return false,
        Some(Harm::Slow(time)) => sleep(time).await,
        None => {}
    }
    host.recorder.replicas.write(write)
}

/// The next entry that the pool of a node needs.
fn next_step(state: &ClusterState, node: NodeId) -> Option<Command> {
    let draining = state.nodes.get(&node)?.drain.is_some();
    let Some(pool) = state.pools.values().find(|pool| pool.is_on(node)).map(|pool| pool.id) else {
        return (!draining).then(|| Command::AddPool { name: "fast".into(), path: "/srv/fast".into() });
    };
    let is_empty = state.vms_blocking_drain(node).next().is_none();
    let step = |current: &Volume| {
        let volume = current.id;
        let version = current.set_version;
        match current
            .replicas
            .iter()
            .find(|(_, replica)| replica.pool == pool)
            .map(|(id, replica)| (*id, replica.is_created))
        {
            None => (!draining).then_some(VolumeCommand::AddReplica { volume, pool, version }),
            Some((replica, false)) => Some(VolumeCommand::ReplicaMade { volume, replica }),
            Some((replica, true)) => {
                let removable = draining && is_empty && current.can_spare(|other| other == replica);
                removable.then_some(VolumeCommand::RemoveReplica { volume, replica, version })
            }
        }
    };
    state.volumes.values().find_map(step).map(Command::Volume)
}
