//! Removes a pool. Self-healing empties a failed pool of everything but snapshots, which it does not rebuild, so their
//! replicas go with the pool.

use pollux_api::{ApiError, ErrorCode, PoolState, PoolView};
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::{PoolId, ReplicaId},
    volume::Volume,
};

use super::find_pool;
use crate::{cluster_handle::DownNodes, name_list_format::format_names, services::VolumeService};

impl VolumeService {
    pub(crate) async fn remove_unused_pool(&self, place: &str) -> Result<PoolView, ApiError> {
        let state = self.cluster.current_state().await;
        let pool = find_pool(&state, place)?.id;
        let view = self.pool_view(pool).await.ok_or_else(|| {
            ApiError::new(ErrorCode::PoolNotFound, format!("there is no pool called {place} any more")).pool(place)
        })?;

        let mut commands = Vec::new();
        // Self-healing does not rebuild snapshots, so their replicas would keep a failed pool in use for ever.
        if view.state == PoolState::Failed {
            commands = snapshot_replica_removals(&state, pool, &self.cluster.down_nodes().await)?;
        }
        commands.push(Command::RemovePool { pool });

        // A pool that has to stay keeps all its replicas: it may recover.
        let after = self.cluster.dry_run(&state, &commands)?;
        if view.state != PoolState::Failed {
            check_nothing_purged(&state, &after, place)?;
        }
        for command in commands {
            self.cluster.propose(command).await?;
        }
        Ok(view)
    }
}

/// Refuses to take the last replica of a deleted volume, whose user was promised a day to undelete it.
fn check_nothing_purged(before: &ClusterState, after: &ClusterState, place: &str) -> Result<(), ApiError> {
    let deleted = before.recycle_bin.volumes.values().map(|deleted| &deleted.object);
    let purged = deleted.filter(|volume| !after.recycle_bin.volumes.contains_key(&volume.id));
    let names: Vec<&str> = purged.map(|volume| volume.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    let volumes = format_names("volume", names);
    let message = format!("pool {place} cannot be removed: it holds the last replica of the deleted {volumes}");
    let hint = "wait until a day after the deletion, or give up undeleting: `pollux volume purge NAME`";
    Err(ApiError::new(ErrorCode::PoolInUse, message).pool(place).hint(hint))
}

/// The commands that take all snapshots out of a pool.
///
/// # Errors
/// A snapshot has no other replica that is known to work.
fn snapshot_replica_removals(state: &ClusterState, pool: PoolId, down: &DownNodes) -> Result<Vec<Command>, ApiError> {
    let mut removals = Vec::new();
    let mut irreplaceable = Vec::new();
    for volume in state.volumes_in(pool).filter(|volume| volume.snapshot.is_some()) {
        let Some((&replica, _)) = volume.replicas.iter().find(|(_, replica)| replica.pool == pool) else { continue };
        if has_other_sound_replica(state, volume, replica, down) {
            removals
                .push(VolumeCommand::RemoveReplica { volume: volume.id, replica, version: volume.set_version }.into());
        } else {
            irreplaceable.push(volume.name.as_str());
        }
    }
    if irreplaceable.is_empty() {
        return Ok(removals);
    }

    let place = state.pool_location(pool);
    let snapshots = format_names("snapshot", irreplaceable);
    let message = format!("pool {place} cannot be removed: it holds the last replica of {snapshots}");
    let hint = "repair the pool, bring back the host of another replica, or delete them: `pollux snapshot delete`";
    Err(ApiError::new(ErrorCode::PoolInUse, message).pool(&place).hint(hint))
}

fn has_other_sound_replica(state: &ClusterState, volume: &Volume, lost: ReplicaId, down: &DownNodes) -> bool {
    volume.replicas.iter().any(|(id, replica)| {
        let is_up = state.is_replica_up(volume, *id, down);
        *id != lost && volume.in_sync.contains(id) && replica.is_healthy() && is_up
    })
}
