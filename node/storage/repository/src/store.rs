//! Storage for a repository's files, which are written once, whole, and then only read or deleted.

mod directory;
mod pending_operations;
mod s3;

use std::{io, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use jiff::Timestamp;

pub use self::pending_operations::longest_file_wait;
use crate::{location::RepositoryLocation, s3_credentials::S3Credentials};

/// Maximum size of a file that is read, in bytes. restic's largest packs have half of that.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// The file whose presence makes a location a repository.
pub(crate) const CONFIG: &str = "config";
/// The directory of restic's lock files.
pub(crate) const LOCKS: &str = "locks";

/// The way to reach a repository.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    pub location: RepositoryLocation,
    /// The settings for a location on S3.
    pub s3: Option<S3Options>,
    /// A local directory for copies of this repository's index and catalog. It may be emptied between operations.
    pub cache: Option<PathBuf>,
}

/// Settings that only S3 has.
#[derive(Debug, Clone)]
pub struct S3Options {
    /// The access key.
    pub credentials: S3Credentials,
    /// Certificates in PEM format that are trusted besides the host's, for a server with a private CA.
    pub ca_certificates: Option<String>,
    /// The time for which S3 Object Lock protects each backup from deletion, by anybody.
    pub object_lock: Option<Duration>,
    /// A read-only view of a versioned bucket at this time, before its objects were hidden or overwritten.
    pub as_of: Option<Timestamp>,
    /// The time for which the server may be silent, and for which a failing request is retried.
    pub timeout: Duration,
}

/// The reason why a file could not be read or written. Paths are relative to the repository.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    #[error("{path} is missing from the repository")]
    NotFound { path: String },
    #[error("{path} is damaged")]
    Damaged { path: String },
    #[error("the repository's storage is full; free or add space")]
    Full,
    #[error("{} does not exist; create the directory, or mount its file system", .0.display())]
    NoDirectory(PathBuf),
    #[error("the repository has disappeared from {}; check that its file system is mounted", .0.display())]
    Unmounted(PathBuf),
    #[error("cannot access {}", path.display())]
    Io { path: PathBuf, source: Arc<io::Error> },
    #[error("a repository on S3 needs credentials")]
    NoCredentials,
    #[error("credentials and object lock apply only to S3, not to a directory")]
    NotS3,
    #[error("the CA file has no valid certificate; give one in PEM format")]
    InvalidCaFile,
    #[error("bucket {0} does not exist; create it, or check its name")]
    NoBucket(String),
    #[error("bucket {0} does not have Object Lock enabled; create a bucket with it")]
    NoObjectLock(String),
    #[error("the S3 server denied access ({code}: {message}); check the access key, its permissions and --region")]
    Denied { code: String, message: String },
    #[error("the S3 server expects another region ({code}: {message}); give the bucket's with --region")]
    WrongRegion { code: String, message: String },
    #[error("the S3 server answered with HTTP {status} ({code}: {message})")]
    Refused { status: u16, code: String, message: String },
    #[error("the server's answer is not S3; check the address and the port")]
    InvalidResponse,
    #[error("cannot reach the S3 server; check its address, its certificate and the network")]
    Unreachable(#[source] Arc<ureq::Error>),
    #[error("a view of the repository at an earlier time is read-only")]
    ReadOnly,
}

impl StoreError {
    /// True if a file is lost or wrong, as opposed to unreachable.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self, Self::NotFound { .. } | Self::Damaged { .. })
    }
}

/// The size of a file system and its free space, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(crate) total: u64,
    pub(crate) free: u64,
}

/// A directory or a bucket. A path has the form `config`, `DIRECTORY/NAME` or `data/XX/NAME`.
pub(crate) trait Store: Send + Sync {
    /// Prepares the location for a new repository.
    fn prepare(&self) -> Result<(), StoreError>;

    /// The names and sizes of the files below `directory`, without their subdirectories.
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, StoreError>;

    /// A whole file, or exactly this range of it.
    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, StoreError>;

    /// Writes a file atomically and durably.
    fn write(&self, path: &str, data: &[u8]) -> Result<(), StoreError>;

    /// Deletes a file, if it exists.
    fn delete(&self, path: &str) -> Result<(), StoreError>;

    /// `None`: it is unknown.
    fn space(&self) -> Result<Option<Space>, StoreError> {
        Ok(None)
    }

    /// Holds at least this many bytes of the file system, which others then cannot fill.
    fn keep_reserve(&self, _bytes: u64) -> Result<(), StoreError> {
        Ok(())
    }

    /// Frees that space.
    fn release_reserve(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Frees the space of interrupted writes, and of deleted files whose object lock has expired.
    fn collect_garbage(&self) -> Result<(), StoreError>;

    /// See [`crate::Repository::extend_object_lock`].
    fn extend_object_lock(&self, _extended_until: Option<Timestamp>) -> Result<Option<Timestamp>, StoreError> {
        Ok(None)
    }
}

pub(crate) fn connect(options: &StoreOptions) -> Result<Arc<dyn Store>, StoreError> {
    match (&options.location, &options.s3) {
        (RepositoryLocation::Directory(root), None) => Ok(Arc::new(directory::DirectoryStore::open(root)?)),
        (RepositoryLocation::Directory(_), Some(_)) => Err(StoreError::NotS3),
        (RepositoryLocation::S3(location), Some(s3)) => Ok(Arc::new(s3::S3Store::connect(location, s3)?)),
        (RepositoryLocation::S3(_), None) => Err(StoreError::NoCredentials),
    }
}
