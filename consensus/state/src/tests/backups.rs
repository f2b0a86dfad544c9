//! Backup jobs and tasks, and volumes that are being restored.

use super::*;
use crate::{
    BackupCommand, RecycleBinCommand,
    backup::{
        BackupJobId, BackupJobSettings, BackupReport, BackupTask, BackupTaskId, BackupTaskResult, BackupWork,
        RecordedBackup, RepositoryDamage, RepositoryId, RepositorySettings, RestoreOrigin, RestoreTestSettings,
        SecretsId, VmSelection,
    },
    feature_level::{BACKUP_INVENTORY_SINCE, BACKUPS_SINCE},
    limits::{BACKUP_ATTEMPTS_MAX, BACKUP_CLOCK_SKEW_MS_MAX},
    volume_restore::{MissingUnits, RESTORE_CHUNK_BYTES, VolumeRestore},
};

pub(super) const VAULT: RepositoryId = RepositoryId(1);
pub(super) const NIGHTLY: BackupJobId = BackupJobId(2);
const DAY_MS: u64 = 86_400_000;

pub(super) fn repository_settings(location: &str) -> RepositorySettings {
    let location = location.into();
    let secrets = SecretsId(7);
    RepositorySettings {
        location,
        secrets,
        key_confirmed: true,
        read_only: false,
        object_lock_ms: None,
        as_of: None,
        timeout_ms: 60_000,
        allows_unsafe_storage: false,
    }
}

pub(super) fn job_settings(repository: RepositoryId) -> BackupJobSettings {
    BackupJobSettings {
        repository,
        vms: VmSelection::AllExcept([VmId(9)].into()),
        schedule: "daily 02:00".into(),
        time_zone: "UTC".into(),
        retention: "7d".into(),
        restore_test: Some(RestoreTestSettings { check: Some("true".into()), timeout_ms: 60_000 }),
        paused: false,
        overdue_after_ms: DAY_MS,
        protects_backups: false,
        managed_by: String::new(),
    }
}

/// A volume whose first two units are missing.
pub(super) fn restore_volume(name: &str, repository: RepositoryId, pools: &[PoolId]) -> BackupCommand {
    let size = 8 << 20;
    let missing = MissingUnits::covering(8 << 20, core::iter::once(0..2 * RESTORE_CHUNK_BYTES));
    let restore = VolumeRestore {
        repository,
        backup: 5,
        disk: "data".into(),
        missing,
        restore_test: None,
        failure: None,
        is_halted: false,
    };
    BackupCommand::RestoreVolume { name: name.into(), size, pools: pools.into(), restore }
}

pub(super) fn backed_up(backup: u64) -> BackupTaskResult {
    BackupTaskResult::BackedUp(BackupReport { backup, time: NOON + backup, ..BackupReport::default() })
}

pub(super) fn adopt(expected_version: u64, backup: u64) -> BackupCommand {
    let backups = vec![(backup, RecordedBackup { vm: "web".into(), time: NOON, identity: None })];
    BackupCommand::AdoptBackups { repository: VAULT, expected_version, backups }
}

/// A stopped VM with a volume, a repository and a job.
fn with_job() -> ClusterStateFixture {
    with_job_at(LEVEL)
}

fn with_job_at(level: u32) -> ClusterStateFixture {
    let mut cluster = ClusterStateFixture::with_web_on_data();
    cluster.restart_all_at(level);
    cluster.accept(N1, BackupCommand::AddRepository { name: "vault".into(), settings: repository_settings("/mnt") });
    cluster.accept(N1, BackupCommand::CreateBackupJob { name: "nightly".into(), settings: job_settings(VAULT) });
    cluster
}

fn begin_run(days: u64) -> BackupCommand {
    BackupCommand::BeginBackupRun { job: NIGHTLY, due: Some(NOON + days * DAY_MS) }
}

impl ClusterStateFixture {
    fn newest_task(&self) -> &BackupTask {
        self.state.backups.tasks.values().next_back().expect("there is a task")
    }

    fn claim_task(&self, node: NodeId, task: BackupTaskId) -> BackupCommand {
        BackupCommand::ClaimBackupTask { task, incarnation: self.state.nodes[&node].incarnation }
    }

    fn end_task(&self, node: NodeId, task: BackupTaskId, result: BackupTaskResult) -> BackupCommand {
        BackupCommand::EndBackupTask { task, incarnation: self.state.nodes[&node].incarnation, result }
    }

    fn inventory(&self) -> Vec<u64> {
        self.state.backups.repositories[&VAULT].inventory.backups.keys().copied().collect()
    }

    fn change_vault(&mut self, change: impl FnOnce(&mut RepositorySettings)) {
        let expect = self.state.backups.repositories[&VAULT].settings.clone();
        let mut settings = expect.clone();
        change(&mut settings);
        self.accept(
            N1,
            BackupCommand::ChangeRepository { repository: VAULT, expected_settings: expect.into(), settings },
        );
    }

    fn rewind(&self) -> BackupCommand {
        BackupCommand::RewindBackupJob { job: NIGHTLY, expected_due_at: self.state.backups.jobs[&NIGHTLY].last_due_at }
    }

    fn run_newest_task(&mut self, result: BackupTaskResult) {
        let task = self.newest_task().id;
        self.accept(N1, self.claim_task(N1, task));
        self.accept(N1, self.end_task(N1, task, result));
    }
}

#[test]
fn each_due_time_runs_once_whoever_leads() {
    let mut cluster = with_job();
    cluster.accept(N1, begin_run(1));
    cluster.run_newest_task(backed_up(1));
    cluster.refuse_with(N2, begin_run(1), "has begun");
    cluster.accept(N2, begin_run(3));
    cluster.refuse_with(N1, begin_run(2), "has begun");
}

#[test]
fn last_failure_and_last_success_are_kept() {
    let mut cluster = with_job();
    for (day, result) in [
        (1, backed_up(1)),
        (2, BackupTaskResult::Cancelled),
        (3, BackupTaskResult::Failed { code: "c".into(), reason: "full".into() }),
    ] {
        cluster.accept(N1, begin_run(day));
        cluster.run_newest_task(result);
    }
    let kinds: Vec<_> = cluster
        .state
        .backups
        .tasks
        .values()
        .map(|task| (task.is_backup(), task.succeeded_at().is_some(), task.failure().is_some()))
        .collect();
    assert_eq!(
        kinds,
        [(true, true, false), (false, false, false), (true, false, true)],
        "a success, its restore test, a failure"
    );

    let retry = BackupCommand::RetryBackupTask { task: cluster.newest_task().id };
    cluster.accept(N1, retry.clone());
    cluster.refuse_with(N2, retry, "repeated already");
    cluster.run_newest_task(backed_up(4));
    assert_eq!(cluster.state.backups.last_backup(WEB, VAULT).map(|report| report.backup), Some(4));
    assert_eq!(cluster.state.backups.tasks.len(), 2, "the new backup, and its restore test in place of the old one");
}

#[test]
fn undeleted_vm_remembers_its_last_backup() {
    let mut cluster = with_job();
    cluster.accept(N1, begin_run(1));
    cluster.run_newest_task(backed_up(4));

    // The second time, it has no task any more.
    for _ in 0..2 {
        cluster.accept(N1, RecycleBinCommand::RecycleVm { vm: WEB });
        cluster.accept(
            N1,
            RecycleBinCommand::UndeleteVm { vm: WEB, name: "web".into(), home: N1, spare_macs: Vec::new() },
        );
        assert_eq!(cluster.state.backups.newest_backup(cluster.web()), Some(NOON + 4));
    }
}

#[test]
fn backup_follows_its_vm_and_keeps_a_prune_out() {
    let mut cluster = with_job();
    cluster.accept(N1, begin_run(1));
    let backup = cluster.newest_task().id;
    cluster.accept(N3, BackupCommand::QueueBackupTask { repository: VAULT, vm: None, work: BackupWork::Prune });
    let prune = cluster.newest_task().id;
    cluster.refuse_with(N2, cluster.claim_task(N2, backup), "is not for");
    cluster.accept(N1, cluster.claim_task(N1, backup));
    cluster.refuse_with(N3, cluster.claim_task(N3, prune), "busy");

    cluster.accept(N1, VmCommand::SetDesired { vm: WEB, desired: STOP, home: Some(N2) });
    cluster.accept(N2, cluster.claim_task(N2, backup));
    cluster.refuse_with(N1, cluster.end_task(N1, backup, backed_up(1)), "not claimed by");
    cluster.restart_all_at(LEVEL);
    cluster.accept(N3, cluster.claim_task(N3, prune));
    cluster.refuse_with(N2, cluster.claim_task(N2, backup), "being pruned");
}

#[test]
fn task_that_crashes_its_daemon_is_given_up() {
    let mut cluster = with_job();
    cluster.accept(N1, begin_run(1));
    for _ in 0..=BACKUP_ATTEMPTS_MAX {
        cluster.accept(N1, cluster.claim_task(N1, cluster.newest_task().id));
    }
    assert!(cluster.newest_task().failure().is_some());
}

#[test]
fn only_the_current_writer_records_restored_units() {
    let mut cluster = with_job();
    cluster.accept(N1, restore_volume("copy", VAULT, &[P1]));
    let volume = cluster.state.last_volume_id;
    let replica = cluster.state.last_replica_id;
    cluster.accept(N1, VolumeCommand::ReplicaMade { volume, replica });
    let record = |generation, unit| BackupCommand::RecordRestored {
        volume,
        generation: Generation(generation),
        units: vec![unit],
        failure: None,
    };
    let hold = |cluster: &ClusterStateFixture, node, expect, purpose| VolumeCommand::HoldVolume {
        volume,
        expect: Generation(expect),
        incarnation: cluster.state.nodes[&node].incarnation,
        purpose,
    };
    cluster.accept(N1, hold(&cluster, N1, 0, VolumeHoldPurpose::Copy));
    cluster.accept(N1, record(1, 0));
    cluster.refuse_with(N1, BackupCommand::RemoveRepository { repository: VAULT }, "backup job nightly");
    cluster.accept(N1, BackupCommand::DeleteBackupJob { job: NIGHTLY });
    cluster.refuse_with(N1, BackupCommand::RemoveRepository { repository: VAULT }, "being restored");

    cluster.accept(N2, hold(&cluster, N2, 1, VolumeHoldPurpose::Export));
    assert!(matches!(cluster.refuse(N1, record(1, 1)), Refusal::StaleVolumeGeneration { .. }));
    assert!(matches!(cluster.refuse(N1, record(2, 1)), Refusal::NotTheWriter { .. }));
    cluster.accept(N2, record(2, 1));
    assert_eq!(
        (&cluster.state.volumes[&volume].restore, cluster.last_event()),
        (&None, "volume copy is restored from vault")
    );
}

#[test]
fn restore_test_joins_no_other_vm_and_no_network() {
    let mut cluster = with_job();
    let mut create = restore_volume("proof", VAULT, &[P1]);
    if let BackupCommand::RestoreVolume { restore, .. } = &mut create {
        restore.restore_test = Some(BackupTaskId(1));
    }
    cluster.accept(N1, create);
    let volume = cluster.state.last_volume_id;
    let spec = VmSpec { disks: vec![AttachedDisk::data(volume)], ..spec("proof") };
    let create = Command::CreateVm { spec: spec.clone(), home: N1, desired: STOP };
    cluster.refuse_with(N1, create, "belongs to a restore test");
    cluster.accept(
        N1,
        BackupCommand::RestoreVm { spec: spec.into(), home: N1, desired: STOP, original: None, origin: None },
    );
    let vm = cluster.state.last_vm_id;
    let expect = cluster.state.volumes[&volume].generation;
    cluster.refuse_with(N1, VolumeCommand::DetachVolume { vm, volume, expect }, "belongs to a restore test");

    let nic = hotplug::test_nic(1);
    let expect = cluster.state.vms[&vm].generation;
    let change = crate::vm::VmSpecChange { nics: Some(vec![nic.clone()]), ..Default::default() };
    cluster.refuse_with(N1, VmCommand::ChangeVm { vm, change }, "has no network");
    let incarnation = cluster.state.nodes[&N1].incarnation;
    let device = crate::vm::HotpluggableDevice::Nic(nic);
    cluster.refuse_with(N1, VmCommand::Plug { vm, expect, incarnation, device }, "has no network");
}

#[test]
fn job_recovers_from_a_clock_that_was_ahead_and_repeats_no_run() {
    let mut cluster = with_job();
    cluster.accept(N1, begin_run(1));
    cluster.accept(N1, begin_run(365));

    // The clock is corrected after the next due time.
    cluster.now = NOON + 2 * DAY_MS + 1;
    cluster.refuse_with(N1, begin_run(2), "has begun");
    let rewind = cluster.rewind();
    cluster.accept(N1, rewind.clone());
    cluster.refuse_with(N1, begin_run(1), "has begun");
    cluster.accept(N1, begin_run(2));
    cluster.refuse_with(N2, rewind, "not in the future");
}

#[test]
fn leader_whose_clock_is_a_little_behind_repeats_no_run() {
    let mut cluster = with_job();
    cluster.accept(N1, begin_run(1));
    cluster.now = NOON + DAY_MS - BACKUP_CLOCK_SKEW_MS_MAX;
    cluster.refuse_with(N2, cluster.rewind(), "not in the future");
}

#[test]
fn vm_that_takes_the_name_of_a_deleted_one_joins_its_job() {
    let mut cluster = with_job();
    let settings = BackupJobSettings { vms: VmSelection::Only([WEB].into()), ..job_settings(VAULT) };
    cluster.accept(N1, BackupCommand::ChangeBackupJob { job: NIGHTLY, settings });
    let unreplaced = |cluster: &ClusterStateFixture| {
        cluster.state.unreplaced_vms(&cluster.state.backups.jobs[&NIGHTLY]).collect::<Vec<_>>().join(",")
    };

    cluster.accept(N1, VmCommand::DeleteVm { vm: WEB });
    assert_eq!(unreplaced(&cluster), "web");

    cluster.accept(N1, Command::CreateVm { spec: spec("web"), home: N1, desired: STOP });
    assert_eq!(unreplaced(&cluster), "");
    cluster.accept(N1, begin_run(1));
    assert_eq!(cluster.newest_task().vm, Some(cluster.state.last_vm_id));
}

#[test]
fn inventory_has_the_backups_that_were_made_or_found_and_not_deleted() {
    let mut cluster = with_job();
    cluster.accept(N1, begin_run(1));
    cluster.run_newest_task(backed_up(1));
    cluster.accept(N2, adopt(0, 2));
    assert_eq!(cluster.inventory(), [1, 2]);

    cluster.accept(N1, BackupCommand::ForgetBackups { repository: VAULT, backups: vec![2] });
    cluster.refuse_with(N2, adopt(0, 2), "since the repository was listed");
    assert_eq!(cluster.inventory(), [1]);

    cluster.accept(N1, BackupCommand::DeleteBackupJob { job: NIGHTLY });
    cluster.change_vault(|settings| settings.read_only = true);
    assert_eq!(cluster.inventory(), [1], "making a failing repository read-only gives up no backup");
    cluster.refuse_with(N2, adopt(1, 2), "read-only");
}

#[test]
fn change_of_the_lock_period_forgets_how_long_objects_are_locked() {
    for (level, expected) in [(BACKUPS_SINCE, Some(NOON)), (LEVEL, None)] {
        let mut cluster = with_job_at(level);
        cluster.accept(N1, begin_run(1));
        let report = BackupReport { locked_until: Some(NOON), ..BackupReport::default() };
        cluster.run_newest_task(BackupTaskResult::BackedUp(report));
        cluster.change_vault(|settings| settings.timeout_ms *= 2);
        assert_eq!(cluster.state.backups.repositories[&VAULT].locked_until, Some(NOON));

        cluster.change_vault(|settings| settings.object_lock_ms = Some(DAY_MS));
        assert_eq!(cluster.state.backups.repositories[&VAULT].locked_until, expected);
    }
}

#[test]
fn cluster_with_a_node_of_level_7_records_nothing_that_it_would_not() {
    let mut cluster = with_job_at(BACKUPS_SINCE);
    let settings = BackupJobSettings { vms: VmSelection::Only([WEB].into()), ..job_settings(VAULT) };
    cluster.accept(N1, BackupCommand::ChangeBackupJob { job: NIGHTLY, settings });
    cluster.accept(N1, begin_run(1));
    cluster.run_newest_task(backed_up(1));
    cluster.accept(N1, VmCommand::DeleteVm { vm: WEB });

    let job = &cluster.state.backups.jobs[&NIGHTLY];
    assert!(job.earlier_due_times.is_empty() && job.deleted_vms.is_empty() && cluster.inventory().is_empty());
    let prune_now = BackupCommand::QueueBackupTask { repository: VAULT, vm: None, work: BackupWork::PruneNow };
    for command in [adopt(0, 2), cluster.rewind(), prune_now] {
        assert!(matches!(cluster.refuse(N1, command), Refusal::LevelTooLow { .. }));
    }
}

#[test]
fn recovery_halts_a_restore_whose_progress_it_may_have_lost() {
    let mut cluster = with_job();
    cluster.accept(N1, restore_volume("copy", VAULT, &[P1]));
    let volume = cluster.state.last_volume_id;
    cluster.accept(N1, VolumeCommand::ReplicaMade { volume, replica: cluster.state.last_replica_id });
    assert_eq!(cluster.state.not_ready_reason(volume), None);

    let recovery = super::quorum_recovery::recovery(&[(N2, [2; 32])]);
    let recovered = cluster.state.recover(LogEntryPosition { index: 1_000, term: 9 }, &recovery).unwrap();
    assert!(recovered.volumes[&volume].restore.as_ref().is_some_and(|restore| restore.is_halted));
    assert!(recovered.not_ready_reason(volume).is_some_and(|why| why.contains("restore the backup again")));
}

impl ClusterStateFixture {
    fn back_up_web(&mut self, backup: u64) {
        let work = BackupWork::Backup { full: false, restore_test: None };
        self.accept(N1, BackupCommand::QueueBackupTask { repository: VAULT, vm: Some(WEB), work });
        self.run_newest_task(backed_up(backup));
    }

    fn forget(&mut self, backup: u64) {
        self.accept(N1, BackupCommand::ForgetBackups { repository: VAULT, backups: vec![backup] });
    }

    fn newest_backup_of(&self, vm: VmId) -> Option<u64> {
        self.state.backups.newest_backup(&self.state.vms[&vm]).map(|time| time - NOON)
    }
}

#[test]
fn deleted_and_damaged_backups_are_not_the_last_backup() {
    let mut cluster = with_job();
    for backup in 1..=3 {
        cluster.back_up_web(backup);
    }
    assert_eq!(cluster.newest_backup_of(WEB), Some(3));

    let damage = Some(RepositoryDamage { what: "a pack is lost".into(), backups: [3].into() });
    cluster.accept(N1, BackupCommand::RecordRepositoryDamage { repository: VAULT, damage });
    assert_eq!(cluster.newest_backup_of(WEB), Some(2));

    cluster.forget(3);
    cluster.forget(2);
    assert_eq!(cluster.newest_backup_of(WEB), Some(1));
    cluster.forget(1);
    assert_eq!(cluster.newest_backup_of(WEB), None);
}

#[test]
fn backup_that_an_older_version_recorded_counts_until_it_is_deleted() {
    let mut cluster = with_job_at(BACKUP_INVENTORY_SINCE);
    cluster.back_up_web(1);
    cluster.back_up_web(2);
    cluster.forget(1);
    assert_eq!(cluster.state.backups.repositories[&VAULT].inventory.backups[&2].identity, None);
    assert!(!cluster.state.backups.jobs[&NIGHTLY].settings.protects_backups);

    cluster.restart_all_at(LEVEL);
    assert!(cluster.state.backups.jobs[&NIGHTLY].settings.protects_backups, "the upgrade protects them");
    assert_eq!(cluster.newest_backup_of(WEB), Some(2));
    cluster.forget(2);
    assert_eq!(cluster.newest_backup_of(WEB), None);
}

#[test]
fn only_one_vm_continues_the_backups_of_a_deleted_one() {
    let mut cluster = with_job();
    cluster.back_up_web(1);
    let origin = Some(RestoreOrigin { identity: cluster.web().backup_identity(), repository: VAULT, time: NOON + 1 });
    let restore = |cluster: &mut ClusterStateFixture, name: &str| {
        let spec = VmSpec { nics: Vec::new(), ..spec(name) }.into();
        cluster.accept(N1, BackupCommand::RestoreVm { spec, home: N1, desired: STOP, original: Some(WEB), origin });
        cluster.state.last_vm_id
    };

    let copy = restore(&mut cluster, "copy");
    cluster.accept(N1, RecycleBinCommand::RecycleVm { vm: WEB });
    let successor = restore(&mut cluster, "web");
    cluster.accept(N1, RecycleBinCommand::UndeleteVm { vm: WEB, name: "old".into(), home: N1, spare_macs: Vec::new() });

    assert_eq!([copy, successor, WEB].map(|vm| cluster.newest_backup_of(vm)), [None, Some(1), None]);
}

#[test]
fn vm_that_is_undeleted_twice_at_one_time_shares_its_backups_with_no_other() {
    let mut cluster = with_job();
    let mut identities = BTreeSet::new();
    for name in ["first", "second"] {
        let origin = Some(RestoreOrigin { identity: cluster.web().backup_identity(), repository: VAULT, time: NOON });
        cluster.accept(N1, RecycleBinCommand::RecycleVm { vm: WEB });
        let spec = VmSpec { nics: Vec::new(), ..spec(name) }.into();
        cluster.accept(N1, BackupCommand::RestoreVm { spec, home: N1, desired: STOP, original: Some(WEB), origin });

        let undelete = RecycleBinCommand::UndeleteVm { vm: WEB, name: "web".into(), home: N1, spare_macs: Vec::new() };
        let proposal = Proposal { at: NOON, ..cluster.proposal(N1, undelete) };
        cluster.apply(&proposal);
        identities.extend(cluster.state.vms.values().map(Vm::backup_identity));
    }
    assert_eq!(identities.len(), 3);
}

/// A claimed rollback of `web` with its new volume, which still lacks data, and the entry that completes it.
fn with_rollback() -> (ClusterStateFixture, VolumeId, BackupCommand) {
    let mut cluster = with_job();
    let generation = cluster.web().generation;
    let work = BackupWork::Rollback { backup: 5, generation, pools: Vec::new() };
    cluster.accept(N1, BackupCommand::QueueBackupTask { repository: VAULT, vm: Some(WEB), work });
    let task = cluster.newest_task().id;
    cluster.accept(N1, cluster.claim_task(N1, task));

    cluster.accept(N1, restore_volume("staged", VAULT, &[P1]));
    let volume = cluster.state.last_volume_id;
    cluster.accept(N1, VolumeCommand::ReplicaMade { volume, replica: cluster.state.last_replica_id });
    let spec = VmSpec { memory_mib: 96, disks: vec![AttachedDisk::data(volume)], ..spec("earlier-name") }.into();
    let volume_names = vec![(volume, "data".into())];
    let swap =
        BackupCommand::RollBackVm { vm: WEB, expected_generation: generation, spec, volume_names, task: Some(task) };
    (cluster, volume, swap)
}

fn deliver_all_data(cluster: &mut ClusterStateFixture, volume: VolumeId) {
    let incarnation = cluster.state.nodes[&N1].incarnation;
    let purpose = VolumeHoldPurpose::Copy;
    cluster.accept(N1, VolumeCommand::HoldVolume { volume, expect: Generation(0), incarnation, purpose });
    let units = vec![0, 1];
    cluster.accept(N1, BackupCommand::RecordRestored { volume, generation: Generation(1), units, failure: None });
}

#[test]
fn rollback_swaps_the_volumes_once_and_only_when_all_data_has_arrived() {
    let (mut cluster, volume, swap) = with_rollback();
    let former = cluster.web().spec.clone();
    cluster.refuse_with(N1, swap.clone(), "still being restored");

    deliver_all_data(&mut cluster, volume);
    cluster.refuse_with(N2, swap.clone(), "not this node's rollback");
    cluster.accept(N1, swap.clone());

    assert_eq!((cluster.web().spec.name.as_str(), cluster.web().spec.memory_mib), ("web", 96));
    assert_eq!(cluster.state.volume_named("data").map(|data| (data.id, data.attached_vm)), Some((volume, Some(WEB))));
    assert!(cluster.state.recycle_bin.volumes.contains_key(&DATA));
    assert_eq!(cluster.state.recycle_bin.vms[&cluster.state.last_vm_id].object.spec, former);
    assert!(cluster.newest_task().succeeded_at().is_some());
    cluster.refuse(N1, swap);
}

#[test]
fn rollback_spares_a_vm_that_has_run_since_the_request() {
    let (mut cluster, volume, swap) = with_rollback();
    deliver_all_data(&mut cluster, volume);
    let incarnation = cluster.state.nodes[&N1].incarnation;
    let generation = cluster.web().generation.0;

    cluster.accept(N1, set_desired(DesiredVmState::Running));
    cluster.accept(N1, claim(generation, incarnation));
    cluster.refuse_with(N1, swap.clone(), "while it is stopped");
    cluster.accept(N1, set_desired(STOP));
    cluster.accept(N1, release(generation + 1, incarnation, VmStopCause::Operator));
    cluster.refuse_with(N1, swap, "has run since");
}

#[test]
fn rollback_brings_back_no_network_and_no_exception_of_a_guard() {
    let (mut cluster, volume, mut swap) = with_rollback();
    deliver_all_data(&mut cluster, volume);
    let BackupCommand::RollBackVm { spec, .. } = &mut swap else { unreachable!() };
    spec.nics[0].guard.mode = crate::nic_guard::GuardMode::Off;
    spec.nics[0].vlan = Some(10);
    let nics = cluster.web().spec.nics.clone();

    cluster.accept(N1, swap);
    assert_eq!(cluster.web().spec.nics, nics);
}

#[test]
fn no_volume_is_attached_during_a_rollback() {
    let (mut cluster, ..) = with_rollback();
    cluster.accept(N1, Command::CreateVolume { name: "more".into(), size: 1 << 20, pools: vec![P1] });
    let volume = cluster.state.last_volume_id;
    cluster.accept(N1, VolumeCommand::ReplicaMade { volume, replica: cluster.state.last_replica_id });

    let attach = VolumeCommand::AttachVolume { vm: WEB, volume, expect: Generation(0), boot: false };
    cluster.refuse_with(N1, attach, "being rolled back");
}
