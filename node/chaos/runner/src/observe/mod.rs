//! Monitors guests and nodes from outside.

pub mod fdb_monitor;
pub mod guest_monitor;
pub mod labels;
pub mod outage_tracker;
pub mod prober;
pub mod processes;
pub(crate) mod viewer;
pub mod workload;
