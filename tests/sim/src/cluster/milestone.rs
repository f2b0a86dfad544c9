//! The milestones of this simulation.

use clap::ValueEnum;

/// A moment that many runs together have to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Milestone {
    /// The leader crashed while a VM moved.
    LeaderCrashedDuringMove,
    /// Two nodes were down at once.
    QuorumCrashed,
    /// The leader's host died, and the next leader had one of its VMs started elsewhere.
    RestartedInPlaceOfLeader,
    /// A VM was started elsewhere while its owner lived, cut off from the others.
    RestartedBehindPartition,
    /// The leader's host died, and a second node took one of its VMs over under the next leader.
    TookOverInPlaceOfLeader,
    /// A second node took a VM over while the owner lived, cut off from it.
    TookOverBehindPartition,
    /// A guest in lockstep stood still because too much of its output waited.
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
    /// A guest went on that an earlier daemon of its host had left.
    LeftGuestWentOn,
    /// A guest had to go on elsewhere or in a new daemon, because one trouble alone had come to its host, and did.
    OutlivedOneTrouble,
    /// The replica on the second node of a guest in lockstep fell behind.
    SecondaryLostItsReplica,
    /// A guest began to run on a node that had no working replica in sync.
    RanOnReplicaOfAnother,
    /// An owner changed places with its secondary.
    OwnerSteppedDown,
    /// A secondary that had kept its copy tried a state of its new pair.
    TriedBesideEpochs,
    /// A standby began with a remnant that knew its pair.
    BeganWithTracedRemnant,
    /// One began with a remnant that did not.
    BeganWithUntracedRemnant,
    /// A secondary's standby was replaced, as for another device.
    StandbyWasReplaced,
}
