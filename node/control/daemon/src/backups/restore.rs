//! Creates a VM and its volumes from a backup (ADR 0055). Their writer then fetches the data.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use pollux_api::{
    ApiError, CreateVm, ErrorCode, GuardMode, PoolState, PoolView, Protection, RestoreBackup, RestoredVmView,
    SetVmAffinity,
};
use pollux_backup::{BackupContents, DiskContents};
use pollux_state::{
    BackupCommand, ClusterState, Command, VolumeCommand,
    apply::lookup::VmTerm,
    backup::{BackupIdentity, BackupRepository, BackupTaskId, RestoreOrigin},
    feature_level::BACKUP_IDENTITIES_SINCE,
    id::MacAddr,
    limits::{INITIAL_REPLICAS_MAX, NAME_MAX},
    validation::check_name,
    vm::{Nic, VmSpec},
    volume_restore::VolumeRestore,
};

use super::{definition::Definition, reading::reopen_backup, views::backup_id};
use crate::{
    api_errors::refusal_error,
    job_boundary::contain_job,
    name_list_format::{derived_volume_name, format_names},
    services::BackupService,
    snapshots::wait_cloned,
    storage::{DataSize, NewReplicas, PoolChoice, find_volume, vm_creation_journal::VmCreationJournal},
    vms::{
        clone_identity::{CloneIdentity, seed_candidates},
        create_vm::ValidatedNewVm,
        nic_conversions::{is_caller_limited, parse_mac},
    },
};

impl BackupService {
    /// Creates the volumes and the VM of a backup, but does not wait for the data: the volumes' writer fetches it while
    /// the guest may already run. With `restore_test`, the VM is that restore test's: unprotected, disconnected, and on
    /// one replica that is filled on demand.
    pub(super) async fn restore_vm(
        &self,
        repository: &BackupRepository,
        backup: u64,
        request: RestoreBackup,
        restore_test: Option<BackupTaskId>,
    ) -> Result<RestoredVmView, ApiError> {
        let is_test = restore_test.is_some();
        let open = reopen_backup(self, repository, backup).await?;
        let mut definition = Definition::parse(&open.contents)?;
        let disks = &open.contents.disks;
        check_intact(backup, &definition.vm, disks)?;
        if is_test && disks.is_empty() {
            return Err(ApiError::new(ErrorCode::RestoreTestFailed, "the backup has no disks to test"));
        }

        let mut warnings = Vec::new();
        // `adapt` may clear the MAC addresses, but the guest's cloud-init configuration still names the old ones.
        let original_macs: Vec<_> = definition.vm.nics.iter().map(|nic| parse_mac(nic.mac.as_ref()?).ok()).collect();
        let names = definition.adapt(disks, &request, is_test, &mut warnings);
        let state = self.cluster.current_state().await;
        check_names_and_macs_free(&state, &definition.vm, &names, is_test)?;

        let pools = self.choose_pools(&definition, disks, request.pools, is_test).await?;
        let replicas = pools.iter().map(|choice| choice.resolve(&state)).collect::<Result<Vec<_>, _>>()?;
        let creations = volume_creations(repository, &open.contents, &names, &replicas, restore_test);
        self.dry_run_restore(&state, &creations, &definition, is_test).await?;

        // The same machine continues the backups of its original. A copy or a test does not.
        let is_same_machine = !is_test && !request.new_identity && state.level >= BACKUP_IDENTITIES_SINCE;
        let origin = definition.identity.filter(|_| is_same_machine).map(|identity| RestoreOrigin {
            identity,
            repository: repository.id,
            time: open.contents.info.time,
        });

        // If a step fails, closing the journal deletes the volumes that were created.
        let mut journal = VmCreationJournal::new(&self.dir, self.cluster.ids.next_id(), &definition.vm.name);
        let mut affinity = SetVmAffinity::default();
        let mut protection = Protection::default();
        let mut turn = None;
        let created = async {
            self.create_restored_volumes(creations, &definition, &mut journal).await?;
            // A test fetches only what its guest reads, so it needs no room for the whole backup.
            if !is_test {
                for ((disk, name), replicas) in disks.iter().zip(&names).zip(&replicas) {
                    self.provide_for(name, disk.data_bytes, replicas).await?;
                }
            }
            turn = self.vms.healing.take_turn_if(definition.vm.start).await;
            let state = self.cluster.applied();
            let (new, create) =
                Box::pin(self.plan_restored_vm(&state, &definition, is_test, origin, &mut warnings)).await?;
            if request.new_identity {
                let spec = definition.hardware.apply(new.spec.clone());
                warnings.extend(Box::pin(self.renew_cloud_init(&spec, &original_macs)).await?);
            }
            affinity = new.affinity;
            protection = new.protection;
            self.cluster.propose(create).await.map(drop)
        };
        let created = contain_job(created).await;
        journal.close(&self.cluster, created).await?;

        // The command that creates a VM has no affinity rules or protection, so they are set afterwards.
        let vm = self.vms.apply_vm_policy(&definition.vm.name, affinity, protection).await?;
        drop(turn);
        Ok(RestoredVmView { vm, volumes: names, warnings })
    }

    /// Checks that the cluster would accept the volumes and the VM, before anything is created.
    async fn dry_run_restore(
        &self,
        state: &ClusterState,
        creations: &[Command],
        definition: &Definition,
        is_test: bool,
    ) -> Result<(), ApiError> {
        let with_volumes = self.cluster.dry_run(state, creations)?;
        // The VM is planned again once its volumes exist, and only those warnings are reported.
        let (planned, create) =
            Box::pin(self.plan_restored_vm(&with_volumes, definition, is_test, None, &mut Vec::new())).await?;
        self.cluster.dry_run(&with_volumes, [&create])?;
        self.vms
            .check_new_vm_startable(&planned)
            .await
            .map_err(|error| error.hint("restore it without --start, and change it with `pollux vm set`"))
    }

    /// Creates the volumes, and gives them their old serial numbers, by which the guest may name its disks.
    pub(super) async fn create_restored_volumes(
        &self,
        creations: Vec<Command>,
        definition: &Definition,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        for create in creations {
            self.volumes.new_volume(create, journal).await?;
        }
        for (name, serial) in &definition.serials {
            let volume = find_volume(&self.cluster.applied(), name)?.id;
            self.cluster.propose(VolumeCommand::SetSerial { volume, serial: serial.clone() }.into()).await?;
        }
        Ok(())
    }

    /// Reserves the space of a restored volume, and records the replicas that it could not get yet.
    pub(super) async fn provide_for(
        &self,
        name: &str,
        data_bytes: u64,
        replicas: &NewReplicas,
    ) -> Result<(), ApiError> {
        let volume = find_volume(&self.cluster.applied(), name)?.id;
        self.volumes.reserve_space(volume, DataSize::Known(data_bytes)).await?;
        self.volumes.want_replicas(volume, replicas).await
    }

    /// Gives the guest a new instance ID, as a clone gets it. Otherwise cloud-init would keep the network configuration
    /// for the original's MAC addresses. Returns a warning if parts of its configuration are left out.
    async fn renew_cloud_init(
        &self,
        spec: &VmSpec,
        original_macs: &[Option<MacAddr>],
    ) -> Result<Option<String>, ApiError> {
        // A seed disk holds cloud-init's configuration. Without one, there is nothing to renew.
        let seeds = seed_candidates(&self.cluster.applied(), spec);
        if seeds.is_empty() {
            return Ok(None);
        }

        let mut original = spec.clone();
        for (nic, mac) in original.nics.iter_mut().zip(original_macs) {
            nic.mac = mac.unwrap_or(nic.mac);
        }
        // `false`: the guest has been set up before, so cloud-init does not get the full configuration again.
        let identity = CloneIdentity::new(spec, &original, false, self.cluster.wall.now());

        // The seed disk's data arrives on demand, but its replicas must exist.
        let state = wait_cloned(&self.cluster, &seeds).await;
        let left_out = identity.apply(&state, spec, self.local.require_volumes()?).await.map_err(|error| {
            let message = format!("cannot give VM {} a new cloud-init identity: {error}", spec.name);
            ApiError::new(ErrorCode::StorageFailed, message).vm(&spec.name)
        })?;
        let keys = left_out.unwrap_or_default();
        if keys.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!("cloud-init will not repeat these parts of the original's setup: {}", keys.join(", "))))
    }

    /// Validates the VM, if necessary without its affinity rules or its protection, and returns the command for it.
    async fn plan_restored_vm(
        &self,
        state: &ClusterState,
        definition: &Definition,
        is_test: bool,
        origin: Option<RestoreOrigin>,
        warnings: &mut Vec<String>,
    ) -> Result<(ValidatedNewVm, Command), ApiError> {
        let new = self.validate_restored_vm(state, definition, is_test, warnings).await?;

        let mut spec = new.spec.clone();
        if is_test {
            // A test was validated without NICs. It gets them disconnected, since it has the original's addresses.
            spec.nics.clear();
            for nic in &definition.vm.nics {
                spec.nics.push(Nic { disconnected: true, ..self.vms.build_nic(state, nic.clone())? });
            }
        }
        let create = BackupCommand::RestoreVm {
            // Backup jobs that name the deleted original continue with this VM. A temporary VM must not take that
            // place.
            original: if is_test { None } else { definition.identity.map(|BackupIdentity(vm, _)| vm) },
            origin,
            spec: Box::new(definition.hardware.apply(spec)),
            home: new.home,
            desired: new.desired,
        };
        Ok((new, create.into()))
    }

    /// Validates the bare VM, then adds its affinity rules and its protection. One that this cluster cannot give
    /// becomes a warning.
    async fn validate_restored_vm(
        &self,
        state: &ClusterState,
        definition: &Definition,
        is_test: bool,
        warnings: &mut Vec<String>,
    ) -> Result<ValidatedNewVm, ApiError> {
        let wanted = &definition.vm;

        // It is validated like any new VM, which could not have the volumes of a restore test.
        let mut state = state.clone();
        for name in wanted.volumes.iter().chain(&wanted.firmware_vars).chain(&wanted.tpm_state) {
            let id = find_volume(&state, name)?.id;
            if let Some(restore) = state.volumes.get_mut(&id).and_then(|volume| volume.restore.as_mut()) {
                restore.restore_test = None;
            }
        }
        let validate = |vm: &CreateVm| Box::pin(self.vms.validate_new_vm(&state, vm.clone()));

        let mut accepted = definition.bare_vm();
        if is_test {
            // A test has the original's MAC addresses, which may be in use. The caller adds its NICs, disconnected.
            accepted.nics.clear();
        }
        let mut new = validate(&accepted).await?;

        // Each is tried by itself, so that one that this cluster cannot give costs the VM no other.
        let SetVmAffinity { nodes, labels, apart_from, together_with } = &wanted.placement;
        let default_protection = wanted.protection.filter(|protection| *protection == Protection::None);
        type Addition<'a> = &'a (dyn Fn(&mut CreateVm) + Sync);
        let additions: [(&str, Addition<'_>); 6] = [
            ("rule about nodes", &|vm| vm.placement.nodes.clone_from(nodes)),
            ("rule about labels", &|vm| vm.placement.labels.clone_from(labels)),
            ("rule to run apart from other VMs", &|vm| vm.placement.apart_from.clone_from(apart_from)),
            ("rule to run together with other VMs", &|vm| vm.placement.together_with.clone_from(together_with)),
            ("default protection", &|vm| vm.protection = default_protection),
            ("protection", &|vm| vm.protection = wanted.protection),
        ];
        for (what, add) in additions {
            let mut richer = accepted.clone();
            add(&mut richer);
            // The VM had none, so there is nothing to add.
            if richer == accepted {
                continue;
            }
            match validate(&richer).await {
                Ok(validated) => {
                    new = validated;
                    accepted = richer;
                }
                // The user decides whether the VM starts without room for its restart.
                Err(error) if error.code == ErrorCode::ProtectionAtRisk => return Err(error),
                Err(error) => warnings.push(format!("the VM lacks its {what}: {}", error.message)),
            }
        }
        Ok(new)
    }

    /// The pools of each disk: those that the user names, its earlier ones, or those with the most room.
    pub(super) async fn choose_pools(
        &self,
        definition: &Definition,
        disks: &[DiskContents],
        named: Vec<String>,
        is_test: bool,
    ) -> Result<Vec<PoolChoice>, ApiError> {
        let pools = self.volumes.pools().await?;
        // A restore test needs only one replica, so it does not take the earlier pools.
        if named.is_empty()
            && !is_test
            && let Some(earlier) = earlier_pools(definition, disks, &pools)
            && check_room(disks, &earlier, &pools).is_ok()
        {
            return Ok(earlier);
        }

        let mut chosen = self.volumes.choose_pools(&named, definition.vm.node.as_deref()).await?;
        if is_test {
            // A test fetches only what its guest reads, so it needs no room for the whole backup.
            chosen.places.truncate(1);
            return Ok(vec![chosen; disks.len()]);
        }
        // A disk that had three replicas gets its third back, if the cluster has the hosts for that.
        let hosts: BTreeSet<_> =
            PoolView::eligible(&pools).filter(|pool| !pool.is_shared).map(|pool| &pool.node).collect();
        let hosts = hosts.len().min(INITIAL_REPLICAS_MAX);
        let as_many_as_before = |disk: &DiskContents| {
            let before = definition.hardware.pools.get(&disk.name).filter(|_| named.is_empty() && chosen.wanted > 1);
            PoolChoice { wanted: before.map_or(0, Vec::len).min(hosts).max(chosen.wanted), ..chosen.clone() }
        };
        let chosen: Vec<_> = disks.iter().map(as_many_as_before).collect();
        check_room(disks, &chosen, &pools)?;
        Ok(chosen)
    }
}

/// The entries that create a volume for each disk of a backup. `names` and `replicas` are in the order of the disks.
pub(super) fn volume_creations(
    repository: &BackupRepository,
    BackupContents { info, disks, .. }: &BackupContents,
    names: &[String],
    replicas: &[NewReplicas],
    restore_test: Option<BackupTaskId>,
) -> Vec<Command> {
    let mut creations = Vec::new();
    for ((disk, name), replicas) in disks.iter().zip(names).zip(replicas) {
        let restore = VolumeRestore {
            repository: repository.id,
            backup: info.id,
            disk: disk.name.clone(),
            // At first the volume lacks every range in which the backup has data.
            missing: disk.data.clone(),
            restore_test,
            failure: None,
            is_halted: false,
        };
        let pools = replicas.pools.clone();
        creations.push(BackupCommand::RestoreVolume { name: name.clone(), size: disk.size, pools, restore }.into());
    }
    creations
}

/// The pools that each disk had when it was backed up. `None`: not all of them are ready in this cluster.
fn earlier_pools(definition: &Definition, disks: &[DiskContents], pools: &[PoolView]) -> Option<Vec<PoolChoice>> {
    let is_ready = |place: &String| pools.iter().any(|pool| pool.place == *place && pool.state == PoolState::Ready);
    let mut earlier = Vec::new();
    for disk in disks {
        let places = definition.hardware.pools.get(&disk.name)?;
        if places.is_empty() || !places.iter().all(is_ready) {
            return None;
        }
        earlier.push(PoolChoice { places: places.clone(), wanted: places.len() });
    }
    Some(earlier)
}

/// The name of each disk's volume, for a VM that was called `old` and is restored as `new`.
fn volume_names(disks: &[DiskContents], old: &str, new: &str) -> Vec<String> {
    if old == new {
        return disks.iter().map(|disk| disk.name.clone()).collect();
    }

    let mut names = Vec::new();
    for (number, disk) in disks.iter().enumerate() {
        let derived = derived_volume_name(&disk.name, old, new);
        let is_usable = derived.len() <= NAME_MAX && !names.contains(&derived);
        // A name that is too long or taken gives way to a numbered one. The VM's name is cut to leave room for that.
        names.push(if is_usable { derived } else { format!("{new:.30}-disk{number}") });
    }
    names
}

impl Definition {
    /// The VM without its affinity rules and its protection.
    pub(super) fn bare_vm(&self) -> CreateVm {
        CreateVm { placement: SetVmAffinity::default(), protection: Some(Protection::None), ..self.vm.clone() }
    }

    /// Changes it as requested. Returns the name of the volume for each disk.
    pub(super) fn adapt(
        &mut self,
        disks: &[DiskContents],
        request: &RestoreBackup,
        is_test: bool,
        warnings: &mut Vec<String>,
    ) -> Vec<String> {
        let new = request.name.clone().unwrap_or_else(|| self.vm.name.clone());
        let names = volume_names(disks, &self.vm.name, &new);
        self.rename_volumes(&disks.iter().map(|disk| &disk.name).zip(&names).collect());

        let vm = &mut self.vm;
        if !vm.discs.is_empty() {
            warnings.push(format!(
                "backups have no ISOs; the VM had {}",
                format_names("ISO", vm.discs.iter().map(String::as_str))
            ));
            // The CD-ROM drives come with the screen, so this keeps the hardware that the guest had.
            vm.screen = true;
            vm.discs = Vec::new();
        }

        vm.name = new;
        vm.node = request.node.clone();
        vm.start = request.start;
        // The cluster then assigns new addresses and a new UUID, so the copy can run beside the original.
        if request.new_identity {
            for nic in &mut vm.nics {
                nic.mac = None;
                nic.ips = None;
            }
            self.hardware.uuid = None;
        }
        if is_caller_limited() {
            for nic in &mut vm.nics {
                let had_exceptions = nic.allow.take().is_some() | (nic.guard.take() == Some(GuardMode::Off));
                if had_exceptions && !is_test {
                    let bridge = &nic.bridge;
                    warnings
                        .push(format!("its NIC on {bridge} is fully guarded; a user without limits can change that"));
                }
            }
        }
        if is_test {
            // The VM of a restore test is temporary, and its disks have a single replica.
            vm.protection = Some(Protection::None);
            vm.placement = SetVmAffinity::default();
            vm.autostart = false;
        }
        names
    }

    /// Drops the volumes that have no new name, so that a definition cannot name volumes of this cluster.
    pub(super) fn rename_volumes(&mut self, renamed: &BTreeMap<&String, &String>) {
        let rename = |name: &String| renamed.get(name).map(|new| (*new).clone());
        let vm = &mut self.vm;
        vm.volumes = vm.volumes.iter().filter_map(rename).collect();
        vm.firmware_vars = vm.firmware_vars.as_ref().and_then(rename);
        vm.tpm_state = vm.tpm_state.as_ref().and_then(rename);
        self.serials = self.serials.iter().filter_map(|(name, serial)| Some((rename(name)?, serial.clone()))).collect();
    }
}

/// Refuses a backup that lacks one of the VM's disks, or part of a disk's data.
pub(super) fn check_intact(backup: u64, vm: &CreateVm, disks: &[DiskContents]) -> Result<(), ApiError> {
    let mut volumes = vm.volumes.iter().chain(&vm.firmware_vars).chain(&vm.tpm_state);
    if let Some(lost) = volumes.find(|name| !disks.iter().any(|disk| disk.name == **name)) {
        let message = format!("backup {:.8} has lost disk {lost}", backup_id(backup));
        return Err(ApiError::new(ErrorCode::BackupDamaged, message).hint("use another backup"));
    }

    let Some(disk) = disks.iter().find(|disk| disk.lost_bytes > 0) else { return Ok(()) };
    let id = backup_id(backup);
    let lost = ByteSize(disk.lost_bytes).display().iec();
    Err(ApiError::new(ErrorCode::BackupDamaged, format!("backup {id:.8} has lost {lost} of disk {}", disk.name))
        .hint("use another backup; `pollux backup get` can still read the files that are intact"))
}

/// Refuses names and MAC addresses that the cluster has.
fn check_names_and_macs_free(
    state: &ClusterState,
    vm: &CreateVm,
    volumes: &[String],
    is_test: bool,
) -> Result<(), ApiError> {
    check_name("name", &vm.name).map_err(|refusal| refusal_error(&refusal))?;
    let taken = |what: String, hint: &str| ApiError::new(ErrorCode::AlreadyExists, what).hint(hint);
    if state.vm_named(&vm.name).is_some() {
        let hint = "restore over it with `pollux backup rollback`, or restore a copy: --as NAME --new-identity";
        return Err(taken(format!("VM {} exists already", vm.name), hint).vm(&vm.name));
    }
    if let Some(name) = volumes.iter().find(|name| state.volume_named(name).is_some()) {
        let hint = "delete or rename it first, or give the VM another name: --as NAME";
        return Err(taken(format!("volume {name} exists already"), hint).volume(name));
    }

    // The NICs of a test are disconnected, so their addresses cannot clash.
    if is_test {
        return Ok(());
    }
    let mut macs = vm.nics.iter().filter_map(|nic| parse_mac(nic.mac.as_ref()?).ok());
    let clash = macs.find_map(|mac| Some((mac, &state.vms.find(VmTerm::Mac(mac)).next()?.spec.name)));
    let Some((mac, other)) = clash else { return Ok(()) };
    // A user who is limited to a tag must not learn the other VM's name (safety rule 34).
    if !crate::visibility::everything() {
        return Err(taken(format!("a VM has the MAC address {mac}, which the backup has, too"), "add --new-identity"));
    }
    let hint = format!("delete VM {other} first, or give the restored VM new addresses: --new-identity");
    Err(taken(format!("VM {other} has the MAC address {mac}, which the backup has, too"), &hint).vm(other))
}

/// Refuses if a pool lacks space for the data of its disks. `chosen` has the pools of each disk, in the same order. A
/// pool whose free space is unknown passes.
fn check_room(disks: &[DiskContents], chosen: &[PoolChoice], pools: &[PoolView]) -> Result<(), ApiError> {
    for pool in pools {
        let needed: u64 = disks
            .iter()
            .zip(chosen)
            .filter(|(_, choice)| choice.places.contains(&pool.place))
            .map(|(disk, _)| disk.data_bytes)
            .sum();
        if let Some(free) = pool.free_bytes
            && needed > free
        {
            let [needed, free] = [needed, free].map(|bytes| ByteSize(bytes).display().iec());
            return Err(ApiError::new(
                ErrorCode::InsufficientSpace,
                format!("the backup needs {needed} in pool {}, which has {free} free", pool.place),
            )
            .pool(&pool.place)
            .hint("free space there, or choose other pools: --pool NODE:POOL"));
        }
    }
    Ok(())
}
