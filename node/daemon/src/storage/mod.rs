//! The API's verbs about pools and volumes.
//!
//! Decisions are in the applied state. Facts that only one node knows are asked of that node when somebody wants to see them: a
//! pool's free space of the pool's node ([`pools`]), the state of replicas of the node that uses the volume ([`live`]).

mod along;
mod comparisons;
mod given_up;
mod growing;
mod live;
mod measure;
mod new_volumes;
mod pools;
mod problems;
mod room;
pub(super) mod small;
mod transfers;
mod verifying;
mod views;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pollux_api::{
    AddPool, AddReplica, ApiError, AttachVolume, BeginUpload, CreateVolume, DeleteVolume, ErrorCode, ExportVolume,
    GrowVolume, ImportVm, ImportVolume, InstallVm, MoveVolume, OperationView, PoolView, ProgressView, TransferView,
    UploadView, VerificationView, VerifyVolume, VolumeView,
};
use pollux_http::{Cluster as _, Storage};
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::{Generation, NodeId, OpId, PoolId, ReplicaId},
    vm::Device,
    volume::{Pool, Stage, Volume},
};

use super::{forward, plugs};
use crate::{
    api::{Api, Down, down_in},
    lookup::{no_such, node_named, vm_named},
    question::Way,
    question::ask,
};

pub(super) use along::{Wish, plan, plan_beside};
pub(super) use comparisons::problems_of as differences_of;
pub(super) use given_up::{GiveUp, GivenUp, only_on, plan as give_up};
pub(super) use live::here as live_here;
pub(super) use measure::look as measure;
pub(super) use new_volumes::{forget, until_made};
pub(super) use pools::{add_here as add_pool_here, usage_here, usage_on};
pub(super) use problems::{of as problems_of, of_volume as problem_of};
pub(super) use room::{Room, of as shortages_of};
pub(super) use transfers::note;
pub(super) use verifying::{begin_here as verify_here, look_here as verification_here};

impl Storage for Api {
    async fn pools(&self) -> Result<Vec<PoolView>, ApiError> {
        let state = self.applied();
        let nodes: BTreeSet<NodeId> = state.pools.values().map(|pool| pool.node).collect();
        let ask = nodes.iter().map(|node| forward::ask(&self.0, *node, ask::Pools));
        let told: BTreeMap<NodeId, _> = nodes.iter().copied().zip(futures::future::join_all(ask).await).collect();
        let told = |pool: &Pool| told.get(&pool.node).and_then(Option::as_ref);
        let mut views: Vec<PoolView> =
            state.pools.values().map(|pool| views::pool(&state, pool, told(pool).map(Vec::as_slice))).collect();
        views.sort_by(|a, b| a.place.cmp(&b.place));
        Ok(views)
    }

    async fn add_pool(&self, request: AddPool) -> Result<PoolView, ApiError> {
        let state = self.state().await;
        let node = match &request.node {
            Some(name) => node_named(&state, name)?.id,
            None => self.0.identity.node(),
        };
        let place = format!("{}:{}", state.node_name(node), request.name);
        let (id, index) =
            forward::add_pool(&self.0, node, request.name, request.path).await.map_err(|error| error.pool(&place))?;
        self.caught_up(index).await;
        self.pool_view(id).await.ok_or_else(|| {
            ApiError::unknown(format!("{id} was added, but is not known on this node yet"))
                .pool(place)
                .todo("`pollux pool list` will show it in a moment")
        })
    }

    async fn remove_pool(&self, place: &str) -> Result<PoolView, ApiError> {
        let pool = pool_named(&*self.state().await, place)?.id;
        let view = self.pool_view(pool).await;
        self.propose(Command::RemovePool { pool }).await?;
        view.ok_or_else(|| {
            ApiError::new(ErrorCode::PoolNotFound, format!("there is no pool called {place} any more")).pool(place)
        })
    }

    async fn volumes(&self) -> Result<Vec<VolumeView>, ApiError> {
        let (state, down) = (self.applied(), self.down().await);
        let volumes = state.volumes.values().filter(|volume| volume.snapshot.is_none());
        let views = volumes.map(|volume| self.volume_view(&state, volume, &down));
        let mut views: Vec<VolumeView> = futures::future::join_all(views).await;
        views.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(views)
    }

    async fn volume(&self, name: &str) -> Result<VolumeView, ApiError> {
        let (state, down) = (self.applied(), self.down().await);
        let volume = volume_named(&state, name)?;
        let mut view = self.volume_view(&state, volume, &down).await;
        let compared = self.comparisons(&state, &down).await;
        view.compared = compared.get(&volume.id).map(|compared| comparisons::view(&state, volume, compared));
        Ok(view)
    }

    async fn create_volume(&self, request: CreateVolume) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let pools = request.pools.iter().map(|place| pool_named(&state, place).map(|pool| pool.id));
        let pools = pools.collect::<Result<Vec<PoolId>, ApiError>>()?;
        let (name, size) = (request.name.clone(), request.size_bytes);
        pools::check_size(&self.0, &pools, size).await?;
        self.propose(Command::CreateVolume { name, size, pools }).await.map_err(|error| error.volume(&request.name))?;
        self.volume(&request.name).await
    }

    async fn grow_volume(&self, name: &str, request: GrowVolume) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let (volume, size) = (volume_named(&state, name)?, request.size_bytes);
        let pools: Vec<PoolId> = volume.replicas.values().map(|replica| replica.pool).collect();
        pools::check_size(&self.0, &pools, size).await?;
        let id = volume.id;
        self.propose(Command::Volume(VolumeCommand::GrowVolume { volume: id, size })).await?;
        let is_seen = growing::tell_guest(&self.0, id).await;
        let mut view = self.volume(name).await?;
        if !is_seen {
            view.trouble.get_or_insert_with(|| growing::NOT_YET.to_owned());
        }
        Ok(view)
    }

    async fn attach_volume(&self, name: &str, request: AttachVolume) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let (volume, vm) = (volume_named(&state, name)?, vm_named(&state, &request.vm)?);
        if volume.user == Some(vm.id) {
            let why = format!("VM {} has volume {name} already", vm.spec.name);
            return Err(ApiError::new(ErrorCode::AlreadyExists, why)
                .vm(&vm.spec.name)
                .volume(name)
                .todo("nothing was changed"));
        }
        let (volume, expect) = (volume.id, volume.generation);
        if plugs::is_plugged_live(&state, vm) && !request.boot {
            self.change_device(vm, Device::Disk(volume), Way::Comes).await?;
            return self.volume(name).await;
        }
        self.propose(Command::Volume(VolumeCommand::AttachVolume { vm: vm.id, volume, expect, boot: request.boot }))
            .await?;
        self.volume(name).await
    }

    async fn detach_volume(&self, name: &str) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let volume = volume_named(&state, name)?;
        let vm = volume.user.ok_or_else(|| {
            ApiError::new(ErrorCode::InvalidVolumeState, format!("volume {name} is not attached to a VM")).volume(name)
        })?;
        let (volume, expect) = (volume.id, volume.generation);
        if let Some(vm) = state.vms.get(&vm).filter(|vm| plugs::is_plugged_live(&state, vm)) {
            let device = vm.spec.device_of(volume).unwrap_or(Device::Disk(volume));
            self.change_device(vm, device, Way::Goes).await?;
            return self.volume(name).await;
        }
        self.propose(Command::Volume(VolumeCommand::DetachVolume { vm, volume, expect })).await?;
        self.volume(name).await
    }

    async fn move_volume(&self, name: &str, request: MoveVolume) -> Result<OperationView, ApiError> {
        let state = self.state().await;
        let (it, to) = (volume_named(&state, name)?, pool_named(&state, &request.to)?);
        let from = match &request.from {
            Some(place) => replica_in(&state, it, place)?,
            None => {
                let mut all = it.replicas.keys();
                let first = *all
                    .next()
                    .ok_or_else(|| ApiError::internal(format!("volume {name} has no replica")).volume(name))?;
                if all.next().is_some() {
                    let places: Vec<String> =
                        it.replicas.keys().map(|replica| state.place_of_replica(it, *replica)).collect();
                    let why = format!("volume {name} has replicas in {}", places.join(" and "));
                    return Err(ApiError::invalid(why).volume(name).todo("say which one to move: --from NODE:POOL"));
                }
                first
            }
        };
        let (volume, version) = (it.id, it.version);
        let (keep_ms, bandwidth) = (request.keep_ms, request.bandwidth);
        let command =
            Command::Volume(VolumeCommand::BeginVolumeMove { volume, from, pool: to.id, keep_ms, version, bandwidth });
        let (id, _) = self.propose(command).await?;
        self.operation(&id.to_string()).await
    }

    async fn add_replica(&self, name: &str, request: AddReplica) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let (volume, pool) = (volume_named(&state, name)?, pool_named(&state, &request.pool)?);
        let (id, version) = (volume.id, volume.version);
        self.propose(Command::Volume(VolumeCommand::AddReplica { volume: id, pool: pool.id, version })).await?;
        self.volume(name).await
    }

    async fn remove_replica(&self, name: &str, place: &str) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let volume = volume_named(&state, name)?;
        let replica = replica_in(&state, volume, place)?;
        let (volume, version) = (volume.id, volume.version);
        self.propose(Command::Volume(VolumeCommand::RemoveReplica { volume, replica, version })).await?;
        self.volume(name).await
    }

    async fn import_volume(&self, name: &str, request: ImportVolume) -> Result<TransferView, ApiError> {
        let paths = [&request.path].into_iter().chain(&request.changes).cloned().collect();
        self.0.uploads.unless_refused(paths, self.import(name, request).await).await
    }

    async fn begin_upload(&self, request: BeginUpload) -> Result<UploadView, ApiError> {
        crate::api::reaches_hosts(&self.0, "import a file")?;
        let daemon = self.0.clone();
        transfers::blocking(move || daemon.uploads.begin(daemon.minter().mint().to_string(), request)).await?
    }

    async fn install_vm(&self, request: InstallVm) -> Result<TransferView, ApiError> {
        let paths = request.discs.clone();
        self.0.uploads.unless_refused(paths, Box::pin(self.create_with_installer(request)).await).await
    }

    async fn import_vm(&self, request: ImportVm) -> Result<TransferView, ApiError> {
        let paths = [&request.image.path].into_iter().chain(&request.seed).cloned().collect();
        self.0.uploads.unless_refused(paths, Box::pin(self.create_from_image(request)).await).await
    }

    async fn export_volume(&self, name: &str, request: ExportVolume) -> Result<TransferView, ApiError> {
        self.export(name, request).await
    }

    async fn transfer(&self, id: &str) -> Result<TransferView, ApiError> {
        id.parse().ok().and_then(|id| self.0.transfers.find(id)).ok_or_else(|| {
            ApiError::new(ErrorCode::OperationNotFound, format!("this daemon has no transfer {id}"))
                .todo("a restart of the daemon ends its transfers; start the transfer again")
        })
    }

    async fn verify_volume(&self, name: &str, request: VerifyVolume) -> Result<VerificationView, ApiError> {
        self.verify(name, request.repair).await
    }

    async fn verification(&self, node: &str, id: &str) -> Result<VerificationView, ApiError> {
        self.look_at_verification(node, id).await
    }
}

impl Api {
    /// Deletes a volume that nobody uses.
    pub(super) async fn delete_unused(&self, name: &str, request: DeleteVolume) -> Result<VolumeView, ApiError> {
        let (state, down) = (self.state().await, self.down().await);
        let volume = volume_named(&state, name)?;
        let view = self.volume_view(&state, volume, &down).await;
        let expect = Generation(request.generation);
        self.propose(Command::Volume(VolumeCommand::DeleteVolume { volume: volume.id, expect })).await?;
        Ok(view)
    }

    /// The nodes that cannot be expected to answer.
    pub(super) async fn down(&self) -> Down {
        down_in(self.health().await.as_ref())
    }

    async fn pool_view(&self, id: PoolId) -> Option<PoolView> {
        let state = self.applied();
        let pool = state.pools.get(&id)?;
        let told = forward::ask(&self.0, pool.node, ask::Pools).await;
        Some(views::pool(&state, pool, told.as_deref()))
    }

    async fn volume_view(&self, state: &Arc<ClusterState>, volume: &Volume, down: &Down) -> VolumeView {
        let user = state.writer(volume).filter(|writer| state.lives(*writer) && !down.contains(&writer.node));
        let live = match user {
            Some(writer) => forward::ask(&self.0, writer.node, ask::Volume(volume.id)).await.flatten(),
            None => None,
        };
        views::volume(state, volume, down, live.as_ref())
    }
}

impl Api {
    /// The progress of the volumes that go along with a VM by `op`; `None`: none is on its way.
    pub(super) async fn mirroring(&self, state: &Arc<ClusterState>, op: OpId) -> Option<ProgressView> {
        let along = || state.moved_by(op);
        let stages: Vec<Stage> = along().filter_map(Volume::stage).collect();
        let phase = if stages.contains(&Stage::Copying) {
            "mirroring"
        } else if stages.contains(&Stage::Comparing) {
            "comparing"
        } else {
            return None;
        };
        let writers = along().filter_map(|it| Some((it, state.writer(it)?)));
        let ask = writers.map(|(it, writer)| forward::ask(&self.0, writer.node, ask::Volume(it.id)));
        let told = futures::future::join_all(ask).await;
        let coming: BTreeSet<u64> = along().filter_map(|it| Some(it.moving?.to.0)).collect();
        let (sent_bytes, left) = live::copied(told.iter().flatten().flatten(), &coming);
        let pages_left = left.div_ceil(pollux_wire::limits::PAGE_BYTES as u64);
        Some(ProgressView { phase: phase.to_owned(), sent_bytes, pages_left, ..ProgressView::default() })
    }
}

/// The replica of a volume in a pool.
pub(super) fn replica_in(state: &ClusterState, volume: &Volume, place: &str) -> Result<ReplicaId, ApiError> {
    let pool = pool_named(state, place)?;
    let within = volume.replicas.iter().find(|(_, replica)| replica.pool == pool.id);
    within.map(|(id, _)| *id).ok_or_else(|| {
        ApiError::new(ErrorCode::ReplicaNotFound, format!("volume {} has no replica in {place}", volume.name))
            .volume(&volume.name)
            .pool(place)
            .todo(format!("see its replicas with `pollux volume show {}`", volume.name))
    })
}

/// A pool, as people write it.
pub(super) fn pool_named<'a>(state: &'a ClusterState, place: &str) -> Result<&'a Pool, ApiError> {
    let Some((node, name)) = place.split_once(':') else {
        let todo = "write it as NODE:POOL; see `pollux pool list`";
        return Err(ApiError::invalid(format!("{place} is not the name of a pool")).todo(todo));
    };
    let node = node_named(state, node)?.id;
    let found = state.pools.values().find(|pool| pool.node == node && pool.name == name);
    let places: Vec<String> = state.pools.keys().map(|pool| state.place_of(*pool)).collect();
    found.ok_or_else(|| {
        no_such(ErrorCode::PoolNotFound, "pool", place, places.iter().map(String::as_str), "pollux pool list")
            .pool(place)
    })
}

/// A volume by its name.
pub(super) fn volume_named<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Volume, ApiError> {
    let names = || state.volumes.values().map(|volume| volume.name.as_str());
    let found = state.volumes.values().find(|volume| volume.name == name);
    found.ok_or_else(|| no_such(ErrorCode::VolumeNotFound, "volume", name, names(), "pollux volume list").volume(name))
}
