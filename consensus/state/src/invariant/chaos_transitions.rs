//! Invariants of fault injection.

use alloc::format;

use super::{CheckResult, ClusterStateTransition, require};
use crate::{
    chaos::{ALLOWED_MS_MAX, CLOCK_SKEW_MS, ChaosState, FAULT_MS, FaultInjectionPermission, FaultKind},
    command::{ChaosCommand, Command, Proposal},
    id::OpId,
};

/// Checks that injected faults are permitted beforehand, and come one at a time. A user grants a permission for some
/// time and a number of faults; a node then proposes each fault for itself.
pub(super) fn check_chaos(
    ClusterStateTransition { before, after, proposal }: ClusterStateTransition<'_>,
) -> CheckResult {
    let old = &before.chaos;
    let new = &after.chaos;
    if old == new {
        return Ok(());
    }

    let describe = || format!("{old:?} became {new:?}");
    let rule = "injected faults change only through their own entries";
    let Command::Chaos(command) = &proposal.command else { return require(false, rule, describe) };
    let allowed = match command {
        ChaosCommand::AllowFaults { .. } => {
            // A permission that is still valid is never replaced, and none lasts indefinitely.
            let has_expired = old.permission.as_ref().is_none_or(|permission| permission.until <= proposal.at);
            let is_limited =
                |permission: &FaultInjectionPermission| permission.until <= proposal.at.saturating_add(ALLOWED_MS_MAX);
            has_expired && old.fault == new.fault && new.permission.as_ref().is_some_and(is_limited)
        }
        ChaosCommand::BeginFault { permission, kind, ms, .. } => {
            // Two faults at once could cost the quorum. The two times come from the clocks of different nodes, hence
            // the margin.
            let is_alone =
                old.fault.as_ref().is_none_or(|other| other.until.saturating_add(CLOCK_SKEW_MS) <= proposal.at);
            require(is_alone, "only one node has an injected fault at a time", describe)?;
            let is_permitted = was_permitted(old, proposal, *permission, *kind);
            require(is_permitted, "an injected fault needs prior permission", describe)?;

            let until = proposal.at.saturating_add(*ms);
            let is_as_proposed =
                new.fault.as_ref().is_some_and(|fault| fault.node == proposal.proposer && fault.until == until);
            let faults_left =
                |chaos: &ChaosState| chaos.permission.as_ref().map_or(0, |permission| permission.faults_left);
            // Each fault uses up one of those that the permission allows.
            is_as_proposed && FAULT_MS.contains(ms) && faults_left(new) + 1 == faults_left(old)
        }
        ChaosCommand::EndFault { fault: id, .. } => {
            let is_own = old.fault.as_ref().is_some_and(|fault| fault.id == *id && fault.node == proposal.proposer);
            is_own && new.fault.is_none() && old.permission == new.permission
        }
        ChaosCommand::AbortFaults { .. } => {
            // Its node may not know of the abort yet, so the fault stays.
            let identity = |chaos: &ChaosState| chaos.fault.as_ref().map(|fault| (fault.id, fault.node, fault.until));
            new.permission.is_none() && identity(old) == identity(new)
        }
    };
    require(allowed, rule, describe)
}

fn was_permitted(chaos: &ChaosState, proposal: &Proposal, under: OpId, kind: FaultKind) -> bool {
    chaos.permission.as_ref().is_some_and(|permission| {
        let covers = permission.nodes.contains(&proposal.proposer) && permission.kinds.contains(&kind);
        permission.id == under && proposal.at < permission.until && permission.faults_left > 0 && covers
    })
}
