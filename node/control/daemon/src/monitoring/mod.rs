//! Resource usage and cluster problems.

mod cluster_status;
pub(crate) mod disk_pauses;
pub(crate) mod history;
pub(crate) mod metrics_collector;
pub(crate) mod panics;
pub(crate) mod problems;
pub(crate) mod usage;
pub(crate) mod usage_history;
