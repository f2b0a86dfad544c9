//! The activity of a node for a VM: one word for each state of its role, the same in the log, the API and the simulator.

use core::fmt;

/// The current activity of a node for a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Activity {
    /// Nothing of the VM is here.
    #[default]
    Idle,
    /// Its machine is being made.
    Starting,
    /// The guest runs.
    Running,
    /// The guest runs, and the kernel drops its frames until the log has answered again.
    Fenced,
    /// The guest is about to run.
    Resuming,
    /// The guest is paused until the log confirms that it still belongs to this node (safety rule 6).
    WaitingForLease,
    /// The guest is paused while it moves away.
    Suspended,
    /// The guest is paused, and the last of it is being sent to the target of its move.
    HandingOver,
    /// The target has everything; the log decides which of the two copies runs.
    HandedOver,
    /// The guest has lost its secondary, and is silent until the log lets it go on alone.
    OutputHeld,
    /// A copy is being received.
    Receiving,
    /// The device state of a complete copy is being loaded.
    Loading,
    /// The copy is ready to run; the log decides whether it may.
    Deciding,
    /// A copy for lockstep is about to be received.
    Preparing,
    /// A copy is kept up to date for lockstep.
    Secondary,
    /// The owner of the guest is silent, and the copy here is about to continue with it.
    TakingOver,
    /// The guest is paused for the next incarnation of this daemon, or until its secondary, which has taken it over, runs it.
    WaitingForDaemon,
    /// The guest has ended, and the log is about to record that.
    Stopping,
    /// The machine is being ended.
    Ending,
}

impl Activity {
    /// Its name in logs, where programs search for it in quotes.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Fenced => "fenced",
            Self::OutputHeld => "holding output",
            Self::Resuming => "resuming",
            Self::WaitingForLease => "waiting for its lease",
            Self::Suspended => "suspended",
            Self::HandingOver => "handing over",
            Self::HandedOver => "handed over",
            Self::Receiving => "receiving",
            Self::Loading => "loading",
            Self::Deciding => "deciding",
            Self::Preparing => "preparing",
            Self::Secondary => "secondary",
            Self::TakingOver => "taking over",
            Self::WaitingForDaemon => "waiting for the next daemon",
            Self::Stopping => "stopping",
            Self::Ending => "ending",
        }
    }
}

impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
