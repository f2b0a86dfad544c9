//! API handlers for pools and volumes.
//!
//! Decisions are in the applied state. Node-local information is fetched on demand: free space from the pool's node
//! ([`pools`]), and replica status from the node that uses the volume.

mod abandon_lost_data;
mod guest_resize_notification;
mod job_created_volumes;
mod live_status;
mod low_space_warnings;
mod metrics_collector;
mod migration_plan;
pub(crate) mod nvram;
mod pool_choice;
mod pool_removal;
pub(crate) mod pools;
mod problems;
mod scrub_results;
mod shared_pool_reports;
mod shared_pool_urls;
mod shared_pools;
mod space_reservations;
pub(crate) mod transfers;
mod verify;
pub(crate) mod views;
pub(crate) mod volume_names;
mod volume_settings;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pollux_api::{
    AddPool, AddReplica, ApiError, CreateVolume, DeleteVolume, ErrorCode, GrowVolume, MoveVolume, PoolView,
    ProgressView, VolumeView,
};
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::{Generation, NodeId, OpId, PoolId, ReplicaId, VolumeId},
    volume::{Pool, StorageMigrationStage, Volume},
};

use crate::{
    cluster_handle::DownNodes,
    deletion::Deletion,
    name_lookup::{find_node, not_found},
    peers::{rpc::ask, status_queries::StatusQuery},
    services::VolumeService,
};

pub(crate) use abandon_lost_data::{DataLossPlan, DataLossStep, only_on, plan_data_loss};
pub(crate) use job_created_volumes::{delete_volumes, discard_volumes, wait_for_replicas};
pub(crate) use live_status::local_volume_status;
pub(crate) use low_space_warnings::{capacity_problems, failed_pool_problems, pool_problems_of_vm, space_by_pool};
pub(crate) use metrics_collector::collect_metrics;
pub(crate) use migration_plan::{StorageMigrationOptions, plan, plan_for_secondary};
pub(crate) use pool_choice::{NewReplicas, PoolChoice};
pub(crate) use pools::{add_local_pool, local_usage, shared_usage, usage_on};
pub(crate) use problems::{PoolReports, volume_problem, volume_problems};
pub(crate) use scrub_results::{LatestComparisons, scrub_problems};
pub(crate) use shared_pool_reports::report_shared_pools;
pub(crate) use shared_pools::{HostPoolKeys, SharedPoolReports, step as shared_pool_step, take_over_fence_test};
pub(crate) use space_reservations::DataSize;
pub(crate) use transfers::vm_creation_journal;
pub(crate) use verify::start_local_verification;

impl VolumeService {
    pub(crate) async fn pools(&self) -> Result<Vec<PoolView>, ApiError> {
        let state = self.cluster.applied();
        let nodes: BTreeSet<NodeId> = state.pools.values().filter_map(|pool| pool.node).collect();
        let down = self.cluster.down_nodes().await;
        let queries = nodes.iter().map(|node| self.peers.query_unless_down(*node, &down, ask::Pools));
        let shared = SharedPoolReports::collect(&self.peers, &state, &down);
        let (replies, shared) = tokio::join!(futures::future::join_all(queries), shared);
        let reports: BTreeMap<NodeId, _> = nodes.iter().copied().zip(replies).collect();

        let mut views = Vec::new();
        for pool in state.pools.values() {
            views.push(match pool.node {
                Some(node) => views::local_pool(&state, pool, node, reports.get(&node).and_then(Option::as_deref)),
                None => views::shared_pool(&state, pool, &shared),
            });
        }
        views.sort_by(|left, right| left.place.cmp(&right.place));
        Ok(views)
    }

    pub(crate) async fn add_pool(self: &Arc<Self>, request: AddPool) -> Result<PoolView, ApiError> {
        if request.ceph.is_some() || pollux_api::is_shared_pool_url(&request.path) {
            let name = request.name.clone();
            return Box::pin(self.add_shared_pool(request)).await.map_err(|error| error.pool(name));
        }
        let state = self.cluster.current_state().await;
        let node = match &request.node {
            Some(name) => find_node(&state, name)?.id,
            None => self.cluster.identity.node(),
        };
        let place = format!("{}:{}", state.node_name(node), request.name);

        let added = self.peers.add_pool(node, request).await;
        let (id, index) = added.map_err(|error| error.pool(&place))?;
        // The pool's own node has proposed it, so this one may not have applied the entry yet.
        self.cluster.wait_applied(index).await.map_err(|error| error.pool(&place))?;
        self.pool_view(id).await.ok_or_else(|| {
            let hint = "`pollux pool list` will show it in a moment";
            ApiError::unknown(format!("{id} was added, but is not known on this node yet")).pool(place).hint(hint)
        })
    }

    pub(crate) async fn volume(&self, name: &str) -> Result<VolumeView, ApiError> {
        let state = self.cluster.applied();
        let down = self.cluster.down_nodes().await;
        let volume = find_volume(&state, name)?;
        let mut view = self.volume_view(&state, volume, &down).await;
        // Any node may have been its writer once, so all are asked, unless it has never had one.
        if volume.generation != Generation::default() {
            let compared = self.latest_comparisons(&state, &down).await;
            view.compared = compared.get(&volume.id).map(|compared| scrub_results::view(&state, volume, compared));
        }
        Ok(view)
    }

    pub(crate) async fn create_volume(&self, request: CreateVolume) -> Result<VolumeView, ApiError> {
        let replicas = self.new_replicas(&*self.cluster.current_state().await, &request.pools, None).await?;
        let pools = replicas.pools.clone();
        let name = request.name.clone();
        let size = request.size_bytes;
        // The file system of each pool must support a file of this size. Free space is not checked.
        pools::check_size(self, &pools, size).await?;

        self.cluster
            .propose(Command::CreateVolume { name, size, pools })
            .await
            .map_err(|error| error.volume(&request.name))?;
        let id = find_volume(&self.cluster.applied(), &request.name)?.id;
        self.want_replicas(id, &replicas).await?;
        self.set_managed_by(id, &request.managed_by).await?;
        self.volume(&request.name).await
    }

    pub(crate) async fn grow_volume(&self, name: &str, request: GrowVolume) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let size = request.size_bytes;
        let pools: Vec<PoolId> = volume.replicas.values().map(|replica| replica.pool).collect();
        // The file system of each pool must support a file of this size. Free space is not checked.
        pools::check_size(self, &pools, size).await?;

        // They run the task that tells the guest.
        let volumes = self.local.wait_for_volumes().await?;
        let id = volume.id;
        self.cluster.propose(VolumeCommand::GrowVolume { volume: id, size }.into()).await?;
        // The volume has grown either way. If a running guest has not been told yet, the user only gets a note.
        let is_seen = guest_resize_notification::notify_guest(self, volumes, id).await;

        let mut view = self.volume(name).await?;
        if !is_seen {
            view.trouble.get_or_insert_with(|| guest_resize_notification::PENDING_MESSAGE.to_owned());
        }
        Ok(view)
    }

    /// Commits the migration of a replica to another pool, and returns the operation's ID.
    pub(crate) async fn begin_volume_move(&self, name: &str, request: MoveVolume) -> Result<OpId, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let to = find_pool(&state, &request.to)?;
        let from = match &request.from {
            Some(place) => find_replica(&state, volume, place)?,
            None => only_replica(&state, volume)?,
        };

        let command = VolumeCommand::BeginStorageMigration {
            volume: volume.id,
            from,
            pool: to.id,
            retention_ms: request.keep_ms,
            // The log refuses the migration if the volume's replicas have changed since this lookup.
            version: volume.set_version,
            bandwidth: request.bandwidth,
        };
        self.healing.propose_if_safe(command.into()).await
    }

    pub(crate) async fn add_replica(&self, name: &str, request: AddReplica) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let pool = find_pool(&state, &request.pool)?;
        let command = VolumeCommand::AddReplica { volume: volume.id, pool: pool.id, version: volume.set_version };
        self.cluster.propose(command.into()).await?;
        self.volume(name).await
    }

    pub(crate) async fn remove_replica(&self, name: &str, place: &str) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let replica = find_replica(&state, volume, place)?;
        let may_be_right = volume.mismatched.contains(&replica)
            && volume.in_sync.contains(&replica)
            && volume.replicas[&replica].is_healthy()
            && state.is_replica_up(volume, replica, &self.cluster.down_nodes().await);
        if may_be_right {
            let message = format!("the replicas of volume {name} differ, and the one in {place} may be the right one");
            let repair = pollux_api::VerifyVolume::repair_hint(name, volume.in_sync.len());
            let hint = format!("nothing was changed; repair them first: {repair}");
            return Err(ApiError::new(ErrorCode::DataLossRisk, message).volume(name).hint(hint));
        }
        let command = VolumeCommand::RemoveReplica { volume: volume.id, replica, version: volume.set_version };
        self.healing.propose_if_safe(command.into()).await?;
        self.volume(name).await
    }

    /// Deletes a volume that nobody uses.
    pub(crate) async fn delete_volume(&self, name: &str, request: DeleteVolume) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let down = self.cluster.down_nodes().await;
        let volume = find_volume(&state, name)?;
        let view = self.volume_view(&state, volume, &down).await;
        // The log refuses if the volume has had a new writer since the client saw this generation.
        let expect = Generation(request.generation);
        self.cluster.propose(Deletion::new(&state, request.now).of_volume(volume.id, expect)).await?;
        Ok(view)
    }

    async fn pool_view(&self, id: PoolId) -> Option<PoolView> {
        let state = self.cluster.applied();
        let pool = state.pools.get(&id)?;
        let Some(node) = pool.node else {
            let reports = SharedPoolReports::collect(&self.peers, &state, &self.cluster.down_nodes().await).await;
            return Some(views::shared_pool(&state, pool, &reports));
        };
        let usage = self.peers.query(node, ask::Pools).await;
        Some(views::local_pool(&state, pool, node, usage.as_deref()))
    }

    async fn volume_view(&self, state: &Arc<ClusterState>, volume: &Volume, down: &DownNodes) -> VolumeView {
        let live = StatusQuery::of_volumes(state, [volume], down).send(&self.peers).await;
        views::volume(state, volume, down, live.get(&volume.id))
    }

    /// The progress of filling the new replica of a rebuild.
    pub(crate) async fn rebuild_progress(
        &self,
        state: &ClusterState,
        volume: VolumeId,
        to: ReplicaId,
    ) -> Option<ProgressView> {
        let writer = state.writer(state.volumes.get(&volume)?)?;
        let live = self.peers.query(writer.node, ask::Volume(volume)).await??;
        let (sent_bytes, left) = live_status::copy_progress([&live].into_iter(), &[to.0].into());
        // The view is that of a VM migration, which counts the remainder in memory pages.
        let pages_left = left.div_ceil(pollux_wire::limits::PAGE_BYTES as u64);
        Some(ProgressView { phase: "copying".to_owned(), sent_bytes, pages_left, ..ProgressView::default() })
    }

    /// The progress of the volumes that migrate with a VM in `op`; `None` if none is in progress.
    pub(crate) async fn mirroring_progress(&self, state: &Arc<ClusterState>, op: OpId) -> Option<ProgressView> {
        let migrating = || state.migrating_volumes(op);
        let stages: Vec<StorageMigrationStage> = migrating().filter_map(Volume::migration_stage).collect();
        // The volume that is furthest behind names the phase: each is copied first, and then compared.
        let phase = if stages.contains(&StorageMigrationStage::Copying) {
            "mirroring"
        } else if stages.contains(&StorageMigrationStage::Comparing) {
            "comparing"
        } else {
            return None;
        };

        let queries = migrating().filter_map(|volume| {
            let writer = state.writer(volume)?;
            Some(self.peers.query(writer.node, ask::Volume(volume.id)))
        });
        let replies = futures::future::join_all(queries).await;

        let targets: BTreeSet<u64> = migrating().filter_map(|volume| Some(volume.migration?.to.0)).collect();
        let (sent_bytes, left) = live_status::copy_progress(replies.iter().flatten().flatten(), &targets);
        // The view is that of a VM migration, which counts the remainder in memory pages.
        let pages_left = left.div_ceil(pollux_wire::limits::PAGE_BYTES as u64);
        Some(ProgressView { phase: phase.to_owned(), sent_bytes, pages_left, ..ProgressView::default() })
    }
}

/// The replica to migrate if the user names none. Fails unless the volume has exactly one.
fn only_replica(state: &ClusterState, volume: &Volume) -> Result<ReplicaId, ApiError> {
    let name = &volume.name;
    let replicas: Vec<ReplicaId> = volume.replicas.keys().copied().collect();
    match replicas.as_slice() {
        [only] => Ok(*only),
        [] => Err(ApiError::internal(format!("volume {name} has no replica")).volume(name)),
        all => {
            let places: Vec<String> = all.iter().map(|replica| state.replica_location(volume, *replica)).collect();
            let message = format!("volume {name} has replicas in {}", places.join(" and "));
            Err(ApiError::invalid(message).volume(name).hint("choose the one to migrate: --from NODE:POOL"))
        }
    }
}

/// The replica of a volume in a pool.
pub(crate) fn find_replica(state: &ClusterState, volume: &Volume, place: &str) -> Result<ReplicaId, ApiError> {
    let pool = find_pool(state, place)?;
    let within = volume.replicas.iter().find(|(_, replica)| replica.pool == pool.id);
    within.map(|(id, _)| *id).ok_or_else(|| {
        ApiError::new(ErrorCode::ReplicaNotFound, format!("volume {} has no replica in {place}", volume.name))
            .volume(&volume.name)
            .pool(place)
            .hint(format!("see its replicas with `pollux volume show {}`", volume.name))
    })
}

/// Looks up a pool by `NODE:POOL`, or a shared one by its name.
pub(crate) fn find_pool<'a>(state: &'a ClusterState, place: &str) -> Result<&'a Pool, ApiError> {
    if let Some(shared) = state.shared_pools().find(|pool| pool.name == place) {
        return Ok(shared);
    }
    let Some((node, name)) = place.split_once(':') else {
        let hint = "write it as NODE:POOL, or a shared one by its name; see `pollux pool list`";
        return Err(
            ApiError::invalid(format!("{place} is not the name of a shared pool, and names no node")).hint(hint)
        );
    };
    let node = find_node(state, node)?.id;
    let found = state.pools.values().find(|pool| pool.is_on(node) && pool.name == name);
    let places: Vec<String> = state.pools.keys().map(|pool| state.pool_location(*pool)).collect();
    found.ok_or_else(|| {
        not_found(ErrorCode::PoolNotFound, "pool", place, places.iter().map(String::as_str), "pollux pool list")
            .pool(place)
    })
}

pub(crate) fn find_pool_ids(state: &ClusterState, places: &[String]) -> Result<Vec<PoolId>, ApiError> {
    places.iter().map(|place| Ok(find_pool(state, place)?.id)).collect()
}

pub(crate) fn find_volume<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Volume, ApiError> {
    let is_visible = |volume: &&Volume| crate::visibility::volume(state, volume);
    let names = || state.volumes.values().filter(is_visible).map(|volume| volume.name.as_str());
    let found = state.volume_named(name).filter(is_visible);
    found
        .ok_or_else(|| not_found(ErrorCode::VolumeNotFound, "volume", name, names(), "pollux volume list").volume(name))
}
