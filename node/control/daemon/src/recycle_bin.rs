//! API handlers for deleted VMs and volumes (ADR 0056).

use pollux_api::{ApiError, DeletedView, ErrorCode, RecycleBinView, Undelete, VmView, VolumeView};
use pollux_http::{RecycleBin, Storage as _, caller::with_caller};
use pollux_state::{
    ClusterState, Command, RecycleBinCommand, feature_level::BACKUPS_SINCE, limits::UNDELETE_MS, recycle_bin::Deleted,
    vm::Vm, volume::Volume,
};

use crate::{
    api_helpers::{DaemonApiService, dry_run_commands},
    name_list_format::derived_volume_name,
};

impl RecycleBin for DaemonApiService {
    async fn deleted(&self) -> Result<RecycleBinView, ApiError> {
        let state = self.applied();
        if state.level < BACKUPS_SINCE {
            return Err(ApiError::new(
                ErrorCode::UpgradeRequired,
                "nothing can be undeleted until all nodes are upgraded",
            )
            .todo("see their versions with `pollux cluster status`"));
        }
        let view = |name: &str, deleted: u64, size_bytes| DeletedView {
            name: name.into(),
            deleted,
            expires: deleted.saturating_add(UNDELETE_MS),
            size_bytes,
        };
        let size = |vm: &Vm| deleted_volumes_of(&state, vm).map(|volume| volume.size).sum();
        let mut vms: Vec<_> =
            state.recycle_bin.vms.values().map(|it| view(&it.object.spec.name, it.at, size(&it.object))).collect();
        let mut volumes: Vec<_> =
            state.recycle_bin.volumes.values().map(|it| view(&it.object.name, it.at, it.object.size)).collect();
        vms.sort_by_key(|it| it.deleted);
        volumes.sort_by_key(|it| it.deleted);
        Ok(RecycleBinView { vms, volumes })
    }

    async fn undelete_vm(&self, name: &str, request: Undelete) -> Result<VmView, ApiError> {
        let state = self.state().await;
        let named = state.recycle_bin.vms.values().filter(|it| it.object.spec.name == name);
        let vm = newest(named).ok_or_else(|| not_deleted(ErrorCode::VmNotFound, "VM", name).vm(name))?;
        let new = request.name.unwrap_or_else(|| name.to_owned());
        let volumes = deleted_volumes_of(&state, vm).map(|volume| {
            let is_renamed = new != name && state.volume_named(&volume.name).is_some();
            let name = if is_renamed { derived_volume_name(&volume.name, name, &new) } else { volume.name.clone() };
            RecycleBinCommand::UndeleteVolume { volume: volume.id, name }
        });
        let home = state
            .hosts()
            .map(|node| node.id)
            .max_by_key(|node| (*node == vm.home, !state.availability.down.contains(node)));
        // Under another name it is meant to exist beside its successor, which may be a restored backup of it.
        let spare_macs = vm.spec.nics.iter().filter(|_| new != name).map(|_| self.new_mac()).collect();
        let last =
            RecycleBinCommand::UndeleteVm { vm: vm.id, name: new.clone(), home: home.unwrap_or(vm.home), spare_macs };
        let steps: Vec<Command> = volumes.chain([last]).map(Command::from).collect();
        dry_run_commands(&self.0, &state, &steps).map_err(suggest_renaming)?;
        let api = Self(self.0.clone());
        let undelete = Box::pin(async move {
            for step in steps {
                api.propose(step).await?;
            }
            api.vm_view_by_name(&new).await
        });
        let interrupted = || {
            Err(ApiError::unknown("the daemon is stopping")
                .todo("see `pollux vm list`, and repeat the command if necessary"))
        };
        self.worker()?.run_detached(with_caller(undelete)).await.unwrap_or_else(interrupted)
    }

    async fn undelete_volume(&self, name: &str, request: Undelete) -> Result<VolumeView, ApiError> {
        let state = self.state().await;
        let volume = newest(volumes_named(&state, name))
            .ok_or_else(|| not_deleted(ErrorCode::VolumeNotFound, "volume", name).volume(name))?;
        let new = request.name.unwrap_or_else(|| name.to_owned());
        self.propose(RecycleBinCommand::UndeleteVolume { volume: volume.id, name: new.clone() }.into())
            .await
            .map_err(suggest_renaming)?;
        self.volume(&new).await
    }

    async fn purge_volume(&self, name: &str) -> Result<RecycleBinView, ApiError> {
        let volumes: Vec<_> = volumes_named(&*self.state().await, name).map(|it| it.object.id).collect();
        if volumes.is_empty() {
            return Err(not_deleted(ErrorCode::VolumeNotFound, "volume", name).volume(name));
        }
        self.propose(RecycleBinCommand::Purge { vms: Vec::new(), volumes }.into()).await?;
        self.deleted().await
    }
}

fn volumes_named<'a>(state: &'a ClusterState, name: &str) -> impl Iterator<Item = &'a Deleted<Volume>> {
    state.recycle_bin.volumes.values().filter(move |it| it.object.name == name)
}

fn deleted_volumes_of<'a>(state: &'a ClusterState, vm: &'a Vm) -> impl Iterator<Item = &'a Volume> {
    vm.spec.disks.iter().filter_map(|disk| Some(&state.recycle_bin.volumes.get(&disk.volume)?.object))
}

fn newest<'a, T>(all: impl Iterator<Item = &'a Deleted<T>>) -> Option<&'a T> {
    all.max_by_key(|it| it.at).map(|it| &it.object)
}

fn not_deleted(code: ErrorCode, kind: &str, name: &str) -> ApiError {
    let todo = format!(
        "see `pollux {} undelete`; deleted objects are purged after a day, or when their space is needed",
        kind.to_lowercase()
    );
    ApiError::new(code, format!("there is no deleted {kind} called {name}")).todo(todo)
}

fn suggest_renaming(error: ApiError) -> ApiError {
    if error.code == ErrorCode::AlreadyExists { error.todo("give it another name: --as NAME") } else { error }
}
