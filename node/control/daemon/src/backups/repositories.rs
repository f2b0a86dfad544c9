//! API handlers for repositories.

use pollux_api::{
    AddRepository, ApiError, BackupTaskView, ConfirmRepositoryKey, ErrorCode, REPOSITORY_TIMEOUT_MS_DEFAULT,
    RecoverySheetView, RemoveRepository, RepositoryCheckView, RepositoryLossView, RepositoryView, SecretText,
    SetRepository, VerifyRepository,
};
use pollux_backup::{OpenWith, RecoveryKey, RepositoryLocation, S3Credentials, WorkerErrorKind};
use pollux_http::Repositories;
use pollux_state::{
    BackupCommand,
    backup::{BackupRepository, BackupWork, RepositorySettings, SecretsId},
    feature_level::BACKUP_IDENTITIES_SINCE,
};

use super::{
    inventory::Inventory,
    maintenance::{loss_remedy, missing_text},
    secrets, views,
    workers::{self, access, find_repository, wait_for_worker_slot, worker_error},
};
use crate::{node_backups::RepositorySecrets, services::BackupService, visibility};

/// The size of a file with CA certificates, at most, in bytes. Hosts send it to each other.
const CA_BYTES_MAX: usize = 32 << 10;

impl Repositories for BackupService {
    async fn repositories(&self) -> Result<Vec<RepositoryView>, ApiError> {
        let state = self.cluster.applied();
        let mut all: Vec<_> =
            state.backups.repositories.values().map(|repository| views::repository(&state, repository)).collect();
        all.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(all)
    }

    /// Attaches an existing backup repository if its recovery key is given, and otherwise creates one with a new key.
    async fn add_repository(&self, request: AddRepository) -> Result<RepositoryCheckView, ApiError> {
        let AddRepository { name, settings: given, as_of } = request;
        let defaults = RepositorySettings {
            location: String::new(),
            secrets: SecretsId(0),
            key_confirmed: false,
            // An existing repository may belong to a cluster that still writes to it. `as_of` shows a versioned S3
            // bucket as it was at an earlier time, and that cannot be written.
            read_only: given.key.is_some() || as_of.is_some(),
            object_lock_ms: None,
            as_of,
            timeout_ms: REPOSITORY_TIMEOUT_MS_DEFAULT,
            allows_unsafe_storage: false,
        };
        let settings = self.changed_settings(defaults, &given)?;
        // Without a key the repository would be created, which is a write.
        if settings.read_only && given.key.is_none() {
            return Err(ApiError::invalid("a read-only repository must exist already")
                .hint("give its recovery key: --key FILE"));
        }

        // The dry run comes first, because the next step may create the repository's files.
        let command = BackupCommand::AddRepository { name: name.clone(), settings: settings.clone() }.into();
        self.cluster.dry_run(&*self.cluster.current_state().await, [&command])?;

        if !given.allow_unsafe_storage {
            self.check_storage_is_safe(&name, &settings).await?;
        }

        let is_new = given.key.is_none();
        let secrets = self.try_settings(&name, &settings, given, None).await?;
        let recovery_key = is_new.then(|| SecretText(secrets.keys.recovery.clone()));

        let added = async {
            // The log has only a name for the keys. They are stored here first, so that other hosts can fetch them.
            secrets::store(self, settings.secrets, secrets).await?;
            self.cluster.propose(command).await
        };
        match added.await {
            Ok(_) => {}
            // The repository's files exist by now, and would make a second attempt fail.
            Err(error) if is_new => {
                return Err(error.hint(format!(
                    "unless `pollux repo list` shows it, delete the new files in {} and try again",
                    settings.location
                )));
            }
            Err(error) => return Err(error),
        }
        Ok(RepositoryCheckView { recovery_key, ..self.check_from_all_hosts(&name).await? })
    }

    async fn set_repository(&self, name: &str, request: SetRepository) -> Result<RepositoryCheckView, ApiError> {
        let state = self.cluster.current_state().await;
        let old = find_repository(&state, name)?;
        let settings = self.changed_settings(old.settings.clone(), &request)?;
        // The log refuses the change if somebody else has changed the settings meanwhile.
        let expected_settings = Box::new(old.settings.clone());
        let command =
            BackupCommand::ChangeRepository { repository: old.id, expected_settings, settings: settings.clone() }
                .into();
        self.cluster.dry_run(&state, [&command])?;
        let is_new_destination = settings.location != old.settings.location || old.settings.read_only;
        if is_new_destination && !request.allow_unsafe_storage {
            self.check_storage_is_safe(name, &settings).await?;
        }

        let known = match secrets::fetch(self, old).await {
            Ok(known) => Some(known),
            // The recovery key opens the repository even if no host has its secrets.
            Err(_) if request.key.is_some() => None,
            Err(error) => return Err(error),
        };
        let master = known.as_ref().map(|known| known.keys.master.clone());
        let secrets = self.try_settings(name, &settings, request, known).await?;
        // The master key identifies a repository, wherever it is.
        if master.is_some_and(|master| master != secrets.keys.master) {
            let message = format!("{} is another repository than {name}", settings.location);
            return Err(ApiError::invalid(message).hint("add it under its own name: `pollux repo add`"));
        }

        // The log has only a name for the keys. They are stored here first, so that other hosts can fetch them.
        secrets::store(self, settings.secrets, secrets).await?;
        self.cluster.propose(command).await?;
        self.check_from_all_hosts(name).await
    }

    async fn remove_repository(&self, name: &str, request: RemoveRepository) -> Result<RepositoryView, ApiError> {
        let state = self.cluster.current_state().await;
        let repository = find_repository(&state, name)?;
        // The hosts delete the keys of a removed repository. Unless the user has shown a copy, its backups may be lost.
        if !(repository.settings.key_confirmed || request.force) {
            let message = format!(
                "the cluster may have the only copy of the recovery key of repository {name}, and would forget it"
            );
            let hint = format!(
                "keep a copy (`pollux repo key {name}`) and confirm it (`pollux repo confirm {name}`), or add --force"
            );
            return Err(ApiError::new(ErrorCode::DataLossRisk, message).hint(hint));
        }

        // The repository may have damage that only this cluster knows of, or can repair.
        if !request.force {
            self.check_safe_to_remove(repository).await?;
        }
        self.cluster.propose(BackupCommand::RemoveRepository { repository: repository.id }.into()).await?;
        Ok(views::repository(&state, repository))
    }

    async fn recovery_sheet(&self, name: &str) -> Result<RecoverySheetView, ApiError> {
        self.cluster.reject_on_witness("get a repository's key")?;
        let state = self.cluster.current_state().await;
        let repository = find_repository(&state, name)?;
        let key = SecretText(secrets::fetch(self, repository).await?.keys.recovery);
        Ok(RecoverySheetView { repository: name.into(), location: repository.settings.location.clone(), key })
    }

    /// Records that the user has a working copy of the recovery key, with which a new cluster can read the backups.
    async fn confirm_repository_key(
        &self,
        name: &str,
        request: ConfirmRepositoryKey,
    ) -> Result<RepositoryView, ApiError> {
        let right = RecoveryKey::from_input(&self.recovery_sheet(name).await?.key.0);
        let typed = RecoveryKey::from_input(&request.key.0);
        // A handwritten copy may differ in letter case, separators and look-alike digits.
        if typed != right && typed.corrected() != Some(right) {
            return Err(ApiError::new(
                ErrorCode::WrongRepositoryKey,
                format!("this is not the recovery key of repository {name}"),
            )
            .hint(format!("make a new copy: `pollux repo key {name}`")));
        }

        let state = self.cluster.applied();
        let old = find_repository(&state, name)?;
        // The right key is worth nothing if the repository's key file does not accept it.
        if let Some(repaired) = self.check_recovery_key(old).await? {
            tracing::warn!(repaired, "the recovery key opens its repository again");
        }

        let expected_settings = Box::new(old.settings.clone());
        let settings = RepositorySettings { key_confirmed: true, ..old.settings.clone() };
        self.cluster
            .propose(BackupCommand::ChangeRepository { repository: old.id, expected_settings, settings }.into())
            .await?;
        let state = self.cluster.applied();
        Ok(views::repository(&state, find_repository(&state, name)?))
    }

    async fn check_repository(&self, name: &str) -> Result<RepositoryCheckView, ApiError> {
        let repository = find_repository(&*self.cluster.current_state().await, name)?.clone();
        // First, since it may repair the file that the hosts open.
        // A witness uses no repositories, so it skips the check of the recovery key.
        let key_check = if self.cluster.is_witness() { Ok(None) } else { self.check_recovery_key(&repository).await };
        let mut view = self.check_from_all_hosts(name).await?;

        match key_check {
            Ok(repaired) => view.warnings.extend(repaired),
            Err(error) => {
                // This host made the check, so the failure is shown as its error, unless it has one already.
                let own = view.hosts.iter_mut().find(|host| host.node == self.cluster.identity.name());
                if let Some(own) = own {
                    own.error.get_or_insert(error.message);
                }
            }
        }
        Ok(view)
    }

    async fn prune_repository(&self, name: &str) -> Result<BackupTaskView, ApiError> {
        self.queue_task(find_repository(&*self.cluster.current_state().await, name)?.id, None, BackupWork::Prune).await
    }

    async fn prune_repository_now(&self, name: &str) -> Result<BackupTaskView, ApiError> {
        let state = self.cluster.current_state().await;
        let repository = find_repository(&state, name)?.id;
        // An ordinary prune deletes only what an earlier one found unneeded. This one deletes files at once, while a
        // restore may still be reading them.
        if let Some((volume, _)) = state.restoring_volumes().find(|(_, restore)| restore.repository == repository) {
            let message = format!("volume {} is being restored from repository {name}", volume.name);
            return Err(ApiError::new(ErrorCode::OperationInProgress, message)
                .volume(&volume.name)
                .hint("wait for that to finish, or prune without --now"));
        }
        self.queue_task(repository, None, BackupWork::PruneNow).await
    }

    async fn repository_loss(&self, name: &str) -> Result<RepositoryLossView, ApiError> {
        let state = self.cluster.current_state().await;
        let repository = find_repository(&state, name)?;
        let _permit = wait_for_worker_slot(self).await?;
        let worker = workers::open(self, repository).await?;
        let mut differences = Inventory { service: self, repository, worker: &worker }.compare().await?;

        // A user with limits has the backups of the VMs that they have now.
        if !visibility::everything() {
            differences.missing.retain(|(_, backup)| {
                let vm = match backup.identity {
                    Some(identity) => state.vm_with_backup_identity(identity),
                    // A backup from before the VM's creation belongs to an earlier namesake.
                    None => state.vm_named(&backup.vm).filter(|vm| vm.created_at <= backup.time),
                };
                vm.is_some_and(visibility::vm)
            });
        }
        Ok(differences.into_view())
    }

    /// Gives up the backups that have vanished or cannot be read. Until then, verifications fail and nothing is pruned.
    async fn accept_repository_loss(&self, name: &str) -> Result<RepositoryLossView, ApiError> {
        let state = self.cluster.current_state().await;
        let repository = find_repository(&state, name)?;
        let _permit = wait_for_worker_slot(self).await?;
        let worker = workers::open(self, repository).await?;
        let inventory = Inventory { service: self, repository, worker: &worker };
        let differences = inventory.compare().await?;
        let missing: Vec<u64> = differences.missing.iter().map(|(id, _)| *id).collect();
        inventory.forget(&missing).await?;

        // The inventory is in the log, but damaged files can be deleted only from a writable repository.
        if repository.settings.read_only {
            // Only damaged files were found, so the command would achieve nothing.
            if differences.missing.is_empty() && !differences.damaged_files.is_empty() {
                return Err(ApiError::new(ErrorCode::FailedPrecondition, format!("repository {name} is read-only")));
            }
            return Ok(RepositoryLossView { damaged_files: Vec::new(), ..differences.into_view() });
        }

        let deleted =
            worker.delete_damaged_snapshots().await.map_err(|error| worker_error(&self.cluster, name, &error))?;
        Ok(RepositoryLossView { damaged_files: deleted, ..differences.into_view() })
    }

    async fn verify_repository(&self, name: &str, request: VerifyRepository) -> Result<BackupTaskView, ApiError> {
        let work = BackupWork::Verify { percent: request.percent };
        self.queue_task(find_repository(&*self.cluster.current_state().await, name)?.id, None, work).await
    }
}

impl BackupService {
    /// Refuses if the repository has damage that only this cluster knows of, or can repair.
    async fn check_safe_to_remove(&self, repository: &BackupRepository) -> Result<(), ApiError> {
        let _permit = wait_for_worker_slot(self).await?;
        // A repository that cannot be opened, as when its storage is gone, can be removed.
        let Ok(worker) = workers::open_for_repairs(self, repository).await else { return Ok(()) };

        // Afterwards nobody has the key from which a damaged key file can be rewritten.
        if let Err(error) = self.check_recovery_key_with(&worker, repository).await
            && error.code == ErrorCode::BackupDamaged
        {
            return Err(ApiError::new(ErrorCode::DataLossRisk, error.message).hint("repair it first, or add --force"));
        }

        // The inventory ends with the removal, so a later prune would delete the data of a vanished backup.
        if repository.inventory.backups.is_empty() {
            return Ok(());
        }
        let missing = Inventory { service: self, repository, worker: &worker }.compare().await?.missing;
        if missing.is_empty() {
            return Ok(());
        }
        let hint = format!("{}; or add --force", loss_remedy(&repository.name));
        Err(ApiError::new(ErrorCode::DataLossRisk, missing_text(&missing)).hint(hint))
    }

    /// The settings after a change, with a new name for the secrets.
    fn changed_settings(
        &self,
        old: RepositorySettings,
        change: &SetRepository,
    ) -> Result<RepositorySettings, ApiError> {
        self.cluster.reject_on_witness("set up a backup repository")?;
        let typed = change.location.as_ref().unwrap_or(&old.location);
        let location: RepositoryLocation = typed
            .parse()
            .map_err(|error| ApiError::invalid(format!("the location of the repository is invalid: {error}")))?;
        // Older daemons cannot record the consent. Until they are upgraded, it counts only for this request.
        let consents = change.allow_unsafe_storage && self.cluster.applied().level >= BACKUP_IDENTITIES_SINCE;
        let settings = RepositorySettings {
            allows_unsafe_storage: consents || (old.allows_unsafe_storage && location.to_string() == old.location),
            location: location.to_string(),
            // Hosts fetch the keys and credentials under this name, so a new name makes them replace their copies.
            secrets: SecretsId(self.random_id()),
            // A user who supplies the recovery key has a copy of it outside the cluster.
            key_confirmed: old.key_confirmed || change.key.is_some(),
            read_only: change.read_only.unwrap_or(old.read_only),
            // A period of 0 turns off S3 Object Lock, which protects backups from deletion.
            object_lock_ms: change.lock_ms.or(old.object_lock_ms).filter(|ms| *ms > 0),
            as_of: old.as_of,
            timeout_ms: change.timeout_ms.unwrap_or(old.timeout_ms),
        };

        let needs_s3 = settings.object_lock_ms.is_some() || settings.as_of.is_some();
        let has_s3_flags = change.credentials.is_some() || change.region.is_some() || change.ca_certificates.is_some();
        if !is_s3(&settings) && (needs_s3 || has_s3_flags) {
            return Err(ApiError::invalid(
                "--credentials, --region, --ca, --lock and --as-of apply only to S3, not to a directory",
            ));
        }
        Ok(settings)
    }

    /// Opens the repository from this host, or creates it if there is no key. Returns the secrets that did so.
    async fn try_settings(
        &self,
        name: &str,
        settings: &RepositorySettings,
        given: SetRepository,
        known: Option<RepositorySecrets>,
    ) -> Result<RepositorySecrets, ApiError> {
        let credentials =
            s3_credentials(settings, &given, known.as_ref().and_then(|known| known.credentials.as_ref()))?;
        if given.ca_certificates.as_ref().is_some_and(|pem| pem.len() > CA_BYTES_MAX) {
            return Err(ApiError::invalid(format!("the CA file is larger than {CA_BYTES_MAX} bytes"))
                .hint("give only the server's CA"));
        }
        // The stored CA stays unless a new one is given, or the repository has moved to a directory.
        let known_ca = match &known {
            Some(known) if is_s3(settings) => known.ca_certificates.as_ref(),
            Some(_) | None => None,
        };
        let ca_certificates = given.ca_certificates.or_else(|| known_ca.cloned());

        let with = match (given.key, known) {
            (Some(typed), _) => OpenWith::RecoveryKey(typed.0),
            (None, Some(known)) => OpenWith::Keys(Box::new(known.keys)),
            (None, None) => OpenWith::NewKey,
        };
        let _permit = wait_for_worker_slot(self).await?;
        let access = access(settings, credentials.clone(), ca_certificates.clone());
        match self.node_backups.program.open(access, with).await {
            Ok((_, keys)) => Ok(RepositorySecrets { keys, credentials, ca_certificates }),
            // No key was given, but the location has a repository already.
            Err(error) if error.kind == WorkerErrorKind::AlreadyExists => {
                Err(worker_error(&self.cluster, name, &error).hint("add --key FILE"))
            }
            Err(error) => Err(worker_error(&self.cluster, name, &error).hint("nothing was changed")),
        }
    }

    pub(super) fn random_id(&self) -> u64 {
        let mut bytes = [0; 8];
        self.cluster.ids.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}

/// The access key and the region after a change. `None`: the repository is a directory.
fn s3_credentials(
    settings: &RepositorySettings,
    given: &SetRepository,
    known: Option<&S3Credentials>,
) -> Result<Option<S3Credentials>, ApiError> {
    let Ok(RepositoryLocation::S3(server)) = settings.location.parse() else { return Ok(None) };
    let credentials = match (&given.credentials, known) {
        (Some(file), _) => S3Credentials::parse(&file.0, Some(&server))
            .map_err(|error| ApiError::invalid(format!("the credentials file is invalid: {error}")))?,
        (None, Some(known)) => known.clone(),
        (None, None) => {
            return Err(ApiError::invalid("a repository on S3 needs an access key")
                .hint("give it in a file: --credentials FILE"));
        }
    };

    // A new access key leaves the bucket where it is.
    let region = given.region.as_deref().or(credentials.region()).or(known.and_then(S3Credentials::region));
    let region = region.unwrap_or_default().to_owned();
    let credentials = credentials.with_region(&region);
    credentials.map(Some).map_err(|error| ApiError::invalid(format!("the region is invalid: {error}")))
}

fn is_s3(settings: &RepositorySettings) -> bool {
    matches!(settings.location.parse(), Ok(RepositoryLocation::S3(_)))
}
