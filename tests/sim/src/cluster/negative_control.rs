//! Deliberate defects, enabled one at a time, that prove the simulation can detect them.

use std::time::Duration;

use clap::ValueEnum;
use pollux_raft::InjectedRaftLogFault;

use super::fault_kinds::SimFault;

/// A deliberate defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ClusterSimNegativeControl {
    /// Each scan misses one dirty page.
    ForgetOnePage,
    /// A paused guest keeps running with its gate open.
    PauseInVain,
    /// A node that crashes comes back with an empty disk.
    ForgetfulDisk,
    /// A node grants its own leases without asking the leader.
    LeaseUnasked,
    /// Lockstep output does not wait for the secondary.
    OutputNotHeld,
    /// A host that joins is a copy of another one, with its identity and its log.
    ClonedHost,
    /// Messages from a node whose log has failed are ignored.
    FailedLogUnheard,
    /// A node expires its lease by the wall clock.
    LeaseByWallClock,
    /// An older daemon claims to support the newest level.
    LevelOverstated,
    /// A daemon ignores the guests kept by its previous incarnation.
    LeftGuestForgotten,
    /// A write is acknowledged while a replica that lacks it is still in the in-sync set.
    ReplicaLeftBehind,
    /// A former owner's retained memory records its pair, but not the pages written since.
    StaleRetainedMemory,
}

impl ClusterSimNegativeControl {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 20;
    /// The simulated fault time that each of those seeds needs.
    pub const FAULT_TIME: Duration = Duration::from_secs(10);

    /// The first seed to try. For a rarely triggered defect, the one that last found it.
    #[must_use]
    pub fn first_seed(self) -> u64 {
        if self == Self::StaleRetainedMemory { 11 } else { 0 }
    }

    /// The fault that exposes a defect which other faults would mask. Such a run injects only this one, on the node of
    /// a leased VM.
    pub(super) fn exposing_fault(self) -> Option<fn(usize) -> SimFault> {
        match self {
            Self::LeaseUnasked | Self::LeaseByWallClock => Some(SimFault::Isolate),
            Self::FailedLogUnheard => Some(|node| SimFault::LogDisk(node, InjectedRaftLogFault::Full)),
            Self::LeftGuestForgotten => Some(SimFault::Restart),
            Self::ForgetOnePage
            | Self::PauseInVain
            | Self::ForgetfulDisk
            | Self::OutputNotHeld
            | Self::ClonedHost
            | Self::LevelOverstated
            | Self::StaleRetainedMemory
            | Self::ReplicaLeftBehind => None,
        }
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}
