//! Makes a retried proposal take effect at most once (safety rule 2).
//!
//! The state remembers the outcomes of the latest proposals, and answers a repeated one from them. A retry may come
//! later than that, so each attempt names a log index up to which the proposal is known not to have been applied. If
//! outcomes after that index are forgotten, the attempt is skipped.

use super::{ApplySafetyChecks, ClusterState, LogEntryPosition};
use crate::{
    command::{AppliedEntry, Proposal},
    id::OpId,
    limits::{ClusterLimits, OUTCOMES_MAX_LEVEL_6},
};

impl ClusterState {
    /// True if the outcome of every proposal applied after `index` is remembered.
    #[must_use]
    pub fn remembers_outcomes_after(&self, index: u64) -> bool {
        // Below the smallest limit of any level, nothing has been forgotten yet.
        if self.outcomes.len() < OUTCOMES_MAX_LEVEL_6 {
            return true;
        }
        // Outcomes are forgotten oldest first, so all that came after the oldest remaining one are still there.
        let oldest = self.outcome_order.front().and_then(|id| self.outcomes.get(id));
        oldest.is_some_and(|oldest| oldest.index <= index)
    }

    /// [`Self::apply_with`] for a proposal that was not applied up to the index `absent_until`. `None`: it may have
    /// been applied after that and forgotten, so it is skipped.
    pub fn apply_attempt(
        &mut self,
        rules: &ApplySafetyChecks,
        position: LogEntryPosition,
        proposal: &Proposal,
        absent_until: u64,
    ) -> Option<AppliedEntry> {
        // Either the first outcome is known and is returned again, or it would be known if there had been one.
        // Otherwise the proposal could take effect twice (rule 2).
        let is_safe = self.outcomes.contains_key(&proposal.id) || self.remembers_outcomes_after(absent_until);
        if !is_safe && rules.skip_late_retries {
            return None;
        }
        Some(self.apply_with(rules, position, proposal))
    }

    /// Records refusals like successes: a retry whose first answer was lost must not turn a "no" into a late "yes".
    pub(super) fn record_outcome(&mut self, id: OpId, applied: AppliedEntry) {
        if self.outcome_order.len() >= ClusterLimits::at_level(self.level).outcomes
            && let Some(oldest) = self.outcome_order.pop_front()
        {
            self.outcomes.remove(&oldest);
        }
        self.outcome_order.push_back(id);
        self.outcomes.insert(id, applied);
    }
}
