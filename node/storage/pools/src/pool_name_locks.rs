//! Locks for mounting, opening and unmounting pools, by name. Two devices may be pools of the same name one after the
//! other, and the first may still hang in `mount(2)` when the second is to be mounted.

use std::{collections::HashMap, time::SystemTime};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The locked names, each with the time at which it was locked.
#[derive(Debug, Default)]
pub(super) struct PoolNameLocks {
    locked: Mutex<HashMap<String, SystemTime>>,
    released: Condvar,
}

/// A locked name. Dropping it unlocks the name.
#[derive(Debug)]
pub(super) struct PoolNameLockGuard<'a> {
    locks: &'a PoolNameLocks,
    name: String,
}

impl PoolNameLocks {
    fn locked(&self) -> MutexGuard<'_, HashMap<String, SystemTime>> {
        self.locked.lock()
    }

    /// Locks a name. Waits until it is free, which may take for ever.
    pub(super) fn lock(&self, name: &str) -> PoolNameLockGuard<'_> {
        let mut locked = self.locked();
        while locked.contains_key(name) {
            self.released.wait(&mut locked);
        }
        locked.insert(name.to_owned(), SystemTime::now());
        PoolNameLockGuard { locks: self, name: name.to_owned() }
    }

    /// Locks a name without waiting. If it is not free, returns the time at which it was locked.
    pub(super) fn try_lock(&self, name: &str) -> Result<PoolNameLockGuard<'_>, SystemTime> {
        let mut locked = self.locked();
        if let Some(since) = locked.get(name) {
            return Err(*since);
        }
        locked.insert(name.to_owned(), SystemTime::now());
        Ok(PoolNameLockGuard { locks: self, name: name.to_owned() })
    }
}

impl PoolNameLockGuard<'_> {
    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for PoolNameLockGuard<'_> {
    fn drop(&mut self) {
        self.locks.locked().remove(&self.name);
        self.locks.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use super::*;

    #[test]
    fn locks_are_exclusive_per_name() {
        let (locks, inside) = (Arc::new(PoolNameLocks::default()), Arc::new(AtomicU32::new(0)));
        let first = locks.lock("fast");
        assert!(locks.try_lock("fast").is_err(), "it is locked");
        drop(locks.lock("slow"));
        drop(locks.try_lock("slow").expect("it is free"));

        let waiting: Vec<_> = (0..4)
            .map(|_| {
                let (locks, inside) = (Arc::clone(&locks), Arc::clone(&inside));
                std::thread::spawn(move || {
                    let _guard = locks.lock("fast");
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two threads hold the lock");
                    std::thread::yield_now();
                    inside.fetch_sub(1, Ordering::SeqCst);
                })
            })
            .collect();
        assert!(locks.try_lock("fast").is_err());
        drop(first);
        for thread in waiting {
            thread.join().expect("the lock was exclusive");
        }
        assert!(locks.locked().is_empty(), "nothing is left of it");
    }
}
