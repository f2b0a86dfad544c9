//! Frees the space of data that no backup needs.
//!
//! Packs first leave the index, and a later prune deletes them if they are still unneeded. So a running restore keeps
//! its packs, and a prune that acts after its lock has expired destroys nothing: the next one brings them back.
//!
//! A prune must write a lock and a new index before it can delete anything. In a directory, a file holds space for
//! that.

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
    /// The packs that were deleted; for an immediate prune, less those that it wrote. With object lock they take space
    /// until that expires.
    pub deleted_bytes: u64,
    /// The unneeded packs that a later prune deletes. After an immediate one, the unneeded data in packs that stay.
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
        let delay = rustic_core::jiff::Span::try_from(deletion_delay).map_err(RepositoryError::encoding)?;
        self.prune_with(PruneOptions::default().keep_delete(delay))
    }

    /// Like [`Self::prune`], but deletes all unneeded data at once, however many packs it has to rewrite. A running
    /// restore may have to open its backup again.
    ///
    /// # Errors
    /// As for [`Self::prune`].
    pub fn prune_now(&self) -> Result<PruneReport, RepositoryError> {
        let options = PruneOptions::default()
            .keep_delete(rustic_core::jiff::Span::new())
            .instant_delete(true)
            .max_unused(LimitOption::Percentage(0))
            .max_repack(LimitOption::Unlimited);
        let mut total = self.prune_with(options.clone())?;

        // While space is short, each pass frees the room for the next one to rewrite packs that are partly needed.
        let mut last_freed = total.deleted_bytes;
        while last_freed > 0 && total.pending_bytes > 0 {
            let pass = self.prune_with(options.clone())?;
            last_freed = pass.deleted_bytes;
            total = PruneReport { deleted_bytes: total.deleted_bytes + last_freed, ..pass };
        }
        Ok(total)
    }

    fn prune_with(&self, options: PruneOptions) -> Result<PruneReport, RepositoryError> {
        // On a full file system even the lock needs the reserve. It is set aside again whether or not the prune works.
        self.store.release_reserve()?;
        let pruned = self.prune_under_lock(options);
        self.keep_reserve();

        let report = pruned?;
        self.store.collect_garbage()?;
        Ok(report)
    }

    fn prune_under_lock(&self, mut options: PruneOptions) -> Result<PruneReport, RepositoryError> {
        let lock = self.lock(LockMode::Exclusive)?;
        // The cache only saves requests, so a prune goes on without one.
        let tree_cache = self.cache.as_ref().and_then(|cache| tempfile::tempdir_in(cache).ok());
        let rustic = self.rustic_with_tree_cache(Some(&lock), tree_cache.as_ref().map(tempfile::TempDir::path))?;

        let stored_before = self.pack_sizes()?;
        self.forget_deleted_packs(&lock, &stored_before)?;
        if let Some(room) = self.room_for_repacking()? {
            // By default a prune rewrites up to a tenth of the repository.
            let usual = if options.instant_delete { u64::MAX } else { stored_before.values().sum::<u64>() / 10 };
            options.max_repack = LimitOption::Size(ByteSize::b(room.min(usual)));
        }

        let plan = rustic.prune_plan(&options)?;
        let sizes = plan.stats.size_sum();
        let marked_bytes = sizes.remove + sizes.repack + plan.stats.size_unref + plan.stats.size_to_delete.keep;
        let left_in_shared_packs = sizes.unused_after_prune();
        rustic.prune(&options, plan)?;

        let stored = self.pack_sizes()?;
        if options.instant_delete {
            // The user waits for space, and rewritten packs take some of it back.
            let bytes_before: u64 = stored_before.values().sum();
            let bytes_after: u64 = stored.values().sum();
            let deleted_bytes = bytes_before.saturating_sub(bytes_after);
            return Ok(PruneReport { used_bytes: sizes.used, deleted_bytes, pending_bytes: left_in_shared_packs });
        }
        let deleted = stored_before.iter().filter(|(id, _)| !stored.contains_key(id));
        let deleted_bytes = deleted.map(|(_, bytes)| bytes).sum();
        Ok(PruneReport { used_bytes: sizes.used, deleted_bytes, pending_bytes: marked_bytes })
    }

    pub(crate) fn pack_sizes(&self) -> Result<HashMap<Id, u64>, RepositoryError> {
        Ok(list_files(&*self.store, FileType::Pack)?.into_iter().collect())
    }

    /// The bytes that a prune may rewrite while the old packs stay. `None`: the storage has no known size.
    fn room_for_repacking(&self) -> Result<Option<u64>, RepositoryError> {
        let Some(space) = self.store.space()? else { return Ok(None) };
        Ok(Some(space.free.saturating_sub(self.reserve_bytes()?) / 2))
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
