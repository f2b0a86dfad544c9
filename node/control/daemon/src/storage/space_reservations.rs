//! Keeps imports, clones and restores from filling the pools of running guests (ADR 0085).
//!
//! ```text
//!   reserve in the log -> measure the room beside earlier reservations -> copy, while watching that room
//! ```

use std::{collections::BTreeSet, time::Duration};

use bytesize::ByteSize;
use pollux_api::{ApiError, ErrorCode};
use pollux_pools::{PoolCapacity, PoolUsage};
use pollux_state::{
    ClusterState, VolumeCommand,
    feature_level::SPACE_RESERVATIONS_SINCE,
    id::{PoolId, VolumeId},
};

use super::{SharedPoolReports, usage_on};
use crate::services::VolumeService;

/// The space that stays free for guests: this share of a pool, but no more than so many bytes.
const MARGIN_DIVISOR: u64 = 10;
const MARGIN_BYTES_MAX: u64 = 16 << 30;
/// The room is measured again before copies of this speed could have used it up, within the limits below.
const FILL_BYTES_PER_MS: u64 = 4 << 20;
const WATCH_INTERVAL_MS_MIN: u64 = 50;
const WATCH_INTERVAL_MS_MAX: u64 = 10_000;

/// The amount of data that a new volume will get, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataSize {
    /// The job is refused unless this fits.
    Known(u64),
    /// The job fails once its data turns out not to fit.
    Estimated(u64),
    Unknown,
}

/// The space that a job may still take in the fullest of its pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Room {
    bytes: u64,
    pool: PoolId,
}

impl VolumeService {
    /// Reserves space for a volume that is being filled, and returns the most that may be written to it.
    pub(crate) async fn reserve_space(&self, volume: VolumeId, data: DataSize) -> Result<u64, ApiError> {
        if let DataSize::Known(bytes) | DataSize::Estimated(bytes) = data
            && self.cluster.applied().level >= SPACE_RESERVATIONS_SINCE
        {
            self.cluster.propose(VolumeCommand::ReserveSpace { volume, bytes }.into()).await?;
        }
        let Some(room) = self.room_for(volume).await else { return Ok(u64::MAX) };
        match data {
            DataSize::Known(bytes) if bytes > room.bytes => {
                let [needed, left] = [bytes, room.bytes].map(|bytes| ByteSize(bytes).display().iec());
                Err(self.no_room_error(volume, room.pool, &format!("it needs {needed}, and {left} are left")))
            }
            DataSize::Known(_) | DataSize::Estimated(_) | DataSize::Unknown => Ok(room.bytes),
        }
    }

    /// The most that may be written to a volume from now on.
    pub(crate) async fn data_max(&self, volume: VolumeId) -> u64 {
        self.room_for(volume).await.map_or(u64::MAX, |room| room.bytes)
    }

    /// Runs a copy into `volume`, and gives it up if no room is left. Guests and other copies use the pools meanwhile.
    pub(crate) async fn while_room_lasts<T>(
        &self,
        volume: VolumeId,
        copy: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let watching = async {
            let mut wait_ms = WATCH_INTERVAL_MS_MIN;
            loop {
                tokio::time::sleep(Duration::from_millis(wait_ms)).await;
                let room = self.room_for(volume).await;
                if let Some(Room { bytes: 0, pool }) = room {
                    return self.no_room_error(volume, pool, "no space is left");
                }
                wait_ms = room.map_or(wait_ms * 2, |room| room.bytes / FILL_BYTES_PER_MS);
                wait_ms = wait_ms.clamp(WATCH_INTERVAL_MS_MIN, WATCH_INTERVAL_MS_MAX);
            }
        };
        tokio::select! {
            biased;
            copied = Box::pin(copy) => copied,
            error = Box::pin(watching) => Err(error),
        }
    }

    /// The space that a copy of an existing volume takes. Shared storage does not report it.
    pub(crate) async fn data_size(&self, volume: VolumeId) -> DataSize {
        let state = self.cluster.applied();
        let Some(volume) = state.volumes.get(&volume) else { return DataSize::Unknown };
        let nodes: BTreeSet<_> = volume.in_sync.iter().filter_map(|id| state.node_of_replica(volume, *id)).collect();
        let reports = usage_on(&self.peers, &(&nodes - &self.cluster.down_nodes().await)).await;
        let sizes = reports.iter().filter_map(|usage| usage.space.as_ref().ok()).flat_map(|space| &space.replicas);
        let least = sizes.filter(|(id, _)| volume.in_sync.contains(id)).map(|(_, bytes)| *bytes).min();
        least.map_or(DataSize::Unknown, DataSize::Known)
    }

    /// Refuses pools that cannot be used now.
    pub(crate) async fn check_usable(&self, pools: &[PoolId]) -> Result<(), ApiError> {
        self.capacities(&self.cluster.applied(), pools).await.into_iter().try_for_each(|space| space.map(drop))
    }

    /// `None`: the volume takes no space, or none of its pools reports any. Ceph does not without a manager, and the
    /// copy itself notices a pool that has failed.
    async fn room_for(&self, id: VolumeId) -> Option<Room> {
        let state = self.cluster.applied();
        let volume = state.volumes.get(&id)?;
        let replicas: Vec<_> = volume.in_sync.iter().filter_map(|id| volume.replicas.get(id)).collect();
        let pools: Vec<PoolId> = replicas.iter().map(|replica| replica.pool).collect();

        let capacities = self.capacities(&state, &pools).await;
        let rooms = replicas.iter().zip(capacities).filter_map(|(replica, space)| {
            let space = space.ok()?;
            let is_reflink = replica.cloned_from.is_some() && space.supports_snapshots;
            (space.size > 0 && !is_reflink).then(|| room_in(&state, replica.pool, &space, id))
        });
        rooms.min()
    }

    /// The space of each of these pools, in their order.
    async fn capacities(&self, state: &ClusterState, pools: &[PoolId]) -> Vec<Result<PoolCapacity, ApiError>> {
        let down = self.cluster.down_nodes().await;
        let nodes: BTreeSet<_> = pools.iter().filter_map(|pool| state.pools.get(pool)?.node).collect();
        let mut reports = usage_on(&self.peers, &(&nodes - &down)).await;
        if pools.iter().any(|pool| state.is_shared_pool(*pool)) {
            let shared = SharedPoolReports::collect(&self.peers, state, &down).await;
            reports.extend(pools.iter().filter_map(|pool| shared.best(*pool)).cloned());
        }

        let capacity = |pool: &PoolId| {
            let reason = match reports.iter().find(|usage| usage.pool == *pool) {
                Some(PoolUsage { space: Ok(space), .. }) => return Ok(space.clone()),
                Some(PoolUsage { space: Err(reason), .. }) => reason.to_string(),
                None => "no host reports on it".to_owned(),
            };
            let place = state.pool_location(*pool);
            Err(ApiError::new(ErrorCode::PoolUnavailable, format!("pool {place} cannot be used now: {reason}"))
                .pool(place)
                .hint("see `pollux pool list`"))
        };
        pools.iter().map(capacity).collect()
    }

    fn no_room_error(&self, volume: VolumeId, pool: PoolId, amounts: &str) -> ApiError {
        let state = self.cluster.applied();
        let name = state.volumes.get(&volume).map_or_else(|| volume.to_string(), |volume| volume.name.clone());
        let place = state.pool_location(pool);
        let message = format!(
            "volume {name} does not fit into pool {place}: {amounts} beside other copies and a margin for guests"
        );
        ApiError::new(ErrorCode::InsufficientSpace, message)
            .volume(name)
            .pool(place)
            .hint("nothing was kept; free space there, or choose other pools")
    }
}

fn room_in(state: &ClusterState, pool: PoolId, space: &PoolCapacity, volume: VolumeId) -> Room {
    let occupied = |replica| space.replicas.iter().find(|(id, _)| *id == replica).map(|(_, bytes)| *bytes);
    let reserved = state.reserved_bytes(pool, Some(volume), space.supports_snapshots, occupied);
    let margin = MARGIN_BYTES_MAX.min(space.size / MARGIN_DIVISOR);
    Room { bytes: space.free.saturating_sub(margin).saturating_sub(reserved), pool }
}
