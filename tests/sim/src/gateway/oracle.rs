//! Checks safety rule 39 for any kind of storage, and keeps a run's trace and counts.

use std::fmt;

use pollux_gateway::GatewayClaim;

use super::{GatewayMilestone, GatewayNegativeControl, GatewaySimOutcome};
use crate::trace::SimRunTrace;

/// The blocks of the replica.
pub(super) const BLOCKS: usize = 3;

/// The number of takeovers up to a client's own. Before that it is 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(u64);

pub(super) struct Oracle {
    pub(super) control: Option<GatewayNegativeControl>,
    pub(super) trace: SimRunTrace,
    pub(super) outcome: GatewaySimOutcome,
    pub(super) step: u64,
    pub(super) last_gateway: Option<GatewayClaim>,
    /// The highest rank that has read or written each block.
    used_by: [Rank; BLOCKS],
    violation: Option<String>,
}

impl Oracle {
    pub(super) fn new(control: Option<GatewayNegativeControl>, trace: SimRunTrace) -> Self {
        let outcome = GatewaySimOutcome::default();
        Self { control, trace, outcome, step: 0, last_gateway: None, used_by: Default::default(), violation: None }
    }

    pub(super) fn has(&self, defect: GatewayNegativeControl) -> bool {
        self.control == Some(defect)
    }

    /// Returns the first violation.
    pub(super) fn end_step(&mut self) -> Result<(), String> {
        self.step += 1;
        self.violation.take().map_or(Ok(()), Err)
    }

    pub(super) fn report_violation(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    pub(super) fn reach(&mut self, milestone: GatewayMilestone) {
        self.outcome.milestones.reach(milestone);
    }

    pub(super) fn log(&mut self, client: &impl fmt::Display, what: fmt::Arguments<'_>) {
        self.trace.line(self.step, format_args!("{client} {what}"));
    }

    /// Call in the step that completes a client's takeover.
    pub(super) fn on_takeover(&mut self, client: &impl fmt::Display, claim: GatewayClaim) -> Rank {
        self.log(client, format_args!("is the gateway"));
        self.outcome.takeovers += 1;
        self.last_gateway = Some(claim);
        Rank(self.outcome.takeovers)
    }

    pub(super) fn on_read(&mut self, client: &impl fmt::Display, rank: Rank, block: usize) {
        self.log(client, format_args!("reads block {block}"));
        self.used_by[block] = self.used_by[block].max(rank);
    }

    pub(super) fn on_write(&mut self, client: &impl fmt::Display, rank: Rank, block: usize) {
        self.log(client, format_args!("writes block {block}"));
        if rank < self.used_by[block] {
            self.report_violation(format!("a stale write of {client} has landed in block {block} (rule 39)"));
        } else if rank < Rank(self.outcome.takeovers) {
            self.reach(GatewayMilestone::LateWriteHarmless);
        }
        self.used_by[block] = rank;
    }
}
