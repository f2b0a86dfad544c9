//! Backup repositories in restic's format, in a directory or on S3 (ADR 0052).
//!
//! A [`BackupWriter`] takes the chunks of a VM's disks in any order, and a [`BackupReader`] returns any of them. Stock
//! restic can check the repository and restore from it. `rustic_core` handles keys, the index and pruning.
//!
//! This package belongs in a child process for each operation, never in the daemon. Every call blocks, and a hung
//! directory blocks the process's thread pool. The index of the whole repository is held in memory. `rustic_core`'s
//! helper threads may panic after it has returned an error. It depends on no other package of Pollux.

mod backup_reader;
mod backup_writer;
mod blob_codec;
mod blob_reader;
mod catalog;
mod chunk_map;
mod error;
mod file_cache;
mod index_fallback;
mod index_repair;
mod keys;
mod layout;
mod location;
mod lock;
mod pack_format;
mod pack_writer;
mod prune;
mod recovery_files;
mod repository;
mod retention;
mod rustic_backend;
mod s3_credentials;
mod store;
mod verify;

pub use backup_reader::{BackupReader, DiskReader};
pub use backup_writer::{BackupWriter, DiskWriter};
pub use catalog::{Backup, BackupId, BackupMetadata, Catalog};
pub use chunk_map::CHUNK_BYTES;
pub use error::RepositoryError;
pub use keys::{RecoveryKey, RepositoryKey};
pub use location::{LocationError, RepositoryLocation, S3Location};
pub use prune::{DELETION_DELAY, PruneReport};
pub use recovery_files::KeyFileCheck;
pub use repository::Repository;
pub use retention::{RetentionPolicy, RetentionPolicyError};
pub use s3_credentials::{CredentialsError, S3Credentials};
pub use store::{S3Options, StoreError, StoreOptions, longest_file_wait};
pub use verify::VerifyReport;
