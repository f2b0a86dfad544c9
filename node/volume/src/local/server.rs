//! An open replica and its log. It carries out the requests to a replica. It belongs to one session at a time
//! ([`super::LocalReplica`]), and passes to the next once nothing of the first is in flight.
//!
//! ```text
//!   a change --> its extents are marked --> in lockstep: the old data is read and kept --> the data is written
//! ```

use std::{
    ops::Range,
    pin::Pin,
    task::{Context, Poll},
};

use pollux_disk::{Completion, Disk, DiskError, Operation, Outcome, Piece, TRANSFER_BYTES_MAX, Tag as DiskTag};
use pollux_mirror::{Change, Failure, Hash, Marks, MarksError, Part, Record, Tag, TailError, Undo};
use pollux_wire::id::Generation;
use slab::Slab;
use tokio::task::JoinHandle;

use super::memory::Memory;
use crate::{
    client::{Ask, Done},
    digest,
    log::{
        file::{LogFile, Worked},
        ledger::{JobEnd, Ledger},
    },
};

/// See the module's text.
pub(crate) struct ReplicaServer {
    replica: Box<dyn Disk>,
    size: u64,
    ledger: Ledger,
    log: LogFile,
    /// The part that outlives the sessions with it.
    memory: Memory,
    /// The log's job in progress.
    job: Option<JoinHandle<Worked>>,
    open: Slab<Open>,
    completions: Vec<Completion>,
    /// The reason why all requests are refused.
    failed: Option<String>,
}

/// A request in progress.
struct Open {
    tag: Tag,
    /// Disk operations in flight for it.
    under_way: u32,
    failure: Option<Failure>,
    pieces: Vec<Piece>,
    waits: Waits,
}

enum Waits {
    /// Waits for its disk operations.
    Disk,
    /// Waits for the data of which it will return the digest.
    Digest(Hash),
    /// Waits for its disk operations, after which everything that had completed before is on stable storage.
    Stable,
    /// Not begun: waits for its extents to be marked.
    Mark(Ask),
    /// Not begun: waits for the old data from this offset on.
    Before(Ask, u64),
    /// Waits for its record to be on stable storage.
    Note,
}

impl ReplicaServer {
    pub(crate) fn new(replica: Box<dyn Disk>, ledger: Ledger, log: LogFile, memory: Memory) -> Self {
        let size = replica.size();
        let (open, completions) = (Slab::new(), Vec::new());
        Self { replica, size, ledger, log, memory, job: None, open, completions, failed: None }
    }

    pub(crate) fn beside(&self) -> pollux_disk::Beside {
        self.log.beside.clone()
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn marks(&self) -> &Marks {
        self.ledger.marks()
    }

    pub(crate) fn fence(&self) -> Generation {
        self.ledger.fence()
    }

    /// The reason why all requests are refused, if they are.
    pub(crate) fn failed(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// True if nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.job.is_none() && self.ledger.is_idle()
    }

    /// The requests in flight.
    pub(crate) fn tags(&self) -> Vec<Tag> {
        self.open.iter().map(|(_, open)| open.tag).collect()
    }

    /// Records a generation. [`Done`] for `tag` follows when it is on stable storage.
    pub(crate) fn raise(&mut self, generation: Generation, tag: Tag) {
        let who = self.insert(tag, Waits::Note);
        self.ledger.raise(generation, who);
    }

    fn insert(&mut self, tag: Tag, waits: Waits) -> usize {
        self.open.insert(Open { tag, under_way: 0, failure: None, pieces: Vec::new(), waits })
    }

    /// Begins a request.
    pub(crate) fn begin(&mut self, ask: Ask, done: &mut Vec<Done>) {
        let tag = ask.tag;
        let answer = |outcome| Done { tag, outcome };
        if let Some(why) = &self.failed {
            return done.push(answer(Err(Failure::Io(why.clone()))));
        }
        if ask.range.end > self.size {
            // It may have grown since it was opened.
            self.size = self.replica.grown();
            self.ledger.grow(self.size);
        }
        match &ask.part {
            Part::Read | Part::Digest(_) => {
                if let Err(failure) = self.check(&ask.range) {
                    return done.push(answer(Err(failure)));
                }
                let bytes = u32::try_from(ask.range.end - ask.range.start).unwrap_or(u32::MAX);
                let who =
                    self.insert(tag, if let Part::Digest(hash) = ask.part { Waits::Digest(hash) } else { Waits::Disk });
                self.operation(who, Operation::Read { offset: ask.range.start, bytes });
            }
            Part::Change { .. } | Part::Copy { .. } => {
                if matches!(ask.part, Part::Change { .. }) {
                    self.memory.writes(self.ledger.fence());
                }
                if let Err(failure) = self.check(&ask.range).and_then(|()| check_data(&ask)) {
                    return done.push(answer(Err(failure)));
                }
                let who = self.insert(tag, Waits::Disk);
                self.change(who, ask);
            }
            Part::Flush => {
                let who = self.insert(tag, Waits::Stable);
                self.operation(who, Operation::Flush);
            }
            Part::Epoch(epoch) => {
                self.memory.tail.lock().ended(*epoch);
                done.push(answer(Ok(Vec::new())));
            }
            Part::Miss(replica) => self.note(self.ledger.marks().miss(*replica), tag, done),
            Part::Lacks(replica, lacks) => self.note(self.ledger.marks().note(*replica, lacks), tag, done),
            Part::Regained(replica) => match self.check(&ask.range) {
                Ok(()) => self.tell(Record::Regained(*replica, ask.range), tag, done),
                Err(failure) => done.push(answer(Err(failure))),
            },
            Part::Returned(replica) => self.tell(Record::Returned(*replica), tag, done),
            Part::Welcome(hot) => {
                let record = self.ledger.welcome(hot.clone());
                self.tell(record, tag, done);
            }
            Part::Settled(extents) => {
                let record = self.ledger.settle(extents);
                self.tell(record, tag, done);
            }
        }
    }

    /// Checks that the range is within the volume.
    fn check(&self, range: &Range<u64>) -> Result<(), Failure> {
        if range.start < range.end && range.end <= self.size {
            return Ok(());
        }
        let Range { start, end } = range;
        Err(Failure::Io(format!("{start}..{end} is outside a replica of {} bytes", self.size)))
    }

    fn note(&mut self, record: Result<Record, MarksError>, tag: Tag, done: &mut Vec<Done>) {
        match record {
            Ok(record) => {
                let who = self.insert(tag, Waits::Note);
                self.ledger.note(record, who);
            }
            Err(error) => done.push(Done { tag, outcome: Err(Failure::Io(error.to_string())) }),
        }
    }

    fn tell(&mut self, record: Record, tag: Tag, done: &mut Vec<Done>) {
        let who = self.insert(tag, Waits::Note);
        if self.ledger.tell(record, who) {
            self.open.remove(who);
            done.push(Done { tag, outcome: Ok(Vec::new()) });
        }
    }

    /// Changes a range once it is marked: now, or when the mark is on stable storage.
    fn change(&mut self, who: usize, ask: Ask) {
        if !self.ledger.change(&ask.range, who) {
            self.open[who].waits = Waits::Mark(ask);
        } else if matches!(ask.part, Part::Change { .. }) && self.memory.tail.lock().is_kept() {
            // A copy of another replica's data is correct at whichever epoch the guest continues.
            let start = ask.range.start;
            self.read_before(who, ask, start);
        } else {
            self.change_now(who, ask);
        }
    }

    /// Reads the data that a change replaces, from `at` on, as much as one read returns.
    fn read_before(&mut self, who: usize, ask: Ask, at: u64) {
        let bytes = u32::try_from(ask.range.end - at).unwrap_or(u32::MAX).min(TRANSFER_BYTES_MAX);
        self.open[who].waits = Waits::Before(ask, at);
        self.operation(who, Operation::Read { offset: at, bytes });
    }

    /// Keeps the data that was read, and continues.
    fn have_before(&mut self, who: usize, ask: Ask, at: u64, done: &mut Vec<Done>) {
        let held = std::mem::take(&mut self.open[who].pieces);
        let end = at + held.iter().map(|piece| u64::from(piece.bytes())).sum::<u64>();
        let data = held.iter().map(|piece| u64::from(piece.bytes()) - piece.hole_bytes()).sum();
        let kept = self.memory.tail.lock().keep(at..end, held, data);
        if let Err(full) = kept {
            let Open { tag, .. } = self.open.remove(who);
            done.push(Done { tag, outcome: Err(Failure::Io(full.to_string())) });
        } else if end < ask.range.end {
            self.read_before(who, ask, end);
        } else {
            self.change_now(who, ask);
        }
    }

    /// Changes a range that is marked and whose old data is kept if necessary.
    fn change_now(&mut self, who: usize, ask: Ask) {
        let Ask { part, range, data, .. } = ask;
        let (offset, bytes) = (range.start, range.end - range.start);
        let durably = matches!(part, Part::Change { durable: true, .. });
        self.open[who].waits = if durably { Waits::Stable } else { Waits::Disk };
        match part {
            Part::Change { change: Change::Write, durable } => self.write(who, offset, data, durable),
            Part::Copy { .. } => self.write(who, offset, data, false),
            Part::Change { change: Change::Zero { punch }, durable } => {
                let zeroes = Operation::WriteZeroes { offset, bytes, may_punch: punch, fast_only: false, durable };
                self.operation(who, zeroes);
            }
            Part::Change { change: Change::Trim, durable } => {
                self.operation(who, Operation::Trim { offset, bytes, durable });
            }
            Part::Read
            | Part::Flush
            | Part::Miss(_)
            | Part::Regained(_)
            | Part::Returned(_)
            | Part::Welcome(_)
            | Part::Settled(_)
            | Part::Lacks(..)
            | Part::Epoch(_)
            | Part::Digest(_) => unreachable!("nothing is changed by it"),
        }
    }

    fn write(&mut self, who: usize, mut offset: u64, data: Vec<Piece>, durable: bool) {
        for piece in data {
            let bytes = u64::from(piece.bytes());
            let operation = match piece {
                Piece::Data(data) => Operation::Write { offset, data, durable },
                Piece::Zeroes(_) => {
                    Operation::WriteZeroes { offset, bytes, may_punch: true, fast_only: false, durable }
                }
            };
            self.operation(who, operation);
            offset += bytes;
        }
    }

    fn operation(&mut self, who: usize, operation: Operation) {
        let open = &mut self.open[who];
        // The number distinguishes the operations of one request; nobody interprets it.
        let tag = DiskTag(who as u64 | u64::from(open.under_way) << 32);
        open.under_way += 1;
        self.replica.submit(tag, operation);
    }

    /// Continues with everything, and appends results.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Done>) {
        while self.poll_log(cx, done) {}
        // A completion may be the first part of a request whose next part only begins when polled.
        while self.replica.poll(cx, &mut self.completions).is_ready() {
            let mut completions = std::mem::take(&mut self.completions);
            for completion in completions.drain(..) {
                self.completed(completion, done);
            }
            self.completions = completions;
        }
    }

    fn completed(&mut self, completion: Completion, done: &mut Vec<Done>) {
        let who = usize::try_from(completion.tag.0 & u64::from(u32::MAX)).expect("a slot's number");
        let open = &mut self.open[who];
        open.under_way -= 1;
        match completion.result {
            Ok(Outcome::Read(pieces)) => open.pieces = pieces,
            Ok(Outcome::Done | Outcome::Extents(_)) => {}
            Err(error) => {
                let failure = failure(&error);
                if failure == Failure::NoSpace {
                    self.memory.shortage.begins();
                }
                open.failure.get_or_insert(failure);
            }
        }
        if open.under_way > 0 {
            return;
        }
        match std::mem::replace(&mut open.waits, Waits::Disk) {
            Waits::Before(ask, at) if open.failure.is_none() => return self.have_before(who, ask, at, done),
            Waits::Digest(hash) => open.pieces = digest::of(hash, &open.pieces),
            Waits::Stable if open.failure.is_none() => self.memory.tail.lock().is_stable(),
            Waits::Disk | Waits::Stable | Waits::Mark(_) | Waits::Before(..) | Waits::Note => {}
        }
        let Open { tag, failure, pieces, .. } = self.open.remove(who);
        done.push(Done { tag, outcome: failure.map_or(Ok(pieces), Err) });
    }

    /// Begins the next step of undoing writes back to the end of an epoch, when nothing is in flight. [`Done`] for
    /// `tag` follows when it is done. `false`: nothing is left to undo.
    ///
    /// # Errors
    /// The reason why that is impossible.
    pub(crate) fn undo(&mut self, to: u64, tag: Tag, done: &mut Vec<Done>) -> Result<bool, TailError> {
        let mut tail = self.memory.tail.lock();
        let ask = match tail.undo(to)? {
            None => return Ok(false),
            Some(Undo::Flush) => Ask { tag, part: Part::Flush, range: 0..0, data: Vec::new() },
            Some(Undo::Restore(range, held)) => {
                Ask { tag, part: Part::Copy { read: tag }, range: range.clone(), data: held.clone() }
            }
        };
        drop(tail);
        self.begin(ask, done);
        Ok(true)
    }

    /// Takes the result of the log's job. `true` if it has ended.
    fn poll_log(&mut self, cx: &mut Context<'_>, done: &mut Vec<Done>) -> bool {
        if self.job.is_none() && self.failed.is_none() {
            match self.ledger.job() {
                Ok(Some(job)) => {
                    let log = self.log.clone();
                    self.job = Some(tokio::task::spawn_blocking(move || log.work(&job)));
                }
                Ok(None) => {}
                Err(error) => self.fail(format!("its marks cannot be written to its log: {error}"), done),
            }
        }
        let Some(job) = &mut self.job else { return false };
        let Poll::Ready(worked) = Pin::new(job).poll(cx) else { return false };
        self.job = None;
        match worked {
            Ok(Worked { end, error, file }) => {
                self.log = file;
                self.log_ended(end, error, done);
            }
            // The job did not run, or its effect is unknown, because the runtime ends or the job panicked. The log
            // itself may be sound.
            Err(error) => {
                let why = format!("it is unknown whether its log was written: {error}");
                self.failed = Some(why.clone());
                self.go_on(JobEnd::Failed, Some(&Failure::Io(why)), done);
            }
        }
        true
    }

    fn log_ended(&mut self, end: JobEnd, error: Option<std::io::Error>, done: &mut Vec<Done>) {
        let failure = match end {
            JobEnd::Done => None,
            JobEnd::Full => {
                self.memory.shortage.begins();
                Some(Failure::NoSpace)
            }
            JobEnd::Failed => {
                let said = error.map(|error| format!(": {error}")).unwrap_or_default();
                let why = format!("writing its log failed{said}");
                self.out_of_use(&why);
                Some(Failure::Io(why))
            }
        };
        self.go_on(end, failure.as_ref(), done);
    }

    /// Requests that waited for the job continue, or fail.
    fn go_on(&mut self, end: JobEnd, failure: Option<&Failure>, done: &mut Vec<Done>) {
        for who in self.ledger.ended(end) {
            match (failure, std::mem::replace(&mut self.open[who].waits, Waits::Disk)) {
                (None, Waits::Mark(ask)) => self.change(who, ask),
                (
                    _,
                    Waits::Disk | Waits::Digest(_) | Waits::Stable | Waits::Note | Waits::Mark(_) | Waits::Before(..),
                ) => {
                    let Open { tag, .. } = self.open.remove(who);
                    done.push(Done { tag, outcome: failure.map_or(Ok(Vec::new()), |failure| Err(failure.clone())) });
                }
            }
        }
    }

    /// No more extents can be marked: requests that wait for that fail.
    fn fail(&mut self, why: String, done: &mut Vec<Done>) {
        self.out_of_use(&why);
        let waiting = self.open.iter().filter(|(_, open)| open.under_way == 0).map(|(who, _)| who);
        for who in waiting.collect::<Vec<_>>() {
            let Open { tag, .. } = self.open.remove(who);
            done.push(Done { tag, outcome: Err(Failure::Io(why.clone())) });
        }
    }

    fn out_of_use(&mut self, why: &str) {
        tracing::error!(log = ?self.log, why, "the replica is out of use");
        self.failed = Some(format!("the replica is out of use: {why}; delete it, and make a copy of another"));
        let (log, why) = (self.log.clone(), why.to_owned());
        // The owner of the log owns the replica: it is not opened again before the failure is recorded.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = log.mark_failed(&why) {
                tracing::error!(%error, "cannot record the failure; it holds until the replica is closed");
            }
        });
    }
}

impl std::fmt::Debug for ReplicaServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicaServer").field("log", &self.log).field("open", &self.open.len()).finish_non_exhaustive()
    }
}

/// Checks that there is data where it is needed, of the length of the range.
fn check_data(ask: &Ask) -> Result<(), Failure> {
    let wanted = match ask.part {
        Part::Change { change: Change::Write, .. } | Part::Copy { .. } => ask.range.end - ask.range.start,
        Part::Change { change: Change::Zero { .. } | Change::Trim, .. }
        | Part::Read
        | Part::Flush
        | Part::Miss(_)
        | Part::Regained(_)
        | Part::Returned(_)
        | Part::Welcome(_)
        | Part::Settled(_)
        | Part::Lacks(..)
        | Part::Epoch(_)
        | Part::Digest(_) => 0,
    };
    let bytes: u64 = ask.data.iter().map(|piece| u64::from(piece.bytes())).sum();
    if bytes == wanted { Ok(()) } else { Err(Failure::Io(format!("{bytes} bytes of data for a range of {wanted}"))) }
}

fn failure(error: &DiskError) -> Failure {
    match error {
        DiskError::NoSpace { .. } => Failure::NoSpace,
        DiskError::Fenced => Failure::Fenced,
        DiskError::Io { source, .. } | DiskError::Failed { source } => Failure::Io(format!("{error}: {source}")),
        DiskError::NotFast | DiskError::OutOfRange { .. } | DiskError::Closed => Failure::Io(error.to_string()),
    }
}
