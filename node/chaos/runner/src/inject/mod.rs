//! Injects faults, runs operator jobs beside them, and waits for recovery.

pub mod daemon_injector;
pub mod injection;
pub mod injector;
pub mod operator;
pub mod outcome;
pub mod recovery;
