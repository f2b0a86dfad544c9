//! Crashes the activity log at arbitrary points. Afterwards it must cover every write that had begun.

use std::collections::BTreeMap;

use pollux_mirror::{ChangeId, DIRTY_CHUNK_BYTES};
use pollux_wire::id::ReplicaId;
use proptest::{prelude::*, strategy::ValueTree as _, test_runner::TestRunner};

use super::*;
use crate::activity_log::frames::{self, FILE_HEADER_BYTES};

const EXTENTS: u64 = 6;
const SIZE: u64 = EXTENTS * EXTENT_BYTES;
const SECTOR: usize = 512;

#[derive(Debug, Clone, PartialEq)]
enum ActivityLogTestAction {
    /// The guest writes.
    Write { chunk: u64 },
    /// Another replica leaves the in-sync set.
    Leave(u64),
    /// A chunk was copied to another replica.
    Resync { replica: u64, chunk: u64 },
    /// Another replica rejoins the set.
    Return(u64),
    /// An extent is stable on all replicas.
    Settle { extent: u64 },
    /// This replica joins the set while one extent is hot.
    Join { extent: u64 },
    /// A backup starts to track changes.
    Track,
    /// Begins the next job for the file, or ends the current one.
    Work(ActivityLogJobStatus),
    /// The power fails: each sector that was not stable keeps its old or its new content. Then the daemon starts.
    Crash(u64),
    /// Only the daemon restarts.
    Restart,
}

fn any_actions() -> impl Strategy<Value = Vec<ActivityLogTestAction>> {
    let chunk = 0..SIZE / DIRTY_CHUNK_BYTES;
    let action = prop_oneof![
        8 => chunk.clone().prop_map(|chunk| ActivityLogTestAction::Write { chunk }),
        2 => (2..4_u64).prop_map(ActivityLogTestAction::Leave),
        2 => (2..4_u64, chunk).prop_map(|(replica, chunk)| ActivityLogTestAction::Resync { replica, chunk }),
        1 => (2..4_u64).prop_map(ActivityLogTestAction::Return),
        3 => (0..EXTENTS).prop_map(|extent| ActivityLogTestAction::Settle { extent }),
        1 => (0..EXTENTS).prop_map(|extent| ActivityLogTestAction::Join { extent }),
        1 => Just(ActivityLogTestAction::Track),
        12 => prop_oneof![9 => Just(ActivityLogJobStatus::Done), 1 => Just(ActivityLogJobStatus::Full)]
            .prop_map(ActivityLogTestAction::Work),
        1 => any::<u64>().prop_map(ActivityLogTestAction::Crash),
        1 => Just(ActivityLogTestAction::Restart),
    ];
    prop::collection::vec(action, 0..150)
}

/// A replica without data: its activity log, the log's file, and the expected state.
struct ActivityLogHarness {
    log: ActivityLog,
    cache: Vec<u8>,
    stable: Vec<u8>,
    job: Option<ActivityLogJob>,
    waiting: BTreeMap<Waiter, ActivityLogTestAction>,
    last: Waiter,
    /// Extents written since they last settled, and the chunks that each missing replica lacks.
    written: ExtentSet,
    missing: BTreeMap<ReplicaId, VolumeChunkSet>,
    /// The chunks written since each backup.
    changed: BTreeMap<ChangeId, VolumeChunkSet>,
}

impl ActivityLogHarness {
    fn new(fault: Option<InjectedActivityLogDefect>) -> Self {
        let file = frames::new_file(Generation(0), &ReplicaDirtyBitmaps::default()).unwrap().bytes;
        Self {
            log: open_log(&file, fault),
            cache: file.clone(),
            stable: file,
            job: None,
            waiting: BTreeMap::new(),
            last: 0,
            written: ExtentSet::default(),
            missing: BTreeMap::new(),
            changed: BTreeMap::new(),
        }
    }

    fn play(&mut self, action: &ActivityLogTestAction) -> Result<(), String> {
        self.last += 1;
        let waiter = self.last;
        match action {
            ActivityLogTestAction::Write { chunk } => self.write(*chunk, waiter),
            ActivityLogTestAction::Leave(replica) => {
                let record = self.log.dirty_map().record_leave(ReplicaId(*replica)).unwrap();
                self.log.append_sync(record, waiter);
                self.waiting.insert(waiter, action.clone());
            }
            ActivityLogTestAction::Resync { replica, chunk } => {
                let range = chunk_range(*chunk);
                // As the mirror does: never during a write to that range.
                if self.is_quiet(&ExtentSet::covering(&range)) && self.is_recorded(*replica) {
                    assert!(self.log.append_lazy(DirtyMapRecord::Resynced(ReplicaId(*replica), range.clone()), waiter));
                    if let Some(lacks) = self.missing.get_mut(&ReplicaId(*replica)) {
                        lacks.remove(&range);
                    }
                }
            }
            // As the mirror does: not while the record that it is missing is pending.
            ActivityLogTestAction::Return(replica) if !self.is_recorded(*replica) => {}
            ActivityLogTestAction::Return(replica) => {
                assert!(self.log.append_lazy(DirtyMapRecord::BitmapRemoved(ReplicaId(*replica)), waiter));
                self.missing.remove(&ReplicaId(*replica));
            }
            ActivityLogTestAction::Settle { extent } => {
                let extents = ExtentSet::covering(&(extent * EXTENT_BYTES..extent * EXTENT_BYTES + 1));
                if self.is_quiet(&extents) {
                    let record = self.log.settle(&extents);
                    assert!(self.log.append_lazy(record, waiter));
                    self.written.subtract(&extents);
                }
            }
            ActivityLogTestAction::Join { extent } => {
                let hot = ExtentSet::covering(&(extent * EXTENT_BYTES..extent * EXTENT_BYTES + 1));
                if self.waiting.is_empty() {
                    assert!(self.log.append_lazy(DirtyMapRecord::Joined(hot.clone()), waiter));
                    let gone = self.written.without(&hot);
                    self.written.subtract(&gone);
                    self.missing.clear();
                }
            }
            ActivityLogTestAction::Track => {
                let id = ChangeId { target: 1, nonce: waiter as u64 };
                assert!(self.log.append_lazy(track(id, VolumeChunkSet::default()), waiter));
                self.changed.insert(id, VolumeChunkSet::default());
            }
            ActivityLogTestAction::Work(end) => self.work(*end),
            ActivityLogTestAction::Crash(choices) => {
                self.crash(*choices);
                self.reopen()?;
            }
            ActivityLogTestAction::Restart => {
                // The kernel completes the job that it was given.
                if self.job.is_some() {
                    self.work(ActivityLogJobStatus::Done);
                }
                self.reopen()?;
            }
        }
        self.check(self.log.dirty_map())
    }

    fn write(&mut self, chunk: u64, waiter: Waiter) {
        let range = chunk_range(chunk);
        if self.log.begin_write(&range, waiter) {
            self.written.union(&ExtentSet::covering(&range));
            self.missing.values_mut().chain(self.changed.values_mut()).for_each(|chunks| chunks.insert(&range));
        } else {
            self.waiting.insert(waiter, ActivityLogTestAction::Write { chunk });
        }
    }

    /// True if no write to these extents is waiting.
    fn is_quiet(&self, extents: &ExtentSet) -> bool {
        let inside = |chunk: u64| extents.contains(u32::try_from(chunk * DIRTY_CHUNK_BYTES / EXTENT_BYTES).unwrap());
        !self.waiting.values().any(|action| matches!(action, ActivityLogTestAction::Write { chunk } if inside(*chunk)))
    }

    fn is_recorded(&self, replica: u64) -> bool {
        !self.waiting.values().any(|action| *action == ActivityLogTestAction::Leave(replica))
    }

    fn work(&mut self, end: ActivityLogJobStatus) {
        let Some(job) = self.job.take() else {
            self.job = self.log.next_job().unwrap();
            return;
        };
        // Without space no bytes are written. A job without bytes only syncs, which needs no space.
        let only_syncs = matches!(&job, ActivityLogJob::Append { bytes, .. } if bytes.is_empty());
        if end == ActivityLogJobStatus::Done || only_syncs {
            match job {
                ActivityLogJob::Append { at, bytes, sync } => {
                    self.cache[at..at + bytes.len()].copy_from_slice(&bytes);
                    if sync {
                        self.stable = self.cache.clone();
                    }
                }
                ActivityLogJob::Rewrite { bytes } => {
                    self.cache = bytes.clone();
                    self.stable = bytes;
                }
            }
        }
        for waiter in self.log.finish_job(end) {
            let action = self.waiting.remove(&waiter).expect("a resumed request was waiting");
            match (end, &action) {
                (ActivityLogJobStatus::Full, _) => {}
                (_, &ActivityLogTestAction::Write { chunk }) => self.write(chunk, waiter),
                // From here on the guest may get acknowledgements of writes that the replica lacks.
                (_, &ActivityLogTestAction::Leave(replica)) => {
                    let begun = VolumeChunkSet::from(&self.written);
                    self.missing.entry(ReplicaId(replica)).or_default().union(&begun);
                }
                _ => panic!("{action:?} waits for nothing"),
            }
        }
    }

    fn crash(&mut self, choices: u64) {
        let mut after = self.cache.clone();
        match self.job.take() {
            Some(ActivityLogJob::Append { at, bytes, .. }) => after[at..at + bytes.len()].copy_from_slice(&bytes),
            Some(ActivityLogJob::Rewrite { bytes }) if choices & 1 == 1 => {
                self.stable = bytes.clone();
                after = bytes;
            }
            Some(ActivityLogJob::Rewrite { .. }) | None => {}
        }
        let mut choice = choices;
        for (sector, kept) in self.stable.chunks_mut(SECTOR).zip(after.chunks(SECTOR)) {
            if sector != kept {
                choice = choice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                if choice >> 62 & 1 == 1 {
                    sector.copy_from_slice(kept);
                }
            }
        }
        self.cache = self.stable.clone();
    }

    /// Opens the log like the actor.
    fn reopen(&mut self) -> Result<(), String> {
        let replayed = frames::replay(&self.cache).map_err(|damage| damage.to_string())?;
        self.check(&replayed.dirty_map)?;
        if replayed.torn {
            self.cache[replayed.end..].fill(0);
            self.stable = self.cache.clone();
        }
        self.waiting.clear();
        self.job = None;
        self.log = open_log(&self.cache, self.log.fault);
        Ok(())
    }

    /// Checks that every write that began is marked active, and that the gaps of each missed replica and backup are
    /// known.
    fn check(&self, dirty_map: &ReplicaDirtyBitmaps) -> Result<(), String> {
        let unknown = self.written.without(dirty_map.active());
        if !unknown.is_empty() {
            return Err(format!("{unknown:?} may differ, and is not active"));
        }
        for (id, recorded) in dirty_map.changes().iter() {
            let mut all = recorded.clone();
            all.union(&self.changed[&id]);
            if all != *recorded {
                return Err(format!("{all:?} has changed since {id:?}, but only {recorded:?} is recorded"));
            }
        }
        let active = VolumeChunkSet::from(dirty_map.active());
        for (replica, lacks) in &self.missing {
            let mut from = 0;
            while let Some(run) = lacks.next_run(from, DIRTY_CHUNK_BYTES) {
                let known = active.overlaps(&run)
                    || dirty_map.missing().get(replica).is_some_and(|missing| missing.overlaps(&run));
                if !known {
                    return Err(format!("{replica} lacks {run:?}, which is not recorded"));
                }
                from = run.end;
            }
        }
        Ok(())
    }
}

fn chunk_range(chunk: u64) -> Range<u64> {
    chunk * DIRTY_CHUNK_BYTES..(chunk + 1) * DIRTY_CHUNK_BYTES
}

fn track(id: ChangeId, changed: VolumeChunkSet) -> DirtyMapRecord {
    DirtyMapRecord::Changes(ChangedBlocksUpdate::Set(id, changed))
}

fn open_log(file: &[u8], fault: Option<InjectedActivityLogDefect>) -> ActivityLog {
    ActivityLog { fault, ..ActivityLog::new(frames::replay(file).unwrap(), SIZE, file.len()) }
}

fn play(actions: &[ActivityLogTestAction], fault: Option<InjectedActivityLogDefect>) -> Result<(), String> {
    let mut harness = ActivityLogHarness::new(fault);
    actions.iter().try_for_each(|action| harness.play(action))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn started_writes_are_logged_after_any_crash(acts in any_actions()) {
        prop_assert_eq!(play(&acts, None), Ok(()));
    }
}

/// The test above detects a log that lets a write begin too early.
#[test]
fn write_before_sync_is_detected() {
    for fault in [InjectedActivityLogDefect::SkipSync, InjectedActivityLogDefect::JoinRunningSync] {
        let mut runner = TestRunner::deterministic();
        let strategy = any_actions();
        let found = (0..4_000).any(|_| play(&strategy.new_tree(&mut runner).unwrap().current(), Some(fault)).is_err());
        assert!(found, "{fault:?} was not noticed");
    }
}

#[test]
fn concurrent_waiters_share_a_sync() {
    let mut log = ActivityLogHarness::new(None).log;
    assert!(!log.begin_write(&(0..512), 1));
    assert!(!log.begin_write(&(EXTENT_BYTES..EXTENT_BYTES + 512), 2));
    assert!(matches!(log.next_job(), Ok(Some(ActivityLogJob::Append { sync: true, .. }))));
    // The next change is in the same extents; the one after it needs another record.
    assert!(!log.begin_write(&(4096..8192), 3));
    assert!(!log.begin_write(&(2 * EXTENT_BYTES..2 * EXTENT_BYTES + 512), 4));
    assert_eq!(log.next_job(), Ok(None), "one at a time");
    assert_eq!(log.finish_job(ActivityLogJobStatus::Done), [1, 2, 3]);
    assert!(log.begin_write(&(0..512), 1) && log.begin_write(&(4096..8192), 3));
    assert!(matches!(log.next_job(), Ok(Some(ActivityLogJob::Append { .. }))));
    assert_eq!(log.finish_job(ActivityLogJobStatus::Done), [4]);
}

#[test]
fn lazy_records_are_written_without_waiting() {
    let mut log = ActivityLogHarness::new(None).log;
    assert!(log.append_lazy(DirtyMapRecord::BitmapRemoved(ReplicaId(2)), 1));
    assert!(matches!(log.next_job(), Ok(Some(ActivityLogJob::Append { sync: false, .. }))));
    assert_eq!(log.finish_job(ActivityLogJobStatus::Done), [0; 0]);
    assert_eq!(log.next_job(), Ok(None));
    for _ in 1..LAZY_RECORDS_MAX {
        assert!(log.append_lazy(DirtyMapRecord::BitmapRemoved(ReplicaId(2)), 1));
    }
    assert!(!log.append_lazy(DirtyMapRecord::BitmapRemoved(ReplicaId(2)), 2), "an unwritten log applies backpressure");
    assert!(matches!(log.next_job(), Ok(Some(ActivityLogJob::Append { sync: true, .. }))));
    assert_eq!(log.finish_job(ActivityLogJobStatus::Done), [2]);
}

#[test]
fn full_log_is_rewritten() {
    let mut harness = ActivityLogHarness::new(None);
    let mut begun = 0;
    for number in 0..20_000 {
        let range = number % EXTENTS * EXTENT_BYTES..number % EXTENTS * EXTENT_BYTES + 512;
        if !harness.log.begin_write(&range, 1) {
            let job = harness.log.next_job().unwrap().unwrap();
            begun += u32::from(matches!(job, ActivityLogJob::Rewrite { .. }));
            harness.job = Some(job);
            harness.waiting.insert(1, ActivityLogTestAction::Write { chunk: range.start / DIRTY_CHUNK_BYTES });
            harness.work(ActivityLogJobStatus::Done);
        }
        let record = harness.log.settle(&ExtentSet::covering(&range));
        harness.log.append_lazy(record, 2);
        harness.written = ExtentSet::default();
    }
    assert!((2..100).contains(&begun), "{begun}");
    let replayed = frames::replay(&harness.cache).unwrap();
    assert!(replayed.end > FILE_HEADER_BYTES && harness.cache.len() == frames::FILE_BYTES_MIN);
}

#[test]
fn no_space_fails_waiters_and_retries_on_demand() {
    let mut log = ActivityLogHarness::new(None).log;
    assert!(!log.begin_write(&(0..512), 1));
    let Ok(Some(ActivityLogJob::Append { at, bytes: first, .. })) = log.next_job() else { panic!() };
    assert!(!log.begin_write(&(EXTENT_BYTES..EXTENT_BYTES + 512), 2));
    assert_eq!(log.finish_job(ActivityLogJobStatus::Full), [1]);
    let Ok(Some(ActivityLogJob::Append { at: again, bytes, sync: true })) = log.next_job() else { panic!() };
    assert!(again == at && bytes.starts_with(&first) && bytes.len() > first.len(), "both, in order");
    assert_eq!(log.finish_job(ActivityLogJobStatus::Full), [2]);
    assert_eq!(log.next_job(), Ok(None), "nobody waits");
    assert!(!log.begin_write(&(0..512), 3));
    assert!(matches!(log.next_job(), Ok(Some(_))));
    assert_eq!(log.finish_job(ActivityLogJobStatus::Done), [3]);
    assert!(log.begin_write(&(0..512), 3) && log.begin_write(&(EXTENT_BYTES..EXTENT_BYTES + 512), 2));
}

#[test]
fn large_dirty_map_is_coarsened() {
    let size = 1 << 44;
    let file = frames::new_file(Generation(0), &ReplicaDirtyBitmaps::default()).unwrap().bytes;
    let mut log = ActivityLog::new(frames::replay(&file).unwrap(), size, file.len());
    let mut lacks = VolumeChunkSet::default();
    for extent in 0..530_000 {
        lacks.insert(&(extent * EXTENT_BYTES..extent * EXTENT_BYTES + 1));
    }
    let replica = ReplicaId(2);
    let id = ChangeId { target: 1, nonce: 1 };
    log.append_sync(DirtyMapRecord::Missing(replica, lacks.clone()), 1);
    assert!(log.append_lazy(track(id, lacks), 2));
    let Ok(Some(ActivityLogJob::Rewrite { bytes })) = log.next_job() else { panic!("it does not fit a record") };
    assert_eq!(log.finish_job(ActivityLogJobStatus::Done), [1]);
    let replayed = frames::replay(&bytes).unwrap();
    assert!(replayed.end < FINE_BYTES_MAX);
    let recorded = &replayed.dirty_map.missing()[&replica];
    assert_eq!(recorded.bytes(), 530_000 * EXTENT_BYTES);
    assert_eq!(recorded, &log.dirty_map().missing()[&replica]);
    assert_eq!(replayed.dirty_map.changes().since(id), Some(recorded));
}
