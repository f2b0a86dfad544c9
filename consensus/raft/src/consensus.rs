//! The handle of a running consensus layer: starting, using and stopping it.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use openraft::{
    SnapshotPolicy,
    error::{InitializeError, RaftError},
};
use pollux_state::{
    Applied, Command, Proposal, Rules, View,
    detector::LogHealth,
    id::{Incarnation, NodeId},
};
use pollux_wire::limits;
use tokio::{sync::watch, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    counts::{Counting, Counts},
    elections,
    engine::{Engine, SharedParts},
    knowledge::{self, CoreState},
    leader,
    leases::Leases,
    liveness,
    liveness::Heartbeats,
    log_care, members,
    message::Network,
    peers::Peers,
    propose::{InFlight, ProposeError},
    removal::Forgotten,
    store::{
        Opening,
        disk::{Store, StoreError, StoreId},
        faults::LogHarm,
        log::LogStore,
    },
    timing::{PURGE_BATCH, Retention, SNAPSHOT_PIECE_TIMEOUT, Timing},
    types::{Leadership, Member, Raft},
};

/// The configuration of a node's consensus layer.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node. Always the same for the same store.
    pub node: NodeId,
    /// The store of its log, vote and snapshot.
    pub store: Store,
    /// Heartbeat and election times.
    pub timing: Timing,
    /// The thresholds for cutting the log.
    pub retention: Retention,
    /// The protections in force; other than the default only in negative controls.
    pub rules: Rules,
    /// Fixes the node's randomness, for simulations.
    pub seed: Option<u64>,
}

impl Config {
    /// The usual configuration.
    #[must_use]
    pub fn new(node: NodeId, store: Store) -> Self {
        Self {
            node,
            store,
            timing: Timing::default(),
            retention: Retention::default(),
            rules: Rules::default(),
            seed: None,
        }
    }
}

/// The consensus layer did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The times are inconsistent.
    #[error(
        "the consensus timing is not usable: {0}; the heartbeat must be shorter than the shortest election timeout, that shorter than the longest"
    )]
    Timing(String),
    /// The store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The content of the store could not be loaded.
    #[error("the log could not be loaded: {0}")]
    Load(String),
}

/// The cluster was not founded.
#[derive(Debug, thiserror::Error)]
pub enum FoundError {
    /// The proposal is not a [`Command::Found`].
    #[error("a cluster is founded by a `Found`, not by another proposal")]
    NotFound,
    /// The consensus layer has stopped.
    #[error("the consensus layer has stopped: {0}")]
    Stopped(String),
    /// The first entries did not reach the log.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// A running consensus layer. Cheap to clone; runs until [`shutdown`](Self::shutdown).
#[derive(Clone)]
pub struct Consensus(Arc<Inner>);

struct Inner {
    shared: SharedParts,
    engine: watch::Sender<Engine>,
    /// The leadership according to the running engine; without one, nobody leads.
    leadership: watch::Sender<Leadership>,
    log: watch::Sender<LogHealth>,
    log_free_bytes: Mutex<Option<u64>>,
    view: watch::Receiver<View>,
    /// Held while a node is being removed, so that the leader judges removals one at a time.
    removing: Arc<tokio::sync::Mutex<()>>,
    incarnation: watch::Sender<Option<Incarnation>>,
    leader: watch::Sender<Option<NodeId>>,
    core: watch::Sender<CoreState>,
    counting: Mutex<Counting>,
    /// The last contact with the current leader.
    touch: Mutex<Option<Instant>>,
    heartbeats: Heartbeats,
    leases: Arc<Leases>,
    /// The node that last called this one as its leader, with its address. A node whose log has failed does not learn
    /// of new members otherwise.
    caller: Mutex<Option<(NodeId, SocketAddr)>>,
    forgotten: watch::Sender<Option<Forgotten>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Consensus {
    pub(crate) async fn start_on(config: Config, network: Arc<dyn Network>) -> Result<Self, StartError> {
        let (view, watched) = watch::channel(View::default());
        let peers = Peers::new(network, watched.clone(), config.timing.heartbeat);
        let (in_flight, view) = (Arc::default(), Arc::new(view));
        let shared = SharedParts { config, peers, in_flight, view, log_faults: Arc::default() };
        let engine = Engine::start(&shared, Opening::First).await?;
        let leadership = engine.raft.server_metrics().borrow().clone();
        let consensus = Self(Arc::new(Inner {
            shared,
            engine: watch::Sender::new(engine),
            leadership: watch::Sender::new(leadership),
            log: watch::Sender::default(),
            log_free_bytes: Mutex::default(),
            view: watched,
            removing: Arc::default(),
            incarnation: watch::Sender::new(None),
            leader: watch::Sender::new(None),
            core: watch::Sender::default(),
            counting: Mutex::default(),
            touch: Mutex::default(),
            heartbeats: Heartbeats::new(),
            leases: Arc::new(Leases::new()),
            caller: Mutex::default(),
            forgotten: watch::Sender::new(None),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }));
        consensus.start_tasks();
        Ok(consensus)
    }

    fn start_tasks(&self) {
        let tasks = &self.0.tasks;
        tasks.spawn(log_care::run(self.clone()));
        tasks.spawn(knowledge::run(self.clone()));
        tasks.spawn(elections::run(self.clone()));
        tasks.spawn(leader::beating::run(self.clone()));
        tasks.spawn(members::run(self.clone()));
        tasks.spawn(liveness::run(self.clone()));
        tasks.spawn(leader::run(self.clone()));
        tasks.close();
    }

    /// Founds the cluster: with this node alone, and `proposal` as its first. May be repeated with the same proposal.
    ///
    /// # Errors
    /// [`FoundError`]. If the cluster was founded by another proposal, the result has the state's refusal.
    pub async fn found(&self, proposal: Proposal, deadline: Duration) -> Result<Applied, FoundError> {
        let Command::Found { name, address, .. } = &proposal.command else { return Err(FoundError::NotFound) };
        let first = Member { name: name.clone(), address: *address };
        match self.raft().initialize(BTreeMap::from([(self.node().0, first)])).await {
            // Not allowed: the log exists already, so this was done before.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(FoundError::Stopped(error.to_string())),
        }
        Ok(self.propose(proposal, deadline).await?)
    }

    /// The state as this node has applied it. It may be outdated: see [`linearizable`](Self::linearizable).
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<View> {
        self.0.view.clone()
    }

    /// The current leader, as far as this node knows; `None`: it hears none. After a `None`, everything that was read
    /// before has to be read again before acting on it (safety rule 3).
    #[must_use]
    pub fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.0.leader.subscribe()
    }

    pub(crate) fn leads(&self, leader: Option<NodeId>) {
        self.0.leader.send_if_modified(|known| std::mem::replace(known, leader) != leader);
    }

    /// The state of openraft's core, as it was asked last.
    pub(crate) fn core(&self) -> watch::Receiver<CoreState> {
        self.0.core.subscribe()
    }

    pub(crate) fn core_is(&self, state: CoreState) {
        let vote = self.leadership().borrow().vote;
        self.0.counting.lock().unwrap_or_else(PoisonError::into_inner).see(self.node().0, &vote);
        self.0.core.send_replace(state);
    }

    pub(crate) fn in_touch(&self, at: Instant) {
        let mut touch = self.0.touch.lock().unwrap_or_else(PoisonError::into_inner);
        *touch = (*touch).max(Some(at));
    }

    pub(crate) fn counts(&self) -> Counts {
        self.0.counting.lock().unwrap_or_else(PoisonError::into_inner).counts()
    }

    /// Time since this node's last contact with the current leader: its state is at most this old. `None`: no contact
    /// since its start, and nothing is known about the age.
    #[must_use]
    pub fn touched(&self) -> Option<Duration> {
        let touch = *self.0.touch.lock().unwrap_or_else(PoisonError::into_inner);
        touch.map(|at| at.elapsed())
    }

    /// Sets the incarnation in this node's heartbeats. Before the first call it sends none.
    pub fn announce_incarnation(&self, incarnation: Incarnation) {
        self.0.incarnation.send_replace(Some(incarnation));
    }

    /// Stops taking part, writes pending data, and closes the store.
    pub async fn shutdown(&self) {
        self.0.stop.cancel();
        self.0.tasks.wait().await;
        self.engine().end().await;
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.shared.config.node
    }

    /// The id of its store. The caller has to keep it outside the store and pass it at every later start.
    #[must_use]
    pub fn store(&self) -> StoreId {
        self.0.engine.borrow().store
    }

    /// The health of this node's log.
    #[must_use]
    pub fn log_health(&self) -> LogHealth {
        self.0.log.borrow().clone()
    }

    /// Has this node's log fail or wait on purpose, until a deadline. This replaces an earlier fault.
    pub fn disturb_log(&self, harm: LogHarm, until: Instant) {
        self.0.shared.log_faults.begin(harm, until);
    }

    /// Ends such a fault before its time.
    pub fn calm_log(&self) {
        self.0.shared.log_faults.end();
    }

    /// Sets the health. `true` if it has changed.
    pub(crate) fn log_is(&self, health: LogHealth) -> bool {
        self.0.log.send_if_modified(|known| {
            let news = *known != health;
            *known = health;
            news
        })
    }

    pub(crate) fn log_free_bytes(&self) -> Option<u64> {
        *self.0.log_free_bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn log_has_room(&self, free_bytes: u64) {
        *self.0.log_free_bytes.lock().unwrap_or_else(PoisonError::into_inner) = Some(free_bytes);
    }

    pub(crate) fn shared(&self) -> &SharedParts {
        &self.0.shared
    }

    /// The current run of openraft, or the failed one.
    pub(crate) fn engine(&self) -> Engine {
        self.0.engine.borrow().clone()
    }

    pub(crate) fn goes_on_with(&self, engine: Engine) {
        self.0.engine.send_replace(engine);
    }

    pub(crate) fn raft(&self) -> Raft {
        self.0.engine.borrow().raft.clone()
    }

    pub(crate) fn log(&self) -> LogStore {
        self.0.engine.borrow().log.clone()
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.0.shared.peers
    }

    pub(crate) fn timing(&self) -> &Timing {
        &self.0.shared.config.timing
    }

    /// Records that `node` called from `address` as the leader.
    pub(crate) fn called_by(&self, node: NodeId, address: SocketAddr) {
        *self.0.caller.lock().unwrap_or_else(PoisonError::into_inner) = Some((node, address));
    }

    pub(crate) fn caller(&self) -> Option<(NodeId, SocketAddr)> {
        *self.0.caller.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn heartbeats(&self) -> &Heartbeats {
        &self.0.heartbeats
    }

    pub(crate) fn leases(&self) -> &Arc<Leases> {
        &self.0.leases
    }

    pub(crate) fn forgotten(&self) -> &watch::Sender<Option<Forgotten>> {
        &self.0.forgotten
    }

    /// Runs a task until this node stops taking part; then its result is `None`.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<Option<T>> {
        self.0.tasks.spawn(self.0.stop.clone().run_until_cancelled_owned(work))
    }

    pub(crate) fn removing(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.0.removing
    }

    pub(crate) fn in_flight(&self) -> &Arc<InFlight> {
        &self.0.shared.in_flight
    }

    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        *self.0.incarnation.borrow()
    }

    /// The leader and the voters, as far as this node knows. Changes rarely.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.subscribe()
    }

    pub(crate) fn leadership_is(&self, leadership: Leadership) {
        self.0.leadership.send_if_modified(|known| {
            let news = *known != leadership;
            *known = leadership;
            news
        });
    }

    /// The address of a node in the log's membership, for use before the applied state has a better one.
    pub(crate) fn known_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.leadership().borrow().membership_config.membership().get_node(&node.0).map(|member| member.address)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.0.stop.is_cancelled()
    }

    pub(crate) async fn stopping(&self) {
        self.0.stop.cancelled().await;
    }
}

pub(crate) fn openraft_config(config: &Config) -> Result<openraft::Config, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let Config { timing, retention, .. } = config;
    let raft = openraft::Config {
        cluster_name: "pollux".to_owned(),
        // `leader::beating` sends them.
        enable_heartbeat: false,
        heartbeat_interval: millis(timing.answer()),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        install_snapshot_timeout: millis(SNAPSHOT_PIECE_TIMEOUT),
        max_payload_entries: limits::ENTRIES_PER_APPEND_MAX as u64,
        replication_lag_threshold: retention.snapshot_after,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(retention.snapshot_after),
        snapshot_max_chunk_size: limits::SNAPSHOT_CHUNK_BYTES as u64,
        max_in_snapshot_log_to_keep: retention.entries_kept,
        purge_batch_size: PURGE_BATCH,
        // `elections` enables it when a majority agrees.
        enable_elect: false,
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| StartError::Timing(error.to_string()))
}
