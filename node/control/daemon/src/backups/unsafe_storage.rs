//! Finds and refuses directories whose backups would be lost with a reboot, or together with the VMs in a pool.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use pollux_api::{ApiError, ErrorCode};
use pollux_backup::{LocationHazard, RepositoryLocation};
use pollux_state::{backup::RepositorySettings, feature_level::BACKUP_IDENTITIES_SINCE, node::Node};

use super::workers::wait_for_worker_slot;
use crate::{name_list_format::format_names, peers::rpc::ask, services::BackupService};

/// The time for a host's file systems to respond.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(10);

impl BackupService {
    /// Refuses a repository to which the cluster would write, if it is unsafe on any host and no admin has accepted
    /// that. A host that is down now is asked again by each verification.
    pub(super) async fn check_storage_is_safe(
        &self,
        name: &str,
        settings: &RepositorySettings,
    ) -> Result<(), ApiError> {
        if settings.read_only || settings.allows_unsafe_storage {
            return Ok(());
        }
        let state = self.cluster.applied();
        let down = self.cluster.down_nodes().await;
        // Older daemons do not know the question.
        let can_answer =
            |host: &&Node| state.level >= BACKUP_IDENTITIES_SINCE || host.id == self.cluster.identity.node();
        let hosts: Vec<&Node> = state.hosts().filter(can_answer).collect();
        let mut queries = Vec::new();
        for host in &hosts {
            queries.push(self.peers.query_unless_down(host.id, &down, ask::LocationHazards(settings.location.clone())));
        }
        let replies = join_all(queries).await;

        let found = hosts.iter().zip(replies).map(|(host, hazards)| (host.name.as_str(), hazards.unwrap_or_default()));
        let Some(first) = describe_hazards(name, found.collect()).into_iter().next() else { return Ok(()) };
        Err(ApiError::new(ErrorCode::DataLossRisk, first)
            .hint("use separate storage, or give --allow-unsafe-storage to `pollux repo add` or `pollux repo set`"))
    }
}

/// The hazards of a location on this host. A directory that cannot be examined has none: opening it reports why.
pub(crate) async fn local_hazards(service: &BackupService, location: &str) -> Vec<LocationHazard> {
    let Ok(RepositoryLocation::Directory(directory)) = location.parse() else { return Vec::new() };
    let state = service.cluster.applied();
    let own_pools = state.pools.values().filter(|pool| pool.is_on(service.cluster.identity.node()));
    let pools = own_pools.map(|pool| (pool.name.clone(), pool.path.clone().into())).collect();

    let _permit = wait_for_worker_slot(service).await;
    let examination = service.node_backups.program.location_hazards(directory, pools);
    match tokio::time::timeout(EXAMINATION_TIMEOUT, examination).await {
        Ok(Ok(hazards)) => hazards,
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// One sentence for each hazard, with the hosts that have it.
pub(super) fn describe_hazards(repository: &str, by_host: Vec<(&str, Vec<LocationHazard>)>) -> Vec<String> {
    let mut hosts_by_hazard: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (host, hazards) in by_host {
        for hazard in &hazards {
            hosts_by_hazard.entry(hazard_text(hazard)).or_default().push(host);
        }
    }
    let sentence = |(hazard, hosts)| format!("on {}, repository {repository} {hazard}", format_names("host", hosts));
    hosts_by_hazard.into_iter().map(sentence).collect()
}

fn hazard_text(hazard: &LocationHazard) -> String {
    const SHARED_FATE: &str = "backups can fill the pool, and are lost together with its volumes";
    match hazard {
        LocationHazard::InMemory => "is in memory (tmpfs or ramfs): a reboot erases all backups".into(),
        LocationHazard::InsidePool(pool) => format!("is inside pool {pool}: {SHARED_FATE}"),
        LocationHazard::BesidePool(pool) => format!("shares a file system with pool {pool}: {SHARED_FATE}"),
    }
}
