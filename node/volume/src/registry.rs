//! The registry of this node's replicas. Each is used by one session at a time.
//!
//! The daemon makes it at its start and closes it at its end. The volume opens a session with a replica if the guest
//! runs here; the task of a link does so for another node ([`crate::serve`]). The newest session wins: one of a newer
//! generation, or a newer one of the same owner, takes the replica from the previous session and begins once nothing of
//! that is in flight. The highest generation is on stable storage in the replica's log before a session of it begins
//! (safety rule 4).
//!
//! If a guest in lockstep continues from the end of an epoch, its session begins after later writes have been undone
//! (rule 13).

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    sync::{Arc, Mutex, PoisonError},
    task::Poll,
    time::Duration,
};

use pollux_disk::{CreateError, OpenError, PointInTime, Pool};
use pollux_mirror::{Failure, Part, Tag};
use pollux_wire::{
    fault::in_words,
    id::{Generation, ReplicaId},
};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::{
    claim::{Claim, Opened, Place},
    client::{Ask, Done},
    local::{
        LocalReplica,
        memory::Memory,
        server::ReplicaServer,
        slot::{SessionSlot, Why, drain},
    },
    log::{
        file::{self, LogError, LogFile},
        frames::Damage,
        ledger::Ledger,
    },
    refusal::Refusal,
    undo::Journal,
};

/// Maximum time to close a replica that a session has left.
const CLOSING_MAX: Duration = Duration::from_secs(1);
/// Interval at which that is checked.
const CLOSING_LOOK: Duration = Duration::from_millis(2);

/// See the module's text. Clones share the registry.
#[derive(Debug, Clone)]
pub struct ReplicaRegistry {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    boot: String,
    tasks: TaskTracker,
    entries: Mutex<Entries>,
    #[cfg(test)]
    fault: Option<Fault>,
}

/// Deliberate defects of the fence, for tests that must notice them.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A session of an older generation begins.
    AcceptsOlder,
    /// A session continues after one of a newer generation has begun.
    OlderGoesOn,
    /// A session begins while requests of the previous one are in flight.
    DoesNotWait,
}

#[derive(Debug, Default)]
struct Entries {
    closed: bool,
    by_id: BTreeMap<ReplicaId, Arc<tokio::sync::Mutex<Entry>>>,
}

/// One replica. It is locked while it is being opened or ended, and others wait for that.
#[derive(Debug, Default)]
struct Entry {
    /// The last session that was admitted.
    slot: Option<Arc<SessionSlot>>,
    /// The highest generation that was admitted.
    fence: Generation,
    /// The server between two sessions: taken from one, and not yet given to the next.
    between: Option<Box<ReplicaServer>>,
    memory: Memory,
    /// The generation whose writes may have to be undone.
    tail_of: Generation,
    /// It was opened since the daemon started.
    known: bool,
}

/// The boot id, which the kernel makes anew at each boot.
///
/// # Errors
/// If it cannot be read.
pub fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// A replica ran out of space, and its pool is still full.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}; the replica waits until there is room", Failure::NoSpace)]
pub struct PoolFull;

impl Place {
    /// Makes an empty replica of a volume of `size` bytes. Blocks on storage.
    ///
    /// # Errors
    /// See [`CreateError`].
    pub fn make(&self, size: u64) -> Result<(), CreateError> {
        self.pool.create_with(&self.name, size, &[(file::NAME, &file::of_a_new_replica())])
    }

    /// Like [`Self::make`], as a clone of a replica in the same pool. It gives up once `is_wanted` is false.
    ///
    /// # Errors
    /// See [`CreateError`].
    pub fn copy(&self, of: &PointInTime, size: u64, is_wanted: &dyn Fn() -> bool) -> Result<(), CreateError> {
        self.pool.create_from(&self.name, (of, size), &[(file::NAME, &file::of_a_new_replica())], is_wanted)
    }
}

impl ReplicaRegistry {
    /// A registry without open replicas. `boot` is this host's [`boot_id`].
    #[must_use]
    pub fn new(boot: String) -> Self {
        let (tasks, entries) = (TaskTracker::new(), Mutex::default());
        Self {
            inner: Arc::new(Inner {
                boot,
                tasks,
                entries,
                #[cfg(test)]
                fault: None,
            }),
        }
    }

    /// Begins a session with the replica at `place` once nothing of an older one is in flight. Dropping the future
    /// leaves the replica without a session.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub async fn open(&self, claim: &Claim, place: &Place) -> Result<Opened<LocalReplica>, Refusal> {
        self.open_as_of(claim, place, None).await
    }

    /// Like [`Self::open`], for a guest in lockstep that continues here from the end of an epoch: the replica is rolled
    /// back to that point. `None`: it stays as it is.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub async fn open_as_of(
        &self,
        claim: &Claim,
        place: &Place,
        epoch: Option<u64>,
    ) -> Result<Opened<LocalReplica>, Refusal> {
        let entry = self.entry(claim.replica)?;
        let mut entry = entry.lock().await;
        #[cfg(test)]
        if let Some(opened) = self.wrongly(&mut entry, claim) {
            return Ok(opened);
        }
        entry.admit(claim, place).await?;
        entry.finish_rewind(claim, place).await?;
        let written = Some(entry.memory.written());
        if entry.tail_of < claim.generation {
            if let Some(epoch) = epoch {
                entry.go_back(claim, epoch).await?;
            }
            // The new writer continues with the current data.
            entry.memory.tail.lock().ended(None);
            entry.tail_of = claim.generation;
        }
        let Some(server) = entry.between.take() else { return Err(unavailable(claim, "it was closed meanwhile")) };
        let report = server.marks().clone();
        let slot = SessionSlot::new(*claim, server, self.inner.tasks.clone());
        entry.slot = Some(Arc::clone(&slot));
        Ok(Opened { client: LocalReplica::new(slot), report, boot: self.inner.boot.clone(), written })
    }

    /// Fences the previous owner, and stores the writes that would return the replica to the end of `epoch`. They take effect at
    /// the next open, if [`Place::rewind`] says so. False if there are none.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub async fn prepare_rewind(&self, claim: &Claim, place: &Place, epoch: u64) -> Result<bool, Refusal> {
        let entry = self.entry(claim.replica)?;
        let mut entry = entry.lock().await;
        if entry.tail_of >= claim.generation {
            return Ok(false);
        }
        entry.admit(claim, place).await?;
        let mut writes = Vec::new();
        {
            let tail = entry.memory.tail.lock();
            for (range, pieces) in tail.since(epoch).map_err(|error| unavailable(claim, &error.to_string()))? {
                let mut offset = range.start;
                for piece in pieces {
                    writes.push((offset, piece.clone()));
                    offset += u64::from(piece.bytes());
                }
            }
        }
        let beside = entry.between.as_ref().map(|server| server.beside());
        let Some(beside) = beside.filter(|_| !writes.is_empty()) else { return Ok(false) };
        let stored = Journal { generation: claim.generation, writes }.store(beside).await;
        stored.map(|()| true).map_err(|error| journal_failed(claim, &error))
    }

    /// The reason why a replica outside the in-sync set has to wait: it found no room in `pool`, and there is none yet.
    /// Waits for the storage.
    pub async fn waits_for_room(&self, replica: ReplicaId, pool: &Pool) -> Option<PoolFull> {
        let entry = self.entries().by_id.get(&replica).cloned();
        let shortage = entry?.lock().await.memory.shortage.clone();
        if !shortage.is_known() {
            return None;
        }
        let pool = pool.clone();
        // A pool that cannot be examined cannot be opened either, and that says why.
        let space = tokio::task::spawn_blocking(move || pool.usage()).await.ok()?.ok()?;
        shortage.lasts(&space).then_some(PoolFull)
    }

    /// Ends the session with a replica, if there is one, and waits until the replica is closed. The session gets `why`
    /// as the reason.
    pub async fn end(&self, replica: ReplicaId, why: &str) {
        let entry = self.entries().by_id.get(&replica).cloned();
        if let Some(entry) = entry {
            let mut entry = entry.lock().await;
            entry.empty(&Why::Ended(why.to_owned())).await;
            entry.between = None;
            entry.memory.tail.lock().ended(None);
        }
    }

    /// Ends all sessions and waits until everything is closed; nothing is opened from here on.
    pub async fn close(&self) {
        let all: Vec<ReplicaId> = {
            let mut entries = self.entries();
            entries.closed = true;
            entries.by_id.keys().copied().collect()
        };
        for replica in all {
            self.end(replica, "the daemon of its node is being stopped").await;
        }
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    fn entry(&self, replica: ReplicaId) -> Result<Arc<tokio::sync::Mutex<Entry>>, Refusal> {
        let mut entries = self.entries();
        if entries.closed {
            return Err(Refusal::Unavailable { replica, why: "the daemon of its node is being stopped".into() });
        }
        Ok(Arc::clone(entries.by_id.entry(replica).or_default()))
    }

    fn entries(&self) -> std::sync::MutexGuard<'_, Entries> {
        self.inner.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    /// Fences older sessions, and leaves the replica open and idle in `between`.
    async fn admit(&mut self, claim: &Claim, place: &Place) -> Result<(), Refusal> {
        self.judge(claim)?;
        let why = why_for(claim, self.fence);
        // Set before anything is awaited: the generation counts even if the caller gives up waiting.
        self.fence = claim.generation;
        self.empty(&why).await;
        if self.between.as_ref().is_none_or(|server| server.failed().is_some() || server.size() != claim.size) {
            // The file must be closed first.
            self.between = None;
            self.between = Some(Box::new(open_server(claim, place, self.memory.clone()).await?));
        }
        let seen = self.between.as_ref().map_or(Generation(0), |server| server.fence());
        if seen > claim.generation {
            self.fence = seen;
            self.between = None;
            return Err(fenced(claim, seen));
        }
        if !std::mem::replace(&mut self.known, true) {
            // All that an earlier incarnation of this daemon might have been told to write.
            self.memory.writes(seen);
        }
        if seen < claim.generation {
            self.raise(claim).await?;
        }
        Ok(())
    }

    /// Replays the undo journal if the log has committed it, and removes it in any case.
    async fn finish_rewind(&mut self, claim: &Claim, place: &Place) -> Result<(), Refusal> {
        let Some(server) = &mut self.between else { return Ok(()) };
        let failed = |error| journal_failed(claim, &error);
        let Some(Journal { generation, writes }) = Journal::load(server.beside()).await.map_err(failed)? else {
            return Ok(());
        };
        if place.rewind == Some(generation) {
            tracing::info!(replica = %claim.replica, writes = writes.len(), "replaying the undo journal");
            let writes = writes.into_iter().map(|(offset, piece)| {
                let range = offset..offset.saturating_add(piece.bytes().into());
                Ask { tag: ONLY, part: Part::Copy { read: ONLY }, range, data: vec![piece] }
            });
            for ask in writes.chain([Ask { tag: ONLY, part: Part::Flush, range: 0..0, data: Vec::new() }]) {
                let mut done = Vec::new();
                server.begin(ask, &mut done);
                finish(server, done, claim).await?;
            }
            self.memory.tail.lock().ended(None);
        }
        Journal::remove(server.beside()).await.map_err(failed)
    }

    /// Checks that the claim is newer than everything that was admitted before.
    fn judge(&self, claim: &Claim) -> Result<(), Refusal> {
        let replica = claim.replica;
        if claim.generation < self.fence {
            return Err(fenced(claim, self.fence));
        }
        let Some(last) = self.slot.as_ref().map(|slot| slot.claim) else { return Ok(()) };
        if last.generation != claim.generation {
            return Ok(());
        }
        if last.owner != claim.owner {
            return Err(Refusal::NotTheOwner { replica, generation: last.generation, owner: last.owner });
        }
        if last.session > claim.session { Err(Refusal::Overtaken { replica }) } else { Ok(()) }
    }

    /// Takes the server from the current session, if any, and waits until nothing is in flight.
    async fn empty(&mut self, why: &Why) {
        if let Some(server) = self.slot.as_ref().and_then(|slot| slot.take(why.clone())) {
            self.between = Some(server);
        }
        if let Some(server) = &mut self.between {
            drain(server).await;
        }
    }

    /// Records the claim's generation.
    async fn raise(&mut self, claim: &Claim) -> Result<(), Refusal> {
        let Some(server) = &mut self.between else { return Ok(()) };
        server.raise(claim.generation, ONLY);
        finish(server, Vec::new(), claim).await
    }

    /// Undoes the writes after the end of an epoch. If this fails, the undone part stays undone, and the next attempt
    /// continues.
    async fn go_back(&mut self, claim: &Claim, epoch: u64) -> Result<(), Refusal> {
        let Some(server) = &mut self.between else { return Ok(()) };
        let (began, mut steps) = (Instant::now(), 0_u64);
        loop {
            let mut done = Vec::new();
            if !server.undo(epoch, ONLY, &mut done).map_err(|error| unavailable(claim, &error.to_string()))? {
                break;
            }
            finish(server, done, claim).await?;
            self.memory.tail.lock().undone();
            steps += 1;
        }
        let took = began.elapsed();
        tracing::info!(replica = %claim.replica, epoch, steps, ?took, "rolled a replica back to the end of an epoch");
        Ok(())
    }
}

/// Tag of the single request that a replica gets between two sessions.
const ONLY: Tag = Tag(0);

/// Waits for that request.
async fn finish(server: &mut ReplicaServer, mut done: Vec<Done>, claim: &Claim) -> Result<(), Refusal> {
    poll_fn(|cx| {
        server.poll(cx, &mut done);
        if server.is_idle() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    match done.pop().map(|done| done.outcome) {
        Some(Ok(_)) => Ok(()),
        Some(Err(failure)) => Err(unavailable(claim, &failure.to_string())),
        None => Err(unavailable(claim, "it did not answer a request")),
    }
}

/// The reason with which the previous session ends.
fn why_for(claim: &Claim, fence: Generation) -> Why {
    if claim.generation > fence {
        Why::Fenced
    } else {
        Why::Ended(format!("a newer session with {} has begun", claim.replica))
    }
}

async fn open_server(claim: &Claim, place: &Place, memory: Memory) -> Result<ReplicaServer, Refusal> {
    let until = Instant::now() + CLOSING_MAX;
    let replica = loop {
        match place.pool.open_replica(&place.name, claim.size, place.engine).await {
            // A session that has just left is still closing it: its threads release the file one after the other, and
            // the kernel does not report when the lock is free.
            Err(OpenError::Busy { .. }) if Instant::now() < until => tokio::time::sleep(CLOSING_LOOK).await,
            opened => break opened,
        }
    };
    let replica = replica.map_err(|error| not_opened(claim, &error))?;
    let beside = replica.beside();
    let opened = tokio::task::spawn_blocking(move || {
        LogFile::open(beside.clone()).inspect_err(|error| {
            // Recording the failure also shows it in the list of the pool's replicas.
            if is_for_good(error)
                && let Err(error) = beside.mark_failed(&in_words(error))
            {
                tracing::error!(%error, "cannot record that a replica's log is damaged");
            }
        })
    });
    match opened.await {
        Ok(Ok((log, replayed, capacity))) => {
            Ok(ReplicaServer::new(Box::new(replica), Ledger::new(replayed, claim.size, capacity), log, memory))
        }
        Ok(Err(error @ (LogError::NotThere | LogError::Damaged(_)))) => {
            Err(Refusal::OutOfUse { replica: claim.replica, why: in_words(&error) })
        }
        Ok(Err(error @ LogError::Io(_))) => Err(unavailable(claim, &in_words(&error))),
        Err(error) => Err(unavailable(claim, &error.to_string())),
    }
}

/// True if no other build of Pollux could read the log either.
fn is_for_good(error: &LogError) -> bool {
    match error {
        LogError::Damaged(damage) => !matches!(damage, Damage::Version { .. } | Damage::Meaning { .. }),
        LogError::NotThere | LogError::Io(_) => false,
    }
}

fn not_opened(claim: &Claim, error: &OpenError) -> Refusal {
    let (replica, why) = (claim.replica, in_words(error));
    match error {
        OpenError::NotThere { .. }
        | OpenError::NotAReplica { .. }
        | OpenError::WrongSize { .. }
        | OpenError::Failed { .. } => Refusal::OutOfUse { replica, why },
        OpenError::Busy { .. } | OpenError::Kernel { .. } => Refusal::Unavailable { replica, why },
    }
}

fn journal_failed(claim: &Claim, error: &io::Error) -> Refusal {
    unavailable(claim, &format!("its undo journal cannot be used: {error}"))
}

fn fenced(claim: &Claim, seen: Generation) -> Refusal {
    Refusal::Fenced { replica: claim.replica, generation: claim.generation, seen }
}

fn unavailable(claim: &Claim, why: &str) -> Refusal {
    Refusal::Unavailable { replica: claim.replica, why: why.to_owned() }
}

#[cfg(test)]
#[path = "registry_tests.rs"]
mod tests;
