//! Pending events, ordered by simulated time. Ties are broken randomly.

use std::{cmp::Ordering, collections::BinaryHeap};

/// A min-heap of events by due time.
pub(crate) struct EventQueue<T> {
    heap: BinaryHeap<QueuedSimEvent<T>>,
    entries: u64,
}

struct QueuedSimEvent<T> {
    key: (u64, u64, u64),
    event: T,
}

impl<T> EventQueue<T> {
    pub(crate) fn new() -> Self {
        Self { heap: BinaryHeap::new(), entries: 0 }
    }

    /// `tie` decides among things due at the same time.
    pub(crate) fn push(&mut self, at: u64, tie: u64, event: T) {
        self.entries += 1;
        self.heap.push(QueuedSimEvent { key: (at, tie, self.entries), event });
    }

    pub(crate) fn pop(&mut self) -> Option<(u64, T)> {
        self.heap.pop().map(|entry| (entry.key.0, entry.event))
    }
}

impl<T> PartialEq for QueuedSimEvent<T> {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl<T> Eq for QueuedSimEvent<T> {}

impl<T> PartialOrd for QueuedSimEvent<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for QueuedSimEvent<T> {
    /// Reversed, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> Ordering {
        other.key.cmp(&self.key)
    }
}
