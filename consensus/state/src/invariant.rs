//! Invariants of every state and every state transition (docs/safety.md).
//!
//! They are written from the rules, independently of `apply`, so that the two can disagree. Tests and simulations call
//! both checks after every entry: [`ClusterState::check`] examines one state, [`check`] the effect of one proposal. A
//! violation is a bug in Pollux, whatever the input was.

mod backups;
mod chaos_transitions;
mod images;
mod memory_budgets;
mod snapshot_transitions;
mod state_checks;
mod transitions;
mod volume_transitions;
mod volumes;

use alloc::string::String;

pub use transitions::check;

use crate::{
    ClusterState,
    command::{Command, Proposal, VmCommand, VolumeCommand},
};

/// A consistency rule that the cluster state breaks, with the object that breaks it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {what}")]
pub struct InvariantViolation {
    /// The rule, as a sentence.
    pub rule: &'static str,
    /// The object that violates it.
    pub what: String,
}

type CheckResult = Result<(), InvariantViolation>;

/// A proposal with the states before and after it.
#[derive(Clone, Copy)]
struct ClusterStateTransition<'a> {
    before: &'a ClusterState,
    after: &'a ClusterState,
    proposal: &'a Proposal,
}

impl<'a> ClusterStateTransition<'a> {
    fn vm_command(&self) -> Option<&'a VmCommand> {
        if let Command::Vm(command) = &self.proposal.command { Some(command) } else { None }
    }

    fn volume_command(&self) -> Option<&'a VolumeCommand> {
        if let Command::Volume(command) = &self.proposal.command { Some(command) } else { None }
    }
}

/// `Err` with the rule and the offender unless `holds`.
fn require(holds: bool, rule: &'static str, what: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(InvariantViolation { rule, what: what() }) }
}
