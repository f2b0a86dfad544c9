//! Clones a VM in one step, on the node that writes its volumes.
//!
//! Where all replicas can share data, the new volumes come from a temporary snapshot, which takes a moment. Otherwise
//! they are [copied](super::volume_copy).

use std::collections::BTreeMap;

use pollux_api::{ApiError, CloneVm, ErrorCode, ImportExportJobView, PoolState, PoolView, SnapshotRef};
use pollux_http::Snapshots as _;
use pollux_state::{
    ClusterState, Command, UnixMs, VolumeCommand,
    feature_level::VM_CLONES_SINCE,
    id::{PoolId, VolumeId},
    limits::INITIAL_REPLICAS_MAX,
    validation::check_name,
    vm::{DesiredVmState, DiskRole, Vm},
    volume::Volume,
};

use super::{CreationJob, JobOutline, NewVolume, NewVolumeSource};
use crate::{
    api_errors::refusal_error,
    job_boundary::contain_job,
    name_list_format::derived_volume_name,
    name_lookup::find_vm,
    services::TransferService,
    snapshots::{consistent_parts, resolve_target},
    storage::{
        PoolChoice, transfers::durable_job::PendingJob, vm_creation_journal::VmCreationJournal,
        volume_names::check_volume_name_length,
    },
    vms::clone_identity::never_booted,
};

/// A clone that the cluster would accept.
struct ClonePlan {
    original: Vm,
    name: String,
    /// Each with its original.
    volumes: Vec<(VolumeId, NewVolume)>,
    can_share_data: bool,
    repeats_cloud_init: bool,
}

/// The temporary snapshot of the job that began at `started`, which its next attempt can find.
fn temporary_snapshot(vm: &str, started: UnixMs) -> SnapshotRef {
    SnapshotRef { vm: Some(vm.to_owned()), volume: None, name: format!("clone-{started}") }
}

/// ISOs do not change, and are not part of the system.
fn volumes_to_clone<'a>(state: &'a ClusterState, vm: &Vm) -> Vec<&'a Volume> {
    let own = vm.spec.disks.iter().filter(|disk| !matches!(disk.role, DiskRole::Iso(_)));
    own.filter_map(|disk| state.volumes.get(&disk.volume)).collect()
}

/// The pools of the in-sync replicas, but not the one that a storage migration has just replaced.
fn current_pools(volume: &Volume) -> impl Iterator<Item = PoolId> {
    let moved = volume.migration.as_ref().filter(|migration| volume.in_sync.contains(&migration.to));
    let vacated = moved.map(|migration| migration.from);
    let staying = volume.in_sync.iter().filter(move |id| Some(**id) != vacated);
    staying.filter_map(|id| volume.replicas.get(id)).map(|replica| replica.pool)
}

/// The pools of the original's working replicas, and others in place of those that it lacks.
fn pools_like(state: &ClusterState, pools: &[PoolView], original: &Volume) -> PoolChoice {
    let wanted = state.wanted_replicas(original).min(INITIAL_REPLICAS_MAX);
    let ready = |place: String| pools.iter().find(|pool| pool.place == place && pool.state == PoolState::Ready);
    let working = current_pools(original).filter_map(|pool| ready(state.pool_location(pool)));
    let mut chosen: Vec<_> = working.take(INITIAL_REPLICAS_MAX).collect();
    while chosen.len() < wanted
        && let Some(next) = PoolView::best_beside(PoolView::eligible(pools), &chosen)
    {
        chosen.push(next);
    }
    // A replica in a shared pool is all that a volume needs.
    let wanted = if chosen.iter().any(|pool| pool.is_shared) { chosen.len() } else { wanted };
    PoolChoice { places: chosen.into_iter().map(|pool| pool.place.clone()).collect(), wanted }
}

/// True if the new volume is to have its replicas exactly where the original has those that are in sync.
fn has_same_pools(original: &Volume, new: &NewVolume) -> bool {
    let in_sync = original.in_sync.iter().filter_map(|id| original.replicas.get(id));
    in_sync.map(|replica| &replica.pool).take(INITIAL_REPLICAS_MAX).eq(&new.replicas.pools)
}

fn new_volume(
    state: &ClusterState,
    pools: &[PoolView],
    vm: &Vm,
    original: &Volume,
    request: &CloneVm,
    named: Option<&PoolChoice>,
) -> Result<NewVolume, ApiError> {
    let name = derived_volume_name(&original.name, &vm.spec.name, &request.to);
    check_volume_name_length(&request.to, &name)?;
    let replicas = match named {
        Some(choice) => choice.resolve(state)?,
        None => pools_like(state, pools, original).resolve(state)?,
    };
    // The guest's fstab may name its disks by their serial numbers.
    let serial = Some(original.serial());
    Ok(NewVolume { serial, ..NewVolume::new(name, original.size, replicas, NewVolumeSource::Blank) })
}

impl TransferService {
    /// Hands the request to the VM's host. Any host can clone a stopped VM, but its own has a local replica.
    pub(crate) async fn request_clone(
        &self,
        name: &str,
        mut request: CloneVm,
    ) -> Result<ImportExportJobView, ApiError> {
        let state = self.cluster.current_state().await;
        if state.level < VM_CLONES_SINCE {
            let message = "some nodes run an older version that cannot clone a VM";
            return Err(ApiError::new(ErrorCode::UpgradeRequired, message)
                .hint("upgrade them first: `pollux cluster status` names them"));
        }

        let vm = find_vm(&state, name)?;
        let is_home_lost = vm.phase.owner().is_none() && self.cluster.down_nodes().await.contains(&vm.home);
        let node = if is_home_lost { self.cluster.identity.node() } else { vm.location() };
        // An older daemon takes only the full names of pools.
        if !request.pools.is_empty() && !state.has_level(node, pollux_state::feature_level::WANTED_REPLICAS_SINCE) {
            request.pools = self.volumes.choose_pools(&request.pools, None).await?.places;
        }
        let job = self.peers.clone_vm(node, name, request).await?;
        Ok(ImportExportJobView { node: Some(self.cluster.name_of(node)), ..job })
    }

    /// Validates a clone, and starts it as a background job of this node.
    pub(crate) async fn start_clone(
        &self,
        name: &str,
        request: CloneVm,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        self.cluster.reject_on_witness("clone a VM")?;
        let plan = Box::new(self.plan_clone(name, request).await?);
        let outline = JobOutline::of_bytes(plan.volumes.iter().map(|(_, volume)| volume.size).sum());
        self.launch_creation(job, outline, move |service, job| async move {
            let mut journal = service.creation.journal(&plan.name);
            let result = contain_job(Box::pin(service.create_clone(&plan, &job, &mut journal))).await;
            journal.close(&service.cluster, result).await
        })
        .await
    }

    async fn plan_clone(&self, name: &str, request: CloneVm) -> Result<ClonePlan, ApiError> {
        let state = self.cluster.current_state().await;
        let vm = find_vm(&state, name)?;
        check_name("name", &request.to).map_err(|refusal| refusal_error(&refusal))?;
        self.snapshots.check_vm_clonable(&state, vm, &request.to)?;
        let originals = volumes_to_clone(&state, vm);
        let pools = self.volumes.pools().await?;
        let named =
            if request.pools.is_empty() { None } else { Some(self.volumes.choose_pools(&request.pools, None).await?) };
        let volumes =
            originals.iter().map(|original| new_volume(&state, &pools, vm, original, &request, named.as_ref()));
        let volumes = volumes.collect::<Result<Vec<_>, _>>()?;

        // A refusal of the VM, such as a quota's, must not come after hours of copying.
        let with_volumes = Box::pin(self.creation.plan_volumes(&state, &volumes)).await?;
        let planned_id = |volume: &NewVolume| Some(with_volumes.volume_named(&volume.name)?.id);
        let ids = originals.iter().zip(&volumes).filter_map(|(old, new)| Some((old.id, planned_id(new)?))).collect();
        let spec = self.snapshots.clone_spec(vm, &request.to, &ids);
        let create = Command::CreateVm { spec, home: vm.home, desired: DesiredVmState::Stopped { force: false } };
        self.cluster.dry_run(&with_volumes, [&create])?;

        let keeps_pools = originals.iter().zip(&volumes).all(|(original, new)| has_same_pools(original, new));
        Ok(ClonePlan {
            original: vm.clone(),
            can_share_data: request.pools.is_empty() && keeps_pools && self.can_share_data(&state, &originals).await,
            repeats_cloud_init: request.with_cloud_init || never_booted(&state, &vm.phase, &originals),
            volumes: originals.iter().map(|original| original.id).zip(volumes).collect(),
            name: request.to,
        })
    }

    /// True if every replica can be cloned within its pool. If only some can, the clone would lack redundancy.
    async fn can_share_data(&self, state: &ClusterState, volumes: &[&Volume]) -> bool {
        let Ok(pools) = self.snapshots.reflink_pools(state, volumes).await else { return false };
        let mut replicas =
            volumes.iter().flat_map(|volume| volume.in_sync.iter().filter_map(|id| volume.replicas.get(id)));
        !volumes.is_empty() && replicas.all(|replica| pools.contains(&replica.pool))
    }

    async fn create_clone(
        &self,
        plan: &ClonePlan,
        job: &CreationJob,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        let created = if plan.can_share_data {
            let snapshot = temporary_snapshot(&plan.original.spec.name, job.started());
            let created = contain_job(self.clone_from_snapshot(plan, &snapshot, journal)).await;
            self.delete_clone_snapshot(&plan.original.spec.name, job.started()).await;
            created?
        } else {
            Box::pin(self.creation.copy_volumes(&plan.original, &plan.volumes, job, journal)).await?
        };

        job.set_phase("creating");
        let ids: BTreeMap<_, _> = plan.volumes.iter().map(|(original, _)| *original).zip(created).collect();
        let spec = self.snapshots.clone_spec(&plan.original, &plan.name, &ids);
        let left_out = self.snapshots.create_cloned_vm(&plan.original, spec, plan.repeats_cloud_init).await?;
        job.update(|view| view.left_out = left_out.unwrap_or_default());
        Ok(())
    }

    /// Returns the new volumes, in the order of the plan.
    async fn clone_from_snapshot(
        &self,
        plan: &ClonePlan,
        snapshot: &SnapshotRef,
        journal: &mut VmCreationJournal,
    ) -> Result<Vec<VolumeId>, ApiError> {
        self.snapshots.take_snapshot(snapshot.clone()).await?;
        let state = self.cluster.applied();
        let (_, originals) = resolve_target(&state, snapshot)?;
        if !originals.iter().map(|volume| volume.id).eq(plan.volumes.iter().map(|(original, _)| *original)) {
            let message = format!("the volumes of VM {} have changed meanwhile", plan.original.spec.name);
            return Err(ApiError::new(ErrorCode::ConcurrentModification, message).hint("try again"));
        }

        let mut created = Vec::new();
        for (part, (_, volume)) in consistent_parts(&state, snapshot, &originals)?.into_iter().zip(&plan.volumes) {
            let sources = part.replicas.keys().copied().collect();
            let clone = VolumeCommand::CloneVolume { volume: part.id, name: volume.name.clone(), sources };
            let id = self.volumes.new_volume(clone.into(), journal).await?;
            if let Some(set_serial) = volume.set_serial(id) {
                self.cluster.propose(set_serial).await?;
            }
            created.push(id);
        }
        self.creation.wait_for_clones(&created).await?;
        Ok(created)
    }

    /// Deletes the temporary snapshot of the clone that began at `started`, if it has one.
    pub(crate) async fn delete_clone_snapshot(&self, vm: &str, started: UnixMs) {
        let snapshot = temporary_snapshot(vm, started);
        if let Err(error) = self.snapshots.delete_snapshot(snapshot.clone()).await
            && error.code != ErrorCode::SnapshotNotFound
        {
            tracing::warn!(vm, snapshot = snapshot.name, %error, "cannot delete the temporary snapshot of a clone");
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;
    use pollux_state::{
        id::{OpId, ReplicaId},
        volume::StorageMigration,
    };

    use super::*;

    #[test]
    fn clone_goes_where_a_moving_volume_ends_up() {
        let pools = |in_sync: &[u64]| {
            let migration =
                StorageMigration { op: OpId([1; 16]), from: ReplicaId(1), to: ReplicaId(3), verified: None };
            let moving = Volume { migration: Some(migration), ..volume(&[1, 2, 3], in_sync) };
            current_pools(&moving).map(|pool| pool.0).collect::<Vec<_>>()
        };
        assert_eq!(pools(&[1, 2]), [1, 2]);
        assert_eq!(pools(&[1, 2, 3]), [2, 3]);
    }
}
