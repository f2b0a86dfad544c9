//! Injects faults and judges their effect on the VMs. This is the engine behind `pollux chaos run`.
//!
//! ```text
//!   options --> schedule --> round: inject, observe --> wait for recovery --> record --> verdict --> reports
//! ```
//!
//! - `round` runs one round, and `run` repeats until the schedule or the time runs out. If a rule is violated,
//!   `evidence` preserves the lab and the run continues in a new one. The `journal` logs all actions. An `interrupt`,
//!   set by `signals`, ends the run early.
//! - `live_run` does the same on real hosts, monitoring the user's VMs. Both use a `recorder`.
//! - `options` are the command-line options, and `outputs` the files that a run writes.

pub mod cancellation_flag;
pub mod child_process;
pub mod cluster_status;
#[cfg(test)]
mod fixtures;
pub mod inject;
pub mod judge;
pub mod lab;
pub mod lab_run;
pub mod live_run;
pub mod observe;
pub mod options;
pub mod output;
pub mod round;
pub mod scenario;
mod scoped_threads;
pub mod signals;
pub mod ssh_tunnel;
