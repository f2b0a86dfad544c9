//! The events of this simulation.

use pollux_state::{
    AppliedEntry, Proposal,
    id::{Generation, OpId, VmId},
};
use pollux_vm::{VmEffectTicket, VmEvent};

use super::{
    Time,
    lease::SimHaRestartProposal,
    replication_link_model::{SimReplicationMessage, SimReplicationSide},
};

/// Identifies a daemon process by node and serial. Its incarnation is only assigned later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SimDaemonId {
    pub(super) node: usize,
    pub(super) serial: u64,
}

/// A point in time, by the true clock and by the local cores' clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SimInstant {
    pub(super) real: Time,
    pub(super) core: Time,
}

/// A scheduled event.
#[derive(Debug, Clone)]
pub(super) enum ProtocolSimEvent {
    /// A proposal reaches the leader. `from` is the process waiting for the reply, if any.
    Append { proposal: Proposal, sender: usize, from: Option<SimDaemonId> },
    /// A read reaches the leader.
    ReadAtLeader { from: SimDaemonId, vm: VmId, ticket: VmEffectTicket, began: SimInstant },
    /// A task for one process, if it is still alive. Deferred while the process is stopped.
    To(SimDaemonId, SimDaemonTask),
    /// The guests of a VM are asked to count, and write to their memory.
    Traffic(VmId),
    /// A user does something.
    User,
    /// The leader picks secondaries for lockstep VMs.
    CheckPairs,
    /// A lease renewal reaches the leader.
    LeaseAtLeader { from: SimDaemonId, vm: VmId, generation: Generation, ticket: VmEffectTicket },
    /// The leader checks for VMs on unresponsive hosts.
    CheckLostHosts,
    /// One of them is started elsewhere.
    Restart(SimHaRestartProposal),
    /// A fault.
    Fault,
    /// A fault aimed at this VM's migration, on this node.
    TargetedFault(VmId, usize),
    /// A fault ends.
    Heal(ProtocolFaultRecovery),
}

/// The end of a fault.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProtocolFaultRecovery {
    /// The daemon of a node starts.
    Start(usize),
    /// A stopped daemon resumes.
    Wake(SimDaemonId),
    /// A node reaches the quorum again.
    Rejoin(usize),
    /// The quorum works again.
    Quorum,
    /// The link from one node to another is restored.
    Link(usize, usize),
    /// A node applies promptly again.
    ApplyLag(usize),
}

/// Work for one daemon process.
#[derive(Debug, Clone)]
pub(super) enum SimDaemonTask {
    /// Apply some of the log.
    Apply,
    /// An answer to a proposal.
    ProposalReply { id: OpId, about: Option<(VmId, VmEffectTicket)>, applied: AppliedEntry },
    /// A proposal has no answer yet.
    Retry { id: OpId },
    /// The leader's answer to a read: the log was at least this long when it was begun.
    ReadReply { vm: VmId, ticket: VmEffectTicket, began: SimInstant, index: u64 },
    /// A lease was granted.
    Leased { vm: VmId, ticket: VmEffectTicket },
    /// A read has no answer yet.
    ReadRetry { vm: VmId, ticket: VmEffectTicket },
    /// The node has lost contact with the leader.
    LeaderLost,
    /// The time a core asked to be woken.
    Tick(VmId),
    /// Renews the fence. `renewal` identifies the renewal loop started at the last resume.
    RenewFence { vm: VmId, renewal: u64 },
    /// A machine event; ignored if the machine has been replaced.
    Machine { vm: VmId, machine: u64, work: ProtocolSimQemuEvent },
    /// The machine is gone.
    Gone { vm: VmId, machine: Option<u64> },
    /// The source sends some pages of a round.
    Send { vm: VmId, session: u64, pages: u64 },
    /// A session event; ignored if the session has been replaced.
    Session { vm: VmId, session: u64, event: VmEvent },
    /// Something arrives.
    Deliver { session: u64, to: SimReplicationSide, wire: SimReplicationMessage },
    /// The connection is seen to be gone.
    SessionLost { session: u64, to: SimReplicationSide },
    /// The owner of a guest in lockstep makes an epoch, if its session is still this one.
    Epoch { vm: VmId, session: u64 },
    /// That epoch should have been acknowledged by now.
    EpochLate { vm: VmId, session: u64, epoch: u64 },
    /// The secondary checks when it last heard from the owner.
    CheckOwner { vm: VmId, session: u64 },
    /// A step in the change of a pair.
    Regroup(VmId, super::lockstep_pair_move::SimLockstepMoveStep),
    /// The output that waited up to this epoch leaves.
    ReleaseOutput { vm: VmId, machine: u64, session: Option<u64>, epoch: u64 },
    /// The grace period for a takeover during shutdown is over. `keeps`: the guests are kept for the next daemon.
    Shutdown { keeps: bool },
    /// A daemon that is shutting down stops waiting for the log.
    ShutdownTimeout,
    /// It stops waiting for its guests to be kept.
    KeepTimeout,
}

/// An event of a machine or its driver.
#[derive(Debug, Clone)]
pub(super) enum ProtocolSimQemuEvent {
    /// It has launched.
    Launched,
    /// The launch failed.
    Failed,
    /// It is seen to have ended.
    Ended,
    /// It is seen to have been switched off by its guest.
    Off,
    /// The power button is pressed.
    Button,
    /// The guest is kept for the next daemon, or not.
    Kept(Generation),
    /// The guest's writes are on stable storage, as far as that can be had.
    Settled,
    /// The output that was held for a secondary has left.
    OutputReleased,
    /// The guest is paused.
    Paused,
    /// QEMU is asked to resume the guest.
    Continue,
    /// The result of the resume is reported.
    Continued,
    /// The last pages and the device state go out.
    HandOver { report: pollux_state::operation::MigrationReport },
    /// The handover is reported as sent.
    HandedOver,
    /// The device state is loaded, or not.
    Load,
    /// The record that the guest may run is written, or fails.
    CommittedToRun { fails: bool },
    /// The same for a takeover.
    CommittedToTakeOver { op: OpId, fails: bool },
    /// Negative control only: the shell times out waiting for the target.
    ResumeTimeout,
}

/// The events to come.
pub(super) type SimEventQueue = crate::event_queue::EventQueue<ProtocolSimEvent>;
