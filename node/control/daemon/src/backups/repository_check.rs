//! Opens a repository from every host, and with its recovery key.

use futures::future::join_all;
use pollux_api::{ApiError, ErrorCode, RepositoryCheckView, RepositoryHostCheck};
use pollux_backup::{BackupWorker, LocationHazard};
use pollux_state::{
    backup::{BackupRepository, RepositoryId},
    feature_level::BACKUP_INVENTORY_SINCE,
    id::NodeId,
};

use super::{
    maintenance::{lost_key_file_text, repaired_files_text, report_findings},
    unsafe_storage::{describe_hazards, local_hazards},
    views,
    workers::{self, find_repository, repository_by_id, wait_for_worker_slot, worker_error},
};
use crate::{peers::rpc::ask, services::BackupService};

impl BackupService {
    /// Lets every host open the repository.
    /// Any host may have to back up a VM, so the view has each host's error, and warnings about an unsafe location.
    pub(super) async fn check_from_all_hosts(&self, name: &str) -> Result<RepositoryCheckView, ApiError> {
        let state = self.cluster.current_state().await;
        let down = self.cluster.down_nodes().await;
        // Each host first applies the log up to this index, so that it sees a repository that was just added or
        // changed.
        let index = self.cluster.consensus.watch().borrow().applied;
        let repository = find_repository(&state, name)?;

        let nodes: Vec<(NodeId, String)> = state.hosts().map(|node| (node.id, node.name.clone())).collect();
        let query = async |node: NodeId| {
            if down.contains(&node) {
                None
            } else if state.level >= BACKUP_INVENTORY_SINCE {
                self.peers.query(node, ask::InspectRepository(repository.id, index)).await
            } else {
                // Older nodes can only open the repository, and report no hazards of its location.
                let reply = self.peers.query(node, ask::CheckRepository(repository.id, index)).await?;
                Some(reply.map(|()| Vec::new()))
            }
        };
        let mut queries = Vec::new();
        for (node, _) in &nodes {
            queries.push(query(*node));
        }
        let replies = join_all(queries).await;

        let mut hosts = Vec::new();
        let mut hazards_by_host = Vec::new();
        for ((_, node), reply) in nodes.iter().zip(replies) {
            let error = match reply {
                None => Some(format!("{node} does not respond")),
                Some(Err(error)) => Some(error.message),
                Some(Ok(hazards)) => {
                    hazards_by_host.push((node.as_str(), hazards));
                    None
                }
            };
            hosts.push(RepositoryHostCheck { node: node.clone(), error });
        }

        Ok(RepositoryCheckView {
            repository: views::repository(&state, repository),
            hosts,
            recovery_key: None,
            warnings: describe_hazards(name, hazards_by_host),
        })
    }

    /// Opens the repository as a new cluster would, and repairs what prevents that. Returns a warning if it was
    /// damaged.
    pub(super) async fn check_recovery_key(&self, repository: &BackupRepository) -> Result<Option<String>, ApiError> {
        let _permit = wait_for_worker_slot(self).await?;
        let worker = workers::open_for_repairs(self, repository).await?;
        self.check_recovery_key_with(&worker, repository).await
    }

    /// Like [`Self::check_recovery_key`], with a worker that was opened for repairs.
    pub(super) async fn check_recovery_key_with(
        &self,
        worker: &BackupWorker,
        repository: &BackupRepository,
    ) -> Result<Option<String>, ApiError> {
        let name = &repository.name;
        let findings = worker.check_recovery_key().await.map_err(|error| worker_error(&self.cluster, name, &error))?;
        report_findings(&self.cluster, repository, &findings).await;

        // The recovery key only unlocks the repository's key file. Without that file, a new cluster can read nothing.
        if findings.is_key_file_lost {
            return Err(ApiError::new(
                ErrorCode::BackupDamaged,
                format!("repository {name}: {}", lost_key_file_text(name)),
            ));
        }
        if findings.repaired_files.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!("repository {name}: {}; check its storage", repaired_files_text(&findings.repaired_files))))
    }
}

/// Opens a repository from this host, once that has applied the log up to `index`.
pub(crate) async fn check_repository(service: &BackupService, id: RepositoryId, index: u64) -> Result<(), ApiError> {
    inspect_repository(service, id, index).await.map(drop)
}

/// Like [`check_repository`], and returns the hazards of its location on this host.
pub(crate) async fn inspect_repository(
    service: &BackupService,
    id: RepositoryId,
    index: u64,
) -> Result<Vec<LocationHazard>, ApiError> {
    service.cluster.wait_applied(index).await?;
    let repository = repository_by_id(&service.cluster, id)?;
    let permit = wait_for_worker_slot(service).await?;
    workers::open(service, &repository).await?;
    drop(permit);
    Ok(local_hazards(service, &repository.settings.location).await)
}
