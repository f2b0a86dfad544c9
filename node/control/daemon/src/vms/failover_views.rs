//! API views of the most recent failovers.

use pollux_api::{FailoverView, LastFailoversView};
use pollux_state::failover_history::{CompletedFailover, FailoverHistory};

use crate::views::ApiViewBuilder;

impl ApiViewBuilder<'_> {
    pub(crate) fn failovers(&self) -> LastFailoversView {
        let FailoverHistory { lockstep, restart, outages: _ } = &self.state.failovers;
        let view = |failover: &CompletedFailover| {
            let CompletedFailover { vm, from, to, at, breakdown } = failover;
            FailoverView {
                vm: vm.clone(),
                from: self.node_name(*from),
                to: self.node_name(*to),
                at: *at,
                outage_ms: breakdown.total_ms(),
                noticed_ms: breakdown.detection_ms.unwrap_or_default(),
                decided_ms: breakdown.decision_ms,
                started_ms: breakdown.startup_ms,
                heard_ms: breakdown.first_frame_ms,
            }
        };
        LastFailoversView { lockstep: lockstep.as_ref().map(view), restart: restart.as_ref().map(view) }
    }
}
