//! Coverage milestones and fault kinds of the volume simulation.

use clap::ValueEnum;

/// A situation that at least one of many runs must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum VolumeSimMilestone {
    /// A replica joined the set during a migration.
    JoinedDuringMove,
    /// A replica ran out of space during a resync.
    FullWhileCatchingUp,
    /// A replica was removed while its host was down.
    RemovedWhileDown,
    /// All hosts lost power at once.
    AllLostPower,
    /// A backup read only changed blocks after a stop, a crash or a migration.
    IncrementOnAnotherMirror,
}

/// The kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum VolumeSimFaultKind {
    /// The daemon of a replica dies.
    Crash,
    /// The host of a replica loses power.
    PowerLoss,
    /// All hosts do, at once.
    AllPowerLoss,
    /// A replica is out of reach.
    Cut,
    /// The node that writes dies.
    WriterCrash,
    /// A replica's disk is full.
    Full,
    /// A replica's disk is slow.
    Slow,
    /// A replica's disk fails half of its requests.
    DiskError,
    /// There is no quorum.
    QuorumLost,
}
