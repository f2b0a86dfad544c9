//! A registry with a real log, over a disk whose operations the test completes.

use std::{
    fs::{self, File},
    mem,
    pin::pin,
    task::{Context, Waker},
    time::Duration,
};

use pollux_disk::{
    BlockBackend, DiskOp, DiskOpCompletion, DiskOpOutput, DiskOpTag as DiskTag, IoEngineKind, Pool, ReadSegment,
};
use pollux_mirror::{ExtentSet, ReplicaOp, ReplicaOpError, WriteKind};
use pollux_wire::id::{Incarnation, NodeId, Owner, VolumeId};

use super::*;
use crate::{
    activity_log::frames,
    pool_directory::{LocalReplicaOpenParams, SidecarFiles},
    replica_client::{ReplicaClient, ReplicaReply, ReplicaRequest, ReplicaSessionLost},
};

const SIZE: u64 = 1 << 24;
const REPLICA: ReplicaId = ReplicaId(7);
const WRITE: ReplicaOp = ReplicaOp::Modify { change: WriteKind::Write, durable: false };
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Requests that the disk has not completed.
#[derive(Debug, Default)]
struct StalledDiskRequests {
    held: Vec<DiskTag>,
    ended: Vec<DiskTag>,
    waker: Option<Waker>,
}

type SharedStalledIo = Arc<Mutex<StalledDiskRequests>>;

struct StallingDisk(SharedStalledIo);

impl BlockBackend for StallingDisk {
    fn size(&self) -> u64 {
        SIZE
    }

    fn fast_zeroes(&self) -> bool {
        true
    }

    fn submit(&mut self, tag: DiskTag, _: DiskOp) {
        self.0.lock().held.push(tag);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        let mut stalled = self.0.lock();
        stalled.waker = Some(cx.waker().clone());
        let before = done.len();
        done.extend(stalled.ended.drain(..).map(|tag| DiskOpCompletion { tag, result: Ok(DiskOpOutput::Done) }));
        if done.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}

/// Completes all requests in flight.
fn release(stalled: &SharedStalledIo) {
    let mut stalled = stalled.lock();
    let mut held = mem::take(&mut stalled.held);
    stalled.ended.append(&mut held);
    if let Some(waker) = stalled.waker.take() {
        waker.wake();
    }
}

struct ReplicaRegistryFixture {
    directory: tempfile::TempDir,
    location: LocalReplicaOpenParams,
    registry: ReplicaRegistry,
}

impl ReplicaRegistryFixture {
    fn new(fault: Option<InjectedFencingDefect>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let pool = Pool::open(directory.path()).unwrap();
        let location =
            LocalReplicaOpenParams { pool, name: "v".to_owned(), engine: IoEngineKind::Threads, rewind: None };
        location.create(SIZE).unwrap();
        let inner = Arc::new(ReplicaRegistryInner { fault, ..ReplicaRegistryInner::default() });
        Self { directory, location, registry: ReplicaRegistry { inner } }
    }

    /// Opens the replica with a disk that holds its requests back. `divert`: jobs of the log write to this file.
    async fn open_stalled(&self, divert: Option<File>) -> SharedStalledIo {
        let replica = self.location.pool.open_replica("v", SIZE, IoEngineKind::Threads).await.unwrap();
        let log = Arc::new(SidecarFiles::new(replica.sidecars()));
        let (replayed, capacity) = file::open(&*log).await.unwrap();
        if let Some(file) = divert {
            *log.log.lock() = Some(Arc::new(file));
        }
        let stalled = SharedStalledIo::default();
        let entry = self.registry.entry(REPLICA).unwrap();
        let mut entry = entry.lock().await;
        let activity = ActivityLog::new(replayed, SIZE, capacity);
        let server =
            LocalReplicaIoHandler::new(Box::new(StallingDisk(stalled.clone())), activity, log, entry.shared.clone());
        entry.idle_server = Some(Box::new(server));
        stalled
    }

    async fn open(&self, claim: &ReplicaClaim) -> Result<LocalReplica, SessionRefusal> {
        self.registry.open(claim, &self.location).await.map(|opened| opened.client)
    }

    fn log(&self) -> frames::ReplayedActivityLog {
        frames::replay(&fs::read(self.directory.path().join("v/log")).unwrap()).unwrap()
    }
}

fn claim(node: u64, generation: u64) -> ReplicaClaim {
    let owner = Owner { node: NodeId(node), incarnation: Incarnation(node) };
    ReplicaClaim::new(VolumeId(3), REPLICA, Generation(generation), owner, SIZE)
}

fn write(tag: u64) -> ReplicaRequest {
    let data = vec![ReadSegment::Data(vec![1; 4096].into())];
    ReplicaRequest { tag: ReplicaOpTag(tag), op: WRITE, range: 0..4096, data }
}

/// Polls a session until `condition` is true.
async fn poll_until(
    replica: &mut LocalReplica,
    mut condition: impl FnMut(&[ReplicaReply]) -> bool,
) -> Result<Vec<ReplicaReply>, ReplicaSessionLost> {
    let mut done = Vec::new();
    let waiting = poll_fn(|cx| {
        while !condition(&done) {
            match replica.poll(cx, &mut done) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(broken)) => return Poll::Ready(Err(broken)),
                // The poll may have begun the operation for which the test waits.
                Poll::Pending if !condition(&done) => return Poll::Pending,
                Poll::Pending => {}
            }
        }
        Poll::Ready(Ok(()))
    });
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.expect("the test hangs")?;
    Ok(done)
}

/// A session of generation 5, with one write that the disk has not completed.
async fn with_pending_write(
    fault: Option<InjectedFencingDefect>,
) -> (ReplicaRegistryFixture, SharedStalledIo, LocalReplica) {
    let fixture = ReplicaRegistryFixture::new(fault);
    let stalled = fixture.open_stalled(None).await;
    let mut replica = fixture.open(&claim(1, 5)).await.unwrap();
    replica.submit(write(1));
    poll_until(&mut replica, |_| !stalled.lock().held.is_empty()).await.unwrap();
    (fixture, stalled, replica)
}

impl ReplicaRegistry {
    /// Opens an entry as a faulty registry would, which the check must detect.
    pub(super) fn open_defective(
        &self,
        entry: &mut ReplicaRegistryEntry,
        claim: &ReplicaClaim,
    ) -> Option<OpenedReplicaSession<LocalReplica>> {
        let mut slot = entry.slot.clone()?;
        let takes_the_server = match self.inner.fault? {
            InjectedFencingDefect::AcceptsOlder if claim.generation < entry.fence => true,
            InjectedFencingDefect::OlderContinues if claim.generation > entry.fence => false,
            InjectedFencingDefect::DoesNotWait => true,
            InjectedFencingDefect::AcceptsOlder | InjectedFencingDefect::OlderContinues => return None,
        };
        if takes_the_server {
            let server = slot.take(ReplicaSessionRevokeReason::Fenced)?;
            slot = ReplicaServerSessionHold::new(*claim, server, self.inner.tasks.clone());
            entry.slot = Some(slot.clone());
        }
        let dirty_map = pollux_mirror::ReplicaDirtyBitmaps::default();
        Some(OpenedReplicaSession {
            gateway: None,
            client: LocalReplica::new(slot),
            dirty_map,
            boot_id: String::new(),
            written_generation: None,
        })
    }
}

async fn check_stale_open(fault: Option<InjectedFencingDefect>) -> Result<(), String> {
    let fixture = ReplicaRegistryFixture::new(fault);
    let _newer = fixture.open(&claim(1, 6)).await.unwrap();
    match fixture.open(&claim(2, 5)).await {
        Err(SessionRefusal::Fenced { seen: Generation(6), .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

async fn check_stale_session(fault: Option<InjectedFencingDefect>) -> Result<(), String> {
    let (fixture, stalled, mut older) = with_pending_write(fault).await;
    let newer = claim(2, 6);
    let mut opening = pin!(fixture.open(&newer));
    let opened = poll_fn(|cx| Poll::Ready(opening.as_mut().poll(cx))).await;
    older.submit(write(2));
    release(&stalled);
    // Requests that reach the disk all the same are completed there, and the check detects that.
    let ended = |done: &[ReplicaReply]| {
        release(&stalled);
        done.len() == 2
    };
    let done = poll_until(&mut older, ended).await.map_err(|broken| broken.reason)?;
    if !done.iter().all(|done| done.outcome == Err(ReplicaOpError::Fenced)) {
        return Err(format!("{done:?}"));
    }
    if opened.is_pending() {
        opening.await.unwrap();
    }
    Ok(())
}

async fn check_drain(fault: Option<InjectedFencingDefect>, leaves: bool) -> Result<(), String> {
    let (fixture, stalled, older) = with_pending_write(fault).await;
    let older = (!leaves).then_some(older);
    let newer = claim(1, 5);
    let mut opening = pin!(fixture.open(&newer));
    for _ in 0..20 {
        tokio::task::yield_now().await;
        let early = poll_fn(|cx| Poll::Ready(opening.as_mut().poll(cx).is_ready())).await;
        if early {
            return Err("it did not wait".into());
        }
    }
    release(&stalled);
    let _newer = tokio::time::timeout(TEST_TIMEOUT, opening).await.expect("the test hangs").unwrap();
    match older {
        None => Ok(()),
        Some(mut older) => match poll_until(&mut older, |_| false).await {
            Err(ReplicaSessionLost { reason }) if reason.contains("newer session") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    }
}

#[tokio::test]
async fn stale_generation_cannot_open_a_session() {
    check_stale_open(None).await.unwrap();
    let found = check_stale_open(Some(InjectedFencingDefect::AcceptsOlder)).await;
    found.expect_err("accepting a stale generation is detected");
}

#[tokio::test]
async fn stale_session_is_fenced() {
    check_stale_session(None).await.unwrap();
    let found = check_stale_session(Some(InjectedFencingDefect::OlderContinues)).await;
    found.expect_err("a continuing stale session is detected");
}

#[tokio::test]
async fn new_session_waits_for_previous_to_drain() {
    for leaves in [false, true] {
        check_drain(None, leaves).await.unwrap();
    }
    let found = check_drain(Some(InjectedFencingDefect::DoesNotWait), false).await;
    found.expect_err("skipping the drain is detected");
}

#[tokio::test]
async fn cancelled_open_leaves_the_replica_usable() {
    let (fixture, stalled, _older) = with_pending_write(None).await;
    let impatient = claim(2, 6);
    assert!(tokio::time::timeout(Duration::from_millis(1), fixture.open(&impatient)).await.is_err());
    // The newer generation counts although its caller gave up, so the older one has no right any more.
    let refused = fixture.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(refused, SessionRefusal::Fenced { seen: Generation(6), .. }), "{refused}");
    release(&stalled);
    let mut next = fixture.open(&claim(2, 6)).await.unwrap();
    next.submit(write(9));
    poll_until(&mut next, |_| stalled.lock().held.len() == 1).await.unwrap();
}

#[tokio::test]
async fn close_drains_io_and_releases_the_replica() {
    let (fixture, stalled, replica) = with_pending_write(None).await;
    drop(replica);
    let mut closing = pin!(fixture.registry.close());
    for _ in 0..20 {
        tokio::task::yield_now().await;
        assert!(poll_fn(|cx| Poll::Ready(closing.as_mut().poll(cx).is_pending())).await);
    }
    release(&stalled);
    tokio::time::timeout(TEST_TIMEOUT, closing).await.expect("the test hangs");
    fixture.location.pool.delete("v").unwrap();
    let refused = fixture.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(&refused, SessionRefusal::Unavailable { why, .. } if why.contains("stopped")), "{refused}");
}

#[tokio::test]
async fn generation_and_extent_are_logged_before_io() {
    let fixture = ReplicaRegistryFixture::new(None);
    let stalled = fixture.open_stalled(None).await;
    let mut replica = fixture.open(&claim(1, 5)).await.unwrap();
    assert_eq!(fixture.log().fence, Generation(5));
    assert!(fixture.log().dirty_map.active().is_empty());
    replica.submit(write(1));
    poll_until(&mut replica, |_| !stalled.lock().held.is_empty()).await.unwrap();
    assert_eq!(fixture.log().dirty_map.active(), &ExtentSet::covering(&(0..1)));
    // The next write needs no mark: it reaches the disk in the poll after its submission.
    release(&stalled);
    poll_until(&mut replica, |done| done.len() == 1).await.unwrap();
    replica.submit(write(2));
    let mut cx = Context::from_waker(Waker::noop());
    assert!(replica.poll(&mut cx, &mut Vec::new()).is_pending());
    assert_eq!(stalled.lock().held.len(), 1);
}

#[tokio::test]
async fn write_fails_when_the_log_has_no_space() {
    let fixture = ReplicaRegistryFixture::new(None);
    let stalled = fixture.open_stalled(Some(File::options().write(true).open("/dev/full").unwrap())).await;
    assert_eq!(fixture.registry.check_pool_full(REPLICA, &fixture.location.pool).await, None);
    // The log has no space for the fence either.
    let refused = fixture.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(&refused, SessionRefusal::Unavailable { why, .. } if why == "the pool is full"), "{refused}");
    let waits = fixture.registry.check_pool_full(REPLICA, &fixture.location.pool).await.expect("it ran out of space");
    assert!(waits.to_string().starts_with("the pool is full"), "{waits}");
    let server = fixture.registry.entry(REPLICA).unwrap().lock().await.idle_server.take().unwrap();
    let slot = ReplicaServerSessionHold::new(claim(1, 5), server, TaskTracker::new());
    let mut replica = LocalReplica::new(slot);
    replica.submit(write(1));
    let done = poll_until(&mut replica, |done| done.len() == 1).await.unwrap();
    assert_eq!(done, [ReplicaReply { tag: ReplicaOpTag(1), outcome: Err(ReplicaOpError::NoSpace) }]);
    assert!(stalled.lock().held.is_empty());
}

#[tokio::test]
async fn log_write_error_fails_the_replica_permanently() {
    let fixture = ReplicaRegistryFixture::new(None);
    let stalled = fixture.open_stalled(Some(File::open("/dev/null").unwrap())).await;
    let refused = fixture.open(&claim(1, 5)).await.unwrap_err();
    let SessionRefusal::Unavailable { why, .. } = refused else { panic!("{refused}") };
    assert!(why.contains("writing its log failed"), "{why}");
    let mark = fixture.directory.path().join("v/failed");
    let refused = loop {
        let refused = fixture.open(&claim(1, 5)).await.map(drop).unwrap_err();
        if !matches!(refused, SessionRefusal::Unavailable { .. }) {
            break refused;
        }
        // The task that records the failure still has the replica.
        tokio::task::yield_now().await;
    };
    assert!(
        matches!(&refused, SessionRefusal::OutOfUse { why, .. } if why.contains("writing its log failed")),
        "{refused}"
    );
    assert!(mark.exists() && stalled.lock().held.is_empty());
}

#[tokio::test]
async fn damaged_or_missing_log_is_reported() {
    let fixture = ReplicaRegistryFixture::new(None);
    drop(fixture.open(&claim(1, 5)).await.unwrap());
    let path = fixture.directory.path().join("v/log");
    let intact = fs::read(&path).unwrap();

    fs::remove_file(&path).unwrap();
    let refused = fixture.open(&claim(1, 5)).await.unwrap_err();
    assert_eq!(refused, SessionRefusal::OutOfUse { replica: REPLICA, why: "it has no log".into() });

    let mut damaged = intact.clone();
    damaged[60] ^= 1;
    fs::write(&path, &damaged).unwrap();
    let refused = fixture.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(&refused, SessionRefusal::OutOfUse { why, .. } if why.contains("is damaged")), "{refused}");
    // The pool reports the damage too, and restoring the log does not make the replica sound.
    fs::write(&path, &intact).unwrap();
    assert!(fixture.location.pool.list().unwrap()[0].failed.as_ref().unwrap().contains("is damaged"));
    let refused = fixture.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(refused, SessionRefusal::OutOfUse { .. }), "{refused}");
}

/// Makes one request and waits for the answer.
async fn request(replica: &mut LocalReplica, op: ReplicaOp, range: std::ops::Range<u64>, fill: u8) -> Vec<ReadSegment> {
    let bytes = usize::try_from(range.end - range.start).unwrap();
    let writes = matches!(op, ReplicaOp::Modify { change: WriteKind::Write, .. });
    let data = if writes { vec![ReadSegment::Data(vec![fill; bytes].into())] } else { Vec::new() };
    replica.submit(ReplicaRequest { tag: ReplicaOpTag(1), op, range, data });
    let mut done = poll_until(replica, |done| done.len() == 1).await.unwrap();
    done.remove(0).outcome.unwrap()
}

/// The blocks of a guest in lockstep whose owner dies in the second epoch, when the guest continues.
async fn blocks_after_a_takeover(as_of: Option<u64>) -> [u8; 4] {
    blocks_of(&with_half_an_epoch().await, &claim(2, 6), as_of).await
}

async fn with_half_an_epoch() -> ReplicaRegistryFixture {
    let fixture = ReplicaRegistryFixture::new(None);
    let mut owner = fixture.open(&claim(1, 5)).await.unwrap();
    let epoch = |ended_epoch| {
        ReplicaOp::Epoch(Some(pollux_mirror::EpochBoundary { pair_number: 1, ended_epoch, acknowledged_epoch: 0 }))
    };
    request(&mut owner, WRITE, 0..8192, 1).await;
    request(&mut owner, epoch(1), 0..0, 0).await;
    request(&mut owner, WRITE, 0..4096, 2).await;
    request(&mut owner, ReplicaOp::Flush, 0..0, 0).await;
    request(&mut owner, WRITE, 0..4096, 3).await;
    request(&mut owner, ReplicaOp::Modify { change: WriteKind::Trim, durable: false }, 4096..8192, 0).await;
    request(&mut owner, WRITE, 8192..12288, 4).await;
    drop(owner);
    fixture
}

async fn blocks_of(fixture: &ReplicaRegistryFixture, claim: &ReplicaClaim, as_of: Option<u64>) -> [u8; 4] {
    let opened = fixture.registry.open_at_epoch(claim, &fixture.location, as_of).await.unwrap();
    assert_eq!(opened.dirty_map.active(), &ExtentSet::covering(&(0..1)), "it may differ from others");
    let mut next = opened.client;
    let mut blocks = [0; 4];
    for (number, block) in (0..).zip(&mut blocks) {
        let segments = request(&mut next, ReplicaOp::Read, number * 4096..(number + 1) * 4096, 0).await;
        *block = ReadSegment::concat(&segments)[0];
    }
    blocks
}

#[tokio::test]
async fn replica_rolls_back_to_the_takeover_epoch() {
    assert_eq!(blocks_after_a_takeover(Some(1)).await, [1, 1, 0, 0]);
    assert_eq!(blocks_after_a_takeover(Some(2)).await, [3, 0, 4, 0], "all writes belong to the unfinished epoch 2");
    // Negative control: without rollback, the disk is newer than the guest's memory.
    assert_eq!(blocks_after_a_takeover(None).await, [3, 0, 4, 0]);
}

#[tokio::test]
async fn only_a_removed_replica_is_forgotten() {
    let fixture = with_half_an_epoch().await;
    let known = || fixture.registry.inner.entries.lock().by_id.len();

    fixture.registry.forget_removed(|replica| replica != REPLICA).await;
    assert_eq!(known(), 1);

    fixture.registry.forget_removed(|replica| replica == REPLICA).await;
    assert_eq!(known(), 0);
}

#[tokio::test]
async fn undo_log_outlasts_a_reconnection_to_the_storage() {
    let fixture = with_half_an_epoch().await;
    fixture.registry.interrupt_session(claim(1, 5).replica, "its server has restarted").await;
    assert_eq!(blocks_of(&fixture, &claim(2, 6), Some(1)).await, [1, 1, 0, 0]);

    // Negative control: this forgets the old data.
    let fixture = with_half_an_epoch().await;
    fixture.registry.end_session(claim(1, 5).replica, "it has another gateway").await;
    assert_eq!(blocks_of(&fixture, &claim(2, 6), Some(1)).await, [3, 0, 4, 0]);
}

#[tokio::test]
async fn the_next_daemon_finishes_a_rewind_only_if_the_log_has_committed_it() {
    // Without the entry the other volumes of the VM keep their later writes, so this one has to as well.
    for (committed, expected) in [(Some(6), [1, 1, 0, 0]), (None, [3, 0, 4, 0]), (Some(3), [3, 0, 4, 0])] {
        let mut fixture = with_half_an_epoch().await;
        let has_writes = fixture.registry.prepare_rewind(&claim(2, 6), &fixture.location, 2).await.unwrap();
        assert!(!has_writes, "nothing came after that");
        assert!(fixture.registry.prepare_rewind(&claim(2, 6), &fixture.location, 1).await.unwrap());
        fixture.registry.close().await;

        fixture.registry = ReplicaRegistry::new("another boot".to_owned());
        fixture.location.rewind = committed.map(Generation);
        assert_eq!(blocks_of(&fixture, &claim(3, 7), None).await, expected, "{committed:?}");
        assert!(!fixture.directory.path().join("v/undo").exists(), "it would undo later writes");
    }
}

#[tokio::test]
async fn failure_of_a_pool_counts_as_a_reboot() {
    let fixture = ReplicaRegistryFixture::new(None);
    let boot_id_after = async |failures: u64| {
        let pool = Pool::open(fixture.directory.path()).unwrap().with_failure_count(failures);
        let location = LocalReplicaOpenParams { pool, ..fixture.location.clone() };
        fixture.registry.open(&claim(1, 1), &location).await.unwrap().boot_id
    };

    // A daemon of an earlier release reports the plain ID, and its upgrade must not reboot any guest.
    assert_eq!(boot_id_after(0).await, fixture.registry.inner.boot);
    assert_ne!(boot_id_after(1).await, boot_id_after(0).await);
    assert_ne!(boot_id_after(2).await, boot_id_after(1).await);
    assert_eq!(boot_id_after(1).await, boot_id_after(1).await, "opening a pool again loses nothing");
}
