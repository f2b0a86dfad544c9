//! The number of streams that a peer may have open on one connection.
//!
//! quinn keeps a record for every stream that a peer is allowed to open, used or not. The most that two hosts can need
//! would cost megabytes on each of a node's hundreds of connections, so the allowance starts small and grows with use.

use pollux_wire::limits::{CALLS_PER_CONNECTION_MAX, SESSIONS_PER_CONNECTION_MAX};

/// The allowance of a new connection.
pub(crate) const INITIAL: usize = 2 * CALLS_PER_CONNECTION_MAX;
/// Twice what calls and sessions may use: a peer at the limit still gets a stream, and on it the reason for a refusal.
const MAX: usize = 2 * (CALLS_PER_CONNECTION_MAX + SESSIONS_PER_CONNECTION_MAX);

/// The current allowance of one connection. It never shrinks.
#[derive(Debug)]
pub(crate) struct StreamAllowance {
    streams: usize,
}

impl StreamAllowance {
    pub(crate) fn new() -> Self {
        Self { streams: INITIAL }
    }

    /// Doubles the allowance once half of it is in use, so that the peer's next streams need not wait for that.
    pub(crate) fn grow_for(&mut self, open_streams: usize, connection: &quinn::Connection) {
        if open_streams < self.streams / 2 || self.streams == MAX {
            return;
        }
        self.streams = MAX.min(2 * self.streams);
        connection.set_max_concurrent_bi_streams(u32::try_from(self.streams).unwrap_or(u32::MAX).into());
    }
}
