//! Tracks this daemon's long-running jobs and their progress. Some finished ones are retained.

mod active_fault_slot;
mod content_streams;
mod progress;
mod uploads;

pub(crate) use active_fault_slot::{ActiveFaultSlot, LocalInjectedFault};
pub(crate) use content_streams::{ContentStream, ContentStreams};
pub(crate) use progress::{ImportExportJobs, ReplicaVerifyJobs, TransferProgress};
pub(crate) use uploads::{UnpackedFiles, UploadedImageStore, display_paths, finish_with_uploads};
