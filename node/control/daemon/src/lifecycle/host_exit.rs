//! Keeps an exiting daemon up for as long as guests need it to shut down (ADR 0068).
//!
//! The daemon announces its exit in the log. Of several that exit together, the last to do so therefore knows of all
//! the others. One that finds that no quorum will be left has the guests that need one shut down while it still votes.

use std::{sync::Arc, time::Duration};

use pollux_leader::ha_restart::down_nodes;
use pollux_raft::{LinearizableReadError, LivenessQueryError};
use pollux_state::{Command, feature_level::SHUTDOWN_SINCE, shutdown::QuorumOutlook, vm::Vm};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{cluster_handle::ClusterHandle, name_list_format::format_names};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for one request to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long without a quorum, staying helps nobody. An election takes much less.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(6);

/// The result of one look at the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ExitVerdict {
    Undecided,
    /// The guests of these VMs still need this node.
    Needed(Vec<String>),
    Free,
}

#[derive(Debug, thiserror::Error)]
enum ExitCheckError {
    #[error(transparent)]
    Read(#[from] LinearizableReadError),
    #[error(transparent)]
    Liveness(#[from] LivenessQueryError),
    #[error(transparent)]
    Propose(#[from] pollux_api::ApiError),
}

/// The exit of this daemon, with no other to follow at once.
pub(crate) struct HostExit {
    cluster: Arc<ClusterHandle>,
    verdict: watch::Sender<ExitVerdict>,
}

impl HostExit {
    pub(crate) fn new(cluster: Arc<ClusterHandle>) -> Self {
        Self { cluster, verdict: watch::Sender::new(ExitVerdict::Undecided) }
    }

    /// Announces the exit, and keeps the verdict current: other nodes may exit or fail at any time.
    pub(crate) async fn coordinate(&self) -> ! {
        let mut last_quorum = Instant::now();
        loop {
            let verdict = match self.check().await {
                Ok(verdict) => {
                    last_quorum = Instant::now();
                    verdict
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot tell whether guests need this node");
                    // An election may just be under way. If the quorum stays away, this node cannot help any guest by
                    // staying up.
                    if last_quorum.elapsed() < QUORUM_TIMEOUT { ExitVerdict::Undecided } else { ExitVerdict::Free }
                }
            };

            let before = self.verdict.send_replace(verdict.clone());
            if let ExitVerdict::Needed(vms) = &verdict
                && !matches!(before, ExitVerdict::Needed(_))
            {
                let vms = format_names("VM", vms.iter().map(String::as_str));
                tracing::info!(vms, "waiting for the guests that need this node to shut down");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until no guest needs this node. Only [`Self::coordinate`] makes progress.
    pub(crate) async fn wait_until_free(&self) {
        // The sender is part of `self`, so this cannot fail.
        let _ = self.verdict.subscribe().wait_for(|verdict| *verdict == ExitVerdict::Free).await;
    }

    /// The names of the VMs that needed this node at the last look.
    pub(crate) fn dependent_vms(&self) -> Vec<String> {
        let verdict = self.verdict.borrow().clone();
        match verdict {
            ExitVerdict::Needed(vms) => vms,
            ExitVerdict::Undecided | ExitVerdict::Free => Vec::new(),
        }
    }

    /// Announces this daemon's exit in the log, and decides whether any guest still needs this node (ADR 0068). If the
    /// exit will end the quorum, it commits that too, so that the guests that need one shut down first.
    async fn check(&self) -> Result<ExitVerdict, ExitCheckError> {
        let consensus = &self.cluster.consensus;
        let me = consensus.node();
        let state = self.cluster.applied();
        // A node that is no longer in the cluster has neither a vote nor replicas that a guest could need.
        let Some(incarnation) = state.nodes.get(&me).map(|node| node.incarnation) else { return Ok(ExitVerdict::Free) };
        // Below this level, older nodes do not know the entries that follow. In a cluster of one node all guests are
        // local, and the caller shuts those down itself.
        if state.level < SHUTDOWN_SINCE || state.nodes.len() == 1 {
            return Ok(ExitVerdict::Free);
        }

        let health = consensus.liveness(LEADER_TIMEOUT).await?;
        if !state.shutdowns.exiting.contains(&me) {
            self.cluster.propose(Command::AnnounceExit { incarnation }).await?;
        }
        // This read follows the announcement, so it shows every node that has announced its exit before this one.
        consensus.linearizable_read(LEADER_TIMEOUT).await?;

        let shutdowns = self.cluster.applied().shutdowns.clone();
        let ends_quorum = match shutdowns.quorum_outlook(&consensus.status().voters, &health) {
            QuorumOutlook::Holds => false,
            QuorumOutlook::Ends => true,
            // It depends on voters that the leader knows neither as alive nor as down.
            QuorumOutlook::Undecided => return Ok(ExitVerdict::Undecided),
        };
        if ends_quorum && !shutdowns.is_cluster_stopping() {
            tracing::warn!("the quorum ends with this shutdown; the guests that need it shut down first");
            // The entry makes the owners shut those guests down. The next check then waits for them.
            self.cluster.propose(Command::AnnounceQuorumEnd { incarnation }).await?;
            return Ok(ExitVerdict::Undecided);
        }

        let state = self.cluster.applied();
        let down = down_nodes(&health);
        // Wait for guests that have to shut down, unless their host is down and cannot report it. They need this node
        // for its vote if the quorum ends, or else as their owner, their secondary or the host of a disk.
        let needs_me = |vm: &&Vm| {
            vm.phase.owner().is_some_and(|owner| !down.contains(&owner.node))
                && state.shutdown_reason(vm).is_some()
                && (ends_quorum || state.serves_guest(me, vm))
        };
        let vms: Vec<String> = state.vms.values().filter(needs_me).map(|vm| vm.spec.name.clone()).collect();
        Ok(if vms.is_empty() { ExitVerdict::Free } else { ExitVerdict::Needed(vms) })
    }
}
