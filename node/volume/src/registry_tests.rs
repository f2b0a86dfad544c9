//! A registry with a real log, over a disk whose operations end when the test wants it.

use std::{
    fs::{self, File},
    mem,
    pin::pin,
    task::{Context, Waker},
    time::Duration,
};

use pollux_disk::{Completion, Disk, EngineKind, Operation, Outcome, Pool, Tag as DiskTag};
use pollux_mirror::{Change, Extents, Failure, Part};
use pollux_wire::id::{Incarnation, NodeId, Owner, VolumeId};

use super::*;
use crate::{
    client::{Ask, Broken, Done, ReplicaClient},
    log::frames,
};

const SIZE: u64 = 1 << 24;
const HERE: ReplicaId = ReplicaId(7);
const PATIENCE: Duration = Duration::from_secs(60);

/// Requests that the disk has not completed.
#[derive(Debug, Default)]
struct Gate {
    held: Vec<DiskTag>,
    ended: Vec<DiskTag>,
    waker: Option<Waker>,
}

type Gated = Arc<Mutex<Gate>>;

struct Held(Gated);

impl Disk for Held {
    fn size(&self) -> u64 {
        SIZE
    }

    fn fast_zeroes(&self) -> bool {
        true
    }

    fn submit(&mut self, tag: DiskTag, _: Operation) {
        self.0.lock().unwrap().held.push(tag);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Completion>) -> Poll<()> {
        let mut gate = self.0.lock().unwrap();
        gate.waker = Some(cx.waker().clone());
        let before = done.len();
        done.extend(gate.ended.drain(..).map(|tag| Completion { tag, result: Ok(Outcome::Done) }));
        if done.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}

/// Completes all requests in flight.
fn release(gate: &Gated) {
    let mut gate = gate.lock().unwrap();
    let mut held = mem::take(&mut gate.held);
    gate.ended.append(&mut held);
    if let Some(waker) = gate.waker.take() {
        waker.wake();
    }
}

struct World {
    directory: tempfile::TempDir,
    place: Place,
    registry: ReplicaRegistry,
}

impl World {
    fn new(fault: Option<Fault>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let pool = Pool::open(directory.path()).unwrap();
        let place = Place { pool, name: "v".to_owned(), engine: EngineKind::Threads, rewind: None };
        place.make(SIZE).unwrap();
        let (tasks, entries) = (TaskTracker::new(), Mutex::default());
        let registry = ReplicaRegistry { inner: Arc::new(Inner { boot: "a boot".to_owned(), tasks, entries, fault }) };
        Self { directory, place, registry }
    }

    /// Opens the replica with a disk that holds its requests back. `divert`: jobs of the log write to this file.
    async fn held(&self, divert: Option<File>) -> Gated {
        let claim = claim(1, 1);
        let replica = self.place.pool.open_replica("v", SIZE, EngineKind::Threads).await.unwrap();
        let (mut log, replayed, capacity) = LogFile::open(replica.beside()).unwrap();
        if let Some(file) = divert {
            log = log.diverted(file);
        }
        let gate = Gated::default();
        let entry = self.registry.entry(HERE).unwrap();
        let mut entry = entry.lock().await;
        let server = ReplicaServer::new(
            Box::new(Held(gate.clone())),
            Ledger::new(replayed, claim.size, capacity),
            log,
            entry.memory.clone(),
        );
        entry.between = Some(Box::new(server));
        gate
    }

    async fn open(&self, claim: &Claim) -> Result<LocalReplica, Refusal> {
        self.registry.open(claim, &self.place).await.map(|opened| opened.client)
    }

    fn log(&self) -> frames::Replayed {
        frames::replay(&fs::read(self.directory.path().join("v/log")).unwrap()).unwrap()
    }
}

fn claim(node: u64, generation: u64) -> Claim {
    let owner = Owner { node: NodeId(node), incarnation: Incarnation(node) };
    Claim::new(VolumeId(3), HERE, Generation(generation), owner, SIZE)
}

fn write(tag: u64) -> Ask {
    let data = vec![pollux_disk::Piece::Data(vec![1; 4096].into())];
    Ask { tag: Tag(tag), part: Part::Change { change: Change::Write, durable: false }, range: 0..4096, data }
}

/// Polls a session until `so` is true.
async fn until(replica: &mut LocalReplica, mut so: impl FnMut(&[Done]) -> bool) -> Result<Vec<Done>, Broken> {
    let mut done = Vec::new();
    let waiting = poll_fn(|cx| {
        while !so(&done) {
            match replica.poll(cx, &mut done) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(broken)) => return Poll::Ready(Err(broken)),
                // The poll may have begun the operation for which the test waits.
                Poll::Pending if !so(&done) => return Poll::Pending,
                Poll::Pending => {}
            }
        }
        Poll::Ready(Ok(()))
    });
    tokio::time::timeout(PATIENCE, waiting).await.expect("the test hangs")?;
    Ok(done)
}

/// A session with one write that the disk has not ended.
async fn with_one_under_way(world: &World, gate: &Gated, claim: &Claim) -> LocalReplica {
    let mut replica = world.open(claim).await.unwrap();
    replica.submit(write(1));
    let reached = || !gate.lock().unwrap().held.is_empty();
    until(&mut replica, |_| reached()).await.unwrap();
    replica
}

impl ReplicaRegistry {
    /// Opens an entry as a faulty registry would, which the check must detect.
    pub(super) fn wrongly(&self, entry: &mut Entry, claim: &Claim) -> Option<Opened<LocalReplica>> {
        let opened = |slot| Opened {
            client: LocalReplica::new(slot),
            report: pollux_mirror::Marks::default(),
            boot: String::new(),
            written: None,
        };
        let slot = entry.slot.clone()?;
        match self.inner.fault? {
            Fault::AcceptsOlder if claim.generation < entry.fence => {
                let server = slot.take(Why::Fenced)?;
                let slot = SessionSlot::new(*claim, server, self.inner.tasks.clone());
                entry.slot = Some(slot.clone());
                Some(opened(slot))
            }
            Fault::OlderGoesOn if claim.generation > entry.fence => Some(opened(slot)),
            Fault::DoesNotWait => {
                let server = slot.take(Why::Fenced)?;
                let slot = SessionSlot::new(*claim, server, self.inner.tasks.clone());
                entry.slot = Some(slot.clone());
                Some(opened(slot))
            }
            Fault::AcceptsOlder | Fault::OlderGoesOn => None,
        }
    }
}

async fn the_older_is_refused(fault: Option<Fault>) -> Result<(), String> {
    let world = World::new(fault);
    let _newer = world.open(&claim(1, 6)).await.unwrap();
    match world.open(&claim(2, 5)).await {
        Err(Refusal::Fenced { seen: Generation(6), .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

async fn the_older_is_refused_in_its_session(fault: Option<Fault>) -> Result<(), String> {
    let world = World::new(fault);
    let gate = world.held(None).await;
    let mut older = with_one_under_way(&world, &gate, &claim(1, 5)).await;
    let newer = claim(2, 6);
    let mut opening = pin!(world.open(&newer));
    let mut opened = None;
    let mut poll_opening = poll_fn(|cx| Poll::Ready(opening.as_mut().poll(cx)));
    if let Poll::Ready(replica) = (&mut poll_opening).await {
        opened = Some(replica);
    }
    older.submit(write(2));
    release(&gate);
    // Requests that reach the disk all the same are completed there, and the check detects that.
    let ended = |done: &[Done]| {
        release(&gate);
        done.len() == 2
    };
    let done = until(&mut older, ended).await.map_err(|broken| broken.why)?;
    if !done.iter().all(|done| done.outcome == Err(Failure::Fenced)) {
        return Err(format!("{done:?}"));
    }
    if opened.is_none() {
        opening.await.unwrap();
    }
    Ok(())
}

async fn the_next_waits_for_what_is_under_way(fault: Option<Fault>, leaves: bool) -> Result<(), String> {
    let world = World::new(fault);
    let gate = world.held(None).await;
    let mut older = Some(with_one_under_way(&world, &gate, &claim(1, 5)).await);
    if leaves {
        older = None;
    }
    let newer = claim(1, 5);
    let mut opening = pin!(world.open(&newer));
    for _ in 0..20 {
        tokio::task::yield_now().await;
        let early = poll_fn(|cx| Poll::Ready(opening.as_mut().poll(cx).is_ready())).await;
        if early {
            return Err("it did not wait".into());
        }
    }
    release(&gate);
    let _newer = tokio::time::timeout(PATIENCE, opening).await.expect("the test hangs").unwrap();
    match older {
        None => Ok(()),
        Some(mut older) => match until(&mut older, |_| false).await {
            Err(Broken { why }) if why.contains("newer session") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    }
}

#[tokio::test]
async fn an_older_generation_does_not_begin() {
    the_older_is_refused(None).await.unwrap();
    the_older_is_refused(Some(Fault::AcceptsOlder)).await.expect_err("one that accepts it is found out");
}

#[tokio::test]
async fn an_older_generation_does_not_go_on() {
    the_older_is_refused_in_its_session(None).await.unwrap();
    let found = the_older_is_refused_in_its_session(Some(Fault::OlderGoesOn)).await;
    found.expect_err("one that goes on is found out");
}

#[tokio::test]
async fn a_session_begins_when_nothing_of_the_one_before_is_under_way() {
    for leaves in [false, true] {
        the_next_waits_for_what_is_under_way(None, leaves).await.unwrap();
    }
    let found = the_next_waits_for_what_is_under_way(Some(Fault::DoesNotWait), false).await;
    found.expect_err("one that does not wait is found out");
}

#[tokio::test]
async fn who_gives_up_waiting_leaves_the_replica_to_the_next() {
    let world = World::new(None);
    let gate = world.held(None).await;
    let _older = with_one_under_way(&world, &gate, &claim(1, 5)).await;
    let impatient = claim(2, 6);
    assert!(tokio::time::timeout(Duration::from_millis(1), world.open(&impatient)).await.is_err());
    // The newer generation counts although its caller gave up, so the older one has no right any more.
    let refused = world.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(refused, Refusal::Fenced { seen: Generation(6), .. }), "{refused}");
    release(&gate);
    let mut next = world.open(&claim(2, 6)).await.unwrap();
    next.submit(write(9));
    let reached = || gate.lock().unwrap().held.len() == 1;
    until(&mut next, |_| reached()).await.unwrap();
}

#[tokio::test]
async fn closing_waits_for_what_is_under_way_and_leaves_the_replica_closed() {
    let world = World::new(None);
    let gate = world.held(None).await;
    drop(with_one_under_way(&world, &gate, &claim(1, 5)).await);
    let mut closing = pin!(world.registry.close());
    for _ in 0..20 {
        tokio::task::yield_now().await;
        assert!(poll_fn(|cx| Poll::Ready(closing.as_mut().poll(cx).is_pending())).await);
    }
    release(&gate);
    tokio::time::timeout(PATIENCE, closing).await.expect("the test hangs");
    world.place.pool.delete("v").unwrap();
    let refused = world.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(&refused, Refusal::Unavailable { why, .. } if why.contains("stopped")), "{refused}");
}

#[tokio::test]
async fn the_generation_and_the_mark_are_in_the_log_before_anything_is_done() {
    let world = World::new(None);
    let gate = world.held(None).await;
    let mut replica = world.open(&claim(1, 5)).await.unwrap();
    assert_eq!(world.log().fence, Generation(5));
    assert!(world.log().marks.active().is_empty());
    replica.submit(write(1));
    until(&mut replica, |_| !gate.lock().unwrap().held.is_empty()).await.unwrap();
    assert_eq!(world.log().marks.active(), &Extents::touching(&(0..1)));
    // The next write needs no mark: it reaches the disk in the poll after its submission.
    release(&gate);
    until(&mut replica, |done| done.len() == 1).await.unwrap();
    replica.submit(write(2));
    let mut cx = Context::from_waker(Waker::noop());
    assert!(replica.poll(&mut cx, &mut Vec::new()).is_pending());
    assert_eq!(gate.lock().unwrap().held.len(), 1);
}

#[tokio::test]
async fn without_room_for_a_mark_nothing_is_written_and_it_is_said_so() {
    let world = World::new(None);
    let gate = world.held(Some(File::options().write(true).open("/dev/full").unwrap())).await;
    assert_eq!(world.registry.waits_for_room(HERE, &world.place.pool).await, None);
    // The log has no room for the fence either.
    let refused = world.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(&refused, Refusal::Unavailable { why, .. } if why == "the pool is full"), "{refused}");
    let waits = world.registry.waits_for_room(HERE, &world.place.pool).await.expect("it found no room");
    assert!(waits.to_string().starts_with("the pool is full"), "{waits}");
    let server = world.registry.entry(HERE).unwrap().lock().await.between.take().unwrap();
    let slot = SessionSlot::new(claim(1, 5), server, TaskTracker::new());
    let mut replica = LocalReplica::new(slot);
    replica.submit(write(1));
    let done = until(&mut replica, |done| done.len() == 1).await.unwrap();
    assert_eq!(done, [Done { tag: Tag(1), outcome: Err(Failure::NoSpace) }]);
    assert!(gate.lock().unwrap().held.is_empty());
}

#[tokio::test]
async fn a_log_that_cannot_be_written_ends_the_replicas_use_for_good() {
    let world = World::new(None);
    let gate = world.held(Some(File::open("/dev/null").unwrap())).await;
    let refused = world.open(&claim(1, 5)).await.unwrap_err();
    assert!(
        matches!(&refused, Refusal::Unavailable { why, .. } if why.contains("writing its log failed")),
        "{refused}"
    );
    let mark = world.directory.path().join("v/failed");
    let refused = loop {
        let refused = world.open(&claim(1, 5)).await.map(drop).unwrap_err();
        if !matches!(refused, Refusal::Unavailable { .. }) {
            break refused;
        }
        // The task that records the failure still has the replica.
        tokio::task::yield_now().await;
    };
    assert!(matches!(&refused, Refusal::OutOfUse { why, .. } if why.contains("writing its log failed")), "{refused}");
    assert!(mark.exists() && gate.lock().unwrap().held.is_empty());
}

#[tokio::test]
async fn a_replica_whose_log_is_damaged_or_gone_is_not_used_and_says_why() {
    let world = World::new(None);
    drop(world.open(&claim(1, 5)).await.unwrap());
    let path = world.directory.path().join("v/log");
    let whole = fs::read(&path).unwrap();

    fs::remove_file(&path).unwrap();
    let refused = world.open(&claim(1, 5)).await.unwrap_err();
    assert_eq!(refused, Refusal::OutOfUse { replica: HERE, why: "it has no log".into() });

    let mut damaged = whole.clone();
    damaged[60] ^= 1;
    fs::write(&path, &damaged).unwrap();
    let refused = world.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(&refused, Refusal::OutOfUse { why, .. } if why.contains("is damaged")), "{refused}");
    // The pool reports the damage too, and restoring the log does not make the replica sound.
    fs::write(&path, &whole).unwrap();
    assert!(world.place.pool.list().unwrap()[0].failed.as_ref().unwrap().contains("is damaged"));
    let refused = world.open(&claim(1, 5)).await.unwrap_err();
    assert!(matches!(refused, Refusal::OutOfUse { .. }), "{refused}");
}

/// Makes one request and waits for the answer.
async fn ask(replica: &mut LocalReplica, part: Part, range: std::ops::Range<u64>, fill: u8) -> Vec<pollux_disk::Piece> {
    let bytes = usize::try_from(range.end - range.start).unwrap();
    let writes = matches!(part, Part::Change { change: Change::Write, .. });
    let data = if writes { vec![pollux_disk::Piece::Data(vec![fill; bytes].into())] } else { Vec::new() };
    replica.submit(Ask { tag: Tag(1), part, range, data });
    let mut done = until(replica, |done| done.len() == 1).await.unwrap();
    done.remove(0).outcome.unwrap()
}

/// The first byte of a block.
async fn first_of(replica: &mut LocalReplica, block: u64) -> u8 {
    match &ask(replica, Part::Read, block * 4096..(block + 1) * 4096, 0).await[0] {
        pollux_disk::Piece::Data(data) => data[0],
        pollux_disk::Piece::Zeroes(_) => 0,
    }
}

/// The blocks of a guest in lockstep whose owner dies in the second epoch, when the guest continues.
async fn blocks_after_a_takeover(as_of: Option<u64>) -> [u8; 4] {
    blocks_of(&with_half_an_epoch().await, &claim(2, 6), as_of).await
}

async fn with_half_an_epoch() -> World {
    let world = World::new(None);
    let mut owner = world.open(&claim(1, 5)).await.unwrap();
    let write = Part::Change { change: Change::Write, durable: false };
    let epoch = |ended| Part::Epoch(Some(pollux_mirror::Epoch { pair: 1, ended, safe: 0 }));
    ask(&mut owner, write.clone(), 0..8192, 1).await;
    ask(&mut owner, epoch(1), 0..0, 0).await;
    ask(&mut owner, write.clone(), 0..4096, 2).await;
    ask(&mut owner, Part::Flush, 0..0, 0).await;
    ask(&mut owner, write.clone(), 0..4096, 3).await;
    ask(&mut owner, Part::Change { change: Change::Trim, durable: false }, 4096..8192, 0).await;
    ask(&mut owner, write, 8192..12288, 4).await;
    drop(owner);
    world
}

async fn blocks_of(world: &World, claim: &Claim, as_of: Option<u64>) -> [u8; 4] {
    let opened = world.registry.open_as_of(claim, &world.place, as_of).await.unwrap();
    assert_eq!(opened.report.active(), &Extents::touching(&(0..1)), "it may differ from others");
    let mut next = opened.client;
    let mut blocks = [0; 4];
    for (number, block) in blocks.iter_mut().enumerate() {
        *block = first_of(&mut next, number as u64).await;
    }
    blocks
}

#[tokio::test]
async fn a_replica_goes_back_to_the_epoch_with_which_its_guest_goes_on() {
    assert_eq!(blocks_after_a_takeover(Some(1)).await, [1, 1, 0, 0]);
    assert_eq!(
        blocks_after_a_takeover(Some(2)).await,
        [3, 0, 4, 0],
        "that one had not ended here: all of it belongs to it"
    );
    // The control: without going back, the guest finds data that its memory does not know.
    assert_eq!(blocks_after_a_takeover(None).await, [3, 0, 4, 0]);
}

#[tokio::test]
async fn the_next_daemon_finishes_a_rewind_only_if_the_log_has_committed_it() {
    // Without the entry the other volumes of the VM keep their later writes, so this one has to as well.
    for (committed, expected) in [(Some(6), [1, 1, 0, 0]), (None, [3, 0, 4, 0]), (Some(3), [3, 0, 4, 0])] {
        let mut world = with_half_an_epoch().await;
        assert!(
            !world.registry.prepare_rewind(&claim(2, 6), &world.place, 2).await.unwrap(),
            "nothing came after that"
        );
        assert!(world.registry.prepare_rewind(&claim(2, 6), &world.place, 1).await.unwrap());
        world.registry.close().await;

        world.registry = ReplicaRegistry::new("another boot".to_owned());
        world.place.rewind = committed.map(Generation);
        assert_eq!(blocks_of(&world, &claim(3, 7), None).await, expected, "{committed:?}");
        assert!(!world.directory.path().join("v/undo").exists(), "it would undo later writes");
    }
}
