//! Sets the memory budgets of nodes. Pairs that exceed a lowered budget stay.

use alloc::{format, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::NodeId,
    limits::MEMORY_BUDGET_MIB,
};

impl LogEntryApplier<'_> {
    pub(super) fn set_memory_budget(&mut self, id: NodeId, mib: Option<u64>) -> ApplyResult {
        let name = self.host(id)?.name.clone();
        if let Some(mib) = mib
            && !MEMORY_BUDGET_MIB.contains(&mib)
        {
            let min = MEMORY_BUDGET_MIB.start();
            let max = MEMORY_BUDGET_MIB.end();
            return Err(Refusal::invalid("memory-budget", format!("{mib} MiB; give {min} to {max} MiB")));
        }
        // Setting the same budget again makes no event.
        let Some(node) = self.state.nodes.get_mut(&id).filter(|node| node.memory_budget_mib != mib) else {
            return Ok(ApplyOutcome::Done);
        };

        node.memory_budget_mib = mib;
        let text = match mib {
            Some(mib) => format!("{name} has a memory budget of {mib} MiB"),
            None => format!("{name} has the default memory budget"),
        };
        self.record_event(EventSubject::node(id), text);
        Ok(ApplyOutcome::Done)
    }

    /// Raises the budgets that would cost the lockstep VMs of an upgraded cluster their protection. It is not enough to
    /// spare the existing pairs: the upgrade itself ends them, and so does every later restart of a daemon.
    pub(crate) fn fit_budgets_to_lockstep_vms(&mut self) {
        let too_small = self.state.hosts().filter_map(|node| Some((node.id, self.state.budget_for_all_pairs(node)?)));
        for (id, mib) in too_small.collect::<Vec<_>>() {
            let Some(node) = self.state.nodes.get_mut(&id) else { continue };
            node.memory_budget_mib = Some(mib);
            let text = format!(
                "{} has a memory budget of {mib} MiB, because its lockstep VMs may need more than the default",
                node.name
            );
            self.record_event(EventSubject::node(id), text);
        }
    }
}
