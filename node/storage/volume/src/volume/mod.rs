//! A volume on its VM's node: the shell around [`Mirror`], and the disk that is served to QEMU.
//!
//! The writer starts it ([`Volume::start`]); dropping it stops it. It is a [`BlockBackend`]: the serving task polls it,
//! and everything happens in that poll, in this order: the owner's commands, committed set changes, replica replies,
//! new sessions, time. Each is an event for the mirror, whose effects are executed immediately.
//!
//! ```text
//!   guest's requests --> submit --> +--------+ -- requests --> ReplicaClient (one per reachable replica)
//!   completions <------- poll ----- | Volume | <-- replies ---
//!                                   +--------+ -- leave, join --> ReplicaConnector --> the log
//!      owner (VolumeHandle) <------------'    <- the set ------------------'
//! ```

mod barrier;
mod compare;
mod gateway_change;
mod handle;
mod latency_split;
mod point_in_time;
mod replica_connections;
mod resize;
mod resync_rate;
mod resync_slots;
mod session_check;
mod start;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use pollux_disk::{BlockBackend, DataOrHoleExtent, DiskError, DiskOp, DiskOpCompletion, DiskOpOutput, ReadSegment};
use pollux_mirror::{
    GuestIoId, GuestIoRequest, Millis, Mirror, MirrorEffect, MirrorGuestIoKind, MirrorInput, MirrorStopReason,
    ReplicaOp, ReplicaOpError, ReplicaOpTag, RequestResult, WriteKind,
};
use pollux_wire::id::{Generation, ReplicaId};
use rustix::io::Errno;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, Sleep},
};
use tokio_stream::wrappers::WatchStream;

use self::{
    barrier::Barrier,
    handle::VolumeControlRequest,
    latency_split::{RemoteLatency, Responder},
    replica_connections::{PendingVolumeTakeback, ReplicaConnections},
    resize::PendingVolumeResize,
    resync_rate::ResyncThrottle,
    resync_slots::ResyncTurn,
    session_check::PendingSessionCheck,
};
use crate::{
    range_digest,
    replica_client::{ReplicaReply, ReplicaRequest},
};

pub use barrier::{BARRIER_TIMEOUT, BarrierError, BarrierHandle, BlockedRequest};
pub use compare::{ReplicaComparison, ReplicaMismatch};
pub use handle::{ReplicaState, VolumeHandle, VolumeHandover, VolumeStatus};
pub use point_in_time::{PointInTime, PointInTimeError, PointInTimeRequest, ScratchFile};
pub use resync_slots::ResyncSlots;
pub use start::{ConnectedReplica, InSyncSet, InSyncSetChange, ReplicaConnector, VolumeStartError, VolumeStartParams};

/// Tick interval while something is pending, in milliseconds; and while idle.
const TICK_MS: Millis = 20;
const IDLE_TICK_MS: Millis = 1_000;

/// A mirrored volume that this node writes.
pub struct Volume {
    name: String,
    size: u64,
    generation: Generation,
    mirror: Mirror,
    peers: ReplicaConnections,
    set: WatchStream<InSyncSet>,
    control: mpsc::Receiver<VolumeControlRequest>,
    status: watch::Sender<VolumeStatus>,
    throttle: ResyncThrottle,
    resync_turn: ResyncTurn,
    /// The end of the range to compare, and the receiver of the results.
    comparison: Option<(u64, watch::Sender<ReplicaComparison>)>,
    /// A new size that not all replicas have yet.
    resize: Option<PendingVolumeResize>,
    session_checks: BTreeMap<ReplicaOpTag, PendingSessionCheck>,
    barrier: Option<Barrier>,
    last_barrier: u64,

    pending: BTreeMap<GuestIoId, PendingGuestIo>,
    /// Requests that have failed during a change of gateway.
    to_repeat: Vec<PendingGuestIo>,
    /// Flushes that its owner asked for.
    flushes: BTreeMap<GuestIoId, oneshot::Sender<bool>>,
    last_request: u64,
    /// Reads in flight, with the guest's request for which they are, if any.
    reads: BTreeMap<ReplicaOpTag, Option<GuestIoId>>,
    /// Data that was read for copying, until the mirror asks for the copy.
    copy_data: BTreeMap<ReplicaOpTag, Vec<ReadSegment>>,
    /// Buffer for the answers of replicas.
    replies: Vec<(ReplicaReply, Responder)>,
    /// Set while one of them is handled.
    responder: Option<Responder>,
    remote_latency: RemoteLatency,
    events: VecDeque<MirrorInput>,
    done: Vec<DiskOpCompletion>,

    started_at: Instant,
    tick: Pin<Box<Sleep>>,
    last_tick: Millis,
    /// The log's last decision about the set since the volume came into use.
    latest_set: Option<InSyncSet>,
    /// Replicas that are to be removed.
    released: BTreeSet<ReplicaId>,
    /// The time by which the replicas have to be equal, and the receiver of the handover.
    handing_over: Option<(Instant, oneshot::Sender<VolumeHandover>)>,
    /// The guest continues here after all, once the sessions are open again.
    taking_back: Option<PendingVolumeTakeback>,
    /// True if everything was put on stable storage at the end, false if that failed. Reset by the next request.
    settled: Option<bool>,
    /// The caller that waits for it.
    finishing: Option<oneshot::Sender<bool>>,
    /// No request of the guest has come since it was asked to finish.
    is_finish_requested: bool,
    /// The reason why it can no longer be used.
    stopped: Option<MirrorStopReason>,
    /// It has all acknowledged writes, and stopped only because another writer has taken over.
    relinquished: bool,
    /// The error of the last failed request, for display.
    last_error: Option<String>,
    last_request_failed: bool,
    /// The place of the request with `last_error`, in bytes.
    last_failed_offset: u64,
}

/// The receiver of a request's result.
enum Requester {
    Guest(pollux_disk::DiskOpTag),
    /// The owner of the barrier.
    Owner(oneshot::Sender<Result<DiskOpOutput, DiskError>>),
}

/// A request of the guest, or through the barrier.
struct PendingGuestIo {
    requester: Requester,
    operation: DiskOp,
    read: Vec<ReadSegment>,
    since: Instant,
    /// True if its latency steers the rate of copying.
    steers_copying: bool,
}

impl Volume {
    /// True after [`VolumeHandle::relinquish`], unless it had ended before.
    pub(crate) fn is_relinquished(&self) -> bool {
        self.relinquished
    }

    /// The time for which the guest's requests have waited for other hosts since the last call.
    pub(crate) fn take_remote_latency(&mut self) -> RemoteLatency {
        std::mem::take(&mut self.remote_latency)
    }

    /// True if its replicas must get no further requests.
    fn is_closed_to_new_work(&self) -> bool {
        self.stopped.is_some() || self.peers.suspended || self.handing_over.is_some()
    }

    fn now(&self) -> Millis {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(Millis::MAX)
    }

    fn apply(&mut self, event: MirrorInput) {
        if self.comparison.is_some() {
            // Any new session may be with an older node that lacks BLAKE3, so the choice is made for each event.
            self.mirror.set_hash(self.peers.hash());
        }
        let effects = self.mirror.on(self.now(), event);
        for effect in effects {
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: MirrorEffect) {
        match effect {
            MirrorEffect::Submit { replica, tag, request, op, range } => {
                let data = self.prepare_request(replica, tag, request, &op, &range);
                let is_copy = request.is_none() && matches!(op, ReplicaOp::Read | ReplicaOp::Copy { .. });
                let request = ReplicaRequest { tag, op, range, data };
                let submitted = if is_copy {
                    self.peers.submit_copy(replica, request)
                } else {
                    self.peers.submit(replica, request)
                };
                if let Err(failure) = submitted {
                    // The failure is queued, so that the mirror's remaining effects run before its next event.
                    self.events.push_back(MirrorInput::ReplicaOpDone { tag, outcome: Err(failure) });
                }
            }
            MirrorEffect::Reply { request, result } => self.complete(request, result),
            MirrorEffect::Disconnect { replica } => {
                self.peers.disconnect(replica, "it has failed");
                self.cancel_probes(replica);
            }
            MirrorEffect::ProposeLeave { replica, version, reason: why } => {
                tracing::warn!(volume = self.name, %replica, why, "removing a replica from the in-sync set");
                self.peers.set_error(replica, &why);
                self.peers.propose(InSyncSetChange::Leave { replica, version, reason: why });
            }
            MirrorEffect::ProposeJoin { replica, version } => {
                tracing::info!(volume = self.name, %replica, "a replica has caught up");
                self.peers.propose(InSyncSetChange::Join { replica, version });
            }
            MirrorEffect::ResyncFailed { replica, reason: why } => {
                tracing::warn!(volume = self.name, %replica, why, "a replica failed during resync");
                self.peers.set_error(replica, &why);
            }
            MirrorEffect::Sealed(seal) => self.on_sealed(Some(seal)),
            MirrorEffect::NotSealed { reason: why } => self.on_seal_failed(why),
            MirrorEffect::Compared { range, outcome, digest, has_majority } => {
                self.on_compared(&range, outcome, digest, has_majority)
            }
            MirrorEffect::Finished { settled } => self.on_finished(settled),
            MirrorEffect::Stopped { reason } => self.on_stopped(reason),
        }
    }

    fn on_stopped(&mut self, why: MirrorStopReason) {
        if self.settled == Some(true) {
            tracing::info!(volume = self.name, %why, "the volume was already stopped on this node");
        } else {
            tracing::error!(volume = self.name, %why, "the volume can no longer be used on this node");
        }
        self.stopped = Some(why);
        // A stopped volume cannot flush, so a caller that waits for that must not wait any longer.
        self.on_finished(false);
        // Dropping the sender tells the caller.
        self.comparison = None;
    }

    /// Returns the data to send with a request, since the mirror holds none. For a read, notes who gets the data.
    fn prepare_request(
        &mut self,
        replica: ReplicaId,
        tag: ReplicaOpTag,
        guest_request: Option<GuestIoId>,
        op: &ReplicaOp,
        range: &Range<u64>,
    ) -> Vec<ReadSegment> {
        match op {
            ReplicaOp::Modify { change: WriteKind::Write, .. } => self.write_data(guest_request, range),
            ReplicaOp::Copy { read } => {
                let pieces = self.copy_data.remove(read).unwrap_or_default();
                self.peers.count_copied(replica, &pieces);
                pieces
            }
            ReplicaOp::Read => {
                self.reads.insert(tag, guest_request);
                Vec::new()
            }
            ReplicaOp::Modify { change: WriteKind::Zero { .. } | WriteKind::Trim, .. }
            | ReplicaOp::Flush
            | ReplicaOp::RecordLeave(_)
            | ReplicaOp::Resynced(_)
            | ReplicaOp::RemoveBitmap(_)
            | ReplicaOp::RecordMissing(..)
            | ReplicaOp::Digest(_)
            | ReplicaOp::TrackChanges(_)
            | ReplicaOp::Epoch(_)
            | ReplicaOp::Joined(_)
            | ReplicaOp::Settled(_) => Vec::new(),
        }
    }

    /// The data of a write, or of a part of it.
    fn write_data(&self, guest_request: Option<GuestIoId>, range: &Range<u64>) -> Vec<ReadSegment> {
        let operation = guest_request.and_then(|id| self.pending.get(&id)).map(|pending| &pending.operation);
        let Some(DiskOp::Write { offset, data, .. }) = operation else {
            unreachable!("only guest writes cause replica writes");
        };
        let index = |at: u64| usize::try_from(at - offset).expect("within the write's buffer");
        vec![ReadSegment::Data(data.slice(index(range.start)..index(range.end)))]
    }

    fn complete(&mut self, request: GuestIoId, answer: RequestResult) {
        if let Some(done) = self.flushes.remove(&request) {
            // The caller may have stopped waiting.
            let _ = done.send(answer.is_ok());
            return;
        }

        let Some(pending) = self.pending.remove(&request) else { return };
        if let Err(failure) = &answer
            && self.may_repeat(&pending, failure)
        {
            return self.to_repeat.push(pending);
        }

        let PendingGuestIo { requester, operation, read, since, steers_copying } = pending;
        let latency = since.elapsed();
        if steers_copying {
            self.throttle.record_latency(latency);
        }
        let result = match &answer {
            Ok(()) if matches!(operation, DiskOp::Read { .. }) => Ok(DiskOpOutput::Read(read)),
            Ok(()) => Ok(DiskOpOutput::Done),
            Err(failure) => Err(to_disk_error(&operation, failure)),
        };
        match requester {
            Requester::Guest(tag) => {
                self.last_request_failed = answer.is_err();
                self.remote_latency.charge(latency, self.responder);
                if let Err(failure) = answer {
                    tracing::warn!(volume = self.name, %failure, "a guest I/O request failed");
                    self.last_error = Some(failure.to_string());
                    if let Err(DiskError::Io { offset, .. }) = result {
                        self.last_failed_offset = offset;
                    }
                }
                self.done.push(DiskOpCompletion { tag, result });
            }
            // The caller may have stopped waiting.
            Requester::Owner(reply) => drop(reply.send(result)),
        }
    }

    fn probe_last_failure(&mut self, done: oneshot::Sender<Result<DiskOpOutput, DiskError>>) {
        let offset = self.last_failed_offset - self.last_failed_offset % u64::from(pollux_disk::SECTOR_BYTES);
        let read = DiskOp::Read { offset, bytes: pollux_disk::SECTOR_BYTES };
        let request = self.register(Requester::Owner(done), read);
        self.admit(request);
    }

    /// Notes a read, write or flush as pending, and returns the request for the mirror.
    fn register(&mut self, requester: Requester, operation: DiskOp) -> GuestIoRequest {
        let span = |offset: u64, bytes: u64| offset..offset.saturating_add(bytes);
        let modify = |change, durable: &bool| MirrorGuestIoKind::Modify { change, durable: *durable };
        let (kind, range) = match &operation {
            DiskOp::Read { offset, bytes } => (MirrorGuestIoKind::Read, span(*offset, u64::from(*bytes))),
            DiskOp::Write { offset, data, durable } => {
                (modify(WriteKind::Write, durable), span(*offset, data.len() as u64))
            }
            DiskOp::WriteZeroes { offset, bytes, may_punch, durable, .. } => {
                (modify(WriteKind::Zero { punch: *may_punch }, durable), span(*offset, *bytes))
            }
            DiskOp::Trim { offset, bytes, durable } => (modify(WriteKind::Trim, durable), span(*offset, *bytes)),
            DiskOp::Flush => (MirrorGuestIoKind::Flush, 0..0),
            DiskOp::BlockStatus { .. } => unreachable!("it is answered without the mirror"),
        };

        // It may have to wait, and the next tick notices that.
        self.tick_soon();
        self.settled = None;
        self.last_request += 1;
        let id = GuestIoId(self.last_request);

        // The guest's latency steers the rate of copying. Requests that wait for stable storage are left out: they are
        // slow on any disk that is being written.
        let steers_copying = matches!(requester, Requester::Guest(_))
            && matches!(kind, MirrorGuestIoKind::Read | MirrorGuestIoKind::Modify { durable: false, .. });
        let since = Instant::now();
        self.pending.insert(id, PendingGuestIo { requester, operation, read: Vec::new(), since, steers_copying });
        GuestIoRequest { id, kind, range }
    }

    fn on_reply(&mut self, ReplicaReply { tag, outcome }: ReplicaReply) {
        // Only a digest has 32 bytes; data comes in whole sectors.
        if let Ok(pieces) = &outcome
            && let Some(digest) = range_digest::decode(pieces)
        {
            return self.apply(MirrorInput::Digest { tag, digest });
        }

        let read = self.reads.remove(&tag);
        let outcome = match outcome {
            Ok(pieces) => {
                if let Some(guest_request) = read {
                    self.keep_read_data(tag, guest_request, pieces);
                }
                Ok(())
            }
            Err(failure) => Err(failure),
        };
        self.apply(MirrorInput::ReplicaOpDone { tag, outcome });
        // The mirror requests the copy immediately or never.
        self.copy_data.remove(&tag);
    }

    /// Keeps the data of a read for the guest's request, or for a copy if it serves none.
    fn keep_read_data(&mut self, tag: ReplicaOpTag, guest_request: Option<GuestIoId>, pieces: Vec<ReadSegment>) {
        match guest_request {
            Some(id) => {
                if let Some(pending) = self.pending.get_mut(&id) {
                    pending.read = pieces;
                }
            }
            None => {
                let bytes = pieces.iter().map(ReadSegment::hole_bytes).sum();
                self.events.push_back(MirrorInput::Holes { total_bytes: ReadSegment::total_bytes(&pieces), bytes });
                self.copy_data.insert(tag, pieces);
            }
        }
    }

    /// Handles everything that may have arrived. `true` if there was anything.
    fn poll_once(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progress = false;
        while let Some(event) = self.events.pop_front() {
            self.apply(event);
            progress = true;
        }
        while let Poll::Ready(Some(command)) = self.control.poll_recv(cx) {
            self.on_control(command);
            progress = true;
        }
        progress |= self.poll_set(cx);
        progress |= self.poll_replies(cx);
        progress |= self.poll_sessions(cx);
        progress |= self.poll_take_back(cx);
        progress |= self.poll_tick(cx);
        progress |= self.poll_grant(cx);
        progress |= self.poll_resync_turn(cx);
        progress
    }

    /// Lets the mirror resync only while this volume has one of the node's slots.
    fn poll_resync_turn(&mut self, cx: &mut Context<'_>) -> bool {
        // Without sessions, no copy would begin or end. A handover that is still under way needs its copies.
        let is_active = self.stopped.is_none() && !self.peers.suspended;
        let has_data_to_copy = is_active && self.mirror.has_data_to_copy();
        let is_copying = is_active && self.mirror.is_copying();
        let may_resync = self.resync_turn.poll(cx, has_data_to_copy, is_copying);

        let has_begun = may_resync && self.mirror.is_resync_paused();
        self.mirror.set_resync_paused(!may_resync);
        if has_begun {
            // The mirror acts only on events.
            self.apply(MirrorInput::CopyCredit(0));
        }
        has_begun
    }

    /// Takes the node's bandwidth grant, and requests the next one. It requests only what it can use: bytes granted to
    /// a stalled replica are lost to other transfers.
    fn poll_grant(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(grant) = &mut self.throttle.grant else {
            let needs_grant = self.throttle.owed > 0 && self.mirror.is_out_of_credit();
            if needs_grant {
                self.throttle.grant = Some(self.peers.acquire_bandwidth(self.throttle.owed));
            }
            // This counts as progress, so that the new request is polled.
            return needs_grant;
        };
        let Poll::Ready(bytes) = grant.as_mut().poll(cx) else { return false };
        self.throttle.grant = None;
        self.throttle.owed = self.throttle.owed.saturating_sub(bytes);
        self.apply(MirrorInput::CopyCredit(bytes));
        true
    }

    /// Schedules the next tick soon. It never postpones one: a guest with many requests must not delay it.
    fn tick_soon(&mut self) {
        let soon = Instant::now() + Duration::from_millis(TICK_MS);
        if self.tick.deadline() > soon {
            self.tick.as_mut().reset(soon);
        }
    }

    fn poll_tick(&mut self, cx: &mut Context<'_>) -> bool {
        if self.tick.as_mut().poll(cx).is_pending() {
            return false;
        }

        let now = self.now();
        let credit = self.earn_credit(now);
        self.stop_unwatched_comparison();
        self.retry_resize();
        self.expire_held_requests();
        self.apply(MirrorInput::Tick);
        self.offer_credit(credit);
        self.leave_former_gateways();
        self.peers.tick(&self.mirror, now);
        self.repeat_requests();
        self.try_seal();
        self.publish();
        self.schedule_tick();
        true
    }

    /// The bytes that may be copied or compared for the time since the last tick.
    fn earn_credit(&mut self, now: Millis) -> u64 {
        // A slow request slows copying down even before it completes.
        if let Some(oldest) = self.pending.values().find(|pending| pending.steers_copying) {
            self.throttle.record_latency(oldest.since.elapsed());
        }
        self.mirror.set_small_copy_window(self.throttle.wants_small_window(self.last_request));
        let credit = self.throttle.credit(now.saturating_sub(self.last_tick), self.last_request);
        self.last_tick = now;
        credit
    }

    /// Gives the mirror its credit. If the data crosses a link, the node has to grant it first ([`Self::poll_grant`]).
    fn offer_credit(&mut self, credit: u64) {
        if self.peers.has_remote_resync(&self.mirror) {
            // Credit that was not granted in its time expires: others are using the links.
            self.throttle.owed = credit;
            return;
        }
        self.throttle.grant = None;
        self.throttle.owed = 0;
        if credit > 0 {
            self.apply(MirrorInput::CopyCredit(credit));
        }
    }

    fn schedule_tick(&mut self) {
        // During a handover, `try_seal` has scheduled an earlier one.
        if self.handing_over.is_some() {
            return;
        }
        // Resync and comparison get credit per tick, in many small amounts rather than a few large ones.
        let needs_credit = self.comparison.is_some() || self.peers.any_out_of_sync(&self.mirror);
        let has_requests = !self.pending.is_empty() || !self.to_repeat.is_empty();
        let is_busy = has_requests || needs_credit || self.resize.is_some();
        let interval = Duration::from_millis(if is_busy { TICK_MS } else { IDLE_TICK_MS });
        self.tick.as_mut().reset(Instant::now() + interval);
    }
}

impl BlockBackend for Volume {
    fn size(&self) -> u64 {
        self.size
    }

    fn fast_zeroes(&self) -> bool {
        true
    }

    fn submit(&mut self, tag: pollux_disk::DiskOpTag, operation: DiskOp) {
        // "No data" would have to hold for all later reads; "maybe data" is always true.
        if let DiskOp::BlockStatus { bytes, .. } = operation {
            let result = Ok(DiskOpOutput::Extents(vec![DataOrHoleExtent { bytes, data: true }]));
            return self.done.push(DiskOpCompletion { tag, result });
        }

        self.is_finish_requested = false;
        let request = self.register(Requester::Guest(tag), operation);
        if self.mirror.is_sealed() {
            let kind = request.kind;
            tracing::info!(volume = self.name, ?kind, "a request after the handover waits for the guest's return");
        }
        self.admit(request);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        while self.poll_once(cx) {}
        self.throttle.set_busy(self.mirror.is_syncing());
        if self.done.is_empty() {
            return Poll::Pending;
        }
        done.append(&mut self.done);
        Poll::Ready(())
    }
}

/// The error for the guest's device.
fn to_disk_error(operation: &DiskOp, failure: &ReplicaOpError) -> DiskError {
    let (action, offset, bytes) = match operation {
        DiskOp::Read { offset, bytes } => ("reading", *offset, u64::from(*bytes)),
        DiskOp::Write { offset, data, .. } => ("writing", *offset, data.len() as u64),
        DiskOp::WriteZeroes { offset, bytes, .. } => ("zeroing", *offset, *bytes),
        DiskOp::Trim { offset, bytes, .. } => ("trimming", *offset, *bytes),
        DiskOp::Flush => ("flushing", 0, 0),
        DiskOp::BlockStatus { offset, bytes, .. } => ("querying", *offset, *bytes),
    };
    match failure {
        ReplicaOpError::NoSpace => DiskError::NoSpace { offset, bytes },
        ReplicaOpError::Fenced => DiskError::Fenced,
        ReplicaOpError::Timeout(_) => DiskError::Io { action, offset, bytes, source: Errno::TIMEDOUT },
        ReplicaOpError::Io(_) => DiskError::Io { action, offset, bytes, source: Errno::IO },
    }
}
