//! Resource usage and cluster problems.

pub(crate) mod metrics_collector;
pub(crate) mod problems;
pub(crate) mod usage;
pub(crate) mod usage_history;
