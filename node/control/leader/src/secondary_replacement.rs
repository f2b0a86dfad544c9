//! Handles a secondary that must leave while no node can replace it. It stays as long as one may soon be able to. If
//! its node is drained, its replicas migrate to a node that lacks only those, one VM at a time, so that each sees the
//! actual free space.

use std::time::Duration;

use pollux_raft::LivenessVerdict;
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::NodeId,
    operation::VolumeMigratingWithVm,
    placement,
    vm::Vm,
    volume::{StorageMigrationStage, Volume},
};
use tokio::time::Instant;

use crate::{LeaderContext, NodeHealthMap};

/// How long it stays while the nodes that could replace it are unresponsive or resyncing.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// The wait for a node that can replace one secondary.
#[derive(Debug)]
pub(crate) struct SecondaryReplacementWait {
    /// The start of the wait, or the last time at which a copy that may end it was in progress.
    since: Instant,
    /// True once the storage migrations were started. Failed or cancelled ones are not retried.
    has_migrated: bool,
}

impl SecondaryReplacementWait {
    pub(crate) fn since(now: Instant) -> Self {
        Self { since: now, has_migrated: false }
    }

    /// Restarts the wait.
    pub(crate) fn renew(&mut self, now: Instant) {
        self.since = now;
    }

    /// Works towards a successor. `false`: there will be none, and the secondary should be dismissed.
    pub(crate) async fn keep_waiting(&mut self, daemon: &dyn LeaderContext, vm: &Vm) -> bool {
        let health = daemon.read_health().await;
        // Includes the migrations just started for other VMs.
        let state = &*daemon.consensus().watch().borrow().state.clone();

        // There is hope if another node has the VM's replicas, or could get them from a drained secondary.
        let others: Vec<NodeId> = placement::secondary_candidates(state, vm).iter().map(|node| node.id).collect();
        let has_replicas =
            |node: &NodeId| state.has_replicas_on(&vm.spec, *node) && !is_losing_replica(state, vm, *node);
        let has_candidate = others.iter().any(has_replicas);
        let has_pools = state.pools.values().any(|pool| pool.node.is_some_and(|node| others.contains(&node)));
        let sender = if has_pools && !self.has_migrated { drained_secondary(state, vm) } else { None };
        if !has_candidate && sender.is_none() {
            return false;
        }

        // The wait does not run out during this VM's copies, nor during those of another VM from the same node, which
        // go first.
        let is_awaited = |volume: &&Volume| {
            volume.attached_vm == Some(vm.id)
                || sender.is_some_and(|sender| migration_source(state, volume) == Some(sender))
        };
        if state.volumes.values().filter(is_awaited).any(|volume| is_progressing(state, &health, volume)) {
            self.renew(Instant::now());
            return true;
        }

        // A node that has the replicas gets the grace period to become eligible, before any are migrated.
        let in_grace = self.since.elapsed() < GRACE_PERIOD;
        if has_candidate && in_grace {
            return true;
        }
        let Some(from) = sender else { return in_grace };

        let migrations = daemon.replicas_to_migrate(state, vm, from, &health).await;
        if !migrate_replicas(daemon, vm, migrations).await {
            return in_grace;
        }
        *self = Self { since: Instant::now(), has_migrated: true };
        true
    }
}

/// Starts storage migrations. `false`: there are none, or not all were committed.
async fn migrate_replicas(daemon: &dyn LeaderContext, vm: &Vm, migrations: Vec<VolumeMigratingWithVm>) -> bool {
    if migrations.is_empty() {
        return false;
    }
    for VolumeMigratingWithVm { volume, from, pool, version } in migrations {
        let begin =
            VolumeCommand::BeginStorageMigration { volume, from, pool, retention_ms: 0, version, bandwidth: None };
        if let Err(error) = daemon.change(Command::Volume(begin)).await {
            tracing::info!(vm = vm.spec.name, %error, "cannot migrate a replica off the drained secondary yet");
            return false;
        }
    }
    true
}

/// True if a storage migration, at any stage, removes the only replica of a volume of `vm` from `node`. A successor
/// there would soon have to leave.
pub(crate) fn is_losing_replica(state: &ClusterState, vm: &Vm, node: NodeId) -> bool {
    state.volumes_of(&vm.spec).any(|volume| {
        let there = volume.replicas.keys().filter(|id| state.node_of_replica(volume, **id) == Some(node));
        migration_source(state, volume) == Some(node) && there.count() == 1
    })
}

/// The node of the replica that a storage migration replaces.
fn migration_source(state: &ClusterState, volume: &Volume) -> Option<NodeId> {
    state.node_of_replica(volume, volume.migration?.from)
}

/// True if a storage migration is copying or comparing the volume, and its target is healthy.
fn is_progressing(state: &ClusterState, health: &NodeHealthMap, volume: &Volume) -> bool {
    let Some(moving) = volume.migration else { return false };
    let target = state.node_of_replica(volume, moving.to).and_then(|node| health.as_ref()?.get(&node));
    matches!(volume.migration_stage(), Some(StorageMigrationStage::Copying | StorageMigrationStage::Comparing))
        && target.is_some_and(|health| health.verdict == LivenessVerdict::Alive)
        && volume.replicas.get(&moving.to).is_some_and(|replica| replica.failure.is_none())
}

/// The secondary's node, if it is drained and the VM is not exempt.
fn drained_secondary(state: &ClusterState, vm: &Vm) -> Option<NodeId> {
    let (_, secondary) = vm.owner_and_secondary();
    let node = state.nodes.get(&secondary?.node)?;
    let drain = node.drain.as_ref()?;
    if drain.spec.exempt_vms.contains(&vm.id) { None } else { Some(node.id) }
}
