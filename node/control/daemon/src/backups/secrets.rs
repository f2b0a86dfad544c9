//! The keys and credentials of repositories. Each host keeps them in its state directory, and gets them from another.
//!
//! The log has only their random names, so witnesses, which hold a copy of the log, never see them.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use pollux_api::{ApiError, ErrorCode};
use pollux_http::blocking;
use pollux_state::backup::{BackupRepository, RepositoryId, SecretsId};
use pollux_state_dir::dir;

use crate::{
    daemon_context::DaemonContext,
    node_backups::RepositorySecrets,
    peers::{rpc::ask, rpc_client},
};

const SYNCHRONIZE_INTERVAL: Duration = Duration::from_secs(10);
/// The age at which a file that no repository needs is deleted. A new one is written before its entry commits.
const UNUSED_AFTER: Duration = Duration::from_secs(120);
/// Hosts that are asked at the same time.
const QUERIES_MAX: usize = 4;

fn path(daemon: &DaemonContext, id: SecretsId) -> PathBuf {
    daemon.dir.repository_secrets().join(format!("{:016x}.json", id.0))
}

pub(super) fn cache_path(daemon: &DaemonContext, repository: RepositoryId) -> PathBuf {
    daemon.dir.backup_cache().join(repository.0.to_string())
}

/// The secrets of this name, if this host has them.
pub(crate) async fn local_secrets(daemon: &DaemonContext, id: SecretsId) -> Option<RepositorySecrets> {
    let path = path(daemon, id);
    blocking(move || dir::read_json(&path).ok()).await.ok()?
}

pub(super) async fn store(daemon: &DaemonContext, id: SecretsId, secrets: RepositorySecrets) -> Result<(), ApiError> {
    let (directory, path) = (daemon.dir.repository_secrets(), path(daemon, id));
    let write = move || {
        // Two writers would share the temporary file.
        static WRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _writing = WRITING.lock();
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .map_err(|error| dir::io_error(&directory, error))?;
        dir::write_json(&path, &secrets)
    };
    blocking(write).await?.map_err(|error| ApiError::internal(format!("cannot store the repository's key: {error}")))
}

/// The secrets of a repository, from this host or from another.
pub(super) async fn fetch(
    daemon: &DaemonContext,
    repository: &BackupRepository,
) -> Result<RepositorySecrets, ApiError> {
    let id = repository.settings.secrets;
    if let Some(secrets) = local_secrets(daemon, id).await {
        return Ok(secrets);
    }
    let state = daemon.applied();
    let others = state.hosts().map(|node| node.id).filter(|node| !state.availability.down.contains(node));
    let others: Vec<_> = others.filter(|node| *node != daemon.identity.node()).collect();
    let replies = stream::iter(others).map(|node| rpc_client::query(daemon, node, ask::RepositorySecrets(id)));
    let found =
        Box::pin(replies.buffer_unordered(QUERIES_MAX).filter_map(|it| std::future::ready(it.flatten()))).next().await;
    let secrets = found.ok_or_else(|| {
        let name = &repository.name;
        ApiError::new(ErrorCode::RepositoryUnavailable, format!("no reachable host has the key of repository {name}"))
            .todo(format!("give it again: `pollux repo set {name} --key FILE`, for S3 with --credentials"))
    })?;
    store(daemon, id, secrets.clone()).await?;
    Ok(secrets)
}

/// Fetches the secrets of all repositories, and deletes the files of former ones. Never returns.
pub(super) async fn synchronize(daemon: &DaemonContext) {
    loop {
        let (is_unused, repositories) = {
            let state = daemon.applied();
            (state.backups.is_unused(), state.backups.repositories.clone())
        };
        // Until a host has the new secrets of a changed repository, its old file may be the last copy of the key.
        let mut has_all = true;
        for repository in repositories.values() {
            if let Err(error) = fetch(daemon, repository).await {
                tracing::debug!(repository = repository.name, %error, "cannot get a repository's key");
                has_all = false;
            }
        }
        if has_all && !is_unused {
            let needed =
                repositories.values().flat_map(|it| [path(daemon, it.settings.secrets), cache_path(daemon, it.id)]);
            let (needed, directories) =
                (needed.collect(), [daemon.dir.repository_secrets(), daemon.dir.backup_cache()]);
            // It fails only at shutdown.
            let _ = blocking(move || directories.iter().for_each(|it| delete_unused(it, &needed))).await;
        }
        tokio::time::sleep(SYNCHRONIZE_INTERVAL).await;
    }
}

fn delete_unused(directory: &Path, needed: &BTreeSet<PathBuf>) {
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let age = fs::metadata(&path).and_then(|meta| meta.modified()).ok().and_then(|time| time.elapsed().ok());
        if !needed.contains(&path)
            && age.is_some_and(|age| age > UNUSED_AFTER)
            && let Err(error) = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) }
        {
            tracing::warn!(path = %path.display(), %error, "cannot delete a file of a former repository");
        }
    }
}
