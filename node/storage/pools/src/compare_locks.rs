//! Per-volume locks for replica comparisons. Only one may run at a time, because a new comparison replaces the mirror's
//! current one.

use std::{collections::HashMap, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use pollux_state::id::VolumeId;
use tokio::sync::OwnedMutexGuard;

/// The purpose of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ComparePurpose {
    /// A storage migration, which keeps the old replica until the comparison is done.
    Migration,
    /// A user's request.
    Verify,
    /// The slow background scrub, which stops after each small part.
    Scrub,
}

/// One fair lock per volume, with the purpose of its holder.
#[derive(Debug, Default)]
pub(super) struct CompareLocks(Mutex<HashMap<VolumeId, Arc<CompareSlot>>>);

#[derive(Debug, Default)]
struct CompareSlot {
    mutex: Arc<tokio::sync::Mutex<()>>,
    holder: Mutex<Option<ComparePurpose>>,
}

/// A held lock, released on drop.
#[derive(Debug)]
pub(super) struct CompareGuard {
    slot: Arc<CompareSlot>,
    _guard: OwnedMutexGuard<()>,
}

impl CompareLocks {
    /// Takes the lock if it is free. Otherwise returns the holder's purpose.
    pub(super) fn try_lock(&self, volume: VolumeId, purpose: ComparePurpose) -> Result<CompareGuard, ComparePurpose> {
        let slot = self.slot(volume);
        match Arc::clone(&slot.mutex).try_lock_owned() {
            Ok(guard) => Ok(CompareGuard::new(slot, guard, purpose)),
            // No purpose is recorded while the lock changes hands. Any value will do then.
            Err(_) => Err(slot.holder().unwrap_or(ComparePurpose::Scrub)),
        }
    }

    /// Waits for the lock, in call order.
    pub(super) async fn lock(&self, volume: VolumeId, purpose: ComparePurpose) -> CompareGuard {
        let slot = self.slot(volume);
        let guard = Arc::clone(&slot.mutex).lock_owned().await;
        CompareGuard::new(slot, guard, purpose)
    }

    fn slot(&self, volume: VolumeId) -> Arc<CompareSlot> {
        let mut slots = self.0.lock();
        // Drop locks without a holder or waiter.
        slots.retain(|id, slot| *id == volume || Arc::strong_count(slot) > 1);
        Arc::clone(slots.entry(volume).or_default())
    }
}

impl CompareSlot {
    fn holder(&self) -> MutexGuard<'_, Option<ComparePurpose>> {
        self.holder.lock()
    }
}

impl CompareGuard {
    fn new(slot: Arc<CompareSlot>, guard: OwnedMutexGuard<()>, purpose: ComparePurpose) -> Self {
        *slot.holder() = Some(purpose);
        Self { slot, _guard: guard }
    }
}

impl Drop for CompareGuard {
    fn drop(&mut self) {
        // This happens before the lock is released.
        *self.slot.holder() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V: VolumeId = VolumeId(1);

    #[tokio::test]
    async fn lock_is_exclusive_and_passes_to_the_waiter() {
        let locks = CompareLocks::default();
        let scrub = locks.try_lock(V, ComparePurpose::Scrub).expect("nobody compares");
        assert_eq!(locks.try_lock(V, ComparePurpose::Verify).err(), Some(ComparePurpose::Scrub));
        assert!(locks.try_lock(VolumeId(2), ComparePurpose::Verify).is_ok(), "other volumes are independent");

        let (taken, ()) = tokio::join!(locks.lock(V, ComparePurpose::Migration), async {
            tokio::task::yield_now().await;
            drop(scrub);
        });
        assert_eq!(locks.try_lock(V, ComparePurpose::Scrub).err(), Some(ComparePurpose::Migration));
        drop(taken);
        assert!(locks.try_lock(V, ComparePurpose::Scrub).is_ok());
    }

    #[test]
    fn unused_locks_are_pruned() {
        let locks = CompareLocks::default();
        for number in 1..100 {
            drop(locks.try_lock(VolumeId(number), ComparePurpose::Scrub));
        }
        assert_eq!(locks.0.lock().len(), 1);
    }
}
