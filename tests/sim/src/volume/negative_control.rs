//! Safeguards that can be disabled one at a time, to prove that the simulation detects their absence.

use clap::ValueEnum;

/// A deliberate defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum VolumeNegativeControl {
    /// A replica write is acknowledged as soon as it is sent.
    AcknowledgeEarly,
    /// The mirror drops a replica from the in-sync set without a log entry.
    LeaveWithoutEntry,
    /// A replica takes writes of an older generation.
    AcceptOlder,
    /// A replica writes without marking the extent on disk first.
    NoActivityLog,
    /// A replica misses a write to a pre-marked extent, and clears the mark.
    UsedMarkTakenBack,
    /// A replica forgets one chunk that another one lacks.
    ForgetOneGrain,
    /// A replica acknowledges a flush without flushing.
    FlushInVain,
    /// A guest migrates with a seal despite outstanding requests.
    SealOpen,
    /// Members record only the active extents as missing from a new replica.
    NoteTooLittle,
    /// A replica reports a digest that ignores its actual contents.
    DigestInVain,
    /// The mirror holds requests without a timeout.
    HoldForEver,
    /// A replica lets extents settle without logging their changed blocks.
    UnloggedChanges,
    /// A replica does not track the blocks that a resync changes.
    UntrackedResync,
}

impl VolumeNegativeControl {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 2_000;

    /// The first seed to try. For a defect that shows in only one of hundreds of runs, the seed that last found it.
    #[must_use]
    pub fn first_seed(self) -> u64 {
        let rare = [(Self::AcceptOlder, 1_143), (Self::HoldForEver, 140)];
        rare.into_iter().find(|(control, _)| *control == self).map_or(0, |(_, seed)| seed)
    }

    /// True if it shows only in backups. The others are sought without them, which is faster.
    pub(super) fn needs_backups(self) -> bool {
        matches!(self, Self::UnloggedChanges | Self::UntrackedResync)
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}
