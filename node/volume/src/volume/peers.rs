//! The sessions of a volume in use with its replicas: which are open, when to retry the others, and which changes of
//! the set are pending at the log.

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
use pollux_disk::Piece;
use pollux_mirror::{Epoch, Event, Extents, Failure, Grains, Hash, Millis, Mirror, Part, Tag};
use pollux_wire::{fault::BoxError, id::ReplicaId};
use tokio::sync::oneshot;

use super::{
    Volume,
    start::{Reached, ReplicaConnector, SetChange},
};
use crate::client::{Ask, Done, ReplicaClient};

/// Delay before a replica that could not be reached or caught up is tried again, in milliseconds. It doubles each time
/// until the replica has everything.
const AGAIN_MS: Millis = 250;
/// The longest such delay, in milliseconds.
const AGAIN_MS_MAX: Millis = 5_000;
/// Tags of requests that do not come from the mirror, kept apart from the mirror's own.
const OWN_TAGS: u64 = 1 << 63;

/// See the module's text.
pub(super) struct Peers {
    connector: Arc<dyn ReplicaConnector>,
    all: BTreeMap<ReplicaId, Peer>,
    changes: FuturesUnordered<BoxFuture<'static, ()>>,
    last_own_tag: u64,
    /// No sessions are opened: the guest is paused, and may continue elsewhere.
    pub(super) rests: bool,
}

/// The guest continues here after all: sessions with all sound replicas are opened again.
pub(super) struct TakingBack {
    opening: BoxFuture<'static, Vec<(ReplicaId, Result<Reached, BoxError>)>>,
    done: oneshot::Sender<()>,
}

#[derive(Default)]
struct Peer {
    client: Option<Box<dyn ReplicaClient>>,
    opening: Option<BoxFuture<'static, Result<Reached, BoxError>>>,
    /// The boot id of its host at the last contact.
    boot: Option<String>,
    why: Option<String>,
    /// A session was opened, and has neither broken nor failed to reopen.
    answers: bool,
    copied: u64,
    /// The last epoch of a guest in lockstep that it was told, if any.
    epoch: Option<Option<Epoch>>,
    again_at: Millis,
    pause: Millis,
}

impl Peer {
    /// True if the secondary of a guest in lockstep has an epoch that names this replica.
    fn may_be_rolled_back(&self) -> bool {
        matches!(self.epoch, Some(Some(_)))
    }
}

impl Peers {
    pub(super) fn new(connector: Arc<dyn ReplicaConnector>, replicas: &BTreeSet<ReplicaId>) -> Self {
        let all = replicas.iter().map(|id| (*id, Peer::default())).collect();
        Self { connector, all, changes: FuturesUnordered::new(), last_own_tag: OWN_TAGS, rests: false }
    }

    /// Adds a session that was open before the mirror began.
    pub(super) fn attach(&mut self, replica: ReplicaId, client: Box<dyn ReplicaClient>, boot: String) {
        let peer = self.all.entry(replica).or_default();
        (peer.client, peer.boot, peer.why, peer.answers) = (Some(client), Some(boot), None, true);
        // It may have missed the last one, and must know it before anything else.
        self.tell_epoch(replica);
    }

    /// An epoch of a guest in lockstep has ended, and its secondary may go on with any of `replicas`; or lockstep has
    /// ended. Returns those that exist, and are told.
    pub(super) fn end_epoch(&mut self, replicas: &[ReplicaId], epoch: Option<Epoch>) -> Vec<ReplicaId> {
        let others = self.undoing().into_iter().filter(|id| !replicas.contains(id));
        for before in others.collect::<Vec<_>>() {
            self.set_epoch(before, None);
        }
        replicas.iter().copied().filter(|replica| self.set_epoch(*replica, epoch)).collect()
    }

    /// The replicas that keep what the secondary of a guest in lockstep may have to undo.
    pub(super) fn undoing(&self) -> Vec<ReplicaId> {
        self.all.iter().filter(|(_, peer)| peer.may_be_rolled_back()).map(|(id, _)| *id).collect()
    }

    /// True if a replica outside the set has to stay there for now. The secondary of a guest in lockstep takes a member
    /// of the set for one that can return to the epoch which names it, and this one has missed writes since.
    fn has_to_wait(&self, replica: ReplicaId, mirror: &Mirror) -> bool {
        mirror.is_outside(replica) && self.all.get(&replica).is_some_and(Peer::may_be_rolled_back)
    }

    fn set_epoch(&mut self, replica: ReplicaId, epoch: Option<Epoch>) -> bool {
        let Some(peer) = self.all.get_mut(&replica) else { return false };
        peer.epoch = Some(epoch);
        self.tell_epoch(replica);
        true
    }

    /// Reads a range of a replica, for the volume itself. `None`: it has no session.
    pub(super) fn look(&mut self, replica: ReplicaId, range: Range<u64>) -> Option<Tag> {
        self.last_own_tag += 1;
        let tag = Tag(self.last_own_tag);
        self.ask(replica, Ask { tag, part: Part::Read, range, data: Vec::new() }).ok().map(|()| tag)
    }

    fn tell_epoch(&mut self, replica: ReplicaId) {
        if let Some(epoch) = self.all.get(&replica).and_then(|peer| peer.epoch) {
            self.last_own_tag += 1;
            let (tag, part) = (Tag(self.last_own_tag), Part::Epoch(epoch));
            // A replica without a session is told when it has one.
            let _ = self.ask(replica, Ask { tag, part, range: 0..0, data: Vec::new() });
        }
    }

    pub(super) fn note(&mut self, replica: ReplicaId, why: &str) {
        self.all.entry(replica).or_default().why = Some(why.to_owned());
    }

    pub(super) fn why(&self, replica: ReplicaId) -> Option<String> {
        self.all.get(&replica)?.why.clone()
    }

    /// These pieces are being copied to a replica.
    pub(super) fn copies(&mut self, replica: ReplicaId, pieces: &[Piece]) {
        let data = |piece: &Piece| match piece {
            Piece::Data(data) => data.len() as u64,
            Piece::Zeroes(_) => 0,
        };
        self.all.entry(replica).or_default().copied += pieces.iter().map(data).sum::<u64>();
    }

    pub(super) fn copied(&self, replica: ReplicaId) -> u64 {
        self.all.get(&replica).map_or(0, |peer| peer.copied)
    }

    /// True if it has a session, or if its last one worked until this node closed it, as it does when a replica has
    /// failed.
    pub(super) fn is_reached(&self, replica: ReplicaId) -> bool {
        self.all.get(&replica).is_some_and(|peer| peer.client.is_some() || peer.answers)
    }

    pub(super) fn any_outside(&self, mirror: &Mirror) -> bool {
        self.all.keys().any(|id| !mirror.is_sound(*id))
    }

    /// True if data is being copied over a link.
    pub(super) fn copies_far(&self, mirror: &Mirror) -> bool {
        let far = |peer: &Peer| peer.client.as_ref().is_some_and(|client| client.is_far());
        self.all.iter().any(|(id, peer)| far(peer) && !mirror.is_sound(*id))
    }

    /// The fastest digest that all replicas with a session compute.
    pub(super) fn hash(&self) -> Hash {
        let mut clients = self.all.values().filter_map(|peer| peer.client.as_ref());
        if clients.all(ReplicaClient::knows_blake3) { Hash::Blake3 } else { Hash::Sha256 }
    }

    pub(super) fn may_send(&self, bytes: u64) -> BoxFuture<'static, u64> {
        self.connector.may_send(bytes)
    }

    /// The boot ids of the hosts of sound replicas, from the last contact: a connection that is broken just now has
    /// lost no data.
    pub(super) fn boots(&self, mirror: &Mirror) -> BTreeMap<ReplicaId, String> {
        let sound = self.all.iter().filter(|(id, _)| mirror.is_sound(**id));
        sound.filter_map(|(id, peer)| Some((*id, peer.boot.clone()?))).collect()
    }

    /// Adds the boot id that another node knew for a host that has not been reached yet.
    pub(super) fn booted(&mut self, replica: ReplicaId, boot: String) {
        self.all.entry(replica).or_default().boot.get_or_insert(boot);
    }

    pub(super) fn let_go_of_all(&mut self) {
        self.all.values_mut().for_each(|peer| (peer.client, peer.opening) = (None, None));
        self.rests = true;
    }

    pub(super) fn add(&mut self, replica: ReplicaId) {
        self.all.entry(replica).or_default();
    }

    pub(super) fn remove(&mut self, replica: ReplicaId) {
        self.all.remove(&replica);
    }

    /// Ends the session with a replica.
    pub(super) fn let_go(&mut self, replica: ReplicaId, why: &str) {
        if let Some(peer) = self.all.get_mut(&replica) {
            peer.client = None;
            peer.why.get_or_insert_with(|| why.to_owned());
        }
    }

    pub(super) fn ask(&mut self, replica: ReplicaId, ask: Ask) -> Result<(), Failure> {
        let client = self.all.get_mut(&replica).and_then(|peer| peer.client.as_mut());
        client.ok_or_else(|| Failure::Io("it cannot be reached".to_owned())).map(|client| client.submit(ask))
    }

    pub(super) fn leave(&self, replica: ReplicaId, version: u64, why: String) {
        self.changes.push(self.connector.change(SetChange::Leave { replica, version, why }));
    }

    pub(super) fn join(&self, replica: ReplicaId, version: u64) {
        self.changes.push(self.connector.change(SetChange::Join { replica, version }));
    }

    /// Tries again to reach replicas that have no session and could be of use.
    pub(super) fn tick(&mut self, mirror: &Mirror, now: Millis) {
        if self.rests {
            return;
        }
        for (id, peer) in &mut self.all {
            if peer.client.is_some() && mirror.is_sound(*id) {
                peer.pause = 0;
            }
            let of_use = mirror.is_sound(*id) || mirror.is_outside(*id) && !peer.may_be_rolled_back();
            if of_use && peer.client.is_none() && peer.opening.is_none() && peer.again_at <= now {
                peer.opening = Some(self.connector.open(*id));
            }
        }
    }

    /// Collects the answers of replicas, and the sessions that broke.
    fn poll_done(&mut self, cx: &mut Context<'_>, done: &mut Vec<Done>, lost: &mut Vec<(ReplicaId, String)>) {
        for (id, peer) in &mut self.all {
            let Some(client) = &mut peer.client else { continue };
            if let Poll::Ready(Err(broken)) = client.poll(cx, done) {
                (peer.client, peer.answers) = (None, false);
                peer.why = Some(broken.to_string());
                lost.push((*id, broken.to_string()));
            }
        }
    }

    fn poll_opened(&mut self, cx: &mut Context<'_>, now: Millis) -> Option<(ReplicaId, Reached)> {
        for (id, peer) in &mut self.all {
            let Some(opening) = &mut peer.opening else { continue };
            let Poll::Ready(opened) = opening.as_mut().poll(cx) else { continue };
            peer.opening = None;
            // A replica that can be reached may still fail at once, for example if its pool is full.
            peer.pause = (peer.pause * 2).clamp(AGAIN_MS, AGAIN_MS_MAX);
            peer.again_at = now + peer.pause;
            match opened {
                Ok(reached) => return Some((*id, reached)),
                Err(why) => (peer.why, peer.answers) = (Some(why.to_string()), false),
            }
        }
        None
    }

    /// True if its host has rebooted since the last contact.
    fn forgot(&mut self, replica: ReplicaId, boot: &str) -> bool {
        let peer = self.all.entry(replica).or_default();
        peer.boot.replace(boot.to_owned()).is_some_and(|before| before != boot)
    }
}

impl Volume {
    pub(super) fn take_done(&mut self, cx: &mut Context<'_>) -> bool {
        let (mut done, mut lost) = (std::mem::take(&mut self.heard), Vec::new());
        self.peers.poll_done(cx, &mut done, &mut lost);
        let moved = !done.is_empty() || !lost.is_empty();
        for done in done.drain(..) {
            if done.tag.0 < OWN_TAGS {
                self.part_done(done);
            } else {
                self.end_seen(&done);
            }
        }
        self.heard = done;
        for (replica, why) in lost {
            tracing::warn!(volume = self.name, %replica, why, "lost the connection to a replica");
            self.end_unseen(replica);
            self.apply(Event::Lost { replica, why });
        }
        moved
    }

    pub(super) fn take_back(&mut self, done: oneshot::Sender<()>) {
        // One that nobody waits for any more.
        self.handing_over = None;
        let sound: Vec<ReplicaId> = self.peers.all.keys().copied().filter(|id| self.mirror.is_sound(*id)).collect();
        let open = |id: ReplicaId| {
            let opening = self.peers.connector.open(id);
            async move { (id, opening.await) }
        };
        let opening = Box::pin(futures::future::join_all(sound.into_iter().map(open)));
        self.peers.let_go_of_all();
        self.taking_back = Some(TakingBack { opening, done });
    }

    pub(super) fn take_back_goes_on(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(taking) = &mut self.taking_back else { return false };
        let Poll::Ready(opened) = taking.opening.as_mut().poll(cx) else { return false };
        let Some(TakingBack { done, .. }) = self.taking_back.take() else { return false };
        self.peers.rests = false;
        let (mut lost, mut forgot, mut active) = (Vec::new(), Vec::new(), Extents::default());
        for (replica, opened) in opened {
            match opened {
                Ok(Reached { client, report, boot, .. }) => {
                    active.union(report.active());
                    if self.peers.forgot(replica, &boot) {
                        forgot.push(replica);
                        lost.push((replica, "its host has rebooted".to_owned()));
                    }
                    self.peers.attach(replica, client, boot);
                }
                Err(why) => lost.push((replica, why.to_string())),
            }
        }
        self.apply(Event::Unseal);
        self.apply(Event::Active(active));
        // Apply the decisions made meanwhile.
        self.released.clear();
        if let Some(set) = self.latest.clone() {
            self.decided(set);
        }
        for (replica, why) in lost {
            self.apply(Event::Lost { replica, why });
        }
        for replica in forgot {
            if self.mirror.is_sound(replica) {
                self.apply(Event::Forgot { replica });
            }
        }
        // Dropping the sender tells the caller that there is nothing to go on with.
        if self.over.is_none() {
            // The caller may have stopped waiting.
            let _ = done.send(());
        }
        true
    }

    /// Takes newly opened sessions, and answers from the log.
    pub(super) fn take_ways(&mut self, cx: &mut Context<'_>) -> bool {
        let mut moved = false;
        // The set itself shows the log's decision.
        while let Poll::Ready(Some(())) = self.peers.changes.poll_next_unpin(cx) {
            moved = true;
        }
        let now = self.now();
        while let Some((replica, Reached { client, report, boot, .. })) = self.peers.poll_opened(cx, now) {
            moved = true;
            let outside = self.mirror.is_outside(replica);
            if !outside && !self.mirror.is_sound(replica) || self.peers.has_to_wait(replica, &self.mirror) {
                continue;
            }
            let forgot = self.peers.forgot(replica, &boot);
            self.peers.attach(replica, client, boot);
            if forgot {
                self.apply(Event::Forgot { replica });
            }
            if self.mirror.is_sound(replica) {
                self.apply(Event::Active(report.active().clone()));
            } else if outside && self.mirror.is_outside(replica) {
                // The mirror knows the rest.
                let mut lacks = Grains::from(report.active());
                lacks.clip(self.size);
                tracing::info!(volume = self.name, %replica, lacks = lacks.bytes(), "a replica catches up");
                self.apply(Event::Catch { replica, lacks });
            }
        }
        moved
    }
}
