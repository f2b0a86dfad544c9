//! Decides when log records have to be on stable storage, and which requests wait for them. Pure: the owner carries the
//! [`Job`]s to the file, one at a time.
//!
//! ```text
//!   change(range), note(record) --> may begin | waits --> batch --job()--> file --ended()--> these wait no more
//!   tell(record) --------------------------------------> the same batch, and nobody waits
//! ```
//!
//! Records that arrive during a job form the next batch, so that they share one sync. Records are applied to the marks
//! at once, in the order in which they get into the log. A change may begin depending on a separate set, `covers`: the
//! extents that are active according to records on stable storage and that no later record has settled.
//!
//! A batch that finds no room is kept in front of later records: the waiting requests are told, and it is tried again
//! when another request waits. After any other failure the log is not written any more, and the replica is out of use.

use std::ops::Range;

use pollux_mirror::{Ahead, EXTENT_BYTES, Extents, Grains, Marks, Record};
use pollux_wire::{codec::EncodeError, id::Generation, limits::Limit};

use super::{
    bits::Bits,
    frames::{self, Begun, Body, Replayed},
};

/// A larger record is not appended; the log is rewritten instead.
const RECORD_LIMIT: Limit = Limit::Control;
/// Marks of more bytes than this are made coarser when the log is rewritten: missing data is then recorded by the
/// extent.
const FINE_BYTES_MAX: usize = 4 << 20;
/// While this many records are to be written, further ones have to wait.
const TOLD_MAX: usize = 4096;

/// A waiting request, by a number that the owner interprets.
pub(crate) type Waiter = usize;

/// See the module's text.
#[derive(Debug)]
pub(crate) struct Ledger {
    size: u64,
    marks: Marks,
    ahead: Ahead,
    fence: Generation,
    covers: Bits,
    file: File,
    /// The next batch to write.
    next: Batch,
    /// The batch that is being written, and the state of the file afterwards.
    writing: Option<(Batch, File)>,
    /// The last job found no room.
    full: bool,
    /// The log cannot be written any more.
    dead: bool,
    #[cfg(test)]
    pub(crate) fault: Option<Fault>,
}

/// Deliberate defects of the ledger, for tests that must notice them.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A change begins once its mark is written, without waiting for the sync.
    NobodyWaits,
    /// A record that arrives during a job counts as covered by it.
    JoinsTheRunning,
}

/// The state of the file, in bytes.
#[derive(Debug, Clone, Copy)]
struct File {
    end: usize,
    capacity: usize,
    /// The part that is known to be on stable storage.
    stable: usize,
    records: u64,
}

#[derive(Debug, Default)]
struct Batch {
    records: Vec<Body>,
    /// Extents that changes may rely on once this batch is on stable storage.
    active: Extents,
    waiters: Vec<Waiter>,
    sync: bool,
}

/// A job for the owner of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Job {
    /// Write `bytes` at `at`; with `sync`, then put the whole file on stable storage.
    Append { at: usize, bytes: Vec<u8>, sync: bool },
    /// Replace the log by a new file, on stable storage.
    Begin { bytes: Vec<u8> },
}

/// The result of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobEnd {
    Done,
    /// There was no room; the old content is intact.
    Full,
    /// The content of the file is unknown.
    Failed,
}

impl Ledger {
    /// Continues the log of a replica of `size` bytes, in a file of `capacity` bytes that has only zeros after its end.
    pub(crate) fn new(replayed: Replayed, size: u64, capacity: usize) -> Self {
        let Replayed { fence, marks, end, records, .. } = replayed;
        Self {
            size,
            // It was read from the disk, but perhaps from a cache: only the next sync makes it certain.
            covers: Bits::new(size),
            file: File { end, capacity, stable: 0, records },
            marks,
            ahead: Ahead::default(),
            fence,
            next: Batch::default(),
            writing: None,
            full: false,
            dead: false,
            #[cfg(test)]
            fault: None,
        }
    }

    /// The replica has `size` bytes now.
    pub(crate) fn grow(&mut self, size: u64) {
        self.covers.grow(size);
        self.size = self.size.max(size);
    }

    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    /// The highest generation in the log.
    pub(crate) fn fence(&self) -> Generation {
        self.fence
    }

    /// Asks to change `range`, which must not be empty and must be within the volume. `true`: the change may begin.
    /// Otherwise `who` waits, and asks again.
    pub(crate) fn change(&mut self, range: &Range<u64>, who: Waiter) -> bool {
        if let Some(ahead) = self.ahead.change(range, &self.marks, self.size) {
            self.next.active.union(&ahead);
            self.next.sync = true;
            self.record(Record::Active(ahead));
        }
        if self.covers.all(range) {
            // Without missing data it would not change anything else.
            if !self.marks.missing().is_empty() {
                self.marks.changes(range);
            }
            return true;
        }
        if let Some(record) = self.marks.before_change(range) {
            self.record(record);
        }
        #[cfg(test)]
        if self.fault == Some(Fault::NobodyWaits) {
            self.marks.changes(range);
            return true;
        }
        let mut uncovered = Extents::touching(range);
        self.covers.take_from(&mut uncovered);
        match &mut self.writing {
            Some((writing, _)) if writing.sync && uncovered.without(&writing.active).is_empty() => {
                writing.waiters.push(who);
            }
            #[cfg(test)]
            Some((writing, _)) if self.fault == Some(Fault::JoinsTheRunning) => {
                writing.active.union(&uncovered);
                writing.waiters.push(who);
            }
            Some(_) | None => {
                self.next.active.union(&uncovered);
                self.wait(who);
            }
        }
        false
    }

    /// The record for extents that have settled, to be told at once.
    pub(crate) fn settle(&mut self, extents: &Extents) -> Record {
        self.ahead.settle(extents, &self.marks)
    }

    /// The record by which the replica joins the set, to be told at once.
    pub(crate) fn welcome(&mut self, hot: Extents) -> Record {
        self.ahead.welcome(hot)
    }

    /// Appends a record; `who` waits until it is on stable storage.
    pub(crate) fn note(&mut self, record: Record, who: Waiter) {
        self.record(record);
        self.wait(who);
    }

    /// Records a generation; `who` waits until it is on stable storage.
    pub(crate) fn raise(&mut self, fence: Generation, who: Waiter) {
        self.fence = self.fence.max(fence);
        self.next.records.push(Body::Fence(fence));
        self.wait(who);
    }

    /// Appends a record that nobody depends on. `false`: the queue is full, and `who` waits.
    pub(crate) fn tell(&mut self, record: Record, who: Waiter) -> bool {
        self.record(record);
        let few = self.next.records.len() < TOLD_MAX;
        if !few {
            self.wait(who);
        }
        few
    }

    fn wait(&mut self, who: Waiter) {
        self.next.sync = true;
        self.next.waiters.push(who);
    }

    fn record(&mut self, record: Record) {
        self.marks.apply(&record);
        match &record {
            Record::Settled(extents, _) => {
                self.covers.remove(extents);
                self.batches(|active| active.subtract(extents));
            }
            Record::Whole(_) | Record::Welcome(_) => {
                let gone = self.covers.without(self.marks.active());
                self.covers.remove(&gone);
                let active = self.marks.active().clone();
                self.batches(|extents| extents.subtract(&extents.without(&active)));
            }
            Record::Active(_) | Record::Missing(..) | Record::Regained(..) | Record::Returned(_) => {}
        }
        self.next.records.push(Body::Marks(record));
    }

    /// Changes the sets of extents that unfinished batches will make active.
    fn batches(&mut self, change: impl Fn(&mut Extents)) {
        change(&mut self.next.active);
        if let Some((writing, _)) = &mut self.writing {
            change(&mut writing.active);
        }
    }

    /// The next job for the file, if there is one. It counts as begun.
    ///
    /// # Errors
    /// If the marks cannot be encoded at all.
    pub(crate) fn job(&mut self) -> Result<Option<Job>, EncodeError> {
        let nobody = self.next.waiters.is_empty();
        let idle = nobody && (self.next.records.is_empty() || self.full);
        if self.writing.is_some() || self.dead || idle {
            return Ok(None);
        }
        self.full = false;
        let mut then = self.file;
        let mut bytes = Vec::new();
        let fits = self.next.records.iter().all(|record| {
            then.records += 1;
            frames::append(record, then.records, self.file.stable as u64, RECORD_LIMIT, &mut bytes).is_ok()
        });
        let at = self.file.end;
        let job = if fits && at + bytes.len() <= then.capacity {
            then.end += bytes.len();
            if self.next.sync {
                then.stable = then.end;
            }
            Job::Append { at, bytes, sync: self.next.sync }
        } else {
            let Begun { bytes, end, records } = self.begin()?;
            then = File { end, capacity: bytes.len(), stable: end, records };
            self.next.sync = true;
            Job::Begin { bytes }
        };
        self.writing = Some((std::mem::take(&mut self.next), then));
        Ok(Some(job))
    }

    /// The content of a new log, coarser if it would be too large.
    fn begin(&mut self) -> Result<Begun, EncodeError> {
        let fine = frames::begin(self.fence, &self.marks);
        if let Ok(begun) = fine
            && begun.end <= FINE_BYTES_MAX
        {
            return Ok(begun);
        }
        self.coarsen(by_the_extent);
        if let Ok(begun) = frames::begin(self.fence, &self.marks) {
            return Ok(begun);
        }
        let all = Grains::touching(&(0..self.size));
        self.coarsen(|_| all.clone());
        frames::begin(self.fence, &self.marks)
    }

    /// Records more missing data than there is, which only costs copying.
    fn coarsen(&mut self, coarser: impl Fn(&Grains) -> Grains) {
        let missing: Vec<_> = self.marks.missing().iter().map(|(id, lacks)| (*id, coarser(lacks))).collect();
        for (id, lacks) in missing {
            self.marks.apply(&Record::Missing(id, lacks));
        }
    }

    /// The job has ended. Returns the requests that waited for it: they may continue, or, after `Full` and `Failed`,
    /// have to give up.
    pub(crate) fn ended(&mut self, end: JobEnd) -> Vec<Waiter> {
        let (mut batch, then) = self.writing.take().expect("a job that ends has begun");
        let mut waiters = std::mem::take(&mut batch.waiters);
        match end {
            JobEnd::Done => {
                self.file = then;
                if batch.sync {
                    self.covers.insert(&batch.active);
                }
            }
            JobEnd::Full => {
                self.full = true;
                let after = std::mem::replace(&mut self.next, batch);
                self.next.records.extend(after.records);
                self.next.active.union(&after.active);
                self.next.waiters = after.waiters;
                self.next.sync |= after.sync;
            }
            JobEnd::Failed => {
                self.dead = true;
                waiters.append(&mut self.next.waiters);
            }
        }
        waiters
    }

    /// True if nothing is being written.
    pub(crate) fn is_idle(&self) -> bool {
        self.writing.is_none()
    }
}

fn by_the_extent(lacks: &Grains) -> Grains {
    let (mut extents, mut from) = (Extents::default(), 0);
    while let Some(run) = lacks.run(from, EXTENT_BYTES) {
        let (first, end) = (run.start / EXTENT_BYTES, run.end.div_ceil(EXTENT_BYTES));
        (first..end).filter_map(|extent| u32::try_from(extent).ok()).for_each(|extent| extents.insert(extent));
        from = end * EXTENT_BYTES;
    }
    Grains::from(&extents)
}

#[cfg(test)]
#[path = "ledger_tests.rs"]
mod tests;
