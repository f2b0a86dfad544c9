//! Balancing: one operation, during which the leader starts migrations until none would help.

use alloc::format;

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState,
    command::{ApplyOutcome, Refusal},
    id::OpId,
    operation::{Operation, OperationKind, OperationResult},
};

impl ClusterState {
    /// The balancing operation in progress, if any.
    #[must_use]
    pub fn active_balancing(&self) -> Option<&Operation> {
        self.active_operations().find(|operation| operation.kind == OperationKind::Balance)
    }
}

impl LogEntryApplier<'_> {
    /// Starts the balancing operation. Asking again while one is in progress returns that one.
    pub(super) fn begin_balance(&mut self) -> ApplyResult {
        let op = self.state.active_balancing().map_or(self.proposal.id, |running| running.id);
        if !self.state.operations.contains_key(&op) {
            self.reserve_operation_slot()?;
            self.insert_operation(OperationKind::Balance, Some(self.proposal.at));
            self.record_event(EventSubject::operation(op), "balancing the hosts");
        }
        Ok(ApplyOutcome::OperationAccepted(op))
    }

    /// Ends the balancing operation as finished or cancelled. Migrations that it has started continue.
    pub(super) fn end_balance(&mut self, op: OpId, result: OperationResult) -> ApplyResult {
        if self.state.active_balancing().is_none_or(|running| running.id != op) {
            return Err(Refusal::OperationEnded(op));
        }

        let how = if result.is_success() { "has finished" } else { "was cancelled" };
        if !result.is_success() {
            self.mark_cancelled(op);
        }
        self.end_operation(op, result);
        self.record_event(EventSubject::operation(op), format!("balancing {how}"));
        Ok(ApplyOutcome::Done)
    }
}
