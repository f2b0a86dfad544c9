//! Tracks a guest's writes, for any number of readers.

use pollux_memory::{DirtyTracker, GuestMemory, PageSet};
use pollux_qemu::Tracking;
use pollux_replication::{
    GuestError,
    readers::{Reader, Readers},
};

use super::failed;

/// The tracker, and those who learn from it.
pub(super) struct Tracked {
    tracker: Tracker,
    readers: Readers,
}

/// The state of the tracker.
enum Tracker {
    /// Tracking is impossible, for this reason.
    Refused(String),
    /// Tracking was not needed yet.
    Unused(Tracking),
    /// Tracking has been in use since the first move away. It stays attached, because its descriptor cannot be obtained
    /// again; the guest pays a microsecond for the first write to each page after a scan.
    Attached(DirtyTracker),
}

impl Tracked {
    /// For a machine whose writes can be tracked, or the reason why not.
    pub(super) fn new(tracking: Result<Tracking, String>) -> Self {
        let tracker = tracking.map_or_else(Tracker::Refused, Tracker::Unused);
        Self { tracker, readers: Readers::default() }
    }

    /// Begins to track. `false`: that has begun before, or is impossible.
    pub(super) fn attach(&mut self, memory: &GuestMemory) -> Result<bool, GuestError> {
        match std::mem::replace(&mut self.tracker, Tracker::Refused("tracking could not be begun".into())) {
            Tracker::Unused(Tracking { pid, pidfd, uffd }) => {
                let attached = DirtyTracker::attach(pid, pidfd, uffd, memory).map_err(failed("tracking"))?;
                self.tracker = Tracker::Attached(attached);
                Ok(true)
            }
            other @ (Tracker::Attached(_) | Tracker::Refused(_)) => {
                self.tracker = other;
                Ok(false)
            }
        }
    }

    /// Begins to track, unless that has begun, and adds a reader.
    pub(super) fn begin(&mut self, memory: &GuestMemory) -> Result<Reader, GuestError> {
        if !self.attach(memory)? {
            // Writes until now are covered by the list of existing pages; only later ones count for this reader.
            self.scan(memory.pages())?;
        }
        Ok(self.readers.begin())
    }

    /// Gives every reader the pages that were written since the last scan, of all `pages`. Returns their number.
    pub(super) fn scan(&mut self, pages: u64) -> Result<u64, GuestError> {
        let tracker = match &mut self.tracker {
            Tracker::Attached(tracker) => tracker,
            Tracker::Refused(why) => return Err(GuestError(why.clone())),
            Tracker::Unused(_) => return Err(GuestError("tracking has not begun".into())),
        };
        let mut found = PageSet::empty(pages);
        let scanned = tracker.scan(&mut found).map(|_| found.len());
        // Even after a failure, because the marks of these pages have been cleared.
        self.readers.share(found);
        scanned.map_err(failed("tracking"))
    }
}
