//! The inputs (events) and outputs (effects) of the VM state machine.

use alloc::{boxed::Box, string::String, vec::Vec};

use pollux_state::{
    ApplyOutcome, Command,
    id::{Generation, NodeId, OpId, Owner},
    operation::MigrationReport,
};

use crate::{Millis, migration_messages::MigrationStandbyDevices, replicated_state_view::VmReplicatedState};

/// Matches a request of the core with its result. Unique within one core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VmEffectTicket(pub u64);

/// An event for the core.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmEvent {
    /// The local copy of the log has been applied this far.
    ViewUpdated(VmReplicatedState),
    /// A proposal is in the log, with this outcome. The shell repeats a proposal until it has this, or until the
    /// proposal is withdrawn.
    ProposalApplied {
        /// The ticket from [`VmEffect::Propose`].
        ticket: VmEffectTicket,
        /// Its position in the log.
        index: u64,
        outcome: ApplyOutcome,
    },
    /// A linearizable read that began after [`VmEffect::ConfirmView`] has ended, and every [`VmEvent::ViewUpdated`] up
    /// to it was delivered.
    ViewConfirmed {
        /// The ticket from the effect.
        ticket: VmEffectTicket,
        /// The time at which it began: its result was true then, or later.
        began: Millis,
        /// Duration of the read, in milliseconds: a quorum's round trip.
        took_ms: u32,
    },
    /// No leader is known any more: earlier confirmations no longer count (safety rule 3).
    LeaderLost,

    /// The kernel has fenced this VM: this process stalled, and its view may be stale (safety rule 5).
    FenceExpired,
    /// The machine exists; its guest is paused.
    MachineReady,
    /// The machine could not be created, for this reason.
    MachineFailed(String),
    /// After [`VmEffect::RestoreKept`]: the kept guest can never be restored.
    KeptGuestLost(String),
    /// The machine exited unexpectedly.
    MachineExited(String),
    /// The guest has stopped permanently although its machine exists and was not paused: its kernel panicked, or the
    /// host cannot execute it.
    GuestFailed(String),
    /// The guest's watchdog has expired and its machine keeps running. It hangs, unless it was stalled earlier.
    GuestHung,
    /// The guest is, or just was, waiting for an unresponsive volume.
    DiskStalled,
    /// After [`VmEffect::DiscardMachine`]: no process, TAP, socket or memory of it is left.
    Discarded,
    /// This daemon exits once its guests have stopped: they must power off, and none is started.
    PowerOffGuests,
    /// This daemon is about to exit and keeps its guests for the next incarnation: none starts or migrates, and all are
    /// paused.
    KeepRequested,
    /// After [`VmEffect::KeepGuest`]: the next incarnation will find everything that it needs.
    GuestKept,
    /// After [`VmEffect::KeepGuest`]: the guest could not be kept.
    KeepFailed(String),
    /// This daemon is about to exit gracefully, and must now report what only it knows.
    DaemonExiting,
    /// After [`VmEvent::DaemonExiting`]: the takeover was not decided in time, or the secondary has not resumed the
    /// guest yet. If guests may be kept for the next incarnation, this one is kept too, and the log decides later.
    TakeoverTimedOut,
    /// The guest powered itself off. QEMU keeps it, paused.
    GuestOff,
    /// After [`VmEffect::FlushDisks`]: the guest's writes are on stable storage, or that took too long.
    DisksFlushed,
    /// After [`VmEffect::Pause`]: the vCPUs are paused, every earlier frame has left, and the gate is closed.
    Paused,
    /// After [`VmEffect::Resume`]: the guest runs.
    Resumed,
    /// After [`VmEffect::Resume`]: the guest does not run, and certainly has not executed anything. It can be tried
    /// again.
    NotResumed(String),
    /// Like [`Self::NotResumed`], while the shared storage of one of its volumes is down or full.
    StorageUnavailable(String),
    /// After [`VmEffect::Resume`]: the machine has exited, and the guest definitely executed nothing.
    NeverRan(String),
    /// After [`VmEffect::Resume`]: the guest may have executed something, and the machine has exited.
    ResumeUnknown(String),

    /// After [`VmEffect::Throttle`]: throttling failed, and the guest stays at full speed.
    ThrottleFailed(String),

    /// The target is ready for pages.
    PeerReady,
    /// The target refuses to take part, or has given up.
    PeerRefused(String),
    /// The connection to the migration peer is lost.
    SessionLost(String),
    /// After [`VmEffect::SendRound`], periodically: the round's progress, for display.
    RoundProgress {
        /// The part that has been sent.
        sent: PrecopyRoundReport,
        /// Pages of the round still to be sent.
        left_pages: u64,
    },
    /// After [`VmEffect::SendRound`]: the target has the whole round.
    RoundDelivered(PrecopyRoundReport),
    /// After [`VmEffect::ScanDirtyPages`]: pages were written and have to be sent again.
    DirtyPagesScanned {
        /// The number of pages.
        pending_pages: u64,
        /// The duration of the scan.
        took_ms: u64,
    },
    /// After [`VmEffect::SendFinalState`]: the last pages, the device state and `Complete` have been sent.
    HandedOver,
    /// After [`VmEffect::SendFinalState`]: it failed.
    HandOverFailed(String),

    /// Secondary: the owner asks for a standby with other devices.
    StandbyRebuildRequested(MigrationStandbyDevices),
    /// After [`VmEffect::Unpair`]: held output was released, or waits for a later secondary.
    Unpaired,
    /// After [`VmEffect::CopyToSecondary`]: the secondary has a complete epoch, and later output is held. After
    /// [`VmEffect::ContinuePair`]: output is held, and writes are tracked.
    PairCopied,
    /// After [`VmEffect::CopyToSuccessor`], periodically: the copy's progress, for display.
    SuccessorProgress(MigrationProgress),
    /// After [`VmEffect::CopyToSuccessor`]: the successor lacks only the latest pages.
    SuccessorCopied {
        /// The succession.
        op: OpId,
    },
    /// After [`VmEffect::PauseAtEpoch`]: the guest stays paused, all its output was released, and both nodes of the new
    /// pair can resume it as it is.
    PausedAtEpoch {
        /// The succession.
        op: OpId,
    },
    /// After either of these effects: it failed, and the guest runs.
    SuccessorLost {
        /// The succession.
        op: OpId,
        reason: String,
    },

    /// Secondary: the primary is unresponsive, or hands the guest over.
    OwnerLost {
        /// The reason why the owner counts as lost.
        reason: String,
        /// The time at which this node last acknowledged an epoch.
        acknowledged_at: Millis,
    },

    /// The source is connected to this target.
    SourceConnected,
    /// The target has every page and the device state.
    AllReceived {
        /// The measurements so far.
        report: MigrationReport,
        /// The time at which the last byte arrived.
        at: Millis,
    },
    /// The source has given up.
    PeerAbandoned(String),
    /// After [`VmEffect::LoadDeviceState`]: the standby has the device state.
    DeviceStateLoaded,
    /// After [`VmEffect::LoadDeviceState`]: loading failed.
    LoadFailed(String),
    /// After [`VmEffect::CommitToRun`] and [`VmEffect::CommitToTakeOver`]: after a restart the daemon must assume that
    /// the guest ran.
    CommittedToRun,
    /// After the same effects: this could not be recorded, so the guest must not run, or not before the log has
    /// recorded it.
    CommitToRunFailed(String),

    /// Time has passed: see [`crate::VmCore::deadline`].
    Tick,
}

/// Measurements of one pass over memory. The time ends when the target has everything: data in send buffers would delay
/// the last pages and make the link look faster than it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrecopyRoundReport {
    /// Pages sent, zero pages included.
    pub pages: u64,
    /// The number of zero pages among them.
    pub zero_pages: u64,
    /// Bytes sent.
    pub wire_bytes: u64,
    /// The time it took.
    pub took_ms: u64,
}

/// An action for the shell. Actions are carried out in order; none blocks the core.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmEffect {
    /// Create the machine, paused, for a fresh boot or as a standby. Reply: `MachineReady` or `MachineFailed`.
    Launch {
        /// True for a standby that will be loaded.
        standby: bool,
        /// The generation, for names and logs.
        generation: Generation,
    },
    /// Create the machine from the state that the previous incarnation saved with [`VmEffect::KeepGuest`]. Its guest
    /// stays paused. Reply: `MachineReady`, `MachineFailed` or `KeptGuestLost`.
    RestoreKept {
        /// The generation, for names and logs.
        generation: Generation,
    },
    /// Keep the paused guest's memory and all other state for the daemon's next incarnation. Reply: `GuestKept` or
    /// `KeepFailed`.
    KeepGuest {
        /// The generation that the log must still have when the next incarnation continues.
        generation: Generation,
    },
    /// Destroy the machine and all its resources immediately. Reply: `Discarded`.
    DiscardMachine,
    /// Press the guest's power button.
    PowerButton,
    /// The guest is off: flush its writes, so that the next user of its disks has nothing to resync. Reply:
    /// `DisksFlushed`, within a few seconds.
    FlushDisks,
    /// Pause the guest, drain its earlier frames, then close the gate. Reply: `Paused`.
    Pause,
    /// Open the gate for this generation, then resume the guest. Reply: `Resumed`, `NotResumed`, `NeverRan` or
    /// `ResumeUnknown`.
    Resume {
        /// The generation under which the guest acts.
        generation: Generation,
    },
    /// Unlock the kernel fence with [`crate::VmCore::confirming_ticket`]: the guest is running, and is allowed to.
    Unlock,
    /// Close the gate immediately, blocking all of this VM's frames.
    CloseGate,
    /// Announce the guest's NICs to the bridges on their new host.
    AnnounceNics,

    /// Propose a command, and retry with the same ID until it has a result or is withdrawn. Reply: `ProposalApplied`.
    Propose {
        /// Identifies the reply.
        ticket: VmEffectTicket,
        command: Box<Command>,
    },
    /// Stop retrying that proposal. It may still be applied.
    Withdraw { ticket: VmEffectTicket },
    /// Confirm that the view is current, retrying until that succeeds. Reply: `ViewConfirmed`.
    ConfirmView {
        /// Identifies the reply.
        ticket: VmEffectTicket,
    },

    /// Source: connect to the target and start dirty tracking. Reply: `PeerReady`, `PeerRefused` or `SessionLost`.
    Connect {
        op: OpId,
        to: Owner,
        /// The generation at which the source owns the VM.
        generation: Generation,
        /// Limit on the copying rate, in bytes per second.
        bandwidth: Option<u64>,
    },
    /// Source: throttle the guest by this percentage; 0 lifts the throttle.
    Throttle {
        /// In percent, 0 to [`crate::convergence::THROTTLE_PERCENT_MAX`].
        percent: u8,
    },
    /// Source: send the pages from the last scan (all, at first). Reply: `RoundDelivered`, after any number of
    /// `RoundProgress`.
    SendRound {
        /// The number of the round, from 1.
        round: u32,
    },
    /// Source: write-protect the memory and find the pages dirtied since the last scan. Reply: `DirtyPagesScanned`.
    ScanDirtyPages,
    /// Source, guest paused: send the final pages, the device state and `Complete`. Reply: `HandedOver` or
    /// `HandOverFailed`.
    SendFinalState {
        /// The measurements so far; the shell adds the last round and the pause.
        report: MigrationReport,
    },
    /// Source or target: close the migration's connection, stop tracking, and drop pending pages.
    Disconnect {
        /// The reason, which the other side is told.
        reason: String,
    },

    /// Target: admit the source's connection for this operation and generation, and no other.
    AdmitSource { op: OpId, from: Owner, generation: Generation },
    /// Target: load the device state into the standby. Reply: `DeviceStateLoaded` or `LoadFailed`.
    LoadDeviceState,
    /// Target: record that the guest may run, before it does. Reply: `CommittedToRun` or `CommitToRunFailed`.
    CommitToRun { op: OpId },

    /// Primary: copy the guest to the secondary, then send epochs. Reply: `PairCopied`, and `SessionLost` or
    /// `PeerRefused` when the secondary is lost.
    CopyToSecondary {
        /// The pair.
        op: OpId,
        /// The secondary.
        to: Owner,
        /// The generation at which the owner owns the VM.
        generation: Generation,
    },
    /// Primary: the log records that the secondary protects the VM. Release held output as it is acknowledged, under
    /// this generation.
    BeginProtection {
        /// The generation that resulted from the entry.
        generation: Generation,
    },
    /// Primary: the end of the pair is committed. Release all held output, under this generation. Reply: `Unpaired`.
    Unpair {
        /// The generation after the entry.
        generation: Generation,
    },
    /// Primary: the guest will not continue here. Close the gate permanently and notify the secondary, which takes
    /// over.
    HandOff { reason: String },
    /// Primary: copy the guest to a successor alongside the epochs. Reply: `SuccessorCopied` or `SuccessorLost`.
    CopyToSuccessor {
        /// The succession.
        op: OpId,
        /// The successor.
        to: Owner,
        /// The generation at which the owner owns the VM.
        generation: Generation,
        /// Limit on the copying rate, in bytes per second.
        bandwidth: Option<u64>,
    },
    /// Primary: keep the guest paused at the end of the next epoch. Reply: `PausedAtEpoch` or `SuccessorLost`.
    PauseAtEpoch {
        /// The succession.
        op: OpId,
        /// The owner of the new pair.
        owner: NodeId,
        secondary: NodeId,
    },
    /// Primary: the successor was removed and the pair is unchanged. Stop its copy, and resume the guest if paused.
    CancelSuccession,
    /// Primary of a new pair, guest paused: the secondary has an identical copy. Send epochs once
    /// [`Self::BeginProtection`]; a guest that was paused here resumes. Reply as for [`Self::CopyToSecondary`].
    ContinuePair {
        /// The new pair.
        op: OpId,
        /// Its secondary.
        to: Owner,
        /// The generation at which the owner owns the VM.
        generation: Generation,
    },
    /// Former primary, guest paused: replace the machine with a standby on the same memory, and admit the new primary's
    /// connection. Reply: `MachineReady` or `MachineFailed`.
    Demote {
        /// The new pair.
        op: OpId,
        from: Owner,
        generation: Generation,
    },
    /// Secondary: replace the standby with one that has the same memory and these devices. Reply: `MachineReady` or
    /// `MachineFailed`.
    RebuildStandby(MigrationStandbyDevices),
    /// Former primary outside the new pair, guest paused: notify the other nodes that nothing has failed.
    LeavePair,
    /// Secondary of a new pair: keep the copy, and admit the owner's connection instead of the last one.
    AdmitContinuedPair {
        /// The new pair.
        op: OpId,
        from: Owner,
        generation: Generation,
    },
    /// Successor that has become the primary: accept nothing further. [`Self::LoadDeviceState`] takes the state that
    /// was handed over with the volumes. Reply: `AllReceived`.
    Promote,
    /// Secondary: admit the owner's connection for this pair and generation, and no other.
    AdmitPair {
        /// The pair.
        op: OpId,
        from: Owner,
        generation: Generation,
    },
    /// Secondary: accept no further epoch. When this is done, none is acknowledged any more.
    StopAcceptingEpochs,
    /// Secondary after a takeover: durably record that the guest may run here, before it does and before its disks are
    /// opened. Without this record the takeover counts as failed, even after a host reboot. Reply, within two seconds:
    /// `CommittedToRun`, `CommitToRunFailed`, or `MachineExited` if the standby is dead.
    CommitToTakeOver {
        /// The pair.
        op: OpId,
    },

    /// The operation's progress, for display.
    MigrationProgress(MigrationProgress),
}

/// The effects of one event, in order.
pub type Effects = Vec<VmEffect>;

/// A migration's progress, for display.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MigrationProgress {
    pub phase: MigrationStage,
    /// The current round, from 1.
    pub round: u32,
    /// Bytes of guest memory processed so far.
    pub memory_bytes: u64,
    /// Bytes sent so far.
    pub wire_bytes: u64,
    /// Pages still to be sent.
    pub pending_pages: u64,
    /// Write rate of the guest in the last round, in pages per second.
    pub dirty_pages_per_s: u64,
    /// Speed of the link in the last round, in bytes of memory per second.
    pub bytes_per_s: u64,
    /// Expected blackout if the switchover happened now, in milliseconds.
    pub predicted_blackout_ms: u64,
    /// Throttling of the guest, in percent.
    pub throttle_percent: u8,
}

/// The stages of a migration on its source, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationStage {
    /// The target prepares its standby.
    #[default]
    Preparing,
    /// Memory is copied while the guest runs.
    Copying,
    /// The guest is paused; the last pages and the device state are being sent.
    SwitchingOver,
    /// The target has everything; the log decides.
    Deciding,
}
