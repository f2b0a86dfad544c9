//! The activity log file `log` next to a replica's data. Everything here blocks on storage: do not call it on runtime
//! threads.

use std::{fs::File, io, os::unix::fs::FileExt as _, sync::Arc};

use pollux_disk::SidecarFiles;
use pollux_mirror::DirtyMap;
use pollux_wire::id::Generation;
use rustix::io::Errno;

use super::{
    frames::{self, FILE_BYTES_MAX, LogCorruption, ReplayedLog},
    ledger::{LogJob, LogJobStatus},
};

/// The name of the file.
pub(crate) const NAME: &str = "log";

/// An open log. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct LogFile {
    pub(crate) sidecars: SidecarFiles,
    file: Arc<File>,
}

/// The reason why a log cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActivityLogError {
    #[error("it has no log")]
    Missing,
    #[error(transparent)]
    Damaged(#[from] LogCorruption),
    #[error("reading its log failed")]
    Io(#[from] io::Error),
}

/// The result of a job.
#[derive(Debug)]
pub(crate) struct LogJobResult {
    pub(crate) status: LogJobStatus,
    /// The kernel's error, if there was one.
    pub(crate) error: Option<io::Error>,
    /// The file that is the log from here on.
    pub(crate) file: LogFile,
}

/// The log of a replica that has never held anything.
pub(crate) fn initial_contents() -> Vec<u8> {
    frames::new_file(Generation(0), &DirtyMap::default()).expect("an empty dirty map fits").bytes
}

impl LogFile {
    /// Reads the log, and overwrites everything after its end with zeros.
    pub(crate) fn open(sidecars: SidecarFiles) -> Result<(Self, ReplayedLog, usize), ActivityLogError> {
        let Some((file, bytes)) = sidecars.read(NAME, FILE_BYTES_MAX)? else { return Err(ActivityLogError::Missing) };
        let replayed = frames::replay(&bytes)?;
        if replayed.torn {
            let zeros = vec![0; bytes.len() - replayed.end];
            file.write_all_at(&zeros, replayed.end as u64)?;
            file.sync_data()?;
        }
        Ok((Self { sidecars, file: Arc::new(file) }, replayed, bytes.len()))
    }

    /// Carries out a job.
    pub(crate) fn run_job(mut self, job: &LogJob) -> LogJobResult {
        let result = match job {
            LogJob::Append { at, bytes, sync } => self.append(*at as u64, bytes, *sync),
            LogJob::Rewrite { bytes } => {
                self.sidecars.replace(NAME, bytes).map(|file| self.file = Arc::new(file)).map_err(classify_error)
            }
        };
        match result {
            Ok(()) => LogJobResult { status: LogJobStatus::Done, error: None, file: self },
            Err((status, error)) => LogJobResult { status, error: Some(error), file: self },
        }
    }

    fn append(&self, at: u64, bytes: &[u8], sync: bool) -> Result<(), (LogJobStatus, io::Error)> {
        self.file.write_all_at(bytes, at).map_err(classify_error)?;
        // After a failed sync the content of the storage is unknown, and a second sync would not report the failure
        // again.
        if sync { self.file.sync_data().map_err(|error| (LogJobStatus::Failed, error)) } else { Ok(()) }
    }

    /// The same log, written to another file.
    #[cfg(test)]
    pub(crate) fn diverted(&self, file: File) -> Self {
        Self { sidecars: self.sidecars.clone(), file: Arc::new(file) }
    }

    /// Marks the replica as failed.
    pub(crate) fn mark_failed(&self, reason: &str) -> io::Result<()> {
        self.sidecars.mark_failed(reason)
    }
}

fn classify_error(error: io::Error) -> (LogJobStatus, io::Error) {
    match Errno::from_io_error(&error) {
        Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) => (LogJobStatus::Full, error),
        _ => (LogJobStatus::Failed, error),
    }
}
