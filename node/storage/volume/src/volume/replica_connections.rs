//! A running volume's replica connections: open sessions, reconnect backoff, and pending proposals about the in-sync
//! set.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt as _},
};
use pollux_disk::ReadSegment;
use pollux_mirror::{
    EpochBoundary, ExtentSet, Millis, Mirror, MirrorInput, RangeDigestAlgorithm, ReplicaOp, ReplicaOpError,
    ReplicaOpTag, VolumeChunkSet,
};
use pollux_wire::{
    id::{Generation, ReplicaId},
    rpc_error_codes::BoxError,
};
use tokio::sync::oneshot;

use super::{
    Volume,
    latency_split::Responder,
    start::{ConnectedReplica, InSyncSetChange, ReplicaConnector},
};
use crate::replica_client::{ReplicaClient, ReplicaReply, ReplicaRequest};

/// Delay before a replica that could not be reached or caught up is tried again, in milliseconds. It doubles each time
/// until the replica has everything.
const RETRY_MS: Millis = 250;
/// The longest such delay, in milliseconds.
const RETRY_MS_MAX: Millis = 5_000;
/// Tags of requests that do not come from the mirror, kept apart from the mirror's own.
const INTERNAL_TAGS: u64 = 1 << 63;
/// The length of a read that only tests a replica, in bytes.
pub(super) const PROBE_BYTES: u64 = 512;

/// The connection state of each of a volume's replicas.
pub(super) struct ReplicaConnections {
    connector: Arc<dyn ReplicaConnector>,
    all: BTreeMap<ReplicaId, ReplicaConnection>,
    changes: FuturesUnordered<BoxFuture<'static, ()>>,
    last_tag: u64,
    /// Buffer for the answers of one replica.
    replies: Vec<ReplicaReply>,
    /// No sessions are opened: the guest is paused, and may continue elsewhere.
    pub(super) suspended: bool,
}

/// The guest resumes here after all: sessions with all healthy replicas are being reopened.
pub(super) struct PendingVolumeTakeback {
    opening: BoxFuture<'static, Vec<(ReplicaId, Result<ConnectedReplica, BoxError>)>>,
    done: oneshot::Sender<()>,
}

#[derive(Default)]
struct ReplicaConnection {
    client: Option<Box<dyn ReplicaClient>>,
    opening: Option<BoxFuture<'static, Result<ConnectedReplica, BoxError>>>,
    /// The boot id of its host at the last contact.
    boot_id: Option<String>,
    /// The generation of the gateway that its session or its last attempt is with, if it is shared.
    gateway: Option<Generation>,
    last_error: Option<String>,
    /// A session was opened, and has neither broken nor failed to reopen.
    reachable: bool,
    copied: u64,
    /// The last lockstep epoch sent to it, if any. `Some(None)`: it was told that it need not undo anything.
    epoch: Option<Option<EpochBoundary>>,
    retry_at: Millis,
    backoff_ms: Millis,
}

impl ReplicaConnection {
    /// True if the secondary of a guest in lockstep has an epoch that names this replica.
    fn may_be_rolled_back(&self) -> bool {
        matches!(self.epoch, Some(Some(_)))
    }
}

impl ReplicaConnections {
    pub(super) fn new(connector: Arc<dyn ReplicaConnector>, replicas: &BTreeSet<ReplicaId>) -> Self {
        let all = replicas.iter().map(|id| (*id, ReplicaConnection::default())).collect();
        Self {
            connector,
            all,
            changes: FuturesUnordered::new(),
            last_tag: INTERNAL_TAGS,
            replies: Vec::new(),
            suspended: false,
        }
    }

    /// Adds a session that was open before the mirror began.
    pub(super) fn attach(
        &mut self,
        replica: ReplicaId,
        client: Box<dyn ReplicaClient>,
        boot_id: String,
        gateway: Option<Generation>,
    ) {
        let peer = self.all.entry(replica).or_default();
        peer.client = Some(client);
        peer.gateway = gateway;
        peer.boot_id = Some(boot_id);
        peer.last_error = None;
        peer.reachable = true;
        // It may have missed the last one, and must know it before anything else.
        self.send_epoch(replica);
    }

    /// A lockstep epoch has ended, and the secondary may resume from any of `replicas`; or lockstep has ended. Returns
    /// those that exist and are notified.
    pub(super) fn end_epoch(&mut self, replicas: &[ReplicaId], epoch: Option<EpochBoundary>) -> Vec<ReplicaId> {
        for previous in self.rollback_replicas() {
            if !replicas.contains(&previous) {
                // This replica gets no further epochs, so it would otherwise keep old data without end.
                self.set_epoch(previous, None);
            }
        }

        let mut notified = Vec::new();
        for &replica in replicas {
            if self.set_epoch(replica, epoch) {
                notified.push(replica);
            }
        }
        notified
    }

    /// The replicas that keep what the secondary of a guest in lockstep may have to undo.
    pub(super) fn rollback_replicas(&self) -> Vec<ReplicaId> {
        self.all.iter().filter(|(_, peer)| peer.may_be_rolled_back()).map(|(id, _)| *id).collect()
    }

    /// True if a replica must stay outside the set for now. A lockstep secondary assumes that a member can roll back to
    /// the epoch that names it, but this one has missed writes since.
    fn must_wait(&self, replica: ReplicaId, mirror: &Mirror) -> bool {
        mirror.can_resync(replica) && self.all.get(&replica).is_some_and(ReplicaConnection::may_be_rolled_back)
    }

    /// False if the volume has no such replica.
    fn set_epoch(&mut self, replica: ReplicaId, epoch: Option<EpochBoundary>) -> bool {
        let Some(peer) = self.all.get_mut(&replica) else { return false };
        peer.epoch = Some(epoch);
        self.send_epoch(replica);
        true
    }

    /// Reads a range of a replica, for the volume itself. `None`: it has no session.
    pub(super) fn probe(&mut self, replica: ReplicaId, range: Range<u64>) -> Option<ReplicaOpTag> {
        let tag = self.next_internal_tag();
        self.submit(replica, ReplicaRequest { tag, op: ReplicaOp::Read, range, data: Vec::new() }).ok()?;
        Some(tag)
    }

    fn send_epoch(&mut self, replica: ReplicaId) {
        let Some(epoch) = self.all.get(&replica).and_then(|peer| peer.epoch) else { return };
        let tag = self.next_internal_tag();
        // A replica without a session is told when it has one.
        let _ =
            self.submit(replica, ReplicaRequest { tag, op: ReplicaOp::Epoch(epoch), range: 0..0, data: Vec::new() });
    }

    fn next_internal_tag(&mut self) -> ReplicaOpTag {
        self.last_tag += 1;
        ReplicaOpTag(self.last_tag)
    }

    pub(super) fn set_error(&mut self, replica: ReplicaId, reason: &str) {
        self.all.entry(replica).or_default().last_error = Some(reason.to_owned());
    }

    pub(super) fn last_error(&self, replica: ReplicaId) -> Option<String> {
        self.all.get(&replica)?.last_error.clone()
    }

    /// These pieces are being copied to a replica.
    pub(super) fn count_copied(&mut self, replica: ReplicaId, pieces: &[ReadSegment]) {
        self.all.entry(replica).or_default().copied += ReadSegment::data_bytes(pieces);
    }

    pub(super) fn copied(&self, replica: ReplicaId) -> u64 {
        self.all.get(&replica).map_or(0, |peer| peer.copied)
    }

    /// True if it has a session, or if its last one worked until this node closed it, as it does when a replica has
    /// failed.
    pub(super) fn is_reachable(&self, replica: ReplicaId) -> bool {
        self.all.get(&replica).is_some_and(|peer| peer.client.is_some() || peer.reachable)
    }

    pub(super) fn has_healthy_shared_replica(&self, mirror: &Mirror) -> bool {
        self.all.keys().any(|id| mirror.is_healthy(*id) && self.is_shared(*id))
    }

    pub(super) fn is_shared(&self, replica: ReplicaId) -> bool {
        self.connector.gateway(replica).is_some()
    }

    /// Ends all sessions and attempts with former gateways, and returns the replicas that had a session.
    pub(super) fn leave_former_gateways(&mut self) -> Vec<ReplicaId> {
        let mut disconnected = Vec::new();
        for (id, peer) in self.all.iter_mut().filter(|(_, peer)| peer.gateway.is_some()) {
            let gateway = self.connector.gateway(*id);
            if gateway > peer.gateway {
                disconnected.extend(peer.client.take().map(|_| *id));
                peer.opening = None;
                peer.gateway = gateway;
                peer.retry_at = 0;
            }
        }
        disconnected
    }

    pub(super) fn has_healthy_session(&self, mirror: &Mirror) -> bool {
        self.all.iter().any(|(id, peer)| mirror.is_healthy(*id) && peer.client.is_some())
    }

    pub(super) fn any_out_of_sync(&self, mirror: &Mirror) -> bool {
        self.all.keys().any(|id| !mirror.is_healthy(*id))
    }

    /// True if data is being copied over a link.
    pub(super) fn has_remote_resync(&self, mirror: &Mirror) -> bool {
        let is_remote = |peer: &ReplicaConnection| peer.client.as_ref().is_some_and(|client| client.is_remote());
        self.all.iter().any(|(id, peer)| is_remote(peer) && !mirror.is_healthy(*id))
    }

    /// The fastest digest that all replicas with a session compute.
    pub(super) fn hash(&self) -> RangeDigestAlgorithm {
        let mut clients = self.all.values().filter_map(|peer| peer.client.as_deref());
        if clients.all(ReplicaClient::supports_blake3) {
            RangeDigestAlgorithm::Blake3
        } else {
            RangeDigestAlgorithm::Sha256
        }
    }

    pub(super) fn acquire_bandwidth(&self, bytes: u64) -> BoxFuture<'static, u64> {
        self.connector.acquire_bandwidth(bytes)
    }

    /// The last seen boot IDs of the hosts of healthy replicas. A connection that is currently broken has lost no data.
    pub(super) fn boot_ids(&self, mirror: &Mirror) -> BTreeMap<ReplicaId, String> {
        let healthy = self.all.iter().filter(|(id, _)| mirror.is_healthy(**id));
        healthy.filter_map(|(id, peer)| Some((*id, peer.boot_id.clone()?))).collect()
    }

    /// Adds the boot id that another node knew for a host that has not been reached yet.
    pub(super) fn seed_boot_id(&mut self, replica: ReplicaId, boot_id: String) {
        self.all.entry(replica).or_default().boot_id.get_or_insert(boot_id);
    }

    pub(super) fn disconnect_all(&mut self) {
        for peer in self.all.values_mut() {
            peer.client = None;
            peer.opening = None;
        }
        self.suspended = true;
    }

    pub(super) fn add(&mut self, replica: ReplicaId) {
        self.all.entry(replica).or_default();
    }

    pub(super) fn remove(&mut self, replica: ReplicaId) {
        self.all.remove(&replica);
    }

    /// Ends the session with a replica.
    pub(super) fn disconnect(&mut self, replica: ReplicaId, reason: &str) {
        if let Some(peer) = self.all.get_mut(&replica) {
            peer.client = None;
            // An error that is already recorded says more than this general reason.
            peer.last_error.get_or_insert_with(|| reason.to_owned());
        }
    }

    pub(super) fn submit(&mut self, replica: ReplicaId, request: ReplicaRequest) -> Result<(), ReplicaOpError> {
        self.client(replica)?.submit(request);
        Ok(())
    }

    pub(super) fn submit_copy(&mut self, replica: ReplicaId, request: ReplicaRequest) -> Result<(), ReplicaOpError> {
        self.client(replica)?.submit_copy(request);
        Ok(())
    }

    fn client(&mut self, replica: ReplicaId) -> Result<&mut Box<dyn ReplicaClient>, ReplicaOpError> {
        let unreachable = |why: Option<&String>| {
            ReplicaOpError::Io(format!("it cannot be reached{}", why.map(|why| format!(": {why}")).unwrap_or_default()))
        };
        let peer = self.all.get_mut(&replica).ok_or_else(|| unreachable(None))?;
        peer.client.as_mut().ok_or_else(|| unreachable(peer.last_error.as_ref()))
    }

    pub(super) fn propose(&self, change: InSyncSetChange) {
        self.changes.push(self.connector.propose_change(change));
    }

    /// Tries again to reach replicas that have no session and could be of use.
    pub(super) fn tick(&mut self, mirror: &Mirror, now: Millis) {
        if self.suspended {
            return;
        }
        for (id, peer) in &mut self.all {
            if peer.client.is_some() && mirror.is_healthy(*id) {
                peer.backoff_ms = 0;
            }
            // A replica that has missed writes stays out while an epoch names it (safety rule 13).
            let may_resync = mirror.can_resync(*id) && !peer.may_be_rolled_back();
            let is_useful = mirror.is_healthy(*id) || may_resync;
            let is_disconnected = peer.client.is_none() && peer.opening.is_none();
            if is_useful && is_disconnected && peer.retry_at <= now {
                peer.gateway = self.connector.gateway(*id);
                peer.opening = Some(self.connector.open(*id));
            }
        }
    }

    /// Collects the answers of replicas, and the sessions that broke.
    fn poll_done(
        &mut self,
        cx: &mut Context<'_>,
        done: &mut Vec<(ReplicaReply, Responder)>,
        lost: &mut Vec<(ReplicaId, String)>,
    ) {
        for (id, peer) in &mut self.all {
            let Some(client) = &mut peer.client else { continue };
            let polled = client.poll(cx, &mut self.replies);
            for reply in self.replies.drain(..) {
                let responder = if client.is_remote() {
                    Responder::Remote { link_time: client.link_time(reply.tag) }
                } else {
                    Responder::Local
                };
                done.push((reply, responder));
            }
            if let Poll::Ready(Err(broken)) = polled {
                peer.client = None;
                peer.reachable = false;
                peer.last_error = Some(broken.to_string());
                lost.push((*id, broken.to_string()));
            }
        }
    }

    fn poll_opened(&mut self, cx: &mut Context<'_>, now: Millis) -> Option<(ReplicaId, ConnectedReplica)> {
        for (id, peer) in &mut self.all {
            let Some(opening) = &mut peer.opening else { continue };
            let Poll::Ready(opened) = opening.as_mut().poll(cx) else { continue };
            peer.opening = None;
            // A replica that can be reached may still fail at once, for example if its pool is full.
            peer.backoff_ms = (peer.backoff_ms * 2).clamp(RETRY_MS, RETRY_MS_MAX);
            peer.retry_at = now + peer.backoff_ms;
            match opened {
                Ok(session) => return Some((*id, session)),
                Err(reason) => {
                    peer.last_error = Some(reason.to_string());
                    peer.reachable = false;
                }
            }
        }
        None
    }

    /// Records the boot ID of a replica's host. True if that has rebooted since the last contact.
    fn detect_reboot(&mut self, replica: ReplicaId, boot_id: &str) -> bool {
        let peer = self.all.entry(replica).or_default();
        peer.boot_id.replace(boot_id.to_owned()).is_some_and(|before| before != boot_id)
    }
}

impl Volume {
    pub(super) fn poll_replies(&mut self, cx: &mut Context<'_>) -> bool {
        let mut done = std::mem::take(&mut self.replies);
        let mut lost = Vec::new();
        self.peers.poll_done(cx, &mut done, &mut lost);
        let progress = !done.is_empty() || !lost.is_empty();

        for (reply, responder) in done.drain(..) {
            if reply.tag.0 < INTERNAL_TAGS {
                self.responder = Some(responder);
                self.on_reply(reply);
                self.responder = None;
            } else {
                self.on_size_probed(&reply);
                self.on_session_checked(reply.tag);
            }
        }
        self.replies = done;

        for (replica, why) in lost {
            tracing::warn!(volume = self.name, %replica, why, "lost the connection to a replica");
            self.cancel_probes(replica);
            self.apply(MirrorInput::Disconnected { replica, reason: why });
        }
        progress
    }

    /// Forgets the probes of a replica whose session has ended: they get no answers.
    pub(super) fn cancel_probes(&mut self, replica: ReplicaId) {
        self.cancel_size_probes(replica);
        // Dropping the sender tells the caller.
        self.session_checks.retain(|_, check| check.replica != replica);
    }

    /// Begins to reopen the sessions with all healthy replicas. [`Self::poll_take_back`] continues.
    pub(super) fn take_back(&mut self, done: oneshot::Sender<()>) {
        // Drop an abandoned handover.
        self.handing_over = None;
        let healthy: Vec<ReplicaId> = self.peers.all.keys().copied().filter(|id| self.mirror.is_healthy(*id)).collect();
        let open = |id: ReplicaId| {
            let opening = self.peers.connector.open(id);
            async move { (id, opening.await) }
        };
        let opening = Box::pin(futures::future::join_all(healthy.into_iter().map(open)));
        self.peers.disconnect_all();
        self.taking_back = Some(PendingVolumeTakeback { opening, done });
    }

    pub(super) fn poll_take_back(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(taking) = &mut self.taking_back else { return false };
        let Poll::Ready(opened) = taking.opening.as_mut().poll(cx) else { return false };
        let Some(PendingVolumeTakeback { done, .. }) = self.taking_back.take() else { return false };

        self.resume_with(opened);
        // Dropping the sender tells the caller that the guest cannot resume.
        if self.stopped.is_none() {
            // The caller may have stopped waiting.
            let _ = done.send(());
        }
        true
    }

    /// Unseals the mirror, and tells it what has happened to its replicas since the handover.
    fn resume_with(&mut self, opened: Vec<(ReplicaId, Result<ConnectedReplica, BoxError>)>) {
        self.peers.suspended = false;
        let mut lost = Vec::new();
        let mut rebooted = Vec::new();
        let mut active = ExtentSet::default();
        for (replica, opened) in opened {
            match opened {
                Ok(ConnectedReplica { client, dirty_map, boot_id, gateway, .. }) => {
                    active.union(dirty_map.active());
                    if self.peers.detect_reboot(replica, &boot_id) {
                        rebooted.push(replica);
                        lost.push((replica, "its host has rebooted".to_owned()));
                    }
                    self.peers.attach(replica, client, boot_id, gateway);
                }
                Err(reason) => lost.push((replica, reason.to_string())),
            }
        }

        self.apply(MirrorInput::Unseal);
        self.apply(MirrorInput::ActiveExtents(active));
        // Apply the decisions made meanwhile.
        self.released.clear();
        if let Some(set) = self.latest_set.clone() {
            self.apply_set(set);
        }

        // The mirror expects a rebooted replica to be reported as disconnected first.
        for (replica, reason) in lost {
            self.apply(MirrorInput::Disconnected { replica, reason });
        }
        for replica in rebooted {
            if self.mirror.is_healthy(replica) {
                self.apply(MirrorInput::Rebooted { replica });
            }
        }
    }

    /// Takes newly opened sessions, and answers from the log.
    pub(super) fn poll_sessions(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progress = false;
        // The set itself shows the log's decision.
        while let Poll::Ready(Some(())) = self.peers.changes.poll_next_unpin(cx) {
            progress = true;
        }
        let now = self.now();
        while let Some((replica, session)) = self.peers.poll_opened(cx, now) {
            progress = true;
            self.on_session_opened(replica, session);
        }
        progress
    }

    fn on_session_opened(&mut self, replica: ReplicaId, session: ConnectedReplica) {
        let ConnectedReplica { client, dirty_map, boot_id, gateway, .. } = session;
        // The replica's state may have changed while the session was being opened.
        let was_outside = self.mirror.can_resync(replica);
        let is_useful = was_outside || self.mirror.is_healthy(replica);
        if !is_useful || self.peers.must_wait(replica, &self.mirror) {
            return;
        }

        let rebooted = self.peers.detect_reboot(replica, &boot_id);
        self.peers.attach(replica, client, boot_id, gateway);
        // This must be the first event of the new session, and may change the replica's state again.
        if rebooted {
            self.apply(MirrorInput::Rebooted { replica });
        }

        if self.mirror.is_healthy(replica) {
            self.apply(MirrorInput::ActiveExtents(dirty_map.active().clone()));
        } else if was_outside && self.mirror.can_resync(replica) {
            // It may differ wherever its own log has marks (safety rule 14). The mirror knows the rest.
            let mut lacks = VolumeChunkSet::from(dirty_map.active());
            lacks.clip(self.size);
            tracing::info!(volume = self.name, %replica, lacks = lacks.bytes(), "resyncing a replica");
            self.apply(MirrorInput::StartResync { replica, missing: lacks });
        }
    }
}
