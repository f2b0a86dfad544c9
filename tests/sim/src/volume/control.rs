//! Protections that can be switched off, one at a time, to show that the simulation would notice.

use clap::ValueEnum;

/// A defect put in on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Control {
    /// The mirror is told that a replica has a write as soon as it was sent.
    AcknowledgeEarly,
    /// The mirror is told that a replica has left the set, and the log never hears of it.
    LeaveWithoutEntry,
    /// A replica takes writes of an older generation.
    AcceptOlder,
    /// A replica writes without marking the extent on disk first.
    NoActivityLog,
    /// A replica does not notice a write to an extent that it has marked ahead, and takes that mark back.
    UsedMarkTakenBack,
    /// A replica forgets one grain of what another one lacks.
    ForgetOneGrain,
    /// A replica says that it has flushed, and has not.
    FlushInVain,
    /// A guest moves with a seal although it has requests open.
    SealOpen,
    /// Of a replica that was added the members note only what is active.
    NoteTooLittle,
    /// A replica tells a digest of what it should hold.
    DigestInVain,
    /// The mirror holds a request for as long as that takes.
    HoldForEver,
}

impl Control {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 2_000;

    /// The first of those seeds. Some defects show in one run of hundreds: their search begins where it ended last.
    #[must_use]
    pub fn first_seed(self) -> u64 {
        let rare = [(Self::AcceptOlder, 1_143), (Self::HoldForEver, 140)];
        rare.into_iter().find(|(control, _)| *control == self).map_or(0, |(_, seed)| seed)
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}
