//! The number of streams that a peer may have open on one connection.
//!
//! quinn keeps a record for every stream that a peer is allowed to open, used or not, and reuses these records in turn.
//! Each keeps the largest reassembly queue that it ever had, which is hundreds of KiB after a copy. So the allowance
//! starts small and grows with use.

use pollux_wire::limits::{CALLS_PER_CONNECTION_MAX, SESSIONS_PER_CONNECTION_MAX};

/// The allowance of a new connection.
pub(crate) const INITIAL: usize = 16;
/// The least allowance of a connection with calls. They end too soon for the number of open streams to show the demand.
const WITH_CALLS: usize = 2 * CALLS_PER_CONNECTION_MAX;
/// Twice what calls and sessions may use: a peer at the limit still gets a stream, and on it the reason for a refusal.
const MAX: usize = 2 * (CALLS_PER_CONNECTION_MAX + SESSIONS_PER_CONNECTION_MAX);

/// The current allowance of one connection. It never shrinks.
#[derive(Debug)]
pub(crate) struct StreamAllowance {
    streams: usize,
    connection: quinn::Connection,
}

impl StreamAllowance {
    pub(crate) fn new(connection: quinn::Connection) -> Self {
        Self { streams: INITIAL, connection }
    }

    /// Doubles the allowance once half of it is in use, so that the peer's next streams need not wait for that.
    pub(crate) fn grow_for(&mut self, open_streams: usize) {
        if open_streams >= self.streams / 2 {
            self.grow_to(MAX.min(2 * self.streams));
        }
    }

    pub(crate) fn grow_for_calls(&mut self) {
        self.grow_to(WITH_CALLS);
    }

    fn grow_to(&mut self, streams: usize) {
        if streams > self.streams {
            self.streams = streams;
            self.connection.set_max_concurrent_bi_streams(u32::try_from(streams).unwrap_or(u32::MAX).into());
        }
    }
}
