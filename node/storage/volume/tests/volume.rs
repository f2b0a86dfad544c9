//! A running volume over real replicas: results for the guest, proposals to the log, and resync.

mod change_tracking;
mod point_in_time;
mod restore_barrier;
mod resync_slots;

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_disk::{
    BlockBackend, DiskError, DiskOp, DiskOpOutput, DiskOpTag, IoEngineKind, Pool, ReadSegment, perform, poll_idle,
};
use pollux_mirror::{EpochBoundary, MirrorLimits, ReplicaOp, ReplicaOpError, VolumeTakeoverError};
use pollux_volume::{
    ConnectedReplica, InSyncSet, InSyncSetChange, LocalReplicaOpenParams, QemuFacingDrive, ReplicaClaim, ReplicaClient,
    ReplicaConnector, ReplicaRegistry, ReplicaRepair, ReplicaReply, ReplicaSessionLost, ResyncSlots, Volume,
    VolumeHandle, VolumeHandover, VolumeStartError, VolumeStartParams,
};
use pollux_wire::{
    id::{Generation, Incarnation, NodeId, Owner, ReplicaId, VolumeId},
    rpc_error_codes::BoxError,
};
use tokio::sync::watch;

const SIZE: u64 = 32 << 20;
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
const R1: ReplicaId = ReplicaId(1);
const R2: ReplicaId = ReplicaId(2);
/// A replica that is in the log but unreachable.
const R3: ReplicaId = ReplicaId(3);
const ME: Owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };

/// Two replicas in two pools, and a log that commits immediately. Links can be cut, and pools filled.
struct VolumeFixture {
    dir: tempfile::TempDir,
    inner: Arc<VolumeFixtureInner>,
    resync_slots: ResyncSlots,
}

struct VolumeFixtureInner {
    registry: Mutex<ReplicaRegistry>,
    locations: BTreeMap<ReplicaId, LocalReplicaOpenParams>,
    cut: watch::Sender<BTreeSet<ReplicaId>>,
    full: watch::Sender<BTreeSet<ReplicaId>>,
    /// Replicas that take requests, and never reply.
    hung: watch::Sender<BTreeSet<ReplicaId>>,
    /// The generation of the gateway of R1, if that is shared.
    gateway: Mutex<Option<Generation>>,
    /// Number of requests for a digest.
    digests: AtomicU32,
    /// Number of connections opened, by replica.
    opened: Mutex<BTreeMap<ReplicaId, u32>>,
    /// Number of bytes that may still be copied to R2, which is on another node; `None`: no limit.
    budget: watch::Sender<Option<u64>>,
    /// Number of bandwidth requests.
    grant_requests: AtomicU32,
    set: watch::Sender<InSyncSet>,
    proposals: Mutex<Vec<InSyncSetChange>>,
    /// The log has given the right to write to another generation, and refuses all changes of the set.
    superseded: AtomicBool,
    generation: Mutex<Generation>,
    /// The authoritative replica, according to the log.
    authority: Mutex<ReplicaId>,
}

struct TestReplicaConnector(Arc<VolumeFixtureInner>, Generation);

/// A replica client that can lose its link or run out of space.
struct FaultyReplicaClient {
    client: Box<dyn ReplicaClient>,
    id: ReplicaId,
    fixture: Arc<VolumeFixtureInner>,
    refused: Vec<ReplicaReply>,
    reported: bool,
}

impl ReplicaClient for FaultyReplicaClient {
    fn submit(&mut self, request: pollux_volume::ReplicaRequest) {
        if self.fixture.hung.borrow().contains(&self.id) {
            return;
        }
        if matches!(request.op, ReplicaOp::Digest(_)) {
            self.fixture.digests.fetch_add(1, Ordering::Relaxed);
        }
        let is_write = matches!(request.op, ReplicaOp::Modify { .. } | ReplicaOp::Copy { .. });
        if is_write && self.fixture.full.borrow().contains(&self.id) {
            self.refused.push(ReplicaReply { tag: request.tag, outcome: Err(ReplicaOpError::NoSpace) });
        } else {
            self.client.submit(request);
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<ReplicaReply>) -> Poll<Result<(), ReplicaSessionLost>> {
        if self.fixture.cut.borrow().contains(&self.id) {
            if std::mem::replace(&mut self.reported, true) {
                return Poll::Pending;
            }
            return Poll::Ready(Err(ReplicaSessionLost { reason: "the link was cut".into() }));
        }
        if !self.refused.is_empty() {
            done.append(&mut self.refused);
            return Poll::Ready(Ok(()));
        }
        self.client.poll(cx, done)
    }

    fn is_remote(&self) -> bool {
        self.id == R2
    }
}

impl ReplicaConnector for TestReplicaConnector {
    fn open(&self, replica: ReplicaId) -> BoxFuture<'static, Result<ConnectedReplica, BoxError>> {
        let inner = Arc::clone(&self.0);
        let generation = self.1;
        let gateway = self.gateway(replica);
        Box::pin(async move {
            if inner.cut.borrow().contains(&replica) || replica == R3 {
                return Err("the link is cut".into());
            }
            let claim = ReplicaClaim { gateway, ..ReplicaClaim::new(VolumeId(1), replica, generation, ME, SIZE) };
            let registry = inner.registry.lock().unwrap().clone();
            let opened = registry.open(&claim, &inner.locations[&replica]).await?.boxed();
            *inner.opened.lock().unwrap().entry(replica).or_default() += 1;
            let client = FaultyReplicaClient {
                client: opened.client,
                id: replica,
                fixture: inner,
                refused: Vec::new(),
                reported: false,
            };
            Ok(ConnectedReplica { client: Box::new(client), ..opened })
        })
    }

    fn gateway(&self, replica: ReplicaId) -> Option<Generation> {
        self.0.gateway.lock().unwrap().filter(|_| replica == R1)
    }

    fn propose_change(&self, change: InSyncSetChange) -> BoxFuture<'static, ()> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            inner.proposals.lock().unwrap().push(change.clone());
            if inner.superseded.load(Ordering::Relaxed) {
                return;
            }
            inner.set.send_if_modified(|set| {
                let (InSyncSetChange::Leave { version, .. } | InSyncSetChange::Join { version, .. }) = change;
                if version != set.version {
                    return false;
                }
                match change {
                    InSyncSetChange::Leave { replica, .. } => drop(set.members.remove(&replica)),
                    InSyncSetChange::Join { replica, .. } => drop(set.members.insert(replica)),
                }
                set.version += 1;
                true
            });
        })
    }

    fn acquire_bandwidth(&self, bytes: u64) -> BoxFuture<'static, u64> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            inner.grant_requests.fetch_add(1, Ordering::Relaxed);
            let mut budget = inner.budget.subscribe();
            let left = *budget.wait_for(|left| *left != Some(0)).await.unwrap();
            let some = left.map_or(bytes, |left| left.min(bytes));
            inner.budget.send_modify(|left| *left = left.map(|left| left - some));
            some
        })
    }
}

impl VolumeFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut locations = BTreeMap::new();
        for id in [R1, R2] {
            let path = dir.path().join(id.to_string());
            std::fs::create_dir(&path).unwrap();
            let pool = Pool::open(&path).unwrap();
            let location = LocalReplicaOpenParams {
                pool,
                name: format!("volume-1-{id}"),
                engine: IoEngineKind::default(),
                rewind: None,
            };
            location.create(SIZE).unwrap();
            locations.insert(id, location);
        }
        let set =
            InSyncSet { version: 1, members: [R1, R2].into(), replicas: [R1, R2].into(), retiring: BTreeSet::new() };
        let inner = VolumeFixtureInner {
            registry: Mutex::new(ReplicaRegistry::new("boot".into())),
            locations,
            cut: watch::Sender::default(),
            full: watch::Sender::default(),
            hung: watch::Sender::default(),
            digests: AtomicU32::default(),
            opened: Mutex::default(),
            gateway: Mutex::default(),
            budget: watch::Sender::default(),
            grant_requests: AtomicU32::default(),
            set: watch::Sender::new(set),
            proposals: Mutex::default(),
            superseded: AtomicBool::default(),
            generation: Mutex::new(Generation(0)),
            authority: Mutex::new(R1),
        };
        Self { dir, inner: Arc::new(inner), resync_slots: ResyncSlots::default() }
    }

    async fn start_after(&self, handover: Option<VolumeHandover>) -> Result<(Volume, VolumeHandle), VolumeStartError> {
        let generation = {
            let mut generation = self.inner.generation.lock().unwrap();
            *generation = generation.next();
            *generation
        };
        let limits = MirrorLimits { lag_ms: 500, io_timeout_ms: 3_000, ..MirrorLimits::default() };
        let authoritative_replica = *self.inner.authority.lock().unwrap();
        let name = "data".into();
        let read_preference = vec![R1];
        let plan = VolumeStartParams {
            name,
            size: SIZE,
            generation,
            handover,
            authoritative_replica,
            read_preference,
            limits,
            resync_slots: self.resync_slots.clone(),
        };
        let connector = TestReplicaConnector(Arc::clone(&self.inner), generation);
        Volume::start(plan, Arc::new(connector), self.inner.set.subscribe()).await
    }

    async fn start(&self) -> (Volume, VolumeHandle) {
        self.start_after(None).await.expect("it starts")
    }

    /// Restarts the replicas' daemon with this host boot ID.
    async fn restart(&self, boot: &str) {
        let registry = self.inner.registry.lock().unwrap().clone();
        registry.close().await;
        *self.inner.registry.lock().unwrap() = ReplicaRegistry::new(boot.into());
    }

    fn cut(&self, replicas: impl IntoIterator<Item = ReplicaId>) {
        self.inner.cut.send_replace(replicas.into_iter().collect());
    }

    fn fill(&self, replicas: impl IntoIterator<Item = ReplicaId>) {
        self.inner.full.send_replace(replicas.into_iter().collect());
    }

    fn opened(&self, replica: ReplicaId) -> u32 {
        self.inner.opened.lock().unwrap().get(&replica).copied().unwrap_or_default()
    }

    fn members(&self) -> BTreeSet<ReplicaId> {
        self.inner.set.borrow().members.clone()
    }

    /// True if a replica has left the set, and both are in it again.
    fn has_resynced(&self) -> bool {
        self.members() == [R1, R2].into() && self.inner.set.borrow().version > 1
    }

    fn bytes_of(&self, replica: ReplicaId) -> Vec<u8> {
        std::fs::read(self.data(replica)).unwrap()
    }

    fn data(&self, replica: ReplicaId) -> std::path::PathBuf {
        self.dir.path().join(replica.to_string()).join(format!("volume-1-{replica}")).join("data")
    }

    fn allocated(&self, replica: ReplicaId) -> u64 {
        self.data(replica).metadata().unwrap().blocks() * 512
    }
}

async fn running() -> (VolumeFixture, Volume, VolumeHandle) {
    let fixture = VolumeFixture::new();
    let (volume, handle) = fixture.start().await;
    (fixture, volume, handle)
}

async fn handed_over_after_write(bytes: usize) -> (VolumeFixture, VolumeHandover) {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, bytes).await.unwrap();
    (fixture, poll_while(&mut volume, handle.hand_over()).await.expect("it is in use"))
}

async fn write(volume: &mut Volume, offset: u64, byte: u8, bytes: usize) -> Result<DiskOpOutput, DiskError> {
    let data = Bytes::from(vec![byte; bytes]);
    perform(volume, DiskOp::Write { offset, data, durable: false }).await
}

async fn read(volume: &mut Volume, offset: u64, bytes: u32) -> Vec<u8> {
    ReadSegment::concat(&pollux_disk::read(volume, offset, bytes).await.unwrap())
}

/// Polls a disk until `task` completes.
async fn poll_while<T>(disk: &mut impl BlockBackend, task: impl Future<Output = T>) -> T {
    tokio::select! {
        result = task => result,
        () = poll_idle(disk) => unreachable!(),
    }
}

async fn poll_for(volume: &mut Volume, time: Duration) {
    let _ = tokio::time::timeout(time, poll_idle(volume)).await;
}

/// Polls the volume, without guest I/O, until `done` returns true.
async fn poll_until(volume: &mut Volume, what: &str, mut done: impl FnMut() -> bool) {
    let since = Instant::now();
    while !done() {
        assert!(since.elapsed() < TEST_TIMEOUT, "timed out waiting for {what}");
        poll_for(volume, Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn acknowledged_writes_reach_all_replicas_and_keep_holes() {
    let (fixture, mut volume, _handle) = running().await;
    write(&mut volume, 4096, 7, 8192).await.unwrap();
    write(&mut volume, 1 << 20, 0, 1 << 20).await.unwrap();
    perform(&mut volume, DiskOp::Flush).await.unwrap();
    assert_eq!(read(&mut volume, 4096, 8192).await, vec![7; 8192]);
    assert_eq!(read(&mut volume, 1 << 20, 512).await, vec![0; 512]);
    drop(volume);

    assert_eq!(fixture.bytes_of(R1), fixture.bytes_of(R2));
    assert_eq!(fixture.bytes_of(R2)[4096..12_288], vec![7; 8192]);
    assert!(fixture.allocated(R1) < 1 << 20 && fixture.allocated(R2) < 1 << 20, "zeros have become data");
}

#[tokio::test]
async fn unreachable_replica_is_evicted_then_resynced() {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 4096).await.unwrap();
    fixture.cut([R2]);
    write(&mut volume, 8 << 20, 2, 65_536).await.unwrap();
    assert_eq!(fixture.members(), [R1].into(), "R2 leaves the set before a write that it lacks is acknowledged");
    let proposals = fixture.inner.proposals.lock().unwrap().clone();
    assert!(matches!(&proposals[..], [InSyncSetChange::Leave { replica: R2, version: 1, .. }]));
    let before = fixture.allocated(R2);

    fixture.cut([]);
    poll_until(&mut volume, "R2 in the set again", || fixture.members() == [R1, R2].into()).await;
    write(&mut volume, 16 << 20, 3, 4096).await.unwrap();
    let is_in_sync =
        || handle.status().borrow().replicas.iter().all(|replica| replica.healthy && replica.missing_bytes == 0);
    poll_until(&mut volume, "the status", is_in_sync).await;
    drop(volume);
    assert_eq!(fixture.bytes_of(R1), fixture.bytes_of(R2));
    assert!(fixture.allocated(R2) - before < 8 << 20, "only what differs is copied");
}

#[tokio::test]
async fn volume_grows_once_a_hung_replica_is_evicted() {
    let (fixture, mut volume, handle) = running().await;
    let location = &fixture.inner.locations[&R1];
    location.pool.grow(&location.name, 2 * SIZE).unwrap();
    fixture.inner.hung.send_replace([R2].into());

    let mut growing = Box::pin(handle.grow(2 * SIZE, TEST_TIMEOUT));
    assert!(futures::poll!(&mut growing).is_pending());
    // The hang is noticed only by a request of the guest.
    write(&mut volume, 0, 1, 4096).await.unwrap();

    assert!(poll_while(&mut volume, growing).await);
    assert_eq!(fixture.members(), [R1].into());
    write(&mut volume, SIZE, 2, 4096).await.unwrap();
}

#[tokio::test]
async fn session_check_fails_for_a_replica_that_is_lost_before_it_answers() {
    let (fixture, mut volume, handle) = running().await;
    assert!(poll_while(&mut volume, handle.check_session(R2)).await);

    fixture.inner.hung.send_replace([R2].into());
    let mut checking = Box::pin(handle.check_session(R2));
    assert!(futures::poll!(&mut checking).is_pending());
    // Requests are handled in order, so the first check has reached its replica by now.
    assert!(poll_while(&mut volume, handle.check_session(R1)).await);
    assert!(futures::poll!(&mut checking).is_pending());
    fixture.inner.cut.send_replace([R2].into());

    assert!(!poll_while(&mut volume, checking).await);
    assert!(!poll_while(&mut volume, handle.check_session(R2)).await, "it is out of sync");
}

#[tokio::test]
async fn replica_in_full_pool_backs_off_and_rejoins() {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 4096).await.unwrap();
    fixture.fill([R2]);
    write(&mut volume, 8 << 20, 2, 65_536).await.unwrap();
    assert_eq!(fixture.members(), [R1].into(), "the guest continues on the other replica");

    // It can be reached all the time, and fails each time.
    let before = fixture.opened(R2);
    poll_for(&mut volume, Duration::from_secs(2)).await;
    let tries = fixture.opened(R2) - before;
    assert!((1..=6).contains(&tries), "it was tried {tries} times in two seconds");
    let full = |replica: &pollux_volume::ReplicaState| {
        replica.id == R2 && replica.reachable && replica.last_error.as_deref() == Some("the pool is full")
    };
    poll_until(&mut volume, "R2 to be in reach, and full", || handle.status().borrow().replicas.iter().any(full)).await;

    fixture.fill([]);
    poll_until(&mut volume, "R2 in the set again", || fixture.members() == [R1, R2].into()).await;
    drop(volume);
    assert_eq!(fixture.bytes_of(R1), fixture.bytes_of(R2));
}

#[tokio::test]
async fn abandoned_comparison_is_stopped() {
    let (fixture, mut volume, handle) = running().await;
    let digests = || fixture.inner.digests.load(Ordering::Relaxed);
    let comparing = async {
        // Piece by piece, from two replicas.
        handle.set_resync_limit(Some(1 << 20)).await;
        handle.compare(0..SIZE, R1, ReplicaRepair::Off).await.expect("it is in use")
    };
    let progress = poll_while(&mut volume, comparing).await;
    poll_until(&mut volume, "the first piece", || progress.borrow().compared_up_to > 0).await;
    drop(progress);
    // One piece may be in flight; more of the remaining 64 would follow.
    let before = digests();
    poll_for(&mut volume, Duration::from_secs(3)).await;
    assert!(digests() - before <= 2, "{} digests that nobody wants", digests() - before);
}

#[tokio::test]
async fn writes_fail_until_the_last_pool_has_space() {
    let (fixture, mut volume, handle) = running().await;
    fixture.fill([R1, R2]);
    let refused = write(&mut volume, 8 << 20, 2, 65_536).await;
    assert!(matches!(refused, Err(DiskError::NoSpace { offset: 0x0080_0000, bytes: 65_536 })), "{refused:?}");
    poll_until(&mut volume, "all but the last to leave", || fixture.members().len() == 1).await;
    let is_reported = || handle.status().borrow().current_error().as_deref() == Some("the pool is full");
    poll_until(&mut volume, "the error to be reported", is_reported).await;
    read(&mut volume, 0, 4096).await;
    poll_until(&mut volume, "the successful read to be reported", || !is_reported()).await;
    assert_eq!(handle.status().borrow().last_error.as_deref(), Some("the pool is full"));

    fixture.fill([]);
    write(&mut volume, 8 << 20, 2, 65_536).await.unwrap();
    poll_until(&mut volume, "both in the set", || fixture.members() == [R1, R2].into()).await;
    poll_until(&mut volume, "the error to clear", || handle.status().borrow().current_error().is_none()).await;
    drop(volume);
    assert_eq!(fixture.bytes_of(R1), fixture.bytes_of(R2));
}

#[tokio::test]
async fn acknowledged_writes_survive_unclean_stop() {
    let (fixture, mut volume, _handle) = running().await;
    for number in 0..32_u64 {
        write(&mut volume, number * 65_536, u8::try_from(number).unwrap(), 4096).await.unwrap();
    }
    // Unclean stop.
    volume.submit(DiskOpTag(1), DiskOp::Write { offset: 0, data: Bytes::from(vec![9; 4096]), durable: false });
    drop(volume);

    let (mut volume, _handle) = fixture.start().await;
    for number in 1..32_u64 {
        assert_eq!(read(&mut volume, number * 65_536, 4096).await, vec![u8::try_from(number).unwrap(); 4096]);
    }
    poll_until(&mut volume, "both in the set", || fixture.has_resynced()).await;
    drop(volume);
    assert_eq!(fixture.bytes_of(R1), fixture.bytes_of(R2));
}

#[tokio::test]
async fn authority_wins_after_unclean_stop() {
    for (authority, expected) in [(R1, 5), (R2, 9)] {
        let fixture = VolumeFixture::new();
        *fixture.inner.authority.lock().unwrap() = authority;
        let (mut volume, _handle) = fixture.start().await;
        write(&mut volume, 0, 1, 4096).await.unwrap();
        drop(volume);
        // Simulate a power failure during two writes, each of which reached only one replica.
        for (replica, byte) in [(R1, 5), (R2, 9)] {
            let data = std::fs::File::options().write(true).open(fixture.data(replica)).unwrap();
            data.write_all_at(&[byte; 4096], 0).unwrap();
        }

        for _ in 0..2 {
            let (mut volume, _handle) = fixture.start().await;
            assert_eq!(read(&mut volume, 0, 4096).await, vec![expected; 4096], "{authority}");
        }
    }
}

#[tokio::test]
async fn start_error_lists_unreachable_replicas() {
    let fixture = VolumeFixture::new();
    fixture.cut([R1, R2]);
    let error = fixture.start_after(None).await.map(drop).unwrap_err().to_string();
    assert!(["volume data", "replica-1", "the link is cut"].iter().all(|part| error.contains(part)), "{error}");
}

#[tokio::test]
async fn io_fails_until_a_replica_is_reachable() {
    let (fixture, mut volume, handle) = running().await;
    fixture.cut([R1, R2]);
    let error = write(&mut volume, 0, 1, 4096).await.unwrap_err();
    assert!(matches!(error, DiskError::Io { .. }), "{error:?}");
    assert_eq!(fixture.members(), [R1, R2].into(), "no replica is evicted unless another can record it");
    assert!(handle.status().borrow().stop_reason.is_none());
    fixture.cut([]);
    let since = Instant::now();
    while write(&mut volume, 0, 1, 4096).await.is_err() {
        assert!(since.elapsed() < TEST_TIMEOUT, "I/O resumes when a replica returns");
    }
}

#[tokio::test]
async fn handover_needs_no_resync_or_eviction() {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 65_536).await.unwrap();
    let handover = poll_while(&mut volume, handle.hand_over()).await.expect("it is in use");
    assert!(handover.seal.is_some(), "nothing is in flight");

    // It resumes here after all, and is handed over again. Set changes committed meanwhile are not lost.
    fixture.inner.set.send_modify(|set| set.replicas.extend([R3]));
    poll_for(&mut volume, Duration::from_millis(20)).await;
    assert!(poll_while(&mut volume, handle.take_back()).await);
    poll_until(&mut volume, "the third replica", || {
        handle.status().borrow().replicas.iter().any(|replica| replica.id == R3)
    })
    .await;
    fixture.inner.set.send_modify(|set| set.replicas.retain(|id| *id != R3));
    poll_until(&mut volume, "the two", || !handle.status().borrow().replicas.iter().any(|replica| replica.id == R3))
        .await;
    write(&mut volume, 65_536, 2, 4096).await.unwrap();
    let handover = poll_while(&mut volume, handle.hand_over()).await.expect("it is in use");

    let (mut next, status) = fixture.start_after(Some(handover)).await.expect("it starts");
    assert_eq!(read(&mut next, 65_536, 4096).await, vec![2; 4096]);
    write(&mut next, 0, 3, 4096).await.unwrap();
    assert!(status.status().borrow().replicas.iter().all(|replica| replica.healthy && replica.missing_bytes == 0));
    assert!(fixture.inner.proposals.lock().unwrap().is_empty(), "no set change was proposed");
    drop((volume, next));
    assert_eq!(fixture.bytes_of(R1), fixture.bytes_of(R2));
    assert_eq!(fixture.bytes_of(R1)[..4096], vec![3; 4096]);
}

#[tokio::test]
async fn a_replica_that_missed_writes_in_lockstep_stays_outside_while_an_epoch_names_it() {
    let (fixture, mut volume, handle) = running().await;
    let epoch =
        |ended_epoch, acknowledged_epoch| Some(EpochBoundary { pair_number: 1, ended_epoch, acknowledged_epoch });
    assert_eq!(poll_while(&mut volume, handle.end_epoch(vec![R1, R2], epoch(1, 0))).await, [R1, R2]);
    fixture.cut([R2]);
    write(&mut volume, 0, 1, 4096).await.unwrap();
    assert_eq!(fixture.members(), [R1].into());
    fixture.cut([]);

    // The secondary may still resume from the first epoch, and would assume that R2 can roll back to it.
    assert_eq!(poll_while(&mut volume, handle.end_epoch(vec![R1, R2], epoch(2, 0))).await, [R1, R2]);
    let before = fixture.opened(R2);
    poll_for(&mut volume, Duration::from_secs(1)).await;
    assert_eq!((fixture.opened(R2), fixture.members()), (before, [R1].into()));

    let notified = poll_while(&mut volume, handle.end_epoch(vec![R1, R3], epoch(3, 2))).await;
    assert_eq!(notified, [R1], "the volume does not have the other one");
    poll_until(&mut volume, "R2 in the set again", || fixture.members() == [R1, R2].into()).await;
}

#[tokio::test]
async fn no_write_after_an_epoch_passes_through_a_former_gateway() {
    let fixture = VolumeFixture::new();
    fixture.inner.set.send_modify(|set| (set.members, set.replicas) = ([R1].into(), [R1].into()));
    *fixture.inner.gateway.lock().unwrap() = Some(Generation(1));
    let (mut volume, handle) = fixture.start().await;

    // The first gateway still works, as one does that has not been fenced yet.
    for (ended_epoch, gateway, sessions) in [(1, 1, 1), (2, 2, 2), (3, 2, 2)] {
        *fixture.inner.gateway.lock().unwrap() = Some(Generation(gateway));
        let epoch = EpochBoundary { pair_number: 1, ended_epoch, acknowledged_epoch: 0 };
        poll_while(&mut volume, handle.end_epoch(vec![R1], Some(epoch))).await;
        write(&mut volume, 0, 1, 4096).await.unwrap();
        assert_eq!(fixture.opened(R1), sessions, "after epoch {ended_epoch}");
    }
}

#[tokio::test]
async fn paused_guest_cannot_resume_on_a_modified_disk() {
    let (fixture, handover) = handed_over_after_write(4096).await;

    // The target starts the volume, and hands the guest back before it has run.
    let again = || fixture.start_after(Some(handover.clone()));
    drop(again().await.expect("it starts"));
    let (mut other, _) = again().await.expect("its memory is as old as its disk");

    write(&mut other, 0, 2, 4096).await.unwrap();
    drop(other);
    let refused = again().await.err();
    let Some(VolumeStartError::Takeover { source, .. }) = refused else { panic!("{refused:?}") };
    assert_eq!(source, VolumeTakeoverError::StaleGuest);
    assert!(fixture.start_after(None).await.is_ok(), "a freshly booted guest has no stale memory");
}

#[tokio::test]
async fn hand_back_without_writes_needs_no_resync() {
    let (fixture, handover) = handed_over_after_write(65_536).await;

    drop(fixture.start_after(Some(handover.clone())).await.expect("the target can use it"));
    let (mut back, handle) = fixture.start_after(Some(handover)).await.expect("nobody wrote to it");
    write(&mut back, 0, 2, 4096).await.unwrap();
    assert!(handle.status().borrow().replicas.iter().all(|replica| replica.healthy && replica.missing_bytes == 0));
    assert!(fixture.inner.proposals.lock().unwrap().is_empty(), "nobody had to leave the set");
}

#[tokio::test]
async fn paused_guest_resumes_after_replica_daemon_restart() {
    let (fixture, handover) = handed_over_after_write(4096).await;

    // The next owner starts this volume, fails on another, and retries under the same generation.
    let before = *fixture.inner.generation.lock().unwrap();
    drop(fixture.start_after(Some(handover.clone())).await.expect("it starts"));
    fixture.restart("boot").await;
    *fixture.inner.generation.lock().unwrap() = before;
    let again = fixture.start_after(Some(handover)).await.err();
    assert!(again.is_none(), "only this guest had the right to write: {again:?}");
}

/// The host of the last replica lost power during the migration.
#[tokio::test]
async fn paused_guest_cannot_resume_after_lost_writes() {
    let fixture = VolumeFixture::new();
    fixture.inner.set.send_modify(|set| (set.members, set.replicas) = ([R1].into(), [R1].into()));
    let (mut volume, handle) = fixture.start().await;
    write(&mut volume, 0, 1, 4096).await.unwrap();
    poll_while(&mut volume, handle.hand_over()).await.expect("it is in use");
    fixture.restart("another boot").await;

    assert!(!poll_while(&mut volume, handle.take_back()).await);
    let handed_over = tokio::time::timeout(TEST_TIMEOUT, poll_while(&mut volume, handle.hand_over())).await;
    assert_eq!(handed_over.expect("the call returns"), None, "no other node can resume it either");
}

/// Its secondary has taken it over and was lost before it used a disk.
#[tokio::test]
async fn writing_guest_resumes_after_failed_takeover() {
    let (fixture, volume, handle) = running().await;
    let (mut drive, to) = QemuFacingDrive::empty(SIZE);
    assert!(poll_while(&mut drive, to.insert(volume)).await);
    let write = |byte: u8, offset: u64| DiskOp::Write { offset, data: Bytes::from(vec![byte; 4096]), durable: false };
    perform(&mut drive, write(1, 0)).await.unwrap();

    fixture.inner.superseded.store(true, Ordering::Relaxed);
    fixture.cut([R2]);
    let refused = async {
        while fixture.inner.proposals.lock().unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        handle.relinquish().await;
    };
    let (held, ()) = tokio::join!(perform(&mut drive, write(2, 4096)), refused);
    assert!(matches!(held, Err(DiskError::Fenced)), "R2 cannot leave, and the device keeps the write: {held:?}");
    assert!(perform(&mut drive, DiskOp::Flush).await.is_err(), "the guest would assume that its writes are stable");

    to.prepare_for_guest_save();
    perform(&mut drive, DiskOp::Flush).await.expect("QEMU saves no guest whose disks it cannot flush");
    let handover = poll_while(&mut drive, handle.hand_over()).await.expect("it is in use");
    drop(drive);
    fixture.inner.superseded.store(false, Ordering::Relaxed);
    fixture.cut([]);
    let (mut volume, _handle) = fixture.start_after(Some(handover)).await.expect("nobody else wrote to it");
    assert_eq!(read(&mut volume, 0, 4096).await, vec![1; 4096]);
    poll_until(&mut volume, "both in the set", || fixture.has_resynced()).await;
}

/// It waits for its disks, and its daemon is restarted again.
#[tokio::test]
async fn a_paused_guest_can_be_saved_before_it_has_a_volume() {
    let (mut drive, _to) = QemuFacingDrive::empty(SIZE);
    perform(&mut drive, DiskOp::Flush).await.expect("nothing was written here");
    let read = perform(&mut drive, DiskOp::Read { offset: 0, bytes: 4096 }).await;
    assert!(matches!(read, Err(DiskError::Fenced)), "{read:?}");
}

#[tokio::test]
async fn corrupt_replica_is_detected_and_repaired() {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 65_536).await.unwrap();
    perform(&mut volume, DiskOp::Flush).await.unwrap();
    let compared = poll_while(&mut volume, handle.compare_fully(0..SIZE, (R1, ReplicaRepair::Off), 3, |_| ()))
        .await
        .expect("in use");
    assert_eq!((compared.compared_up_to, compared.mismatches.len(), compared.skipped_bytes()), (SIZE, 0, 0));

    std::fs::File::options().write(true).open(fixture.data(R2)).unwrap().write_all_at(&[9; 16], 32_768).unwrap();
    let found = poll_while(&mut volume, handle.compare_fully(0..SIZE, (R1, ReplicaRepair::Off), 3, |_| ()))
        .await
        .expect("in use");
    assert_eq!(found.mismatches.keys().collect::<Vec<_>>(), [&R2]);
    assert!(found.mismatches[&R2].ranges[0].contains(&32_768), "{found:?}");
    let mut notified = 0;
    poll_while(&mut volume, handle.compare_fully(0..SIZE, (R1, ReplicaRepair::From(R1)), 3, |_| notified += 1))
        .await
        .expect("in use");
    assert!(notified > 1, "progress is reported");
    let found = poll_while(&mut volume, handle.compare_fully(0..SIZE, (R1, ReplicaRepair::Off), 3, |_| ()))
        .await
        .expect("in use");
    assert!(found.mismatches.is_empty(), "{found:?}");
    drop(volume);
    assert_eq!(fixture.bytes_of(R1), fixture.bytes_of(R2));
}

#[tokio::test]
async fn interrupted_comparison_notifies_its_caller() {
    let (_fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 65_536).await.unwrap();
    // Started before the guest is paused.
    let progress = poll_while(&mut volume, handle.compare(0..SIZE, R1, ReplicaRepair::Off)).await.expect("in use");
    poll_while(&mut volume, handle.hand_over()).await.expect("in use");
    assert!(progress.has_changed().is_err() && !progress.borrow().finished);
    // Started while it is paused.
    let refused = poll_while(&mut volume, handle.compare_fully(0..SIZE, (R1, ReplicaRepair::Off), 3, |_| ()));
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, refused).await.expect("the call returns"), None);
    assert!(poll_while(&mut volume, handle.take_back()).await);
    let compared = poll_while(&mut volume, handle.compare_fully(0..SIZE, (R1, ReplicaRepair::Off), 3, |_| ())).await;
    assert!(compared.is_some_and(|found| found.mismatches.is_empty()), "the guest resumes here after all");
}

#[tokio::test]
async fn replica_is_replaced_under_constant_io() {
    let fixture = VolumeFixture::new();
    fixture.inner.set.send_modify(|set| (set.members, set.replicas) = ([R1].into(), [R1].into()));
    let (mut volume, handle) = fixture.start().await;
    let mut number = 0_u64;
    let mut busy = async |volume: &mut Volume, what: &str, done: &dyn Fn() -> bool| {
        let since = Instant::now();
        while !done() {
            assert!(since.elapsed() < TEST_TIMEOUT, "timed out waiting for {what}");
            number += 1;
            write(volume, number % 64 * 65_536, u8::try_from(number % 250).unwrap(), 4096).await.unwrap();
        }
    };
    busy(&mut volume, "work", &|| handle.status().borrow().replicas.len() == 1).await;
    fixture.inner.set.send_modify(|set| set.replicas = [R1, R2].into());
    busy(&mut volume, "R2 in the set", &|| fixture.members() == [R1, R2].into()).await;
    fixture.inner.set.send_modify(|set| set.retiring = [R1].into());
    busy(&mut volume, "R1 out of it", &|| fixture.members() == [R2].into()).await;
    fixture.inner.set.send_modify(|set| (set.replicas, set.retiring) = ([R2].into(), BTreeSet::new()));
    busy(&mut volume, "R1 forgotten", &|| handle.status().borrow().replicas.iter().all(|replica| replica.id == R2))
        .await;
    assert_eq!(read(&mut volume, number % 64 * 65_536, 4096).await, vec![u8::try_from(number % 250).unwrap(); 4096]);
}

#[tokio::test]
async fn clean_stop_needs_no_resync() {
    let (fixture, mut volume, _handle) = running().await;
    write(&mut volume, 0, 1, 65_536).await.unwrap();
    assert!(volume.finish(TEST_TIMEOUT).await);
    drop(volume);
    let (mut volume, _handle) = fixture.start().await;
    write(&mut volume, 8 << 20, 2, 4096).await.unwrap();
    assert!(fixture.inner.proposals.lock().unwrap().is_empty(), "nobody had to leave the set");
}

#[tokio::test]
async fn finished_volume_needs_no_resync_and_stays_usable() {
    let (fixture, mut volume, handle) = running().await;
    write(&mut volume, 0, 1, 65_536).await.unwrap();
    assert!(poll_while(&mut volume, handle.finish(TEST_TIMEOUT)).await);
    let (mut other, handle) = fixture.start().await;
    write(&mut other, 8 << 20, 2, 4096).await.unwrap();
    assert!(fixture.inner.proposals.lock().unwrap().is_empty(), "nobody had to leave the set");

    // Later writes need another finish.
    assert!(poll_while(&mut other, handle.finish(TEST_TIMEOUT)).await);
    write(&mut other, 0, 3, 65_536).await.unwrap();
    assert!(other.finish(TEST_TIMEOUT).await);
    drop(other);
    let (mut next, _handle) = fixture.start().await;
    write(&mut next, 8 << 20, 4, 4096).await.unwrap();
    assert!(fixture.inner.proposals.lock().unwrap().is_empty(), "nobody had to leave the set");
}

#[tokio::test]
async fn bandwidth_budget_limits_remote_resync_but_not_guest_io() {
    let (fixture, mut volume, handle) = running().await;
    fixture.cut([R2]);
    // More than a late tick grants.
    for piece in 0..24 {
        write(&mut volume, piece << 20, 3, 1 << 20).await.unwrap();
    }
    assert_eq!(fixture.members(), [R1].into());
    assert_eq!(fixture.inner.grant_requests.load(Ordering::Relaxed), 0, "nobody is there to copy to");

    let missing = || {
        handle
            .status()
            .borrow()
            .replicas
            .iter()
            .find(|replica| replica.id == R2)
            .map_or(0, |replica| replica.missing_bytes)
    };
    fixture.inner.budget.send_replace(Some(2 << 20));
    fixture.cut([]);
    poll_until(&mut volume, "the budget to be used up", || *fixture.inner.budget.borrow() == Some(0)).await;
    for piece in 24..32 {
        write(&mut volume, piece << 20, 4, 1 << 20).await.unwrap();
    }
    poll_until(&mut volume, "a status", || missing() > 0).await;
    // Besides, it may have what one tick grants while it is not known yet where the replica is.
    assert!(fixture.members() == [R1].into() && missing() >= 4 << 20, "it lacks {} bytes", missing());

    fixture.inner.budget.send_replace(None);
    poll_until(&mut volume, "R2", || fixture.members() == [R1, R2].into()).await;
}
