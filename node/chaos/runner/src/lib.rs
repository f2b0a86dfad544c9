//! Injects faults and judges their effect on the VMs. This is the engine behind `pollux chaos run`.
//!
//! ```text
//!   options --> schedule --> round: inject, observe --> wait for recovery --> record --> verdict --> reports
//! ```
//!
//! - [`round`] runs one round, and [`lab_run`] repeats until the schedule or the time runs out. If a rule is violated,
//!   the lab is preserved as evidence, and the run continues in a new one.
//! - [`live_run`] does the same on real hosts, monitoring the user's VMs.
//! - [`scenario`] says which faults come when, [`inject`] causes them, [`observe`] watches the guests, and [`judge`]
//!   records the observations and gives the verdict.
//! - [`options`] are the command-line options, and [`output`] the files that a run writes.
//! - A [`cancellation_flag`], set by [`signals`], ends the run early.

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
