//! Random proposals about backups, restores and the recycle bin.

use super::{
    super::backups::{NIGHTLY, VAULT, adopt, backed_up, job_settings, repository_settings, restore_volume},
    *,
};
use crate::{
    BackupCommand, RecycleBinCommand,
    backup::{BackupTaskId, BackupTaskResult, BackupWork, RestoreOrigin},
};

/// One of them, chosen by the action.
fn pick<T>(all: impl Iterator<Item = T>, action: &RandomProposal) -> Option<T> {
    let mut all: Vec<T> = all.collect();
    (!all.is_empty()).then(|| all.swap_remove(usize::from(action.variant) % all.len()))
}

impl StateMachineProptestDriver {
    pub(super) fn backup_command(&self, action: &RandomProposal) -> (NodeId, Command) {
        let state = &self.state;
        let node = NodeId(action.node);
        let odd = action.one_in(5);
        let known = pick(state.backups.repositories.values(), action);
        let repository = known.map_or(VAULT, |repository| repository.id);
        let job = pick(state.backups.jobs.keys().copied(), action).unwrap_or(NIGHTLY);
        let vm = pick(state.vms.keys().copied(), action).unwrap_or(WEB);
        let name = String::from(["web", "data", "copy"][usize::from(action.variant % 3)]);
        let pending = pick(state.backups.tasks.values().filter(|task| task.ended.is_none() != odd), action);
        let task = pending.map_or(BackupTaskId(1), |task| task.id);
        let restoring = pick(state.restoring_volumes(), action).map(|(volume, _)| volume);
        let entitled = match action.kind - BACKUPS_START {
            11..=15 => pending.and_then(|task| state.backup_task_host(task)),
            19..=21 => restoring.and_then(|volume| Some(state.writer(volume)?.node)),
            _ => None,
        };
        let by = action.proposer.map(NodeId).or(entitled).unwrap_or(node);
        let incarnation = self.incarnation(by, action);
        let generation = |volume: Option<&Volume>| {
            Generation(volume.map_or(0, |volume| volume.generation.0).saturating_add_signed(action.generation))
        };
        let command: Command = match action.kind - BACKUPS_START {
            0 => BackupCommand::AddRepository { settings: repository_settings(&format!("/{name}")), name }.into(),
            1 if odd => BackupCommand::RemoveRepository { repository }.into(),
            1 => {
                let current = known.map_or_else(|| repository_settings("/"), |repository| repository.settings.clone());
                let settings = crate::backup::RepositorySettings { read_only: action.one_in(4), ..current.clone() };
                BackupCommand::ChangeRepository { repository, expected_settings: current.into(), settings }.into()
            }
            2 => BackupCommand::CreateBackupJob { name, settings: job_settings(repository) }.into(),
            3 if odd => BackupCommand::DeleteBackupJob { job }.into(),
            3 => BackupCommand::ChangeBackupJob { job, settings: job_settings(repository) }.into(),
            4 if odd => {
                let expected_due_at = state.backups.jobs.get(&job).map_or(0, |job| job.last_due_at);
                BackupCommand::RewindBackupJob { job, expected_due_at }.into()
            }
            // As from a leader whose clock is a day ahead.
            5 if odd => BackupCommand::BeginBackupRun { job, due: Some(NOON + 86_400_000) }.into(),
            7 if odd => adopt(known.map_or(0, |known| known.inventory.version), action.variant.into()).into(),
            9 if odd => BackupCommand::ForgetBackups { repository, backups: vec![action.variant.into()] }.into(),
            8 if odd && action.one_in(3) => {
                let damage = Some(crate::backup::RepositoryDamage { what: name, backups: [1].into() });
                BackupCommand::RecordRepositoryDamage { repository, damage }.into()
            }
            4..=6 => BackupCommand::BeginBackupRun { job, due: (!odd).then_some(NOON + 1000 * action.node) }.into(),
            7 => BackupCommand::QueueBackupTask { repository, vm: None, work: BackupWork::Prune }.into(),
            8 => BackupCommand::QueueBackupTask {
                repository,
                vm: Some(vm),
                work: BackupWork::Backup { full: odd, restore_test: None },
            }
            .into(),
            9 => {
                let failed = pick(state.backups.tasks.values().filter(|task| task.failure().is_some()), action);
                BackupCommand::RetryBackupTask { task: failed.map_or(task, |task| task.id) }.into()
            }
            10 => BackupCommand::CancelBackupTask { task }.into(),
            11..=13 => BackupCommand::ClaimBackupTask { task, incarnation }.into(),
            14 => BackupCommand::EndBackupTask { task, incarnation, result: backed_up(action.variant.into()) }.into(),
            15 => BackupCommand::EndBackupTask {
                task,
                incarnation,
                result: BackupTaskResult::Failed { code: name, reason: "no".into() },
            }
            .into(),
            16 if action.one_in(2) => {
                let volume = pick(state.volumes.keys().copied(), action).filter(|_| !odd);
                BackupCommand::RollBackVm {
                    vm,
                    expected_generation: state.vms.get(&vm).map(|vm| vm.generation).unwrap_or_default(),
                    spec: VmSpec { disks: volume.into_iter().map(AttachedDisk::data).collect(), ..spec(&name) }.into(),
                    volume_names: volume.map(|volume| (volume, name)).into_iter().collect(),
                    task: None,
                }
                .into()
            }
            16 => restore_volume(&name, repository, &[PoolId(action.node)]).into(),
            17 => {
                let disks = restoring.iter().map(|volume| AttachedDisk::data(volume.id)).collect();
                BackupCommand::RestoreVm {
                    spec: VmSpec { disks, ..spec(&name) }.into(),
                    home: node,
                    desired: desired(action.variant),
                    original: Some(WEB),
                    origin: pick(state.recycle_bin.vms.values(), action).map(|deleted| RestoreOrigin {
                        identity: deleted.object.backup_identity(),
                        repository,
                        time: NOON,
                    }),
                }
                .into()
            }
            18 => return self.prepare_restore(action, restoring),
            19..=21 => {
                let volume = restoring.map_or(DATA, |volume| volume.id);
                let units = vec![u32::from(action.variant % 3)];
                BackupCommand::RecordRestored {
                    volume,
                    generation: generation(restoring),
                    units,
                    failure: odd.then_some(name),
                }
                .into()
            }
            22 if action.one_in(2) => VmCommand::SetDesired { vm, desired: STOP, home: None }.into(),
            22 | 23 => RecycleBinCommand::RecycleVm { vm }.into(),
            24 => {
                let volume = pick(state.volumes.values(), action);
                RecycleBinCommand::RecycleVolume {
                    volume: volume.map_or(DATA, |volume| volume.id),
                    expect: generation(volume),
                }
                .into()
            }
            25 => RecycleBinCommand::UndeleteVm {
                vm: pick(state.recycle_bin.vms.keys().copied(), action).unwrap_or(WEB),
                name,
                home: node,
                spare_macs: Vec::new(),
            }
            .into(),
            26 => RecycleBinCommand::UndeleteVolume {
                volume: pick(state.recycle_bin.volumes.keys().copied(), action).unwrap_or(DATA),
                name,
            }
            .into(),
            _ if action.one_in(2) => RecycleBinCommand::DropDeletedReplicas {
                pool: pick(state.pools.keys().copied(), action).unwrap_or(P1),
                volumes: state.recycle_bin.volumes.keys().copied().collect(),
            }
            .into(),
            _ => RecycleBinCommand::Purge {
                vms: odd.then_some(WEB).into_iter().collect(),
                volumes: vec![VolumeId(action.vm)],
            }
            .into(),
        };
        (by, command)
    }

    /// The next step that gives a volume that is being restored a writer.
    fn prepare_restore(&self, action: &RandomProposal, restoring: Option<&Volume>) -> (NodeId, Command) {
        let (volume, expect) = restoring.map_or((DATA, Generation(0)), |volume| (volume.id, volume.generation));
        if let Some((replica, _)) = restoring.and_then(|volume| volume.pending_replicas().next()) {
            let server = restoring.and_then(|volume| self.state.server_of_replica(volume, replica));
            return (server.expect("its pool exists"), VolumeCommand::ReplicaMade { volume, replica }.into());
        }
        let by = NodeId(action.node);
        let purpose = VolumeHoldPurpose::Copy;
        (by, VolumeCommand::HoldVolume { volume, expect, incarnation: self.incarnation(by, action), purpose }.into())
    }
}
