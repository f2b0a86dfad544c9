//! Executes the daemon's requests on one repository.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::OnceLock,
    time::Duration,
};

use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::RwLock;
use pollux_mirror::VolumeChunkSet;
use pollux_repository::{
    Backup, BackupId, BackupMetadata, BackupWriter, DELETION_DELAY, DiskWriter, PruneReport, RecoveryKey, Repository,
    RepositoryError, RetentionPolicy, S3Options, StoreError, StoreOptions, longest_file_wait,
};
use pollux_state::UnixMs;
use pollux_wire::rpc_error_codes::error_chain;
use serde::Serialize;

use super::{
    location_hazards,
    reading::{HARDWARE_FILE, OpenBackup},
    verification::Verifier,
};
use crate::{
    protocol::{
        BackupContents, BackupFiles, BackupInfo, BackupList, BackupPlan, LocationHazard, OpenWith, PruneResult,
        RepositoryAccess, RepositoryKeys, Request, WorkerError, WorkerErrorKind,
    },
    schedule::time_zone,
};

/// Runs of needed chunks in a [`BackupPlan`], for each disk.
const NEEDED_RUNS_MAX: usize = 65_536;

#[derive(Default)]
pub(super) struct Session {
    timeout: OnceLock<Duration>,
    verifier: OnceLock<Verifier>,
    writer: RwLock<Option<BackupWriter>>,
    backup: OnceLock<OpenBackup>,
}

pub(super) struct Reply {
    pub(super) json: Vec<u8>,
    pub(super) data: Vec<Bytes>,
}

fn reply(value: impl Serialize) -> Result<Reply, WorkerError> {
    let json = serde_json::to_vec(&Ok::<_, ()>(value)).map_err(invalid)?;
    Ok(Reply { json, data: Vec::new() })
}

impl Session {
    pub(super) fn execute(&self, request: Request, data: &[u8]) -> Result<Reply, WorkerError> {
        match request {
            Request::Open(access, with) => reply(self.open(*access, with)?),
            Request::RunInBackground { cgroup } => {
                // A container may forbid it, which costs only speed.
                if let Err(error) = pollux_cgroup::run_in_background(&cgroup) {
                    tracing::debug!(%error, "cannot lower the CPU weight");
                }
                reply(())
            }
            Request::List => reply(self.list()?),
            Request::Begin { vm_identity, last, disks } => {
                reply(self.begin(self.verifier()?, &vm_identity, last, &disks)?)
            }
            Request::Abort => {
                self.close();
                reply(())
            }
            Request::Write { disk, range } => reply(self.write(&disk, &range, data)?),
            Request::Commit(info, files) => reply(self.commit(info, &files)?),
            Request::Expired { job, keep, zone, now, new_backup, spared } => {
                reply(self.expired(&job, &keep, &zone, now, new_backup, spared)?)
            }
            Request::ExtendLock { until } => reply(self.extend_lock(until)?),
            Request::Delete(ids) => reply(self.repository()?.delete_backups(&backup_ids(ids))?),
            Request::DeleteDamagedSnapshots => reply(self.repository()?.delete_damaged_snapshots()?),
            Request::MarkProven(id) => reply(self.repository()?.mark_proven(BackupId(id))?),
            Request::Prune { now } => reply(self.prune(now)?),
            Request::CheckRecoveryKey => reply(self.verifier()?.check_recovery_key()?),
            Request::LocationHazards { directory, pools } => reply(find_hazards(&directory, pools)?),
            Request::Verify { percent } => reply(self.verifier()?.verify(percent)?),
            Request::OpenBackup(id) => reply(self.open_backup(id)?),
            Request::Read { disk, range } => {
                let backup = self.backup.get().ok_or_else(|| invalid("no backup is open"))?;
                let (pieces, data) = backup.read(&disk, range)?;
                Ok(Reply { data, ..reply(pieces)? })
            }
        }
    }

    fn verifier(&self) -> Result<&Verifier, WorkerError> {
        self.verifier.get().ok_or_else(|| invalid("no repository is open"))
    }

    fn repository(&self) -> Result<&Repository, WorkerError> {
        Ok(&self.verifier()?.repository)
    }

    fn list(&self) -> Result<BackupList, WorkerError> {
        let catalog = self.repository()?.catalog()?;
        Ok(BackupList { backups: catalog.backups.iter().map(info).collect(), damaged_files: catalog.damaged_files })
    }

    fn expired(
        &self,
        job: &str,
        keep: &str,
        zone: &str,
        now: UnixMs,
        new_backup: u64,
        mut spared: Vec<u64>,
    ) -> Result<Vec<u64>, WorkerError> {
        let policy: RetentionPolicy = keep.parse().map_err(invalid)?;
        let zone = time_zone(zone).map_err(invalid)?;
        let mut backups = self.repository()?.catalog()?.backups;
        // A job of the same name, in another cluster or deleted since, may have backed up other VMs here.
        let new = backups.iter().find(|backup| backup.metadata.id.0 == new_backup);
        let vm = new.map(|backup| backup.metadata.vm_uuid.clone());
        backups.retain(|backup| Some(&backup.metadata.vm_uuid) == vm.as_ref());
        // After the clock was set back, the new backup is not the newest.
        spared.push(new_backup);
        let expired = policy.expired(&backups, job, &zone, timestamp(now)?, &backup_ids(spared));
        Ok(expired.iter().map(|id| id.0).collect())
    }

    fn extend_lock(&self, until: Option<UnixMs>) -> Result<Option<UnixMs>, WorkerError> {
        let repository = self.repository()?;
        let until = until.map(timestamp).transpose()?;
        Ok(repository.extend_object_lock(until)?.map(unix_ms))
    }

    fn prune(&self, now: bool) -> Result<PruneResult, WorkerError> {
        let repository = self.repository()?;
        let report = if now { repository.prune_now()? } else { repository.prune(DELETION_DELAY)? };
        let PruneReport { used_bytes, deleted_bytes, pending_bytes } = report;
        Ok(PruneResult { used_bytes, deleted_bytes, pending_bytes })
    }

    fn open_backup(&self, id: u64) -> Result<BackupContents, WorkerError> {
        let repository = self.repository()?;
        let Some(backup) = repository.catalog()?.backups.into_iter().find(|backup| backup.metadata.id.0 == id) else {
            return Err(WorkerError::new(WorkerErrorKind::NoSuchBackup, format!("it has no backup {id:016x}")));
        };
        let (open, contents) = OpenBackup::new(repository.open_backup(&backup)?, info(&backup))?;
        self.backup.set(open).map_err(|_| invalid("a backup is open already"))?;
        Ok(contents)
    }

    /// The error if the repository's file system hangs. Requests to S3 have timeouts of their own.
    pub(super) fn hang_error(&self) -> Option<WorkerError> {
        let timeout = *self.timeout.get()?;
        if longest_file_wait() <= timeout {
            return None;
        }
        let time = humantime::format_duration(timeout);
        let message = format!("its file system has not responded for {time}; check the server and the mount");
        Some(WorkerError::new(WorkerErrorKind::Unavailable, message))
    }

    /// Gives up an unfinished backup.
    pub(super) fn close(&self) {
        let writer = self.writer.write().take();
        if let Some(writer) = writer
            && let Err(error) = writer.abort()
        {
            tracing::warn!(%error, "cannot keep the data of an unfinished backup for the next one");
        }
    }

    fn open(&self, access: RepositoryAccess, with: OpenWith) -> Result<RepositoryKeys, WorkerError> {
        let RepositoryAccess {
            location,
            credentials,
            ca_certificates,
            object_lock_ms,
            as_of,
            timeout_ms,
            cache,
            repairs,
        } = access;
        let timeout = *self.timeout.get_or_init(|| Duration::from_millis(timeout_ms));
        let object_lock = object_lock_ms.map(Duration::from_millis);
        let as_of = as_of.map(timestamp).transpose()?;
        let s3 = credentials.map(|credentials| S3Options { credentials, ca_certificates, object_lock, as_of, timeout });
        // The repository also works without a cache.
        let cache = cache.filter(|cache| std::fs::create_dir_all(cache).is_ok());
        let options = StoreOptions { location: location.parse().map_err(invalid)?, s3, cache };

        let mut is_config_rewritten = false;
        let (repository, recovery_key) = match with {
            OpenWith::NewKey => {
                let key = RecoveryKey::generate();
                (Repository::create(&options, &key)?, key)
            }
            OpenWith::RecoveryKey(typed) => Repository::recover(&options, &RecoveryKey::from_input(&typed))?,
            OpenWith::Keys(keys) if repairs => {
                let (repository, is_rewritten) = Repository::open_and_repair(&options, &keys.master)?;
                is_config_rewritten = is_rewritten;
                (repository, RecoveryKey::from_input(&keys.recovery))
            }
            OpenWith::Keys(keys) => {
                (Repository::open(&options, &keys.master)?, RecoveryKey::from_input(&keys.recovery))
            }
        };
        if is_config_rewritten {
            tracing::warn!("the repository's config file was damaged, and was rewritten; check its storage");
        }

        let keys = RepositoryKeys { recovery: recovery_key.expose().into(), master: repository.key().clone() };
        self.verifier.get_or_init(|| Verifier { repository, recovery_key, repairs, is_config_rewritten });
        Ok(keys)
    }

    fn begin(
        &self,
        verifier: &Verifier,
        vm_identity: &str,
        last: Option<u64>,
        disks: &[(String, u64)],
    ) -> Result<BackupPlan, WorkerError> {
        self.close();
        let repository = &verifier.repository;
        let mut findings = verifier.ensure_key_file()?;

        // The catalog first, so that the index covers the base.
        let backups = repository.catalog()?.backups;
        let of_this_vm = backups.into_iter().filter(|backup| backup.metadata.vm_uuid == vm_identity);
        // The base is `last` if that still exists, and otherwise the newest.
        let base = of_this_vm.max_by_key(|backup| (Some(backup.metadata.id.0) == last, backup.metadata.time));

        let mut writer = repository.begin_backup()?;
        let mut needed = Vec::new();
        for (name, size) in disks {
            let ranges = writer.add_disk(name, *size, base.as_ref())?;
            needed.push(VolumeChunkSet::from_iter(ranges).coarsen(NEEDED_RUNS_MAX));
        }
        if let Some(report) = writer.take_found_damage() {
            verifier.add_findings(report, &mut findings)?;
        }

        *self.writer.write() = Some(writer);
        Ok(BackupPlan { base: base.as_ref().map(info), needed, findings })
    }

    /// Sets the content of whole chunks, to zeros if there is no data. Returns the bytes that differ from the base.
    fn write(&self, disk: &str, range: &Range<u64>, data: &[u8]) -> Result<u64, WorkerError> {
        if !data.is_empty() && data.len() as u64 != range.end - range.start {
            return Err(invalid("the data does not fill its range"));
        }
        let writer = self.writer.read();
        let disk = writer.as_ref().ok_or_else(|| invalid("no backup has begun"))?.disk(disk)?;
        let change = |disk: &DiskWriter<'_>| {
            if data.is_empty() { disk.write_zeros(range.clone()) } else { disk.write(range.start, data) }
        };
        Ok(disk.count_changes(range.clone(), change)?)
    }

    fn commit(&self, new: BackupInfo, files: &BackupFiles) -> Result<BackupInfo, WorkerError> {
        // Locked to the end, so that the process does not exit meanwhile.
        let mut slot = self.writer.write();
        let mut writer = slot.take().ok_or_else(|| invalid("no backup has begun"))?;
        writer.add_file(HARDWARE_FILE, files.hardware.as_bytes())?;

        let BackupInfo { id, vm, vm_identity: vm_uuid, job, time, quiesced, .. } = new;
        let metadata = BackupMetadata { id: BackupId(id), vm, vm_uuid, job, time: timestamp(time)?, quiesced };
        let backup = writer.commit(metadata, files.definition.as_bytes())?;
        Ok(info(&backup))
    }
}

fn find_hazards(directory: &Path, pools: Vec<(String, PathBuf)>) -> Result<Vec<LocationHazard>, WorkerError> {
    location_hazards::find(directory, pools).map_err(|error| {
        WorkerError::new(WorkerErrorKind::Unavailable, format!("cannot examine {}: {error}", directory.display()))
    })
}

fn backup_ids(ids: Vec<u64>) -> Vec<BackupId> {
    ids.into_iter().map(BackupId).collect()
}

pub(super) fn info(backup: &Backup) -> BackupInfo {
    let BackupMetadata { id, vm, vm_uuid: vm_identity, job, time, quiesced } = backup.metadata.clone();
    let Backup { proven, disk_bytes, added_bytes, .. } = *backup;
    BackupInfo { id: id.0, vm, vm_identity, job, time: unix_ms(time), quiesced, proven, disk_bytes, added_bytes }
}

fn timestamp(time: UnixMs) -> Result<Timestamp, WorkerError> {
    Timestamp::from_millisecond(time.try_into().map_err(invalid)?).map_err(invalid)
}

fn unix_ms(time: Timestamp) -> UnixMs {
    time.as_millisecond().try_into().unwrap_or_default()
}

pub(super) fn invalid(cause: impl ToString) -> WorkerError {
    WorkerError::new(WorkerErrorKind::Invalid, cause)
}

impl From<RepositoryError> for WorkerError {
    fn from(error: RepositoryError) -> Self {
        use {RepositoryError as Repo, StoreError as Store, WorkerErrorKind as Kind};
        let kind = match &error {
            Repo::WrongKey => Kind::WrongKey,
            Repo::AlreadyExists => Kind::AlreadyExists,
            Repo::Locked { .. } => Kind::Locked,
            Repo::Store(Store::Full) => Kind::Full,
            Repo::Store(Store::NotFound { .. } | Store::Damaged { .. })
            | Repo::ConfigMissing
            | Repo::ConfigDamaged
            | Repo::UnknownLayout(_)
            | Repo::MissingBlob(_)
            | Repo::Incomplete { .. }
            | Repo::Inconsistent(_) => Kind::Damaged,
            Repo::Store(
                Store::NoCredentials | Store::NotS3 | Store::InvalidCaFile | Store::NoObjectLock(_) | Store::ReadOnly,
            )
            | Repo::UnsupportedVersion(_)
            | Repo::NoSuchDisk(_)
            | Repo::InvalidDisk { .. }
            | Repo::DefinitionTooLarge { .. }
            | Repo::Encoding(_) => Kind::Invalid,
            Repo::Store(_) | Repo::NoRepository | Repo::LockExpired => Kind::Unavailable,
        };
        Self::new(kind, error_chain(&error))
    }
}
