//! Catches panics of the state machine. That takes the process's panic hook, so the daemon provides it.

use std::fmt;

use pollux_state::{Command, Proposal};

/// Why a proposal is being applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyPurpose {
    /// It is in the log.
    Entry,
    /// The leader tries it on a copy of the state, before it appends it.
    DryRun,
}

/// File and line of a panic in the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PanicLocation(pub String);

/// Runs the state machine, and catches its panics.
pub trait PanicBoundary: fmt::Debug + Send + Sync {
    /// Calls `apply`, which applies `command` to a private state.
    ///
    /// # Errors
    /// It has panicked.
    fn run(&self, purpose: ApplyPurpose, command: &Command, apply: &mut dyn FnMut()) -> Result<(), PanicLocation>;
}

/// Catches nothing, so that a simulation fails at the panic itself.
#[derive(Debug)]
pub(crate) struct NoBoundary;

impl PanicBoundary for NoBoundary {
    fn run(&self, _: ApplyPurpose, _: &Command, apply: &mut dyn FnMut()) -> Result<(), PanicLocation> {
        apply();
        Ok(())
    }
}

/// A proposal has panicked, and left the state half changed.
#[derive(Debug)]
pub(crate) struct ProposalPanic {
    pub(crate) proposal: Proposal,
    pub(crate) location: PanicLocation,
}
