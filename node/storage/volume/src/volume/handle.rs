//! The owner's interface to a volume that another task polls.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    task::{Context, Poll},
    time::Duration,
};

use futures::StreamExt as _;
use pollux_disk::BlockBackend as _;
use pollux_disk::{DiskError, DiskOpOutput};
use pollux_mirror::{
    EpochBoundary, GuestIoId, GuestIoRequest, MirrorGuestIoKind, MirrorHandoverSeal, MirrorInput, MirrorStopReason,
    VolumeChunkSet,
};
use pollux_wire::id::{Generation, ReplicaId, VolumeId};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use super::{
    InSyncSet, PointInTimeRequest, ReplicaComparison, Volume,
    barrier::{BarrierAction, BarrierReply, InstalledBarrier},
};

/// Maximum number of queued requests; further ones wait.
pub(super) const CONTROL_QUEUE_MAX: usize = 16;

/// Interval at which the mirror is asked again whether all replicas are equal, in milliseconds.
const SEAL_RETRY_MS: u64 = 2;
/// Maximum time for the replicas to become equal when a volume is handed over. It is part of the guest's pause.
const SEAL_TIMEOUT: Duration = Duration::from_millis(200);

/// Information that the next user of a live guest's volume needs. It travels with the guest's device state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHandover {
    /// All in-sync replicas are equal; `None`: that could not be confirmed.
    pub seal: Option<MirrorHandoverSeal>,
    /// The boot IDs of the hosts of all healthy replicas, as last seen.
    #[serde(rename = "boots")]
    pub boot_ids: BTreeMap<ReplicaId, String>,
    /// The guest was in lockstep and continues from the end of this epoch, on its secondary: only replicas there can
    /// be rolled back to that point.
    #[serde(default)]
    pub epoch: Option<u64>,
    /// The first of `replicas`, for versions that know of one only.
    #[serde(default)]
    pub replica: Option<ReplicaId>,
    /// All replicas on the secondary that can be rolled back to that point, the best first. Empty: from a version that
    /// names one only.
    #[serde(default)]
    pub replicas: Vec<ReplicaId>,
    /// The volume. `None`: from a version that listed them in the order of the guest's disks.
    #[serde(default)]
    pub volume: Option<VolumeId>,
    /// The volume's generation under which this guest wrote last. `None`: from a version that does not say.
    #[serde(rename = "under", default)]
    pub written_generation: Option<Generation>,
    /// The size of the disk as the guest knows it, in bytes. `None`: the sender does not say.
    #[serde(default)]
    pub guest_size: Option<u64>,
}

/// The changed chunks and the backup's barrier. `None`: the volume cannot be backed up now.
type PointInTimeReply = Option<(VolumeChunkSet, InstalledBarrier)>;

/// A request of the owner.
#[derive(Debug)]
pub(super) enum VolumeControlRequest {
    /// The guest is paused: return the information for the next user.
    HandOver { until: Instant, reply: oneshot::Sender<VolumeHandover> },
    /// The guest continues here after all.
    TakeBack { done: oneshot::Sender<()> },
    /// The log has given the right to write to another generation.
    Relinquish,
    /// Limit copying to this many bytes per second; `None`: as fast as the guest permits.
    CopyRate(Option<u64>),
    /// Whether the guest's latency matters more than the speed of copying.
    BackgroundCopy(bool),
    /// Read from these replicas first.
    Prefer(Vec<ReplicaId>),
    /// The log has decided that the volume has this size.
    Grow { size: u64, done: oneshot::Sender<()> },
    /// Ask this replica for any answer.
    CheckSession { replica: ReplicaId, answered: oneshot::Sender<()> },
    /// Read at the place where a request of the guest has failed last.
    Probe { done: oneshot::Sender<Result<DiskOpOutput, DiskError>> },
    /// Put everything on stable storage.
    Flush { done: oneshot::Sender<bool> },
    /// Nothing is in flight and nothing more will come: put everything on stable storage.
    Finish { done: oneshot::Sender<bool> },
    /// A lockstep epoch, or lockstep itself, has ended; the secondary may resume from any of `replicas`.
    Epoch { replicas: Vec<ReplicaId>, epoch: Option<EpochBoundary>, done: oneshot::Sender<Vec<ReplicaId>> },
    /// Fix the present content, and return the changes since an earlier moment; without a request, everything.
    PointInTime { request: Option<Box<PointInTimeRequest>>, reply: oneshot::Sender<PointInTimeReply> },
    /// Act on the barrier with this ID.
    Barrier { id: u64, action: BarrierAction, reply: oneshot::Sender<BarrierReply> },
    /// Compare the replicas.
    Compare { range: Range<u64>, input: Box<MirrorInput>, found: watch::Sender<ReplicaComparison> },
}

/// A volume that is in use.
#[derive(Debug, Clone)]
pub struct VolumeHandle {
    pub(super) generation: Generation,
    pub(super) control: mpsc::Sender<VolumeControlRequest>,
    pub(super) status: watch::Receiver<VolumeStatus>,
}

/// The state of a volume, for display.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeStatus {
    pub replicas: Vec<ReplicaState>,
    /// Requests of the guest in flight.
    pub pending_requests: usize,
    /// The error of the last failed request. It outlasts later successes: the guest may still wait for that request.
    pub last_error: Option<String>,
    /// True until a request succeeds after that error.
    pub last_request_failed: bool,
    /// The reason why it can no longer be used from here, if so.
    pub stop_reason: Option<MirrorStopReason>,
    /// Replicas from which the secondary of a lockstep guest may resume. They must not be removed.
    pub rollback_replicas: Vec<ReplicaId>,
    /// See [`VolumeHandover::boot_ids`].
    pub boot_ids: BTreeMap<ReplicaId, String>,
}

impl VolumeStatus {
    /// True if it has no session with an in-sync replica.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        !self.replicas.iter().any(|replica| replica.healthy && replica.reachable)
    }

    /// The error of the most recent request, if it failed.
    #[must_use]
    pub fn current_error(&self) -> Option<String> {
        if self.last_request_failed { self.last_error.clone() } else { None }
    }
}

/// The state of a replica, as the volume sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaState {
    pub id: ReplicaId,
    /// It is in the in-sync set, and has not failed.
    pub healthy: bool,
    /// True if there is a session with it.
    pub reachable: bool,
    /// The missing bytes.
    pub missing_bytes: u64,
    /// Bytes copied to it since the volume came into use here, without holes.
    pub copied_bytes: u64,
    pub last_error: Option<String>,
}

impl VolumeHandle {
    /// The current state, and each change of it.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<VolumeStatus> {
        self.status.clone()
    }

    /// The volume's generation under which it is in use.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// The handover for the next writer if this daemon crashes (safety rule 37). An outdated one is safe: the replicas
    /// that it does not name count as rebooted. `None`: the volume has lost writes that the guest relies on.
    #[must_use]
    pub fn handover_after_crash(&self) -> Option<VolumeHandover> {
        let status = self.status.borrow();
        if status.stop_reason.is_some_and(MirrorStopReason::loses_writes) {
            return None;
        }
        let boot_ids = status.boot_ids.clone();
        Some(VolumeHandover { boot_ids, written_generation: Some(self.generation), ..VolumeHandover::default() })
    }

    /// True if it is still in use.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        !self.control.is_closed()
    }

    /// For a paused guest without outstanding I/O: returns the handover for the next writer. From here on the replicas
    /// get no more requests. `None`: the volume is no longer in use.
    pub async fn hand_over(&self) -> Option<VolumeHandover> {
        self.call(|reply| VolumeControlRequest::HandOver { until: Instant::now() + SEAL_TIMEOUT, reply }).await
    }

    /// After [`VolumeHandle::hand_over`]: the guest continues here, at the same generation. `false`: the volume is no
    /// longer in use.
    pub async fn take_back(&self) -> bool {
        self.call(|done| VolumeControlRequest::TakeBack { done }).await.is_some()
    }

    /// Another generation has become the writer, though it may be lost before it writes. Requests in flight fail, and
    /// the device keeps them: none could survive the loss of a replica any more, since that replica would have to leave
    /// the set.
    pub async fn relinquish(&self) {
        // A stopped volume has nothing in flight.
        let _ = self.control.send(VolumeControlRequest::Relinquish).await;
    }

    /// For a paused lockstep guest without outstanding I/O: later writes belong to the next epoch. `None`: lockstep has
    /// ended. The secondary may resume from any of `replicas`. Returns those that exist and are notified; if none, the
    /// volume may no longer be in use.
    pub async fn end_epoch(&self, replicas: Vec<ReplicaId>, epoch: Option<EpochBoundary>) -> Vec<ReplicaId> {
        self.call(|done| VolumeControlRequest::Epoch { replicas, epoch, done }).await.unwrap_or_default()
    }

    /// Limits copying to replicas that lack data, in bytes per second.
    pub async fn set_resync_limit(&self, limit: Option<u64>) {
        // A volume that has ended copies nothing.
        let _ = self.control.send(VolumeControlRequest::CopyRate(limit)).await;
    }

    /// While this is set, less data is copied at a time whenever the guest uses the volume.
    pub async fn set_background_copy(&self, is_background: bool) {
        // A volume that has ended copies nothing.
        let _ = self.control.send(VolumeControlRequest::BackgroundCopy(is_background)).await;
    }

    /// Sends a request and waits for its reply. `None`: the volume is no longer in use, or has dropped the request.
    pub(super) async fn call<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> VolumeControlRequest) -> Option<T> {
        let (sender, reply) = oneshot::channel();
        self.control.send(request(sender)).await.ok()?;
        reply.await.ok()
    }

    /// Puts everything written so far on stable storage, like a guest's flush. `false`: that failed, or the volume is
    /// no longer in use.
    pub async fn flush(&self) -> bool {
        self.call(|done| VolumeControlRequest::Flush { done }).await.unwrap_or(false)
    }

    /// True if the request that failed last would only wait again: its replicas hang, or cannot be reached. Finding that
    /// out may take as long as a request.
    pub async fn is_unresponsive(&self) -> bool {
        if self.status.borrow().last_error.is_none() {
            return false;
        }
        match self.call(|done| VolumeControlRequest::Probe { done }).await {
            None | Some(Ok(_)) => false,
            Some(Err(DiskError::Io { source: Errno::TIMEDOUT, .. })) => true,
            Some(Err(_)) => {
                let status = self.status.borrow();
                status.stop_reason.is_none() && status.is_unreachable()
            }
        }
    }

    /// Like [`Volume::finish`], for callers that only have the handle.
    pub async fn finish(&self, within: Duration) -> bool {
        let finished = self.call(|done| VolumeControlRequest::Finish { done });
        tokio::time::timeout(within, finished).await == Ok(Some(true))
    }

    /// Reads from these replicas first, the nearest in front.
    pub async fn set_read_preference(&self, replicas: Vec<ReplicaId>) {
        // A volume that has ended reads nothing.
        let _ = self.control.send(VolumeControlRequest::Prefer(replicas)).await;
    }
}

impl Volume {
    pub(super) fn on_control(&mut self, command: VolumeControlRequest) {
        match command {
            VolumeControlRequest::CopyRate(limit) => self.throttle.limit = limit,
            VolumeControlRequest::BackgroundCopy(is_background) => self.throttle.is_background = is_background,
            VolumeControlRequest::Prefer(prefer) => self.apply(MirrorInput::SetReadPreference(prefer)),
            VolumeControlRequest::Grow { size, done } => self.grow(size, done),
            VolumeControlRequest::CheckSession { replica, answered } => self.check_session(replica, answered),
            VolumeControlRequest::Probe { done } => self.probe_last_failure(done),
            VolumeControlRequest::Flush { done } => self.flush_for_owner(done),
            VolumeControlRequest::HandOver { until, reply } => {
                self.handing_over = Some((until, reply));
                self.try_seal();
            }
            VolumeControlRequest::Finish { done } => {
                if self.start_finish() {
                    self.finishing = Some(done);
                } else {
                    // The caller may have stopped waiting.
                    let _ = done.send(true);
                }
            }
            VolumeControlRequest::Compare { range, input, found } => self.compare(range, *input, found),
            VolumeControlRequest::PointInTime { request, reply } => {
                let point_in_time = match request {
                    Some(request) => self.begin_point_in_time(*request),
                    None => self.begin_full_point_in_time(),
                };
                // If the caller has stopped waiting, the barrier goes with the next request.
                let _ = reply.send(point_in_time);
            }
            VolumeControlRequest::Barrier { id, action, reply } => {
                let result = self.on_barrier_action(id, action);
                // The caller may have stopped waiting.
                let _ = reply.send(result);
            }
            VolumeControlRequest::TakeBack { done } => {
                self.is_finish_requested = false;
                self.take_back(done);
            }
            VolumeControlRequest::Relinquish => self.relinquish(),
            VolumeControlRequest::Epoch { replicas, epoch, done } => {
                self.mirror.set_lockstep(epoch.is_some());
                self.leave_former_gateways();
                let notified = self.peers.end_epoch(&replicas, epoch);
                // The guest continues in any case.
                let _ = done.send(notified);
            }
        }
    }

    fn flush_for_owner(&mut self, done: oneshot::Sender<bool>) {
        self.last_request += 1;
        let id = GuestIoId(self.last_request);
        self.flushes.insert(id, done);
        let request = GuestIoRequest { id, kind: MirrorGuestIoKind::Flush, range: 0..0 };
        self.events.push_back(MirrorInput::Request(request));
    }

    fn relinquish(&mut self) {
        // After a handover nothing is in flight. A volume that had already stopped may lack acknowledged writes.
        if self.peers.suspended || self.stopped.is_some() {
            return;
        }
        self.relinquished = true;
        self.apply(MirrorInput::Fenced);
    }

    /// Call this when all requests have completed and no more will come. Flushes everything, so that the next start
    /// needs no resync. `true` if that finished in time, or is up to another node.
    pub async fn finish(&mut self, within: Duration) -> bool {
        if !self.start_finish() {
            return true;
        }
        let mut nothing = Vec::new();
        let done = std::future::poll_fn(|cx| {
            // Nobody is left to get the answers.
            let _ = self.poll(cx, &mut nothing);
            match self.settled {
                Some(settled) => Poll::Ready(settled),
                None => Poll::Pending,
            }
        });
        tokio::time::timeout(within, done).await.unwrap_or(false)
    }

    pub(super) fn on_finished(&mut self, settled: bool) {
        self.settled = Some(settled);
        if let Some(done) = self.finishing.take() {
            // If the caller has stopped waiting, the next start copies the rest.
            let _ = done.send(settled);
        }
    }

    /// True if there is something to do; [`Volume::settled`] then has the result.
    fn start_finish(&mut self) -> bool {
        self.is_finish_requested = true;
        if self.mirror.is_sealed() {
            self.apply(MirrorInput::Finish);
        }
        // A volume that was handed over or has stopped can no longer write to its replicas.
        if self.peers.suspended || self.stopped.is_some() || self.settled == Some(true) {
            return false;
        }
        self.settled = None;
        self.comparison = None;
        self.apply(MirrorInput::Finish);
        true
    }

    /// Repeats until the mirror confirms that all replicas are equal, or the time is up.
    pub(super) fn try_seal(&mut self) {
        if self.relinquished {
            // Nobody can say any more whether they are equal.
            self.on_sealed(None);
        } else if self.stopped.is_some() {
            // Dropping the sender tells the caller.
            self.handing_over = None;
        } else if self.handing_over.is_some() {
            self.apply(MirrorInput::Seal { generation: self.generation });
            // Schedules the next attempt.
            self.tick.as_mut().reset(Instant::now() + Duration::from_millis(SEAL_RETRY_MS));
        }
    }

    /// Completes the handover and ends all sessions. Without a seal, the next writer resyncs as after an unclean stop.
    pub(super) fn on_sealed(&mut self, seal: Option<MirrorHandoverSeal>) {
        let Some((_, reply)) = self.handing_over.take() else { return };
        self.comparison = None;
        let boot_ids = self.peers.boot_ids(&self.mirror);
        self.peers.disconnect_all();

        let handover =
            VolumeHandover { seal, boot_ids, written_generation: Some(self.generation), ..VolumeHandover::default() };
        // If the caller has stopped waiting, it continues without this.
        let _ = reply.send(handover);
    }

    /// Hands over without a seal once the time is up. Until then, the next tick tries again.
    pub(super) fn on_seal_failed(&mut self, why: &'static str) {
        if self.handing_over.as_ref().is_some_and(|(until, _)| *until <= Instant::now()) {
            tracing::info!(
                volume = self.name,
                why,
                "cannot confirm that the replicas are identical; some will be resynced"
            );
            self.on_sealed(None);
        }
    }

    pub(super) fn publish(&mut self) {
        let snapshot = self.mirror.status();
        let to_state = |status: pollux_mirror::ReplicaStatus| ReplicaState {
            id: status.replica,
            healthy: status.healthy,
            reachable: self.peers.is_reachable(status.replica),
            missing_bytes: status.missing_bytes,
            copied_bytes: self.peers.copied(status.replica),
            last_error: self.peers.last_error(status.replica),
        };
        let status = VolumeStatus {
            replicas: snapshot.replicas.into_iter().map(to_state).collect(),
            pending_requests: snapshot.pending_requests,
            last_error: self.last_error.clone(),
            last_request_failed: self.last_request_failed,
            stop_reason: self.stopped,
            rollback_replicas: self.peers.rollback_replicas(),
            boot_ids: self.peers.boot_ids(&self.mirror),
        };
        self.status.send_if_modified(|shown| {
            let has_changed = *shown != status;
            *shown = status;
            has_changed
        });
    }

    /// Applies newly committed set changes.
    pub(super) fn poll_set(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progress = false;
        while let Poll::Ready(Some(set)) = self.set.poll_next_unpin(cx) {
            self.apply_set(set);
            progress = true;
        }
        progress
    }

    pub(super) fn apply_set(&mut self, set: InSyncSet) {
        self.latest_set = Some(set.clone());
        let InSyncSet { version, members, replicas, retiring } = set;
        // The mirror has to learn that a replica has left the set before it learns of its removal.
        self.apply(MirrorInput::SetCommitted { version, members });

        let known: BTreeSet<ReplicaId> = self.mirror.status().replicas.iter().map(|status| status.replica).collect();
        for replica in known.difference(&replicas).copied() {
            self.apply(MirrorInput::Removed { replica });
            self.peers.remove(replica);
            self.cancel_probes(replica);
        }
        for replica in replicas.difference(&known).copied() {
            self.apply(MirrorInput::Added { replica });
            self.peers.add(replica);
        }

        for replica in retiring.difference(&self.released).copied().collect::<Vec<_>>() {
            self.apply(MirrorInput::Release { replica });
        }
        // Adding a replica again cancels its release, if it stays after all.
        for replica in self.released.difference(&retiring).copied().collect::<Vec<_>>() {
            if replicas.contains(&replica) {
                self.apply(MirrorInput::Added { replica });
            }
        }
        self.released = retiring;
    }
}
