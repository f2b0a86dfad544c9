//! A file lock that serializes changes to a lab.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use rustix::fs::{FlockOperation, flock};

use crate::{
    error::LabError,
    resource_names::{LABS_DIR, LabName},
};

/// Longest wait for another process. Longer than `up` takes, which holds the lock all the while.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Exclusive lock on one lab, released on drop or process exit. Keyed by name rather than directory, because namespace
/// names are machine-wide.
pub(crate) struct LabLock {
    _file: File,
    path: PathBuf,
}

impl LabLock {
    pub(crate) fn acquire(name: &LabName) -> Result<Self, LabError> {
        let path = path(name);
        let failed = || LabError::io(format!("locking {}", path.display()));
        let since = Instant::now();
        loop {
            fs::create_dir_all(LABS_DIR).map_err(LabError::io(format!("creating {LABS_DIR}")))?;
            let file = match File::options().create(true).append(true).open(&path) {
                // Another process just removed the last lab, and the directory with it.
                Err(error) if error.kind() == io::ErrorKind::NotFound && since.elapsed() < LOCK_TIMEOUT => continue,
                opened => opened.map_err(failed())?,
            };
            match flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(io::Error::from) {
                // The previous holder may have unlinked the file, which would make this lock meaningless.
                Ok(()) if same_file(&file, &path) => return Ok(Self { _file: file, path }),
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if since.elapsed() > LOCK_TIMEOUT {
                        return Err(LabError::Locked { name: name.to_string(), waited_s: LOCK_TIMEOUT.as_secs() });
                    }
                    thread::sleep(RETRY_DELAY);
                }
                Err(error) => return Err(failed()(error)),
            }
        }
    }

    /// Releases the lock and deletes its file, once the lab is gone.
    pub(crate) fn remove(self) {
        // If this fails, the next lock reuses the empty file.
        drop(fs::remove_file(&self.path));
        // The last lab takes the directory with it; while there is another, this fails, as it should.
        drop(fs::remove_dir(LABS_DIR));
    }
}

/// Path of the lock file. It is not a valid lab name, so it is never mistaken for one.
pub(crate) fn path(name: &LabName) -> PathBuf {
    Path::new(LABS_DIR).join(format!(".{name}.lock"))
}

fn same_file(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(ours), Ok(theirs)) => (ours.dev(), ours.ino()) == (theirs.dev(), theirs.ino()),
        _ => false,
    }
}
