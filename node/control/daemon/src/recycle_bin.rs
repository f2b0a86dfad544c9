//! API handlers for deleted VMs and volumes (ADR 0056).

use std::collections::BTreeMap;

use pollux_api::{ApiError, DeletedView, ErrorCode, RecycleBinView, Undelete, VmView, VolumeView};
use pollux_http::RecycleBin;
use pollux_state::{
    ClusterState, Command, RecycleBinCommand, feature_level::BACKUPS_SINCE, limits::UNDELETE_MS, recycle_bin::Deleted,
    vm::Vm, volume::Volume,
};

use crate::{name_list_format::derived_volume_name, services::RecycleBinService};

impl RecycleBin for RecycleBinService {
    /// Lists the deleted VMs and volumes that can still be brought back, oldest first.
    async fn deleted(&self) -> Result<RecycleBinView, ApiError> {
        let state = self.cluster.applied();
        // The recycle bin came with the same level as backups. Below it, every deletion is final.
        if state.level < BACKUPS_SINCE {
            return Err(ApiError::new(
                ErrorCode::UpgradeRequired,
                "nothing can be undeleted until all nodes are upgraded",
            )
            .hint("see their versions with `pollux cluster status`"));
        }

        let view = |id, name: &str, deleted: u64, size_bytes| DeletedView {
            id,
            vms: Vec::new(),
            name: name.into(),
            deleted,
            expires: deleted.saturating_add(UNDELETE_MS),
            size_bytes,
        };
        let size = |vm: &Vm| deleted_volumes_of(&state, vm).map(|volume| volume.size).sum();
        let mut vms: Vec<_> = state
            .recycle_bin
            .vms
            .values()
            .map(|entry| view(entry.object.id.0, &entry.object.spec.name, entry.at, size(&entry.object)))
            .collect();
        let mut needed_by = BTreeMap::<_, Vec<String>>::new();
        for Deleted { object: vm, .. } in state.recycle_bin.vms.values() {
            for volume in vm.needed_volumes() {
                needed_by.entry(volume).or_default().push(vm.spec.name.clone());
            }
        }
        let mut volumes: Vec<_> = state
            .recycle_bin
            .volumes
            .values()
            .map(|Deleted { at, object: volume }| DeletedView {
                vms: needed_by.remove(&volume.id).unwrap_or_default(),
                ..view(volume.id.0, &volume.name, *at, volume.size)
            })
            .collect();
        vms.sort_by_key(|entry| entry.deleted);
        volumes.sort_by_key(|entry| entry.deleted);
        Ok(RecycleBinView { vms, volumes })
    }

    /// Brings back the most recently deleted VM of this name with its volumes, under a new name if one is given.
    async fn undelete_vm(&self, name: &str, request: Undelete) -> Result<VmView, ApiError> {
        let state = self.cluster.current_state().await;
        let named = state.recycle_bin.vms.values().filter(|entry| entry.object.spec.name == name);
        let vm = newest(named).ok_or_else(|| not_deleted(ErrorCode::VmNotFound, "VM", name).vm(name))?;
        let new = request.name.unwrap_or_else(|| name.to_owned());

        // A dry run first, so that a taken name does not leave half a VM.
        let steps = self.undelete_steps(&state, vm, &new);
        self.cluster.dry_run(&state, &steps).map_err(suggest_renaming)?;

        // The steps run detached, so they continue if the client leaves.
        let service = self.clone();
        let undelete = Box::pin(async move {
            for step in steps {
                service.cluster.propose(step).await?;
            }
            service.vms.vm_view_by_name(&new).await
        });
        let interrupted = ApiError::unknown("the daemon is stopping")
            .hint("see `pollux vm list`, and repeat the command if necessary");
        self.local.run_job(undelete, interrupted).await
    }

    async fn undelete_volume(&self, name: &str, request: Undelete) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = newest(volumes_named(&state, name))
            .ok_or_else(|| not_deleted(ErrorCode::VolumeNotFound, "volume", name).volume(name))?;
        let new = request.name.unwrap_or_else(|| volume.name.clone());
        self.cluster
            .propose(RecycleBinCommand::UndeleteVolume { volume: volume.id, name: new.clone() }.into())
            .await
            .map_err(suggest_renaming)?;
        self.volumes.volume(&new).await
    }

    /// Deletes one volume in the recycle bin for good. Names can be reused, so it may take an ID to say which.
    async fn purge_volume(&self, name: &str) -> Result<RecycleBinView, ApiError> {
        let volumes: Vec<_> =
            volumes_named(&*self.cluster.current_state().await, name).map(|entry| entry.object.id).collect();
        if volumes.is_empty() {
            return Err(not_deleted(ErrorCode::VolumeNotFound, "volume", name).volume(name));
        }
        if volumes.len() > 1 {
            let message = format!("{} deleted volumes were called {name}", volumes.len());
            let hint = "nothing was purged; give the ID of one, as `pollux volume undelete` lists it";
            return Err(ApiError::new(ErrorCode::DataLossRisk, message).volume(name).hint(hint));
        }
        self.cluster.propose(RecycleBinCommand::Purge { vms: Vec::new(), volumes }.into()).await?;
        self.deleted().await
    }
}

impl RecycleBinService {
    /// The commands that bring back a VM's volumes, and then the VM as `new_name`.
    fn undelete_steps(&self, state: &ClusterState, vm: &Vm, new_name: &str) -> Vec<Command> {
        let is_renamed = new_name != vm.spec.name;

        let mut steps = Vec::new();
        for volume in deleted_volumes_of(state, vm) {
            // If the VM gets a new name, a volume whose own name is taken gets one derived from it.
            let name = if is_renamed && state.volume_named(&volume.name).is_some() {
                derived_volume_name(&volume.name, &vm.spec.name, new_name)
            } else {
                volume.name.clone()
            };
            steps.push(RecycleBinCommand::UndeleteVolume { volume: volume.id, name }.into());
        }

        // It prefers its former home, and then a host that is up.
        let hosts = state.hosts().map(|node| node.id);
        let home = hosts.max_by_key(|node| (*node == vm.home, !state.recorded_availability.down.contains(node)));
        let home = home.unwrap_or(vm.home);

        // Under another name it is meant to exist beside its successor, which may be a restored backup of it.
        // A NIC uses its spare address only if another VM has taken its old one.
        let spare_macs =
            if is_renamed { vm.spec.nics.iter().map(|_| self.vms.new_mac()).collect() } else { Vec::new() };
        steps.push(RecycleBinCommand::UndeleteVm { vm: vm.id, name: new_name.to_owned(), home, spare_macs }.into());
        steps
    }
}

/// The deleted volumes with this name or ID. No name begins with a digit.
fn volumes_named<'a>(state: &'a ClusterState, name: &str) -> impl Iterator<Item = &'a Deleted<Volume>> {
    let id = name.parse::<u64>().ok();
    state.recycle_bin.volumes.values().filter(move |entry| entry.object.name == name || Some(entry.object.id.0) == id)
}

fn deleted_volumes_of<'a>(state: &'a ClusterState, vm: &'a Vm) -> impl Iterator<Item = &'a Volume> {
    vm.spec.disks.iter().filter_map(|disk| Some(&state.recycle_bin.volumes.get(&disk.volume)?.object))
}

fn newest<'a, T>(all: impl Iterator<Item = &'a Deleted<T>>) -> Option<&'a T> {
    all.max_by_key(|entry| entry.at).map(|entry| &entry.object)
}

fn not_deleted(code: ErrorCode, kind: &str, name: &str) -> ApiError {
    let hint = format!(
        "see `pollux {} undelete`; deleted objects are purged after a day, or when their space is needed",
        kind.to_lowercase()
    );
    ApiError::new(code, format!("there is no deleted {kind} called {name}")).hint(hint)
}

fn suggest_renaming(error: ApiError) -> ApiError {
    if error.code == ErrorCode::AlreadyExists { error.hint("give it another name: --as NAME") } else { error }
}
