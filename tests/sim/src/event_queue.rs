//! Pending events, ordered by simulated time. Ties are broken randomly.

use std::collections::BTreeMap;

/// Events by due time, tie-breaker and order of insertion.
pub(crate) struct EventQueue<T> {
    events: BTreeMap<(u64, u64, u64), T>,
    pushed: u64,
}

impl<T> EventQueue<T> {
    pub(crate) fn new() -> Self {
        Self { events: BTreeMap::new(), pushed: 0 }
    }

    /// `tie` orders events that are due at the same time.
    pub(crate) fn push(&mut self, at: u64, tie: u64, event: T) {
        self.pushed += 1;
        self.events.insert((at, tie, self.pushed), event);
    }

    pub(crate) fn pop(&mut self) -> Option<(u64, T)> {
        self.events.pop_first().map(|((at, ..), event)| (at, event))
    }
}
