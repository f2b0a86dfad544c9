//! API handlers for snapshots (docs/adr/0028).

mod capture;

use std::collections::{BTreeMap, BTreeSet};

use pollux_api::{
    ApiError, CloneSnapshot, ErrorCode, SetVmAffinity, SnapshotCloneResultView, SnapshotMemberVolume, SnapshotRef,
    SnapshotView, Subjects,
};
use pollux_http::Snapshots;
use pollux_state::{
    ApplyOutcome, ClusterState, Command, VolumeCommand,
    annotations::Annotations,
    command::VolumeRollback,
    feature_level::{HARDWARE_VERSIONS_SINCE, SERIALS_SINCE, SNAPSHOTS_SINCE},
    hotplug_ports::HotplugPortAssignments,
    id::{NodeId, PoolId, ReplicaId, VmId, VolumeId},
    vm::{AttachedDisk, DesiredVmState, DiskRole, Nic, Vm, VmOwnershipPhase, VmSpec},
    volume::Volume,
    volume_copies::Copies,
};

use crate::{
    job_boundary::contain_job,
    name_list_format::derived_volume_name,
    name_lookup::find_vm,
    peers::rpc::SnapshotVolumesRpcRequest,
    services::SnapshotService,
    storage::{discard_volumes, find_volume, usage_on},
    vms::clone_identity::{self, CloneIdentity},
    vms::{create_vm::default_protection, spec_conversions::protection_to_api},
};

pub(crate) use capture::{hold, release, take, wait_cloned, wait_settled};

impl Snapshots for SnapshotService {
    async fn snapshots(&self) -> Result<Vec<SnapshotView>, ApiError> {
        Ok(views(&self.cluster.applied()))
    }

    async fn take_snapshot(&self, request: SnapshotRef) -> Result<SnapshotView, ApiError> {
        // Without a quorum, holding a stopped VM's volumes would wait forever.
        self.cluster.ensure_current().await?;
        let state = self.cluster.applied();
        if state.level < SNAPSHOTS_SINCE {
            let message = "some nodes run an older version that does not support snapshots";
            return Err(ApiError::new(ErrorCode::UpgradeRequired, message)
                .hint("upgrade them first: `pollux cluster status` names them"));
        }

        let (vm, volumes) = resolve_target(&state, &request)?;
        // An unfinished snapshot may hold the name. Its error says how to delete it.
        if let Ok(parts) = find_parts(&state, &request) {
            check_finished(&request, &parts)?;
        }
        // A snapshot is a file clone that shares its data (a reflink), which only some file systems support.
        let pools = self.reflink_pools(&state, &volumes).await?;

        // A running VM's owner must pause the guest. Otherwise this node holds the volumes itself.
        let owner = vm.and_then(|vm| vm.phase.owner());
        if owner.is_none() {
            self.cluster.reject_on_witness("snapshot volumes that no running VM uses")?;
        }
        let running_vm = if owner.is_some() { vm.map(|vm| vm.id) } else { None };
        let volumes = volumes.iter().map(|volume| volume.id).collect();
        let snapshot = SnapshotVolumesRpcRequest { vm: running_vm, volumes, label: request.name.clone(), pools };
        let taken = match owner {
            Some(owner) => self.peers.take_snapshot(owner.node, snapshot).await,
            None => take(self, snapshot).await,
        };
        let taken = taken.map_err(|mut error| {
            if let Some(vm) = &request.vm {
                error = error.vm(vm);
            }
            if let Some(volume) = &request.volume {
                error = error.volume(volume);
            }
            error
        })?;

        // Another node may have proposed the snapshot, so this one may not have applied it yet.
        self.cluster.wait_applied(taken.index).await?;
        let mut view = view_of(&self.cluster.applied(), &request)?;
        if owner.is_some() {
            view.frozen = Some(taken.frozen);
            view.pause_ms = Some(taken.pause_ms);
        }
        Ok(view)
    }

    async fn delete_snapshot(&self, request: SnapshotRef) -> Result<SnapshotView, ApiError> {
        let state = self.cluster.current_state().await;
        let view = view_of(&state, &request)?;
        for volume in find_parts(&state, &request)? {
            self.cluster
                .propose(VolumeCommand::DeleteVolume { volume: volume.id, expect: volume.generation }.into())
                .await?;
        }
        Ok(view)
    }

    /// Resets the volumes of a stopped VM, or one volume, to a snapshot. Each gets new replicas, cloned from the
    /// snapshot.
    async fn roll_back(&self, request: SnapshotRef) -> Result<SnapshotView, ApiError> {
        let state = self.cluster.current_state().await;
        let (vm, volumes) = resolve_target(&state, &request)?;
        // The disks must not change under a guest. A VM that is waiting to start could boot at any moment.
        if let Some(vm) = vm
            && (vm.desired == DesiredVmState::Running || !matches!(vm.phase, VmOwnershipPhase::Stopped { .. }))
        {
            let name = &vm.spec.name;
            let message = format!("VM {name} is running; its disks cannot be rolled back");
            let hint = format!("run `pollux vm stop {name}` first");
            return Err(ApiError::new(ErrorCode::InvalidVmState, message).vm(name).hint(hint));
        }

        let parts = consistent_parts(&state, &request, &volumes)?;
        let reflink = self.reflink_pools(&state, &parts).await?;
        let mut rollbacks = Vec::new();
        for (volume, snapshot) in volumes.iter().zip(&parts) {
            rollbacks.push(VolumeRollback {
                volume: volume.id,
                // The log refuses if the volume has had a new writer, or its replicas have changed, since this lookup.
                expect: volume.generation,
                version: volume.set_version,
                snapshot: snapshot.id,
                sources: sources(snapshot, &reflink),
            });
        }
        let ids: Vec<VolumeId> = rollbacks.iter().map(|rollback| rollback.volume).collect();
        // One entry covers all volumes, so a VM never has disks from different moments.
        self.vms.healing.propose_if_safe(Command::RollBack { volumes: rollbacks }).await?;
        self.wait_volumes_ready(&ids).await?;

        // Volumes that have left the VM since the snapshot were not rolled back, and the user is told so.
        let detached = detached_since(&state, &request, &parts);
        Ok(SnapshotView { detached, ..view_of(&self.cluster.applied(), &request)? })
    }

    async fn clone_snapshot(&self, request: CloneSnapshot) -> Result<SnapshotCloneResultView, ApiError> {
        // It may take minutes, and a client that leaves must not leave half a clone.
        let service = self.clone();
        let cloning = Box::pin(async move { service.run_clone(request).await });
        self.local.run_job(cloning, ApiError::unknown("the daemon is stopping").hint("see `pollux volume list`")).await
    }
}

impl SnapshotService {
    /// Creates new volumes from a snapshot and, if it is a VM's, a stopped copy of that VM. A failure deletes the new
    /// volumes.
    async fn run_clone(&self, request: CloneSnapshot) -> Result<SnapshotCloneResultView, ApiError> {
        let state = self.cluster.current_state().await;
        let (user, volumes) = resolve_target(&state, &request.of)?;
        // A volume is cloned alone, also while its VM runs.
        let vm = if request.of.vm.is_some() { user } else { None };
        let parts = consistent_parts(&state, &request.of, &volumes)?;
        if let Some(vm) = vm {
            // A name that is taken, or a witness that would have to write the cloud-init disk, is refused before
            // anything is cloned.
            self.check_vm_clonable(&state, vm, &request.to)?;
        }
        let reflink = self.reflink_pools(&state, &parts).await?;

        // The new volumes, keyed by their originals.
        let mut created = BTreeMap::new();
        let cloning = async {
            let detached = detached_since(&state, &request.of, &parts);
            let mut view = SnapshotCloneResultView { detached, ..SnapshotCloneResultView::default() };
            for (original, part) in volumes.iter().zip(&parts) {
                let name = match vm {
                    Some(vm) => derived_volume_name(&original.name, &vm.spec.name, &request.to),
                    None => request.to.clone(),
                };
                let id = self.clone_volume(part, &name, &reflink).await?;
                created.insert(original.id, id);
                // Older nodes do not know the entry that sets a serial number.
                if vm.is_some() && state.level >= SERIALS_SINCE {
                    // The guest's fstab may name its disks by these.
                    self.cluster
                        .propose(VolumeCommand::SetSerial { volume: id, serial: original.serial() }.into())
                        .await?;
                }
                view.volumes.push(name);
            }
            self.wait_volumes_ready(&created.values().copied().collect::<Vec<_>>()).await?;

            if let Some(vm) = vm {
                // A guest that has booted is set up already, so its clone repeats cloud-init's setup only on request.
                let full_config = request.with_cloud_init || clone_identity::never_booted(&state, &vm.phase, &parts);
                let spec = self.clone_spec(vm, &request.to, &created);
                let omitted_keys = self.create_cloned_vm(vm, spec, full_config).await?;
                view.vm = Some(request.to.clone());
                view.own_identity = omitted_keys.is_some();
                view.left_out = omitted_keys.unwrap_or_default();
            }
            Ok(view)
        };

        let cloned = contain_job(cloning).await;
        if cloned.is_err() {
            discard_volumes(&self.cluster, &created.into_values().collect::<Vec<_>>()).await;
        }
        cloned
    }

    /// Refuses a clone that would fail only after its volumes were created.
    pub(crate) fn check_vm_clonable(&self, state: &ClusterState, vm: &Vm, clone_name: &str) -> Result<(), ApiError> {
        if state.vm_named(clone_name).is_some() {
            return Err(ApiError::new(ErrorCode::AlreadyExists, format!("VM {clone_name} already exists"))
                .vm(clone_name)
                .hint(format!("choose another name for the copy of {}", vm.spec.name)));
        }
        // This node writes a new identity to the clone's cloud-init disk, and a witness cannot open volumes.
        if !clone_identity::seed_candidates(state, &vm.spec).is_empty() {
            self.cluster.reject_on_witness("write to the clone's cloud-init disk")?;
        }
        Ok(())
    }

    async fn clone_volume(
        &self,
        snapshot: &Volume,
        name: &str,
        reflink: &BTreeSet<PoolId>,
    ) -> Result<VolumeId, ApiError> {
        let sources = sources(snapshot, reflink);
        let clone = VolumeCommand::CloneVolume { volume: snapshot.id, name: name.to_owned(), sources };
        let (_, ApplyOutcome::VolumeCreated(id)) = self.cluster.propose(clone.into()).await? else {
            return Err(ApiError::internal("unexpected outcome of creating a volume"));
        };
        Ok(id)
    }

    /// The reflink-capable pools on the nodes with these volumes' replicas. Each volume needs one.
    pub(crate) async fn reflink_pools(
        &self,
        state: &ClusterState,
        volumes: &[&Volume],
    ) -> Result<BTreeSet<PoolId>, ApiError> {
        let replicas = volumes.iter().flat_map(|volume| volume.replicas.values());
        let nodes: BTreeSet<NodeId> = replicas.filter_map(|replica| state.pools.get(&replica.pool)?.node).collect();
        let reports = usage_on(&self.peers, &nodes).await;
        let reported: BTreeSet<PoolId> = reports.iter().map(|usage| usage.pool).collect();
        // A reflink clones a file without copying its data. `supports_snapshots` says that the pool's file system
        // supports it.
        let sharing = reports.iter().filter(|usage| usage.space.as_ref().is_ok_and(|space| space.supports_snapshots));
        let reflink: BTreeSet<PoolId> = sharing.map(|usage| usage.pool).collect();

        for volume in volumes {
            let can_reflink =
                |id: &ReplicaId| volume.replicas.get(id).is_some_and(|replica| reflink.contains(&replica.pool));
            // Only an in-sync replica has the data to clone.
            if !volume.in_sync.iter().any(can_reflink) {
                if let Some(pool) = state.shared_pool_of(volume) {
                    let place = state.pool_location(pool);
                    let reason =
                        format!("no snapshot can be taken of volume {}: it is in the shared pool {place}", volume.name);
                    let error = ApiError::new(ErrorCode::SnapshotUnsupported, reason).volume(&volume.name);
                    return Err(error.hint("take a backup or a clone instead: `pollux backup`, `pollux vm clone`"));
                }
                let mut pools = volume.in_sync.iter().filter_map(|id| Some(volume.replicas.get(id)?.pool));
                if let Some(pool) = pools.find(|pool| !reported.contains(pool)) {
                    let place = state.pool_location(pool);
                    let reason = format!(
                        "no snapshot can be taken of volume {}: the node of {place} does not respond",
                        volume.name
                    );
                    let error = ApiError::new(ErrorCode::SnapshotUnsupported, reason).volume(&volume.name);
                    return Err(error.hint("see `pollux cluster status`, and try again when that node is back"));
                }

                let places: Vec<String> =
                    volume.replicas.values().map(|replica| state.pool_location(replica.pool)).collect();
                let reason = format!(
                    "no snapshot can be taken of volume {}: it is in {}, where files cannot share data, as on ext4",
                    volume.name,
                    places.join(" and ")
                );
                return Err(ApiError::new(ErrorCode::SnapshotUnsupported, reason).volume(&volume.name).hint(format!(
                    "migrate one of its replicas to a pool on XFS or btrfs, such as a whole device, while its VM \
                     runs: `pollux volume move {} --from {} --to NODE:POOL`",
                    volume.name,
                    places.first().map_or("NODE:POOL", String::as_str)
                )));
            }
        }
        Ok(reflink)
    }

    /// Waits until the nodes have created these volumes.
    async fn wait_volumes_ready(&self, volumes: &[VolumeId]) -> Result<(), ApiError> {
        let state = wait_cloned(&self.cluster, volumes).await;
        let Some(reason) = volumes.iter().find_map(|id| state.not_ready_reason(*id)) else { return Ok(()) };
        Err(ApiError::new(ErrorCode::Timeout, format!("the volumes are not created yet: {reason}"))
            .hint("see `pollux volume list`"))
    }

    /// Creates the cloned VM. If it has a cloud-init disk, it gets a new identity, and this returns the omitted
    /// configuration keys. With `full_config`, none are omitted.
    pub(crate) async fn create_cloned_vm(
        &self,
        original: &Vm,
        spec: VmSpec,
        full_config: bool,
    ) -> Result<Option<Vec<String>>, ApiError> {
        let volumes = self.local.require_volumes()?;
        let identity = CloneIdentity::new(&spec, &original.spec, full_config, self.cluster.wall.now());
        let applied = identity.apply(&self.cluster.applied(), &spec, volumes).await;
        let omitted_keys =
            applied.map_err(|why| ApiError::new(ErrorCode::StorageFailed, why.to_string()).vm(&spec.name))?;

        let desired = DesiredVmState::Stopped { force: false };
        let is_home_down = self.cluster.down_nodes().await.contains(&original.home);
        let home = if is_home_down { self.cluster.identity.node() } else { original.home };
        let name = spec.name.clone();
        let protection = protection_to_api(default_protection(&self.cluster.applied(), &spec));
        self.cluster.propose(Command::CreateVm { spec, home, desired }).await?;
        self.vms.apply_vm_policy(&name, SetVmAffinity::default(), protection).await?;
        Ok(omitted_keys)
    }

    /// The same VM with the cloned disks and new MAC addresses.
    pub(crate) fn clone_spec(&self, vm: &Vm, name: &str, volumes: &BTreeMap<VolumeId, VolumeId>) -> VmSpec {
        let disk = |disk: &AttachedDisk| Some(AttachedDisk { volume: *volumes.get(&disk.volume)?, ..disk.clone() });
        let nics: Vec<Nic> = vm.spec.nics.iter().map(|nic| self.vms.cloned_nic(nic)).collect();

        // The guest names its NICs after their ports.
        let old_and_new = vm.spec.nics.iter().zip(&nics);
        let ports = vm.spec.ports.as_ref().map(|ports| HotplugPortAssignments {
            disks: ports.disks.iter().filter_map(|(volume, port)| Some((*volumes.get(volume)?, *port))).collect(),
            nics: old_and_new.filter_map(|(old, new)| Some((new.mac, *ports.nics.get(&old.mac)?))).collect(),
            extra_disk_groups: ports.extra_disk_groups,
        });

        let disks = vm.spec.disks.iter().filter_map(disk).collect();
        // The tool that manages the original does not know the clone.
        let annotations = Annotations { managed_by: String::new(), ..vm.spec.annotations().clone() }.boxed();
        let name = name.to_owned();
        let ports = ports.map(Box::new);
        // A clone is a new VM, so it does not inherit nested virtualisation that its original never asked for.
        let hardware_version = u8::from(self.cluster.applied().level >= HARDWARE_VERSIONS_SINCE);
        VmSpec { name, disks, nics, ports, annotations, hardware_version, ..vm.spec.clone() }.assign_ports()
    }
}

/// The replicas of a snapshot in these pools.
fn sources(snapshot: &Volume, reflink: &BTreeSet<PoolId>) -> BTreeSet<ReplicaId> {
    snapshot.replicas.iter().filter(|(_, replica)| reflink.contains(&replica.pool)).map(|(id, _)| *id).collect()
}

fn subjects(of: &SnapshotRef) -> Subjects {
    Subjects { vms: Vec::from_iter(of.vm.clone()), volumes: Vec::from_iter(of.volume.clone()), ..Subjects::default() }
}

/// The VM, if any, and the volumes that the snapshot covers.
pub(crate) fn resolve_target<'a>(
    state: &'a ClusterState,
    of: &SnapshotRef,
) -> Result<(Option<&'a Vm>, Vec<&'a Volume>), ApiError> {
    match (&of.vm, &of.volume) {
        (Some(vm), None) => {
            let vm = find_vm(state, vm)?;
            // ISOs do not change, and are not part of the system.
            let own = vm.spec.disks.iter().filter(|disk| !matches!(disk.role, DiskRole::Iso(_)));
            let volumes: Vec<&Volume> = own.filter_map(|disk| state.volumes.get(&disk.volume)).collect();
            if volumes.is_empty() {
                return Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {} has no volumes", vm.spec.name))
                    .vm(&vm.spec.name)
                    .hint("a snapshot covers disks, not the guest's memory"));
            }
            Ok((Some(vm), volumes))
        }
        (None, Some(volume)) => {
            let volume = find_volume(state, volume)?;
            // For a single volume, its VM matters only while it runs: a snapshot must pause it, and a rollback is
            // refused.
            let user = volume.attached_vm.and_then(|vm| state.vms.get(&vm)).filter(|vm| vm.phase.owner().is_some());
            Ok((user, vec![volume]))
        }
        (Some(_), Some(_)) | (None, None) => Err(ApiError::invalid("name either a VM or a volume")),
    }
}

/// The snapshots of volumes that one snapshot consists of.
fn find_parts<'a>(state: &'a ClusterState, of: &SnapshotRef) -> Result<Vec<&'a Volume>, ApiError> {
    let (_, volumes) = resolve_target(state, of)?;
    let is_part = |candidate: &&Volume| {
        let Some(snapshot) = &candidate.snapshot else { return false };
        snapshot.label == of.name && volumes.iter().any(|volume| volume.id == snapshot.source_volume)
    };
    let parts: Vec<&Volume> = state.volumes.values().filter(is_part).collect();

    if parts.is_empty() {
        let whose = match &of.vm {
            Some(vm) => format!("VM {vm}"),
            None => format!("volume {}", of.volume.as_deref().unwrap_or_default()),
        };
        return Err(ApiError::new(ErrorCode::SnapshotNotFound, format!("{whose} has no snapshot {}", of.name))
            .about(subjects(of))
            .hint("see `pollux snapshot list`"));
    }
    Ok(parts)
}

/// The snapshot of each of these volumes, all from the same instant.
pub(crate) fn consistent_parts<'a>(
    state: &'a ClusterState,
    of: &SnapshotRef,
    volumes: &[&Volume],
) -> Result<Vec<&'a Volume>, ApiError> {
    let parts = find_parts(state, of)?;
    check_finished(of, &parts)?;

    let one_by_one = "use its volumes one by one: `--volume NAME`";
    let part = |volume: &&Volume| {
        let part = parts
            .iter()
            .find(|part| part.snapshot.as_ref().is_some_and(|snapshot| snapshot.source_volume == volume.id));
        part.copied().ok_or_else(|| {
            let reason = format!("volume {} has no snapshot {}: it was attached later", volume.name, of.name);
            ApiError::new(ErrorCode::SnapshotIncomplete, reason)
                .about(subjects(of))
                .volume(&volume.name)
                .hint(one_by_one)
        })
    };
    let all = volumes.iter().map(part).collect::<Result<Vec<&Volume>, ApiError>>()?;

    // Snapshots of single volumes can share a name without showing the same moment.
    let moments: BTreeSet<u64> = all.iter().filter_map(|part| Some(part.snapshot.as_ref()?.taken_at)).collect();
    if moments.len() > 1 {
        let reason = format!("snapshots {} of its volumes were taken at different times", of.name);
        return Err(ApiError::new(ErrorCode::SnapshotIncomplete, reason).about(subjects(of)).hint(one_by_one));
    }
    Ok(all)
}

/// The volumes that were in a VM's snapshot together with `parts`, and have been detached since.
fn detached_since(state: &ClusterState, of: &SnapshotRef, parts: &[&Volume]) -> Vec<String> {
    if of.vm.is_none() {
        return Vec::new();
    }
    let Some(own) = parts.first().and_then(|part| part.snapshot.as_ref()) else { return Vec::new() };

    let snapshots = state.volumes.values().filter_map(|part| part.snapshot.as_ref());
    // A snapshot does not record its VM. Its parts are recognized by their common name and moment.
    let simultaneous = snapshots.filter(|snapshot| snapshot.label == own.label && snapshot.taken_at == own.taken_at);
    let originals: BTreeSet<VolumeId> = simultaneous.map(|snapshot| snapshot.source_volume).collect();

    // Another VM may have had a snapshot of this name in the same millisecond, which includes its first disk.
    let has_own_snapshot = |vm: &Vm| {
        let mut disks = vm.spec.disks.iter().filter(|disk| disk.role == DiskRole::Data);
        disks.next().is_some_and(|first| originals.contains(&first.volume))
    };
    let is_among_parts =
        |volume: &Volume| parts.iter().flat_map(|part| &part.snapshot).any(|part| part.source_volume == volume.id);
    let is_detached = |volume: &&Volume| {
        let user = volume.attached_vm.and_then(|vm| state.vms.get(&vm));
        !is_among_parts(volume) && !user.is_some_and(has_own_snapshot) && crate::visibility::volume(state, volume)
    };
    let originals = originals.iter().filter_map(|id| state.volumes.get(id));
    originals.filter(is_detached).map(|volume| volume.name.clone()).collect()
}

/// Rejects a snapshot that is in progress or was abandoned, with advice on deleting it.
fn check_finished(of: &SnapshotRef, parts: &[&Volume]) -> Result<(), ApiError> {
    // `is_finished` is set once the node that took the snapshot has confirmed its clones.
    if parts.iter().all(|part| part.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_finished)) {
        return Ok(());
    }
    let (whose, flag, name) = match (&of.vm, &of.volume) {
        (Some(vm), _) => ("VM", "", vm.as_str()),
        (None, volume) => ("volume", "--volume ", volume.as_deref().unwrap_or_default()),
    };
    let label = &of.name;
    let message = format!("snapshot {label} of {whose} {name} is being taken, or was never finished");
    Err(ApiError::new(ErrorCode::SnapshotIncomplete, message).about(subjects(of)).hint(format!(
        "try again in a moment; if this persists, delete it: `pollux snapshot delete {flag}{name} {label}`"
    )))
}

fn view_of(state: &ClusterState, of: &SnapshotRef) -> Result<SnapshotView, ApiError> {
    Ok(view(state, &of.name, &find_parts(state, of)?))
}

fn view(state: &ClusterState, name: &str, parts: &[&Volume]) -> SnapshotView {
    let source = |part: &Volume| part.snapshot.as_ref().and_then(|snapshot| state.volumes.get(&snapshot.source_volume));
    let user = parts.iter().find_map(|part| state.vms.get(&source(part)?.attached_vm?));
    let volumes = parts.iter().map(|part| SnapshotMemberVolume {
        of: source(part).map_or_else(|| part.name.clone(), |of| of.name.clone()),
        name: part.name.clone(),
        size_bytes: part.size,
        places: part.replicas.values().map(|replica| state.pool_location(replica.pool)).collect(),
    });
    let trouble = match parts.iter().map(|part| state.copies(part)).min() {
        Some(Copies::None) => Some("no copy can be reached"),
        Some(Copies::One) => Some("one copy"),
        Some(Copies::Redundant) | None => None,
    };
    SnapshotView {
        name: name.to_owned(),
        trouble: trouble.map(str::to_owned),
        vm: user.map(|vm| vm.spec.name.clone()),
        taken: parts.iter().map(|part| part.created_at).min().unwrap_or_default(),
        usable: parts.iter().all(|part| part.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_finished)),
        volumes: volumes.collect(),
        frozen: None,
        pause_ms: None,
        detached: Vec::new(),
    }
}

/// All snapshots: those of one VM under one name belong together.
fn views(state: &ClusterState) -> Vec<SnapshotView> {
    let mut together: BTreeMap<(Option<VmId>, VolumeId, &str), Vec<&Volume>> = BTreeMap::new();
    for part in state.volumes.values() {
        let Some(snapshot) = &part.snapshot else { continue };
        if !crate::visibility::volume(state, part) {
            continue;
        }

        // The volumes of a VM share one key. An unattached volume has its own.
        let user = state.volumes.get(&snapshot.source_volume).and_then(|of| of.attached_vm);
        let of = if user.is_some() { VolumeId(0) } else { snapshot.source_volume };
        together.entry((user, of, &snapshot.label)).or_default().push(part);
    }

    let mut views: Vec<SnapshotView> =
        together.into_iter().map(|((.., name), parts)| view(state, name, &parts)).collect();
    views.sort_by(|left, right| (&left.vm, left.taken, &left.name).cmp(&(&right.vm, right.taken, &right.name)));
    views
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;
    use pollux_state::{id::Generation, volume::VolumeSnapshot};

    use super::*;

    #[test]
    fn an_unfinished_snapshot_is_refused_with_the_command_that_deletes_it() {
        let part = |is_finished| {
            let of = VolumeId(1);
            let label = "monday".to_owned();
            let generation = Generation(1);
            Volume {
                snapshot: Some(VolumeSnapshot { source_volume: of, label, is_finished, generation, taken_at: 0 }),
                ..volume(&[1], &[1])
            }
        };
        let of = |vm: Option<&str>, volume: Option<&str>| SnapshotRef {
            vm: vm.map(str::to_owned),
            volume: volume.map(str::to_owned),
            name: "monday".to_owned(),
        };
        let is_finished = part(true);
        let begun = part(false);
        assert!(check_finished(&of(Some("web"), None), &[&is_finished, &is_finished]).is_ok());
        let refused = check_finished(&of(Some("web"), None), &[&is_finished, &begun]).expect_err("one part is missing");
        assert!(refused.todo.contains("`pollux snapshot delete web monday`"), "{refused:?}");
        let refused = check_finished(&of(None, Some("data")), &[&begun]).expect_err("it is incomplete");
        assert!(refused.todo.contains("`pollux snapshot delete --volume data monday`"), "{refused:?}");
    }
}
