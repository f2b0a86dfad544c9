//! Builds the response to `cluster status`: it gathers the nodes' reports, and evaluates them outside the runtime.

use std::{sync::Arc, time::Duration};

use pollux_api::{ApiError, ClusterView, NodeView, Problem};
use pollux_healing::Observations;
use pollux_leader::NodeHealthMap;
use pollux_pools::PoolUsage;
use pollux_raft::ConsensusStatus;
use pollux_state::{ClusterState, node::Node, placement::Rehearsal};

use super::{panics, problems};
use crate::{
    cluster_handle::{ClusterHandle, DownNodes, READ_MS_MAX, down_nodes},
    healing::{rehearsal, status as healing},
    lifecycle::poisonous_entry,
    nodes::{clock_skew, links},
    services::MonitoringService,
    storage::{self, LatestComparisons},
    views::{ApiViewBuilder, unprotected},
};

/// Everything that the status is computed from.
struct ClusterReports {
    state: Arc<ClusterState>,
    applied: u64,
    consensus: ConsensusStatus,
    quorum: bool,
    health: NodeHealthMap,
    seen: Observations,
    pools: Vec<PoolUsage>,
    compared: LatestComparisons,
    reported: Vec<Problem>,
    rehearsal: Rehearsal,
}

impl MonitoringService {
    /// Gathers the nodes' reports, and builds `pollux cluster status` from them. It works without a quorum, too.
    pub(crate) async fn cluster_status(&self) -> Result<ClusterView, ApiError> {
        Ok(self.rehearsed_status().await?.0)
    }

    /// The same, with the rehearsal that it reports.
    pub(crate) async fn rehearsed_status(&self) -> Result<(ClusterView, Rehearsal), ApiError> {
        // This read succeeds only if a majority confirms the leader. Only such a leader can judge the nodes' health.
        let quorum = self.cluster.consensus.linearizable_read(Duration::from_millis(READ_MS_MAX)).await.is_ok();
        let health = if quorum { self.cluster.health().await } else { None };
        let view = self.cluster.consensus.watch().borrow().clone();
        let consensus = self.cluster.consensus.status();
        let state = view.state;
        let down = down_nodes(health.as_ref());

        let mut seen = self.healing.observations(&health);
        let (rehearsed, compared, reported) = tokio::join!(
            self.healing.rehearse(&state, &seen),
            self.volumes.latest_comparisons(&state, &down),
            self.reported_problems(&state, &down)
        );
        let (rehearsal, pools) = rehearsed?;
        // These observations feed the healing plans, which are not computed while the nodes' health is unknown.
        if !seen.nodes.is_empty() {
            self.healing.add_storage_observations(&state, &pools, &mut seen).await;
        }

        let reports = ClusterReports {
            state,
            applied: view.applied,
            consensus,
            quorum,
            health,
            seen,
            pools,
            compared,
            reported,
            rehearsal,
        };
        let cluster = self.cluster.clone();
        // The work grows with the cluster, so it runs off the async runtime. A user with limits gets only their part.
        pollux_http::blocking(move || reports.evaluate(&cluster)).await
    }

    /// Problems that the nodes report: stalled VMs, unsaved firmware variables, disconnected NICs, failed links,
    /// panics and clock skew.
    async fn reported_problems(&self, state: &ClusterState, down: &DownNodes) -> Vec<Problem> {
        let nodes: Vec<&Node> = state.nodes.values().filter(|node| !down.contains(&node.id)).collect();
        let requests = nodes.iter().map(|node| clock_skew::query_node(&self.peers, node.id));
        let (reports, clocks): (Vec<_>, Vec<_>) = futures::future::join_all(requests).await.into_iter().unzip();
        // `ahead` is the offset of that node's clock from this one's, if it could be measured.
        let clocks = nodes.iter().zip(clocks).filter_map(|(node, ahead)| Some((node.name.clone(), ahead?))).collect();
        let failed = nodes
            .iter()
            .zip(&reports)
            .flat_map(|(node, report)| report.failed_links.iter().map(|(peer, link)| (node.id, *peer, *link)));

        let mut found = links::problems(state, down, failed);
        for (node, report) in nodes.iter().zip(&reports) {
            found.extend(report.panics.as_ref().map(|reported| panics::problem(&node.name, reported)));
        }
        found.extend(reports.into_iter().flat_map(|reports| problems::guest_problems(state, reports)));
        found.extend(clock_skew::problems(clocks));
        found
    }
}

impl ClusterReports {
    /// Turns the gathered reports into the status. The cluster is healthy if no check finds a problem.
    fn evaluate(self, cluster: &ClusterHandle) -> (ClusterView, Rehearsal) {
        let Self { state, applied, consensus, quorum, health, seen, pools, compared, reported, rehearsal } = self;
        let builder = ApiViewBuilder { state: &state, consensus: &consensus, health: health.as_ref() };
        let mut nodes: Vec<NodeView> = state.nodes.values().map(|node| builder.node(node)).collect();
        nodes.sort_by(|left, right| left.name.cmp(&right.name));
        let down = down_nodes(health.as_ref());

        let space = storage::space_by_pool(&pools);
        let planned = healing::healing_status(&state, &seen);
        let found = [
            poisonous_entry::stuck_peer_problems(&state, &cluster.consensus.stuck_peers()),
            problems::collect(&state, &consensus, &nodes, quorum, &rehearsal.present),
            Vec::from_iter(crate::vms::guards::undecided_problem(&state, cluster.wall.now())),
            storage::volume_problems(&state, &down, &pools),
            planned.problems,
            storage::failed_pool_problems(&state, &pools),
            storage::capacity_problems(&state, &space),
            storage::scrub_problems(&state, &compared),
            crate::backups::problems(&state, cluster.wall.now()),
            reported,
            problems::suspension_problem(&state, &down, cluster.wall.now()).into_iter().collect(),
            rehearsal::cluster_problems(&state, &rehearsal),
            healing::rack_problems(&state, &rehearsal),
        ];
        let found: Vec<Problem> = found.into_iter().flatten().chain(crate::notifications::problems(&state)).collect();

        let owners = state.vms.values().filter_map(|vm| vm.phase.owner());
        // Without a quorum, this node can only vouch for itself.
        let running =
            owners.filter(|owner| !down.contains(&owner.node) && (quorum || owner.node == cluster.identity.node()));
        let view = ClusterView {
            id: cluster.identity.cluster().to_string(),
            healthy: found.is_empty(),
            answered_by: cluster.identity.name().to_owned(),
            // Without a quorum, a node keeps reporting the last leader it knew.
            leader: if quorum { consensus.leader.map(|leader| builder.node_name(leader)) } else { None },
            term: consensus.term,
            quorum,
            voters: consensus.voters.iter().map(|voter| builder.node_name(*voter)).collect(),
            may_lose: if quorum { problems::failure_tolerance(&nodes) } else { None },
            touched_ms: consensus.leader_contact_ms,
            level: state.level,
            applied,
            vms: state.vms.len() as u64,
            vms_running: running.count() as u64,
            nodes,
            problems: found,
            cannot_restart: rehearsal::exposed_vms(&state, &rehearsal),
            failovers: builder.failovers(),
            unprotected: unprotected(state.vms.values(), pollux_stamps::host_ms()),
            healing: planned.tasks,
            racks: healing::racks(&state, &rehearsal),
            notes: healing::notes(&state),
            transfers: storage::transfers::durable_job::running_transfers(&state),
        };
        (crate::visibility::restrict_status(&state, &down, view), rehearsal)
    }
}
