//! Resource usage and cluster problems.

pub(crate) mod collector;
pub(crate) mod problems;
pub(crate) mod usage;
pub(crate) mod usage_history;
