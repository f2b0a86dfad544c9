//! One run of openraft, over one opening of the store.
//!
//! A node has one run at a time. It begins when the node starts, or when its log becomes writable again, and ends when
//! the log fails or the node stops. Its decisions are in the store; the values that others watch ([`View`], the leader)
//! belong to the [`Consensus`](crate::Consensus) and outlive it.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use openraft::storage::RaftLogStorage as _;
use pollux_state::{View, id::NodeId};
use tokio::{sync::watch, time::timeout};

use crate::{
    consensus::{Config, StartError, openraft_config},
    peers::Peers,
    propose::InFlight,
    runtime::with_seed,
    store::{
        self, Opened, Opening,
        disk::{Disk, StoreId},
        faults::Faults,
        log::LogStore,
        writer::Writer,
    },
    types::{Raft, StorageError, Vote},
};

/// Maximum time to wait for the end of a failed run: its tasks may hang on the failed disk.
const END_MAX: Duration = Duration::from_secs(5);

/// The parts that all runs of a node share.
pub(crate) struct SharedParts {
    pub(crate) config: Config,
    pub(crate) peers: Peers,
    pub(crate) in_flight: Arc<InFlight>,
    pub(crate) view: Arc<watch::Sender<View>>,
    pub(crate) log_faults: Arc<Faults>,
}

/// A running openraft with its store.
#[derive(Clone)]
pub(crate) struct Engine {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) writer: Writer,
    pub(crate) store: StoreId,
    disk: Arc<Disk>,
}

impl Engine {
    /// Boxed, or an optimised build would compile openraft again in each crate that starts a node.
    pub(crate) fn start(shared: &SharedParts, opening: Opening) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::open(shared, opening))
    }

    async fn open(shared: &SharedParts, opening: Opening) -> Result<Self, StartError> {
        let SharedParts { config, peers, in_flight, view, log_faults } = shared;
        // A disk that is full or fails on purpose does so until the deadline.
        log_faults.check()?;
        let raft_config = Arc::new(openraft_config(config)?);
        let (rules, in_flight, view) = (config.rules.clone(), Arc::clone(in_flight), Arc::clone(view));
        let Opened { log, machine, writer, disk } = store::open(&config.store, opening, rules, in_flight, view).await?;
        disk.set_faults(Arc::clone(log_faults));
        let started = async {
            stand_down(&mut log.clone(), config.node).await?;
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
                Err(StartError::Load(reason.to_string()))
            }
        }
    }

    /// Waits until it no longer takes part, and returns the reason.
    pub(crate) async fn failure(&self) -> String {
        let mut metrics = self.raft.metrics();
        let ended = metrics.wait_for(|now| now.running_state.is_err()).await;
        let why = ended.ok().and_then(|now| now.running_state.as_ref().err().map(ToString::to_string));
        why.unwrap_or_else(|| "the consensus core has ended".to_owned())
    }

    /// Ends it in an orderly way: pending data is written.
    pub(crate) async fn end(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the consensus core did not shut down cleanly");
        }
        if let Err(error) = self.writer.close().await {
            tracing::debug!(%error, "the log was closed already");
        }
    }

    /// Ends a failed run, and releases the store as it is.
    pub(crate) async fn bury(&self) {
        let hangs = || tracing::warn!("the failed consensus core does not end");
        if timeout(END_MAX, self.raft.shutdown()).await.is_err() {
            hangs();
        }
        match &self.writer {
            Writer::Inline { disk, .. } => disk.abandon(),
            // A reader may hang on the disk at this moment.
            Writer::OnThread { .. } => {
                let disk = Arc::clone(&self.disk);
                if timeout(END_MAX, tokio::task::spawn_blocking(move || disk.abandon())).await.is_err() {
                    hangs();
                }
            }
        }
    }
}

/// Ends the term in which an earlier run of this node led. openraft would continue to lead in it at once, and a node
/// whose log has lost its end would then reuse the indexes of entries that a majority has. In a new term it needs the
/// votes of that majority, which have the entries.
async fn stand_down(log: &mut LogStore, node: NodeId) -> Result<(), StorageError> {
    let led = log.read_vote().await?.filter(|vote| vote.is_committed() && vote.leader_id.node_id == node.0);
    match led {
        Some(vote) => log.save_vote(&Vote::new(vote.leader_id.term, node.0)).await,
        None => Ok(()),
    }
}
