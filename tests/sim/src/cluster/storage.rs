//! The storage of one life of a simulated daemon: its pool, and its way to the [replicas](super::replicas) of others.
//!
//! It does an administrator's work, too: each host gets a pool with a replica of every volume, and gives them up when it is drained.

use std::{sync::Arc, time::Duration};

use pollux_agent::{Log as _, Minter};
use pollux_daemon::ClusterLog;
use pollux_link::{Class, Endpoint, To};
use pollux_raft::{Consensus, LogHarm as Harm};
use pollux_state::{ClusterState, Command, Proposal, VolumeCommand, id::NodeId, volume::Volume};
use pollux_wire::method::REPLICA;
use tokio::time::{sleep, timeout};

use super::{node::Place, replicas::Write};

/// Time for a replica to take a write: that of the product in lockstep.
const WRITE_MAX: Duration = Duration::from_secs(1);
/// Pause between two looks at what the pool lacks.
const LOOK_EVERY: Duration = Duration::from_millis(300);

pub(super) struct Storage {
    pub(super) place: Arc<Place>,
    log: ClusterLog,
    endpoint: Endpoint,
    minter: Minter,
}

impl Storage {
    pub(super) fn new(place: Arc<Place>, consensus: Consensus, endpoint: Endpoint, seed: u64) -> Self {
        Self { place, log: ClusterLog(consensus), endpoint, minter: Minter::seeded(seed) }
    }

    /// The state that this node has applied.
    pub(super) fn state(&self) -> Arc<ClusterState> {
        self.log.watch().borrow().state.clone()
    }

    /// Proposes until the log has decided, and waits until [`Self::state`] shows the outcome.
    pub(super) async fn decide(&self, command: Command) {
        let (id, by, at) = (self.minter.mint(), self.place.id, self.place.wall_ms());
        let applied = self.log.insist(Proposal { user: None, id, by, at, command }).await;
        // Without a log the daemon ends.
        let _ = self.log.watch().wait_for(|view| view.applied >= applied.index).await;
    }

    /// `false`: the replica has not taken it, or has not said so in time.
    pub(super) async fn write(&self, state: &ClusterState, volume: &Volume, write: Write) -> bool {
        let Some(node) = state.node_of_replica(volume, write.replica).and_then(|node| state.nodes.get(&node)) else {
            return false;
        };
        if node.id == self.place.id {
            return timeout(WRITE_MAX, take(&self.place, write)).await == Ok(true);
        }
        let to = To { node: node.id, address: node.address };
        self.endpoint.call(&to, Class::Bulk, REPLICA, write.encode(), WRITE_MAX).await.is_ok()
    }

    /// Looks after the pool for as long as the daemon lives.
    pub(super) async fn keep(&self) {
        loop {
            match next_step(&self.state(), self.place.id) {
                // A step that is refused waits like no step.
                Some(command) => drop(tokio::join!(self.decide(command), sleep(LOOK_EVERY))),
                None => sleep(LOOK_EVERY).await,
            }
        }
    }
}

/// Writes to a replica in the pool of this host, as far as that works.
pub(super) async fn take(place: &Place, write: Write) -> bool {
    match place.pool_harm() {
        Some(Harm::Full | Harm::Fails) => return false,
        Some(Harm::Slow(time)) => sleep(time).await,
        None => {}
    }
    place.recorder.replicas.write(write)
}

/// The next entry that the pool of a node needs.
fn next_step(state: &ClusterState, node: NodeId) -> Option<Command> {
    let leaves = state.nodes.get(&node)?.drain.is_some();
    let Some(pool) = state.pools.values().find(|pool| pool.node == node).map(|pool| pool.id) else {
        return (!leaves).then(|| Command::AddPool { name: "fast".into(), path: "/srv/fast".into() });
    };
    let is_empty = state.still_on(node).next().is_none();
    let step = |it: &Volume| {
        let (volume, version) = (it.id, it.version);
        match it.replicas.iter().find(|(_, replica)| replica.pool == pool).map(|(id, replica)| (*id, replica.made)) {
            None => (!leaves).then_some(VolumeCommand::AddReplica { volume, pool, version }),
            Some((replica, false)) => Some(VolumeCommand::ReplicaMade { volume, replica }),
            Some((replica, true)) => {
                let goes = leaves && is_empty && it.can_spare(|other| other == replica);
                goes.then_some(VolumeCommand::RemoveReplica { volume, replica, version })
            }
        }
    };
    state.volumes.values().find_map(step).map(Command::Volume)
}
