//! The registry of this node's replicas. Each is used by one session at a time.
//!
//! It lives as long as the daemon. The volume opens a session if the guest runs here; a link's task does so for another
//! node ([`crate::serve`]). The newest session wins: one with a newer generation, or a later one of the same owner,
//! takes the replica from the previous session and begins once that has drained. The highest generation is synced to
//! the replica's log before its first session begins (safety rule 4).
//!
//! If a lockstep guest resumes from the end of an epoch, its session begins after later writes have been undone (rule
//! 13).

use std::{collections::BTreeMap, future::poll_fn, io, sync::Arc, task::Poll};

use parking_lot::Mutex;
use pollux_disk::{Pool, ReadSegment};
use pollux_mirror::{ReplicaOp, ReplicaOpError, ReplicaOpTag, concurrent_writes};
use pollux_wire::{
    id::{Generation, ReplicaId},
    rpc_error_codes::error_chain,
};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::{
    activity_log::{
        file::{self, ActivityLogError},
        frames::ActivityLogCorruption,
        ledger::ActivityLog,
    },
    copy_stream_inbox::CopyStreamInboxes,
    local::{
        LocalReplica,
        replica_server::LocalReplicaIoHandler,
        session_slot::{ReplicaServerSessionHold, ReplicaSessionRevokeReason, drain},
        shared_state::SharedReplicaState,
    },
    replica_client::{ReplicaReply, ReplicaRequest},
    replica_storage::{OpenReplica, ReplicaStorage},
    session_claim::{OpenedReplicaSession, ReplicaClaim},
    session_refusal::SessionRefusal,
    undo_journal::DiskWriteUndoJournal,
};

/// Opens and fences sessions with local replicas. Clones share the registry.
#[derive(Debug, Clone)]
pub struct ReplicaRegistry {
    inner: Arc<ReplicaRegistryInner>,
}

#[derive(Debug, Default)]
struct ReplicaRegistryInner {
    boot: String,
    tasks: TaskTracker,
    entries: Mutex<ReplicaRegistryEntries>,
    copy_streams: CopyStreamInboxes,
    #[cfg(test)]
    fault: Option<InjectedFencingDefect>,
}

/// Deliberate defects of the fence, for tests that must notice them.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedFencingDefect {
    /// A session of an older generation begins.
    AcceptsOlder,
    /// A session continues after one of a newer generation has begun.
    OlderContinues,
    /// A session begins while requests of the previous one are in flight.
    DoesNotWait,
}

#[derive(Debug, Default)]
struct ReplicaRegistryEntries {
    closed: bool,
    by_id: BTreeMap<ReplicaId, Arc<tokio::sync::Mutex<ReplicaRegistryEntry>>>,
}

/// One replica. It is locked while it is being opened or ended, and others wait for that.
#[derive(Debug, Default)]
struct ReplicaRegistryEntry {
    /// The last session that was admitted.
    slot: Option<Arc<ReplicaServerSessionHold>>,
    /// The highest generation that was admitted.
    fence: Generation,
    /// The server between two sessions: taken from one, and not yet given to the next.
    idle_server: Option<Box<LocalReplicaIoHandler>>,
    shared: SharedReplicaState,
    /// The generation whose writes may have to be undone.
    undo_generation: Generation,
    /// The writes of the undo journal that `idle_server` has made. A long replay outlasts several attempts to open it.
    replayed_writes: usize,
    /// It was opened since the daemon started, and since this node last became its gateway.
    opened_before: bool,
    /// See [`ReplicaStorage::gateway_generation`].
    gateway_generation: Option<Generation>,
}

/// The boot ID, which the kernel regenerates at each boot.
///
/// # Errors
/// If it cannot be read.
pub fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// A replica ran out of space, and its pool is still full.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}; the replica is waiting for free space", ReplicaOpError::NoSpace)]
pub struct PoolFull;

impl ReplicaRegistry {
    /// A registry without open replicas. `boot` is this host's [`boot_id`].
    #[must_use]
    pub fn new(boot: String) -> Self {
        Self { inner: Arc::new(ReplicaRegistryInner { boot, ..ReplicaRegistryInner::default() }) }
    }

    pub(crate) fn copy_streams(&self) -> &CopyStreamInboxes {
        &self.inner.copy_streams
    }

    /// Begins a session with the replica at `location` once nothing of an older one is in flight. Dropping the future
    /// leaves the replica without a session.
    ///
    /// # Errors
    /// See [`SessionRefusal`].
    pub async fn open(
        &self,
        claim: &ReplicaClaim,
        location: &dyn ReplicaStorage,
    ) -> Result<OpenedReplicaSession<LocalReplica>, SessionRefusal> {
        self.open_at_epoch(claim, location, None).await
    }

    /// Like [`Self::open`], for a guest in lockstep that continues here from the end of an epoch: the replica is rolled
    /// back to that point. `None`: it stays as it is.
    ///
    /// # Errors
    /// See [`SessionRefusal`].
    pub async fn open_at_epoch(
        &self,
        claim: &ReplicaClaim,
        location: &dyn ReplicaStorage,
        epoch: Option<u64>,
    ) -> Result<OpenedReplicaSession<LocalReplica>, SessionRefusal> {
        let entry = self.entry(claim.replica)?;
        let mut entry = entry.lock().await;
        #[cfg(test)]
        if let Some(opened) = self.open_defective(&mut entry, claim) {
            return Ok(opened);
        }

        entry.admit(claim, location).await?;
        // An earlier daemon may have died during a rewind. No session may see it half done (safety rule 13).
        entry.finish_rewind(claim, location).await?;
        let written_generation = Some(entry.shared.written());

        // Only the first session of a generation may roll back. After it, the guest has continued on this data.
        if entry.undo_generation < claim.generation {
            if let Some(epoch) = epoch {
                entry.roll_back(claim, epoch).await?;
            }
            // The new writer continues with the current data.
            entry.shared.undo_log.lock().end_epoch(None);
            entry.undo_generation = claim.generation;
        }

        let Some(server) = entry.idle_server.take() else { return Err(unavailable(claim, "it was closed meanwhile")) };
        let dirty_map = server.dirty_map().clone();
        let slot = ReplicaServerSessionHold::new(*claim, server, self.inner.tasks.clone());
        entry.slot = Some(Arc::clone(&slot));
        let client = LocalReplica::new(slot);
        let boot_id = location.boot_id(&self.inner.boot);
        Ok(OpenedReplicaSession { client, dirty_map, boot_id, written_generation, gateway: claim.gateway })
    }

    /// Fences the previous owner, and stores the writes that would return the replica to the end of `epoch`. They take
    /// effect at the next open, if [`ReplicaStorage::rewind`] says so. False if there are none.
    ///
    /// # Errors
    /// See [`SessionRefusal`].
    pub async fn prepare_rewind(
        &self,
        claim: &ReplicaClaim,
        location: &dyn ReplicaStorage,
        epoch: u64,
    ) -> Result<bool, SessionRefusal> {
        let entry = self.entry(claim.replica)?;
        let mut entry = entry.lock().await;
        // This generation has opened the replica before, so the time for undoing is over.
        if entry.undo_generation >= claim.generation {
            return Ok(false);
        }
        entry.admit(claim, location).await?;

        let writes = entry.undo_writes(claim, epoch)?;
        let Some(server) = &entry.idle_server else { return Ok(false) };
        if writes.is_empty() {
            return Ok(false);
        }

        let sidecars = server.sidecars();
        let journal = DiskWriteUndoJournal { generation: claim.generation, writes };
        journal.store(&*sidecars).await.map_err(|error| journal_failed(claim, &error))?;
        Ok(true)
    }

    /// Returns an error if an out-of-sync replica ran out of space in `pool`, and there is still none. Waits for the
    /// storage.
    pub async fn check_pool_full(&self, replica: ReplicaId, pool: &Pool) -> Option<PoolFull> {
        let backoff = self.shared_state(replica).await?.space_backoff;
        if !backoff.is_active() {
            return None;
        }
        let pool = pool.clone();
        // A pool that cannot be examined cannot be opened either, and that says why.
        let space = tokio::task::spawn_blocking(move || pool.usage()).await.ok()?.ok()?;
        backoff.must_wait(&space).then_some(PoolFull)
    }

    /// Ends the session with a replica, if there is one, and waits until the replica is closed. The session gets `why`
    /// as the reason.
    pub async fn end_session(&self, replica: ReplicaId, why: &str) {
        self.interrupt_session(replica, why).await;
        if let Some(shared) = self.shared_state(replica).await {
            shared.undo_log.lock().end_epoch(None);
        }
    }

    /// Waits until a write is refused because the replica's undo log is full. Safety rule 13 then requires the lockstep
    /// pair to end, unless the replica can be evicted.
    pub async fn wait_for_undo_overflow(&self, replica: ReplicaId) {
        let Ok(entry) = self.entry(replica) else { return std::future::pending().await };
        let overflow = Arc::clone(&entry.lock().await.shared.undo_overflow);
        overflow.notified().await;
    }

    async fn shared_state(&self, replica: ReplicaId) -> Option<SharedReplicaState> {
        let entry = self.inner.entries.lock().by_id.get(&replica).cloned()?;
        Some(entry.lock().await.shared.clone())
    }

    /// Like [`Self::end_session`], for a gateway that reconnects to its storage. Its undo log stays, since the secondary
    /// may still take over (safety rule 13).
    pub async fn interrupt_session(&self, replica: ReplicaId, why: &str) {
        let entry = self.inner.entries.lock().by_id.get(&replica).cloned();
        if let Some(entry) = entry {
            let mut entry = entry.lock().await;
            entry.revoke(&ReplicaSessionRevokeReason::Ended(why.to_owned())).await;
            entry.idle_server = None;
        }
    }

    /// Closes and forgets the replicas for which `was_removed` holds. Their IDs are never used again.
    pub async fn forget_removed(&self, was_removed: impl Fn(ReplicaId) -> bool) {
        let mut removed: Vec<ReplicaId> = self.inner.entries.lock().by_id.keys().copied().collect();
        removed.retain(|replica| was_removed(*replica));
        for replica in removed {
            // The entry stays until then, because the deletion of the replica's files waits on it.
            self.end_session(replica, "the replica was removed").await;
            self.inner.entries.lock().by_id.remove(&replica);
        }
    }

    /// Ends all sessions and waits until everything is closed; nothing is opened from here on.
    pub async fn close(&self) {
        let all: Vec<ReplicaId> = {
            let mut entries = self.inner.entries.lock();
            // This is set under the same lock as the list is taken, so that no replica is added after it.
            entries.closed = true;
            entries.by_id.keys().copied().collect()
        };
        for replica in all {
            self.end_session(replica, "its node's daemon is being stopped").await;
        }
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    fn entry(&self, replica: ReplicaId) -> Result<Arc<tokio::sync::Mutex<ReplicaRegistryEntry>>, SessionRefusal> {
        let mut entries = self.inner.entries.lock();
        if entries.closed {
            return Err(SessionRefusal::Unavailable { replica, why: "its node's daemon is being stopped".into() });
        }
        Ok(Arc::clone(entries.by_id.entry(replica).or_default()))
    }
}

impl ReplicaRegistryEntry {
    /// Fences older sessions, and leaves the replica open and idle in `idle_server`.
    async fn admit(&mut self, claim: &ReplicaClaim, location: &dyn ReplicaStorage) -> Result<(), SessionRefusal> {
        self.check_claim(claim)?;
        let why = revoke_reason(claim, self.fence);
        // Set before anything is awaited: the generation counts even if the caller gives up waiting.
        self.fence = claim.generation;
        self.revoke(&why).await;

        if self.gateway_generation != location.gateway_generation() {
            // Another gateway may have written to it, so nothing that this node remembers of its content holds.
            self.gateway_generation = location.gateway_generation();
            self.opened_before = false;
            self.idle_server = None;
            self.shared.undo_log.lock().end_epoch(None);
        }

        // A server that has failed or has another size is reopened, so that the pool checks the replica again.
        let is_usable = |server: &LocalReplicaIoHandler| server.failed().is_none() && server.size() == claim.size;
        if !self.idle_server.as_deref().is_some_and(is_usable) {
            // The file must be closed first.
            self.idle_server = None;
            self.replayed_writes = 0;
            self.idle_server = Some(Box::new(open_server(claim, location, self.shared.clone()).await?));
        }

        // The replica's log also knows the generations from before this daemon started (safety rule 4).
        let seen = self.idle_server.as_ref().map_or(Generation(0), |server| server.fence());
        if seen > claim.generation {
            self.fence = seen;
            self.idle_server = None;
            return Err(fenced(claim, seen));
        }

        if !self.opened_before {
            self.opened_before = true;
            // An earlier incarnation of this daemon, or another gateway, may have written under any generation up to this one.
            self.shared.record_write(seen);
        }
        if seen < claim.generation {
            // The generation must be durable before its first write, or a restart would admit the previous owner again
            // (safety rule 4).
            self.raise_fence(claim).await?;
        }
        Ok(())
    }

    /// The offsets and old data that return the replica to the end of `epoch`, in the order in which to write them.
    fn undo_writes(&self, claim: &ReplicaClaim, epoch: u64) -> Result<Vec<(u64, ReadSegment)>, SessionRefusal> {
        let undo_log = self.shared.undo_log.lock();
        let mut writes = Vec::new();
        for (range, pieces) in undo_log.since(epoch).map_err(|error| unavailable(claim, &error.to_string()))? {
            let mut offset = range.start;
            for piece in pieces {
                writes.push((offset, piece.clone()));
                offset += u64::from(piece.bytes());
            }
        }
        Ok(writes)
    }

    /// Replays the undo journal if the log has committed it, and removes it in any case.
    async fn finish_rewind(
        &mut self,
        claim: &ReplicaClaim,
        location: &dyn ReplicaStorage,
    ) -> Result<(), SessionRefusal> {
        let Some(server) = &mut self.idle_server else { return Ok(()) };
        let failed = |error| journal_failed(claim, &error);
        let journal = DiskWriteUndoJournal::load(&*server.sidecars()).await.map_err(failed)?;
        let Some(DiskWriteUndoJournal { generation, writes }) = journal else { return Ok(()) };

        if location.rewind() == Some(generation) {
            tracing::info!(replica = %claim.replica, writes = writes.len(), "replaying the undo journal");
            let range_of = |(offset, piece): &(u64, ReadSegment)| *offset..offset.saturating_add(piece.bytes().into());
            while let Some(rest @ [_, ..]) = writes.get(self.replayed_writes..) {
                let batch = &rest[..concurrent_writes(rest.iter().map(range_of))];
                let mut done = Vec::new();
                for write in batch {
                    let op = ReplicaOp::Copy { read: SOLE_TAG };
                    let data = vec![write.1.clone()];
                    server.begin(ReplicaRequest { tag: SOLE_TAG, op, range: range_of(write), data }, &mut done);
                }
                wait_for_reply(server, done, claim).await?;
                self.replayed_writes += batch.len();
            }
            // The journal may be removed only once its writes are on stable storage.
            let flush = ReplicaRequest { tag: SOLE_TAG, op: ReplicaOp::Flush, range: 0..0, data: Vec::new() };
            execute(server, flush, claim).await?;
            self.shared.undo_log.lock().end_epoch(None);
        }

        self.replayed_writes = 0;
        DiskWriteUndoJournal::remove(&*server.sidecars()).await.map_err(failed)
    }

    /// Checks that the claim is newer than everything that was admitted before.
    fn check_claim(&self, claim: &ReplicaClaim) -> Result<(), SessionRefusal> {
        let replica = claim.replica;
        if claim.generation < self.fence {
            return Err(fenced(claim, self.fence));
        }
        let Some(last) = self.slot.as_ref().map(|slot| slot.claim) else { return Ok(()) };
        if last.generation != claim.generation {
            return Ok(());
        }

        // A generation has one owner, and that owner's latest session wins.
        if last.owner != claim.owner {
            return Err(SessionRefusal::NotTheOwner { replica, generation: last.generation, owner: last.owner });
        }
        if last.session > claim.session {
            return Err(SessionRefusal::Overtaken { replica });
        }
        Ok(())
    }

    /// Takes the server from the current session, if any, and waits until nothing is in flight.
    async fn revoke(&mut self, why: &ReplicaSessionRevokeReason) {
        if let Some(server) = self.slot.as_ref().and_then(|slot| slot.take(why.clone())) {
            // It is stored before the wait, so that a caller that gives up leaves the draining to the next one.
            self.idle_server = Some(server);
        }
        if let Some(server) = &mut self.idle_server {
            // A write of the old session must not land after one of the new session (safety rule 4).
            drain(server).await;
        }
    }

    /// Records the claim's generation in the replica's log, and waits until it is on stable storage.
    async fn raise_fence(&mut self, claim: &ReplicaClaim) -> Result<(), SessionRefusal> {
        let Some(server) = &mut self.idle_server else { return Ok(()) };
        server.raise_fence(claim.generation, SOLE_TAG);
        wait_for_reply(server, Vec::new(), claim).await
    }

    /// Undoes the writes after the end of an epoch. If this fails, the undone part stays undone, and the next attempt
    /// continues.
    async fn roll_back(&mut self, claim: &ReplicaClaim, epoch: u64) -> Result<(), SessionRefusal> {
        let Some(server) = &mut self.idle_server else { return Ok(()) };
        let began = Instant::now();
        let mut steps = 0;
        loop {
            let mut done = Vec::new();
            let begun =
                server.undo(epoch, SOLE_TAG, &mut done).map_err(|error| unavailable(claim, &error.to_string()))?;
            if begun == 0 {
                break;
            }
            wait_for_reply(server, done, claim).await?;
            for _ in 0..begun {
                self.shared.undo_log.lock().confirm_undo();
            }
            steps += begun;
        }
        let took = began.elapsed();
        tracing::info!(replica = %claim.replica, epoch, steps, ?took, "rolled a replica back to the end of an epoch");
        Ok(())
    }
}

/// Tag of the requests that a replica gets between two sessions.
const SOLE_TAG: ReplicaOpTag = ReplicaOpTag(0);

/// Executes such a request.
async fn execute(
    server: &mut LocalReplicaIoHandler,
    request: ReplicaRequest,
    claim: &ReplicaClaim,
) -> Result<(), SessionRefusal> {
    let mut done = Vec::new();
    server.begin(request, &mut done);
    wait_for_reply(server, done, claim).await
}

/// Waits for such requests, and fails if any has. `done` already has the replies of those that ended at once.
async fn wait_for_reply(
    server: &mut LocalReplicaIoHandler,
    mut done: Vec<ReplicaReply>,
    claim: &ReplicaClaim,
) -> Result<(), SessionRefusal> {
    poll_fn(|cx| {
        server.poll(cx, &mut done);
        if server.is_idle() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    match done.into_iter().map(|reply| reply.outcome).max_by_key(Result::is_err) {
        Some(Ok(_)) => Ok(()),
        Some(Err(failure)) => Err(unavailable(claim, &failure.to_string())),
        None => Err(unavailable(claim, "it did not respond to a request")),
    }
}

/// The reason with which the previous session ends.
fn revoke_reason(claim: &ReplicaClaim, fence: Generation) -> ReplicaSessionRevokeReason {
    if claim.generation > fence {
        ReplicaSessionRevokeReason::Fenced
    } else {
        ReplicaSessionRevokeReason::Ended(format!("a newer session with {} has begun", claim.replica))
    }
}

async fn open_server(
    claim: &ReplicaClaim,
    location: &dyn ReplicaStorage,
    shared: SharedReplicaState,
) -> Result<LocalReplicaIoHandler, SessionRefusal> {
    let OpenReplica { data, sidecars } = location.open(claim).await?;
    let error = match file::open(&*sidecars).await {
        Ok((replayed, capacity)) => {
            let activity = ActivityLog::new(replayed, claim.size, capacity);
            return Ok(LocalReplicaIoHandler::new(data, activity, sidecars, shared));
        }
        Err(error) => error,
    };

    let why = error_chain(&error);
    // Recording the failure also shows it in the list of the pool's replicas.
    if is_permanent(&error)
        && let Err(error) = sidecars.mark_failed(why.clone()).await
    {
        tracing::error!(%error, "cannot record that a replica's log is damaged");
    }
    match error {
        ActivityLogError::Missing | ActivityLogError::Damaged(_) => {
            Err(SessionRefusal::OutOfUse { replica: claim.replica, why })
        }
        ActivityLogError::Io(_) => Err(unavailable(claim, &why)),
    }
}

/// True if no other build of Pollux could read the log either.
fn is_permanent(error: &ActivityLogError) -> bool {
    match error {
        ActivityLogError::Damaged(damage) => {
            !matches!(damage, ActivityLogCorruption::Version { .. } | ActivityLogCorruption::UnknownRecord { .. })
        }
        ActivityLogError::Missing | ActivityLogError::Io(_) => false,
    }
}

fn journal_failed(claim: &ReplicaClaim, error: &io::Error) -> SessionRefusal {
    unavailable(claim, &format!("its undo journal cannot be used: {error}"))
}

fn fenced(claim: &ReplicaClaim, seen: Generation) -> SessionRefusal {
    SessionRefusal::Fenced { replica: claim.replica, generation: claim.generation, seen }
}

fn unavailable(claim: &ReplicaClaim, why: &str) -> SessionRefusal {
    SessionRefusal::Unavailable { replica: claim.replica, why: why.to_owned() }
}

#[cfg(test)]
#[path = "registry_tests.rs"]
mod tests;
