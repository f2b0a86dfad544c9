//! Coverage milestones of the cluster simulation.

use clap::ValueEnum;

/// A situation that at least one of many runs must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ClusterSimMilestone {
    /// The leader crashed during a migration.
    LeaderCrashedDuringMove,
    /// Two nodes were down at once.
    QuorumCrashed,
    /// The leader's host died, and the next leader had one of its VMs started elsewhere.
    RestartedInPlaceOfLeader,
    /// A VM was started elsewhere while its owner lived, cut off from the others.
    RestartedBehindPartition,
    /// The leader's host died, and a secondary took over one of its VMs under the next leader.
    TookOverInPlaceOfLeader,
    /// A secondary took over from a live but partitioned owner.
    TookOverBehindPartition,
    /// A lockstep guest was paused because too much output was held.
    OutputWasFull,
    /// A host joined while another one was down or cut off.
    JoinedAmidTrouble,
    /// The node that led the cluster was removed from it.
    LeaderRemoved,
    /// The leader's log failed while it ran a VM.
    LeadersLogFailed,
    /// The leader's wall clock went back while another host was down.
    LeadersClockWentBack,
    /// The last older daemon was replaced while a VM was in lockstep.
    LevelRoseInLockstep,
    /// A kept guest resumed after a daemon restart.
    LeftGuestWentOn,
    /// A guest was saved after a crash of its daemon.
    GuestWasRescued,
    /// A guest survived a single disruption of its host, elsewhere or in a new daemon.
    OutlivedOneTrouble,
    /// The replica on a lockstep secondary fell behind.
    SecondaryLostItsReplica,
    /// A guest began to run on a node that had no working replica in sync.
    RanOnReplicaOfAnother,
    /// An owner swapped roles with its secondary.
    OwnerSteppedDown,
    /// A secondary that kept its copy did a trial load for its new pair.
    TriedBesideEpochs,
    /// A standby started from retained memory with a trace.
    BeganWithTracedMemory,
    /// A standby started from retained memory without a trace.
    BeganWithUntracedMemory,
    /// A secondary's standby was replaced, as for another device.
    StandbyWasReplaced,
}
