//! Pool incarnations: a directory may be added again as soon as its pool was removed. The old pool's cleanup may run
//! after that, and must leave the new pool alone.

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use super::pool_name_locks::PoolNameLocks;

/// The current incarnation of each directory that became a pool since this daemon started.
#[derive(Debug, Default)]
pub(super) struct PoolIncarnations {
    /// Never locked while storage is used, which may hang.
    counters: Mutex<HashMap<PathBuf, u64>>,
    /// Locks a directory while its marker changes.
    marker_locks: PoolNameLocks,
}

/// One use of a directory as a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PoolIncarnation {
    directory: PathBuf,
    number: u64,
}

impl PoolIncarnations {
    /// The current incarnation of the pool in `directory`. Blocks on storage.
    pub(super) fn current(&self, directory: &Path) -> PoolIncarnation {
        let directory = canonical(directory);
        let number = self.counters.lock().get(&directory).copied().unwrap_or_default();
        PoolIncarnation { directory, number }
    }

    /// Begins the next incarnation of `directory` if `mark` succeeds in marking it as a pool. Blocks on storage.
    pub(super) fn begin<T, E>(&self, directory: &Path, mark: impl FnOnce(&Path) -> Result<T, E>) -> Result<T, E> {
        let key = canonical(directory);
        let _marking = self.marker_locks.lock(&key.to_string_lossy());
        let marked = mark(directory)?;
        *self.counters.lock().entry(key).or_default() += 1;
        Ok(marked)
    }

    /// Calls `unmark` to delete a removed pool's marker, unless its directory has become a pool again. Blocks on
    /// storage.
    pub(super) fn end(&self, incarnation: &PoolIncarnation, unmark: impl FnOnce(&Path)) {
        let _marking = self.marker_locks.lock(&incarnation.directory.to_string_lossy());
        let now = self.counters.lock().get(&incarnation.directory).copied().unwrap_or_default();
        if now == incarnation.number {
            unmark(&incarnation.directory);
        }
    }
}

/// One path for each directory, whatever links lead there.
fn canonical(directory: &Path) -> PathBuf {
    fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned())
}
