//! Starts a volume: connects to its replicas, reads their dirty maps and creates the mirror.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt as _},
};
use pollux_mirror::{Mirror, MirrorInput, MirrorLimits, VolumeChunkSet, VolumeTakeoverError, plan_resync, take_over};
use pollux_wire::{
    id::{Generation, ReplicaId},
    rpc_error_codes::BoxError,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::WatchStream;

use super::{
    IDLE_TICK_MS, TICK_MS, Volume,
    handle::{CONTROL_QUEUE_MAX, VolumeHandle, VolumeHandover, VolumeStatus},
    latency_split::RemoteLatency,
    replica_connections::ReplicaConnections,
    resync_rate::ResyncThrottle,
    resync_slots::{ResyncSlots, ResyncTurn},
};
use crate::{replica_client::ReplicaClient, session_claim::OpenedReplicaSession};

/// Time to wait for further in-sync replicas once one has answered: those left out have to leave the set.
const OTHER_REPLICAS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait if none has answered.
const FIRST_REPLICA_TIMEOUT: Duration = Duration::from_secs(10);
/// The reason why the others leave the set when a guest in lockstep continues on its secondary.
const ROLLBACK_REASON: &str = "its data may be newer than the guest, which resumes from its last checkpoint";

/// The in-sync set, from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InSyncSet {
    /// Rises with each entry about the set.
    pub version: u64,
    /// The in-sync replicas.
    pub members: BTreeSet<ReplicaId>,
    /// All replicas of the volume that have been created.
    pub replicas: BTreeSet<ReplicaId>,
    /// Replicas that are to be removed once the set can do without them.
    pub retiring: BTreeSet<ReplicaId>,
}

/// A change of the set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InSyncSetChange {
    /// Take a replica out of the set.
    Leave {
        replica: ReplicaId,
        /// The version of the set that the writer knows.
        version: u64,
        /// Human-readable reason.
        reason: String,
    },
    /// Take a replica into the set.
    Join {
        replica: ReplicaId,
        /// The version of the set that the writer knows.
        version: u64,
    },
}

/// A new session with a replica, at the caller's generation.
pub type ConnectedReplica = OpenedReplicaSession<Box<dyn ReplicaClient>>;

impl<S: ReplicaClient + 'static> OpenedReplicaSession<S> {
    /// Erases whether the replica is local or remote.
    pub fn boxed(self) -> ConnectedReplica {
        let Self { client, dirty_map, boot_id, written_generation, gateway } = self;
        ConnectedReplica { client: Box::new(client), dirty_map, boot_id, written_generation, gateway }
    }
}

/// The services that a volume needs from its node: sessions with replicas, at one generation, and access to the log.
pub trait ReplicaConnector: Send + Sync + 'static {
    /// Opens a session with a replica. Has a time limit of its own.
    fn open(&self, replica: ReplicaId) -> BoxFuture<'static, Result<ConnectedReplica, BoxError>>;

    /// The generation of a replica's gateway; `None` unless it is in a shared pool. Its sessions end when that changes.
    fn gateway(&self, _replica: ReplicaId) -> Option<Generation> {
        None
    }

    /// Proposes a change of the set until the log answers. The set shows the result.
    fn propose_change(&self, change: InSyncSetChange) -> BoxFuture<'static, ()>;

    /// Waits until some of `bytes` may be copied to replicas on other nodes. Returns their number.
    fn acquire_bandwidth(&self, bytes: u64) -> BoxFuture<'static, u64>;
}

/// The parameters for starting a volume.
pub struct VolumeStartParams {
    /// Its name, for logs.
    pub name: String,
    /// Its size, in bytes.
    pub size: u64,
    /// The generation at which it is used.
    pub generation: Generation,
    /// The information from the previous user of a live guest's volume; `None`: the guest is being started.
    pub handover: Option<VolumeHandover>,
    /// The authoritative replica, if reachable. For a guest that resumes from an epoch it is the only choice, and
    /// [`ReplicaConnector::open`] has it rolled back.
    pub authoritative_replica: ReplicaId,
    /// Replicas to read from, the nearest first.
    pub read_preference: Vec<ReplicaId>,
    /// The limits of the mirror.
    pub limits: MirrorLimits,
    /// Shared by all volumes of the node.
    pub resync_slots: ResyncSlots,
}

/// The reason why a volume cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VolumeStartError {
    /// No replica that has all acknowledged writes can be reached.
    #[error("cannot reach any in-sync replica of volume {volume}: {}", list_reasons(.reason))]
    NoReplica {
        volume: String,
        /// The reason for each in-sync replica.
        reason: Vec<(ReplicaId, String)>,
    },
    /// It was deleted while it was being opened.
    #[error("volume {0} was deleted")]
    Deleted(String),
    /// The guest is live, and writes that it had not flushed are lost, or may be.
    #[error("volume {volume}: {source}")]
    Takeover { volume: String, source: VolumeTakeoverError },
}

fn list_reasons(reasons: &[(ReplicaId, String)]) -> String {
    let lines: Vec<_> = reasons.iter().map(|(replica, reason)| format!("{replica}: {reason}")).collect();
    lines.join("; ")
}

impl Volume {
    /// Opens sessions with the replicas that can be reached, learns what each of them lacks, and begins.
    ///
    /// # Errors
    /// See [`VolumeStartError`].
    pub async fn start(
        plan: VolumeStartParams,
        connector: Arc<dyn ReplicaConnector>,
        mut set: watch::Receiver<InSyncSet>,
    ) -> Result<(Self, VolumeHandle), VolumeStartError> {
        let InSyncSet { version, members, replicas, retiring } = set.borrow_and_update().clone();
        let from_epoch = plan.handover.as_ref().is_some_and(|handover| handover.epoch.is_some());
        let mut sessions = if from_epoch {
            connect_only(plan.authoritative_replica, &*connector, &replicas).await
        } else {
            connect_all(&replicas, &*connector, &members).await
        };

        let authority = choose_authority(&plan, &members, &sessions)?;
        let resync = initial_resync_plan(&plan, &replicas, (version, &members), authority, &sessions.connected)
            .map_err(|source| VolumeStartError::Takeover { volume: plan.name.clone(), source })?;
        let committed = (version, members.clone());
        let missing = resync.missing.clone();
        let mut mirror = Mirror::new(plan.size, plan.limits, committed, missing, &resync.active, plan.read_preference)
            .with_changes(resync.changes);
        mirror.set_resync_paused(true);
        let peers = ReplicaConnections::new(connector, &replicas);
        let turn = ResyncTurn::new(plan.resync_slots);
        let (mut volume, handle) = Self::new(plan.name, plan.size, plan.generation, mirror, peers, turn, set);

        // With the previous writer's boot IDs, a reboot is noticed even on a host that is only reached later.
        if let Some(handover) = plan.handover {
            for (id, boot_id) in handover.boot_ids {
                if !sessions.connected.contains_key(&id) && replicas.contains(&id) {
                    volume.peers.seed_boot_id(id, boot_id);
                }
            }
        }
        for (id, reason) in &sessions.failed {
            volume.peers.set_error(*id, reason);
        }
        for id in &replicas {
            let is_complete = resync.missing.get(id).is_some_and(VolumeChunkSet::is_empty);
            match sessions.connected.remove(id) {
                // A member that may differ from the authority has to leave the set first (safety rule 14).
                Some(ConnectedReplica { client, boot_id, gateway, .. }) if members.contains(id) && is_complete => {
                    volume.peers.attach(*id, client, boot_id, gateway);
                }
                // It leaves the set, or is outside: it gets a session when it catches up.
                Some(_) => {}
                None if members.contains(id) => {
                    let reason = sessions.failure_or(*id, "it cannot be reached");
                    volume.events.push_back(MirrorInput::Disconnected { replica: *id, reason });
                }
                None => {}
            }
        }

        volume.events.extend(resync.removed.iter().map(|gone| MirrorInput::Removed { replica: *gone }));
        volume.events.extend(retiring.into_iter().map(|replica| MirrorInput::Release { replica }));
        // Otherwise the handle would show no replicas until the first tick.
        volume.publish();
        Ok((volume, handle))
    }

    /// An idle volume and its handle.
    fn new(
        name: String,
        size: u64,
        generation: Generation,
        mirror: Mirror,
        peers: ReplicaConnections,
        resync_turn: ResyncTurn,
        set: watch::Receiver<InSyncSet>,
    ) -> (Self, VolumeHandle) {
        let (control_tx, control) = mpsc::channel(CONTROL_QUEUE_MAX);
        let (status, status_rx) = watch::channel(VolumeStatus::default());
        let volume = Self {
            name,
            size,
            generation,
            mirror,
            peers,
            // The mirror was built from the set that `start` marked as seen, so only later changes are news.
            set: WatchStream::from_changes(set),
            control,
            status,
            throttle: ResyncThrottle::new(),
            resync_turn,
            comparison: None,
            resize: None,
            session_checks: BTreeMap::new(),
            barrier: None,
            last_barrier: 0,
            pending: BTreeMap::new(),
            to_repeat: Vec::new(),
            flushes: BTreeMap::new(),
            last_request: 0,
            reads: BTreeMap::new(),
            copy_data: BTreeMap::new(),
            replies: Vec::new(),
            responder: None,
            remote_latency: RemoteLatency::default(),
            events: VecDeque::new(),
            done: Vec::new(),
            started_at: Instant::now(),
            tick: Box::pin(sleep_until(Instant::now() + Duration::from_millis(TICK_MS.min(IDLE_TICK_MS)))),
            last_tick: 0,
            latest_set: None,
            released: BTreeSet::new(),
            handing_over: None,
            taking_back: None,
            settled: None,
            finishing: None,
            is_finish_requested: false,
            stopped: None,
            relinquished: false,
            last_error: None,
            last_request_failed: false,
            last_failed_offset: 0,
        };
        (volume, VolumeHandle { generation, control: control_tx, status: status_rx })
    }
}

/// The results of opening sessions. A replica that has not answered is in neither map.
#[derive(Default)]
struct InitialSessions {
    connected: BTreeMap<ReplicaId, ConnectedReplica>,
    failed: BTreeMap<ReplicaId, String>,
}

impl InitialSessions {
    fn has_answered(&self, replica: &ReplicaId) -> bool {
        self.connected.contains_key(replica) || self.failed.contains_key(replica)
    }

    /// The reason why a replica has no session, or `no_answer` if it has given none.
    fn failure_or(&self, replica: ReplicaId, no_answer: &str) -> String {
        self.failed.get(&replica).cloned().unwrap_or_else(|| no_answer.to_owned())
    }
}

/// The replica whose content wins where the replicas may differ (safety rule 15).
fn choose_authority(
    plan: &VolumeStartParams,
    members: &BTreeSet<ReplicaId>,
    sessions: &InitialSessions,
) -> Result<ReplicaId, VolumeStartError> {
    // Every in-sync replica has all acknowledged writes. The log's choice is preferred, so that two starts choose the
    // same one.
    if members.contains(&plan.authoritative_replica) && sessions.connected.contains_key(&plan.authoritative_replica) {
        return Ok(plan.authoritative_replica);
    }
    if let Some(member) = members.iter().find(|member| sessions.connected.contains_key(member)) {
        return Ok(*member);
    }

    let reason = members.iter().map(|member| (*member, sessions.failure_or(*member, "timed out"))).collect();
    Err(VolumeStartError::NoReplica { volume: plan.name.clone(), reason })
}

/// The data that each replica lacks, as far as is known. For an unreachable replica outside the set this omits what
/// only its own log knows; it is asked before anything is copied to it.
fn initial_resync_plan(
    plan: &VolumeStartParams,
    replicas: &BTreeSet<ReplicaId>,
    (version, members): (u64, &BTreeSet<ReplicaId>),
    authority: ReplicaId,
    connected: &BTreeMap<ReplicaId, ConnectedReplica>,
) -> Result<pollux_mirror::ResyncPlan, VolumeTakeoverError> {
    let mut dirty_maps: BTreeMap<_, _> =
        connected.iter().map(|(id, session)| (*id, session.dirty_map.clone())).collect();
    for outside in replicas.difference(members) {
        dirty_maps.entry(*outside).or_default();
    }

    let handover = match &plan.handover {
        Some(handover) if handover.epoch.is_none() => handover,
        // The guest boots, or resumes from an epoch. Either way the other replicas follow the authority.
        Some(_) | None => return Ok(plan_resync(plan.size, replicas, members, authority, &dirty_maps)),
    };

    // A paused guest must not continue on a disk that another has written to since (safety rule 17). Under the next
    // generation only this guest can have written. A restarted daemon knows only that its replica was opened then,
    // perhaps by an earlier attempt to resume this guest.
    let others_could_write = handover.written_generation.is_some_and(|under| plan.generation > under.next());
    if others_could_write && connected.values().any(|session| session.written_generation > handover.written_generation)
    {
        return Err(VolumeTakeoverError::StaleGuest);
    }

    // A replica for which the previous writer names no boot ID counts as rebooted, too.
    let mut rebooted = BTreeSet::new();
    for (id, session) in connected {
        if handover.boot_ids.get(id) != Some(&session.boot_id) {
            rebooted.insert(*id);
        }
    }

    // A seal is valid for the next generation. It stays valid if the target handed the guest back without writing.
    let seal = handover.seal.as_ref();
    let generation = match seal {
        Some(seal) if plan.generation > seal.generation && is_unwritten_since(seal.generation, members, connected) => {
            seal.generation.next()
        }
        Some(_) | None => plan.generation,
    };
    take_over((plan.size, generation), replicas, (version, members), authority, seal, &rebooted, &dirty_maps)
}

/// True if every reachable member reports that no guest has written to it under a later generation.
fn is_unwritten_since(
    generation: Generation,
    members: &BTreeSet<ReplicaId>,
    connected: &BTreeMap<ReplicaId, ConnectedReplica>,
) -> bool {
    let mut sessions = members.iter().filter_map(|member| connected.get(member));
    sessions.all(|session| session.written_generation.is_some_and(|written| written <= generation))
}

/// Opens a session with the replica that is rolled back to an epoch. It waits for no other replica: their hosts may be
/// dead, and they all have to follow this one.
async fn connect_only(
    authority: ReplicaId,
    connector: &dyn ReplicaConnector,
    replicas: &BTreeSet<ReplicaId>,
) -> InitialSessions {
    let only = BTreeSet::from([authority]);
    let mut sessions = connect_all(&only, connector, &only).await;
    for other in replicas.difference(&only) {
        sessions.failed.insert(*other, ROLLBACK_REASON.to_owned());
    }
    sessions
}

/// Opens sessions with all replicas that answer in time.
async fn connect_all(
    replicas: &BTreeSet<ReplicaId>,
    connector: &dyn ReplicaConnector,
    members: &BTreeSet<ReplicaId>,
) -> InitialSessions {
    let open = |&id: &ReplicaId| {
        let opening = connector.open(id);
        async move { (id, opening.await) }
    };
    let mut opening: FuturesUnordered<_> = replicas.iter().map(open).collect();

    let mut sessions = InitialSessions::default();
    let mut until = Instant::now() + FIRST_REPLICA_TIMEOUT;
    loop {
        let next = tokio::time::timeout_at(until, opening.next()).await;
        let Ok(Some((id, opened))) = next else { return sessions };
        match opened {
            Ok(session) => {
                // One member is enough to start, so the others get less time.
                if members.contains(&id) {
                    until = until.min(Instant::now() + OTHER_REPLICAS_TIMEOUT);
                }
                sessions.connected.insert(id, session);
            }
            Err(reason) => {
                sessions.failed.insert(id, reason.to_string());
            }
        }
        // Replicas outside the set are not waited for.
        if members.iter().all(|member| sessions.has_answered(member)) {
            return sessions;
        }
    }
}
