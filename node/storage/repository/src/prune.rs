//! Frees the space of data that no backup needs.
//!
//! Packs first leave the index, and a later prune deletes them if they are still unneeded. So a running restore keeps
//! its packs, and a prune that acts after its lock has expired destroys nothing: the next one brings them back.

use std::time::Duration;

use bytesize::ByteSize;
use rustic_core::{LimitOption, PruneOptions};

use crate::{error::RepositoryError, lock::LockMode, repository::Repository};

/// The usual time between a pack's removal from the index and its deletion. A daily prune finds it elapsed.
pub const DELETION_DELAY: Duration = Duration::from_secs(23 * 3600);

/// The result of a prune, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PruneReport {
    /// The data that backups need.
    pub used_bytes: u64,
    /// The packs that were deleted. With object lock they take space until that expires.
    pub deleted_bytes: u64,
}

impl Repository {
    /// Removes unneeded packs from the index, rewrites some that are partly needed, and deletes those that were removed
    /// at least `deletion_delay` ago. Backups cannot begin meanwhile.
    ///
    /// # Errors
    /// [`RepositoryError::Locked`], or a failure of the storage. [`RepositoryError::Inconsistent`] if a backup lacks
    /// data; nothing is removed until that backup is repaired or deleted.
    pub fn prune(&self, deletion_delay: Duration) -> Result<PruneReport, RepositoryError> {
        let lock = self.lock(LockMode::Exclusive)?;
        let trees = self.cache.as_ref().and_then(|cache| tempfile::tempdir_in(cache).ok());
        let rustic = self.rustic_with_tree_cache(Some(&lock), trees.as_ref().map(tempfile::TempDir::path))?;
        let delay = jiff::Span::try_from(deletion_delay).map_err(RepositoryError::encoding)?;
        let mut options = PruneOptions::default().keep_delete(delay);
        // By default it rewrites up to a tenth of the repository, and the old packs stay meanwhile.
        if let Some(space) = self.store.space()?.filter(|space| space.free / 2 < space.total / 10) {
            options.max_repack = LimitOption::Size(ByteSize::b(space.free / 2));
        }
        let plan = rustic.prune_plan(&options)?;
        let report =
            PruneReport { used_bytes: plan.stats.size_sum().used, deleted_bytes: plan.stats.size_to_delete.remove };
        rustic.prune(&options, plan)?;
        drop(lock);
        self.store.collect_garbage()?;
        Ok(report)
    }
}
