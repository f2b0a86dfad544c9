//! Tracks this daemon's long-running jobs and their progress. Some finished ones are retained.

mod active_fault_slot;
mod transfers;
mod uploads;
mod verifications;

pub(crate) use active_fault_slot::{ActiveFaultSlot, LocalInjectedFault};
pub(crate) use transfers::{ImportExportJobs, TransferProgress};
pub(crate) use uploads::UploadedImageStore;
pub(crate) use verifications::ReplicaVerifyJobs;
