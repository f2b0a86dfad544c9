//! Monitors guests and nodes from outside.

pub mod backup_audit;
mod backup_gaps;
pub mod durability_workload;
pub mod fdb_monitor;
pub mod guest_monitor;
pub mod label_linearizability;
pub mod outage_tracker;
pub mod qemu_processes;
pub mod reachability_prober;
pub(crate) mod vnc_viewer;
