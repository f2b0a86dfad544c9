//! Local copies of index and snapshot files. Unlike in `rustic_core`'s cache, each is checked against its hash, so a
//! copy that a power cut has torn does no harm. A failure here only costs a download.

use std::{
    collections::HashSet,
    fs, io,
    path::{Path, PathBuf},
};

use rustic_core::{FileType, Id};

use crate::blob_codec::content_id;

/// The copies of the files of one kind.
pub(crate) struct FileCache(PathBuf);

impl FileCache {
    /// `None`: such files are not cached.
    pub(crate) fn of(root: Option<&Path>, kind: FileType) -> Option<Self> {
        root.filter(|_| matches!(kind, FileType::Index | FileType::Snapshot)).map(|it| Self(it.join(kind.dirname())))
    }

    pub(crate) fn get(&self, id: &Id) -> Option<Vec<u8>> {
        fs::read(self.0.join(id.to_hex())).ok().filter(|data| content_id(data) == *id)
    }

    pub(crate) fn put(&self, id: &Id, data: &[u8]) {
        if let Err(error) = fs::create_dir_all(&self.0).and_then(|()| fs::write(self.0.join(id.to_hex()), data)) {
            tracing::warn!(directory = %self.0.display(), %error, "cannot write to the repository's cache");
        }
    }

    /// Removes the copies of all other files.
    pub(crate) fn retain(&self, ids: &HashSet<Id>) {
        for entry in fs::read_dir(&self.0).into_iter().flatten().filter_map(io::Result::ok) {
            if entry.file_name().to_string_lossy().parse().is_ok_and(|id| !ids.contains(&id)) {
                // Another process may have been faster.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}
