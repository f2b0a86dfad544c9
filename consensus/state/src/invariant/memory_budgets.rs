//! No entry reserves more than a node's memory budget (safety rule 20).

use alloc::format;

use super::{CheckResult, ClusterStateTransition, require};
use crate::{
    command::{Command, VmCommand},
    feature_level::MEMORY_ADMISSION_SINCE,
};

/// Checks the budgets that users have set. A default one also shrinks as guests arrive, which pairs cannot prevent.
pub(super) fn check_memory_budgets(
    ClusterStateTransition { before, after, proposal }: ClusterStateTransition<'_>,
) -> CheckResult {
    // At older levels, a guest that returns from a failed takeover counts with a share that it does not use.
    let is_resumed = matches!(proposal.command, Command::Vm(VmCommand::ResumeKeptGuest { .. }));
    if is_resumed && before.level < MEMORY_ADMISSION_SINCE {
        return Ok(());
    }
    for node in after.nodes.values().filter(|node| node.memory_budget_mib.is_some()) {
        // The same record for both, because the base share changes with the host's memory.
        let old = before.memory_budget(node);
        let new = after.memory_budget(node);
        let is_allowed = new.reserved_mib <= old.reserved_mib.max(new.total_mib);
        require(is_allowed, "no entry reserves more than a node's memory budget", || {
            format!("{}: {} of {} MiB", node.name, new.reserved_mib, new.total_mib)
        })?;
    }
    Ok(())
}
