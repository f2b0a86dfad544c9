//! Pool operations that run on the pool's node, which alone can inspect the directory and propose it.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_disk::PoolDirectoryError;
use pollux_pools::{NodeStorage, PoolDeviceError, PoolOpenError, PoolUsage};
use pollux_state::{
    ApplyOutcome, ClusterState, Command,
    id::{NodeId, OpId, PoolId},
    limits::POOL_PATH_MAX,
    validation::check_name,
};
use pollux_wire::rpc_error_codes::error_chain;
use tokio::sync::oneshot;

use crate::{
    api_errors::refusal_error,
    cluster_handle::READ_MS_MAX,
    local_runtime::LocalRuntime,
    name_lookup::find_host,
    peers::{rpc::ask, rpc_client::PeerClient},
    services::VolumeService,
};

/// Time limit for examining and marking a directory, or for formatting a device, in milliseconds.
const CLAIM_TIMEOUT_MS: u64 = 20_000;

/// Size of a file that every file system for pools supports, in bytes.
const SAFE_FILE_BYTES: u64 = 1 << 40;

/// Refuses a volume of `size` bytes in `pools` if the file system of one does not support files of that size. Otherwise
/// the replica there could not be created, or could not follow when the volume grows. Nobody could then use the volume,
/// because it does not shrink again.
pub(crate) async fn check_size(service: &VolumeService, pools: &[PoolId], size: u64) -> Result<(), ApiError> {
    // Every supported file system can do this size, so no node has to be asked.
    if size <= SAFE_FILE_BYTES {
        return Ok(());
    }

    let state = service.cluster.applied();
    let nodes: BTreeSet<NodeId> = pools.iter().filter_map(|pool| state.pools.get(pool)?.node).collect();
    let reports = usage_on(&service.peers, &nodes).await.into_iter().filter(|usage| pools.contains(&usage.pool));
    for PoolUsage { pool, space } in reports {
        if let Ok(space) = space
            && let Some(max) = space.volume_bytes_max
            && max < size
        {
            let place = state.pool_location(pool);
            let message = format!(
                "the file system of pool {place} supports volumes of up to {max} bytes, and this one would have {size}"
            );
            return Err(ApiError::invalid(message).pool(place).hint("give a smaller size, or use a pool on XFS"));
        }
    }
    Ok(())
}

/// The space and the replicas of the pools on these nodes, as far as they answer.
pub(crate) async fn usage_on(peers: &PeerClient, nodes: &BTreeSet<NodeId>) -> Vec<PoolUsage> {
    let queries = nodes.iter().map(|node| peers.query(*node, ask::Pools));
    futures::future::join_all(queries).await.into_iter().flatten().flatten().collect()
}

/// The space and the replicas of this node's pools.
pub(crate) async fn local_usage(local: &LocalRuntime) -> Vec<PoolUsage> {
    let Some(volumes) = local.volumes() else { return Vec::new() };
    volumes.usage().await
}

/// The shared pools as this host sees them.
pub(crate) fn shared_usage(local: &LocalRuntime) -> Vec<PoolUsage> {
    local.volumes().map(NodeStorage::shared_usage).unwrap_or_default()
}

/// Makes a directory of this node its pool `name`. A repeated request with the same `op` gets the same answer. Returns
/// the pool, and the index of the log entry that added it.
pub(crate) async fn add_local_pool(
    service: &VolumeService,
    op: OpId,
    name: String,
    path: String,
    allows_memory: bool,
) -> Result<(PoolId, u64), ApiError> {
    let volumes = service.local.wait_for_volumes().await?.clone();

    // This brings the state up to date. Without a quorum the local state will do, since the log checks again.
    if let Err(error) = service.cluster.consensus.linearizable_read(Duration::from_millis(READ_MS_MAX)).await {
        tracing::debug!(%error, "validating the pool against local state");
    }
    let state = service.cluster.applied();
    // Checked before the directory is touched: if the pool were rejected, its marker would block the next attempt.
    check(&state, service.cluster.identity.node(), &name, &path)?;

    let claimed = claim_directory(volumes.clone(), name.clone(), &path, allows_memory).await?;
    let command = match claimed.map_err(|fault| pool_error(&state, &fault))? {
        // The directory already has a pool's marker, so this node takes that pool over with its replicas.
        Some(pool) => Command::AdoptPool { pool, path },
        None => Command::AddPool { name: name.clone(), path },
    };

    match service.cluster.propose_with_id(op, command).await {
        Ok((ApplyOutcome::PoolAdded(pool), index)) => Ok((pool, index)),
        other => {
            // The directory is given up even after an unknown outcome. If the pool was added after all, it is remounted
            // once that is applied.
            tokio::task::spawn_blocking(move || volumes.unclaim_pool(&name));
            let (outcome, _) = other?;
            Err(ApiError::internal(format!("unexpected outcome of adding a pool: {outcome:?}")))
        }
    }
}

/// Examines and marks `path` on a blocking thread, with a timeout. The inner result names the pool to adopt if the
/// directory already is one.
async fn claim_directory(
    volumes: NodeStorage,
    name: String,
    path: &str,
    allows_memory: bool,
) -> Result<Result<Option<PoolId>, PoolOpenError>, ApiError> {
    let (sender, reply) = oneshot::channel();
    let directory = PathBuf::from(path);
    tokio::task::spawn_blocking(move || {
        let claimed = volumes.claim_pool(&name, &directory, allows_memory);
        if let Err(Ok(_)) = sender.send(claimed) {
            // The storage hung, and the caller no longer waits.
            volumes.unclaim_pool(&name);
        }
    });

    let Ok(reply) = tokio::time::timeout(Duration::from_millis(CLAIM_TIMEOUT_MS), reply).await else {
        let message = format!("{path} has not responded for {} s; its storage may be hanging", CLAIM_TIMEOUT_MS / 1000);
        return Err(ApiError::new(ErrorCode::PoolUnavailable, message)
            .hint("nothing was added; check that host's disks and its kernel log"));
    };
    reply.map_err(|error| ApiError::internal(error.to_string()))
}

/// Refuses a pool that the log would refuse.
fn check(state: &ClusterState, me: NodeId, name: &str, path: &str) -> Result<(), ApiError> {
    check_name("pool", name).map_err(|refusal| refusal_error(&refusal))?;
    if !path.starts_with('/') || path.len() > POOL_PATH_MAX || path.chars().any(char::is_control) {
        let message = format!("the pool's path: give an absolute path of at most {POOL_PATH_MAX} bytes");
        let hint = "a shared pool has a URL instead: nfs://SERVER/PATH or rbd://POOL";
        return Err(ApiError::new(ErrorCode::InvalidPath, message).hint(hint));
    }
    if let Some(node) = state.nodes.get(&me).filter(|node| node.witness) {
        // This fails with the usual error for a witness.
        find_host(state, &node.name)?;
    }

    let Some(same) = state.conflicting_pool(me, name, path) else { return Ok(()) };
    let place = state.pool_location(same.id);
    let message = if same.name == name {
        format!("pool {place} already exists, in {}", same.path)
    } else {
        format!("{path} is already pool {place}")
    };
    Err(ApiError::new(ErrorCode::AlreadyExists, message).pool(place).hint("see `pollux pool list`"))
}

fn pool_error(state: &ClusterState, fault: &PoolOpenError) -> ApiError {
    let message = error_chain(fault);
    // IDs in another cluster's marker must not be resolved against this one.
    let is_ours = |cluster: &String| state.cluster.is_some_and(|ours| ours.to_string() == *cluster);
    let is_foreign = matches!(fault, PoolOpenError::Taken { cluster, .. } if !is_ours(cluster));
    let message = if is_foreign { message } else { state.resolve_ids(&message) };

    match fault {
        PoolOpenError::Pool(PoolDirectoryError::NoDirectory { .. }) => ApiError::new(ErrorCode::InvalidPath, message)
            .hint("create the directory on that node; if it has a file system of its own, mount that first"),
        PoolOpenError::InsideMountDir { .. } => {
            ApiError::new(ErrorCode::InvalidPath, message).hint("use another directory, or give the device itself")
        }
        PoolOpenError::InMemory(_) => ApiError::new(ErrorCode::DataLossRisk, message)
            .hint("use a directory on a disk; for data that may be lost, add --allow-unsafe-storage"),
        PoolOpenError::Pool(PoolDirectoryError::NoHoles { .. }) => ApiError::new(ErrorCode::HostIncompatible, message),
        PoolOpenError::Taken { name, .. } => ApiError::new(ErrorCode::PoolInUse, message).hint(format!(
            "to take over the pool of a host that is down, with everything in it, add it under its own name, {name}. \
             If that node was removed from the cluster, its replicas were given up: delete `.pollux-pool` and the \
             directories `volume-*` in it, then add it"
        )),
        PoolOpenError::Unmarked { .. } | PoolOpenError::Device(PoolDeviceError::Empty { .. }) => {
            ApiError::new(ErrorCode::StorageFailed, message)
        }
        PoolOpenError::Device(PoolDeviceError::Occupied { device, .. }) => {
            let device = device.display();
            ApiError::new(ErrorCode::PoolInUse, message).hint(format!(
                "if its data is no longer needed, wipe it on that node: `wipefs --all {device}`, then \
                 `dd if=/dev/zero of={device} bs=1M count=1`"
            ))
        }
        PoolOpenError::Device(PoolDeviceError::Tool { .. } | PoolDeviceError::Io { .. }) => {
            ApiError::new(ErrorCode::StorageFailed, message).hint(
                "check that node's kernel log; `mkfs.xfs` and `blkid` come with the packages xfsprogs and util-linux",
            )
        }
        PoolOpenError::Opening { .. } => {
            ApiError::new(ErrorCode::PoolUnavailable, message).hint("check that host's disks and its kernel log")
        }
        PoolOpenError::Pool(
            PoolDirectoryError::ReadOnly { .. }
            | PoolDirectoryError::FileSystemFailed { .. }
            | PoolDirectoryError::WriteFailed { .. },
        ) => ApiError::new(ErrorCode::StorageFailed, message)
            .hint("check that host's kernel log, and mount the file system again, writable"),
        PoolOpenError::Pool(PoolDirectoryError::Io { .. }) | PoolOpenError::Io { .. } => ApiError::internal(message),
    }
}
