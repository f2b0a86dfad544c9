//! The keys and credentials of repositories, as [files on each host](crate::secret_files).

use std::{path::PathBuf, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_http::blocking;
use pollux_state::backup::{BackupRepository, RepositoryId, SecretsId};

use crate::{
    node_backups::RepositorySecrets,
    peers::rpc::ask,
    secret_files::{self, delete_unused},
    services::BackupService,
};

const SYNCHRONIZE_INTERVAL: Duration = Duration::from_secs(10);

fn path(service: &BackupService, id: SecretsId) -> PathBuf {
    secret_files::path(&service.dir.repository_secrets(), id)
}

pub(super) fn cache_path(service: &BackupService, repository: RepositoryId) -> PathBuf {
    service.dir.backup_cache().join(repository.0.to_string())
}

/// The secrets of this name, if this host has them.
pub(crate) async fn local_secrets(service: &BackupService, id: SecretsId) -> Option<RepositorySecrets> {
    secret_files::read(service.dir.repository_secrets(), id).await
}

pub(super) async fn store(service: &BackupService, id: SecretsId, secrets: RepositorySecrets) -> Result<(), ApiError> {
    secret_files::write(service.dir.repository_secrets(), id, secrets, "the repository's key").await
}

/// The secrets of a repository, from this host or from another.
pub(super) async fn fetch(
    service: &BackupService,
    repository: &BackupRepository,
) -> Result<RepositorySecrets, ApiError> {
    let id = repository.settings.secrets;
    if let Some(secrets) = local_secrets(service, id).await {
        return Ok(secrets);
    }

    let found =
        secret_files::ask_other_hosts(&service.cluster, |node| service.peers.query(node, ask::RepositorySecrets(id)))
            .await;
    let secrets = found.ok_or_else(|| {
        let name = &repository.name;
        ApiError::new(ErrorCode::RepositoryUnavailable, format!("no reachable host has the key of repository {name}"))
            .hint(format!("give it again: `pollux repo set {name} --key FILE`, for S3 with --credentials"))
    })?;
    store(service, id, secrets.clone()).await?;
    Ok(secrets)
}

/// Fetches the secrets of all repositories, and deletes the files of former ones. Never returns.
pub(super) async fn synchronize(service: &BackupService) {
    loop {
        let state = service.cluster.applied();
        let is_unused = state.backups.is_unused();
        let repositories = state.backups.repositories.clone();
        drop(state);

        // Until a host has the new secrets of a changed repository, its old file may be the last copy of the key.
        let mut has_all = true;
        for repository in repositories.values() {
            if let Err(error) = fetch(service, repository).await {
                tracing::debug!(repository = repository.name, %error, "cannot get a repository's key");
                has_all = false;
            }
        }

        // `is_unused`: the cluster has never had a repository, so there are no former ones to clean up.
        if has_all && !is_unused {
            let files_of = |repository: &BackupRepository| {
                [path(service, repository.settings.secrets), cache_path(service, repository.id)]
            };
            let needed = repositories.values().flat_map(files_of).collect();
            let directories = [service.dir.repository_secrets(), service.dir.backup_cache()];
            // It fails only at shutdown.
            let _ = blocking(move || directories.iter().for_each(|directory| delete_unused(directory, &needed))).await;
        }
        tokio::time::sleep(SYNCHRONIZE_INTERVAL).await;
    }
}
