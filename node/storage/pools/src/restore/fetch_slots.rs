//! Limits the background fetches of all restores on a node, and thus their memory (safety rule 20).
//!
//! Each repository has its own slots: fetches from one that hangs keep theirs until they time out.
//!
//! A restore takes a slot for one fetch at a time, and slots are granted in the order of the requests. So restores take
//! turns, and none starves. A fetch for which a guest waits needs no slot.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use pollux_state::backup::RepositoryId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Background fetches from one repository at the same time, of up to 4 MiB each: eight volumes at full speed.
const SLOTS: usize = 32;

#[derive(Default)]
pub(crate) struct FetchSlots {
    by_repository: Mutex<HashMap<RepositoryId, Arc<Semaphore>>>,
    waiting: AtomicU64,
}

/// Counts a waiter until it is dropped.
struct Waiter<'a>(&'a AtomicU64);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl FetchSlots {
    pub(super) async fn acquire(&self, repository: RepositoryId) -> OwnedSemaphorePermit {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiter = Waiter(&self.waiting);
        self.slots_of(repository).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn slots_of(&self, repository: RepositoryId) -> Arc<Semaphore> {
        let mut by_repository = self.by_repository.lock();
        // Every holder and waiter has a reference, so this drops only unused semaphores.
        by_repository.retain(|_, slots| Arc::strong_count(slots) > 1);
        by_repository.entry(repository).or_insert_with(|| Arc::new(Semaphore::new(SLOTS))).clone()
    }

    /// The number of restores that wait for a slot.
    pub(super) fn waiting(&self) -> u64 {
        self.waiting.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn restores_wait_for_a_slot_in_order() {
        let slots = FetchSlots::default();
        let vault = RepositoryId(1);
        let mut taken: Vec<_> = (0..SLOTS).map(|_| slots.acquire(vault).now_or_never().expect("it is free")).collect();
        let mut first = Box::pin(slots.acquire(vault));
        let mut second = Box::pin(slots.acquire(vault));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert_eq!(slots.waiting(), 2);
        assert!(slots.acquire(RepositoryId(2)).now_or_never().is_some(), "other repositories are not affected");

        drop(taken.pop());
        assert!((&mut second).now_or_never().is_none(), "it must not overtake");
        assert!(first.now_or_never().is_some());
        drop(second);
        assert_eq!(slots.waiting(), 0);
    }
}
