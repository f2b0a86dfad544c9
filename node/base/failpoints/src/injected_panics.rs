//! Makes a real daemon panic at a chosen point, as a bug would.
//!
//! A test creates the point's [file](PanicPoint::file_name) beside those of the [failpoints](crate::failpoints). The
//! first task that reaches the point deletes the file, and panics.

/// A point at which a test can make the daemon panic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PanicPoint {
    /// On the blocking thread that lists the VMs, for the API or a web page.
    VmList,
    /// A user's session is about to begin.
    SignIn,
    /// A VM's host is about to return its console log.
    ConsoleLog,
    /// A message is about to be sent.
    Notification,
    /// An import or export holds its volume, and is about to copy.
    Transfer,
    /// A backup has paused its guest.
    BackupPaused,
    /// The host's resource usage is about to be sampled.
    UsageSample,
    /// In the core, on behalf of a job: a volume is about to be held.
    VolumeHold,
    /// Outside any boundary: a device is about to be hotplugged.
    Hotplug,
}

impl PanicPoint {
    /// The name of the file that arms it.
    #[must_use]
    pub fn file_name(self) -> String {
        format!("panic-{self:?}")
    }

    /// Panics, once, if a test has asked for that. The panic has the caller's place in the source.
    #[track_caller]
    pub fn reach(self) {
        #[cfg(feature = "for-tests")]
        assert!(!crate::failpoints::consume(&self.file_name()), "injected by a test");
    }
}
