//! Finds repositories, starts workers for them, and converts their errors.

use pollux_api::{ApiError, ErrorCode};
use pollux_backup::{BackupWorker, OpenWith, RepositoryAccess, S3Credentials, WorkerError, WorkerErrorKind};
use pollux_state::{
    ClusterState, Refusal,
    backup::{BackupRepository, RepositoryId, RepositorySettings},
};
use tokio::sync::SemaphorePermit;

use super::secrets;
use crate::{
    api_errors::refusal_error, cluster_handle::ClusterHandle, name_list_format::format_names, name_lookup::not_found,
    node_backups::RepositorySecrets, services::BackupService,
};

pub(super) fn find_repository<'a>(state: &'a ClusterState, name: &str) -> Result<&'a BackupRepository, ApiError> {
    let names = state.backups.repositories.values().map(|repository| repository.name.as_str());
    let missing = || not_found(ErrorCode::RepositoryNotFound, "repository", name, names, "pollux repo list");
    state.backups.repository_named(name).ok_or_else(missing)
}

pub(super) fn repository_by_id(cluster: &ClusterHandle, id: RepositoryId) -> Result<BackupRepository, ApiError> {
    cluster.applied().backups.repositories.get(&id).cloned().ok_or_else(|| refusal_error(&Refusal::NoSuchRepository))
}

/// The repository of this name, or else the only writable one.
pub(super) fn destination(state: &ClusterState, name: Option<&str>) -> Result<RepositoryId, ApiError> {
    if let Some(name) = name {
        return Ok(find_repository(state, name)?.id);
    }

    let writable: Vec<_> =
        state.backups.repositories.values().filter(|repository| !repository.settings.read_only).collect();
    match writable.as_slice() {
        [only] => Ok(only.id),
        [] => Err(ApiError::new(ErrorCode::RepositoryNotFound, "the cluster has no writable backup repository")
            .hint("add one: `pollux repo add NAME LOCATION`")),
        all => {
            let names = format_names("destination", all.iter().map(|repository| repository.name.as_str()));
            Err(ApiError::invalid(format!("the cluster has the backup {names}")).hint("choose one: --to REPOSITORY"))
        }
    }
}

/// The parameters with which a worker process opens a repository, without a cache and without repairing it.
pub(super) fn access(
    settings: &RepositorySettings,
    credentials: Option<S3Credentials>,
    ca_certificates: Option<String>,
) -> RepositoryAccess {
    let RepositorySettings { location, object_lock_ms, as_of, timeout_ms, .. } = settings.clone();
    RepositoryAccess {
        location,
        credentials,
        ca_certificates,
        object_lock_ms,
        as_of,
        timeout_ms,
        cache: None,
        repairs: false,
    }
}

/// Starts a worker that has opened the repository.
pub(super) async fn open(service: &BackupService, repository: &BackupRepository) -> Result<BackupWorker, ApiError> {
    start(service, repository, false).await
}

/// Like [`open`], for a worker that rewrites damaged files unless the repository is read-only.
pub(super) async fn open_for_repairs(
    service: &BackupService,
    repository: &BackupRepository,
) -> Result<BackupWorker, ApiError> {
    start(service, repository, !repository.settings.read_only).await
}

/// Starts a worker, the child process that alone touches the repository. With `repairs`, it rewrites damaged files.
async fn start(
    service: &BackupService,
    repository: &BackupRepository,
    repairs: bool,
) -> Result<BackupWorker, ApiError> {
    service.cluster.reject_on_witness("use a backup repository")?;
    let RepositorySecrets { keys, credentials, ca_certificates } = secrets::fetch(service, repository).await?;
    let cache = Some(secrets::cache_path(service, repository.id));
    let access = RepositoryAccess { cache, repairs, ..access(&repository.settings, credentials, ca_certificates) };
    let opened = service.node_backups.program.open(access, OpenWith::Keys(Box::new(keys))).await;
    let (worker, _keys) = opened.map_err(|error| worker_error(&service.cluster, &repository.name, &error))?;
    Ok(worker)
}

/// Starts a worker for a backup, a prune or a verification, which guests need not wait for.
pub(super) async fn open_in_background(
    service: &BackupService,
    repository: &BackupRepository,
) -> Result<BackupWorker, ApiError> {
    let worker = open_for_repairs(service, repository).await?;
    let lowered = worker.run_in_background(&service.node_backups.cgroup).await;
    lowered.map_err(|error| worker_error(&service.cluster, &repository.name, &error))?;
    Ok(worker)
}

/// Waits until an API request may start a worker.
pub(super) async fn wait_for_worker_slot(service: &BackupService) -> Result<SemaphorePermit<'_>, ApiError> {
    service.node_backups.api_workers.acquire().await.map_err(|error| ApiError::internal(error.to_string()))
}

pub(super) fn worker_error(cluster: &ClusterHandle, repository: &str, error: &WorkerError) -> ApiError {
    let code = match error.kind {
        WorkerErrorKind::Invalid => ErrorCode::InvalidArgument,
        WorkerErrorKind::WrongKey => ErrorCode::WrongRepositoryKey,
        WorkerErrorKind::AlreadyExists => ErrorCode::AlreadyExists,
        WorkerErrorKind::NoSuchBackup => ErrorCode::BackupNotFound,
        WorkerErrorKind::Unavailable => ErrorCode::RepositoryUnavailable,
        WorkerErrorKind::Full => ErrorCode::InsufficientSpace,
        WorkerErrorKind::Locked => ErrorCode::OperationInProgress,
        WorkerErrorKind::Damaged => ErrorCode::BackupDamaged,
        WorkerErrorKind::Crashed => ErrorCode::OperationFailed,
    };
    let node = cluster.identity.name();
    let converted = ApiError::new(code, format!("repository {repository}, on {node}: {error}")).node(node);
    if error.kind == WorkerErrorKind::Damaged {
        return converted.hint(format!("find the affected backups: `pollux repo verify {repository} --read 100`"));
    }
    if error.kind == WorkerErrorKind::Full {
        return converted.hint(format!("`pollux repo prune {repository} --now` frees that of deleted backups at once"));
    }
    converted
}
