//! Safeguards that can be disabled one at a time, to prove that the simulation detects their absence.

use clap::ValueEnum;

/// A deliberate defect. "No generation check" is a state machine rule instead; see [`super::ProtocolSimSettings::rules`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ProtocolNegativeControl {
    /// A source resumes its guest when it times out waiting for the target.
    ResumeOnTimeout,
    /// Each scan misses one dirty page.
    ForgetOnePage,
    /// A target resumes the guest as soon as it has all data, without waiting for the commit.
    ResumeBeforeCommit,
    /// A restarted target always claims that its previous incarnation never ran the guest.
    AlwaysUntouched,
    /// A restarted target never knows that its previous incarnation did not run the guest.
    NeverUntouched,
    /// A restarted source does not wait for its target's report.
    HastySource,
    /// After a machine exits, the result of a pending resume is not awaited.
    EndsOutrunResumes,
    /// After a machine exits, the result of a pending handover is not awaited.
    EndsOutrunHandOvers,
    /// A daemon shuts down gracefully without reporting what only it knows.
    SilentLeaving,
    /// A kept guest is resumed regardless of what has happened to the VM since.
    OldGuestsGoOn,
    /// A daemon ignores the guests kept by its previous incarnation.
    GuestsForgotten,
    /// An operator declares a host lost that is only unreachable.
    CarelessOperator,
    /// An operator declares a host lost before its fence has expired.
    HastyOperator,
    /// Confirmations from the log never expire.
    AnswersNeverAge,
    /// The cores' clock stops while the host is suspended.
    CoresClockStandsStill,
    /// There is no fence behind the gate.
    NoFence,
    /// The fence does not see that the host was suspended.
    FenceSleepsToo,
    /// Lockstep output is not held.
    NothingHeld,
    /// Lockstep output is released when an epoch is sent, not when it is acknowledged.
    ReleaseBeforeAcknowledged,
    /// An owner whose secondary is unresponsive releases output without a commit.
    AloneUnasked,
    /// A secondary takes over while its owner's kernel may still let frames pass.
    HastySecondary,
    /// VMs are started elsewhere before their owner's lease is over.
    HastyRestart,
    /// The leader replies to a node while its VMs are being restarted elsewhere.
    AnswersWhileRestarting,
    /// A VM is started elsewhere by a leader after the one that waited for the lease.
    RestartOfAnEarlierTerm,
    /// An owner that needs a lease runs its guest without requesting one.
    LeaseUnasked,
    /// An owner mistakes the exit of its QEMU for the loss of the secondary.
    LostWithItsGuest,
    /// An owner reports the guest as protected before the secondary has a complete copy.
    CopyUnawaited,
    /// A restarted secondary always claims that it never ran the guest after its takeover.
    AlwaysInVain,
    /// A restarted secondary never knows that it did not run the guest after its takeover.
    NeverInVain,
    /// A guest is killed before its stop is committed.
    EndBeforeCommit,
    /// Cores are not notified when the leader is lost.
    LeaderLossUntold,
    /// Lockstep output is released when the hold is full.
    ReleaseWhenFull,
    /// In lockstep, MAC announcements are not held.
    AnnouncementNotHeld,
    /// An owner resumes its guest while a new pair is being committed.
    GoesOnUndecided,
    /// An owner proposes a new pair before its successor has the guest.
    LastUnawaited,
    /// A successor that has become the owner does not hold the guest's output.
    NewOwnerHoldsNothing,
    /// A guest's frames still pass after its daemon has crashed.
    RescuedGuestActs,
    /// A rescued guest is resumed regardless of what has happened to the VM since.
    StaleRescuedGuestResumes,
    /// A daemon ignores the guests that were rescued when its previous incarnation crashed.
    RescuedGuestsForgotten,
}

impl ProtocolNegativeControl {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 3_000;

    /// The first seed to try. For a defect that shows in only one of hundreds or thousands of runs, or causes a
    /// different failure in an earlier run, this is the seed that last found it.
    #[must_use]
    pub fn first_seed(self) -> u64 {
        let rare = [
            (Self::AloneUnasked, 602),
            (Self::AlwaysInVain, 585),
            (Self::AlwaysUntouched, 198),
            (Self::AnnouncementNotHeld, 21_070),
            (Self::AnswersWhileRestarting, 892),
            (Self::EndsOutrunHandOvers, 177),
            (Self::EndsOutrunResumes, 252),
            (Self::HastyRestart, 400),
            (Self::HastySecondary, 2_096),
            (Self::HastySource, 1_344),
            (Self::NeverInVain, 4_042),
            (Self::NewOwnerHoldsNothing, 3),
            (Self::RestartOfAnEarlierTerm, 618),
        ];
        rare.into_iter().find(|(control, _)| *control == self).map_or(0, |(_, seed)| seed)
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}
