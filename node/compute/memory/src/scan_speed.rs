//! Measures how long this host takes to scan a guest's memory for dirty pages.

use std::time::Duration;

use crate::{DirtyTracker, DirtyTrackingError, GuestMemory, GuestMemoryError, PageSet};

/// The size of the sample. It is sparse, so it takes only 2 MiB of page tables per GiB.
const SAMPLE_GIB: u32 = 16;
/// The fastest of this many scans counts.
const SCANS: usize = 5;

/// The speed of scans cannot be measured.
#[derive(Debug, thiserror::Error)]
pub enum ScanSpeedError {
    #[error(transparent)]
    Memory(#[from] GuestMemoryError),
    #[error(transparent)]
    Tracking(#[from] DirtyTrackingError),
}

/// The time to scan one GiB of a large guest that has written nothing. Blocks.
///
/// # Errors
/// This host cannot track writes.
pub fn scan_time_per_gib() -> Result<Duration, ScanSpeedError> {
    let memory = GuestMemory::create("scan-sample", u64::from(SAMPLE_GIB) << 30)?;
    let mut tracker = DirtyTracker::attach_to_self(&memory)?;
    let mut dirty = PageSet::empty(memory.pages());
    let mut fastest = Duration::MAX;
    for _ in 0..SCANS {
        fastest = fastest.min(tracker.scan(&mut dirty)?.took);
    }
    Ok(fastest / SAMPLE_GIB)
}
