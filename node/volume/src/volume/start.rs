//! Brings a volume into use. First it has to learn the state of the replicas.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt as _},
};
use pollux_mirror::{Event, Grains, Limits, Marks, Mirror, Report, Unfit, reunite, take_over};
use pollux_wire::{
    fault::BoxError,
    id::{Generation, ReplicaId},
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::WatchStream;

use super::{
    IDLE_TICK_MS, TICK_MS, Volume,
    copies::Copying,
    handle::{Handover, VolumeHandle, VolumeStatus, WISHES_MAX},
    peers::Peers,
};
use crate::client::ReplicaClient;

/// Time to wait for further in-sync replicas once one has answered: those left out have to leave the set.
const OTHERS: Duration = Duration::from_secs(2);
/// Time to wait if none has answered.
const ANY: Duration = Duration::from_secs(10);
/// The reason why the others leave the set when a guest in lockstep continues on its secondary.
const NEWER: &str = "what it holds may be newer than the guest, which goes on as it was a moment ago";

/// The in-sync set, from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// Rises with each entry about the set.
    pub version: u64,
    /// The in-sync replicas.
    pub members: BTreeSet<ReplicaId>,
    /// All replicas of the volume that are made.
    pub replicas: BTreeSet<ReplicaId>,
    /// Replicas that are to be removed once the set can do without them.
    pub going: BTreeSet<ReplicaId>,
}

/// A change of the set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetChange {
    /// Take a replica out of the set.
    Leave {
        /// The replica.
        replica: ReplicaId,
        /// The version of the set that the writer knows.
        version: u64,
        /// The reason, for people.
        why: String,
    },
    /// Take a replica into the set.
    Join {
        /// The replica.
        replica: ReplicaId,
        /// The version of the set that the writer knows.
        version: u64,
    },
}

/// A new session with a replica, at the caller's generation.
pub struct Reached {
    /// The session.
    pub client: Box<dyn ReplicaClient>,
    /// The marks in its log.
    pub report: Marks,
    /// The boot id of its host.
    pub boot: String,
    /// The highest generation under which a guest may have written to it, if its node says so.
    pub written: Option<Generation>,
}

/// The services that a volume needs from its node: sessions with replicas, at one generation, and access to the log.
pub trait ReplicaConnector: Send + Sync + 'static {
    /// Opens a session with a replica. Has a time limit of its own.
    fn open(&self, replica: ReplicaId) -> BoxFuture<'static, Result<Reached, BoxError>>;

    /// Proposes a change of the set until the log answers. The set shows the result.
    fn change(&self, change: SetChange) -> BoxFuture<'static, ()>;

    /// Waits until some of `bytes` may be copied to replicas on other nodes. Returns their number.
    fn may_send(&self, bytes: u64) -> BoxFuture<'static, u64>;
}

/// The parameters for bringing a volume into use.
pub struct Plan {
    /// Its name, for logs.
    pub name: String,
    /// Its size, in bytes.
    pub size: u64,
    /// The generation at which it is used.
    pub generation: Generation,
    /// The information from the previous user of a live guest's volume; `None`: the guest is being started.
    pub handover: Option<Handover>,
    /// The replica whose content counts, if it can be reached. For a guest that continues from an epoch it is the only
    /// choice, and [`ReplicaConnector::open`] has it rolled back.
    pub authority: ReplicaId,
    /// Replicas to read from, the nearest first.
    pub prefer: Vec<ReplicaId>,
    /// The limits of the mirror.
    pub limits: Limits,
}

/// The reason why a volume cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No replica that has all acknowledged writes can be reached.
    #[error("no replica of volume {volume} that has everything can be reached: {}", listed(.why))]
    NoReplica {
        /// The volume.
        volume: String,
        /// The reason for each in-sync replica.
        why: Vec<(ReplicaId, String)>,
    },
    /// The guest is live, and writes that it had not flushed are lost, or may be.
    #[error("volume {volume}: {source}")]
    Unfit {
        /// The volume.
        volume: String,
        /// The cause.
        source: Unfit,
    },
}

fn listed(why: &[(ReplicaId, String)]) -> String {
    let one = |(replica, why): &(ReplicaId, String)| format!("{replica}: {why}");
    why.iter().map(one).collect::<Vec<_>>().join("; ")
}

impl Volume {
    /// Opens sessions with the replicas that can be reached, learns what each of them lacks, and begins.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(
        plan: Plan,
        connector: Arc<dyn ReplicaConnector>,
        mut set: watch::Receiver<Set>,
    ) -> Result<(Self, VolumeHandle), StartError> {
        let Set { version, members, replicas, going } = set.borrow_and_update().clone();
        let as_of_an_epoch = plan.handover.as_ref().is_some_and(|handover| handover.epoch.is_some());
        let (mut reached, failed) = if as_of_an_epoch {
            // Waits for no other replica: their hosts may be dead, and they all have to follow this one.
            let only = BTreeSet::from([plan.authority]);
            let (reached, mut failed) = reach(&only, &*connector, &only).await;
            failed.extend(replicas.difference(&only).map(|other| (*other, NEWER.to_owned())));
            (reached, failed)
        } else {
            reach(&replicas, &*connector, &members).await
        };
        let with_everything: BTreeSet<ReplicaId> =
            members.iter().copied().filter(|member| reached.contains_key(member)).collect();
        // Every in-sync replica has all acknowledged writes. The log's choice is preferred, so that two starts choose
        // the same one.
        let authority = if with_everything.contains(&plan.authority) {
            plan.authority
        } else {
            let missing = |member: &ReplicaId| {
                (*member, failed.get(member).cloned().unwrap_or_else(|| "no answer in time".to_owned()))
            };
            *with_everything.first().ok_or_else(|| StartError::NoReplica {
                volume: plan.name.clone(),
                why: members.iter().map(missing).collect(),
            })?
        };
        let reports: BTreeMap<ReplicaId, Report> =
            reached.iter().map(|(id, reached)| (*id, reached.report.clone())).collect();
        let lacks = lacks_at_first(&plan, &replicas, (version, &members), authority, &reached, &reports)
            .map_err(|source| StartError::Unfit { volume: plan.name.clone(), source })?;
        let mirror = Mirror::new(
            plan.size,
            plan.limits,
            (version, members.clone()),
            lacks.lacks.clone(),
            &lacks.active,
            plan.prefer.clone(),
        );
        let (send, wishes) = mpsc::channel(WISHES_MAX);
        let (status, seen) = watch::channel(VolumeStatus::default());
        let mut volume = Self {
            name: plan.name,
            size: plan.size,
            generation: plan.generation,
            mirror,
            peers: Peers::new(connector, &replicas),
            set: WatchStream::from_changes(set),
            wishes,
            status,
            copying: Copying::new(),
            comparing: None,
            growing: None,
            open: BTreeMap::new(),
            flushes: BTreeMap::new(),
            last_request: 0,
            reads: BTreeMap::new(),
            read: BTreeMap::new(),
            heard: Vec::new(),
            todo: VecDeque::new(),
            done: Vec::new(),
            began: Instant::now(),
            tick: Box::pin(sleep_until(Instant::now() + Duration::from_millis(TICK_MS.min(IDLE_TICK_MS)))),
            ticked: 0,
            latest: None,
            released: BTreeSet::new(),
            handing_over: None,
            taking_back: None,
            settled: None,
            finishing: None,
            over: None,
            given_up: false,
            trouble: None,
        };
        for (id, boot) in plan.handover.into_iter().flat_map(|handover| handover.boots) {
            if !reached.contains_key(&id) && replicas.contains(&id) {
                volume.peers.booted(id, boot);
            }
        }
        for (id, why) in &failed {
            volume.peers.note(*id, why);
        }
        for id in &replicas {
            let whole = lacks.lacks.get(id).is_some_and(Grains::is_empty);
            match reached.remove(id) {
                Some(Reached { client, boot, .. }) if members.contains(id) && whole => {
                    volume.peers.attach(*id, client, boot);
                }
                // It leaves the set, or is outside: it gets a session when it catches up.
                Some(_) => {}
                None if members.contains(id) => {
                    let why = failed.get(id).cloned().unwrap_or_else(|| "it cannot be reached".to_owned());
                    volume.todo.push_back(Event::Lost { replica: *id, why });
                }
                None => {}
            }
        }
        volume.todo.extend(lacks.gone.iter().map(|gone| Event::Removed { replica: *gone }));
        volume.todo.extend(going.into_iter().map(|replica| Event::Release { replica }));
        volume.publish();
        Ok((volume, VolumeHandle { generation: plan.generation, wishes: send, status: seen }))
    }
}

/// The data that each replica lacks, as far as is known. For an unreachable replica outside the set this omits what
/// only its own log knows; it is asked before anything is copied to it.
fn lacks_at_first(
    plan: &Plan,
    replicas: &BTreeSet<ReplicaId>,
    (version, members): (u64, &BTreeSet<ReplicaId>),
    authority: ReplicaId,
    reached: &BTreeMap<ReplicaId, Reached>,
    reports: &BTreeMap<ReplicaId, Report>,
) -> Result<pollux_mirror::Plan, Unfit> {
    let mut all = reports.clone();
    for outside in replicas.difference(members) {
        all.entry(*outside).or_default();
    }
    let Some(handover) = plan.handover.as_ref().filter(|handover| handover.epoch.is_none()) else {
        return Ok(reunite(plan.size, replicas, members, authority, &all));
    };
    let newer = |reached: &Reached| reached.written > handover.under;
    // Under the next generation only this guest can have written. A restarted daemon knows no more than that its replica
    // was opened then, perhaps by an earlier attempt to go on with this guest.
    let others_wrote = handover.under.is_some_and(|under| plan.generation > under.next());
    if others_wrote && reached.values().any(newer) {
        return Err(Unfit::Newer);
    }
    let forgot = |(id, reached): (&ReplicaId, &Reached)| handover.boots.get(id) != Some(&reached.boot);
    let forgot = reached.iter().filter(|it| forgot(*it)).map(|(id, _)| *id);
    // A target that gave the guest back without having written leaves a seal as good as it was.
    let seal = handover.seal.as_ref();
    let untouched = |since: Generation| {
        let members = members.iter().filter_map(|member| reached.get(member));
        plan.generation > since && members.map(|it| it.written).all(|written| written.is_some_and(|it| it <= since))
    };
    let holds = seal.map(|seal| seal.generation).filter(|since| untouched(*since));
    take_over(
        (plan.size, holds.map_or(plan.generation, Generation::next)),
        replicas,
        (version, members),
        authority,
        seal,
        &forgot.collect(),
        &all,
    )
}

/// Opens sessions with all replicas that answer in time. Returns the reasons for the others.
async fn reach(
    replicas: &BTreeSet<ReplicaId>,
    connector: &dyn ReplicaConnector,
    members: &BTreeSet<ReplicaId>,
) -> (BTreeMap<ReplicaId, Reached>, BTreeMap<ReplicaId, String>) {
    let open = |id: &ReplicaId| {
        let (id, opening) = (*id, connector.open(*id));
        async move { (id, opening.await) }
    };
    let mut opening: FuturesUnordered<_> = replicas.iter().map(open).collect();
    let (mut reached, mut failed) = (BTreeMap::new(), BTreeMap::new());
    let mut until = Instant::now() + ANY;
    loop {
        let next = tokio::time::timeout_at(until, opening.next()).await;
        let Ok(Some((id, opened))) = next else { return (reached, failed) };
        match opened {
            Ok(it) => {
                if members.contains(&id) {
                    until = until.min(Instant::now() + OTHERS);
                }
                reached.insert(id, it);
            }
            Err(why) => drop(failed.insert(id, why.to_string())),
        }
        // Replicas outside the set are not waited for.
        if members.iter().all(|member| reached.contains_key(member) || failed.contains_key(member)) {
            return (reached, failed);
        }
    }
}
