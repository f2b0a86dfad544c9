//! Size and usage of this node's pools, for users.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use pollux_disk::{Pool, ReplicaFileInfo};
use pollux_state::{
    ClusterState,
    id::{PoolId, ReplicaId},
    recycle_bin::RecycleBin,
};
use pollux_wire::rpc_error_codes::RemoteError;
use serde::{Deserialize, Serialize};

use super::{
    NodeStorage,
    local_pools::{MARKER, PoolOpenError},
    parse_replica_name,
    reconcile::PoolOperationError,
};

/// Maximum time to examine a pool, in milliseconds: less than the caller waits.
const QUERY_MS_MAX: u64 = 800;
/// Maximum time to wait for a pool that is being opened, in milliseconds.
const OPEN_MS_MAX: u64 = 500;

/// Maximum time to find out what replicas share, in milliseconds. A pool with millions of extents takes longer.
const SHARED_MS_MAX: u64 = 200;
/// Time for which that result is cached, unless replicas are added or removed.
const SHARED_AGE_MAX: Duration = Duration::from_secs(60);

/// Space that the replicas of a pool share with each other.
pub(super) struct ReflinkSharedSpace {
    names: Vec<String>,
    at: Instant,
    /// Bytes that their sizes count more than once; `None`: it takes too long to know.
    double_counted: Option<u64>,
}

/// The usage of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUsage {
    pub pool: PoolId,
    /// Its space, or the reason why it cannot be used.
    pub space: Result<PoolCapacity, RemoteError>,
}

/// The space in a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolCapacity {
    /// Size of its file system, in bytes; 0 for a shared pool whose storage does not report it.
    pub size: u64,
    /// Free space, in bytes. That of deleted volumes counts, since they are purged when it is needed.
    pub free: u64,
    /// Space that replicas occupy, in bytes. What they share counts once.
    pub used: u64,
    /// Size of the largest volume that its file system can hold, in bytes; `None`: its daemon is older and does not
    /// report it.
    #[serde(rename = "file_max", default)]
    pub volume_bytes_max: Option<u64>,
    /// True if it is in the host's memory.
    #[serde(default)]
    pub in_memory: bool,
    /// True if snapshots can be taken of replicas in it.
    #[serde(rename = "shares", default)]
    pub supports_snapshots: bool,
    /// Space that each replica occupies, in bytes.
    #[serde(default)]
    pub replicas: Vec<(ReplicaId, u64)>,
    /// A fault that does not keep it from being used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// True while its NFS server opens only the files that a host had open before a restart.
    #[serde(default)]
    pub is_in_grace_period: bool,
    /// The name by which the NFS server that this host reaches calls itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
}

impl PoolCapacity {
    /// `used` includes the other users of the storage.
    pub(crate) fn of_shared_pool(used: u64, free: u64) -> Self {
        Self { size: used.saturating_add(free), free, used, ..Self::default() }
    }

    /// True if there is no space for new data.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.size > 0 && pollux_disk::is_full(self.size, self.free)
    }

    /// True if no more than a tenth is free.
    #[must_use]
    pub fn is_low(&self) -> bool {
        self.size > 0 && self.free <= self.size / 10
    }
}

/// The content of a pool according to the log.
struct ExpectedPoolContent {
    id: PoolId,
    name: String,
    healthy_replicas: Vec<ReplicaId>,
    /// Some replicas are clones, and may share blocks with others.
    has_clones: bool,
    recycle_bin: RecycleBin,
}

impl ExpectedPoolContent {
    fn new(state: &ClusterState, pool: &pollux_state::volume::Pool) -> Self {
        let id = pool.id;
        let deleted = state.recycle_bin.volumes_in(id).map(|deleted| &deleted.object);
        let mut replicas = state.volumes_in(id).chain(deleted).flat_map(|volume| volume.replicas.values());
        let has_clones = replicas.any(|replica| replica.pool == id && replica.cloned_from.is_some());

        let healthy_replicas = state
            .volumes_in(id)
            .flat_map(|volume| &volume.replicas)
            .filter(|(_, replica)| replica.pool == id && replica.is_healthy())
            .map(|(replica_id, _)| *replica_id)
            .collect();
        Self { id, name: pool.name.clone(), healthy_replicas, has_clones, recycle_bin: state.recycle_bin.clone() }
    }
}

fn allocated_bytes<'a>(files: impl IntoIterator<Item = &'a ReplicaFileInfo>) -> u64 {
    files.into_iter().map(|file| file.allocated).fold(0, u64::saturating_add)
}

impl NodeStorage {
    /// Examines all pools of this node.
    pub async fn usage(&self) -> Vec<PoolUsage> {
        let state = self.state();
        let ours = state.pools.values().filter(|pool| pool.is_on(self.inner.me.node));
        let queries = ours.map(|pool| async {
            let query = tokio::time::timeout(Duration::from_millis(QUERY_MS_MAX), self.query_pool(pool.clone()));
            let space =
                query.await.unwrap_or_else(|_| Err(PoolOperationError::Timeout(pool.path.clone(), QUERY_MS_MAX)));
            PoolUsage { pool: pool.id, space: space.map_err(|error| RemoteError(error.to_string())) }
        });
        futures::future::join_all(queries).await
    }

    async fn query_pool(&self, pool: pollux_state::volume::Pool) -> Result<PoolCapacity, PoolOperationError> {
        let expected = ExpectedPoolContent::new(&self.state(), &pool);
        let open = self.inner.pools.get(&pool, Duration::from_millis(OPEN_MS_MAX)).await?;
        let (_, health) = self.inner.pools.if_open(pool.id).ok_or(PoolOperationError::Closed)?;
        health.verdict()?;

        let permit = health.query_permit().await?;
        let this = self.clone();
        let query = tokio::task::spawn_blocking(move || {
            // The thread keeps the permit for as long as the pool hangs, even after the caller has given up.
            let _permit = permit;
            this.measure_pool(&open, &expected)
        });
        query.await?
    }

    /// Blocks on storage.
    fn measure_pool(&self, pool: &Pool, expected: &ExpectedPoolContent) -> Result<PoolCapacity, PoolOperationError> {
        pool.check_file_system(MARKER)?;
        let usage = pool.usage()?;
        let files = self.list_replicas(pool, expected)?;

        let is_deleted = |file: &&ReplicaFileInfo| {
            parse_replica_name(&file.name).is_some_and(|replica| expected.recycle_bin.has_replica(replica))
        };
        let mut used = allocated_bytes(&files);
        let mut reclaimable = allocated_bytes(files.iter().filter(is_deleted));
        if expected.has_clones {
            let double_counted = self.double_counted_bytes(expected.id, pool, &files);
            // The file system's figure is an upper bound, and the only one available for a large pool.
            let used_by_file_system = usage.capacity.saturating_sub(usage.free);
            used = used.saturating_sub(double_counted.unwrap_or_default()).min(used_by_file_system);
            // Purging frees no shared blocks.
            reclaimable = reclaimable.saturating_sub(double_counted.unwrap_or(u64::MAX));
        }
        let reclaimable = reclaimable.min(used);

        let replicas = files.iter().filter_map(|file| Some((parse_replica_name(&file.name)?, file.allocated)));
        Ok(PoolCapacity {
            size: usage.capacity,
            free: usage.free.saturating_add(reclaimable).min(usage.capacity),
            used: used - reclaimable,
            in_memory: usage.in_memory,
            supports_snapshots: usage.reflinks,
            volume_bytes_max: Some(usage.file_max),
            replicas: replicas.collect(),
            warning: None,
            is_in_grace_period: false,
            server: None,
        })
    }

    /// Lists the replicas in a pool. If that fails or one is missing, all are checked again, which reports the failure
    /// to the log. Blocks on storage.
    fn list_replicas(
        &self,
        pool: &Pool,
        expected: &ExpectedPoolContent,
    ) -> Result<Vec<ReplicaFileInfo>, PoolOperationError> {
        let files = pool.list().inspect_err(|_| self.inner.recheck.send_replace(()))?;
        let present: BTreeSet<ReplicaId> = files.iter().filter_map(|file| parse_replica_name(&file.name)).collect();
        if !expected.healthy_replicas.iter().all(|replica| present.contains(replica)) {
            self.inner.recheck.send_replace(());
        }

        // Without its marker this may be the empty directory that remains when the file system is not mounted.
        if matches!(pool.path().join(MARKER).try_exists(), Ok(false)) {
            let unmarked = PoolOpenError::Unmarked { path: pool.path().to_owned(), name: expected.name.clone() };
            return Err(Arc::new(unmarked).into());
        }
        Ok(files)
    }

    /// Bytes that the sizes of these replicas count more than once, measured now or a moment ago. Waits for the
    /// storage.
    fn double_counted_bytes(&self, id: PoolId, pool: &Pool, found: &[ReplicaFileInfo]) -> Option<u64> {
        let names: Vec<String> = found.iter().map(|found| found.name.clone()).collect();
        let is_fresh = |known: &&ReflinkSharedSpace| known.names == names && known.at.elapsed() < SHARED_AGE_MAX;
        let known = self.inner.shared.lock().get(&id).filter(is_fresh).map(|known| known.double_counted);
        if let Some(double_counted) = known {
            return double_counted;
        }

        // The cache is not locked meanwhile, since the storage may hang.
        let until = Instant::now() + Duration::from_millis(SHARED_MS_MAX);
        let double_counted = pool.double_counted_bytes(names.iter().map(String::as_str), until);
        self.inner.shared.lock().insert(id, ReflinkSharedSpace { names, at: Instant::now(), double_counted });
        double_counted
    }
}
