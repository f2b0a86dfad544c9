//! The storage of this node: its pools, the replicas in them, and the volumes of the VMs that run here.
//!
//! The daemon starts [`Volumes`] once its incarnation is committed and a linearizable read has shown that the state is
//! current. From then on it is level-triggered like everything else: it makes this node's pools match the applied state
//! ([`tend`]). It admits sessions of other nodes according to the right to write in that state ([`door`]), and connects
//! the volumes in use with their replicas and the log ([`connector`]). It ends with the daemon, after the VMs.
//!
//! ```text
//!   applied log --> tend ----> POOL/volume-N-replica-M      made, removed, grown
//!   other nodes --> door ----> ReplicaRegistry
//!   VMs here -----> open ----> Volume --> connector --> ReplicaRegistry here, Remote elsewhere
//! ```
//!
//! **In:** the applied log, sessions of other nodes, and volumes that VMs, imports and snapshots ask for. **Out:**
//! replicas on disk, proposals about this node's own replicas, and what is known of pools and comparisons.
//!
//! It must never depend on the daemon, the API's server or the command line: those ask it, and it does not know who asks.

mod claim;
mod clones;
mod connector;
mod device;
mod door;
mod hold;
mod lives;
mod origin;
mod places;
mod pools;
mod rewind;
mod scrub;
mod steward;
mod tend;
mod turns;
mod usage;
mod verify;

use std::{
    collections::{BTreeSet, HashMap},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use pollux_agent::{Minter, WallClock, host::Disks};
use pollux_disk::Harm;
use pollux_link::{Endpoint, Peer, RecvStream, SendStream};
use pollux_mirror::Limits;
use pollux_raft::{Consensus, View as Applied};
use pollux_replication::{Budget, GuestError};
use pollux_state::{
    ClusterState,
    id::{Generation, NodeId, Owner, PoolId, ReplicaId, VmId, VolumeId},
};
use pollux_volume::{Handover, Plan, ReplicaRegistry, Set, StartError, Volume, VolumeHandle, VolumeStatus};
use tokio::{sync::watch, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{connector::VolumeConnector, pools::Pools, scrub::Scrubs, turns::Turns, usage::Shared};

pub use clones::CloneError;
pub use device::DeviceFault;
pub use hold::{Held, HoldError};
pub use pools::PoolFault;
pub use scrub::{Compared, Differing, ScrubSettings};
pub use usage::{PoolUsage, Space};
pub use verify::{Unverified, Verified, VerifyStep};

/// Maximum time for which a replica may lag behind another one before it leaves the in-sync set, in milliseconds. The
/// guest's writes may stall for as long when a host dies. Disks may take longer to sync on a bad day; that costs no
/// more than copying the writes that the replica missed.
const LAG_MS: u64 = 2_000;
/// The same for a guest in lockstep, which is silent for as long. No longer than the silence after which its secondary counts as lost.
const LOCKSTEP_LAG_MS: u64 = 1_000;
/// Interval at which a replica that leaves is tried again while a guest's secondary might need it, in milliseconds:
/// about an epoch.
const EPOCH_MS: u64 = 50;

/// Maximum time to wait until this node has applied an entry that somebody else knows, in milliseconds.
const CATCH_UP_MS_MAX: u64 = 2_000;
/// Maximum time to close the pools, in milliseconds.
const CLOSE_MS_MAX: u64 = 5_000;

/// See the module's text. Clones share everything.
#[derive(Clone)]
pub struct Volumes(Arc<Inner>);

struct Inner {
    me: Owner,
    cluster: String,
    consensus: Consensus,
    endpoint: Endpoint,
    registry: ReplicaRegistry,
    pools: Arc<Pools>,
    minter: Minter,
    wall: WallClock,
    /// The volumes in use here.
    in_use: Mutex<HashMap<VolumeId, VolumeHandle>>,
    /// Volumes that this node holds to copy or compare their replicas.
    cared: Mutex<BTreeSet<VolumeId>>,
    bulk: Arc<Budget>,
    /// Space that replicas share with each other, by pool.
    shared: Mutex<HashMap<PoolId, Shared>>,
    pins: Mutex<clones::Pins>,
    /// Turns for comparing the replicas of a volume.
    turns: Turns,
    /// The results of comparisons, and the slow comparison in the background.
    scrubs: Scrubs,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

/// Services and settings for [`Volumes`], from the daemon.
pub struct Needs {
    /// This incarnation of this node's daemon.
    pub me: Owner,
    /// The cluster's identity, which is in the marks of its pools.
    pub cluster: String,
    /// The log.
    pub consensus: Consensus,
    /// The connections to other nodes.
    pub endpoint: Endpoint,
    /// The boot id of this host.
    pub boot: String,
    /// The directory in which the block devices of pools are mounted.
    pub mounts: PathBuf,
    /// The bandwidth for copying, shared with all other bulk work.
    pub bulk: Arc<Budget>,
    /// Speed and frequency of scrubs.
    pub scrub: ScrubSettings,
    /// The daemon's wall clock.
    pub wall: WallClock,
}

/// The name of a replica in its pool.
fn name_of(volume: VolumeId, replica: ReplicaId) -> String {
    format!("{volume}-{replica}")
}

/// The replica with this name; `None`: it is not a replica's name.
fn named(name: &str) -> Option<ReplicaId> {
    let (_, number) = name.strip_prefix("volume-")?.split_once("-replica-")?;
    let replica = ReplicaId(number.parse().ok()?);
    // Only the exact form that `name_of` writes.
    name.ends_with(&format!("-{replica}")).then_some(replica)
}

impl Volumes {
    /// Starts tending this node's pools. The state that this node has applied must be current.
    #[must_use]
    pub fn start(needs: Needs) -> Self {
        let Needs { me, cluster, consensus, endpoint, boot, mounts, bulk, scrub, wall } = needs;
        let inner = Inner {
            me,
            pools: Arc::new(Pools::new(cluster.clone(), me.node, mounts)),
            cluster,
            consensus,
            endpoint,
            registry: ReplicaRegistry::new(boot),
            minter: Minter::random(),
            wall: wall.clone(),
            in_use: Mutex::default(),
            cared: Mutex::default(),
            bulk,
            shared: Mutex::default(),
            pins: Mutex::default(),
            turns: Turns::default(),
            scrubs: Scrubs::new(scrub, wall),
            tasks: TaskTracker::new(),
            cancel: CancellationToken::new(),
        };
        let volumes = Self(Arc::new(inner));
        volumes.spawn(volumes.clone().tend());
        volumes.spawn(volumes.clone().care());
        volumes
    }

    /// Serves a session that another node has opened with a replica of this one.
    pub async fn session(&self, peer: Peer, header: &bytes::Bytes, send: SendStream, recv: RecvStream) {
        let serving = pollux_volume::serve(&self.0.registry, self, &peer, header, send, recv);
        if let Some(end) = self.0.cancel.run_until_cancelled(serving).await {
            tracing::info!(peer = %peer.node, %end, "the connection from another node to a replica on this node has ended");
        }
    }

    /// The status of a volume that is in use here.
    #[must_use]
    pub fn status(&self, volume: VolumeId) -> Option<VolumeStatus> {
        self.handle(volume).map(|handle| handle.status().borrow().clone())
    }

    /// A volume that is in use here.
    fn handle(&self, volume: VolumeId) -> Option<VolumeHandle> {
        let in_use = self.0.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.get(&volume).filter(|handle| handle.is_in_use()).cloned()
    }

    /// Closes all replicas and waits until they are closed. Call this after the VMs have ended.
    pub async fn shutdown(&self) {
        self.0.cancel.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
        self.0.registry.close().await;
        let pins = std::mem::take(&mut *self.pins());
        let (pools, (closed, over)) = (Arc::clone(&self.0.pools), tokio::sync::oneshot::channel());
        // Hanging storage must not keep the daemon from ending, and the runtime does not wait for such a thread.
        let closing = std::thread::Builder::new().name("pools".into()).spawn(move || {
            drop(pins);
            pools.close();
            // The caller may have stopped waiting.
            let _ = closed.send(());
        });
        let within = Duration::from_millis(CLOSE_MS_MAX);
        if closing.is_err() || tokio::time::timeout(within, over).await.is_err() {
            tracing::warn!("pools were not closed within {CLOSE_MS_MAX} ms; their storage may be hanging");
        }
    }

    /// Has the pools of this node be full, fail or be slow on purpose, until a deadline. Returns their number.
    pub fn disturb(&self, harm: Harm, until: Instant) -> usize {
        let pools = self.0.pools.in_use();
        pools.iter().for_each(|pool| pool.faults().begin(harm, until));
        pools.len()
    }

    /// Ends that before its time.
    pub fn calm(&self) {
        self.0.pools.in_use().iter().for_each(|pool| pool.faults().end());
    }

    fn state(&self) -> Arc<ClusterState> {
        self.0.consensus.watch().borrow().state.clone()
    }

    /// Waits until the applied state satisfies `known`, since somebody else may have learnt of an entry before this
    /// node. After a time limit, returns the state as it is.
    async fn caught_up(&self, known: impl Fn(&ClusterState) -> bool) -> Arc<ClusterState> {
        let mut applied = self.0.consensus.watch();
        let seen = applied.wait_for(|view| known(&view.state));
        // A condition that does not hold by then counts as false.
        let _ = tokio::time::timeout(Duration::from_millis(CATCH_UP_MS_MAX), seen).await;
        self.state()
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.tasks.spawn(self.0.cancel.clone().run_until_cancelled_owned(work));
    }

    /// Brings a volume into use, by the right that `state` gives this node.
    async fn begin(
        &self,
        state: &ClusterState,
        it: &pollux_state::volume::Volume,
        handover: Option<Handover>,
        limits: Limits,
    ) -> Result<(Volume, VolumeHandle), StartError> {
        let (id, generation, size) = (it.id, it.generation, it.stored_bytes());
        let here = |replica: &ReplicaId| state.node_of_replica(it, *replica) == Some(self.0.me.node);
        let prefer: Vec<ReplicaId> = it.replicas.keys().copied().filter(here).collect();
        let said = handover.as_ref().filter(|said| said.epoch.is_some());
        let epoch = said.and_then(|said| said.epoch);
        let mut authorities = said.map_or_else(|| vec![it.authority], |said| steward::as_of_epoch(it, &prefer, said));
        let (started, handle) = loop {
            let Some(authority) = authorities.first().copied() else {
                let why = "it does not know the last epoch of its guest in lockstep";
                let why = it.set.iter().map(|replica| (*replica, why.to_owned())).collect();
                return Err(StartError::NoReplica { volume: it.name.clone(), why });
            };
            let (name, handover, prefer) = (it.name.clone(), handover.clone(), prefer.clone());
            let plan = Plan { name, size, generation, handover, authority, prefer, limits };
            let set = self.follow(id, generation, set_of(it));
            let connector = VolumeConnector { volumes: self.clone(), volume: id, generation, size, epoch };
            match Volume::start(plan, Arc::new(connector), set).await {
                Ok(started) => break started,
                Err(error) if authorities.len() > 1 => {
                    tracing::warn!(volume = it.name, %authority, %error, "trying another replica");
                    authorities.remove(0);
                }
                Err(error) => return Err(error),
            }
        };
        let mut in_use = self.0.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.retain(|_, handle| handle.is_in_use());
        in_use.insert(id, handle.clone());
        drop(in_use);
        self.spawn(self.clone().steward(id, generation, handle.clone()));
        self.spawn(self.clone().scrub(id, generation, handle.clone()));
        Ok((started, handle))
    }

    /// Follows the volume's set in the log, for as long as the right to write under `generation` lasts and the receiver
    /// exists.
    fn follow(&self, volume: VolumeId, generation: Generation, now: Set) -> watch::Receiver<Set> {
        let (send, set) = watch::channel(now);
        let mut applied = self.0.consensus.watch();
        let volumes = self.clone();
        self.spawn(async move {
            loop {
                let state = applied.borrow_and_update().state.clone();
                // Another writer has taken over: requests of the old generation will be refused.
                let Some(it) = state.volumes.get(&volume).filter(|it| it.generation == generation) else { return };
                let (mut going, mut left) = steward::going(&state, it, volumes.0.wall.now());
                if going.iter().any(|replica| volumes.a_secondary_needs(&state, it, *replica)) {
                    (going, left) = (BTreeSet::new(), Some(Duration::from_millis(EPOCH_MS)));
                }
                let seen = Set { going, ..set_of(it) };
                send.send_if_modified(|set| {
                    let newer = seen != *set;
                    if newer {
                        *set = seen;
                    }
                    newer
                });
                let over = async {
                    match left {
                        Some(left) => tokio::time::sleep(left).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    changed = applied.changed() => if changed.is_err() { return },
                    () = over => {}
                    () = send.closed() => return,
                }
            }
        });
        set
    }
}

impl Volumes {
    /// True if the secondary of a guest in lockstep might still go on with a replica, although its node has another one
    /// that is in sync: the guest's next epochs change over to that.
    fn a_secondary_needs(&self, state: &ClusterState, it: &pollux_state::volume::Volume, replica: ReplicaId) -> bool {
        let node = state.node_of_replica(it, replica);
        let another = it.set.iter().any(|other| *other != replica && state.node_of_replica(it, *other) == node);
        another && self.status(it.id).is_some_and(|status| status.undoing.contains(&replica))
    }
}

/// Waits for the next decision of the log, for at most `within`. `false`: there will be no more decisions.
async fn news(applied: &mut watch::Receiver<Applied>, within: Option<Duration>) -> bool {
    match within {
        Some(within) => tokio::time::timeout(within, applied.changed()).await.unwrap_or(Ok(())).is_ok(),
        None => applied.changed().await.is_ok(),
    }
}

fn set_of(volume: &pollux_state::volume::Volume) -> Set {
    let made = volume.replicas.iter().filter(|(_, replica)| replica.made);
    Set {
        version: volume.version,
        members: volume.set.clone(),
        replicas: made.map(|(id, _)| *id).collect(),
        going: BTreeSet::new(),
    }
}

#[async_trait]
impl Disks for Volumes {
    fn name(&self, volume: VolumeId) -> Option<String> {
        self.state().volumes.get(&volume).map(|volume| volume.name.clone())
    }

    fn size(&self, volume: VolumeId) -> Result<u64, GuestError> {
        let state = self.state();
        state.volumes.get(&volume).map(|volume| volume.size).ok_or_else(|| unknown(volume))
    }

    fn replicas_on(&self, volume: VolumeId, node: NodeId) -> Vec<ReplicaId> {
        let (state, now) = (self.state(), self.0.wall.now());
        let volume = state.volumes.get(&volume);
        volume.map(|volume| steward::for_secondary(&state, volume, node, now)).unwrap_or_default()
    }

    fn serial(&self, volume: VolumeId) -> String {
        self.state().volumes.get(&volume).map_or_else(|| volume.to_string(), |volume| volume.serial())
    }

    async fn rewind(&self, vm: VmId, generation: Generation, volumes: &[(VolumeId, Handover)]) {
        let state = self.caught_up(|state| state.vms.get(&vm).is_none_or(|vm| vm.generation >= generation)).await;
        if state.vms.get(&vm).is_some_and(|vm| vm.generation == generation) {
            self.commit_rewind(&state, volumes).await;
        }
    }

    async fn open(
        &self,
        vm: VmId,
        generation: Generation,
        volume: VolumeId,
        handover: Option<Handover>,
    ) -> Result<(Volume, VolumeHandle), GuestError> {
        let state = self.caught_up(|state| state.vms.get(&vm).is_none_or(|vm| vm.generation >= generation)).await;
        let it = state.volumes.get(&volume).ok_or_else(|| unknown(volume))?;
        let has_right = state.vms.get(&vm).is_some_and(|vm| vm.generation == generation);
        if !has_right || it.user != Some(vm) || state.writer(it) != Some(self.0.me) {
            return Err(GuestError(format!("volume {} is not this VM's to write here any more", it.name)));
        }
        let limits = Limits { lag_ms: LAG_MS, lockstep_lag_ms: LOCKSTEP_LAG_MS, ..Limits::default() };
        self.begin(&state, it, handover, limits).await.map_err(|error| GuestError(error.to_string()))
    }
}

fn unknown(volume: VolumeId) -> GuestError {
    GuestError(format!("{volume} is not in the cluster any more"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_found_by_its_name_and_nothing_else_is() {
        let name = name_of(VolumeId(7), ReplicaId(12));
        assert_eq!(named(&name), Some(ReplicaId(12)));
        for other in ["lost+found", "volume-7", "volume-7-replica-", "volume-7-replica-012", "volume-7-replica-12.old"]
        {
            assert_eq!(named(other), None, "{other}");
        }
    }
}
