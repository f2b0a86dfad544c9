//! The mirror, on the node that runs the guest. See the crate's documentation.

mod comparing;
mod copying;
mod io;
mod replicas;
mod sealing;
mod standing;

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};
use core::ops::Range;

use pollux_wire::id::ReplicaId;

use self::{
    comparing::Comparing,
    copying::Copy,
    io::InFlight,
    standing::{Peer, Standing},
};
use crate::{
    Millis,
    conflict::Ranges,
    event::{Effect, Event, Over, ReplicaStatus, Status},
    grains::{Extents, Grains},
    heat::Heat,
    request::{Failure, Hash, Part, Request, RequestId, Tag},
};

/// Maximum time between two events that counts as elapsed, in milliseconds. [`Event::Tick`] comes more often, so a
/// longer gap means that the process slept.
const AWAKE_MS: Millis = 1_000;

/// Copying or comparing a hole costs this many times less than data of the same length: a few messages, without disk
/// access. The cost is not zero, so that a large and empty volume leaves room for the guest as well.
const HOLE_SHARE: u64 = 32;
/// Pieces grow to this many times their usual size in a hole. Where it ends, two of them may be data.
const HOLE_PIECES: u64 = 8;

/// The limits of a mirror. Every wait and every number in it has one (safety rule 20).
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// A replica leaves the set if it lags behind another one of the set by this much, in milliseconds.
    pub lag_ms: Millis,
    /// The same while the guest is in lockstep: its epoch cannot end, nor its output leave, before its requests are answered.
    pub lockstep_lag_ms: Millis,
    /// A request fails if it cannot be answered for this long, in milliseconds (safety rule 16): the device parks it
    /// and the VM is paused.
    pub hold_ms: Millis,
    /// Maximum number of active extents, and so the maximum to copy after a crash, in units of [`crate::EXTENT_BYTES`].
    /// If there are more, the least recently written ones settle; meanwhile there may be twice as many.
    pub hot_max: usize,
    /// Maximum number of copies in flight, and of pieces that are being compared.
    pub copies_max: usize,
    /// Size of one copy of data, in bytes. Writes to its range wait while it is in flight.
    pub copy_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            lag_ms: 5_000,
            lockstep_lag_ms: 1_000,
            hold_ms: 30_000,
            hot_max: 256,
            copies_max: 4,
            copy_bytes: 512 * 1024,
        }
    }
}

/// The mirror of one volume. Made when the VM's right to run here is committed, dropped when that ends.
#[derive(Debug)]
pub struct Mirror {
    size: u64,
    limits: Limits,
    /// Milliseconds for which this process was awake; and the time of the last event.
    now: Millis,
    heard: Millis,
    version: u64,
    members: BTreeSet<ReplicaId>,
    peers: BTreeMap<ReplicaId, Peer>,
    /// Replicas to read from, in order of preference.
    prefer: Vec<ReplicaId>,

    ranges: Ranges,
    heat: Heat,
    in_flight: BTreeMap<RequestId, InFlight>,
    /// Waiting requests, in the order in which they came.
    waiting: VecDeque<(Request, Millis)>,
    /// This many of the first ones have to wait until something ends.
    looked_at: usize,
    /// The time until which the limit for lockstep applies.
    lockstep_until: Millis,
    asked: BTreeMap<Tag, Asked>,
    last_tag: Tag,
    /// Members' notes about missing replicas that are not on stable storage yet: the noting member, and the missing
    /// replica.
    notes: BTreeMap<Tag, (ReplicaId, ReplicaId)>,
    /// Notes that the last member could not make while it was out of reach: repeated later.
    notes_again: BTreeSet<(ReplicaId, ReplicaId)>,
    /// The subject of a proposed change of the set that is not decided yet.
    proposed: Option<ReplicaId>,
    /// Replicas that must not return to the set.
    released: BTreeSet<ReplicaId>,
    /// Members' notes about replicas outside the set: the noting member, and the subject.
    cataloguing: BTreeMap<Tag, (ReplicaId, ReplicaId)>,
    /// Requests to members to drop a note.
    forgetting: BTreeSet<Tag>,
    /// The mirror's own flush, which lets extents settle.
    flush: Option<OwnFlush>,
    /// Changes that were given up, in flight to a replica outside the set: copies to the same range have to come after
    /// them.
    stragglers: BTreeMap<Tag, (ReplicaId, Range<u64>)>,
    /// Flushes of replicas that are catching up, with the extents that they cover.
    checkpoints: BTreeMap<Tag, Extents>,
    /// Settled extents that members are being told about: a change that overtook the message would be unmarked there.
    settling: BTreeMap<Tag, Extents>,
    /// The same for a replica that has just joined: only these extents are still active there.
    welcomes: BTreeMap<Tag, Extents>,
    /// Replicas that have to be told so again.
    welcome_again: BTreeSet<ReplicaId>,
    copies: BTreeMap<u64, Copy>,
    last_copy: u64,
    /// Bytes that may still be copied or compared. A piece may begin while this is positive and is charged in full, so
    /// it can become negative, and nothing begins until credit has made up for it. That keeps to the rate however small
    /// the credit and however long a piece.
    credit: i64,
    /// Size of the next piece to copy or compare, in bytes.
    piece_bytes: u64,
    comparing: Option<Comparing>,
    hash: Hash,
    /// Requests with news.
    touched: Vec<RequestId>,
    review_all: bool,
    /// True if something has ended for which a waiting request may have waited.
    freed: bool,
    /// The clock that the mirror's last complete flush covered, the number of extents that it was to keep hot, and the
    /// time of the last change.
    flush_covered: Option<(u64, usize)>,
    /// The time at which the mirror's last own flush began.
    flushed_at: Option<Millis>,
    /// Changes that ended before this clock are on stable storage on every replica of the set.
    stable: u64,
    /// True if a flush has reached every replica of the set since this mirror began: the state before that is unknown.
    flushed: bool,
    changed_at: Millis,
    /// True if it has failed.
    flush_failed: bool,
    begun: bool,
    /// The time since which the mirror has been finishing.
    finishing: Option<Millis>,
    sealed: bool,
    over: bool,
}

/// A flush of the mirror's own.
#[derive(Debug)]
struct OwnFlush {
    /// The clock when it began.
    covers: u64,
    /// Number of extents that may stay hot.
    keep: usize,
    /// The replicas that were asked, and the requests in flight.
    asked: BTreeSet<ReplicaId>,
    waits: BTreeSet<Tag>,
}

/// A request to a replica that has not ended.
#[derive(Debug, Clone, Copy)]
struct Asked {
    replica: ReplicaId,
    since: Millis,
    purpose: Purpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Request(RequestId),
    Note,
    Copy(u64),
    JoinFlush,
    OwnFlush,
    /// A flush of a replica that is catching up, so that copied data need not be copied again.
    Checkpoint,
    /// [`Part::Settled`]: settling extents must not be changed until it has ended.
    Settling,
    /// [`Part::Welcome`]: no other extent becomes hot until it has ended.
    Welcome,
    /// [`Part::Lacks`].
    Catalogue,
    /// [`Part::Digest`] for a comparison.
    Digest,
    /// [`Part::Returned`] for a removed replica.
    Forget,
    /// Nobody waits for it.
    Aside,
}

impl Mirror {
    /// A mirror of a volume of `size` bytes. `lacks` has all replicas, each with its missing data according to the logs
    /// of all reachable ones ([`crate::reunite`]). `members` are the set, at `version`. `active` has further extents in
    /// which replicas of the set may differ. Members that lack data leave the set first, and then catch up. `prefer`
    /// has the replicas to read from, the nearest first.
    ///
    /// # Panics
    /// If the set is empty, or a member is not among the replicas.
    #[must_use]
    pub fn new(
        size: u64,
        limits: Limits,
        (version, members): (u64, BTreeSet<ReplicaId>),
        lacks: BTreeMap<ReplicaId, Grains>,
        active: &Extents,
        prefer: Vec<ReplicaId>,
    ) -> Self {
        assert!(!members.is_empty(), "a volume without a replica in its set has no content");
        assert!(members.iter().all(|member| lacks.contains_key(member)), "the members are replicas");
        assert!(lacks.iter().any(|(id, lacks)| members.contains(id) && lacks.is_empty()), "one of the set is whole");
        let peer = |(id, mut lacks): (ReplicaId, Grains)| {
            lacks.clip(size);
            let standing = if members.contains(&id) { Standing::Member } else { Standing::Out };
            (id, Peer::new(standing, lacks))
        };
        Self {
            size,
            limits,
            now: 0,
            heard: 0,
            version,
            peers: lacks.into_iter().map(peer).collect(),
            members,
            prefer,
            ranges: Ranges::default(),
            heat: Heat::of_another_life(active),
            in_flight: BTreeMap::new(),
            waiting: VecDeque::new(),
            looked_at: 0,
            lockstep_until: 0,
            asked: BTreeMap::new(),
            last_tag: Tag(0),
            notes: BTreeMap::new(),
            notes_again: BTreeSet::new(),
            proposed: None,
            released: BTreeSet::new(),
            cataloguing: BTreeMap::new(),
            forgetting: BTreeSet::new(),
            flush: None,
            stragglers: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            settling: BTreeMap::new(),
            welcomes: BTreeMap::new(),
            welcome_again: BTreeSet::new(),
            copies: BTreeMap::new(),
            last_copy: 0,
            credit: 0,
            piece_bytes: limits.copy_bytes,
            comparing: None,
            hash: Hash::Blake3,
            touched: Vec::new(),
            review_all: false,
            freed: false,
            flush_covered: None,
            flushed_at: None,
            stable: 0,
            flushed: false,
            changed_at: 0,
            flush_failed: false,
            begun: false,
            finishing: None,
            sealed: false,
            over: false,
        }
    }

    /// Applies one event. Total: any event in any order is either meaningful or ignored.
    pub fn on(&mut self, now: Millis, event: Event) -> Vec<Effect> {
        // Time during which the process slept does not count as waiting for replicas.
        self.now += now.saturating_sub(self.heard).min(AWAKE_MS);
        self.heard = self.heard.max(now);
        let mut fx = Vec::new();
        if self.over {
            if let Event::Request(request) = event {
                fx.push(Effect::Answer { request: request.id, answer: Err(Failure::Fenced) });
            }
            return fx;
        }
        if !core::mem::replace(&mut self.begun, true) {
            self.let_go_of_who_differs(&mut fx);
        }
        if self.sealed {
            self.on_while_sealed(event, &mut fx);
            return fx;
        }
        match event {
            Event::Request(request) => self.request(request, &mut fx),
            Event::Done { tag, outcome } => self.done(tag, outcome, &mut fx),
            Event::Lost { replica, why } => self.lost(replica, &why, &mut fx),
            Event::Forgot { replica } => self.forgot(replica, &mut fx),
            Event::Active(extents) => self.heat.adopt(&extents),
            Event::Decided { version, members } => self.decided(version, members, &mut fx),
            Event::Catch { replica, lacks } => self.catch(replica, &lacks),
            Event::Credit(bytes) => {
                // Unused credit is not saved up beyond this.
                let most = self.limits.copy_bytes.saturating_mul(self.limits.copies_max as u64);
                let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
                self.credit = self.credit.saturating_add(bytes).min(i64::try_from(most).unwrap_or(i64::MAX).max(bytes));
            }
            Event::Holes { of_bytes, bytes } => self.holes(of_bytes, bytes),
            Event::Tick => self.tick(&mut fx),
            Event::Seal { generation } => self.seal(generation, &mut fx),
            Event::Unseal => self.unseal(&mut fx),
            Event::Finish => self.finish(&mut fx),
            Event::Added { replica } => self.added(replica),
            Event::Release { replica } => self.release(replica, &mut fx),
            Event::Removed { replica } => self.removed(replica, &mut fx),
            Event::Fenced => self.end_for_good(Over::Stale, &mut fx),
            Event::Prefer(prefer) => self.prefer = prefer,
            Event::Grown(size) => self.size = self.size.max(size),
            Event::Compare { range, authority, repair } => self.compare(range, authority, repair),
            Event::Digest { tag, digest } => self.digest(tag, digest, &mut fx),
        }
        if self.sealed {
            return fx;
        }
        self.go_on(&mut fx);
        self.check();
        fx
    }

    /// The guest is in lockstep from here on, or no longer. What kept it waiting until then is still judged by the limit for lockstep: the host that
    /// was its secondary may have a replica, too, and be lost with both.
    pub fn in_lockstep(&mut self, is_so: bool) {
        let ends = self.now.saturating_add(self.limits.lag_ms);
        self.lockstep_until = if is_so { Millis::MAX } else { self.lockstep_until.min(ends) };
    }

    /// The current state.
    #[must_use]
    pub fn status(&self) -> Status {
        let peer = |(id, peer): (&ReplicaId, &Peer)| ReplicaStatus {
            replica: *id,
            sound: peer.standing == Standing::Member,
            lacks: peer.lacks.bytes(),
        };
        Status {
            replicas: self.peers.iter().map(peer).collect(),
            open: self.waiting.len() + self.in_flight.values().filter(|open| open.answer.is_none()).count(),
            hot: self.heat.len(),
        }
    }

    /// True if the replica is outside the set, idle, and not about to be removed: it may catch up.
    #[must_use]
    pub fn is_outside(&self, replica: ReplicaId) -> bool {
        let out = self.peers.get(&replica).is_some_and(|peer| peer.standing == Standing::Out);
        out && !self.released.contains(&replica)
    }

    /// True if the replica is in the set and has not failed.
    #[must_use]
    pub fn is_sound(&self, replica: ReplicaId) -> bool {
        self.peers.get(&replica).is_some_and(|peer| peer.standing == Standing::Member)
    }

    /// True if nothing more is copied or compared until the next [`Event::Credit`].
    #[must_use]
    pub fn is_out_of_credit(&self) -> bool {
        self.credit <= 0
    }

    /// True if data is being copied or compared now.
    #[must_use]
    pub fn copies_now(&self) -> bool {
        !self.copies.is_empty() || self.is_comparing_a_piece()
    }

    /// Does everything that has become possible.
    fn go_on(&mut self, fx: &mut Vec<Effect>) {
        if self.over {
            self.fail_everything(fx);
            return;
        }
        self.review(fx);
        self.admit(fx);
        // Handles reads that have just begun.
        self.review(fx);
        self.catalogue(fx);
        self.start_copies(fx);
        self.compare_next(fx);
        self.review_joins(fx);
        self.propose(fx);
        self.finish_goes_on(fx);
    }

    fn done(&mut self, tag: Tag, outcome: Result<(), Failure>, fx: &mut Vec<Effect>) {
        let Some(Asked { replica, purpose, .. }) = self.asked.remove(&tag) else { return };
        self.stragglers.remove(&tag);
        if outcome == Err(Failure::Fenced) {
            self.end_for_good(Over::Stale, fx);
            return;
        }
        if let Purpose::Request(request) = purpose {
            self.part_ended(request, replica, outcome.clone());
        }
        if let Err(failure) = &outcome {
            self.failed(replica, failure, fx);
        }
        match (purpose, &outcome) {
            (Purpose::Checkpoint, Ok(())) => self.checkpoint_ended(replica, tag, fx),
            (Purpose::Checkpoint, Err(_)) => drop(self.checkpoints.remove(&tag)),
            (Purpose::Note, Ok(())) => drop(self.notes.remove(&tag)),
            (Purpose::Copy(copy), _) => self.copy_goes_on(copy, tag, outcome.is_ok(), fx),
            (Purpose::JoinFlush, Ok(())) => self.join_flushed(replica, tag),
            (Purpose::OwnFlush, _) => self.own_flush_ended(tag, outcome.is_ok(), fx),
            (Purpose::Note, Err(_)) => self.note_failed(tag),
            (Purpose::Settling, Ok(())) => {
                self.settling.remove(&tag);
                self.freed = true;
            }
            (Purpose::Settling, Err(_)) => self.settling_failed(replica, tag),
            (Purpose::Welcome, Ok(())) => self.welcomed(replica, tag, fx),
            (Purpose::Catalogue, _) => self.catalogued(tag, outcome.as_ref().err(), fx),
            (Purpose::Forget, _) => drop(self.forgetting.remove(&tag)),
            (Purpose::Digest, _) => self.digested(replica, tag, None, fx),
            (Purpose::Welcome, Err(_)) => self.welcome_failed(replica, tag),
            (Purpose::JoinFlush, Err(_)) | (Purpose::Request(_) | Purpose::Aside, _) => {}
        }
    }

    /// Charges bytes that are being copied or compared.
    fn pay(&mut self, bytes: u64) {
        self.credit = self.credit.saturating_sub_unsigned(bytes);
    }

    fn holes(&mut self, of_bytes: u64, bytes: u64) {
        self.credit = self.credit.saturating_add_unsigned(bytes - bytes / HOLE_SHARE);
        let usual = self.limits.copy_bytes;
        self.piece_bytes = if bytes < of_bytes { usual } else { (self.piece_bytes * 2).min(usual * HOLE_PIECES) };
    }

    /// Maximum number of pieces that are copied at once, or compared.
    fn pieces_max(&self) -> usize {
        if self.piece_bytes > self.limits.copy_bytes { self.limits.copies_max.min(2) } else { self.limits.copies_max }
    }

    fn end_for_good(&mut self, why: Over, fx: &mut Vec<Effect>) {
        if !core::mem::replace(&mut self.over, true) {
            fx.push(Effect::Over { why });
        }
    }

    fn ask(
        &mut self,
        replica: ReplicaId,
        purpose: Purpose,
        of: Option<RequestId>,
        part: Part,
        range: Range<u64>,
        fx: &mut Vec<Effect>,
    ) -> Tag {
        self.last_tag.0 += 1;
        let tag = self.last_tag;
        self.asked.insert(tag, Asked { replica, since: self.now, purpose });
        fx.push(Effect::Ask { replica, tag, of, part, range });
        tag
    }

    /// The extents that may differ, as grains.
    fn hot(&self) -> Grains {
        let mut hot = Grains::from(&self.heat.extents());
        hot.clip(self.size);
        hot
    }

    /// The replicas whose answer is needed before the guest gets its own: the set, and those that may be in it already.
    fn needed(&self) -> BTreeSet<ReplicaId> {
        let perhaps = |(id, peer): (&ReplicaId, &Peer)| {
            matches!(peer.standing, Standing::Joining(_) | Standing::Failing { .. }).then_some(*id)
        };
        self.members.iter().copied().chain(self.peers.iter().filter_map(perhaps)).collect()
    }

    /// The members that have not failed, in order of preference for reading.
    fn sound(&self) -> Vec<ReplicaId> {
        let sound = |id: &ReplicaId| self.peers.get(id).is_some_and(|peer| peer.standing == Standing::Member);
        let preferred = self.prefer.iter().copied().filter(sound);
        let others = self.peers.keys().copied().filter(|id| sound(id) && !self.prefer.contains(id));
        preferred.chain(others).collect()
    }

    /// The invariants after every event, checked in release builds, too.
    fn check(&self) {
        assert!(!self.members.is_empty(), "the set is empty");
    }
}
