//! Raft timeouts and log retention limits.

use std::time::Duration;

use pollux_state::{failure_detector::DOWN_AFTER_MS, limits::LOST_AFTER_MS};

/// The times that determine how fast a lost leader is noticed and replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTiming {
    /// The expected response time of a healthy node. The leader's heartbeat interval is 1.5 times this.
    pub heartbeat: Duration,
    /// Minimum election timeout.
    pub election_min: Duration,
    /// Maximum election timeout. It is also the leader lease: for this long after the last contact with the leader,
    /// nobody votes for another node.
    pub election_max: Duration,
    /// How long a voter may be unresponsive before a healthy node replaces it. Longer than a daemon restart; also the
    /// minimum delay between two replacements.
    pub voter_timeout: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self::DEFAULT
    }
}

// A leader that dies is replaced within its lease and one more election timeout. A node that reported to it until then
// has not been silent for long enough to count as down under the next one.
const _: () = assert!(DOWN_AFTER_MS as u128 > 2 * RaftTiming::DEFAULT.election_max.as_millis());
// And no host loses its guests because a leader died, whatever heartbeats were missed meanwhile.
const _: () = assert!(LOST_AFTER_MS as u128 > DOWN_AFTER_MS as u128 + 2 * RaftTiming::DEFAULT.election_max.as_millis());

impl RaftTiming {
    /// The times for real hosts.
    pub const DEFAULT: Self = Self {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(500),
        election_max: Duration::from_millis(1000),
        voter_timeout: Duration::from_secs(30),
    };

    /// Timeout for one of the leader's RPCs.
    pub(crate) fn rpc_timeout(&self) -> Duration {
        self.election_min * 4 / 5
    }

    /// How long a leader counts as alive after the last contact.
    pub(crate) fn lease(&self) -> Duration {
        self.election_max
    }
}

/// Log compaction thresholds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftLogRetention {
    /// Number of proposals after which a snapshot is taken. A snapshot costs as much as the state is large, and a
    /// restart as much as there are proposals after it.
    pub snapshot_after: u64,
    /// Number of entries that are kept behind a snapshot, for nodes that are slightly behind.
    pub entries_kept: u64,
}

impl Default for RaftLogRetention {
    fn default() -> Self {
        Self { snapshot_after: 20_000, entries_kept: 1_000 }
    }
}

/// Maximum time for one chunk of a snapshot, including its installation.
pub(crate) const SNAPSHOT_CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum number of entries that are removed from the log at once.
pub(crate) const PURGE_BATCH: u64 = 64;
