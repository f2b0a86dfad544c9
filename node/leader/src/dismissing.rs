//! A secondary that has to go while no node can replace it. It stays for as long as one may be able to soon. If its node is drained, its
//! replicas move to a node that lacks only those.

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

/// Time for which it stays while the nodes that could replace it are silent or catching up, or its volumes are busy.
const PATIENCE: Duration = Duration::from_secs(15);

/// The wait for a node that can replace one secondary.
#[derive(Debug)]
pub(crate) struct Irreplaceable {
    /// Its beginning, or the last time at which replicas were on their way to such a node.
    since: Instant,
    /// True once the replicas were sent. Moves that have failed, or that a user has cancelled, do not begin again.
    has_sent: bool,
}

impl Irreplaceable {
    pub(crate) fn since(now: Instant) -> Self {
        Self { since: now, has_sent: false }
    }

    /// Does what can be done for a successor. `false`: none will come, and the secondary is to go.
    pub(crate) async fn has_hope(&mut self, daemon: &dyn Daemon, state: &ClusterState, vm: &Vm) -> bool {
        let health = daemon.read_health().await;
        let others = placement::beside(state, vm).into_iter().map(|node| node.id);
        let furnished: Vec<NodeId> = others.filter(|node| state.has_replicas_on(&vm.spec, *node)).collect();
        if furnished.iter().any(|node| is_alive(&health, *node) && is_filled(state, vm, *node)) {
            self.since = Instant::now();
        }
        let is_patient = self.since.elapsed() < PATIENCE;
        if is_patient && (health.is_none() || !furnished.is_empty()) {
            return true;
        }
        let Some(from) = drained_secondary(state, vm).filter(|_| !self.has_sent) else { return false };
        let moves = daemon.replicas_to_move(state, vm, from, &health).await;
        if moves.is_empty() {
            // A volume makes one move at a time.
            return is_patient && volumes(state, vm).any(|volume| volume.moving.is_some());
        }
        for Along { volume, from, pool, version } in moves {
            let begin = VolumeCommand::BeginVolumeMove { volume, from, pool, keep_ms: 0, version, bandwidth: None };
            if let Err(error) = daemon.change(Command::Volume(begin)).await {
                tracing::info!(vm = vm.spec.name, error, "a replica does not leave the drained second node yet");
                return is_patient;
            }
        }
        *self = Self { since: Instant::now(), has_sent: true };
        true
    }
}

fn volumes<'a>(state: &'a ClusterState, vm: &'a Vm) -> impl Iterator<Item = &'a Volume> {
    vm.spec.disks.iter().filter_map(|disk| state.volumes.get(&disk.volume))
}

fn is_alive(health: &Health, node: NodeId) -> bool {
    health.as_ref().and_then(|all| all.get(&node)).is_some_and(|it| it.verdict == Verdict::Alive)
}

/// True if a move copies a volume of `vm` to `node`.
fn is_filled(state: &ClusterState, vm: &Vm, node: NodeId) -> bool {
    volumes(state, vm).filter(|volume| volume.stage() == Some(Stage::Copying)).any(|volume| {
        let new = volume.moving.map(|moving| moving.to).filter(|id| state.node_of_replica(volume, *id) == Some(node));
        new.and_then(|id| volume.replicas.get(&id)).is_some_and(|replica| replica.failed.is_none())
    })
}

/// The node of the secondary, if that is drained and the user has not left the VM out.
fn drained_secondary(state: &ClusterState, vm: &Vm) -> Option<NodeId> {
    let node = state.nodes.get(&vm.rights().1?.node)?;
    node.drain.as_ref().filter(|drain| !drain.wish.without.contains(&vm.id)).map(|_| node.id)
}
