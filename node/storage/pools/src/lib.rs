//! This node's storage: its pools, their replicas, and the volumes of the VMs that run here.
//!
//! The daemon starts [`NodeStorage`] once its incarnation is committed and a linearizable read has shown that the state
//! is current. From then on it is level-triggered: it reconciles this node's pools with the applied state
//! ([`reconcile`]), and watches their storage ([`pool_monitor`]). It admits sessions from the writer named in that
//! state ([`session_admission`]), and connects running volumes to their replicas and the log ([`volume_connector`]). It
//! is the gateway of some replicas in shared pools ([`shared`]). It stops with the daemon, after the VMs.
//!
//! ```text
//!   applied log --> reconcile --> POOL/volume-N-replica-M      created, removed, grown
//!   other nodes --> admission --> ReplicaRegistry
//!   local VMs ----> open -------> Volume --> connector --> ReplicaRegistry, or a remote replica
//! ```
//!
//! **In:** the applied log, sessions of other nodes, and requests for volumes from VMs, imports and snapshots. **Out:**
//! replicas on disk, proposals about this node's replicas, pool usage and comparison results.
//!
//! It must never depend on its callers: the daemon, the API server or the command line.

mod block_device_pools;
mod claim_directory;
mod clones;
mod compare_locks;
mod device_owner_node;
mod failure_counts;
mod idle_volume_hold;
mod incarnations;
mod local_pools;
mod pool_health;
mod pool_monitor;
mod pool_name_locks;
mod pool_tasks;
mod pool_thread;
mod reconcile;
mod recycle_bin;
mod restore;
mod scratch;
mod scrub;
mod session_admission;
mod shared;
mod storage_migration;
mod takeover_rollback;
mod usage;
mod verify_replicas;
mod volume_connector;
mod volume_watch;

use std::{
    collections::{BTreeSet, HashMap},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use pollux_disk::{InjectedIoFault, IoEngineKind};
use pollux_link::{BandwidthBudget, QuicEndpoint, RecvStream, SendStream, VerifiedPeer};
use pollux_mirror::MirrorLimits;
use pollux_raft::Consensus;
use pollux_stamps::{IdGenerator, WallClock};
use pollux_state::{
    ClusterState,
    changes::Baseline,
    id::{Generation, NodeId, Owner, PoolId, ReplicaId, VmId, VolumeId},
};
use pollux_volume::{
    InSyncSet, ReplicaRegistry, Volume, VolumeHandle, VolumeHandover, VolumeProvider, VolumeStartError,
    VolumeStartParams, VolumeStatus, VolumeUnavailable,
};
use tokio::{sync::watch, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    compare_locks::ReplicaCompareLocks,
    failure_counts::PoolFailureCounts,
    local_pools::LocalPools,
    scrub::ScrubTracker,
    usage::ReflinkSharedSpace,
    volume_connector::VolumeConnector,
    volume_watch::{VolumeWatch, VolumeWatchers},
};

pub use block_device_pools::PoolDeviceError;
pub use clones::ReplicaCloneError;
pub use idle_volume_hold::{HeldIdleVolume, VolumeHoldError};
pub use local_pools::PoolOpenError;
pub use pollux_nfs::NfsError;
pub use pollux_rbd::run_worker as run_rbd_worker;
pub use restore::RestoreSource;
pub use scrub::{ReplicaComparisonSummary, ReplicaMismatchSummary, ScrubSettings};
pub use shared::{FenceTest, ForeignImage, PoolKeySource, RBD_WORKER_ARGUMENT, SharedPoolError};
pub use usage::{PoolCapacity, PoolUsage};
pub use verify_replicas::{VolumeVerifyError, VolumeVerifyResult, VolumeVerifyStep};

/// Maximum time for which a replica may lag behind another one before it leaves the in-sync set, in milliseconds. The
/// guest's writes may stall for as long when a host dies. Disks may take longer to sync on a bad day; that costs no
/// more than copying the writes that the replica missed.
const LAG_MS: u64 = 2_000;
/// The same for a lockstep guest, whose output stalls for as long. At most the timeout after which its secondary counts
/// as lost.
const LOCKSTEP_LAG_MS: u64 = 1_000;
/// Interval at which a replica that leaves is tried again while a guest's secondary might need it, in milliseconds:
/// about an epoch.
const EPOCH_MS: u64 = 50;

/// Maximum time to wait until this node has applied an entry that somebody else knows, in milliseconds.
const CATCH_UP_MS_MAX: u64 = 2_000;
/// Interval at which idle volumes are checked for work, whether or not the state has changed.
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time to close the pools, in milliseconds.
const CLOSE_MS_MAX: u64 = 5_000;

const _: () = assert!(
    pollux_mirror::UNDO_BYTES_MAX <= pollux_state::limits::UNDO_MIB_MAX << 20,
    "a pair's share of the memory budget covers its undo data"
);

/// Manages this node's pools, replicas and running volumes. Clones share everything.
#[derive(Clone)]
pub struct NodeStorage {
    inner: Arc<NodeStorageInner>,
}

struct NodeStorageInner {
    me: Owner,
    cluster: String,
    consensus: Consensus,
    endpoint: QuicEndpoint,
    registry: ReplicaRegistry,
    engine: IoEngineKind,
    pools: Arc<LocalPools>,
    shared_clients: shared::ClientCache,
    gateways: shared::Gateways,
    probes: shared::PoolProbes,
    minter: IdGenerator,
    wall: WallClock,
    /// The volumes in use here.
    in_use: Mutex<HashMap<VolumeId, VolumeHandle>>,
    /// Volumes that this node holds to copy or compare their replicas.
    maintained: Mutex<BTreeSet<VolumeId>>,
    bulk: Arc<BandwidthBudget>,
    backups: Arc<dyn RestoreSource>,
    fetch_slots: restore::FetchSlots,
    resync_slots: pollux_volume::ResyncSlots,
    /// Space that replicas share with each other, by pool.
    shared: Mutex<HashMap<PoolId, ReflinkSharedSpace>>,
    pins: Mutex<clones::SnapshotPins>,
    /// Serializes comparisons of each volume.
    compare_locks: ReplicaCompareLocks,
    /// The results of comparisons, and the slow comparison in the background.
    scrubs: ScrubTracker,
    /// Asks for all replicas to be checked, because a pool has lost some, or has failed.
    recheck: watch::Sender<()>,
    watchers: VolumeWatchers,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

/// Services and settings for [`NodeStorage`], from the daemon.
pub struct StorageDeps {
    /// This incarnation of this node's daemon.
    pub me: Owner,
    /// The cluster's identity, as stored in pool markers.
    pub cluster: String,
    /// The log.
    pub consensus: Consensus,
    /// The connections to other nodes.
    pub endpoint: QuicEndpoint,
    /// The boot id of this host.
    pub boot_id: String,
    /// The directory in which the block devices of pools are mounted.
    pub mounts_dir: PathBuf,
    /// The directory in which the failures of pools are counted.
    pub failure_counts_dir: PathBuf,
    /// The bandwidth for copying, shared with all other bulk work.
    pub bulk_bandwidth: Arc<BandwidthBudget>,
    /// The data for volumes that are being restored.
    pub backups: Arc<dyn RestoreSource>,
    /// This build of `pollux`, which is started for each open RBD image.
    pub program: PathBuf,
    /// The keys of the shared pools.
    pub pool_keys: Arc<dyn PoolKeySource>,
    /// Speed and frequency of scrubs.
    pub scrub: ScrubSettings,
    /// Replicas bypass the host's page cache.
    pub direct_io: bool,
    /// The daemon's wall clock.
    pub wall_clock: WallClock,
}

/// The name of a replica in its pool.
fn replica_name(volume: VolumeId, replica: ReplicaId) -> String {
    format!("{volume}-{replica}")
}

/// The replica with this name; `None`: it is not a replica's name.
fn parse_replica_name(name: &str) -> Option<ReplicaId> {
    let (_, number) = name.strip_prefix("volume-")?.split_once("-replica-")?;
    let replica = ReplicaId(number.parse().ok()?);
    // Only the exact form that `replica_name` writes.
    name.ends_with(&format!("-{replica}")).then_some(replica)
}

impl NodeStorage {
    /// Starts reconciling this node's pools. The applied state must be current.
    #[must_use]
    pub fn start(deps: StorageDeps) -> Self {
        let StorageDeps {
            me,
            cluster,
            consensus,
            endpoint,
            boot_id,
            mounts_dir,
            failure_counts_dir,
            bulk_bandwidth: bulk,
            backups,
            program,
            pool_keys,
            scrub,
            direct_io,
            wall_clock,
        } = deps;
        let inner = NodeStorageInner {
            me,
            pools: Arc::new(LocalPools::new(
                cluster.clone(),
                me.node,
                mounts_dir,
                PoolFailureCounts::new(failure_counts_dir),
            )),
            shared_clients: shared::ClientCache::new(me.node, program, pool_keys),
            gateways: shared::Gateways::default(),
            probes: shared::PoolProbes::default(),
            cluster,
            consensus,
            endpoint,
            registry: ReplicaRegistry::new(boot_id),
            engine: if direct_io { IoEngineKind::Direct } else { IoEngineKind::Best },
            minter: IdGenerator::random(),
            wall: wall_clock.clone(),
            in_use: Mutex::default(),
            maintained: Mutex::default(),
            bulk,
            backups,
            fetch_slots: restore::FetchSlots::default(),
            resync_slots: pollux_volume::ResyncSlots::default(),
            shared: Mutex::default(),
            pins: Mutex::default(),
            compare_locks: ReplicaCompareLocks::default(),
            scrubs: ScrubTracker::new(scrub, wall_clock),
            recheck: watch::Sender::new(()),
            watchers: VolumeWatchers::default(),
            tasks: TaskTracker::new(),
            cancel: CancellationToken::new(),
        };

        let storage = Self { inner: Arc::new(inner) };
        storage.spawn(storage.clone().run_pool_tasks());
        storage.spawn(storage.clone().follow_state());
        storage.spawn(storage.clone().purge_for_space());
        storage.spawn(release_idle_buffers());
        storage.spawn(storage.clone().forget_deleted());
        storage
    }

    /// Serves a session that another node has opened with a replica of this one.
    pub async fn serve_session(&self, peer: VerifiedPeer, header: &bytes::Bytes, send: SendStream, recv: RecvStream) {
        let serving = pollux_volume::serve(&self.inner.registry, self, &peer, header, send, recv);
        if let Some(end) = self.inner.cancel.run_until_cancelled(serving).await {
            tracing::info!(peer = %peer.node, %end, "a peer's session with a local replica has ended");
        }
    }

    /// Adds a stream for copies to such a session.
    pub fn accept_copy_stream(&self, peer: VerifiedPeer, header: &bytes::Bytes, send: SendStream, recv: RecvStream) {
        pollux_volume::accept_copy_stream(&self.inner.registry, &peer, header, send, recv);
    }

    /// The status of a volume that is in use here.
    #[must_use]
    pub fn status(&self, volume: VolumeId) -> Option<VolumeStatus> {
        self.handle(volume).map(|handle| handle.status().borrow().clone())
    }

    /// A volume that is in use here.
    #[must_use]
    pub fn handle(&self, volume: VolumeId) -> Option<VolumeHandle> {
        let in_use = self.inner.in_use.lock();
        in_use.get(&volume).filter(|handle| handle.is_in_use()).cloned()
    }

    /// This incarnation of this node's daemon.
    #[must_use]
    pub fn owner(&self) -> Owner {
        self.inner.me
    }

    /// The bandwidth for copying, which all bulk work of this node shares.
    #[must_use]
    pub fn bulk_bandwidth(&self) -> &BandwidthBudget {
        &self.inner.bulk
    }

    /// Closes all replicas and waits until they are closed. Call this after the VMs have ended.
    pub async fn shutdown(&self) {
        self.inner.cancel.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.registry.close().await;

        let pins = std::mem::take(&mut *self.inner.pins.lock());
        let pools = Arc::clone(&self.inner.pools);
        let (closed, over) = tokio::sync::oneshot::channel();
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

    /// Injects a fault into this node's pools until a deadline. Returns the number of pools.
    pub fn inject_fault(&self, fault: InjectedIoFault, until: Instant) -> usize {
        let pools = self.inner.pools.open_pools(|_| true);
        for pool in &pools {
            pool.faults().inject(fault, until);
        }
        pools.len()
    }

    /// Ends the injected fault early.
    pub fn clear_fault(&self) {
        for pool in &self.inner.pools.open_pools(|_| true) {
            pool.faults().clear();
        }
    }

    fn state(&self) -> Arc<ClusterState> {
        self.inner.consensus.watch().borrow().state.clone()
    }

    fn is_local_pool(&self, state: &ClusterState, pool: PoolId) -> bool {
        state.pools.get(&pool).is_some_and(|pool| pool.is_on(self.inner.me.node))
    }

    fn is_local_replica(
        &self,
        state: &ClusterState,
        volume: &pollux_state::volume::Volume,
        replica: ReplicaId,
    ) -> bool {
        state.node_of_replica(volume, replica) == Some(self.inner.me.node)
    }

    fn local_replicas(&self, state: &ClusterState, volume: &pollux_state::volume::Volume) -> Vec<ReplicaId> {
        volume.replicas.keys().copied().filter(|replica| self.is_local_replica(state, volume, *replica)).collect()
    }

    /// The order in which to read from a volume's replicas: the local ones first, and the `outvoted` ones last.
    fn read_preference(
        &self,
        state: &ClusterState,
        volume: &pollux_state::volume::Volume,
        outvoted: &BTreeSet<ReplicaId>,
    ) -> Vec<ReplicaId> {
        let mut replicas: Vec<ReplicaId> = volume.replicas.keys().copied().collect();
        replicas.sort_by_key(|id| (outvoted.contains(id), !self.is_local_replica(state, volume, *id)));
        replicas
    }

    fn watch_volume(&self, volume: VolumeId) -> VolumeWatch {
        self.inner.watchers.subscribe(volume, self.inner.consensus.watch())
    }

    /// Drops what this node remembers of deleted volumes and replicas, at intervals.
    async fn forget_deleted(self) {
        const INTERVAL: Duration = Duration::from_mins(1);
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.inner.watchers.forget_unwatched();
            self.inner.registry.forget_removed(|replica| self.state().was_replica_removed(replica)).await;
        }
    }

    /// Passes each change of the state on to the volumes that it affects.
    async fn follow_state(self) {
        let mut applied = self.inner.consensus.watch();
        let mut baseline = Baseline::default();
        let mut down = BTreeSet::new();
        // The time for which an old replica is kept may end without an entry.
        let mut review_at = Instant::now();
        loop {
            let state = applied.borrow_and_update().state.clone();
            for id in state.affected_since(&baseline).volumes {
                self.inner.watchers.notify(id);
                match state.volumes.get(&id) {
                    Some(volume) => {
                        self.start_gateways(&state, volume);
                        self.maintain_if_idle(&state, volume);
                    }
                    None => self.inner.scrubs.forget(id),
                }
            }

            if review_at <= Instant::now() || down != state.recorded_availability.down {
                let shared = state.shared_pools().flat_map(|pool| state.volumes_in(pool.id));
                for volume in state.volumes_on(self.inner.me.node).chain(shared) {
                    self.maintain_if_idle(&state, volume);
                }
                review_at = Instant::now() + REVIEW_INTERVAL;
                down = state.recorded_availability.down.clone();
            }
            baseline = state.baseline();

            // The channel closes only when the daemon stops.
            if let Ok(Err(_)) = tokio::time::timeout_at(review_at, applied.changed()).await {
                return;
            }
        }
    }

    /// Waits until the applied state satisfies `condition`, since somebody else may have learnt of an entry before this
    /// node. After a time limit, returns the state as it is.
    async fn wait_for_state(&self, condition: impl Fn(&ClusterState) -> bool) -> Arc<ClusterState> {
        let mut applied = self.inner.consensus.watch();
        let seen = applied.wait_for(|view| condition(&view.state));
        // A condition that does not hold by then counts as false.
        let _ = tokio::time::timeout(Duration::from_millis(CATCH_UP_MS_MAX), seen).await;
        self.state()
    }

    /// Like [`Self::wait_for_state`], until this node knows of this generation of a VM, or that the VM is gone.
    async fn wait_for_vm_generation(&self, vm: VmId, generation: Generation) -> Arc<ClusterState> {
        self.wait_for_state(|state| state.vms.get(&vm).is_none_or(|vm| vm.generation >= generation)).await
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.inner.tasks.spawn(self.inner.cancel.clone().run_until_cancelled_owned(work));
    }

    /// Starts a volume of which `state` names this node as the writer.
    async fn start_volume(
        &self,
        state: &ClusterState,
        volume: &pollux_state::volume::Volume,
        handover: Option<VolumeHandover>,
        limits: MirrorLimits,
    ) -> Result<(Volume, VolumeHandle), VolumeStartError> {
        let id = volume.id;
        let generation = volume.generation;
        let (mut started, handle) = self.start_from_best_authority(state, volume, handover, limits).await?;
        if !self.resume_restore(id, &mut started, &handle) {
            return Err(VolumeStartError::Deleted(volume.name.clone()));
        }

        self.register_in_use(id, &handle);
        self.spawn(self.clone().drive_migration(id, generation, handle.clone()));
        self.spawn(self.clone().scrub(id, generation, handle.clone()));
        Ok((started, handle))
    }

    /// Starts a volume with the log's authority. A guest that resumes from an epoch needs a replica that can be rolled
    /// back to it instead (safety rule 13), and each of those is tried in turn.
    async fn start_from_best_authority(
        &self,
        state: &ClusterState,
        volume: &pollux_state::volume::Volume,
        handover: Option<VolumeHandover>,
        limits: MirrorLimits,
    ) -> Result<(Volume, VolumeHandle), VolumeStartError> {
        let generation = volume.generation;
        let size = volume.stored_bytes();
        let epoch = handover.as_ref().and_then(|handover| handover.epoch);
        let authorities = match &handover {
            Some(handover) if epoch.is_some() => self.replicas_with_epoch(state, volume, handover),
            Some(_) | None => vec![volume.authoritative_replica],
        };

        for (index, &authority) in authorities.iter().enumerate() {
            let plan = VolumeStartParams {
                name: volume.name.clone(),
                size,
                generation,
                handover: handover.clone(),
                authoritative_replica: authority,
                read_preference: self.read_preference(state, volume, &volume.outvoted),
                limits,
                resync_slots: self.inner.resync_slots.clone(),
            };
            let set = self.watch_set(volume.id, generation, in_sync_set(volume));
            let connector = VolumeConnector { storage: self.clone(), volume: volume.id, generation, size, epoch };
            let is_last = index + 1 == authorities.len();
            match Volume::start(plan, Arc::new(connector), set).await {
                Ok(started) => return Ok(started),
                Err(error) if is_last => return Err(error),
                Err(error) => tracing::warn!(volume = volume.name, %authority, %error, "trying another replica"),
            }
        }

        // There was no candidate to try.
        let reason = "it does not have the last lockstep epoch of its guest";
        let reason = volume.in_sync.iter().map(|replica| (*replica, reason.to_owned())).collect();
        Err(VolumeStartError::NoReplica { volume: volume.name.clone(), reason })
    }

    fn register_in_use(&self, id: VolumeId, handle: &VolumeHandle) {
        let mut in_use = self.inner.in_use.lock();
        in_use.retain(|_, other| other.is_in_use());
        // A hold that was slow to open may have lost the volume to a VM meanwhile.
        if in_use.get(&id).is_none_or(|other| other.generation() <= handle.generation()) {
            in_use.insert(id, handle.clone());
        }
    }

    /// Follows the volume's set in the log, for as long as the right to write under `generation` lasts and the receiver
    /// exists.
    fn watch_set(&self, id: VolumeId, generation: Generation, initial: InSyncSet) -> watch::Receiver<InSyncSet> {
        let (send, set) = watch::channel(initial);
        let mut applied = self.watch_volume(id);
        let storage = self.clone();
        self.spawn(async move {
            loop {
                let state = applied.state();
                // Another writer has taken over: requests of the old generation will be refused.
                let Some(volume) = volume_at_generation(&state, id, generation) else { return };

                let now = storage.inner.wall.now();
                let (mut retiring, mut review_in) = storage_migration::retiring_replicas(&state, volume, now);
                // A replica stays until the secondary has an epoch that does not name it (safety rule 13). No entry
                // announces that, so it is checked again soon.
                if retiring.iter().any(|replica| storage.secondary_needs(&state, volume, *replica)) {
                    retiring = BTreeSet::new();
                    review_in = Some(Duration::from_millis(EPOCH_MS));
                }
                let latest = InSyncSet { retiring, ..in_sync_set(volume) };
                send.send_if_modified(|set| {
                    let has_changed = *set != latest;
                    *set = latest;
                    has_changed
                });

                tokio::select! {
                    running = applied.changed(state, review_in) => if !running { return },
                    () = send.closed() => return,
                }
            }
        });
        set
    }

    /// True if a lockstep secondary might still resume from this replica, although its node has another in-sync one, to
    /// which the next epochs will switch.
    fn secondary_needs(&self, state: &ClusterState, volume: &pollux_state::volume::Volume, replica: ReplicaId) -> bool {
        let node = state.server_of_replica(volume, replica);
        let has_another =
            volume.in_sync.iter().any(|other| *other != replica && state.server_of_replica(volume, *other) == node);
        has_another && self.status(volume.id).is_some_and(|status| status.rollback_replicas.contains(&replica))
    }
}

/// A volume, unless it is gone or its writer has changed.
fn volume_at_generation(
    state: &ClusterState,
    id: VolumeId,
    generation: Generation,
) -> Option<&pollux_state::volume::Volume> {
    state.volumes.get(&id).filter(|volume| volume.generation == generation)
}

fn in_sync_set(volume: &pollux_state::volume::Volume) -> InSyncSet {
    let created = volume.replicas.iter().filter(|(_, replica)| replica.is_created);
    InSyncSet {
        version: volume.set_version,
        members: volume.in_sync.clone(),
        replicas: created.map(|(id, _)| *id).collect(),
        retiring: BTreeSet::new(),
    }
}

#[async_trait]
impl VolumeProvider for NodeStorage {
    fn name(&self, volume: VolumeId) -> Option<String> {
        self.state().volumes.get(&volume).map(|volume| volume.name.clone())
    }

    fn size(&self, volume: VolumeId) -> Result<u64, VolumeUnavailable> {
        let state = self.state();
        state.volumes.get(&volume).map(|volume| volume.size).ok_or(VolumeUnavailable::Deleted(volume))
    }

    fn replicas_on(&self, volume: VolumeId, node: NodeId) -> Vec<ReplicaId> {
        let state = self.state();
        let now = self.inner.wall.now();
        let Some(volume) = state.volumes.get(&volume) else { return Vec::new() };
        storage_migration::secondary_replicas(&state, volume, node, now)
    }

    async fn wait_for_gateway(&self, volume: VolumeId, node: NodeId) -> bool {
        let is_gateway = |state: &ClusterState| {
            let replicas = state.volumes.get(&volume).into_iter().flat_map(|volume| volume.replicas.values());
            replicas.filter_map(|replica| replica.gateway).all(|gateway| gateway.node == node)
        };
        is_gateway(&*self.wait_for_state(is_gateway).await)
    }

    fn awaits_shared_storage(&self, volume: VolumeId) -> bool {
        let state = self.state();
        let Some(volume) = state.volumes.get(&volume) else { return false };
        let mut in_sync = volume.replicas.iter().filter(|(id, _)| volume.in_sync.contains(id));
        in_sync.any(|(id, replica)| self.is_in_outage(&state, *id, replica))
    }

    fn serial(&self, volume: VolumeId) -> String {
        self.state().volumes.get(&volume).map_or_else(|| volume.to_string(), |volume| volume.serial())
    }

    async fn rewind(&self, vm: VmId, generation: Generation, volumes: &[(VolumeId, VolumeHandover)]) {
        let state = self.wait_for_vm_generation(vm, generation).await;
        if state.vms.get(&vm).is_some_and(|vm| vm.generation == generation) {
            self.commit_rewind(&state, volumes).await;
        }
    }

    async fn open(
        &self,
        vm: VmId,
        generation: Generation,
        id: VolumeId,
        handover: Option<VolumeHandover>,
    ) -> Result<(Volume, VolumeHandle), VolumeUnavailable> {
        let state = self.wait_for_vm_generation(vm, generation).await;
        let volume = state.volumes.get(&id).ok_or(VolumeUnavailable::Deleted(id))?;
        let is_current = state.vms.get(&vm).is_some_and(|vm| vm.generation == generation);
        let may_write = is_current && volume.attached_vm == Some(vm) && state.writer(volume) == Some(self.inner.me);
        if !may_write {
            return Err(VolumeUnavailable::NotTheWriter { name: volume.name.clone() });
        }

        let limits = MirrorLimits { lag_ms: LAG_MS, lockstep_lag_ms: LOCKSTEP_LAG_MS, ..MirrorLimits::default() };
        Ok(self.start_volume(&state, volume, handover, limits).await?)
    }
}

/// Returns the buffers of volumes that are no longer busy to the host.
async fn release_idle_buffers() {
    const INTERVAL: Duration = Duration::from_secs(10);
    loop {
        tokio::time::sleep(INTERVAL).await;
        // It fails only at shutdown.
        let _ = tokio::task::spawn_blocking(pollux_disk::release_idle_buffers).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_replica_names_parse() {
        let name = replica_name(VolumeId(7), ReplicaId(12));
        assert_eq!(parse_replica_name(&name), Some(ReplicaId(12)));
        for other in ["lost+found", "volume-7", "volume-7-replica-", "volume-7-replica-012", "volume-7-replica-12.old"]
        {
            assert_eq!(parse_replica_name(other), None, "{other}");
        }
    }
}
