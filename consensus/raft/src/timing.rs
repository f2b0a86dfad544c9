//! Times and sizes of the consensus layer.

use std::time::Duration;

use pollux_state::{detector::DOWN_AFTER_MS, limits::LOST_AFTER_MS};

/// The times that determine how fast a lost leader is noticed and replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Time in which a healthy node answers a message. A leader sends two heartbeats in three times that.
    pub heartbeat: Duration,
    /// Minimum time ...
    pub election_min: Duration,
    /// ... and maximum time that a node waits before it stands for election. The maximum is also the leader's lease:
    /// for this long after its last sign of life nobody votes for another node.
    pub election_max: Duration,
    /// Silence after which a voter loses its vote to a healthy node. Longer than a restart of the daemon; also the
    /// minimum delay between two such replacements.
    pub voter_patience: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self::USUAL
    }
}

// A leader that dies is replaced within its lease and one more election timeout. A node that reported to it until then
// has not been silent for long enough to count as down under the next one.
const _: () = assert!(DOWN_AFTER_MS as u128 > 2 * Timing::USUAL.election_max.as_millis());
// And no host loses its guests because a leader died, whatever heartbeats were missed meanwhile.
const _: () = assert!(LOST_AFTER_MS as u128 > DOWN_AFTER_MS as u128 + 2 * Timing::USUAL.election_max.as_millis());

impl Timing {
    /// The times for real hosts.
    pub const USUAL: Self = Self {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(500),
        election_max: Duration::from_millis(1000),
        voter_patience: Duration::from_secs(30),
    };

    /// Time limit for the answer to one message of the leader.
    pub(crate) fn answer(&self) -> Duration {
        self.election_min * 4 / 5
    }

    /// Time for which a leader counts as heard after its last sign of life.
    pub(crate) fn lease(&self) -> Duration {
        self.election_max
    }
}

/// The thresholds for cutting the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Number of entries after which a snapshot is taken. A node that is further behind gets the snapshot instead of
    /// the entries.
    pub snapshot_after: u64,
    /// Number of entries that are kept behind a snapshot, for nodes that are slightly behind.
    pub entries_kept: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self { snapshot_after: 5_000, entries_kept: 1_000 }
    }
}

/// Maximum time for one chunk of a snapshot, including its installation.
pub(crate) const SNAPSHOT_PIECE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum number of entries that are removed from the log at once.
pub(crate) const PURGE_BATCH: u64 = 64;
