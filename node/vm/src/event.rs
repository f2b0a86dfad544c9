//! The events that the core handles, and the effects that it asks for.

use alloc::{string::String, vec::Vec};

use pollux_state::{
    Command, Outcome,
    id::{Generation, NodeId, OpId, Owner},
    operation::MoveReport,
};

use crate::{Millis, message::Refit, view::View};

/// Identifies a request of the core and its answer. Unique in the life of a core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// An event for the core.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The local copy of the log has been applied this far.
    Decided(View),
    /// A proposal is in the log, with this outcome. The shell repeats a proposal until it has this, or until the
    /// proposal is withdrawn.
    Answered {
        /// The ticket from [`Effect::Propose`].
        ticket: Ticket,
        /// Its position in the log.
        index: u64,
        /// The outcome.
        outcome: Outcome,
    },
    /// A linearizable read that began after [`Effect::Confirm`] has ended, and every [`Event::Decided`] up to it was
    /// delivered.
    Confirmed {
        /// The ticket from the effect.
        ticket: Ticket,
        /// The time at which it began: its result was true then, or later.
        began: Millis,
        /// Duration of the read, in milliseconds: a quorum's round trip.
        took_ms: u32,
    },
    /// No leader is known any more: earlier confirmations no longer count (safety rule 3).
    LeaderLost,

    /// The kernel no longer lets this VM's frames pass: this process slept, and its view may be outdated (safety rule
    /// 5).
    FenceExpired,
    /// The machine exists; its guest is paused.
    MachineReady,
    /// The machine could not be made, for this reason.
    MachineFailed(String),
    /// After [`Effect::TakeUp`]: the guest that was left can never be continued.
    LeftInVain(String),
    /// The machine ended without a request.
    MachineEnded(String),
    /// The guest has stopped for good although its machine exists and nobody paused it: its kernel panicked, or the
    /// host cannot continue to execute it.
    GuestFailed(String),
    /// The guest's watchdog has expired, and its machine runs on: it hangs, unless it was held up before.
    GuestHung,
    /// The guest waits for a volume that does not answer, or did so until now.
    GuestStarved,
    /// After [`Effect::Discard`]: no process, TAP, socket or memory of it is left.
    Gone,
    /// This daemon ends once its guests have: they have to power off, and none is started.
    Closing,
    /// This daemon is about to end, and its next incarnation continues with its guests: none is started, none moves,
    /// and all are paused.
    Keep,
    /// After [`Effect::Keep`]: the next incarnation will find everything that it needs.
    Kept,
    /// After [`Effect::Keep`]: the guest could not be left.
    NotKept(String),
    /// This daemon is about to end in an orderly way: it has to report now what only it knows.
    Leaving,
    /// After [`Event::Leaving`]: the log has not decided in time whether a secondary continues with the guest, or that has
    /// not let it run yet. If the next incarnation of this daemon may continue with guests, this one waits for it, too, and
    /// the log decides later.
    Stranded,
    /// The guest powered itself off. QEMU keeps it, paused.
    GuestOff,
    /// After [`Effect::Settle`]: the guest's writes are on stable storage, or that took too long.
    Settled,
    /// After [`Effect::Pause`]: the vCPUs are paused, every earlier frame has left, and the gate is closed.
    Paused,
    /// After [`Effect::Resume`]: the guest runs.
    Resumed,
    /// After [`Effect::Resume`]: the guest does not run, and certainly has not executed anything. It can be tried again.
    NotResumed(String),
    /// After [`Effect::Resume`]: the machine has ended, and the guest certainly has not executed anything.
    NeverRan(String),
    /// After [`Effect::Resume`]: the guest may have executed something, and the machine has ended.
    ResumeUnknown(String),

    /// After [`Effect::Throttle`]: the guest has, and keeps, its full speed.
    NotThrottled(String),

    /// The target is ready for pages.
    PeerReady,
    /// The target refuses to take part, or has given up.
    PeerRefused(String),
    /// The connection to the other side of the move is lost.
    SessionLost(String),
    /// After [`Effect::SendRound`], at intervals: the progress of the round, for people.
    RoundUnderWay {
        /// The part that has been sent.
        sent: RoundReport,
        /// Pages of the round still to be sent.
        left_pages: u64,
    },
    /// After [`Effect::SendRound`]: the target has the whole round.
    RoundLanded(RoundReport),
    /// After [`Effect::Scan`]: pages were written and have to be sent again.
    Scanned {
        /// The number of pages.
        pending_pages: u64,
    },
    /// After [`Effect::HandOver`]: the last pages, the device state and `Complete` have been sent.
    HandedOver,
    /// After [`Effect::HandOver`]: it failed.
    HandOverFailed(String),

    /// Secondary: the owner asks for a standby with other devices.
    RefitWanted(Refit),
    /// After [`Effect::GoAlone`]: held output has left, or waits for a later secondary.
    Parted,
    /// After [`Effect::Pair`]: the secondary has a complete epoch, and later output is held. After [`Effect::PairOn`]: output is
    /// held, and writes are tracked.
    PairCopied,
    /// After [`Effect::Prepare`], at intervals: the progress of the copy, for people.
    Preparing(Progress),
    /// After [`Effect::Prepare`]: the successor lacks only the latest pages.
    Prepared {
        /// The succession.
        op: OpId,
    },
    /// After [`Effect::Stand`]: the guest is halted and stays so, all of its output has left, and every node of the new pair can
    /// go on with it as it is.
    Standing {
        /// The succession.
        op: OpId,
    },
    /// After either of these effects: it failed, and the guest runs.
    SuccessorLost {
        /// The succession.
        op: OpId,
        /// The reason.
        why: String,
    },

    /// Secondary in lockstep: its owner is silent, or hands the guest over.
    OwnerLost {
        /// The reason why the owner counts as lost.
        why: String,
        /// The time at which this node last acknowledged an epoch.
        last: Millis,
    },

    /// The source is connected to this target.
    SourceConnected,
    /// The target has every page and the device state.
    AllReceived {
        /// The measurements so far.
        report: MoveReport,
        /// The time at which the last byte arrived.
        at: Millis,
    },
    /// The source has given up.
    PeerAbandoned(String),
    /// After [`Effect::Load`]: the standby has the device state.
    Loaded,
    /// After [`Effect::Load`]: loading failed.
    LoadFailed(String),
    /// After [`Effect::CommitToRun`] and [`Effect::CommitToTakeOver`]: after a restart the daemon must assume that the
    /// guest ran.
    CommittedToRun,
    /// After the same effects: this could not be recorded, so the guest must not run, or not before the log has recorded
    /// it.
    CommitToRunFailed(String),

    /// Time has passed: see [`crate::VmCore::deadline`].
    Tick,
}

/// Measurements of one pass over memory. The time ends when the target has everything: data in send buffers would delay
/// the last pages and make the link look faster than it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoundReport {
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
pub enum Effect {
    /// Make the machine, paused, from nothing or as a standby. Answer: `MachineReady` or `MachineFailed`.
    Launch {
        /// True for a standby that will be loaded.
        standby: bool,
        /// The generation, for names and logs.
        generation: Generation,
    },
    /// Make the machine from the state that the previous incarnation left by [`Effect::Keep`]. Its guest stays paused.
    /// Answer: `MachineReady`, `MachineFailed` or `LeftInVain`.
    TakeUp {
        /// The generation, for names and logs.
        generation: Generation,
    },
    /// Leave the memory and all other state of the paused guest to the next incarnation of this daemon. Answer: `Kept`
    /// or `NotKept`.
    Keep {
        /// The generation that the log must still have when the next incarnation continues.
        generation: Generation,
    },
    /// End the machine with everything that belongs to it, at once. Answer: `Gone`.
    Discard,
    /// Press the guest's power button.
    PowerButton,
    /// The guest is off: put its writes on stable storage, so that the next user of its disks has nothing to copy.
    /// Answer: `Settled`, within a few seconds.
    Settle,
    /// Pause the guest, let its earlier frames leave, then close the gate. Answer: `Paused`.
    Pause,
    /// Open the gate for frames of this generation, then resume the guest. Answer: `Resumed`, `NotResumed`,
    /// `NeverRan` or `ResumeUnknown`.
    Resume {
        /// The generation under which the guest acts.
        generation: Generation,
    },
    /// Let the kernel pass frames again, by the answer of [`crate::VmCore::proof`]: the guest runs, and may.
    Unlock,
    /// Close the gate at once: no frame of this VM may leave any more.
    CloseGate,
    /// Announce the guest's network cards to the bridges at their new place.
    Announce,

    /// Propose a command to the log, and repeat it under the same id until it is answered or withdrawn. Answer:
    /// `Answered`.
    Propose {
        /// Identifies the answer.
        ticket: Ticket,
        /// The change.
        command: Command,
    },
    /// Stop repeating that proposal. The log may still answer it.
    Withdraw {
        /// The ticket.
        ticket: Ticket,
    },
    /// Confirm that the view is current. Answer: `Confirmed`; repeated until it succeeds.
    Confirm {
        /// Identifies the answer.
        ticket: Ticket,
    },

    /// Source: connect to the target and start tracking. Answer: `PeerReady`, `PeerRefused` or `SessionLost`.
    Connect {
        /// The operation.
        op: OpId,
        /// The target.
        to: Owner,
        /// The generation at which the source owns the VM.
        generation: Generation,
        /// Limit on the copying rate, in bytes per second.
        bandwidth: Option<u64>,
    },
    /// Source: slow the guest down by this percentage; 0 gives back its full speed.
    Throttle {
        /// In percent, 0 to [`crate::convergence::THROTTLE_PERCENT_MAX`].
        percent: u8,
    },
    /// Source: send the pages from the last scan (everything, at first). Answer: `RoundLanded`, after any number of
    /// `RoundUnderWay`.
    SendRound {
        /// The number of the round, from 1.
        round: u32,
    },
    /// Source: write-protect the memory and find the pages written since the last scan. Answer: `Scanned`.
    Scan,
    /// Source, guest paused: send the rest, the device state and `Complete`. Answer: `HandedOver` or `HandOverFailed`.
    HandOver {
        /// The measurements so far; the shell adds the last round and the pause.
        report: MoveReport,
    },
    /// Source or target: end the connection of the move, stop tracking, and forget pending pages.
    Disconnect {
        /// The reason, which the other side is told.
        reason: String,
    },

    /// Target: admit the source's connection for this operation and generation, and no other.
    Admit {
        /// The operation.
        op: OpId,
        /// The source.
        from: Owner,
        /// The generation.
        generation: Generation,
    },
    /// Target: load the device state into the standby. Answer: `Loaded` or `LoadFailed`.
    Load,
    /// Target: record that the guest may act from now on, before it does. Answer: `CommittedToRun` or
    /// `CommitToRunFailed`.
    CommitToRun {
        /// The operation.
        op: OpId,
    },

    /// Owner in lockstep: copy the guest to this node, then continue by epochs. Answer: `PairCopied`, and `SessionLost`
    /// or `PeerRefused` when the secondary is lost.
    Pair {
        /// The pair.
        op: OpId,
        /// The secondary.
        to: Owner,
        /// The generation at which the owner owns the VM.
        generation: Generation,
    },
    /// Owner in lockstep: the log has recorded that the secondary protects the VM. Held output is released as the
    /// secondary acknowledges it, under this generation.
    Protected {
        /// The generation that resulted from the entry.
        generation: Generation,
    },
    /// Owner in lockstep: the log has recorded the end of the pair. All held output is released, under this generation.
    /// Answer: `Parted`.
    GoAlone {
        /// The generation after the entry.
        generation: Generation,
    },
    /// Owner in lockstep: the guest does not continue here. Close the gate for good and tell the secondary, which takes
    /// over.
    HandOff {
        /// The reason.
        reason: String,
    },
    /// Owner in lockstep: copy the guest to a successor, beside the epochs. Answer: `Prepared` or `SuccessorLost`.
    Prepare {
        /// The succession.
        op: OpId,
        /// The successor.
        to: Owner,
        /// The generation at which the owner owns the VM.
        generation: Generation,
        /// Limit on the copying rate, in bytes per second.
        bandwidth: Option<u64>,
    },
    /// Owner in lockstep: keep the guest halted at the end of the next epoch. Answer: `Standing` or `SuccessorLost`.
    Stand {
        /// The succession.
        op: OpId,
        /// The owner of the new pair.
        owner: NodeId,
        /// Its secondary.
        secondary: NodeId,
    },
    /// Owner in lockstep: the log has no such successor any more, and the same pair. End its copy; a guest that stands goes on.
    CallOff,
    /// Owner of a new pair, whose guest stands: its secondary has the guest as it is. Continue by epochs, once it
    /// is [`Self::Protected`]; a guest that was halted here goes on. Answer as for [`Self::Pair`].
    PairOn {
        /// The new pair.
        op: OpId,
        /// Its secondary.
        to: Owner,
        /// The generation at which the owner owns the VM.
        generation: Generation,
    },
    /// Former owner, whose guest stands: replace the machine by a standby with the same memory, and admit the new owner's
    /// connection. Answer: `MachineReady` or `MachineFailed`.
    StepDown {
        /// The new pair.
        op: OpId,
        /// Its owner.
        from: Owner,
        /// The generation.
        generation: Generation,
    },
    /// Secondary: replace the standby by one with the same memory and these devices. Answer: `MachineReady` or `MachineFailed`.
    Refit(Refit),
    /// Former owner, whose guest stands, and which has no place in the new pair: tell the other nodes that nothing has failed.
    StepOut,
    /// Secondary of a new pair: keep the copy, and admit the owner's connection instead of the last one.
    AdmitPairOn {
        /// The new pair.
        op: OpId,
        /// Its owner.
        from: Owner,
        /// The generation.
        generation: Generation,
    },
    /// Successor that has become the owner: accept nothing further. [`Self::Load`] takes the state that was handed over with the
    /// volumes. Answer: `AllReceived`.
    StepUp,
    /// Secondary: admit the owner's connection for this pair and generation, and no other.
    AdmitPair {
        /// The pair.
        op: OpId,
        /// The owner.
        from: Owner,
        /// The generation.
        generation: Generation,
    },
    /// Secondary: accept no further epoch. When this is done, none is acknowledged any more.
    CloseCopy,
    /// Secondary that has taken the VM over: record on stable storage that the guest may act here from now on, before it
    /// does and before its disks are opened. Without this record the takeover was in vain, also after the host has
    /// rebooted. Answer, within two seconds: `CommittedToRun`, `CommitToRunFailed`, or `MachineEnded` if the standby is dead.
    CommitToTakeOver {
        /// The pair.
        op: OpId,
    },

    /// The progress of the operation, for people.
    Progress(Progress),
}

/// The effects of one event, in order.
pub type Effects = Vec<Effect>;

/// The progress of a move, for people.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// The phase.
    pub phase: MovePhase,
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

/// The phases of a move, as its source sees them. They follow each other in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MovePhase {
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
