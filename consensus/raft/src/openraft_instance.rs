//! One openraft instance with its open store.
//!
//! A node has one instance at a time. It starts with the node or when the log becomes writable again, and stops with
//! the node or when the log fails. Its decisions are in the store; the watched values (the applied state, the leader)
//! belong to the [`Consensus`](crate::Consensus) and outlive it.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use openraft::storage::RaftLogStorage as _;
use pollux_state::id::NodeId;
use tokio::time::timeout;

use crate::{
    consensus::{ConsensusConfig, ConsensusStartError, openraft_config},
    openraft_types::{Raft, StorageError, Vote},
    peers::RaftPeers,
    seeded_runtime::with_seed,
    state_publisher::StatePublisher,
    store::{
        self, OpenedRaftStore, RaftStoreOpenMode,
        activity::StoreActivity,
        database::{RaftLogDatabase, RaftStoreId},
        fault_injection::LogFaultInjector,
        log::RaftLogStore,
        writer::RaftStoreWriter,
    },
};

/// Timeout for stopping a failed instance, whose tasks may hang on the disk.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// State shared by a node's successive instances.
pub(crate) struct RaftEngineShared {
    pub(crate) config: ConsensusConfig,
    pub(crate) peers: RaftPeers,
    pub(crate) activity: Arc<StoreActivity>,
    pub(crate) view: Arc<StatePublisher>,
    pub(crate) log_faults: Arc<LogFaultInjector>,
}

/// A running openraft with its store.
#[derive(Clone)]
pub(crate) struct RaftEngine {
    pub(crate) raft: Raft,
    pub(crate) log: RaftLogStore,
    pub(crate) writer: RaftStoreWriter,
    pub(crate) store: RaftStoreId,
    disk: Arc<RaftLogDatabase>,
}

impl RaftEngine {
    /// Boxed, or an optimised build would compile openraft again in each crate that starts a node.
    pub(crate) fn start(
        shared: &RaftEngineShared,
        mode: RaftStoreOpenMode,
    ) -> BoxFuture<'_, Result<Self, ConsensusStartError>> {
        Box::pin(Self::open(shared, mode))
    }

    async fn open(shared: &RaftEngineShared, mode: RaftStoreOpenMode) -> Result<Self, ConsensusStartError> {
        let RaftEngineShared { config, peers, activity, view, log_faults } = shared;
        // An injected disk fault lasts until its deadline.
        log_faults.check()?;
        let raft_config = Arc::new(openraft_config(config)?);

        let OpenedRaftStore { log, mut machine, writer, disk } =
            store::open(&config.store, mode, config.safety_checks.clone(), Arc::clone(activity), Arc::clone(view))
                .await?;
        disk.set_faults(Arc::clone(log_faults));
        machine.set_guard(Arc::clone(&config.poison_guard));
        if mode == RaftStoreOpenMode::Startup {
            config.poison_guard.record_log_end(log.last());
        }

        let started = async {
            // openraft reads the vote when it starts, so this must come first.
            step_down(&mut log.clone(), config.node).await?;
            let starting = Raft::new(config.node.0, raft_config, peers.clone(), log.clone(), machine);
            with_seed(config.seed, starting).await
        };
        match started.await {
            Ok(raft) => {
                let store = disk.id();
                Ok(Self { raft, log, writer, store, disk })
            }
            Err(reason) => {
                // Release the file for the next attempt.
                let _ = writer.close().await;
                disk.abandon();
                Err(ConsensusStartError::Load(reason.to_string()))
            }
        }
    }

    /// Waits until the instance stops, and returns the reason.
    pub(crate) async fn wait_for_failure(&self) -> String {
        let mut metrics = self.raft.metrics();
        let ended = metrics.wait_for(|now| now.running_state.is_err()).await;
        if let Ok(now) = &ended
            && let Err(fatal) = &now.running_state
        {
            return fatal.to_string();
        }
        "the consensus core has stopped".to_owned()
    }

    /// Shuts down gracefully, flushing pending data.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the consensus core did not shut down cleanly");
        }
        if let Err(error) = self.writer.close().await {
            tracing::debug!(%error, "the log was already closed");
        }
    }

    /// Stops a failed instance and releases the store as it is.
    pub(crate) async fn abandon(&self) {
        let warn_of_timeout = || tracing::warn!("timed out stopping the failed consensus core");
        if timeout(SHUTDOWN_TIMEOUT, self.raft.shutdown()).await.is_err() {
            warn_of_timeout();
        }
        match &self.writer {
            RaftStoreWriter::Inline { disk, .. } => disk.abandon(),
            // A reader may hang on the disk at this moment.
            RaftStoreWriter::Threaded { .. } => {
                let disk = Arc::clone(&self.disk);
                if timeout(SHUTDOWN_TIMEOUT, tokio::task::spawn_blocking(move || disk.abandon())).await.is_err() {
                    warn_of_timeout();
                }
            }
        }
    }
}

/// Gives up leadership held by an earlier instance on this node. openraft would otherwise keep leading in that term,
/// and a node that lost its log tail would reuse the indexes of entries that a majority has. A new term requires the
/// votes of that majority.
async fn step_down(log: &mut RaftLogStore, node: NodeId) -> Result<(), StorageError> {
    let Some(vote) = log.read_vote().await? else { return Ok(()) };
    let was_leader = vote.is_committed() && vote.leader_id.node_id == node.0;
    if was_leader {
        // The same vote, but not committed: that of a candidate.
        log.save_vote(&Vote::new(vote.leader_id.term, node.0)).await?;
    }
    Ok(())
}
