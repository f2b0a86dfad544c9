//! No entry reserves more than a node's memory budget (safety rule 20).

use alloc::format;

use super::{CheckResult, ClusterStateTransition, require};
use crate::command::{Command, VmCommand};

/// Checks the budgets that users have set. A default one also shrinks as guests arrive, which pairs cannot prevent.
pub(super) fn check_memory_budgets(
    ClusterStateTransition { before, after, proposal }: ClusterStateTransition<'_>,
) -> CheckResult {
    // A guest that returns from a failed takeover counts with its share until it runs, but uses none of it.
    if matches!(proposal.command, Command::Vm(VmCommand::ResumeKeptGuest { vm, .. })
        if after.vms.get(&vm).is_some_and(|vm| vm.takeover.is_some()))
    {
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
