//! Frees the space of data that no backup needs.
//!
//! Packs first leave the index, and a later prune deletes them if they are still unneeded. So a running restore keeps
//! its packs, and a prune that acts after its lock has expired destroys nothing: the next one brings them back.
//!
//! A prune must write a lock and a new index before it can delete anything. In a directory, a file holds space for that.

use std::{collections::HashMap, time::Duration};

use bytesize::ByteSize;
use rustic_core::{FileType, Id, LimitOption, PruneOptions};

use crate::{error::RepositoryError, lock::LockMode, repository::Repository, rustic_backend::list_files};

/// The reserve for a prune besides that for its index, in bytes.
const RESERVE_BYTES_MIN: u64 = 128 << 10;

/// The usual time between a pack's removal from the index and its deletion. A daily prune finds it elapsed.
pub const DELETION_DELAY: Duration = Duration::from_secs(23 * 3600);

/// The result of a prune, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PruneReport {
    /// The data that backups need.
    pub used_bytes: u64,
    /// The packs that were deleted. With object lock they take space until that expires.
    pub deleted_bytes: u64,
    /// The unneeded packs that a later prune deletes.
    pub pending_bytes: u64,
}

impl Repository {
    /// Removes unneeded packs from the index, rewrites some that are partly needed, and deletes those that were removed
    /// at least `deletion_delay` ago. Backups cannot begin meanwhile.
    ///
    /// # Errors
    /// [`RepositoryError::Locked`], or a failure of the storage. [`RepositoryError::Inconsistent`] if a backup lacks
    /// data; nothing is removed until that backup is repaired or deleted.
    pub fn prune(&self, deletion_delay: Duration) -> Result<PruneReport, RepositoryError> {
        let delay = jiff::Span::try_from(deletion_delay).map_err(RepositoryError::encoding)?;
        self.prune_with(PruneOptions::default().keep_delete(delay))
    }

    /// Like [`Self::prune`], but deletes unneeded packs at once. A running restore may have to open its backup again.
    ///
    /// # Errors
    /// As for [`Self::prune`].
    pub fn prune_now(&self) -> Result<PruneReport, RepositoryError> {
        let options = PruneOptions::default().keep_delete(jiff::Span::new()).instant_delete(true);
        let was_short_of_space = self.repack_limit()?.is_some();
        let first = self.prune_with(options.clone())?;
        if !was_short_of_space {
            return Ok(first);
        }

        // The space that this has freed lets it rewrite more of the packs that are partly needed.
        let second = self.prune_with(options)?;
        Ok(PruneReport { deleted_bytes: first.deleted_bytes + second.deleted_bytes, ..second })
    }

    fn prune_with(&self, options: PruneOptions) -> Result<PruneReport, RepositoryError> {
        self.store.release_reserve()?;
        let pruned = self.prune_under_lock(options);
        self.keep_reserve();

        let report = pruned?;
        self.store.collect_garbage()?;
        Ok(report)
    }

    fn prune_under_lock(&self, mut options: PruneOptions) -> Result<PruneReport, RepositoryError> {
        let lock = self.lock(LockMode::Exclusive)?;
        let trees = self.cache.as_ref().and_then(|cache| tempfile::tempdir_in(cache).ok());
        let rustic = self.rustic_with_tree_cache(Some(&lock), trees.as_ref().map(tempfile::TempDir::path))?;
        if let Some(bytes) = self.repack_limit()? {
            options.max_repack = LimitOption::Size(ByteSize::b(bytes));
        }

        let plan = rustic.prune_plan(&options)?;
        let sizes = plan.stats.size_sum();
        let unneeded_bytes = sizes.remove + sizes.repack + plan.stats.size_unref + plan.stats.size_to_delete.keep;

        let mut deleted: HashMap<Id, u64> = list_files(&*self.store, FileType::Pack)?.into_iter().collect();
        rustic.prune(&options, plan)?;
        for id in self.file_ids(FileType::Pack)? {
            deleted.remove(&id);
        }

        let deleted_bytes = deleted.values().sum();
        let pending_bytes = if options.instant_delete { 0 } else { unneeded_bytes };
        Ok(PruneReport { used_bytes: sizes.used, deleted_bytes, pending_bytes })
    }

    /// The bytes that a prune may rewrite if space is short. By default it rewrites up to a tenth of the repository,
    /// and the old packs stay meanwhile.
    fn repack_limit(&self) -> Result<Option<u64>, RepositoryError> {
        let Some(space) = self.store.space()? else { return Ok(None) };
        let limit = space.free.saturating_sub(self.reserve_bytes()?) / 2;
        Ok((limit < space.total / 10).then_some(limit))
    }

    /// A rewritten index is larger than the old one: it has times, and lists the replaced packs, too.
    fn reserve_bytes(&self) -> Result<u64, RepositoryError> {
        let index_bytes: u64 = list_files(&*self.store, FileType::Index)?.iter().map(|(_, bytes)| bytes).sum();
        Ok(RESERVE_BYTES_MIN + 2 * index_bytes)
    }

    /// Sets aside the space that a prune needs. No operation fails for the lack of it.
    pub(crate) fn keep_reserve(&self) {
        let kept = self.reserve_bytes().and_then(|bytes| Ok(self.store.keep_reserve(bytes)?));
        if let Err(error) = kept {
            tracing::warn!(%error, "cannot reserve space for pruning the repository");
        }
    }
}
