//! Decides which links to one peer work. Pure; times are milliseconds.
//!
//! All links are probed together, in numbered rounds. A link has failed when another has answered several rounds more.
//! A peer that is dead or stalled answers on none, so it causes no failover.

use pollux_wire::links::LINKS_MAX;

/// A link is suspect if so many transmissions have had no response for so long. Then rounds follow each other quickly.
const UNANSWERED_MAX: u32 = 3;
const SUSPECT_AFTER_MS: u64 = 10;
/// Interval between rounds while a link is suspect, and otherwise.
const FAST_ROUND_MS: u64 = 15;
const IDLE_ROUND_MS: u64 = 1_000;
/// A peer that has been silent for this long is probably down, and is probed at the idle rate.
const SUSPECT_MS_MAX: u64 = 2_000;
/// The number of rounds by which a failed link is behind.
const FAILED_ROUNDS: u64 = 3;
/// Traffic returns to a link that lost probes once it has worked for this long. A failure is reported after the same
/// time.
const SETTLE_MS: u64 = 3_000;
/// The fallback order. The main link comes last, to keep bulk traffic away from consensus.
const FALLBACK: [u8; LINKS_MAX as usize] = [1, 2, 3, 0];

#[derive(Debug, Clone, Copy, Default)]
struct Path {
    /// Transmissions since anything last arrived on this link.
    unanswered: u32,
    /// The time at which `unanswered` reached its limit.
    silent_since: Option<u64>,
    /// The latest round whose probe came back on this link.
    answered_round: u64,
    /// The current failure, or the last one until the link has settled.
    failure: Option<Failure>,
    /// It skipped a round during that failure. If not, its probes only waited behind bulk traffic.
    lost_probes: bool,
}

#[derive(Debug, Clone, Copy)]
struct Failure {
    first_seen: u64,
    last_seen: u64,
}

impl Path {
    fn end_silence(&mut self) {
        self.unanswered = 0;
        self.silent_since = None;
    }

    fn note_failing(&mut self, now: u64) {
        let first_seen = self.failure.map_or(now, |failure| failure.first_seen);
        self.failure = Some(Failure { first_seen, last_seen: now });
        // A link that is known to have failed is no longer suspect, so it causes no fast rounds.
        self.end_silence();
    }

    fn note_working(&mut self, now: u64) {
        // A link whose probes were only late gets its traffic back at once. One that lost probes has to settle first.
        let failed_recently = self.failure.is_some_and(|failure| now.saturating_sub(failure.last_seen) < SETTLE_MS);
        let is_settling = self.lost_probes && failed_recently;
        if !is_settling {
            self.failure = None;
            self.lost_probes = false;
        }
    }

    fn has_lasting_failure(&self) -> bool {
        self.failure.is_some_and(|failure| failure.last_seen - failure.first_seen >= SETTLE_MS)
    }
}

/// The links that this node and one peer have in common.
#[derive(Debug, Clone)]
pub(super) struct PathHealth {
    /// By link number; `None` unless both nodes have that link.
    paths: [Option<Path>; LINKS_MAX as usize],
    /// The number of the latest round of probes.
    round: u64,
    /// The start of that round. `None` makes the next one due at once.
    round_at: Option<u64>,
    /// The time of the last echo on any link.
    answered_at: Option<u64>,
}

impl PathHealth {
    pub(super) fn new() -> Self {
        // Rounds do not start at 0, so that a link that has never answered is far enough behind to count as failed.
        Self { paths: Default::default(), round: FAILED_ROUNDS, round_at: None, answered_at: None }
    }

    /// Sets the common links. A new one counts as failed until it has answered.
    pub(super) fn set_links(&mut self, is_common: impl Fn(u8) -> bool) {
        for (path, link) in self.paths.iter_mut().zip(0..) {
            if !is_common(link) {
                *path = None;
            } else if path.is_none() {
                *path = Some(Path::default());
            }
        }
        self.round_at = None;
    }

    pub(super) fn links(&self) -> impl Iterator<Item = u8> {
        (0..LINKS_MAX).filter(|link| self.path(*link).is_some())
    }

    /// With a single link there is nothing to fail over to, and so nothing to watch.
    fn has_several_links(&self) -> bool {
        self.links().nth(1).is_some()
    }

    fn path(&self, link: u8) -> Option<&Path> {
        self.paths.get(usize::from(link))?.as_ref()
    }

    fn path_mut(&mut self, link: u8) -> Option<&mut Path> {
        self.paths.get_mut(usize::from(link))?.as_mut()
    }

    /// Records a transmission. True if the link may become suspect, so that [`Self::tick`] is needed soon.
    pub(super) fn on_sent(&mut self, link: u8, now: u64) -> bool {
        if !self.has_several_links() {
            return false;
        }
        let Some(path) = self.path_mut(link) else { return false };

        path.unanswered = path.unanswered.saturating_add(1);
        let fell_silent = path.unanswered == UNANSWERED_MAX;
        if fell_silent {
            path.silent_since = Some(now);
        }
        fell_silent
    }

    pub(super) fn on_received(&mut self, link: u8) {
        if let Some(path) = self.path_mut(link) {
            path.end_silence();
        }
    }

    pub(super) fn on_echo(&mut self, link: u8, round: u64, now: u64) {
        // Probes are not authenticated. An echo of a round that was never sent would make all other links look failed.
        if round > self.round {
            return;
        }
        let Some(path) = self.path_mut(link) else { return };
        if round <= path.answered_round {
            return;
        }

        // The first probes of a new link are lost because the peer is not listening yet, which is no sign of flapping.
        let is_first_answer = path.answered_round == 0;
        let skipped_a_round = round > path.answered_round + 1;
        if skipped_a_round && !is_first_answer {
            path.lost_probes = true;
        }
        path.answered_round = round;
        path.end_silence();
        self.answered_at = Some(now);
    }

    /// Links are compared with each other, not with the clock, so a peer that falls silent on all fails none.
    fn has_failed(&self, path: &Path) -> bool {
        self.paths.iter().flatten().any(|other| other.answered_round >= path.answered_round + FAILED_ROUNDS)
    }

    pub(super) fn is_suspect(&self, link: u8, now: u64) -> bool {
        let Some(silent_since) = self.path(link).and_then(|path| path.silent_since) else { return false };
        let silent_ms = now.saturating_sub(silent_since);
        (SUSPECT_AFTER_MS..SUSPECT_MS_MAX).contains(&silent_ms)
    }

    /// True while [`Self::tick`] is needed every few milliseconds.
    pub(super) fn is_alert(&self, now: u64) -> bool {
        self.paths
            .iter()
            .flatten()
            .filter_map(|path| path.silent_since)
            .any(|since| now.saturating_sub(since) < SUSPECT_MS_MAX)
    }

    /// The number of the round of probes to send now, if one is due.
    pub(super) fn tick(&mut self, now: u64) -> Option<u64> {
        if !self.has_several_links() {
            return None;
        }
        self.update_failures(now);

        let any_suspect = self.links().any(|link| self.is_suspect(link, now));
        let interval = if any_suspect { FAST_ROUND_MS } else { IDLE_ROUND_MS };
        let is_due = self.round_at.is_none_or(|round_at| now.saturating_sub(round_at) >= interval);
        if !is_due {
            return None;
        }
        self.round += 1;
        self.round_at = Some(now);
        Some(self.round)
    }

    fn update_failures(&mut self, now: u64) {
        for link in 0..LINKS_MAX {
            let has_failed = self.path(link).is_some_and(|path| self.has_failed(path));
            let Some(path) = self.path_mut(link) else { continue };
            if has_failed {
                path.note_failing(now);
            } else {
                path.note_working(now);
            }
        }
    }

    /// The best link for a connection with this home, other than `except`.
    pub(super) fn route(&self, home: u8, except: Option<u8>) -> Option<u8> {
        let candidates =
            FALLBACK.into_iter().filter(|link| Some(*link) != except).filter_map(|link| Some((link, self.path(link)?)));
        // A link that works is best, then one that has settled, then the home link. The fallback order breaks ties.
        let (best, _) = candidates.min_by_key(|(link, path)| {
            let is_unsettled = path.failure.is_some();
            (self.has_failed(path), is_unsettled, *link != home)
        })?;
        Some(best)
    }

    /// True if the peer has answered recently, which shows that it knows this node's links.
    pub(super) fn responds(&self, now: u64) -> bool {
        self.answered_at.is_some_and(|at| now.saturating_sub(at) < FAILED_ROUNDS * IDLE_ROUND_MS)
    }

    /// The links that have been failing for a while, although the peer responds on another.
    pub(super) fn failed_links(&self, now: u64) -> impl Iterator<Item = u8> {
        self.links().filter(move |link| self.responds(now) && self.path(*link).is_some_and(Path::has_lasting_failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Peer {
        health: PathHealth,
        now: u64,
    }

    impl Peer {
        fn new() -> Self {
            let mut peer = Self { health: PathHealth::new(), now: 0 };
            peer.health.set_links(|link| link < 3);
            peer.run(2_000, &[0, 1, 2], None);
            peer
        }

        /// Runs for `ms` while these links work, with traffic on a connection of this home. Returns the number of
        /// rounds.
        fn run(&mut self, ms: u64, working: &[u8], home: Option<u8>) -> usize {
            let mut rounds = 0;
            for _ in 0..ms {
                self.now += 1;
                if let Some(link) = home.and_then(|home| self.health.route(home, None)) {
                    self.health.on_sent(link, self.now);
                    if working.contains(&link) {
                        self.health.on_received(link);
                    }
                }
                if let Some(round) = self.health.tick(self.now) {
                    rounds += 1;
                    for &link in working {
                        self.health.on_echo(link, round, self.now);
                    }
                }
            }
            rounds
        }

        fn route(&self, home: u8) -> u8 {
            self.health.route(home, None).unwrap()
        }
    }

    #[test]
    fn traffic_leaves_a_failed_link_quickly_and_returns_slowly() {
        let mut peer = Peer::new();
        assert_eq!(peer.run(5_000, &[0, 1, 2], Some(1)), 5, "traffic causes no probes");
        peer.run(50, &[0, 2], Some(1));
        assert_eq!([0, 1, 2].map(|home| peer.route(home)), [0, 2, 2]);
        peer.run(2_000, &[0, 1, 2], Some(1));
        assert_eq!(peer.route(1), 2);
        peer.run(50, &[1], Some(1));
        peer.run(50, &[1], Some(1));
        assert_eq!(peer.route(1), 1, "a link that has only just returned is better than none");
    }

    #[test]
    fn traffic_returns_at_once_to_a_link_whose_probes_were_only_late() {
        let mut peer = Peer::new();
        peer.run(4_000, &[0, 1, 2], None);
        let answered = peer.health.round;
        peer.run(50, &[0, 2], Some(1));
        assert_eq!(peer.route(1), 2);
        (answered + 1..=peer.health.round).for_each(|round| peer.health.on_echo(1, round, peer.now));
        peer.run(1, &[0, 1, 2], None);
        assert_eq!(peer.route(1), 1);
    }

    #[test]
    fn new_link_is_used_from_its_first_answer() {
        let mut peer = Peer::new();
        peer.health.set_links(|_| true);
        peer.run(500, &[0, 1, 2], None);
        assert_eq!(peer.route(3), 1);
        peer.run(1_000, &[0, 1, 2, 3], None);
        assert_eq!(peer.route(3), 3);
    }

    #[test]
    fn silent_peer_causes_no_failover() {
        let mut peer = Peer::new();
        peer.run(3_000, &[], Some(1));
        assert_eq!(peer.run(10_000, &[], Some(1)), 10);
        assert_eq!((peer.route(1), peer.health.responds(peer.now)), (1, false));
    }

    #[test]
    fn failed_idle_link_is_reported_until_it_has_settled() {
        let mut peer = Peer::new();
        peer.run(7_000, &[0, 1], None);
        assert_eq!(Vec::from_iter(peer.health.failed_links(peer.now)), [2]);
        peer.health.on_echo(2, u64::MAX, peer.now);
        assert_eq!(peer.route(2), 1, "a forged echo counts for nothing");
        peer.run(5_000, &[0, 1, 2], None);
        assert_eq!((peer.health.failed_links(peer.now).count(), peer.route(2)), (0, 2));
    }
}
