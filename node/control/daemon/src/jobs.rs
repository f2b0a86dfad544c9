//! Tracks this daemon's long-running jobs and their progress. Some finished ones are retained.

mod faults;
mod transfers;
mod uploads;
mod verifications;

pub(crate) use faults::{FaultSlot, LocalFault};
pub(crate) use transfers::{TransferProgress, Transfers};
pub(crate) use uploads::Uploads;
pub(crate) use verifications::Verifications;
