//! Faults of a lab's shared storage. No guest may reboot or lose a write because of one.

/// A way in which shared storage fails for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageDefect {
    /// The NFS server, or every OSD, is killed.
    Down,
    /// One OSD is killed, or the NFS server hangs.
    Impaired,
    /// One host loses its path to the storage.
    PathCut,
}

impl StorageDefect {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Down, Self::Impaired, Self::PathCut];

    /// Its name in a report.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Down => "storage-down",
            Self::Impaired => "storage-impaired",
            Self::PathCut => "storage-path",
        }
    }
}
