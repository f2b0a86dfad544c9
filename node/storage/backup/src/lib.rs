//! Moves data between volumes and a backup repository, which only a child process touches (ADR 0054).
//!
//! ```text
//!            daemon                               |       worker process, with a memory limit
//!   PointInTime --> DiskCopy ------> BackupWorker --socket--> pollux_repository --> directory or S3
//!   restores, BackupDisk <----------'             |
//! ```
//!
//! A [`BackupWorker`] serves one task, and its process ends when it is dropped. The daemon decides what to back up and
//! when, with a job's [`Schedule`]. This package must never depend on the Raft log or on VMs.

mod audit;
mod backup_disk;
mod client;
mod disk_copy;
mod protocol;
mod schedule;
mod worker;

pub use audit::audit_slice;
pub use backup_disk::BackupDisk;
pub use client::{BackupWorker, WorkerProgram};
pub use disk_copy::{CopyError, DiskCopy, change_id};
pub use pollux_repository::{
    CHUNK_BYTES, RecoveryKey, RepositoryKey, RepositoryLocation, RetentionPolicy, S3Credentials,
};
pub use protocol::{
    BackupContents, BackupFiles, BackupInfo, BackupList, BackupPlan, DiskContents, LocationHazard, OpenWith,
    PruneResult, RepositoryAccess, RepositoryKeys, VerifyFindings, WorkerError, WorkerErrorKind,
};
pub use schedule::{Schedule, ScheduleError, time_zone};
pub use worker::{WORKER_ARGUMENT, run_worker};
