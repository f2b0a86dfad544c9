//! Protections that can be switched off, one at a time, to show that the simulation would notice.

use clap::ValueEnum;

/// A defect put in on purpose. The defect "no generation check" is not here: it is a rule of the state machine, given as
/// [`super::Settings::rules`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Control {
    /// A source whose target keeps it waiting lets its guest go on by itself.
    ResumeOnTimeout,
    /// Each scan forgets one page that was written.
    ForgetOnePage,
    /// A target lets its guest act as soon as it has everything, without waiting for the log.
    ResumeBeforeCommit,
    /// A restarted target always claims that its earlier life had not let the guest act.
    AlwaysUntouched,
    /// A restarted target never knows that its earlier life had not let the guest act.
    NeverUntouched,
    /// A restarted source does not wait for what its target has to say.
    HastySource,
    /// After a machine's end, what became of letting its guest run is not waited for.
    EndsOutrunResumes,
    /// After a machine's end, whether everything was handed over is not waited for.
    EndsOutrunHandOvers,
    /// A daemon that ends in order does not say before what only it knows.
    SilentLeaving,
    /// A guest that a daemon left is kept whatever becomes of the VM, and gone on with.
    OldGuestsGoOn,
    /// A daemon does not look for guests that an earlier one left.
    GuestsForgotten,
    /// An operator declares lost what is only out of reach.
    CarelessOperator,
    /// An operator declares lost what has been silent for less than the fence's time.
    HastyOperator,
    /// Answers of the log count as current for ever.
    AnswersNeverAge,
    /// The cores' clock stands still while the host is suspended.
    CoresClockStandsStill,
    /// There is no fence: what passes the gate is out.
    NoFence,
    /// The fence does not see that the host was suspended.
    FenceSleepsToo,
    /// In lockstep, what the guest sends leaves at once.
    NothingHeld,
    /// In lockstep, what the guest has sent leaves when an epoch was sent, not when the secondary has it.
    ReleaseBeforeAcknowledged,
    /// An owner whose secondary is silent is heard again without asking the log.
    AloneUnasked,
    /// A secondary takes over while its owner's kernel may still let frames pass.
    HastySecondary,
    /// VMs are started elsewhere before their owner's lease is over.
    HastyRestart,
    /// A node is answered while its VMs are being started elsewhere.
    AnswersWhileRestarting,
    /// A VM is started elsewhere by a leader after the one that waited for the lease.
    RestartOfAnEarlierTerm,
    /// An owner that needs a lease lets its guest act without asking for one.
    LeaseUnasked,
    /// An owner whose guest's process has ended takes that for the loss of the secondary.
    LostWithItsGuest,
    /// An owner says that its secondary protects the guest before that has a whole copy.
    CopyUnawaited,
    /// A restarted secondary always claims that its earlier life took the guest over in vain.
    AlwaysInVain,
    /// A restarted secondary never knows that its earlier life took the guest over in vain.
    NeverInVain,
    /// A guest that is to stop is ended before the log has agreed.
    EndBeforeCommit,
    /// Cores are not told that there is no leader any more.
    LeaderLossUntold,
    /// In lockstep, what the guest has sent leaves when too much of it waits.
    ReleaseWhenFull,
    /// In lockstep, an announcement leaves at once.
    AnnouncementNotHeld,
    /// An owner lets its guest go on while the log decides on a new pair.
    GoesOnUndecided,
    /// An owner proposes a new pair before its successor has the guest.
    LastUnawaited,
    /// A successor that has become the owner does not hold the guest's output.
    NewOwnerHoldsNothing,
}

impl Control {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 3_000;

    /// The first of those seeds. Some defects show in one run of hundreds or thousands: their search begins where it ended last. So does that of one which
    /// does other harm in an earlier run.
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
