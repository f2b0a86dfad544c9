//! Compares the members of the set, by a digest of each piece, while the guest continues.
//!
//! A few consecutive pieces are compared at once, and reported in order. While a piece is compared nothing is written to it, as for a copy. A write of the guest does not wait for long: the
//! comparison gives way and then tries half as much. If the guest writes there all the time, its writes are finally
//! held back for a moment, for one grain at a time; otherwise the comparison would never end. With `repair`, a member
//! that differs counts as lacking the piece, which is then copied to it.

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};
use core::ops::Range;

use pollux_wire::id::ReplicaId;

use super::{Asked, Mirror, Purpose};
use crate::{
    Millis,
    conflict::overlap,
    event::{CompareError, Effect},
    grains::{Extents, GRAIN_BYTES},
    request::{Digest, Hash, Part, Tag},
};

/// Time without success after which writes to a busy grain are held back, in milliseconds.
const BUSY_MS: Millis = 1_000;
/// Maximum time for which they are held back, in milliseconds, counted from the request for the digests: as long as a
/// guest may wait for anything else here. If it was too short, it doubles for the next attempt.
const KEPT_BACK_MS: Millis = 20;
/// Limit for that doubling, in milliseconds. A slow disk between two seeks, or a link around half of the world, sends
/// the digest of 64 KiB sooner. A guest's own disk may take as long without being noticed; anything longer would look
/// like a stall.
const KEPT_BACK_MS_MAX: Millis = 8 * KEPT_BACK_MS;
/// Number of attempts after which the grain is skipped: occasional delays, as on any disk, do not affect every attempt.
const KEPT_BACK_TIMES_MAX: u32 = 8;

/// A comparison in progress.
#[derive(Debug)]
pub(super) struct Comparing {
    /// The remaining range.
    rest: Range<u64>,
    authority: ReplicaId,
    repair: bool,
    /// The time since which its first piece has waited, or at which writes to it were last held back.
    since: Millis,
    /// Maximum size of that piece, in bytes.
    piece_bytes: u64,
    /// True if its first grain can only be compared by holding back writes.
    insists: bool,
    kept_back: Option<KeptBack>,
    /// Maximum time for which changes are held back once the digests are requested, and the number of failed attempts.
    kept_back_ms: Millis,
    kept_back_times: u32,
    /// The pieces with which `rest` begins, as far as their digests were requested.
    rounds: VecDeque<Round>,
}

/// The range in which changes are held back.
#[derive(Debug, Clone)]
struct KeptBack {
    piece: Range<u64>,
    since: Millis,
    /// The time at which earlier requests there had ended and the digests were requested.
    asked: Option<Millis>,
}

/// A piece, and the answers for it.
#[derive(Debug)]
struct Round {
    range: Range<u64>,
    /// Once this is empty, the piece may be written again.
    asked: BTreeSet<Tag>,
    digests: BTreeMap<ReplicaId, Digest>,
}

impl Mirror {
    /// Begins another comparison, or only stops the current one.
    pub(super) fn compare(&mut self, range: Range<u64>, authority: ReplicaId, repair: bool) {
        self.stop_comparing();
        // Whole grains, because missing data is counted in them.
        let end = range.end.min(self.size).next_multiple_of(GRAIN_BYTES).min(self.size);
        let rest = range.start - range.start % GRAIN_BYTES..end;
        if !rest.is_empty() {
            self.comparing = Some(Comparing {
                rest,
                authority,
                repair,
                since: self.now,
                piece_bytes: self.piece_bytes_max(),
                insists: false,
                kept_back: None,
                kept_back_ms: KEPT_BACK_MS,
                kept_back_times: 0,
                rounds: VecDeque::new(),
            });
        }
    }

    fn piece_bytes_max(&self) -> u64 {
        (self.piece_bytes - self.piece_bytes % GRAIN_BYTES).max(GRAIN_BYTES)
    }

    /// Stops the comparison. Answers to its requests are ignored.
    pub(super) fn stop_comparing(&mut self) {
        self.leave_rounds(0);
        self.comparing = None;
    }

    /// Digests that are requested from here on are of this kind.
    pub fn compare_by(&mut self, hash: Hash) {
        self.hash = hash;
    }

    /// True if a piece is being compared.
    pub(super) fn is_comparing_a_piece(&self) -> bool {
        self.comparing.as_ref().is_some_and(|comparing| !comparing.rounds.is_empty())
    }

    /// True if changes of this range are held back for a comparison.
    pub(super) fn is_kept_back(&self, range: &Range<u64>) -> bool {
        let kept_back = self.comparing.as_ref().and_then(|comparing| comparing.kept_back.as_ref());
        kept_back.is_some_and(|kept_back| overlap(&kept_back.piece, range))
    }

    /// A request of the guest has waited for a comparison for too long.
    pub(super) fn give_way(&mut self, range: &Range<u64>, fx: &mut Vec<Effect>) -> bool {
        let now = self.now;
        let Some(comparing) = &mut self.comparing else { return false };
        if let Some(KeptBack { piece, since, asked }) = comparing.kept_back.clone() {
            let late = |since: Millis, ms| now.saturating_sub(since) >= ms;
            let too_long =
                late(since, KEPT_BACK_MS_MAX) || asked.is_some_and(|asked| late(asked, comparing.kept_back_ms));
            if !overlap(&piece, range) || !too_long {
                return false;
            }
            // If no digest was requested, the guest's own requests took too long, and the limit is not at fault.
            if asked.is_some() {
                comparing.kept_back_ms = (comparing.kept_back_ms * 2).min(KEPT_BACK_MS_MAX);
            }
            comparing.kept_back_times += 1;
            let in_vain = comparing.kept_back_times >= KEPT_BACK_TIMES_MAX;
            (comparing.kept_back, comparing.since) = (None, now);
            self.leave_rounds(0);
            if in_vain {
                let why = match asked {
                    Some(_) => CompareError::DigestTimeout,
                    None => CompareError::GuestBusy,
                };
                self.compared(piece, Err(why), None, fx);
            }
            return true;
        }
        let is_in_the_way = |round: &Round| !round.asked.is_empty() && overlap(&round.range, range);
        let Some(first) = comparing.rounds.iter().position(is_in_the_way) else { return false };
        if first == 0 {
            let bytes = comparing.rounds[0].range.end - comparing.rounds[0].range.start;
            comparing.insists |= bytes <= GRAIN_BYTES;
            comparing.piece_bytes = (bytes / 2).next_multiple_of(GRAIN_BYTES);
        }
        self.leave_rounds(first);
        true
    }

    /// Abandons the pieces from the `first` on; they are compared again if they still have to be.
    fn leave_rounds(&mut self, first: usize) {
        let Some(comparing) = &mut self.comparing else { return };
        self.freed = true;
        for round in comparing.rounds.drain(first..).filter(|round| !round.asked.is_empty()) {
            self.ranges.leave(&round.range, false);
            for tag in &round.asked {
                if let Some(asked) = self.asked.get_mut(tag) {
                    asked.purpose = Purpose::Aside;
                }
            }
        }
    }

    /// Stops holding back writes.
    fn keep_nothing_back(&mut self) {
        if let Some(comparing) = &mut self.comparing {
            self.freed |= comparing.kept_back.take().is_some();
        }
    }

    /// Begins with as many pieces as is possible now.
    pub(super) fn compare_next(&mut self, fx: &mut Vec<Effect>) {
        self.compare_first(fx);
        while let Some(range) = self.further_piece() {
            self.begin_round(range, fx);
        }
    }

    /// A piece behind those that are under way. It insists on nothing: one that is busy waits until it is the first.
    fn further_piece(&self) -> Option<Range<u64>> {
        let comparing = self.comparing.as_ref()?;
        let start = comparing.rounds.back()?.range.end;
        let range = start..comparing.rest.end.min(start + comparing.piece_bytes.min(self.piece_bytes_max()));
        let goes_well = !comparing.insists && comparing.piece_bytes >= self.limits.copy_bytes;
        let may = self.credit > 0 && self.finishing.is_none() && comparing.rounds.len() < self.pieces_max();
        let is_free = || !self.ranges.conflicts(&range, false) && self.known_to_differ(&range).is_empty();
        (goes_well && may && !range.is_empty() && is_free()).then_some(range)
    }

    /// Begins with the first piece, unless it is under way or that is impossible now.
    fn compare_first(&mut self, fx: &mut Vec<Effect>) {
        let Some(comparing) = self.comparing.as_mut().filter(|comparing| comparing.rounds.is_empty()) else { return };
        if self.credit <= 0 || self.finishing.is_some() {
            comparing.since = self.now;
            // The right moment may be far off, so nothing waits for it.
            return self.keep_nothing_back();
        }
        comparing.insists |= self.now.saturating_sub(comparing.since) >= BUSY_MS;
        let first = comparing.rest.start..comparing.rest.end.min(comparing.rest.start + GRAIN_BYTES);
        // Requests in flight there end, and no new ones begin. Between two attempts the waiting requests get as much
        // time.
        let may = comparing.kept_back.is_none() && self.now.saturating_sub(comparing.since) >= comparing.kept_back_ms;
        if comparing.insists && may {
            comparing.kept_back = Some(KeptBack { piece: first.clone(), since: self.now, asked: None });
        }
        let (rest, bytes) =
            if comparing.insists { (first, GRAIN_BYTES) } else { (comparing.rest.clone(), comparing.piece_bytes) };
        let Some(range) = self.undisturbed(&rest, bytes.min(self.piece_bytes_max())) else { return };
        let lacking = self.known_to_differ(&range);
        if !lacking.is_empty() {
            lacking.into_iter().for_each(|id| self.copy_at_once(id, &range, fx));
            return self.keep_nothing_back();
        }
        self.begin_round(range, fx);
    }

    /// The members that lack data in this range.
    fn known_to_differ(&self, range: &Range<u64>) -> Vec<ReplicaId> {
        let lacks = |id: &ReplicaId| self.peers.get(id).is_some_and(|peer| peer.lacks.touches(range));
        self.sound().into_iter().filter(lacks).collect()
    }

    /// Asks every member for the digest of a piece.
    fn begin_round(&mut self, range: Range<u64>, fx: &mut Vec<Effect>) {
        self.pay(range.end - range.start);
        let (members, part) = (self.sound(), Part::Digest(self.hash));
        let ask = |id| self.ask(id, Purpose::Digest, None, part.clone(), range.clone(), fx);
        let asked: BTreeSet<Tag> = members.into_iter().map(ask).collect();
        if !asked.is_empty() {
            self.ranges.enter(&range, false);
        }
        if let Some(comparing) = &mut self.comparing {
            comparing.rounds.push_back(Round { range, asked, digests: BTreeMap::new() });
            if let Some(kept_back) = &mut comparing.kept_back {
                kept_back.asked = Some(self.now);
            }
        }
    }

    /// The longest beginning of `rest` to which nobody is writing, at most `bytes`, in whole grains.
    fn undisturbed(&self, rest: &Range<u64>, mut bytes: u64) -> Option<Range<u64>> {
        loop {
            let range = rest.start..rest.end.min(rest.start + bytes);
            if !self.ranges.conflicts(&range, false) {
                return Some(range);
            }
            if bytes <= GRAIN_BYTES {
                return None;
            }
            bytes = (bytes / 2).next_multiple_of(GRAIN_BYTES);
        }
    }

    /// A replica has sent a digest.
    pub(super) fn digest(&mut self, tag: Tag, digest: Digest, fx: &mut Vec<Effect>) {
        let Some(Asked { replica, purpose: Purpose::Digest | Purpose::Aside, .. }) = self.asked.get(&tag).copied()
        else {
            return;
        };
        self.asked.remove(&tag);
        self.digested(replica, tag, Some(digest), fx);
    }

    /// A digest has arrived, or will not.
    pub(super) fn digested(&mut self, replica: ReplicaId, tag: Tag, digest: Option<Digest>, fx: &mut Vec<Effect>) {
        let mut rounds = self.comparing.iter_mut().flat_map(|comparing| &mut comparing.rounds);
        let Some(round) = rounds.find(|round| round.asked.contains(&tag)) else { return };
        round.asked.remove(&tag);
        round.digests.extend(digest.map(|digest| (replica, digest)));
        if round.asked.is_empty() {
            self.freed = true;
            self.ranges.leave(&round.range, false);
        }
        let is_over = |round: &mut Round| round.asked.is_empty();
        while let Some(round) = self.comparing.as_mut().and_then(|comparing| comparing.rounds.pop_front_if(is_over)) {
            self.judge(round, fx);
        }
    }

    fn judge(&mut self, Round { range, mut digests, .. }: Round, fx: &mut Vec<Effect>) {
        // Ignore replicas that have left meanwhile.
        digests.retain(|id, _| self.is_sound(*id));
        let Some((authority, repair)) = self.comparing.as_ref().map(|it| (it.authority, it.repair)) else { return };
        let counts = digests.get(&authority).or(digests.values().next()).copied();
        let Some(counts) = counts else {
            return self.compared(range, Err(CompareError::NoDigest), None, fx);
        };
        let differs = digests.iter().filter(|(_, digest)| **digest != counts).map(|(id, _)| *id);
        let differs: BTreeSet<ReplicaId> = differs.collect();
        // Without the authority nobody knows which replica is wrong.
        if repair && digests.contains_key(&authority) {
            // Mark all of them first, so that no differing replica becomes the source of a copy.
            for id in &differs {
                if let Some(peer) = self.peers.get_mut(id) {
                    peer.lacks.insert(&range);
                }
            }
            // The extent becomes active there with the first copy, and settles after a flush.
            if !differs.is_empty() {
                self.heat.inherit(&Extents::touching(&range));
            }
            differs.iter().for_each(|id| self.copy_at_once(*id, &range, fx));
        }
        self.compared(range, Ok(differs), Some(counts), fx);
    }

    /// A piece is complete, or skipped.
    fn compared(
        &mut self,
        range: Range<u64>,
        outcome: Result<BTreeSet<ReplicaId>, CompareError>,
        digest: Option<Digest>,
        fx: &mut Vec<Effect>,
    ) {
        self.keep_nothing_back();
        let most = self.piece_bytes_max();
        if let Some(comparing) = &mut self.comparing {
            comparing.rest.start = range.end;
            comparing.since = self.now;
            (comparing.insists, comparing.kept_back_ms, comparing.kept_back_times) = (false, KEPT_BACK_MS, 0);
            comparing.piece_bytes = (comparing.piece_bytes * 2).min(most);
            if comparing.rest.is_empty() {
                self.comparing = None;
            }
        }
        fx.push(Effect::Compared { range, outcome, digest });
    }

    /// True if another member has answered and this one has not.
    pub(super) fn is_behind_with_a_digest(&self, tag: Tag) -> bool {
        let mut rounds = self.comparing.iter().flat_map(|comparing| &comparing.rounds);
        rounds.any(|round| round.asked.contains(&tag) && !round.digests.is_empty())
    }
}
