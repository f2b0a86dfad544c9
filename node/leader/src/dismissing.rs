//! A secondary that has to go while no node can replace it. It stays for as long as one may be able to soon. If its node is drained, its
//! replicas move to a node that lacks only those: for one VM after the other, so that each meets the free space that is really left.

use std::time::Duration;

use pollux_raft::Verdict;
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::NodeId,
    operation::Along,
    placement,
    vm::Vm,
    volume::{Stage, Volume},
};
use tokio::time::Instant;

use crate::{Daemon, Health};

/// Time for which it stays while the nodes that could replace it are silent or catching up.
const PATIENCE: Duration = Duration::from_secs(15);

/// The wait for a node that can replace one secondary.
#[derive(Debug)]
pub(crate) struct Irreplaceable {
    /// Its beginning, or the last time at which a copy was under way that may end it.
    since: Instant,
    /// True once the replicas were sent. Moves that have failed, or that a user has cancelled, do not begin again.
    has_sent: bool,
}

impl Irreplaceable {
    pub(crate) fn since(now: Instant) -> Self {
        Self { since: now, has_sent: false }
    }

    /// Begins the wait anew.
    pub(crate) fn renew(&mut self, now: Instant) {
        self.since = now;
    }

    /// Does what can be done for a successor. `false`: none will come, and the secondary is to go.
    pub(crate) async fn has_hope(&mut self, daemon: &dyn Daemon, vm: &Vm) -> bool {
        let health = daemon.read_health().await;
        // With the moves that were begun for other VMs a moment ago.
        let state = &*daemon.consensus().watch().borrow().state.clone();
        let others: Vec<NodeId> = placement::beside(state, vm).iter().map(|node| node.id).collect();
        let is_furnished = |node: &NodeId| state.has_replicas_on(&vm.spec, *node) && !is_left(state, vm, *node);
        let has_pools = state.pools.values().any(|pool| others.contains(&pool.node));
        let sender = drained_secondary(state, vm).filter(|_| has_pools && !self.has_sent);
        let has_candidate = others.iter().any(is_furnished);
        if !has_candidate && sender.is_none() {
            return false;
        }

        let is_awaited = |volume: &&Volume| {
            volume.user == Some(vm.id) || sender.is_some_and(|sender| source_of(state, volume) == Some(sender))
        };
        if state.volumes.values().filter(is_awaited).any(|volume| is_under_way(state, &health, volume)) {
            self.renew(Instant::now());
            return true;
        }
        let is_patient = self.since.elapsed() < PATIENCE;
        let Some(from) = sender.filter(|_| !(has_candidate && is_patient)) else { return is_patient };
        if !send(daemon, vm, daemon.replicas_to_move(state, vm, from, &health).await).await {
            return is_patient;
        }
        *self = Self { since: Instant::now(), has_sent: true };
        true
    }
}

/// Begins moves of replicas. `false`: there are none, or the log has not taken all.
async fn send(daemon: &dyn Daemon, vm: &Vm, moves: Vec<Along>) -> bool {
    let has_some = !moves.is_empty();
    for Along { volume, from, pool, version } in moves {
        let begin = VolumeCommand::BeginVolumeMove { volume, from, pool, keep_ms: 0, version, bandwidth: None };
        if let Err(error) = daemon.change(Command::Volume(begin)).await {
            tracing::info!(vm = vm.spec.name, %error, "a replica does not leave the drained second node yet");
            return false;
        }
    }
    has_some
}

/// True if a move, however far it is, takes the only replica of a volume of `vm` from `node`. A successor there would have to go soon.
pub(crate) fn is_left(state: &ClusterState, vm: &Vm, node: NodeId) -> bool {
    vm.spec.disks.iter().filter_map(|disk| state.volumes.get(&disk.volume)).any(|volume| {
        let there = volume.replicas.keys().filter(|id| state.node_of_replica(volume, **id) == Some(node));
        source_of(state, volume) == Some(node) && there.count() == 1
    })
}

/// The node of the replica that a move replaces.
fn source_of(state: &ClusterState, volume: &Volume) -> Option<NodeId> {
    state.node_of_replica(volume, volume.moving?.from)
}

/// True if a move copies or compares the volume, and its target is well.
fn is_under_way(state: &ClusterState, health: &Health, volume: &Volume) -> bool {
    let Some(moving) = volume.moving else { return false };
    let target = state.node_of_replica(volume, moving.to).and_then(|node| health.as_ref()?.get(&node));
    matches!(volume.stage(), Some(Stage::Copying | Stage::Comparing))
        && target.is_some_and(|it| it.verdict == Verdict::Alive)
        && volume.replicas.get(&moving.to).is_some_and(|replica| replica.failed.is_none())
}

/// The node of the secondary, if that is drained and the user has not left the VM out.
fn drained_secondary(state: &ClusterState, vm: &Vm) -> Option<NodeId> {
    let node = state.nodes.get(&vm.rights().1?.node)?;
    node.drain.as_ref().filter(|drain| !drain.wish.without.contains(&vm.id)).map(|_| node.id)
}
