//! Defects that can be put in, one at a time, to show that the simulation would notice.

use std::time::Duration;

use clap::ValueEnum;
use pollux_raft::LogHarm;

use super::fault::Fault;

/// A defect put in on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Control {
    /// Each scan forgets one page that was written.
    ForgetOnePage,
    /// A guest that is paused goes on, with its gate open.
    PauseInVain,
    /// A node that crashes comes back with an empty disk.
    ForgetfulDisk,
    /// A node takes its leases for granted, and asks no leader.
    LeaseUnasked,
    /// Output of a guest in lockstep does not wait for its second node.
    OutputNotHeld,
    /// A host that joins is a copy of another one, with its identity and its log.
    ClonedHost,
    /// Nobody hears a node whose log is in trouble.
    FailedLogUnheard,
    /// A node takes a lease for valid until its wall clock says otherwise.
    LeaseByWallClock,
    /// An older daemon says that it understands the newest level.
    LevelOverstated,
    /// A daemon does not look for the guests that the one before it has left.
    LeftGuestForgotten,
    /// A write is acknowledged while a replica that lacks it is still in the in-sync set.
    ReplicaLeftBehind,
    /// The remnant of a former owner names its pair, and none of the pages written since.
    StaleRemnant,
}

impl Control {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 20;
    /// If it has this time with faults, in simulated time.
    pub const FAULTS: Duration = Duration::from_secs(10);

    /// The first of those seeds. One defect shows in few runs: its search begins where it ended last.
    #[must_use]
    pub fn first_seed(self) -> u64 {
        if self == Self::StaleRemnant { 11 } else { 0 }
    }

    /// The fault under which it shows, if others hide it. A run that looks for it has that one alone, in the node of a VM with a lease.
    pub(super) fn shows_under(self) -> Option<fn(usize) -> Fault> {
        match self {
            Self::LeaseUnasked | Self::LeaseByWallClock => Some(Fault::Isolate),
            Self::FailedLogUnheard => Some(|node| Fault::SpoilLog(node, LogHarm::Full)),
            Self::LeftGuestForgotten => Some(Fault::Restart),
            Self::ForgetOnePage
            | Self::PauseInVain
            | Self::ForgetfulDisk
            | Self::OutputNotHeld
            | Self::ClonedHost
            | Self::LevelOverstated
            | Self::StaleRemnant
            | Self::ReplicaLeftBehind => None,
        }
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}
