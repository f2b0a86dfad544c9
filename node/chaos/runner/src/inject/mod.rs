//! Injects faults, runs operator jobs beside them, and waits for recovery.

pub mod active_lab_fault;
pub mod careless_operator;
pub mod cli_outcome;
pub mod daemon_injector;
pub mod injector;
pub mod operator_jobs;
pub mod recovery_wait;
