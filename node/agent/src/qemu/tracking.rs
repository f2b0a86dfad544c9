//! Tracks a guest's writes, for any number of readers.

use pollux_memory::{DirtyTracker, GuestMemory, PageSet};
use pollux_qemu::{Tracking, TrackingRefused};
use pollux_replication::{
    GuestError,
    readers::{Reader, Readers},
};

use super::{failed, video::VideoCopy};

/// The tracker, and those who learn from it.
pub(super) struct Tracked {
    tracker: Tracker,
    readers: Readers,
    video: Option<VideoCopy>,
}

/// The state of the tracker.
enum Tracker {
    /// Tracking is impossible, for this reason.
    Refused(GuestError),
    /// Tracking was not needed yet.
    Unused(Tracking),
    /// Tracking has been in use since the first move away. It stays attached, because its descriptor cannot be obtained
    /// again; the guest pays a microsecond for the first write to each page after a scan.
    Attached(DirtyTracker),
}

impl Tracked {
    /// For a machine whose writes can be tracked, or the reason why not.
    pub(super) fn new(tracking: Result<Tracking, TrackingRefused>, video: Option<VideoCopy>) -> Self {
        let tracker = tracking.map_or_else(|why| Tracker::Refused(GuestError(why.to_string())), Tracker::Unused);
        Self { tracker, readers: Readers::default(), video }
    }

    /// A standby has got its guest: from now on each scan keeps the copy of its video memory.
    pub(super) fn keep(&mut self, video: VideoCopy) {
        self.video = Some(video);
    }

    /// Makes that copy exact for a paused guest, also if its writes are not tracked.
    pub(super) fn settle_video(&mut self, pages: u64) -> Result<(), GuestError> {
        match (&self.video, &self.tracker) {
            (None, _) => Ok(()),
            (Some(_), Tracker::Attached(_)) => self.scan(pages).map(drop),
            (Some(video), Tracker::Unused(_) | Tracker::Refused(_)) => video.renew(),
        }
    }

    /// Begins to track. `false`: that has begun before, or is impossible.
    pub(super) fn attach(&mut self, memory: &GuestMemory) -> Result<bool, GuestError> {
        match std::mem::replace(&mut self.tracker, Tracker::Refused(GuestError("tracking could not be begun".into()))) {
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
            Tracker::Refused(why) => return Err(why.clone()),
            Tracker::Unused(_) => return Err(GuestError("tracking has not begun".into())),
        };
        let mut found = PageSet::empty(pages);
        self.video.iter_mut().try_for_each(|video| video.track(tracker, &mut found))?;
        let scanned = tracker.scan(&mut found).map_err(failed("tracking"));
        // Even after a failure, because the marks of these pages have been cleared.
        let copied = self.video.iter().try_for_each(|video| video.follow(&mut found));
        let count = found.len();
        self.readers.share(found);
        scanned.and(copied).map(|()| count)
    }
}
